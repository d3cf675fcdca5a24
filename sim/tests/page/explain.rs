//! The causes of a violation, in small timelines that are written by hand.

use raft::core::{Event as CoreEvent, Index, LogId, NodeId, RoleName, Term};
use raftkv_sim::explain::{Site, Timeline, why::Why};
use raftkv_sim::report::{Failure, Witness};
use raftkv_sim::trace::{Fact, MessageRecord, Record, Source};

fn record(at_ns: u64, source: &str, fact: Fact, text: &str) -> Record {
    let source = match source {
        "sim" => Source::Simulation,
        "net" => Source::Network,
        name => Source::of_host(name).unwrap(),
    };
    Record { at_ns, source, fact, text: text.to_owned() }
}

fn message(peer: u8, kind: &str, term: u64, digest: u64) -> MessageRecord {
    let (peer, term, granted) = (Source::Node(peer), Term(term), kind == "VoteResponse");
    let (up_to, commit) = (Index::ZERO, Index::ZERO);
    MessageRecord { peer, kind: kind.to_owned(), term, digest, granted, up_to, commit }
}

fn role(role: RoleName) -> Fact {
    Fact::Core(CoreEvent::RoleChanged { role, term: Term(2) })
}

/// n3 votes for n1, loses power before that is durable, and votes for n2 in the same term.
fn voted_twice() -> Timeline {
    let (mut records, mut digest) = (Vec::new(), 0);
    let mut at = |source: &str, fact: Fact, text: &str| {
        let at_ns = records.len() as u64 * 10;
        records.push(record(at_ns, source, fact, text));
    };
    let fault = |number, node| {
        let nodes = vec![Source::Node(node)];
        Fact::Fault { stage: "begin".to_owned(), number, nodes }
    };
    at("n1", Fact::Started, "starts");
    at("n3", Fact::Started, "starts");
    for (candidate, name) in [(1, "n1"), (2, "n2")] {
        let mut next = || {
            digest += 1;
            digest
        };
        let (asked, answered, noise) = (next(), next(), next());
        at(name, role(RoleName::Candidate), "becomes candidate");
        at(name, Fact::Sent(message(3, "RequestVote", 2, asked)), "sends request");
        at("n4", Fact::Sent(message(3, "Heartbeat", 1, noise)), "unrelated");
        at("n3", Fact::Received(message(4, "Heartbeat", 1, noise)), "unrelated");
        at("n3", Fact::Received(message(candidate, "RequestVote", 2, asked)), "receives request");
        let vote = CoreEvent::VoteGranted { to: NodeId(u64::from(candidate)), term: Term(2) };
        at("n3", Fact::Core(vote), "votes");
        at("n3", Fact::Writes { number: u64::from(candidate) }, "writes vote");
        at("n3", Fact::Sent(message(candidate, "VoteResponse", 2, answered)), "sends response");
        at(name, Fact::Received(message(3, "VoteResponse", 2, answered)), "receives response");
        at(name, role(RoleName::Leader), "becomes leader");
        if candidate == 1 {
            at("sim", fault(0, 3), "crash of n3");
            at("sim", fault(1, 4), "crash of n4");
            at("n3", Fact::Stopped, "killed");
            at("n3", Fact::Started, "starts again");
        }
    }
    let both = [1, 2].map(|node| Witness::Elected { node, term: 2 });
    at("n2", Fact::Violation(Failure::new("election safety", "n1 and n2").seen_in(both)), "VIOLATED");
    Timeline::new(records, None)
}

#[test]
fn two_leaders_are_explained_by_their_votes_and_the_crash_between_them() {
    let timeline = voted_twice();
    let why = Why::of(&timeline);
    let shown: Vec<&str> = why.causes.keys().map(|at| timeline.records[*at].text.as_str()).collect();
    let election = [
        "becomes candidate",
        "sends request",
        "receives request",
        "votes",
        "writes vote",
        "sends response",
        "receives response",
        "becomes leader",
    ];
    let mut expected = election.to_vec();
    expected.extend(["crash of n3", "killed", "starts again"]);
    // The explanation leaves out everything that the second crash did not lose.
    expected.extend(election.iter().filter(|text| **text != "writes vote"));
    expected.push("VIOLATED");
    assert_eq!(shown, expected);
    let (violation, _) = timeline.violation().unwrap();
    let witnesses = &why.causes[&violation];
    assert!(witnesses.iter().all(|at| timeline.records[*at].text == "becomes leader"), "{witnesses:?}");
}

#[test]
fn each_copy_of_a_message_is_matched_with_its_own_arrival() {
    let sent = || message(2, "Heartbeat", 1, 9);
    let received = || message(1, "Heartbeat", 1, 9);
    let records = vec![
        record(0, "n1", Fact::Sent(sent()), ""),
        record(1, "n1", Fact::Sent(sent()), ""),
        record(2, "n2", Fact::Received(received()), ""),
        record(3, "n3", Fact::Received(received()), ""),
    ];
    let timeline = Timeline::new(records, None);
    assert_eq!(timeline.other_end(2), Some(0));
    assert_eq!(timeline.other_end(0), Some(2));
    assert_eq!(timeline.other_end(1), None);
    assert_eq!(timeline.other_end(3), None);
}

#[test]
fn a_wrong_answer_is_explained_by_the_node_that_gave_it() {
    let connected =
        |connection, to: &str| Fact::Connected { connection, from: "c1".to_owned(), to: to.to_owned() };
    let segment = |connection, direction, arrives_ns| Fact::Segment { connection, direction, arrives_ns };
    let records = vec![
        record(0, "n1", Fact::Started, "n1 starts"),
        record(0, "n2", Fact::Started, "n2 starts"),
        record(1, "n1", Fact::Applied { last: LogId::new(1, 4) }, "n1 applied"),
        record(1, "n2", Fact::Applied { last: LogId::new(1, 3) }, "n2 applied"),
        record(2, "net", connected(1, "n1:client"), ""),
        record(2, "net", connected(2, "n2:client"), ""),
        record(3, "c1", Fact::Invoke { number: 7 }, "asks"),
        record(4, "net", segment(2, 0, 5), "segment 2.0 40 B arrives 5"),
        record(6, "net", segment(2, 1, 8), "segment 2.1 30 B arrives 8"),
        record(7, "net", segment(1, 1, 90), "too late"),
        record(8, "c1", Fact::Return { number: 7, outcome: "ok".to_owned() }, "receives response"),
    ];
    let failure = Failure::new("linearizability", "old").seen_in([Witness::Operation { number: 7 }]);
    let timeline = Timeline::new(records, Some(&failure));
    let why = Why::of(&timeline);
    let shown: Vec<&str> = why.causes.keys().map(|at| timeline.records[*at].text.as_str()).collect();
    assert_eq!(
        shown,
        ["n2 applied", "asks", "30 bytes to c1", "receives response", "VIOLATED: linearizability: old"]
    );
}

#[test]
fn a_panic_is_shown_on_its_node() {
    let words = "exit status: 101: panicked at x.rs\n    why\n    context: node=8 \"n7.1\", task=444";
    let failure = Failure::new("panic", words);
    let records =
        vec![record(5, "n7", Fact::Ready, "ready"), record(6, "n7", Fact::Durable { number: 1 }, "durable")];
    let timeline = Timeline::new(records, Some(&failure));
    let (violation, _) = timeline.violation().unwrap();
    assert_eq!((timeline.records[violation].at_ns, timeline.records[violation].source), (6, Source::Node(7)));
    assert_eq!(timeline.witnesses(), [0].into());
}

/// The texts of the events that explain a failure at `site`, after these events of nodes.
fn explained(events: &[(&str, Fact, &str)], site: Site) -> Vec<String> {
    let records = (0..).zip(events).map(|(at, (source, fact, text))| record(at, source, fact.clone(), text));
    let failure = Failure::new("a rule", "is broken").at(site.clone());
    assert_eq!(Site::all_of(&failure), [site], "{failure}");
    let timeline = Timeline::new(records.collect(), Some(&failure));
    let causes = Why::of(&timeline).causes.into_keys().filter(|at| *at < events.len());
    causes.map(|at| timeline.records[at].text.trim_start_matches("storage: ").to_owned()).collect()
}

#[test]
fn a_failure_of_the_store_shows_what_that_node_did_with_that_revision() {
    let note = |source, text| (source, Fact::Note, text);
    let events = [
        ("n1", role(RoleName::Leader), "becomes leader"),
        note("n1", "storage: began a snapshot index=30 revision=20 compacted=0"),
        note("n1", "storage: began a snapshot index=35 revision=25 compacted=0"),
        note("n2", "storage: loaded a snapshot index=30 revision=20"),
        note("n2", "storage: wrote a checkpoint index=50 revision=41"),
        ("n2", Fact::Stopped, "killed"),
        ("n2", Fact::Started, "starts"),
        note("n2", "storage: compacted the history revision=22"),
        note("n3", "storage: compacted the history revision=23"),
        note("n2", "storage: read history from disk after=30 revision=41"),
        note("n2", "storage: read history from disk after=40 revision=41"),
        note("n2", "storage: compacted the history revision=41"),
    ];
    let expected = [
        "began a snapshot index=30 revision=20 compacted=0",
        "loaded a snapshot index=30 revision=20",
        "wrote a checkpoint index=50 revision=41",
        "killed",
        "starts",
        "compacted the history revision=22",
        "read history from disk after=30 revision=41",
    ];
    assert_eq!(explained(&events, Site::on(2).time(10).revision(40).key(b"a, \"b\n")), expected);
}

#[test]
fn a_failure_of_a_lease_shows_the_leader_that_ended_it() {
    let note = |source, text| (source, Fact::Note, text);
    let events = [
        ("n1", role(RoleName::Leader), "n1 leads"),
        note("n1", "storage: began to time leases term=1 now_ms=0"),
        note("n2", "storage: checkpointed a lease lease=7 checkpoint_ms=900"),
        ("n2", role(RoleName::Leader), "n2 leads"),
        note("n2", "storage: began to time leases term=2 now_ms=800"),
        note("n2", "storage: a lease expired lease=70 deadline_ms=850"),
        note("n2", "storage: a lease expired lease=7 deadline_ms=900"),
        note("n2", "storage: a lease ended lease=7 revision=12"),
    ];
    let expected = [2, 3, 4, 6, 7].map(|at| events[at].2.trim_start_matches("storage: "));
    assert_eq!(explained(&events, Site::on(3).lease(7)), expected);
    assert_eq!(explained(&events, Site::everywhere().revision(12)), expected);
}

/// The positions of the events that explain `failure`.
fn selected(events: &[(&str, Fact, &str)], failure: &Failure) -> Vec<usize> {
    let records = (0..).zip(events).map(|(at, (source, fact, text))| record(at, source, fact.clone(), text));
    let timeline = Timeline::new(records.collect(), Some(failure));
    Why::of(&timeline).causes.into_keys().filter(|at| *at < events.len()).collect()
}

fn logged(topic: &str) -> Fact {
    Fact::Logged { topic: topic.to_owned() }
}

#[test]
fn a_lease_is_followed_across_the_clusters_of_an_operator() {
    let log = |text| ("sim", logged("kv::storage"), text);
    let events = [
        ("sim", Fact::Note, "the operator's step 1"),
        log("old0 granted a lease lease=a"),
        log("old0 granted a lease lease=ab"),
        log("old0 was asked to renew a lease lease=a"),
        log("new1 began to time leases term=2"),
        log("new1 a lease expired lease=a"),
    ];
    let failure = Failure::new("no lease ends early", "one has").at(Site::everywhere().lease(10));
    assert_eq!(selected(&events, &failure), [0, 1, 3, 4, 5]);
}

#[test]
fn a_stale_read_shows_the_lease_of_the_deposed_leader_and_the_clocks() {
    let events = [
        ("sim", logged("clocks"), "the clocks drift"),
        ("n1", Fact::Sent(message(2, "Heartbeat", 1, 1)), "round=4 lease"),
        ("n2", Fact::Received(message(1, "Heartbeat", 1, 1)), "round=4 lease"),
        ("n2", Fact::Sent(message(1, "HeartbeatResponse", 1, 2)), "round=4 leased"),
        ("n1", Fact::Received(message(2, "HeartbeatResponse", 1, 2)), "round=4 leased"),
        ("n2", role(RoleName::Leader), "becomes leader"),
        ("n1", logged("raft::core::lease"), "answers a read"),
        ("n2", logged("raft::core::lease"), "answers a read"),
    ];
    assert_eq!(selected(&events, &Failure::new("linearizability", "old")), [0, 1, 3, 4, 5, 6]);
}

#[test]
fn an_errand_shows_its_own_calls_and_the_warnings_of_its_node() {
    let events = [
        ("c1", Fact::Invoke { number: 7 }, "#7 get k2"),
        ("c1", Fact::Note, "#7 on n3: the backup fails"),
        ("c1", Fact::Note, "#70 on n5: watches"),
        ("n3", logged("raft"), "warns in raft: busy"),
        ("n5", logged("raft"), "warns in raft: removed"),
    ];
    assert_eq!(selected(&events, &Failure::new("liveness", "errand #7 waits")), [1, 3]);
}

#[test]
fn any_failure_shows_the_last_faults_of_the_nodes_that_it_names() {
    let fault = |stage: &str, number, nodes| Fact::Fault { stage: stage.to_owned(), number, nodes };
    let events = [
        ("n1", Fact::Started, "starts"),
        ("sim", fault("begin", 1, vec![Source::Node(2)]), "n2 paused"),
        ("sim", fault("begin", 2, Vec::new()), "power cut"),
        ("n1", Fact::Stopped, "killed"),
        ("n2", Fact::Stopped, "killed"),
        ("sim", Fact::Note, "damaged on the disk of n1: a file is gone"),
        ("sim", fault("end", 2, Vec::new()), "power cut"),
        ("n1", Fact::Started, "starts"),
    ];
    assert_eq!(selected(&events, &Failure::new("a rule", "it was in /n1/store")), [2, 3, 5, 6, 7]);
    assert_eq!(selected(&events, &Failure::new("a rule", "is broken")), [1, 2, 3, 4, 5, 6, 7]);
}
