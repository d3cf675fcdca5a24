//! Sends to the other members, and decides which nodes the transport must reach.
//!
//! The transport reaches the members of the newest configuration in the log (rule 10), and some former members: until
//! their removal is committed, while one of them leads (§4.2.2), and while this node leads and still has to send them
//! the configuration that removes them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use crate::core::{Configuration, Index, Message, MessageBody, NodeId, Raft, Term};
use crate::outdated_log::is_only_voter;
use crate::snapshot::SnapshotFile;
use crate::transport::{PeerState, Transport};

use super::handle::RaftHandle;
use super::options::Observer;

/// The transport, and the nodes that it reaches.
pub(crate) struct Peers {
    transport: Transport,
    /// The members' addresses from this node's own options.
    addresses: BTreeMap<NodeId, String>,
    observer: Option<Arc<dyn Observer>>,
    reached: Reached,
    /// See [`unstored_newcomers`].
    held_off: BTreeSet<NodeId>,
}

/// Nodes outside the configuration: those that are still reached, and those that may be told that they were removed.
#[derive(Debug, Default, PartialEq, Eq)]
struct Reached {
    retained: BTreeSet<NodeId>,
    removed: BTreeSet<NodeId>,
}

impl Peers {
    pub(crate) fn new(
        transport: Transport,
        addresses: BTreeMap<NodeId, String>,
        observer: Option<Arc<dyn Observer>>,
    ) -> Self {
        Self { transport, addresses, observer, reached: Reached::default(), held_off: BTreeSet::new() }
    }

    /// See [`Transport::note_append`].
    pub(crate) fn note_append(&self) {
        self.transport.note_append();
    }

    pub(crate) fn send(&self, message: Message) {
        if let Some(observer) = &self.observer {
            observer.sent(&message);
        }
        self.transport.send(message);
    }

    /// Sends a message that is not part of consensus. Observers do not see it.
    pub(crate) fn tell(&self, message: Message) {
        self.transport.send(message);
    }

    pub(crate) fn send_snapshot(&self, from: NodeId, to: NodeId, term: Term, file: SnapshotFile) {
        if let Some(observer) = &self.observer {
            let body = MessageBody::InstallSnapshot { meta: file.meta.clone() };
            observer.sent(&Message { from, to, term, body });
        }
        self.transport.send_snapshot(to, term, file);
    }

    /// Whether a snapshot did not fit on the disk since the last call.
    pub(crate) fn take_snapshot_refusal(&self) -> bool {
        self.transport.take_snapshot_refusal()
    }

    /// Whether a part of a snapshot was stored since the last call.
    pub(crate) fn take_snapshot_progress(&self) -> bool {
        self.transport.take_snapshot_progress()
    }

    pub(crate) fn snapshot_sender(&self) -> Option<NodeId> {
        self.transport.snapshot_sender()
    }

    pub(crate) fn snapshot_delay(&self) -> Duration {
        self.transport.snapshot_delay()
    }

    /// Updates the nodes that the transport reaches. `changed`: the configuration in force has changed.
    pub(crate) fn follow(&mut self, raft: &Raft, changed: bool) {
        self.held_off = unstored_newcomers(raft);
        self.transport.hold_off(self.held_off.clone());
        self.transport.set_committed_member(is_own_addition_committed(raft));
        let reached = Reached { retained: retained(raft), removed: removed(raft) };
        if changed || reached != self.reached {
            let (configuration, removed) = (raft.configuration(), reached.removed.clone());
            self.transport.set_members(configuration, &self.addresses, &reached.retained, removed);
            self.reached = reached;
        }
    }

    /// See [`Transport::set_leadership`].
    pub(crate) fn set_leadership(&self, has_leader: bool, raft: &Raft) {
        self.transport.set_leadership(has_leader, raft.last_log_id());
    }

    /// Whether some nodes are reached that may soon not be needed, or may soon join.
    pub(crate) fn is_in_transition(&self) -> bool {
        !self.reached.retained.is_empty() || !self.held_off.is_empty()
    }

    pub(crate) async fn shutdown(&self) {
        self.transport.shutdown().await;
    }
}

impl<R: Send + 'static> RaftHandle<R> {
    /// Whether this node reaches each other member, and why not.
    #[must_use]
    pub fn peer_states(&self) -> Vec<PeerState> {
        self.context.caller.peer_states()
    }

    /// Tells this start of the node from that of a copy.
    pub(crate) fn nonce(&self) -> u64 {
        self.context.caller.nonce()
    }

    /// The address of the last member of this node's cluster that has called, even if it wanted another member.
    pub(crate) fn last_caller(&self) -> Option<String> {
        self.context.caller.last_caller()
    }

    /// Looks for members that have moved, until the node stops. Run it as a task.
    ///
    /// Without it, two members find each other only if one of them knows the other's address. With it, this node also asks the
    /// members that it reaches, and tries `seeds`: a [list of addresses](crate::address) at which any members may be.
    pub fn search_for_members(&self, seeds: String) -> impl Future<Output = ()> + use<R> {
        let node = self.clone();
        async move {
            tokio::select! {
                biased;
                _ = node.stopped() => {}
                never = node.context.caller.search(&seeds) => match never {},
            }
        }
    }
}

/// The nodes to reach besides the members of the configuration in force.
fn retained(raft: &Raft) -> BTreeSet<NodeId> {
    let now = raft.configuration();
    let mut retained = raft.configuration_at(raft.commit()).map(Configuration::members).unwrap_or_default();
    retained.extend(raft.leader());
    retained.extend(raft.status().peers.iter().map(|peer| peer.id));
    retained.retain(|id| !now.contains(*id));
    retained
}

/// A restart forgets the commit index. But a leader begins a change only when the one before is committed, so every configuration in the
/// log but the newest is.
fn is_own_addition_committed(raft: &Raft) -> bool {
    let before_newest = Index(raft.configuration_index().0.saturating_sub(1));
    let committed = raft.configuration_at(raft.commit().max(before_newest));
    committed.is_some_and(|configuration| configuration.has_ever_had(raft.status().id))
}

/// The members that the only voter has added by entries which are not on its disk yet. They must not join before that.
///
/// After a crash, the only voter would not know them. It would take them for proof that its directory is an old one, and halt.
fn unstored_newcomers(raft: &Raft) -> BTreeSet<NodeId> {
    let Some(stored) = raft.configuration_at(raft.durable_index()) else { return BTreeSet::new() };
    if !is_only_voter(stored, raft.status().id) || crate::mutant!("joins-before-stored") {
        return BTreeSet::new();
    }
    raft.configuration().members().difference(&stored.members()).copied().collect()
}

/// The nodes that may be told that they were removed, and then stop: those that a committed configuration removed.
///
/// Ids are never used again, so every later configuration says the same. A node that hears this from any member of its
/// cluster need not ask another one.
fn removed(raft: &Raft) -> BTreeSet<NodeId> {
    raft.configuration_at(raft.commit()).map(|committed| committed.removed.clone()).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node::testing::{booted, joint, of};

    #[test]
    fn a_removed_member_is_reached_until_its_removal_is_committed() {
        let log = [joint(&[1, 2], &[1, 2, 3]), of(&[1, 2])];
        assert_eq!(
            retained(&booted(&log, 1)),
            BTreeSet::from([NodeId(3)]),
            "the committed configuration still has it"
        );
        assert_eq!(retained(&booted(&log, 2)), BTreeSet::new());
    }

    #[test]
    fn a_later_change_shows_that_an_addition_is_committed() {
        let log = [of(&[2]), joint(&[1, 2], &[2]), of(&[1, 2])];
        assert!(!is_own_addition_committed(&booted(&log[..2], 1)), "it may still be overwritten");
        assert!(is_own_addition_committed(&booted(&log[..2], 2)));
        assert!(is_own_addition_committed(&booted(&log, 1)));
    }

    #[test]
    fn a_removed_member_is_told_only_after_its_removal_is_committed() {
        let without = Configuration { removed: [NodeId(3)].into(), ..of(&[1, 2]) };
        let log = [joint(&[1, 2], &[1, 2, 3]), without];
        assert_eq!(removed(&booted(&log, 1)), BTreeSet::new(), "the removal may still be rolled back");
        assert_eq!(removed(&booted(&log, 2)), BTreeSet::from([NodeId(3)]));
    }
}
