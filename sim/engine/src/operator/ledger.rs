//! Which cluster has acknowledged which write, and the rules that follow from that.

use std::collections::{BTreeMap, BTreeSet};

use raft::core::NodeId;
use raft::identity::ClusterId;
use raft::lineage::supersedes;

use crate::report::Failure;
use crate::simulation::SECOND;

pub(super) const NOTHING_DISCARDED: &str = "automation discards no acknowledged write";
pub(super) const ONE_CLUSTER: &str = "members that reach each other acknowledge writes for one cluster";

/// Members have this long to notice each other after the operator has started or connected them.
const GRACE_NS: u64 = 4 * SECOND;

/// Keys, by their numbers.
pub type Keys = BTreeSet<u32>;

/// The pod and the cluster that have acknowledged a write, and when it was sent.
#[derive(Clone, Copy)]
pub(super) struct Receipt {
    pub(super) pod: usize,
    pub(super) cluster: u128,
    pub(super) sent_ns: u64,
}

#[derive(Default)]
pub(super) struct Ledger {
    last_key: u32,
    acknowledged: BTreeMap<u128, Keys>,
    /// Who has acknowledged each key.
    receipts: BTreeMap<u32, Receipt>,
    /// The acknowledged keys that the operator has not given up.
    owed: Keys,
    /// The keys that any member of each cluster has applied.
    applied: BTreeMap<u128, Keys>,
    /// The ids that any configuration has removed.
    removed: BTreeSet<(u128, NodeId)>,
    /// The members that have given up their files, with the keys in them.
    set_aside: Vec<(u128, NodeId, Keys)>,
    /// When the operator has last changed anything, and the cluster that has acknowledged writes after the grace.
    calm: (u64, Option<u128>),
}

impl Ledger {
    pub(super) const fn next_key(&mut self) -> u32 {
        self.last_key += 1;
        self.last_key
    }

    pub(super) const fn disturb(&mut self, now_ns: u64) {
        self.calm = (now_ns, None);
    }

    /// `is_judged`: the pods reach each other and have the whole list.
    pub(super) fn acknowledge(&mut self, key: u32, receipt: Receipt, is_judged: bool) -> Result<(), Failure> {
        let Receipt { cluster, sent_ns, .. } = receipt;
        self.receipts.insert(key, receipt);
        self.acknowledged.entry(cluster).or_default().insert(key);
        self.owed.insert(key);
        if !is_judged || sent_ns < self.calm.0 + GRACE_NS {
            return Ok(());
        }
        match *self.calm.1.get_or_insert(cluster) {
            other if other == cluster => Ok(()),
            other => Err(Failure::new(
                ONE_CLUSTER,
                format!("both {} and {} do", ClusterId(other), ClusterId(cluster)),
            )),
        }
    }

    /// Says when and by whom a key was acknowledged.
    pub(super) fn origin(&self, key: u32) -> String {
        let Receipt { pod, cluster, sent_ns } = self.receipts[&key];
        let seconds = sent_ns as f64 / SECOND as f64;
        format!("it was sent at {seconds:.3} s, and p{pod} of cluster {} acknowledged it", ClusterId(cluster))
    }

    /// Names the acknowledged writes that were sent since this time.
    pub(super) fn describe_since(&self, since_ns: u64) -> String {
        let receipts = self.receipts.iter().filter(|(_, receipt)| receipt.sent_ns >= since_ns);
        let keys: Keys = receipts.map(|(key, _)| *key).collect();
        match keys.first().zip(keys.last()) {
            Some((first, last)) => format!("{} acknowledged writes, from k{first} to k{last}", keys.len()),
            None => "the newest entries".to_owned(),
        }
    }

    pub(super) fn has_acknowledged(&self, cluster: u128) -> bool {
        self.acknowledged.contains_key(&cluster)
    }

    pub(super) fn owed(&self) -> Keys {
        self.owed.clone()
    }

    /// The operator gives up all writes so far but these.
    pub(super) fn keep_only(&mut self, keys: &Keys) {
        self.owed.retain(|key| keys.contains(key));
    }

    pub(super) fn applied(&mut self, cluster: u128, keys: &Keys) {
        self.applied.entry(cluster).or_default().extend(keys);
    }

    pub(super) fn removed(&mut self, cluster: u128, ids: &BTreeSet<NodeId>) {
        self.removed.extend(ids.iter().map(|id| (cluster, *id)));
    }

    /// Whether a configuration has removed this member, or a recovery of its cluster has run.
    pub(super) fn is_replaced(&self, cluster: u128, id: NodeId) -> bool {
        self.removed.contains(&(cluster, id)) || self.applied.keys().any(|other| supersedes(*other, cluster))
    }

    pub(super) fn set_aside(&mut self, cluster: u128, id: NodeId, keys: Keys) {
        self.set_aside.push((cluster, id, keys));
    }

    /// Each member that has given up its files was removed, or a recovered cluster has the acknowledged writes in them.
    pub(super) fn check_set_aside(&mut self) -> Result<(), Failure> {
        for (cluster, id, keys) in std::mem::take(&mut self.set_aside) {
            if self.removed.contains(&(cluster, id)) {
                continue;
            }
            let written =
                || keys.iter().filter(|key| self.acknowledged.values().any(|all| all.contains(key)));
            let successors = self.applied.iter().filter(|(other, _)| supersedes(**other, cluster));
            match successors.map(|(_, has)| written().find(|key| !has.contains(key))).min() {
                None => {
                    return Err(Failure::new(
                        "only a removed member gives up its data",
                        format!("{id} was a member"),
                    ));
                }
                Some(Some(key)) => {
                    return Err(Failure::new(
                        NOTHING_DISCARDED,
                        format!("{id} had k{key}, which no recovery has; {}", self.origin(*key)),
                    ));
                }
                Some(None) => {}
            }
        }
        Ok(())
    }
}
