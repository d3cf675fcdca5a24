//! Entries that carry copies of the stored values that [decide](super::deciding) their effect, from cluster version 4 on.
//!
//! An entry is applied again after a crash. By then every other copy of such a value may be damaged, and the entry would hold up all
//! later ones for ever.
//!
//! ```text
//! 8  length: varint  { revision: varint  order: varint  ( length: varint  value | 0  number: varint ) }*  command
//! ```
//!
//! The second form says that the value equals the target of a comparison in the command. Comparisons for equality are numbered from 0: those
//! of a transaction first, then those nested in its branches, success before failure. So a compare-and-swap stays as small as its request.

use bytes::Bytes;

use crate::command::{
    Command, CommandBody, CompareTarget, FORMAT_WITH_COPIES, Operation, Relation, Txn, TxnOperation,
};
use crate::store::row::Position;
use crate::store::values::{Repair, record};
use crate::store::varint;
use crate::store::versions::Versions;

/// Stored values, encoded.
#[derive(Default)]
pub(crate) struct Copies(Vec<u8>);

impl Copies {
    /// Adds a value, if all of them together then have at most `bytes_max`.
    pub(super) fn push(&mut self, position: Position, value: &[u8], bytes_max: usize) {
        if self.0.len() + value.len() <= bytes_max {
            varint::push(&mut self.0, position.revision);
            varint::push(&mut self.0, position.order.into());
            varint::push_bytes(&mut self.0, value);
        }
    }

    /// Adds a value that equals the target with this number.
    pub(super) fn push_equal(&mut self, position: Position, number: usize, bytes_max: usize) {
        if self.0.len() < bytes_max {
            self.push(position, &[], bytes_max);
            varint::push(&mut self.0, number as u64);
        }
    }

    /// The payload of an entry with these copies and an encoded command.
    pub(crate) fn with(&self, command: Bytes) -> Bytes {
        if self.0.is_empty() || raft::mutant!("copies-left-out") {
            return command;
        }
        let mut payload = vec![FORMAT_WITH_COPIES];
        varint::push_bytes(&mut payload, &self.0);
        payload.extend_from_slice(&command);
        payload.into()
    }
}

/// The values that an operation tests for equality, in the order of their numbers.
pub(super) fn equality_targets(operation: &Operation) -> impl Iterator<Item = &[u8]> {
    fn add<'a>(txn: &'a Txn, targets: &mut Vec<&'a [u8]>) {
        for compare in &txn.compares {
            if let (Relation::Equal | Relation::NotEqual, CompareTarget::Value(target)) =
                (compare.relation, &compare.target)
            {
                targets.push(target);
            }
        }
        for step in txn.success.iter().chain(&txn.failure) {
            if let TxnOperation::Txn(nested) = step {
                add(nested, targets);
            }
        }
    }
    let mut targets = Vec::new();
    if let Operation::Txn(txn) = operation {
        add(txn, &mut targets);
    }
    targets.into_iter()
}

/// The copies in the payload of an entry.
fn of<'a>(payload: &'a [u8], command: &'a Command) -> impl Iterator<Item = (Position, &'a [u8])> {
    let copies =
        payload.strip_prefix(&[FORMAT_WITH_COPIES]).and_then(|mut rest| varint::take_bytes(&mut rest));
    let mut rest = copies.unwrap_or_default();
    std::iter::from_fn(move || {
        let position = Position { revision: varint::take(&mut rest)?, order: varint::take_u32(&mut rest)? };
        let value = match (varint::take_bytes(&mut rest)?, &command.body) {
            ([], CommandBody::Operate { operation, .. }) => {
                equality_targets(operation).nth(varint::take(&mut rest)?.try_into().ok()?)?
            }
            (value, _) => value,
        };
        Some((position, value))
    })
}

/// Repairs the values that the store is known to lack with the copies in the payload of an entry.
pub(super) fn restore(versions: &Versions, payload: &[u8], command: &Command) {
    for (position, value) in of(payload, command) {
        let files = versions.blocks.files();
        if let Some((file, slot)) = files.find(position)
            && file.state(slot).is_some_and(|state| state.outlook().is_some())
        {
            raft::sometimes!("values/taken-from-the-entry");
            file.repair(slot, Repair::Done(record::encode(position, value).into()));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::{Compare, SessionId};

    #[test]
    fn the_format_does_not_change() {
        let command = Command { cluster_time_ms: 5, body: CommandBody::KeepAlive { session: SessionId(6) } };
        let (mut copies, position) = (Copies::default(), Position { revision: 300, order: 2 });
        copies.push(position, b"abc", 9);
        copies.push(position, b"too long", 9);
        let payload = copies.with(command.encode());
        assert_eq!(payload, [8, 7, 0xAC, 2, 2, 3, b'a', b'b', b'c', 1, 5, 1, 6][..]);
        assert_eq!(of(&payload, &command).collect::<Vec<_>>(), [(position, &b"abc"[..])]);
        assert_eq!(Command::decode(&payload), Ok(command));
    }

    #[test]
    fn the_numbers_of_targets_do_not_change() {
        let compare =
            |relation, target: &'static str| Compare::of("k", relation, CompareTarget::Value(target.into()));
        let txn = |compares, success, failure| Txn { compares, success, failure };
        let nested = |target| {
            vec![TxnOperation::Txn(Box::new(txn(vec![compare(Relation::Equal, target)], vec![], vec![])))]
        };
        let own = vec![compare(Relation::Less, "none"), compare(Relation::NotEqual, "a")];
        let operation = Operation::Txn(txn(own, nested("b"), nested("c")));
        assert_eq!(equality_targets(&operation).collect::<Vec<_>>(), [b"a", b"b", b"c"]);

        let command = Command { cluster_time_ms: 0, body: CommandBody::of(operation) };
        let (mut copies, position) = (Copies::default(), Position { revision: 3, order: 2 });
        copies.push_equal(position, 1, 9);
        let payload = copies.with(command.encode());
        assert_eq!(payload[..6], [8, 4, 3, 2, 0, 1]);
        assert_eq!(of(&payload, &command).collect::<Vec<_>>(), [(position, &b"b"[..])]);
    }
}
