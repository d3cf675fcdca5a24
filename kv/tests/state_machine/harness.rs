//! A test node: one state machine with its disk and its log, and ways to crash it.

use std::collections::BTreeSet;
use std::io::Read;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicI64, Ordering};
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use kv::command::{
    Caller, Command, CommandBody, DeleteRange, KeyRange, Operation, OperationResult, Put, Range, RangeResult,
    Response, Revision, SessionId, SessionStamp,
};
use kv::state_machine::{KvOptions, KvReader, KvStateMachine, ReadError, SessionLimits};
use kv::store::{MemoryDisk, SledOptions, StoreKind};
use raft::core::{Configuration, Entry, Index, LogId, NodeId, Payload, SnapshotMeta, Term};
use raft::disk::{DirLock, Disk, File, OpenMode, RealDisk, SharedDisk};
use raft::snapshot::{SnapshotDir, SnapshotWriter};
use raft::state_machine::{StateMachine, StateMachineError};

/// The power supply of one node. It fails after a given number of disk calls that change something. From then on such
/// calls fail, and so does every flush of a memory engine.
#[derive(Clone)]
pub(crate) struct Power {
    left: Arc<AtomicI64>,
    store: StoreKind,
    /// Directories with renames that a loss of power could undo.
    unsynced: Arc<Mutex<BTreeSet<PathBuf>>>,
}

impl Power {
    fn on(store: StoreKind) -> Self {
        Self { left: Arc::new(AtomicI64::new(i64::MAX)), store, unsynced: Arc::default() }
    }

    fn cut_after(&self, calls: i64) {
        self.left.store(calls, Ordering::Relaxed);
        if calls == 0 {
            self.cut();
        }
    }

    fn cut(&self) {
        if let StoreKind::Memory(disk) = &self.store {
            disk.cut_power();
        }
    }

    fn call<T>(&self, call: impl FnOnce() -> std::io::Result<T>) -> std::io::Result<T> {
        let left = self.left.fetch_sub(1, Ordering::Relaxed);
        if left <= 0 {
            return Err(std::io::Error::other("power off"));
        }
        let done = call();
        if left == 1 {
            self.cut();
        }
        done
    }
}

/// A real disk whose power can fail.
pub(crate) struct FailingDisk(Power);

struct FailingFile {
    file: Box<dyn File>,
    power: Power,
}

impl File for FailingFile {
    fn read_at(&self, buf: &mut [u8], offset: u64) -> std::io::Result<usize> {
        self.file.read_at(buf, offset)
    }
    fn write_at(&self, data: &[u8], offset: u64) -> std::io::Result<()> {
        self.power.call(|| self.file.write_at(data, offset))
    }
    fn sync_data(&self) -> std::io::Result<()> {
        self.power.call(|| self.file.sync_data())
    }
    fn len(&self) -> std::io::Result<u64> {
        self.file.len()
    }
    fn set_len(&self, len: u64) -> std::io::Result<()> {
        self.power.call(|| self.file.set_len(len))
    }
    fn preallocate(&self, len: u64) -> std::io::Result<()> {
        self.power.call(|| self.file.preallocate(len))
    }
}

impl Disk for FailingDisk {
    fn create_dir_all(&self, path: &Path) -> std::io::Result<()> {
        RealDisk.create_dir_all(path)
    }
    fn list(&self, path: &Path) -> std::io::Result<Vec<String>> {
        RealDisk.list(path)
    }
    fn exists(&self, path: &Path) -> std::io::Result<bool> {
        RealDisk.exists(path)
    }
    fn open(&self, path: &Path, mode: OpenMode) -> std::io::Result<Box<dyn File>> {
        let open = || RealDisk.open(path, mode);
        let file = if mode == OpenMode::CreateNew { self.0.call(open) } else { open() }?;
        Ok(Box::new(FailingFile { file, power: self.0.clone() }))
    }
    fn rename(&self, from: &Path, to: &Path) -> std::io::Result<()> {
        self.0.unsynced.lock().unwrap().insert(to.parent().unwrap().to_owned());
        self.0.call(|| RealDisk.rename(from, to))
    }
    fn link(&self, from: &Path, to: &Path) -> std::io::Result<()> {
        self.0.call(|| RealDisk.link(from, to))
    }
    fn remove_file(&self, path: &Path) -> std::io::Result<()> {
        self.0.call(|| RealDisk.remove_file(path))
    }
    fn sync_dir(&self, path: &Path) -> std::io::Result<()> {
        self.0.unsynced.lock().unwrap().remove(path);
        self.0.call(|| RealDisk.sync_dir(path))
    }
    fn lock_dir(&self, path: &Path) -> std::io::Result<DirLock> {
        RealDisk.lock_dir(path)
    }
    fn free_bytes(&self, path: &Path) -> std::io::Result<u64> {
        RealDisk.free_bytes(path)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    Memory,
    Sled,
}

pub(crate) const KINDS: [Kind; 2] = [Kind::Memory, Kind::Sled];

/// Limits low enough for tests to reach them.
pub(crate) const LIMITS: SessionLimits =
    SessionLimits { sessions_max: 3, responses_max: 4, response_bytes_max: 300 };

/// One state machine, with the log that it has applied.
pub(crate) struct TestNode {
    pub(crate) dir: tempfile::TempDir,
    pub(crate) store: StoreKind,
    power: Power,
    limits: SessionLimits,
    machine: Option<KvStateMachine>,
    pub(crate) reader: KvReader,
    pub(crate) log: Vec<Entry>,
    pub(crate) responses: Vec<Response>,
    pub(crate) now_ms: u64,
}

/// So small that jobs take several steps.
const STEP_BYTES: usize = 2_000;
/// Even small stores are copied when half of their content can be removed.
const DEAD_BYTES_MIN: u64 = 50;

/// Creates a temporary directory, in memory if possible. No test here needs a real disk.
fn scratch() -> tempfile::TempDir {
    let shm = Path::new("/dev/shm");
    if shm.is_dir() { tempfile::tempdir_in(shm).unwrap() } else { tempfile::tempdir().unwrap() }
}

fn open(
    dir: &Path,
    power: &Power,
    sessions: SessionLimits,
) -> Result<(KvStateMachine, KvReader), StateMachineError> {
    let disk: SharedDisk = Arc::new(FailingDisk(power.clone()));
    let options = KvOptions::new(dir.join("node/store"), power.store.clone());
    let options = KvOptions { sessions, step_bytes: STEP_BYTES, dead_bytes_min: DEAD_BYTES_MIN, ..options };
    KvStateMachine::open(disk, options)
}

impl TestNode {
    pub(crate) fn new(kind: Kind) -> Self {
        Self::with_limits(kind, LIMITS)
    }

    pub(crate) fn with_limits(kind: Kind, limits: SessionLimits) -> Self {
        let dir = scratch();
        let store = match kind {
            Kind::Memory => StoreKind::Memory(MemoryDisk::default()),
            Kind::Sled => {
                let mut options = SledOptions::new(dir.path().join("node/store"));
                options.cache_bytes = 1 << 20;
                StoreKind::Sled(options)
            }
        };
        let power = Power::on(store.clone());
        let (machine, reader) = open(dir.path(), &power, limits).unwrap();
        assert_eq!(machine.lost(), None);
        assert_eq!(machine.applied().last, LogId::ZERO);
        let (log, responses) = (Vec::new(), Vec::new());
        Self { dir, store, power, limits, machine: Some(machine), reader, log, responses, now_ms: 0 }
    }

    pub(crate) fn machine(&mut self) -> &mut KvStateMachine {
        self.machine.as_mut().unwrap()
    }

    pub(crate) fn applied(&mut self) -> LogId {
        self.machine().applied().last
    }

    /// Applies one group of entries.
    pub(crate) fn apply(&mut self, payloads: Vec<Payload>) -> Vec<Response> {
        let first = self.log.len();
        for payload in payloads {
            let index = Index(self.log.len() as u64 + 1);
            self.log.push(Entry { term: Term(1), index, payload });
        }
        let entries = self.log[first..].to_vec();
        let responses = self.machine().apply(&entries).unwrap();
        assert_eq!(responses.len(), entries.len());
        self.responses.extend(responses.clone());
        responses
    }

    pub(crate) fn command(&mut self, body: CommandBody) -> Response {
        let command = Command { cluster_time_ms: self.now_ms, body };
        self.apply(vec![Payload::Command(command.encode())]).remove(0)
    }

    pub(crate) fn operate(&mut self, operation: Operation) -> Response {
        self.command(CommandBody::of(operation))
    }

    pub(crate) fn stamped(
        &mut self,
        session: SessionId,
        request: u64,
        acked_below: u64,
        operation: Operation,
    ) -> Response {
        let stamp = Some(SessionStamp { session, request, acked_below });
        self.command(CommandBody::Operate { stamp, caller: Caller::Anonymous, operation })
    }

    pub(crate) fn open_session(&mut self, ttl_ms: u64) -> SessionId {
        match self.command(CommandBody::OpenSession { ttl_ms }) {
            Response::SessionOpened { session } => session,
            other => panic!("{other:?}"),
        }
    }

    pub(crate) fn put(&mut self, key: &str, value: &str) -> Revision {
        revision(&self.operate(put(key, value)))
    }

    pub(crate) fn delete(&mut self, key: &str) {
        let range = KeyRange::Key(key.to_owned().into());
        self.operate(Operation::DeleteRange(DeleteRange { range, prev_kv: false }));
    }

    pub(crate) fn get(&self, key: &str) -> Option<String> {
        let found = self.range(&range(KeyRange::Key(key.to_owned().into()))).unwrap();
        found.kvs.first().map(|kv| String::from_utf8(kv.value.to_vec()).unwrap())
    }

    pub(crate) fn range(&self, range: &Range) -> Result<RangeResult, ReadError> {
        self.reader.range(range)
    }

    /// Makes the state durable.
    pub(crate) fn save(&mut self) {
        let durable = self.machine().begin_checkpoint().run().unwrap();
        assert_eq!(durable, self.applied());
        assert_eq!(*self.power.unsynced.lock().unwrap(), BTreeSet::new());
    }

    /// Runs up to this many steps of the cleanup. Returns whether there are more.
    pub(crate) fn clean_up(&mut self, steps_max: usize) -> Result<bool, StateMachineError> {
        let cleanup = self.machine().cleanup().unwrap();
        for _ in 0..steps_max {
            if cleanup.step(u64::MAX)?.is_none() {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Makes the state durable, and removes everything that is not needed any more.
    pub(crate) fn checkpoint(&mut self) {
        self.save();
        assert!(!self.clean_up(usize::MAX).unwrap());
    }

    /// Crashes and restarts the node. Everything that was not durable is lost, so the state is that of the last
    /// checkpoint or install. The disk works again.
    pub(crate) fn crash(&mut self) {
        self.try_crash().unwrap();
    }

    /// Like [`crash`](Self::crash), but returns an error if the node cannot restart.
    pub(crate) fn try_crash(&mut self) -> Result<(), StateMachineError> {
        self.close();
        let (machine, reader) = open(self.dir.path(), &self.power, self.limits)?;
        self.machine = Some(machine);
        self.reader = reader;
        Ok(())
    }

    /// Makes the next start build the index from all rows.
    pub(crate) fn lose_saved_index(&self) {
        let _ = std::fs::remove_file(self.dir.path().join("node/store/INDEX"));
    }

    /// Closes everything without making anything durable.
    pub(crate) fn close(&mut self) {
        self.machine = None;
        self.reader = Self::detached_reader();
        self.power.cut();
        self.power = Power::on(self.store.clone());
    }

    /// A reader of an unrelated, empty store. It replaces the node's reader, which would keep the old store open.
    fn detached_reader() -> KvReader {
        let dir = scratch();
        let store = StoreKind::Memory(MemoryDisk::default());
        open(dir.path(), &Power::on(store), LIMITS).unwrap().1
    }

    /// Applies the rest of the log again, and checks that the responses are the same as the first time, where they are read.
    pub(crate) fn replay(&mut self) {
        let from = self.applied().index.0 as usize;
        let entries = self.log[from..].to_vec();
        for (number, group) in entries.chunks(7).enumerate() {
            if number % 2 == 1 {
                self.machine().apply_unread(group).unwrap();
                continue;
            }
            let responses = self.machine().apply(group).unwrap();
            let first = group[0].index.0 as usize - 1;
            assert_eq!(responses, self.responses[first..first + group.len()]);
        }
    }

    fn snapshot_meta(&mut self) -> SnapshotMeta {
        let applied = self.machine().applied();
        SnapshotMeta {
            last: applied.last,
            configuration: applied.configuration.unwrap_or_else(configuration),
        }
    }

    pub(crate) fn snapshot(&mut self) -> (SnapshotMeta, Vec<u8>) {
        let mut bytes = Vec::new();
        self.machine().begin_snapshot().run(&mut bytes).unwrap();
        (self.snapshot_meta(), bytes)
    }

    pub(crate) fn begin_snapshot_file(&mut self) -> (SnapshotDir, SnapshotWriter, SnapshotMeta) {
        let snapshots = SnapshotDir::open(Arc::new(RealDisk), &self.dir.path().join("snapshots"), 1).unwrap();
        let meta = self.snapshot_meta();
        let writer = snapshots.create(&meta).unwrap();
        (snapshots, writer, meta)
    }

    /// The state in a snapshot that links the value files, as a node writes it.
    pub(crate) fn linked_snapshot(&mut self) -> (SnapshotMeta, Vec<u8>) {
        let ((snapshots, mut writer, meta), mut bytes) = (self.begin_snapshot_file(), Vec::new());
        let mut job = self.machine().begin_snapshot();
        while job.step_linking(&mut writer).unwrap().is_continue() {}
        snapshots.reader(&writer.commit().unwrap()).unwrap().read_to_end(&mut bytes).unwrap();
        (meta, bytes)
    }

    pub(crate) fn install(&mut self, meta: &SnapshotMeta, mut bytes: &[u8]) -> Result<(), StateMachineError> {
        let from: &mut dyn Read = &mut bytes;
        self.machine().install(meta, from)
    }

    /// Makes the power fail after `calls` more disk calls that change something.
    pub(crate) fn cut_power_after(&mut self, calls: i64) {
        self.power.cut_after(calls);
    }

    /// Everything that must be equal on nodes that have applied the same entries.
    pub(crate) fn fingerprint(&mut self) -> Fingerprint {
        let applied = self.applied();
        let (meta, snapshot) = self.snapshot();
        assert_eq!(meta.last, applied);
        assert_eq!(self.reader.applied(), applied);
        Fingerprint {
            hash: self.reader.state_hash(),
            audit: self.reader.audit().unwrap(),
            // Without the checksum at its end, because the checksum of data plus its own checksum is a constant.
            snapshot: (snapshot.len(), crc32c::crc32c(&snapshot[..snapshot.len() - 4])),
            revisions: (self.reader.compacted(), self.reader.revision()),
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Fingerprint {
    hash: (Index, u64),
    audit: (Index, u64),
    snapshot: (usize, u32),
    revisions: (Revision, Revision),
}

pub(crate) fn configuration() -> Configuration {
    Configuration::of_voters([NodeId(1), NodeId(2), NodeId(3)])
}

pub(crate) fn put(key: &str, value: &str) -> Operation {
    Operation::Put(put_of(key, value, false))
}

pub(crate) fn put_of(key: &str, value: &str, prev_kv: bool) -> Put {
    Put { key: Bytes::from(key.to_owned()), value: Bytes::from(value.to_owned()), prev_kv, lease: None }
}

pub(crate) fn range(range: KeyRange) -> Range {
    Range::of(range)
}

pub(crate) fn revision(response: &Response) -> Revision {
    match response {
        Response::Done { revision, .. } => *revision,
        other => panic!("not done: {other:?}"),
    }
}

pub(crate) fn result(response: Response) -> OperationResult {
    match response {
        Response::Done { result, .. } => result,
        other => panic!("not done: {other:?}"),
    }
}
