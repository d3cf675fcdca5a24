//! The benchmarks behind `raftkv bench`.
//!
//! A program adds [`Options`] to its command line, implements [`Host`], and calls [`run`]. Results go to stdout, and progress to
//! stderr. Benchmarks with a cluster of their own run `serve` of the current executable, unless `--raftkv` names another one.
//!
//! All clients share one thread, to take little CPU time from nodes on the same machine.

mod catch_up;
mod cluster;
mod fdatasync;
mod grpc;
mod histogram;
mod host;
mod kubernetes;
mod login;
mod options;
mod requests;
mod signals;
mod start_up;
mod steady;
mod watchers;

use std::process::ExitCode;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use indicatif::{ProgressBar, ProgressStyle};
use kv::client::ClientError;
use raft::core::SplitMix64;
use tokio::task::LocalSet;

pub use host::Host;
use options::BenchKind;
pub use options::Options;

/// `fdatasync` calls in one measurement of the bare disk.
const FDATASYNCS: u64 = 200;
/// How often to update the progress bar.
const SHOW_EVERY: Duration = Duration::from_millis(200);
/// Pause of a client after a failure.
const FAILURE_PAUSE: Duration = Duration::from_millis(10);

/// Why a benchmark has no result. The message may quote a server, so escape it for a terminal.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Failure {
    /// A request in raftkv's own protocol failed.
    #[error(transparent)]
    Client(#[from] ClientError),
    /// The benchmark was refused, was interrupted, or could not go on.
    #[error("{0}")]
    NotDone(String),
    /// As `NotDone`, and the benchmark's data is still in a store that it did not start.
    #[error("{0}")]
    LeftBehind(String),
}

fn failure(what: &str, error: &dyn std::fmt::Display) -> Failure {
    Failure::NotDone(format!("cannot {what}: {error}"))
}

/// The options of a benchmark, and the program that runs it.
struct BenchArgs {
    options: Options,
    host: Arc<dyn Host>,
}

impl std::ops::Deref for BenchArgs {
    type Target = Options;

    fn deref(&self) -> &Options {
        &self.options
    }
}

/// Runs a benchmark and prints its results. The exit code is 3 if it has results, but could not clean up a store.
///
/// # Errors
/// See [`Failure`].
pub async fn run(options: Options, host: Arc<dyn Host>) -> Result<ExitCode, Failure> {
    options.check()?;
    let args = Rc::new(BenchArgs { options, host });
    let run = async {
        match args.kind {
            BenchKind::Put | BenchKind::Get | BenchKind::Mixed => requests::run(&args).await?,
            BenchKind::StartUp => start_up::run(&args).await?,
            BenchKind::CatchUp => catch_up::run(&args).await?,
            BenchKind::Steady => steady::run(&args).await?,
            BenchKind::Kubernetes => return kubernetes::run(&args).await,
        }
        Ok(ExitCode::SUCCESS)
    };
    LocalSet::new().run_until(Box::pin(run)).await
}

fn random_bytes(random: &mut SplitMix64, count: usize) -> Bytes {
    let mut bytes = Vec::with_capacity(count + 8);
    while bytes.len() < count {
        bytes.extend_from_slice(&random.next_u64().to_le_bytes());
    }
    bytes.truncate(count);
    bytes.into()
}

fn key(number: u64) -> Bytes {
    format!("bench/{number:012}").into()
}

fn progress_bar(length: u64) -> ProgressBar {
    let progress = ProgressBar::new(length);
    if let Ok(style) = ProgressStyle::with_template("{bar:30} {msg}") {
        progress.set_style(style);
    }
    progress
}
