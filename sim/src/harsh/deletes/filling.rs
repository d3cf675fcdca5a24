//! The ways in which clients fill the disks.

use futures_util::future::join_all;
use kv::client::Writer;
use kv::command::{KeyRange, Put, Txn, TxnOperation, Update};
use raft::core::NodeId;

use super::{ABSENT_KEYS_PER_MILLE, BATCH_BYTES, DISK_PER_LOW_LIMIT, Filling, PREFIX, delete, is_no_space};
use crate::random::Random;
use crate::report::Failure;
use crate::simulation::SECOND;

/// In how many of 1,000 runs with a small member that one first leads.
const SMALL_LEADER_PER_MILLE: u32 = 200;

impl Filling<'_> {
    /// In some runs, the member with the small disk leads, and gets a write that only the others have room for.
    pub(super) async fn write_large_value_under_small_leader(&self, low_bytes: u64) -> Result<(), Failure> {
        let is_drawn =
            Random::stream(self.steps.context.seed, "a small leader").chance(SMALL_LEADER_PER_MILLE);
        let (Some(small), true) = (self.small_member, is_drawn) else { return Ok(()) };
        // A server's log in memory has room for its largest request. That of a run may be far smaller.
        let scenario = &self.steps.context.scenario;
        if scenario.raft.log_bytes_max < scenario.storage.retain_log_bytes + low_bytes / 2 {
            return Ok(());
        }
        // The members must know the size of their disks first.
        self.pause(2 * SECOND).await?;
        for node in self.members.iter().filter(|node| **node != small) {
            let Some(view) = self.steps.cluster.view(*node) else { return Ok(()) };
            // The cleanup reserve of a large state may have taken the room.
            if view.raft().status().await.and_then(|status| status.free_bytes) < Some(6 * low_bytes) {
                return Ok(());
            }
        }
        let _ = self.client.transfer_leader(Some(NodeId(small.into()))).await;
        let value = self.value(low_bytes as usize / 3);
        self.steps.note(&format!("n{small} is asked to lead, and gets a value of {} bytes", value.len()));
        let attempt = async || self.client.put(format!("{PREFIX}large"), value.clone()).await.map(drop);
        self.repeat("a write that fits on a majority is stored", attempt).await
    }

    /// Puts values of up to this total size, and then updates all of them at once, keeping the values. Any of it may be refused.
    /// Beside a larger leader, all, one or none of the other members are slow meanwhile.
    pub(super) async fn rewrite_values(&self, bytes: u64) -> Result<(), Failure> {
        const KEYS: usize = 100;
        let key = |number| format!("{PREFIX}rewritten/{number}");
        let value = self.value(bytes as usize / KEYS);
        let update = |number| {
            TxnOperation::Update(Update {
                put: Put::new(key(number), ""),
                keep_value: true,
                keep_lease: false,
            })
        };
        let mut slow = Vec::new();
        if self.has_larger_leader() {
            slow = self.enlarge_minority().await?;
            let mut random = Random::stream(self.steps.context.seed, "rewrites beside a slow follower");
            slow.truncate(*random.pick(&[usize::MAX, 1, 0, 0]));
        }
        // Beside slow followers, each transaction fits, but not all of them together.
        let (rounds, keys) = if slow.is_empty() { (3, KEYS) } else { (12, KEYS * 2 / 5) };
        for number in 0..keys {
            let _ = self.client.put(key(number), value.clone()).await;
        }
        slow.iter().for_each(|node| self.delay(*node, "apply", 10 * SECOND));
        let end_ns = self.steps.context.time.now_ns() + 30 * SECOND;
        for _ in (0..rounds).take_while(|_| slow.is_empty() || self.steps.context.time.now_ns() < end_ns) {
            self.pause(if slow.is_empty() { SECOND } else { SECOND / 4 }).await?;
            let success = (0..keys).map(update).collect();
            let outcome = self.client.txn(Txn { compares: Vec::new(), success, failure: Vec::new() }).await;
            let bytes = keys * value.len();
            self.steps.note(&format!("{bytes} bytes of values are written again: {:?}", outcome.map(drop)));
        }
        if !slow.is_empty() {
            slow.iter().for_each(|node| self.delay(*node, "apply", 0));
            self.pause(12 * SECOND).await?;
        }
        Ok(())
    }

    /// Writes until the cluster refuses, also after it has had time to shorten its log.
    pub(super) async fn fill(&self) -> Result<(), Failure> {
        let keys_per_batch = BATCH_BYTES / (self.key_bytes + self.value_bytes);
        let value = self.value(self.value_bytes);
        let put = |number| {
            TxnOperation::Put(Put { lease: self.lease, ..Put::new(self.key(number), value.clone()) })
        };
        let mut written = 0;
        let mut failures = 0;
        while failures < 3 {
            self.renew_lease().await;
            let send = |batch| {
                let first = written + batch * keys_per_batch;
                let success = (first..first + keys_per_batch).map(put).collect();
                self.client.txn(Txn { compares: Vec::new(), success, failure: Vec::new() })
            };
            if join_all((0..self.batches).map(send)).await.iter().any(Result::is_ok) {
                written += self.batches * keys_per_batch;
                failures = 0;
            } else {
                failures += 1;
            }
            // A node measures its free space only at its ticks.
            self.pause(if failures == 0 { 1 } else { SECOND }).await?;
        }
        self.steps.note(&format!("up to {written} keys are written"));
        Ok(())
    }

    /// Gives the leader's minority space without end. So it takes writes for as long as one other member reports space. Returns those others.
    pub(super) async fn enlarge_minority(&self) -> Result<Vec<u8>, Failure> {
        let leader = self.steps.cluster.leader();
        let mut nodes = Vec::from_iter(self.members.iter().copied());
        nodes.sort_by_key(|node| Some(*node) != leader);
        let (minority, others) = nodes.split_at((nodes.len() - 1) / 2);
        self.set_free(&minority.iter().copied().collect(), None);
        self.steps.note(&format!("the nodes {minority:?} have large disks"));
        // The members must know the size of their disks first.
        self.pause(2 * SECOND).await?;
        Ok(others.to_vec())
    }

    fn delay(&self, node: u8, worker: &'static str, ns: u64) {
        self.steps
            .note(&format!("each job of the worker {worker} of n{node} is delayed by {} s", ns / SECOND));
        self.steps.cluster.machine(node).delay_worker(worker, ns);
    }

    pub(super) async fn fill_beside_slow_follower(&self) -> Result<(), Failure> {
        let follower = self.enlarge_minority().await?[0];
        let worker = *Random::stream(self.steps.context.seed, "a slow worker").pick(&["apply", "wal"]);
        self.delay(follower, worker, 10 * SECOND);
        self.fill().await?;
        self.delay(follower, worker, 0);
        self.pause(12 * SECOND).await
    }

    /// In some runs, deletes that free nothing would fill the rest of the disks with their entries. Any of them may be refused.
    pub(super) async fn delete_absent_keys(&self, low_bytes: u64) {
        const CLIENTS: usize = 2;
        let context = &self.steps.context;
        let is_plain = self.variant.is_none() && self.small_member.is_none() && !self.has_slow_follower;
        if !is_plain || !Random::stream(context.seed, "deletes of absent keys").chance(ABSENT_KEYS_PER_MILLE)
        {
            return;
        }
        self.steps.note("a client deletes long keys that do not exist");
        let key = [b"absent/", &self.value(BATCH_BYTES)[..]].concat();
        let operation = delete(KeyRange::Key(key.into()));
        for _ in 0..DISK_PER_LOW_LIMIT as usize * low_bytes as usize / 2 / BATCH_BYTES / CLIENTS {
            let answers = join_all((0..CLIENTS).map(|_| self.client.operate(operation.clone()))).await;
            if answers.iter().any(|answer| answer.as_ref().is_err_and(is_no_space)) {
                return;
            }
        }
    }
}
