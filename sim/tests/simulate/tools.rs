//! Tests of the simulator itself: it finds, explains and shrinks failures.

use std::path::Path;
use std::process::Command;

use raftkv_sim::plan::Plan;
use raftkv_sim::random::split_mix;
use raftkv_sim::scenario::{Fixed, StoreKind};

use crate::program::{Exits, json_lines, save, sim};

/// Clocks drift more than leases allow, so some runs must fail.
const TOO_MUCH_DRIFT: &str = "--store memory --leases unsafe";
/// The rules that a stale read breaks. Which one depends on who notices it first.
const STALE_READ: [&str; 2] = ["linearizability", "reads see everything that was committed"];

/// Can never write in the end, for two reasons. A follower that was cut off needs a snapshot, which would take
/// minutes. And entries are applied more slowly than the clients wait.
const TWO_REASONS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/runs/two_reasons.json");
const NO_SNAPSHOT: &str = "waits for a snapshot from";

/// A command of a search. Its length is bounded, but is luck, so the budget leaves its events out.
fn search(words: &str) -> Command {
    let mut command = sim(words);
    command.env_remove("RAFTKV_COUNTS");
    command
}

/// Whether the clients' history of this run with too much drift has a stale read. The run must have no other fault.
fn has_stale_read(seed: u64) -> bool {
    let mut run = search(&format!("run {TOO_MUCH_DRIFT} --json --no-pages --seeds {seed}..{}", seed + 1));
    let run = json_lines(&String::from_utf8(run.output().unwrap().stdout).unwrap()).remove(0);
    let Some(rule) = run["failure"]["rule"].as_str() else { return false };
    // In some runs, only the order of the log proves that a read was stale.
    assert!(STALE_READ.contains(&rule) || rule == "the checkers agree", "{run}");
    STALE_READ.contains(&rule)
}

#[test]
#[ignore = "ci tier"]
fn a_stale_read_is_found_and_shrunk() {
    let seed = (0..200).find(|seed| has_stale_read(*seed)).expect("a stale read in 200 runs");
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("small.json");
    let shrunk =
        search(&format!("shrink {seed} {TOO_MUCH_DRIFT} --quiet --runs-max 400 -o")).arg(&path).exits(0);
    let failure = sim("run --no-pages --plan").arg(&path).exits(1);
    assert!(
        STALE_READ.iter().any(|rule| failure.contains(rule)),
        "the small plan has another cause: {failure}"
    );
    let small = Plan::load(&path).unwrap();
    // At most a tenth of the 1,200 operations may remain.
    assert!(small.operations.len() <= 120 && small.faults.len() <= 15, "{shrunk}");
}

#[test]
#[ignore = "full tier"]
fn too_much_drift_breaks_only_reads() {
    assert!((0..200).filter(|seed| has_stale_read(*seed)).count() > 0);
}

/// Scripts rely on them.
#[test]
#[ignore = "ci tier"]
fn exit_codes() {
    sim("run --seeds 0..2 --store memory").exits(0);
    sim("run --seeds 2..1").exits(2);
    sim("run --plan no-such-plan.json").exits(2);
    sim("run --seeds 0..2 --timeout 0 --no-pages").exits(3);
    // A hang does not find a planted bug.
    sim("mutants --only dedup-skip --saved").exits(0);
    sim("mutants --only dedup-skip --saved --timeout 0").exits(1);
    sim("mutants --only dedup-skip --starts 1 --seeds 2 --timeout 0").exits(1);
}

/// So the output of several machines can be joined with `cat`.
#[test]
#[ignore = "ci tier"]
fn json_has_one_line_for_each_seed_and_nothing_else() {
    let lines = json_lines(&sim("run --seeds 0..4 --store memory --json").exits(0));
    let mut runs: Vec<&str> = lines.iter().map(|line| line["run"].as_str().unwrap()).collect();
    runs.sort_unstable();
    assert_eq!(runs, ["0", "1", "2", "3"]);
}

/// The explanation names the snapshot, the limit that holds it back, and the cut that made it necessary.
#[test]
#[ignore = "ci tier"]
fn a_stuck_cluster_says_what_it_waits_for() {
    let text = sim("replay --why").arg(TWO_REASONS).exits(1);
    let mut rest = text.as_str();
    for line in [
        "n3 cut off from n1+n2",
        "began to send snapshot",
        "VIOLATED: liveness: not within 120 s: a write through n1 succeeds",
        NO_SNAPSHOT,
        "because of its rate limit",
    ] {
        (_, rest) = rest
            .split_once(line)
            .unwrap_or_else(|| panic!("{line:?} is missing, or comes too early:\n{text}"));
    }
}

/// The runs that may show a bug: its saved plan with the seeds of `mutants --saved`, or random ones if it has no plan.
fn plans_for(bug: &str) -> Vec<Plan> {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("planted/{bug}.json"));
    if !path.exists() {
        let in_memory = Fixed { store: StoreKind::Memory, ..Fixed::default() };
        return (0..100)
            .map(|seed| Plan { mutant: Some(bug.to_owned()), ..Plan::draw(seed, in_memory) })
            .collect();
    }
    let saved = Plan::load(&path).unwrap();
    let others = (0..40).map(|number| split_mix(saved.seed + number) >> 20);
    std::iter::once(saved.seed).chain(others).map(|seed| Plan { seed, ..saved.clone() }).collect()
}

/// Explains the first failure with this bug whose report contains `report`.
fn explain(bug: &str, report: &str) -> String {
    for plan in plans_for(bug) {
        let output = search("replay --why").arg(save(bug, &plan)).output().unwrap();
        let text = String::from_utf8_lossy(&output.stdout);
        if output.status.code() == Some(1) && text.contains(report) {
            return text.into_owned();
        }
    }
    panic!("no run with {bug} fails with {report:?}");
}

/// Both bugs keep followers behind for ever.
#[test]
#[ignore = "ci tier"]
fn stuck_snapshots_are_explained() {
    for (bug, cause) in [
        ("snapshot-given-up", "which gave up sending snapshot"),
        ("pace-leak", "sends the next chunk of a snapshot only in"),
    ] {
        let text = explain(bug, "VIOLATED");
        assert!(text.contains(cause), "{cause:?} is missing:\n{text}");
    }
}

/// Planted bugs of watches, the store and leases name their site, and the event that led to them.
#[test]
#[ignore = "ci tier"]
fn failures_of_the_store_are_explained() {
    for (bug, report, expected) in [
        ("watch-late", "VIOLATED", &["\n  on n", ", revision "][..]),
        (
            "snap-sessions",
            "VIOLATED",
            &["\n  on n", "storage: began a snapshot", "storage: loaded a snapshot"],
        ),
        // Clients of etcd's API can notice this bug too, but their reports have no key and no lease as witnesses.
        (
            "ttl-not-cleared",
            "ms too early",
            &[", lease ", ", key ", "storage: checkpointed a lease", "storage: a lease expired"],
        ),
    ] {
        let text = explain(bug, report);
        assert!(expected.iter().all(|words| text.contains(words)), "{bug}: expected {expected:?}:\n{text}");
        assert!(!text.contains("votes for"), "{bug}: elections do not matter:\n{text}");
    }
}

/// Without the fault, the run breaks the same rule for the other reason. That is not a smaller version of the same failure.
#[test]
#[ignore = "ci tier"]
fn shrinking_keeps_the_cause() {
    let without_faults = Plan { faults: Vec::new(), ..Plan::load(TWO_REASONS.as_ref()).unwrap() };
    let text = sim("run --no-pages --plan").arg(save("other-reason", &without_faults)).exits(1);
    assert!(text.contains("liveness") && !text.contains(NO_SNAPSHOT), "{text}");

    let dir = tempfile::tempdir().unwrap();
    let small = dir.path().join("small.json");
    search("shrink --quiet --runs-max 24 -o").arg(&small).arg(TWO_REASONS).exits(0);
    let text = sim("run --no-pages --plan").arg(&small).exits(1);
    assert!(text.contains(NO_SNAPSHOT), "{text}");
    assert_eq!(Plan::load(&small).unwrap().faults.len(), 1);
}
