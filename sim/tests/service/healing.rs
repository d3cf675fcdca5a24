//! Three processes with a timer (`metronome/`) lose each disk in turn, and then two at once.

use std::collections::BTreeSet;
use std::thread::sleep;
use std::time::{Duration, Instant};

use crate::outside::{Crate, Process};

const NAMES: [&str; 3] = ["a", "b", "c"];

struct Cluster {
    members: [Option<Process>; 3],
    program: Crate,
    addresses: String,
}

impl Cluster {
    fn command(&self, at: usize, verb: &str) -> String {
        format!("\"$CARGO_TARGET_DIR/debug/metronome\" {} {verb} {}", NAMES[at], self.addresses)
    }

    /// Waits until they vote, and then for ten more ticks.
    fn start(&mut self, those: &[usize]) {
        for &at in those {
            self.members[at] = Some(self.program.spawn(&self.command(at, "serve")));
        }
        for &at in those {
            assert_eq!(self.members[at].as_mut().unwrap().line(), "ready");
        }
        self.await_ticks(those[0]);
    }

    fn await_ticks(&mut self, at: usize) {
        let (member, deadline) =
            (self.members[at].as_mut().unwrap(), Instant::now() + Duration::from_secs(60));
        let mut first = None;
        while !member.ask("ticks").parse::<u32>().is_ok_and(|now| now >= *first.get_or_insert(now) + 10) {
            assert!(Instant::now() < deadline, "the timer stands still");
            sleep(Duration::from_millis(50));
        }
    }

    fn wipe(&mut self, at: usize) {
        self.members[at] = None;
        std::fs::remove_dir_all(self.program.path(&format!("data/{}", NAMES[at]))).unwrap();
    }

    /// Checks the state. Returns the indexes of the ticks and of the calls that a process has seen, and that the state lacks.
    fn lost(&mut self) -> [BTreeSet<u64>; 2] {
        let seen =
            NAMES.map(|name| std::fs::read_to_string(self.program.path(&format!("seen-{name}"))).unwrap());
        let state = self.members[0].as_mut().unwrap().ask("events");
        let events = state.split(',').map(|event| Vec::from_iter(event.split(' ')));
        let (ticks, calls): (Vec<_>, Vec<_>) = events.partition(|event| event[0] == "tick");
        for (tick, deadline) in ticks.iter().zip((100_u64..).step_by(100)) {
            assert_eq!(tick[3], deadline.to_string(), "a tick is missing or doubled");
            assert!(tick[2].parse::<u64>().unwrap() >= deadline, "early: {tick:?}");
        }
        assert_eq!(
            BTreeSet::from_iter(calls.iter().map(|call| call[2])).len(),
            calls.len(),
            "a call is doubled"
        );
        let kept = BTreeSet::from_iter(ticks.iter().chain(&calls).map(|event| event[..3].join(" ")));
        let indexes = BTreeSet::from_iter(ticks.iter().chain(&calls).map(|event| event[1]));
        // The last line may be incomplete.
        let seen = seen.iter().flat_map(|text| text.rsplit_once('\n').unwrap().0.lines());
        let mut lost = [BTreeSet::new(), BTreeSet::new()];
        for event in seen.filter(|event| !kept.contains(*event)) {
            let index = event.split(' ').nth(1).unwrap();
            assert!(!indexes.contains(index), "the index of `{event}` was used again");
            lost[usize::from(event.starts_with("call"))].insert(index.parse().unwrap());
        }
        println!(
            "{} ticks, {} calls; lost: {} and {}",
            ticks.len(),
            calls.len(),
            lost[0].len(),
            lost[1].len()
        );
        lost
    }
}

#[test]
fn no_tick_is_doubled_and_only_those_of_the_plan_are_lost() {
    let program = crate::copy_of("metronome", "metronome");
    assert!(program.shell("cargo build").0);
    let addresses = [(); 3].map(|()| format!("127.0.0.1:{}", testkit::ports::free_port())).join(" ");
    let mut cluster = Cluster { members: Default::default(), program, addresses };
    cluster.start(&[0, 1, 2]);
    for at in 0..3 {
        cluster.wipe(at);
        cluster.start(&[at]);
    }
    assert_eq!(cluster.lost(), [BTreeSet::new(), BTreeSet::new()]);

    // The survivor falls behind, so that there is something to lose.
    cluster.members[2] = None;
    let (recovered, text) = cluster.program.shell(&cluster.command(2, "recover"));
    assert!(!recovered && text.contains("the recovery is refused"), "two of three still work");
    cluster.await_ticks(0);
    (0..2).for_each(|at| cluster.wipe(at));
    let (recovered, plan) = cluster.program.shell(&cluster.command(2, "recover"));
    assert!(recovered);
    let (_, named) = plan.split_once("may be missing: entries after ").unwrap();
    let safe: u64 = named.split(' ').next().unwrap().parse().unwrap();

    cluster.start(&[2, 0, 1]);
    let [ticks, calls] = cluster.lost();
    assert!(ticks.len() >= 9 && !calls.is_empty(), "the survivor was not behind");
    assert!(
        ticks.union(&calls).all(|index| (safe + 1..1_000_000_000).contains(index)),
        "{ticks:?} {calls:?}"
    );
}
