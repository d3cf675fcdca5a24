//! Looks through this member's disk for copies of values, for itself and for other members. All searches block.

use std::path::PathBuf;
use std::time::Duration;

use raft::core::{Entry, Index, Reason};
use raft::node::RaftHandle;
use raft::wal::WalError;

use super::places::{Folders, Place, SlowPlaces};
use super::salvage::{self, Point};
use super::snapshots::from_snapshots;
use crate::command::Response;
use crate::server::local::{Attached, Local};
use crate::state_machine::KvReader;
use crate::state_machine::repair::{Holding, WantedValue};
use crate::store::row::Row;
use crate::wire::ServerReason;

/// How much of the log is in memory at a time.
const LOG_BYTES: u64 = 1 << 20;
/// After this time, a file that cannot be read is kept aside, so that the member can write snapshots again.
pub(super) const UNREADABLE_PATIENCE: Duration = Duration::from_secs(30);

/// The data directory of this member, while it runs.
pub(super) struct OwnDisk {
    reader: KvReader,
    raft: RaftHandle<Response>,
    snapshots: PathBuf,
    /// The entry before the log, and its last durable one.
    log: (Index, Index),
}

impl OwnDisk {
    pub(super) async fn of(local: &Local, node: &Attached) -> Result<Self, ServerReason> {
        let status = node.raft.status().await.ok_or(Reason::Stopped)?.core;
        Ok(Self {
            reader: node.reader.clone(),
            raft: node.raft.clone(),
            snapshots: local.snapshots.get().ok_or(Reason::Stopped)?.clone(),
            log: (status.prev.index, status.durable),
        })
    }

    /// Searches the places that `is_due` accepts. The values were written up to `point`.
    pub(super) fn search(&self, is_due: fn(Place) -> bool, wanted: &mut Vec<WantedValue>, point: Point) {
        let (dir, files) = self.reader.value_files();
        let folders =
            Folders { disk: &dir.disk, store: dir.store_dir(), snapshots: &self.snapshots, files: &files };
        folders.search(is_due, &mut UpTo { disk: self, point }, wanted);
    }

    /// Searches for values of another member that this one has not applied, or has lost with its store. With `is_overdue`, a place
    /// that cannot be read counts as having none. If it is in a lost store, its file stays while the value is lacking.
    pub(super) fn search_unapplied(&self, rows: Vec<Row>, point: Point, is_overdue: bool) -> Vec<Holding> {
        let dir = self.reader.value_files().0;
        let files: Vec<_> = rows.iter().map(|row| dir.detached(row.stamp.position())).collect();
        let is_unapplied = |row: &Row| row.stamp.revision > self.reader.revision();
        let asked = files.iter().zip(&rows).filter(|(_, row)| is_unapplied(row));
        let mut wanted =
            asked.map(|(file, row)| WantedValue::new(file.clone(), 0, row.clone(), None)).collect();
        // This member has no file of its own for such a value.
        let is_due = |place| {
            place != Place::OwnFile && !(place == Place::OtherFiles && raft::mutant!("lost-store-silent"))
        };
        self.search(is_due, &mut wanted, point);
        let holding = |(file, row): (_, &Row)| {
            let left = wanted.iter().find(|value| value.position() == row.stamp.position());
            let has_none = left.is_some_and(|value| !value.may_be_here || is_overdue);
            match WantedValue::found(file, 0, row) {
                Some(value) => Holding::Value(value),
                None if has_none && is_unapplied(row) => Holding::Nothing,
                None => Holding::Unknown,
            }
        };
        files.iter().map(|file| &**file).zip(&rows).map(holding).collect()
    }

    /// The entries of the log in batches, without those that damage hides.
    fn log(&self) -> impl Iterator<Item = Result<Vec<Entry>, ()>> {
        let (mut after, through) = self.log;
        let is_damaged =
            move |after| matches!(self.raft.read_log(after, through, 0), Err(WalError::Decayed(_)));
        std::iter::from_fn(move || {
            while after < through {
                match self.raft.read_log(after, through, raft::drawn!(LOG_BYTES)) {
                    Ok(Some(entries)) if !entries.is_empty() => {
                        after = entries.last()?.index;
                        return Some(Ok(entries));
                    }
                    Err(WalError::Decayed(_)) if is_damaged(after) => {
                        after = first_where(after, through, |it| !is_damaged(it))
                    }
                    // The damage is further on in this batch.
                    Err(WalError::Decayed(_)) => {
                        let end = first_where(after, through, |it| {
                            self.raft.read_log(after, it, u64::MAX).is_err()
                        });
                        let entries =
                            self.raft.read_log(after, end.prev().max(after.next()), u64::MAX).ok().flatten();
                        after = entries.as_ref().and_then(|it| it.last()).map_or(through, |last| last.index);
                        return Some(entries.ok_or(()));
                    }
                    _ => return Some(Err(())),
                }
            }
            None
        })
    }
}

/// The log and the snapshots of this member, for values that were written up to `point`.
struct UpTo<'a> {
    disk: &'a OwnDisk,
    point: Point,
}

impl SlowPlaces for UpTo<'_> {
    fn search_log(&mut self, wanted: &mut Vec<WantedValue>) {
        salvage::from_log(wanted, self.point, self.disk.log());
    }

    fn search_snapshots(&mut self, wanted: &mut Vec<WantedValue>) {
        from_snapshots(wanted, &self.disk.reader.value_files().0.disk, &self.disk.snapshots);
    }
}

/// The first index after `after` for which `holds` does, or `through`. It must hold for some of the next ones too.
fn first_where(after: Index, through: Index, holds: impl Fn(Index) -> bool) -> Index {
    let (mut low, mut high) = (after.0, after.0 + 1);
    while high < through.0 && !holds(Index(high)) {
        (low, high) = (high, through.0.min(high + 2 * (high - low)));
    }
    while high - low > 1 {
        let middle = low.midpoint(high);
        if holds(Index(middle)) { high = middle } else { low = middle }
    }
    Index(high)
}
