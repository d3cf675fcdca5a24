//! `raftkv bench`: runs a benchmark of the library with this program's global options.

use std::path::Path;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use raft::net::SharedNet;
use raftkv_bench::Host;
use tonic::transport::{Channel, Endpoint};

use crate::cli::{BenchArgs, GlobalArgs};
use crate::failure::Failure;
use crate::net::{Connector, NodeNet};
use crate::output::{table, terminal};

pub(crate) async fn bench(
    BenchArgs { options }: BenchArgs,
    global: &GlobalArgs,
) -> Result<ExitCode, Failure> {
    // The nodes that a benchmark starts have no TLS.
    let net = if options.needs_cluster() { super::net(global)? } else { NodeNet::default() };
    let program = Arc::new(Program { global: global.clone(), net });
    raftkv_bench::run(options, program).await.map_err(|failure| match failure {
        raftkv_bench::Failure::Client(error) => Failure::Client(error),
        raftkv_bench::Failure::LeftBehind(message) => Failure::PartlyDone(message),
        other => Failure::NotDone(other.to_string()),
    })
}

struct Program {
    global: GlobalArgs,
    net: NodeNet,
}

impl Host for Program {
    fn endpoints(&self) -> &[String] {
        &self.global.endpoints
    }

    fn timeout(&self) -> Duration {
        self.global.timeout
    }

    fn user(&self) -> Option<(&str, &str)> {
        let user = self.global.user.as_ref()?;
        Some((&user.name, user.password.as_deref()?))
    }

    fn token(&self) -> Bytes {
        self.global.token.clone()
    }

    fn net(&self) -> SharedNet {
        Arc::new(self.net.clone())
    }

    fn channel(&self, server: Endpoint, address: &str) -> Channel {
        server.connect_with_connector_lazy(Connector(self.net.clone(), address.to_owned()))
    }

    fn wants_json(&self) -> bool {
        self.global.json
    }

    fn escape(&self, text: &str) -> String {
        terminal::message(text)
    }

    fn table(&self, rows: &[Vec<String>]) -> String {
        table::aligned(rows)
    }

    fn directory_bytes(&self, dir: &Path) -> u64 {
        crate::serve::directory_bytes(dir)
    }
}
