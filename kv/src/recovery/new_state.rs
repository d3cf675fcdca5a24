//! Turns a rebuilt state into the first one of a new cluster: without its history, and without the keys whose values are lost.
//!
//! Intact value files are linked, not copied. So a recovery needs little more space than the rows take.

use std::ops::ControlFlow;
use std::path::Path;

use raft::disk::SharedDisk;
use raft::snapshot::{Origin, SnapshotDir};

use super::Progress;
use crate::backup::space::StateSize;
use crate::backup::{FirstState, REVISION_BUMP, State};
use crate::follow::FollowState;
use crate::state_machine::KvReader;
use crate::store::StoreError;
use crate::store::blocks::ValueReader;
use crate::store::row::{Position, RowRef};
use crate::store::values::{FileList, Repair, ValueFile};
use crate::store::versions::Versions;
use crate::version::ClusterVersion;

/// Progress is reported after this many rows.
const REPORTED_ROWS: u64 = 1 << 10;

pub(super) struct NewState {
    state: State,
    follow: FollowState,
    version: ClusterVersion,
    versions: Versions,
    files: FileList,
    /// Whether the files are in the directory that gets the state. Another one may be on another disk.
    is_local: bool,
}

impl NewState {
    /// The damaged values of the state must be settled.
    pub(super) fn of(reader: &KvReader, follow: FollowState, is_local: bool) -> Self {
        let state = State {
            last: reader.applied(),
            revision: reader.revision(),
            compacted: reader.compacted(),
            cluster_time_ms: reader.cluster_time_ms(),
            state_hash: reader.state_hash().1,
            leases: reader.leases().stored().into_iter().map(|(id, lease)| (id, lease.ttl_ms)).collect(),
            auth: reader.auth(),
        };
        Self {
            state,
            follow,
            version: reader.cluster_version(),
            versions: reader.versions().0,
            files: reader.value_files().1,
            is_local,
        }
    }

    /// Passes each row that is kept to `visit`, with the file to link for it, if there is one.
    fn visit(
        &self,
        mut visit: impl FnMut(RowRef<'_>, Option<&ValueFile>) -> Result<(), StoreError>,
    ) -> Result<(), StoreError> {
        let revision = self.state.revision;
        let visited = self.versions.visit_rows(&mut Position::default(), revision, |row| {
            let position = row.stamp.position();
            let state = self.files.find(position).and_then(|(file, slot)| file.state(slot));
            let is_current =
                self.versions.index.get(row.key, revision) == Some(row.stamp) && !row.stamp.is_deletion();
            if is_current && !matches!(state, Some(Repair::Lost)) {
                let is_usable = |file: &&ValueFile| {
                    self.is_local
                        && (!file.is_damaged() || raft::mutant!("recover-links-damage"))
                        && self.version >= ClusterVersion::V3
                };
                visit(row, self.files.covering(position, position).map(|file| &**file).filter(is_usable))?;
            }
            Ok(ControlFlow::Continue(()))
        });
        visited.map(drop)
    }

    /// The space that [`write`](Self::write) needs, roughly.
    pub(super) fn bytes(&self) -> Result<u64, StoreError> {
        let mut size = StateSize::default();
        self.visit(|row, linked| {
            size.add_row(row);
            if let Some((file, slot)) = self.files.find(row.stamp.position()).filter(|_| linked.is_none()) {
                size.file_bytes += file.table.place(slot).len() as u64;
            }
            Ok(())
        })?;
        Ok(size.row_bytes + size.file_bytes)
    }

    pub(super) fn write(
        &self,
        place: (&SharedDisk, &Path, &SnapshotDir),
        progress: Progress<'_>,
    ) -> Result<Origin, StoreError> {
        let bump = if raft::mutant!("recover-same-revision") { 0 } else { REVISION_BUMP };
        let mut first =
            FirstState::begin(place, self.state.clone(), self.version, (bump, self.follow.clone()))?;
        let (mut values, mut last_file, mut rows) = (ValueReader::new(&self.versions.blocks), None, 0_u64);
        self.visit(|row, linked| {
            if raft::mutant!("second-recovery-empty") && self.state.revision >= REVISION_BUMP {
                return Ok(());
            }
            rows += 1;
            if rows.is_multiple_of(REPORTED_ROWS) {
                let (revision, newest) = (row.stamp.revision, self.state.revision);
                progress(format_args!("writing the new state: revision {revision} of {newest}"));
            }
            let Some(file) = linked else { return values.with_value(row, |row| first.push(row))? };
            if last_file.replace(file.number) != Some(file.number) {
                first.link(&file.path(), &file.table)?;
            }
            first.push_as_stored(row)
        })?;
        first.commit()
    }
}
