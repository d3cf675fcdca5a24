//! A randomized test of bare cores, the *message soup*.
//!
//! Messages are lost, duplicated and reordered. Links break, disks are slow, and nodes crash, compact their logs and
//! install snapshots. Meanwhile members join and leave, leaders transfer their leadership, any node serves reads, and
//! clocks drift apart as far as leases allow.
//!
//! Each schedule depends only on its seed. `SOUP_SCHEDULES=20000` runs that many, `SOUP_SEED=7` runs one, and
//! `SOUP_SEED=7 SOUP_TRACE=1` also prints what happens.

mod checker;
mod cluster;
mod plan;

use cluster::{Cluster, Tally};

/// Prints the seed if its schedule panics.
struct SeedOnPanic(u64);

impl Drop for SeedOnPanic {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!(
                "failing seed: {0}; run it again: SOUP_SEED={0} SOUP_TRACE=1 cargo test -p raftkv-raft --test consensus soup::",
                self.0
            );
        }
    }
}

fn variable(name: &str) -> Option<u64> {
    std::env::var(name).ok().map(|value| value.parse().expect("a number"))
}

#[test]
#[expect(clippy::disallowed_methods, reason = "the rate is measured in real time")]
fn random_schedules_are_safe_and_make_progress() {
    let seeds = match variable("SOUP_SEED") {
        Some(seed) => seed..seed + 1,
        None => 0..variable("SOUP_SCHEDULES").unwrap_or(testkit::cases(40, 500, 2_000)),
    };
    let has_trace = std::env::var("SOUP_TRACE").is_ok();
    let began = std::time::Instant::now();
    let count = seeds.end - seeds.start;
    let mut tally = Tally::default();
    for seed in seeds {
        let seed_on_panic = SeedOnPanic(seed);
        let mut cluster = Cluster::new(seed, has_trace);
        cluster.act_randomly();
        cluster.heal_and_demand_progress();
        tally += cluster.tally();
        drop(seed_on_panic);
    }
    let seconds = began.elapsed().as_secs_f64();
    let rate = count as f64 / seconds * 60.0;
    println!("{count} schedules in {seconds:.1} s, {rate:.0} a minute: {tally:?}");
}
