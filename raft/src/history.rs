//! An outline of the committed entries, by which two members notice that they have different ones.
//!
//! Raft rules that out, unless a member has lost what it had promised, as when its disk is put back to an earlier state. The logs show
//! it only while they reach back to where the histories part. Afterwards one member's snapshot would silently replace the other's writes.
//!
//! So each member keeps a few [marks](Mark) of each term in the file `history`, and sends them before its other messages. Terms never
//! decrease along a log (§3.3), so marks of one history are in order. Two leaders may even have had the same term. The checksums of
//! some early entries of that term then differ.
//!
//! A member takes no messages from a *stranger*, whose marks contradict its own. It stops if the other voters are no majority.

#![cfg_attr(not(test), warn(clippy::unwrap_used, clippy::expect_used, clippy::indexing_slicing))]

use std::collections::{BTreeMap, VecDeque};
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::BytesMut;
use serde::{Deserialize, Serialize};

use crate::codec::{decode_body, encode_frame, first_frame};
use crate::core::{Entry, Index, LogId, NodeId, Payload, Term};
use crate::datadir;
use crate::disk::bad_sectors::is_caused_by_process;
use crate::disk::{Disk, OpenMode};

/// The name of the file in a data directory.
pub const HISTORY_FILE: &str = datadir::HISTORY;

/// It has the same bytes. Release 0.3.0 ignores it, so it may lack the newest marks, and counts only if the file itself is unusable.
pub(crate) const HISTORY_COPY_FILE: &str = datadir::HISTORY_COPY;

/// The file is one [frame](crate::codec) with this number, the member's incarnation, and the marks.
const FORMAT: u32 = 1;

const FILE_BYTES_MAX: u32 = 16 << 10;

/// Enough for the last 42 terms that had a leader.
const MARKS_MAX: usize = 256;

/// Of how many peers the outlines are kept. The lowest ids are those of the oldest members.
const OUTLINES_MAX: usize = 128;

/// Which entries after the first one of a term get a mark.
const SAMPLES: [u64; 4] = [1, 4, 16, 64];

/// The entries between the first two of those. They get a mark only when the files of a stopped member are compared.
const CLOSE_SAMPLES: [u64; 2] = [2, 3];

/// A committed entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Mark {
    id: LogId,
    /// Only samples have one. See [`checksum`].
    checksum: Option<u32>,
}

impl Mark {
    fn contradicts(&self, other: &Self) -> bool {
        let (a, b) = (self.id, other.id);
        let differs = self.checksum.zip(other.checksum).is_some_and(|(ours, its)| ours != its);
        (a.index <= b.index && a.term > b.term)
            || (a.index >= b.index && a.term < b.term)
            || (a.index == b.index && differs && !crate::mutant!("history-unsampled"))
    }
}

/// The CRC of a command, or of the members' ids in a configuration. Addresses are left out, because a member may override them.
/// All releases must compute the same, or their members become strangers.
fn checksum(payload: &Payload) -> u32 {
    match payload {
        Payload::Command(command) => crc32c::crc32c(command),
        Payload::Configuration(configuration) if !crate::mutant!("changes-alike") => {
            let sets = [&configuration.voters, &configuration.voters_outgoing, &configuration.learners];
            let words = sets.into_iter().flat_map(|ids| ids.iter().map(|id| id.0).chain([ids.len() as u64]));
            words.fold(0, |crc, word| crc32c::crc32c_append(crc, &word.to_le_bytes()))
        }
        _ => 0,
    }
}

/// Whether this entry is a sample of the term that begins at `term_start`.
fn is_sample(index: Index, term_start: Option<Index>) -> bool {
    term_start.is_some_and(|start| SAMPLES.contains(&index.0.saturating_sub(start.0)))
}

/// The marks of one member at one time.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Outline(Vec<Mark>);

impl Outline {
    /// That of a stopped member with this incarnation, whose entries up to `committed` are committed. It does not read the log.
    #[must_use]
    pub fn load(disk: &dyn Disk, dir: &Path, incarnation: u64, committed: LogId) -> Self {
        let history = History::load(disk, dir, incarnation);
        history.jump_to(committed);
        history.outline()
    }

    pub(crate) const fn empty() -> Self {
        Self(Vec::new())
    }

    /// Whether this member has committed entries beyond the other's last one. The empty outline of release 0.2.0 shows nothing.
    pub(crate) fn is_longer_than(&self, other: &Self) -> bool {
        self.0.last().zip(other.0.last()).is_some_and(|(ours, its)| ours.id.index > its.id.index)
    }

    /// Without the marks that cannot be in a log that ends with `last`.
    pub(crate) fn up_to(mut self, last: LogId) -> Self {
        self.0.retain(|mark| mark.id.term <= last.term && mark.id.index <= last.index);
        self
    }

    /// Without the marks after `last`. One of an earlier term stays, whatever its index: a log that ends with `last` must have it.
    pub(crate) fn without_later_than(mut self, last: LogId) -> Self {
        self.0.retain(|mark| mark.id <= last);
        self
    }

    /// Replaces the file and its copy. A crash may keep the old ones.
    pub(crate) fn store(&self, disk: &dyn Disk, dir: &Path, incarnation: u64) -> io::Result<()> {
        let mut bytes = BytesMut::new();
        encode_frame(&(FORMAT, incarnation, &self.0), FILE_BYTES_MAX, &mut bytes)
            .map_err(io::Error::other)?;
        datadir::replace(disk, dir, datadir::HISTORY_STAGED, &[HISTORY_FILE, HISTORY_COPY_FILE], &bytes)
    }

    /// Whether both have an equal checksum for the entry `first`, or for a later one of its term.
    pub(crate) fn agrees_since(&self, first: LogId, other: &Self) -> bool {
        let is_witness = |mark: &Mark| {
            mark.checksum.is_some() && mark.id.term == first.term && mark.id.index >= first.index
        };
        self.0.iter().any(|mark| is_witness(mark) && other.0.contains(mark))
    }

    pub(crate) fn last_sample_of(&self, term: Term) -> Option<LogId> {
        self.0.iter().rfind(|mark| mark.checksum.is_some() && mark.id.term == term).map(|mark| mark.id)
    }

    /// A member that has joined by a snapshot samples other entries than its leader. This adds those of them that this member has
    /// committed, and can still `read`.
    pub(crate) fn add_samples_of(&mut self, other: &Self, read: impl Fn(Index) -> Option<Entry>) {
        let head = self.0.last().map_or(LogId::ZERO, |last| last.id);
        let mut state = State { marks: std::mem::take(&mut self.0).into(), head, ..State::default() };
        for sample in other.0.iter().filter(|mark| mark.checksum.is_some() && mark.id.index <= head.index) {
            if let Some(entry) = read(sample.id.index) {
                state.insert(Mark { id: entry.log_id(), checksum: Some(checksum(&entry.payload)) });
            }
        }
        self.0 = state.marks.into();
    }

    /// Whether the two members have committed different entries.
    #[must_use]
    pub fn contradicts(&self, other: &Self) -> bool {
        self.0.iter().any(|ours| other.0.iter().any(|its| ours.contradicts(its)))
    }
}

#[derive(Debug, Default)]
struct State {
    /// In the order of the log.
    marks: VecDeque<Mark>,
    /// The last committed entry.
    head: LogId,
    /// Counts the changes of `marks`.
    version: u64,
    /// The last outline of each peer. A later mark of this member may contradict it.
    outlines: BTreeMap<NodeId, Vec<Mark>>,
    /// The version with which those were compared last.
    compared: u64,
    /// With an entry at which the histories differ.
    strangers: BTreeMap<NodeId, Index>,
}

impl State {
    fn mark(&mut self, id: LogId, checksum: Option<u32>) {
        if self.marks.back().is_none_or(|last| last.id.index < id.index) && id.index > Index::ZERO {
            self.marks.push_back(Mark { id, checksum });
            self.marks.drain(..self.marks.len().saturating_sub(MARKS_MAX));
            self.version += 1;
        }
    }

    /// Adds a mark among the others, or gives the one that is there its checksum.
    fn insert(&mut self, mark: Mark) {
        let at = self.marks.partition_point(|other| other.id.index < mark.id.index);
        match self.marks.get_mut(at) {
            Some(other) if other.id.index == mark.id.index => {
                other.checksum = other.checksum.or(mark.checksum)
            }
            _ => self.marks.insert(at, mark),
        }
        self.marks.drain(..self.marks.len().saturating_sub(MARKS_MAX));
        self.version += 1;
    }

    fn advance(&mut self, id: LogId) {
        if id.index > self.head.index {
            if id.term != self.head.term {
                self.mark(self.head, None);
                self.mark(id, None);
            }
            self.head = id;
        }
    }

    /// The first entry of the head's term that this member has seen.
    fn term_start(&self) -> Option<Index> {
        self.marks.iter().rev().take_while(|it| it.id.term == self.head.term).last().map(|it| it.id.index)
    }

    fn judge(&mut self, peer: NodeId) -> Option<Index> {
        let ours = self.outline();
        let differs = |mark: &Mark| {
            let other = ours.iter().find(|it| it.contradicts(mark))?;
            Some(other.id.index.min(mark.id.index))
        };
        let its = self.outlines.get(&peer).into_iter().flatten();
        let at = its.filter(|_| !crate::mutant!("history-uncompared")).find_map(differs);
        match at {
            Some(at) => self.strangers.insert(peer, at),
            None => self.strangers.remove(&peer),
        };
        at
    }

    fn outline(&self) -> Vec<Mark> {
        let head = Mark { id: self.head, checksum: None };
        let is_new = self.head.index > self.marks.back().map_or(Index::ZERO, |last| last.id.index);
        self.marks.iter().copied().chain(is_new.then_some(head)).collect()
    }
}

/// The outline of one member. Clones share it.
#[derive(Clone, Debug, Default)]
pub(crate) struct History(Arc<Mutex<State>>);

fn read_bytes(disk: &dyn Disk, path: &Path) -> io::Result<Vec<u8>> {
    let file = disk.open(path, OpenMode::Read)?;
    let mut bytes = vec![0; file.len()?.min(FILE_BYTES_MAX.into()) as usize];
    file.read_at(&mut bytes, 0)?;
    Ok(bytes)
}

/// The incarnation and the marks in a file. `None` if it is missing or damaged.
fn decode(disk: &dyn Disk, path: &Path) -> Option<(u64, VecDeque<Mark>)> {
    let bytes = read_bytes(disk, path).ok()?;
    let (format, owner, marks): (u32, u64, VecDeque<Mark>) =
        decode_body(first_frame(&bytes, FILE_BYTES_MAX).ok()??).ok()?;
    (format == FORMAT).then_some((owner, marks))
}

/// The marks in a file of this member. An interrupted recovery, or one of 0.3.0, leaves the files of an earlier incarnation behind.
fn read(disk: &dyn Disk, path: &Path, incarnation: u64) -> Option<VecDeque<Mark>> {
    let (owner, marks) = decode(disk, path)?;
    (owner == incarnation && !crate::mutant!("history-forgotten")).then_some(marks)
}

/// The last entry in either file of this member, or [`LogId::ZERO`].
pub(crate) fn last_committed(disk: &dyn Disk, dir: &Path, incarnation: u64) -> LogId {
    let last = |name| Some(read(disk, &dir.join(name), incarnation)?.back()?.id);
    last(HISTORY_FILE).max(last(HISTORY_COPY_FILE)).unwrap_or_default()
}

/// The last sample in either file of this member, or [`LogId::ZERO`]. Unlike other marks, a sample never comes from a snapshot.
pub(crate) fn last_sample(disk: &dyn Disk, dir: &Path, incarnation: u64) -> LogId {
    let last =
        |name| Some(read(disk, &dir.join(name), incarnation)?.iter().rfind(|it| it.checksum.is_some())?.id);
    last(HISTORY_FILE).max(last(HISTORY_COPY_FILE)).unwrap_or_default()
}

/// The files of the outline that exist, but are damaged.
#[must_use]
pub fn damaged_outlines(disk: &dyn Disk, dir: &Path) -> Vec<PathBuf> {
    let is_damaged = |path: &PathBuf| disk.exists(path).unwrap_or(true) && decode(disk, path).is_none();
    [HISTORY_FILE, HISTORY_COPY_FILE].map(|name| dir.join(name)).into_iter().filter(is_damaged).collect()
}

/// Whether the outline was written on another disk than the one with this incarnation.
#[must_use]
pub fn is_outline_foreign(disk: &dyn Disk, dir: &Path, incarnation: u64) -> bool {
    decode(disk, &dir.join(HISTORY_FILE)).is_some_and(|(owner, _)| owner != incarnation)
}

impl History {
    /// Reads the outline at a start, and writes both files again unless they agree.
    pub(crate) fn open(disk: &dyn Disk, dir: &Path, incarnation: u64) -> io::Result<Self> {
        for path in damaged_outlines(disk, dir) {
            if let Some(error) = read_bytes(disk, &path).err().filter(is_caused_by_process) {
                return Err(io::Error::new(error.kind(), format!("cannot read {}: {error}", path.display())));
            }
            tracing::error!(file = %path.display(), "an outline of the committed entries is damaged; check the disk");
        }
        let history = Self::load(disk, dir, incarnation);
        let [file, copy] =
            [HISTORY_FILE, HISTORY_COPY_FILE].map(|name| read(disk, &dir.join(name), incarnation));
        if file.is_none() && is_outline_foreign(disk, dir, incarnation) {
            tracing::warn!(
                "the file {HISTORY_FILE} is from another member or from before a recovery, and is replaced"
            );
        } else if file == copy {
            return Ok(history);
        }
        match history.store(disk, dir, incarnation) {
            // A node must start on a full disk. Its next mark tries again.
            Err(error) if matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded) => {
                Ok(history)
            }
            stored => stored.map(|()| history),
        }
    }

    /// Reads the file, or else its copy. Without either, the outline is empty.
    pub(crate) fn load(disk: &dyn Disk, dir: &Path, incarnation: u64) -> Self {
        let mut marks = read(disk, &dir.join(HISTORY_FILE), incarnation);
        if marks.is_none() && !crate::mutant!("outline-uncopied") {
            marks = read(disk, &dir.join(HISTORY_COPY_FILE), incarnation);
        }
        let marks = marks.unwrap_or_default();
        let head = marks.back().map_or(LogId::ZERO, |last| last.id);
        Self(Arc::new(Mutex::new(State { marks, head, ..State::default() })))
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.lock().marks.is_empty()
    }

    /// See [`Outline::store`].
    pub(crate) fn store(&self, disk: &dyn Disk, dir: &Path, incarnation: u64) -> io::Result<()> {
        self.outline().store(disk, dir, incarnation)
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// These entries are committed.
    pub(crate) fn extend(&self, entries: &[Entry]) {
        let mut state = self.lock();
        let mut start = state.term_start();
        for entry in entries {
            let is_new_term = entry.term != state.head.term;
            state.advance(entry.log_id());
            start = if is_new_term { state.term_start() } else { start };
            let is_skipped =
                crate::mutant!("changes-unsampled") && !matches!(entry.payload, Payload::Command(_));
            if is_sample(entry.index, start) && !is_skipped {
                state.mark(entry.log_id(), Some(checksum(&entry.payload)));
            }
        }
    }

    /// Takes the missing marks up to `committed` from the log, which begins after `log_start`. The file is written only now and then,
    /// so a member may have stopped without the samples of its last term. Only samples are `read`, and unreadable ones are left out.
    pub(crate) fn complete_from_log(
        &self,
        committed: LogId,
        log_start: Index,
        term_at: impl Fn(Index) -> Option<Term>,
        mut read: impl FnMut(Index) -> Option<Entry>,
    ) {
        // Only a log that has this entry is known to have the committed ones before it (Log Matching, §3.5).
        if term_at(committed.index) != Some(committed.term) || crate::mutant!("outline-incomplete") {
            return;
        }
        let mut state = self.lock();
        for index in (state.head.index.max(log_start).0 + 1..=committed.index.0).map(Index) {
            let Some(term) = term_at(index) else { continue };
            state.advance(LogId { term, index });
            if is_sample(index, state.term_start())
                && let Some(entry) = read(index)
            {
                state.mark(entry.log_id(), Some(checksum(&entry.payload)));
            }
        }
    }

    /// Two copies of an only voter can lead the same term, and begin it with an equal entry. If one of them takes only a write or two,
    /// no other sample shows that they differ. So this adds the [`CLOSE_SAMPLES`] of each term, as far as they can be `read`.
    pub(crate) fn add_close_samples(&self, mut read: impl FnMut(Index) -> Option<Entry>) {
        let mut state = self.lock();
        let mut term_starts = Vec::from_iter(state.marks.iter().map(|mark| mark.id));
        term_starts.dedup_by_key(|id| id.term);
        for start in term_starts {
            for offset in CLOSE_SAMPLES {
                let index = Index(start.index.0.saturating_add(offset));
                if index <= state.head.index
                    && let Some(entry) = read(index)
                    && entry.term == start.term
                    && !crate::mutant!("short-fork-unsampled")
                {
                    state.insert(Mark { id: entry.log_id(), checksum: Some(checksum(&entry.payload)) });
                }
            }
        }
    }

    /// A state ends with this entry.
    pub(crate) fn jump_to(&self, last: LogId) {
        self.lock().advance(last);
    }

    pub(crate) fn outline(&self) -> Outline {
        Outline(self.lock().outline())
    }

    /// Changes when there is a new mark.
    pub(crate) fn version(&self) -> u64 {
        self.lock().version
    }

    /// What to send to a peer that has got the outline of version `sent`, if any.
    pub(crate) fn news(&self, sent: &mut Option<u64>) -> Option<Vec<Mark>> {
        let state = self.lock();
        (sent.replace(state.version) != Some(state.version))
            .then(|| state.outline())
            .filter(|it| !it.is_empty())
    }

    /// Compares a peer's outline with this one. Returns an entry at which they differ.
    pub(crate) fn compare(&self, peer: NodeId, its: &[Mark]) -> Option<Index> {
        let mut state = self.lock();
        if state.outlines.len() >= OUTLINES_MAX
            && let Some((oldest, _)) = state.outlines.pop_first()
        {
            state.strangers.remove(&oldest);
        }
        state.outlines.insert(peer, its.iter().take(MARKS_MAX + 1).copied().collect());
        state.judge(peer)
    }

    /// The peers whose last outline contradicts this one.
    pub(crate) fn strangers(&self) -> BTreeMap<NodeId, Index> {
        let state = &mut *self.lock();
        if std::mem::replace(&mut state.compared, state.version) != state.version {
            for peer in Vec::from_iter(state.outlines.keys().copied()) {
                state.judge(peer);
            }
        }
        state.strangers.clone()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::core::Configuration;
    use crate::disk::RealDisk;

    /// Entries from their terms, which all have this command.
    fn log(terms: &[u64], command: &'static str) -> Vec<Entry> {
        let entry = |(index, term): (u64, &u64)| Entry {
            term: Term(*term),
            index: Index(index),
            payload: Payload::Command(command.into()),
        };
        (1..).zip(terms).map(entry).collect()
    }

    fn of(entries: &[Entry]) -> History {
        let history = History::default();
        history.extend(entries);
        history
    }

    fn differ(a: &History, b: &History) -> bool {
        let outline = b.lock().outline();
        a.compare(NodeId(2), &outline).is_some()
    }

    fn terms() -> impl Strategy<Value = Vec<u64>> {
        prop::collection::vec(1..6_u64, 1..40).prop_map(|mut terms| {
            terms.sort_unstable();
            terms
        })
    }

    #[test]
    fn a_change_of_members_differs_from_other_entries_of_the_same_term() {
        let outline = |payload| {
            let entry = |index, payload| Entry { term: Term(1), index: Index(index), payload };
            let history = History::default();
            history.extend(&[entry(1, Payload::Command("first".into())), entry(2, payload)]);
            history.outline()
        };
        let [change, other] =
            [1, 2].map(|id| outline(Payload::Configuration(Configuration::of_voters([NodeId(id)]))));
        assert!(change.contradicts(&other));
        assert!(change.contradicts(&outline(Payload::Command("put".into()))) && !change.contradicts(&change));
    }

    proptest! {
        #[test]
        fn outlines_differ_exactly_if_the_terms_of_an_entry_do(a in terms(), b in terms()) {
            let expected = a.iter().zip(&b).any(|(a, b)| a != b);
            prop_assert_eq!(differ(&of(&log(&a, "x")), &of(&log(&b, "x"))), expected);
        }

        #[test]
        fn the_log_has_the_marks_that_were_not_stored(terms in terms(), stored in 0..40_usize) {
            let entries = log(&terms, "x");
            let history = of(&entries[..stored % entries.len()]);
            let read = |index: Index| entries.get(index.0 as usize - 1).cloned();
            history.complete_from_log(entries.last().unwrap().log_id(), Index::ZERO, |index| Some(read(index)?.term), read);
            prop_assert_eq!(history.outline(), of(&entries).outline());
        }

        #[test]
        fn snapshots_and_replays_of_one_log_never_differ(terms in terms(), parts in prop::collection::vec((0..40_usize, 0..9_usize), 0..6)) {
            let (entries, history) = (log(&terms, "x"), History::default());
            for (from, count) in parts {
                let part = &entries[from % entries.len()..];
                history.jump_to(part[0].log_id());
                history.extend(&part[..count.min(part.len())]);
                prop_assert!(!differ(&history, &of(&entries)) && !differ(&of(&entries), &history));
            }
        }
    }

    #[test]
    fn two_leaders_of_one_term_differ_in_their_commands() {
        let (ours, terms) = (of(&log(&[1; 3], "x")), [1; 900]);
        assert!(differ(&ours, &of(&log(&terms, "y"))) && ours.strangers().contains_key(&NodeId(2)));
        assert!(!differ(&ours, &of(&log(&terms, "x"))) && ours.strangers().is_empty());
    }

    #[test]
    fn the_logs_of_stopped_members_show_a_fork_of_one_write() {
        let stopped = |entries: &[Entry]| {
            let history = of(entries);
            history.add_close_samples(|index| entries.get(index.0 as usize - 1).cloned());
            history.outline()
        };
        let recovered = log(&[1, 2, 2, 2, 2, 2, 2, 3], "x");
        for length in 3..=6 {
            let mut copy = recovered[..length].to_vec();
            assert!(!stopped(&copy).contradicts(&stopped(&recovered)));
            copy[length - 1].payload = Payload::Command("y".into());
            assert!(stopped(&copy).contradicts(&stopped(&recovered)), "entry {length}");
        }
    }

    #[test]
    fn a_peer_becomes_a_stranger_when_this_member_commits_another_entry() {
        let (entries, ours) = (log(&[1; 3], "x"), History::default());
        assert!(!differ(&ours, &of(&log(&[1; 900], "y"))));
        ours.extend(&entries);
        assert_eq!(ours.strangers(), [(NodeId(2), Index(2))].into());
    }

    #[test]
    fn the_file_keeps_its_format_and_counts_only_if_it_is_intact_and_of_this_member() {
        let temporary = tempfile::tempdir().unwrap();
        let (dir, history) = (temporary.path(), of(&log(&[1, 1, 1, 3], "x")));
        history.store(&RealDisk, dir, 7).unwrap();
        let load = |incarnation| History::load(&RealDisk, dir, incarnation).lock().outline();
        assert_eq!((load(7), load(8)), (history.lock().outline(), Vec::new()));
        let mut bytes = std::fs::read(dir.join(HISTORY_FILE)).unwrap();
        let command = postcard::to_stdvec(&crc32c::crc32c(b"x")).unwrap();
        assert_eq!(bytes[8..], [&[1, 7, 4, 1, 1, 0, 1, 2, 1][..], &command, &[1, 3, 0, 3, 4, 0]].concat());
        bytes[12] ^= 1;
        std::fs::write(dir.join(HISTORY_FILE), bytes).unwrap();
        std::fs::remove_file(dir.join(HISTORY_COPY_FILE)).unwrap();
        assert_eq!(load(7), []);
    }

    #[test]
    fn either_file_restores_the_other() {
        let temporary = tempfile::tempdir().unwrap();
        let dir = temporary.path();
        let history = of(&log(&[1, 1, 1, 3], "x"));
        history.store(&RealDisk, dir, 7).unwrap();
        for path in [HISTORY_FILE, HISTORY_COPY_FILE, HISTORY_FILE].map(|name| dir.join(name)) {
            std::fs::write(&path, "damaged").unwrap();
            assert_eq!(damaged_outlines(&RealDisk, dir), std::slice::from_ref(&path));
            assert_eq!(History::open(&RealDisk, dir, 7).unwrap().outline(), history.outline());
            std::fs::remove_file(path).unwrap();
            assert_eq!(History::open(&RealDisk, dir, 7).unwrap().outline(), history.outline());
        }
    }

    #[test]
    fn the_longest_outline_fits_into_the_file() {
        let terms: Vec<u64> = (0..2_000).map(|number| u64::MAX / 4 + number / 2).collect();
        let (temporary, history) = (tempfile::tempdir().unwrap(), of(&log(&terms, "x")));
        history.store(&RealDisk, temporary.path(), u64::MAX).unwrap();
        assert_eq!(History::load(&RealDisk, temporary.path(), u64::MAX).lock().marks.len(), MARKS_MAX);
    }
}
