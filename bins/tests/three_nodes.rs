//! Kills the leader repeatedly with `kill -9` under load. Acknowledged writes must survive, nothing may be applied
//! twice, and service must resume. The time from each kill to the next acknowledged put is printed. It depends on the
//! machine's load, and on whether a vote was split, so only its median is asserted; on an idle machine, that is below 0.1 s.
//! In the end, all three nodes are killed and restart.
//!
//! `RAFTKV_KILL_PUTS` is the number of puts that must be acknowledged (300 by default), `RAFTKV_KILL_EVERY_MS` the time
//! between kills (1,000).

mod common;

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use crate::common::{Cluster, env, eventually, now, run, sleep_ms};
use kv::client::{Client, ClientError, ClientReason, Consistency, Writer};
use kv::command::{KeyRange, KeyValue, Range};
use raft::clock::Monotonic;
use raft::core::RoleName;
use tokio::task::LocalSet;

/// Writers with sessions; one more has none.
const WRITERS: u64 = 3;
/// Each writer puts about this often.
const PUT_EVERY_MS: u64 = 40;
/// The fewest kills, so that the median does not depend on a single election.
const KILLS_MIN: usize = 5;
/// The largest median of the times until writes resume.
const RESUME_MS_MAX: u128 = 2_000;

/// The results of the writers.
#[derive(Default)]
struct Results {
    /// Acknowledged keys with their revisions.
    acked: BTreeMap<String, u64>,
    /// Keys whose outcome is unknown.
    unknown: BTreeSet<String>,
    /// Keys that were definitely not written.
    not_done: BTreeSet<String>,
    /// Start and end of each acknowledged put.
    times: Vec<(Monotonic, Monotonic)>,
}

async fn put(results: &RefCell<Results>, writer: &impl Writer, key: String) {
    let begun = now();
    let result = writer.put(key.clone(), format!("value of {key}")).await;
    let mut results = results.borrow_mut();
    match result {
        Ok(revision) => {
            results.times.push((begun, now()));
            assert!(results.acked.insert(key, revision).is_none());
        }
        Err(ClientError::Unknown(_)) => _ = results.unknown.insert(key),
        Err(ClientError::NotDone(ClientReason::Refused(refusal))) => panic!("{key}: {refusal}"),
        Err(ClientError::NotDone(_)) => _ = results.not_done.insert(key),
    }
}

async fn write(results: Rc<RefCell<Results>>, client: Client, number: u64, stop: Rc<Cell<bool>>) {
    // The last writer has no session and does not repeat puts of unknown outcome.
    let session = match number {
        WRITERS => None,
        _ => Some(client.session(Duration::from_secs(60)).await.unwrap()),
    };
    for n in 0.. {
        if stop.get() {
            return;
        }
        let key = format!("writer{number}/{n:06}");
        match &session {
            Some(session) => put(&results, session, key).await,
            None => put(&results, &client, key).await,
        }
        sleep_ms(PUT_EVERY_MS).await;
    }
}

async fn leader(cluster: &Cluster, client: &Client) -> Option<usize> {
    let mut found = None;
    for endpoint in &cluster.endpoints {
        if let Ok(report) = client.status(endpoint).await
            && report.role == RoleName::Leader
        {
            found = found.max(Some((report.term, report.id as usize)));
        }
    }
    found.map(|(_, id)| id)
}

/// Kills and restarts the leader at intervals. Returns the times of the kills.
async fn kill_leaders(
    cluster: &mut Cluster,
    results: &RefCell<Results>,
    target: usize,
    every_ms: u64,
) -> Vec<Monotonic> {
    let client = cluster.client(99);
    let mut kills = Vec::new();
    let mut last_kill = now();
    while results.borrow().acked.len() < target || kills.len() < KILLS_MIN {
        sleep_ms(10).await;
        if now().since(last_kill) < Duration::from_millis(every_ms) {
            continue;
        }
        let Some(id) = leader(cluster, &client).await else { continue };
        cluster.kill(id);
        last_kill = now();
        kills.push(last_kill);
        eventually("service resumes", || async {
            results.borrow().times.iter().any(|(begun, _)| *begun > last_kill)
        })
        .await;
        cluster.start(id);
        let endpoint = cluster.endpoints[id - 1].clone();
        eventually("the killed node is back", || async {
            client.status(&endpoint).await.is_ok_and(|report| report.term > 0 && report.leader.is_some())
        })
        .await;
    }
    kills
}

fn median(numbers: &[u128]) -> u128 {
    let mut sorted = numbers.to_vec();
    sorted.sort_unstable();
    sorted[sorted.len() / 2]
}

fn all() -> Range {
    Range::of(KeyRange::Prefix("writer".into()))
}

fn check(results: &Results, kvs: &[KeyValue]) {
    let found: BTreeMap<String, &KeyValue> =
        kvs.iter().map(|kv| (String::from_utf8(kv.key.to_vec()).unwrap(), kv)).collect();
    for (key, revision) in &results.acked {
        let kv = found.get(key).unwrap_or_else(|| panic!("{key} was acknowledged and is lost"));
        assert_eq!(kv.value, format!("value of {key}"));
        assert_eq!(kv.mod_revision, *revision, "{key}: not at the revision that was acknowledged");
    }
    let mut revisions = BTreeSet::new();
    for (key, kv) in &found {
        assert_eq!(kv.version, 1, "{key} was applied more than once");
        assert!(revisions.insert(kv.mod_revision), "two keys have revision {}", kv.mod_revision);
        assert!(!results.not_done.contains(key), "{key} was reported as not done, but it was done");
        assert!(results.acked.contains_key(key) || results.unknown.contains(key), "{key} was never put");
    }
}

#[test]
fn acknowledged_puts_survive_kill_9_of_the_leader() {
    let target = env("RAFTKV_KILL_PUTS", 300) as usize;
    let every_ms = env("RAFTKV_KILL_EVERY_MS", 1_000);
    let mut cluster = Cluster::started_with(600);
    run(LocalSet::new().run_until(async {
        let client = cluster.client(0);
        let results = Rc::new(RefCell::new(Results::default()));
        let stop = Rc::new(Cell::new(false));
        let writers: Vec<_> = (0..=WRITERS)
            .map(|n| tokio::task::spawn_local(write(Rc::clone(&results), cluster.client(n), n, Rc::clone(&stop))))
            .collect();
        let kills = kill_leaders(&mut cluster, &results, target, every_ms).await;
        stop.set(true);
        for writer in writers {
            writer.await.unwrap();
        }

        let results = results.take();
        let all_data = client.range(all(), Consistency::Linearizable).await.unwrap();
        check(&results, &all_data.kvs);
        for endpoint in &cluster.endpoints {
            let one = crate::common::client(std::slice::from_ref(endpoint), 1);
            eventually("all nodes have the same data", || async {
                one.range(all(), Consistency::Serializable).await.is_ok_and(|result| result.kvs == all_data.kvs)
            })
            .await;
        }
        (1..=3).for_each(|id| cluster.kill(id));
        cluster.start_all();
        eventually("the restarted cluster serves", || async { client.get("x").await.is_ok() }).await;
        check(&results, &client.range(all(), Consistency::Linearizable).await.unwrap().kvs);

        let resumed: Vec<u128> = kills
            .iter()
            .map(|kill| {
                let after = results.times.iter().filter(|(begun, _)| begun > kill);
                after.map(|(_, ended)| ended.since(*kill).as_millis()).min().unwrap()
            })
            .collect();
        println!(
            "kill -9 of the leader: {} acknowledged puts, {} unknown, {} not done, {} kills; resumed after {resumed:?} \
             ms, median {} ms",
            results.acked.len(),
            results.unknown.len(),
            results.not_done.len(),
            kills.len(),
            median(&resumed),
        );
        assert!(results.acked.len() >= target);
        assert!(median(&resumed) <= RESUME_MS_MAX, "resumed after {resumed:?} ms\n{}", cluster.logs());
    }));
}
