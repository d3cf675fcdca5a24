//! A node's configuration: defaults, overridden by a TOML file, overridden by flags.
//!
//! An unknown key is an error, which names the line and the known keys.

mod addresses;
mod backups;
mod check;
mod disk;
mod limits;
mod memory;
mod password;
mod placement;
#[cfg(test)]
mod tests;
pub(crate) mod units;

use std::collections::BTreeMap;
use std::fmt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use etcd::HttpOptions;
use kv::auth::AuthSettings;
use kv::server::AutoCompaction;
use raft::core::NodeId;
use serde::Deserialize;

use crate::config::units::in_file;
use crate::tls::TlsFiles;
pub(crate) use addresses::{
    Addresses, Forms, MemberFlag, Scheme, check_address, listen_addresses, socket_path, split_url, url_list,
};
pub(crate) use backups::{BackupArgs, BackupSchedule};
use check::check_members;
pub(crate) use disk::DiskLimits;
use disk::file_system_bytes;
pub(crate) use limits::{Limits, REQUEST_BYTES, Timeouts};
pub(crate) use memory::{MemoryLimits, address_space_bytes, check_address_space};
pub(crate) use password::read_password;
pub(crate) use placement::{Placement, PlacementArgs};

/// An error in the configuration, in one line.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ConfigError {
    #[error("cannot read {}: {source}", path.display())]
    Read { path: PathBuf, source: std::io::Error },
    #[error("{}:{line}: {message}", path.display())]
    Syntax { path: PathBuf, line: usize, message: String },
    #[error("{0}")]
    Value(String),
}

/// The keys of the file.
#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
struct File {
    /// The id of this member.
    #[serde(default, deserialize_with = "in_file::count")]
    id: Option<u64>,
    /// The directory with its log, snapshots and store. By default `/var/raftkv/ID`.
    data_dir: Option<PathBuf>,
    /// Where it listens for members. By default its `peer` in `members`.
    peer_listen: Option<String>,
    /// Where it listens for clients. By default its `client` in `members`.
    client_listen: Option<String>,
    /// Another address, with only the metrics and health checks.
    metrics_listen: Option<String>,
    /// Whether it waits to be added to a running cluster. Otherwise it forms one with `members`.
    #[serde(default, deserialize_with = "in_file::boolean")]
    join: bool,
    /// Whether members that lost their data come back by themselves. Needs `--name`, and `--initial-cluster` or
    /// `--initial-cluster-file`.
    #[serde(default, deserialize_with = "in_file::boolean")]
    self_healing: bool,
    /// Its zone, such as its site or rack. `raftkv status` says whether the cluster survives the loss of each.
    #[serde(default, deserialize_with = "placement::zone_in_file")]
    zone: Option<String>,
    /// From 0 to 255, or `"ZONE=N,.."`. The healthy voter with the highest leads, and one with 0 only if no other can. By default 1.
    #[serde(default, deserialize_with = "placement::priority_in_file")]
    leader_priority: Option<placement::Priority>,
    /// Where it saves backups. Members may share one directory. By default it saves none.
    backup_dir: Option<PathBuf>,
    /// The time between two backups, with a unit. By default `1h`.
    #[serde(default, deserialize_with = "backups::interval_in_file")]
    backup_interval: Option<Duration>,
    /// How many backups of this cluster it keeps there. By default 24.
    #[serde(default, deserialize_with = "backups::keep_in_file")]
    backup_keep: Option<usize>,
    /// The members, including this one.
    #[serde(default)]
    members: Vec<MemberEntry>,
    /// Timeouts.
    #[serde(default)]
    timeouts: Timeouts,
    /// Limits on requests, memory and disk space.
    #[serde(default)]
    limits: Limits,
    /// The storage engine. There is only `sled`.
    #[serde(default, deserialize_with = "in_file::word::<_, StoreChoice, _>")]
    store: StoreChoice,
    /// Certificates. Without them, connections are not encrypted.
    #[serde(default)]
    tls: Tls,
    /// `text`, which is the default, or `json`.
    #[serde(default, deserialize_with = "in_file::word::<_, LogFormat, _>")]
    log_format: Option<LogFormat>,
}

/// Certificates. Without them, connections are not encrypted.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Tls {
    /// For clients. With `ca`, they need a certificate.
    pub(crate) clients: Option<TlsFiles>,
    /// Between members. They always need a certificate.
    pub(crate) peers: Option<TlsFiles>,
}

#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct MemberEntry {
    /// Its id, from 1. An id is never used twice in a cluster.
    #[serde(deserialize_with = "in_file::count")]
    id: u64,
    /// Where other members reach it: `HOST:PORT`, or URLs with `http` or `https`, separated by commas.
    peer: String,
    /// The address at which clients reach it.
    client: String,
}

/// The storage engine.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum StoreChoice {
    /// The embedded database sled.
    #[default]
    Sled,
}

/// The format of log lines.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum LogFormat {
    /// Human-readable.
    #[default]
    #[value(alias = "console")]
    Text,
    /// One JSON object per line.
    Json,
}

impl fmt::Display for LogFormat {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Text => "text",
            Self::Json => "json",
        })
    }
}

/// Values from flags, which override the file.
#[derive(Clone, Debug, Default)]
pub(crate) struct Overrides {
    pub(crate) id: Option<u64>,
    pub(crate) data_dir: Option<PathBuf>,
    pub(crate) peer_listen: Option<String>,
    pub(crate) client_listen: Option<String>,
    pub(crate) metrics_listen: Option<String>,
    /// More addresses for clients, where only HTTP is served.
    pub(crate) http_listen: Option<String>,
    pub(crate) http: HttpOptions,
    pub(crate) auth: AuthSettings,
    pub(crate) members: Vec<MemberFlag>,
    pub(crate) seeds: String,
    pub(crate) join: bool,
    /// Whether etcd's flags describe a node that is in a cluster already.
    pub(crate) is_member: bool,
    pub(crate) self_healing: Option<bool>,
    pub(crate) placement: PlacementArgs,
    pub(crate) log_format: Option<LogFormat>,
    /// The level of the log, if `RUST_LOG` is not set.
    pub(crate) log_level: Option<String>,
    /// This node's name, if the members are listed by name. Their ids are then those of the sorted names.
    pub(crate) name: Option<String>,
    pub(crate) heartbeat_ms: Option<u64>,
    pub(crate) election_ms: Option<u64>,
    pub(crate) watch_progress_ms: Option<u64>,
    pub(crate) slow_request_ms: Option<u64>,
    pub(crate) slow_apply_ms: Option<u64>,
    pub(crate) request_bytes: Option<u64>,
    pub(crate) txn_operations: Option<usize>,
    pub(crate) client_threads: Option<u64>,
    pub(crate) memory_bytes: Option<u64>,
    pub(crate) snapshot_entries: Option<u64>,
    pub(crate) keep: Option<AutoCompaction>,
    pub(crate) backups: BackupArgs,
    pub(crate) tls: Tls,
}

impl Overrides {
    fn limits(&self, file: Limits) -> Limits {
        let (keep_revisions, keep_revisions_seconds) = match self.keep {
            None => (file.keep_revisions, file.keep_revisions_seconds),
            Some(AutoCompaction::Revisions(revisions)) => (revisions, 0),
            Some(AutoCompaction::Period(period)) => (0, period.as_secs()),
        };
        Limits {
            request_bytes: self.request_bytes.unwrap_or(file.request_bytes),
            txn_operations: self.txn_operations.unwrap_or(file.txn_operations),
            client_threads: self.client_threads.or(file.client_threads),
            memory_bytes: self.memory_bytes.or(file.memory_bytes),
            snapshot_entries: self.snapshot_entries.or(file.snapshot_entries),
            keep_revisions,
            keep_revisions_seconds,
            ..file
        }
    }

    fn timeouts(&self, file: Timeouts) -> Timeouts {
        Timeouts {
            heartbeat_ms: self.heartbeat_ms.unwrap_or(file.heartbeat_ms),
            election_ms: self.election_ms.unwrap_or(file.election_ms),
            watch_progress_ms: self.watch_progress_ms.unwrap_or(file.watch_progress_ms),
            slow_request_ms: self.slow_request_ms.unwrap_or(file.slow_request_ms),
            slow_apply_ms: self.slow_apply_ms.unwrap_or(file.slow_apply_ms),
            ..file
        }
    }
}

/// A valid configuration.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct NodeConfig {
    pub(crate) id: NodeId,
    /// Set if the members were listed by name. [`member_id`](crate::serve::member_id) then finds the right id.
    pub(crate) name: Option<String>,
    pub(crate) data_dir: PathBuf,
    /// As [`listen_addresses`] reads it.
    pub(crate) peer_listen: String,
    /// As [`listen_addresses`] reads it.
    pub(crate) client_listen: String,
    /// Where only metrics and other pages for operators are served.
    pub(crate) metrics_listen: Option<String>,
    pub(crate) http: HttpOptions,
    pub(crate) auth: AuthSettings,
    pub(crate) members: BTreeMap<NodeId, Addresses>,
    /// The URLs at which to look for members that have moved.
    pub(crate) seeds: String,
    /// Whether to join an existing cluster instead of forming one.
    pub(crate) join: bool,
    /// The same for the member that follows a removed one, with self-healing.
    pub(crate) successor_joins: bool,
    pub(crate) self_healing: bool,
    pub(crate) placement: Placement,
    pub(crate) timeouts: Timeouts,
    pub(crate) limits: Limits,
    pub(crate) disk: DiskLimits,
    pub(crate) memory: MemoryLimits,
    pub(crate) backups: Option<BackupSchedule>,
    pub(crate) store: StoreChoice,
    pub(crate) tls: Tls,
    pub(crate) log_format: LogFormat,
    pub(crate) log_level: String,
}

/// Flags replace only the files that they name, so that a renewed certificate drops no restriction. As in etcd, a given certificate
/// comes before an automatic one.
fn merge_tls(from_flags: Option<TlsFiles>, from_file: Option<TlsFiles>) -> Option<TlsFiles> {
    match (from_flags, from_file) {
        (Some(flags), Some(file)) if flags.self_signed_years.is_none() => Some(TlsFiles {
            cert: flags.cert,
            key: flags.key,
            // A certificate alone says nothing about the clients.
            ignore_names: flags.ignore_names && (flags.ca.is_some() || file.ignore_names),
            ca: flags.ca.or(file.ca),
            ..file
        }),
        (flags, file) => file.or(flags),
    }
}

/// Which of the settings for which etcd has defaults a configuration file has.
pub(crate) struct SetInFile {
    pub(crate) data_dir: bool,
    pub(crate) peer_listen: bool,
    pub(crate) client_listen: bool,
    pub(crate) members: bool,
}

impl SetInFile {
    pub(crate) fn read(path: &Path) -> Result<Self, ConfigError> {
        let file = parse(path, &read_text(path)?)?;
        Ok(Self {
            data_dir: file.data_dir.is_some(),
            peer_listen: file.peer_listen.is_some(),
            client_listen: file.client_listen.is_some(),
            members: !file.members.is_empty(),
        })
    }
}

impl NodeConfig {
    /// Reads the file, if given, and applies the flags.
    pub(crate) fn load(path: Option<&Path>, overrides: Overrides) -> Result<Self, ConfigError> {
        let file = match path {
            None => File::default(),
            Some(path) => parse(path, &read_text(path)?)?,
        };
        Self::resolve(file, overrides)
    }

    fn resolve(file: File, flags: Overrides) -> Result<Self, ConfigError> {
        let wrong = |message: String| Err(ConfigError::Value(message));
        let Some(id) = flags.id.or(file.id) else {
            return wrong("the node has no id: set `id` in the configuration file, or --id".into());
        };
        let (limits, timeouts) = (flags.limits(file.limits), flags.timeouts(file.timeouts));
        let from_flags = flags.members.into_iter().map(|m| (m.id, m.addresses));
        let from_file =
            file.members.into_iter().map(|m| (m.id, Addresses { peer: m.peer, client: m.client }));
        let listed: Vec<_> = from_flags.collect();
        let listed = if listed.is_empty() { from_file.collect() } else { listed };
        let members = check_members(listed, flags.name.is_some())?;
        let Some(own) = members.get(&NodeId(id)) else {
            let ids: Vec<_> = members.keys().map(|m| m.0.to_string()).collect();
            return wrong(format!("node {id} is not among the members ({})", ids.join(", ")));
        };
        let data_dir = flags.data_dir.or(file.data_dir).unwrap_or_else(|| format!("/var/raftkv/{id}").into());
        let disk = DiskLimits::new(&limits, file_system_bytes(&data_dir));
        let File { backup_dir, backup_interval, backup_keep, .. } = file;
        let backups = flags.backups.schedule(BackupArgs { backup_dir, backup_interval, backup_keep });
        let self_healing = flags.self_healing.unwrap_or(file.self_healing);
        let mut config = Self {
            id: NodeId(id),
            name: flags.name,
            data_dir,
            peer_listen: flags.peer_listen.or(file.peer_listen).unwrap_or_else(|| own.peer.clone()),
            client_listen: flags.client_listen.or(file.client_listen).unwrap_or_else(|| own.client.clone()),
            metrics_listen: flags.metrics_listen.or(file.metrics_listen),
            http: flags.http,
            auth: flags.auth,
            members,
            seeds: flags.seeds,
            join: (flags.join || file.join) && !flags.is_member,
            successor_joins: (flags.join || file.join) && self_healing,
            self_healing,
            placement: flags
                .placement
                .or(PlacementArgs { zone: file.zone, leader_priority: file.leader_priority })
                .resolve(),
            timeouts,
            memory: MemoryLimits::new(&limits, memory::available_bytes()),
            limits,
            disk,
            backups: backups.map_err(ConfigError::Value)?,
            store: file.store,
            tls: Tls {
                clients: merge_tls(flags.tls.clients, file.tls.clients),
                peers: merge_tls(flags.tls.peers, file.tls.peers),
            },
            log_format: flags.log_format.or(file.log_format).unwrap_or_default(),
            log_level: flags.log_level.unwrap_or_else(|| "info".to_owned()),
        };
        if let Some(urls) = &flags.http_listen {
            config.add_http_only(urls)?;
        }
        config.check()?;
        config.settle_addresses()?;
        Ok(config)
    }

    /// Adds addresses for clients that serve only HTTP. One that is listed for all protocols stays so.
    fn add_http_only(&mut self, urls: &str) -> Result<(), ConfigError> {
        let wrong = |reason| ConfigError::Value(format!("--listen-client-http-urls: {reason}"));
        let for_all = listen_addresses(&self.client_listen).unwrap_or_default();
        let added = listen_addresses(urls).map_err(wrong)?.into_iter().filter(|url| !for_all.contains(url));
        self.http.http_only = added.map(|url| url.address.to_owned()).collect();
        self.client_listen = format!("{},{urls}", self.client_listen);
        Ok(())
    }

    /// The addresses that serve keys without TLS although clients need certificates elsewhere.
    pub(crate) fn addresses_without_certificates(&self) -> Vec<&str> {
        if self.tls.clients.as_ref().is_none_or(|files| files.ca.is_none()) {
            return Vec::new();
        }
        let listed = listen_addresses(&self.client_listen).unwrap_or_default();
        let plain = listed.into_iter().filter(|url| url.is_plain).map(|url| url.address);
        plain
            .filter(|plain| self.http.gateway || !self.http.http_only.iter().any(|only| only == plain))
            .collect()
    }

    /// Where the flags expect the other members.
    pub(crate) fn other_addresses(&self) -> Vec<String> {
        let own = self.members.get(&self.id).map_or("", |own| &own.peer);
        let mut others: Vec<String> = Vec::new();
        let members = self.members.values().map(|member| member.peer.as_str());
        for address in members.chain(raft::address::split(&self.seeds)).filter(|it| !it.is_empty()) {
            if others.iter().map(String::as_str).chain([own]).all(|it| !raft::address::overlap(it, address)) {
                others.push(address.to_owned());
            }
        }
        others
    }

    /// The election timeout, in ticks.
    pub(crate) fn election_ticks(&self) -> u32 {
        u32::try_from(self.timeouts.election_ms.div_ceil(TICK_MS)).unwrap_or(u32::MAX)
    }

    /// How long the log is kept for absent members, in ticks.
    pub(crate) fn keep_log_ticks(&self) -> u32 {
        let ms = u64::from(self.limits.keep_log_seconds) * 1000;
        u32::try_from(ms / TICK_MS).unwrap_or(u32::MAX)
    }

    /// The longest delay before an election after a broken connection, in ticks.
    pub(crate) fn failover_ticks(&self) -> u32 {
        u32::try_from(self.timeouts.failover_ms / TICK_MS).unwrap_or(u32::MAX)
    }

    /// The heartbeat interval, in ticks.
    pub(crate) fn heartbeat_ticks(&self) -> u32 {
        u32::try_from(self.timeouts.heartbeat_ms / TICK_MS).unwrap_or(u32::MAX)
    }
}

/// Length of a node's tick, in milliseconds.
const TICK_MS: u64 = 10;

/// Length of a node's tick.
pub(crate) const TICK: Duration = Duration::from_millis(TICK_MS);

/// Reads a configuration file in any usual encoding.
pub(crate) fn read_text(path: &Path) -> Result<String, ConfigError> {
    let text = std::fs::read(path)
        .and_then(|bytes| Ok(kv::text::decode(&bytes)?.replace("\r\n", "\n").replace('\r', "\n")));
    text.map_err(|source| ConfigError::Read { path: path.to_owned(), source })
}

/// Adds the quotes that TOML wants around values such as `64MiB`, `5s` and `yes`.
fn with_quotes(text: &str) -> String {
    let quoted = |line: &str| {
        let (key, value) = line.split('#').next()?.split_once('=')?;
        let value = value.trim();
        let is_bare = !value.is_empty() && value.chars().all(|c| c.is_alphanumeric() || " .".contains(c));
        (is_bare && line.parse::<toml::Table>().is_err()).then(|| format!("{key}= \"{value}\""))
    };
    text.lines().map(|line| quoted(line).unwrap_or_else(|| line.to_owned()) + "\n").collect()
}

fn parse(path: &Path, text: &str) -> Result<File, ConfigError> {
    let text = &if text.parse::<toml::Table>().is_ok() { text.to_owned() } else { with_quotes(text) };
    toml::from_str(text).map_err(|error| {
        let before = error.span().and_then(|span| text.get(..span.start)).unwrap_or_default();
        // Replaces serde's terms by those of a configuration file.
        let message = error
            .message()
            .replace("unknown field", "unknown key")
            .replace(", expected one of", "; known keys:")
            .replace("`, expected", "`; known:")
            .replace("missing field", "missing key")
            .replace('\n', " ");
        ConfigError::Syntax { path: path.to_owned(), line: before.matches('\n').count() + 1, message }
    })
}
