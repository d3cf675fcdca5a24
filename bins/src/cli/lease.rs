//! Arguments of `raftkv lease`.

use std::time::Duration;

use clap::{Args, Subcommand};
use kv::command::LeaseId;

use super::{LeaderLeaseCommand, seconds};

#[derive(Debug, Args)]
pub(crate) struct LeaseArgs {
    #[command(subcommand)]
    pub(crate) command: LeaseCommand,
}

/// Keys with a lease (`raftkv put --lease`) are removed together when it ends. It ends when nobody renews it.
#[derive(Debug, Subcommand)]
pub(crate) enum LeaseCommand {
    /// Create a lease and print its id
    Grant(GrantArgs),
    /// End a lease now, and remove its keys
    Revoke {
        /// The lease
        lease: LeaseId,
    },
    /// Keep a lease alive: renew it until it ends
    KeepAlive(KeepAliveArgs),
    /// Print the ids of all leases
    List,
    /// Show how much time a lease has left
    Ttl(TtlArgs),
    #[command(flatten)]
    Leader(LeaderLeaseCommand),
}

#[derive(Debug, Args)]
pub(crate) struct GrantArgs {
    /// Time to live: the lease ends this long after it was granted or last renewed
    #[arg(value_parser = seconds, value_name = "SECONDS")]
    pub(crate) ttl: Duration,
    /// The id of the lease [default: the store chooses one]
    #[arg(long = "id", value_name = "ID")]
    pub(crate) lease: Option<LeaseId>,
}

#[derive(Debug, Args)]
pub(crate) struct KeepAliveArgs {
    /// The lease
    pub(crate) lease: LeaseId,
    /// Renew it only once
    #[arg(long)]
    pub(crate) once: bool,
}

#[derive(Debug, Args)]
pub(crate) struct TtlArgs {
    /// The lease
    pub(crate) lease: LeaseId,
    /// Also print its keys
    #[arg(long)]
    pub(crate) keys: bool,
}
