//! The commands other than `serve`, and the client that they share.

pub(crate) mod adopt;
pub(crate) mod answers;
pub(crate) mod bench;
pub(crate) mod check;
pub(crate) mod condition;
pub(crate) mod conflict;
pub(crate) mod diagnosis;
mod fronts;
mod health;
pub(crate) mod keys;
pub(crate) mod lease;
pub(crate) mod local;
pub(crate) mod login;
pub(crate) mod manual;
pub(crate) mod member;
pub(crate) mod migrate;
pub(crate) mod recover;
pub(crate) mod snapshot;
pub(crate) mod status;
mod survey;
pub(crate) mod switch;
mod temporary;
pub(crate) mod top;
pub(crate) mod undo;
pub(crate) mod upgrade;
pub(crate) mod wal;
pub(crate) mod watch;
pub(crate) mod why;
mod zones;

use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use kv::client::{Client, ClientError, ClientOptions, ClientReason};
use raft::clock::RealClock;

use crate::cli::GlobalArgs;
use crate::failure::{Failure, NEGATIVE};
use crate::net::NodeNet;
use crate::tls::TlsFiles;

/// A command gives up when no node has listened for this long. A node that is restarted listens again sooner.
pub(crate) const REFUSED_TIMEOUT: Duration = Duration::from_secs(1);

pub(crate) fn client(global: &GlobalArgs, seed: u64) -> Result<Client, Failure> {
    client_with(global, ClientOptions { seed, refused_timeout: REFUSED_TIMEOUT, ..ClientOptions::default() })
}

/// The network of client commands.
pub(crate) fn net(global: &GlobalArgs) -> Result<NodeNet, Failure> {
    let (ca, cert, key) = (global.tls_ca.clone(), global.tls_cert.clone(), global.tls_key.clone());
    let files = TlsFiles { ca, cert, key, ..TlsFiles::default() };
    let credentials = files.ca.is_some().then(|| raftkv_tls::Credentials::load(files.into())).transpose();
    Ok(NodeNet { credentials: credentials.map_err(|error| Failure::NotDone(error.to_string()))? })
}

pub(crate) fn client_with(global: &GlobalArgs, options: ClientOptions) -> Result<Client, Failure> {
    let options = ClientOptions { request_timeout: global.timeout, token: global.token.clone(), ..options };
    let endpoints = global.endpoints.iter().cloned();
    Ok(Client::new(Arc::new(RealClock), Arc::new(net(global)?), endpoints, options)?)
}

/// Whether no node has answered, which may change.
pub(crate) fn is_outage(error: &ClientError) -> bool {
    let reason = error.reason();
    matches!(
        reason,
        ClientReason::TimedOut { .. } | ClientReason::Unreachable { .. } | ClientReason::NoAnswer { .. }
    )
}

/// Decides which endpoint a client tries first. It differs between processes, which spreads the load.
pub(crate) fn process_seed() -> u64 {
    u64::from(std::process::id())
}

pub(crate) fn yes_if(condition: bool) -> ExitCode {
    if condition { ExitCode::SUCCESS } else { ExitCode::from(NEGATIVE) }
}
