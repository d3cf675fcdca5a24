//! Arguments for moving from etcd, and for standbys: those of `raftkv serve`, `raftkv migrate`, `raftkv cut` and `raftkv promote`.

use std::path::PathBuf;
use std::time::Duration;

use clap::builder::Resettable::Reset;
use clap::{ArgGroup, Args, Subcommand};

use super::{EtcdOriginArgs, OfflineArgs, seconds_or_zero};

const HEADING: &str = "Following another store";

/// How to reach another store with etcd's API.
#[derive(Clone, Debug, Default, Args)]
pub(crate) struct SourceArgs {
    /// Client URLs of the source: etcd, or another cluster of raftkv. An empty cluster copies it and takes no writes, until
    /// `raftkv cut` or `raftkv promote`
    #[arg(long, env = "RAFTKV_SOURCE", help_heading = HEADING, value_delimiter = ',', value_name = "URL,..")]
    pub(crate) source: Vec<String>,
    /// The authority that has signed the source's certificates
    #[arg(long, env = "RAFTKV_SOURCE_CACERT", help_heading = HEADING, value_name = "FILE", requires = "source")]
    pub(crate) source_cacert: Option<PathBuf>,
    /// The certificate to show to the source
    #[arg(long, env = "RAFTKV_SOURCE_CERT", help_heading = HEADING, value_name = "FILE", requires_all = ["source", "source_key"])]
    pub(crate) source_cert: Option<PathBuf>,
    /// The key of that certificate
    #[arg(long, env = "RAFTKV_SOURCE_KEY", help_heading = HEADING, value_name = "FILE", requires = "source_cert")]
    pub(crate) source_key: Option<PathBuf>,
    /// A user of the source with the role `root`
    #[arg(long, env = "RAFTKV_SOURCE_USER", help_heading = HEADING, value_name = "NAME", requires_all = ["source", "source_password_file"])]
    pub(crate) source_user: Option<String>,
    /// The file with that user's password
    #[arg(long, env = "RAFTKV_SOURCE_PASSWORD_FILE", help_heading = HEADING, value_name = "FILE", requires = "source_user")]
    pub(crate) source_password_file: Option<PathBuf>,
}

#[derive(Clone, Debug, Default, Args)]
pub(crate) struct FollowArgs {
    #[command(flatten)]
    pub(crate) source: SourceArgs,
    /// URLs where the clients of the source connect. They are passed through to the first URL of --source until `raftkv cut`, and
    /// are then served by this member
    #[arg(long, env = "RAFTKV_FRONT", help_heading = HEADING, value_delimiter = ',', value_name = "URL,..", requires = "source")]
    front: Vec<String>,
}

impl SourceArgs {
    pub(crate) fn urls(&self) -> Vec<&str> {
        trimmed(&self.source)
    }
}

impl FollowArgs {
    pub(crate) fn front_urls(&self) -> Vec<&str> {
        trimmed(&self.front)
    }
}

/// Scripts leave spaces around the items of a list, and a comma at its end.
fn trimmed(items: &[String]) -> Vec<&str> {
    items.iter().map(|item| item.trim()).filter(|item| !item.is_empty()).collect()
}

/// Keys, revisions, history, leases and users stay as they are, and the result is verified by its hash. etcd's files are only read.
/// For several members, copy the new directory to each before any of them starts.
#[derive(Debug, Args)]
#[command(mut_arg("source", |arg| arg.env(None::<&str>).help("Client URLs of an etcd that still runs, instead of --from")))]
// With --pid, the process tells the source's URL.
#[command(group(ArgGroup::new("running").args(["source", "pid"]).multiple(true)))]
#[command(mut_arg("source_cacert", |arg| arg.requires(Reset).requires("running")))]
#[command(mut_arg("source_cert", |arg| arg.requires(Reset).requires_all(["running", "source_key"])))]
#[command(mut_arg("source_user", |arg| arg.requires(Reset).requires_all(["running", "source_password_file"])))]
pub(crate) struct MigrateArgs {
    #[command(flatten)]
    pub(crate) offline: OfflineArgs,
    /// The data directory of a member of etcd that has stopped. Repeat it for other members: the one with the newest log is taken
    #[arg(long, value_name = "DIR", required_unless_present_any = ["source", "origin"], conflicts_with = "source")]
    pub(crate) from: Vec<PathBuf>,
    /// etcd's --wal-dir, if it has one; one for each --from
    #[arg(long, value_name = "DIR", requires = "from")]
    pub(crate) from_wal_dir: Vec<PathBuf>,
    /// The data directory to create; must be empty
    #[arg(long, value_name = "DIR")]
    pub(crate) data_dir: PathBuf,
    // It gives the default for `from`, or for `source` if etcd runs.
    #[command(flatten)]
    pub(crate) origin: EtcdOriginArgs,
    /// With --pid, --unit or --manifest: the directory that gets raftkv's settings, which are etcd's
    #[arg(long, default_value = "./raftkv-adopt", value_name = "DIR", requires = "origin")]
    pub(crate) out: PathBuf,
    /// Only write those settings; --data-dir is a copy of the directory that was migrated on another member
    #[arg(long, requires = "origin", conflicts_with_all = ["from", "source"])]
    pub(crate) settings_only: bool,
    #[command(flatten)]
    pub(crate) source: SourceArgs,
}

#[derive(Clone, Copy, Debug, Args)]
pub(crate) struct SwitchArgs {
    /// Only check, and say what clients would notice
    #[arg(long, global = true)]
    pub(crate) dry_run: bool,
    /// How long to wait until the other side has caught up and the hashes are compared
    #[arg(long, global = true, default_value = "600", value_parser = seconds_or_zero, value_name = "SECONDS")]
    pub(crate) wait: Duration,
}

/// Writes pause for a moment. Afterwards the source is kept current, so that `raftkv cut back` can return to it.
#[derive(Debug, Args)]
pub(crate) struct CutArgs {
    #[command(subcommand)]
    pub(crate) command: Option<CutCommand>,
    /// Do not check that each address that the source advertises leads to a front of this cluster. A client that stays at the source loses its leases. Implies --accept-differences
    #[arg(long)]
    pub(crate) skip_address_check: bool,
    /// Go on although this cluster has other certificates, rights or limits than the source. For `back`: although the source has other users
    #[arg(long, global = true)]
    pub(crate) accept_differences: bool,
    #[command(flatten)]
    pub(crate) switch: SwitchArgs,
}

#[derive(Clone, Copy, Debug, Subcommand)]
pub(crate) enum CutCommand {
    /// Return to the source, with every write
    Back,
    /// End the way back: the source gets no more writes
    Finish,
}

/// If the source answers, it is closed to writes, and nothing is lost. Otherwise this prints what may be lost, with exit code 1.
#[derive(Debug, Args)]
pub(crate) struct StandbyArgs {
    /// Go on if the other side does not answer
    #[arg(long)]
    pub(crate) accept_loss: bool,
    #[command(flatten)]
    pub(crate) switch: SwitchArgs,
}
