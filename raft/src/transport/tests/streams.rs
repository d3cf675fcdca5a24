//! Streams of messages: order, bounds, and all the ways in which streams break.

use super::*;
use crate::transport::testing::{Dialling, Lines};

#[tokio::test(start_paused = true)]
async fn messages_arrive_in_order_in_both_directions() {
    let harness = Harness::new();
    let (mut one, mut two) = harness.pair().await;
    for i in 0..500 {
        one.transport.send(append(1, 2, i, (i % 97) as usize));
        two.transport.send(append(2, 1, i, (i % 89) as usize));
    }
    for i in 0..500 {
        assert_eq!(two.message().await, append(1, 2, i, (i % 97) as usize));
        assert_eq!(one.message().await, append(2, 1, i, (i % 89) as usize));
    }
}

#[tokio::test(start_paused = true)]
async fn many_messages_are_sent_in_few_writes() {
    let harness = Harness::new();
    let (one, mut two) = harness.pair().await;
    let before = harness.net.wires("n2")[0].written();
    for i in 0..100 {
        one.transport.send(append(1, 2, i, 10));
    }
    for i in 0..100 {
        assert_eq!(two.message().await, append(1, 2, i, 10));
    }
    assert!(harness.net.wires("n2")[0].written() > before);
    assert_eq!(harness.net.wires("n2")[0].writes(), 2, "the hello, and everything else");
}

#[tokio::test(start_paused = true)]
async fn messages_can_arrive_one_byte_at_a_time() {
    let harness = Harness::new();
    harness.net.set_piece_bytes(1);
    let (one, mut two) = harness.pair().await;
    for i in 0..50 {
        one.transport.send(append(1, 2, i, 300));
    }
    for i in 0..50 {
        assert_eq!(two.message().await, append(1, 2, i, 300));
    }
}

#[tokio::test(start_paused = true)]
async fn an_observer_sees_traffic_answers_and_losses() {
    let harness = Harness::new();
    let events = Arc::new(Mutex::new(Vec::new()));
    let observer = |id: u64| -> PeerObserver {
        let events = Arc::clone(&events);
        Arc::new(move |peer, event| events.lock().unwrap().push((id, peer.0, event)))
    };
    let mut one = harness.node_with(1, |config| config.observer = Some(observer(1))).await;
    let mut two = harness.node_with(2, |config| config.observer = Some(observer(2))).await;
    one.connected(2).await;
    events.lock().unwrap().clear();
    one.transport.send(append(1, 2, 0, 5000));
    two.message().await;
    settle().await;
    match &std::mem::take(&mut *events.lock().unwrap())[..] {
        [(1, 2, PeerEvent::Sent(sent)), (2, 1, PeerEvent::Received(received))]
        | [(2, 1, PeerEvent::Received(received)), (1, 2, PeerEvent::Sent(sent))] => {
            assert!(sent == received && *sent > 5000, "{sent} {received}");
        }
        other => panic!("{other:?}"),
    }
    crate::clock::sleep(&*harness.clock, PeerOptions::default().read_idle_max).await;
    let is_answer = |(_, _, event): &_| matches!(event, PeerEvent::Answered(_));
    assert!(events.lock().unwrap().iter().any(is_answer));
    drop(two);
    one.disconnected(2).await;
    events.lock().unwrap().clear();
    one.transport.send(append(1, 2, 1, 1));
    assert_eq!(*events.lock().unwrap(), [(1, 2, PeerEvent::Dropped)]);
}

#[tokio::test(start_paused = true)]
async fn a_broken_stream_is_reported_once_and_reconnected() {
    let harness = Harness::new();
    let (mut one, mut two) = harness.pair().await;
    for round in 0..5 {
        harness.net.wires("n2").last().unwrap().cut();
        assert_eq!(one.next().await, Incoming::Disconnected(NodeId(2)));
        assert_eq!(one.next().await, Incoming::Unreachable(NodeId(2)));
        for i in 0..100 {
            one.transport.send(heartbeat(1, 2, i));
        }
        assert_eq!(outbox_bytes(&one, 2), 0, "outdated messages are not kept");
        assert_eq!(one.next().await, Incoming::Connected(NodeId(2)), "nothing else is reported in between");
        one.transport.send(heartbeat(1, 2, 1000 + round));
        assert_eq!(two.message().await, heartbeat(1, 2, 1000 + round), "old messages are dropped");
    }
    assert!(one.gathered().await.is_empty());
    assert_eq!(harness.net.wires("n1").len(), 1, "the other direction was never touched");
}

#[tokio::test(start_paused = true)]
async fn an_absent_peer_is_reported_once_and_connected_when_it_starts() {
    let harness = Harness::new();
    let mut one = harness.node(1).await;
    let mut reports = vec![one.next().await, one.next().await];
    reports.sort_by_key(|incoming| format!("{incoming:?}"));
    assert_eq!(reports, [Incoming::Unreachable(NodeId(2)), Incoming::Unreachable(NodeId(3))]);
    let before = harness.clock.now();
    while harness.clock.now().since(before) < Duration::from_secs(60) {
        one.transport.send(heartbeat(1, 2, 0));
        crate::clock::sleep(&*harness.clock, Duration::from_secs(1)).await;
    }
    assert!(one.gathered().await.is_empty());
    let attempts = harness.net.connects();
    assert!((110..300).contains(&attempts), "{attempts} attempts at two peers in a minute");
    let _two = harness.node(2).await;
    one.connected(2).await;
}

#[tokio::test(start_paused = true)]
async fn a_connection_attempt_that_hangs_is_retried() {
    let harness = Harness::new();
    harness.net.set_dialling("n2", Dialling::Hangs);
    let (lines, _guard) = Lines::listen();
    let mut one = harness.node(1).await;
    let _two = harness.node(2).await;
    one.until(|incoming| *incoming == Incoming::Unreachable(NodeId(2))).await;
    crate::clock::sleep(&*harness.clock, Duration::from_secs(60)).await;
    harness.net.set_dialling("n2", Dialling::Works);
    one.connected(2).await;
    let logged = lines.with("cannot send to n2 at n2: no connection: no answer in time");
    assert!((1..=3).contains(&logged.len()), "one line in a while: {logged:?}");
}

#[tokio::test(start_paused = true)]
async fn a_frozen_peer_is_detected_while_idle() {
    let harness = Harness::new();
    let (mut one, mut two) = harness.pair().await;
    let before = harness.clock.now();
    harness.net.wires("n2")[0].freeze();
    one.disconnected(2).await;
    let silent = harness.clock.now().since(before);
    let idle_max = PeerOptions::default().read_idle_max;
    assert!(silent >= idle_max && silent <= 2 * idle_max, "noticed after {silent:?}");
    one.connected(2).await;
    one.transport.send(heartbeat(1, 2, 1));
    assert_eq!(two.message().await, heartbeat(1, 2, 1));
}

#[tokio::test(start_paused = true)]
async fn a_frozen_peer_is_detected_while_sending() {
    let harness = Harness::new();
    let (mut one, _two) = harness.pair().await;
    harness.net.wires("n2")[0].freeze();
    let before = harness.clock.now();
    for i in 0..100 {
        one.transport.send(append(1, 2, i, 10_000));
    }
    one.disconnected(2).await;
    let silent = harness.clock.now().since(before);
    assert!(silent <= 2 * PeerOptions::default().read_idle_max, "noticed after {silent:?}");
}

#[tokio::test(start_paused = true)]
async fn a_peer_that_vanishes_is_detected() {
    for busy in [false, true] {
        let harness = Harness::new();
        let (mut one, _two) = harness.pair().await;
        harness.net.wires("n2")[0].lose();
        let before = harness.clock.now();
        let limit = 2 * PeerOptions::default().read_idle_max;
        while harness.clock.now().since(before) < limit {
            if busy {
                one.transport.send(heartbeat(1, 2, 1));
            }
            crate::clock::sleep(&*harness.clock, Duration::from_millis(50)).await;
        }
        let reports = one.gathered().await;
        assert!(reports.contains(&Incoming::Disconnected(NodeId(2))), "busy: {busy}: {reports:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn an_idle_stream_stays_open() {
    let harness = Harness::new();
    let (mut one, mut two) = harness.pair().await;
    crate::clock::sleep(&*harness.clock, Duration::from_secs(3600)).await;
    let calm = |reports: Vec<Incoming>| reports.iter().all(|i| matches!(i, Incoming::Unreachable(NodeId(3))));
    assert!(calm(one.gathered().await) && calm(two.gathered().await));
    assert_eq!(harness.net.wires("n2").len(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_half_open_stream_is_closed_when_its_peer_reconnects() {
    let harness = Harness::new();
    let mut one = harness.node(1).await;
    let mut old = harness.dial(&hello(2, 1)).await.unwrap();
    let mut new = harness.dial(&hello(2, 1)).await.unwrap();
    wait_for_close(&mut old).await;
    write(&mut new, &[heartbeat(2, 1, 1)]).await;
    assert_eq!(one.message().await, heartbeat(2, 1, 1));
}

#[tokio::test(start_paused = true)]
async fn a_silent_stream_is_closed() {
    let harness = Harness::new();
    let _one = harness.node(1).await;
    let mut quiet = harness.dial(&hello(2, 1)).await.unwrap();
    let before = harness.clock.now();
    wait_for_close(&mut quiet).await;
    assert!(harness.clock.now().since(before) <= 2 * PeerOptions::default().read_idle_max);
}

#[tokio::test(start_paused = true)]
async fn a_long_frame_on_a_slow_network_does_not_time_out() {
    let harness = Harness::new();
    let mut one = harness.node(1).await;
    let mut dialled = harness.dial(&hello(2, 1)).await.unwrap();
    let mut out = BytesMut::new();
    encode_frame(&Outgoing::Message(&append(2, 1, 1, 50_000)), u32::MAX, &mut out).unwrap();
    trickle(&harness, &mut dialled, &out).await;
    assert_eq!(one.message().await, append(2, 1, 1, 50_000));
    let mut pongs = 0;
    while let Ok(Some(frame::Pong::Pong)) = within(LONG, dialled.reader.read()).await {
        pongs += 1;
    }
    assert!(pongs >= 10, "{pongs}");
}

#[tokio::test(start_paused = true)]
async fn a_full_queue_drops_messages_and_reports_it_once() {
    let harness = Harness::new();
    let mut one = harness.node_with(1, |config| config.options.queue_messages_max = 10).await;
    let mut two = harness.node(2).await;
    one.connected(2).await;
    one.gathered().await;
    for i in 0..1000 {
        one.transport.send(append(1, 2, i, 10));
    }
    one.transport.send(heartbeat(1, 2, 7));
    assert_eq!(two.message().await, heartbeat(1, 2, 7), "a full queue of appends does not delay it");
    for i in 0..10 {
        assert_eq!(two.message().await, append(1, 2, i, 10));
    }
    assert_eq!(one.gathered().await, [Incoming::Unreachable(NodeId(2))]);
    one.transport.send(append(1, 2, 5000, 10));
    assert_eq!(two.message().await, append(1, 2, 5000, 10));
    assert!(one.gathered().await.is_empty());
}

#[tokio::test(start_paused = true)]
async fn a_slow_event_loop_slows_the_sender_down() {
    let harness = Harness::new();
    let one = harness.node(1).await;
    let mut two = harness
        .node_with(2, |config| {
            config.options.incoming_messages_max = 8;
            config.options.incoming_bytes_max = 4000;
        })
        .await;
    two.connected(1).await;
    let mut one = one;
    one.connected(2).await;
    let total = 2000;
    for i in 0..total {
        one.transport.send(append(1, 2, i, 500));
    }
    settle().await;
    // The sender has written only what fits into the buffers on the way.
    let moved = harness.net.wires("n2")[0].written();
    assert!(moved < 64 * 1024 + 64 * 1024 + 8 * 600, "{moved} bytes left the queue");
    for i in 0..total {
        assert_eq!(two.message().await, append(1, 2, i, 500));
    }
    assert!(one.gathered().await.iter().all(|i| matches!(i, Incoming::Unreachable(NodeId(3)))));
}

#[tokio::test(start_paused = true)]
#[ignore = "ci tier"]
async fn a_corrupted_byte_is_always_detected() {
    let (lines, _guard) = Lines::listen();
    let messages: Vec<Message> = (0..5).map(|i| append(1, 2, i, 50)).collect();
    let mut faults = 0;
    for position in 1..600 {
        let harness = Harness::new();
        let mut two = harness.node(2).await;
        harness.net.corrupt_next_at(position);
        let wire_before = harness.net.wires("n2").len();
        let Ok(mut dialled) = harness.dial(&hello(1, 2)).await else {
            faults += 1;
            continue;
        };
        let wire = harness.net.wires("n2")[wire_before].clone();
        write(&mut dialled, &messages).await;
        let arrived: Vec<Message> = two
            .gathered()
            .await
            .into_iter()
            .filter_map(|i| if let Incoming::Message(m) = i { Some(m) } else { None })
            .collect();
        assert_eq!(arrived, messages[..arrived.len()], "byte {position}");
        if wire.written() >= position {
            assert!(arrived.len() < messages.len(), "byte {position} was not noticed");
            // If the length has grown, the stream waits for the rest until it counts as silent.
            wait_for_close(&mut dialled).await;
            faults += 1;
        } else {
            assert_eq!(arrived.len(), messages.len());
        }
    }
    assert!(faults > 300, "{faults}");
    assert!(!lines.with("closed the stream of n1").is_empty());
}

#[tokio::test(start_paused = true)]
async fn a_message_with_another_sender_closes_the_stream() {
    let harness = Harness::new();
    let mut two = harness.node(2).await;
    let (lines, _guard) = Lines::listen();
    for wrong in [heartbeat(3, 2, 1), heartbeat(1, 3, 1)] {
        let mut dialled = harness.dial(&hello(1, 2)).await.unwrap();
        write(&mut dialled, &[heartbeat(1, 2, 1), wrong, heartbeat(1, 2, 2)]).await;
        assert_eq!(two.message().await, heartbeat(1, 2, 1));
        wait_for_close(&mut dialled).await;
        assert!(!two.gathered().await.iter().any(|i| matches!(i, Incoming::Message(_))));
    }
    let logged = lines.with("closed the stream of n1");
    assert_eq!(logged.len(), 1, "{logged:?}");
    assert!(logged[0].contains("a message from n3 to n2"), "{logged:?}");
}

#[tokio::test(start_paused = true)]
async fn a_peer_can_change_its_address_and_leave() {
    let harness = Harness::new();
    let (mut one, two) = harness.pair().await;
    two.transport.shutdown().await;
    one.disconnected(2).await;
    let (config, _) = harness.config(2);
    let listener = harness.net.listen("elsewhere").await.unwrap();
    let (_transport, mut moved) = Transport::start(config, listener);
    let moved_to = [(NodeId(2), "elsewhere".to_owned())].into();
    one.transport.set_members(&of_members(1..=3), &moved_to, &BTreeSet::new(), BTreeSet::new());
    one.connected(2).await;
    one.transport.send(heartbeat(1, 2, 1));
    let mut reports = Vec::new();
    while !reports.contains(&Incoming::Message(heartbeat(1, 2, 1)))
        || !reports.contains(&Incoming::Connected(NodeId(1)))
    {
        reports.push(within(LONG, moved.recv()).await.unwrap());
    }

    let (lines, _guard) = Lines::listen();
    let without = Configuration { removed: [NodeId(2)].into(), ..of_members([1, 3]) };
    one.transport.set_members(&without, &BTreeMap::new(), &BTreeSet::new(), [NodeId(2)].into());
    while within(LONG, moved.recv()).await.unwrap() != Incoming::Disconnected(NodeId(1)) {}
    crate::clock::sleep(&*harness.clock, Duration::from_secs(5)).await;
    while let Ok(incoming) = moved.try_recv() {
        assert_ne!(incoming, Incoming::Connected(NodeId(1)));
    }
    assert_eq!(lines.with("n2 was removed from the cluster of n1").len(), 2, "both ends say so");
    one.transport.send(heartbeat(1, 2, 2));
    assert!(
        one.gathered()
            .await
            .iter()
            .all(|i| !matches!(i, Incoming::Message(_) | Incoming::Unreachable(NodeId(2))))
    );
}

#[tokio::test(start_paused = true)]
async fn shutdown_leaves_no_task_behind() {
    let harness = Harness::new();
    let before = tokio::runtime::Handle::current().metrics().num_alive_tasks();
    let (mut one, two) = harness.pair().await;
    let _caller = harness.dial(&hello(3, 1)).await.unwrap();
    one.transport.shutdown().await;
    assert!(harness.dial(&hello(3, 1)).await.is_err(), "the listener is closed");
    while let Some(incoming) = {
        settle().await;
        one.incoming.try_recv().ok()
    } {
        assert!(!matches!(incoming, Incoming::Message(_)));
    }
    one.transport.send(heartbeat(1, 2, 1));
    one.transport.set_members(&of_members(1..=2), &BTreeMap::new(), &BTreeSet::new(), BTreeSet::new());
    drop(two);
    drop(one);
    settle().await;
    assert_eq!(tokio::runtime::Handle::current().metrics().num_alive_tasks(), before);
}

/// Connects as node 2 again and again. Each time, the old stream ends at the same moment.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "ci tier"]
async fn the_end_of_an_old_stream_does_not_hide_the_new_one() {
    let harness = Harness::new();
    let mut one = harness.node(1).await;
    let mut stream = None;
    for round in 0..3_000 {
        let mut next = harness.dial(&hello(2, 1)).await.unwrap();
        write(&mut next, &[heartbeat(2, 1, round)]).await;
        drop(stream.replace(next));
        assert_eq!(one.message().await, heartbeat(2, 1, round));
        tokio::task::yield_now().await;
        one.transport.shared.directory.with_outbox(NodeId(2), |outbox| {
            assert_eq!(outbox.take_report(), (false, false), "round {round}");
        });
    }
}

/// Removes node 2 again and again, each time while it connects.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_that_is_removed_while_it_connects_cannot_send_requests() {
    let harness = Harness::new();
    let (requests, _waiting) = mpsc::channel(1);
    let one = harness.node_with(1, |config| config.requests = Some(requests)).await;
    let adopt = |members: &[u64], removed: &[u64]| {
        let removed = removed.iter().copied().map(NodeId).collect();
        one.transport.set_members(
            &of_members(members.iter().copied()),
            &BTreeMap::new(),
            &BTreeSet::new(),
            removed,
        );
    };
    for _ in 0..300 {
        let mut stream = harness.dial(&Hello { purpose: Purpose::Requests, ..hello(2, 1) }).await.unwrap();
        adopt(&[1, 3], &[2]);
        let end = crate::clock::timeout(&*harness.clock, Duration::from_secs(10), stream.reader.read_body());
        assert!(matches!(end.await, Ok(Ok(None))), "the stream is still open");
        adopt(&[1, 2, 3], &[]);
    }
}
