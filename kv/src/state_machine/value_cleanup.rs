//! Frees the space of compacted values, file by file.
//!
//! 1. After a compaction, a pass over the index *marks* the values that can still be read.
//! 2. A file without any is dropped. Neighbouring files that are half dead, small or repaired are *rewritten* as one. Their
//!    records are copied as they are.
//!
//! One atomic batch replaces the tables of the old files by that of the new one, which is durable by then.
//!
//! The snapshot keeps the old files until the next one, and there is none while a file is damaged. So damaged files have the first claim
//! on free space. If they would leave too little for the next repair or snapshot, each is rewritten alone, and its damaged original is freed in
//! the snapshot too. If the disk already has an intact file with its records, that is linked instead.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;
use raft::internal::job_step;

use super::space::CleanupBudget;
use super::{STORAGE, checkpoint};
use crate::command::Revision;
use crate::store::blocks::Blocks;
use crate::store::index::Index;
use crate::store::row::Stamp;
use crate::store::store_bytes;
use crate::store::values::{Content, FileList, ValueFile};
use crate::store::versions::Versions;
use crate::store::{Store, StoreError, summary};
use crate::version::ClusterVersion;

/// To look at a key takes as long as to copy this many bytes.
const KEY_BYTES: usize = 64;
/// The index is locked for this many keys at a time.
const KEYS_PER_LOCK: usize = 512;
/// This many small files are worth merging. A file is small if this many fit into one.
const SMALL_FILES: usize = 8;
/// The most files that one batch removes.
const GROUP_FILES_MAX: usize = 64;

/// A pass over the newest versions up to a revision, in steps.
pub(super) struct KeyPass {
    ceiling: Revision,
    /// `None` at the end.
    from: Option<Bound<Bytes>>,
}

impl KeyPass {
    pub(super) const fn new(ceiling: Revision) -> Self {
        Self { ceiling, from: Some(Bound::Included(Bytes::new())) }
    }

    /// Visits the next keys. Returns whether these were the last.
    pub(super) fn step(&mut self, index: &Index, step_bytes: usize, mut visit: impl FnMut(Stamp)) -> bool {
        let keys = (step_bytes / KEY_BYTES).max(16);
        for _ in 0..keys.div_ceil(raft::drawn!(KEYS_PER_LOCK)) {
            let Some(from) = &self.from else { break };
            let (from, keys) = (from.as_ref().map(Bytes::as_ref), keys.min(raft::drawn!(KEYS_PER_LOCK)));
            self.from =
                index.scan(from, None, self.ceiling, keys, |_, stamp| visit(stamp)).map(Bound::Excluded);
        }
        self.from.is_none()
    }
}

/// The values of a file that cannot be read any more.
struct Dead {
    slots: Vec<bool>,
    bytes: u64,
}

/// The dead values by the number of their file. A file without an entry has none.
type Marks = BTreeMap<u64, Dead>;

struct Rewrite {
    group: Vec<Arc<ValueFile>>,
    /// The next record: its file in the group, and its slot.
    next: (usize, usize),
    content: Content,
    method: Method,
}

/// Where the new file gets its space.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Method {
    /// It is a copy. The snapshot keeps the old files.
    Copy,
    /// It is a copy, and the old file is freed although the snapshot links it.
    CopyAndFree,
    /// It is a link to a [twin](ValueFile::note_twin), and needs no space. Nothing is freed, because the old file may be that twin.
    Link,
}

#[derive(Default)]
pub(super) struct ValueCleanup {
    marks: Marks,
    /// The floor of the last pass.
    floor: Revision,
    marking: Option<(KeyPass, Marks)>,
    rewrite: Option<Rewrite>,
    /// Whether the log has said that no damaged file can be rewritten for lack of space.
    has_reported_wait: bool,
}

/// Whether the file waits for no value, and this cluster version can record those that it lacks for good.
fn can_rewrite(file: &ValueFile, version: ClusterVersion) -> bool {
    file.wanted().is_empty() && (may_have_holes(version) || file.lacking().is_empty())
}

impl ValueCleanup {
    /// Does the next step, if there is one, and returns its size. No version below `floor` may be needed.
    pub(super) fn step(
        &mut self,
        versions: &Versions,
        floor: Revision,
        (step_bytes, room): (usize, CleanupBudget),
        version: ClusterVersion,
    ) -> Result<Option<u64>, StoreError> {
        let (blocks, files) = (&versions.blocks, versions.blocks.files());
        if let Some(rewrite) = self.rewrite.take().or_else(|| self.choose(blocks, &files, room, version)) {
            // The new file is written at the end, and the space may have shrunk. Then the rewrite is given up, and chosen again later.
            if rewrite.method != Method::Link && rewrite.content.table.bytes() > room.spare_bytes {
                return Ok(None);
            }
            return match self.rewrite(rewrite, blocks, step_bytes, version) {
                // It is chosen again when it is repaired.
                Err(error) if error.is_damaged_value() => Ok(Some(0)),
                done => done,
            };
        }
        self.report_wait(&files, room, version);
        if self.marking.is_none() && self.floor < floor {
            // The values are presumed dead until the pass finds them. Later files have none below the floor.
            let marks: Marks =
                files.iter().filter_map(|file| Some((file.number, below(file, floor)?))).collect();
            self.marking = (!marks.is_empty()).then(|| (KeyPass::new(floor), marks));
            self.floor = floor;
        }
        let Some((pass, marks)) = &mut self.marking else { return Ok(None) };
        let is_complete = pass.step(&versions.index, step_bytes, |stamp| {
            if let Some((file, slot)) = files.find(stamp.position())
                && let Some(dead) = marks.get_mut(&file.number)
                && let Some(is_dead @ true) = dead.slots.get_mut(slot)
            {
                *is_dead = false;
                dead.bytes -= file.table.place(slot).len() as u64;
            }
        });
        if let Some((_, marks)) = self.marking.take_if(|_| is_complete) {
            self.marks = marks;
        }
        Ok(Some(step_bytes as u64))
    }

    /// What a rewrite of this file would copy.
    fn live_bytes(&self, file: &ValueFile) -> u64 {
        file.table.bytes() - self.marks.get(&file.number).map_or(0, |dead| dead.bytes)
    }

    fn report_wait(&mut self, files: &FileList, room: CleanupBudget, version: ClusterVersion) {
        let repairable = files.iter().filter(|file| file.is_damaged() && can_rewrite(file, version));
        let smallest = repairable.map(|file| self.live_bytes(file)).min();
        let missing_bytes = smallest.unwrap_or(0).saturating_sub(room.spare_bytes);
        if missing_bytes > 0 && !self.has_reported_wait {
            tracing::warn!(
                missing_bytes,
                "the repair of a value file waits for disk space; delete keys and compact, or enlarge the disk"
            );
        }
        self.has_reported_wait = missing_bytes > 0;
    }

    /// Chooses the next files to drop or to rewrite, unless a pass is running.
    fn choose(
        &self,
        blocks: &Blocks,
        files: &FileList,
        room: CleanupBudget,
        version: ClusterVersion,
    ) -> Option<Rewrite> {
        if self.marking.is_some() {
            return None;
        }
        let begin = |group: Vec<_>| Rewrite {
            group,
            next: (0, 0),
            content: Content::default(),
            method: Method::Copy,
        };
        let live = |file: &ValueFile| self.live_bytes(file);
        let dead: Vec<_> = files
            .iter()
            .filter(|file| live(file) == 0)
            .take(raft::drawn!(GROUP_FILES_MAX, 2))
            .cloned()
            .collect();
        if !dead.is_empty() {
            return Some(begin(dead));
        }
        let file_bytes_max = blocks.value_dir().file_bytes_max;
        let divisor = room.early_divisor(self.marks.values().map(|dead| dead.bytes).sum()).unwrap_or(2);
        let is_due = |file: &ValueFile| {
            (file.table.bytes() - live(file)) * divisor >= file.table.bytes() || file.is_damaged()
        };
        let is_small = |file: &ValueFile| live(file) * (raft::drawn!(SMALL_FILES, 2) as u64) < file_bytes_max;

        let is_ready = |file: &ValueFile| can_rewrite(file, version);
        let damaged = || files.iter().filter(|file| file.is_damaged());
        // The old files are freed only by the next snapshot, which needs space for the rows.
        let row_bytes = blocks.sizes().live_bytes;
        let repair_bytes: u64 = damaged().map(|file| live(file)).sum();
        // The scrub may find a further damaged file, and no snapshot is written before that is repaired too.
        let kept_bytes =
            if raft::mutant!("repairs-take-last-space") { 0 } else { row_bytes.max(files.largest_bytes()) };
        let lacks_room = damaged().next().is_some() && repair_bytes + kept_bytes > room.spare_bytes;
        let may_link = (lacks_room || room.is_low) && !raft::mutant!("twin-copied");
        if let Some(file) = damaged().find(|file| may_link && is_ready(file) && file.may_have_twin()) {
            return Some(Rewrite { method: Method::Link, ..begin(vec![file.clone()]) });
        }
        if lacks_room {
            let file = damaged().find(|file| is_ready(file) && live(file) <= room.spare_bytes)?;
            let method = if raft::mutant!("damaged-link-kept") { Method::Copy } else { Method::CopyAndFree };
            return Some(Rewrite { method, ..begin(vec![file.clone()]) });
        }
        let spare_bytes = room.spare_bytes - repair_bytes;
        let intact_bytes_max = if room.is_low {
            // The cleanup reserve has room for the rows with a margin, and for one file. A larger file would make it grow.
            spare_bytes.saturating_sub(store_bytes(row_bytes)).min(files.largest_bytes())
        } else if raft::mutant!("merge-fills-disk") {
            spare_bytes.saturating_sub(row_bytes)
        } else {
            // Clients write meanwhile. If that left less than the critical limit, they could not even delete.
            spare_bytes.saturating_sub(row_bytes) / 2
        };
        (0..files.len()).find_map(|first| {
            let (mut bytes, mut intact_bytes) = (0, 0);
            let group = files.iter().skip(first).take(raft::drawn!(GROUP_FILES_MAX, 2)).take_while(|file| {
                let fits = bytes == 0 || bytes + live(file) <= file_bytes_max;
                bytes += live(file);
                intact_bytes += if file.is_damaged() { 0 } else { live(file) };
                fits && intact_bytes <= intact_bytes_max && (is_due(file) || is_small(file)) && is_ready(file)
            });
            let group: Vec<_> = group.cloned().collect();
            (group.len() >= raft::drawn!(SMALL_FILES, 2) || group.iter().any(|file| is_due(file)))
                .then(|| begin(group))
        })
    }

    /// Copies the next live records. After the last one, it replaces the files.
    fn rewrite(
        &mut self,
        mut rewrite: Rewrite,
        blocks: &Blocks,
        step_bytes: usize,
        version: ClusterVersion,
    ) -> Result<Option<u64>, StoreError> {
        let Rewrite { group, next: (at, slot), content, method } = &mut rewrite;
        let (mut bytes, mut open) = (0, None);
        let mut rows = blocks.rows();
        while let Some(file) = group.get(*at) {
            if bytes >= step_bytes {
                self.rewrite = Some(rewrite);
                return Ok(Some(bytes as u64));
            }
            let is_dead =
                self.marks.get(&file.number).is_some_and(|dead| dead.slots.get(*slot) == Some(&true));
            if !is_dead && let Some(record) = file.record(*slot, &mut open, &mut rows)? {
                let position = file.table.position(*slot);
                content.push(position, &record);
                content.fingerprints.copy(&file.fingerprints, position);
                bytes += record.len();
            }
            (*at, *slot) = if *slot + 1 < file.table.len() { (*at, *slot + 1) } else { (*at + 1, 0) };
        }
        // A value was lost since the group was chosen.
        if !may_have_holes(version) && !content.table.holes().is_empty() {
            return Ok(Some(bytes as u64));
        }
        let twin = match &group[..] {
            [file] if *method == Method::Link && !content.is_empty() => match file.take_twin_with(content) {
                Some(twin) => Some(twin),
                // It is chosen again, for a copy.
                None => return Ok(Some(bytes as u64)),
            },
            _ => None,
        };
        let new = match &twin {
            _ if content.is_empty() => Ok(None),
            Some((path, twin)) => blocks.value_dir().link(path, twin).map(Some),
            None => blocks.value_dir().write(content).map(Some),
        };
        job_step("rewrite/file-written");
        match new.and_then(|new| replace(blocks, group, new.as_slice())) {
            // The twin was removed just now. The next attempt writes a copy.
            Err(error)
                if twin.is_some() && error.source.kind() == ErrorKind::NotFound && blocks.is_unharmed() =>
            {
                return Ok(Some(bytes as u64));
            }
            Err(error) if error.source.kind() == ErrorKind::StorageFull && blocks.is_unharmed() => {
                tracing::warn!(%error, "stopped rewriting a value file; unused space is freed later");
                return blocks.value_dir().remove_unused().map(|_| None);
            }
            replaced => replaced?,
        }
        group.iter().for_each(|file| _ = self.marks.remove(&file.number));
        if *method == Method::CopyAndFree {
            group.iter().for_each(|file| give_up_unless_needed(file, blocks));
        }
        Ok(Some(step_bytes as u64))
    }
}

/// Has a replaced file freed in the snapshot too, unless it may have the only copy of something.
fn give_up_unless_needed(file: &ValueFile, blocks: &Blocks) {
    if !may_be_linked_as_remains(file, blocks) && !file.may_have_content_of_another(blocks.files().iter()) {
        blocks.value_dir().give_up(file.number);
    }
}

/// Whether the file has a lost value whose bytes could not be read. Its [remains](crate::store::values::Remains) are then another name of
/// the file, and may be readable again one day.
fn may_be_linked_as_remains(file: &ValueFile, blocks: &Blocks) -> bool {
    let lost: Vec<_> = file.lacking().into_iter().map(|(slot, _)| file.table.position(slot)).collect();
    !lost.is_empty()
        && (blocks.value_dir().remains.may_keep_file_of(&lost) || raft::mutant!("lost-value-keeps-link"))
}

/// Release 0.2.0 takes a hole for damage, and gives up its store.
fn may_have_holes(version: ClusterVersion) -> bool {
    version >= ClusterVersion::V4 || raft::mutant!("hole-too-early")
}

/// The values of a file below `floor`, if there are any.
fn below(file: &ValueFile, floor: Revision) -> Option<Dead> {
    let slots = (0..file.table.len()).take_while(|slot| file.table.position(*slot).revision < floor).count();
    Some(Dead { slots: vec![true; slots], bytes: file.table.place(slots.checked_sub(1)?).end as u64 })
}

/// Replaces files of a store, atomically and durably.
fn replace(blocks: &Blocks, old: &[Arc<ValueFile>], new: &[Arc<ValueFile>]) -> Result<(), StoreError> {
    let (engine, mut batch) = (blocks.engine(), Vec::new());
    checkpoint::value_file_rows(engine, old, new, &mut batch)?;
    summary::add(blocks, &mut batch)?;
    batch.sort_unstable();
    engine.reserve_for_write(&batch)?;
    let flush = |()| if raft::mutant!("value-freed-early") { Ok(()) } else { engine.flush() };
    engine.write(batch).and_then(flush).inspect_err(|_| blocks.value_dir().freeze())?;
    job_step("rewrite/committed");
    blocks.set_files(blocks.files().changed(old, new));
    raft::sometimes!("values/files-replaced");
    // The old files had values of the revisions after `after`, up to `revision`.
    let after = old.iter().map(|file| file.table.first().revision.saturating_sub(1)).min();
    let revision = old.iter().map(|file| file.table.last().revision).max();
    tracing::debug!(target: STORAGE, old = old.len(), new = new.len(), after, revision, "replaced value files");
    if let Some(file) = old.iter().find(|file| file.is_damaged()) {
        raft::sometimes!("values/repaired");
        tracing::info!(file = %file.path().display(), "replaced a damaged value file");
    }
    Ok(())
}
