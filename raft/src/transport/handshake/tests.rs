use super::messages::{MAGIC, Preamble, decode_hello};
use super::*;
use crate::core::Member;
use crate::identity::ClusterRecord;

fn record() -> ClusterRecord {
    let member = |id: u64| Member { incarnation: 11 * id, ..Member::at(format!("n{id}")) };
    ClusterRecord { cluster: 77, members: [1, 2, 3].map(|id| (NodeId(id), member(id))).into(), origin: None }
}

fn local() -> Identity {
    Identity { member: NodeId(2), incarnation: 22, cluster: Some(record()), log_created: true }
}

fn listed() -> BTreeSet<NodeId> {
    [NodeId(1), NodeId(2), NodeId(3)].into()
}

/// n1, n3 and n4 are members, n4 with an unknown disk. n8 was removed.
fn members() -> Members {
    Members {
        has_leader: false,
        last: None,
        nonce: 0,
        outline: Outline::empty(),
        incarnations: [(NodeId(1), 11), (NodeId(3), 33), (NodeId(4), 0)].into(),
        addresses: [("n3".to_owned(), NodeId(3)), ("n4".to_owned(), NodeId(4))].into(),
        removed: [NodeId(8)].into(),
        accepts_unknown: true,
        is_committed_member: true,
        route: String::new(),
    }
}

fn forming() -> AcceptedNodes {
    AcceptedNodes::Forming { listed: listed(), origin: None }
}

fn judge(local: &Identity, accepted_nodes: &AcceptedNodes, hello: &Hello, protocol: u16) -> Answer {
    super::judge(local, &"about n2".into(), accepted_nodes, hello, protocol)
}

fn hello() -> Hello {
    Hello {
        cluster: Some(77),
        member: NodeId(1),
        incarnation: 11,
        address: "n1".to_owned(),
        to: NodeId(2),
        purpose: Purpose::Messages,
    }
}

fn answer(hello: &Hello) -> Answer {
    judge(&local(), &AcceptedNodes::Formed(members()), hello, 1)
}

fn refusal(hello: &Hello) -> Refusal {
    refused(answer(hello))
}

fn refused(answer: Answer) -> Refusal {
    match answer {
        Answer::Refuse(refusal) => refusal,
        other => panic!("not refused: {other:?}"),
    }
}

#[test]
fn both_peers_accept_the_handshake() {
    for purpose in [Purpose::Messages, Purpose::Snapshot, Purpose::Requests, Purpose::Stream] {
        let answer = answer(&Hello { purpose, ..hello() });
        assert_eq!(answer, Answer::Accept { protocol: 1, cluster: 77, member: NodeId(2), incarnation: 22 });
        for known in [22, 0] {
            assert_eq!(check_accept(77, NodeId(2), known, &answer), Ok(()));
        }
    }
}

#[test]
fn a_node_whose_addition_may_be_overwritten_names_no_id() {
    let asked = Hello { member: NodeId(9), purpose: Purpose::Locate, ..hello() };
    for (is_committed_member, by) in [(true, Some(NodeId(2))), (false, None)] {
        let accepted = AcceptedNodes::Formed(Members { is_committed_member, ..members() });
        let answer = judge(&local(), &accepted, &asked, 1);
        assert_eq!(answer, Answer::Located(Location::NoMember { by, is_removed: false }));
    }
}

#[test]
fn each_mismatch_has_its_own_refusal() {
    let other = Hello { cluster: Some(78), ..hello() };
    assert_eq!(refusal(&other), Refusal::WrongCluster { cluster: 77 });
    let none = Hello { cluster: None, ..hello() };
    assert_eq!(refusal(&none), Refusal::WrongCluster { cluster: 77 });
    let misdirected = Hello { to: NodeId(3), ..hello() };
    assert_eq!(refusal(&misdirected), Refusal::WrongMember { member: NodeId(2) });
    let wiped = Hello { incarnation: 12, ..hello() };
    assert_eq!(refusal(&wiped), Refusal::WrongIncarnation { expected: 11 });
    let removed = Hello { member: NodeId(8), ..hello() };
    assert_eq!(refusal(&removed), Refusal::Removed);
    let unformed = Identity { cluster: None, ..local() };
    for accepted_nodes in [forming(), AcceptedNodes::Joining] {
        assert_eq!(refused(judge(&unformed, &accepted_nodes, &hello(), 1)), Refusal::NotFormed);
    }
}

#[test]
fn unknown_peers_are_accepted_up_to_a_limit() {
    let unknown = Hello { member: NodeId(5), ..hello() };
    assert!(matches!(answer(&unknown), Answer::Accept { .. }));
    let full = AcceptedNodes::Formed(Members { accepts_unknown: false, ..members() });
    assert_eq!(refused(judge(&local(), &full, &unknown, 1)), Refusal::TooManyUnknown);
    assert!(
        matches!(judge(&local(), &full, &hello(), 1), Answer::Accept { .. }),
        "a member is always accepted"
    );
    let foreign = Hello { cluster: Some(78), ..unknown };
    assert_eq!(refusal(&foreign), Refusal::WrongCluster { cluster: 77 });
}

#[test]
fn leaving_members_and_members_without_a_known_incarnation_are_accepted() {
    assert!(matches!(answer(&Hello { member: NodeId(4), ..hello() }), Answer::Accept { .. }));
    let mut leaving = members();
    leaving.removed.insert(NodeId(1));
    let accepted_nodes = AcceptedNodes::Formed(leaving);
    assert!(matches!(judge(&local(), &accepted_nodes, &hello(), 1), Answer::Accept { .. }));
}

#[test]
fn only_a_disk_in_the_configuration_receives_the_cluster_record() {
    for purpose in [Purpose::Formation { listed: listed() }, Purpose::Join] {
        let ask = Hello { cluster: None, purpose, ..hello() };
        assert_eq!(answer(&ask), Answer::Formed(record()));
        let added = Hello { member: NodeId(3), incarnation: 33, ..ask.clone() };
        assert_eq!(answer(&added), Answer::Formed(record()));
        let wiped = Hello { incarnation: 12, ..ask.clone() };
        assert_eq!(refusal(&wiped), Refusal::WrongIncarnation { expected: 11 });
        let unknown = Hello { member: NodeId(9), ..ask.clone() };
        assert_eq!(refusal(&unknown), Refusal::UnknownMember);
        let removed = Hello { member: NodeId(8), ..ask.clone() };
        assert_eq!(refusal(&removed), Refusal::Removed);
        let formed_elsewhere = Hello { cluster: Some(5), ..ask.clone() };
        assert_eq!(refusal(&formed_elsewhere), Refusal::WrongCluster { cluster: 77 });
    }
}

#[test]
fn a_node_without_a_cluster_reports_its_state() {
    let unformed = Identity { cluster: None, ..local() };
    let forms = Hello { cluster: None, purpose: Purpose::Formation { listed: listed() }, ..hello() };
    let joins = Hello { cluster: None, purpose: Purpose::Join, ..hello() };
    let context = Bytes::from("about n2");
    let empty = Answer::Empty { incarnation: 22, listed: listed(), origin: None, context };
    assert_eq!(judge(&unformed, &forming(), &forms, 1), empty);
    assert_eq!(refused(judge(&unformed, &forming(), &joins, 1)), Refusal::NotFormed);
    assert_eq!(
        refused(judge(&unformed, &AcceptedNodes::Joining, &forms, 1)),
        Refusal::Joining,
        "it forms nothing"
    );
    assert_eq!(refused(judge(&unformed, &AcceptedNodes::Joining, &joins, 1)), Refusal::NotFormed);
}

#[test]
fn a_probe_gets_the_identity_of_the_node() {
    let ask = Hello { cluster: None, member: NodeId(9), to: NodeId(7), purpose: Purpose::Probe, ..hello() };
    let probe = Probe {
        member: NodeId(2),
        incarnation: 22,
        cluster: Some(77),
        empty: false,
        joining: false,
        context: "about n2".into(),
    };
    assert_eq!(answer(&ask), Answer::Probed(probe.clone()));
    let unformed = Identity { cluster: None, log_created: false, ..local() };
    let empty = Probe { cluster: None, empty: true, ..probe };
    assert_eq!(judge(&unformed, &forming(), &ask, 1), Answer::Probed(empty.clone()));
    let waiting = Probe { joining: true, ..empty };
    assert_eq!(judge(&unformed, &AcceptedNodes::Joining, &ask, 1), Answer::Probed(waiting));
}

#[test]
fn a_node_can_ask_for_its_id_and_gets_the_record_when_its_disk_is_known() {
    let ask = |address: &str| Hello {
        cluster: None,
        member: NodeId(0),
        address: address.to_owned(),
        to: NodeId(0),
        purpose: Purpose::Find,
        ..hello()
    };
    let found = |member| Answer::Found { by: NodeId(2), member };
    assert_eq!(answer(&ask("n4")), found(Some(NodeId(4))));
    assert_eq!(answer(&ask("n5")), found(None));
    assert_eq!(refused(judge(&local(), &AcceptedNodes::Joining, &ask("n4"), 1)), Refusal::NotFormed);
    for purpose in [Purpose::Join, Purpose::Formation { listed: listed() }] {
        let asks = Hello { cluster: None, member: NodeId(4), incarnation: 44, purpose, ..hello() };
        assert_eq!(refusal(&asks), Refusal::UnknownMember, "its disk is not in the configuration yet");
        let mut known = members();
        known.incarnations.insert(NodeId(4), 44);
        assert_eq!(judge(&local(), &AcceptedNodes::Formed(known), &asks, 1), Answer::Formed(record()));
        let mut unread = members();
        unread.incarnations.insert(NodeId(3), 0);
        let founder = Hello { member: NodeId(3), incarnation: 33, ..asks };
        assert_eq!(judge(&local(), &AcceptedNodes::Formed(unread), &founder, 1), Answer::Formed(record()));
    }
}

#[test]
fn the_dialler_checks_the_identity_of_its_peer() {
    let accept = |cluster, member, incarnation, protocol| Answer::Accept {
        protocol,
        cluster,
        member: NodeId(member),
        incarnation,
    };
    for (answer, word) in [
        (accept(78, 2, 22, 1), "is in cluster"),
        (accept(77, 3, 33, 1), "n3 is at that address"),
        (accept(77, 2, 23, 1), "wrong incarnation"),
        (accept(77, 2, 22, 4), "protocol 4"),
        (Answer::Formed(record()), "does not match"),
    ] {
        let error = check_accept(77, NodeId(2), 22, &answer).unwrap_err();
        assert!(error.contains(word), "{error}");
    }
}

#[test]
fn negotiates_a_version_also_with_newer_nodes() {
    let encode = |min: u16, max: u16, magic: u64| {
        let preamble = Preamble { magic, protocol_min: min, protocol_max: max };
        postcard::to_stdvec(&(preamble, hello())).unwrap()
    };
    assert_eq!(decode_hello(&encode(1, 9, MAGIC), 1..=2).unwrap(), FirstFrame::Hello(hello(), 2));
    assert_eq!(
        decode_hello(&encode(1, 1, MAGIC), 2..=2).unwrap(),
        FirstFrame::OtherVersion { min: 1, max: 1 }
    );
    let decode_hello = |body: &[u8]| decode_hello(body, 1..=1);
    assert_eq!(decode_hello(&encode(1, 9, MAGIC)).unwrap(), FirstFrame::Hello(hello(), 1));
    assert_eq!(decode_hello(&encode(2, 9, MAGIC)).unwrap(), FirstFrame::OtherVersion { min: 2, max: 9 });
    assert_eq!(decode_hello(&encode(0, 0, MAGIC)).unwrap(), FirstFrame::OtherVersion { min: 0, max: 0 });
    let mut future = encode(2, 3, MAGIC);
    future.truncate(14);
    future.extend_from_slice(b"whatever a hello will hold then");
    assert_eq!(decode_hello(&future).unwrap(), FirstFrame::OtherVersion { min: 2, max: 3 });
    assert!(decode_hello(&encode(1, 1, MAGIC ^ 1)).unwrap_err().is_invalid_data());
    assert!(decode_hello(b"GET / HTTP/1.1").unwrap_err().is_invalid_data());
}

#[test]
fn every_refusal_says_how_to_fix_it() {
    for refusal in [
        Refusal::Version { min: 1, max: 2 },
        Refusal::NotFormed,
        Refusal::WrongCluster { cluster: 7 },
        Refusal::WrongMember { member: NodeId(3) },
        Refusal::UnknownMember,
        Refusal::WrongIncarnation { expected: 7 },
        Refusal::Removed,
        Refusal::TooManyUnknown,
        Refusal::Joining,
    ] {
        let line = refusal.explain(NodeId(1), NodeId(2));
        assert!(line.contains("n2") || line.contains("n1"), "{line}");
        assert!(line.contains(": ") && !line.contains('\n'), "{line}");
    }
}
