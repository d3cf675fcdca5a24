//! One value file: its records are verified when they are read, and it remembers those that are damaged.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::path::PathBuf;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use raft::disk::{File, OpenMode};

use super::{Table, ValueDir, record};
use crate::store::StoreError;

/// What became of a damaged record.
#[derive(Clone, Debug)]
pub(crate) enum Repair {
    /// Another member has to be asked for the value.
    Wanted,
    /// Nobody can read this version any more.
    Unneeded,
    /// A good record, until the file is rewritten with it.
    Done(Bytes),
}

/// The cause of a read that found a damaged record. Other values can still be read.
#[derive(Debug, thiserror::Error)]
#[error("the value of revision {0} is damaged")]
pub(crate) struct DamagedValue(u64);

/// The last file that a reader has opened, with its number.
pub(crate) type OpenFile = Option<(u64, Box<dyn File>)>;

/// A value file. It stays on disk as long as this exists.
pub(crate) struct ValueFile {
    dir: Arc<ValueDir>,
    pub(crate) number: u64,
    pub(crate) table: Table,
    /// By slot.
    damage: Mutex<BTreeMap<usize, Repair>>,
}

impl ValueFile {
    pub(super) fn new(dir: Arc<ValueDir>, number: u64, table: Table) -> Self {
        Self { dir, number, table, damage: Mutex::default() }
    }

    pub(crate) fn path(&self) -> PathBuf {
        self.dir.path_of(self.number)
    }

    fn damage(&self) -> MutexGuard<'_, BTreeMap<usize, Repair>> {
        self.damage.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Reads these bytes, or as many as there are. A missing file is damage like any other.
    fn read(&self, place: std::ops::Range<usize>, open: &mut OpenFile) -> Result<Vec<u8>, StoreError> {
        let mut read = || {
            let file = match open.take().filter(|(number, _)| *number == self.number) {
                Some((_, file)) => file,
                None => self.dir.disk.open(&self.path(), OpenMode::Read)?,
            };
            let mut bytes = vec![0; place.len()];
            let read = file.read_at(&mut bytes, place.start as u64)?;
            bytes.truncate(read);
            *open = Some((self.number, file));
            Ok::<_, io::Error>(bytes)
        };
        match read() {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(Vec::new()),
            read => read.map_err(|error| StoreError::io(format!("read {}", self.path().display()), error)),
        }
    }

    /// An intact record, or `None` for a damaged one that is not needed.
    pub(crate) fn record(&self, slot: usize, open: &mut OpenFile) -> Result<Option<Bytes>, StoreError> {
        let record = self.read(self.table.place(slot), open)?;
        if record::is_intact(self.table.position(slot), &record) || raft::mutant!("value-unchecked") {
            return Ok(Some(record.into()));
        }
        match self.found_damaged(slot) {
            Repair::Wanted => Err(self.damaged(slot)),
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
        let cause = DamagedValue(self.table.position(slot).revision);
        StoreError::io(
            format!("read {}", self.path().display()),
            io::Error::new(ErrorKind::InvalidData, cause),
        )
    }

    fn found_damaged(&self, slot: usize) -> Repair {
        let mut damage = self.damage();
        if damage.is_empty() {
            raft::sometimes!("values/damage-found");
            tracing::error!(
                file = %self.path().display(),
                "a value is damaged; it is not served until another member has sent it; check the disk"
            );
        }
        let found = || {
            self.dir.damaged_total.fetch_add(1, Ordering::Relaxed);
            self.dir.raise_alarm();
            Repair::Wanted
        };
        damage.entry(slot).or_insert_with(found).clone()
    }

    /// Reads the whole file, and notes all damaged records.
    pub(crate) fn verify(&self) -> Result<(), StoreError> {
        let records = self.read(0..self.table.bytes() as usize, &mut None)?;
        for slot in 0..self.table.len() {
            let record = records.get(self.table.place(slot)).unwrap_or_default();
            if !record::is_intact(self.table.position(slot), record) {
                self.found_damaged(slot);
            }
        }
        Ok(())
    }

    /// Has all files verified soon. A snapshot ends at its first damaged file, so it would find only one at a time.
    pub(crate) fn suspect_others(&self) {
        self.dir.is_suspected.store(true, Ordering::Relaxed);
        self.dir.raise_alarm();
    }

    /// A value from another file that may have the same content, if its record is intact there.
    pub(crate) fn value_in(&self, other: &dyn File, slot: usize, value_bytes: u32) -> Option<Bytes> {
        let place = self.table.place(slot);
        let mut record = vec![0; place.len()];
        other.read_at(&mut record, place.start as u64).ok()?;
        let is_intact = record::is_intact(self.table.position(slot), &record);
        is_intact.then(|| record::decode(record.into(), value_bytes))?
    }

    pub(crate) fn is_damaged(&self) -> bool {
        !self.damage().is_empty()
    }

    /// The slots whose repair is [wanted](Repair::Wanted).
    pub(crate) fn wanted(&self) -> Vec<usize> {
        self.damage()
            .iter()
            .filter(|(_, repair)| matches!(repair, Repair::Wanted))
            .map(|(slot, _)| *slot)
            .collect()
    }

    /// The memory that repaired records take.
    pub(crate) fn repaired_bytes(&self) -> usize {
        self.damage().values().map(|it| if let Repair::Done(record) = it { record.len() } else { 0 }).sum()
    }

    /// Settles a damaged record. When none is wanted any more, the cleanup rewrites the file.
    pub(crate) fn repair(&self, slot: usize, repair: Repair) {
        self.damage().insert(slot, repair);
        self.dir.has_repairs.store(true, Ordering::Relaxed);
    }
}
