//! Inspects, stages, commits and removes the files in the directory of snapshots.

use std::io;
use std::path::PathBuf;
use std::sync::{Arc, MutexGuard, PoisonError};

use super::error::{Context, SnapshotError, read_at};
use super::format::{FOOTER_BYTES, peek_footer};
use super::linked::{self, DamagedLinks, LinkedPart};
use super::writer::Staged;
use super::{ChunkReader, DamageFlag, Folder, STAGED_SUFFIX, SnapshotFile, State, is_in_use, name_of};
use crate::core::{LogId, SnapshotMeta};
use crate::disk::OpenMode;
use crate::disk::remove::{self, Replacement};

impl Folder {
    pub(super) fn lock(&self) -> MutexGuard<'_, State> {
        // The state is consistent after every statement, so a panic elsewhere does no harm.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn is_damaged(&self) -> bool {
        self.lock().newest.as_ref().is_some_and(SnapshotFile::is_damaged)
    }

    /// Keeps all links until the next commit.
    pub(super) fn keep_links(&self) {
        let links = self.links.all();
        self.lock().kept_links = links;
    }

    /// A crash can bring back an old snapshot. If damage has taken the file of a later one, its links may have last copies.
    pub(super) fn keep_links_of_later_snapshot(&self, last_link: u64) {
        let mut links = self.links.all();
        let mut state = self.lock();
        let Some(newest) = &state.newest else { return };
        let last_named = newest.links.iter().max();
        links.retain(|link| {
            Some(link) > last_named && **link <= last_link && !crate::mutant!("later-links-removed")
        });
        state.kept_links = links;
    }

    pub(super) fn has_all_links(&self, file: &SnapshotFile) -> Result<bool, SnapshotError> {
        for piece in linked::pieces(&self.disk, &file.path)?.unwrap_or_default() {
            let path = piece.path(&file.path);
            if !self.disk.exists(&path).during("access", &path)? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Verifies the header, footer and length of a snapshot.
    pub(super) fn inspect(
        &self,
        path: PathBuf,
        last: LogId,
        missing_links: DamagedLinks,
    ) -> Result<SnapshotFile, SnapshotError> {
        let (open, damage) =
            (|| linked::open(&self.disk, &path, Arc::default(), DamagedLinks::Fail), DamageFlag::default());
        let meta =
            ChunkReader::new(open()?.0, path.as_path().into(), self.cluster, damage.clone()).header()?;
        let corrupt = |offset, reason: &str| {
            Err(SnapshotError::Corrupt { path: path.clone(), offset, reason: reason.to_owned() })
        };
        if meta.last != last {
            return corrupt(0, "its header does not match its name");
        }
        let (file, parts) = open()?;
        let may_miss = missing_links == DamagedLinks::PassOn && !crate::mutant!("missing-link-fatal");
        let link = |part: &LinkedPart| {
            if may_miss { Some(self.links.reserve(part.link)) } else { self.links.get(part.link) }
        };
        let Some(links) = parts.iter().map(link).collect() else {
            return corrupt(0, "a linked file is missing");
        };
        let bytes = file.len().during("get the length of", &path)?;
        let mut footer = vec![0; FOOTER_BYTES];
        let at = bytes.saturating_sub(FOOTER_BYTES as u64);
        let read = read_at(&*file, &path, &mut footer, at)?;
        match footer.get(..read).and_then(peek_footer) {
            Some((state_bytes, checksum)) if state_bytes < bytes => {
                let own_bytes = bytes.saturating_sub(parts.iter().map(|part| part.bytes).sum());
                Ok(SnapshotFile {
                    meta,
                    bytes,
                    checksum,
                    path: path.into(),
                    links,
                    own_bytes,
                    estimate: None,
                    damage,
                })
            }
            _ => corrupt(at, "it does not end with a footer"),
        }
    }

    pub(super) fn stage(folder: &Arc<Self>, meta: &SnapshotMeta) -> Result<Staged, SnapshotError> {
        let number = {
            let mut state = folder.lock();
            state.staged += 1;
            state.staged
        };
        let path = folder.dir.join(format!("{number}-{}{STAGED_SUFFIX}", folder.links.last()));
        let file = match folder.disk.open(&path, OpenMode::CreateNew) {
            Err(error)
                if error.kind() == io::ErrorKind::NotFound && !crate::mutant!("deleted-snapshots-stop") =>
            {
                folder.create_again().and_then(|()| folder.disk.open(&path, OpenMode::CreateNew))
            }
            opened => opened,
        };
        let file = file.during("create", &path)?;
        Ok(Staged::new(Arc::clone(folder), path, file, meta.clone()))
    }

    /// An operator who needs space may delete the folder. The store has all that was in it.
    fn create_again(&self) -> io::Result<()> {
        let parent = self.dir.parent().unwrap_or(&self.dir);
        // If the whole data directory is gone, the node must stop.
        self.disk.sync_dir(parent)?;
        tracing::warn!(dir = %self.dir.display(), "the folder of the snapshots was deleted, and is created again");
        self.disk.create_dir_all(&self.dir)?;
        self.disk.sync_dir(parent)
    }

    /// Renames a complete temporary file if it is newer than the newest snapshot, and removes older ones.
    pub(super) fn commit(
        mut staged: Staged,
        bytes: u64,
        checksum: u32,
    ) -> Result<SnapshotFile, SnapshotError> {
        staged.file.sync_data().during("sync", &staged.path)?;
        let folder = Arc::clone(&staged.folder);
        let _committing = folder.committing.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(newest) = folder.admit(&staged)? {
            return Ok(newest);
        }
        let path = folder.dir.join(name_of(staged.meta.last));
        folder.disk.rename(&staged.path, &path).during("rename", &staged.path)?;
        staged.committed = true;
        folder.disk.sync_dir(&folder.dir).during("sync directory", &folder.dir)?;
        let file = SnapshotFile {
            meta: staged.meta.clone(),
            bytes,
            checksum,
            path: path.into(),
            links: staged.links.as_slice().into(),
            own_bytes: bytes - staged.linked_bytes,
            estimate: staged.estimate,
            damage: DamageFlag::default(),
        };
        folder.replace_newest(file.clone());
        folder.remove_unused()?;
        Ok(file)
    }

    /// Decides whether a complete temporary file becomes the newest snapshot. If not, returns the one that stays.
    pub(super) fn admit(&self, staged: &Staged) -> Result<Option<SnapshotFile>, SnapshotError> {
        let (last, state) = (staged.meta.last, &mut *self.lock());
        if state.wrong_from.is_some_and(|from| last.index >= from) {
            return Err(SnapshotError::WrongState { meta: last });
        }
        let rival =
            state.newest.as_ref().filter(|old| old.meta.last.index >= last.index && !old.is_damaged());
        let Some(rival) = rival else { return Ok(None) };
        // Whoever holds it may yet open it by its name, and must not find another file.
        let is_rewritten = staged.estimate.is_some() && !crate::mutant!("same-entry-kept");
        state.is_renaming = is_rewritten && rival.meta.last == last && !is_in_use(&rival.path);
        Ok((!state.is_renaming).then(|| rival.clone()))
    }

    pub(super) fn replace_newest(&self, file: SnapshotFile) {
        let state = &mut *self.lock();
        let name = Arc::clone(&file.path);
        state.kept_links.clear();
        state.is_renaming = false;
        state.replaced.append(&mut state.unusable);
        state.replaced.extend(state.newest.replace(file).map(|old| old.path));
        // An earlier file may have had the same name.
        state.replaced.retain(|path| *path != name);
    }

    /// Removes the replaced files and the links that nobody uses any more. No commit must run meanwhile.
    pub(super) fn remove_unused(&self) -> Result<(), SnapshotError> {
        let unused: Vec<_> = self.lock().replaced.extract_if(.., |path| !is_in_use(path)).collect();
        for path in unused {
            // Needs no sync: if the name reappears after a crash, the next start removes it.
            remove::large_file(&*self.disk, &path, Replacement::Snapshot).during("remove", &path)?;
        }
        self.links.remove_unused()
    }
}
