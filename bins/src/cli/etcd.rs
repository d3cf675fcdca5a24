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
mod tls;

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Command, ValueEnum};
use kv::server::AutoCompaction;
use raft::address;
use raft::core::NodeId;

use crate::config::units;
use crate::config::{
    Addresses, ConfigError, Forms, MemberFlag, Overrides, REQUEST_BYTES, TICK, Tls, url_list,
};
use auth::AuthArgs;
pub(crate) use auth::JwtOptions;
pub(crate) use file::flags as flags_of_file;
use http::HttpArgs;
use inert::WithoutEffect;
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
    /// The other listed members, if a restore has left them out. They may still run.
    #[arg(skip)]
    pub(crate) former_peers: Vec<String>,
    /// Those of `initial_cluster_file` that a restore has not named. Unlike the flag, that file is kept up to date.
    #[arg(skip)]
    pub(crate) left_out: Vec<String>,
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
    let is_given = |args: &[OsString], flag: &str| {
        args.iter().filter_map(|arg| arg.to_str()?.strip_prefix("--")).any(|arg| name_of(arg) == flag)
    };
    for (variable, value) in variables {
        let Some(name) = variable.strip_prefix("ETCD_") else { continue };
        let flag = name.to_lowercase().replace('_', "-");
        if !value.is_empty() && flags.contains(&flag) && !is_given(&args, &flag) {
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
        for key in &self.unknown_keys {
            tracing::warn!("the key `{key}` of the configuration file is unknown; it is ignored, as in etcd");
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
                .map(|ms| ms.max(3 * HEARTBEAT_MS_MIN))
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
        let peer = self.initial_advertise_peer_urls.as_deref().unwrap_or("http://localhost:2380");
        let peer = url_list("--initial-advertise-peer-urls", peer, Forms::Url)?;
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
        let joins = settings.join || self.is_existing();
        Ok(Overrides {
            id: Some(id),
            members,
            seeds: address::join(listed.values().map(String::as_str)),
            join: joins && member.is_none(),
            peer_listen: Some(settings.peer_listen.unwrap_or_else(|| "localhost:2380".to_owned())),
            client_listen: Some(settings.client_listen.unwrap_or_else(|| "localhost:2379".to_owned())),
            name: Some(self.name().to_owned()),
            ..settings
        })
    }

    /// The peer URLs of each name in `--initial-cluster`, or in its file as it is now.
    pub(crate) fn listed(&self) -> Result<BTreeMap<String, String>, ConfigError> {
        let (flag, text) = (self.list_flag(), self.list_text()?);
        let mut listed = BTreeMap::<_, String>::new();
        let members = text.split(',');
        // Scripts may leave a comma at the end.
        for member in members.filter(|member| !member.trim().is_empty()) {
            let Some((name, url)) = member.split_once('=') else {
                return wrong(format!("--{flag}: {member:?} is not NAME=URL"));
            };
            // A member with several URLs is listed several times.
            let urls = listed.entry(name.trim().to_owned()).or_default();
            *urls = address::join([urls.as_str(), &url_list(&format!("--{flag}"), url, Forms::Url)?]);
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

#[cfg(test)]
mod tests {
    use clap::{CommandFactory, Parser};

    use super::*;
    use crate::cli::{Cli, ServeArgs};
    use crate::config::NodeConfig;
    use crate::tls::Versions;

    fn serve(line: &str) -> ServeArgs {
        match Cli::try_parse_from(format!("raftkv serve {line}").split_whitespace()) {
            Ok(Cli { command: crate::cli::Command::Serve(args), .. }) => *args,
            Ok(other) => panic!("{other:?}"),
            Err(error) => panic!("{error}"),
        }
    }

    pub(super) fn config(line: &str) -> Result<NodeConfig, String> {
        config_of(line, None)
    }

    /// The configuration of a node that is already this member of a cluster.
    fn config_of(line: &str, member: Option<NodeId>) -> Result<NodeConfig, String> {
        serve(line).node_config(None, member).map_err(|error| error.to_string())
    }

    const CLUSTER: &str =
        "--initial-cluster c=http://10.0.0.3:2380,a=http://10.0.0.1:2380,b=http://10.0.0.2:2380";

    #[test]
    fn without_options_it_is_a_single_member_at_the_usual_ports() {
        let config = config("").unwrap();
        assert_eq!((config.id.0, config.members.len(), config.join), (1, 1, false));
        assert_eq!(config.client_listen, "localhost:2379");
        assert_eq!(config.peer_listen, "localhost:2380");
        assert_eq!(config.data_dir.to_str(), Some("default.etcd"));
    }

    #[test]
    fn every_member_gives_the_same_ids_to_the_names() {
        for (name, id) in [("a", 1), ("b", 2), ("c", 3)] {
            let client = format!("--advertise-client-urls http://10.0.0.{id}:2379");
            let config = config(&format!("{CLUSTER}, --name {name} {client}")).unwrap();
            assert_eq!((config.id.0, config.name.as_deref()), (id, Some(name)));
            for (member, addresses) in &config.members {
                assert_eq!(addresses.peer, format!("http://10.0.0.{}:2380", member.0));
                assert_eq!(addresses.client.is_empty(), *member != config.id);
            }
        }
    }

    #[test]
    fn the_options_of_a_usual_unit_file_are_accepted() {
        let config = config(&format!(
            "--name=a --data-dir=/var/lib/etcd --listen-client-urls=https://10.0.0.1:2379,http://127.0.0.1:2379 \
             --advertise-client-urls=https://10.0.0.1:2379 --listen-peer-urls=https://10.0.0.1:2380 \
             --initial-advertise-peer-urls=https://10.0.0.1:2380 {} \
             --initial-cluster-token=token --initial-cluster-state=existing --cert-file=c --key-file=k \
             --client-cert-auth=true --trusted-ca-file=ca --tls-min-version=TLS1.3 --peer-cert-file=pc --peer-key-file=pk \
             --peer-cert-allowed-cn=a,b --peer-crl-file=crl --cipher-suites=A,B, --peer-client-cert-file=cc --peer-client-key-file=ck \
             --peer-client-cert-auth --peer-trusted-ca-file=pca --auto-compaction-mode=periodic \
             --auto-compaction-retention=1h30m --quota-backend-bytes=8589934592 --snapshot-count=5000 \
             --heartbeat-interval=250 --election-timeout=1250 --max-txn-ops=1000 --log-level=warn --pre-vote \
             --max-request-bytes=33554432 --experimental-watch-progress-notify-interval=5s",
            CLUSTER.replace("http:", "https:")
        ))
        .unwrap();
        assert!(config.join);
        assert_eq!((config.timeouts.heartbeat_ms, config.timeouts.election_ms), (250, 1250));
        assert_eq!((config.timeouts.watch_progress_ms, config.limits.request_bytes), (5000, 8 << 20));
        assert_eq!((config.disk.snapshot_entries, config.limits.txn_operations), (5000, 1000));
        let keep = AutoCompaction::Period(Duration::from_secs(5400));
        assert_eq!(config.limits.auto_compaction(), Some(keep));
        let clients = config.tls.clients.unwrap();
        assert_eq!(
            (clients.ca, clients.ignore_names, clients.versions),
            (Some("ca".into()), false, Versions::Only13)
        );
        let peers = config.tls.peers.unwrap();
        assert_eq!(
            [peers.key, peers.crl, peers.client_cert],
            ["pk", "crl", "cc"].map(|path| Some(path.into()))
        );
        assert_eq!(
            [peers.allowed_names, peers.cipher_suites, clients.cipher_suites],
            [["a", "b"], ["A", "B"], ["A", "B"]]
        );
        assert_eq!(config.log_level, "warn");
        assert_eq!(config.client_listen, "https://10.0.0.1:2379,http://127.0.0.1:2379");
    }

    #[test]
    fn the_thresholds_for_slow_requests_are_etcds() {
        for (line, expected_ms) in [
            ("", (300, 100)),
            ("--warning-unary-request-duration 2s --warning-apply-duration 1us", (2000, 1)),
            (
                "--experimental-warning-unary-request-duration 0 --experimental-warning-apply-duration 50",
                (300, 50),
            ),
        ] {
            let timeouts = config(line).unwrap().timeouts;
            assert_eq!((timeouts.slow_request_ms, timeouts.slow_apply_ms), expected_ms, "{line}");
        }
        assert!(Cli::try_parse_from(["raftkv", "serve", "--warning-apply-duration=soon"]).is_err());
    }

    #[test]
    fn flags_without_effect_are_named() {
        let args = serve("--quota-backend-bytes -1 --pre-vote --wal-dir=/w --name a");
        let mut flags: Vec<_> = args.etcd.without_effect.0.iter().map(|(flag, _)| *flag).collect();
        flags.sort_unstable();
        assert_eq!(flags, ["pre-vote", "quota-backend-bytes", "wal-dir"]);
        assert!(Cli::try_parse_from(["raftkv", "serve", "--unknown"]).is_err());
    }

    #[test]
    fn certificates_are_for_urls_with_https() {
        let urls = "--listen-peer-urls https://h:2 --listen-client-urls https://h:1 --advertise-client-urls https://h:1";
        let auto =
            format!("--auto-tls --peer-auto-tls=true --self-signed-cert-validity 3 --data-dir /d {urls}");
        let Tls { clients: Some(clients), peers: Some(peers) } = config(&auto).unwrap().tls else { panic!() };
        assert_eq!(clients.cert, Some("/d/fixtures/client/cert.pem".into()));
        assert_eq!((peers.key, peers.self_signed_years), (Some("/d/fixtures/peer/key.pem".into()), Some(3)));
        let given = config(&format!("{auto} --cert-file c --key-file k")).unwrap().tls.clients.unwrap();
        assert_eq!((given.cert, given.self_signed_years), (Some("c".into()), None));
        let plain = config(&auto.replace("https", "http")).unwrap();
        assert!(plain.tls.clients.is_none() && !plain.accepts_peer_tls() && !plain.peers_use_tls());
        assert!(plain.tls.peers.is_some(), "other members may have moved to TLS");
        assert_eq!(config("--auto-tls --peer-auto-tls").unwrap().tls, Tls::default());
    }

    #[test]
    fn some_flags_can_only_be_turned_off() {
        serve("--force-new-cluster=false --proxy off --cors=* --host-whitelist * --discovery-srv=");
        for (line, expected) in
            [("--discovery-srv=example.org", "there is no discovery"), ("--proxy=on", "there is no proxy")]
        {
            let error = Cli::try_parse_from(["raftkv", "serve", line]).unwrap_err().to_string();
            assert!(error.contains(expected), "{line}: {error}");
        }
    }

    #[test]
    fn a_member_of_a_cluster_ignores_the_options_for_its_first_start() {
        for line in [
            "--initial-cluster-state=existing",
            "--initial-cluster b=http://h:1",
            "--initial-cluster a=http://[::1]:1 --initial-advertise-peer-urls http://[::1]:2",
        ] {
            let line = format!("--name a --advertise-client-urls http://h:9 {line}");
            assert!(config(&line).is_err(), "a new member needs correct options");
            let config = config_of(&line, Some(NodeId(7))).unwrap();
            let client = config.members[&NodeId(7)].client.as_str();
            assert_eq!(
                (config.id, config.members.len(), config.join, client),
                (NodeId(7), 1, false, "http://h:9")
            );
        }
    }

    #[test]
    fn each_mistake_is_explained() {
        for (line, expected) in [
            ("--name x --initial-cluster a=http://h:1", "lists a, but not --name x"),
            ("--name a --initial-cluster a", "\"a\" is not NAME=URL"),
            ("--name a --initial-cluster a=h:1", "is not a URL such as"),
            (
                "--name a --initial-cluster a=http://[::1]:1 --initial-advertise-peer-urls http://[::1]:2",
                "says http://[::1]:2",
            ),
            ("--listen-client-urls http://0.0.0.0:2379", "--advertise-client-urls is missing"),
            ("--name a --id 1", "either by --id and --member"),
            ("--cert-file c", "--cert-file and --key-file are needed together"),
            ("--client-crl-file f", "--client-crl-file needs --trusted-ca-file"),
            (
                "--peer-auto-tls --listen-peer-urls https://h:1 --peer-cert-allowed-cn a",
                "needs --peer-trusted-ca-file",
            ),
            (
                "--cert-file c --key-file k --trusted-ca-file a --client-cert-allowed-hostname h",
                "and a URL with https",
            ),
            (
                "--peer-client-cert-file c",
                "--peer-client-cert-file and --peer-client-key-file are needed together",
            ),
            ("--client-cert-auth", "--client-cert-auth needs --trusted-ca-file"),
            ("--tls-min-version TLS1.3 --tls-max-version TLS1.2", "is newer than --tls-max-version"),
            ("--listen-peer-urls https://h:1", "there is no certificate"),
            (
                "--listen-peer-urls https://h:1 --peer-cert-file c --peer-key-file k",
                "tls.peers needs the authority",
            ),
            ("--auto-compaction-retention soon", "it must be a time"),
            ("--watch-progress-notify-interval soon", "it must be a time such as 5s"),
        ] {
            let error = config(line).unwrap_err();
            assert!(error.contains(expected), "{line}: {error}");
        }
    }

    #[test]
    fn variables_stand_for_flags_that_are_not_given() {
        let cli = Cli::command();
        let command = cli.find_subcommand("serve").unwrap();
        let variables = [
            ("ETCD_NAME", "from-environment"),
            ("ETCD_LISTEN_CLIENT_URLS", "http://h:1"),
            ("ETCD_DATA_DIR", "/d"),
            ("ETCD_INITIAL_CLUSTER", ""),
            // Kubernetes sets such variables for a service with the name etcd.
            ("ETCD_PORT_2379_TCP", "tcp://10.0.0.1:2379"),
            // Clients of etcd use these.
            ("ETCD_ENDPOINTS", "h:1"),
            ("ETCD_CERT", "/c"),
            ("ETCD_USER", "u:p"),
            // etcd ignores variables that it does not know.
            ("ETCD_ID", "7"),
            ("ETCD_CONFIG", "/etc/etcd.conf"),
            ("HOME", "/"),
        ];
        let variables = variables.map(|(name, value)| (name.to_owned(), value.to_owned()));
        let args = ["raftkv", "serve", "--name=given"].map(OsString::from).to_vec();
        let args = as_for_etcd(args, variables.into_iter(), command);
        assert_eq!(args[3..], ["--listen-client-urls=http://h:1", "--data-dir=/d"]);
    }

    #[test]
    fn flags_may_begin_with_one_dash() {
        let cli = Cli::command();
        let command = cli.find_subcommand("serve").unwrap();
        let args = ["raftkv", "serve", "-name=a", "-data-dir", "/d", "-unknown", "--log-level=info"];
        let args = as_for_etcd(args.map(OsString::from).to_vec(), std::iter::empty(), command);
        assert_eq!(args[2..], ["--name=a", "--data-dir", "/d", "-unknown", "--log-level=info"]);
    }

    #[test]
    fn scripts_may_leave_flags_empty_and_repeat_them() {
        let cli = Cli::command();
        let command = cli.find_subcommand("serve").unwrap();
        let args =
            ["raftkv", "serve", "--cert-file=", "--auto-tls=", "--key-file", "", "-data-dir", "", "--name=a"]
                .map(OsString::from);
        assert_eq!(as_for_etcd(args.to_vec(), std::iter::empty(), command)[2..], ["--name=a"]);
        assert_eq!(config("--name a --snapshot-count 5 --name=b").unwrap().name.as_deref(), Some("b"));
    }

    #[test]
    fn values_can_be_written_in_many_ways() {
        let plain = "--max-request-bytes 2097152 --heartbeat-interval 100 --election-timeout 2000 --snapshot-count 100000 \
                     --auto-compaction-mode revision --auto-compaction-retention 1000000 --log-level warn --auto-tls=true \
                     --listen-client-urls https://h:1 --advertise-client-urls https://h:1 --tls-min-version TLS1.3";
        let typed = "--max-request-bytes 2MiB --heartbeat-interval 100ms --election-timeout 2s --snapshot-count 1e+05 \
                     --auto-compaction-mode Revision --auto-compaction-retention 1e+06 --log-level WARN --auto-tls=Yes \
                     --listen-client-urls https://h:1 --advertise-client-urls HTTPS://h:1/, --tls-min-version tls1.3 \
                     --force-new-cluster=No --max-txn-ops 0 --initial-cluster-state NEW";
        assert_eq!(config(typed).unwrap(), config(plain).unwrap());
        assert!(config("--heartbeat-interval 1 --election-timeout 5").is_ok(), "etcd starts with these");
    }
}
