//! Events as text and as data.

use bytes::Bytes;
use raft::core::{
    Configuration, Entry, Event as CoreEvent, Index, LogId, Member, Message, MessageBody, NodeId, Payload,
    RoleName, Term,
};
use raftkv_sim::report::{Failure, Witness};
use raftkv_sim::trace::{Event, Fact, NodeStatuses, Print, Record, Source, Trace, TracedMessage};

fn heartbeat(round: u64) -> Message {
    let body = MessageBody::Heartbeat { commit: Index(3), matched: LogId::new(1, 3), round, lease: false };
    Message { from: NodeId(1), to: NodeId(2), term: Term(4), body }
}

fn record(event: &Event<'_>) -> Record {
    Record::new(12_000_000_034, Source::Node(2), event)
}

#[test]
fn both_ends_of_a_message_have_its_digest() {
    let digest = |event: &Event<'_>| match record(event).fact {
        Fact::Sent(message) | Fact::Received(message) => message.digest,
        other => panic!("{other:?}"),
    };
    let (one, other) = (heartbeat(7), heartbeat(8));
    let sent = digest(&Event::Sent { message: TracedMessage(&one) });
    assert_eq!(sent, digest(&Event::Received { message: TracedMessage(&one.clone()) }));
    assert_ne!(sent, digest(&Event::Sent { message: TracedMessage(&other) }));
}

#[test]
fn messages_show_what_identifies_them() {
    assert_eq!(TracedMessage(&heartbeat(7)).to_string(), "Heartbeat term=4 commit=3 round=7");
    let entry = Entry { term: Term(4), index: Index(6), payload: Payload::Command(Bytes::from("x")) };
    let body = MessageBody::AppendEntries { prev: LogId::new(3, 5), entries: vec![entry], commit: Index(5) };
    let message = Message { from: NodeId(1), to: NodeId(2), term: Term(4), body };
    assert_eq!(TracedMessage(&message).to_string(), "AppendEntries term=4 prev=5@3 entries=1 commit=5");
}

#[test]
fn a_record_survives_json() {
    let elected = CoreEvent::RoleChanged { role: RoleName::Leader, term: Term(3) };
    let mut configuration = Configuration::of_voters([NodeId(1), NodeId(2)]);
    configuration.nodes.insert(NodeId(1), Member::default());
    let changed = CoreEvent::ConfigurationChanged { index: Index(4), configuration };
    let failure = Failure::new("a rule", "is broken")
        .seen_in([Witness::Elected { node: 2, term: 3 }, Witness::Operation { number: 7 }]);
    let message = heartbeat(7);
    let events = [
        Event::Core { event: &elected },
        Event::Core { event: &changed },
        Event::Sent { message: TracedMessage(&message) },
        Event::Segment { connection: 5, direction: 1, bytes: 10, arrives_ns: u64::MAX },
        Event::Violation { failure: &failure },
        Event::Note { text: "a \"quoted\" word" },
    ];
    for event in &events {
        let line = serde_json::to_string(&record(event)).unwrap();
        assert_eq!(serde_json::from_str::<Record>(&line).unwrap(), record(event), "{line}");
    }
}

#[test]
fn a_line_shows_the_time_and_the_latest_state_of_the_node() {
    let mut statuses = NodeStatuses::default();
    let mut line = |event: &Event<'_>| statuses.line(&record(event));
    let elected = CoreEvent::RoleChanged { role: RoleName::Leader, term: Term(4) };
    let committed = CoreEvent::Committed { last: LogId::new(4, 17) };
    line(&Event::Core { event: &elected });
    assert_eq!(
        line(&Event::Core { event: &committed }),
        "  12.000000034 n2     t4   LEADER   c17    committed 17@4"
    );
    assert_eq!(
        line(&Event::Started { start: 2 }),
        "  12.000000034 n2     t?   follower c0     starts (start 2)"
    );
    let follows = CoreEvent::LeaderChanged { leader: Some(NodeId(1)), term: Term(4) };
    assert!(line(&Event::Core { event: &follows }).contains("t4   follower"));
}

#[test]
fn the_hash_covers_time_source_and_content() {
    let hash = |events: &[(u64, Source, &'static str)]| {
        let trace = Trace::new(Print::Nothing);
        for (at_ns, source, name) in events {
            trace.record(*at_ns, *source, &Event::Phase { name });
        }
        trace.digest()
    };
    let first = (1, Source::Simulation, "chaos");
    let base = hash(&[first, (2, Source::Simulation, "chaos")]);
    assert_eq!(base, hash(&[first, (2, Source::Simulation, "chaos")]));
    assert_ne!(base, hash(&[first, (3, Source::Simulation, "chaos")]));
    assert_ne!(base, hash(&[first, (2, Source::Node(1), "chaos")]));
    assert_ne!(base, hash(&[first, (2, Source::Simulation, "heal")]));
    assert_ne!(base, hash(&[(2, Source::Simulation, "chaos"), first]));
}
