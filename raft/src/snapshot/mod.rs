//! Snapshot files: the state up to one entry, verified whenever they are read.
//!
//! # Files
//! A snapshot replaces all entries up to its last one (§5.1 of Ongaro's dissertation). Its file is a sequence of
//! frames: a header, the state in chunks of up to 1 MiB, and a footer. A transfer to a follower (§5.3) consists of the
//! same frames, byte for byte. `format` describes them. A snapshot can also share files with the state machine's store
//! ([`SnapshotWriter::link`]). Readers then get the frames that it would have with copies of them.
//!
//! # Rules
//! - A snapshot exists completely or not at all. It is written under a temporary name, synced and renamed, and the
//!   directory is synced. Only then are older ones removed. Temporary files that remain after a crash are removed at
//!   the next start.
//! - A snapshot is not committed if a file that it links is missing, or was damaged when it was linked.
//! - Committing a snapshot that is not newer than the newest one changes nothing, unless that one is damaged. Only a node
//!   also replaces an unused snapshot by one of the same entry, to free space.
//! - A file in which a reader finds wrong bytes or a bad sector is *damaged*. It no longer counts as the newest, and the next commit replaces
//!   it. Until then it stays on disk with its links, and so does a snapshot of a wrong state.
//! - A file is kept as long as anyone holds its [`SnapshotFile`] or reads it. If it is not the newest any more, the
//!   next commit after that removes it, or the node does so before.
//! - A chunk is used only after its checksum has been verified. A reader reports the end of the state only after the
//!   footer has confirmed the length and checksum of all of it.
//! - Chunks of different snapshots or transfers never mix, because every checksum depends on the header and the chunk's
//!   number (logcabin#174, openraft#1113).
//!
//! # Not supported
//! If the receiver crashes during a transfer, it starts from the beginning. At startup only the header and the footer
//! are verified; the rest is verified when it is read.

#![cfg_attr(not(test), warn(clippy::unwrap_used, clippy::expect_used, clippy::indexing_slicing))]

pub(crate) mod backup;
mod error;
mod folder;
mod format;
mod linked;
mod links;
mod own_part;
mod reader;
mod receiver;
mod stamp;
#[cfg(test)]
mod tests;
mod writer;

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use crate::core::{Index, LogId, SnapshotMeta};
use crate::datadir;
use crate::disk::SharedDisk;
use crate::disk::remove::{self, Replacement};

pub use backup::{
    FrameCheck, NO_CLUSTER, Origin, SnapshotLabel, open_backup, open_despite_damaged_links, restore_dir,
    verify_backup,
};
#[expect(deprecated, reason = "their old paths")]
pub use backup::{open_loose, verify_loose};
pub use error::SnapshotError;
pub use links::links_dir;
pub use own_part::OwnPart;
pub use reader::{ChunkReader, SnapshotReader};
pub use receiver::{Import, Importer, SnapshotReceiver};
pub use stamp::TimeStamper;
pub use writer::SnapshotWriter;

pub(crate) use receiver::Reception;

use error::Context;
use format::{CHUNK_BYTES_MAX, FRAME_HEAD_BYTES};
use linked::{DamagedLinks, LinkedPart};
use links::{Link, Links};

/// The maximum length of a frame.
pub const FRAME_BYTES_MAX: usize = FRAME_HEAD_BYTES + CHUNK_BYTES_MAX;

const SUFFIX: &str = datadir::SNAPSHOT_SUFFIX;
/// The name before it is a number, `-`, and the number of the last link that existed before the file.
const STAGED_SUFFIX: &str = datadir::SNAPSHOT_STAGED_SUFFIX;
/// A snapshot of a wrong state. It is never read.
const WRONG_SUFFIX: &str = datadir::SNAPSHOT_WRONG_SUFFIX;

/// A file is synced as it grows. A single large sync at the end would delay all other writes to the disk.
const SYNC_EVERY: u64 = 2 << 20;

/// A store can take more space than the part of a snapshot that it is filled from.
pub(crate) const fn store_bytes(snapshot_bytes: u64) -> u64 {
    snapshot_bytes + snapshot_bytes / 4
}

/// A complete and durable snapshot.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SnapshotFile {
    /// Its last entry, and the configuration there.
    pub meta: SnapshotMeta,
    /// The length of the file, in bytes. Linked files count.
    pub bytes: u64,
    /// The checksum of the state. Together with `meta` and `bytes` it distinguishes the file from others that contain
    /// the same entries.
    pub checksum: u32,
    /// Shared by all clones. The file is not removed as long as there is one.
    path: Arc<Path>,
    links: Arc<[Link]>,
    /// The part of `bytes` that is in no linked file.
    own_bytes: u64,
    /// See [`SnapshotWriter::set_estimate`]. Not stored.
    estimate: Option<u64>,
    damage: DamageFlag,
}

/// Set when a file cannot be read. Shared by its readers and by all clones of its [`SnapshotFile`].
#[derive(Clone, Debug, Default)]
struct DamageFlag(Arc<AtomicBool>);

/// Files are equal whether or not damage was found.
impl PartialEq for DamageFlag {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Eq for DamageFlag {}

impl DamageFlag {
    fn note(&self, error: &SnapshotError) {
        // Such errors as too many open files say nothing about this file.
        if !matches!(error, SnapshotError::Io { source, .. } if source.kind() != std::io::ErrorKind::NotFound)
        {
            self.0.store(!crate::mutant!("snap-damaged"), Ordering::Relaxed);
        }
    }
}

impl SnapshotFile {
    /// Whether a reader has failed to read the file.
    pub(crate) fn is_damaged(&self) -> bool {
        self.damage.0.load(Ordering::Relaxed)
    }

    /// The disk space that a store needs to load this snapshot. It shares the linked files.
    pub(crate) const fn load_bytes(&self) -> u64 {
        store_bytes(self.own_bytes)
    }

    /// The file's path, for messages.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Identifies this file as the origin of a restored cluster.
    #[must_use]
    pub fn origin(&self) -> Origin {
        Origin { last: self.meta.last, bytes: self.bytes, checksum: self.checksum }
    }
}

/// The sizes of the newest snapshot, or zeros if there is none.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct NewestSizes {
    /// The length without linked files.
    pub(crate) own_bytes: u64,
    /// The size of its state, to compare with the state machine's estimates. These leave out some parts of a file, so it is at
    /// most the estimate from when the snapshot began.
    pub(crate) state_bytes: u64,
}

/// The directory with a node's snapshots.
#[derive(Debug)]
pub struct SnapshotDir {
    folder: Arc<Folder>,
}

struct Folder {
    disk: SharedDisk,
    dir: PathBuf,
    cluster: u128,
    /// The size of the chunks of new snapshots.
    chunk_bytes: usize,
    links: Links,
    importer: Option<Importer>,
    /// Never locked during a disk call.
    state: Mutex<State>,
    /// Locked during a commit, so that the newer of two concurrent ones wins.
    committing: Mutex<()>,
}

#[derive(Debug, Default)]
struct State {
    newest: Option<SnapshotFile>,
    /// Whether another file is taking the name of the newest one. Nobody gets that one meanwhile.
    is_renaming: bool,
    /// Damaged or wrong files. They stay until the next commit.
    unusable: Vec<Arc<Path>>,
    /// The last entry of the newest file that was damaged at the start, and the size of all links then.
    damaged_at_start: Option<(Index, u64)>,
    /// Older files that may still be in use.
    replaced: Vec<Arc<Path>>,
    /// The links that damaged or wrong files may have. They stay until the next commit.
    kept_links: Vec<Link>,
    /// The number of the last temporary file.
    staged: u64,
    /// The first entry with which the state is wrong.
    wrong_from: Option<Index>,
}

impl std::fmt::Debug for Folder {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Folder").field("dir", &self.dir).field("state", &self.state).finish_non_exhaustive()
    }
}

impl SnapshotDir {
    /// Sets the size of the chunks of new snapshots, up to 1 MiB. Must be called before the directory is used.
    #[must_use]
    pub fn with_chunk_bytes(mut self, bytes: usize) -> Self {
        if let Some(folder) = Arc::get_mut(&mut self.folder) {
            folder.chunk_bytes = bytes.clamp(1, CHUNK_BYTES_MAX);
        }
        self
    }

    /// Has received snapshots [imported](Import). Must be called before the directory is used.
    #[must_use]
    pub fn with_importer(mut self, importer: Option<Importer>) -> Self {
        if let Some(folder) = Arc::get_mut(&mut self.folder) {
            folder.importer = importer;
        }
        self
    }

    /// Opens the directory, and creates it if necessary. Removes temporary files and all snapshots except the newest,
    /// and verifies its header, footer and length.
    ///
    /// # Errors
    /// The newest snapshot is damaged or belongs to another cluster, or the disk failed.
    pub fn open(disk: SharedDisk, dir: &Path, cluster: u128) -> Result<Self, SnapshotError> {
        Self::open_with(disk, dir, cluster, DamagedLinks::Fail, Err)
    }

    /// Does the same, but ignores a damaged snapshot. A node needs its snapshot only if it has lost its store, and then
    /// another member can send one. The file stays until the next snapshot is complete. A linked file that is missing
    /// counts as one with a flipped bit: only readers find that.
    ///
    /// # Errors
    /// The newest snapshot belongs to another cluster, or the disk failed.
    pub fn open_despite_damage(disk: SharedDisk, dir: &Path, cluster: u128) -> Result<Self, SnapshotError> {
        Self::open_with(disk, dir, cluster, DamagedLinks::PassOn, |error| match error {
            SnapshotError::Corrupt { path, offset, reason } => {
                crate::sometimes!("snapshot/damaged-at-start");
                let path = path.display();
                tracing::error!(%path, offset, reason, "ignoring a damaged snapshot; check the disk");
                Ok(())
            }
            error => Err(error),
        })
    }

    fn open_with(
        disk: SharedDisk,
        dir: &Path,
        cluster: u128,
        missing_links: DamagedLinks,
        on_unusable: impl Fn(SnapshotError) -> Result<(), SnapshotError>,
    ) -> Result<Self, SnapshotError> {
        disk.create_dir_all(dir).during("create directory", dir)?;
        let parent = dir.parent().unwrap_or(dir);
        disk.sync_dir(parent).during("sync directory", parent)?;
        // Another process may have renamed a file without syncing the name. It must be durable before older ones are
        // removed.
        disk.sync_dir(dir).during("sync directory", dir)?;
        let folder = Folder {
            links: Links::open(Arc::clone(&disk), dir)?,
            disk,
            dir: dir.to_owned(),
            cluster,
            chunk_bytes: CHUNK_BYTES_MAX,
            importer: None,
            state: Mutex::default(),
            committing: Mutex::default(),
        };
        let (mut found, mut unneeded, mut last_older_link) = (Vec::new(), Vec::new(), u64::MAX);
        for name in folder.disk.list(dir).during("list", dir)? {
            let path = folder.dir.join(&name);
            if let Some(last) = named(&name) {
                found.push((last.index, last, path));
            } else if let Some(stem) = name.strip_suffix(STAGED_SUFFIX) {
                let last_link = stem.split_once('-').and_then(|(_, last)| last.parse().ok());
                last_older_link = last_older_link.min(last_link.unwrap_or(u64::MAX));
                unneeded.push((path, Replacement::Source));
            } else if name.ends_with(WRONG_SUFFIX) {
                folder.lock().unusable.push(path.into());
            }
        }
        found.sort_unstable();
        for (_, last, path) in found.into_iter().rev() {
            let newest = folder.lock().newest.clone();
            if let Some(newest) = newest {
                match folder.has_all_links(&newest)? {
                    true => unneeded.push((path, Replacement::Snapshot)),
                    false => folder.lock().unusable.push(path.into()),
                }
                continue;
            }
            match folder.inspect(path.clone(), last, missing_links) {
                Ok(file) => folder.lock().newest = Some(file),
                Err(error) => {
                    on_unusable(error)?;
                    let linked_bytes = folder.links.bytes();
                    let mut state = folder.lock();
                    state.unusable.push(path.into());
                    state.damaged_at_start.get_or_insert((last.index, linked_bytes));
                }
            }
        }
        // The links of a snapshot whose own file is gone may have last copies. Those of an unfinished one do not.
        if !folder.lock().unusable.is_empty() {
            folder.keep_links();
        } else if folder.lock().newest.is_none() && !crate::mutant!("orphaned-links-removed") {
            let older = folder.links.all().into_iter().filter(|link| **link <= last_older_link).collect();
            folder.lock().kept_links = older;
        } else if missing_links == DamagedLinks::PassOn {
            folder.keep_links_of_later_snapshot(last_older_link);
        }
        folder.links.remove_unused()?;
        for (path, by) in unneeded {
            // Needs no sync: if the name reappears after a crash, it is removed again.
            remove::file(&*folder.disk, &path, by).during("remove", &path)?;
        }
        Ok(Self { folder: Arc::new(folder) })
    }

    /// The newest snapshot, unless a reader has found that it is damaged.
    #[must_use]
    pub fn newest(&self) -> Option<SnapshotFile> {
        let state = self.folder.lock();
        state.newest.clone().filter(|file| !file.is_damaged() && !state.is_renaming)
    }

    /// Whether anybody holds or reads the newest snapshot.
    pub(crate) fn is_newest_in_use(&self) -> bool {
        self.folder.lock().newest.as_ref().is_some_and(|file| is_in_use(&file.path))
    }

    pub(crate) fn newest_sizes(&self) -> NewestSizes {
        self.folder.lock().newest.as_ref().map_or_else(NewestSizes::default, |file| NewestSizes {
            own_bytes: file.own_bytes,
            state_bytes: file.bytes.min(file.estimate.unwrap_or(u64::MAX)),
        })
    }

    /// The size of the links that a damaged snapshot keeps, if one at `applied` would replace them. They may have last copies of a later state.
    pub(crate) fn bytes_of_damaged(&self, applied: Index) -> u64 {
        let state = self.folder.lock();
        match state.damaged_at_start {
            Some((last, bytes))
                if last <= applied
                    && !state.unusable.is_empty()
                    && !crate::mutant!("damaged-links-uncounted") =>
            {
                bytes
            }
            _ => 0,
        }
    }

    /// Whether the newest snapshot may have a *stale link*: one to a file that the store has removed. Only a newer snapshot frees it.
    pub(crate) fn may_have_stale_link(&self) -> bool {
        let links = self.folder.lock().newest.as_ref().map(|file| Arc::clone(&file.links));
        links.is_some_and(|links| self.folder.links.may_have_stale_link(&links))
            && !crate::mutant!("stale-link-kept")
    }

    /// Removes older snapshots and links that were in use at the last commit, and are no longer.
    pub(crate) fn remove_unused(&self) -> Result<(), SnapshotError> {
        let _committing = self.folder.committing.lock().unwrap_or_else(PoisonError::into_inner);
        self.folder.remove_unused()
    }

    /// Whether the newest snapshot is damaged, so that another one should be written.
    pub(crate) fn is_damaged(&self) -> bool {
        self.folder.is_damaged()
    }

    /// The last index of the newest snapshot and the length of its file, or zeros if there is none. This is cheaper than
    /// [`newest`](Self::newest), which copies the configuration.
    pub(crate) fn newest_size(&self) -> (Index, u64) {
        self.folder.lock().newest.as_ref().map_or((Index::ZERO, 0), |file| (file.meta.last.index, file.bytes))
    }

    /// Removes a snapshot whose file is damaged, durably, if it is still the newest. The store must have its state. A node does
    /// not call this: it keeps the file until the next one is committed.
    ///
    /// # Errors
    /// The disk failed.
    pub fn discard(&self, file: &SnapshotFile) -> Result<(), SnapshotError> {
        let folder = &self.folder;
        let _committing = folder.committing.lock().unwrap_or_else(PoisonError::into_inner);
        // Its replacement can be equal to it.
        let is_same =
            |newest: &mut SnapshotFile| newest == file && (newest.is_damaged() || !file.is_damaged());
        let Some(file) = folder.lock().newest.take_if(is_same) else { return Ok(()) };
        remove::file(&*folder.disk, &file.path, Replacement::Store).during("remove", &file.path)?;
        folder.disk.sync_dir(&folder.dir).during("sync directory", &folder.dir)
    }

    /// Removes all snapshots, because a majority of the voters holds their state. A file that is in use goes afterwards.
    pub(crate) fn discard_all(&self) -> Result<(), SnapshotError> {
        let _committing = self.folder.committing.lock().unwrap_or_else(PoisonError::into_inner);
        {
            let state = &mut *self.folder.lock();
            state.kept_links.clear();
            state.replaced.append(&mut state.unusable);
            state.replaced.extend(state.newest.take().map(|file| file.path));
        }
        self.folder.remove_unused()
    }

    /// The log begins after `log_start`. If it continues the newest snapshot, no later one is missed, so the links that were kept for
    /// that case are removed.
    pub(crate) fn release_links_if_continued(&self, log_start: LogId) -> Result<(), SnapshotError> {
        let mut state = self.folder.lock();
        let is_continued = state.newest.as_ref().is_some_and(|it| it.meta.last.index >= log_start.index);
        if !is_continued || !state.unusable.is_empty() || state.kept_links.is_empty() {
            return Ok(());
        }
        state.kept_links.clear();
        drop(state);
        self.folder.links.remove_unused()
    }

    /// Removes the links that an interrupted [`discard_all`](Self::discard_all) has left without their snapshot. If there is a
    /// snapshot, it may have arrived since, so nothing changes.
    pub(crate) fn finish_discard(&self) -> Result<(), SnapshotError> {
        let has_no_file = {
            let state = self.folder.lock();
            state.newest.is_none() && state.unusable.is_empty()
        };
        if has_no_file && !crate::mutant!("discard-keeps-links") { self.discard_all() } else { Ok(()) }
    }

    /// Renames all snapshots that contain the entry at `from`, durably, because the state is wrong there. They are never read
    /// again, and the next commit removes them. Those that are being written can no longer be committed.
    ///
    /// # Errors
    /// The disk failed.
    pub fn condemn(&self, from: Index) -> Result<(), SnapshotError> {
        let folder = &self.folder;
        let _committing = folder.committing.lock().unwrap_or_else(PoisonError::into_inner);
        folder.keep_links();
        {
            let mut state = folder.lock();
            state.wrong_from = Some(from);
            state.newest.take_if(|file| file.meta.last.index >= from);
        }
        for name in folder.disk.list(&folder.dir).during("list", &folder.dir)? {
            if let Some(last) = named(&name).filter(|last| last.index >= from) {
                let (path, wrong) = (folder.dir.join(name), format!("{:016x}{WRONG_SUFFIX}", last.index.0));
                let wrong = folder.dir.join(wrong);
                folder.disk.rename(&path, &wrong).during("rename", &path)?;
                folder.lock().unusable.push(wrong.into());
            }
        }
        folder.disk.sync_dir(&folder.dir).during("sync directory", &folder.dir)
    }

    /// Starts writing a snapshot.
    ///
    /// # Errors
    /// The disk failed.
    pub fn create(&self, meta: &SnapshotMeta) -> Result<SnapshotWriter, SnapshotError> {
        SnapshotWriter::new(Folder::stage(&self.folder, meta)?)
    }

    /// Free bytes on the disk, after removing the links of snapshots that were discarded.
    ///
    /// # Errors
    /// The disk failed.
    pub fn free_bytes(&self) -> Result<u64, SnapshotError> {
        let dir = &self.folder.dir;
        self.folder.links.remove_unused()?;
        self.folder.disk.free_bytes(dir).during("get the free space of", dir)
    }

    /// Starts receiving a snapshot.
    ///
    /// # Errors
    /// The disk failed.
    pub fn receive(&self, meta: &SnapshotMeta) -> Result<SnapshotReceiver, SnapshotError> {
        self.begin_reception(meta, self.plan_reception(0))
    }

    /// Prepares to receive a snapshot of this length.
    pub(crate) fn plan_reception(&self, bytes: u64) -> Reception {
        let import = self.folder.importer.as_ref().map(|begin| begin());
        Reception { import, bytes, replaced_bytes: self.newest_sizes().own_bytes }
    }

    pub(crate) fn begin_reception(
        &self,
        meta: &SnapshotMeta,
        reception: Reception,
    ) -> Result<SnapshotReceiver, SnapshotError> {
        SnapshotReceiver::new(Folder::stage(&self.folder, meta)?, reception)
    }

    /// Reads the state in a snapshot.
    ///
    /// # Errors
    /// Its header is damaged, a newer one has replaced it, or the disk failed.
    pub fn reader(&self, file: &SnapshotFile) -> Result<SnapshotReader, SnapshotError> {
        let (chunks, parts) = self.open_file(file)?;
        Ok(chunks.into_state()?.with_links(&file.path, &parts))
    }

    /// Does the same without verifying linked files: see [`open_despite_damaged_links`]. The caller must hold `file`.
    pub(crate) fn reader_despite_damaged_links(
        &self,
        file: &SnapshotFile,
    ) -> Result<SnapshotReader, SnapshotError> {
        if file.links.is_empty() || crate::mutant!("damaged-link-not-loaded") {
            return self.reader(file);
        }
        Ok(open_despite_damaged_links(&self.folder.disk, &file.path)?.1)
    }

    /// Reads the frames of a snapshot, to send them.
    ///
    /// # Errors
    /// A newer one has replaced it, or the disk failed.
    pub fn chunks(&self, file: &SnapshotFile) -> Result<ChunkReader, SnapshotError> {
        self.open_file(file).map(|(chunks, _)| chunks)
    }

    fn open_file(&self, file: &SnapshotFile) -> Result<(ChunkReader, Vec<LinkedPart>), SnapshotError> {
        let Folder { disk, cluster, .. } = &*self.folder;
        let (opened, parts) = linked::open(disk, &file.path, Arc::clone(&file.links), DamagedLinks::Fail)
            .inspect_err(|error| file.damage.note(error))?;
        Ok((ChunkReader::new(opened, Arc::clone(&file.path), *cluster, file.damage.clone()), parts))
    }
}

/// Whether anybody but the folder holds the file with this path.
fn is_in_use(path: &Arc<Path>) -> bool {
    Arc::strong_count(path) > 1
}

/// The snapshot files in `dir`, oldest first. There are none if it does not exist. Changes nothing.
///
/// # Errors
/// The disk failed.
pub fn files(disk: &SharedDisk, dir: &Path) -> Result<Vec<PathBuf>, SnapshotError> {
    if !disk.exists(dir).during("access", dir)? {
        return Ok(Vec::new());
    }
    let names = disk.list(dir).during("list", dir)?;
    Ok(names.iter().filter(|name| named(name).is_some()).map(|name| dir.join(name)).collect())
}

/// Refuses a snapshot in `dir` that has an unknown format. Changes nothing, and leaves damage to
/// [`SnapshotDir::open`].
pub(crate) fn check_format(disk: &SharedDisk, dir: &Path) -> Result<(), SnapshotError> {
    for path in files(disk, dir)? {
        match open_backup(disk, &path) {
            Err(error) if !error.is_damage() => return Err(error),
            _ => {}
        }
    }
    Ok(())
}

fn name_of(last: LogId) -> String {
    format!("{:016x}-{:016x}{SUFFIX}", last.index.0, last.term.0)
}

fn named(name: &str) -> Option<LogId> {
    let (index, term) = name.strip_suffix(SUFFIX)?.split_once('-')?;
    let number = |digits: &str| u64::from_str_radix(digits, 16).ok();
    let last = LogId::new(number(term)?, number(index)?);
    (name_of(last) == name).then_some(last)
}
