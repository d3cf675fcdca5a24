//! The hard links through which snapshots share files with the state machine's store.
//!
//! They are numbered, in the folder `links`. Consecutive snapshots use the same link for the same file, so a snapshot costs
//! only as many links as there are new files. A link is removed when no snapshot holds it any more.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use super::SnapshotError;
use super::error::Context;
use crate::disk::SharedDisk;

/// The number of a link. The link stays as long as there is a clone.
pub(super) type Link = Arc<u64>;

/// The folder with the links of the snapshots in `dir`.
#[must_use]
pub fn links_dir(dir: &Path) -> PathBuf {
    dir.join("links")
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

    /// Links a file, unless that was done before. Not durable until [`sync`](Self::sync).
    pub(super) fn add(&self, source: &Path) -> Result<Link, SnapshotError> {
        let link = {
            let mut known = self.lock();
            if let Some(link) = known.sources.get(source).and_then(|number| known.links.get(number)) {
                return Ok(Arc::clone(link));
            }
            known.last += 1;
            let link = Arc::new(known.last);
            known.links.insert(*link, Arc::clone(&link));
            link
        };
        self.disk.create_dir_all(&self.dir).during("create directory", &self.dir)?;
        match self.disk.link(source, &self.dir.join(link.to_string())) {
            Ok(()) => _ = self.lock().sources.insert(source.to_owned(), *link),
            // The store has lost the file. The snapshot is then damaged like the store, which its readers find.
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            failed => failed.during("link", source)?,
        }
        Ok(link)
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
            let path = self.dir.join(number.to_string());
            // Needs no sync: if the name reappears after a crash, the next start removes it.
            match self.disk.remove_large_file(&path) {
                Err(error) if error.kind() == ErrorKind::NotFound => {}
                removed => removed.during("remove", &path)?,
            }
        }
        Ok(())
    }
}
