//! Removes compacted history from the index and from the disk.
//!
//! 1. *Trimming* removes from the index the versions that can no longer be read. Their rows are then dead, but still on
//!    disk.
//! 2. Value files are [dropped or rewritten](super::value_cleanup).
//! 3. When at least half of the store is dead, the live rows are *copied* to a new store, which then replaces the old
//!    one. So the files shrink, and no store is rewritten in place. A copy also moves large values that were written before
//!    cluster version 3 into value files.
//!
//! When disk space is scarce, [fewer dead bytes](CleanupBudget::early_divisor) are enough for steps 2 and 3.
//!
//! Between these, the index is [saved](super::index_upkeep), and the engine is reopened, so that a start reads little. The blocks that the start has skipped are verified last.
//!
//! While the old store is copied, entries are still applied, and checkpoints are still written to it. The copy
//! follows the order in which rows were written, so it reaches the new ones at the end. The last step copies the
//! sessions, leases and metadata of the last checkpoint, makes everything durable, and records the new store as the
//! current one. After a crash there is either the old store or the new one, with the same state.
//!
//! How much history is removed has no effect on responses, hashes or snapshots, so it may differ between nodes.

use std::io;
use std::ops::ControlFlow;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError, Weak};

use raft::internal::{SpaceNeeds, job_step};
use raft::state_machine::{Cleanup, StateMachineError};

use super::index_upkeep::{IndexUpkeep, reopen_if_due};
use super::meta::Meta;
use super::open::begin_store;
use super::space::{CleanupBudget, SpaceCounts};
use super::value_cleanup::{KeyPass, ValueCleanup};
use super::view::Shared;
use super::{STORAGE, checkpoint};
use crate::command::Revision;
use crate::store::blocks::{BlockWriter, Blocks};
use crate::store::directory::StoreDir;
use crate::store::engine::ClosedStore;
use crate::store::index::{Dropped, Limit};
use crate::store::row::Position;
use crate::store::values::{FileList, ValueFile};
use crate::store::versions::Versions;
use crate::store::{Store, StoreError, rows, store_bytes, summary};
use crate::version::ClusterVersion;

/// The index is locked this many times in one step of trimming, each time for a short moment.
const TRIMS_PER_STEP: usize = 16;
/// For the pace of a copy, this many skipped bytes count as one copied byte, because skipping is less work. A slower copy
/// would have more new rows to copy, and both stores would take space for longer.
const SKIPS_PER_COPY: u64 = 4;
/// The index is not saved before the blocks have grown by this many times `dead_bytes_min`. A start reads that much in a moment.
const INDEX_GROWTH_MIN: u64 = 4;
/// After a copy has run out of space, the next one waits for this many steps. Under a user's quota, the disk still shows free space.
const FAILED_COPY_PAUSE_STEPS: u32 = 8;
/// The progress of moving values into files is logged after this many bytes.
const LOGGED_BYTES: u64 = 256 << 20;

/// The cleanup of a state machine.
pub(crate) struct StoreCleanup {
    store_dir: Arc<StoreDir>,
    shared: Arc<Shared>,
    step_bytes: usize,
    dead_bytes_min: u64,
    /// The size of the value files of lost stores, at the start.
    lost_value_bytes: u64,
    is_space_low: AtomicBool,
    progress: Mutex<Progress>,
    /// Stores that a snapshot has replaced since the last step. An installation must not wait for a step to end.
    retired: Mutex<Vec<Arc<Blocks>>>,
}

#[derive(Default)]
struct Progress {
    /// The store that the fields below are about. Installing a snapshot replaces it.
    blocks: Weak<Blocks>,
    /// The index has been trimmed up to this revision.
    trimmed: Revision,
    trim: Option<Trim>,
    /// The values before this position were verified for the release of a lost store.
    verified: Position,
    /// Whether the release has waited for a repair since then.
    is_verification_old: bool,
    /// Whether its files could not be searched for the values that the current store lacks.
    needs_whole_lost_store: bool,
    last_lost_revision: Option<Revision>,
    values: ValueCleanup,
    index: IndexUpkeep,
    separation: Separation,
    copy: Option<Copying>,
    /// Whether a copy was due at the last step, and did not fit.
    copy_waits: bool,
    /// For how many more steps no copy begins.
    copy_pause_steps: u32,
    /// Replaced stores that somebody may still read.
    replaced: Vec<Arc<Blocks>>,
    /// Replaced stores that nobody reads any more.
    closed: Vec<ClosedStore>,
}

/// Whether large values must be moved from rows into files.
#[derive(Default)]
enum Separation {
    #[default]
    Unknown,
    Searching(KeyPass),
    Due,
    Done,
}

/// A pass over the index.
struct Trim {
    limit: Limit,
    /// The first key of the page where the pass continues; `None` at the end.
    from: Option<Vec<u8>>,
}

/// A new store that is being filled. It is removed if it does not become the current one.
struct Copying {
    blocks: Arc<Blocks>,
    writer: BlockWriter,
    /// The position of the last row that was copied or left out.
    at: Position,
    /// The versions that have died since the copy began. The copy may already contain them.
    dropped: Dropped,
    /// Whether it is the purpose of the copy to move values into files, and how much work is done.
    moved_bytes: Option<u64>,
    /// The tombstones for which space was reserved when the copy began.
    deleted_bytes: u64,
    /// Whether the index may have kept deletions for this copy.
    kept_deletions: bool,
    /// Whether the files stay on disk when this is dropped.
    is_kept: bool,
}

impl Drop for Copying {
    fn drop(&mut self) {
        if !self.is_kept {
            self.blocks.engine().retire();
        }
    }
}

impl Cleanup for StoreCleanup {
    fn step(&self, spare_bytes: u64) -> Result<Option<u64>, StateMachineError> {
        self.store_dir.values.has_repairs.store(false, Ordering::Relaxed);
        let blocks = Arc::clone(&self.shared.lock().versions.blocks);
        blocks.engine().expect_files()?;
        drop(blocks);
        Ok(raft::disk::written::as_cleanup(|| self.next(spare_bytes))?)
    }

    fn is_urgent(&self) -> bool {
        self.store_dir.values.has_repairs.load(Ordering::Relaxed)
    }

    fn space_needs(&self) -> Option<SpaceNeeds> {
        Some(self.shared.space().needs())
    }

    fn set_space_low(&self, is_low: bool) {
        self.is_space_low.store(is_low, Ordering::Relaxed);
    }

    fn discardable_bytes(&self) -> Option<u64> {
        let blocks = Arc::clone(&self.shared.lock().versions.blocks);
        // A store that is being rebuilt shares the files of the lost one.
        let lost_bytes = if self.store_dir.has_lost() { self.lost_value_bytes } else { 0 };
        Some(store_bytes(blocks.bytes()) + blocks.files().bytes().max(lost_bytes))
    }

    fn discard(&self) -> Result<(), StateMachineError> {
        let empty = Blocks::empty(Arc::new(self.store_dir.create()?), self.store_dir.values.clone());
        begin_store(&self.store_dir, &empty, &Meta::default())?;
        let old =
            std::mem::replace(&mut self.shared.lock().versions.blocks, Arc::new(empty.into_discarded()));
        *self.shared.space() = SpaceCounts::default();
        self.remove_later(old);
        Ok(())
    }

    fn was_discarded(&self) -> bool {
        self.store_dir.was_discarded()
    }
}

impl StoreCleanup {
    pub(crate) fn new(
        store_dir: Arc<StoreDir>,
        shared: Arc<Shared>,
        step_bytes: usize,
        dead_bytes_min: u64,
    ) -> Self {
        let progress = {
            let Versions { blocks, saved_floor, .. } = &shared.lock().versions;
            // An index that was just built from all blocks is already trimmed.
            let trimmed = if blocks.restored().is_some() { 0 } else { *saved_floor };
            let index = IndexUpkeep::new(blocks);
            Progress { blocks: Arc::downgrade(blocks), trimmed, index, ..Progress::default() }
        };
        Self {
            lost_value_bytes: store_dir.values.lost_bytes(),
            store_dir,
            shared,
            step_bytes,
            dead_bytes_min,
            is_space_low: AtomicBool::new(false),
            progress: Mutex::new(progress),
            retired: Mutex::default(),
        }
    }

    /// Removes a replaced store, in parts, when nobody reads it any more. The last reader must not do that, because its
    /// thread may also serve other connections.
    pub(crate) fn remove_later(&self, blocks: Arc<Blocks>) {
        blocks.engine().retire();
        self.retired.lock().unwrap_or_else(PoisonError::into_inner).push(blocks);
    }

    fn next(&self, spare_bytes: u64) -> Result<Option<u64>, StoreError> {
        let (versions, floor, version) = {
            let view = self.shared.lock();
            (view.versions.clone(), view.floor(), view.published.version)
        };
        let mut progress = self.progress.lock().unwrap_or_else(PoisonError::into_inner);
        let progress = &mut *progress;
        progress.replaced.append(&mut self.retired.lock().unwrap_or_else(PoisonError::into_inner));

        if let Some(bytes) = progress.remove_replaced() {
            return Ok(Some(bytes));
        }
        if versions.blocks.is_discarded() {
            return self.remove_discarded(progress);
        }
        let room = self.room(progress, &versions.blocks.files(), spare_bytes);
        let blocks = Arc::downgrade(&versions.blocks);
        if !Weak::ptr_eq(&blocks, &progress.blocks) {
            progress.forget_store(blocks);
            self.store_dir.index_file.clear()?;
        }
        if let Some(bytes) = self.release_lost(progress, &versions)? {
            return Ok(Some(bytes));
        }
        if self.store_dir.values.remove_unused()? {
            return Ok(Some(self.step_bytes as u64));
        }
        // A store that is being copied is soon removed.
        if progress.copy.is_none() {
            reopen_if_due(&versions.blocks, room.unreserved_bytes)?;
        }
        if !progress.index.is_saving() && (progress.trim.is_some() || progress.trimmed < floor) {
            job_step("cleanup/trim-is-due");
            let bytes = progress.trim(&versions, floor);
            // A running copy keeps the tombstones, and accounts for them at its end.
            if progress.trim.is_none() && progress.copy.is_none() {
                self.shared.space().trimmed(progress.trimmed);
            }
            return Ok(Some(bytes));
        }
        let sizes = versions.blocks.sizes();
        self.shared.space().settle_inherited(sizes);
        if progress.copy.is_none() && version >= ClusterVersion::V3 {
            let floor = floor.min(progress.trimmed);
            let floor =
                if raft::mutant!("value-unpinned") { self.shared.lock().published.compacted } else { floor };
            let done = progress.values.step(&versions, floor, (self.step_bytes, room), version)?;
            if let Some(bytes) = done.or_else(|| progress.search_large(&versions, self.step_bytes)) {
                return Ok(Some(bytes));
            }
        }
        if !progress.index.is_saving()
            && let Some(bytes) = self.copy_if_due(progress, &versions, version, room)?
        {
            return Ok(Some(bytes));
        }
        let (index, growth_bytes_min) =
            (&mut progress.index, self.dead_bytes_min.saturating_mul(raft::drawn!(INDEX_GROWTH_MIN)));
        if index.is_saving() || index.is_due(&versions.blocks, growth_bytes_min, room.unreserved_bytes) {
            return index.save(&self.store_dir.index_file, &versions, self.step_bytes, spare_bytes).map(Some);
        }
        index.verify(&versions.blocks, self.step_bytes)
    }

    /// Removes a part of what is left of a discarded store, and of lost ones. Returns the work done.
    fn remove_discarded(&self, progress: &mut Progress) -> Result<Option<u64>, StoreError> {
        if let Some(bytes) = progress.give_up_copy("the store is discarded") {
            return Ok(Some(bytes));
        }
        progress.forget_store(Weak::new());
        self.store_dir.index_file.clear()?;
        progress.closed.append(&mut self.store_dir.discard_lost()?);
        let has_work = self.store_dir.values.remove_unused()? || !progress.closed.is_empty();
        Ok(has_work.then_some(self.step_bytes as u64))
    }

    /// Updates the counters behind the cleanup reserve, and returns the space for this step. The reserve includes a full copy of the
    /// store, so what a running copy has written is subtracted.
    fn room(&self, progress: &Progress, files: &FileList, spare_bytes: u64) -> CleanupBudget {
        let copied_bytes = progress.copy.as_ref().map_or(0, |copy| copy.blocks.bytes());
        let largest_file_bytes = files.largest_bytes();
        let mut counts = self.shared.space();
        counts.largest_file_bytes = largest_file_bytes;
        counts.value_files = files.len() as u64;
        counts.set_copied(copied_bytes);
        CleanupBudget {
            spare_bytes,
            unreserved_bytes: spare_bytes.saturating_sub(counts.needs().cleanup_bytes),
            is_low: self.is_space_low.load(Ordering::Relaxed),
        }
    }

    /// Does a step of copying the store, if that is due and fits. Returns the work done.
    fn copy_if_due(
        &self,
        progress: &mut Progress,
        versions: &Versions,
        version: ClusterVersion,
        room: CleanupBudget,
    ) -> Result<Option<u64>, StoreError> {
        if progress.copy_pause_steps > 0 {
            progress.copy_pause_steps -= 1;
            return Ok(None);
        }
        let spare_bytes = room.spare_bytes;
        let rows = versions.blocks.sizes();
        let users = self.shared.space().users;
        let live_bytes = rows.live_bytes + users.bytes;
        let dead_bytes = rows.dead_bytes + users.dead_bytes();
        let left_bytes =
            live_bytes.saturating_sub(progress.copy.as_ref().map_or(0, |copy| copy.blocks.bytes()));
        // Even an empty store has files.
        let needed_bytes = store_bytes(left_bytes).max(1);
        let fits = needed_bytes <= spare_bytes;
        let is_due = progress.copy.is_some()
            || matches!(progress.separation, Separation::Due)
            || dead_bytes >= live_bytes.max(self.dead_bytes_min).max(1)
            || room
                .early_divisor(dead_bytes)
                .is_some_and(|n| dead_bytes * n >= (live_bytes + dead_bytes).max(1));
        let waits = is_due && !fits;
        if waits && !progress.copy_waits {
            let missing_bytes = needed_bytes - spare_bytes;
            tracing::warn!(
                missing_bytes,
                dead_bytes,
                "the copy that frees compacted keys waits for disk space"
            );
        }
        progress.copy_waits = waits;
        if waits && needed_bytes <= spare_bytes.saturating_add(progress.index.file_bytes()) {
            self.store_dir.index_file.clear()?;
        }
        if !fits || !is_due {
            return Ok(progress.give_up_copy("the disk has too little free space"));
        }
        match self.copy(progress, versions, version, room) {
            // Something else has used up the space since it was measured.
            Err(error)
                if error.source.kind() == io::ErrorKind::StorageFull && versions.blocks.is_unharmed() =>
            {
                progress.copy_pause_steps = FAILED_COPY_PAUSE_STEPS;
                Ok(progress.give_up_copy(&error.to_string()))
            }
            done => done.map(Some),
        }
    }

    /// Gives up the lost stores once the new one has all of its values. A snapshot may have brought damaged ones, of which a lost store
    /// has the last copy. So each step verifies a file first. Returns the work done.
    fn release_lost(&self, progress: &mut Progress, versions: &Versions) -> Result<Option<u64>, StoreError> {
        if !self.store_dir.has_replaced_lost() {
            return Ok(None);
        }
        // If `CURRENT` was lost too, only its files show how far the lost store was.
        let last =
            *progress.last_lost_revision.get_or_insert_with(|| self.store_dir.values.last_lost_revision());
        if versions.saved < last && !raft::mutant!("lost-store-outrun") {
            return Ok(None);
        }
        let files = versions.blocks.files();
        if let Some(file) = files.reaching(progress.verified) {
            file.verify(&mut versions.blocks.rows());
            let Position { revision, order } = file.table.last();
            progress.verified = Position { revision, order: order.saturating_add(1) };
            return Ok(Some(file.table.bytes()));
        }
        if !raft::mutant!("lost-store-unsearched") && !self.has_saved_last_copies(progress, &files) {
            progress.is_verification_old = true;
            return Ok(None);
        }
        // A repair can take any time, and another file may have been damaged meanwhile.
        if std::mem::take(&mut progress.is_verification_old) && !raft::mutant!("lost-store-verified-early") {
            progress.verified = Position::default();
            return Ok(Some(0));
        }
        progress.closed.append(&mut self.store_dir.release_lost()?);
        Ok(Some(0))
    }

    /// Whether the lost stores have no copy that the current one lacks, except in files that are kept without them.
    fn has_saved_last_copies(&self, progress: &mut Progress, files: &FileList) -> bool {
        if files.iter().any(|file| file.is_damaged()) {
            return false;
        }
        let of_file = |file: &Arc<ValueFile>| -> Vec<Position> {
            file.lacking().into_iter().map(|(slot, _)| file.table.position(slot)).collect()
        };
        let holes: Vec<Position> = files.iter().flat_map(of_file).collect();
        if !holes.is_empty() && !progress.needs_whole_lost_store {
            progress.needs_whole_lost_store =
                !self.store_dir.values.keep_remains_of_lost(&holes).unwrap_or(false);
        }
        holes.is_empty() || !progress.needs_whole_lost_store
    }

    /// Begins to copy the store, or continues. Returns the work done, in copied bytes.
    fn copy(
        &self,
        progress: &mut Progress,
        versions: &Versions,
        version: ClusterVersion,
        room: CleanupBudget,
    ) -> Result<u64, StoreError> {
        let copy = match &mut progress.copy {
            Some(copy) => copy,
            None => {
                let copy = progress.copy.insert(Copying::begin(&self.store_dir, self.step_bytes, version)?);
                copy.moved_bytes = matches!(progress.separation, Separation::Due).then_some(0);
                copy.deleted_bytes = self.shared.space().deleted_bytes;
                copy
            }
        };
        let (bytes, is_complete) = copy.step(versions, self.step_bytes as u64)?;
        reopen_if_due(&copy.blocks, room.unreserved_bytes)?;
        job_step("copy/rows-copied");
        if let Some(moved) = &mut copy.moved_bytes {
            if *moved == 0 || *moved % LOGGED_BYTES + bytes >= LOGGED_BYTES {
                let (done_mib, total_mib) = (*moved >> 20, versions.blocks.sizes().live_bytes >> 20);
                tracing::info!(done_mib, total_mib, "moving large values into value files");
            }
            *moved += bytes;
        }
        if is_complete {
            copy.finish(&versions.blocks)?;
            job_step("copy/sealed");
        }
        if let Some(copy) = progress.copy.take_if(|_| is_complete) {
            raft::sometimes!("store/copied");
            let Copying { deleted_bytes, kept_deletions, moved_bytes, .. } = copy;
            let blocks = Arc::downgrade(&copy.blocks);
            // Otherwise, the installation has already passed the old store to `remove_later`.
            if self.replace(copy, &versions.blocks)? {
                if moved_bytes.is_some() {
                    raft::sometimes!("values/moved-into-files");
                    tracing::info!("moved all large values into value files");
                    progress.separation = Separation::Done;
                }
                progress.trimmed = if kept_deletions { 0 } else { progress.trimmed };
                progress.blocks = blocks;
                self.shared.space().copy_ended(deleted_bytes);
                progress.replaced.push(versions.blocks.clone());
                progress.index = IndexUpkeep::default();
                self.store_dir.index_file.clear()?;
            }
        }
        Ok(bytes)
    }

    /// Makes the finished copy the current store, unless a snapshot was installed meanwhile. Returns whether it was done.
    fn replace(&self, mut copy: Copying, old: &Arc<Blocks>) -> Result<bool, StoreError> {
        let recorded = self.store_dir.replace(old.engine(), copy.blocks.engine());
        // After some failures, either store may be the current one after a crash, so both must be kept.
        copy.is_kept = self.store_dir.values.is_frozen();
        let is_recorded = recorded?;
        job_step("copy/recorded");
        let mut view = self.shared.lock();
        copy.is_kept =
            is_recorded && (Arc::ptr_eq(&view.versions.blocks, old) || raft::mutant!("copy-hides-snapshot"));
        if copy.is_kept {
            view.versions.blocks = copy.blocks.clone();
            old.engine().retire();
            tracing::debug!(target: STORAGE, "copied the store");
        }
        Ok(copy.is_kept)
    }
}

impl Progress {
    /// Begins anew with another store. Replaced stores are still to be removed.
    fn forget_store(&mut self, next: Weak<Blocks>) {
        let replaced = std::mem::take(&mut self.replaced);
        let closed = std::mem::take(&mut self.closed);
        *self = Self { blocks: next, replaced, closed, ..Self::default() };
    }

    /// Removes a part of a replaced store, if nobody reads it any more. Returns the size of that part.
    fn remove_replaced(&mut self) -> Option<u64> {
        // Only this holds it, so nobody can begin to read it now.
        let unread = self.replaced.extract_if(.., |blocks| Arc::strong_count(blocks) == 1);
        self.closed.extend(unread.filter_map(|blocks| Arc::into_inner(blocks)?.close()));
        let store = self.closed.pop()?;
        let bytes = store.remove_part();
        if bytes.is_some() {
            self.closed.push(store);
        }
        bytes
    }

    /// Ends an unfinished copy. The old store is complete. Returns `None` if there was no copy, and otherwise 0, because the
    /// next steps remove its files.
    fn give_up_copy(&mut self, why: &str) -> Option<u64> {
        let copy = self.copy.take()?;
        raft::sometimes!("store/copy-given-up");
        tracing::warn!(why, "stopped copying the store; unused space is freed later");
        self.replaced.push(copy.blocks.clone());
        // The deletions that the index has kept for this copy would count as live, and the next copy would take them along.
        if copy.kept_deletions {
            self.trimmed = 0;
        }
        Some(0)
    }

    /// Looks for a key whose large value is still in its row, once. Returns the work done, unless that was the last step.
    fn search_large(&mut self, versions: &Versions, step_bytes: usize) -> Option<u64> {
        if matches!(self.separation, Separation::Unknown) {
            self.separation = Separation::Searching(KeyPass::new(versions.saved));
        }
        let Separation::Searching(pass) = &mut self.separation else { return None };
        let (dir, files, mut is_found) = (versions.blocks.value_dir(), versions.blocks.files(), false);
        let is_complete = pass.step(&versions.index, step_bytes, |stamp| {
            is_found |= dir.is_large(&stamp) && files.covering(stamp.position(), stamp.position()).is_none();
        });
        if is_found || is_complete {
            self.separation = if is_found { Separation::Due } else { Separation::Done };
        }
        (!is_complete).then_some(step_bytes as u64)
    }

    /// Drops some versions from the index. Returns the size of their rows.
    fn trim(&mut self, versions: &Versions, floor: Revision) -> u64 {
        let keep_deletions = self.copy.is_some() && !raft::mutant!("copy-deletions");
        let trim = self
            .trim
            .get_or_insert_with(|| Trim { limit: Limit { floor, keep_deletions }, from: Some(Vec::new()) });
        let mut dropped = Dropped::default();
        for _ in 0..raft::drawn!(TRIMS_PER_STEP) {
            dropped += versions.index.trim(&mut trim.from, trim.limit);
        }
        versions.blocks.add_dead(dropped);
        if let Some(copy) = &mut self.copy {
            copy.dropped += dropped;
            copy.kept_deletions = true;
        }
        if trim.from.is_none() {
            tracing::debug!(target: STORAGE, revision = trim.limit.floor, "removed compacted history");
            self.trimmed = trim.limit.floor;
            self.trim = None;
        }
        dropped.bytes
    }
}

impl Copying {
    fn begin(store_dir: &StoreDir, step_bytes: usize, version: ClusterVersion) -> Result<Self, StoreError> {
        let blocks = Arc::new(Blocks::empty(Arc::new(store_dir.create()?), store_dir.values.clone()));
        let writer = BlockWriter::new(blocks.clone(), step_bytes, version);
        Ok(Self {
            blocks,
            writer,
            at: Position::default(),
            dropped: Dropped::default(),
            moved_bytes: None,
            deleted_bytes: 0,
            kept_deletions: false,
            is_kept: false,
        })
    }

    /// Copies live rows, about `bytes_max`. Returns the work done, in copied bytes, and whether that was the rest.
    fn step(&mut self, versions: &Versions, bytes_max: u64) -> Result<(u64, bool), StoreError> {
        // The two stores share the value files. None is removed while the copy runs.
        self.blocks.set_files(versions.blocks.files().changed(&[], &self.writer.files));
        let mut bytes = 0;
        while bytes < bytes_max {
            let Some(block) = versions.blocks.after(self.at)? else { return Ok((bytes, true)) };
            let mut copied = 0;
            for row in versions.blocks.rows_of(&block)? {
                // Only versions below the floor can have been trimmed.
                if row.stamp.revision >= versions.saved_floor
                    || versions.index.contains(row.key, row.stamp.position())
                {
                    self.writer.push(row);
                    copied += (row.key.len() + row.value.len()) as u64;
                }
            }
            self.at = block.last;
            bytes += copied + (block.bytes.len() as u64 - copied) / SKIPS_PER_COPY;
        }
        if self.writer.is_full() {
            self.writer.write_run()?;
        }
        Ok((bytes, false))
    }

    /// Copies everything but the blocks, and makes the new store durable.
    fn finish(&mut self, old: &Blocks) -> Result<(), StoreError> {
        self.writer.end();
        self.writer.write_run()?;
        let mut others = Vec::new();
        old.engine().scan(&[], Some(rows::SUMMARY), &mut |key, value| {
            others.push((key.to_vec(), Some(value.to_vec())));
            ControlFlow::Continue(())
        })?;
        checkpoint::value_file_rows(self.blocks.engine(), &[], &self.writer.files, &mut others)?;
        summary::add(&self.blocks, &mut others)?;
        self.blocks.engine().load(others)?;
        self.blocks.add_dead(self.dropped);
        self.blocks.engine().seal()
    }
}
