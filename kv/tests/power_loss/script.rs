//! The steps of one recorded run, and the check of its images.

use std::io::Read;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use kv::command::{
    Caller, Command, CommandBody, DeleteRange, KeyRange, Operation, Put, SessionId, SessionStamp, Txn,
    TxnOperation,
};
use kv::state_machine::{KvOptions, KvStateMachine};
use kv::store::{MemoryDisk, SledOptions, StoreKind};
use raft::core::{Configuration, Entry, Index, NodeId, Payload, SnapshotMeta, Term};
use raft::disk::RealDisk;
use raft::state_machine::StateMachine;

use crate::disk_model::Random;
use crate::recorder;

/// From this seed on, a script raises the cluster version, so that large values go to files.
pub(crate) const SEED_WITH_VALUE_FILES: u64 = 1 << 32;

/// One step of a run.
#[derive(Debug)]
enum Step {
    /// Applies this many entries as one group.
    Apply(usize),
    Checkpoint,
    /// Runs this many steps of the cleanup, which may replace the store by a copy.
    CleanUp(usize),
    /// Closes the store and opens it again, as in a restart.
    Reopen,
    /// Installs a snapshot of the state that is this many entries ahead.
    Install(usize),
}

/// The sizes of a run's data. A tree node of sled must fit into a quarter of a segment.
#[derive(Clone, Copy)]
struct Shape {
    segment_bytes: usize,
    entries_max: usize,
    value_bytes_max: usize,
    /// Whether some values are as large as a request may be.
    large: bool,
}

impl Shape {
    fn draw(random: &mut Random) -> Self {
        match random.below(5) {
            // As on a real node: few segments, and values that take many rows.
            0 => Self { segment_bytes: 512 << 10, entries_max: 40, value_bytes_max: 400, large: true },
            1 | 2 => Self { segment_bytes: 64 << 10, entries_max: 260, value_bytes_max: 400, large: false },
            // Many segments, which sled frees, reuses and truncates.
            _ => Self { segment_bytes: 16 << 10, entries_max: 1_200, value_bytes_max: 60, large: false },
        }
    }
}

/// The steps of a run, and the expected state after each entry.
pub(crate) struct Script {
    segment_bytes: usize,
    steps: Vec<Step>,
    entries: Vec<Entry>,
    /// The checksum of a snapshot of the state after each number of entries.
    expected: Vec<u32>,
    /// The snapshots to install, by their number of entries.
    snapshots: Vec<(usize, Vec<u8>)>,
}

/// The checksum of a snapshot without the checksum at its end, because the checksum of data plus its own checksum is a
/// constant.
fn sum(snapshot: &[u8]) -> u32 {
    crc32c::crc32c(&snapshot[..snapshot.len() - 4])
}

/// Panics if a value is damaged.
fn snapshot_of(machine: &mut KvStateMachine) -> Vec<u8> {
    let mut bytes = Vec::new();
    machine.begin_snapshot().run(&mut bytes).unwrap();
    bytes
}

fn configuration() -> Configuration {
    Configuration::of_voters([NodeId(1)])
}

impl Script {
    /// Draws a random script.
    pub(crate) fn draw(seed: u64) -> Self {
        let mut random = Random(seed);
        let shape = Shape::draw(&mut random);
        let raised_at = (seed >= SEED_WITH_VALUE_FILES).then(|| 2 + random.below(30) as u64);
        let shape = Shape { value_bytes_max: raised_at.map_or(shape.value_bytes_max, |_| 1_500), ..shape };
        let entries: Vec<Entry> = (1..=40 + random.below(shape.entries_max) as u64)
            .map(|index| {
                let command = command(&mut random, index, shape).encode();
                let raise = Bytes::from_static(&[2, 3, 0, 0, 0]);
                let payload = Payload::Command(if raised_at == Some(index) { raise } else { command });
                Entry { term: Term(1), index: Index(index), payload }
            })
            .collect();
        // Some problems appear only in a store that is kept and opened often: a new one has not reused its segments
        // yet.
        let keeps_store = random.below(2) == 0;
        let (mut steps, mut applied) = (Vec::new(), 0);
        while applied < entries.len() {
            let count = (1 + random.below(30)).min(entries.len() - applied);
            applied += count;
            steps.push(match random.below(12) {
                0 if !keeps_store => Step::Install(count),
                _ => Step::Apply(count),
            });
            let clean_up = Step::CleanUp(if keeps_store { 0 } else { random.below(12) });
            match random.below(8) {
                0..=3 => steps.extend([Step::Checkpoint, clean_up]),
                4 | 5 => steps.extend([Step::Checkpoint, clean_up, Step::Reopen]),
                _ => {}
            }
        }
        steps.push(Step::Checkpoint);
        let (mut expected, mut snapshots) = (Vec::new(), Vec::new());
        let scratch = scratch();
        let options = KvOptions::new(scratch.path().join("store"), StoreKind::Memory(MemoryDisk::default()));
        let (mut reference, _) = KvStateMachine::open(Arc::new(RealDisk), options).unwrap();
        let installs = installs(&steps);
        expected.push(sum(&snapshot_of(&mut reference)));
        for (at, entry) in (1..).zip(&entries) {
            reference.apply(std::slice::from_ref(entry)).unwrap();
            let snapshot = snapshot_of(&mut reference);
            expected.push(sum(&snapshot));
            if installs.contains(&at) {
                snapshots.push((at, snapshot));
            }
        }
        Self { segment_bytes: shape.segment_bytes, steps, entries, expected, snapshots }
    }

    /// Draws a script with rows that do not fit into a quarter of a segment.
    pub(crate) fn too_large() -> Self {
        let entries = |script: &Self| script.entries.iter().map(Entry::size_bytes).max() >= Some(1_000);
        let script = (0..).map(Self::draw).find(entries);
        Self { segment_bytes: 2 << 10, ..script.unwrap() }
    }

    fn options(&self, root: &Path) -> KvOptions {
        let mut sled = SledOptions::new(root.join("node/store"));
        sled.cache_bytes = 1 << 20;
        sled.segment_bytes = self.segment_bytes;
        let options = KvOptions::new(sled.root.clone(), StoreKind::Sled(sled));
        KvOptions { step_bytes: 4_000, dead_bytes_min: 2_000, ..options }
    }

    fn open(&self, root: &Path) -> Result<KvStateMachine, String> {
        KvStateMachine::open(Arc::new(RealDisk), self.options(root))
            .map(|(machine, _)| machine)
            .map_err(|error| error.to_string())
    }

    /// Runs all steps on a store below `root`, while the recorder is on.
    pub(crate) fn run(&self, root: &Path) -> Result<(), String> {
        let mut machine = self.open(root)?;
        let mut applied = 0;
        for step in &self.steps {
            match step {
                Step::Apply(count) => {
                    machine.apply(&self.entries[applied..applied + count]).map_err(|e| e.to_string())?;
                    applied += count;
                }
                Step::Checkpoint => {
                    let durable = machine.begin_checkpoint().run().map_err(|e| e.to_string())?;
                    assert_eq!(durable.index.0, applied as u64);
                    recorder::promised(durable.index.0);
                }
                Step::CleanUp(steps) => {
                    let cleanup = machine.cleanup().unwrap();
                    for _ in 0..*steps {
                        cleanup.step(u64::MAX).map_err(|e| e.to_string())?;
                    }
                }
                Step::Reopen => {
                    drop(machine);
                    machine = self.open(root)?;
                }
                Step::Install(count) => {
                    applied += count;
                    let (_, bytes) = self.snapshots.iter().find(|(at, _)| *at == applied).unwrap();
                    let last = self.entries[applied - 1].log_id();
                    let meta = SnapshotMeta { last, configuration: configuration() };
                    let mut bytes: &[u8] = bytes;
                    let from: &mut dyn Read = &mut bytes;
                    machine.install(&meta, from).map_err(|e| e.to_string())?;
                    recorder::promised(last.index.0);
                }
            }
        }
        drop(machine);
        wait_until_closed(root);
        Ok(())
    }

    /// Opens an image below `root` and checks it. Its applied index must be at or above `promised`, and its state
    /// must be that of the applied index. If `deep` is set, also applies the rest of the log, makes that durable, and
    /// checks again.
    pub(crate) fn check_image(&self, root: &Path, promised: u64, deep: bool) -> Result<u64, String> {
        let result = quietly(|| self.check_image_inner(root, promised, deep));
        result.unwrap_or_else(|panic| Err(format!("panic: {panic}")))
    }

    fn check_image_inner(&self, root: &Path, promised: u64, deep: bool) -> Result<u64, String> {
        let mut machine = self.open(root)?;
        if let Some(reason) = machine.lost() {
            return Err(format!("lost: {reason}"));
        }
        let applied = machine.applied().last.index.0;
        if applied < promised {
            return Err(format!("it opened at entry {applied}, but {promised} was durable"));
        }
        if sum(&snapshot_of(&mut machine)) != self.expected[applied as usize] {
            return Err(format!("its state is not that of entry {applied}"));
        }
        // The node relies on what it has found, and may remove its log up to there.
        recorder::promised(applied);
        if !deep {
            return Ok(applied);
        }
        for group in self.entries[applied as usize..].chunks(9) {
            machine.apply(group).map_err(|e| e.to_string())?;
        }
        machine.begin_checkpoint().run().map_err(|e| e.to_string())?;
        drop(machine);
        let mut machine = self.open(root)?;
        let last = self.entries.len();
        if machine.applied().last.index.0 != last as u64
            || sum(&snapshot_of(&mut machine)) != self.expected[last]
        {
            return Err(format!("it opened at entry {applied}, but did not reach the state of entry {last}"));
        }
        Ok(applied)
    }
}

fn installs(steps: &[Step]) -> Vec<usize> {
    let (mut applied, mut installs) = (0, Vec::new());
    for step in steps {
        match step {
            Step::Apply(count) => applied += count,
            Step::Install(count) => {
                applied += count;
                installs.push(applied);
            }
            Step::Checkpoint | Step::CleanUp(_) | Step::Reopen => {}
        }
    }
    installs
}

fn command(random: &mut Random, index: u64, shape: Shape) -> Command {
    let key = |random: &mut Random| Bytes::from(format!("key-{:03}", random.below(60)));
    let put = |random: &mut Random| {
        let bytes = if shape.large && random.below(6) == 0 {
            // Sometimes the largest value that fits into a request.
            let bytes_max = if random.below(8) == 0 { 3 << 19 } else { 60_000 };
            random.below(bytes_max)
        } else {
            random.below(shape.value_bytes_max)
        };
        let value = Bytes::from(vec![random.next() as u8; bytes]);
        Put { key: key(random), value, prev_kv: random.below(4) == 0 && !shape.large, lease: None }
    };
    let operation = match random.below(10) {
        0 => Operation::DeleteRange(DeleteRange { range: KeyRange::Key(key(random)), prev_kv: false }),
        1 => Operation::Compact { revision: index / 2 },
        2 => {
            let (one, other) = (key(random), key(random));
            let both = if one == other { vec![one] } else { vec![one, other] };
            let value = Bytes::from(index.to_string());
            let success =
                both.into_iter().map(|key| TxnOperation::Put(Put::new(key, value.clone()))).collect();
            Operation::Txn(Txn { compares: vec![], success, failure: vec![] })
        }
        _ => Operation::Put(put(random)),
    };
    // The first entry opens the session, so the session's id is 1.
    let stamp = (random.below(3) == 0).then_some(SessionStamp {
        session: SessionId(1),
        request: index,
        acked_below: index.saturating_sub(20),
    });
    let body = match index {
        1 => CommandBody::OpenSession { ttl_ms: 1 << 40 },
        _ => CommandBody::Operate { stamp, caller: Caller::Anonymous, operation },
    };
    Command { cluster_time_ms: index, body }
}

/// Creates a temporary directory, in memory if possible. The losses are simulated, so no real disk is needed.
pub(crate) fn scratch() -> tempfile::TempDir {
    let shm = Path::new("/dev/shm");
    if shm.is_dir() { tempfile::tempdir_in(shm).unwrap() } else { tempfile::tempdir().unwrap() }
}

/// Waits until sled's threads have ended. They hold the lock on its file until then.
fn wait_until_closed(root: &Path) {
    for entry in std::fs::read_dir(root.join("node/store")).unwrap() {
        let Ok(db) = std::fs::File::open(entry.unwrap().path().join("db")) else { continue };
        while rustix::fs::flock(&db, rustix::fs::FlockOperation::NonBlockingLockExclusive).is_err() {
            std::thread::yield_now();
        }
    }
}

static QUIET: AtomicBool = AtomicBool::new(false);

/// Runs `job`. If it panics, prints nothing and returns the panic's message.
pub(crate) fn quietly<T>(job: impl FnOnce() -> T) -> Result<T, String> {
    static HOOK: std::sync::Once = std::sync::Once::new();
    HOOK.call_once(|| {
        let print = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |info| {
            if !QUIET.load(Ordering::Relaxed) {
                print(info);
            }
        }));
    });
    QUIET.store(true, Ordering::Relaxed);
    let done = catch_unwind(AssertUnwindSafe(job));
    QUIET.store(false, Ordering::Relaxed);
    done.map_err(|panic| {
        let words = panic.downcast_ref::<String>().cloned();
        words.or_else(|| panic.downcast_ref::<&str>().map(|s| (*s).to_owned())).unwrap_or_default()
    })
}
