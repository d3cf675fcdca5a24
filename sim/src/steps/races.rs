//! The store's part of a [race](sim_engine::plan::race): the clients that make its jobs run, and the events that need to know about keys.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use kv::client::{Client, Writer};
use kv::command::{KeyRange, KeyValue, Operation, Put, Txn, TxnOperation};
use madsim::task::JoinHandle;

use super::StoreSteps;
use super::race_rights::Lockout;
use super::race_watches::RaceWatch;
use crate::cluster::Unsynced;
use crate::plan::OperationKind;
use crate::plan::race::{Rival, awaits_snapshot, checks_each_part, job_of};
use crate::random::Random;
use crate::report::Failure;
use crate::simulation::{HEAL_NS_MAX, MILLISECOND, RIVAL_NS_MAX, SECOND};
use crate::workload::client::connect;
use crate::workload::etcd_api::{Kind, auto_compaction};

/// The operations of races are numbered from here. No plan has such numbers.
const FIRST_NUMBER: u32 = 5_000_000;

/// A few keys have this prefix, and values that are large enough for value files and for several pages.
const PREFIX: &str = "raced/";
const KEYS: u32 = 3;
const VALUE_BYTES: usize = 600;
/// Such a value stays in its row.
const ROW_VALUE_BYTES: usize = 400;

const MANY_PREFIX: &str = "many/";
const MANY_KEYS: u32 = 41;

const JOBS_OF_CHECKPOINT_THREAD: [&str; 5] = ["checkpoint", "cleanup", "copy", "index", "rewrite"];

/// The time that a node gets to clean up after a compaction, if that job is not the one that is held.
const CLEANUP_NS: u64 = 100 * MILLISECOND;
/// The background check takes a step each second. The attempts together wait a little longer.
const SCRUB_PAUSE_NS: u64 = 300 * MILLISECOND;

/// The first check of the snapshot follows this long after a start.
const SNAPSHOT_SCRUB_NS: u64 = 2_300 * MILLISECOND;

/// How many of 1,000 holds have a watch of the history beside them, and how many a lease.
const BYSTANDER_PER_MILLE: u32 = 400;
const LEASE_TTL: Duration = Duration::from_millis(300);

/// The clients of the race that is under way.
#[derive(Default)]
pub(super) struct RaceClients {
    /// How many numbers for operations all races have used.
    numbers: u32,
    /// Each with the node that it calls. One of these may be held.
    errands: Vec<(u8, JoinHandle<Option<()>>)>,
    pub(super) watches: Vec<RaceWatch>,
    pub(super) lockout: Lockout,
    /// The bytes of damaged values that were in no file of the store yet, but in one that a job was preparing.
    unnoticed_damage: Vec<Vec<u8>>,
}

impl StoreSteps<'_> {
    /// Does once what leads to `step` on `node`.
    pub(super) async fn provoke(&self, step: &str, node: u8) -> Result<(), Failure> {
        if job_of(step) == "compaction" && auto_compaction(&self.context).is_none() {
            return Ok(());
        }
        let errand = match job_of(step) {
            "range" => Some(Kind::WholeRange),
            "range-stream" => Some(Kind::WholeRangeStream),
            "backup" => Some(Kind::NativeBackup),
            "etcd-backup" => Some(Kind::EtcdBackup),
            "hash" => Some(Kind::Hashes),
            "lock" => Some(Kind::PatientLock),
            _ => None,
        };
        if let Some(kind) = errand {
            let Some(etcd) = self.etcd else { return Ok(()) };
            self.put_values_once().await;
            for node in self.cluster.nodes() {
                let errand = etcd.start_patient_errand(kind, self.next_number(), node);
                self.state.races.lock().errands.extend(errand.map(|errand| (node, errand)));
            }
            return Ok(());
        }
        // The index is saved when the rows have grown.
        let value_bytes = if job_of(step) == "index" { ROW_VALUE_BYTES } else { VALUE_BYTES };
        self.finish(self.put_values(value_bytes)).await;
        match job_of(step) {
            "index" => {}
            "lease" => {
                self.finish(self.put_with_lease()).await;
                self.context.time.sleep(LEASE_TTL.as_nanos() as u64).await;
            }
            "snapshot-scrub" => {
                self.cluster.crash(node, false, Unsynced::Kept);
                self.cluster.start(node);
                self.context.time.sleep(SNAPSHOT_SCRUB_NS).await;
            }
            "compaction" | "scrub" => self.context.time.sleep(SCRUB_PAUSE_NS).await,
            "watch" => self.watch_history(node),
            "watch-hub" => {
                self.watch_history(node);
                self.finish(self.put_many_at_once()).await;
            }
            "watch-parts" => {
                let first = self.model.now().revision() + 1;
                self.finish(self.put_many_at_once()).await;
                let errand = self.watch_as_client(node, first);
                self.state.races.lock().errands.push((node, errand));
            }
            "repair" => _ = self.damage_large_value(node).await?,
            // The jobs of the store itself follow from writes and compactions, and so may one that is new.
            _ => self.finish(self.overwrite_and_compact()).await,
        }
        Ok(())
    }

    /// A race can also harm a watch or a lease that merely exists meanwhile.
    pub(super) async fn start_bystanders(&self, step: &str, node: u8) {
        let mut random = Random::stream(self.context.seed, &format!("bystanders of {step}"));
        self.watch_newest(node);
        if random.chance(BYSTANDER_PER_MILLE) {
            self.watch_history(node);
        }
        if random.chance(BYSTANDER_PER_MILLE) {
            self.finish(self.put_with_lease()).await;
        }
    }

    /// Lets an event happen while a job is held on `node`.
    pub(super) async fn compete(&self, rival: Rival, node: u8) -> Result<(), Failure> {
        let is_complete = match rival {
            Rival::Compaction => self.compact_on(node).await?,
            Rival::Users if self.held_step().is_some_and(checks_each_part) => self.lock_out(node).await?,
            Rival::Users => {
                // The number decides whether a role is added, changed or removed.
                let users_revision = || {
                    self.cluster
                        .machines()
                        .filter_map(|node| Some(self.kv_reader(node)?.auth().revision()))
                        .max()
                };
                let before = users_revision();
                self.finish(self.perform(vec![OperationKind::Role { role: 0 }; 3])).await;
                self.settles_on(node).await? && users_revision() > before
            }
            Rival::Repair => {
                self.put_values_once().await;
                let is_stored = || self.large_values().iter().any(|pair| self.has_value(node, &pair.value));
                self.within(CLEANUP_NS, is_stored).await?;
                let is_fetched =
                    || self.kv_reader(node).is_some_and(|it| it.value_stats().damaged_values == 0);
                self.damage_large_value(node).await? && self.within(RIVAL_NS_MAX, is_fetched).await?
            }
            _ => unreachable!("{rival:?} is an event of the engine"),
        };
        if is_complete {
            self.has_completed(rival);
        } else {
            self.note(&format!("race: the event {} did not complete, and is left out; it may need the held job, or more members", rival.name()));
        }
        Ok(())
    }

    /// Returns whether `node` has applied a compaction.
    async fn compact_on(&self, node: u8) -> Result<bool, Failure> {
        let before = self.model.now().compacted();
        if self.held_step().is_some_and(|step| JOBS_OF_CHECKPOINT_THREAD.contains(&job_of(step))) {
            // The node writes no checkpoint now, so it applies only a few more bytes.
            let compact = OperationKind::Compact { keep: 0 };
            self.finish(self.perform(vec![OperationKind::Delete { key: 0 }, compact])).await;
        } else {
            self.finish(self.delete_large_values()).await;
            self.finish(self.overwrite_and_compact()).await;
        }
        let has_settled = self.settles_on(node).await?;
        self.context.time.sleep(CLEANUP_NS).await;
        Ok(has_settled && self.model.now().compacted() > before)
    }

    /// Leaves a small state without damage to the faults of the plan.
    pub(super) async fn end_race(&self, all: &BTreeSet<u8>) -> Result<(), Failure> {
        let errands = std::mem::take(&mut self.state.races.lock().errands);
        self.wait("the calls of a race end", HEAL_NS_MAX, || errands.iter().all(|(_, it)| it.is_finished()))
            .await?;
        let mut have_all_completed = BTreeMap::new();
        for (node, errand) in errands {
            *have_all_completed.entry(node).or_insert(true) &= matches!(errand.await, Ok(Some(())));
        }
        self.end_lockout(&have_all_completed).await?;
        self.end_watches().await?;
        let damaged = self.state.damaged_values.lock().clone();
        for node in damaged {
            self.survives_repair(node, all).await?;
        }
        if !self.large_values().is_empty() {
            self.finish(self.delete_large_values()).await;
        }
        self.finish(self.perform(vec![OperationKind::Compact { keep: 0 }])).await;
        Ok(())
    }

    /// Waits until a node has repaired its files, and cuts its power. From then on, nothing excuses a damaged value there.
    async fn survives_repair(&self, node: u8, all: &BTreeSet<u8>) -> Result<(), Failure> {
        let has_intact_values = || {
            self.kv_reader(node)
                .is_some_and(|it| it.verify_values().is_ok() && it.value_stats().damaged_files == 0)
        };
        // A snapshot that it has yet to load may link the damaged file.
        let committed = self.context.invariants.rules().committed;
        let is_current = || self.cluster.view(node).is_some_and(|view| view.applied().index >= committed);
        self.wait(&format!("n{node} catches up"), HEAL_NS_MAX, is_current).await?;
        let unnoticed = std::mem::take(&mut self.state.races.lock().unnoticed_damage);
        let is_repaired =
            || has_intact_values() && !unnoticed.iter().any(|value| self.has_value(node, value));
        self.wait(&format!("n{node} repairs its values"), HEAL_NS_MAX, is_repaired).await?;
        // The snapshot may link a damaged file that the store has given up. The next one does not.
        self.answer(HEAL_NS_MAX, self.workload.write_through(node)).await;
        self.convergence(all).await?;
        if let Some(view) = self.cluster.view(node) {
            self.answer(HEAL_NS_MAX, view.raft().read_snapshot(view.applied().index)).await;
        }
        let has_intact_snapshot = || self.cluster.machine(node).verify_snapshot().is_ok();
        self.wait(&format!("n{node} replaces its snapshot"), HEAL_NS_MAX, has_intact_snapshot).await?;
        self.cluster.crash(node, false, Unsynced::Lost);
        self.state.damaged_values.lock().remove(&node);
        self.context.invariants.rules().damaged_disks.remove(&node);
        self.cluster.start(node);
        self.wait(&format!("n{node} starts with intact values"), HEAL_NS_MAX, has_intact_values).await
    }

    fn client(&self) -> Client {
        connect(
            &self.context,
            1,
            self.cluster.nodes().into_iter().map(|node| format!("n{node}:client")).collect(),
        )
    }

    fn next_number(&self) -> u32 {
        let mut races = self.state.races.lock();
        races.numbers += 1;
        FIRST_NUMBER + races.numbers - 1
    }

    /// Waits for a client. It goes on by itself if the wait ends first, so that its operation is recorded whole.
    async fn finish(&self, client: JoinHandle<()>) {
        self.answer(RIVAL_NS_MAX, client).await;
    }

    /// Gives `node` a moment to apply what is committed. If it awaits a snapshot, the commit is all that can happen.
    async fn settles_on(&self, node: u8) -> Result<bool, Failure> {
        if self.held_step().is_some_and(awaits_snapshot) {
            return Ok(true);
        }
        let committed = self.context.invariants.rules().committed;
        self.within(SECOND / 2, || {
            self.cluster.view(node).is_some_and(|view| view.applied().index >= committed)
        })
        .await
    }

    fn put_values(&self, bytes: usize) -> JoinHandle<()> {
        let client = self.client();
        let mut random = Random::stream(self.context.seed, &format!("large values {}", self.next_number()));
        tokio::spawn(async move {
            for key in 0..KEYS {
                // Random bytes are stored as they are.
                let value: Vec<u8> = (0..bytes).map(|_| random.below(256) as u8).collect();
                let _ = client.put(format!("{PREFIX}{key}"), value).await;
            }
        })
    }

    /// In runs with small batches, that is a large revision.
    fn put_many_at_once(&self) -> JoinHandle<()> {
        let client = self.client();
        let put = |key| TxnOperation::Put(Put::new(format!("{MANY_PREFIX}{key}"), ""));
        let txn = Txn { compares: vec![], success: (0..MANY_KEYS).map(put).collect(), failure: vec![] };
        tokio::spawn(async move {
            let _ = client.txn(txn).await;
            let _ = client.delete(KeyRange::Prefix(MANY_PREFIX.into()), false).await;
        })
    }

    /// Renews the lease once, and leaves it to expire.
    fn put_with_lease(&self) -> JoinHandle<()> {
        let client = self.client();
        tokio::spawn(async move {
            let Ok(lease) = client.grant_lease(None, LEASE_TTL).await else { return };
            let _ = client
                .operate(Operation::Put(Put { lease: Some(lease), ..Put::new("raced-lease", "") }))
                .await;
            let _ = client.keep_lease_alive(lease).await;
        })
    }

    fn delete_large_values(&self) -> JoinHandle<()> {
        let client = self.client();
        tokio::spawn(async move { _ = client.delete(KeyRange::Prefix(PREFIX.into()), false).await })
    }

    /// Changes the keys of the plan, and compacts the whole history.
    fn overwrite_and_compact(&self) -> JoinHandle<()> {
        let mut random =
            Random::stream(self.context.seed, &format!("overwritten keys {}", self.next_number()));
        let change =
            |key| if random.chance(300) { OperationKind::Delete { key } } else { OperationKind::Put { key } };
        let changes = (0..self.context.scenario.workload.keys).map(change);
        self.perform(changes.chain([OperationKind::Compact { keep: 0 }]).collect())
    }

    fn perform(&self, operations: Vec<OperationKind>) -> JoinHandle<()> {
        let numbered: Vec<_> = operations.into_iter().map(|kind| (self.next_number(), kind)).collect();
        let mut client = (self.judged_client)(self.cluster.nodes());
        tokio::spawn(async move {
            for (number, kind) in numbered {
                client.perform(number, &kind).await;
            }
        })
    }

    async fn put_values_once(&self) {
        if self.large_values().is_empty() {
            self.finish(self.put_values(VALUE_BYTES)).await;
        }
    }

    fn large_values(&self) -> Vec<KeyValue> {
        let model = self.model.now();
        model.pairs(&KeyRange::Prefix(PREFIX.into()), model.revision())
    }

    /// Damages a large value that `node` has in a file, and has the node find that. Returns whether there was one.
    async fn damage_large_value(&self, node: u8) -> Result<bool, Failure> {
        let stored = || {
            self.large_values().into_iter().map(|pair| pair.value).find(|value| self.has_value(node, value))
        };
        // Only one node is damaged, so that the others have the value.
        let has_others = self.cluster.nodes().len() > 1;
        let is_first = self.state.damaged_values.lock().iter().all(|damaged| *damaged == node);
        let Some(value) = (if is_first && has_others { stored() } else { None }) else { return Ok(false) };
        // The model reads each new value once, and must find it intact.
        self.check_safety()?;
        let damaged = self.flip_value(node, &value);
        let Some(reader) = self.kv_reader(node) else { return Ok(false) };
        // It reports only what cannot be read at all.
        let _ = reader.verify_values();
        self.check_safety()?;
        let is_noticed = reader.value_stats().damaged_values > 0;
        if !is_noticed {
            self.state.races.lock().unnoticed_damage.push(damaged);
        }
        Ok(is_noticed)
    }
}
