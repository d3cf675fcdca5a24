//! The bounded list of what a member has seen.
//!
//! Adding an entry takes a lock that is never held during I/O. A worker of its own copies new entries to the file. If that fails,
//! the node goes on, and the next entry brings another attempt.

use std::collections::VecDeque;
use std::mem::discriminant;
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;

use super::file::{JournalFile, NAME};
use super::record::{ENTRIES_MAX, Entry, Fact, Record};
use crate::blocking::{Worker, run_on};
use crate::clock::{SharedClock, timeout};
use crate::core::{NodeId, Term};
use crate::disk::SharedDisk;

/// Longer texts are cut, so that an entry fits into its slot of the file.
const TEXT_BYTES_MAX: usize = 300;

/// How long [`Journal::flush`] waits for the disk.
const FLUSH_TIMEOUT: Duration = Duration::from_millis(500);

/// What a member has seen of elections and stalls. It is in memory only, unless [`keep_in`](Self::keep_in) is called. Clones
/// refer to the same journal.
#[derive(Clone)]
pub struct Journal(Arc<Shared>);

struct Shared {
    member: NodeId,
    cluster: u128,
    clock: SharedClock,
    election_timeout: Duration,
    /// The logical time of the next entry.
    term: AtomicU64,
    round: AtomicU64,
    state: Mutex<State>,
    file: OnceLock<(JournalFile, Arc<dyn Worker>)>,
}

#[derive(Default)]
struct State {
    entries: VecDeque<Entry>,
    /// Added to the clock, so that times from before a restart can be compared.
    offset_ms: u64,
    /// How many of the newest entries the worker has not taken yet.
    unsaved: usize,
    /// Whether a job waits for the worker. So its queue is bounded.
    is_queued: bool,
    is_loaded: bool,
    has_warned: bool,
}

impl State {
    fn push(&mut self, entry: Entry) {
        let number = self.entries.back().map_or(0, |last| last.number.wrapping_add(1));
        if self.entries.len() == ENTRIES_MAX {
            self.entries.pop_front();
        }
        self.entries.push_back(Entry { number, ..entry });
    }
}

impl Journal {
    pub(crate) fn new(
        member: NodeId,
        cluster: Option<u128>,
        clock: &SharedClock,
        election_timeout: Duration,
    ) -> Self {
        let (cluster, clock) = (cluster.unwrap_or_default(), Arc::clone(clock));
        let (term, round, state, file) = Default::default();
        Self(Arc::new(Shared { member, cluster, clock, election_timeout, term, round, state, file }))
    }

    /// Keeps the journal in the file `journal` of the data directory `dir`, and adds the entries that it has from earlier runs.
    /// `unix_ms` is the current time. All I/O happens on `worker`, which should have no other work. Only the first call counts.
    pub fn keep_in(&self, disk: SharedDisk, dir: PathBuf, worker: Arc<dyn Worker>, unix_ms: u64) {
        let file = JournalFile::new(disk, dir, self.0.cluster, self.0.member);
        let mut state = self.lock();
        if self.0.file.set((file, worker)).is_ok() {
            let offset_ms = unix_ms.wrapping_sub(self.now_ms(&state));
            state.offset_ms = offset_ms;
            state.entries.iter_mut().for_each(|entry| entry.at_ms = entry.at_ms.wrapping_add(offset_ms));
            self.save_soon(state);
        }
    }

    /// A copy of the entries.
    #[must_use]
    pub fn record(&self) -> Record {
        let state = self.lock();
        Record {
            member: self.0.member,
            now_ms: self.now_ms(&state),
            election_timeout_ms: self.0.election_timeout.as_millis() as u64,
            entries: state.entries.iter().cloned().collect(),
        }
    }

    /// Notes that this member was asked to shut down. Call it before transferring the leadership for that reason.
    pub fn note_shutdown(&self) {
        self.note(Fact::Stopping);
    }

    /// Notes that this member stops, because its disk or store failed.
    pub fn note_failure(&self, reason: &str) {
        self.note(Fact::Failed { reason: cut(reason) });
    }

    /// Notes who asks for a transfer of the leadership.
    pub fn note_transfer_request(&self, by: &str) {
        self.note(Fact::TransferAsked { by: cut(by) });
    }

    /// Waits until the entries are in the file, for half a second at most.
    pub async fn flush(&self) {
        if let Some((_, worker)) = self.0.file.get() {
            // A disk that hangs must not keep the process from ending.
            let _ = timeout(&*self.0.clock, FLUSH_TIMEOUT, run_on(&**worker, || ())).await;
        }
    }

    /// Sets the logical time of the following entries.
    pub(crate) fn set_position(&self, term: Term, round: u64) {
        self.0.term.store(term.0, Ordering::Relaxed);
        self.0.round.store(round, Ordering::Relaxed);
    }

    pub(crate) fn note(&self, fact: Fact) {
        let (term, round) = (Term(self.0.term.load(Ordering::Relaxed)), self.0.round.load(Ordering::Relaxed));
        let mut state = self.lock();
        // Repeated requests must not push the elections out.
        let is_request = matches!(fact, Fact::TransferAsked { .. } | Fact::Transfer(_) | Fact::Stopping);
        let mut of_term = state.entries.iter().rev().take(2).filter(|entry| entry.term == term);
        let similar = of_term.find(|entry| discriminant(&entry.fact) == discriminant(&fact));
        if is_request && similar.is_some_and(|entry| entry.fact == fact) {
            return;
        }
        let at_ms = self.now_ms(&state);
        state.push(Entry { number: 0, at_ms, term, round, fact });
        state.unsaved += 1;
        self.save_soon(state);
    }

    fn now_ms(&self, state: &State) -> u64 {
        (self.0.clock.now().0 / 1_000_000).wrapping_add(state.offset_ms)
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn save_soon(&self, mut state: MutexGuard<'_, State>) {
        let Some((_, worker)) = self.0.file.get() else { return };
        if !std::mem::replace(&mut state.is_queued, true) {
            drop(state);
            let journal = self.clone();
            worker.submit(Box::new(move || journal.save()));
        }
    }

    fn save(&self) {
        let Some((file, _)) = self.0.file.get() else { return };
        if !self.lock().is_loaded {
            let earlier = file.read().inspect_err(|error| self.warn(error)).unwrap_or_default();
            let mut state = self.lock();
            let newer = std::mem::replace(&mut state.entries, earlier.into());
            newer.into_iter().for_each(|entry| state.push(entry));
            state.is_loaded = true;
        }
        let mut state = self.lock();
        state.is_queued = false;
        let saved = state.entries.len().saturating_sub(std::mem::take(&mut state.unsaved));
        let entries: Vec<Entry> = state.entries.range(saved..).cloned().collect();
        drop(state);
        if let Err(error) = file.write(&entries) {
            self.lock().unsaved += entries.len();
            self.warn(&error);
        }
    }

    fn warn(&self, error: &std::io::Error) {
        if !std::mem::replace(&mut self.lock().has_warned, true) {
            tracing::warn!(%error, "cannot use the file `{NAME}`: causes of elections may be forgotten at a restart");
        }
    }
}

fn cut(text: &str) -> String {
    let end = (0..=TEXT_BYTES_MAX.min(text.len())).rfind(|at| text.is_char_boundary(*at));
    text[..end.unwrap_or(0)].to_owned()
}
