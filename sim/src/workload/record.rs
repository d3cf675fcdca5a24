//! Records requests and answers, and finds the position at which each operation took effect.
//!
//! An operation on several keys (a range or a transaction) is recorded as one operation per key, all with the same
//! call and end, and each by its own process. The history then no longer shows that they happened at the same time.
//! The witness check still verifies this, because they all have the same revision.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::check::checker::witness::Position;
use crate::check::history::{Answer, End, History, Misuse, OperationId, Process, Request};
use crate::check::invariants::ExactlyOnce;

use crate::report::{Failure, Witness};
use parking_lot::Mutex;

/// The outcome of an operation for its caller.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The operation succeeded.
    Ok,
    /// The operation was not done and never will be.
    Fail,
    /// The outcome is unknown.
    Info,
}

/// The outcome of an operation, with details.
#[cfg(madsim)]
pub(super) type Ended = (Outcome, String);

/// Data about an operation that is not in the history.
#[derive(Clone, Copy, Debug)]
struct Note {
    /// Its number in the plan, or 0 for the reads at the end.
    number: u32,
    /// The revision in its answer.
    revision: Option<u64>,
    /// Whether its answer says that it changed nothing.
    changed_nothing: bool,
}

/// The history during the run. Clones share their state.
#[derive(Clone, Default)]
pub struct Recorder {
    shared: Arc<Mutex<State>>,
}

#[derive(Default)]
struct State {
    history: History,
    /// One note per operation, in order.
    notes: Vec<Note>,
    processes: Process,
    /// The processes that have no open operation and can be reused.
    idle: Vec<Process>,
    counts: [u64; 3],
}

/// An operation in progress.
#[derive(Clone, Copy, Debug)]
pub struct Open {
    process: Process,
}

impl Recorder {
    /// Records the call of an operation.
    pub fn invoke(&self, number: u32, request: Request<&str>) -> Open {
        let mut state = self.shared.lock();
        let process = state.idle.pop().unwrap_or_else(|| {
            state.processes += 1;
            state.processes
        });
        certain(state.history.invoke(process, request));
        state.notes.push(Note { number, revision: None, changed_nothing: false });
        Open { process }
    }

    /// Records that an operation succeeded. `revision` is the one in the answer, and `changed` says whether it changed
    /// anything.
    pub fn ok(&self, open: Open, answer: Answer<&str>, revision: u64, changed: bool) {
        let mut state = self.shared.lock();
        let id = certain(state.history.ok(open.process, answer));
        let note = &mut state.notes[id.0 as usize];
        note.revision = Some(revision);
        note.changed_nothing = !changed;
        state.idle.push(open.process);
        state.counts[0] += 1;
    }

    /// Records that an operation was not done.
    pub fn fail(&self, open: Open) {
        let mut state = self.shared.lock();
        certain(state.history.fail(open.process));
        state.idle.push(open.process);
        state.counts[1] += 1;
    }

    /// Records that the outcome of an operation is unknown.
    pub fn info(&self, open: Open) {
        let mut state = self.shared.lock();
        certain(state.history.info(open.process));
        state.counts[2] += 1;
    }

    /// Counts a read that may be stale, which is not part of the history.
    pub fn stale_read(&self) {
        self.shared.lock().counts[0] += 1;
    }

    /// How many operations succeeded, had no effect, and have an unknown outcome.
    pub fn counts(&self) -> [u64; 3] {
        self.shared.lock().counts
    }

    /// Finds the events of the operations with these indexes in the history.
    pub fn witnesses(&self, of_history: &[usize]) -> Vec<Witness> {
        let state = self.shared.lock();
        let notes = of_history.iter().filter_map(|id| state.notes.get(*id));
        notes.map(|note| Witness::Operation { number: note.number }).collect()
    }

    /// Calls `read` with the history.
    pub fn with_history<T>(&self, read: impl FnOnce(&History) -> T) -> T {
        read(&self.shared.lock().history)
    }

    /// The position at which each operation took effect, according to the committed log.
    ///
    /// # Errors
    /// An answer contradicts the log.
    pub fn positions(&self, effects: &Effects) -> Result<Vec<Option<Position>>, Failure> {
        let state = self.shared.lock();
        let operations = state.history.operations().iter().zip(&state.notes);
        let mut positions = Vec::new();
        for (id, (operation, note)) in operations.enumerate() {
            let is_read = matches!(operation.request, Request::Get { .. });
            let is_delete = matches!(operation.request, Request::Delete { .. });
            let found = if is_read || is_delete { None } else { effects.written.revision_of(note.number) };
            let position = match &operation.end {
                End::Ok { .. } => {
                    let Some(revision) = note.revision else { panic!("done without a revision") };
                    // An operation that changed nothing follows the write of the revision that it saw. Several such
                    // operations are ordered by their calls.
                    let sub = if note.changed_nothing { operation.call + 1 } else { 0 };
                    if !note.changed_nothing && !is_read && !is_delete && found != Some(revision) {
                        let failure = disagree(&state.history, id, revision, found);
                        return Err(failure.seen_in([Witness::Operation { number: note.number }]));
                    }
                    Some(Position { index: revision, sub })
                }
                End::Fail { .. } | End::Info { .. } => found.map(|index| Position { index, sub: 0 }),
            };
            positions.push(position);
        }
        place_deletes(&state.history, effects, &mut positions);
        Ok(positions)
    }
}

/// The changes in the committed log.
#[derive(Default)]
pub struct Effects {
    /// The revision at which each operation wrote.
    pub written: ExactlyOnce,
    /// The revisions at which each key was removed.
    pub removed: BTreeMap<String, Vec<u64>>,
}

fn certain<T>(result: Result<T, Misuse>) -> T {
    match result {
        Ok(value) => value,
        Err(misuse) => panic!("the recorder misuses the history: {misuse}"),
    }
}

fn disagree(history: &History, id: usize, answered: u64, found: Option<u64>) -> Failure {
    let operation = history.operation(OperationId(id as u32));
    let request = &operation.request;
    let found = found.map_or_else(|| "nowhere".to_owned(), |revision| format!("at revision {revision}"));
    let text = format!(
        "{request:?} was answered as done at revision {answered}, but what it wrote is found {found}"
    );
    Failure::new("no acknowledged write is lost", text)
}

/// The store does not record which operation deleted a key. So deletions that no answer claims are assigned to the
/// deletes with unknown outcomes, in the order of their calls. If any assignment respects real time, this one does.
fn place_deletes(history: &History, effects: &Effects, positions: &mut [Option<Position>]) {
    let mut unclaimed = effects.removed.clone();
    for (operation, position) in history.operations().iter().zip(&*positions) {
        if let (Request::Delete { key }, Some(position)) = (&operation.request, position)
            && position.sub == 0
            && let Some(revisions) = unclaimed.get_mut(&**key)
        {
            revisions.retain(|revision| *revision != position.index);
        }
    }
    for (operation, position) in history.operations().iter().zip(positions) {
        if let (Request::Delete { key }, End::Info { .. }) = (&operation.request, &operation.end)
            && let Some(revisions) = unclaimed.get_mut(&**key).filter(|left| !left.is_empty())
        {
            *position = Some(Position { index: revisions.remove(0), sub: 0 });
        }
    }
}
