//! Counts what becomes of a front's clients after a cutover, for each of their hosts.

use std::collections::BTreeMap;

use raft::net::Remote;

use crate::proto::raftkvpb::ClientHost;

/// Further hosts are counted together.
const HOSTS_MAX: usize = 256;
const OTHER_HOSTS: &str = "other hosts";

#[derive(Default)]
pub(super) struct Clients(BTreeMap<String, ClientHost>);

impl Clients {
    fn of(&mut self, client: &Remote) -> &mut ClientHost {
        let address = client.to_string();
        let mut host = address.rsplit_once(':').map_or(address.as_str(), |(host, _port)| host);
        if self.0.len() >= HOSTS_MAX && !self.0.contains_key(host) {
            host = OTHER_HOSTS;
        }
        self.0
            .entry(host.to_owned())
            .or_insert_with(|| ClientHost { host: host.to_owned(), ..ClientHost::default() })
    }

    /// The cutover has closed a connection.
    pub(super) fn closed(&mut self, client: &Remote) {
        self.of(client).closed += 1;
    }

    pub(super) fn accepted(&mut self, client: &Remote) {
        self.of(client).accepted += 1;
    }

    pub(super) fn refused(&mut self, client: &Remote, reason: String) {
        let host = self.of(client);
        host.refused += 1;
        host.reason = reason;
    }

    /// A client can come back at another front, so this has all hosts.
    pub(super) fn report(&self) -> Vec<ClientHost> {
        self.0.values().cloned().collect()
    }
}
