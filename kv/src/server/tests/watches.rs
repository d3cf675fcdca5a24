//! Watches of clients on running nodes.

use super::*;
use crate::server::service::WATCHES_PER_REQUEST;
use crate::watch::WatchRequest;

fn values(events: &[crate::watch::WatchEvent]) -> Vec<&[u8]> {
    events.iter().map(|event| event.kv.value.as_ref()).collect()
}

#[test]
fn a_watch_continues_on_another_member_when_its_own_stops() {
    run(async {
        let (net, dir) = (net(), tempfile::tempdir().unwrap());
        let mut nodes = three(&net, dir.path()).await;
        let writer = client(&net, &["client1", "client2", "client3"]);
        let mut watches = Vec::new();
        // Each client begins with another member.
        for endpoints in [
            ["client1", "client2", "client3"],
            ["client2", "client3", "client1"],
            ["client3", "client1", "client2"],
        ] {
            let client = client(&net, &endpoints);
            watches.push(client.watch(WatchRequest::new(KeyRange::Prefix("k".into()))).await.unwrap());
        }
        writer.put("k", "1").await.unwrap();
        writer.put("other", "-").await.unwrap();
        for watch in &mut watches {
            assert_eq!(values(&watch.next().await.unwrap()), [b"1"]);
        }
        nodes.pop().unwrap().shutdown().await;
        // Some watches see these puts at once, and others together.
        writer.put("k", "2").await.unwrap();
        writer.put("k", "3").await.unwrap();
        for watch in &mut watches {
            let mut seen = Vec::new();
            while seen.len() < 2 {
                seen.extend(watch.next().await.unwrap().into_iter().map(|event| event.kv.value));
            }
            assert_eq!(seen, ["2", "3"]);
        }
        for node in nodes {
            node.shutdown().await;
        }
    });
}

#[test]
fn a_watch_says_that_its_history_is_compacted() {
    run(async {
        let (net, dir) = (net(), tempfile::tempdir().unwrap());
        let (node, client) = one(&net, dir.path(), |_| {}).await;
        for value in ["2", "3", "4"] {
            client.put("k", value).await.unwrap();
        }
        client.compact(3).await.unwrap();
        let from = |from| WatchRequest { from: Some(from), ..WatchRequest::new(KeyRange::Key("k".into())) };
        let error = client.watch(from(2)).await.unwrap().next().await.unwrap_err();
        let expected = Refusal::RevisionCompacted { requested: 2, oldest: 3 };
        assert_eq!(error, ClientError::NotDone(ClientReason::Refused(expected)));
        let mut watch = client.watch(from(3)).await.unwrap();
        assert_eq!(values(&watch.next().await.unwrap()), [b"3", b"4"]);
        assert_eq!(watch.next_revision(), 5);
        node.shutdown().await;
    });
}

#[test]
fn a_waiting_watch_does_not_delay_the_shutdown_of_its_node() {
    run(async {
        let (net, dir) = (net(), tempfile::tempdir().unwrap());
        let (node, _) =
            one(&net, dir.path(), |options| options.shutdown_timeout = Duration::from_secs(60)).await;
        let mut frames = raw(&net).await;
        let request = WatchRequest { from: Some(100), ..WatchRequest::new(KeyRange::Key("k".into())) };
        let body = RequestBody::Watch { request, wait_ms: 60_000 };
        frames.push(&Request { timeout_ms: 60_000, token: Bytes::new(), id: 1, body }).unwrap();
        frames
            .push(&Request { timeout_ms: 60_000, token: Bytes::new(), id: 2, body: RequestBody::Members })
            .unwrap();
        frames.send().await.unwrap();
        assert_eq!(frames.receive::<Answer>().await.unwrap().unwrap().id, 2);
        let answer = async { frames.receive::<Answer>().await.unwrap().unwrap().outcome };
        let (answer, _) = tokio::join!(answer, node.shutdown());
        assert_eq!(answer, refused(Reason::Stopped));
    });
}

#[test]
fn waiting_watches_do_not_keep_other_requests_of_their_connection_waiting() {
    run(async {
        let (net, dir) = (net(), tempfile::tempdir().unwrap());
        let (node, _) = one(&net, dir.path(), |options| options.limits.requests_per_connection_max = 2).await;
        let mut frames = raw(&net).await;
        let request = WatchRequest { from: Some(100), ..WatchRequest::new(KeyRange::Key("k".into())) };
        let watch = RequestBody::Watch { request, wait_ms: 60_000 };
        for (id, body) in [(1, watch.clone()), (2, watch), (3, put("k", vec![]))] {
            frames.push(&Request { timeout_ms: 60_000, token: Bytes::new(), id, body }).unwrap();
        }
        frames.send().await.unwrap();
        assert_eq!(frames.receive::<Answer>().await.unwrap().unwrap().id, 3);
        node.shutdown().await;
    });
}

#[test]
fn a_connection_cannot_have_any_number_of_waiting_watches() {
    run(async {
        let (net, dir) = (net(), tempfile::tempdir().unwrap());
        let (node, _) = one(&net, dir.path(), |options| options.limits.requests_per_connection_max = 1).await;
        let mut frames = raw(&net).await;
        let last = WATCHES_PER_REQUEST as u64 + 1;
        for id in 1..=last {
            let request = WatchRequest { from: Some(100), ..WatchRequest::new(KeyRange::Key("k".into())) };
            let watch = RequestBody::Watch { request, wait_ms: if id == 1 { 300 } else { 60_000 } };
            let body = if id == last { RequestBody::Members } else { watch };
            frames.push(&Request { timeout_ms: 60_000, token: Bytes::new(), id, body }).unwrap();
        }
        frames.send().await.unwrap();
        for expected in [1, last] {
            assert_eq!(frames.receive::<Answer>().await.unwrap().unwrap().id, expected);
        }
        node.shutdown().await;
    });
}

#[test]
fn waiting_watches_do_not_take_the_memory_of_reads() {
    run(async {
        let (net, dir) = (net(), tempfile::tempdir().unwrap());
        let (node, client) =
            one(&net, dir.path(), |options| options.limits.proposal_bytes_max = 10_000).await;
        // A connection gets a quarter of the 1 MiB for watches. Each counts its request and its keys.
        node.memory().set_bytes(8 << 20);
        let mut frames = raw(&net).await;
        let request = WatchRequest::new(KeyRange::From(vec![b'k'; 150_000].into()));
        for id in [1, 2] {
            let body = RequestBody::Watch { request: request.clone(), wait_ms: 600_000 };
            frames.push(&Request { timeout_ms: 600_000, token: Bytes::new(), id, body }).unwrap();
        }
        frames.send().await.unwrap();
        let Answer { id, outcome, .. } = frames.receive().await.unwrap().unwrap();
        assert!(id == 2 && matches!(outcome, Err(RequestError::NotDone(ServerReason::Overloaded { .. }))));
        assert_eq!(client.get("k").await.unwrap(), None);
        node.shutdown().await;
    });
}
