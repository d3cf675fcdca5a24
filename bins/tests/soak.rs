//! Kills one, two or all three members with `kill -9` at random moments. Acknowledged writes must survive, and nothing
//! else may appear.
//!
//! `RAFTKV_SOAK_KILLS` is the number of killed processes (40; `cargo xtask soak` uses 2,000), `RAFTKV_SOAK_SEED` the seed. The
//! page cache survives a killed process; power loss is tested on simulated disks.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;

use crate::common::{Cluster, env, eventually, now, run, sleep_ms};
use kv::client::{Client, ClientError, ClientReason, Consistency, Writer};
use kv::command::{KeyRange, KeyValue, Range};
use raft::core::SplitMix64;
use tokio::task::LocalSet;

const WRITERS: u64 = 4;
const KEYS_PER_WRITER: u64 = 16;
/// Kills between two complete checks.
const KILLS_PER_CHECK: u64 = 10;

/// The puts of one key, whose values count up.
#[derive(Clone, Copy, Default)]
struct KeyState {
    /// The largest acknowledged value.
    acked: u64,
    /// The largest value sent.
    sent: u64,
}

type Keys = Rc<RefCell<BTreeMap<String, KeyState>>>;

/// Writes increasing values to the writer's keys, one at a time.
async fn write(keys: Keys, client: Client, number: u64, stop: Rc<Cell<bool>>) {
    for value in 1.. {
        if stop.get() {
            return;
        }
        let key = format!("soak/{number}/{:02}", value % KEYS_PER_WRITER);
        keys.borrow_mut().entry(key.clone()).or_default().sent = value;
        match client.put(key.clone(), value.to_string()).await {
            Ok(_) => keys.borrow_mut().entry(key).or_default().acked = value,
            Err(ClientError::NotDone(ClientReason::Refused(refusal))) => panic!("{key}: {refusal}"),
            Err(_) => sleep_ms(2).await,
        }
    }
}

fn all() -> Range {
    Range::of(KeyRange::Prefix("soak/".into()))
}

/// Checks that each value lies between the last one acknowledged before the read and the last one sent after it.
///
/// A put of unknown outcome may be applied later, but not after a later put of the same key.
fn check(kvs: &[KeyValue], before: &BTreeMap<String, KeyState>, after: &BTreeMap<String, KeyState>) {
    let text = |bytes: &[u8]| String::from_utf8(bytes.to_vec()).unwrap();
    let found: BTreeMap<String, u64> =
        kvs.iter().map(|kv| (text(&kv.key), text(&kv.value).parse().unwrap())).collect();
    for (key, state) in before.iter().filter(|(_, state)| state.acked > 0) {
        let found =
            found.get(key).unwrap_or_else(|| panic!("{key} = {} was acknowledged and is lost", state.acked));
        assert!(*found >= state.acked, "{key} = {} was acknowledged, but {found} was read", state.acked);
    }
    for (key, found) in &found {
        let sent = after.get(key).map_or(0, |state| state.sent);
        assert!(*found <= sent, "{key} = {found} was never put; the last was {sent}");
    }
}

/// Kills some members and restarts them.
async fn kill_and_restart(cluster: &mut Cluster, random: &mut SplitMix64) -> u64 {
    let at_once = match random.below(8) {
        0 => 3,
        1 | 2 => 2,
        _ => 1,
    };
    let first = random.below(3);
    let killed: Vec<usize> = (0..at_once).map(|n| ((first + n) % 3 + 1) as usize).collect();
    for id in &killed {
        cluster.kill(*id);
    }
    sleep_ms(random.below(40)).await;
    for id in &killed {
        cluster.start(*id);
    }
    // Some are killed again while they start.
    let pause = if random.below(3) == 0 { random.below(60) } else { 100 + random.below(400) };
    sleep_ms(pause).await;
    at_once
}

/// Waits until all members answer, then checks all data.
async fn check_all_data(cluster: &Cluster, client: &Client, keys: &Keys) -> Vec<KeyValue> {
    eventually("service is back", || async { client.get("soak").await.is_ok() }).await;
    for endpoint in &cluster.endpoints {
        eventually("every member is back", || async { client.status(endpoint).await.is_ok() }).await;
    }
    let before = keys.borrow().clone();
    let found = RefCell::new(None);
    eventually("the data can be read", || async {
        let result = client.range(all(), Consistency::Linearizable).await.ok();
        found.replace(result);
        found.borrow().is_some()
    })
    .await;
    let kvs = found.take().map(|result| result.kvs).unwrap_or_default();
    check(&kvs, &before, &keys.borrow());
    kvs
}

#[test]
fn acknowledged_writes_survive_kill_9_of_any_node_at_any_time() {
    let target = env("RAFTKV_SOAK_KILLS", 40);
    let seed = env("RAFTKV_SOAK_SEED", 1);
    let mut random = SplitMix64::new(seed);
    let mut cluster = Cluster::started_with(600);
    run(LocalSet::new().run_until(async {
        let begun = now();
        let client = cluster.client(9);
        let keys = Keys::default();
        let stop = Rc::new(Cell::new(false));
        let writers: Vec<_> = (0..WRITERS)
            .map(|n| tokio::task::spawn_local(write(keys.clone(), cluster.client(n), n, stop.clone())))
            .collect();
        let (mut kills, mut checked_at) = (0, 0);
        while kills < target {
            kills += kill_and_restart(&mut cluster, &mut random).await;
            if kills >= checked_at + KILLS_PER_CHECK {
                checked_at = kills;
                check_all_data(&cluster, &client, &keys).await;
            }
        }
        let acked: u64 = keys.borrow().values().map(|state| state.acked).sum();
        eventually("writes are acknowledged again", || async {
            keys.borrow().values().map(|state| state.acked).sum::<u64>() > acked
        })
        .await;
        stop.set(true);
        for writer in writers {
            writer.await.unwrap();
        }
        let kvs = check_all_data(&cluster, &client, &keys).await;
        for endpoint in &cluster.endpoints {
            let one = crate::common::client(std::slice::from_ref(endpoint), 1);
            eventually("all members have the same data", || async {
                one.range(all(), Consistency::Serializable).await.is_ok_and(|result| result.kvs == kvs)
            })
            .await;
        }
        let greatest: u64 = (0..WRITERS)
            .map(|n| {
                let keys = keys.borrow();
                let own = keys.iter().filter(|(key, _)| key.starts_with(&format!("soak/{n}/")));
                own.map(|(_, state)| state.sent).max().unwrap_or(0)
            })
            .sum();
        println!(
            "soak: {kills} kills, {greatest} puts over {} keys, seed {seed}, {} s",
            keys.borrow().len(),
            now().since(begun).as_secs()
        );
    }));
}
