//! One member's copy of a [`Machine`], as the [`StateMachine`] that a node runs.

use std::error::Error;
use std::io::{self, BufWriter, Read, Write};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard};
use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::sessions::Sessions;
use super::wire::{Body, Reply, decode, encode, unreadable};
use super::{Context, Machine};
use crate::core::{Entry, Index, LogId, Payload, SnapshotMeta, SplitMix64};
use crate::state_machine::{
    Applied, CheckpointJob, SnapshotJob, StateHashes, StateMachine, StateMachineError,
};

/// Sees everything that happens to one member's state, in order, for example to wake clients that wait for a change.
/// Must not block, because applying waits for it.
pub trait Observer<M: Machine>: Send + Sync + 'static {
    /// A command was applied. After a restart, this member applies the newest commands again. The command and the
    /// response are encoded: see [`decode`].
    fn applied(&self, context: &Context, command: &[u8], response: &[u8], after: &M);

    /// The state was replaced by that of a snapshot, which ends at `last`.
    fn restored(&self, last: Index, after: &M) {
        let _ = (last, after);
    }
}

/// Everything that a snapshot contains.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(bound = "")]
struct State<M: Machine> {
    time_ms: u64,
    /// Depends on all responses so far, so that members can compare them.
    hash: u64,
    sessions: Sessions,
    machine: M,
}

struct Live<M: Machine> {
    applied: Applied,
    state: State<M>,
}

/// A member's state, for readers.
pub(super) struct Shared<M: Machine> {
    live: RwLock<Live<M>>,
    /// The time in the state, which can be read without waiting for commands.
    time_ms: AtomicU64,
}

impl<M: Machine> Shared<M> {
    fn live(&self) -> RwLockReadGuard<'_, Live<M>> {
        self.live.read().unwrap_or_else(PoisonError::into_inner)
    }

    fn change(&self) -> RwLockWriteGuard<'_, Live<M>> {
        self.live.write().unwrap_or_else(PoisonError::into_inner)
    }

    /// Calls `read` with the last applied entry and the state.
    pub(super) fn read<T>(&self, read: impl FnOnce(LogId, &M) -> T) -> T {
        let live = self.live();
        read(live.applied.last, &live.state.machine)
    }

    /// The cluster time of the last command.
    pub(super) fn time_ms(&self) -> u64 {
        self.time_ms.load(Ordering::Relaxed)
    }
}

/// Applies the log. The state is only in memory: a start rebuilds it from the newest snapshot and the log.
pub(super) struct Replica<M: Machine> {
    shared: Arc<Shared<M>>,
    hashes: Arc<StateHashes>,
    observer: Option<Arc<dyn Observer<M>>>,
}

impl<M: Machine> Replica<M> {
    pub(super) fn new(observer: Option<Arc<dyn Observer<M>>>) -> Self {
        let hashes = StateHashes::default();
        hashes.reset(Index::ZERO, 0);
        let live = Live { applied: Applied::default(), state: State::default() };
        let shared = Shared { live: RwLock::new(live), time_ms: AtomicU64::new(0) };
        Self { shared: Arc::new(shared), hashes: Arc::new(hashes), observer }
    }

    pub(super) fn shared(&self) -> Arc<Shared<M>> {
        Arc::clone(&self.shared)
    }
}

fn failed(context: String, error: impl Into<Box<dyn Error + Send + Sync>>) -> StateMachineError {
    StateMachineError { context, source: io::Error::other(error) }
}

impl<M: Machine> State<M> {
    fn execute(
        &mut self,
        index: Index,
        entry: &[u8],
        observer: Option<&dyn Observer<M>>,
    ) -> Result<Reply, StateMachineError> {
        let context = || format!("reading the entry at {index}");
        let (time_ms, body) = postcard::from_bytes::<(u64, Body<'_>)>(entry)
            .map_err(|_| failed(context(), "other members run a newer program: update this one"))?;
        self.time_ms = self.time_ms.max(time_ms);
        let (stamp, bytes) = match body {
            Body::Open { member, process } => {
                return Ok(Reply::Opened(self.sessions.open(member, process, index)));
            }
            Body::Call { stamp, command } => (stamp, command),
        };
        if let Some(reply) = self.sessions.reply(&stamp) {
            return Ok(reply);
        }
        let command = decode(bytes).map_err(|error| failed(context(), error))?;
        let context = Context::new(index.0, Duration::from_millis(self.time_ms));
        // The other members will panic at the same entry, so the error says what to do.
        let applied = catch_unwind(AssertUnwindSafe(|| self.machine.apply(command, &context)));
        let response = applied.map_err(|panic| {
            let text = panic.downcast_ref::<String>().map(String::as_str);
            let text = text.or_else(|| panic.downcast_ref::<&str>().copied()).unwrap_or("no message");
            failed(format!("`apply` panicked at {index}; correct it and start all members again"), text)
        })?;
        let (answer, error) = match encode(&response) {
            Ok(bytes) => (Bytes::from(bytes), None),
            Err(error) => (Bytes::new(), Some(error)),
        };
        self.hash = answer.chunks(8).fold(SplitMix64::derived(self.hash, index.0).next_u64(), mix);
        self.sessions.keep(&stamp, &answer);
        if let Some(observer) = observer {
            observer.applied(&Context::new(index.0, context.time()), bytes, &answer, &self.machine);
        }
        Ok(error.map_or_else(|| Reply::Done(answer), Reply::BadResponse))
    }
}

/// Adds up to 8 bytes to a hash.
fn mix(hash: u64, bytes: &[u8]) -> u64 {
    let word = bytes.iter().fold(bytes.len() as u64, |word, byte| (word << 8) | u64::from(*byte));
    SplitMix64::new(hash ^ word).next_u64()
}

impl<M: Machine> StateMachine for Replica<M> {
    type Response = Reply;

    fn applied(&self) -> Applied {
        self.shared.live().applied.clone()
    }

    fn apply(&mut self, entries: &[Entry]) -> Result<Vec<Reply>, StateMachineError> {
        let mut live = self.shared.change();
        let live = &mut *live;
        let mut replies = Vec::with_capacity(entries.len());
        for entry in entries {
            replies.push(match &entry.payload {
                Payload::Noop => Reply::Nothing,
                Payload::Command(bytes) => {
                    live.state.execute(entry.index, bytes, self.observer.as_deref())?
                }
                Payload::Configuration(configuration) => {
                    live.state.sessions.retain(configuration);
                    live.applied.configuration = Some(configuration.clone());
                    Reply::Nothing
                }
            });
            live.applied.last = entry.log_id();
            self.hashes.record(entry.index, live.state.hash);
        }
        self.shared.time_ms.store(live.state.time_ms, Ordering::Relaxed);
        Ok(replies)
    }

    fn unsaved_bytes(&self) -> u64 {
        0
    }

    fn begin_checkpoint(&mut self) -> Box<dyn CheckpointJob> {
        let last = self.shared.live().applied.last;
        Box::new(move || Ok(last))
    }

    /// Clones the state, and encodes the clone while more commands are applied.
    fn begin_snapshot(&mut self) -> Box<dyn SnapshotJob> {
        let state = self.shared.live().state.clone();
        Box::new(move |out: &mut dyn Write| write_state(&state, out))
    }

    fn install(&mut self, meta: &SnapshotMeta, state: &mut dyn Read) -> Result<(), StateMachineError> {
        let context = || format!("reading the snapshot at {}", meta.last);
        let mut bytes = Vec::new();
        state.read_to_end(&mut bytes).map_err(|source| StateMachineError { context: context(), source })?;
        let state: State<M> =
            rmp_serde::from_slice(&bytes).map_err(|error| failed(context(), unreadable::<M>(&error)))?;
        let applied = Applied { last: meta.last, configuration: Some(meta.configuration.clone()) };
        let mut live = self.shared.change();
        self.hashes.reset(meta.last.index, state.hash);
        self.shared.time_ms.store(state.time_ms, Ordering::Relaxed);
        *live = Live { applied, state };
        // Whoever is woken by this reads the new state.
        if let Some(observer) = &self.observer {
            observer.restored(meta.last.index, &live.state.machine);
        }
        Ok(())
    }

    fn state_hashes(&self) -> Option<Arc<StateHashes>> {
        Some(Arc::clone(&self.hashes))
    }
}

fn write_state<M: Machine>(state: &State<M>, out: &mut dyn Write) -> Result<(), StateMachineError> {
    let mut out = BufWriter::new(out);
    let encoded = rmp_serde::encode::write_named(&mut out, state).map_err(disk_error);
    let written = encoded.and_then(|()| out.flush());
    written.map_err(|source| StateMachineError { context: "writing a snapshot".to_owned(), source })
}

/// The error of the disk, or of the encoding if the disk is not the cause.
fn disk_error(error: rmp_serde::encode::Error) -> io::Error {
    let cause = error.source().and_then(|cause| cause.source()?.downcast_ref::<io::Error>());
    match cause {
        Some(cause) => io::Error::new(cause.kind(), cause.to_string()),
        None => io::Error::other(error),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::core::{NodeId, Term};
    use crate::machine::wire::{Stamp, pack};

    #[derive(Default, Clone, Serialize, Deserialize)]
    struct Sum(i64);

    impl Machine for Sum {
        type Command = i64;
        type Response = (i64, u64);

        fn apply(&mut self, add: i64, context: &Context) -> (i64, u64) {
            assert!(add > 0, "not a positive number: {add}");
            self.0 += add;
            (self.0, context.time().as_secs())
        }
    }

    const SESSION: Index = Index(1);

    fn entry(index: u64, time_ms: u64, body: &Body<'_>) -> Entry {
        let payload = Payload::Command(pack(&(time_ms, body)).unwrap().into());
        Entry { term: Term(1), index: Index(index), payload }
    }

    #[test]
    fn the_state_and_its_hash_do_not_change() {
        let (member, command) = (NodeId(2), encode(&5_i64).unwrap());
        let stamp = Stamp { member, session: SESSION, request: 1, ended_below: 1 };
        let bodies = [Body::Open { member, process: 7 }, Body::Call { stamp, command: &command }];
        let mut replica = Replica::<Sum>::new(None);
        replica.apply(&[entry(1, 1_000, &bodies[0]), entry(2, 3_000, &bodies[1])]).unwrap();
        let mut state = Vec::new();
        replica.begin_snapshot().run(&mut state).unwrap();
        crate::golden_bytes::check_text(
            "machine-1-state",
            &format!("{}\n", crate::golden_bytes::hex(&state)),
        );
    }

    fn add(index: u64, request: u64, number: i64) -> Entry {
        let stamp = Stamp { member: NodeId(1), session: SESSION, request, ended_below: 0 };
        entry(index, index * 1_000, &Body::Call { stamp, command: &encode(&number).unwrap() })
    }

    fn done(sum: i64, seconds: u64) -> Reply {
        Reply::Done(encode(&(sum, seconds)).unwrap().into())
    }

    fn opened() -> Replica<Sum> {
        let mut replica = Replica::new(None);
        let open = entry(1, 0, &Body::Open { member: NodeId(1), process: 9 });
        assert_eq!(replica.apply(&[open]).unwrap(), [Reply::Opened(SESSION)]);
        replica
    }

    #[test]
    fn a_snapshot_contains_the_state_the_time_and_the_answers() {
        let mut replica = opened();
        let replies = replica.apply(&[add(2, 1, 5), add(3, 2, 6), add(4, 1, 5)]).unwrap();
        assert_eq!(replies, [done(5, 2), done(11, 3), done(5, 2)]);
        let mut bytes = Vec::new();
        let mut job = replica.begin_snapshot();
        replica.apply(&[add(5, 3, 100)]).unwrap();
        job.run(&mut bytes).unwrap();

        let mut copy = Replica::<Sum>::new(None);
        let last = LogId::new(1, 4);
        copy.install(&SnapshotMeta { last, ..SnapshotMeta::default() }, &mut &bytes[..]).unwrap();
        assert_eq!(copy.applied().last, last);
        assert_eq!(copy.apply(&[add(5, 2, 6), add(6, 4, 1)]).unwrap(), [done(11, 3), done(12, 6)]);
        assert_ne!(copy.state_hashes().unwrap().at(Index(6)), replica.state_hashes().unwrap().at(Index(5)));
    }

    #[test]
    fn a_damaged_snapshot_or_an_unknown_command_is_an_error() {
        let mut replica = opened();
        let damaged = replica.install(&SnapshotMeta::default(), &mut &[255; 3][..]).unwrap_err();
        assert!(damaged.to_string().contains("reading the snapshot"), "{damaged}");
        let unknown = Entry { payload: Payload::Command(Bytes::from_static(b"\xff")), ..add(2, 1, 1) };
        let error = replica.apply(&[unknown]).unwrap_err();
        assert!(error.to_string().contains("newer program"), "{error}");
    }

    #[test]
    fn a_panic_in_apply_is_an_error_that_stops_the_node() {
        let error = opened().apply(&[add(2, 1, -1)]).unwrap_err().to_string();
        assert!(error.contains("panicked at 2") && error.contains("not a positive number: -1"), "{error}");
    }

    #[test]
    fn a_full_disk_is_reported_as_such() {
        struct Full;
        impl Write for Full {
            fn write(&mut self, _: &[u8]) -> io::Result<usize> {
                Err(io::ErrorKind::StorageFull.into())
            }
            fn flush(&mut self) -> io::Result<()> {
                Ok(())
            }
        }
        let error = opened().begin_snapshot().run(&mut Full).unwrap_err();
        assert_eq!(error.source.kind(), io::ErrorKind::StorageFull);
    }
}
