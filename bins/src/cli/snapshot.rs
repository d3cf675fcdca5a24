//! Arguments of `raftkv snapshot`.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand};

use super::{OfflineArgs, seconds};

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
}

#[derive(Debug, Args)]
pub(crate) struct SnapshotStatusArgs {
    #[command(flatten)]
    pub(crate) offline: OfflineArgs,
    /// The backup
    pub(crate) file: PathBuf,
}

/// Restore every member of the new cluster from the same file, then start them all. The new cluster has a new id;
/// members of the old one cannot join it.
#[derive(Debug, Args)]
pub(crate) struct RestoreArgs {
    #[command(flatten)]
    pub(crate) offline: OfflineArgs,
    /// The backup
    pub(crate) file: PathBuf,
    /// The member's data directory; must be empty
    #[arg(long)]
    pub(crate) data_dir: PathBuf,
    /// Restore all three nodes that `raftkv local --data-dir` runs
    #[arg(long)]
    pub(crate) local: bool,
    /// Added to the revision, so that no revision that a client has seen is used twice; must be the same for all
    /// members
    #[arg(long, default_value_t = kv::backup::REVISION_BUMP, value_name = "N")]
    pub(crate) bump_revision: u64,
}
