//! One value file: its records are verified when they are read, and it remembers those that are damaged.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::ops::Range;
use std::path::PathBuf;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use raft::disk::{File, OpenMode};

use super::record::{self, HOLE};
use super::{DamagedValue, Outlook, Repair, Search, Table, ValueDir};
use crate::store::StoreError;

/// The last file that a reader has opened, with its number.
pub(crate) type OpenFile = Option<(u64, Box<dyn File>)>;

/// A value file. It stays on disk as long as this exists.
pub(crate) struct ValueFile {
    dir: Arc<ValueDir>,
    pub(crate) number: u64,
    pub(crate) table: Table,
    /// The slots with a [`HOLE`], in order.
    holes: Vec<usize>,
    /// The slots for which the file must be rewritten.
    damage: Mutex<BTreeMap<usize, Repair>>,
}

impl ValueFile {
    pub(super) fn new(dir: Arc<ValueDir>, number: u64, table: Table) -> Self {
        let holes = table.holes();
        Self { dir, number, table, holes, damage: Mutex::default() }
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

    /// The record to copy: an intact one, a [`HOLE`], or `None` for a damaged one that is not needed. One that cannot be read counts
    /// as damaged.
    pub(crate) fn record(&self, slot: usize, open: &mut OpenFile) -> Result<Option<Bytes>, StoreError> {
        let record = match self.read(self.table.place(slot), open) {
            Err(error) if raft::mutant!("unreadable-value-fatal") => return Err(self.failed(error)),
            record => record.unwrap_or_default(),
        };
        if record::is_intact(self.table.position(slot), &record) || raft::mutant!("value-unchecked") {
            return Ok(Some(record.into()));
        }
        match self.found_invalid(slot, &record) {
            Repair::Wanted(_) => Err(self.damaged(slot)),
            Repair::Lost => Ok(Some(Bytes::from_static(HOLE))),
            Repair::Unneeded => Ok(None),
            Repair::Done(record) => Ok(Some(record)),
        }
    }

    pub(crate) fn value(
        &self,
        slot: usize,
        value_bytes: u32,
        open: &mut OpenFile,
    ) -> Result<Bytes, StoreError> {
        let value = self.record(slot, open)?.and_then(|record| record::decode(record, value_bytes));
        value.ok_or_else(|| self.damaged(slot))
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
    pub(crate) fn verify(&self) {
        let mut open = None;
        let whole = self.read(0..self.table.bytes() as usize, &mut open);
        for slot in 0..self.table.len() {
            let place = self.table.place(slot);
            let single;
            let record = match &whole {
                Ok(records) => records.get(place).unwrap_or_default(),
                // Usually only a few sectors cannot be read.
                Err(_) => {
                    single = self.read(place, &mut open).unwrap_or_default();
                    &single
                }
            };
            if !record::is_intact(self.table.position(slot), record) {
                self.found_invalid(slot, record);
            }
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
