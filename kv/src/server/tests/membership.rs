//! Tests of membership changes, leadership transfers, and reads from any member.

use raft::core::{Change, Lease, Member};

use super::*;
use crate::client::NewMember;
use crate::wire::MemberRole;

/// Raft's reason for not making a change.
fn refusal(error: ClientError) -> Reason {
    match error {
        ClientError::NotDone(ClientReason::Server { reason: ServerReason::Raft(reason), .. }) => reason,
        error => panic!("{error}"),
    }
}

/// Sends one request to one node and returns its answer, without following redirects.
async fn ask(net: &TestNet, address: &str, body: RequestBody) -> Outcome {
    let mut frames = FrameStream::new(net.connect(address).await.unwrap(), FRAME_BYTES_MAX);
    frames.push(&ClientHello::CURRENT).unwrap();
    frames.push(&Request { timeout_ms: 60_000, token: Bytes::new(), id: 1, body }).unwrap();
    frames.send().await.unwrap();
    let _: ServerHello = frames.receive().await.unwrap().unwrap();
    frames.receive::<Answer>().await.unwrap().unwrap().outcome
}

fn range_of(key: &str, mode: ReadMode) -> RequestBody {
    RequestBody::Range {
        range: Range { range: KeyRange::Key(Bytes::from(key.to_owned())), ..all() },
        after: None,
        mode,
    }
}

#[test]
fn an_invalid_change_is_refused_with_its_reason_and_changes_nothing() {
    run(async {
        let (net, dir) = (net(), tempfile::tempdir().unwrap());
        let (node, client) = one(&net, dir.path(), |_| {}).await;
        let before = client.membership().await.unwrap();
        assert!(before.is_settled() && before.configuration.voters.contains(&NodeId(1)), "{before:?}");
        let cases = [
            (vec![Change::Remove(NodeId(7))], Reason::NotMember(NodeId(7))),
            (vec![Change::Remove(NodeId(1))], Reason::NoVoters),
            (vec![Change::Promote(NodeId(1))], Reason::AlreadyVoter(NodeId(1))),
            (vec![Change::SetLease(None)], Reason::NothingToChange),
            (vec![], Reason::NothingToChange),
            (vec![Change::SetLease(Some(Lease { duration_ms: 0, drift_ppm: 0 }))], Reason::BadLease),
        ];
        for (changes, expected) in cases {
            let error = client.change_members(changes.clone(), None).await.unwrap_err();
            assert_eq!(refusal(error), expected, "{changes:?}");
        }
        assert_eq!(refusal(client.transfer_leader(None).await.unwrap_err()), Reason::NoSuccessor);
        let error = client.transfer_leader(Some(NodeId(1))).await.unwrap_err();
        assert_eq!(refusal(error), Reason::AlreadyLeader(NodeId(1)));
        assert_eq!(client.membership().await.unwrap(), before);
        node.shutdown().await;
    });
}

#[test]
fn a_change_with_invalid_addresses_is_refused_before_it_reaches_the_core() {
    run(async {
        let (net, dir) = (net(), tempfile::tempdir().unwrap());
        let (node, client) = one(&net, dir.path(), |_| {}).await;
        let known = client.membership().await.unwrap().configuration.nodes[&NodeId(1)].clone();
        let update = |member| vec![Change::Update { id: NodeId(1), member }];
        let nobody = Member { incarnation: 0, ..known.clone() };
        let cases = [
            (vec![Change::AddVoter { id: NodeId(2), member: nobody }], "use AddMember"),
            (update(Member { address: String::new(), ..known.clone() }), "the peer address of member 1"),
            (update(Member { context: "a\nb".into(), ..known.clone() }), "the client address of member 1"),
            (update(Member { context: vec![0xff].into(), ..known.clone() }), "is not text"),
            ((2..67).map(|n| Change::Remove(NodeId(n))).collect(), "the limit is 64"),
        ];
        for (changes, expected) in cases {
            let error = client.change_members(changes, None).await.unwrap_err().to_string();
            assert!(error.contains("invalid request") && error.contains(expected), "{error}");
        }
        node.shutdown().await;
    });
}

#[test]
fn a_change_that_expects_an_outdated_configuration_is_refused() {
    run(async {
        let (net, dir) = (net(), tempfile::tempdir().unwrap());
        let (node, client) = one(&net, dir.path(), |_| {}).await;
        let before = client.membership().await.unwrap();
        let lease = Some(Lease { duration_ms: 500, drift_ppm: 100 });
        let after = client.set_lease(lease).await.unwrap();
        assert!(after.index > before.index && after.is_settled(), "{after:?}");
        assert_eq!(after.configuration.lease, lease);
        let off = || vec![Change::SetLease(None)];
        let error = client.change_members(off(), Some(before.index)).await.unwrap_err();
        let ClientError::NotDone(ClientReason::Server { reason, .. }) = error else { panic!("{error}") };
        assert_eq!(reason, ServerReason::MembershipChanged { index: after.index });
        assert_eq!(client.status("client1").await.unwrap().lease, lease);
        let last = client.change_members(off(), Some(after.index)).await.unwrap();
        assert_eq!(last.configuration.lease, None);
        node.shutdown().await;
    });
}

#[test]
fn a_new_member_is_contacted_before_the_membership_changes() {
    run(async {
        let (net, dir) = (net(), tempfile::tempdir().unwrap());
        let (node, client) = one(&net, dir.path(), |_| {}).await;
        let before = client.membership().await.unwrap();
        let member = |id, peer: &str, client: &str| NewMember {
            id: NodeId(id),
            peer: peer.into(),
            client: client.into(),
            joining: true,
        };
        let error = client.add_member(member(2, "nobody:1", "nobody:2"), None).await.unwrap_err();
        let Reason::NotReady { id: NodeId(2), address, .. } = refusal(error) else { panic!() };
        assert_eq!(address, "nobody:1");
        for (wrong, expected) in [
            (member(0, "a:1", "a:2"), "ids start at 1"),
            (member(2, "", "a:2"), "the peer address of member 2"),
            (member(2, "a:1", "a :2"), "the client address of member 2"),
            (member(2, &format!("{}:1", "a".repeat(400)), "a:2"), "1 to 300 bytes"),
        ] {
            let error = client.add_member(wrong, None).await.unwrap_err().to_string();
            assert!(error.contains(expected), "{error}");
        }
        let error = client.add_member(member(1, "a:1", "a:2"), None).await.unwrap_err();
        assert_eq!(refusal(error), Reason::AlreadyMember(NodeId(1)));
        assert_eq!(client.membership().await.unwrap(), before);
        node.shutdown().await;
    });
}

#[test]
fn one_change_is_made_at_a_time() {
    run(async {
        let (net, dir) = (net(), tempfile::tempdir().unwrap());
        let (node, _client) = one(&net, dir.path(), |_| {}).await;
        // Nothing answers at the address, so the first change keeps waiting.
        net.hang("silent:1");
        let add = RequestBody::AddMember {
            id: NodeId(2),
            peer: "silent:1".into(),
            client: "silent:2".into(),
            joining: false,
            expected: None,
        };
        let mut first = raw(&net).await;
        first.push(&Request { timeout_ms: 60_000, token: Bytes::new(), id: 1, body: add }).unwrap();
        first.send().await.unwrap();
        while !net.connects.lock().unwrap().iter().any(|address| address == "silent:1") {
            clock::sleep(&raft::clock::RealClock, Duration::from_millis(5)).await;
        }
        let lease = Change::SetLease(Some(Lease { duration_ms: 500, drift_ppm: 0 }));
        let change = || RequestBody::ChangeMembers { changes: vec![lease.clone()], expected: None };
        let outcome = ask(&net, "client1", change()).await;
        assert_eq!(outcome, refused(Reason::ChangeInProgress));
        // When the first client disconnects, its change ends and the next one can begin.
        drop(first);
        let ends = async {
            while ask(&net, "client1", change()).await.is_err() {
                clock::sleep(&raft::clock::RealClock, Duration::from_millis(10)).await;
            }
        };
        clock::timeout(&raft::clock::RealClock, PATIENCE, ends).await.expect("it is still in progress");
        node.shutdown().await;
    });
}

#[test]
fn addresses_in_the_options_override_those_in_the_configuration() {
    run(async {
        let (net, dir) = (net(), tempfile::tempdir().unwrap());
        let (node, client) = one(&net, dir.path(), |options| options.clients.clear()).await;
        let members = client.members().await.unwrap();
        assert_eq!(members.len(), 1);
        assert_eq!(
            (members[0].client.as_str(), members[0].peer.as_str(), members[0].role, members[0].leader),
            ("client1", "peer1", MemberRole::Voter, true)
        );
        let known = client.membership().await.unwrap().configuration.nodes[&NodeId(1)].clone();
        let member = Member { context: "elsewhere:1".into(), ..known };
        let changes = vec![Change::Update { id: NodeId(1), member }];
        client.change_members(changes, None).await.unwrap();
        assert_eq!(client.members().await.unwrap()[0].client, "elsewhere:1");
        node.shutdown().await;
        let (node, client) = one(&net, dir.path(), |_| {}).await;
        assert_eq!(client.members().await.unwrap()[0].client, "client1");
        node.shutdown().await;
    });
}

#[test]
fn linearizable_reads_work_on_any_member() {
    run(async {
        let (net, dir) = (net(), tempfile::tempdir().unwrap());
        let nodes = three(&net, dir.path()).await;
        let endpoints = ["client1", "client2", "client3"];
        let client = client(&net, &endpoints);
        for n in 0..30 {
            client.put("k", n.to_string()).await.unwrap();
            // The follower may not know yet that the write is committed.
            let address = endpoints[n % 3];
            let outcome = ask(&net, address, range_of("k", ReadMode::Any)).await;
            let Ok(Reply::Range(result)) = outcome else { panic!("{address}: {outcome:?}") };
            assert_eq!(result.kvs[0].value, n.to_string(), "{address}");
        }
        let leader = nodes[0].raft().leadership().borrow().leader.unwrap();
        let follower = format!("client{}", leader.0 % 3 + 1);
        for body in [
            range_of("k", ReadMode::Leader),
            RequestBody::Membership,
            RequestBody::LeaderStatus,
            RequestBody::TransferLeader { to: None },
            RequestBody::ChangeMembers { changes: vec![], expected: None },
        ] {
            let outcome = ask(&net, &follower, body.clone()).await;
            let expected = refused(Reason::NotLeader { leader: Some(leader) });
            assert_eq!(outcome, expected, "{body:?}");
        }
        for node in nodes {
            node.shutdown().await;
        }
    });
}

#[test]
fn the_leadership_can_be_transferred_and_moves_on_shutdown() {
    run(async {
        let (net, dir) = (net(), tempfile::tempdir().unwrap());
        let mut nodes = three(&net, dir.path()).await;
        let client = client(&net, &["client1", "client2", "client3"]);
        client.put("k", "v").await.unwrap();
        let report = client.leader_status().await.unwrap();
        assert_eq!(report.peers.iter().filter(|peer| peer.answers).count(), 2, "{report:?}");
        let to = NodeId(report.id % 3 + 1);
        assert_eq!(client.transfer_leader(Some(to)).await.unwrap(), to);
        let after = client.leader_status().await.unwrap();
        assert_eq!((after.id, after.term), (to.0, report.term + 1), "the transfer takes a single election");
        // A leader that shuts down has a successor before it stops.
        let at = nodes.iter().position(|node| node.raft().id() == to).unwrap();
        let leaving = nodes.remove(at);
        leaving.shutdown().await;
        let leadership = nodes
            .iter()
            .map(|node| *node.raft().leadership().borrow())
            .find(|it| it.leader.is_some_and(|leader| leader != to));
        let leadership = leadership.expect("a successor");
        assert_eq!(leadership.term.0, after.term + 1);
        for node in nodes {
            node.shutdown().await;
        }
    });
}

#[test]
fn a_leader_transfers_the_leadership_before_it_waits_for_its_clients() {
    run(async {
        let (net, dir) = (net(), tempfile::tempdir().unwrap());
        let mut nodes = three(&net, dir.path()).await;
        let client = client(&net, &["client1", "client2", "client3"]);
        client.put("large", vec![0; 1 << 20]).await.unwrap();
        let leader = client.leader_status().await.unwrap().id;
        // A client that does not read its answers delays the shutdown until the timeout.
        let address = format!("client{leader}");
        let mut deaf = FrameStream::new(net.connect(&address).await.unwrap(), FRAME_BYTES_MAX);
        deaf.push(&ClientHello::CURRENT).unwrap();
        for id in 0..20 {
            deaf.push(&Request {
                timeout_ms: 60_000,
                token: Bytes::new(),
                id,
                body: range_of("large", ReadMode::Serializable),
            })
            .unwrap();
        }
        deaf.send().await.unwrap();
        let at = nodes.iter().position(|node| node.raft().id().0 == leader).unwrap();
        let stopping = tokio::spawn(nodes.remove(at).shutdown());
        // The rest of the cluster does not wait for that.
        for n in 0..10 {
            client.put("k", n.to_string()).await.unwrap();
        }
        assert_ne!(client.leader_status().await.unwrap().id, leader);
        assert!(!stopping.is_finished(), "it is still waiting for its client");
        drop(deaf);
        stopping.await.unwrap();
        for node in nodes {
            node.shutdown().await;
        }
    });
}
