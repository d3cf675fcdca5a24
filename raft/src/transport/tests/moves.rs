//! Members with several addresses, and members that have moved.

use super::*;
use crate::transport::testing::Dialling;

impl Harness {
    /// A node that has moved to `at`, and still has the old addresses of the others.
    async fn moved(&self, id: u64, at: &str) -> Node {
        let (mut config, disk) = self.config(id);
        at.clone_into(&mut config.address);
        let snapshots = Arc::clone(&config.snapshots);
        let (transport, incoming) = Transport::start(config, self.net.listen(at).await.unwrap());
        Node { transport, incoming, snapshots, disk }
    }
}

/// The original members, of which n2 has these addresses.
fn two_at(list: &str) -> Configuration {
    let mut configuration = of_members(1..=3);
    list.clone_into(&mut configuration.nodes.get_mut(&NodeId(2)).unwrap().address);
    configuration
}

fn search(node: &Node, seeds: &'static str) -> Task {
    let caller = node.transport.caller();
    Task::spawn(async move { match caller.search(seeds).await {} })
}

/// Waits until `from` is connected to `to`, and sends it a message.
async fn deliver((from, sender): (u64, &mut Node), (to, receiver): (u64, &mut Node)) {
    sender.connected(to).await;
    sender.transport.send(heartbeat(from, to, 1));
    assert_eq!(receiver.message().await, heartbeat(from, to, 1));
}

#[tokio::test(start_paused = true)]
async fn a_member_that_has_moved_is_answered_although_its_old_address_is_silent() {
    let harness = Harness::new();
    harness.net.set_dialling("n2", Dialling::Hangs);
    let mut one = harness.node(1).await;
    settle().await;
    let before = harness.clock.now();
    let mut two = harness.moved(2, "new2").await;
    deliver((1, &mut one), (2, &mut two)).await;
    assert!(harness.clock.now().since(before) < Duration::from_millis(200));
}

#[tokio::test(start_paused = true)]
async fn a_half_open_stream_to_the_old_address_is_given_up_at_once() {
    let harness = Harness::new();
    let (mut one, old) = harness.pair().await;
    harness.net.wires("n2")[0].lose();
    harness.net.wires("n1")[0].lose();
    harness.net.set_dialling("n2", Dialling::Hangs);
    old.transport.shutdown().await;
    one.gathered().await;
    let before = harness.clock.now();
    let _two = harness.moved(2, "new2").await;
    while one.transport.shared.connected_at(NodeId(2)).as_deref() != Some("new2") {
        one.next().await;
    }
    assert!(harness.clock.now().since(before) < Duration::from_millis(200));
}

#[tokio::test(start_paused = true)]
async fn the_address_that_leads_to_the_member_is_used() {
    let harness = Harness::new();
    harness.net.set_dialling("silent", Dialling::Hangs);
    let (mut two, _three) = (harness.node(2).await, harness.node(3).await);
    let list = "http://silent,nowhere,n3,https://n2";
    let mut one = harness.node_with(1, |config| config.configuration = two_at(list)).await;
    deliver((1, &mut one), (2, &mut two)).await;
    assert_eq!(one.transport.shared.connected_at(NodeId(2)).unwrap(), "https://n2");
    let (clock, net, options) = (&*harness.clock, &*harness.net, PeerOptions::default());
    assert_eq!(probe(clock, net, &options, NodeId(1), list, NodeId(2)).await.unwrap().member, NodeId(2));
    let found = find(clock, net, &options, "nowhere,n1", "http://other,http://silent,more").await;
    assert_eq!(found, Ok(Found { by: NodeId(1), member: Some(NodeId(2)) }));
}

#[tokio::test(start_paused = true)]
async fn a_stream_stays_if_its_address_only_gets_a_scheme_and_company() {
    let harness = Harness::new();
    let (mut one, _two) = harness.pair().await;
    one.gathered().await;
    one.transport.set_members(&two_at("http://other,http://n2"), &BTreeMap::new(), &[].into(), [].into());
    assert_eq!((one.gathered().await, harness.net.wires("n2").len()), (vec![], 1));
}

#[tokio::test(start_paused = true)]
async fn a_member_is_reached_where_it_runs_until_it_has_moved() {
    let harness = Harness::new();
    let (mut one, mut two) = harness.pair().await;
    one.transport.set_members(&two_at("new2"), &BTreeMap::new(), &[].into(), [].into());
    settle().await;
    one.transport.send(heartbeat(1, 2, 1));
    assert_eq!(two.message().await, heartbeat(1, 2, 1));
    assert!(!one.gathered().await.contains(&Incoming::Disconnected(NodeId(2))));
}

#[tokio::test(start_paused = true)]
async fn two_members_that_have_moved_find_each_other_through_a_third() {
    let harness = Harness::new();
    let _three = harness.node(3).await;
    let (mut one, mut two) = (harness.moved(1, "new1").await, harness.moved(2, "new2").await);
    let _search = search(&one, "");
    deliver((2, &mut two), (1, &mut one)).await;
}

#[tokio::test(start_paused = true)]
async fn members_that_have_all_moved_find_each_other_through_seeds() {
    let harness = Harness::new();
    harness.net.set_dialling("silent", Dialling::Hangs);
    // One of them has the old address of another.
    let (mut one, mut two) = (harness.moved(1, "new1").await, harness.moved(2, "n3").await);
    let _search = search(&one, "silent,new1,n3");
    deliver((2, &mut two), (1, &mut one)).await;
}

#[tokio::test(start_paused = true)]
async fn the_first_release_hears_one_address_without_a_scheme() {
    let harness = Harness::new();
    let one = harness.node_with(1, |config| config.address = "https://a:1,http://b:1".to_owned()).await;
    let shared = &one.transport.shared;
    assert_eq!(shared.hello(NodeId(2), Purpose::Messages).address, "a:1");
    shared.handshakes.protocols().require(2);
    assert_eq!(shared.hello(NodeId(2), Purpose::Messages).address, "https://a:1,http://b:1,n1");
}

#[tokio::test(start_paused = true)]
async fn a_node_says_why_it_does_not_reach_a_member() {
    let harness = Harness::new();
    let _other = harness.moved(4, "n2").await;
    let one = harness.node(1).await;
    settle().await;
    let states = one.transport.caller().peer_states();
    assert!(
        matches!(&states[0].reach, Reach::Refused(why) if why.contains("n4 is at that address")),
        "{states:?}"
    );
    assert!(
        matches!(&states[1], PeerState { address, reach: Reach::Absent(_), .. } if address == "n3"),
        "{states:?}"
    );
}

#[tokio::test(start_paused = true)]
async fn a_node_that_opens_its_files_is_not_said_to_be_outside_the_cluster() {
    let harness = Harness::new();
    let (clock, net): (SharedClock, SharedNet) = (harness.clock.clone(), harness.net.clone());
    let (members, options) = (of_members(1..=2).nodes, PeerOptions::default());
    let _two = harness.node(2).await;
    let reach = async || founder_states(&clock, &net, &options, NodeId(1), &members).await.remove(0).reach;
    assert!(matches!(reach().await, Reach::Refused(why) if why.contains("it is in a cluster")));
    let _not_accepting = harness.net.listen("n1").await.unwrap();
    assert_eq!(reach().await, Reach::Unknown);
}
