//! Watches that are open during a benchmark, to see what they cost.
//!
//! They have a thread of their own. Otherwise the clients would wait while events are decoded, and that would count as the
//! cluster's latency.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use kv::client::{Client, ClientOptions};
use kv::command::KeyRange;
use kv::watch::WatchRequest;
use raft::blocking::{Blocking, RealBlocking};
use tokio::sync::oneshot;

use crate::{BenchArgs, Failure, Host, failure};

/// The number of watches on one connection. Each takes one of its concurrent requests.
const PER_CONNECTION: u32 = 500;
/// Watches without events ask again after this time. This is long, so that idle watches cost nothing.
const WAIT: Duration = Duration::from_secs(600);

/// The open watches. They end when this is dropped.
pub(super) struct Watchers {
    reported: Arc<AtomicU64>,
    _running: oneshot::Sender<()>,
}

impl Watchers {
    /// Opens the requested number of watches on all keys of the benchmark.
    pub(super) async fn open(args: &BenchArgs, reader: &Client) -> Result<Self, Failure> {
        let request = WatchRequest::new(KeyRange::Prefix("bench/".into()));
        let from = Some(reader.watch(request.clone()).await?.next_revision());
        let request = WatchRequest { from, ..request };
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        let runtime = runtime.map_err(|error| failure("start the watchers", &error))?;
        let (reported, (running, ended)) = (Arc::default(), oneshot::channel());
        let opened = runtime.spawn(open_all(
            Arc::clone(&args.host),
            args.seed,
            args.watchers,
            request,
            Arc::clone(&reported),
        ));
        RealBlocking.worker("watchers").submit(Box::new(move || _ = runtime.block_on(ended)));
        opened.await.map_err(|error| Failure::NotDone(error.to_string()))??;
        Ok(Self { reported, _running: running })
    }

    /// How many changes all watches have reported together.
    pub(super) fn reported(&self) -> u64 {
        self.reported.load(Ordering::Relaxed)
    }
}

/// Starts a task for each of `count` watches.
async fn open_all(
    host: Arc<dyn Host>,
    seed: u64,
    count: u32,
    request: WatchRequest,
    reported: Arc<AtomicU64>,
) -> Result<(), Failure> {
    for connection in 0..count.div_ceil(PER_CONNECTION) {
        let seed = seed.wrapping_add(connection.into());
        let options = ClientOptions { seed, watch_wait: WAIT, ..Default::default() };
        let client = host.client(host.endpoints(), host.timeout(), options)?;
        for _ in 0..PER_CONNECTION.min(count - connection * PER_CONNECTION) {
            let (mut watch, reported) = (client.watch(request.clone()).await?, Arc::clone(&reported));
            tokio::spawn(async move {
                loop {
                    // After a failure, the next call asks another node.
                    let events = watch.next().await.unwrap_or_default();
                    reported.fetch_add(events.len() as u64, Ordering::Relaxed);
                }
            });
        }
    }
    Ok(())
}
