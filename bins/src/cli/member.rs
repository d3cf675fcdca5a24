//! Arguments of `raftkv member` and `raftkv leader`.

use std::time::Duration;

use clap::{Args, Subcommand};

use super::seconds_or_zero;
use crate::config::{Addresses, MemberFlag};

#[derive(Debug, Args)]
pub(crate) struct MemberArgs {
    #[command(subcommand)]
    pub(crate) command: MemberCommand,
}

/// Every change of voters prints how many of them may fail before and after it, and is refused if it would stop the
/// cluster.
#[derive(Debug, Subcommand)]
pub(crate) enum MemberCommand {
    /// List the members
    List,
    /// Add a node that was started with --join; it becomes a voter once it has caught up
    Add(AddArgs),
    /// Make a learner a voter, once it has caught up
    Promote(PromoteArgs),
    /// Make a voter a learner
    Demote(MemberIdArgs),
    /// Remove a member; its id can never be used again
    Remove(MemberIdArgs),
    /// Replace a member by a new node that was started with --join
    Replace(ReplaceArgs),
    /// Change a member's addresses
    Update(UpdateArgs),
}

/// Options of membership changes.
#[derive(Clone, Debug, Args)]
pub(crate) struct ChangeArgs {
    /// Only print the effect on the quorum; exit code 1 if the change would be refused
    #[arg(long)]
    pub(crate) dry_run: bool,
    /// Make the change even if it stops the cluster
    #[arg(long)]
    pub(crate) force: bool,
}

/// How long to wait for a new member.
#[derive(Clone, Copy, Debug, Args)]
pub(crate) struct WaitArgs {
    /// How long to wait until it has caught up; 0 to return at once
    #[arg(long, default_value = "600", value_parser = seconds_or_zero, value_name = "SECONDS")]
    pub(crate) wait: Duration,
}

#[derive(Debug, Args)]
pub(crate) struct AddArgs {
    /// The new member, with an id that was never used
    #[arg(value_name = "ID=PEER,CLIENT")]
    pub(crate) member: MemberFlag,
    /// Keep it a learner
    #[arg(long)]
    pub(crate) learner: bool,
    #[command(flatten)]
    pub(crate) wait: WaitArgs,
    #[command(flatten)]
    pub(crate) change: ChangeArgs,
}

#[derive(Debug, Args)]
pub(crate) struct PromoteArgs {
    /// The learner, by its name, its id or its id in etcd's API
    #[arg(value_name = "MEMBER")]
    pub(crate) id: String,
    #[command(flatten)]
    pub(crate) wait: WaitArgs,
    #[command(flatten)]
    pub(crate) change: ChangeArgs,
}

#[derive(Debug, Args)]
pub(crate) struct MemberIdArgs {
    /// The member, by its name, its id or its id in etcd's API
    #[arg(value_name = "MEMBER")]
    pub(crate) id: String,
    #[command(flatten)]
    pub(crate) change: ChangeArgs,
}

#[derive(Debug, Args)]
pub(crate) struct ReplaceArgs {
    /// The member to remove, by its name, its id or its id in etcd's API
    pub(crate) old: String,
    /// The new member, with an id that was never used
    #[arg(value_name = "ID=PEER,CLIENT")]
    pub(crate) new: MemberFlag,
    #[command(flatten)]
    pub(crate) wait: WaitArgs,
    #[command(flatten)]
    pub(crate) change: ChangeArgs,
}

#[derive(Debug, Args)]
pub(crate) struct UpdateArgs {
    /// The member, by its name, its id or its id in etcd's API, and its new addresses
    #[arg(value_name = "MEMBER=PEER,CLIENT", value_parser = member_and_addresses)]
    pub(crate) member: (String, Addresses),
}

fn member_and_addresses(text: &str) -> Result<(String, Addresses), String> {
    let (member, addresses) = text.split_once('=').ok_or("write it as MEMBER=PEER_ADDRESS,CLIENT_ADDRESS")?;
    Ok((member.to_owned(), format!("0={addresses}").parse::<MemberFlag>()?.addresses))
}

#[derive(Debug, Args)]
pub(crate) struct LeaderArgs {
    #[command(subcommand)]
    pub(crate) command: LeaderCommand,
}

/// Commands on the leadership.
#[derive(Debug, Subcommand)]
pub(crate) enum LeaderCommand {
    /// Transfer the leadership; if that fails, the old leader continues
    Transfer(TransferArgs),
    /// Turn lease-based reads on and off
    Lease(LeaderLeaseArgs),
}

#[derive(Debug, Args)]
pub(crate) struct TransferArgs {
    /// The new leader, by its name, its id or its id in etcd's API [default: the most up-to-date voter]
    pub(crate) to: Option<String>,
}

#[derive(Debug, Args)]
pub(crate) struct LeaderLeaseArgs {
    #[command(subcommand)]
    pub(crate) command: LeaderLeaseCommand,
}

/// With a lease, the leader answers reads without asking the other voters. Off by default: reads can be stale if clocks
/// drift further apart than configured, and a failed leader is replaced later.
#[derive(Debug, Subcommand)]
pub(crate) enum LeaderLeaseCommand {
    /// Turn lease-based reads on
    On(LeaseOnArgs),
    /// Turn lease-based reads off: a majority confirms every read
    Off,
    /// Show the setting
    Show,
}

#[derive(Debug, Args)]
pub(crate) struct LeaseOnArgs {
    /// Length of the lease; no other leader can be elected before it expires
    #[arg(long, default_value_t = 500, value_parser = lease_duration_ms, value_name = "MS")]
    pub(crate) duration_ms: u32,
    /// How much faster one node's clock may run than another's, in millionths
    #[arg(long, default_value_t = 10_000, value_parser = clap::value_parser!(u32).range(0..=500_000), value_name = "PPM")]
    pub(crate) drift_ppm: u32,
}

fn lease_duration_ms(text: &str) -> Result<u32, String> {
    let ms = Some(crate::config::units::milliseconds(text)?);
    ms.filter(|ms| (10..=60_000).contains(ms)).ok_or_else(|| "it must be between 10ms and 60s".to_owned())
}
