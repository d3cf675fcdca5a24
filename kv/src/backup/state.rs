//! Reads the state in a backup: its head, and then the versions of its keys.

use std::collections::BTreeMap;
use std::io::Read;
use std::sync::Arc;

use bytes::Bytes;
use raft::core::LogId;

use super::losses::{DamagedVersion, Losses};
use crate::auth::Auth;
use crate::command::{KeyValue, LeaseId, Revision};
use crate::limits::KEY_BYTES_MAX;
use crate::state_machine::snapshot::{Head, Part, StateReader};
use crate::store::StoreError;
use crate::store::block::Block;
use crate::store::row::{Position, RowRef, Stamp};

/// The state in a backup, except the versions of its keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct State {
    /// The last log entry that the state includes.
    pub last: LogId,
    /// The newest revision.
    pub revision: Revision,
    /// The oldest readable revision.
    pub compacted: Revision,
    /// Cluster time, in milliseconds.
    pub cluster_time_ms: u64,
    /// The hash over the effects of all entries up to `last`.
    pub state_hash: u64,
    /// The leases, and their times to live in milliseconds.
    pub leases: BTreeMap<LeaseId, u64>,
    /// The users and roles.
    pub auth: Arc<Auth>,
}

impl From<Head> for State {
    fn from(Head { meta, leases, auth, .. }: Head) -> Self {
        Self {
            last: meta.applied,
            revision: meta.revision,
            compacted: meta.compacted,
            cluster_time_ms: meta.cluster_time_ms,
            state_hash: meta.chain.0,
            leases: leases.into_iter().map(|(id, lease)| (id, lease.ttl_ms)).collect(),
            auth,
        }
    }
}

/// A version of a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Version {
    /// The number of changes before this one in the same revision.
    pub order: u32,
    /// The key at `mod_revision`. The version number 0 stands for a deletion.
    pub kv: KeyValue,
}

impl Version {
    pub(crate) const fn position(&self) -> Position {
        Position { revision: self.kv.mod_revision, order: self.order }
    }

    pub(super) fn row(&self) -> RowRef<'_> {
        let KeyValue { key, value, create_revision, mod_revision, version, lease } = &self.kv;
        let stamp = if *version == 0 {
            Stamp::deletion(self.position())
        } else {
            let (revision, order) = (*mod_revision, self.order);
            let value_bytes = u32::try_from(value.len()).unwrap_or(u32::MAX);
            let (create_revision, version, lease) = (*create_revision, *version, *lease);
            Stamp { revision, order, value_bytes, create_revision, version, lease }
        };
        RowRef { key, stamp, value: if *version == 0 { &[] } else { value } }
    }

    /// Says what is wrong with a version that comes after the one at `last`.
    pub(super) fn fault(&self, last: Position, newest: Revision) -> Option<String> {
        let KeyValue { key, create_revision, mod_revision, version, .. } = &self.kv;
        let bytes = key.len();
        if !(1..=KEY_BYTES_MAX).contains(&bytes) {
            return Some(format!("a key has {bytes} bytes; keys need 1 to {KEY_BYTES_MAX}"));
        }
        let is_possible = self.position() > last
            && *mod_revision <= newest
            && create_revision <= mod_revision
            && version <= mod_revision;
        (!is_possible).then(|| format!("a version at revision {mod_revision} is out of order"))
    }
}

/// All versions in a state, in the order in which they were written.
pub struct Versions<R> {
    from: R,
    input: StateReader,
    /// A value is decompressed only when its turn comes: those of one block can be thousands of times its size.
    block: Option<(Block, std::vec::IntoIter<Row>)>,
    has_ended: bool,
    /// `None` if a lost value is an error.
    losses: Option<Losses>,
}

/// A row of a block.
struct Row {
    key: Bytes,
    stamp: Stamp,
    value: Bytes,
}

/// Reads a state. The content is verified while it is read.
///
/// # Errors
/// The input is not a state, is damaged, or cannot be read.
pub fn read<R: Read>(from: R) -> Result<(State, Versions<R>), StoreError> {
    let (head, versions) = Versions::open(from)?;
    Ok((head.into(), versions))
}

/// Like [`read`], but refuses a state that cannot be restored, because its cluster was loading a snapshot of its source.
///
/// # Errors
/// That, or as for [`read`].
pub fn read_whole<R: Read>(from: R) -> Result<(State, Versions<R>), StoreError> {
    Versions::open_whole(from).map(|(head, versions)| (head.into(), versions))
}

impl<R: Read> Versions<R> {
    pub(super) fn open(mut from: R) -> Result<(Head, Self), StoreError> {
        let (head, input) = StateReader::open(&mut from)?;

        Ok((head, Self { from, input, block: None, has_ended: false, losses: None }))
    }

    /// The same for a state that is to be a backup.
    pub(crate) fn open_whole(from: R) -> Result<(Head, Self), StoreError> {
        let (head, versions) = Self::open(from)?;
        if head.meta.follow.is_loading(head.meta.revision) {
            let why = "its cluster was loading a snapshot of its source, so it lacks keys; save another one";
            return Err(StoreError::corrupt("read a backup", why));
        }
        Ok((head, versions))
    }

    /// Returns a version whose value is lost as a deletion, instead of an error. [`lost`](Self::lost) lists them.
    #[must_use]
    pub fn despite_loss(self) -> Self {
        Self { losses: Some(Losses::default()), ..self }
    }

    /// Does the same for the values that are damaged in a value file.
    pub(crate) fn despite_damage(mut self) -> Self {
        self.input.accepts_damaged_files = true;
        self.despite_loss()
    }

    /// The versions without a value so far.
    #[must_use]
    pub fn lost(&self) -> &[DamagedVersion] {
        self.losses.as_ref().map_or(&[], |losses| &losses.found)
    }

    /// Whether a value file had the wrong checksum so far.
    pub(crate) const fn has_damaged_files(&self) -> bool {
        self.input.has_damaged_files
    }

    fn begin(&mut self, block: Block) {
        let row = |row: RowRef<'_>| Row {
            key: block.bytes.slice_ref(row.key),
            stamp: row.stamp,
            value: block.bytes.slice_ref(row.value),
        };
        let rows: Vec<_> = block.rows().unwrap_or_default().into_iter().map(row).collect();
        self.block = Some((block, rows.into_iter()));
    }

    /// The next version of the current block.
    fn next_of_block(&mut self) -> Option<Result<Version, StoreError>> {
        let (block, rows) = self.block.as_mut()?;
        let Row { key, stamp, value } = rows.next()?;
        let row = RowRef { key: &key, stamp, value: &value };
        let value = self.input.value(block, row);
        match &mut self.losses {
            Some(losses) => losses.add(row, value.is_some()),
            None if value.is_some() => {}
            None => {
                return Some(Err(is_lost(&DamagedVersion {
                    key,
                    revision: stamp.revision,
                    is_current: true,
                })));
            }
        }
        let stamp = if value.is_some() { stamp } else { Stamp::deletion(stamp.position()) };
        let kv = KeyValue {
            key,
            value: value.unwrap_or_default(),
            create_revision: stamp.create_revision,
            mod_revision: stamp.revision,
            version: stamp.version,
            lease: stamp.lease,
        };
        Some(Ok(Version { order: stamp.order, kv }))
    }
}

pub(super) fn is_lost(version: &DamagedVersion) -> StoreError {
    StoreError::corrupt("read a snapshot", format!("{version} is lost"))
}

impl<R: Read> Iterator for Versions<R> {
    type Item = Result<Version, StoreError>;

    fn next(&mut self) -> Option<Self::Item> {
        while !self.has_ended {
            if let Some(version) = self.next_of_block() {
                self.has_ended = version.is_err();
                return Some(version);
            }
            match self.input.next_part(&mut self.from, |_| {}) {
                Ok(Some(Part::Block(block))) => self.begin(block),
                Ok(Some(Part::File(_))) => {}
                Ok(None) => self.has_ended = true,
                Err(error) => {
                    self.has_ended = true;
                    return Some(Err(error));
                }
            }
        }
        None
    }
}
