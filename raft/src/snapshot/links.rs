//! The hard links through which snapshots share files with the state machine's store.
//!
//! They are numbered, in the folder `links`. Consecutive snapshots use the same link for the same file, so a snapshot costs
//! only as many links as there are new files. A link is removed when no snapshot holds it any more.
//!
//! The content of a new link is verified. For one that is used again, a check of its length is enough: the snapshot before has
//! the same file, so replacing that snapshot loses no intact copy.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use super::error::{Context, UNREADABLE};
use super::{SYNC_EVERY, SnapshotError};
use crate::datadir;
use crate::disk::remove::{self, Replacement};
use crate::disk::{self, OpenMode, SharedDisk, read_despite_damage};

/// A linked file is verified in parts of this size.
const READ_BYTES: u64 = 1 << 20;

/// The number of a link. The link stays as long as there is a clone.
pub(super) type Link = Arc<u64>;

/// The folder with the links of the snapshots in `dir`.
#[must_use]
pub fn links_dir(dir: &Path) -> PathBuf {
    dir.join(datadir::LINKS)
}

pub(super) struct Links {
    disk: SharedDisk,
    dir: PathBuf,
    /// Never locked during a disk call.
    known: Mutex<Known>,
}

#[derive(Default)]
struct Known {
    links: BTreeMap<u64, Link>,
    /// The links that this process has made, by the paths of their files.
    sources: BTreeMap<PathBuf, u64>,
    last: u64,
}

impl Links {
    /// Finds the links of the snapshots in `dir`.
    pub(super) fn open(disk: SharedDisk, dir: &Path) -> Result<Self, SnapshotError> {
        let (dir, mut known) = (links_dir(dir), Known::default());
        if disk.exists(&dir).during("access", &dir)? {
            for number in disk.list(&dir).during("list", &dir)?.iter().filter_map(|name| name.parse().ok()) {
                known.links.insert(number, Arc::new(number));
                known.last = known.last.max(number);
            }
        }
        Ok(Self { disk, dir, known: Mutex::new(known) })
    }

    fn lock(&self) -> MutexGuard<'_, Known> {
        self.known.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// A link that exists.
    pub(super) fn get(&self, number: u64) -> Option<Link> {
        self.lock().links.get(&number).cloned()
    }

    /// The link with this number, even if its file is gone. No other file gets the number then.
    pub(super) fn reserve(&self, number: u64) -> Link {
        let mut known = self.lock();
        known.last = known.last.max(number);
        Arc::clone(known.links.entry(number).or_insert_with(|| Arc::new(number)))
    }

    /// The highest number so far.
    pub(super) fn last(&self) -> u64 {
        self.lock().last
    }

    pub(super) fn all(&self) -> Vec<Link> {
        self.lock().links.values().cloned().collect()
    }

    /// The size of all linked files that can be opened.
    pub(super) fn bytes(&self) -> u64 {
        let length = |link: Link| self.disk.open(&self.path_of(*link), OpenMode::Read)?.len();
        self.all().into_iter().filter_map(|link| length(link).ok()).sum()
    }

    /// Links a file with this length and checksum, unless its earlier link is still good. `is_suspected`: the content of that
    /// link is verified too. Not durable until [`sync`](Self::sync).
    pub(super) fn add(
        &self,
        source: &Path,
        bytes: u64,
        crc: u32,
        is_suspected: bool,
    ) -> Result<Link, SnapshotError> {
        let earlier = {
            let known = self.lock();
            known.sources.get(source).and_then(|number| known.links.get(number)).cloned()
        };
        if let Some(link) = earlier
            && self.fault(*link, bytes, is_suspected.then_some(crc))?.is_none()
        {
            return Ok(link);
        }
        let link = self.next()?;
        match self.disk.link(source, &self.path_of(*link)) {
            // The check below finds that.
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            linked => linked.during("link", source)?,
        }
        if let Some(reason) = self.fault(*link, bytes, Some(crc))? {
            return Err(corrupt(source.to_owned(), reason));
        }
        self.lock().sources.insert(source.to_owned(), *link);
        Ok(link)
    }

    /// Whether the store may have removed the file of one of these links. That is unknown for a link from before the start,
    /// and for a file that was [created](Self::create) here.
    pub(super) fn may_have_stale_link(&self, links: &[Link]) -> bool {
        let sources: BTreeMap<u64, PathBuf> =
            self.lock().sources.iter().map(|(path, number)| (*number, path.clone())).collect();
        let is_removed = |path: &PathBuf| matches!(self.disk.exists(path), Ok(false));
        links.iter().any(|link| sources.get(link).is_none_or(is_removed))
    }

    /// Writes a file that has no other name yet. The name is not durable until [`sync`](Self::sync).
    pub(super) fn create(&self, content: &[u8]) -> Result<Link, SnapshotError> {
        let link = self.next()?;
        let path = self.path_of(*link);
        let file = self.disk.open(&path, OpenMode::CreateNew).during("create", &path)?;
        file.will_grow_to(content.len() as u64);
        for (part, offset) in content.chunks(SYNC_EVERY as usize).zip((0..).step_by(SYNC_EVERY as usize)) {
            file.write_at(part, offset).during("write", &path)?;
            if !crate::mutant!("received-file-nosync") {
                file.sync_data().during("sync", &path)?;
            }
        }
        Ok(link)
    }

    /// Takes a number for a new link.
    fn next(&self) -> Result<Link, SnapshotError> {
        self.disk.create_dir_all(&self.dir).during("create directory", &self.dir)?;
        let mut known = self.lock();
        known.last += 1;
        let link = Arc::new(known.last);
        known.links.insert(*link, Arc::clone(&link));
        Ok(link)
    }

    /// Fails unless a link exists and has this many bytes.
    pub(super) fn check(&self, number: u64, bytes: u64) -> Result<(), SnapshotError> {
        self.fault(number, bytes, None)?.map_or(Ok(()), |reason| Err(corrupt(self.path_of(number), reason)))
    }

    /// What is wrong with a link, if anything. Reads its content only if `crc` is given.
    fn fault(
        &self,
        number: u64,
        bytes: u64,
        crc: Option<u32>,
    ) -> Result<Option<&'static str>, SnapshotError> {
        if crate::mutant!("link-unchecked") {
            return Ok(None);
        }
        let path = self.path_of(number);
        let file = match self.disk.open(&path, OpenMode::Read) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Some("it is missing")),
            file => file.during("open", &path)?,
        };
        if file.len().during("get the length of", &path)? < bytes {
            return Ok(Some("it is truncated"));
        }
        let Some(expected) = crc else { return Ok(None) };
        let (mut part, mut found) = (Vec::new(), 0);
        for at in (0..bytes).step_by(crate::drawn!(READ_BYTES, 40) as usize) {
            disk::resize(&mut part, crate::drawn!(READ_BYTES, 40).min(bytes - at) as usize);
            let read = read_despite_damage(&*file, &mut part, at).during("read", &path)?;
            if !read.unreadable.is_empty() {
                return Ok(Some(UNREADABLE));
            }
            found = crc32c::crc32c_append(found, part.get(..read.bytes).unwrap_or_default());
        }
        Ok((found != expected).then_some("its checksum is wrong"))
    }

    fn path_of(&self, number: u64) -> PathBuf {
        self.dir.join(number.to_string())
    }

    /// Makes all links durable.
    pub(super) fn sync(&self) -> Result<(), SnapshotError> {
        let parent = self.dir.parent().unwrap_or(&self.dir);
        self.disk.sync_dir(&self.dir).during("sync directory", &self.dir)?;
        self.disk.sync_dir(parent).during("sync directory", parent)
    }

    /// Removes the links that nobody holds.
    pub(super) fn remove_unused(&self) -> Result<(), SnapshotError> {
        let unused: Vec<(u64, Link)> = {
            let Known { links, sources, .. } = &mut *self.lock();
            let is_unused = |link: &Link| Arc::strong_count(link) == 1 || crate::mutant!("link-freed");
            let unused = links.extract_if(.., |_, link| is_unused(link)).collect();
            sources.retain(|_, number| links.contains_key(number));
            unused
        };
        for (number, _) in unused {
            let path = self.path_of(number);
            // Needs no sync: if the name reappears after a crash, the next start removes it.
            remove::large_file(&*self.disk, &path, Replacement::Snapshot).during("remove", &path)?;
        }
        Ok(())
    }
}

fn corrupt(path: PathBuf, reason: &str) -> SnapshotError {
    SnapshotError::Corrupt { path, offset: 0, reason: reason.to_owned() }
}
