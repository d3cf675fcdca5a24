//! One value file: its records are verified when they are read, and it remembers those that are damaged.
//!
//! A record's own checksum does not show whose value it has. A file of another cluster may have intact records with the same positions
//! and lengths. So a record is *confirmed* before it is first used: its value has the checksum in its row, or the whole file has the
//! one in its table. Later reads only compare the record's checksum with the confirmed one, and need no row. A value with a
//! [fingerprint](Fingerprints) is compared with that at each read.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicI32, AtomicU32, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use raft::disk::{File, OpenMode};
use raft::internal::is_caused_by_process;

use super::record::{self, HOLE};
use super::{Content, DamagedValue, Fingerprints, Outlook, Repair, Search, Table, ValueDir};
use crate::store::StoreError;
use crate::store::row::{Position, RowRef};

/// The last file that a reader has opened, with its number.
pub(crate) type OpenFile = Option<(u64, Box<dyn File>)>;

/// The rows of the store that has a file.
pub(crate) trait Rows {
    /// The row at a position, if it is still there.
    fn row(&mut self, position: Position) -> Result<Option<RowRef<'_>>, StoreError>;
}

/// A value file. It stays on disk as long as this exists.
pub(crate) struct ValueFile {
    dir: Arc<ValueDir>,
    pub(crate) number: u64,
    pub(crate) table: Table,
    pub(crate) fingerprints: Fingerprints,
    /// The slots with a [`HOLE`], in order.
    holes: Vec<usize>,
    /// The slots for which the file must be rewritten.
    damage: Mutex<BTreeMap<usize, Repair>>,
    /// The checksum of each slot's confirmed record, or 0.
    confirmed: Box<[AtomicU32]>,
    /// The number of the last error, if it was [caused by this process](is_caused_by_process). Otherwise 0.
    process_errno: AtomicI32,
    /// See [`note_twin`](Self::note_twin).
    twins: Mutex<BTreeMap<PathBuf, Table>>,
}

/// What the bytes in a slot are.
enum Verdict {
    /// The record of the slot's row. It comes with its value if that had to be decoded.
    Confirmed(Option<Bytes>),
    /// An intact record of a version whose row is gone. No client can read it.
    WithoutRow,
    /// A damaged record, a hole, or the record of another value.
    Invalid,
}

/// Whether `file` has the intact record of this slot, at the place that `table` gives it.
fn has_record(file: &dyn File, table: &Table, slot: usize) -> bool {
    let place = table.place(slot);
    let mut bytes = vec![0; place.len()];
    file.read_at(&mut bytes, place.start as u64).is_ok()
        && !bytes.is_empty()
        && record::is_intact(table.position(slot), &bytes)
}

impl ValueFile {
    pub(super) fn new(dir: Arc<ValueDir>, number: u64, table: Table, fingerprints: Fingerprints) -> Self {
        let holes = table.holes();
        let confirmed = (0..table.len()).map(|_| AtomicU32::new(0)).collect();
        Self {
            dir,
            number,
            table,
            fingerprints,
            holes,
            damage: Mutex::default(),
            confirmed,
            process_errno: AtomicI32::new(0),
            twins: Mutex::default(),
        }
    }

    /// Notes a file in which one of its values was found, with the table that it is thought to have. It may be a *twin*, which has all of
    /// them: a snapshot's link if this file is missing, or its replacement in a lost store. Nothing is checked yet.
    pub(crate) fn note_twin(&self, path: &Path, table: &Table) {
        let mut twins = self.twins.lock().unwrap_or_else(PoisonError::into_inner);
        if !twins.contains_key(path)
            && self.table.first() <= table.first()
            && table.last() <= self.table.last()
        {
            twins.insert(path.to_owned(), table.clone());
        }
    }

    /// Whether its name leads to a record of one of the other `files`, as after a copy that has mixed up names. That may be the only copy of
    /// their values. Blocks.
    pub(crate) fn may_have_content_of_another<'a>(&self, files: impl Iterator<Item = &'a Arc<Self>>) -> bool {
        let file = match self.dir.disk.open(&self.path(), OpenMode::Read) {
            Ok(file) => file,
            Err(error) => return error.kind() != ErrorKind::NotFound,
        };
        let Ok(length) = file.len() else { return true };
        let is_other =
            |table: &&Table| table.last() < self.table.first() || self.table.last() < table.first();
        let mut others =
            files.map(|other| &other.table).filter(is_other).filter(|table| table.bytes() == length);
        others.any(|table| has_record(&*file, table, 0) || has_record(&*file, table, table.len() - 1))
            && !raft::mutant!("swapped-file-truncated")
    }

    pub(crate) fn may_have_twin(&self) -> bool {
        !self.twins.lock().unwrap_or_else(PoisonError::into_inner).is_empty()
    }

    /// A twin that has each record of `wanted`, byte for byte, with its content. Forgets all that were noted. A damaged
    /// one may give this file [its name back](Self::regain_name). Blocks.
    pub(crate) fn take_twin_with(&self, wanted: &Content) -> Option<(PathBuf, Content)> {
        let twins = std::mem::take(&mut *self.twins.lock().unwrap_or_else(PoisonError::into_inner));
        twins.into_iter().find_map(|(path, table)| {
            let Some(mut content) = self.dir.read_whole_at(&path, table) else {
                // If this fails, the space is freed by the next snapshot.
                let _ = self.regain_name(&path);
                return None;
            };
            if !content.has_records_of(wanted) {
                return None;
            }
            // A snapshot that is being received may just have written it.
            self.dir.disk.open(&path, OpenMode::Write).and_then(|file| file.sync_data()).ok()?;
            content.fingerprints = wanted.fingerprints.clone();
            Some((path, content))
        })
    }

    /// Gives this file its name back, if that was removed and `link` is a snapshot's name for it. On a full disk, the space of a damaged
    /// file is freed through its own name.
    fn regain_name(&self, link: &Path) -> io::Result<()> {
        let disk = &self.dir.disk;
        // That may be the file of a lost store, which must stay.
        let is_in_store = link.starts_with(&self.dir.path);
        if is_in_store || disk.exists(&self.path())? || raft::mutant!("nameless-link-kept") {
            return Ok(());
        }
        let device = |path: &Path| disk.inode(path).map(|found| found.map(|(device, _)| device));
        // Between two file systems, a link becomes a copy.
        if device(link)? != device(&self.dir.path)? {
            return Ok(());
        }
        let file = disk.open(link, OpenMode::Read)?;
        let is_this_file = file.len()? == self.table.bytes()
            && (0..self.table.len()).any(|slot| has_record(&*file, &self.table, slot));
        if is_this_file { disk.link(link, &self.path()) } else { Ok(()) }
    }

    pub(crate) fn path(&self) -> PathBuf {
        self.dir.path_of(self.number)
    }

    fn damage(&self) -> MutexGuard<'_, BTreeMap<usize, Repair>> {
        self.damage.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn is_hole(&self, slot: usize) -> bool {
        self.holes.binary_search(&slot).is_ok()
    }

    /// Reads these bytes, or as many as there are. A missing file has none.
    pub(crate) fn read(&self, place: Range<usize>, open: &mut OpenFile) -> io::Result<Vec<u8>> {
        self.open_and_read(place, open).inspect_err(|error| {
            let errno = if is_caused_by_process(error) { error.raw_os_error() } else { None };
            self.process_errno.store(errno.unwrap_or(0), Ordering::Relaxed);
        })
    }

    /// Why a read has failed, if this process was the cause. The values are repaired like damaged ones, so the member goes on, but no
    /// message may blame the disk.
    pub(crate) fn process_error(&self) -> Option<StoreError> {
        let errno = self.process_errno.load(Ordering::Relaxed);
        (errno != 0).then(|| self.failed(io::Error::from_raw_os_error(errno)))
    }

    fn open_and_read(&self, place: Range<usize>, open: &mut OpenFile) -> io::Result<Vec<u8>> {
        let file = match open.take().filter(|(number, _)| *number == self.number) {
            Some((_, file)) => file,
            None => match self.dir.disk.open(&self.path(), OpenMode::Read) {
                Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
                file => file?,
            },
        };
        let mut bytes = vec![0; place.len()];
        let read = file.read_at(&mut bytes, place.start as u64)?;
        bytes.truncate(read);
        *open = Some((self.number, file));
        Ok(bytes)
    }

    /// Reads the bytes in a slot. Those that cannot be read count as damaged.
    fn read_slot(&self, slot: usize, open: &mut OpenFile) -> Result<Bytes, StoreError> {
        match self.read(self.table.place(slot), open) {
            Err(error) if raft::mutant!("unreadable-value-fatal") => Err(self.failed(error)),
            record => Ok(record.unwrap_or_default().into()),
        }
    }

    /// The record to copy: an intact one, a [`HOLE`], or `None` for a damaged one that is not needed.
    pub(crate) fn record(
        &self,
        slot: usize,
        open: &mut OpenFile,
        rows: &mut dyn Rows,
    ) -> Result<Option<Bytes>, StoreError> {
        let record = self.read_slot(slot, open)?;
        match self.judge(slot, &record, rows)? {
            Verdict::Invalid if !raft::mutant!("value-unchecked") => self.replacement(slot, &record),
            _ => Ok(Some(record)),
        }
    }

    pub(crate) fn value(
        &self,
        slot: usize,
        value_bytes: u32,
        open: &mut OpenFile,
        rows: &mut dyn Rows,
    ) -> Result<Bytes, StoreError> {
        let record = self.read_slot(slot, open)?;
        let record = match self.judge(slot, &record, rows)? {
            Verdict::Confirmed(Some(value)) => return Ok(value),
            Verdict::Invalid if !raft::mutant!("value-unchecked") => self.replacement(slot, &record)?,
            _ => Some(record),
        };
        record.and_then(|record| record::decode(record, value_bytes)).ok_or_else(|| self.damaged(slot))
    }

    /// What takes the place of an invalid record.
    fn replacement(&self, slot: usize, invalid: &[u8]) -> Result<Option<Bytes>, StoreError> {
        match self.found_invalid(slot, invalid) {
            Repair::Wanted(_) => Err(self.damaged(slot)),
            Repair::Lost => Ok(Some(Bytes::from_static(HOLE))),
            Repair::Unneeded => Ok(None),
            Repair::Done(record) => Ok(Some(record)),
        }
    }

    fn judge(&self, slot: usize, record: &Bytes, rows: &mut dyn Rows) -> Result<Verdict, StoreError> {
        let position = self.table.position(slot);
        if !record::is_intact(position, record) || self.fingerprints.contradict_record(position, record) {
            return Ok(Verdict::Invalid);
        }
        if self.confirmed(slot) == Some(record::stored_checksum(record))
            || raft::mutant!("foreign-value-served")
        {
            return Ok(Verdict::Confirmed(None));
        }
        let Some(row) = rows.row(position)? else { return Ok(Verdict::WithoutRow) };
        match record::decode(record.clone(), row.stamp.value_bytes) {
            Some(value) if row.is_like(&value) => {
                self.confirm(slot, record);
                Ok(Verdict::Confirmed(Some(value)))
            }
            _ => Ok(Verdict::Invalid),
        }
    }

    fn confirmed(&self, slot: usize) -> Option<u32> {
        let checksum = self.confirmed.get(slot)?.load(Ordering::Relaxed);
        (checksum != 0).then_some(checksum)
    }

    fn confirm(&self, slot: usize, record: &[u8]) {
        if let Some(confirmed) = self.confirmed.get(slot) {
            confirmed.store(record::stored_checksum(record), Ordering::Relaxed);
        }
    }

    /// Confirms all records, if they have the checksum in the table. Returns whether they do.
    pub(super) fn confirm_all(&self, records: &[u8]) -> bool {
        if crc32c::crc32c(records) != self.table.crc() {
            return false;
        }
        for slot in 0..self.table.len() {
            self.confirm(slot, records.get(self.table.place(slot)).unwrap_or_default());
        }
        true
    }

    fn damaged(&self, slot: usize) -> StoreError {
        let outlook = self.state(slot).and_then(|repair| repair.outlook()).unwrap_or(Outlook::Sought);
        let cause = DamagedValue { revision: self.table.position(slot).revision, outlook };
        self.failed(io::Error::new(ErrorKind::InvalidData, cause))
    }

    fn failed(&self, error: io::Error) -> StoreError {
        StoreError::io(format!("read {}", self.path().display()), error)
    }

    /// Notes that a slot has these bytes instead of a value, and returns its state.
    fn found_invalid(&self, slot: usize, record: &[u8]) -> Repair {
        let is_hole = self.is_hole(slot);
        if is_hole && record == HOLE {
            return self.state(slot).unwrap_or(Repair::Lost);
        }
        if !record.is_empty() {
            // These bytes could be read, so an earlier error does not explain them.
            self.process_errno.store(0, Ordering::Relaxed);
        }
        let found = || {
            raft::sometimes!("values/damage-found");
            self.dir.damaged_total.fetch_add(1, Ordering::Relaxed);
            self.dir.has_repairs.fetch_or(is_hole, Ordering::Relaxed);
            self.dir.raise_alarm();
            if is_hole { Repair::Lost } else { Repair::Wanted(Search::default()) }
        };
        self.damage().entry(slot).or_insert_with(found).clone()
    }

    /// Reads the whole file, and notes all damaged records.
    pub(crate) fn verify(&self, rows: &mut dyn Rows) {
        let mut open = None;
        let whole = self.read(0..self.table.bytes() as usize, &mut open).map(Bytes::from);
        let has_changed = whole.as_ref().is_ok_and(|records| !self.confirm_all(records));
        let mut without_row = Vec::new();
        for slot in 0..self.table.len() {
            let place = self.table.place(slot);
            let record = match &whole {
                Ok(records) => records.slice_ref(records.get(place).unwrap_or_default()),
                // Usually only a few sectors cannot be read.
                Err(_) => self.read(place, &mut open).unwrap_or_default().into(),
            };
            match self.judge(slot, &record, rows) {
                Ok(Verdict::Invalid) => _ = self.found_invalid(slot, &record),
                Ok(Verdict::WithoutRow) => without_row.push(slot),
                // A row that cannot be read has marked its store as failed.
                Ok(Verdict::Confirmed(_)) | Err(_) => {}
            }
        }
        // Only compacted values differ. The file must still be rewritten, because no snapshot can link it.
        if has_changed && !self.is_damaged() {
            without_row.into_iter().for_each(|slot| _ = self.found_invalid(slot, &[]));
        }
    }

    /// Reads the last record, unless it is confirmed. That usually shows whether the file is missing, truncated or another one.
    pub(crate) fn sample(&self, rows: &mut dyn Rows) {
        let slot = self.table.len().saturating_sub(1);
        if self.confirmed(slot).is_none() && !raft::mutant!("value-files-unsampled") {
            // The file notes any damage.
            let _ = self.record(slot, &mut None, rows);
        }
    }

    /// Has all files verified soon. A snapshot ends at its first damaged file, so it would find only one at a time.
    pub(crate) fn suspect_others(&self) {
        self.dir.suspect_all();
    }

    /// Whether the file must be rewritten. A hole is no reason for that.
    pub(crate) fn is_damaged(&self) -> bool {
        !self.damage().is_empty()
    }

    /// The state of a slot, unless it counts as intact.
    pub(crate) fn state(&self, slot: usize) -> Option<Repair> {
        self.damage().get(&slot).cloned().or_else(|| self.is_hole(slot).then_some(Repair::Lost))
    }

    /// The slots that lack a value, in order: it is wanted or lost.
    pub(crate) fn lacking(&self) -> Vec<(usize, Repair)> {
        let mut all: BTreeMap<_, _> = self.holes.iter().map(|slot| (*slot, Repair::Lost)).collect();
        all.extend(self.damage().iter().map(|(slot, repair)| (*slot, repair.clone())));
        all.into_iter().filter(|(_, repair)| repair.outlook().is_some()).collect()
    }

    /// The slots whose repair is [wanted](Repair::Wanted).
    pub(crate) fn wanted(&self) -> Vec<usize> {
        self.damage()
            .iter()
            .filter(|(_, repair)| matches!(repair, Repair::Wanted(_)))
            .map(|(slot, _)| *slot)
            .collect()
    }

    /// The memory that repaired records take, if the file is ready to be rewritten with them.
    pub(crate) fn repaired_bytes(&self) -> usize {
        if !self.wanted().is_empty() {
            return 0;
        }
        self.damage().values().map(|it| if let Repair::Done(record) = it { record.len() } else { 0 }).sum()
    }

    /// Sets the state of a damaged record. When none is wanted any more, the cleanup rewrites the file.
    pub(crate) fn repair(&self, slot: usize, repair: Repair) {
        let is_settled = !matches!(repair, Repair::Wanted(_));
        self.damage().insert(slot, repair);
        self.dir.has_repairs.fetch_or(is_settled, Ordering::Relaxed);
    }
}
