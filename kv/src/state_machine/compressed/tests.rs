use std::sync::Arc;

use proptest::collection::vec;
use proptest::prelude::*;
use raft::core::{Entry, Index, Payload, Term};
use raft::disk::RealDisk;
use raft::state_machine::StateMachine;

use super::*;
use crate::command::{
    Caller, Compare, CompareTarget, KeyRange, Range, Relation, Response, SessionId, SessionStamp,
};
use crate::state_machine::copies::Copies;
use crate::state_machine::{KvOptions, KvStateMachine};
use crate::store::row::Position;
use crate::store::{MemoryDisk, StoreKind};
use crate::version::encode_raise;

/// A zstd frame of 100 times `x`, which no compressor would write like this.
const FRAME: [u8; 13] = [0x28, 0xB5, 0x2F, 0xFD, 0x20, 100, 0x00, 0x00, 0x00, 0x23, 0x03, 0x00, b'x'];

struct Member {
    machine: KvStateMachine,
    reader: KvReader,
    _dir: tempfile::TempDir,
}

impl Member {
    fn new(version: ClusterVersion) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let options = KvOptions {
            step_bytes: 1_200,
            ..KvOptions::new(dir.path(), StoreKind::Memory(MemoryDisk::default()))
        };
        let (machine, reader) = KvStateMachine::open(Arc::new(RealDisk), options).unwrap();
        let mut member = Self { machine, reader, _dir: dir };
        member.apply(encode_raise(version));
        member
    }

    fn apply(&mut self, payload: Bytes) -> Response {
        let index = self.machine.applied().last.index.next();
        let entry = Entry { term: Term(1), index, payload: Payload::Command(payload) };
        self.machine.apply(&[entry]).unwrap().remove(0)
    }

    fn values(&self) -> Vec<Bytes> {
        let all = self.reader.range(&Range::of(KeyRange::Prefix("".into()))).unwrap();
        all.kvs.into_iter().map(|pair| pair.value).collect()
    }
}

fn plain(operation: Operation) -> Bytes {
    Command::encode_body(0, &CommandBody::of(operation))
}

fn frame(put: u8, value_bytes: u32, checksum: [u8; 4], frame: &[u8]) -> Vec<u8> {
    let mut encoded = vec![put];
    varint::push(&mut encoded, value_bytes.into());
    encoded.extend(checksum);
    varint::push_bytes(&mut encoded, frame);
    encoded
}

fn valid_frame() -> Vec<u8> {
    frame(0, 100, value_checksum(&[b'x'; 100]), &FRAME)
}

fn put_with(frames: Vec<u8>) -> Bytes {
    Compressed(frames.into()).with(plain(Operation::Put(Put::new("k", ""))))
}

/// Each branch and a nested transaction have a large value. The last comparison is with the first of them.
fn txn(round: u8) -> Operation {
    let put = |key: &str, bytes| Put::new(key.to_owned(), [key.as_bytes(), &[round]].concat().repeat(bytes));
    let step = |key, bytes| TxnOperation::Put(put(key, bytes));
    let nested = Txn { compares: Vec::new(), success: vec![step("d", 700)], failure: vec![step("e", 800)] };
    let update = Update { put: put("a", 900), keep_value: false, keep_lease: true };
    let first = CompareTarget::Value([b'a', 0].repeat(500).into());
    Operation::Txn(Txn {
        compares: vec![Compare::of("a", Relation::Equal, first)],
        success: vec![TxnOperation::Update(update), step("small", 1)],
        failure: vec![step("a", 500), step("b", 1), TxnOperation::Txn(Box::new(nested)), step("c", 600)],
    })
}

#[test]
fn a_compressed_command_has_the_effects_and_hashes_of_the_original() {
    let [mut compressing, mut other] = [ClusterVersion::V4; 2].map(Member::new);
    for round in 0..3 {
        let mut operation = txn(round);
        let payload = compressing.reader.compress(&mut operation).with(plain(operation));
        assert!(payload.len() < 1_300, "only the target of the comparison is large: {}", payload.len());
        assert_eq!(command_of(&payload).unwrap().body, CommandBody::of(txn(round)));
        assert_eq!(expansion_bytes(&payload), 2 * (900 + 500 + 700 + 800 + 600));
        assert_eq!(compressing.apply(payload), other.apply(plain(txn(round))));
        compressing.machine.begin_checkpoint().run().unwrap();
        assert_eq!(compressing.values(), other.values());
        assert_eq!(compressing.reader.state_hash(), other.reader.state_hash());
        assert_eq!(compressing.reader.hash(None).unwrap(), other.reader.hash(None).unwrap());
    }
}

#[test]
fn nothing_is_compressed_before_cluster_version_4() {
    let mut operation = txn(0);
    assert!(Member::new(ClusterVersion::V3).reader.compress(&mut operation).is_empty());
    assert_eq!(operation, txn(0));
}

#[test]
fn values_beyond_the_bound_stay_in_their_command() {
    let step = |key: u8| TxnOperation::Put(Put::new(vec![key], vec![0; 6 << 20]));
    let original = Operation::Txn(Txn {
        compares: Vec::new(),
        success: (1..=3).map(step).collect(),
        failure: Vec::new(),
    });
    let mut operation = original.clone();
    let compressed = Compressed::take(&mut operation, 512);
    assert_eq!(compressed.original_bytes(), 12 << 20);
    assert!(command_of(&compressed.with(plain(operation))).unwrap().body == CommandBody::of(original));
}

#[test]
fn a_value_file_gets_the_frame_of_the_entry() {
    let mut member = Member::new(ClusterVersion::V4);
    member.apply(put_with(valid_frame()));
    member.machine.begin_checkpoint().run().unwrap();
    let file = std::fs::read(member.reader.value_files().1[0].path()).unwrap();
    assert_eq!(file[CHECKSUM_BYTES..], FRAME);
    assert_eq!(member.values(), [&[b'x'; 100][..]]);
}

#[test]
fn the_format_does_not_change() {
    let head = [9, 20, 0, 100];
    let command = [1, 0, 3, 0, 0, 0, 1, b'k', 0, 0, 0];
    let payload = [&head[..], &crc32c::crc32c(&[b'x'; 100]).to_le_bytes(), &[13], &FRAME, &command].concat();
    assert_eq!(put_with(valid_frame()), payload);
    let mut copies = Copies::default();
    copies.push(Position::default(), b"abc", 9);
    let expected = CommandBody::of(Operation::Put(Put::new("k", vec![b'x'; 100])));
    assert_eq!(command_of(&copies.with(payload.into())).unwrap().body, expected);
}

#[test]
fn a_command_with_an_invalid_frame_is_refused_and_the_next_one_is_applied() {
    let checksum = value_checksum(&[b'x'; 100]);
    let bomb = vec![0; ORIGINAL_BYTES_MAX + 1];
    let invalid = [
        frame(0, 100, [0; 4], &FRAME),
        frame(0, 99, checksum, &FRAME),
        frame(0, 101, checksum, &FRAME),
        frame(1, 100, checksum, &FRAME),
        frame(0, 100, checksum, &FRAME[..12]),
        frame(0, u32::MAX, checksum, &FRAME),
        frame(0, bomb.len() as u32, value_checksum(&bomb), &record::compress(&bomb).unwrap()),
        frame(0, 1, value_checksum(b"x"), &zstd::bulk::compress(b"x", 1).unwrap()),
        [valid_frame(), valid_frame()].concat(),
        [valid_frame(), vec![0]].concat(),
    ];
    let mut member = Member::new(ClusterVersion::V4);
    for (number, frames) in invalid.into_iter().enumerate() {
        let Response::Refused(refusal) = member.apply(put_with(frames)) else {
            panic!("{number} is applied")
        };
        assert_eq!(refusal.to_string(), "refused: a compressed value of the command is invalid");
    }
    assert_eq!(member.reader.revision(), 1);
    assert!(matches!(member.apply(put_with(valid_frame())), Response::Done { revision: 2, .. }));
}

#[test]
fn a_retry_with_an_invalid_frame_gets_the_first_answer() {
    let mut member = Member::new(ClusterVersion::V4);
    member.apply(Command::encode_body(0, &CommandBody::OpenSession { ttl_ms: 1_000 }));
    let stamp = Some(SessionStamp { session: SessionId(Index(2).0), request: 1, acked_below: 0 });
    let operation = Operation::Put(Put::new("k", ""));
    let command =
        Command::encode_body(0, &CommandBody::Operate { stamp, caller: Caller::Anonymous, operation });
    for frames in [valid_frame(), vec![1]] {
        let response = member.apply(Compressed(frames.into()).with(command.clone()));
        assert!(matches!(response, Response::Done { revision: 2, .. }), "{response:?}");
    }
}

proptest! {
    #[test]
    fn changed_frames_give_the_original_command_or_none(changes in vec((any::<usize>(), any::<u8>()), 1..4)) {
        let mut operation = txn(0);
        let mut frames = Compressed::take(&mut operation, 512).0.to_vec();
        for (at, byte) in changes {
            let at = at % frames.len();
            frames[at] = byte;
        }
        let command = command_of(&Compressed(frames.into()).with(plain(operation)));
        prop_assert!(command.is_none_or(|command| command.body == CommandBody::of(txn(0))));
    }
}
