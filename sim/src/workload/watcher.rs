//! Clients that watch keys for the whole run (§6.3), through changes of the leader, snapshots and compactions.
//!
//! Odd watches use the client library, which asks again and again. Even ones stay connected to the hub of one node, as
//! clients of a gRPC server do, and go to another node when it stops or has been silent for a while.

use std::collections::BTreeMap;
use std::sync::Arc;

use kv::client::{Client, ClientError, ClientReason, Watch, Writer};
use kv::command::{KeyRange, Refusal, Revision};
use kv::watch::{WatchError, WatchEvent, WatchHub, WatchRequest};
use parking_lot::Mutex;

use super::client::connect;
use super::model::{Difference, EVENTS, Model};
use super::view::KvView;
use crate::app::WorkloadSetup;
use crate::constants::draw;
use crate::context::RunContext;
use crate::explain::Site;
use crate::explain::trace::{Event, Source};

/// The key that is written at the end of a run. All watches include it.
const LAST_KEY: &str = "k~";
const MILLISECOND: u64 = 1_000_000;
/// The first revision of watches that begin in the future.
const LATER: Revision = 100;
/// The pause before a watch goes to another node.
const PAUSE_NS: u64 = 50 * MILLISECOND;

/// The revision that each watch needs next, and its last answer. Clones share their state.
#[derive(Clone, Default)]
pub struct Positions(Arc<Mutex<BTreeMap<u16, (Revision, Site)>>>);

impl Positions {
    /// Describes the watches that have not reported everything up to a revision.
    pub fn behind(&self, revision: Revision) -> Vec<String> {
        let describe = |(watch, (next, site)): (&u16, &(Revision, Site))| {
            format!("watch {watch} has reported nothing from revision {next} on, of {revision}\n  {site}")
        };
        self.0.lock().iter().filter(|(_, (next, _))| *next <= revision).map(describe).collect()
    }

    /// Writes the last key, tells its revision to `written`, and waits until all watches have reported it.
    pub async fn finish(&self, context: &RunContext, client: &Client, written: impl FnOnce(Revision)) {
        if context.scenario.workload.watches == 0 {
            return;
        }
        let revision = loop {
            if let Ok(revision) = client.put(LAST_KEY, "last").await {
                break revision;
            }
        };
        written(revision);
        while !self.behind(revision).is_empty() {
            context.time.sleep(PAUSE_NS).await;
        }
    }
}

/// A client's watch.
pub struct SimWatch {
    setup: WorkloadSetup,
    model: Model,
    positions: Positions,
    number: u16,
    /// Begins at the next revision to report, once that is known.
    request: WatchRequest,
    /// Who gave the last answer, and when.
    site: Site,
}

impl SimWatch {
    /// Creates watch `number`, from 1. Some begin at the first revision, others at the newest or at a later one.
    pub fn new(setup: &WorkloadSetup, model: &Model, positions: &Positions, number: u16) -> Self {
        let from = [Some(1), Some(1), None, Some(LATER)][usize::from(number) % 4];
        let ranges = [KeyRange::From("k1".into()), KeyRange::Prefix("".into()), KeyRange::Prefix("k".into())];
        let prev_kv = (setup.context.seed ^ u64::from(number)).is_multiple_of(2);
        let request =
            WatchRequest { from, prev_kv, ..WatchRequest::new(ranges[usize::from(number) % 3].clone()) };
        let (setup, model, positions) = (setup.clone(), model.clone(), positions.clone());
        Self { setup, model, positions, number, request, site: Site::default() }
    }

    /// Watches until the run ends.
    pub async fn run(mut self, endpoints: Vec<String>) {
        let client = connect(&self.setup.context, self.client(), endpoints);
        loop {
            let Ok(watch) = client.watch(self.request.clone()).await else { continue };
            self.advance(self.request.from.unwrap_or(watch.next_revision()));
            let (requested, oldest) = if self.number.is_multiple_of(2) {
                self.follow_hubs().await
            } else {
                self.follow(watch).await
            };
            self.note(&format!("revision {requested} is compacted"));
            let (next, compacted) = (self.next(), self.model.now().compacted());
            if requested != next || oldest <= next || oldest > compacted {
                self.fail(format!("it needs revision {next} of those from {compacted} on, and is told that {requested} is before {oldest}").into());
            }
            self.advance(oldest);
        }
    }

    fn client(&self) -> u16 {
        (self.number - 1) % self.setup.context.scenario.workload.clients + 1
    }

    fn next(&self) -> Revision {
        self.request.from.unwrap_or_default()
    }

    fn advance(&mut self, next: Revision) {
        self.request.from = Some(next.max(self.next()));
        self.positions.0.lock().insert(self.number, (self.next(), self.site.clone().revision(self.next())));
    }

    fn note(&self, text: &str) {
        let text = format!("watch {}: {text}", self.number);
        self.setup.context.record(Source::Client(self.client()), &Event::Note { text: &text });
    }

    fn fail(&self, difference: Difference) {
        let site = self.site.clone().revision(self.next());
        self.setup
            .context
            .invariants
            .fail(difference.of(format_args!("watch {}", self.number)).failure(EVENTS, site));
    }

    /// With these events, `node` has reported everything before the revision `next`.
    async fn report(&mut self, node: Option<u8>, events: &[WatchEvent], next: Revision) {
        let context = self.setup.context.clone();
        self.site = Site::on(node).time(context.time.now_ns());
        if let (Some(first), Some(last)) = (events.first(), events.last()) {
            self.note(&format!("changes of revisions {} to {}", first.kv.mod_revision, last.kv.mod_revision));
        }
        let checked =
            self.model.now().check_events(&self.request, self.next()..=next.saturating_sub(1), events);
        checked.unwrap_or_else(|difference| self.fail(difference));
        self.advance(next);
        if let Some(for_ns) = node.and_then(|node| context.ambushes.reached(node, "a native watch is read")) {
            context.time.sleep(for_ns).await;
        }
    }

    /// Reports changes until the history is compacted. Returns the revision that was needed, and the oldest readable one.
    async fn follow(&mut self, mut watch: Watch) -> (Revision, Revision) {
        loop {
            let answer = watch.next().await;
            let node = self.setup.context.answered(self.client());
            match answer {
                Ok(events) => self.report(node, &events, watch.next_revision()).await,
                Err(ClientError::NotDone(ClientReason::Refused(Refusal::RevisionCompacted {
                    requested,
                    oldest,
                }))) => {
                    self.report(node, &[], watch.next_revision()).await;
                    return (requested, oldest);
                }
                Err(_) => {}
            }
        }
    }

    /// Does the same on the hubs of the nodes.
    async fn follow_hubs(&mut self) -> (Revision, Revision) {
        let machines = self.setup.context.scenario.machines();
        let mut node = self.number as u8 % machines;
        loop {
            node = node % machines + 1;
            let hub = (self.setup.views)(node).map(|view| KvView::of(&*view).watches.clone());
            if let Some(hub) = hub
                && let Some(oldest) = self.follow_hub(node, &hub).await
            {
                return (self.next(), oldest);
            }
            self.setup.context.time.sleep(PAUSE_NS).await;
        }
    }

    /// Stays on one hub until it stops or is silent. Returns the oldest readable revision if the history is compacted.
    async fn follow_hub(&mut self, node: u8, hub: &WatchHub) -> Option<Revision> {
        let mut watcher = hub.watch(&self.request);
        let silence_ns = draw("how long a watch bears silence, in ms", 700, &[100, 5_000]) * MILLISECOND;
        loop {
            let result = tokio::select! {
                biased;
                result = watcher.next() => Some(result),
                () = self.setup.context.time.sleep(silence_ns) => None,
            };
            let (events, through) = match &result {
                Some(Ok(batch)) => (batch.events().cloned().collect(), batch.through),
                _ => (Vec::new(), watcher.position()),
            };
            self.report(Some(node), &events, through + 1).await;
            match result? {
                Ok(_) => {}
                Err(WatchError::Compacted { compacted }) => return Some(compacted),
                Err(WatchError::Stopped) => return None,
            }
        }
    }
}
