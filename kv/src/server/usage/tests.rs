use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use raft::clock::{BoxFuture, Clock, Monotonic};
use raft::core::{Entry, Event, Index, LogId, Payload, ReadyNumber, RoleName, Term};
use raft::net::Remote;

use super::slow::{Breakdown, Stopwatch};
use super::stored::Sizes;
use super::tally::{Histogram, Latencies, Tally};
use super::*;
use crate::command::{Caller, KeyRange, Operation, Put};

struct ManualClock(AtomicU64);

impl Clock for ManualClock {
    fn now(&self) -> Monotonic {
        Monotonic(self.0.load(Ordering::Relaxed))
    }

    fn sleep_until(&self, _: Monotonic) -> BoxFuture<'static, ()> {
        Box::pin(std::future::pending())
    }
}

struct Member {
    clock: Arc<ManualClock>,
    usage: Arc<Usage>,
}

const fn ms(ms: u64) -> Duration {
    Duration::from_millis(ms)
}

impl Member {
    fn new() -> Self {
        let clock = Arc::new(ManualClock(AtomicU64::new(1_000_000_000_000)));
        Self { usage: Usage::new(&(Arc::clone(&clock) as SharedClock)), clock }
    }

    fn pass(&self, time_ms: u64) {
        self.clock.0.fetch_add(time_ms * 1_000_000, Ordering::Relaxed);
    }

    fn source(&self, address: &str) -> Arc<Source> {
        Source::new(&self.usage, &Remote::at(address))
    }

    fn put(&self, address: &str, key: &str) {
        let put = Operation::Put(Put::new(key.to_owned(), "value"));
        Meter::of_operation((Some(&self.source(address)), &Caller::Anonymous), &put, true).done();
    }

    fn top(&self, options: TopOptions) -> Top {
        Top::merge(vec![(1, Report::decode(&self.usage.report().encode()))], None, options)
    }
}

fn prefixes(top: &Top) -> Vec<String> {
    top.prefixes.iter().map(|row| String::from_utf8_lossy(&row.prefix).into_owned()).collect()
}

#[test]
fn keys_and_ranges_count_under_their_prefix() {
    for (key, depth, expected) in [
        ("/registry/pods/default/web", 2, "/registry/pods/"),
        ("/registry/pods/default/web", 5, "/registry/pods/default/"),
        ("user:17:name", 1, "user:"),
        ("user17", 3, "user"),
        ("/config", 1, "/config"),
        ("", 1, ""),
    ] {
        assert_eq!(names::prefix(key.as_bytes(), depth), expected.as_bytes(), "{key}");
    }
    for (start, end, expected) in
        [("/a/", "/a0", "/a/"), ("/a/b/c\0", "/a0", "/a/"), ("/a/b", "/a/x", "/a/"), ("b", "", "")]
    {
        let range = KeyRange::HalfOpen { start: start.into(), end: end.into() };
        assert_eq!(names::common_start(&range), expected.as_bytes(), "{range:?}");
    }
}

#[test]
fn a_load_that_is_spread_over_countless_names_is_found_among_countless_others() {
    let member = Member::new();
    for n in 0..20_000_u32 {
        // A tenth of the load, and each request has its own directory and its own connection.
        if n % 10 == 0 {
            member.put(&format!("10.0.0.1:{n}"), &format!("/hot/{n}/a/b"));
        } else {
            member.put(&format!("10.1.{}.{}:1", n / 256, n % 256), &format!("/cold{n}/a"));
        }
    }
    let top = member.top(TopOptions::default());
    assert_eq!((prefixes(&top)[0].as_str(), top.clients[0].name.as_str()), ("/hot/", "10.0.0.1"));
    assert_eq!(top.total.writes, 20_000.0);
    for found in [top.prefixes[0].load.writes, top.clients[0].load.writes] {
        assert!((1_900.0..=2_000.0).contains(&found), "{found}");
    }
}

#[test]
fn after_five_seconds_only_the_new_load_counts() {
    let member = Member::new();
    (0..1000).for_each(|_| member.put("old:1", "/old/key"));
    for _ in 0..50 {
        member.put("new:1", "/new/key");
        member.pass(100);
    }
    let top = member.top(TopOptions::default());
    assert_eq!((prefixes(&top), top.clients.len()), (vec!["/new/".to_owned()], 1));
    assert_eq!((top.total.writes, top.total.bytes_in), (10.0, 130.0));
    assert_eq!((top.clients[0].busiest_address.as_str(), top.clients[0].busiest_share), ("new:1", 1.0));
    let writes: Vec<_> = top.history[114..].iter().map(|second| second.writes).collect();
    assert_eq!(writes, [0, 1010, 10, 10, 10, 10]);
}

#[test]
fn a_prefix_with_most_of_the_load_is_divided() {
    let member = Member::new();
    for n in 0..100 {
        member.put(
            "a:1",
            &format!("/registry/{}/space{n}/name", ["pods", "pods", "leases", "events", "nodes"][n % 5]),
        );
    }
    member.put("a:1", "/other/a/b");
    let found = prefixes(&member.top(TopOptions::default()));
    assert_eq!((found[0].as_str(), found[4].as_str(), found.len()), ("/registry/pods/", "/other/", 5));
    assert_eq!(
        prefixes(&member.top(TopOptions { depth: Some(1), ..TopOptions::default() })),
        ["/registry/", "/other/"]
    );
}

#[test]
fn a_client_is_its_user_or_its_certificate_or_its_host() {
    let (member, certified) = (Member::new(), Remote::at("[::1]:7"));
    certified.prove("web".to_owned());
    let (certified, plain) = (Source::new(&member.usage, &certified), member.source("[::1]:8"));
    let alice = Caller::User { name: "alice".into(), since: 0 };
    for (source, caller, requests) in
        [(&certified, &alice, 3), (&certified, &Caller::Anonymous, 2), (&plain, &Caller::Anonymous, 1)]
    {
        (0..requests).for_each(|_| drop(Meter::of_lease((Some(source), caller))));
    }
    let clients = member.top(TopOptions::default()).clients;
    let found: Vec<_> = clients.iter().map(|client| format!("{} {}", client.kind, client.name)).collect();
    assert_eq!(found, ["user alice", "certificate web", "address [::1]"]);
}

#[test]
fn tables_of_watchers_and_sizes_are_bounded_and_keep_their_sums() {
    let (member, mut sizes) = (Member::new(), Sizes::default());
    let source = member.source("a:1");
    let keys = (0..10_000).map(|n| format!("/jobs/{n}/state"));
    let watch = |key: String| {
        sizes.add(key.as_bytes(), 100);
        WatchMeter::new((Some(&source), &Caller::Anonymous), &KeyRange::Key(key.into()))
    };
    let watches: Vec<_> = keys.map(watch).collect();
    let report = member.usage.report();
    assert!(report.prefixes.0.len() <= 1024 && sizes.prefixes.0.len() <= 4096);
    let top = Top::merge(vec![(1, Ok(report))], Some(&sizes), TopOptions::default());
    let Load { watchers, keys, stored_bytes, .. } = top.prefixes[0].load;
    assert_eq!((watchers, keys, stored_bytes), (10_000, 10_000, top.total.stored_bytes));
    drop(watches);
    member.pass(5000);
    assert_eq!(member.top(TopOptions::default()).prefixes, []);
}

#[test]
fn a_percentile_is_at_most_a_quarter_too_high() {
    for latency_us in [4, 7, 8, 100, 1023, 1024, 5_000_000] {
        let mut histogram = Histogram::default();
        (0..99).for_each(|_| histogram.record(latency_us));
        histogram.record(u64::MAX);
        let found = histogram.percentile_us(99);
        assert!(latency_us < found && found <= latency_us + latency_us / 4, "{latency_us}: {found}");
    }
}

#[test]
fn the_time_of_a_write_is_divided_as_the_log_has_waited() {
    let member = Member::new();
    let (log, now) = (member.usage.pipeline.observer(None), || member.clock.now());
    let last = LogId { term: Term(1), index: Index(1) };
    let mut stopwatch = Stopwatch::start(Stage::Queue, now());
    member.pass(10);
    stopwatch.enter(Stage::Consensus, now());
    member.pass(20);
    log.event(&Event::RoleChanged { role: RoleName::Leader, term: last.term });
    log.writes(
        ReadyNumber(1),
        None,
        &[Entry { term: last.term, index: last.index, payload: Payload::Command("".into()) }],
    );
    member.pass(30);
    log.durable(ReadyNumber(1));
    member.pass(40);
    log.event(&Event::Committed { last });
    member.pass(50);
    log.applied(last);
    member.pass(5);
    stopwatch.enter(Stage::Queue, now());
    let expected = Breakdown {
        queue: ms(15),
        forwarding: ms(20),
        disk: ms(30),
        quorum: ms(40),
        apply: ms(50),
        ..Breakdown::default()
    };
    assert_eq!(stopwatch.breakdown(&member.usage.pipeline, true), expected);
}

#[test]
fn slow_requests_get_ten_lines_and_then_one_per_second() {
    let member = Member::new();
    let slow = &member.usage.slow;
    let admit =
        |took, reading| slow.admit(member.clock.now(), took, &Breakdown { reading, ..Breakdown::default() });
    slow.set(SlowThresholds::new(ms(300), ms(100)));
    assert_eq!((admit(ms(300), ms(100)), admit(ms(101), ms(101))), (None, Some(0)));
    assert_eq!((0..100).filter_map(|_| admit(ms(301), ms(0))).count(), 9);
    member.pass(1000);
    assert_eq!([(); 2].map(|()| admit(ms(301), ms(0))), [Some(91), None]);
    assert_eq!(slow.counts(), (103, 1));
}

#[test]
fn format_1_of_a_report_does_not_change() {
    let total =
        Tally { reads: 1, writes: 2, bytes_in: 3, bytes_out: 4, watchers: 5, keys: 6, stored_bytes: 7 };
    let mut report = Report { total, history: vec![Latencies::default()], ..Report::default() };
    report.connections.add(names::connection(ClientKind::Certificate, "c", "a").get(), &total);
    report.history[0].writes.record(1);
    let tally = b"\x01\x02\x03\x04\x05\x06\x07";
    let expected = [tally, &b"\x00\x01\x04\x01c\xffa"[..], tally, b"\x01\x00\x02\x00\x01"].concat();
    assert_eq!(
        report.encode(),
        expected,
        "members of a release send these bytes; new bytes need a new format number"
    );
}
