//! Finds mistakes in a configuration.

use std::collections::{BTreeMap, BTreeSet};

use raft::core::NodeId;
use raft::disk::RealDisk;

use super::{
    Addresses, ConfigError, DiskLimits, Limits, NodeConfig, REQUEST_BYTES, TICK_MS, Timeouts, Tls,
    listen_addresses,
};

impl NodeConfig {
    /// Such a member ignores `join`.
    fn is_in_a_cluster(&self) -> bool {
        raft::identity::load(&RealDisk, &self.data_dir)
            .is_ok_and(|it| it.is_some_and(|it| it.cluster.is_some()))
    }

    fn check_listen_addresses(&self) -> Result<(), ConfigError> {
        for (key, text, files) in [
            ("peer_listen", &self.peer_listen, &self.tls.peers),
            ("client_listen", &self.client_listen, &self.tls.clients),
            (
                "metrics_listen",
                self.metrics_listen.as_ref().unwrap_or(&self.client_listen),
                &self.tls.clients,
            ),
        ] {
            let addresses =
                listen_addresses(text).map_err(|reason| ConfigError::Value(format!("{key}: {reason}")))?;
            if files.is_none() && addresses.iter().any(|address| address.needs_tls) {
                let message = format!("{key} is {text}, but there is no certificate for it");
                return Err(ConfigError::Value(message));
            }
        }
        Ok(())
    }

    fn check_timeouts(&self) -> Result<(), ConfigError> {
        let wrong = |message: String| Err(ConfigError::Value(message));
        let Timeouts { election_ms, heartbeat_ms, failover_ms, .. } = self.timeouts;
        if self.timeouts.watch_progress_ms == 0 {
            return wrong("timeouts.watch_progress_ms must be at least 1".into());
        }
        let election_ms_max = u64::from(u32::MAX / 2) * TICK_MS;
        if election_ms > election_ms_max {
            return wrong(format!("timeouts.election_ms ({election_ms}) must be at most {election_ms_max}"));
        }
        if failover_ms > election_ms {
            return wrong(format!(
                "timeouts.failover_ms ({failover_ms}) must not be more than timeouts.election_ms ({election_ms})"
            ));
        }
        if heartbeat_ms < TICK_MS || election_ms < heartbeat_ms.saturating_mul(3) {
            return wrong(format!(
                "timeouts.election_ms ({election_ms}) must be at least three times timeouts.heartbeat_ms \
                 ({heartbeat_ms}), and that at least {TICK_MS}"
            ));
        }
        Ok(())
    }

    pub(super) fn check(&self) -> Result<(), ConfigError> {
        let wrong = |message: String| Err(ConfigError::Value(message));
        self.check_listen_addresses()?;
        if let Some(missing) = self.tls.missing() {
            return wrong(missing);
        }
        if let Some(threads @ 257..) = self.limits.client_threads {
            return wrong(format!(
                "limits.client_threads or --client-threads is {threads}; it must be at most 256"
            ));
        }
        if self.limits.keep_revisions > 0 && self.limits.keep_revisions_seconds > 0 {
            return wrong("set only one of limits.keep_revisions and limits.keep_revisions_seconds".into());
        }
        if self.peer_listen == self.client_listen {
            return wrong(format!("peer_listen and client_listen are both {}", self.peer_listen));
        }
        if self.join && self.members.len() < 2 && self.name.is_some() {
            return wrong(
                "with --join or --initial-cluster-state existing, --initial-cluster must list a running member".into(),
            );
        }
        if self.join && self.members.len() < 2 && !self.is_in_a_cluster() {
            return wrong("to join a cluster, list at least one of its members beside this node".into());
        }
        self.check_timeouts()?;
        let Limits { request_bytes, .. } = self.limits;
        let DiskLimits { segment_bytes, free_low_bytes, free_critical_bytes, .. } = self.disk;
        if !REQUEST_BYTES.contains(&request_bytes) {
            let (min, max) = REQUEST_BYTES.into_inner();
            return wrong(format!(
                "limits.request_bytes is {request_bytes}; it must be between {min} and {max}"
            ));
        }
        super::memory::check_address_space()?;
        self.memory.check().map_err(ConfigError::Value)?;
        if segment_bytes < 2 * request_bytes || segment_bytes > 1 << 30 {
            return wrong(format!(
                "limits.segment_bytes is {segment_bytes}; it must be between twice limits.request_bytes and 1073741824"
            ));
        }
        if free_low_bytes > 0 && free_low_bytes < segment_bytes {
            return wrong(format!(
                "limits.free_low_bytes is {free_low_bytes}; it must not be below limits.segment_bytes ({segment_bytes})"
            ));
        }
        if free_critical_bytes > free_low_bytes {
            return wrong(format!(
                "limits.free_critical_bytes is {free_critical_bytes}; it must not be above limits.free_low_bytes \
                 ({free_low_bytes})"
            ));
        }
        let counts = [
            ("txn_operations", self.limits.txn_operations),
            ("connections", self.memory.connections),
            ("requests_per_connection", self.limits.requests_per_connection),
            ("proposals", self.limits.proposals),
            ("reads", self.limits.reads),
        ];
        let bytes = [
            ("uncommitted_bytes", self.memory.uncommitted_bytes),
            ("unapplied_bytes", self.memory.unapplied_bytes),
            ("checkpoint_bytes", self.disk.checkpoint_bytes),
        ];
        if let Some((key, bytes)) = bytes.iter().find(|(_, bytes)| *bytes < request_bytes) {
            return wrong(format!(
                "limits.{key} is {bytes}; it must be at least limits.request_bytes ({request_bytes})"
            ));
        }
        match counts.iter().find(|(_, n)| *n == 0) {
            Some((key, _)) => wrong(format!("limits.{key} must be at least 1")),
            None => Ok(()),
        }
    }
}

impl Tls {
    /// Returns an error message if a required certificate or key is not set.
    fn missing(&self) -> Option<String> {
        for (kind, files) in [("clients", &self.clients), ("peers", &self.peers)] {
            let Some(files) = files else { continue };
            if files.cert.is_none() || files.key.is_none() {
                return Some(format!("tls.{kind} needs both a certificate (`cert`) and its key (`key`)"));
            }
            let is_restricted =
                files.crl.is_some() || !files.allowed_names.is_empty() || !files.allowed_hosts.is_empty();
            if is_restricted && files.ca.is_none() {
                return Some(format!(
                    "tls.{kind} needs an authority (`ca`) for `crl`, `allowed_names` and `allowed_hosts`"
                ));
            }
        }
        if self.clients.as_ref().is_some_and(|files| files.client_cert.is_some()) {
            return Some(
                "`client_cert` belongs to tls.peers: a node does not connect to its clients".to_owned(),
            );
        }
        let peers = self.peers.as_ref();
        peers
            .is_some_and(|files| files.ca.is_none() && files.self_signed_years.is_none())
            .then(|| "tls.peers needs the authority (`ca`) by which members recognise each other".to_owned())
    }
}

/// Checks the list of members. If they are listed by name, the client addresses of other members are unknown.
pub(super) fn check_members(
    listed: Vec<(u64, Addresses)>,
    by_name: bool,
) -> Result<BTreeMap<NodeId, Addresses>, ConfigError> {
    let wrong = |message: String| Err(ConfigError::Value(message));
    if listed.is_empty() {
        return wrong(
            "there are no members: list them as [[members]] in the configuration file, or with --member"
                .into(),
        );
    }
    let mut members = BTreeMap::new();
    let mut taken = BTreeSet::new();
    for (id, mut addresses) in listed {
        if id == 0 {
            return wrong("a member has id 0; ids begin at 1".into());
        }
        for address in addresses.check(id, by_name)? {
            if !taken.insert(address.clone()) {
                return wrong(format!("the address {address} is listed twice among the members"));
            }
        }
        if members.insert(NodeId(id), addresses).is_some() {
            return wrong(format!("member {id} is listed twice"));
        }
    }
    Ok(members)
}
