//! Requests and streams between the programs of two members.

use super::*;
use crate::core::{Reason, RequestError};
use crate::transport::testing::Dialling;
use crate::transport::{Caller, PeerRequest, PeerStream};
use tokio::io::AsyncReadExt;

/// A node whose program receives requests.
async fn answering(harness: &Harness, id: u64) -> (Node, mpsc::Receiver<PeerRequest>) {
    let (sender, requests) = mpsc::channel(8);
    (harness.node_with(id, |config| config.requests = Some(sender)).await, requests)
}

async fn ask(caller: &Caller, request: &'static [u8]) -> Result<Bytes, RequestError> {
    within(LONG, caller.call(NodeId(2), "n2", Bytes::from_static(request))).await
}

#[tokio::test(start_paused = true)]
async fn answers_return_in_any_order_on_one_stream() {
    let harness = Harness::new();
    let ((one, _), (_two, mut requests)) = (answering(&harness, 1).await, answering(&harness, 2).await);
    let caller = one.transport.caller();
    let connects = harness.net.connects();
    let answer = async {
        let (first, second) = (requests.recv().await.unwrap(), requests.recv().await.unwrap());
        assert_eq!((first.from, &first.request[..]), (NodeId(1), &b"a"[..]));
        second.answer(Bytes::from_static(b"to b"));
        settle().await;
        first.answer(Bytes::from_static(b"to a"));
    };
    let (a, b, ()) = tokio::join!(ask(&caller, b"a"), ask(&caller, b"b"), answer);
    assert_eq!((a.unwrap(), b.unwrap()), (Bytes::from_static(b"to a"), Bytes::from_static(b"to b")));
    let to_two = harness.net.wires("n2").len();
    assert!(harness.net.connects() > connects && to_two <= 2, "one stream for messages, one for requests");
}

#[tokio::test(start_paused = true)]
async fn a_request_that_was_never_sent_is_not_done() {
    let harness = Harness::new();
    let (one, _requests) = answering(&harness, 1).await;
    let caller = one.transport.caller();
    harness.net.set_dialling("n2", Dialling::Refused);
    let refused = ask(&caller, b"a").await;
    assert!(matches!(refused, Err(RequestError::NotDone(Reason::NotLeader { .. }))), "{refused:?}");
    harness.net.set_dialling("n2", Dialling::Works);
    let (_two, mut requests) = answering(&harness, 2).await;
    let answer = async { requests.recv().await.unwrap().answer(Bytes::from_static(b"yes")) };
    assert_eq!(tokio::join!(ask(&caller, b"a"), answer).0.unwrap(), "yes", "the next request connects again");
}

#[tokio::test(start_paused = true)]
async fn a_request_without_an_answer_has_an_unknown_outcome() {
    for breaks in [true, false] {
        let harness = Harness::new();
        let ((one, _), (_two, mut requests)) = (answering(&harness, 1).await, answering(&harness, 2).await);
        let caller = one.transport.caller();
        let lose = async {
            let request = requests.recv().await.unwrap();
            let wire = harness.net.wires("n2").pop().unwrap();
            if breaks {
                wire.cut()
            } else {
                wire.lose()
            }
            request
        };
        let (lost, _request) = tokio::join!(ask(&caller, b"a"), lose);
        assert!(matches!(lost, Err(RequestError::Unknown(_))), "{lost:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_silent_stream_is_replaced_although_all_callers_give_up_early() {
    let harness = Harness::new();
    let ((one, _), (_two, mut requests)) = (answering(&harness, 1).await, answering(&harness, 2).await);
    let caller = one.transport.caller();
    tokio::spawn(async move {
        while let Some(request) = requests.recv().await {
            request.answer(Bytes::new());
        }
    });
    ask(&caller, b"a").await.unwrap();
    harness.net.wires("n2").pop().unwrap().lose();
    let impatiently = async || crate::clock::timeout(&*harness.clock, LONG / 500, ask(&caller, b"b")).await;
    within(LONG, async { while !matches!(impatiently().await, Ok(Ok(_))) {} }).await;
}

#[tokio::test(start_paused = true)]
async fn a_ping_shows_a_silent_stream_of_messages_although_new_streams_work() {
    let harness = Harness::new();
    let (one, _two) = (harness.node(1).await, harness.node(2).await);
    let caller = one.transport.caller();
    let is_answered = async || {
        crate::clock::timeout(&*harness.clock, LONG / 500, caller.is_ping_answered(NodeId(2))).await
            == Ok(true)
    };
    within(LONG, async {
        while !is_answered().await {
            settle().await;
        }
    })
    .await;
    harness.net.wires("n2").iter().for_each(|wire| wire.lose());
    assert!(!is_answered().await);
}

#[tokio::test(start_paused = true)]
async fn a_stream_connects_two_programs_until_the_member_is_removed() {
    let harness = Harness::new();
    let (programs, mut streams) = mpsc::channel(8);
    let one = harness.node(1).await;
    let two = harness.node_with(2, |config| config.member_streams = Some(programs)).await;
    let caller = one.transport.caller();
    let mut near = within(LONG, caller.connect(NodeId(2), "n2")).await.unwrap();
    let PeerStream { from, mut stream, .. } = streams.recv().await.unwrap();
    assert_eq!(from, NodeId(1));
    near.write_all(b"ping").await.unwrap();
    let mut received = [0; 4];
    stream.read_exact(&mut received).await.unwrap();
    stream.write_all(b"pong").await.unwrap();
    near.read_exact(&mut received).await.unwrap();
    assert_eq!(&received, b"pong");

    two.transport.set_members(&of_members(2..=3), &BTreeMap::new(), &BTreeSet::new(), [NodeId(1)].into());
    assert_eq!(within(LONG, stream.read(&mut received)).await.unwrap(), 0);
    drop(stream);
    assert_eq!(within(LONG, near.read(&mut received)).await.unwrap_or(0), 0);
    assert!(within(LONG, caller.connect(NodeId(2), "n2")).await.is_err(), "it is not a member any more");
}
