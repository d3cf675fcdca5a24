use bytes::Bytes;
use proptest::prelude::*;
use raft::codec::FrameError;
use raft::net::BoxStream;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use raft::core::{Growth, Reason, RequestError};
use serde::Serialize;

use super::*;
use crate::command::{Caller, KeyRange, Operation, Put, SessionId, SessionStamp};
use crate::limits::{LimitError, TxnPart};

const LIMIT: u32 = 1 << 20;

fn pair() -> (FrameStream, tokio::io::DuplexStream) {
    let (a, b) = tokio::io::duplex(1 << 16);
    (FrameStream::new(Box::new(a) as BoxStream, LIMIT), b)
}

fn run<F: Future>(future: F) -> F::Output {
    tokio::runtime::Builder::new_current_thread().build().unwrap().block_on(future)
}

fn put(key: &[u8], value: &[u8]) -> RequestBody {
    RequestBody::Propose(CommandBody::Operate {
        stamp: Some(SessionStamp { session: SessionId(7), request: 3, acked_below: 2 }),
        caller: Caller::Anonymous,
        operation: Operation::Put(Put {
            key: Bytes::copy_from_slice(key),
            value: Bytes::copy_from_slice(value),
            prev_kv: true,
            lease: None,
        }),
    })
}

fn add_member() -> RequestBody {
    RequestBody::AddMember {
        id: NodeId(4),
        peer: "h:41".into(),
        client: "h:40".into(),
        joining: true,
        expected: Some(9),
    }
}

/// Returns `values` as frames.
fn framed<T: Serialize>(values: &[T]) -> Vec<u8> {
    run(async {
        let (mut frames, mut raw) = pair();
        for value in values {
            frames.push(value).unwrap();
        }
        frames.send().await.unwrap();
        drop(frames);
        let mut bytes = Vec::new();
        raw.read_to_end(&mut bytes).await.unwrap();
        bytes
    })
}

/// Decodes the frames in `bytes`.
fn received<T: serde::de::DeserializeOwned>(bytes: &[u8], limit: u32) -> Result<Vec<T>, WireError> {
    run(async {
        let (a, mut b) = tokio::io::duplex(bytes.len().max(1));
        let mut frames = FrameStream::new(Box::new(a) as BoxStream, limit);
        b.write_all(bytes).await.unwrap();
        drop(b);
        let mut values = Vec::new();
        while let Some(value) = frames.receive().await? {
            values.push(value);
        }
        Ok(values)
    })
}

#[test]
fn requests_and_answers_survive_encoding() {
    let range = Range {
        revision: Some(9),
        limit: 3,
        keys_only: true,
        ..Range::of(KeyRange::Prefix(Bytes::from_static(b"a")))
    };
    let requests = vec![
        Request { timeout_ms: 5_000, token: Bytes::new(), id: 1, body: put(b"k", b"v") },
        Request {
            timeout_ms: 5_000,
            token: Bytes::new(),
            id: u64::MAX,
            body: RequestBody::Range { range, after: None, mode: ReadMode::Serializable },
        },
        Request { timeout_ms: 5_000, token: Bytes::new(), id: 3, body: RequestBody::Status },
        Request {
            timeout_ms: 5_000,
            token: Bytes::new(),
            id: 10,
            body: RequestBody::Watch {
                request: WatchRequest { from: Some(9), ..WatchRequest::new(KeyRange::Prefix("a".into())) },
                wait_ms: 1_000,
            },
        },
        Request { timeout_ms: 5_000, token: Bytes::new(), id: 4, body: RequestBody::Members },
        Request { timeout_ms: 5_000, token: Bytes::new(), id: 5, body: RequestBody::Membership },
        Request { timeout_ms: 5_000, token: Bytes::new(), id: 6, body: RequestBody::LeaderStatus },
        Request {
            timeout_ms: 5_000,
            token: Bytes::new(),
            id: 7,
            body: RequestBody::TransferLeader { to: Some(NodeId(2)) },
        },
        Request { timeout_ms: 5_000, token: Bytes::new(), id: 8, body: add_member() },
        Request {
            timeout_ms: 5_000,
            token: Bytes::new(),
            id: 9,
            body: RequestBody::ChangeMembers { changes: vec![Change::Remove(NodeId(2))], expected: Some(4) },
        },
    ];
    assert_eq!(received::<Request>(&framed(&requests), LIMIT).unwrap(), requests);
    let full = Reason::NoSpace { growth: Growth::Grows, full: [1, 2].map(NodeId).into() };
    let too_many = LimitError::TooManyOperations { operations: 9, part: TxnPart::Then, max: 8 };
    let outcomes = [
        Ok(Reply::Command(Response::Session)),
        Ok(Reply::Status(Box::default())),
        Ok(Reply::Membership(Box::default())),
        Ok(Reply::Leader(NodeId(3))),
        Err(RequestError::NotDone(full.into())),
        Err(RequestError::NotDone(too_many.into())),
        Err(RequestError::Unknown(Reason::Stopped.into())),
    ];
    let mut answers: Vec<_> =
        (1..).zip(outcomes).map(|(id, outcome)| Answer { id, outcome, leader: None }).collect();
    let outcome = Err(ServerReason::from(Reason::NotLeader { leader: Some(NodeId(2)) }).into());
    answers.push(Answer { id: 8, outcome, leader: Some("h:1".into()) });
    assert_eq!(received::<Answer>(&framed(&answers), LIMIT).unwrap(), answers);
}

#[test]
fn the_role_of_a_member_follows_from_the_configuration() {
    let mut configuration = raft::core::Configuration::of_voters([1, 2].map(NodeId));
    configuration.voters_outgoing = [2, 3].map(NodeId).into();
    configuration.learners = [4, 5].map(NodeId).into();
    configuration.joining = [5].map(NodeId).into();
    let roles = (1..=6).map(|n| MemberRole::of(NodeId(n), &configuration).map(MemberRole::name));
    let expected = ["voter", "voter", "leaving", "learner", "joining"].map(Some);
    assert_eq!(roles.collect::<Vec<_>>(), [&expected[..], &[None]].concat());
    let membership = |index, committed, configuration| Membership {
        index,
        committed,
        configuration,
        overrides: Default::default(),
    };
    assert!(!membership(1, true, configuration).is_settled());
    assert!(!membership(1, false, Default::default()).is_settled());
    assert!(membership(1, true, Default::default()).is_settled());
}

#[test]
fn the_hello_never_changes() {
    assert_eq!(framed(&[ClientHello::CURRENT])[8..], *b"raftkv/c\x01\x01");
}

#[test]
fn a_server_chooses_the_newest_version_that_both_support_or_refuses() {
    let hello = |protocol_min, protocol_max| ClientHello { magic: MAGIC, protocol_min, protocol_max };
    let welcome = ServerHello::Welcome { protocol: PROTOCOL_MAX, node: NodeId(1), request_bytes_max: 9 };
    assert_eq!(ServerHello::answer(&ClientHello::CURRENT, NodeId(1), 9), welcome);
    assert_eq!(ServerHello::answer(&hello(PROTOCOL_MAX, PROTOCOL_MAX + 5), NodeId(1), 9), welcome);
    for bad in [hello(PROTOCOL_MAX + 1, PROTOCOL_MAX + 2), hello(0, 0), hello(2, 1)] {
        assert!(matches!(ServerHello::answer(&bad, NodeId(1), 9), ServerHello::Refused { .. }), "{bad:?}");
    }
    let stranger = ClientHello { magic: *b"GET / HT", ..ClientHello::CURRENT };
    assert!(matches!(ServerHello::answer(&stranger, NodeId(1), 9), ServerHello::Refused { .. }));
}

#[test]
fn a_frame_above_the_limit_is_neither_sent_nor_read() {
    let request = Request { timeout_ms: 5_000, token: Bytes::new(), id: 1, body: put(b"k", &[b'v'; 1000]) };
    let bytes = framed(std::slice::from_ref(&request));
    let error = received::<Request>(&bytes, 1000).unwrap_err();
    assert!(matches!(error, WireError::Frame(FrameError::TooLarge { bytes_max: 1000, .. })), "{error}");
    let before = framed(&[ClientHello::CURRENT]);
    run(async {
        let (mut frames, mut raw) = pair();
        frames.set_limits(LIMIT, 1000);
        frames.push(&ClientHello::CURRENT).unwrap();
        assert!(matches!(frames.push(&request), Err(WireError::Frame(FrameError::TooLarge { .. }))));
        frames.send().await.unwrap();
        drop(frames);
        let mut bytes = Vec::new();
        raw.read_to_end(&mut bytes).await.unwrap();
        assert_eq!(bytes, before, "only the earlier frame is sent");
    });
}

#[test]
fn text_of_another_protocol_looks_like_a_frame_that_is_too_large() {
    let error = received::<ClientHello>(b"GET / HTTP/1.1\r\n\r\n", HELLO_BYTES_MAX).unwrap_err();
    assert!(matches!(error, WireError::Frame(FrameError::TooLarge { .. })), "{error}");
}

#[test]
fn a_frame_with_trailing_bytes_is_refused() {
    #[derive(serde::Serialize)]
    struct Longer(Request, u8);
    let bytes = framed(&[Longer(
        Request { timeout_ms: 5_000, token: Bytes::new(), id: 1, body: RequestBody::Status },
        0,
    )]);
    assert!(matches!(
        received::<Request>(&bytes, LIMIT),
        Err(WireError::Frame(FrameError::Trailing { bytes: 1 }))
    ));
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(256))]

    /// A flipped bit or a truncated stream never produces requests that were not sent.
    #[test]
    fn damage_is_detected(bit in 0usize..4000, cut in 0usize..500) {
        let sent = vec![
            Request { timeout_ms: 5_000, token: Bytes::new(), id: 5, body: put(b"key", b"some value or other") },
            Request { timeout_ms: 5_000, token: Bytes::new(), id: 6, body: RequestBody::Members },
        ];
        let clean = framed(&sent);
        let mut bytes = clean.clone();
        bytes[(bit / 8) % clean.len()] ^= 1 << (bit % 8);
        prop_assert!(received::<Request>(&bytes, LIMIT).is_err());
        let cut = cut % clean.len();
        match received::<Request>(&clean[..cut], LIMIT) {
            Ok(values) => prop_assert!(sent.starts_with(&values)),
            Err(error) => prop_assert!(matches!(error, WireError::Frame(FrameError::Cut)), "{}", error),
        }
    }

    /// Random bytes never panic, and never allocate the length that they claim.
    #[test]
    fn random_bytes_never_decode(bytes in proptest::collection::vec(any::<u8>(), 0..200)) {
        if let Ok(values) = received::<Request>(&bytes, LIMIT) {
            prop_assert!(values.is_empty());
        }
    }
}
