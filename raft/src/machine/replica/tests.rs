use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::*;
use crate::core::{Configuration, NodeId, Term};
use crate::machine::keys::{FirstCall, KeyLimits, KeyedCall, KeyedReply};
use crate::machine::versions::Versions;
use crate::machine::wire::{Body, Stamp, pack, pack_entry, pack_format_4, pack_timer};
use crate::machine::{Context, Machine, Previous, encode};
use testkit::golden_bytes::{check_text, hex};

#[derive(Default, Clone, Serialize, Deserialize)]
struct Sum(i64);

impl Machine for Sum {
    type Command = i64;
    type Response = (i64, u64);

    fn apply(&mut self, add: i64, context: &Context) -> (i64, u64) {
        self.0 += add;
        assert!(add > 0, "not a positive number: {add}");
        (self.0, context.time().as_secs())
    }
}

#[derive(Default, Clone, Serialize, Deserialize)]
struct Total {
    value: i64,
}

#[derive(Serialize, Deserialize)]
struct Add {
    amount: i64,
}

impl Machine for Total {
    type Command = Add;
    type Response = i64;
    const VERSION: u32 = 2;
    const SKIPS_PANICS: bool = true;

    fn previous() -> Option<Previous<Self>> {
        Some(Previous::new(|Sum(value)| Self { value }, |(value, _)| value))
    }

    fn apply(&mut self, add: Add, _: &Context) -> i64 {
        self.value += add.amount;
        self.value
    }
}

const SESSION: Index = Index(1);

fn new<M: Machine>() -> Replica {
    Replica::new(Arc::new(Shared::new(Arc::new(Versions::of::<M>()))), None, None)
}

fn entry(index: u64, time_ms: u64, body: &Body<'_>) -> Entry {
    Entry {
        term: Term(1),
        index: Index(index),
        payload: Payload::Command(pack_entry(time_ms, body).unwrap()),
    }
}

/// An entry as 0.1.0 writes it.
fn old_entry(index: u64, time_ms: u64, body: &Body<'_>) -> Entry {
    Entry { payload: Payload::Command(pack(&(time_ms, body)).unwrap().into()), ..entry(index, time_ms, body) }
}

fn stamp(request: u64) -> Stamp {
    Stamp { member: NodeId(1), session: SESSION, request, ended_below: 0 }
}

fn add(index: u64, request: u64, number: i64) -> Entry {
    entry(index, index * 1_000, &Body::call(1, stamp(request), &encode(&number).unwrap()))
}

fn switch(index: u64, from: Option<u32>) -> Entry {
    entry(index, 0, &Body::Switch { from, to: 2, asked: vec![NodeId(1)] })
}

fn done(sum: i64, seconds: u64) -> Reply {
    Reply::Done(encode(&(sum, seconds)).unwrap().into())
}

fn opened<M: Machine>() -> Replica {
    let mut replica = new::<M>();
    let open = entry(1, 0, &Body::Open { member: NodeId(1), process: 9 });
    assert_eq!(replica.apply(&[open]).unwrap(), [Reply::Opened(SESSION)]);
    replica
}

fn snapshot(replica: &mut Replica) -> Vec<u8> {
    let mut bytes = Vec::new();
    replica.begin_snapshot().run(&mut bytes).unwrap();
    bytes
}

fn install<M: Machine>(bytes: &[u8], last: u64) -> Result<Replica, StateMachineError> {
    let mut replica = new::<M>();
    replica
        .install(&SnapshotMeta { last: LogId::new(1, last), ..SnapshotMeta::default() }, &mut &bytes[..])?;
    Ok(replica)
}

fn sum(replica: &Replica) -> i64 {
    replica.shared.live().state.machine.downcast::<Sum>().unwrap().0
}

#[test]
fn the_state_and_its_hash_do_not_change() {
    let (member, command) = (NodeId(2), encode(&5_i64).unwrap());
    let stamp = Stamp { member, session: SESSION, request: 1, ended_below: 1 };
    let bodies = [Body::Open { member, process: 7 }, Body::Call { stamp, command: &command }];
    let mut replica = new::<Total>();
    replica.apply(&[old_entry(1, 1_000, &bodies[0]), old_entry(2, 3_000, &bodies[1])]).unwrap();
    let format_1 = snapshot(&mut replica);
    check_text("machine-1-state", &format!("{}\n", hex(&format_1)));

    let mut replica = install::<Total>(&format_1, 2).unwrap();
    replica.apply(&[entry(3, 0, &bodies[0])]).unwrap();
    let version_1 = snapshot(&mut replica);
    replica.apply(&[switch(4, Some(1))]).unwrap();
    check_text("machine-2-state", &format!("{}\n{}\n", hex(&version_1), hex(&snapshot(&mut replica))));
}

#[test]
fn a_snapshot_contains_the_state_the_time_and_the_answers() {
    let mut replica = opened::<Sum>();
    let replies = replica.apply(&[add(2, 1, 5), add(3, 2, 6), add(4, 1, 5)]).unwrap();
    assert_eq!(replies, [done(5, 2), done(11, 3), done(5, 2)]);
    let mut bytes = Vec::new();
    let mut job = replica.begin_snapshot();
    replica.apply(&[add(5, 3, 100)]).unwrap();
    job.run(&mut bytes).unwrap();

    let mut copy = install::<Sum>(&bytes, 4).unwrap();
    assert_eq!(copy.applied().last, LogId::new(1, 4));
    assert_eq!(copy.apply(&[add(5, 2, 6), add(6, 4, 1)]).unwrap(), [done(11, 3), done(12, 6)]);
    assert_ne!(copy.state_hashes().unwrap().at(Index(6)), replica.state_hashes().unwrap().at(Index(5)));
}

#[test]
fn a_damaged_snapshot_or_an_unknown_entry_is_an_error() {
    let damaged = install::<Sum>(&[255; 3], 1).err().unwrap();
    assert!(damaged.to_string().contains("reading the snapshot"), "{damaged}");
    let unknown = Entry { payload: Payload::Command(Bytes::from_static(b"\xff")), ..add(2, 1, 1) };
    let error = opened::<Sum>().apply(&[unknown]).unwrap_err();
    assert!(error.to_string().contains("newer program"), "{error}");
}

#[test]
fn a_call_is_applied_only_by_the_version_that_it_was_encoded_for() {
    let mut replica = opened::<Total>();
    let replies = replica.apply(&[add(2, 1, 5), switch(3, Some(1)), add(4, 1, 5), add(5, 2, 6)]).unwrap();
    assert_eq!(replies, [done(5, 2), Reply::Nothing, done(5, 2), Reply::Nothing]);
    let mut replica = install::<Total>(&snapshot(&mut replica), 5).unwrap();
    let call = entry(6, 0, &Body::call(2, stamp(3), &encode(&Add { amount: 6 }).unwrap()));
    assert_eq!(replica.apply(&[call]).unwrap(), [Reply::Done(encode(&11).unwrap().into())]);

    let error = install::<Sum>(&snapshot(&mut replica), 6).err().unwrap().to_string();
    assert!(error.contains("needs version 2") && error.contains("cannot go back"), "{error}");
}

#[test]
fn a_switch_has_no_effect_if_it_is_late_or_a_member_was_not_asked() {
    let mut replica = opened::<Sum>();
    let added = Configuration::of_voters([NodeId(1), NodeId(2)]);
    let added = Entry { payload: Payload::Configuration(added), ..switch(4, None) };
    replica.apply(&[add(2, 1, 5), switch(3, None), added, switch(5, Some(1))]).unwrap();
    assert_eq!(replica.shared.version(), Some(1));
}

#[test]
fn an_unknown_field_stops_the_node_unless_release_0_1_0_has_stored_it() {
    #[derive(Serialize)]
    struct Longer {
        amount: i64,
        factor: i64,
    }
    let command = encode(&Longer { amount: 2, factor: 3 }).unwrap();
    let mut replica = opened::<Total>();
    replica.apply(&[switch(2, None), old_entry(3, 0, &Body::call(2, stamp(1), &command))]).unwrap();
    let error = replica.apply(&[entry(4, 0, &Body::call(2, stamp(2), &command))]).unwrap_err().to_string();
    assert!(error.contains("no field `factor`") && error.contains("VERSION"), "{error}");
}

#[test]
fn a_command_that_panics_is_undone_and_stops_the_node() {
    let mut replica = opened::<Sum>();
    replica.apply(&[add(2, 1, 5)]).unwrap();
    snapshot(&mut replica);
    let error = replica.apply(&[add(3, 2, 6), add(4, 3, -1)]).unwrap_err().to_string();
    assert!(error.contains("panicked at 4") && error.contains("not a positive number: -1"), "{error}");
    assert_eq!((replica.applied().last.index, sum(&replica)), (Index(3), 11));
}

#[test]
fn a_skipped_command_is_not_tried_again() {
    let mut replica = opened::<Total>();
    let entries = [add(2, 1, 5), add(3, 2, -1), add(4, 2, -1), add(5, 3, -2), add(6, 4, 1)];
    let replies = replica.apply(&entries).unwrap();
    assert!(matches!(&replies[1], Reply::BadResponse(why) if why.contains("skipped")), "{replies:?}");
    assert_eq!((&replies[2], &replies[4]), (&Reply::AnswerLost, &done(6, 6)));
    assert_eq!(replica.shared.skipped_commands.load(Ordering::Relaxed), 2);
}

#[test]
fn a_full_disk_is_reported_as_such() {
    struct Full;
    impl Write for Full {
        fn write(&mut self, _: &[u8]) -> io::Result<usize> {
            Err(io::ErrorKind::StorageFull.into())
        }
        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }
    let error = opened::<Sum>().begin_snapshot().run(&mut Full).unwrap_err();
    assert_eq!(error.source.kind(), io::ErrorKind::StorageFull);
}

/// Answers with the calendar time.
#[derive(Default, Clone, Serialize, Deserialize)]
struct Calendar;

impl Machine for Calendar {
    type Command = ();
    type Response = u64;

    fn apply(&mut self, (): (), context: &Context) -> u64 {
        crate::clock::unix_ms(context.calendar_time())
    }
}

fn entry_4(index: u64, time_ms: u64, calendar_ms: u64, content: &Content<'_>) -> Entry {
    let payload = Payload::Command(pack_format_4(time_ms, calendar_ms, content).unwrap());
    Entry { term: Term(1), index: Index(index), payload }
}

#[test]
fn the_calendar_time_never_goes_back_also_after_a_snapshot() {
    let command = encode(&()).unwrap();
    let body = |index| Body::call(1, stamp(index), &command);
    let at = |index, calendar_ms| entry_4(index, 0, calendar_ms, &Content::Body(body(index)));
    let shows = |calendar_ms: u64| Reply::Done(encode(&calendar_ms).unwrap().into());
    let mut replica = opened::<Calendar>();
    let replies = replica.apply(&[entry(2, 0, &body(2)), at(3, 500), at(4, 400)]).unwrap();
    assert_eq!(replies, [shows(0), shows(500), shows(500)]);

    let mut replica = install::<Calendar>(&snapshot(&mut replica), 4).unwrap();
    let replies = replica.apply(&[at(5, 499), entry(6, 0, &body(6)), at(7, 501)]).unwrap();
    assert_eq!(replies, [shows(500), shows(500), shows(501)]);
}

/// Answers with a nested option, and keeps it.
#[derive(Default, Clone, Serialize, Deserialize)]
struct Limit {
    limit: Option<Option<u8>>,
}

impl Machine for Limit {
    type Command = ();
    type Response = Option<Option<u8>>;

    fn apply(&mut self, (): (), _: &Context) -> Self::Response {
        self.limit = Some(None);
        self.limit
    }
}

#[test]
fn nested_options_are_written_only_in_format_4() {
    let command = encode(&()).unwrap();
    let body = |index| Body::call(1, stamp(index), &command);
    let mut replica = opened::<Limit>();
    let nil = Reply::Done(Bytes::from_static(b"\xc0"));
    assert_eq!(replica.apply(&[entry(2, 0, &body(2))]).unwrap(), [nil], "as a member on 0.3.0 answers");
    let refusal = replica.begin_snapshot().run(&mut Vec::new()).unwrap_err();
    assert!(
        refusal.source.kind() == ErrorKind::WouldBlock && refusal.to_string().contains("at `limit`"),
        "{refusal}"
    );

    let intact = Reply::Done(encode(&Some(None::<u8>)).unwrap().into());
    assert_eq!(replica.apply(&[entry_4(3, 0, 0, &Content::Body(body(3)))]).unwrap(), [intact]);
    let copy = install::<Limit>(&snapshot(&mut replica), 3).unwrap();
    assert_eq!(copy.shared.live().state.machine.downcast::<Limit>().unwrap().limit, Some(None));
}

/// Adds a number under a key that lives for 10 s. There is room for two keys.
fn add_with_key(index: u64, seconds: u64, key: &str, number: i64) -> Entry {
    let limits = KeyLimits { lifetime_ms: 10_000, bytes_max: 400 };
    let command = encode(&number).unwrap();
    let call = KeyedCall { key, limits, version: 1, fingerprint: 9, command: &command };
    entry_4(index, seconds * 1_000, 77, &Content::Keyed(call))
}

fn keyed(reply: &KeyedReply) -> Reply {
    Reply::Done(pack(reply).unwrap().into())
}

fn first_call(response: Option<(i64, u64)>) -> Reply {
    let response = response.map(|response| encode(&response).unwrap().into());
    keyed(&KeyedReply::First(FirstCall { version: 1, fingerprint: 9, response }))
}

#[test]
fn a_key_is_kept_for_its_lifetime_and_new_ones_wait_for_room() {
    let mut replica = opened::<Sum>();
    let entries = [add_with_key(2, 1, "a", 5), add_with_key(3, 2, "b", 6), add_with_key(4, 3, "c", 7)];
    let expected = [first_call(Some((5, 1))), first_call(Some((11, 2))), keyed(&KeyedReply::Full)];
    assert_eq!(replica.apply(&entries).unwrap(), expected);
    let bytes = snapshot(&mut replica);
    check_text("machine-4-state", &format!("{}\n", hex(&bytes)));

    let mut replica = install::<Sum>(&bytes, 4).unwrap();
    let entries = [add_with_key(5, 11, "a", 5), add_with_key(6, 11, "c", 7), add_with_key(7, 12, "c", 7)];
    let expected = [first_call(Some((5, 1))), keyed(&KeyedReply::Full), first_call(Some((18, 12)))];
    assert_eq!(replica.apply(&entries).unwrap(), expected);
    assert_eq!(replica.apply(&[add_with_key(8, 13, "a", 5)]).unwrap(), [first_call(Some((23, 13)))]);
}

#[test]
fn a_skipped_command_keeps_its_key() {
    let mut replica = opened::<Total>();
    let replies = replica.apply(&[add_with_key(2, 1, "a", -1), add_with_key(3, 1, "a", -1)]).unwrap();
    assert!(matches!(&replies[0], Reply::BadResponse(why) if why.contains("skipped")), "{replies:?}");
    assert_eq!(replies[1], first_call(None));
}

/// A command sets the deadline, in milliseconds. The timer clears it, unless it is 7, and panics at 13.
#[derive(Default, Clone, Serialize, Deserialize)]
struct Alarm {
    at: Option<u64>,
    rings: Vec<u64>,
}

impl Machine for Alarm {
    type Command = u64;
    type Response = ();
    const SKIPS_PANICS: bool = true;

    fn apply(&mut self, at: u64, _: &Context) {
        self.at = Some(at);
    }

    fn next_deadline(&self) -> Option<std::time::Duration> {
        self.at.map(std::time::Duration::from_millis)
    }

    fn on_deadline(&mut self, context: &Context) {
        self.rings.push(context.index());
        assert_ne!(self.at, Some(13));
        self.at.take_if(|at| *at != 7);
    }
}

fn set(index: u64, at: u64) -> Entry {
    entry(index, 0, &Body::call(1, stamp(index), &encode(&at).unwrap()))
}

fn timer(index: u64, time_ms: u64, version: u32) -> Entry {
    Entry { payload: Payload::Command(pack_timer(time_ms, version).unwrap()), ..add(index, 0, 0) }
}

fn rings(replica: &Replica) -> Vec<u64> {
    replica.shared.live().state.machine.downcast::<Alarm>().unwrap().rings.clone()
}

#[test]
fn a_timer_fires_at_the_first_entry_of_its_version_after_the_deadline() {
    let mut replica = opened::<Alarm>();
    replica.apply(&[set(2, 50), timer(3, 49, 1), timer(4, 50, 2), timer(5, 50, 1), timer(6, 60, 1)]).unwrap();
    assert_eq!((rings(&replica), replica.shared.deadline_ms()), (vec![5], None));
}

#[test]
fn a_deadline_that_stays_fires_once_and_a_call_that_panics_is_repeated() {
    let mut replica = opened::<Alarm>();
    replica.apply(&[set(2, 7), timer(3, 20, 1)]).unwrap();
    replica.shared.change(|state| {
        state.mark_recovered(0);
        // As 0.3.0 leaves it.
        state.format = 3;
    });
    let bytes = snapshot(&mut replica);
    check_text("machine-3-state", &format!("{}\n", hex(&bytes)));

    let mut replica = install::<Alarm>(&bytes, 3).unwrap();
    assert_eq!(replica.shared.deadline_ms(), None, "the leader would write entries without end");
    replica.apply(&[timer(4, 20, 1), set(5, 13), timer(6, 20, 1), timer(7, 20, 1)]).unwrap();
    assert_eq!((rings(&replica), replica.shared.deadline_ms()), (vec![3], Some(60_020)));
    replica.apply(&[timer(8, 60_020, 1)]).unwrap();
    assert_eq!(replica.shared.deadline_ms(), Some(120_020));
    replica.apply(&[set(9, 7), timer(10, 20, 1)]).unwrap();
    assert_eq!(rings(&replica), [3, 1_000_000_010]);
}

#[test]
fn only_a_running_member_clones_its_state_and_only_for_the_last_sample_of_a_batch() {
    let sample = |index| Entry {
        term: Term(1),
        index: Index(index),
        payload: Payload::Command(pack_format_4(0, 0, &Content::Sample).unwrap()),
    };
    assert!(!new::<Sum>().may_be_asked_for(&sample(1), &[]));
    let running = new::<Sum>().running_in(Arc::new(crate::disk::RealDisk), PathBuf::new());
    assert!(running.may_be_asked_for(&sample(1), &[]));
    assert!(!running.may_be_asked_for(&sample(1), &[sample(2)]));
}
