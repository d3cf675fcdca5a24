//! The command line.

mod adopt;
mod bench;
mod etcd;
mod follow;
mod keys;
mod lease;
mod member;
mod snapshot;
mod start;
#[cfg(test)]
mod tests;
mod top;
mod undo;
mod watch;

use std::ffi::OsString;
use std::fmt;
use std::path::PathBuf;
use std::str::FromStr;
use std::time::Duration;

use bytes::Bytes;
use clap::builder::ArgPredicate;
use clap::{Args, CommandFactory, Parser, Subcommand};
use raft::core::NodeId;

use crate::config::units;
use crate::config::{
    BackupArgs, ConfigError, LogFormat, MemberFlag, NodeConfig, Overrides, PlacementArgs, Scheme,
    check_address, read_text, socket_path, split_url,
};
use crate::version::VERSION;

pub(crate) use adopt::{AdoptArgs, EtcdOriginArgs};
pub(crate) use bench::BenchArgs;
use etcd::EtcdArgs;
pub(crate) use etcd::restored::{RestoredMembers, is_restored, load_members_of_etcd, store_members_of_etcd};
pub(crate) use etcd::{Effect, JwtOptions, as_for_etcd, effects_of_flags, flags_of_file, refuse_proxies};
pub(crate) use follow::{CutArgs, CutCommand, FollowArgs, MigrateArgs, SourceArgs, StandbyArgs, SwitchArgs};
pub(crate) use keys::{CompactArgs, DelArgs, GetArgs, PutArgs, RangeArgs, ReadArgs, TxnArgs, WriteArgs};
pub(crate) use lease::{KeepAliveArgs, LeaseArgs, LeaseCommand, TtlArgs};
pub(crate) use member::{
    AddArgs, ChangeArgs, LeaderArgs, LeaderCommand, LeaderLeaseArgs, LeaderLeaseCommand, MemberArgs,
    MemberCommand, MemberIdArgs, PromoteArgs, ReplaceArgs, UpdateArgs,
};

pub(crate) use snapshot::{
    CheckArgs, ConflictArgs, RecoverArgs, RestoreArgs, SaveArgs, SnapshotArgs, SnapshotCommand,
    SnapshotStatusArgs,
};
use start::StartArgs;
pub(crate) use top::{Sort, TopArgs};
pub(crate) use undo::{Moment, UndoArgs};
pub(crate) use watch::WatchArgs;

/// The client addresses of the cluster that `raftkv local` starts.
pub(crate) const DEFAULT_ENDPOINTS: &str = "127.0.0.1:23800,127.0.0.1:23810,127.0.0.1:23820";

/// A replicated key-value store.
///
/// Exit codes: 0 success, 1 negative answer (no such key, a compare did not hold), 2 error (nothing was done), 3
/// unknown outcome.
#[derive(Debug, Parser)]
#[command(name = "raftkv", version = VERSION.as_str(), about, max_term_width = 110)]
pub(crate) struct Cli {
    #[command(flatten)]
    pub(crate) global: GlobalArgs,
    #[command(subcommand)]
    pub(crate) command: Command,
}

/// Options that are accepted before and after the subcommand.
#[derive(Clone, Debug, Default, Args)]
pub(crate) struct GlobalArgs {
    /// Client addresses of some or all nodes
    #[arg(
        long,
        global = true,
        help_heading = GLOBAL,
        env = "RAFTKV_ENDPOINTS",
        hide_env_values = true,
        value_parser = endpoint,
        value_delimiter = ',',
        default_value = DEFAULT_ENDPOINTS,
        value_name = "HOST:PORT,.."
    )]
    pub(crate) endpoints: Vec<String>,
    /// Give up after this many seconds, or a time such as 500ms
    #[arg(long, global = true, help_heading = GLOBAL, default_value = "5", value_parser = seconds, value_name = "SECONDS")]
    pub(crate) timeout: Duration,
    /// A user with the role `root`, if authentication is enabled; asks for the password if that is left out
    #[arg(long, global = true, help_heading = GLOBAL, env = "RAFTKV_USER", hide_env_values = true, value_name = "NAME[:PASSWORD]")]
    pub(crate) user: Option<User>,
    /// The token that authenticates the user.
    #[arg(skip)]
    pub(crate) token: Bytes,
    /// Print JSON, errors included
    #[arg(long, global = true, help_heading = GLOBAL)]
    pub(crate) json: bool,
    /// Use TLS, and trust servers whose certificate this authority has signed
    #[arg(long = "cacert", global = true, help_heading = GLOBAL, env = "RAFTKV_CACERT", hide_env_values = true, value_name = "FILE")]
    pub(crate) tls_ca: Option<PathBuf>,
    /// The certificate to show to servers
    #[arg(long = "cert", global = true, help_heading = GLOBAL, env = "RAFTKV_CERT", hide_env_values = true, value_name = "FILE", requires = "tls_ca")]
    pub(crate) tls_cert: Option<PathBuf>,
    /// The key of that certificate
    #[arg(long = "key", global = true, help_heading = GLOBAL, env = "RAFTKV_KEY", hide_env_values = true, value_name = "FILE", requires = "tls_cert")]
    pub(crate) tls_key: Option<PathBuf>,
    /// Format of the log on stderr; RUST_LOG sets the level
    #[arg(long, global = true, help_heading = GLOBAL, value_enum, ignore_case = true, hide_possible_values = true, value_name = "text|json")]
    pub(crate) log_format: Option<LogFormat>,
}

/// A user's name and password.
#[derive(Clone)]
pub(crate) struct User {
    pub(crate) name: String,
    /// `None` until the user was asked for it.
    pub(crate) password: Option<String>,
}

impl fmt::Debug for User {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.name)
    }
}

impl FromStr for User {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let (name, password) = text.split_once(':').map_or((text, None), |(name, rest)| (name, Some(rest)));
        if text.is_empty() {
            return Err("write it as NAME, or NAME:PASSWORD");
        }
        Ok(Self { name: name.to_owned(), password: password.map(str::to_owned) })
    }
}

const GLOBAL: &str = "Global options";

/// Hides and rejects the global options that only client commands use.
#[derive(Debug, Args)]
pub(crate) struct OfflineArgs {
    #[arg(long, hide = true, value_parser = reject::<String>)]
    endpoints: Option<String>,
    #[arg(long, hide = true, value_parser = reject::<Duration>)]
    timeout: Option<Duration>,
    #[arg(long, hide = true, value_parser = reject::<User>)]
    user: Option<User>,
    #[arg(id = "tls_ca", long = "cacert", hide = true, value_parser = reject::<PathBuf>)]
    ca: Option<PathBuf>,
    #[arg(id = "tls_cert", long = "cert", hide = true, value_parser = reject::<PathBuf>)]
    cert: Option<PathBuf>,
    #[arg(id = "tls_key", long = "key", hide = true, value_parser = reject::<PathBuf>)]
    key: Option<PathBuf>,
}

fn reject<T>(_: &str) -> Result<T, String> {
    Err("this command does not connect to a cluster".to_owned())
}

fn endpoint(text: &str) -> Result<String, String> {
    if !text.trim().is_empty() && socket_path(text.trim()).is_none() {
        check_address("an endpoint", split_url(text).1).map_err(|error| error.to_string())?;
    }
    Ok(text.to_owned())
}

impl GlobalArgs {
    /// Turns endpoints that are URLs into addresses. Their scheme must agree with `--cacert`, which turns on TLS.
    pub(crate) fn remove_schemes(&mut self) -> Result<(), String> {
        self.endpoints.retain(|endpoint| !endpoint.trim().is_empty());
        for endpoint in &mut self.endpoints {
            *endpoint = match (split_url(endpoint), &self.tls_ca) {
                ((Some(Scheme::Https), _), None) => {
                    return Err(format!(
                        "{endpoint} needs --cacert, the authority of the server's certificate"
                    ));
                }
                ((Some(Scheme::Http), _), Some(_)) => {
                    return Err(format!(
                        "{endpoint} means no TLS, but --cacert asks for it; write https://, or leave out --cacert"
                    ));
                }
                ((None, socket), None) if socket.starts_with("unixs://") => {
                    return Err(format!(
                        "{socket} needs --cacert, the authority of the server's certificate"
                    ));
                }
                ((_, address), _) => address.to_owned(),
            };
        }
        Ok(())
    }
}

/// The definition of `raftkv serve`, with the global options.
pub(crate) fn serve_command() -> clap::Command {
    let mut cli = Cli::command();
    cli.build();
    cli.find_subcommand("serve").cloned().unwrap_or(cli)
}

#[derive(Debug, Args)]
pub(crate) struct WhyArgs {
    /// Show only this many of the newest elections and stalls
    #[arg(long, value_name = "COUNT", default_value_t = 10, value_parser = clap::value_parser!(u16).range(1..=256))]
    pub(crate) last: u16,
}

#[derive(Debug, Args)]
pub(crate) struct UpgradeArgs {
    #[command(subcommand)]
    pub(crate) command: UpgradeCommand,
}

#[derive(Debug, Subcommand)]
pub(crate) enum UpgradeCommand {
    /// Raise the cluster version, once all members run the new release; there is no way back afterwards
    Finish,
}

#[derive(Debug, Args)]
pub(crate) struct ManualArgs {
    /// The directory that gets `man/` and `completions/`
    pub(crate) dir: PathBuf,
}

/// The subcommands.
#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Run three nodes on this machine, as three processes
    Local(LocalArgs),
    /// Run one node
    Serve(Box<ServeArgs>),
    /// Set a key
    Put(PutArgs),
    /// Print the value of a key
    Get(GetArgs),
    /// Remove a key, or all keys with a prefix
    Del(DelArgs),
    /// Print the keys and values of a range
    Range(RangeArgs),
    /// Run a transaction, given as JSON on stdin
    Txn(TxnArgs),
    /// Print changes as they happen
    Watch(WatchArgs),
    /// Delete history before a revision
    Compact(CompactArgs),
    /// Put the keys of a prefix back to an earlier state, from the history or a backup
    Undo(UndoArgs),
    /// Show node status
    Status,
    /// Show the prefixes and clients that cause the most load
    Top(TopArgs),
    /// Explain the recent elections and stalls
    Why(WhyArgs),
    /// List, add, remove and replace nodes
    Member(MemberArgs),
    /// Transfer the leadership, or turn lease-based reads on and off
    Leader(LeaderArgs),
    /// Create, renew and end leases, which remove their keys when they end
    Lease(LeaseArgs),
    /// Finish an upgrade to a new release
    Upgrade(UpgradeArgs),
    /// Read the settings of this machine's etcd, check it, and write out the steps for a cut; changes nothing
    Adopt(Box<AdoptArgs>),
    /// Create a member's data directory from etcd's data, with the same revisions
    Migrate(Box<MigrateArgs>),
    /// Switch the clients of the source to this cluster, which follows it, or back
    Cut(CutArgs),
    /// Let this cluster, a standby, take the writes
    Promote(StandbyArgs),
    /// Inspect a node's log
    Wal(WalArgs),
    /// Verify a whole data directory and list what is damaged; changes nothing
    Check(CheckArgs),
    /// Save, verify and restore backups
    Snapshot(SnapshotArgs),
    /// Make a new cluster from the data directories that are left after a majority was lost
    Recover(RecoverArgs),
    /// Show how the keys of a stopped member differ from another cluster's, and how to go on with either; changes nothing
    Conflict(ConflictArgs),
    /// Measure throughput and latency
    Bench(BenchArgs),
    /// Write man pages and shell completions
    Manual(ManualArgs),
}

impl Command {
    /// Whether this command reads its data from stdin.
    pub(crate) fn reads_stdin(&self) -> bool {
        matches!(self, Self::Txn(_) | Self::Put(PutArgs { value: None, .. }))
    }

    /// Whether no form of this command changes a cluster or a file.
    pub(crate) const fn only_reads(&self) -> bool {
        matches!(
            self,
            Self::Get(_)
                | Self::Range(_)
                | Self::Watch(_)
                | Self::Status
                | Self::Top(_)
                | Self::Why(_)
                | Self::Conflict(_)
                | Self::Check(_)
        )
    }

    /// Whether this command talks to a cluster that is already running.
    pub(crate) fn needs_cluster(&self) -> bool {
        match self {
            Self::Local(_) | Self::Serve(_) | Self::Wal(_) | Self::Manual(_) => false,
            Self::Recover(_) | Self::Check(_) | Self::Migrate(_) | Self::Adopt(_) => false,
            Self::Conflict(args) => args.other.is_none(),
            Self::Snapshot(args) => matches!(args.command, SnapshotCommand::Save(_)),
            Self::Bench(args) => args.options.needs_cluster(),
            _ => true,
        }
    }
}

#[derive(Debug, Args)]
pub(crate) struct LocalArgs {
    #[command(flatten)]
    pub(crate) offline: OfflineArgs,
    /// Directory for the data and logs of the three nodes
    #[arg(
        long,
        default_value = "./raftkv-data",
        default_value_if("follow", ArgPredicate::IsPresent, "./raftkv-follow")
    )]
    pub(crate) data_dir: PathBuf,
    /// Follow the etcd at this address, with a front for each node two ports above its own; the directory is then ./raftkv-follow
    #[arg(long, value_name = "HOST:PORT")]
    pub(crate) follow: Option<String>,
    /// Node i serves clients at this port + 10*i, and peers at the next port
    #[arg(long, default_value_t = 23790, value_parser = clap::value_parser!(u16).range(1..=65504))]
    pub(crate) base_port: u16,
}

#[derive(Debug, Args)]
#[command(args_override_self = true)]
pub(crate) struct ServeArgs {
    #[command(flatten)]
    pub(crate) offline: OfflineArgs,
    /// The configuration file; flags override it
    #[arg(long, short)]
    pub(crate) config: Option<PathBuf>,
    /// This node's id
    #[arg(long)]
    pub(crate) id: Option<u64>,
    /// Data directory [default: /var/raftkv/ID]
    #[arg(long)]
    pub(crate) data_dir: Option<PathBuf>,
    /// Address to listen on for peers; may be a list of URLs [default: this member's peer address]
    #[arg(long, visible_alias = "listen-peer-urls", value_name = "HOST:PORT")]
    pub(crate) peer_listen: Option<String>,
    /// Address to listen on for clients; may be a list of URLs [default: this member's client address]
    #[arg(long, visible_alias = "listen-client-urls", value_name = "HOST:PORT")]
    pub(crate) client_listen: Option<String>,
    /// A member of the cluster; repeat for each, including this node
    #[arg(long = "member", value_name = "ID=PEER,CLIENT")]
    pub(crate) members: Vec<MemberFlag>,
    /// Join an existing cluster: wait, with an empty data directory, for `raftkv member add`
    #[arg(long)]
    pub(crate) join: bool,
    /// Keep the members as --initial-cluster lists them: replace those that lost their data, add new ones, and remove silent
    /// ones that are not listed
    #[arg(long, value_parser = units::boolean, num_args = 0..=1, default_missing_value = "true", value_name = "BOOL")]
    pub(crate) self_healing: Option<bool>,
    /// Threads that serve the connections of clients; with 0, they share the thread of consensus [default: 0 on up to two cores,
    /// otherwise one less than the cores, up to 8]
    #[arg(long, env = "RAFTKV_CLIENT_THREADS", value_parser = units::count::<u64>, value_name = "COUNT")]
    pub(crate) client_threads: Option<u64>,
    /// The memory of this node, such as 512MiB. Caches, queues and the budget for clients follow from it [default: the limit of
    /// the cgroup, or the machine's memory]
    #[arg(long, env = "RAFTKV_MEMORY_BYTES", value_parser = units::bytes::<u64>, value_name = "SIZE")]
    pub(crate) memory_bytes: Option<u64>,
    /// Shut down when stdin closes, so that the node does not outlive its parent process
    #[arg(long)]
    pub(crate) stop_with_stdin: bool,
    /// Print the versions of etcd's API and of raftkv
    #[arg(long)]
    pub(crate) version: bool,
    #[command(flatten)]
    pub(crate) placement: PlacementArgs,
    #[command(flatten)]
    pub(crate) backups: BackupArgs,
    #[command(flatten)]
    pub(crate) start: StartArgs,
    #[command(flatten)]
    pub(crate) etcd: EtcdArgs,
    #[command(flatten)]
    pub(crate) follow: FollowArgs,
}

impl ServeArgs {
    /// Fails if etcd's configuration file would drop the members that the flags name. A new member would then form a cluster alone, beside
    /// its real one.
    pub(crate) fn check_ids_have_effect(&self) -> Result<(), ConfigError> {
        if self.etcd.config_file.is_some() && (self.id.is_some() || !self.members.is_empty()) {
            let message =
                "--id and --member have no effect beside --config-file; list the members in that file";
            return Err(ConfigError::Value(message.to_owned()));
        }
        Ok(())
    }

    /// The same if the only list is empty, or etcd's file has another [mistake](etcd::Mistake). `given` is the command line as it was typed.
    pub(crate) fn check_list_and_file(&self, given: &[OsString]) -> Result<(), ConfigError> {
        let lacks_list = self.names_members() && !self.etcd.has_list();
        match &self.etcd.mistake_in_file {
            Some(etcd::Mistake::EmptyList(_)) if !lacks_list => {}
            Some(mistake) => return Err(ConfigError::Value(mistake.to_string())),
            None => {}
        }
        if lacks_list && etcd::has_empty_list_flag(given) {
            let message = "--initial-cluster or --initial-cluster-file is empty; list the members, or leave the flag out for a cluster of one";
            return Err(ConfigError::Value(message.to_owned()));
        }
        Ok(())
    }

    /// Reads etcd's configuration file, if there is one. As in etcd, it replaces etcd's flags and variables. Those that only raftkv has
    /// remain. Also returns the format of the log.
    pub(crate) fn with_config_file(
        self,
        log_format: Option<LogFormat>,
    ) -> Result<(Self, Option<LogFormat>), ConfigError> {
        let Some(path) = self.etcd.config_file.clone() else { return Ok((self, log_format)) };
        let wrong = |message: &str| ConfigError::Value(format!("{}: {message}", path.display()));
        let file =
            etcd::flags_of_file(&read_text(&path)?, &serve_command()).map_err(|message| wrong(&message))?;
        let (mut args, log_format) = Self::of_flags(file.flags).map_err(|message| wrong(&message))?;
        args.etcd.config_file = Some(path);
        args.etcd.unknown_keys = file.unknown_keys;
        args.etcd.mistake_in_file = file.mistake;
        args.self_healing = self.self_healing.or(args.self_healing);
        args.etcd.take_list_file_of(&self.etcd);
        args.etcd.take_allowed_clients_of(&self.etcd);
        let args = Self {
            config: self.config,
            join: self.join || args.join,
            stop_with_stdin: self.stop_with_stdin,
            placement: self.placement.or(args.placement.clone()),
            backups: self.backups.or(args.backups),
            start: self.start.or(args.start),
            follow: if self.follow.source.urls().is_empty() { args.follow.clone() } else { self.follow },
            client_threads: self.client_threads.or(args.client_threads),
            memory_bytes: self.memory_bytes.or(args.memory_bytes),
            ..args
        };
        Ok((args, log_format))
    }

    /// Parses flags that do not come from the command line. Also returns the format of the log.
    pub(crate) fn of_flags(flags: Vec<String>) -> Result<(Self, Option<LogFormat>), String> {
        let args = ["raftkv", "serve"].into_iter().map(str::to_owned).chain(flags);
        let cli = Cli::try_parse_from(args).map_err(|error| {
            let message = error.to_string();
            // The first paragraph has the cause. The others are about the command line.
            let cause = Vec::from_iter(message.lines().map(str::trim).take_while(|line| !line.is_empty()));
            cause.join(" ").trim_start_matches("error: ").to_owned()
        })?;
        match cli.command {
            Command::Serve(args) => Ok((*args, cli.global.log_format)),
            _ => Err("it does not configure a server".to_owned()),
        }
    }

    /// Whether the members follow from etcd's options and defaults. They do if there is neither a configuration file, nor
    /// an id, nor a list of members.
    fn names_members(&self) -> bool {
        let is_bare = self.config.is_none() && self.id.is_none() && self.members.is_empty();
        is_bare || self.etcd.describes_members()
    }

    /// The data directory, if the flags determine it. Otherwise the configuration file does.
    pub(crate) fn data_dir(&self) -> Option<PathBuf> {
        let default = || self.names_members().then(|| self.etcd.default_data_dir());
        self.data_dir.clone().or_else(default)
    }

    /// Fails if a default of etcd replaces a setting of the configuration file. A leftover `ETCD_NAME` would otherwise bootstrap an
    /// empty cluster in another directory.
    pub(crate) fn check_etcd_defaults(&self) -> Result<(), ConfigError> {
        let Some(path) = &self.config else { return Ok(()) };
        let in_file = crate::config::SetInFile::read(path)?;
        for (key, flag, is_replaced) in [
            ("data_dir", "--data-dir", in_file.data_dir && self.data_dir.is_none()),
            ("members", "--initial-cluster", in_file.members && !self.etcd.has_list()),
            // These imply the directory `/var/raftkv/ID`.
            ("members", "--data-dir", in_file.members && self.data_dir.is_none()),
            ("peer_listen", "--listen-peer-urls", in_file.peer_listen && self.peer_listen.is_none()),
            ("client_listen", "--listen-client-urls", in_file.client_listen && self.client_listen.is_none()),
        ] {
            if self.names_members() && is_replaced {
                return Err(ConfigError::Value(format!(
                    "`{key}` in {} has no effect beside etcd's options for members, such as --name or ETCD_NAME; give {flag} too, or \
                     remove those",
                    path.display()
                )));
            }
        }
        Ok(())
    }

    /// Lets a restore into the data directory decide on the members, if etcd's options name them.
    pub(crate) fn after_restore(mut self) -> Result<Self, ConfigError> {
        if let Some(dir) = self.data_dir().filter(|_| self.names_members()) {
            let in_file =
                || self.config.is_some() && self.node_config(None, None).is_ok_and(|it| it.self_healing);
            let heals = self.self_healing.unwrap_or_else(in_file);
            self.etcd.follow_restore(&dir, heals)?;
            self.data_dir = Some(dir);
        }
        Ok(self)
    }

    /// The configuration from the file and the flags. `member` is this node if it is in a cluster already.
    pub(crate) fn node_config(
        &self,
        log_format: Option<LogFormat>,
        member: Option<NodeId>,
    ) -> Result<NodeConfig, ConfigError> {
        let mut config = NodeConfig::load(self.config.as_deref(), self.overrides(log_format, member)?)?;
        self.etcd.restrict(&mut config.tls)?;
        Ok(config)
    }

    /// The flags that override the file. `member` is this node if it is in a cluster already.
    pub(crate) fn overrides(
        &self,
        log_format: Option<LogFormat>,
        member: Option<NodeId>,
    ) -> Result<Overrides, ConfigError> {
        let overrides = Overrides {
            id: self.id,
            data_dir: self.data_dir(),
            peer_listen: self.peer_listen.clone(),
            client_listen: self.client_listen.clone(),
            members: self.members.clone(),
            join: self.join,
            self_healing: self.self_healing,
            backups: self.backups.clone(),
            placement: self.placement.clone(),
            client_threads: self.client_threads,
            memory_bytes: self.memory_bytes,
            log_format,
            ..Overrides::default()
        };
        self.etcd.add_to(overrides, self.names_members(), member)
    }
}

#[derive(Debug, Args)]
pub(crate) struct WalArgs {
    #[command(subcommand)]
    pub(crate) command: WalCommand,
}

/// Commands on a log.
#[derive(Debug, Subcommand)]
pub(crate) enum WalCommand {
    /// Show and verify a log; changes nothing. Exit code: 0 clean, 1 damaged, 2 unreadable
    Inspect(InspectArgs),
}

#[derive(Debug, Args)]
pub(crate) struct InspectArgs {
    #[command(flatten)]
    pub(crate) offline: OfflineArgs,
    /// A node's data directory, or the directory of its log
    pub(crate) dir: PathBuf,
    /// Show every entry
    #[arg(long)]
    pub(crate) entries: bool,
}

/// A number of seconds, or 0.
fn seconds_or_zero(text: &str) -> Result<Duration, String> {
    if units::duration(text, units::SECOND)?.is_zero() { Ok(Duration::ZERO) } else { seconds(text) }
}

/// A number of seconds, which may have a fraction, or a time with a unit.
fn seconds(text: &str) -> Result<Duration, String> {
    let time = units::duration(text, units::SECOND)?;
    if !(0.001..=86_400.0).contains(&time.as_secs_f64()) {
        return Err("it must be between 0.001 and 86400 seconds".to_owned());
    }
    Ok(time)
}
