//! Reads must not wait for each other longer than necessary, and never for the disk on the runtime's thread.

use std::collections::VecDeque;
use std::pin::pin;
use std::sync::Mutex;

use futures_util::FutureExt;
use raft::blocking::{Blocking, Job, RealBlocking, SharedBlocking, Worker};

use super::*;
use crate::client::ClientError;
use crate::command::RangeResult;
use crate::watch::WatchRequest;

/// Runs the jobs of the workers that read the store one by one, when the test says so.
#[derive(Clone, Default)]
struct Reads(Arc<Mutex<VecDeque<Job>>>);

impl Worker for Reads {
    fn submit(&self, job: Job) {
        self.0.lock().unwrap().push_back(job);
    }
}

impl Blocking for Reads {
    fn worker(&self, name: &'static str) -> Arc<dyn Worker> {
        if matches!(name, "reads" | "ranges") { Arc::new(self.clone()) } else { RealBlocking.worker(name) }
    }
}

impl Reads {
    /// Runs the next job. Returns false if there is none.
    fn run_one(&self) -> bool {
        let job = self.0.lock().unwrap().pop_front();
        job.map(|job| job()).is_some()
    }

    /// Runs jobs until a read is done.
    fn finish(
        &self,
        mut read: std::pin::Pin<&mut impl Future<Output = Result<RangeResult, ClientError>>>,
    ) -> RangeResult {
        loop {
            if let Some(found) = read.as_mut().now_or_never() {
                return found.unwrap();
            }
            assert!(self.run_one(), "the read waits for something else than the store");
        }
    }
}

/// A cluster of one node that writes a checkpoint after every command.
async fn start(net: &Arc<TestNet>, dir: &Path) -> (Node, Client, Api, Reads) {
    let reads = Reads::default();
    let (node, client, api) = start_on(net, dir, Arc::new(reads.clone())).await;
    (node, client, api, reads)
}

async fn start_on(net: &Arc<TestNet>, dir: &Path, blocking: SharedBlocking) -> (Node, Client, Api) {
    let mut setup = setup(dir, 1, 1);
    setup.raft.checkpoint_bytes = 1;
    let node = Node::start(setup, Environment { blocking, ..environment(net) }).await.unwrap();
    let api = Api::new(&node.server.service);
    (node, client(net, &["client1"]), api)
}

/// Waits until all values are on disk.
async fn until_saved(node: &Node) {
    let saved = async {
        while node.raft().status().await.is_none_or(|now| now.checkpoint.index < now.core.applied) {
            clock::sleep(&raft::clock::RealClock, Duration::from_millis(5)).await;
        }
    };
    clock::timeout(&raft::clock::RealClock, PATIENCE, saved).await.unwrap();
}

/// Holds back only the jobs of the workers for ranges.
struct HeldRanges(Reads);

impl Blocking for HeldRanges {
    fn worker(&self, name: &'static str) -> Arc<dyn Worker> {
        if name == "ranges" { Arc::new(self.0.clone()) } else { RealBlocking.worker(name) }
    }
}

#[test]
fn lists_delay_neither_single_reads_nor_tiny_ranges_nor_watches() {
    run(async {
        let (net, dir, held) = (net(), tempfile::tempdir().unwrap(), Reads::default());
        let (node, client, api) = start_on(&net, dir.path(), Arc::new(HeldRanges(held.clone()))).await;
        for key in ["list1", "list2", "list3"] {
            client.put(key, vec![1; 500_000]).await.unwrap();
        }
        let first = client.put("single", vec![2; 400]).await.unwrap();
        until_saved(&node).await;
        // More lists than may run at once, of both kinds.
        let lists = (0..20).map(|number| {
            let (api, (range, how)) = (api.clone(), of(prefix("list")));
            tokio::spawn(async move {
                match number % 2 {
                    0 => api.data().range(range, how).await.unwrap().count,
                    _ => {
                        api.data()
                            .range_in_parts(range, how, 1 << 20, |_, bytes| bytes)
                            .await
                            .unwrap()
                            .0
                            .count
                    }
                }
            })
        });
        let lists: Vec<_> = lists.collect();
        let others = async {
            while held.0.lock().unwrap().len() < 8 {
                clock::sleep(&raft::clock::RealClock, Duration::from_millis(1)).await;
            }
            for (range, how) in [of(KeyRange::Key("single".into())), of(prefix("s"))] {
                assert_eq!(api.data().range(range, how).await.unwrap().kvs[0].value, vec![2; 400]);
            }
            let past = WatchRequest { from: Some(first), prev_kv: true, ..WatchRequest::new(prefix("s")) };
            let mut watcher = node.watches().watch(&past);
            assert_eq!(watcher.next().await.unwrap().parts[0].events()[0].kv.mod_revision, first);
            client.put("single", "new").await.unwrap();
            assert_eq!(watcher.next().await.unwrap().parts[0].events()[0].kv.value, "new");
            assert!(lists.iter().all(|list| !list.is_finished()));
            while !lists.iter().all(|list| list.is_finished()) {
                held.run_one();
                tokio::task::yield_now().await;
            }
        };
        clock::timeout(&raft::clock::RealClock, PATIENCE, others).await.unwrap();
        for list in lists {
            assert_eq!(list.await.unwrap(), 3);
        }
        node.shutdown().await;
    });
}

#[test]
fn a_range_in_parts_keeps_compacted_history_only_for_a_while() {
    run(async {
        let (net, dir) = (net(), tempfile::tempdir().unwrap());
        let (node, client, api) = start_on(&net, dir.path(), Arc::new(RealBlocking)).await;
        for key in ["k1", "k2", "k3"] {
            client.put(key, "old").await.unwrap();
        }
        let (range, how) = of(prefix("k"));
        let mut parts = api.data().range_in_parts(range, how, 1, |_, bytes| bytes).await.unwrap().1.unwrap();
        assert_eq!(parts.bytes(), 9);
        client.compact(client.put("k2", "newer").await.unwrap()).await.unwrap();
        assert_eq!(parts.next().await.unwrap().unwrap()[0].value, "old");
        // The second part has been read ahead already.
        parts.pinned_until = raft::clock::Monotonic(0);
        assert_eq!(parts.next().await.unwrap().unwrap()[0].value, "old");
        assert!(parts.next().await.unwrap_err().to_string().contains("compacted"));
        node.shutdown().await;
    });
}

fn of(keys: KeyRange) -> (Range, Consistency) {
    (Range::of(keys), Consistency::Serializable)
}

fn prefix(prefix: &'static str) -> KeyRange {
    KeyRange::Prefix(prefix.into())
}

#[test]
fn others_read_between_two_steps_of_a_large_range() {
    run(async {
        let (net, dir) = (net(), tempfile::tempdir().unwrap());
        let (node, client, api, reads) = start(&net, dir.path()).await;
        for n in 0..5 {
            client.put(format!("large{n}"), vec![n; 1 << 20]).await.unwrap();
        }
        client.put("small", "1").await.unwrap();
        let ((large, how), (small, _)) = (of(prefix("large")), of(prefix("small")));
        let (mut large, mut small) = (pin!(api.data().range(large, how)), pin!(api.data().range(small, how)));
        for _ in 0..2 {
            assert!(large.as_mut().now_or_never().is_none(), "all of it was read at once");
            assert!(reads.run_one());
        }
        assert!(large.as_mut().now_or_never().is_none(), "all of it was read at once");
        assert_eq!(reads.finish(small.as_mut()).kvs.len(), 1);
        assert!(large.as_mut().now_or_never().is_none(), "the small range waited for the whole large one");
        // The large one shows one revision, even if that is compacted meanwhile.
        let newest = client.put("large5", "new").await.unwrap();
        client.compact(newest).await.unwrap();
        let large = reads.finish(large.as_mut());
        assert!(large.kvs.iter().zip(0..).all(|(kv, n)| kv.value == vec![n; 1 << 20]));
        assert_eq!((large.kvs.len(), large.count, large.revision), (5, 5, newest - 1));
        node.shutdown().await;
    });
}

#[test]
fn a_single_key_is_read_by_the_worker_only_if_it_may_be_on_disk() {
    run(async {
        let (net, dir) = (net(), tempfile::tempdir().unwrap());
        let (node, client, api, reads) = start(&net, dir.path()).await;
        for key in ["a", "b"] {
            client.put(key, vec![1; 400]).await.unwrap();
        }
        until_saved(&node).await;
        let get = |key: &'static str| {
            let (range, how) = of(KeyRange::Key(key.into()));
            api.data().range(range, how)
        };
        let mut first = pin!(get("a"));
        assert!(first.as_mut().now_or_never().is_none(), "the runtime's thread read the disk");
        assert_eq!(reads.finish(first).kvs.len(), 1);
        assert_eq!(get("a").now_or_never().unwrap().unwrap().kvs.len(), 1, "it was read a moment ago");
        assert_eq!(get("none").now_or_never().unwrap().unwrap().kvs.len(), 0);
        // The same in the store's own protocol.
        let cold = tokio::spawn({
            let client = client.clone();
            async move { client.get("b").await }
        });
        let asked = async {
            while !reads.run_one() {
                clock::sleep(&raft::clock::RealClock, Duration::from_millis(5)).await;
            }
        };
        clock::timeout(&raft::clock::RealClock, PATIENCE, asked).await.unwrap();
        assert!(cold.await.unwrap().unwrap().is_some());
        assert!(client.get("b").await.unwrap().is_some());
        node.shutdown().await;
    });
}

#[test]
fn small_ranges_do_not_wait_for_a_client_that_reads_a_large_answer_slowly() {
    run(async {
        let (net, dir) = (net(), tempfile::tempdir().unwrap());
        let (node, client, api, reads) = start(&net, dir.path()).await;
        for key in ["large1", "large2", "small"] {
            client.put(key, vec![1; if key == "small" { 1 } else { 1 << 20 }]).await.unwrap();
        }
        let unread = api.quotas().unread().count(300 << 20);
        let (small, how) = of(prefix("small"));
        let get = TxnOperation::Range(small.clone());
        assert_eq!(reads.finish(pin!(api.data().range(small, how))).kvs.len(), 1);
        let txn = Txn { compares: vec![], success: vec![get], failure: vec![] };
        let txn = tokio::spawn({
            let api = api.clone();
            async move { api.data().txn(txn).await }
        });
        let done = async {
            while !txn.is_finished() {
                reads.run_one();
                clock::sleep(&raft::clock::RealClock, Duration::from_millis(5)).await;
            }
        };
        clock::timeout(&raft::clock::RealClock, PATIENCE, done).await.unwrap();
        let (large, _) = of(prefix("large"));
        let mut large = pin!(api.data().range(large, how));
        assert!(large.as_mut().now_or_never().is_none());
        while reads.run_one() {
            assert!(large.as_mut().now_or_never().is_none(), "the answers take more and more memory");
        }
        drop(unread);
        assert_eq!(reads.finish(large).kvs.len(), 2);
        node.shutdown().await;
    });
}

#[test]
fn commands_with_large_answers_wait_while_their_client_does_not_read() {
    run(async {
        let (net, dir) = (net(), tempfile::tempdir().unwrap());
        let (node, client) = one(&net, dir.path(), |_| {}).await;
        client.put("large", vec![0; 1 << 20]).await.unwrap();
        // A connection gets a quarter of the 8 MiB for large answers.
        node.memory().set_bytes(64 << 20);
        let mut frames = raw(&net).await;
        let success = vec![
            TxnOperation::Put(Put::new("count", "")),
            TxnOperation::Range(Range::of(KeyRange::Key("large".into()))),
        ];
        let body = RequestBody::Propose(CommandBody::of(Operation::Txn(Txn {
            compares: vec![],
            success,
            failure: vec![],
        })));
        for id in 0..20 {
            frames
                .push(&Request { id, timeout_ms: 600_000, token: Bytes::new(), body: body.clone() })
                .unwrap();
        }
        frames.send().await.unwrap();
        let done = async || client.get("count").await.unwrap().map_or(0, |pair| pair.version);
        while done().await == 0 {}
        for _ in 0..10 {
            client.put("other", "").await.unwrap();
        }
        assert!(done().await <= 4);
        for _ in 0..20 {
            frames.receive::<Answer>().await.unwrap().unwrap().outcome.unwrap();
        }
        assert_eq!(done().await, 20);
        node.shutdown().await;
    });
}
