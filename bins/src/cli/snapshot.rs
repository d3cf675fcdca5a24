//! Arguments of `raftkv snapshot`, `raftkv recover` and `raftkv check`.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand};

use super::{OfflineArgs, seconds};
use crate::config::units;

#[derive(Debug, Args)]
pub(crate) struct SnapshotArgs {
    #[command(subcommand)]
    pub(crate) command: SnapshotCommand,
}

/// Commands on backups.
#[derive(Debug, Subcommand)]
pub(crate) enum SnapshotCommand {
    /// Save a backup of a running cluster
    Save(SaveArgs),
    /// Verify a backup and show its content; exit code 1 if it is damaged
    Status(SnapshotStatusArgs),
    /// Create a member's data directory for a new cluster from a backup
    Restore(RestoreArgs),
}

#[derive(Debug, Args)]
pub(crate) struct SaveArgs {
    /// The file to write; must not exist
    pub(crate) file: PathBuf,
    /// How long a node may take to prepare the backup
    #[arg(long, alias = "patience", default_value = "600", value_parser = seconds, value_name = "SECONDS")]
    pub(crate) prepare_timeout: Duration,
    /// Save the backup even if it lacks values of which the cluster has no copy left
    #[arg(long)]
    pub(crate) accept_loss: bool,
}

#[derive(Debug, Args)]
pub(crate) struct SnapshotStatusArgs {
    #[command(flatten)]
    pub(crate) offline: OfflineArgs,
    /// The backup
    pub(crate) file: PathBuf,
    /// Accept a file without a checksum: a copy of etcd's member/snap/db
    #[arg(long)]
    pub(crate) skip_hash_check: bool,
}

/// Restore every member of the new cluster from the same file, then start them all. The new cluster has a new id;
/// members of the old one cannot join it.
#[derive(Debug, Args)]
pub(crate) struct RestoreArgs {
    #[command(flatten)]
    pub(crate) offline: OfflineArgs,
    /// The backup
    pub(crate) file: PathBuf,
    /// The member's data directory; must be empty [default with --name: NAME.etcd]
    #[arg(long, required_unless_present = "name")]
    data_dir: Option<PathBuf>,
    /// Restore all three nodes that `raftkv local --data-dir` runs
    #[arg(long, conflicts_with_all = ["name", "initial_cluster"])]
    pub(crate) local: bool,
    /// Added to the backup's revision; the same for all members. The sum must be above every revision that a client has
    /// seen, so give more if the cluster was restored, recovered or promoted with a loss since the backup
    #[arg(long, default_value_t = kv::backup::REVISION_BUMP, value_name = "N")]
    pub(crate) bump_revision: u64,
    /// Accept a file without a checksum: a copy of etcd's member/snap/db
    #[arg(long, value_parser = units::boolean, num_args = 0..=1, require_equals = true, default_value = "false", hide_default_value = true, default_missing_value = "true", action = clap::ArgAction::Set, value_name = "BOOL")]
    pub(crate) skip_hash_check: bool,
    /// Restore a backup that lacks values, without their keys
    #[arg(long)]
    pub(crate) accept_loss: bool,
    /// This member's name in --initial-cluster [default: default]
    #[arg(long)]
    pub(crate) name: Option<String>,
    /// The members of the new cluster; replaces the same flag of the server [default: those of the server's settings]
    #[arg(long, value_name = "NAME=URL,..")]
    pub(crate) initial_cluster: Option<String>,
    /// Where other members reach this one; must agree with --initial-cluster
    #[arg(long, value_name = "URL")]
    pub(crate) initial_advertise_peer_urls: Option<String>,
    /// Older revisions count as compacted; implied by a --bump-revision above 0
    #[arg(long, value_parser = units::boolean, num_args = 0..=1, require_equals = true, default_missing_value = "true", value_name = "BOOL")]
    pub(crate) mark_compacted: Option<bool>,
    /// No effect: the log is in the data directory
    #[arg(long, hide = true)]
    pub(crate) wal_dir: Option<String>,
    /// No effect: every new cluster gets an id of its own, which is the purpose of the token
    #[arg(long = "initial-cluster-token", hide = true)]
    _token: Option<String>,
    /// No effect: there is no memory map
    #[arg(long = "initial-memory-map-size", hide = true)]
    _map_bytes: Option<String>,
}

impl RestoreArgs {
    pub(crate) fn data_dir(&self) -> PathBuf {
        let name = self.name.as_deref().unwrap_or("default");
        self.data_dir.clone().unwrap_or_else(|| format!("{name}.etcd").into())
    }
}

/// Stop the surviving members first. Without --apply, this only prints what would be kept and what may be lost.
#[derive(Debug, Args)]
pub(crate) struct RecoverArgs {
    #[command(flatten)]
    pub(crate) offline: OfflineArgs,
    /// The data directories of all surviving members
    #[arg(required = true, value_name = "DIR")]
    pub(crate) dirs: Vec<PathBuf>,
    /// Carry out the plan: the survivor that has most becomes the only member of a new cluster
    #[arg(long)]
    pub(crate) apply: bool,
    /// Go on without what is damaged on every survivor, or may be missing at the end of a log
    #[arg(long)]
    pub(crate) accept_loss: bool,
    /// Where to put the temporary copy of a store, without its large values [default: beside the store, or TMPDIR if space is short]
    #[arg(long, value_name = "DIR")]
    pub(crate) temp_dir: Option<PathBuf>,
}

/// Stop the member first. The other side is the cluster at --endpoints, or a second directory. Exit code: 0 equal, 1 different, 2 not compared.
#[derive(Debug, Args)]
pub(crate) struct ConflictArgs {
    /// The data directory of the member that has stopped
    pub(crate) dir: PathBuf,
    /// The data directory of a stopped member of the other side
    pub(crate) other: Option<PathBuf>,
    /// Show at most this many keys; 0 shows all
    #[arg(long, default_value_t = 50, value_name = "KEYS")]
    pub(crate) limit: usize,
    /// Where to put the temporary copy of a store, without its large values [default: beside the store, or TMPDIR if space is short]
    #[arg(long, value_name = "DIR")]
    pub(crate) temp_dir: Option<PathBuf>,
}

/// Stop the member first. Exit code: 0 intact, 1 damaged, 2 not checked.
#[derive(Debug, Args)]
pub(crate) struct CheckArgs {
    #[command(flatten)]
    pub(crate) offline: OfflineArgs,
    /// The member's data directory
    pub(crate) dir: PathBuf,
    /// Where to put the temporary copy of the store, without its large values [default: TMPDIR or /tmp]
    #[arg(long, value_name = "DIR")]
    pub(crate) temp_dir: Option<PathBuf>,
}
