//! Reads the log while it is written: compared with the model, and with changes to the files at every point of a read.

use std::io;
use std::path::Path;
use std::sync::{Arc, Mutex};

use proptest::prelude::*;
use raft::core::{Entry, Index, LogId, Payload, Term};
use raft::disk::{DirLock, Disk, File, OpenMode, RealDisk, SharedDisk};
use raft::wal::{LogReader, WalError, WalOptions, inspect};
use raftkv_sim::disk::SimDisk;

use crate::storage::model::{Model, Op, TINY, any_op, append, create, cut, dir, new_disk, open, shared};

/// A read for a follower. It continues where the last one ended, or starts anywhere.
#[derive(Clone, Debug)]
struct Ask {
    follower: usize,
    /// Starts this many entries after the start of the log, or before it.
    from: Option<u64>,
    count: u64,
    bytes_max: u64,
}

#[derive(Clone, Debug)]
enum Step {
    Do(Op),
    Read(Ask),
    Reopen,
}

fn step() -> impl Strategy<Value = Step> {
    let bytes_max = prop_oneof![Just(0u64), 1..3000u64, Just(u64::MAX)];
    let ask = (0..3usize, prop::option::weighted(0.3, 0..30u64), 0..20u64, bytes_max);
    prop_oneof![
        10 => any_op().prop_map(Step::Do),
        12 => ask.prop_map(|(follower, from, count, bytes_max)| Step::Read(Ask { follower, from, count, bytes_max })),
        1 => Just(Step::Reopen),
    ]
}

/// The entries that fit into a message, as the core selects them.
fn pack(entries: &[Entry], after: Index, through: Index, bytes_max: u64) -> Vec<Entry> {
    let mut bytes = 0;
    let wanted = entries.iter().filter(|entry| entry.index > after && entry.index <= through);
    let fits = |entry: &&Entry| {
        let is_first = bytes == 0;
        bytes += entry.size_bytes();
        is_first || bytes <= bytes_max
    };
    wanted.take_while(fits).cloned().collect()
}

/// Checks that a read returns all durable entries in its range, and no others.
fn check(reader: &mut LogReader, model: &Model, prev: LogId, (after, ask): (Index, &Ask)) -> Index {
    // Every possible state after a crash begins with the first one in the list.
    let durable = &model.states[0];
    let through = Index(after.0 + ask.count);
    let found = reader.read(after, through, ask.bytes_max).unwrap();
    if through <= durable.last().index {
        let expected = (after >= prev.index || ask.count == 0)
            .then(|| pack(&durable.entries, after, through, ask.bytes_max));
        assert_eq!(found, expected, "{after} to {through}, {} bytes", ask.bytes_max);
    } else if let Some(found) = &found {
        let known = model.now().entries.iter().filter(|entry| entry.index > after);
        assert!(known.take(found.len()).eq(found), "{after} to {through}: {found:?}");
    }
    found.unwrap_or_default().last().map_or(after, |entry| entry.index)
}

proptest! {
    #![proptest_config(ProptestConfig { cases: testkit::cases(32, 256, 1_024), ..ProptestConfig::default() })]

    #[test]
    fn reads_what_the_model_holds(
        steps in prop::collection::vec(step(), 1..80),
        segment_bytes in prop_oneof![Just(700u64), Just(1024), Just(8192)],
        recycled_max in 0..3usize,
    ) {
        let options = WalOptions { segment_bytes, recycled_max };
        let disk = new_disk(1);
        let mut wal = create(shared(&disk), &dir(), options).unwrap();
        let (mut reader, mut model, mut after) = (wal.reader(), Model::new(), [Index::ZERO; 3]);
        for step in steps {
            match step {
                Step::Do(op) => model.apply(&mut wal, &op).unwrap(),
                Step::Read(ask) => {
                    let prev = wal.stats().prev;
                    let from = ask.from.map(|from| Index((prev.index.0 + from).saturating_sub(5)));
                    let from = from.unwrap_or(after[ask.follower]);
                    after[ask.follower] = check(&mut reader, &model, prev, (from, &ask));
                }
                Step::Reopen => {
                    drop(wal);
                    let (reopened, recovered) = open(shared(&disk), &dir(), options).unwrap();
                    model.states = Model::of(&recovered).states;
                    (reader, wal) = (reopened.reader(), reopened);
                }
            }
        }
    }
}

type Hook = Box<dyn FnMut() + Send>;

/// A disk that runs a hook before each call, and counts the bytes that are read.
#[derive(Clone)]
struct HookedDisk {
    disk: SharedDisk,
    before: Arc<Mutex<Option<Hook>>>,
    bytes: Arc<Mutex<u64>>,
}

struct HookedFile {
    disk: HookedDisk,
    file: Box<dyn File>,
}

impl HookedDisk {
    fn new(disk: SharedDisk) -> Self {
        Self { disk, before: Arc::default(), bytes: Arc::default() }
    }

    fn run_hook(&self) {
        // Remove the hook while it runs, because it may read too.
        let hook = self.before.lock().unwrap().take();
        if let Some(mut hook) = hook {
            hook();
            self.before.lock().unwrap().get_or_insert(hook);
        }
    }

    /// Runs `work` once, before the call with this number.
    fn at(&self, mut call: u64, work: impl FnOnce() + Send + 'static) {
        let mut work = Some(work);
        *self.before.lock().unwrap() = Some(Box::new(move || {
            if let Some(work) = work.take_if(|_| call == 0) {
                work();
            }
            call = call.wrapping_sub(1);
        }));
    }
}

impl File for HookedFile {
    fn read_at(&self, buf: &mut [u8], offset: u64) -> io::Result<usize> {
        self.disk.run_hook();
        let read = self.file.read_at(buf, offset)?;
        *self.disk.bytes.lock().unwrap() += read as u64;
        Ok(read)
    }

    fn write_at(&self, data: &[u8], offset: u64) -> io::Result<()> {
        self.disk.run_hook();
        self.file.write_at(data, offset)
    }

    fn sync_data(&self) -> io::Result<()> {
        self.disk.run_hook();
        self.file.sync_data()
    }

    fn len(&self) -> io::Result<u64> {
        self.file.len()
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.file.set_len(len)
    }

    fn preallocate(&self, len: u64) -> io::Result<()> {
        self.file.preallocate(len)
    }
}

impl Disk for HookedDisk {
    fn create_dir_all(&self, path: &Path) -> io::Result<()> {
        self.disk.create_dir_all(path)
    }

    fn list(&self, path: &Path) -> io::Result<Vec<String>> {
        self.run_hook();
        self.disk.list(path)
    }

    fn exists(&self, path: &Path) -> io::Result<bool> {
        self.disk.exists(path)
    }

    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Box<dyn File>> {
        self.run_hook();
        Ok(Box::new(HookedFile { disk: self.clone(), file: self.disk.open(path, mode)? }))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.run_hook();
        self.disk.rename(from, to)
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        self.run_hook();
        self.disk.remove_file(path)
    }

    fn sync_dir(&self, path: &Path) -> io::Result<()> {
        self.run_hook();
        self.disk.sync_dir(path)
    }

    fn lock_dir(&self, path: &Path) -> io::Result<DirLock> {
        self.disk.lock_dir(path)
    }

    fn free_bytes(&self, path: &Path) -> io::Result<u64> {
        self.disk.free_bytes(path)
    }
}

/// Runs `script` on the log before each disk call of a read, as the writing thread could.
fn while_read(script: &[Op], options: WalOptions) {
    let (mut gone, mut whole) = (0, 0);
    for call in 0.. {
        let disk = HookedDisk::new(shared(&new_disk(1)));
        let mut wal = create(Arc::new(disk.clone()), &dir(), options).unwrap();
        let mut model = Model::new();
        for op in [append(30, 100), Op::Sync] {
            model.apply(&mut wal, &op).unwrap();
        }
        let before = model.now().entries.clone();
        let mut reader = wal.reader();
        // The reader has read this part before and remembers positions.
        assert_eq!(reader.read(Index(2), Index(28), 3000).unwrap().unwrap().len(), 22);
        let script = script.to_vec();
        let after = Arc::new(Mutex::new(None));
        let done = Arc::clone(&after);
        disk.at(call, move || {
            script.iter().try_for_each(|op| model.apply(&mut wal, op)).unwrap();
            *done.lock().unwrap() = Some(model.now().entries.clone());
        });
        // A change during the read is not an error. The result is what the log contained before or contains now.
        let found = reader.read(Index(5), Index(30), u64::MAX).unwrap();
        let after = after.lock().unwrap().take();
        match found {
            Some(found) => {
                let now = after.iter().flatten().filter(|entry| entry.index > Index(5));
                let is_now = now.take(found.len()).eq(&found);
                assert!(before[5..].starts_with(&found) || is_now, "call {call}: {found:?}");
                assert!(!found.is_empty(), "call {call}");
                whole += usize::from(found.len() == 25);
            }
            None => gone += 1,
        }
        if after.is_none() {
            assert!(call > 6 && whole > 0, "{call} calls, {whole} whole, {gone} gone");
            return;
        }
    }
}

#[test]
fn reads_continue_while_segments_are_compacted_and_recycled() {
    let script = [Op::Compact { keep: 0 }, append(60, 100), Op::Sync];
    for recycled_max in [0, 1, 9] {
        while_read(&script, WalOptions { recycled_max, ..TINY });
    }
}

#[test]
fn reads_continue_while_the_log_is_truncated_or_reset() {
    let options = WalOptions { recycled_max: 9, ..TINY };
    while_read(&[cut(20, 60, 90), Op::Sync], options);
    while_read(&[Op::Reset { vote: true, ahead: 9 }, append(60, 100), Op::Sync], options);
}

/// Runs `script` on the log before each disk call of an inspection, which sees the log before it or after it.
fn while_inspected(script: &[Op]) {
    for call in 0.. {
        let disk = HookedDisk::new(shared(&new_disk(1)));
        let options = WalOptions { recycled_max: 9, ..TINY };
        let mut wal = create(Arc::new(disk.clone()), &dir(), options).unwrap();
        let mut model = Model::new();
        for op in [append(30, 100), Op::Sync] {
            model.apply(&mut wal, &op).unwrap();
        }
        let before = model.now().entries.clone();
        let after = Arc::new(Mutex::new(None));
        let (script, done) = (script.to_vec(), Arc::clone(&after));
        disk.at(call, move || {
            script.iter().try_for_each(|op| model.apply(&mut wal, op)).unwrap();
            *done.lock().unwrap() = Some(model.now().entries.clone());
        });
        let disk: SharedDisk = Arc::new(disk);
        let seen = inspect(&disk, &dir()).unwrap_or_else(|error| panic!("call {call}: {error}"));
        assert!(seen.is_clean(), "call {call}: {:?}", seen.fault);
        let after = after.lock().unwrap().take();
        assert!(seen.entries == before || Some(&seen.entries) == after.as_ref(), "call {call}");
        if after.is_none() {
            assert!(call > 30, "{call} calls");
            return;
        }
    }
}

#[test]
#[ignore = "ci tier"]
fn the_log_can_be_inspected_while_it_changes() {
    while_inspected(&[Op::Compact { keep: 0 }, append(60, 100), Op::Sync]);
    while_inspected(&[cut(20, 60, 90), Op::Sync]);
    while_inspected(&[Op::Reset { vote: true, ahead: 9 }, append(60, 100), Op::Sync]);
}

/// Reads before each disk call of the writer. An unfinished change must not look like damage.
#[test]
fn a_read_works_between_any_two_disk_calls_of_the_writer() {
    for recycled_max in [0, 1, 9] {
        let options = WalOptions { recycled_max, ..TINY };
        let disk = HookedDisk::new(shared(&new_disk(1)));
        let mut wal = create(Arc::new(disk.clone()), &dir(), options).unwrap();
        let mut model = Model::new();
        let (mut reader, reads) = (wal.reader(), Arc::new(Mutex::new(0)));
        let count = Arc::clone(&reads);
        *disk.before.lock().unwrap() = Some(Box::new(move || {
            for (after, through) in [(0, 4), (5, 30), (40, 90)] {
                reader.read(Index(after), Index(through), 700).unwrap();
            }
            *count.lock().unwrap() += 1;
        }));
        let reset = Op::Reset { vote: true, ahead: 9 };
        let compact = |keep| Op::Compact { keep };
        let script =
            [append(30, 100), Op::Sync, cut(10, 9, 90), Op::Sync, compact(8), append(40, 100), Op::Sync];
        for op in
            script.iter().chain([&compact(2), &append(20, 100), &reset, &append(9, 100), &Op::MarkSynced])
        {
            model.apply(&mut wal, op).unwrap();
        }
        assert!(*reads.lock().unwrap() > 100, "{reads:?}");
    }
}

fn flip(disk: &SimDisk, path: &Path, at: u64) {
    let byte = disk.content(path).unwrap()[at as usize];
    disk.damage(path, at, &[byte ^ 4]).unwrap();
}

/// Damage is reported in sealed segments and in the current one. Entries before it can still be read.
#[test]
fn damage_is_reported_to_the_reader() {
    let disk = new_disk(1);
    let mut wal = create(shared(&disk), &dir(), TINY).unwrap();
    let mut model = Model::new();
    for op in [append(10, 100), Op::Sync] {
        model.apply(&mut wal, &op).unwrap();
    }
    let files = disk.files().into_iter().map(|(path, _)| path);
    let paths: Vec<_> = files.filter(|path| path.extension().is_some_and(|e| e == "wal")).collect();
    // Each segment contains two entries.
    for (segment, first) in [(1, 3), (4, 9)] {
        let (path, second_record) = (&paths[segment], 512 + 125);
        flip(&disk, path, second_record + 60);
        let mut reader = wal.reader();
        let good = reader.read(Index(first - 1), Index(first), u64::MAX).unwrap().unwrap();
        assert_eq!(good, model.now().entries[first as usize - 1..][..1]);
        let error = reader.read(Index(first - 1), Index(10), u64::MAX).unwrap_err();
        let WalError::Decayed(fault) = &error else { panic!("{error}") };
        assert_eq!((&fault.path, fault.offset), (path, second_record), "{error}");
        flip(&disk, path, second_record + 60);
    }
    assert_eq!(wal.reader().read(Index(0), Index(10), u64::MAX).unwrap().unwrap(), model.now().entries);
}

/// Followers that continue where they stopped read little more than they return, no matter how many there are, how far
/// apart they are, and how small their reads are.
#[test]
fn sequential_reads_are_cheap() {
    let disk = HookedDisk::new(shared(&new_disk(1)));
    let options = WalOptions { segment_bytes: 1 << 20, recycled_max: 0 };
    let mut wal = create(Arc::new(disk.clone()), &dir(), options).unwrap();
    let entry =
        |index| Entry { term: Term(1), index: Index(index), payload: Payload::Command(vec![7; 500].into()) };
    let entries: Vec<_> = (1..=16_000).map(entry).collect();
    wal.append(None, &entries).unwrap();
    wal.sync().unwrap();
    let mut reader = wal.reader();
    for portion in [20_000, 300_000] {
        let mut after = [0, 0, 4000, 9000].map(Index);
        reader.read(after[2], Index(4001), 1).unwrap();
        *disk.bytes.lock().unwrap() = 0;
        let mut got = 0;
        while after.iter().any(|after| after.0 < 16_000) {
            for after in after.iter_mut().filter(|after| after.0 < 16_000) {
                let found = reader.read(*after, Index(16_000), portion).unwrap().unwrap();
                assert_eq!(found[0].index, after.next());
                *after = found.last().unwrap().index;
                got += found.len() as u64 * 525;
            }
        }
        let read = *disk.bytes.lock().unwrap();
        assert!(read < got * 3 / 2, "{read} bytes were read for {got}");
    }
}

/// With real threads: one writes, syncs, compacts and recycles files, and two others read durable entries.
#[test]
fn threads_read_while_one_writes() {
    const ENTRIES: u64 = 20_000;
    let entry = |index: u64| Entry {
        term: Term(1 + index / 1000),
        index: Index(index),
        payload: Payload::Command(index.to_le_bytes().repeat(1 + index as usize % 40).into()),
    };
    let root = tempfile::tempdir().unwrap();
    let disk: SharedDisk = Arc::new(RealDisk);
    let options = WalOptions { segment_bytes: 32 << 10, recycled_max: 3 };
    let mut wal = create(disk, &root.path().join("logs"), options).unwrap();
    let durable = Mutex::new(Index::ZERO);
    let read = |mut reader: LogReader, bytes_max: u64| {
        let (mut after, mut count) = (Index::ZERO, 0);
        while after.0 < ENTRIES {
            let through = *durable.lock().unwrap();
            match reader.read(after, through, bytes_max).unwrap() {
                Some(found) => {
                    assert!(found.iter().zip(after.0 + 1..).all(|(found, index)| *found == entry(index)));
                    after = found.last().map_or(after, |entry| entry.index);
                    count += found.len();
                }
                // These entries were compacted. Continue further ahead, as a follower does after a snapshot.
                None => after = through,
            }
        }
        count
    };
    std::thread::scope(|scope| {
        let readers = [400, 100_000].map(|bytes_max| (wal.reader(), bytes_max));
        let readers = readers.map(|(reader, bytes_max)| scope.spawn(move || read(reader, bytes_max)));
        for index in (1..=ENTRIES).step_by(20) {
            wal.append(None, &(index..index + 20).map(entry).collect::<Vec<_>>()).unwrap();
            wal.sync().unwrap();
            *durable.lock().unwrap() = Index(index + 19);
            wal.compact(Index((index + 19).saturating_sub(300))).unwrap();
        }
        for reader in readers {
            assert!(reader.join().unwrap() > 0);
        }
    });
}
