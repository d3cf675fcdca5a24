//! Harsh runs of the key-value store. The engine damages the disks and checks conservation. This module has the clients, and the rules
//! that need to know about keys.
//!
//! | file | rule |
//! |---|---|
//! | `client` | Each answer is the model's. |
//! | `deletes` | *Deletes make room* on full disks, whatever the shape of the data, and *a full member returns*. |
//! | `foreign_store` | *A foreign store is refused* by a check and by a start, which leaves the log as it is. |
//! | `lost_values` | The rules of `served` still hold after snapshots, restarts and compactions. |
//! | `recovery` | `raftkv recover` loses no key of which a copy is left. |
//! | `served` | *Recovery*: every key of which a copy is left is served. *Honesty*: the others are named, and only they. |
//! | `space` | *Space* comes back after deletes, also on a full disk, and a store is rebuilt on a disk that is 60 % full. |
//! | `stranded` | *A stranded member sends its clients away*, if its log waits for space while the others go on. |
//! | `vanishing_space` | *No node stops for lack of space*, even if the space goes in the middle of a job. |

mod client;
pub(crate) mod deletes;
mod foreign_store;
mod lost_values;
mod recovery;
mod responses;
mod served;
mod space;
pub(crate) mod stranded;
mod vanishing_space;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::ops::Deref;
use std::path::Path;
use std::sync::Arc;

use kv::client::{Client, Writer};
use kv::command::{KeyRange, KeyValue};
use kv::state_machine::KvReader;
use kv::version::ClusterVersion;
use madsim::task::JoinHandle;
use parking_lot::Mutex;

use self::client::{HarshClient, KEY_END, key_name};
use crate::app::{Workload, WorkloadSetup};
use crate::check::conservation;
use crate::constants::is_at_most;
use crate::plan::Operation;
use crate::report::Failure;
use crate::simulation::{HEAL_NS_MAX, SECOND, Simulation, Stage};
use crate::workload::client::connect_as;
use crate::workload::model::Model;
use crate::workload::view::KvView;

/// The ids of the values that steps write begin here. Those of the plan's operations are lower.
const FIRST_OWN_ID: u32 = 1_000_000;

/// The timeout of the steps' requests. It lasts for the slowest disks.
const TIMEOUT_NS: u64 = 60 * SECOND;

/// At its slowest, a step of the cleanup removes one to four versions, and a full disk has thousands.
const EXTREME_CLEANUP_NS_MAX: u64 = 10 * HEAL_NS_MAX;
/// With the smallest batches, a step of a snapshot writes one row. One that has begun before the delete must end first.
const SNAPSHOT_STEPS_MAX: u64 = 5_000;

pub(crate) struct HarshWorkload {
    setup: WorkloadSetup,
    model: Model,
    counts: client::Counts,
    /// Each client holds a clone during an operation.
    busy: Arc<()>,
    last_id: Mutex<u32>,
    /// The versions that a node has called lost, by key and revision, with that node.
    named: Mutex<BTreeSet<(String, u64, u8)>>,
}

impl HarshWorkload {
    pub(crate) fn new(setup: WorkloadSetup) -> Self {
        let (model, (counts, named)) = (Model::new(&setup), Default::default());
        Self { setup, model, counts, busy: Arc::default(), last_id: Mutex::new(FIRST_OWN_ID), named }
    }

    /// A client that knows all members, and begins at this one.
    fn client(&self, node: u8) -> Client {
        let nodes = self.setup.context.scenario.nodes;
        let endpoints = (0..nodes).map(|at| format!("n{}:client", (node - 1 + at) % nodes + 1)).collect();
        connect_as(&self.setup.context, 1, endpoints, false, TIMEOUT_NS)
    }

    fn new_value(&self) -> Vec<u8> {
        let mut id = self.last_id.lock();
        *id += 1;
        conservation::value(*id, self.setup.context.scenario.workload.value_bytes)
    }

    /// The committed pairs.
    fn pairs(&self) -> Vec<KeyValue> {
        let model = self.model.now();
        model.pairs(&KeyRange::Prefix("".into()), model.revision())
    }

    /// The id of a pair's value, if conservation follows it. A kept value has the bytes of an older version, whose copies do not help it.
    fn id_of(&self, pair: &KeyValue) -> Option<u32> {
        let before = self.model.now().at(&pair.key, pair.mod_revision - 1);
        let is_kept = before.is_some_and(|before| before.value == pair.value);
        conservation::id_of(&pair.value).map(|(id, _)| id).filter(|_| !is_kept)
    }
}

impl Workload for HarshWorkload {
    fn begin(&self, operations: BTreeMap<u16, Vec<Operation>>) -> Vec<JoinHandle<()>> {
        let start = |(number, operations)| {
            let client = HarshClient::new(&self.setup, number, &self.model, &self.counts);
            self.setup.clients.spawn(client.run(operations, Arc::downgrade(&self.busy)))
        };
        operations.into_iter().map(start).collect()
    }

    fn write_through(&self, node: u8) -> JoinHandle<()> {
        let client = self.client(node);
        self.setup.clients.spawn(async move { while client.put("progress", "").await.is_err() {} })
    }

    fn read_all(&self, _: &BTreeSet<u8>) -> JoinHandle<()> {
        unreachable!("the steps of a harsh run read each key from each member")
    }

    fn records(&self) -> Vec<u32> {
        self.pairs().iter().filter_map(|pair| self.id_of(pair)).collect()
    }

    fn all_records(&self) -> BTreeSet<Option<u32>> {
        let pairs: Vec<KeyValue> = {
            let (model, all) = (self.model.now(), KeyRange::Prefix("".into()));
            (model.compacted().max(1)..=model.revision()).flat_map(|at| model.pairs(&all, at)).collect()
        };
        pairs.iter().map(|pair| self.id_of(pair)).collect()
    }

    /// In a put, only the two bytes of its length lie between a value and its key.
    fn is_put(&self, before: &[u8]) -> bool {
        matches!(before, [.., KEY_END, _, _])
    }

    fn differences(&self) -> Vec<String> {
        self.model.differences()
    }

    /// Each answer was judged when it came.
    fn check(&self) -> Result<(), Failure> {
        Ok(())
    }

    fn counts(&self) -> [u64; 3] {
        *self.counts.lock()
    }

    fn write_history(&self, _: &Path) -> io::Result<()> {
        Err(io::Error::other("a harsh run records no history: the model judges each answer"))
    }
}

/// A harsh run, as its steps see it.
pub(crate) struct HarshSteps<'a> {
    pub(crate) simulation: &'a Simulation,
    pub(crate) workload: &'a HarshWorkload,
}

impl Deref for HarshSteps<'_> {
    type Target = Simulation;

    fn deref(&self) -> &Simulation {
        self.simulation
    }
}

impl HarshSteps<'_> {
    pub(crate) async fn run(self, stage: Stage, members: &BTreeSet<u8>) -> Result<(), Failure> {
        match stage {
            Stage::Formed => self.fill(members).await,
            Stage::FaultsEnd => self.recovery_keeps_all(),
            Stage::Healed => self.all_is_served(members).await,
            Stage::BeyondRepair => self.ready_members_serve().await,
            // The others keep their log for a member that is down, and ask it for their values.
            Stage::Checked if members.len() == self.cluster.machines().len() => {
                Box::pin(self.foreign_store(members)).await?;
                Box::pin(self.work_on_lost_values(members)).await?;
                Box::pin(self.space(members)).await?;
                Box::pin(self.deletes_on_full_disks(members)).await?;
                Box::pin(self.space_vanishes(members)).await?;
                Box::pin(self.stranded_member(members)).await
            }
            _ => Ok(()),
        }
    }

    fn reader(&self, node: u8) -> Option<KvReader> {
        Some(KvView::of(&*self.cluster.view(node)?).reader.clone())
    }

    /// Gives each key a value, once the cluster has value files.
    async fn fill(&self, members: &BTreeSet<u8>) -> Result<(), Failure> {
        let is_newest =
            |node: &u8| self.reader(*node).is_some_and(|it| it.cluster_version() == ClusterVersion::NEWEST);
        self.wait("the cluster has the newest version", HEAL_NS_MAX, || members.iter().all(is_newest))
            .await?;
        self.put_all((0..self.context.scenario.workload.keys).map(key_name)).await
    }

    /// Writes a new value to each of these keys.
    async fn put_all(&self, keys: impl Iterator<Item = String>) -> Result<(), Failure> {
        let client = self.workload.client(1);
        for key in keys {
            // A value that was sent twice could have two revisions.
            let put = async { while client.put(key.clone(), self.workload.new_value()).await.is_err() {} };
            if self.answer(HEAL_NS_MAX, put).await.is_none() {
                return self
                    .check_safety()
                    .and(Err(self.stuck(&format!("{key} is written"), HEAL_NS_MAX).await));
            }
        }
        self.check_safety()
    }

    /// Waits until `fault` finds nothing. If it still does after a long time, that breaks the rule.
    async fn until_right(&self, rule: &str, fault: impl Fn() -> Option<String>) -> Result<(), Failure> {
        self.right_within(HEAL_NS_MAX, rule, fault).await
    }

    /// The same if that takes a cleanup of all keys.
    async fn until_cleaned(&self, rule: &str, fault: impl Fn() -> Option<String>) -> Result<(), Failure> {
        let scenario = &self.context.scenario;
        let is_slowest =
            scenario.extreme || (is_at_most("TRIM_VERSIONS", 2) && is_at_most("TRIMS_PER_STEP", 2));
        let cleanup_ns = if is_slowest { EXTREME_CLEANUP_NS_MAX } else { HEAL_NS_MAX };
        let snapshot_ns = SNAPSHOT_STEPS_MAX * scenario.job_delays.snapshot.typical_ns();
        self.right_within(cleanup_ns + snapshot_ns, rule, fault).await
    }

    async fn right_within(
        &self,
        within_ns: u64,
        rule: &str,
        fault: impl Fn() -> Option<String>,
    ) -> Result<(), Failure> {
        let end_ns = self.context.time.now_ns() + within_ns;
        while let Some(text) = fault() {
            if self.context.time.now_ns() >= end_ns {
                let stuck = self.stuck(&text, within_ns).await;
                return Err(Failure::new(rule, stuck.detail));
            }
            self.watch_until(self.context.time.now_ns() + SECOND / 2).await?;
        }
        Ok(())
    }
}
