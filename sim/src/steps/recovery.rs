//! Checks `raftkv recover` ([`kv::recovery`]): afterwards only what the plan has named is missing, and old members that return
//! do no harm.
//!
//! At the end of the faults, or beside a diverged log, some runs copy what every machine would keep in a power loss. When the run is otherwise over,
//! a few of the copies are the survivors. They are recovered, with crashes in the middle. The new cluster and the remaining
//! copies then start in a network of their own. So a disaster costs the run itself nothing.

use std::sync::Arc;

use kv::command::{KeyRange, Range};
use kv::recovery::{self, DataDir, Plan, Recovery, RecoveryError};
use kv::server::Node;
use kv::watch::{WatchError, WatchRequest};
use raft::core::{Entry, Index, LogId, NodeId, Payload};
use raft::disk::SharedDisk;
use raft::node::StopReason;
use raft::wal::{Recovered, Salvage, WalIdentity};

use super::StoreSteps;
use crate::app::apart::{self, Remains};
use crate::check::invariants::durability;
use crate::env::network::Network;
use crate::explain::{Site, difference};
use crate::random::Random;
use crate::report::Failure;
use crate::simulation::{HEAL_NS_MAX, WATCH_NS};
use crate::workload::model::{Replay, same};

/// How many of 1,000 runs check this.
const CHECKED_PER_MILLE: u32 = 200;
/// The same for the runs in which a deposed leader has a longer log than its successor.
const DIVERGED_PER_MILLE: u32 = 700;

/// The disk calls around the one that commits a recovery are among so many last ones.
const LAST_CALLS: u64 = 30;

const ONLY_NAMED: &str = "after a recovery, only what the plan named is missing";
const BREAK_IS_SEEN: &str = "watchers learn of a recovery";
const FENCED: &str = "old members stop when they reach a recovered cluster";

/// The machines at the moment when the power fails everywhere.
pub(super) struct Disaster {
    random: Random,
    /// In the order in which they are taken as survivors.
    machines: Vec<Remains>,
    survivors_min: usize,
    /// Everything that may have been acknowledged.
    committed: Vec<Entry>,
}

fn require(rule: &str, holds: bool, text: impl FnOnce() -> String) -> Result<(), Failure> {
    if holds { Ok(()) } else { Err(Failure::new(rule, text())) }
}

fn id(machine: &Remains) -> NodeId {
    machine.options.core.id
}

/// The log as a start would find it, if its store had the entries up to `stored`.
fn log(machine: &Remains, stored: Index) -> Option<Recovered> {
    durability::recovered(machine.disk.process_crash_image(), &machine.options.data_dir, id(machine), stored)
}

fn ids(entries: &[Entry]) -> Vec<LogId> {
    entries.iter().map(Entry::log_id).collect()
}

impl StoreSteps<'_> {
    /// Copies the machines that have been members, in some runs.
    pub(super) fn disaster(&self) -> Option<Disaster> {
        let mut random = Random::stream(self.context.seed, "disaster");
        random.chance(CHECKED_PER_MILLE).then_some(())?;
        self.copy_machines(random)
    }

    /// In some runs, the disaster comes now instead. The survivors are `deposed`, whose log is the longest, and the new leader.
    pub(super) fn disaster_beside_diverged(&self, deposed: u8) {
        let mut random = Random::stream(self.context.seed, "disaster beside a diverged log");
        let Some(leader) = self.cluster.leader().filter(|leader| *leader != deposed) else { return };
        if random.chance(DIVERGED_PER_MILLE)
            && let Some(mut disaster) = self.copy_machines(random)
        {
            disaster.machines.sort_by_key(|it| ![deposed, leader].contains(&(id(it).0 as u8)));
            disaster.survivors_min = disaster.machines.len().min(2);
            self.note("all machines are copied, for a recovery at the end of the run");
            *self.state.disaster.lock() = Some(disaster);
        }
    }

    /// Unless a later disaster is drawn, the run ends with a recovery in which `node` survives as it is now.
    pub(super) fn disaster_with_emptied_log(&self, node: u8) {
        let random = Random::stream(self.context.seed, "disaster with an emptied log");
        if let Some(mut disaster) = self.copy_machines(random) {
            disaster.machines.sort_by_key(|it| id(it) != NodeId(node.into()));
            self.note("all machines are copied, for a recovery at the end of the run");
            *self.state.disaster.lock() = Some(disaster);
        }
    }

    fn copy_machines(&self, mut random: Random) -> Option<Disaster> {
        let has_run = |machine: &Remains| {
            let identity = raft::identity::load(&machine.disk, &machine.options.data_dir);
            identity.ok().flatten().is_some_and(|identity| identity.log_created)
        };
        let copy = |node| apart::copy(&self.context, &self.cluster, node, random.below(u64::MAX));
        let mut machines: Vec<Remains> = self.cluster.machines().filter_map(copy).filter(has_run).collect();
        random.shuffle(&mut machines);
        let committed = self.context.invariants.rules().committed_log.entries().to_vec();
        (!machines.is_empty()).then_some(Disaster { random, machines, survivors_min: 1, committed })
    }

    pub(super) async fn recovery(&self, disaster: Disaster) -> Result<(), Failure> {
        let Disaster { mut random, mut machines, survivors_min, committed } = disaster;
        let count = survivors_min.max(1 + random.below(machines.len() as u64 / 2 + 1) as usize);
        let (survivors, _) = machines.split_at_mut(count);
        let names: Vec<String> = survivors.iter().map(|it| id(it).to_string()).collect();
        self.note(&format!("recovers from the copies of {}", names.join(" ")));
        let plan = match self.prepare(survivors) {
            Ok(recovery) => recovery.plan().clone(),
            Err(RecoveryError::Nothing { .. }) if survivors.iter().all(has_nothing) => return Ok(()),
            Err(error) => return Err(Failure::new(ONLY_NAMED, format!("there is no plan: {error}"))),
        };
        self.note(&format!(
            "{} has most: safe up to {}, kept up to {}",
            plan.chosen, plan.safe.entry, plan.last.entry
        ));
        let history = history(&plan, survivors, &committed)?;
        check_losses(&plan, survivors, &committed, &history)?;
        let expected = self.replay(&plan, &history, &committed)?;
        self.apply(&plan, survivors, &mut random)?;

        let network = apart::network(&self.context);
        let (mut chosen, old): (Vec<_>, Vec<_>) = machines.into_iter().partition(|it| id(it) == plan.chosen);
        let started = Box::pin(apart::start(&self.context, &chosen[0], &network)).await;
        let node = started
            .map_err(|error| Failure::new(ONLY_NAMED, format!("the new cluster does not start: {error}")))?;
        self.check_state(&node, &plan, &expected).await?;
        Box::pin(self.old_members_return(&old, &chosen[0], &network)).await?;
        self.check_state(&node, &plan, &expected).await?;
        Box::pin(self.work_on_recovered(node, &mut chosen[0], &network)).await
    }

    pub(super) fn prepare(&self, survivors: &[Remains]) -> Result<Recovery, RecoveryError> {
        let dirs: Vec<DataDir> = survivors.iter().map(|it| apart::data_dir(&self.context, it)).collect();
        Recovery::prepare(&dirs, &mut |_| {})
    }

    /// The model after `history`, which must have the revisions that the plan says.
    fn replay(&self, plan: &Plan, history: &[Entry], committed: &[Entry]) -> Result<Replay, Failure> {
        let mut model = Replay::new(&self.context.scenario.workload);
        let is_changed =
            |index: &&Index| committed.get(index.0 as usize - 1) != history.get(index.0 as usize - 1);
        plan.skipped.iter().filter(is_changed).for_each(|index| model.leave_out(index.0));
        let (safe, rest) = history.split_at(plan.safe.entry.index.0 as usize);
        for (entries, point) in [(safe, plan.safe), (rest, plan.last)] {
            entries.iter().for_each(|entry| model.apply(entry));
            let revision = model.revision();
            require(ONLY_NAMED, revision == point.revision, || {
                format!("the plan says {point:?}, not revision {revision}")
            })?;
        }
        Ok(model)
    }

    /// Applies the plan. After each crash the operator begins again, and must get the same plan.
    fn apply(&self, plan: &Plan, survivors: &mut [Remains], random: &mut Random) -> Result<(), Failure> {
        let failed = |error| Failure::new(ONLY_NAMED, format!("the recovery fails: {error}"));
        let at = survivors.iter().position(|it| id(it) == plan.chosen).unwrap_or_default();
        let mut calls = 0;
        // The first attempt is on a copy, and counts the disk calls.
        let (untouched, crashes) = (survivors[at].disk.process_crash_image(), random.below(4));
        for attempt in 0..=crashes + 1 {
            let (disk, crashes_now) = (survivors[at].disk.clone(), (1..=crashes).contains(&attempt));
            let recovery = match self.prepare(survivors) {
                Err(RecoveryError::Recovered { .. }) => None,
                recovery => Some(recovery.map_err(failed)?),
            };
            let again = recovery.as_ref().map_or(plan, Recovery::plan);
            require(ONLY_NAMED, again == plan, || {
                format!("after a crash, the plan is another one: {}", difference(again, plan))
            })?;
            if crashes_now {
                let is_late = random.chance(600);
                let after =
                    if is_late { calls - random.below(calls.min(LAST_CALLS)) } else { random.below(calls) };
                disk.set_crash_after(if recovery.is_some() { after } else { random.below(LAST_CALLS) });
            }
            let before = disk.calls();
            let done = match recovery {
                Some(mut recovery) => {
                    recovery.accept_loss();
                    recovery.apply(random.below(u64::MAX), &mut |_| {}).map(drop)
                }
                None => recovery::finish(&apart::data_dir(&self.context, &survivors[at])).map(drop),
            };
            done.or_else(|error| if disk.is_off() { Ok(()) } else { Err(failed(error)) })?;
            survivors[at].disk = if attempt == 0 {
                calls = disk.calls() - before;
                untouched.process_crash_image()
            } else if crashes_now && random.chance(400) {
                disk.process_crash_image()
            } else {
                disk.power_loss_image(random.below(u64::MAX))
            };
        }
        Ok(())
    }

    /// The new cluster must serve the expected keys and users, and end every watch of the old one.
    async fn check_state(&self, node: &Node, plan: &Plan, model: &Replay) -> Result<(), Failure> {
        let serves = async {
            while node.raft().read_index().await.is_err() {
                self.context.time.sleep(WATCH_NS).await;
            }
        };
        let has_served = self.answer(HEAL_NS_MAX, serves).await.is_some();
        require(ONLY_NAMED, has_served, || "the new cluster answers no read".to_owned())?;
        let all = KeyRange::Prefix("".into());
        let from = Some(plan.last.revision + 1);
        let mut watcher = node.watches().watch(&WatchRequest { from, ..WatchRequest::new(all.clone()) });
        let first = self.answer(HEAL_NS_MAX, watcher.next()).await;
        require(BREAK_IS_SEEN, matches!(first, Some(Err(WatchError::Compacted { .. }))), || {
            format!("a watch continues after revision {}", plan.last.revision)
        })?;
        // Leases may have ended since.
        let found =
            node.reader().range(&Range { revision: Some(plan.new_revision()), ..Range::of(all.clone()) });
        let compared = found
            .map_err(|error| error.to_string().into())
            .and_then(|found| same(&found.kvs, &model.pairs(&all, plan.last.revision)));
        compared
            .map_err(|difference| difference.of("the new cluster").failure(ONLY_NAMED, Site::everywhere()))?;
        let auth = node.reader().auth();
        require(ONLY_NAMED, model.has_rights(&auth), || {
            format!("the new cluster has other users than the kept entries: {auth:?}")
        })
    }

    /// Starts all other machines. They may be a majority. Each one that knows where the recovered member is must stop.
    async fn old_members_return(
        &self,
        old: &[Remains],
        chosen: &Remains,
        network: &Network,
    ) -> Result<(), Failure> {
        let mut nodes = Vec::new();
        for machine in old {
            match Box::pin(apart::start(&self.context, machine, network)).await {
                Ok(node) => nodes.push(node),
                Err(_) if machine.is_damaged => {}
                Err(error) => {
                    return Err(Failure::new(FENCED, format!("{} does not start: {error}", id(machine))));
                }
            }
        }
        let address = chosen.options.members.get(&id(chosen)).map(|own| &own.address);
        for node in &nodes {
            let knows_it = || {
                node.raft().membership().borrow().configuration.nodes.get(&id(chosen)).map(|it| &it.address)
                    == address
            };
            let forgets_it = async {
                while knows_it() {
                    self.context.time.sleep(WATCH_NS).await;
                }
            };
            let ends = async {
                tokio::select! {
                    biased;
                    reason = node.stopped() => Some(reason),
                    () = forgets_it => None,
                }
            };
            let (end, member) = (self.answer(HEAL_NS_MAX, ends).await, node.raft().id());
            let is_damaged = old.iter().any(|it| id(it) == member && it.is_damaged);
            let is_right = end
                .as_ref()
                .is_some_and(|end| end.as_ref().is_none_or(|why| **why == StopReason::Removed || is_damaged));
            require(FENCED, is_right, || {
                let what = end
                    .flatten()
                    .map_or_else(|| "still runs".to_owned(), |why| format!("has stopped: {why}"));
                let recovered = raft::identity::load(&chosen.disk, &chosen.options.data_dir).ok().flatten();
                let new = recovered.and_then(|identity| identity.cluster).map_or(0, |record| record.cluster);
                format!(
                    "{member} of cluster {} {what}\n  it can reach {}, which was recovered as cluster {}, and must refuse it as removed",
                    raft::identity::ClusterId(node.raft().cluster().unwrap_or_default()),
                    id(chosen),
                    raft::identity::ClusterId(new)
                )
            })?;
        }
        Ok(())
    }
}

fn has_nothing(machine: &Remains) -> bool {
    machine.is_damaged
        || log(machine, machine.stored).is_some_and(|log| log.entries.is_empty() && log.start == LogId::ZERO)
}

/// The entries that the plan keeps, from index 1 on: committed ones, and then those in the chosen log.
fn history(plan: &Plan, survivors: &[Remains], committed: &[Entry]) -> Result<Vec<Entry>, Failure> {
    let (safe, last) = (plan.safe.entry, plan.last.entry);
    let end = |entries: &[Entry]| entries.last().map(Entry::log_id).unwrap_or_default();
    let mut history = committed.get(..safe.index.0 as usize).unwrap_or_default().to_vec();
    require(ONLY_NAMED, end(&history) == safe, || {
        format!("the plan calls {safe} safe, which is not committed")
    })?;
    let chosen = survivors.iter().find(|it| id(it) == plan.chosen).and_then(|it| log(it, safe.index));
    let own = chosen
        .map(|log| log.entries)
        .filter(|entries| ids(entries).contains(&last) && plan.skipped.is_empty());
    let entries = own.or_else(|| mended(plan, survivors)).into_iter().flatten();
    history.extend(entries.filter(|entry| entry.index > safe.index && entry.index <= last.index));
    for entry in history.iter_mut().filter(|entry| plan.skipped.contains(&entry.index)) {
        entry.payload = Payload::Noop;
    }
    require(ONLY_NAMED, plan.skipped.is_empty() || survivors.iter().any(|it| it.is_damaged), || {
        format!("the plan skips {:?}, but nothing is damaged", plan.skipped)
    })?;
    require(ONLY_NAMED, end(&history) == last && history.len() as u64 == last.index.0, || {
        format!("the plan keeps {last}, which the log of {} does not lead to", plan.chosen)
    })?;
    Ok(history)
}

/// The entries after the safe one, from the damaged logs of the survivors.
fn mended(plan: &Plan, survivors: &[Remains]) -> Option<Vec<Entry>> {
    let mut salvage = Salvage::default();
    for machine in survivors {
        let (disk, dir): (SharedDisk, _) =
            (Arc::new(machine.disk.process_crash_image()), &machine.options.data_dir);
        let identity = raft::identity::load(&*disk, dir).ok()??;
        let owner =
            WalIdentity { cluster: plan.cluster, member: identity.member, incarnation: identity.incarnation };
        // A log records the last entry that it has lost. That confirms the entries before it, even behind a damaged header.
        let lost = log(machine, machine.stored).and_then(|log| log.damage).map(|damage| damage.last);
        let confirming: Vec<LogId> = lost.into_iter().chain([plan.safe.entry]).collect();
        salvage.add(&disk, &dir.join("logs"), owner, None, &confirming).ok()?;
    }
    let LogId { index, term } = plan.last.entry;
    let log = salvage.mend().into_iter().flatten().find(|log| log.term_at(index) == Some(term))?;
    Some(log.batches(plan.safe.entry.index, index, u64::MAX).flatten().flatten().collect())
}

/// Compares the kept entries with the logs that no fault has damaged, and with the committed entries.
fn check_losses(
    plan: &Plan,
    survivors: &[Remains],
    committed: &[Entry],
    history: &[Entry],
) -> Result<(), Failure> {
    let (kept, safe) = (ids(history), plan.safe.entry);
    for (machine, report) in survivors.iter().zip(&plan.survivors).filter(|(machine, _)| !machine.is_damaged)
    {
        let Some(log) = log(machine, machine.stored) else { continue };
        let held = ids(&log.entries);
        let is_missing =
            |entry: &&LogId| entry.index > safe.index && kept.get(entry.index.0 as usize - 1) != Some(entry);
        let missing: Vec<_> = held.iter().filter(is_missing).collect();
        let last = held.last().copied().unwrap_or(log.prev);
        // Its entries may go only if the kept log is more up to date, or if they branch off before a committed entry.
        let may_miss = last < plan.last.entry || (log.prev.index < safe.index && !held.contains(&safe));
        require(
            ONLY_NAMED,
            missing.len() as u64 == report.dropped && (missing.is_empty() || may_miss),
            || {
                let (count, member, dropped) = (missing.len(), report.member, report.dropped);
                let first = missing.first().map(|first| format!(", from {first} on")).unwrap_or_default();
                if count as u64 == dropped {
                    return format!(
                        "the plan keeps the entries of {} up to {}. But the log of {member} ends with {last}, which is more up to date",
                        plan.chosen, plan.last.entry
                    );
                }
                format!(
                    "the plan keeps the log of {} up to {}, and counts {dropped} dropped entries of {member}. That log ends with \
                     {last}, and has {count} entries that are not kept{first}",
                    plan.chosen, plan.last.entry
                )
            },
        )?;
    }
    // Damage to the last write of a log cannot be told from a crash before it.
    let is_claimed = plan.is_complete && survivors.iter().all(|machine| !machine.is_damaged);
    require(ONLY_NAMED, !is_claimed || kept.starts_with(&ids(committed)), || {
        format!(
            "the plan says that nothing is lost, and keeps the log of {} up to {}, but {:?} was committed",
            plan.chosen,
            plan.last.entry,
            committed.last().map(Entry::log_id)
        )
    })
}
