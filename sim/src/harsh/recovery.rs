//! Runs `raftkv recover` on copies of all disks, and judges its plan.

use kv::command::{KeyRange, Range};
use kv::recovery::{DataDir, Plan, Recovery, RecoveryError};
use raft::core::Entry;

use super::HarshSteps;
use crate::app::apart;
use crate::plan::Part;
use crate::random::Random;
use crate::report::Failure;
use crate::simulation::HEAL_NS_MAX;

const RULE: &str = "a recovery keeps what has a copy";

/// How many of 1,000 runs check this.
const CHECKED_PER_MILLE: u32 = 400;

fn failed(error: RecoveryError) -> Failure {
    Failure::new(RULE, format!("the recovery fails: {error}"))
}

fn carry_out(mut recovery: Recovery, random: &mut Random) -> Result<Plan, Failure> {
    let plan = recovery.plan().clone();
    recovery.accept_loss();
    recovery.apply(random.next_u64(), &mut |_| {}).map_err(failed)?;
    Ok(plan)
}

impl HarshSteps<'_> {
    pub(super) fn recovery_keeps_all(&self) -> Result<(), Failure> {
        let mut random = Random::stream(self.context.seed, "harsh recovery");
        if !random.chance(CHECKED_PER_MILLE) {
            return Ok(());
        }
        self.check_recovery(random)
    }

    /// Carries out a recovery from copies of the disks of a cluster that works. The result must have each value that its plan keeps.
    pub(super) async fn recover_and_read(&self, mut random: Random) -> Result<(), Failure> {
        let copy = |node| apart::copy(&self.context, &self.cluster, node, random.next_u64());
        let machines: Vec<_> = self.cluster.machines().filter_map(copy).collect();
        let pairs = self.workload.pairs();
        let dirs: Vec<DataDir> = machines.iter().map(|it| apart::data_dir(&self.context, it)).collect();
        let plan = carry_out(Recovery::prepare(&dirs, &mut |_| {}).map_err(failed)?, &mut random)?;

        let chosen =
            machines.iter().find(|it| it.options.core.id == plan.chosen).expect("a survivor is chosen");
        let started = Box::pin(apart::start(&self.context, chosen, &apart::network(&self.context))).await;
        let node = started
            .map_err(|error| Failure::new(RULE, format!("the new cluster does not start: {error}")))?;
        let is_loaded = || node.reader().revision() >= plan.new_revision();
        self.wait("the recovered cluster loads its state", HEAL_NS_MAX, is_loaded).await?;
        for pair in pairs.iter().filter(|pair| plan.lost.iter().all(|lost| lost.key != pair.key)) {
            let found = node.reader().range(&Range::of(KeyRange::Key(pair.key.clone())));
            if !found.is_ok_and(|found| found.kvs.first() == Some(pair)) {
                let text = format!(
                    "the plan keeps {}, but the new cluster does not serve it",
                    pair.key.escape_ascii()
                );
                return Err(Failure::new(RULE, text));
            }
        }
        node.shutdown().await;
        Ok(())
    }

    pub(super) fn check_recovery(&self, mut random: Random) -> Result<(), Failure> {
        let dir = |node| {
            let machine = apart::copy(&self.context, &self.cluster, node, random.next_u64())?;
            Some(apart::data_dir(&self.context, &machine))
        };
        let dirs: Vec<DataDir> = self.cluster.machines().filter_map(dir).collect();
        let was_hit = |node, part| self.cluster.machine(node).was_hit(part);
        // Such a member can lead to a state that has every committed entry, if its log has it.
        let is_sound = |node: &u8| {
            let has_state = !was_hit(*node, Part::Store) || !was_hit(*node, Part::Snapshot);
            has_state && !was_hit(*node, Part::Log) && !was_hit(*node, Part::Other)
        };
        let sound = self.cluster.machines().filter(is_sound).count();
        let plan = match Recovery::prepare(&dirs, &mut |_| {}) {
            Ok(recovery) => carry_out(recovery, &mut random)?,
            Err(error) if sound == 0 => {
                self.note(&format!("a recovery would find nothing: {error}"));
                return Ok(());
            }
            Err(error) => return Err(Failure::new(RULE, format!("there is no plan: {error}"))),
        };
        let entries = self.context.invariants.rules().committed_log.entries().to_vec();
        // A longer log of an earlier term lacks committed entries too.
        let end = plan.last.entry;
        if let Some(first) = entries.iter().find(|entry| entry.index > end.index || entry.term > end.term) {
            let is_admitted = !plan.is_complete || plan.destroyed.is_some();
            if 2 * sound > dirs.len() || !is_admitted {
                let text = format!("it ends with {end}, and lacks the committed entry {}", first.log_id());
                return Err(Failure::new(RULE, text));
            }
            return Ok(());
        }
        let has = |entry: &&Entry| {
            let mut sound = plan.survivors.iter().filter(|it| is_sound(&(it.member.0 as u8)));
            sound.any(|it| it.last.is_some_and(|last| last.term >= entry.term && last.index >= entry.index))
        };
        if let Some(entry) =
            plan.skipped.iter().filter_map(|index| entries.get(index.0 as usize - 1)).find(has)
        {
            return Err(Failure::new(
                RULE,
                format!("it leaves out {}, which an undamaged log has", entry.log_id()),
            ));
        }
        let pairs = self.workload.pairs();
        let is_lost = |pair: &&kv::command::KeyValue| {
            plan.lost.iter().any(|it| (&it.key, it.revision) == (&pair.key, pair.mod_revision))
        };
        let Some(pair) = pairs.iter().filter(is_lost).find(|pair| self.must_serve(pair)) else {
            return Ok(());
        };
        let survivors: Vec<String> = plan.survivors.iter().map(|it| it.member.to_string()).collect();
        let text = format!(
            "it gives up {} of revision {}, but {}\n  it has chosen {} of the survivors {}",
            pair.key.escape_ascii(),
            pair.mod_revision,
            self.copies_of(pair),
            plan.chosen,
            survivors.join(" ")
        );
        Err(Failure::new(RULE, text))
    }
}
