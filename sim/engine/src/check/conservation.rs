//! Conservation: if the faults leave an intact copy of an acknowledged value on some disk, no node removes the last one.
//!
//! The rule knows no format. Clients write [values](value) that name themselves and cannot be compressed, and a [`Census`] looks for
//! their bytes in every file. A value is *owed* until a fault destroys its last usable copy. These copies are not usable:
//!
//! - One in the log, once a snapshot of that node has the value. It may drop the entry at any time, and cannot know of later damage.
//! - One in a log with damage, once the value has been in a file. A log can only be read in order.
//! - One that only an unfinished snapshot links. That link is garbage, and its node cannot know that the store's file is gone.
//! - One in a link of a snapshot that a fault has damaged or removed, or of an earlier one, if the store has moved the value. Only a snapshot has the
//!   table of the old file.
//! - One in the file of an unfinished checkpoint. No row names it, so a start removes it and reads the log again.
//! - One in a snapshot's own file, which can only be read as a whole.
//! - One in a lost store whose other files are damaged too. Nothing may say any more where its values are.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::path::{Path, PathBuf};

use crate::env::disk::SimDisk;
use crate::explain::trace::hash;
use crate::random::Random;

pub const RULE: &str = "conservation";

/// A value begins with this, its id and its length.
const MAGIC: [u8; 4] = [0xF5, b'v', b'a', b'l'];
const HEAD_BYTES: usize = 12;
/// The head of a frame is shorter than this.
const GAP_BYTES_MAX: usize = 32;

/// The value with this id.
pub fn value(id: u32, bytes: u32) -> Vec<u8> {
    let (mut value, mut random) =
        ([MAGIC, id.to_le_bytes(), bytes.to_le_bytes()].concat(), Random::new(id.into()));
    while value.len() < bytes as usize {
        value.extend(random.next_u64().to_le_bytes());
    }
    value.truncate(HEAD_BYTES.max(bytes as usize));
    value
}

/// The id and the length of the value that these bytes begin with, if it is intact.
pub fn id_of(bytes: &[u8]) -> Option<(u32, usize)> {
    let (id, rest) = bytes.strip_prefix(&MAGIC)?.split_first_chunk()?;
    let (id, length) = (u32::from_le_bytes(*id), u32::from_le_bytes(*rest.first_chunk()?));
    (bytes.get(..length as usize)? == value(id, length)).then_some((id, length as usize))
}

/// The intact values in some bytes, with their places.
pub(crate) fn values_in(content: &[u8]) -> Vec<(u32, Range<usize>)> {
    find_values(content, id_of)
}

/// Like [`id_of`] for the file of a snapshot, in which the head of a frame can stand in the middle of a value. The length includes
/// such heads.
fn id_across_frames(bytes: &[u8]) -> Option<(u32, usize)> {
    let (id, rest) = bytes.strip_prefix(&MAGIC)?.split_first_chunk()?;
    let (id, length) = (u32::from_le_bytes(*id), u32::from_le_bytes(*rest.first_chunk()?));
    // Damage may have changed the length.
    bytes.get(..length as usize)?;
    let whole = value(id, length);
    let mut missing = &whole[..];
    let mut at = 0;
    loop {
        let equal = missing.iter().zip(&bytes[at..]).take_while(|(a, b)| a == b).count();
        missing = &missing[equal..];
        at += equal;
        if missing.is_empty() {
            return Some((id, at));
        }
        let next = &missing[..missing.len().min(HEAD_BYTES)];
        at = (at + 1..=at + GAP_BYTES_MAX)
            .find(|at| bytes.get(*at..).is_some_and(|it| it.starts_with(next)))?;
    }
}

fn find_values(content: &[u8], id_of: fn(&[u8]) -> Option<(u32, usize)>) -> Vec<(u32, Range<usize>)> {
    let (mut found, mut at) = (Vec::new(), 0);
    while let Some(skipped) = content[at..].iter().position(|byte| *byte == MAGIC[0]) {
        at += skipped;
        let value = id_of(&content[at..]);
        found.extend(value.map(|(id, bytes)| (id, at..at + bytes)));
        at += value.map_or(1, |(_, bytes)| bytes);
    }
    found
}

/// The kinds of files.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    Log,
    Snapshot,
    File,
}

/// An intact copy of a value.
#[derive(Clone, Debug)]
pub(crate) struct Copy {
    pub(crate) node: u8,
    pub(crate) kind: Kind,
    pub(crate) path: PathBuf,
    pub(crate) bytes: Range<u64>,
    /// Whether its node can be expected to find it.
    is_usable: bool,
    /// Whether it is in a snapshot, or in a file that one links and so has verified.
    is_verified: bool,
}

impl Copy {
    const fn length(&self) -> u64 {
        self.bytes.end - self.bytes.start
    }
}

/// Where a node can be expected to find a value.
pub(crate) struct UsableFiles {
    pub(crate) segments: BTreeSet<PathBuf>,
    pub(crate) has_tables: bool,
}

/// The copies of all values at one moment.
#[derive(Default)]
pub(crate) struct Census {
    copies: BTreeMap<u32, Vec<Copy>>,
    snapshots: BTreeMap<u8, SnapshotFolder>,
    pub(crate) checkpoints: BTreeMap<u8, Checkpoints>,
}

/// How many checkpoints a node has finished since its start with this number.
#[derive(Clone, Copy)]
pub(crate) struct Checkpoints {
    pub(crate) start: u32,
    pub(crate) finished: u64,
    /// The highest number of a value file at the end of the last one.
    pub(crate) last_file: Option<u64>,
}

/// The newest snapshot of a node, and the highest number of a link.
#[derive(Clone, Default)]
struct SnapshotFolder {
    newest: Option<PathBuf>,
    last_link: Option<u64>,
    /// The hash of each snapshot file.
    hashes: BTreeSet<u64>,
}

pub(crate) fn value_file_number(path: &Path) -> Option<u64> {
    let is_value_file = path.parent()?.ends_with("store/values");
    if is_value_file { path.file_stem()?.to_str()?.parse().ok() } else { None }
}

fn link_number(path: &Path) -> Option<u64> {
    let is_link = path.parent()?.ends_with("snapshots/links");
    if is_link { path.file_name()?.to_str()?.parse().ok() } else { None }
}

impl Census {
    /// Adds the copies on a disk. `is_put` tells by the bytes before a value in the log whether that entry writes it.
    pub(crate) fn add(
        &mut self,
        node: u8,
        disk: &SimDisk,
        usable: &UsableFiles,
        is_put: impl Fn(&[u8]) -> bool,
    ) {
        for (path, _) in disk.files() {
            let folder = path.iter().nth(2).and_then(|name| name.to_str()).unwrap_or_default();
            let is_link = path.parent().is_some_and(|parent| parent.ends_with("links"));
            let is_staged = path.extension().is_some_and(|extension| extension == "tmp");
            let snapshots = self.snapshots.entry(node).or_default();
            snapshots.last_link = snapshots.last_link.max(link_number(&path));
            let content = disk.content(&path).unwrap_or_default();
            if folder == "snapshots" && path.extension().is_some_and(|extension| extension == "snap") {
                snapshots.hashes.insert(hash(&content));
                snapshots.newest = snapshots.newest.take().max(Some(path.clone()));
            }
            let (kind, is_usable) = match folder {
                _ if folder.starts_with("logs") => (Kind::Log, usable.segments.contains(&path)),
                "snapshots" if !is_link => (Kind::Snapshot, false),
                _ => (Kind::File, usable.has_tables),
            };
            let values = if kind == Kind::Snapshot {
                find_values(&content, id_across_frames)
            } else {
                values_in(&content)
            };
            for (id, Range { start, end }) in values {
                if kind != Kind::Log || is_put(&content[..start]) {
                    let (path, bytes) = (path.clone(), start as u64..end as u64);
                    self.copies.entry(id).or_default().push(Copy {
                        node,
                        kind,
                        path,
                        bytes,
                        is_usable,
                        is_verified: folder == "snapshots" && !is_staged,
                    });
                }
            }
        }
    }

    /// Whether one of these nodes has the value in a file of its store.
    pub(crate) fn is_usable_on(&self, id: u32, nodes: &[u8]) -> bool {
        self.of(id).any(|copy| copy.is_usable && copy.kind == Kind::File && nodes.contains(&copy.node))
    }

    pub(crate) fn of(&self, id: u32) -> impl Iterator<Item = &Copy> {
        self.copies.get(&id).into_iter().flatten()
    }
}

/// What the faults have destroyed so far.
#[derive(Default)]
pub(crate) struct Conservation {
    destroyed: BTreeSet<u32>,
    /// The values that have been outside of the logs.
    filed: BTreeSet<u32>,
    /// For a value and a node: the node's checkpoints when the value was last seen in one of its files.
    filed_at: BTreeMap<(u32, u8), Checkpoints>,
    /// The values that were in a node's files both before and after the end of a checkpoint, which therefore has them.
    checkpointed: BTreeSet<u32>,
    /// The values, each with a node that has verified a file with it.
    verified: BTreeSet<(u32, u8)>,
    /// The folder of each node when its newest snapshot was first seen. Later links are those of unfinished snapshots.
    finished: BTreeMap<u8, SnapshotFolder>,
    /// For a value and a node: the value's offset in the store's file, when it was last seen there.
    offsets: BTreeMap<(u32, u8), u64>,
    /// For a node and the hash of a snapshot: the highest number of a link when that snapshot was first seen. It has no later link.
    last_links: BTreeMap<(u8, u64), Option<u64>>,
    /// For each node: the highest of these numbers among the snapshots that faults have damaged or removed.
    last_link_of_damaged: BTreeMap<u8, Option<u64>>,
    /// The length of each value. Damage to the length in its head can make a copy look like an intact, shorter one.
    lengths: BTreeMap<u32, u64>,
    /// Where each value was seen last.
    last_seen: BTreeMap<u32, Vec<PathBuf>>,
}

impl Conservation {
    pub(crate) fn observe(&mut self, census: &Census) {
        for (node, now) in &census.snapshots {
            for hash in &now.hashes {
                self.last_links.entry((*node, *hash)).or_insert(now.last_link);
            }
            let finished = self.finished.entry(*node).or_default();
            if now.newest != finished.newest {
                *finished = now.clone();
            }
        }
        for (id, copies) in &census.copies {
            self.filed.extend(copies.iter().any(|copy| copy.kind != Kind::Log).then_some(*id));
            self.verified.extend(copies.iter().filter(|copy| copy.is_verified).map(|copy| (*id, copy.node)));
            self.last_seen.insert(*id, copies.iter().map(|copy| copy.path.clone()).collect());
            for copy in copies.iter().filter(|copy| copy.kind != Kind::Snapshot) {
                self.lengths.entry(*id).or_insert(copy.length());
            }
            for copy in copies.iter().filter(|copy| copy.kind == Kind::File) {
                self.observe_file(*id, copy.node, census.checkpoints[&copy.node]);
                if link_number(&copy.path).is_none() {
                    self.offsets.insert((*id, copy.node), copy.bytes.start);
                }
            }
        }
    }

    /// Takes the copies out of a census that are shorter than their value.
    pub(crate) fn drop_shortened(&self, census: &mut Census) {
        census.copies.retain(|id, copies| {
            copies.retain(|copy| self.lengths.get(id).is_none_or(|length| copy.length() >= *length));
            !copies.is_empty()
        });
    }

    fn observe_file(&mut self, id: u32, node: u8, now: Checkpoints) {
        // A new process may not have removed the unfinished files of the previous one yet.
        if now.finished == 0 {
            return;
        }
        let earlier = self.filed_at.insert((id, node), now);
        if earlier.is_some_and(|earlier| earlier.start == now.start && earlier.finished < now.finished) {
            self.checkpointed.insert(id);
        }
    }

    /// Records a fault by the copies before and after it. `before` must have been observed. Returns the values that the fault has destroyed.
    pub(crate) fn damaged(&mut self, before: &Census, after: &Census) -> Vec<u32> {
        // If a node has removed the last usable copy, a later fault does not excuse that.
        let mut were_there = BTreeSet::new();
        for (&id, copies) in &before.copies {
            if copies.iter().any(|copy| copy.kind == Kind::Snapshot || self.counts(id, copy)) {
                were_there.insert(id);
            }
        }
        // Only now, because it changes which copies count.
        self.note_damaged_snapshots(before, after);
        // This fault has taken the last file, whether its node could have found the value there or not.
        let is_filed = |census: &Census, id: u32| census.of(id).any(|copy| copy.kind == Kind::File);
        let was_taken = |id: u32| is_filed(before, id) && !is_filed(after, id);
        let is_destroyed = |id: &&u32| {
            self.is_owed(**id)
                && (were_there.contains(*id) || was_taken(**id) || self.was_only_logged(**id, before, after))
                && !after
                    .of(**id)
                    .any(|copy| self.counts(**id, copy) && !self.is_uncommitted(**id, copy, before))
        };
        let destroyed: Vec<u32> = before.copies.keys().filter(is_destroyed).copied().collect();
        self.destroyed.extend(&destroyed);
        destroyed
    }

    /// Whether a checkpoint that has not ended has just taken this copy from its node's log.
    fn is_uncommitted(&self, id: u32, copy: &Copy, before: &Census) -> bool {
        let last_file = before.checkpoints.get(&copy.node).and_then(|checkpoints| checkpoints.last_file);
        let is_newer =
            value_file_number(&copy.path).zip(last_file).is_some_and(|(number, last)| number > last);
        is_newer
            && before.of(id).any(|other| other.kind == Kind::Log && other.node == copy.node)
            && !self.checkpointed.contains(&id)
            && !self.verified.contains(&(id, copy.node))
    }

    fn note_damaged_snapshots(&mut self, before: &Census, after: &Census) {
        for (node, folder) in &before.snapshots {
            let Some(now) = after.snapshots.get(node) else { continue };
            for damaged in folder.hashes.difference(&now.hashes) {
                let highest = self.last_link_of_damaged.entry(*node).or_default();
                *highest = self.last_links[&(*node, *damaged)].max(*highest);
            }
        }
    }

    /// Whether a fault has taken a value that only logs had to have. A start removes the files of an unfinished checkpoint, and reads
    /// their values from the log again.
    fn was_only_logged(&self, id: u32, before: &Census, after: &Census) -> bool {
        before.of(id).all(|copy| copy.kind == Kind::Log)
            && !self.checkpointed.contains(&id)
            && self.verified.range((id, 0)..=(id, u8::MAX)).next().is_none()
            && after.of(id).next().is_none()
    }

    /// Whether a copy is usable, by the list at the top of this file.
    fn counts(&self, id: u32, copy: &Copy) -> bool {
        match copy.kind {
            Kind::Log if !self.filed.contains(&id) => true,
            Kind::Log => copy.is_usable && !self.verified.contains(&(id, copy.node)),
            Kind::Snapshot | Kind::File => {
                copy.is_usable && !self.is_unfinished_link(copy) && !self.is_link_without_table(id, copy)
            }
        }
    }

    fn is_link_without_table(&self, id: u32, copy: &Copy) -> bool {
        let Some(number) = link_number(&copy.path) else { return false };
        let last_link = self.last_link_of_damaged.get(&copy.node).copied().flatten();
        let is_moved = self.offsets.get(&(id, copy.node)).is_some_and(|offset| *offset != copy.bytes.start);
        is_moved && last_link.is_some_and(|last| number <= last)
    }

    fn is_unfinished_link(&self, copy: &Copy) -> bool {
        let Some(number) = link_number(&copy.path) else { return false };
        let last_link = self.finished.get(&copy.node).and_then(|folder| folder.last_link);
        last_link.is_none_or(|last| number > last)
    }

    pub(crate) fn is_owed(&self, id: u32) -> bool {
        !self.destroyed.contains(&id)
    }

    /// An owed value among `records` that has no copy, with the files in which it was last seen.
    pub(crate) fn vanished(&self, census: &Census, records: &[u32]) -> Vec<(u32, &[PathBuf])> {
        let gone = records.iter().filter(|id| self.is_owed(**id) && census.of(**id).next().is_none());
        gone.filter_map(|id| Some((*id, self.last_seen.get(id)?.as_slice()))).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_link_is_usable_unless_its_snapshot_is_gone_and_the_store_has_moved_the_value() {
        const SNAPSHOT: &str = "/n1/snapshots/1.snap";
        const STORED: &str = "/n1/store/values/2.values";
        let is_owed_after = |offset: usize, lost: &[&str]| {
            let disk = SimDisk::new(1);
            let stored = [vec![0; offset], value(7, 100)].concat();
            for (path, content) in
                [(SNAPSHOT, vec![1]), ("/n1/snapshots/links/1", value(7, 100)), (STORED, stored)]
            {
                let path = Path::new(path);
                raft::disk::Disk::create_dir_all(&disk, path.parent().unwrap()).unwrap();
                disk.put_file(path, &content).unwrap();
            }
            let census = || {
                let mut census = Census::default();
                census.add(1, &disk, &UsableFiles { segments: BTreeSet::new(), has_tables: true }, |_| true);
                census.checkpoints.insert(1, Checkpoints { start: 1, finished: 1, last_file: None });
                census
            };
            let mut conservation = Conservation::default();
            for path in lost {
                let before = census();
                conservation.observe(&before);
                disk.lose_name(Path::new(path)).unwrap();
                conservation.damaged(&before, &census());
            }
            conservation.is_owed(7)
        };
        assert!(is_owed_after(50, &[STORED]));
        assert!(is_owed_after(0, &[SNAPSHOT, STORED]));
        assert!(!is_owed_after(50, &[SNAPSHOT, STORED]));
        assert!(!is_owed_after(50, &[STORED, SNAPSHOT]));
    }

    #[test]
    fn a_value_is_found_across_a_frame_head_but_not_with_a_changed_byte() {
        let whole = value(7, 100);
        let mut split = [&whole[..40], &[0; 17], &whole[40..]].concat();
        assert_eq!((id_of(&split), id_across_frames(&split)), (None, Some((7, 117))));
        split[80] ^= 1;
        assert_eq!(id_across_frames(&split), None);
    }
}
