//! The plan of `raftkv recover`, for copies of all disks at the end of the faults.

use std::sync::Arc;

use kv::recovery::{DataDir, Recovery};
use kv::store::StoreKind;
use raft::core::Entry;

use super::HarshSteps;
use crate::app::kv::kv_options;
use crate::plan::Part;
use crate::random::Random;
use crate::report::Failure;

const RULE: &str = "a recovery keeps what has a copy";

/// How many of 1,000 runs check this.
const CHECKED_PER_MILLE: u32 = 400;

impl HarshSteps<'_> {
    pub(super) fn recovery_keeps_all(&self) -> Result<(), Failure> {
        let mut random = Random::stream(self.context.seed, "harsh recovery");
        if !random.chance(CHECKED_PER_MILLE) {
            return Ok(());
        }
        self.check_recovery(random)
    }

    pub(super) fn check_recovery(&self, mut random: Random) -> Result<(), Failure> {
        let dir = |node| {
            let remains = self.cluster.machine(node).remains(&self.context, random.next_u64())?;
            let kv =
                kv_options(&self.context, &remains.options, *remains.store.downcast::<StoreKind>().ok()?);
            Some(DataDir::new(Arc::new(remains.disk), remains.options.data_dir, kv))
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
            Ok(recovery) => recovery.plan().clone(),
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
        match pairs.iter().filter(is_lost).find(|pair| self.must_serve(pair)) {
            Some(pair) => Err(Failure::new(
                RULE,
                format!("it gives up {}, of which a copy is left", pair.key.escape_ascii()),
            )),
            None => Ok(()),
        }
    }
}
