//! Tests the client against scripted servers: where it sends a request, when it retries, and which outcome it reports.

use raft::core::{NodeId, Reason, RequestError};
use raft::internal::spawn;
use raft::net::Net;

use super::*;
use crate::command::{Range, RangeResult, Refusal, SessionId, SessionStamp};
use crate::wire::{
    Answer, ClientHello, FRAME_BYTES_MAX, FrameStream, Outcome, Request, ServerHello, ServerReason,
};
use testkit::in_memory::{TestClock, TestNet, net, run};

mod connection;
mod finding;

/// The reaction of a scripted server to a request.
enum Act {
    Answer(Outcome),
    /// Names another node as the leader.
    NotLeader(Option<String>),
    /// Refuses for the state of its cluster, after this time.
    RefuseAfter(Duration),
    /// Never answers.
    Ignore,
    /// Closes the connection.
    Close,
}

const NOT_LEADER: Reason = Reason::NotLeader { leader: None };

type Log = Arc<Mutex<Vec<(String, RequestBody)>>>;

/// Starts a server at `address` that answers with `script`, and records its requests in `log`.
async fn server(
    net: &Arc<TestNet>,
    address: &'static str,
    log: &Log,
    script: impl Fn(usize, &RequestBody) -> Act + Send + Sync + 'static,
) {
    let mut listener = net.listen(address).await.unwrap();
    let log = Arc::clone(log);
    let script = Arc::new(script);
    let count = Arc::new(Mutex::new(0));
    spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let (log, script, count) = (Arc::clone(&log), Arc::clone(&script), Arc::clone(&count));
            spawn(async move {
                let mut frames = FrameStream::new(stream, FRAME_BYTES_MAX);
                let hello: ClientHello = frames.receive().await.unwrap().unwrap();
                frames.push(&ServerHello::answer(&hello, NodeId(1), 10_000)).unwrap();
                frames.send().await.unwrap();
                while let Ok(Some(Request { id, body, .. })) = frames.receive::<Request>().await {
                    let n = {
                        let mut count = count.lock().unwrap();
                        *count += 1;
                        *count - 1
                    };
                    log.lock().unwrap().push((address.to_owned(), body.clone()));
                    let (outcome, leader) = match script(n, &body) {
                        Act::Answer(outcome) => (outcome, None),
                        Act::NotLeader(leader) => (Err(ServerReason::from(NOT_LEADER).into()), leader),
                        Act::RefuseAfter(wait) => {
                            raft::clock::sleep(&TestClock, wait).await;
                            (Err(ServerReason::refused("not now").into()), None)
                        }
                        Act::Ignore => continue,
                        Act::Close => return,
                    };
                    frames.push(&Answer { id, outcome, leader }).unwrap();
                    frames.send().await.unwrap();
                }
            });
        }
    });
}

fn client(net: &Arc<TestNet>, endpoints: &[&str]) -> Client {
    let net: SharedNet = Arc::<TestNet>::clone(net);
    // The first endpoint is asked first.
    let seed = (0..).find(|s| Directory::new(endpoints.iter().copied(), *s).unwrap().starts_at(0)).unwrap();
    let options = ClientOptions { seed, ..ClientOptions::default() };
    Client::new(Arc::new(TestClock), net, endpoints.iter().copied(), options).unwrap()
}

fn put_done(revision: Revision) -> Act {
    let result = OperationResult::Put { prev_kv: None };
    Act::Answer(Ok(Reply::Command(Response::Done { revision, result })))
}

fn not_leader(leader: Option<&str>) -> Act {
    Act::NotLeader(leader.map(str::to_owned))
}

fn not_done(reason: impl Into<ServerReason>) -> Act {
    Act::Answer(Err(reason.into().into()))
}

fn unknown(reason: Reason) -> Act {
    Act::Answer(Err(RequestError::Unknown(reason.into())))
}

fn refused(refusal: Refusal) -> Act {
    Act::Answer(Ok(Reply::Command(Response::Refused(refusal))))
}

/// Answers requests about sessions, and passes all others with their number, from 0, to `script`.
fn with_session(
    script: impl Fn(usize, SessionStamp) -> Act + Send + Sync + 'static,
) -> impl Fn(usize, &RequestBody) -> Act + Send + Sync + 'static {
    let n = Mutex::new(0);
    move |_, body| match body {
        RequestBody::Propose(CommandBody::OpenSession { .. }) => {
            let response = Response::SessionOpened { session: SessionId(7) };
            Act::Answer(Ok(Reply::Command(response)))
        }
        RequestBody::Propose(CommandBody::Operate { stamp: Some(stamp), .. }) => {
            let mut n = n.lock().unwrap();
            *n += 1;
            script(*n - 1, *stamp)
        }
        RequestBody::Propose(_) => Act::Answer(Ok(Reply::Command(Response::Session))),
        _ => Act::Ignore,
    }
}

fn stamps(log: &Log) -> Vec<SessionStamp> {
    let log = log.lock().unwrap();
    let stamp = |(_, body): &(String, RequestBody)| match body {
        RequestBody::Propose(CommandBody::Operate { stamp, .. }) => *stamp,
        _ => None,
    };
    log.iter().filter_map(stamp).collect()
}

fn sent_to(log: &Log) -> Vec<String> {
    log.lock().unwrap().iter().map(|(to, _)| to.clone()).collect()
}

#[test]
fn a_read_that_a_copy_refuses_after_waiting_is_repeated_while_there_is_time() {
    run(async {
        for (wait_ms, attempts) in [(0, 1), (750, 6)] {
            let (net, log) = (net(), Log::default());
            server(&net, "a", &log, move |_, _| Act::RefuseAfter(Duration::from_millis(wait_ms))).await;
            let error = client(&net, &["a"]).get("k").await.unwrap_err();
            assert_eq!(error.reason().refused_because(), Some("not now"));
            assert_eq!(sent_to(&log).len(), attempts);
        }
    });
}

#[test]
fn a_watch_ends_at_a_closed_site_unless_another_endpoint_may_serve_it() {
    run(async {
        let (net, log) = (net(), Log::default());
        server(&net, "closed", &log, |_, _| Act::RefuseAfter(Duration::ZERO)).await;
        server(&net, "electing", &log, |_, _| not_leader(None)).await;
        for (other, is_ended) in [("down", true), ("electing", false)] {
            let key = crate::command::KeyRange::Key("k".into());
            let request =
                crate::watch::WatchRequest { from: Some(1), ..crate::watch::WatchRequest::new(key) };
            let mut watch = client(&net, &["closed", other]).watch(request).await.unwrap();
            let error = watch.next().await.unwrap_err();
            assert_eq!(error.reason().refused_because().is_some(), is_ended, "{other}: {error}");
        }
    });
}

#[test]
fn a_command_without_an_answer_is_repeated_less_and_less() {
    run(async {
        let (net, log) = (net(), Log::default());
        server(&net, "a", &log, with_session(|_, _| Act::Ignore)).await;
        let session = client(&net, &["a"]).session(Duration::from_secs(60)).await.unwrap();
        assert!(matches!(session.put("k", "v").await, Err(ClientError::Unknown(_))));
        assert_eq!(stamps(&log).len(), 3, "after one second, and after two more");
    });
}

#[test]
fn follows_a_leader_hint_and_remembers_it() {
    run(async {
        let (net, log) = (net(), Log::default());
        server(&net, "a", &log, |_, _| not_leader(Some("b"))).await;
        server(&net, "b", &log, |n, _| put_done(n as u64)).await;
        let client = client(&net, &["a"]);
        assert_eq!(client.put("k", "v").await.unwrap(), 0);
        assert_eq!(client.put("k", "v").await.unwrap(), 1);
        assert_eq!(sent_to(&log), ["a", "b", "b"]);
    });
}

#[test]
fn backs_off_if_two_nodes_redirect_to_each_other() {
    run(async {
        let (net, log) = (net(), Log::default());
        server(&net, "a", &log, |_, _| not_leader(Some("b"))).await;
        server(&net, "b", &log, |_, _| not_leader(Some("a"))).await;
        let error = client(&net, &["a", "b"]).put("k", "v").await.unwrap_err();
        assert!(matches!(error, ClientError::NotDone(ClientReason::TimedOut { .. })), "{error}");
        let sent = sent_to(&log).len();
        assert!(sent < 300, "{sent} requests in five seconds");
    });
}

#[test]
fn without_a_session_a_command_is_not_resent_after_its_first_byte() {
    run(async {
        let (net, log) = (net(), Log::default());
        server(&net, "a", &log, |_, _| Act::Close).await;
        server(&net, "b", &log, |n, _| put_done(n as u64)).await;
        let error = client(&net, &["a", "b"]).put("k", "v").await.unwrap_err();
        assert!(matches!(error, ClientError::Unknown(ClientReason::NoAnswer { .. })), "{error}");
        assert_eq!(sent_to(&log), ["a"]);
    });
}

#[test]
fn without_a_session_a_missing_answer_is_an_unknown_outcome() {
    run(async {
        let (net, log) = (net(), Log::default());
        server(&net, "a", &log, |_, _| Act::Ignore).await;
        let (clock, begun) = (TestClock, raft::clock::Clock::now(&TestClock));
        let error = client(&net, &["a"]).put("k", "v").await.unwrap_err();
        assert!(matches!(error, ClientError::Unknown(_)), "{error}");
        let took = raft::clock::Clock::now(&clock).since(begun);
        assert!((5000..5100).contains(&took.as_millis()), "{took:?}");
        assert_eq!(sent_to(&log), ["a"]);
    });
}

#[test]
fn without_a_session_a_refused_command_is_sent_to_another_node() {
    run(async {
        let (net, log) = (net(), Log::default());
        server(&net, "a", &log, |_, _| not_done(Reason::Stopped)).await;
        server(&net, "b", &log, |n, _| match n {
            0 => not_done(Reason::LeadershipLost),
            1 => not_done(ServerReason::Overloaded { what: "test".into() }),
            _ => put_done(5),
        })
        .await;
        assert_eq!(client(&net, &["a", "b"]).put("k", "v").await.unwrap(), 5);
        assert_eq!(sent_to(&log), ["a", "b", "b", "b"]);
    });
}

#[test]
fn an_unsent_command_was_definitely_not_done() {
    run(async {
        let net = net();
        net.hang("hangs");
        let error = client(&net, &["hangs", "nobody"]).put("k", "v").await.unwrap_err();
        let ClientError::NotDone(ClientReason::TimedOut { after_ms: 5000..5100, last: Some(last) }) = &error
        else {
            panic!("{error}");
        };
        assert!(matches!(**last, ClientReason::Unreachable { .. }), "{error}");
        assert!(net.connects.lock().unwrap().len() > 4, "both were tried repeatedly");
    });
}

/// A client that gives up when no node has listened for a second.
fn with_refused_timeout(net: &Arc<TestNet>, endpoints: &[&str]) -> Client {
    let mut client = client(net, endpoints);
    Arc::get_mut(&mut client.inner).unwrap().options.refused_timeout = Duration::from_secs(1);
    client
}

#[test]
fn a_request_fails_early_if_no_node_has_listened_for_a_while() {
    run(async {
        let net = net();
        let begun = raft::clock::Clock::now(&TestClock);
        let error = with_refused_timeout(&net, &["x", "y"]).put("k", "v").await.unwrap_err();
        assert!(matches!(error, ClientError::NotDone(ClientReason::Unreachable { .. })), "{error}");
        let took = raft::clock::Clock::now(&TestClock).since(begun);
        assert!((1000..1300).contains(&took.as_millis()), "{took:?}");
        // A node that hangs may still answer.
        net.hang("y");
        let error = with_refused_timeout(&net, &["x", "y"]).put("k", "v").await.unwrap_err();
        assert!(matches!(error, ClientError::NotDone(ClientReason::TimedOut { .. })), "{error}");
    });
}

#[test]
fn a_request_survives_the_restart_of_the_only_node() {
    run(async {
        let (net, log) = (net(), Log::default());
        let client = with_refused_timeout(&net, &["a"]);
        let put = spawn(async move { client.put("k", "v").await });
        raft::clock::sleep(&TestClock, Duration::from_millis(700)).await;
        server(&net, "a", &log, |_, _| put_done(3)).await;
        assert_eq!(put.await.unwrap().unwrap(), 3);
    });
}

#[test]
fn an_unknown_outcome_is_returned_without_a_retry() {
    run(async {
        let (net, log) = (net(), Log::default());
        server(&net, "a", &log, |_, _| unknown(Reason::LeadershipLost)).await;
        let error = client(&net, &["a"]).put("k", "v").await.unwrap_err();
        assert!(matches!(error, ClientError::Unknown(ClientReason::Server { .. })), "{error}");
        assert_eq!(sent_to(&log).len(), 1);
    });
}

#[test]
fn a_session_retries_with_the_same_sequence_number() {
    run(async {
        let (net, log) = (net(), Log::default());
        server(
            &net,
            "a",
            &log,
            with_session(|n, _| match n {
                0 => Act::Close,
                1 => Act::Ignore,
                2 => unknown(Reason::Stopped),
                _ => put_done(n as u64),
            }),
        )
        .await;
        let client = client(&net, &["a"]);
        let session = client.session(Duration::from_secs(60)).await.unwrap();
        assert_eq!(session.put("k", "v").await.unwrap(), 3);
        assert_eq!(session.put("k", "v").await.unwrap(), 4);
        let stamp = |request, acked_below| SessionStamp { session: SessionId(7), request, acked_below };
        assert_eq!(stamps(&log), [stamp(1, 1), stamp(1, 1), stamp(1, 1), stamp(1, 1), stamp(2, 2)]);
    });
}

#[test]
fn a_retried_command_is_reported_as_not_done_only_if_no_attempt_can_have_succeeded() {
    run(async {
        let (net, log) = (net(), Log::default());
        let script = |n, _| match n {
            0 => Act::Close,
            _ => not_done(ServerReason::Invalid("test".into())),
        };
        server(&net, "a", &log, with_session(script)).await;
        let client = client(&net, &["a"]);
        let session = client.session(Duration::from_secs(60)).await.unwrap();
        let error = session.put("k", "v").await.unwrap_err();
        assert!(matches!(error, ClientError::Unknown(_)), "the first attempt may have been applied: {error}");
        let error = session.put("k", "v").await.unwrap_err();
        assert!(matches!(error, ClientError::NotDone(_)), "there was only one attempt: {error}");
    });
}

#[test]
fn an_expired_session_is_a_definite_failure_only_for_the_first_attempt() {
    run(async {
        let (net, log) = (net(), Log::default());
        let script = |n, _| match n {
            1 => Act::Close,
            _ => refused(Refusal::SessionExpired { session: SessionId(7) }),
        };
        server(&net, "a", &log, with_session(script)).await;
        let client = client(&net, &["a"]);
        let session = client.session(Duration::from_secs(60)).await.unwrap();
        let error = session.put("k", "v").await.unwrap_err();
        assert!(
            matches!(error, ClientError::NotDone(ClientReason::Refused(Refusal::SessionExpired { .. }))),
            "{error}"
        );
        let error = session.put("k", "v").await.unwrap_err();
        assert!(matches!(error, ClientError::Unknown(ClientReason::Refused { .. })), "{error}");
    });
}

#[test]
fn a_response_that_was_too_large_to_store_is_not_a_refusal() {
    run(async {
        let (net, log) = (net(), Log::default());
        let script = |n, _| match n {
            0 => Act::Close,
            _ => refused(Refusal::ResponseForgotten { request: 1 }),
        };
        server(&net, "a", &log, with_session(script)).await;
        let client = client(&net, &["a"]);
        let session = client.session(Duration::from_secs(60)).await.unwrap();
        let error = session.put("k", "v").await.unwrap_err();
        assert!(matches!(error, ClientError::Unknown(ClientReason::AnswerNotKept { .. })), "{error}");
    });
}

#[test]
fn a_full_session_retries_after_acknowledging_answers() {
    run(async {
        let (net, log) = (net(), Log::default());
        // The second request finds the session full for as long as the first one is not acknowledged.
        let script = |n, stamp: SessionStamp| match (n, stamp.request) {
            (0, 1) => Act::Ignore,
            (_, 2) if stamp.acked_below < 2 => refused(Refusal::SessionFull { kept: 1 }),
            (_, request) => put_done(request),
        };
        server(&net, "a", &log, with_session(script)).await;
        let client = client(&net, &["a"]);
        let session = Arc::new(client.session(Duration::from_secs(60)).await.unwrap());
        let other = Arc::clone(&session);
        let first = spawn(async move { other.put("k", "v").await });
        tokio::task::yield_now().await;
        assert_eq!(session.put("k", "v").await.unwrap(), 2);
        assert_eq!(first.await.unwrap().unwrap(), 1);
        let last = stamps(&log).pop().unwrap();
        assert_eq!((last.request, last.acked_below), (2, 2));
    });
}

#[test]
fn a_session_limits_the_commands_in_flight_to_the_stored_responses() {
    run(async {
        let (net, log) = (net(), Log::default());
        // The first command is never answered before its deadline.
        let script =
            |_, stamp: SessionStamp| if stamp.request == 1 { Act::Ignore } else { put_done(stamp.request) };
        server(&net, "a", &log, with_session(script)).await;
        let client = client(&net, &["a"]);
        let session = Arc::new(client.session(Duration::from_secs(60)).await.unwrap());
        let puts: Vec<_> = (0..200)
            .map(|_| {
                let session = Arc::clone(&session);
                spawn(async move { session.put("k", "v").await })
            })
            .collect();
        for put in puts {
            let _ = put.await.unwrap();
        }
        for stamp in stamps(&log) {
            assert!(stamp.request - stamp.acked_below < 64, "{stamp:?}");
        }
    });
}

#[test]
fn only_idle_sessions_send_keep_alives() {
    run(async {
        let (net, log) = (net(), Log::default());
        server(&net, "a", &log, with_session(|n, _| put_done(n as u64))).await;
        let client = client(&net, &["a"]);
        let session = client.session(Duration::from_secs(9)).await.unwrap();
        let signs = || {
            let is_sign = |(_, body): &&(String, RequestBody)| {
                matches!(body, RequestBody::Propose(CommandBody::KeepAlive { session: SessionId(7) }))
            };
            log.lock().unwrap().iter().filter(is_sign).count()
        };
        for _ in 0..10 {
            raft::clock::sleep(&TestClock, Duration::from_secs(1)).await;
            session.put("k", "v").await.unwrap();
        }
        assert_eq!(signs(), 0);
        raft::clock::sleep(&TestClock, Duration::from_secs(10)).await;
        assert_eq!(signs(), 2, "the first of three acknowledges the last response");
        assert_eq!(stamps(&log)[10..], [SessionStamp { session: SessionId(7), request: 0, acked_below: 11 }]);
        session.close().await.unwrap();
        raft::clock::sleep(&TestClock, Duration::from_secs(10)).await;
        assert_eq!(signs(), 2);
    });
}

#[test]
fn a_request_above_the_servers_limit_is_not_sent() {
    run(async {
        let (net, log) = (net(), Log::default());
        server(&net, "a", &log, |n, _| put_done(n as u64)).await;
        let error = client(&net, &["a"]).put("k", vec![0; 11_100]).await.unwrap_err();
        assert!(matches!(error, ClientError::NotDone(_)), "{error}");
        assert!(error.to_string().contains("the limit of 10000 bytes"), "{error}");
        assert!(sent_to(&log).is_empty());
    });
}

#[test]
fn reads_are_retried_if_a_node_does_not_answer_or_disconnects() {
    run(async {
        let (net, log) = (net(), Log::default());
        server(&net, "a", &log, |_, _| Act::Ignore).await;
        server(&net, "b", &log, |_, _| Act::Close).await;
        server(&net, "c", &log, |_, _| Act::Answer(Ok(Reply::Range(RangeResult::default())))).await;
        assert_eq!(client(&net, &["a", "b", "c"]).get("k").await.unwrap(), None);
        assert_eq!(sent_to(&log), ["a", "b", "c"]);
    });
}

#[test]
fn a_large_range_is_read_at_one_revision_and_respects_its_limit() {
    run(async {
        let (net, log) = (net(), Log::default());
        let kv = |n: u64| KeyValue {
            key: format!("k{n}").into(),
            value: Bytes::new(),
            create_revision: 1,
            mod_revision: 1,
            version: 1,
            lease: None,
        };
        // Ten keys, k0 to k9, three to an answer.
        server(&net, "a", &log, move |_, body| {
            let RequestBody::Range { range, after, .. } = body else { return Act::Ignore };
            let from = after.as_ref().map_or(0, |after| u64::from(after[1] - b'0') + 1);
            let n = if range.limit == 0 { 3 } else { range.limit.min(3) };
            let kvs: Vec<_> = (from..10).take(n as usize).map(kv).collect();
            let more = from + n < 10;
            let result = RangeResult { revision: range.revision.unwrap_or(42), kvs, more, count: 10 - from };
            Act::Answer(Ok(Reply::Range(result)))
        })
        .await;
        let client = client(&net, &["a"]);
        let range = |limit| Range { limit, ..Range::of(KeyRange::Prefix("k".into())) };
        let all = client.range(range(0), Consistency::Linearizable).await.unwrap();
        assert_eq!((all.kvs.len(), all.more, all.count, all.revision), (10, false, 10, 42));
        let revisions: Vec<_> = log
            .lock()
            .unwrap()
            .iter()
            .map(|(_, body)| match body {
                RequestBody::Range { range, .. } => range.revision,
                _ => None,
            })
            .collect();
        assert_eq!(revisions, [None, Some(42), Some(42), Some(42)]);
        let some = client.range(range(4), Consistency::Linearizable).await.unwrap();
        assert_eq!((some.kvs.len(), some.more, some.count), (4, true, 10));
        let few = client.range(range(3), Consistency::Linearizable).await.unwrap();
        assert_eq!((few.kvs.len(), few.more), (3, true));
    });
}

#[test]
fn a_large_range_is_read_again_if_the_history_is_compacted_before_its_last_page() {
    run(async {
        let (net, log) = (net(), Log::default());
        server(&net, "a", &log, |n, body| {
            let RequestBody::Range { after, .. } = body else { return Act::Ignore };
            let kv = KeyValue {
                key: "k".into(),
                value: Bytes::new(),
                create_revision: 1,
                mod_revision: 1,
                version: 1,
                lease: None,
            };
            let revision = n as u64;
            Act::Answer(Ok(match after {
                None => Reply::Range(RangeResult { revision, kvs: vec![kv], more: true, count: 2 }),
                Some(_) if n < 3 => {
                    Reply::RangeRefused(Refusal::RevisionCompacted { requested: 0, oldest: revision })
                }
                Some(_) => Reply::Range(RangeResult { revision, kvs: vec![kv], more: false, count: 1 }),
            }))
        })
        .await;
        let range = Range::of(KeyRange::Prefix("k".into()));
        let all = client(&net, &["a"]).range(range, Consistency::Linearizable).await.unwrap();
        assert_eq!((all.kvs.len(), all.revision, log.lock().unwrap().len()), (2, 2, 4));
    });
}

#[test]
fn a_large_range_is_read_again_if_the_node_for_its_next_page_is_behind() {
    run(async {
        let (net, log) = (net(), Log::default());
        let kv = |key: &'static str| KeyValue {
            key: key.into(),
            value: Bytes::new(),
            create_revision: 1,
            mod_revision: 1,
            version: 1,
            lease: None,
        };
        server(&net, "a", &log, move |n, _| match n {
            0 => {
                let result = RangeResult { revision: 42, kvs: vec![kv("k1")], more: true, count: 2 };
                Act::Answer(Ok(Reply::Range(result)))
            }
            _ => Act::Close,
        })
        .await;
        server(&net, "b", &log, move |_, body| {
            let RequestBody::Range { range, .. } = body else { return Act::Ignore };
            Act::Answer(Ok(match range.revision {
                Some(requested) => Reply::RangeRefused(Refusal::RevisionInFuture { requested, newest: 41 }),
                None => Reply::Range(RangeResult {
                    revision: 41,
                    kvs: vec![kv("k1"), kv("k2")],
                    more: false,
                    count: 2,
                }),
            }))
        })
        .await;
        let range = Range::of(KeyRange::Prefix("k".into()));
        let all = client(&net, &["a", "b"]).range(range, Consistency::Serializable).await.unwrap();
        assert_eq!((all.kvs.len(), all.revision), (2, 41));
        assert_eq!(sent_to(&log), ["a", "a", "b", "b"]);
    });
}

#[test]
fn the_reason_for_a_refused_handshake_is_returned() {
    run(async {
        let net = net();
        let mut listener = net.listen("a").await.unwrap();
        spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let mut frames = FrameStream::new(stream, FRAME_BYTES_MAX);
                let _: Option<ClientHello> = frames.receive().await.unwrap();
                frames.push(&ServerHello::Refused { reason: "wrong door".into() }).unwrap();
                frames.send().await.unwrap();
            }
        });
        let error = client(&net, &["a"]).status("a").await.unwrap_err();
        assert_eq!(error.to_string(), "not done: a: wrong door");
    });
}

#[test]
fn an_unsent_request_of_a_broken_connection_is_sent_to_another_node() {
    run(async {
        let (net, log) = (net(), Log::default());
        let mut listener = net.listen("a").await.unwrap();
        spawn(async move {
            let (stream, _) = listener.accept().await.unwrap();
            drop(listener);
            let mut frames = FrameStream::new(stream, FRAME_BYTES_MAX);
            let hello: ClientHello = frames.receive().await.unwrap().unwrap();
            frames.push(&ServerHello::answer(&hello, NodeId(1), 10_000)).unwrap();
            frames.send().await.unwrap();
            // The server reads nothing more. The stream buffers 64 KiB, and then breaks.
            raft::clock::sleep(&TestClock, Duration::from_secs(1)).await;
        });
        server(&net, "b", &log, |n, _| put_done(n as u64)).await;
        let client = client(&net, &["a", "b"]);
        let puts: Vec<_> = (0..12)
            .map(|_| {
                let client = client.clone();
                spawn(async move { client.put("k", vec![0; 9_000]).await })
            })
            .collect();
        let (mut done, mut unknown) = (0, 0);
        for put in puts {
            match put.await.unwrap() {
                Ok(_) => done += 1,
                Err(ClientError::Unknown(_)) => unknown += 1,
                Err(error) => panic!("{error}"),
            }
        }
        // Seven requests and a part of the eighth were sent.
        assert_eq!((unknown, done), (8, 4));
        assert_eq!(sent_to(&log), ["b"; 4]);
    });
}

#[test]
fn many_requests_share_a_connection() {
    run(async {
        let (net, log) = (net(), Log::default());
        server(&net, "a", &log, |n, _| put_done(n as u64)).await;
        let client = client(&net, &["a"]);
        let puts: Vec<_> = (0..100)
            .map(|_| {
                let client = client.clone();
                spawn(async move { client.put("k", "v").await })
            })
            .collect();
        for put in puts {
            put.await.unwrap().unwrap();
        }
        assert_eq!(net.connects.lock().unwrap().len(), 1);
        assert_eq!(log.lock().unwrap().len(), 100);
    });
}
