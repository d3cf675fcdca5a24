//! What the benchmarks need from the program that runs them.

use std::io::Write;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use kv::client::{Client, ClientOptions};
use kv::wire::NodeReport;
use raft::clock::RealClock;
use raft::core::RoleName;
use raft::net::SharedNet;
use tonic::transport::{Channel, Endpoint};

use crate::{Failure, failure};

/// The program that runs a benchmark: its global options, its network and its way to print.
pub trait Host: Send + Sync {
    /// The client addresses of a running cluster, without schemes.
    fn endpoints(&self) -> &[String];

    /// The timeout of a request.
    fn timeout(&self) -> Duration;

    /// The name and password of the user, if there is one.
    fn user(&self) -> Option<(&str, &str)>;

    /// That user's token for raftkv's own protocol. It may be empty.
    fn token(&self) -> Bytes;

    /// The network for raftkv's own protocol and for HTTP/1. It adds TLS only if [`Options::needs_cluster`](crate::Options::needs_cluster).
    fn net(&self) -> SharedNet;

    /// A gRPC connection on that network to `address`, with the settings of `server`. The first request opens it.
    fn channel(&self, server: Endpoint, address: &str) -> Channel;

    /// Whether results are printed as JSON.
    fn wants_json(&self) -> bool;

    /// Escapes what a terminal would obey, other than line breaks and tabs. JSON must stay valid.
    fn escape(&self, text: &str) -> String;

    /// Aligns rows in columns. Each ends with a line break.
    fn table(&self, rows: &[Vec<String>]) -> String;

    /// The disk space of a data directory, in bytes.
    fn directory_bytes(&self, dir: &Path) -> u64;
}

impl dyn Host {
    /// A client of raftkv's own protocol.
    pub(crate) fn client(
        &self,
        endpoints: &[String],
        timeout: Duration,
        options: ClientOptions,
    ) -> Result<Client, Failure> {
        let options = ClientOptions { request_timeout: timeout, token: self.token(), ..options };
        Ok(Client::new(Arc::new(RealClock), self.net(), endpoints.iter().cloned(), options)?)
    }

    /// Prints lines on stdout.
    pub(crate) fn print(&self, text: &str) -> Result<(), Failure> {
        writeln!(std::io::stdout(), "{}", self.escape(text)).map_err(|e| failure("write stdout", &e))
    }

    /// Prints a remark on stderr.
    pub(crate) fn warn(&self, text: &str) {
        // A closed stderr must not keep a benchmark from cleaning up.
        let _ = writeln!(std::io::stderr(), "raftkv: {}", self.escape(text));
    }
}

/// The reports of the nodes at `endpoints` that answer.
pub(crate) async fn reports(client: &Client, endpoints: &[String]) -> Vec<NodeReport> {
    join_all(endpoints.iter().map(|endpoint| client.status(endpoint))).await.into_iter().flatten().collect()
}

/// The report of each member. `None` for one that does not answer, or if the members are not known.
pub(crate) async fn member_reports(client: &Client) -> Vec<Option<NodeReport>> {
    let Ok(members) = client.members().await else { return vec![None] };
    let asked = members.iter().filter(|member| !member.client.is_empty());
    join_all(asked.map(async |member| client.status(&member.client).await.ok())).await
}

/// The node that says it leads. A deposed leader may not know it yet, so the newest term counts.
pub(crate) fn leader(reports: impl IntoIterator<Item = NodeReport>) -> Option<NodeReport> {
    reports.into_iter().filter(|report| report.role == RoleName::Leader).max_by_key(|report| report.term)
}
