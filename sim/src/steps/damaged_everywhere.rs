//! Damages a different value on every member at once, and then has one entry use all of these values. In most runs a second fault
//! comes during the repair. Two rules judge the run:
//!
//! - *Conservation*: a node removes no store and no snapshot before it has a replacement, so it cannot remove a last copy.
//! - *Recovery*: every key of which a copy is left is served again by every member, without an operator.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use kv::command::{
    Command, CommandBody, Compare, CompareTarget, DeleteRange, KeyRange, Operation, OperationResult, Put,
    Range, Relation, Response, Txn, TxnOperation,
};
use raft::core::Index;

use super::StoreSteps;
use super::damaged_values::failure;
use crate::cluster::Unsynced;
use crate::cluster::healed_nodes::is_enough;
use crate::plan::DamagedFile;
use crate::random::Random;
use crate::report::Failure;
use crate::simulation::{HEAL_NS_MAX, SECOND, WATCH_NS};
use crate::workload::view::KvView;

/// How many of 1,000 runs check this, if they can.
const CHECKED_PER_MILLE: u32 = 400;
/// Large enough for a value file. Random bytes are stored as they are.
const VALUE_BYTES: usize = 600;
/// Each member has one key with this prefix, whose value it loses.
const USED: &str = "damaged/used/";
/// A key that no fault touches.
const INTACT: &str = "damaged/intact";

type Pairs = BTreeMap<Bytes, Bytes>;

/// What else goes wrong.
#[derive(Clone, Copy, Debug)]
enum SecondFault {
    None,
    /// All members lose power while the entry waits.
    Crash,
    /// The member is cut off until the others have compacted the value that it needs.
    Compacted(u8),
    /// The member loses its store, and its snapshot shares the damaged value or is damaged too.
    LostStore(u8),
}

fn key_of(node: u8) -> Bytes {
    format!("{USED}{node}").into()
}

impl StoreSteps<'_> {
    pub(super) async fn damaged_everywhere(&self, healed: &BTreeSet<u8>) -> Result<(), Failure> {
        let (mut random, members) =
            (Random::stream(self.context.seed, "damaged everywhere"), self.members_of(healed));
        let can_check = members.len() > 1
            && self.context.scenario.leaders_can_last()
            && members.iter().all(|node| self.kv_reader(*node).is_some());
        if !random.chance(CHECKED_PER_MILLE) || !can_check {
            return Ok(());
        }
        let keys = members.iter().map(|node| key_of(*node)).chain([INTACT.into()]);
        let mut pairs: Pairs =
            keys.map(|key| (key, (0..VALUE_BYTES).map(|_| random.below(256) as u8).collect())).collect();
        if !self.store_everywhere(healed, &pairs).await? {
            return Ok(());
        }
        let fault = self.second_fault(healed, &members, &mut random);
        self.note(&format!("each member gets a different damaged value; second fault: {fault:?}"));
        if let SecondFault::Compacted(node) | SecondFault::LostStore(node) = fault {
            self.set_cut_off(node, true);
        }
        // The model reads each new value once, and must find it intact.
        self.check_safety()?;
        for &node in &members {
            self.flip_value(node, &pairs[&key_of(node)]);
        }
        if let SecondFault::LostStore(node) = fault {
            self.lose_store(node, &pairs).await?;
            self.set_cut_off(node, false);
        }
        let crash_ns = matches!(fault, SecondFault::Crash).then(|| random.below(SECOND / 10));
        let crash = async {
            let Some(after_ns) = crash_ns else { return };
            self.context.time.sleep(after_ns).await;
            members.iter().for_each(|node| self.cluster.crash(*node, false, Unsynced::Lost));
            members.iter().for_each(|node| self.cluster.start(*node));
        };
        futures_util::future::join(self.use_values(&pairs), crash).await.0?;
        if let SecondFault::Compacted(node) = fault {
            self.compact_used().await?;
            pairs.retain(|key, _| key == INTACT);
            self.set_cut_off(node, false);
        }
        self.all_is_served(&members, &pairs).await?;
        self.convergence(healed).await
    }

    /// Writes the pairs, and has them in the value files and the snapshot of each member. Returns false if the cluster refuses them,
    /// or has no value files.
    async fn store_everywhere(&self, healed: &BTreeSet<u8>, pairs: &Pairs) -> Result<bool, Failure> {
        for (key, value) in pairs {
            let put = Operation::Put(Put::new(key.clone(), value.clone()));
            if !matches!(self.operate(put).await, Some(Response::Done { .. })) {
                return Ok(false);
            }
        }
        self.convergence(healed).await?;
        for node in self.members_of(healed) {
            let Some(view) = self.cluster.view(node) else { return Ok(false) };
            let applied = view.applied().index;
            self.answer(HEAL_NS_MAX, self.checkpoint_of(node, applied)).await;
            self.answer(HEAL_NS_MAX, view.raft().read_snapshot(applied)).await;
            if !pairs.values().all(|value| self.has_value(node, value)) {
                return Ok(false);
            }
        }
        Ok(true)
    }

    fn second_fault(&self, healed: &BTreeSet<u8>, members: &[u8], random: &mut Random) -> SecondFault {
        let node = *random.pick(members);
        let others = healed.iter().copied().filter(|other| *other != node).collect();
        // Each of the others must find its value without this member.
        let can_miss =
            members.len() > 2 && is_enough(&others, &BTreeSet::new(), &self.cluster.configurations_in_play());
        match random.below(4) {
            0 if can_miss => SecondFault::Compacted(node),
            1 if members.len() > 2 => SecondFault::LostStore(node),
            2 => SecondFault::Crash,
            _ => SecondFault::None,
        }
    }

    /// Proposes an idempotent operation until a leader answers. Reads no value, so an entry is the first to find the damage.
    async fn operate(&self, operation: Operation) -> Option<Response> {
        let command = Command { cluster_time_ms: 0, body: CommandBody::of(operation) }.encode();
        let end_ns = self.context.time.now_ns() + HEAL_NS_MAX;
        while self.context.time.now_ns() < end_ns {
            let view = self.cluster.leader().and_then(|leader| self.cluster.view(leader));
            let raft = view.map(|view| KvView::of(&*view).raft.clone());
            if let Some(raft) = raft
                && let Some(Ok(response)) = self.answer(10 * SECOND, raft.propose(command.clone())).await
            {
                return Some(response);
            }
            self.context.time.sleep(WATCH_NS).await;
        }
        None
    }

    /// Compares all values in one transaction.
    async fn use_values(&self, pairs: &Pairs) -> Result<(), Failure> {
        let compare = |(key, value): (&Bytes, &Bytes)| {
            Compare::of(key.clone(), Relation::Equal, CompareTarget::Value(value.clone()))
        };
        let success = vec![TxnOperation::Put(Put::new("compared", "all"))];
        let txn = Txn { compares: pairs.iter().map(compare).collect(), success, failure: Vec::new() };
        match self.operate(Operation::Txn(txn)).await {
            Some(Response::Done { result: OperationResult::Txn { succeeded: true, .. }, .. }) => Ok(()),
            answer => {
                let text = format!("a comparison of the damaged values gets {answer:?}; {}", self.describe());
                Err(self.check_safety().err().unwrap_or_else(|| Failure::new("recovery", text)))
            }
        }
    }

    /// Deletes and compacts the values that are damaged somewhere.
    async fn compact_used(&self) -> Result<(), Failure> {
        let delete = DeleteRange { range: KeyRange::Prefix(USED.into()), prev_kv: false };
        let deleted = self.operate(Operation::DeleteRange(delete)).await;
        let Some(Response::Done { revision, .. }) = deleted else {
            return Err(Failure::new(
                "recovery",
                format!("a deletion gets {deleted:?}; {}", self.describe()),
            ));
        };
        self.operate(Operation::Compact { revision }).await;
        self.context.time.sleep(SECOND).await;
        Ok(())
    }

    /// Restarts a member that is cut off without its store, twice. It can get no replacement, so it must remove nothing.
    async fn lose_store(&self, node: u8, pairs: &Pairs) -> Result<(), Failure> {
        let intact: Vec<_> = pairs.iter().filter(|(_, value)| self.has_value(node, value)).collect();
        let had_snapshot = self.has_snapshot(node);
        self.cluster.crash(node, false, Unsynced::Lost);
        self.cluster.damage(node, DamagedFile::Store);
        // Otherwise it loads the snapshot, although that shares the damaged value.
        if Random::stream(self.context.seed, "lost snapshot").chance(700) {
            self.cluster.damage(node, DamagedFile::Snapshot);
        }
        for _ in 0..2 {
            self.cluster.crash(node, false, Unsynced::Lost);
            self.cluster.start(node);
            self.wait(&format!("n{node} starts"), HEAL_NS_MAX, || self.cluster.view(node).is_some()).await?;
            self.context.time.sleep(2 * SECOND).await;
            let has_state = self.cluster.view(node).is_some_and(|view| view.applied().index > Index::ZERO);
            if let Some((key, _)) =
                intact.iter().find(|(_, value)| !has_state && !self.has_value(node, value))
            {
                return Err(failure(
                    "conservation",
                    node,
                    format!("has no state, and has removed its copy of {key:?}"),
                ));
            }
            if had_snapshot && !self.has_snapshot(node) {
                return Err(failure("conservation", node, "has removed its snapshot, and has no other one"));
            }
        }
        Ok(())
    }

    /// Waits until each member serves exactly these pairs, and has no damage left.
    async fn all_is_served(&self, members: &[u8], pairs: &Pairs) -> Result<(), Failure> {
        let serves = |node: &u8| {
            let Some(reader) = self.kv_reader(*node) else { return false };
            let found = reader.range(&Range::of(KeyRange::Prefix("damaged/".into())));
            found.is_ok_and(|found| found.kvs.iter().map(|kv| (&kv.key, &kv.value)).eq(pairs))
                && reader.verify_values().is_ok()
                && reader.value_stats().damaged_files == 0
        };
        let served =
            self.wait("all keys with an intact copy are served", HEAL_NS_MAX, || members.iter().all(serves));
        served.await.map_err(|stuck| {
            self.check_safety().err().unwrap_or_else(|| Failure::new("recovery", stuck.detail))
        })
    }
}
