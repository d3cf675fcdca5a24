//! Watches that last through a [race](super::races). They must report every change, and end only for a reason that is true.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use kv::client::{ClientError, ClientReason};
use kv::command::{KeyRange, Refusal};
use kv::state_machine::KvReader;
use kv::watch::{WatchError, WatchRequest};
use tokio::sync::oneshot;

use super::StoreSteps;
use crate::explain::Site;
use crate::report::Failure;
use crate::simulation::HEAL_NS_MAX;
use crate::workload::client::connect_patiently;
use crate::workload::model::EVENTS;
use crate::workload::view::KvView;

pub(super) struct RaceWatch {
    node: u8,
    /// How often its node had started when it began.
    starts: u32,
    /// Whether it has ended because, as it says, its node is stopping.
    has_stopped: Arc<AtomicBool>,
    /// It has reported all changes up to this revision.
    through: Arc<AtomicU64>,
    /// Dropping this ends the watch. It is closed if the watch has ended by itself, or with its process.
    stop: oneshot::Sender<()>,
}

/// Whether no event of a race explains that a client's watch ends like this before revision `next`.
fn is_untrue(error: &ClientError, next: u64, compacted: u64) -> bool {
    match error.reason() {
        ClientReason::Refused(Refusal::RevisionCompacted { .. }) => compacted <= next,
        ClientReason::WrongAnswer { .. } => true,
        _ => false,
    }
}

impl StoreSteps<'_> {
    /// Watches all keys on `node`, from the start of its history until the race ends.
    pub(super) fn watch_history(&self, node: u8) {
        self.watch(node, KeyRange::Prefix("".into()), |reader| reader.compacted() + 1);
    }

    /// The same from its newest revision. This range has all keys too, but the watch shares no events with the others.
    pub(super) fn watch_newest(&self, node: u8) {
        self.watch(node, KeyRange::From("0".into()), |reader| reader.revision().max(reader.compacted() + 1));
    }

    /// Reads the changes from revision `first` to the present one over the network. Only a client gets a large revision in parts.
    pub(super) fn watch_as_client(&self, node: u8, first: u64) -> madsim::task::JoinHandle<Option<()>> {
        let client = connect_patiently(&self.context, node);
        let request = WatchRequest {
            from: Some(first),
            prev_kv: true,
            ..WatchRequest::new(KeyRange::Prefix("".into()))
        };
        let invariants = self.context.invariants.clone();
        let model = self.model.clone();
        let last = model.now().revision();
        tokio::spawn(async move {
            let mut watch = client.watch(request.clone()).await.ok()?;
            while watch.next_revision() <= last {
                let next = watch.next_revision();
                let events = match watch.next().await {
                    Ok(events) => events,
                    Err(error) => {
                        if is_untrue(&error, next, model.now().compacted()) {
                            let text = format!("a client's watch ends at revision {next} with: {error}");
                            invariants.fail(Failure::new(EVENTS, text).at(Site::on(node).revision(next)));
                        }
                        return None;
                    }
                };
                let revisions = next..=watch.next_revision() - 1;
                let compacted = model.now().compacted();
                if let Err(difference) = model.now().check_events(&request, revisions, &events, compacted) {
                    invariants.fail(difference.failure(EVENTS, Site::on(node).revision(next)));
                }
            }
            Some(())
        })
    }

    fn watch(&self, node: u8, range: KeyRange, first_revision: fn(&KvReader) -> u64) {
        let Some(view) = self.cluster.view(node) else { return };
        let KvView { reader, watches, .. } = KvView::of(&*view);
        // The first revision has no changes.
        let from = first_revision(reader).max(2);
        let request = WatchRequest { from: Some(from), ..WatchRequest::new(range) };
        let mut watcher = watches.watch(&request);
        let through = Arc::new(AtomicU64::new(from - 1));
        let (stop, mut stopped) = oneshot::channel();
        let has_stopped = Arc::new(AtomicBool::new(false));
        self.state.races.lock().watches.push(RaceWatch {
            node,
            starts: self.cluster.machine(node).starts(),
            has_stopped: Arc::clone(&has_stopped),
            through: Arc::clone(&through),
            stop,
        });

        let invariants = self.context.invariants.clone();
        let model = self.model.clone();
        self.cluster.spawn_on(node, async move {
            loop {
                let next = through.load(Ordering::Relaxed) + 1;
                let site = Site::on(node).revision(next);
                let answer = tokio::select! {
                    biased;
                    _ = &mut stopped => return,
                    answer = watcher.next() => answer,
                };
                let batch = match answer {
                    Ok(batch) => batch,
                    Err(WatchError::Compacted { .. }) if model.now().compacted() <= next => {
                        let text = format!(
                            "a watch ends as compacted, although the history still has revision {next}"
                        );
                        return invariants.fail(Failure::new(EVENTS, text).at(site));
                    }
                    Err(error) => return has_stopped.store(error == WatchError::Stopped, Ordering::Relaxed),
                };
                let events: Vec<_> = batch.events().cloned().collect();
                if let Err(difference) = model.now().check_events(&request, next..=batch.through, &events, 0)
                {
                    invariants.fail(difference.failure(EVENTS, site));
                }
                through.store(batch.through, Ordering::Relaxed);
            }
        });
    }

    /// Each watch must reach the newest revision, without another write that wakes it up.
    pub(super) async fn end_watches(&self) -> Result<(), Failure> {
        let watches = std::mem::take(&mut self.state.races.lock().watches);
        let newest = self.model.now().revision();
        for RaceWatch { node, starts, has_stopped, through, stop } in watches {
            let through = || through.load(Ordering::Relaxed);
            if !self.within(HEAL_NS_MAX, || stop.is_closed() || through() >= newest).await? {
                let text = format!(
                    "a watch stays at revision {}, and the newest is {newest}; {}",
                    through(),
                    self.describe()
                );
                return Err(Failure::new(EVENTS, text).at(Site::on(node).revision(through() + 1)));
            }
            // A watch ends in the same way if it needs a damaged value.
            let needs_stop =
                has_stopped.load(Ordering::Relaxed) && !self.state.damaged_values.lock().contains(&node);
            let has_node_stopped =
                || self.cluster.view(node).is_none() || self.cluster.machine(node).starts() > starts;
            if needs_stop && !self.within(HEAL_NS_MAX, has_node_stopped).await? {
                let text = "a watch ends because its node is stopping, but the node goes on";
                return Err(Failure::new(EVENTS, text.to_owned()).at(Site::on(node).revision(through() + 1)));
            }
        }
        Ok(())
    }
}
