//! Finding the leader again, spreading reads, and changes of membership.

use raft::core::{Change, Lease};

use super::*;
use crate::wire::{Membership, ReadMode};

fn empty_range() -> Act {
    Act::Answer(Ok(Reply::Range(RangeResult::default())))
}

fn elapsed_ms(begun: raft::clock::Monotonic) -> u128 {
    raft::clock::Clock::now(&TestClock).since(begun).as_millis()
}

fn now() -> raft::clock::Monotonic {
    raft::clock::Clock::now(&TestClock)
}

#[test]
fn an_unreachable_leader_is_not_retried_at_every_hint() {
    run(async {
        let (net, log) = (net(), Log::default());
        // The leader "a" is gone. The others notice it after 30 ms and elect "c".
        let begun = now();
        server(&net, "b", &log, move |_, _| match elapsed_ms(begun) {
            0..30 => not_leader(Some("a")),
            _ => not_leader(Some("c")),
        })
        .await;
        server(&net, "c", &log, move |_, _| match elapsed_ms(begun) {
            0..30 => not_leader(Some("a")),
            _ => put_done(7),
        })
        .await;
        assert_eq!(client(&net, &["a", "b", "c"]).put("k", "v").await.unwrap(), 7);
        assert_eq!(sent_to(&log)[..4], ["b", "c", "b", "c"], "each round asks every node once");
        let took = elapsed_ms(begun);
        assert!(took < 50, "found {took} ms after its loss, 20 ms after the election");
    });
}

#[test]
fn without_a_leader_the_client_backs_off() {
    run(async {
        let (net, log) = (net(), Log::default());
        let begun = now();
        let early = Arc::new(Mutex::new(0));
        let counter = Arc::clone(&early);
        server(&net, "a", &log, move |_, _| {
            *counter.lock().unwrap() += u32::from(elapsed_ms(begun) < 100);
            not_leader(None)
        })
        .await;
        client(&net, &["a"]).put("k", "v").await.unwrap_err();
        let (early, all) = (*early.lock().unwrap(), sent_to(&log).len());
        assert!((6..15).contains(&early), "{early} times in the first 100 ms");
        assert!(all < 60, "{all} times in five seconds");
    });
}

#[test]
fn discovered_members_are_tried_if_the_given_endpoints_fail() {
    run(async {
        let (net, log) = (net(), Log::default());
        server(&net, "a", &log, |n, _| not_leader(if n == 0 { Some("b") } else { None })).await;
        server(&net, "b", &log, |n, _| if n == 1 { not_leader(None) } else { put_done(n as u64) }).await;
        let client = client(&net, &["a"]);
        assert_eq!(client.put("k", "v").await.unwrap(), 0);
        assert_eq!(client.put("k", "v").await.unwrap(), 2);
        assert_eq!(sent_to(&log), ["a", "b", "b", "a", "b"]);
    });
}

/// A client whose reads are spread.
fn spreading(net: &Arc<TestNet>, endpoints: &[&str]) -> Client {
    let mut client = client(net, endpoints);
    let inner = Arc::get_mut(&mut client.inner).unwrap();
    inner.options.spread_reads = true;
    client
}

#[test]
fn spread_reads_rotate_over_the_members_that_answer() {
    run(async {
        let (net, log) = (net(), Log::default());
        server(&net, "a", &log, |_, _| empty_range()).await;
        // After two reads, this node has no leader.
        server(&net, "c", &log, |n, _| if n < 2 { empty_range() } else { not_leader(Some("a")) }).await;
        let client = spreading(&net, &["a", "dead", "c"]);
        for _ in 0..4 {
            client.get("k").await.unwrap();
        }
        assert_eq!(sent_to(&log), ["a", "c", "a", "c"]);
        let dead = |net: &TestNet| net.connects.lock().unwrap().iter().filter(|a| *a == "dead").count();
        assert_eq!(dead(&net), 1);
        log.lock().unwrap().clear();
        for _ in 0..3 {
            client.get("k").await.unwrap();
        }
        assert_eq!(sent_to(&log), ["a", "c", "a", "a"], "a node without a leader is avoided too");
        raft::clock::sleep(&TestClock, Duration::from_secs(2)).await;
        client.get("k").await.unwrap();
        client.get("k").await.unwrap();
        assert_eq!(dead(&net), 2, "the node is tried again later");
        let modes: Vec<_> = log.lock().unwrap().iter().map(|(_, body)| body.clone()).collect();
        assert!(
            modes.iter().all(|body| matches!(body, RequestBody::Range { mode: ReadMode::Any, .. })),
            "{modes:?}"
        );
    });
}

#[test]
fn a_spread_read_does_not_change_the_known_leader() {
    run(async {
        let (net, log) = (net(), Log::default());
        let script = |_, body: &RequestBody| match body {
            RequestBody::Range { .. } => empty_range(),
            _ => put_done(1),
        };
        server(&net, "a", &log, script).await;
        server(&net, "b", &log, script).await;
        let client = spreading(&net, &["a", "b"]);
        client.get("k").await.unwrap();
        client.get("k").await.unwrap();
        client.put("k", "v").await.unwrap();
        client.get("k").await.unwrap();
        client.get("k").await.unwrap();
        assert_eq!(sent_to(&log), ["a", "b", "a", "a", "b"], "reads go to all nodes");
    });
}

#[test]
fn other_reads_go_to_the_leader() {
    run(async {
        let (net, log) = (net(), Log::default());
        server(&net, "a", &log, |_, _| not_leader(Some("b"))).await;
        server(&net, "b", &log, |_, _| empty_range()).await;
        let client = client(&net, &["a", "b"]);
        client.get("k").await.unwrap();
        client.get("k").await.unwrap();
        assert_eq!(sent_to(&log), ["a", "b", "b"]);
        let asks_the_leader = |(_, body): &(String, RequestBody)| {
            matches!(body, RequestBody::Range { mode: ReadMode::Leader, .. })
        };
        assert!(log.lock().unwrap().iter().all(asks_the_leader));
    });
}

#[test]
fn a_membership_change_is_retried_only_if_it_cannot_have_started() {
    run(async {
        let (net, log) = (net(), Log::default());
        let changed = |index| {
            let membership = Membership { index, committed: true, ..Membership::default() };
            Act::Answer(Ok(Reply::Membership(Box::new(membership))))
        };
        server(&net, "a", &log, move |n, _| match n {
            0 => not_done(Reason::NotEstablished),
            1 => not_done(Reason::ChangeInProgress),
            2 => changed(9),
            3 => not_done(Reason::NotMember(NodeId(4))),
            4 => unknown(Reason::LeadershipLost),
            _ => changed(10),
        })
        .await;
        let client = client(&net, &["a"]);
        let remove = || vec![Change::Remove(NodeId(4))];
        assert_eq!(client.change_members(remove(), Some(3)).await.unwrap().index, 9);
        let error = client.change_members(remove(), None).await.unwrap_err();
        assert!(matches!(error, ClientError::NotDone(_)), "{error}");
        assert_eq!(error.reason().raft(), Some(&Reason::NotMember(NodeId(4))));
        let error = client.change_members(remove(), None).await.unwrap_err();
        assert!(matches!(error, ClientError::Unknown(_)), "{error}");
        assert_eq!(sent_to(&log).len(), 5);
        let lease = Lease { duration_ms: 500, drift_ppm: 100 };
        assert_eq!(client.set_lease(Some(lease)).await.unwrap().index, 10);
        let last = log.lock().unwrap().pop().unwrap().1;
        let expected =
            RequestBody::ChangeMembers { changes: vec![Change::SetLease(Some(lease))], expected: None };
        assert_eq!(last, expected);
    });
}

#[test]
fn callers_that_always_cancel_before_the_timeout_leave_a_silent_leader() {
    run(async {
        let (net, log) = (net(), Log::default());
        server(&net, "a", &log, |n, _| if n == 0 { put_done(1) } else { Act::Ignore }).await;
        server(&net, "b", &log, |_, _| put_done(2)).await;
        let client = client(&net, &["a", "b"]);
        client.put("k", "v").await.unwrap();
        let begun = now();
        let put = || raft::clock::timeout(&TestClock, Duration::from_millis(300), client.put("k", "v"));
        while put().await.is_err() {
            assert!(elapsed_ms(begun) < 2_000, "still at {:?}", sent_to(&log));
        }
    });
}
