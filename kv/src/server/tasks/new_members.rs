//! Completes members that were added before they ran.
//!
//! `etcdctl member add` names only an address, and the node is started afterwards. So the configuration does not
//! contain the incarnation of such a member, which identifies its disk. The leader contacts the address until the node
//! answers, and then adds its incarnation, its client address and its name. Only then do the members tell the node
//! about the cluster, so a second node with the same id gets nothing.

use std::sync::{Arc, Weak};
use std::time::Duration;

use raft::clock;
use raft::core::{Change, Member, NodeId, RoleName};

use crate::server::local::Attached;
use crate::server::service::{Service, check_changes};

/// The time between two attempts to reach the new members. A node that starts and asks to join ends it early.
const PAUSE: Duration = Duration::from_millis(500);

/// Completes new members until the server is gone.
pub(crate) async fn run(service: Weak<Service>) {
    let Some(mut membership) =
        service.upgrade().and_then(|service| Some(service.local.node()?.membership.clone()))
    else {
        return;
    };
    loop {
        membership.mark_unchanged();
        let Some(strong) = service.upgrade().filter(|service| !service.local.is_stopping()) else { return };
        let clock = Arc::clone(&strong.local.clock);
        let waits = strong.complete_new_members().await;
        let raft = strong.local.node().map(|node| node.raft.clone());
        drop(strong);
        if let Some(raft) = raft
            && waits
        {
            let _ = clock::timeout(&*clock, PAUSE, raft::internal::join_requested(&raft)).await;
        } else if membership.changed().await.is_err() {
            return;
        }
    }
}

impl Service {
    /// Returns whether there are members whose disk is unknown.
    async fn complete_new_members(&self) -> bool {
        let Some(node) = self.local.node() else { return false };
        let configuration = Arc::clone(&node.membership.borrow().configuration);
        let unknown =
            |(id, member): &(&NodeId, &Member)| member.incarnation == 0 && configuration.contains(**id);
        let new_members: Vec<_> = configuration.nodes.iter().filter(unknown).collect();
        if node.leadership.borrow().role == RoleName::Leader {
            for (id, member) in &new_members {
                if let Err(reason) = self.complete_new_member(node, **id, member).await {
                    tracing::debug!(id = id.0, reason, "a new member is not complete yet");
                }
            }
        }
        !new_members.is_empty()
    }

    async fn complete_new_member(&self, node: &Attached, id: NodeId, member: &Member) -> Result<(), String> {
        let found = node.raft.probe_member(id, &member.address).await.map_err(|reason| reason.to_string())?;
        let (incarnation, address) = (found.incarnation, member.address.clone());
        let member = Member { incarnation, address, context: found.context };
        let changes = vec![Change::Update { id, member }];
        check_changes(&changes)?;
        let _one_at_a_time = self.begin_change().map_err(|reason| reason.to_string())?;
        raft::sometimes!("membership/new-member-completed");
        node.raft.change_membership(changes).await.map_err(|error| error.to_string())?;
        tracing::info!(id = id.0, "a new member has started");
        Ok(())
    }
}
