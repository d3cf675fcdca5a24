//! Flips bytes in each file of a stopped node and restarts it. The node must repair itself, or stop with an error that
//! names a file and says what to do. Whoever follows that error must be able to repair or replace the node. It must
//! never serve other data than its peers.
//!
//! `RAFTKV_FLIPS` is the number of flipped bytes per kind of file (1 by default), `RAFTKV_FLIPS_SEED` the seed.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::common::values::{files, flip_values};
use crate::common::{Cluster, PATIENCE, code, env, eventually, raftkv, run, sleep_ms, stderr};
use kv::client::{Client, ClientOptions, Consistency, Writer};
use kv::command::{DeleteRange, KeyRange, Operation, OperationResult, Range};
use raft::core::SplitMix64;

/// A position in a file: counted from its beginning or end, or random.
#[derive(Clone, Copy, Debug)]
enum At {
    Begin(u64),
    End(u64),
    Random,
}

/// Every kind of file in a data directory: the beginning and end of its path, and the position to flip.
const KINDS: [(&str, &str, At); 14] = [
    ("identity", "identity", At::Random),
    ("logs/", ".wal", At::Begin(9)),
    ("logs/", ".wal", At::Begin(40)),
    ("logs/", ".wal", At::Random),
    ("snapshots/", ".snap", At::Begin(9)),
    ("snapshots/", ".snap", At::Begin(30)),
    ("snapshots/", ".snap", At::Random),
    ("snapshots/", ".snap", At::End(3)),
    ("store/CURRENT", "CURRENT", At::Random),
    ("store/store.", "/db", At::Begin(3)),
    ("store/store.", "/db", At::Random),
    ("store/store.", "/conf", At::Random),
    ("store/store.", "", At::Random),
    ("ballast", "ballast", At::Random),
];

/// Several small segments, which are verified quickly. The sizes of checkpoints and of the kept log are an eighth of the defaults.
const LIMITS: [(&str, u64); 7] = [
    ("request_bytes", 128 << 10),
    ("segment_bytes", 256 << 10),
    ("checkpoint_bytes", 1 << 20),
    ("retain_log_bytes", 512 << 10),
    ("keep_log_bytes", 2 << 20),
    ("ballast_bytes", 512 << 10),
    ("scrub_bytes_per_second", 64 << 20),
];
/// The node whose files are damaged. It may or may not be the leader.
const DAMAGED: usize = 2;

/// The length of a file without trailing zeros; the whole length if there is nothing else.
fn used(bytes: &[u8]) -> usize {
    bytes.iter().rposition(|byte| *byte != 0).map_or(bytes.len(), |at| at + 1)
}

/// Flips a bit in a file of this kind. Returns the file and position, or `None` if there is no such file.
fn flip(data_dir: &Path, (begin, end, at): (&str, &str, At), random: u64) -> Option<(PathBuf, usize)> {
    let name = |path: &Path| path.strip_prefix(data_dir).unwrap().to_string_lossy().into_owned();
    let mut found = files(data_dir);
    found.retain(|path| {
        name(path).starts_with(begin) && name(path).ends_with(end) && path.metadata().unwrap().len() > 0
    });
    let path = found.get(random as usize % found.len().max(1))?;
    let mut bytes = std::fs::read(path).unwrap();
    // The last page of a segment has its trailer, and no records.
    let trailer_bytes = if name(path).ends_with(".wal") { 4096 } else { 0 };
    let used = used(&bytes[..bytes.len() - trailer_bytes]);
    let position = match at {
        At::Begin(n) => n as usize,
        At::End(n) => used - n as usize,
        At::Random => (random >> 8) as usize % used,
    };
    bytes[position % used] ^= 1 << (random % 8);
    std::fs::write(path, bytes).unwrap();
    Some((path.clone(), position % used))
}

async fn all(client: &Client, consistency: Consistency) -> Option<BTreeMap<Vec<u8>, Vec<u8>>> {
    let result = client.range(Range::of(KeyRange::Prefix("k".into())), consistency).await.ok()?;
    Some(result.kvs.iter().map(|kv| (kv.key.to_vec(), kv.value.to_vec())).collect())
}

/// The result of starting a node with a damaged file.
#[derive(Debug, PartialEq)]
enum Outcome {
    /// It has the same data as the others, and its log has no damage.
    Repaired,
    /// It stopped with an error.
    Stopped(String),
}

struct DamageTest {
    cluster: Cluster,
    client: Client,
    /// The acknowledged keys.
    acked: BTreeMap<Vec<u8>, Vec<u8>>,
}

impl DamageTest {
    fn new() -> Self {
        let mut cluster = Cluster::configured();
        for id in 1..=3 {
            cluster.limit(id, &LIMITS);
        }
        cluster.start_all();
        cluster.wait_for_leader();
        let client = cluster.client(1);
        let mut test = Self { cluster, client, acked: BTreeMap::new() };
        test.write(60, 2_000);
        test
    }

    fn write(&mut self, keys: usize, bytes: usize) {
        for _ in 0..keys {
            let n = self.acked.len();
            let (key, mut value) = (format!("k{n:05}"), format!("{n:05}-").into_bytes());
            value.resize(bytes, b'a' + (n % 26) as u8);
            run(self.client.put(key.clone(), value.clone())).unwrap();
            self.acked.insert(key.into_bytes(), value);
        }
    }

    /// Makes node `id` write a snapshot, a checkpoint and more log.
    fn prepare(&mut self, id: usize) {
        self.cluster.take_snapshot(id);
        self.write(20, 500);
        self.wait_for_outcome(id);
    }

    /// Waits until node `id` reports that it has everything, or exits.
    fn wait_for_outcome(&mut self, id: usize) -> Outcome {
        // It may exit while it is asked. Then nothing listens at its address.
        let options = ClientOptions { refused_timeout: Duration::ZERO, seed: 3, ..ClientOptions::default() };
        let own = crate::common::client_with(&self.cluster.endpoints[id - 1..id], options);
        let begun = crate::common::now();
        while crate::common::now().since(begun) < 2 * PATIENCE {
            if let Some(status) = self.cluster.ended(id) {
                assert_eq!(status, 2, "it stops with an error\n{}", self.cluster.log(id));
                let log = self.cluster.log(id);
                return Outcome::Stopped(log.lines().last().unwrap_or_default().to_owned());
            }
            let data = run(all(&own, Consistency::Serializable));
            if let Some(found) = &data {
                for (key, value) in found {
                    assert_eq!(self.acked.get(key), Some(value), "{}", String::from_utf8_lossy(key));
                }
            }
            let status = || self.cluster.node_status(id);
            // After a shutdown, only the background check finds damage in old segments.
            let dir = self.cluster.data_dir(id);
            let is_log_clean = || code(&raftkv(&["wal", "inspect", dir.to_str().unwrap()], "")) == 0;
            if data.as_ref() == Some(&self.acked)
                && status().is_some_and(|s| s["damaged"].is_null())
                && is_log_clean()
            {
                return Outcome::Repaired;
            }
            run(sleep_ms(20));
        }
        panic!("node {id} is neither repaired nor stopped\n{}", self.cluster.logs());
    }

    /// Follows the instructions of an error message. Returns the id of the repaired node or of its replacement.
    fn follow(&mut self, id: usize, message: &str, damaged: &Path) -> usize {
        let file = damaged.to_str().unwrap();
        let dir = self.cluster.data_dir(id);
        let about_store = damaged.starts_with(dir.join("store"));
        let named =
            message.contains(file) || (about_store && message.contains(dir.join("store").to_str().unwrap()));
        assert!(named, "{message:?} does not name {file}");
        if message.contains("add a new one") || message.contains("under a new id") {
            return self.replace(id);
        }
        self.cluster.kill(id);
        assert!(message.contains("start it again"), "{message:?} does not say what to do");
        self.cluster.start(id);
        id
    }

    /// Replaces a lost member, as in the operations guide.
    fn replace(&mut self, old: usize) -> usize {
        self.cluster.kill(old);
        let new = self.cluster.nodes.len() + 1;
        let named = self.cluster.spare(new);
        let (_, addresses) = named.split_once('=').unwrap();
        self.cluster.endpoints.push(addresses.split_once(',').unwrap().1.to_owned());
        self.cluster.limit(new, &LIMITS);
        self.cluster.start_spare(new, &named);
        let output = self.cluster.raftkv(&["member", "replace", &old.to_string(), &named]);
        assert_eq!(code(&output), 0, "{}\n{}", stderr(&output), self.cluster.logs());
        new
    }
}

#[test]
fn a_damaged_node_repairs_itself_or_says_how_to_repair_it() {
    let count = env("RAFTKV_FLIPS", 1);
    let mut random = SplitMix64::new(env("RAFTKV_FLIPS_SEED", 1));
    let mut test = DamageTest::new();
    test.cluster.fill_stores_with(&test.client, 125_000);
    let mut id = DAMAGED;
    let mut results = BTreeMap::new();
    let begun = crate::common::now();
    for kind in KINDS.into_iter().cycle().take(KINDS.len() * count as usize) {
        test.prepare(id);
        test.cluster.stop(id);
        let Some((path, at)) = flip(&test.cluster.data_dir(id), kind, random.next_u64()) else {
            results.entry(format!("{kind:?}")).or_insert_with(Vec::new).push("no such file".to_owned());
            test.cluster.start(id);
            continue;
        };
        test.write(3, 100);
        test.cluster.start(id);
        let mut outcome = test.wait_for_outcome(id);
        let mut attempt = format!("{}+{at}: ", path.file_name().unwrap().display());
        for round in 0.. {
            let Outcome::Stopped(message) = outcome else { break };
            assert!(round < 3, "following the error does not help\n{}", test.cluster.log(id));
            attempt.push_str(&format!("{message}; "));
            id = test.follow(id, &message, &path);
            outcome = test.wait_for_outcome(id);
        }
        attempt.push_str("repaired");
        println!("{} ms: {kind:?} {attempt}", crate::common::now().since(begun).as_millis());
        results.entry(format!("{kind:?}")).or_insert_with(Vec::new).push(attempt);
    }
    for (kind, attempts) in &results {
        assert!(attempts.iter().any(|attempt| attempt.ends_with("repaired")), "{kind}: {attempts:?}");
    }
}

#[test]
fn a_damaged_value_is_fetched_from_another_member_while_the_node_runs() {
    let mut test = DamageTest::new();
    // A shutdown writes the values to a file.
    test.cluster.stop(DAMAGED);
    test.cluster.start(DAMAGED);
    test.prepare(DAMAGED);
    let dir = test.cluster.data_dir(DAMAGED);
    flip(&dir, ("snapshots/links/", "", At::Begin(10)), 0)
        .expect("the snapshot shares a file with the store");
    assert_eq!(test.wait_for_outcome(DAMAGED), Outcome::Repaired);
    let log = || test.cluster.log(DAMAGED);
    run(eventually("the file is replaced", || async { log().contains("replaced a damaged value file") }));
    test.cluster.take_snapshot(DAMAGED);
    assert!(!log().contains("the store is lost"), "{}", log());
}

/// Three members with a value of its own for each, in files that their snapshots share. Nothing verifies them in the background.
fn with_a_value_for_each_member() -> (Cluster, Vec<Vec<u8>>) {
    let mut cluster = Cluster::configured();
    (1..=3).for_each(|id| cluster.limit(id, &[("scrub_bytes_per_second", 0)]));
    cluster.start_all();
    cluster.wait_for_leader();
    let (client, mut random) = (cluster.client(1), SplitMix64::new(1));
    run(eventually("the cluster has value files", || async {
        code(&cluster.raftkv(&["upgrade", "finish"])) == 0
    }));
    let mut value = || (0..2_000).map(|_| random.next_u64() as u8).collect::<Vec<_>>();
    let values: Vec<_> = (1..=3).map(|_| value()).collect();
    for (id, value) in (1..).zip(&values) {
        run(client.put(format!("old/{id}"), value.clone())).unwrap();
    }
    for id in 1..=3 {
        // A shutdown writes the values to a file.
        cluster.take_snapshot(id);
        cluster.stop(id);
        cluster.start(id);
        cluster.wait_for_leader();
        run(client.put("kept", "1")).unwrap();
        cluster.take_snapshot(id);
    }
    (cluster, values)
}

/// Waits until each member has deleted the old keys, and checks that none has stopped or lost its store.
fn expect_all_deleted(cluster: &mut Cluster) {
    for id in 1..=3 {
        let own = crate::common::client(&cluster.endpoints[id - 1..id], 5);
        run(eventually("the member has applied the deletion", || async {
            let found = own.range(Range::of(KeyRange::Prefix("".into())), Consistency::Serializable).await;
            found.is_ok_and(|found| found.kvs.iter().map(|kv| &kv.key).eq(["kept"]))
        }));
        cluster.take_snapshot(id);
        assert_eq!(cluster.ended(id), None);
        assert!(!cluster.log(id).contains("the store is lost"), "{}", cluster.log(id));
    }
}

#[test]
fn a_write_that_needs_a_different_damaged_value_on_each_member_waits_for_their_repair() {
    let (mut cluster, values) = with_a_value_for_each_member();
    (1..).zip(&values).for_each(|(id, value)| flip_values(&cluster.data_dir(id), [value]));
    let delete = DeleteRange { range: KeyRange::Prefix("old/".into()), prev_kv: true };
    let done = run(cluster.client(2).operate(Operation::DeleteRange(delete))).unwrap();
    let OperationResult::Deleted { prev_kvs, .. } = done.result else { panic!("{done:?}") };
    assert!(prev_kvs.iter().map(|kv| &kv.value).eq(&values));
    expect_all_deleted(&mut cluster);
}

#[test]
fn a_member_repairs_a_value_that_it_needs_after_the_others_have_compacted_it() {
    let (mut cluster, values) = with_a_value_for_each_member();
    cluster.stop(DAMAGED);
    flip_values(&cluster.data_dir(DAMAGED), [&values[0]]);
    cluster.wait_for_leader();
    let client = cluster.client(2);
    run(client.delete(KeyRange::Prefix("old/".into()), true)).unwrap();
    run(client.compact(run(client.put("kept", "2")).unwrap())).unwrap();
    cluster.start(DAMAGED);
    expect_all_deleted(&mut cluster);
}
