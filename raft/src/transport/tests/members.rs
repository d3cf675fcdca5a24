//! Members, members that are leaving, and unknown peers, and what is reported about each.

use super::*;
use crate::core::Configuration;
use crate::transport::handshake::{Refusal, UNKNOWN_PEERS_MAX};
use crate::transport::testing::Lines;

fn nobody() -> BTreeSet<NodeId> {
    BTreeSet::new()
}

/// The original members, and `id`.
fn with(id: u64) -> Configuration {
    of_members([1, 2, 3, id])
}

/// The original members without `id`, which was removed.
fn without(id: u64) -> Configuration {
    let others: Vec<u64> = (1..=3).filter(|other| *other != id).collect();
    Configuration { removed: [NodeId(id)].into(), ..of_members(others) }
}

impl Harness {
    /// A node that was added after the cluster was formed, and knows that.
    async fn added(&self, id: u64) -> Node {
        self.node_with(id, |config| config.configuration = with(id)).await
    }

    async fn refused(&self, hello: &Hello) -> Refusal {
        match self.dial(hello).await {
            Err(DialError::Refused(refusal)) => refusal,
            other => panic!("not refused: {:?}", other.map(|dialled| dialled.answer)),
        }
    }
}

impl Node {
    fn set(&self, configuration: &Configuration) {
        self.set_retaining(configuration, &nobody());
    }

    fn set_retaining(&self, configuration: &Configuration, retain: &BTreeSet<NodeId>) {
        let removed = configuration.removed.clone();
        self.transport.set_members(configuration, &BTreeMap::new(), retain, removed);
    }

    /// The events about one peer, without waiting.
    async fn reports_about(&mut self, peer: u64) -> Vec<Incoming> {
        let mut reports = self.gathered().await;
        reports.retain(|incoming| match incoming {
            Incoming::Connected(id) | Incoming::Disconnected(id) | Incoming::Unreachable(id) => id.0 == peer,
            Incoming::Message(message) => message.from.0 == peer,
            _ => true,
        });
        reports
    }
}

#[tokio::test(start_paused = true)]
async fn an_unknown_peer_can_send_and_gets_an_answer() {
    let harness = Harness::new();
    let mut one = harness.node(1).await;
    let mut four = harness.added(4).await;
    four.connected(1).await;
    four.transport.send(heartbeat(4, 1, 7));
    assert_eq!(one.message().await, heartbeat(4, 1, 7));
    // The first attempt must succeed: there is no second one before the next election.
    one.transport.send(heartbeat(1, 4, 8));
    assert_eq!(four.message().await, heartbeat(1, 4, 8));
    assert_eq!(harness.net.wires("n4").len(), 1);
}

#[tokio::test(start_paused = true)]
async fn messages_of_an_unknown_peer_wait_for_the_connection_back() {
    let harness = Harness::new();
    let mut one = harness.node(1).await;
    harness.net.set_dialling("n4", crate::transport::testing::Dialling::Hangs);
    let mut caller = harness.dial(&hello(4, 1)).await.unwrap();
    write(&mut caller, &[heartbeat(4, 1, 1)]).await;
    assert_eq!(one.reports_about(4).await, []);
    let before = harness.clock.now();
    assert_eq!(one.message().await, heartbeat(4, 1, 1));
    let (waited, limit) = (harness.clock.now().since(before), PeerOptions::default().connect_timeout);
    assert!(waited >= limit && waited < limit + Duration::from_millis(10), "and no longer: {waited:?}");
}

#[tokio::test(start_paused = true)]
async fn an_unreachable_unknown_peer_is_forgotten() {
    let harness = Harness::new();
    let mut one = harness.node(1).await;
    let before = tokio::runtime::Handle::current().metrics().num_alive_tasks();
    let four = harness.added(4).await;
    one.connected(4).await;
    four.transport.shutdown().await;
    drop(four);
    settle().await;
    one.reports_about(4).await;
    assert_eq!(tokio::runtime::Handle::current().metrics().num_alive_tasks(), before);
    let connects = |of: &str| harness.net.wires(of).len();
    let dials = connects("n4");
    crate::clock::sleep(&*harness.clock, Duration::from_secs(20)).await;
    assert_eq!(
        (connects("n4"), one.reports_about(4).await),
        (dials, vec![]),
        "this node does not look for it"
    );

    // No node is at the address that this one sends, but its messages are accepted.
    let mut caller = harness.dial(&Hello { address: "nowhere".to_owned(), ..hello(5, 1) }).await.unwrap();
    write(&mut caller, &[heartbeat(5, 1, 1)]).await;
    assert_eq!(one.message().await, heartbeat(5, 1, 1));
    let mut silent = harness.dial(&Hello { address: String::new(), ..hello(6, 1) }).await.unwrap();
    write(&mut silent, &[heartbeat(6, 1, 1)]).await;
    assert_eq!(one.message().await, heartbeat(6, 1, 1));
}

#[tokio::test(start_paused = true)]
async fn the_number_of_unknown_peers_is_limited_but_members_are_always_accepted() {
    let harness = Harness::new();
    let mut one = harness.node(1).await;
    let mut callers = Vec::new();
    for id in 0..UNKNOWN_PEERS_MAX as u64 {
        callers.push(harness.dial(&Hello { address: String::new(), ..hello(10 + id, 1) }).await.unwrap());
    }
    settle().await;
    assert_eq!(harness.refused(&hello(90, 1)).await, Refusal::TooManyUnknown);
    let again = harness.dial(&Hello { address: String::new(), ..hello(10, 1) }).await.unwrap();
    callers[0] = again; // Its old stream may be half open.
    settle().await;
    assert_eq!(harness.refused(&hello(90, 1)).await, Refusal::TooManyUnknown);
    let mut member = harness.dial(&hello(2, 1)).await.unwrap();
    write(&mut member, &[heartbeat(2, 1, 1)]).await;
    assert_eq!(one.message().await, heartbeat(2, 1, 1));
    callers.pop();
    settle().await;
    assert!(harness.dial(&hello(90, 1)).await.is_ok(), "one left");
}

#[tokio::test(start_paused = true)]
async fn an_unknown_peer_that_becomes_a_member_keeps_its_streams() {
    let harness = Harness::new();
    let mut one = harness.node(1).await;
    let mut four = harness.added(4).await;
    one.connected(4).await;
    four.connected(1).await;
    assert_eq!(one.reports_about(4).await, []);
    one.set(&with(4));
    assert_eq!(
        one.reports_about(4).await,
        [Incoming::Connected(NodeId(4))],
        "the event loop may have ignored the first report"
    );
    assert_eq!((harness.net.wires("n4").len(), harness.net.wires("n1").len()), (1, 1));
    assert!(!four.reports_about(1).await.contains(&Incoming::Disconnected(NodeId(1))));
    // It is a peer now, so this node connects again when its streams break.
    four.transport.shutdown().await;
    drop(four);
    one.disconnected(4).await;
    let mut four = harness.added(4).await;
    one.connected(4).await;
    one.transport.send(heartbeat(1, 4, 1));
    assert_eq!(four.message().await, heartbeat(1, 4, 1));
}

#[tokio::test(start_paused = true)]
async fn an_unknown_leader_stays_connected() {
    let harness = Harness::new();
    let mut one = harness.node(1).await;
    let mut four = harness.added(4).await;
    four.connected(1).await;
    four.transport.send(heartbeat(4, 1, 7));
    assert_eq!(one.message().await, heartbeat(4, 1, 7));
    // It leads, because of entries that this node does not have yet.
    one.set_retaining(&of_members([1, 2, 3]), &[NodeId(4)].into());
    one.transport.send(heartbeat(1, 4, 8));
    assert_eq!(four.message().await, heartbeat(1, 4, 8));
    // It also stays a peer while it leads the cluster that has removed it.
    let removed = Configuration { removed: [NodeId(4)].into(), ..of_members(1..=3) };
    one.set_retaining(&removed, &[NodeId(4)].into());
    one.transport.send(heartbeat(1, 4, 9));
    assert_eq!(four.message().await, heartbeat(1, 4, 9));
    assert_eq!(harness.net.wires("n4").len(), 1);
    one.set(&removed);
    four.disconnected(1).await;
}

#[tokio::test(start_paused = true)]
async fn an_unknown_peer_is_disconnected_if_the_member_has_another_disk() {
    let harness = Harness::new();
    let one = harness.node(1).await;
    let mut caller = harness.dial(&Hello { incarnation: 5, ..hello(4, 1) }).await.unwrap();
    settle().await;
    let before = harness.clock.now();
    one.set(&with(4));
    wait_for_close(&mut caller).await;
    assert_eq!(harness.clock.now(), before, "at once, not after a timeout");
    let wiped = Hello { incarnation: 5, ..hello(4, 1) };
    assert_eq!(harness.refused(&wiped).await, Refusal::WrongIncarnation { expected: 44 });
    assert!(harness.dial(&hello(4, 1)).await.is_ok());
}

#[tokio::test(start_paused = true)]
async fn a_member_is_disconnected_if_its_disk_was_replaced() {
    let harness = Harness::new();
    let (one, _two) = harness.pair().await;
    let mut old = harness.dial(&hello(3, 1)).await.unwrap();
    let mut other = of_members(1..=3);
    other.nodes.get_mut(&NodeId(3)).unwrap().incarnation = 34;
    let before = harness.clock.now();
    one.set(&other);
    wait_for_close(&mut old).await;
    assert_eq!(harness.clock.now(), before, "at once");
    assert_eq!(harness.refused(&hello(3, 1)).await, Refusal::WrongIncarnation { expected: 34 });
    assert!(harness.dial(&Hello { incarnation: 34, ..hello(3, 1) }).await.is_ok());
}

#[tokio::test(start_paused = true)]
async fn a_leaving_member_stays_connected_until_it_is_told_that_it_was_removed() {
    let (lines, _guard) = Lines::listen();
    let harness = Harness::new();
    let (mut one, mut two) = harness.pair().await;
    one.set_retaining(&without(2), &[NodeId(2)].into());
    one.transport.send(heartbeat(1, 2, 1));
    assert_eq!(two.message().await, heartbeat(1, 2, 1));
    two.transport.send(heartbeat(2, 1, 2));
    assert_eq!(one.message().await, heartbeat(2, 1, 2));
    assert_eq!((harness.net.wires("n1").len(), harness.net.wires("n2").len()), (1, 1), "on the same streams");
    // Another disk is not the same member, even if the member is leaving.
    let wiped = Hello { incarnation: 5, ..hello(2, 1) };
    assert_eq!(harness.refused(&wiped).await, Refusal::WrongIncarnation { expected: 22 });

    one.set(&without(2));
    two.disconnected(1).await;
    assert_eq!(harness.refused(&hello(2, 1)).await, Refusal::Removed);
    crate::clock::sleep(&*harness.clock, Duration::from_secs(5)).await;
    assert_eq!(lines.with("cannot send to n1 at n1: n2 was removed from the cluster of n1").len(), 1);
    assert_eq!(lines.with("n2 was removed").len(), 2, "both ends say so");
    let by = NodeId(1);
    assert!(two.reports_about(1).await.contains(&Incoming::Removed { by }), "the event loop is informed");
    one.transport.send(heartbeat(1, 2, 3));
    assert!(!two.reports_about(1).await.iter().any(|reports| matches!(reports, Incoming::Message(_))));
}

#[tokio::test(start_paused = true)]
async fn members_are_told_of_their_removal_only_after_it_is_committed() {
    let harness = Harness::new();
    let (one, mut two) = harness.pair().await;
    // Neither retained nor removed: the configuration without it is not known to be committed.
    one.transport.set_members(&without(2), &BTreeMap::new(), &nobody(), BTreeSet::new());
    two.disconnected(1).await;
    crate::clock::sleep(&*harness.clock, Duration::from_secs(5)).await;
    assert!(!two.reports_about(1).await.contains(&Incoming::Removed { by: NodeId(1) }));
    assert!(harness.dial(&hello(2, 1)).await.is_ok(), "it is an unknown peer");
}

#[tokio::test(start_paused = true)]
async fn a_peer_is_unknown_again_after_its_addition_was_rolled_back() {
    let harness = Harness::new();
    let mut one = harness.node_with(1, |config| config.configuration = with(4)).await;
    let mut four = harness.added(4).await;
    one.connected(4).await;
    four.connected(1).await;
    one.set(&of_members(1..=3));
    four.disconnected(1).await;
    four.connected(1).await;
    four.transport.send(heartbeat(4, 1, 1));
    assert_eq!(one.message().await, heartbeat(4, 1, 1));
    one.transport.send(heartbeat(1, 4, 2));
    assert_eq!(four.message().await, heartbeat(1, 4, 2));
}

#[tokio::test(start_paused = true)]
async fn the_local_address_overrides_the_one_in_the_configuration() {
    let harness = Harness::new();
    let mut moved = of_members(1..=3);
    moved.nodes.get_mut(&NodeId(2)).unwrap().address = "nowhere".to_owned();
    let mut one = harness
        .node_with(1, |config| {
            config.configuration = moved.clone();
            config.overrides = [(NodeId(2), address(2))].into();
        })
        .await;
    // It does not say where it is.
    let _two = harness
        .node_with(2, |config| {
            config.address.clear();
            config.configuration.nodes.remove(&NodeId(2));
        })
        .await;
    one.connected(2).await;
    one.reports_about(2).await;
    one.set(&moved);
    settle().await;
    let reports = one.reports_about(2).await;
    assert_eq!(reports, [Incoming::Unreachable(NodeId(2)), Incoming::Disconnected(NodeId(2))]);
    one.set(&of_members(1..=3));
    one.connected(2).await;
    assert_eq!(harness.net.wires("n2").len(), 2, "connects again when the address changes");
    one.set(&of_members(1..=3));
    settle().await;
    assert_eq!(harness.net.wires("n2").len(), 2, "and not otherwise");
}

#[tokio::test(start_paused = true)]
async fn a_member_without_an_address_can_connect_but_is_not_dialled() {
    let harness = Harness::new();
    let mut bare = of_members(1..=2);
    bare.nodes.get_mut(&NodeId(2)).unwrap().address.clear();
    let mut one = harness.node_with(1, |config| config.configuration = bare).await;
    let _listener = harness.net.listen("n2").await.unwrap();
    let mut caller = harness.dial(&hello(2, 1)).await.unwrap();
    write(&mut caller, &[heartbeat(2, 1, 1)]).await;
    assert_eq!(one.message().await, heartbeat(2, 1, 1));
    one.transport.send(heartbeat(1, 2, 1));
    crate::clock::sleep(&*harness.clock, Duration::from_secs(5)).await;
    assert_eq!((one.gathered().await, harness.net.connects()), (vec![], 1));
}

#[tokio::test(start_paused = true)]
async fn a_lost_and_a_new_stream_are_reported_at_once() {
    let harness = Harness::new();
    let (mut one, mut two) = harness.pair().await;
    let before = harness.clock.now();
    // The stream from n1 to n2 stays. Only the one from n2 breaks.
    harness.net.wires("n1").last().unwrap().cut();
    assert_eq!(one.reports_about(2).await, [Incoming::Disconnected(NodeId(2))]);
    assert_eq!(harness.clock.now(), before, "at once");
    one.transport.send(heartbeat(1, 2, 1));
    assert_eq!(two.message().await, heartbeat(1, 2, 1), "sending still works");
    crate::clock::sleep(&*harness.clock, PeerOptions::default().backoff_max).await;
    assert_eq!(one.reports_about(2).await, [Incoming::Connected(NodeId(2))], "it connected again");
    assert_eq!(harness.net.wires("n2").len(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_member_that_returns_is_reached_at_once() {
    let harness = Harness::new();
    let mut one = harness.node(1).await;
    // Long enough for the longest waits between attempts.
    crate::clock::sleep(&*harness.clock, Duration::from_secs(20)).await;
    let before = harness.clock.now();
    let mut two = harness.node(2).await;
    two.connected(1).await;
    one.connected(2).await;
    assert_eq!(harness.clock.now(), before);
}

#[tokio::test(start_paused = true)]
async fn the_end_of_a_process_is_reported_once() {
    let harness = Harness::new();
    let (mut one, two) = harness.pair().await;
    let before = harness.clock.now();
    harness.net.set_dialling("n2", crate::transport::testing::Dialling::Refused);
    harness.net.wires("n1")[0].cut();
    harness.net.wires("n2")[0].cut();
    drop(two);
    let reports = one.reports_about(2).await;
    assert_eq!(harness.clock.now(), before);
    assert_eq!(reports, [Incoming::Disconnected(NodeId(2)), Incoming::Unreachable(NodeId(2))]);
    crate::clock::sleep(&*harness.clock, Duration::from_secs(20)).await;
    assert_eq!(one.reports_about(2).await, []);
}

#[tokio::test(start_paused = true)]
async fn anyone_can_probe_an_address() {
    let harness = Harness::new();
    let _one = harness.node(1).await;
    let ask = |at: &'static str, expected: u64| {
        let (clock, net) = (harness.clock.clone(), harness.net.clone());
        async move { probe(&*clock, &*net, &PeerOptions::default(), NodeId(3), at, NodeId(expected)).await }
    };
    let found = ask("n1", 1).await.unwrap();
    let expected = Probe {
        member: NodeId(1),
        incarnation: 11,
        cluster: Some(CLUSTER),
        empty: false,
        joining: false,
        context: Bytes::new(),
    };
    assert_eq!(found, expected);
    let error = ask("n1", 2).await.unwrap_err();
    assert!(error.contains("n1 is at n1, not n2: correct"), "{error}");
    let error = ask("n2", 2).await.unwrap_err();
    assert!(error.contains("cannot reach n2 at n2: no connection") && error.contains("start it"), "{error}");
    harness.net.set_dialling("n2", crate::transport::testing::Dialling::Hangs);
    let error = ask("n2", 2).await.unwrap_err();
    assert!(error.contains("no answer in time"), "{error}");
}
