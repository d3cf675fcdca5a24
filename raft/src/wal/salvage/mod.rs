//! Mends damaged logs, with the intact entries of all members that are left.
//!
//! Entries with the same index and term are the same, and so are all before them (Log Matching, §3.5). So an entry can come from any
//! member, even from a part of its log that was truncated. A log is mended backwards from its newest intact entry. The entry before
//! another has the same term if any earlier entry of that term is known, because one leader wrote both. Otherwise a segment must show
//! which it is. An entry of which no copy is intact is a *hole*.
//!
//! A segment that is missing, or has lost its header, may have truncated the entries before it. These count only as far as later entries of
//! the same term, or a state, confirm them.

mod scan;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use crate::core::{Entry, Index, LogId, Payload, Term, Terms};
use crate::disk::{File, OpenMode, SharedDisk, is_damage, read_despite_damage};

use super::content::Content;
use super::cut::Cut;
use super::error::Context;
use super::extent::Extent;
use super::folder::sequence_of;
use super::format::{Header, Salt, check_record};
use super::{Fault, WalError, WalIdentity};
use scan::{RecordAt, Scanner, Seen};

/// Collects the intact entries in the logs of one cluster. Changes no file.
#[derive(Default)]
pub struct Salvage {
    pool: Pool,
    logs: Vec<Remains>,
}

#[derive(Default)]
struct Pool {
    files: Vec<(SharedDisk, PathBuf)>,
    /// An intact copy of each entry, with the number of its file.
    records: BTreeMap<LogId, (usize, RecordAt)>,
    /// The first known entry of each term, and the one before it if that is known.
    terms: BTreeMap<Term, (Index, Option<LogId>)>,
}

/// What one member's files show of its own log.
#[derive(Default)]
struct Remains {
    ids: BTreeSet<LogId>,
    /// The entries at which it has a state. Its log may lack them.
    committed: Vec<LogId>,
    /// Entries up to here were compacted, so they are no holes.
    start: Index,
}

impl Remains {
    /// The last entry before `first` that this member is known to have had, if its log has entries of the same term.
    fn before_term(&self, first: LogId) -> Option<LogId> {
        self.ids.range(first..).next().filter(|id| id.term == first.term)?;
        let is_lower = |id: &&LogId| id.term < first.term && id.index < first.index;
        let lower =
            self.ids.range(..first).rfind(is_lower).max(self.committed.iter().filter(is_lower).max())?;
        (lower.index >= self.start || lower.index.next() == first.index).then_some(*lower)
    }
}

impl Salvage {
    /// Adds the log in `dir`, with the segments that were cut off it. `reached` is the newest entry that it is known to have had, and
    /// `committed` are the entries at which its member has a state.
    ///
    /// # Errors
    /// The disk failed. Damage is no error.
    pub fn add(
        &mut self,
        disk: &SharedDisk,
        dir: &Path,
        identity: WalIdentity,
        reached: Option<LogId>,
        committed: &[LogId],
    ) -> Result<(), WalError> {
        let exists = disk.exists(dir).during("access", dir)?;
        let names = if exists { disk.list(dir).during("list", dir)? } else { Vec::new() };
        let sequence = |name: &str| sequence_of(name).or_else(|| Some(Cut::named(name)?.sequence));
        let paths: BTreeMap<u64, PathBuf> =
            names.iter().filter_map(|name| Some((sequence(name)?, dir.join(name)))).collect();
        let mut ids = BTreeSet::<LogId>::new();
        let mut start = Extent::among(&names).map_or(Index(u64::MAX), |extent| extent.start);
        // Newest first, because a header says where the segments before it end.
        let (mut end, mut through) = (None, Index(u64::MAX));
        // Entries after `doubt` may have been truncated, although no header says so.
        let (mut next, mut doubt) = (None, None);
        for (sequence, path) in paths.into_iter().rev() {
            let file = match disk.open(&path, OpenMode::Read) {
                Err(error) if is_damage(&error) => continue,
                file => file.during("open", &path)?,
            };
            if next.replace(sequence).is_some_and(|next| next != sequence + 1) {
                doubt = Some(Index::ZERO);
            }
            let Scanned { header, seen, prev_min } =
                scan(&Content::read(&*file, &path)?.bytes, sequence, identity, end);
            end = header.as_ref().map(Header::prev);
            let own = seen.iter().map(|seen| seen.id).chain(end);
            let mut own: Vec<LogId> = own
                .filter(|id| id.index <= through && reached.is_none_or(|reached| *id <= reached))
                .collect();
            start = own.iter().map(|id| id.index).fold(start, Index::min);
            if let Some(after) = doubt.filter(|_| !ids.is_empty() && !crate::mutant!("truncated-salvaged")) {
                let confirmed = last_confirmed(&own, &ids, &[committed, reached.as_slice()].concat());
                own.retain(|id| id.index <= after.max(confirmed.unwrap_or_default()));
                doubt = doubt.filter(|_| confirmed.is_none());
            }
            if header.is_none() {
                doubt = Some(doubt.map_or(prev_min, |after| after.min(prev_min)));
            }
            ids.extend(own);
            end.into_iter().for_each(|prev| self.pool.note(prev, None));
            self.pool.add(disk, path, seen);
            // While a log lacks entries, its new segments truncate none of those.
            if let Some(header) = header.filter(|header| header.log_state.damage.is_none()) {
                through = if header.origin { Index::ZERO } else { through.min(header.prev().index) };
            }
        }

        committed.iter().for_each(|id| self.pool.note(*id, None));
        self.logs.push(Remains { ids, committed: committed.to_vec(), start });
        Ok(())
    }

    /// The mended logs, in the order in which they were added. `None` for one without an intact entry.
    #[must_use]
    pub fn mend(self) -> Vec<Option<MendedLog>> {
        let pool = Arc::new(self.pool);
        self.logs.iter().map(|remains| MendedLog::of(&pool, remains, &self.logs)).collect()
    }
}

/// The last entry of a segment that cannot have been truncated, because the `later` entries continue its term, or one that is `known`
/// to be in the log.
fn last_confirmed(own: &[LogId], later: &BTreeSet<LogId>, known: &[LogId]) -> Option<Index> {
    let is_continued = |id: &&LogId| {
        let of_term =
            later.range(LogId { index: Index::ZERO, ..**id }..).next().is_some_and(|it| it.term == id.term);
        of_term || known.iter().any(|it| it.term == id.term && id.index <= it.index)
    };
    own.iter().filter(is_continued).map(|id| id.index).max()
}

/// What is left of a segment.
#[derive(Default)]
struct Scanned {
    header: Option<Header>,
    seen: Vec<Seen>,
    /// It has truncated no entry up to this one.
    prev_min: Index,
}

/// `end` is the entry that the next segment continues.
fn scan(bytes: &[u8], sequence: u64, identity: WalIdentity, end: Option<LogId>) -> Scanned {
    match Header::decode(bytes) {
        Ok((header, crc)) if (header.identity, header.sequence) == (identity, sequence) => {
            let scanner = Scanner { bytes, salt: Salt::of(&header, crc), end };
            let seen = scanner.after_header(header.records_at(), header.prev());
            Scanned { prev_min: header.prev().index, header: Some(header), seen }
        }
        decoded => {
            let [stored, computed] = Salt::guesses(bytes, sequence, identity.incarnation)[..] else {
                return Scanned::default();
            };
            // The header of another segment was written here, perhaps with its records.
            let chains = if decoded.is_ok() { [0; 2] } else { [stored.chain(), computed.chain()] };
            let (seen, prev_min) = Scanner { bytes, salt: stored, end }.without_header(chains);
            Scanned { header: None, seen, prev_min }
        }
    }
}

impl Pool {
    fn add(&mut self, disk: &SharedDisk, path: PathBuf, seen: Vec<Seen>) {
        for Seen { id, before, record } in seen {
            self.note(id, before);
            before.into_iter().for_each(|before| self.note(before, None));
            self.records.extend(record.map(|record| (id, (self.files.len(), record))));
        }
        self.files.push((Arc::clone(disk), path));
    }

    fn note(&mut self, id: LogId, before: Option<LogId>) {
        let first = self.terms.entry(id.term).or_insert((id.index, before));
        if id.index < first.0 || (id.index == first.0 && before.is_some()) {
            *first = (id.index, before);
        }
    }

    /// The entry before this one, in every log that has it.
    fn before(&self, id: LogId) -> Option<LogId> {
        let (first, before) = *self.terms.get(&id.term)?;
        if first < id.index { Some(LogId { index: id.index.prev(), ..id }) } else { before }
    }
}

/// The log of one member, with what the others have of it.
pub struct MendedLog {
    pool: Arc<Pool>,
    terms: Terms,
    last: LogId,
    holes: BTreeSet<Index>,
}

impl MendedLog {
    fn of(pool: &Arc<Pool>, Remains { ids, start, .. }: &Remains, logs: &[Remains]) -> Option<Self> {
        let last = *ids.iter().rfind(|id| pool.records.contains_key(id))?;
        let (mut id, mut path, mut holes) = (last, Vec::new(), BTreeSet::new());
        while id.index > Index::ZERO && (id.index > *start || pool.records.contains_key(&id)) {
            let shown = || logs.iter().filter_map(|log| log.before_term(id)).max_by_key(|lower| lower.index);
            let Some(before) = pool.before(id).or_else(shown) else { break };
            holes.extend((!pool.records.contains_key(&id)).then_some(id.index));
            path.push(id);
            for index in (before.index.0 + 1..id.index.0).rev().map(Index) {
                holes.insert(index);
                path.push(LogId { index, ..before });
            }
            id = before;
        }
        let mut terms = Terms::starting_after(id);
        path.into_iter().rev().for_each(|id| terms.push(id));
        Some(Self { pool: Arc::clone(pool), terms, last, holes })
    }

    /// The entry before the first one.
    #[must_use]
    pub fn start(&self) -> LogId {
        self.terms.prev()
    }

    /// The last entry. It is no hole.
    #[must_use]
    pub const fn last(&self) -> LogId {
        self.last
    }

    /// The term of the entry at `index`, from [`start`](Self::start) to [`last`](Self::last). That of a hole may be too low.
    #[must_use]
    pub fn term_at(&self, index: Index) -> Option<Term> {
        self.terms.at(index).filter(|_| index <= self.last.index)
    }

    /// The entries after `after` that no log has intact, in order.
    pub fn holes_after(&self, after: Index) -> impl Iterator<Item = Index> {
        self.holes.range(after.next()..).copied()
    }

    /// Like [`StoredLog::batches`](super::StoredLog::batches). A hole is an entry without a command.
    pub fn batches(
        &self,
        after: Index,
        through: Index,
        bytes_max: u64,
    ) -> impl Iterator<Item = Result<Vec<Entry>, WalError>> {
        let indexes = (after.0 + 1..=through.0).map(Index);
        let mut ids = indexes.map_while(|index| Some(LogId { term: self.term_at(index)?, index })).fuse();
        let mut open = None;
        std::iter::from_fn(move || {
            let (mut entries, mut bytes) = (Vec::new(), 0);
            while (entries.is_empty() || bytes < bytes_max)
                && let Some(id) = ids.next()
            {
                match self.read(id, &mut open) {
                    Ok(entry) => bytes += entries.push_mut(entry).size_bytes(),
                    Err(error) => {
                        ids.by_ref().for_each(drop);
                        return Some(Err(error));
                    }
                }
            }
            (!entries.is_empty()).then_some(Ok(entries))
        })
    }

    /// `open` is the file that was read last, with its number.
    fn read(&self, id: LogId, open: &mut Option<(usize, Box<dyn File>)>) -> Result<Entry, WalError> {
        let found = self.pool.records.get(&id).filter(|_| !self.holes.contains(&id.index));
        let Some(&(number, RecordAt { offset, bytes, chain })) = found else {
            return Ok(Entry { term: id.term, index: id.index, payload: Payload::Noop });
        };
        let Some((disk, path)) = self.pool.files.get(number) else { panic!("a record without a file") };
        let file = match open.take().filter(|(last, _)| *last == number) {
            Some((_, file)) => file,
            None => disk.open(path, OpenMode::Read).during("open", path)?,
        };
        let mut record = vec![0; bytes as usize];
        read_despite_damage(&*open.insert((number, file)).1, &mut record, offset).during("read", path)?;
        check_record(&record, chain).and_then(|checked| checked.entry()).ok_or_else(|| {
            WalError::Decayed(Fault {
                path: path.clone(),
                offset,
                reason: "the entry here is invalid".to_owned(),
            })
        })
    }
}
