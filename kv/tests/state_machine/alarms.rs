//! Alarms that clients raise.

use kv::command::{Operation, OperationResult, Refusal, Response, Txn, TxnOperation};

use super::harness::{KINDS, Kind, TestNode, put, put_of, result};

#[test]
fn an_alarm_refuses_everything_that_needs_space_until_it_is_cleared() {
    for kind in KINDS {
        let mut node = TestNode::new(kind);
        node.put("a", "1");
        let alarm = |member, is_on| Operation::SetAlarm { member, is_on };
        let was_on = |response| result(response) == OperationResult::AlarmSet { was_on: true };
        assert!(!was_on(node.operate(alarm(7, true))));
        assert!(!was_on(node.operate(alarm(0, true))));
        assert!(was_on(node.operate(alarm(7, true))));
        // Half of it comes from the store, half from the log.
        node.checkpoint();
        assert!(was_on(node.operate(alarm(0, false))));
        node.crash();
        node.replay();
        let steps = vec![TxnOperation::Put(put_of("b", "v", false))];
        let txn = Txn { compares: vec![], success: vec![], failure: steps };
        for refused in [put("a", "2"), Operation::Txn(txn)] {
            assert_eq!(node.operate(refused), Response::Refused(Refusal::Alarm));
        }
        node.delete("a");
        assert_eq!(node.get("a"), None);
        assert!(was_on(node.operate(alarm(7, false))));
        node.put("a", "3");
    }
}

#[test]
#[ignore = "ci tier"]
fn any_number_of_alarms_survives_a_restart() {
    let mut node = TestNode::new(Kind::Sled);
    for member in 0..3_000 {
        node.operate(Operation::SetAlarm { member: u64::MAX - member, is_on: true });
    }
    node.checkpoint();
    let before = node.fingerprint();
    node.crash();
    node.replay();
    assert_eq!(node.fingerprint(), before);
}
