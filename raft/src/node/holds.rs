//! Stops a node with its data in place if its cluster has lost entries that are committed here.

use crate::core::NodeId;
use crate::datadir::HaltMarker;
use crate::outdated_log::is_only_voter;
use crate::state_machine::StateMachine;

use super::conflicts::Conflicts;
use super::event_loop::EventLoop;

impl<S: StateMachine> EventLoop<S> {
    /// Stores new marks, at most once per election timeout. Stops the node if strangers leave it no majority.
    pub(super) fn tick_history(&mut self) {
        let Conflicts { history, incarnation, stored: (version, ticks), .. } = &mut self.conflicts;
        *ticks = ticks.saturating_add(1);
        if *ticks >= self.options.core.election_timeout_ticks && *version != history.version() {
            (*version, *ticks) = (history.version(), 0);
            self.storage.store_history(history.clone(), *incarnation);
        }
        let strangers = history.strangers();
        for stranger in strangers.keys() {
            if self.halt_if_outgrown(*stranger) {
                return;
            }
        }
        let configuration = self.raft.configuration();
        // A learner cannot disagree with the only voter, unless that voter's disk is an old one.
        let is_alone = is_only_voter(configuration, self.options.core.id) && !self.raft.is_damaged();
        let counts = |id: NodeId| configuration.is_voter(id) || (is_alone && configuration.contains(id));
        let Some((stranger, at)) = strangers.iter().find(|(id, _)| counts(**id)) else { return };
        let others = configuration.members().into_iter().filter(|id| !strangers.contains_key(id)).collect();
        if is_alone || !configuration.is_quorum(&others) {
            self.halt_for_divergence(&format!(
                "member {} has committed another entry {at} than this one",
                stranger.0
            ));
        }
    }

    /// The only voter has made every change of members itself. So a `caller` that it has never heard of proves that its disk was put back.
    /// It must not follow that caller even if their outlines agree: it may have led with other entries under the same ids.
    ///
    /// The supervisor finds such a member too, but only at a listed address. Returns whether this node halts.
    pub(super) fn halt_if_outgrown(&mut self, caller: NodeId) -> bool {
        let configuration = self.raft.configuration();
        let is_outgrown =
            is_only_voter(configuration, self.options.core.id) && !configuration.has_ever_had(caller);
        // Damage may have cut its log back to that time. It knows that, does not lead, and fetches the rest.
        let is_outgrown = is_outgrown && !self.raft.is_damaged();
        if !is_outgrown || crate::mutant!("old-only-voter-stays") {
            return false;
        }
        self.halt(format!(
            "this data directory is from a time when its member was the only voter, and the cluster has grown since: it does not know \
             member {}",
            caller.0
        ));
        true
    }

    /// Stops this node for good. Otherwise a snapshot would soon replace what only it has.
    pub(super) fn halt_for_divergence(&mut self, finding: &str) {
        self.halt(format!(
            "{finding}. That happens if the disk of another member is put back to an earlier state"
        ));
    }

    fn halt(&mut self, reason: String) {
        crate::sometimes!("membership/histories-conflict");
        if !std::mem::replace(&mut self.conflicts.is_held, true) {
            self.storage.hold(HaltMarker::for_good(reason));
        }
    }
}
