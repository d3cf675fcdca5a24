//! Clients that watch keys for the whole run, and report what they get to the invariants.
//!
//! Odd watches use the client library, which asks again and again. Even ones stay connected to the hub of one node, as
//! clients of a gRPC server do, and go to another node when it stops or has been silent for a while.

use kv::client::{Client, ClientError, ClientReason, Watch, Writer};
use kv::command::{KeyRange, Refusal};
use kv::watch::{WatchError, WatchEvent, WatchHub, WatchRequest};

use super::client::connect;
use super::view::KvView;
use crate::app::WorkloadSetup;
use crate::check::invariants::watches::Change;
use crate::context::RunContext;
use crate::explain::trace::{Event, Source};

/// The key that is written at the end of a run. All watches include it.
pub const LAST_KEY: &str = "k~";

const MILLISECOND: u64 = 1_000_000;
/// How long a watch stays on a node that reports nothing.
const SILENCE_NS: u64 = 700 * MILLISECOND;
/// The first revision of watches that begin in the future.
const LATER: u64 = 100;
/// The pause before a watch goes to another node.
const PAUSE_NS: u64 = 50 * MILLISECOND;

/// A client's watch.
pub struct SimWatch {
    setup: WorkloadSetup,
    number: u16,
    /// The next revision to report.
    next: Option<u64>,
    /// Whether it asks for the previous values.
    prev_kv: bool,
}

/// The range of a watch, and its first and last possible key.
fn range(number: u16) -> (KeyRange, (&'static str, &'static str)) {
    match number % 3 {
        0 => (KeyRange::From("k1".into()), ("k1", "~")),
        1 => (KeyRange::Prefix("".into()), ("", "~")),
        _ => (KeyRange::Prefix("k".into()), ("k", "k~")),
    }
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

fn change(event: &WatchEvent) -> Change {
    let value = (!event.is_deletion()).then(|| text(&event.kv.value));
    (event.kv.mod_revision, text(&event.kv.key), value)
}

/// The key with its value before the change.
fn previous(event: &WatchEvent) -> Change {
    let value = event.prev_kv.as_ref().map(|before| text(&before.value));
    (event.kv.mod_revision, text(&event.kv.key), value)
}

impl SimWatch {
    /// Creates watch `number`, from 1. Some begin at the first revision, others at the newest or at a later one.
    pub fn new(setup: &WorkloadSetup, number: u16) -> Self {
        let next = match number % 4 {
            0 | 1 => Some(1),
            2 => None,
            _ => Some(LATER),
        };
        let prev_kv = (setup.context.seed ^ u64::from(number)).is_multiple_of(2);
        Self { setup: setup.clone(), number, next, prev_kv }
    }

    fn request(&self, from: Option<u64>) -> WatchRequest {
        WatchRequest { from, prev_kv: self.prev_kv, ..WatchRequest::new(range(self.number).0) }
    }

    /// Watches until the run ends.
    pub async fn run(mut self, endpoints: Vec<String>) {
        let client = connect(&self.setup.context, self.client(), endpoints);
        let (_, keys) = range(self.number);
        loop {
            let request = self.request(self.next);
            // A watch from now on begins after everything that is acknowledged.
            let Ok(watch) = client.watch(request).await else { continue };
            let next = watch.next_revision();
            self.next = Some(next);
            self.setup.context.invariants.rules().watches.begun(self.number, keys, next);
            let oldest = if self.number.is_multiple_of(2) {
                self.follow_hubs(next).await
            } else {
                self.follow(watch).await
            };
            self.next = Some(oldest);
        }
    }

    fn client(&self) -> u16 {
        (self.number - 1) % self.setup.context.scenario.workload.clients + 1
    }

    fn served_by(&self, node: Option<u8>) {
        let context = &self.setup.context;
        context.invariants.rules().watches.served_by(self.number, node, context.time.now_ns());
    }

    fn report<'a>(&mut self, events: impl IntoIterator<Item = &'a WatchEvent>, next: u64) {
        let events: Vec<&WatchEvent> = events.into_iter().collect();
        let changes: Vec<Change> = events.iter().copied().map(change).collect();
        if let (Some((first, ..)), Some((last, ..))) = (changes.first(), changes.last()) {
            let text = format!("watch {}: changes of revisions {first} to {last}", self.number);
            self.setup.context.record(Source::Client(self.client()), &Event::Note { text: &text });
        }
        self.setup.context.invariants.check(|rules| rules.watches.reported(self.number, changes, next));
        if self.prev_kv {
            let values = events.into_iter().map(previous);
            self.setup.context.invariants.rules().watches.reported_previous(self.number, values);
        }
        self.next = Some(next);
    }

    /// Records that the history was compacted. Returns the revision at which to begin again.
    fn compacted(&self, requested: u64, oldest: u64) -> u64 {
        let text = format!("watch {}: revision {requested} is compacted", self.number);
        self.setup.context.record(Source::Client(self.client()), &Event::Note { text: &text });
        let invariants = &self.setup.context.invariants;
        invariants.check(|rules| rules.watches.compacted(self.number, requested, oldest));
        oldest
    }

    /// Reports changes until the history is compacted.
    async fn follow(&mut self, mut watch: Watch) -> u64 {
        loop {
            let answer = watch.next().await;
            self.served_by(self.setup.context.answered(self.client()));
            match answer {
                Ok(events) => self.report(&events, watch.next_revision()),
                Err(ClientError::NotDone(ClientReason::Refused(Refusal::RevisionCompacted {
                    requested,
                    oldest,
                }))) => {
                    self.report([], watch.next_revision());
                    return self.compacted(requested, oldest);
                }
                Err(_) => {}
            }
        }
    }

    /// Does the same on the hubs of the nodes.
    async fn follow_hubs(&mut self, mut next: u64) -> u64 {
        let machines = self.setup.context.scenario.machines();
        let mut node = self.number as u8 % machines;
        loop {
            node = node % machines + 1;
            if let Some(hub) = self.hub(node)
                && let Some(oldest) = self.follow_hub(node, &hub, &mut next).await
            {
                return oldest;
            }
            self.setup.context.time.sleep(PAUSE_NS).await;
        }
    }

    fn hub(&self, node: u8) -> Option<WatchHub> {
        let view = (self.setup.views)(node)?;
        let Some(view) = view.as_any().downcast_ref::<KvView>() else { panic!("a node of another app") };
        Some(view.watches.clone())
    }

    /// Stays on one hub until it stops or is silent. Returns the oldest readable revision if the history is compacted.
    async fn follow_hub(&mut self, node: u8, hub: &WatchHub, next: &mut u64) -> Option<u64> {
        let mut watcher = hub.watch(&self.request(Some(*next)));
        loop {
            let result = tokio::select! {
                biased;
                result = watcher.next() => Some(result),
                () = self.setup.context.time.sleep(SILENCE_NS) => None,
            };
            *next = match &result {
                Some(Ok(batch)) => batch.through + 1,
                _ => watcher.position() + 1,
            };
            let events: Vec<&WatchEvent> = match &result {
                Some(Ok(batch)) => batch.events().collect(),
                _ => Vec::new(),
            };
            self.served_by(Some(node));
            self.report(events, *next);
            match result {
                Some(Ok(_)) => {}
                Some(Err(WatchError::Compacted { compacted })) => {
                    return Some(self.compacted(*next, compacted));
                }
                Some(Err(WatchError::Stopped)) | None => return None,
            }
        }
    }
}

/// Writes the last key, tells its revision to `written`, and waits until all watches have reported it.
pub async fn finish(context: &RunContext, client: &Client, written: impl FnOnce(u64)) {
    if context.scenario.workload.watches == 0 {
        return;
    }
    let revision = loop {
        if let Ok(revision) = client.put(LAST_KEY, "last").await {
            break revision;
        }
    };
    written(revision);
    while !context.invariants.rules().watches.behind(revision).is_empty() {
        context.time.sleep(PAUSE_NS).await;
    }
}
