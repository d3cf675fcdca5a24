use super::*;

fn put() -> Command {
    let put = Put { key: "k".into(), value: "v".into(), prev_kv: true, lease: None };
    let stamp = Some(SessionStamp { session: SessionId(7), request: 300, acked_below: 2 });
    Command {
        cluster_time_ms: 1_000,
        body: CommandBody::Operate { stamp, caller: Caller::Anonymous, operation: Operation::Put(put) },
    }
}

#[test]
fn decode_reverses_encode() {
    assert_eq!(Command::decode(&put().encode()), Ok(put()));
}

// A short message must not use up the stack, whatever it holds.
#[test]
fn deeply_nested_transactions_are_refused() {
    let nest = |depth: usize| {
        let mut txn = Txn { compares: vec![], success: vec![], failure: vec![] };
        for _ in 0..depth {
            txn = Txn { success: vec![TxnOperation::Txn(Box::new(txn))], compares: vec![], failure: vec![] };
        }
        Command { cluster_time_ms: 0, body: CommandBody::of(Operation::Txn(txn)) }
    };
    assert_eq!(Command::decode(&nest(TXN_DEPTH_MAX).encode()), Ok(nest(TXN_DEPTH_MAX)));
    assert_eq!(Command::decode(&nest(TXN_DEPTH_MAX + 1).encode()), Err(DecodeError::Malformed));
    for depth in [TXN_DEPTH_MAX, TXN_DEPTH_MAX + 1] {
        let CommandBody::Operate { operation, .. } = nest(depth).body else { unreachable!() };
        assert_eq!(operation.is_too_deep(), depth > TXN_DEPTH_MAX);
    }
    // The step of a transaction with another one inside: no compares, one step, of kind 4.
    let steps = [0, 1, 4].repeat(100_000);
    assert_eq!(Command::decode(&[&[1, 0, 3, 0, 0, 2], &steps[..]].concat()), Err(DecodeError::Malformed));
}

#[test]
fn only_puts_make_the_state_grow() {
    let put = Put::new("k", "v");
    let delete = DeleteRange { range: KeyRange::Key("k".into()), prev_kv: false };
    let of = |operation| CommandBody::of(operation).growth();
    let txn = |success, failure| Operation::Txn(Txn { compares: Vec::new(), success, failure });
    let (puts, deletes) =
        (vec![TxnOperation::Put(put.clone())], vec![TxnOperation::DeleteRange(delete.clone())]);
    assert_eq!(of(Operation::Put(put)), Growth::Grows);
    assert_eq!(of(txn(puts.clone(), deletes.clone())), Growth::Grows);
    assert_eq!(of(txn(Vec::new(), puts)), Growth::Grows, "either branch may run");
    assert_eq!(of(txn(deletes.clone(), deletes)), Growth::Frees);
    assert_eq!(of(Operation::DeleteRange(delete)), Growth::Frees);
    assert_eq!(of(Operation::Compact { revision: 1 }), Growth::Frees);
    assert_eq!(of(Operation::GrantLease { lease: None, ttl_ms: 1 }), Growth::Grows);
    assert_eq!(CommandBody::OpenSession { ttl_ms: 1 }.growth(), Growth::Frees);
}

// Existing logs hold commands in format 1, so its encoding must not change.
#[test]
fn the_encoding_of_format_1_does_not_change() {
    let expected = [1, 0xe8, 7, 3, 1, 7, 0xac, 2, 2, 0, 0, 1, b'k', 1, b'v', 1, 0];
    assert_eq!(put().encode().as_ref(), expected);
}

#[test]
fn invalid_bytes_give_an_error_and_never_panic() {
    let whole = put().encode();
    for cut in 1..whole.len() {
        assert_eq!(Command::decode(&whole[..cut]), Err(DecodeError::Malformed), "cut at {cut}");
    }
    let mut longer = whole.to_vec();
    longer.push(0);
    assert_eq!(Command::decode(&longer), Err(DecodeError::Malformed));
    assert_eq!(Command::decode(&[]), Err(DecodeError::Empty));
    assert_eq!(Command::decode(&[9, 1, 2]), Err(DecodeError::Format(9)));
    // A length of 2^63 must not be allocated.
    let mut huge = vec![1, 0, 3, 0, 0, 0];
    huge.extend_from_slice(&[0xFF, 0xFF, 0xFF, 0xFF, 0xFF, 0xFF, 0xFF, 0xFF, 0x7F]);
    assert_eq!(Command::decode(&huge), Err(DecodeError::Malformed));
}

proptest::proptest! {
    #[test]
    fn random_bytes_never_panic(bytes in proptest::collection::vec(proptest::num::u8::ANY, 0..64)) {
        let mut framed = vec![FORMAT];
        framed.extend_from_slice(&bytes);
        let _ = Command::decode(&framed);
        let _ = Command::decode(&bytes);
    }
}
