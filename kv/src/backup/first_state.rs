//! Writes the state with which a restored or recovered cluster starts, in one pass.
//!
//! It is a snapshot that links its large values, compressed. The first start links the same files again, so they are on disk once.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use raft::core::{Configuration, SnapshotMeta};
use raft::disk::remove::{self, Replacement};
use raft::disk::{OpenMode, SharedDisk};
use raft::snapshot::{Origin, SnapshotDir, SnapshotWriter, restore_dir};

use super::state::State;
use crate::follow::FollowState;
use crate::state_machine::meta::{Chain, Meta};
use crate::state_machine::snapshot::StateWriter;
use crate::store::StoreError;
use crate::store::row::{LARGE_VALUE_BYTES, Row, RowRef};
use crate::store::rows::StoredLease;
use crate::store::values::{Content, Table, record};
use crate::version::ClusterVersion;

/// A value file ends at this size, together with its rows.
const FILE_BYTES_MAX: usize = 8 << 20;
/// The greatest revision and log index that can be restored, so that they can still grow. Clients of etcd read revisions as
/// signed numbers.
pub(super) const POSITION_MAX: u64 = 1 << 62;

pub(crate) struct FirstState {
    disk: SharedDisk,
    dir: PathBuf,
    writer: SnapshotWriter,
    stream: StateWriter,
    /// Whether the cluster version has value files.
    separates: bool,
    /// The next value file. It comes before the rows that it covers, so they wait.
    file: Content,
    rows: Vec<Row>,
    row_bytes: usize,
    /// The number of files that were written.
    files: u64,
}

fn failed(error: impl Into<io::Error>) -> StoreError {
    StoreError::io("write the new state", error.into())
}

impl FirstState {
    /// Begins the state in `staged`, the [`restore_dir`] of `data_dir`. Its revision is raised by `bump`.
    pub(crate) fn begin(
        (disk, data_dir, staged): (&SharedDisk, &Path, &SnapshotDir),
        mut state: State,
        version: ClusterVersion,
        (bump, follow): (u64, FollowState),
    ) -> Result<Self, StoreError> {
        let revision = state.revision.saturating_add(bump);
        if revision.max(state.last.index.0) > POSITION_MAX {
            let what = format!("revision {revision} or log entry {} is too large", state.last);
            return Err(StoreError::corrupt("restore a backup", what));
        }
        let meta = Meta {
            applied: state.last,
            cluster_time_ms: state.cluster_time_ms,
            revision,
            // Clients that continue from an older revision are told that it is compacted, and read the keys again.
            compacted: if bump > 0 { revision } else { state.compacted },
            chain: Chain(state.state_hash),
            version,
            follow: Arc::new(follow),
            ..Meta::default()
        };
        Arc::make_mut(&mut state.auth).renew_secret();
        // The new cluster determines its own members when it forms.
        let header = SnapshotMeta { last: state.last, configuration: Configuration::default() };
        let mut writer = staged.create(&header).map_err(failed)?;
        let leases = state
            .leases
            .iter()
            .map(|(id, &ttl_ms)| (*id, StoredLease { ttl_ms, checkpoint_ms: None }))
            .collect();
        let separates = version >= ClusterVersion::V3 && !raft::mutant!("restore-uncompressed");
        let stream =
            StateWriter::begin_with(&mut writer, (&meta, &BTreeMap::new(), &leases, &state.auth), separates)?;
        let (disk, dir, (file, rows)) = (Arc::clone(disk), restore_dir(data_dir), Default::default());
        Ok(Self { disk, dir, writer, stream, separates, file, rows, row_bytes: 0, files: 0 })
    }

    /// Adds the next row, which has its value.
    pub(crate) fn push(&mut self, row: RowRef<'_>) -> Result<(), StoreError> {
        let checksum;
        let row = if self.separates && row.value.len() >= LARGE_VALUE_BYTES {
            self.file.push(row.stamp.position(), &record::encode(row.stamp.position(), row.value));
            checksum = row.checksum();
            RowRef { value: &checksum, ..row }
        } else if self.file.is_empty() {
            return self.push_as_stored(row);
        } else {
            row
        };
        self.row_bytes += size_of::<Row>() + row.key.len() + row.value.len();
        self.rows.push(row.into());
        if self.row_bytes + self.file.records.len() >= FILE_BYTES_MAX { self.end_file() } else { Ok(()) }
    }

    /// Adds an intact value file, without copying it. Its rows must follow, [as they are stored](Self::push_as_stored).
    pub(crate) fn link(&mut self, path: &Path, table: &Table) -> Result<(), StoreError> {
        self.end_file()?;
        self.stream.announce_file(&mut self.writer, table)?;
        self.writer.link(path, table.bytes(), table.crc()).map_err(failed)
    }

    /// Adds a row that the last file covers.
    pub(crate) fn push_as_stored(&mut self, row: RowRef<'_>) -> Result<(), StoreError> {
        self.stream.row(&mut self.writer, row)
    }

    fn end_file(&mut self) -> Result<(), StoreError> {
        if self.file.is_empty() {
            return Ok(());
        }
        let (file, rows) = (std::mem::take(&mut self.file), std::mem::take(&mut self.rows));
        (self.row_bytes, self.files) = (0, self.files + 1);
        // If it is left over, the next attempt removes it like any temporary file of a snapshot.
        let path = self.dir.join(format!("{}{}.tmp", raft::datadir::RESTORED_FILE_PREFIX, self.files));
        let write = || {
            let out = self.disk.open(&path, OpenMode::CreateNew)?;
            out.write_at(&file.records, 0)?;
            out.sync_data()
        };
        write().map_err(failed)?;
        self.link(&path, &file.table)?;
        remove::file(&*self.disk, &path, Replacement::OtherName).map_err(failed)?;
        rows.iter().try_for_each(|row| self.push_as_stored(row.into()))
    }

    /// Makes the state durable.
    pub(crate) fn commit(mut self) -> Result<Origin, StoreError> {
        self.end_file()?;
        self.stream.end(&mut self.writer)?;
        self.writer.commit().map(|file| file.origin()).map_err(failed)
    }
}
