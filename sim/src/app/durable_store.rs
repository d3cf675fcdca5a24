//! The data of a node's store that survives a crash: everything that was flushed.
//!
//! sled writes from its own threads, at times that differ from run to run. So after a crash, the files are restored as
//! they were right after the last flush, which is the same in every run of a seed. The layout of the rows in the files
//! may differ between runs, but their content does not.

use std::any::Any;
use std::collections::BTreeMap;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use kv::store::{MemoryDisk, SledOptions, StoreKind};
use parking_lot::Mutex;

use super::DurableStore;
use crate::env::disk::SimDisk;

/// The stores are small and every node has one, so a small cache is enough.
const CACHE_BYTES: u64 = 4 << 20;
/// The same segment size as in production. With smaller segments, sled would store large leaves as blobs, because they
/// exceed a quarter of a segment. `SledStore` refuses blobs.
const SEGMENT_BYTES: usize = 512 * 1024;

/// The size of the header of a segment.
const SEGMENT_HEADER_BYTES: usize = 20;
/// A segment is read in pieces of this size. Rows are smaller, so a piece of zeros lies after the last one.
const PIECE_BYTES: usize = 32 * 1024;

/// The files of one store, by their path in its directory.
type Files = BTreeMap<PathBuf, Vec<u8>>;

/// A store in memory.
#[derive(Default)]
pub(super) struct MemoryStore(MemoryDisk);

impl DurableStore for MemoryStore {
    fn open(&mut self, _: u32, disk: &SimDisk) -> io::Result<Box<dyn Any + Send>> {
        let metered = disk.clone();
        kv::internal::meter_stores(&self.0, move |bytes| metered.set_store_bytes(bytes));
        let disk = disk.clone();
        self.0.powered_like(move || disk.is_off());
        Ok(Box::new(StoreKind::Memory(self.0.clone())))
    }

    fn cut_power(&self) {
        self.0.cut_power();
    }

    fn copy(&self) -> Option<Box<dyn Any + Send>> {
        Some(Box::new(StoreKind::Memory(self.0.durable_copy())))
    }
}

/// The images of a node's sled stores.
pub(super) struct SledImages {
    /// The parent of the store directories. Each start of the process gets its own.
    root: PathBuf,
    /// The flushed files of each store, by the name of its directory.
    images: Arc<Mutex<BTreeMap<String, Files>>>,
}

impl SledImages {
    pub(super) fn new(root: PathBuf) -> Self {
        Self { root, images: Arc::default() }
    }
}

impl DurableStore for SledImages {
    /// Creates the store for the next start from the flushed data. Flushes after `disk` is switched off are not kept.
    fn open(&mut self, start: u32, disk: &SimDisk) -> io::Result<Box<dyn Any + Send>> {
        // Each start gets a new directory, because threads of the previous process may still use the old files.
        let root = self.root.join(start.to_string());
        for (name, files) in &*self.images.lock() {
            write_files(&root.join(name), files)?;
        }
        let (images, disk) = (Arc::clone(&self.images), disk.clone());
        let mut options = SledOptions::new(root.clone());
        options.cache_bytes = CACHE_BYTES;
        options.segment_bytes = SEGMENT_BYTES;
        options.after_flush = Some(Arc::new(move |dir| {
            if disk.is_off() {
                return;
            }
            let name = dir.file_name().unwrap_or_default().to_string_lossy().into_owned();
            let mut images = images.lock();
            images.retain(|name, _| root.join(name).is_dir());
            let files = images.entry(name).or_default();
            if let Err(error) = read_files(dir, files) {
                panic!("cannot take the image of {}: {error}", dir.display());
            }
        }));
        Ok(Box::new(StoreKind::Sled(options)))
    }

    fn cut_power(&self) {}

    fn copy(&self) -> Option<Box<dyn Any + Send>> {
        let root = self.root.join("copy");
        std::fs::create_dir_all(&root).ok()?;
        self.images.lock().iter().try_for_each(|(name, files)| write_files(&root.join(name), files)).ok()?;
        Some(Box::new(StoreKind::Sled(SledOptions { cache_bytes: CACHE_BYTES, ..SledOptions::new(root) })))
    }
}

/// Updates `files` to the current files below `dir`.
fn read_files(dir: &Path, files: &mut Files) -> io::Result<()> {
    let mut found = Vec::new();
    walk(dir, Path::new(""), &mut found)?;
    files.retain(|path, _| found.contains(path));
    for path in found {
        let content = files.entry(path.clone()).or_default();
        let read = std::fs::File::open(dir.join(&path)).and_then(|file| read_segments(&file, content));
        match read {
            // One of sled's threads has just removed the file.
            Err(error) if error.kind() == io::ErrorKind::NotFound => _ = files.remove(&path),
            read => read?,
        }
    }
    Ok(())
}

/// Updates `content` to the current content of a file.
///
/// The largest file is sled's log. Only its newest segment grows. The others change only when they are used again, and
/// then have another header. So most of the log need not be read, which would take a fifth of a run's time.
fn read_segments(file: &std::fs::File, content: &mut Vec<u8>) -> io::Result<()> {
    let known_bytes = content.len();
    let segments = content.chunks(SEGMENT_BYTES).enumerate();
    let newest = segments.max_by_key(|(_, segment)| position(segment)).map(|(at, _)| at);
    raft::disk::resize(content, usize::try_from(file.metadata()?.len()).unwrap_or(usize::MAX));
    for (at, segment) in content.chunks_mut(SEGMENT_BYTES).enumerate() {
        let start = at * SEGMENT_BYTES;
        let mut header = [0; SEGMENT_HEADER_BYTES];
        let is_known = Some(at) != newest
            && start + SEGMENT_BYTES <= known_bytes
            && segment.len() == SEGMENT_BYTES
            && file.read_exact_at(&mut header, start as u64).is_ok()
            && segment.starts_with(&header);
        if !is_known {
            read_segment(file, segment, start)?;
        }
    }
    Ok(())
}

/// Updates `segment` from the file, up to the first piece that held only zeros and still does.
fn read_segment(file: &std::fs::File, segment: &mut [u8], start: usize) -> io::Result<()> {
    let is_unused = |piece: &[u8]| piece == [0; PIECE_BYTES];
    for (at, piece) in segment.chunks_mut(PIECE_BYTES).enumerate() {
        let was_unused = is_unused(piece);
        file.read_exact_at(piece, (start + at * PIECE_BYTES) as u64)?;
        if was_unused && is_unused(piece) {
            break;
        }
    }
    Ok(())
}

/// Where sled's log continues with this segment; `None` if it is unused.
fn position(segment: &[u8]) -> Option<u64> {
    let written = u64::from_le_bytes(segment.get(4..12)?.try_into().ok()?);
    // sled inverts it, so that an empty header is not valid.
    Some(written ^ i64::MAX as u64).filter(|position| position.is_multiple_of(SEGMENT_BYTES as u64))
}

fn walk(dir: &Path, below: &Path, found: &mut Vec<PathBuf>) -> io::Result<()> {
    for entry in std::fs::read_dir(dir.join(below))? {
        let entry = entry?;
        let path = below.join(entry.file_name());
        if entry.file_type()?.is_dir() {
            walk(dir, &path, found)?;
        } else {
            found.push(path);
        }
    }
    Ok(())
}

fn write_files(dir: &Path, files: &Files) -> io::Result<()> {
    // sled needs this directory even if it is empty.
    std::fs::create_dir_all(dir.join("blobs"))?;
    for (path, content) in files {
        let path = dir.join(path);
        if let Some(parent) = path.parent() {
            std::fs::create_dir_all(parent)?;
        }
        std::fs::write(path, content)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use kv::command::{Caller, Command, CommandBody, Operation, Put};
    use kv::state_machine::{KvOptions, KvStateMachine};
    use raft::core::{Entry, Index, Payload, Term};
    use raft::state_machine::StateMachine;

    use super::*;

    /// Writes until sled has used its segments again.
    #[test]
    fn an_image_is_equal_to_the_files() {
        let scratch = tempfile::tempdir().unwrap();
        let mut options = SledOptions::new(scratch.path().join("stores"));
        let (files, flushes) = (Mutex::new(Files::new()), Arc::new(Mutex::new(0)));
        let counted = Arc::clone(&flushes);
        options.after_flush = Some(Arc::new(move |dir| {
            let mut files = files.lock();
            read_files(dir, &mut files).unwrap();
            for (path, content) in &*files {
                assert!(*content == std::fs::read(dir.join(path)).unwrap(), "the image of {path:?} is wrong");
            }
            *counted.lock() += 1;
        }));
        let options = KvOptions::new("/store", StoreKind::Sled(options));
        let disk = Arc::new(SimDisk::new(1));
        let open = || KvStateMachine::open(disk.clone(), options.clone()).unwrap().0;
        let mut machine = open();
        for index in 1..=600_u64 {
            let key = format!("key{}", index % 7);
            let operation = Operation::Put(Put::new(key, vec![index as u8; 20_000]));
            let body = CommandBody::Operate { stamp: None, caller: Caller::Anonymous, operation };
            let command = Command { cluster_time_ms: 0, body }.encode();
            let entry = Entry { term: Term(1), index: Index(index), payload: Payload::Command(command) };
            machine.apply(&[entry]).unwrap();
            if index % 3 == 0 {
                machine.begin_checkpoint().run().unwrap();
            }
            if index == 3 {
                // sled then fills the rest of its newest segment with zeros.
                drop(machine);
                machine = open();
            }
        }
        assert!(*flushes.lock() >= 200);
    }
}
