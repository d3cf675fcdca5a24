//! The flags and environment variables of etcd's server, so that what starts etcd can start raftkv.
//!
//! They set the same settings as the configuration file. A variable is the flag of the same name, if that is not given:
//! `ETCD_DATA_DIR` stands for `--data-dir`.

mod auth;
mod file;
mod http;
mod inert;
mod list;
mod log;
pub(super) mod restored;
#[cfg(test)]
mod tests;
mod tls;
mod variables;

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Command, ValueEnum};
use kv::server::AutoCompaction;
use raft::address;
use raft::core::NodeId;
use raft::supervisor::decide::LeftOut;

use crate::config::units;
use crate::config::{
    Addresses, ConfigError, Forms, MemberFlag, Overrides, REQUEST_BYTES, TICK, Tls, url_list,
};
use auth::AuthArgs;
pub(crate) use auth::JwtOptions;
pub(crate) use file::Mistake;
pub(crate) use file::flags as flags_of_file;
use http::HttpArgs;
use inert::WithoutEffect;
pub(crate) use list::has_empty_list_flag;
use log::LogArgs;
use tls::TlsArgs;

/// etcd takes shorter intervals than a tick of raftkv. They are rounded up.
const HEARTBEAT_MS_MIN: u64 = TICK.as_millis() as u64;

const HEADING: &str = "Options of etcd";

/// Options with etcd's names, where the other options have no equivalent.
#[derive(Clone, Debug, Default, Args)]
#[command(next_help_heading = HEADING)]
pub(crate) struct EtcdArgs {
    /// etcd's configuration file, which replaces all these options
    #[arg(long, value_name = "FILE")]
    pub(crate) config_file: Option<PathBuf>,
    /// The keys in that file that are no flags.
    #[arg(skip)]
    pub(crate) unknown_keys: Vec<String>,
    #[arg(skip)]
    pub(crate) mistake_in_file: Option<Mistake>,
    /// This member's name [default: default]
    #[arg(long)]
    name: Option<String>,
    /// The names and peer URLs of all members that form the cluster
    #[arg(long, value_name = "NAME=URL,..")]
    initial_cluster: Option<String>,
    /// The same from a file, separated by commas or lines; with --self-healing, changes of the file apply while the member runs
    #[arg(long, value_name = "FILE", conflicts_with = "initial_cluster")]
    initial_cluster_file: Option<PathBuf>,
    /// The file in which a restore has named the members, and their list. It counts until the first start removes that file.
    #[arg(skip)]
    restored_list: Option<(PathBuf, String)>,
    /// The file with the members of a migrated etcd, and their list, if that has replaced an outdated one.
    #[arg(skip)]
    replaced_list: Option<(PathBuf, String)>,
    /// The listed members that a restore has not named.
    #[arg(skip)]
    pub(crate) left_out: LeftOut,
    /// `existing` joins a cluster, after `etcdctl member add`
    #[arg(long, value_enum, ignore_case = true, hide_possible_values = true, value_name = "new|existing")]
    initial_cluster_state: Option<ClusterState>,
    /// After a majority is lost: make this member the only one of a new cluster, as `raftkv recover --apply` does
    #[arg(long, value_parser = units::boolean, num_args = 0..=1, default_missing_value = "true", value_name = "BOOL")]
    pub(crate) force_new_cluster: Option<bool>,
    /// Where other members reach this one [default: http://localhost:2380]
    #[arg(long, value_name = "URL,..")]
    initial_advertise_peer_urls: Option<String>,
    /// Where clients reach this member [default: http://localhost:2379]
    #[arg(long, value_name = "URL,..")]
    advertise_client_urls: Option<String>,
    /// Where only metrics and health are served, besides the address for clients
    #[arg(long, value_name = "URL")]
    listen_metrics_urls: Option<String>,
    /// Whether the retention is a time or a number of revisions
    #[arg(
        long,
        value_enum,
        ignore_case = true,
        hide_possible_values = true,
        value_name = "periodic|revision"
    )]
    auto_compaction_mode: Option<CompactionMode>,
    /// How much history to keep: hours, a time such as 30m, or a number of revisions; 0 for all
    #[arg(long)]
    auto_compaction_retention: Option<String>,
    /// Entries between two snapshots
    #[arg(long, value_parser = units::count::<u64>, value_name = "ENTRIES")]
    snapshot_count: Option<u64>,
    /// Time between two heartbeats
    #[arg(long, value_parser = units::milliseconds::<u64>, value_name = "MS")]
    heartbeat_interval: Option<u64>,
    /// Time without a leader before an election
    #[arg(long, value_parser = units::milliseconds::<u64>, value_name = "MS")]
    election_timeout: Option<u64>,
    /// Largest request
    #[arg(long, value_parser = units::bytes::<u64>, value_name = "BYTES")]
    max_request_bytes: Option<u64>,
    /// Operations in one transaction
    #[arg(long, value_parser = units::count::<usize>, value_name = "OPERATIONS")]
    max_txn_ops: Option<usize>,
    /// How often watches without events report their progress, such as 5s
    #[arg(long, alias = "experimental-watch-progress-notify-interval", value_name = "TIME")]
    watch_progress_notify_interval: Option<String>,
    /// Log requests that take longer than this [default: 300ms]
    #[arg(long, alias = "experimental-warning-unary-request-duration", value_parser = threshold_ms, value_name = "TIME")]
    warning_unary_request_duration: Option<u64>,
    /// Log requests that take longer than this to apply or to read [default: 100ms]
    #[arg(long, alias = "experimental-warning-apply-duration", value_parser = threshold_ms, value_name = "TIME")]
    warning_apply_duration: Option<u64>,
    /// Level of the log; RUST_LOG overrides it
    #[arg(long, value_parser = log_level, value_name = "debug|info|warn|error")]
    log_level: Option<String>,
    #[command(flatten)]
    log: LogArgs,
    #[command(flatten)]
    tls: TlsArgs,
    #[command(flatten)]
    auth: AuthArgs,
    #[command(flatten)]
    http: HttpArgs,
    #[command(flatten)]
    without_effect: WithoutEffect,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum ClusterState {
    New,
    Existing,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum CompactionMode {
    Periodic,
    Revision,
}

fn log_level(text: &str) -> Result<String, String> {
    match text.to_ascii_lowercase().as_str() {
        level @ ("debug" | "info" | "warn" | "error") => Ok(level.to_owned()),
        "warning" => Ok("warn".to_owned()),
        "dpanic" | "panic" | "fatal" => Ok("error".to_owned()),
        _ => Err("known levels: debug, info, warn, error".to_owned()),
    }
}

/// A time, rounded up to milliseconds.
fn threshold_ms(text: &str) -> Result<u64, String> {
    let time = units::duration(text, Duration::from_millis(1))?;
    Ok(time.as_nanos().div_ceil(1_000_000).try_into().unwrap_or(u64::MAX))
}

/// Options that etcd's server does not have. So variables such as `ETCD_ENDPOINTS` and `ETCD_ID` are meant for other
/// programs.
const OTHER_FLAGS: [&str; 25] = [
    "abandon",
    "backup-dir",
    "backup-interval",
    "backup-keep",
    "cacert",
    "cert",
    "client-listen",
    "cluster-id",
    "config",
    "endpoints",
    "guard-backups",
    "help",
    "id",
    "join",
    "json",
    "key",
    "member",
    "peer-listen",
    "recover",
    "restore",
    "root-password-file",
    "stop-with-stdin",
    "timeout",
    "user",
    "version",
];

/// The flags of a command that etcd's server has too.
fn flags_of_etcd(command: &Command) -> BTreeSet<String> {
    let flags = command
        .get_arguments()
        .flat_map(|arg| arg.get_long().into_iter().chain(arg.get_all_aliases().unwrap_or_default()));
    flags.filter(|flag| !OTHER_FLAGS.contains(flag)).map(str::to_owned).collect()
}

/// What raftkv does with a flag of etcd.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Effect {
    /// The same as etcd.
    Same,
    /// Nothing, for this reason.
    None(&'static str),
}

/// All flags of etcd that raftkv knows.
pub(crate) fn effects_of_flags() -> BTreeMap<String, Effect> {
    let effect = |flag: &str| inert::reason(flag).map_or(Effect::Same, Effect::None);
    flags_of_etcd(&super::serve_command()).into_iter().map(|flag| (flag.clone(), effect(&flag))).collect()
}

/// Adds a flag for each variable of the environment that stands for one, if the flag is not given. Flags may begin with one
/// dash, as in all Go programs. A flag with an empty value counts as not given. `command` is the subcommand that the
/// arguments are for.
pub(crate) fn as_for_etcd(
    mut args: Vec<OsString>,
    variables: impl Iterator<Item = (String, String)>,
    command: &Command,
) -> Vec<OsString> {
    let flags = flags_of_etcd(command);
    let name_of = |arg: &str| arg.split_once('=').map_or(arg, |(name, _)| name).to_owned();
    for arg in &mut args {
        let flag = arg.to_str().and_then(|arg| arg.strip_prefix('-')).map(name_of);
        if flag.is_some_and(|flag| flags.contains(&flag) || flag == "version") {
            *arg = [OsString::from("-"), std::mem::take(arg)].into_iter().collect();
        }
    }
    args.retain(|arg| {
        let flag = arg.to_str().and_then(|arg| arg.strip_prefix("--")?.strip_suffix('='));
        flag.is_none_or(|flag| !flags.contains(flag))
    });
    // The empty value can also be the next argument.
    let is_empty = |pair: &[OsString]| match pair {
        [flag, value] if value.is_empty() => {
            flag.to_str().and_then(|flag| flag.strip_prefix("--")).is_some_and(|flag| flags.contains(flag))
        }
        _ => false,
    };
    while let Some(at) = args.windows(2).position(is_empty) {
        args.drain(at..at + 2);
    }
    for (variable, value) in variables {
        let Some(name) = variable.strip_prefix("ETCD_") else { continue };
        let flag = variables::flag_name(name);
        if !value.trim().is_empty()
            && variables::is_taken_from_etcd(&flag, &flags)
            && !variables::is_given(&flag, &args, command)
        {
            args.push(format!("--{flag}={value}").into());
        }
    }
    args
}

/// etcd's binary is also its two proxies, and a link with the name `etcd` may be started as one.
pub(crate) fn refuse_proxies(args: &[OsString]) -> Result<(), clap::Error> {
    let Some(proxy @ ("grpc-proxy" | "gateway")) = args.get(1).and_then(|arg| arg.to_str()) else {
        return Ok(());
    };
    let message =
        format!("raftkv has no `{proxy}`; run that of etcd's own binary, which works in front of raftkv\n");
    Err(clap::Error::raw(clap::error::ErrorKind::InvalidSubcommand, message))
}

fn wrong<T>(message: String) -> Result<T, ConfigError> {
    Err(ConfigError::Value(message))
}

/// etcd takes any limit. Servers that are set up for very large requests rarely get one, so the nearest possible limit is
/// better than none.
fn possible_request_bytes(bytes: u64) -> u64 {
    bytes.clamp(*REQUEST_BYTES.start(), *REQUEST_BYTES.end())
}

/// In etcd's options, a plain number of time means hours.
const HOUR: Duration = Duration::from_secs(3600);

impl EtcdArgs {
    /// Opens the files of `--log-outputs`, and logs which flags have no effect.
    pub(crate) fn open_logs_and_warn(&self, tls: &Tls) {
        self.log.open_files();
        if let Some(path) = &self.config_file {
            tracing::info!("{} is used, so all flags and variables of etcd are ignored", path.display());
        }
        if let Some((path, list)) = &self.replaced_list {
            tracing::warn!(
                "the flags list only some of the members that etcd had, so this member waits for all of them: {list}. To form a \
                 smaller cluster, delete {}",
                path.display()
            );
        }
        for key in &self.unknown_keys {
            tracing::warn!("the key `{key}` of the configuration file is unknown; it is ignored, as in etcd");
        }
        let command = super::serve_command();
        for (variable, value) in std::env::vars_os() {
            if let Some(reason) = variables::why_ignored(&variable.to_string_lossy(), &command)
                && !value.is_empty()
            {
                tracing::warn!("{} is ignored, because {reason}", variable.display());
            }
        }
        for (flag, reason) in &self.without_effect.0 {
            tracing::warn!("--{flag} is accepted but has no effect: {reason}");
        }
        if let Some(bytes) = self.max_request_bytes.filter(|bytes| possible_request_bytes(*bytes) != *bytes) {
            tracing::warn!("--max-request-bytes is {bytes}, but {} is used", possible_request_bytes(bytes));
        }
        self.auth.warn();
        self.tls.warn(tls);
    }

    /// Adds these options to the others. If `names_members`, they also say who the members are. `member` is this node if
    /// it is in a cluster already.
    pub(crate) fn add_to(
        &self,
        others: Overrides,
        names_members: bool,
        member: Option<NodeId>,
    ) -> Result<Overrides, ConfigError> {
        let is_timed = self.heartbeat_interval.is_some() || self.election_timeout.is_some();
        let has_shortest_heartbeat = self.heartbeat_interval.is_some_and(|ms| ms <= HEARTBEAT_MS_MIN);
        let settings = Overrides {
            log_level: self.log_level.clone(),
            http_listen: self.http.listen_client_http_urls.clone(),
            auth: self.auth.settings(),
            http: self.http.options(),
            metrics_listen: self.listen_metrics_urls.clone(),
            heartbeat_ms: self
                .heartbeat_interval
                .map(|ms| ms.max(HEARTBEAT_MS_MIN))
                .or(is_timed.then_some(100)),
            election_ms: self
                .election_timeout
                .map(|ms| if has_shortest_heartbeat { ms.max(3 * HEARTBEAT_MS_MIN) } else { ms })
                .or(is_timed.then_some(1000)),
            watch_progress_ms: self.watch_progress()?,
            // As in etcd, 0 stands for the default.
            slow_request_ms: self.warning_unary_request_duration.filter(|ms| *ms > 0),
            slow_apply_ms: self.warning_apply_duration.filter(|ms| *ms > 0),
            request_bytes: self.max_request_bytes.map(possible_request_bytes),
            txn_operations: self.max_txn_ops.filter(|operations| *operations > 0),
            snapshot_entries: self.snapshot_count,
            keep: self.compaction()?,
            ..others
        };
        let settings = Overrides { tls: self.tls.files(&settings, names_members)?, ..settings };
        if names_members { self.members(settings, member) } else { Ok(settings) }
    }

    /// Adds the flags that restrict TLS.
    pub(crate) fn restrict(&self, tls: &mut Tls) -> Result<(), ConfigError> {
        self.tls.restrict(tls)
    }

    /// Whether any of the options is about the members.
    pub(crate) fn describes_members(&self) -> bool {
        self.name.is_some()
            || self.has_list()
            || self.initial_cluster_state.is_some()
            || self.initial_advertise_peer_urls.is_some()
            || self.advertise_client_urls.is_some()
    }

    fn name(&self) -> &str {
        self.name.as_deref().unwrap_or("default")
    }

    /// The data directory, if no option sets it.
    pub(crate) fn default_data_dir(&self) -> PathBuf {
        format!("{}.etcd", self.name()).into()
    }

    fn members(&self, settings: Overrides, member: Option<NodeId>) -> Result<Overrides, ConfigError> {
        if settings.id.is_some() || !settings.members.is_empty() {
            return wrong(
                "give the members either by --id and --member, or by --name and --initial-cluster".into(),
            );
        }
        // etcd asks for it only on the command line.
        if self.advertise_client_urls.is_none()
            && settings.client_listen.is_some()
            && self.config_file.is_none()
        {
            return wrong(
                "--advertise-client-urls is missing: the URL at which clients reach this member".into(),
            );
        }
        let peer = self.own_peer_urls()?;
        let client = self.advertise_client_urls.as_deref().unwrap_or("http://localhost:2379");
        let client = url_list("--advertise-client-urls", client, Forms::UrlOrSocket)?;
        // The other options describe the first start. They may be out of date.
        let listed = self.listed().unwrap_or_default();
        let (id, members) = match member {
            Some(id) => {
                // The default must not replace the address that the cluster has.
                let given = self.initial_advertise_peer_urls.as_ref().map(|_| peer);
                let peer = given.or_else(|| listed.get(self.name()).cloned()).unwrap_or_default();
                (id.0, vec![MemberFlag { id: id.0, addresses: Addresses { peer, client } }])
            }
            None => self.first_members(&peer, &client)?,
        };
        Ok(Overrides {
            id: Some(id),
            members,
            seeds: address::join(listed.values().map(String::as_str)),
            join: settings.join || self.is_existing(),
            is_member: member.is_some(),
            peer_listen: Some(settings.peer_listen.unwrap_or_else(|| "localhost:2380".to_owned())),
            client_listen: Some(settings.client_listen.unwrap_or_else(|| "localhost:2379".to_owned())),
            name: Some(self.name().to_owned()),
            ..settings
        })
    }

    fn own_peer_urls(&self) -> Result<String, ConfigError> {
        let urls = self.initial_advertise_peer_urls.as_deref().unwrap_or("http://localhost:2380");
        url_list("--initial-advertise-peer-urls", urls, Forms::Url)
    }

    /// The peer URLs of each name in `--initial-cluster`, or in its file as it is now.
    pub(crate) fn listed(&self) -> Result<BTreeMap<String, String>, ConfigError> {
        let (flag, text) = (self.list_flag(), self.list_text()?);
        let mut listed = BTreeMap::<_, String>::new();
        let members = text.split(',');
        // Scripts may leave a comma at the end.
        for member in members.filter(|member| !member.trim().is_empty()) {
            let Some((name, url)) = member.split_once('=').filter(|(_, url)| !url.trim().is_empty()) else {
                return wrong(format!("--{flag}: {member:?} is not NAME=URL"));
            };
            if list::is_comment(name) {
                return wrong(format!(
                    "--{flag}: {member:?} looks like a comment, whose end is unknown; remove it"
                ));
            }
            let what = format!("the URL of {:?} in --{flag}", name.trim());
            // A member with several URLs is listed several times.
            let urls = listed.entry(name.trim().to_owned()).or_default();
            *urls = address::join([urls.as_str(), &url_list(&what, url, Forms::Url)?]);
        }
        Ok(listed)
    }

    /// The id of a new member, and all members that it knows.
    fn first_members(&self, peer: &str, client: &str) -> Result<(u64, Vec<MemberFlag>), ConfigError> {
        let (name, flag, mut listed) = (self.name(), self.list_flag(), self.listed()?);
        if !self.has_list() {
            listed.insert(name.to_owned(), peer.to_owned());
        }
        if self.initial_advertise_peer_urls.is_some()
            && let Some(listed) = listed.get_mut(name)
        {
            *listed = self.own_urls(listed, peer)?.to_owned();
        }
        let Some((_, id)) = listed.keys().zip(1..).find(|(listed, _)| *listed == name) else {
            if listed.is_empty() {
                return wrong(format!("--{flag} lists no member as NAME=URL"));
            }
            let names: Vec<_> = listed.keys().map(String::as_str).collect();
            return wrong(format!("--{flag} lists {}, but not --name {name}", names.join(", ")));
        };
        let members = listed.into_iter().zip(1..).map(|((listed, peer), id)| {
            let client = if listed == name { client.to_owned() } else { String::new() };
            MemberFlag { id, addresses: Addresses { peer, client } }
        });
        Ok((id, members.collect()))
    }

    fn compaction(&self) -> Result<Option<AutoCompaction>, ConfigError> {
        let Some(retention) = &self.auto_compaction_retention else { return Ok(None) };
        let keep = match self.auto_compaction_mode {
            Some(CompactionMode::Revision) => units::count(retention).ok().map(AutoCompaction::Revisions),
            _ => units::duration(retention, HOUR).ok().map(AutoCompaction::Period),
        };
        match keep {
            Some(keep) => Ok(Some(keep)),
            None => wrong(format!(
                "--auto-compaction-retention is {retention:?}; it must be a time such as 30m, a number of hours, or, \
                 with --auto-compaction-mode=revision, a number of revisions"
            )),
        }
    }

    /// As in etcd, 0 stands for the default.
    fn watch_progress(&self) -> Result<Option<u64>, ConfigError> {
        let Some(interval) = &self.watch_progress_notify_interval else { return Ok(None) };
        match units::duration(interval, HOUR).ok().map(|interval| u64::try_from(interval.as_millis())) {
            Some(Ok(interval_ms)) => Ok(Some(interval_ms).filter(|interval_ms| *interval_ms > 0)),
            _ => wrong(format!(
                "--watch-progress-notify-interval is {interval:?}; it must be a time such as 5s"
            )),
        }
    }
}
