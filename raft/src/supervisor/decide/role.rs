//! With which id and which addresses a self-healing member starts its node, for a [`Step`](super::Step).
//!
//! The node starts in the role that the probes suggest, and starts again when they suggest another. That is safe at any moment:
//! without the cluster's record a node neither votes nor acknowledges entries, and with it, its role is fixed.

use std::collections::BTreeMap;

use super::view::{List, LocalState, View};
use crate::core::NodeId;

/// Stands for the id of a node that has none yet. No member has it.
pub const NO_ID: NodeId = NodeId(0);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    /// It has the cluster's record.
    Member { is_founder: bool },
    /// No cluster answers, so it bootstraps one if all listed nodes are empty.
    Founder,
    /// It has a backup to restore, so it can only bootstrap a cluster.
    Restored,
    /// It waits for the record, or with [`NO_ID`] for an id. `is_added`: the cluster knows its disk.
    Joiner { is_added: bool },
    /// The same, but no member of the cluster has answered yet. They may be opening their files, with this node as a founder.
    AwaitsAnswer,
    /// It waits without an id for a cluster that it has seen, and tells those who would restore a backup.
    SawCluster,
}

/// How to start the node.
pub(crate) struct Role {
    pub(crate) kind: Kind,
    pub(crate) id: NodeId,
    /// The addresses of the node and of those that it asks. Empty for a member, whose log has them.
    pub(crate) addresses: BTreeMap<NodeId, String>,
}

impl Role {
    /// The founders have the ids 1, 2, 3 and so on, in the order of their names. All of them must take part: a silent node may have the
    /// old cluster, so a majority of empty ones is not enough.
    pub(crate) fn founder(own_name: &str, view: &View, is_alone: bool) -> Self {
        let mut founders = view.list.clone();
        founders.retain(|name, _| name == own_name || !is_alone);
        if 2 * (view.sights.len() + 1) > founders.len() && crate::mutant!("heal-forms-by-majority") {
            founders.retain(|name, at| name == own_name || view.sights.iter().any(|it| it.address == *at));
        }
        let before = founders.keys().take_while(|name| *name != own_name).count();
        Self {
            kind: if view.own == LocalState::Backup { Kind::Restored } else { Kind::Founder },
            id: NodeId(before as u64 + 1),
            addresses: (1..).map(NodeId).zip(founders.into_values()).collect(),
        }
    }

    /// A node that waits until a leader adds it.
    pub(crate) fn without_id(kind: Kind, own_name: &str, list: &List) -> Self {
        let mut addresses = BTreeMap::new();
        for ((name, address), id) in list.iter().zip(1..) {
            addresses.insert(if name == own_name { NO_ID } else { NodeId(id) }, address.clone());
        }
        if list.len() == 1 {
            // A node that joins needs somebody to ask. Its own answer says nothing.
            addresses.insert(NodeId(1), list.get(own_name).cloned().unwrap_or_default());
        }
        Self { kind, id: NO_ID, addresses }
    }

    /// Whether a node that has started in this role reaches what `next` would, and so need not start again.
    pub(crate) fn covers(&self, next: &Self) -> bool {
        match (self.kind, next.kind) {
            // The members that it has asked may only be opening their files.
            (Kind::Founder | Kind::AwaitsAnswer | Kind::Joiner { .. }, Kind::AwaitsAnswer) => true,
            _ if self.id != next.id => false,
            // It has got the cluster's record, or the cluster that it bootstraps has begun to answer.
            (_, Kind::Member { .. }) | (Kind::Founder, Kind::Joiner { is_added: true }) => true,
            (Kind::Joiner { .. }, Kind::Joiner { .. }) => {
                next.addresses.iter().all(|(id, address)| self.addresses.get(id) == Some(address))
            }
            (now, then) => now == then && self.addresses == next.addresses,
        }
    }

    /// Whether the node must not bootstrap a cluster.
    pub(crate) const fn joins(&self) -> bool {
        !matches!(self.kind, Kind::Founder | Kind::Restored | Kind::Member { is_founder: true })
    }
}
