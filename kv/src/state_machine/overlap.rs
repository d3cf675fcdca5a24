//! Refuses transactions that could change one key twice.
//!
//! The check looks only at the request, not at the keys that exist, so a client gets the same answer in every state.
//! The rules are etcd's: no key is put twice, or put and deleted, except that a nested transaction may delete what an
//! earlier one beside it has put.

use std::collections::BTreeSet;

use bytes::Bytes;

use crate::command::{Refusal, Txn, TxnOperation};
use crate::intervals::Intervals;
use crate::store::versions::Bounds;

/// Checks both branches of a transaction, and everything nested in them.
pub(super) fn check(txn: &Txn) -> Result<(), Refusal> {
    Changes::of(&txn.success)?;
    Changes::of(&txn.failure)?;
    Ok(())
}

/// The keys that the steps of a branch may change.
#[derive(Default)]
struct Changes {
    puts: BTreeSet<Bytes>,
    deletes: Intervals,
}

impl Changes {
    fn of(steps: &[TxnOperation]) -> Result<Self, Refusal> {
        let mut changes = Self::default();
        for step in steps {
            if let TxnOperation::DeleteRange(delete) = step {
                changes.deletes.add(Bounds::from(&delete.range));
            }
        }
        for step in steps {
            if let TxnOperation::Txn(txn) = step {
                // Only one of its branches runs, so both may put the same key.
                let (mut one, other) = (Self::of(&txn.success)?, Self::of(&txn.failure)?);
                one.puts.extend(other.puts);
                one.puts.into_iter().try_for_each(|key| changes.put(key))?;
                let other_deletes = other.deletes.into_iter().filter(|_| !raft::mutant!("overlap-else"));
                one.deletes.into_iter().chain(other_deletes).for_each(|keys| changes.deletes.add(keys));
            }
        }
        for step in steps {
            match step {
                TxnOperation::Put(put) => changes.put(put.key.clone())?,
                TxnOperation::Update(update) => changes.put(update.put.key.clone())?,
                TxnOperation::DeleteRange(_) | TxnOperation::Range(_) | TxnOperation::Txn(_) => {}
            }
        }
        Ok(changes)
    }

    fn put(&mut self, key: Bytes) -> Result<(), Refusal> {
        if self.deletes.contains(&key) || self.puts.contains(&key) {
            return Err(Refusal::DuplicateKey { key });
        }
        self.puts.insert(key);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::{DeleteRange, KeyRange, Put};

    fn put(key: &'static str) -> TxnOperation {
        TxnOperation::Put(Put::new(key, "v"))
    }

    fn delete(start: &'static str, end: &'static str) -> TxnOperation {
        let range = KeyRange::HalfOpen { start: start.into(), end: end.into() };
        TxnOperation::DeleteRange(DeleteRange { range, prev_kv: false })
    }

    fn nested(success: Vec<TxnOperation>, failure: Vec<TxnOperation>) -> TxnOperation {
        TxnOperation::Txn(Box::new(Txn { compares: vec![], success, failure }))
    }

    #[test]
    fn a_key_that_could_change_twice_is_refused() {
        let refused = [
            vec![put("a"), put("a")],
            vec![put("b"), delete("a", "c")],
            vec![delete("a", "c"), put("b")],
            vec![delete("a", "c"), nested(vec![], vec![put("b")])],
            vec![nested(vec![put("b")], vec![]), delete("a", "c")],
            vec![nested(vec![put("a")], vec![]), put("a")],
            vec![nested(vec![delete("a", "c")], vec![]), put("b")],
            vec![nested(vec![delete("a", "c")], vec![]), nested(vec![put("b")], vec![])],
            vec![nested(vec![nested(vec![put("b")], vec![]), put("b")], vec![])],
        ];
        let allowed = [
            vec![put("a"), put("b"), delete("c", "d")],
            vec![put("c"), delete("a", "c"), delete("a", "b")],
            vec![put("a"), delete("b", "a")],
            vec![nested(vec![put("a")], vec![put("a")]), put("b")],
            vec![nested(vec![put("b")], vec![]), nested(vec![delete("a", "c")], vec![])],
        ];
        for (steps, is_allowed) in refused
            .into_iter()
            .map(|steps| (steps, false))
            .chain(allowed.into_iter().map(|steps| (steps, true)))
        {
            for in_success in [true, false] {
                let (success, failure) =
                    if in_success { (steps.clone(), vec![]) } else { (vec![], steps.clone()) };
                let checked = check(&Txn { compares: vec![], success, failure });
                assert_eq!(checked.is_ok(), is_allowed, "{steps:?}: {checked:?}");
            }
        }
    }
}
