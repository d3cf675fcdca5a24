//! Compares this node's state with those of the other members ([`Divergence`](super::divergence::Divergence)).

use crate::core::{Index, Message, MessageBody, NodeId, RoleName};
use crate::state_machine::StateMachine;

use super::divergence::Finding;
use super::event_loop::EventLoop;

impl<S: StateMachine> EventLoop<S> {
    /// Asks all members to compare hashes, if this node leads and it is time.
    pub(super) fn compare_states(&mut self) {
        let Some(question) = self.divergence.tick(self.raft.role() == RoleName::Leader) else { return };
        self.tell_all(&question);
    }

    /// Handles a message about states.
    pub(super) fn on_states(&mut self, message: Message) {
        let (id, from) = (self.options.core.id, message.from);
        if message.to != id || from == id || !self.raft.configuration().contains(from) {
            return;
        }
        match message.body {
            MessageBody::CompareHashes { points } => {
                if let Some(answer) = self.divergence.answer(&points) {
                    self.tell(from, MessageBody::HashesCompared(answer));
                }
            }
            MessageBody::HashesCompared(answer) => {
                let finding = self.divergence.evaluate(id, from, answer, self.raft.configuration());
                self.act_on(from, finding);
            }
            MessageBody::StateCondemned { at, hash } if self.divergence.is_condemned(at, hash) => {
                self.condemn(at);
            }
            _ => {}
        }
    }

    fn act_on(&mut self, peer: NodeId, finding: Finding) {
        match finding {
            Finding::Same => {}
            Finding::Ask(question) => self.tell(peer, question),
            Finding::Condemn { at, verdict } => {
                if self.divergence.is_first_report(peer, at) {
                    tracing::error!(%peer, first = %at, "a member's state differs from a quorum's: telling it to stop");
                }
                self.tell(peer, verdict);
            }
            Finding::ThisNodeIsWrong { at } => self.condemn(at),
            Finding::Undecided { at } => {
                if self.divergence.is_first_report(peer, at) {
                    tracing::error!(
                        %peer, first = %at,
                        "the states of this node and of a peer differ, and no quorum shows which one is right: compare \
                         both with a backup, and remove the wrong member"
                    );
                }
            }
        }
    }

    fn condemn(&mut self, at: Index) {
        if self.conflicts.inherited.may_be_another_history(at, self.raft.hard_state().term)
            && !crate::mutant!("conflict-condemned")
        {
            self.halt_for_divergence(&format!(
                "its state differs from that of a quorum at entry {at}, which it had before it started"
            ));
        } else if let Some(reason) = self.divergence.condemn(at) {
            tracing::error!(first = %at, "{reason}");
            self.storage.condemn(at, reason);
        }
    }
}
