//! The steps that a run of the key-value store has beside the engine's. Most of them happen in a part of the runs.

mod calm;
mod damaged_everywhere;
mod damaged_values;
mod forwarding;
mod healing;
mod invalid_frames;
mod member_api;
mod member_space;
mod race_rights;
mod race_watches;
mod races;
mod recovered;
mod recovery;
mod spare_members;
mod takeover;
mod value_files;

use std::collections::BTreeSet;
use std::ops::Deref;

use kv::server::memory::Pool;
use kv::state_machine::KvReader;
use parking_lot::Mutex;
use sim_engine::operator::{self, sites};

use crate::plan::Act;
use crate::report::Failure;
use crate::simulation::{HEAL_NS_MAX, Simulation, Stage};
use crate::workload::client::SimClient;
use crate::workload::etcd_api::{self, EtcdClients};
use crate::workload::model::Model;
use crate::workload::view::KvView;

/// What the steps of a run remember.
#[derive(Default)]
pub(crate) struct StepState {
    disaster: Mutex<Option<recovery::Disaster>>,
    /// The nodes whose value files a fault has damaged.
    damaged_values: Mutex<BTreeSet<u8>>,
    races: Mutex<races::RaceClients>,
}

/// A run of the key-value store, as its steps see it.
pub(crate) struct StoreSteps<'a> {
    pub(crate) simulation: &'a Simulation,
    pub(crate) etcd: Option<&'a EtcdClients>,
    /// Makes a client of these nodes whose operations are judged like those of the plan.
    pub(crate) judged_client: &'a (dyn Fn(Vec<u8>) -> SimClient + Sync),
    pub(crate) model: &'a Model,
    pub(crate) state: &'a StepState,
}

impl Deref for StoreSteps<'_> {
    type Target = Simulation;

    fn deref(&self) -> &Simulation {
        self.simulation
    }
}

impl StoreSteps<'_> {
    pub(crate) async fn run(self, stage: Stage, healed: &BTreeSet<u8>) -> Result<(), Failure> {
        let only_node = || *healed.first().expect("this stage is about one node");
        match stage {
            Stage::Provoke(step) => Box::pin(self.provoke(step, only_node())).await?,
            Stage::Compete(rival) => Box::pin(self.compete(rival, only_node())).await?,
            Stage::Held(step) => self.start_bystanders(step, only_node()).await,
            Stage::LogEmptied => self.disaster_with_emptied_log(only_node()),
            Stage::Diverged => self.disaster_beside_diverged(only_node()),
            Stage::RaceEnded => Box::pin(self.end_race(healed)).await?,
            Stage::Calm => Box::pin(self.calm(healed)).await?,
            Stage::FaultsEnd => {
                if let Some(disaster) = self.disaster() {
                    *self.state.disaster.lock() = Some(disaster);
                }
            }
            Stage::Healed if etcd_api::is_used(&self.context) => {
                Box::pin(self.invalid_frame()).await?;
                Box::pin(self.forwarding(healed)).await?;
                Box::pin(self.member_api(healed)).await?;
            }
            Stage::Checked => {
                self.histories_are_whole(healed)?;
                self.memory_is_returned(healed).await?;
                Box::pin(self.damaged_values(healed)).await?;
                Box::pin(self.damaged_everywhere(healed)).await?;
                let disaster = self.state.disaster.lock().take();
                if let Some(disaster) = disaster {
                    Box::pin(self.recovery(disaster)).await?;
                }
                if self.context.operator.is_empty() && !Box::pin(self.member_space(healed)).await? {
                    Box::pin(self.spare_members(healed)).await?;
                }
                self.operator().await?;
            }
            Stage::Operator => self.operator().await?,
            _ => {}
        }
        Ok(())
    }

    /// Must come last in a run, because it pauses the run's nodes.
    async fn operator(&self) -> Result<(), Failure> {
        if !self.context.operator.is_empty() {
            self.cluster.machines().for_each(|node| _ = self.cluster.machine(node).pause());
        }
        Box::pin(operator::run(&self.context, healing::Store, &self.context.operator)).await?;
        for &step in self.context.operator.iter().filter(|step| step.act.has_two_sites()) {
            match step.act {
                Act::CutSites => Box::pin(sites::run(&self.context, step.seed)).await?,
                _ => Box::pin(takeover::run(&self.context, step)).await?,
            }
        }
        Ok(())
    }

    fn kv_reader(&self, node: u8) -> Option<KvReader> {
        Some(KvView::of(&*self.cluster.view(node)?).reader.clone())
    }

    /// The clients have read their answers, so nothing may be charged for them, and nothing may wait for room.
    async fn memory_is_returned(&self, healed: &BTreeSet<u8>) -> Result<(), Failure> {
        let what_is_held = |node: &u8| {
            let view = self.cluster.view(*node)?;
            let memory = &KvView::of(&*view).memory;
            let mut answers = memory.pools().filter(|(pool, ..)| matches!(pool, Pool::Large | Pool::Events));
            if let Some((pool, used, size)) = answers.find(|(_, used, _)| *used > 0) {
                return Some(format!("n{node} still charges {used} of {size} bytes to the pool {pool:?}"));
            }
            (memory.waiting() > 0)
                .then(|| format!("on n{node}, {} requests wait for memory", memory.waiting()))
        };
        let held = || healed.iter().find_map(what_is_held);
        let what = "the memory for answers is returned";
        self.wait(what, HEAL_NS_MAX, || held().is_none()).await.map_err(|mut failure| {
            failure.detail =
                failure.detail.replacen(what, &format!("{what}; {}", held().unwrap_or_default()), 1);
            failure
        })
    }

    /// Every member must have each revision that is not compacted, whether it has applied it or got it in a snapshot.
    fn histories_are_whole(&self, healed: &BTreeSet<u8>) -> Result<(), Failure> {
        let mut readers =
            self.members_of(healed).into_iter().filter_map(|node| Some((node, self.kv_reader(node)?)));
        readers.try_for_each(|(node, reader)| {
            self.model.now().check_history(node, &reader, 1..=reader.revision())
        })
    }
}
