//! Finds the stored values that decide the effect of an operation.
//!
//! An entry cannot be applied without such a value, and cannot be refused either, because another member may have applied it. So the
//! leader reads these values before it proposes the operation, and refuses the request if one is damaged. Otherwise it adds
//! [copies](super::copies) of them to the entry.

use super::access;
use super::copies::{Copies, equality_targets};
use super::range::State;
use super::reader::KvReader;
use crate::command::{
    Caller, CompareTarget, KeyRange, Operation, OrderBy, Revision, Txn, TxnOperation, Update,
};
use crate::store::StoreError;
use crate::store::staged::Staged;
use crate::version::ClusterVersion;

/// Keys at a revision, or at the newest one.
type Read = (KeyRange, Option<Revision>);

impl KvReader {
    /// Whether a value that decides the effect of an operation may be large enough for a value file. Reads nothing from disk.
    pub(crate) fn may_depend_on_files(&self, operation: &Operation) -> bool {
        let ranges = deciding(operation);
        if ranges.is_empty() || raft::mutant!("deciding-value-unread") {
            return false;
        }
        let (versions, _) = self.versions();
        let dir = versions.blocks.value_dir();
        ranges.iter().any(|(range, revision)| match range {
            KeyRange::Key(key) => versions
                .index
                .get(key, revision.unwrap_or(u64::MAX))
                .is_some_and(|stamp| dir.is_large(&stamp)),
            _ => true,
        })
    }

    /// Reads the large ones of these values, and returns copies of about `bytes_max` of them. Reads none if the store will refuse
    /// `caller`.
    pub(crate) fn read_deciding(
        &self,
        caller: &Caller,
        operation: &Operation,
        bytes_max: usize,
    ) -> Result<Copies, StoreError> {
        let mut copies = Copies::default();
        let view = self.shared.pin(|now| Ok::<_, StoreError>(now.compacted))?;
        if access::check(&view.published.auth, &self.shared, caller, operation).is_err() {
            return Ok(copies);
        }
        let (newest, dir) = (view.published.revision, view.versions.blocks.value_dir());
        let bytes_max = if view.published.version >= ClusterVersion::V4 { bytes_max } else { 0 };
        let targets: Vec<&[u8]> = equality_targets(operation).collect();
        for (range, revision) in deciding(operation) {
            let revision = revision.map_or(newest, |revision| revision.min(newest));
            if revision < view.published.compacted {
                // The store refuses this read.
                continue;
            }
            let state = State { versions: &view.versions, revision, staged: &Staged::default() };
            for (_, stamp) in state.keys(&range, None).filter(|(_, it)| dir.is_large(it)) {
                let value = state.value(&stamp)?;
                match targets.iter().position(|target| *target == value) {
                    Some(number) => copies.push_equal(stamp.position(), number, bytes_max),
                    None => copies.push(stamp.position(), &value, bytes_max),
                }
            }
        }
        Ok(copies)
    }
}

/// The keys whose values an operation compares, keeps or sorts by, in any branch.
fn deciding(operation: &Operation) -> Vec<Read> {
    match operation {
        Operation::Update(update) => kept(update),
        Operation::Txn(txn) => of_txn(txn),
        _ => Vec::new(),
    }
}

fn kept(update: &Update) -> Vec<Read> {
    update.keep_value.then(|| (KeyRange::Key(update.put.key.clone()), None)).into_iter().collect()
}

fn of_txn(txn: &Txn) -> Vec<Read> {
    let compared = txn.compares.iter().filter(|compare| matches!(compare.target, CompareTarget::Value(_)));
    let of_step = |step: &TxnOperation| match step {
        TxnOperation::Update(update) => kept(update),
        // The size of the answer decides whether its session keeps it.
        TxnOperation::Range(range) if range.order.by == OrderBy::Value => {
            vec![(range.range.clone(), range.revision)]
        }
        TxnOperation::Txn(txn) => of_txn(txn),
        _ => Vec::new(),
    };
    let steps = txn.success.iter().chain(&txn.failure).flat_map(of_step);
    compared.map(|compare| (compare.range.clone(), None)).chain(steps).collect()
}
