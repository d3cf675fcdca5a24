//! Starts an election before the election timeout if a node has better evidence than silence.
//!
//! The timeout exists because silence proves little: the leader or the network may only be slow. A broken connection
//! says more: the leader's process has ended, or the network between the two nodes is cut. So a follower whose
//! connection to the leader breaks waits only a short random time before it starts a pre-vote (§9.6). Until it hears
//! from the leader again, it also grants pre-votes like a node without a leader (§4.2.3). If only this follower lost
//! its connection, the others still hear from the leader and refuse: that costs a few messages. If a quorum lost
//! theirs, it costs an election. Safety is never at risk, because it depends on terms and votes alone.
//!
//! A voter that is connected to a quorum without a leader has no reason to wait either. So a cluster elects a leader as
//! soon as enough members are up. The timeout is shortened only once per role, and the normal timeout applies
//! again if the pre-vote fails. A candidate asks each voter again when that voter connects.
//!
//! After such short waits, two nodes sometimes become candidates together and split the votes. A candidate that sees that
//! nobody can win among the connected voters tries again soon, those with lower ids first. It does so only once, because on
//! a slow network the next election could be split as well.
//!
//! None of this happens with leases, because a promise must be kept until it expires (§6.4.1).
//!
//! Shown in `testdata/election/`: `fast_failover.txt`, `fast_first_election.txt`, `only_voter_waits_for_nobody.txt`,
//! `asks_again_when_a_node_connects.txt` and `split_vote_after_a_crash.txt`.

use super::Raft;
use super::quorum;
use super::role::{Cause, Role};
use super::types::NodeId;

impl Raft {
    pub(super) fn on_connected(&mut self, peer: NodeId) {
        self.shared.connected.insert(peer);
        self.begin_early();
        self.ask_again(peer);
    }

    /// Shortens the election timeout if this node knows no leader and reaches a quorum. The only voter does so by itself.
    pub(super) fn begin_early(&mut self) {
        let id = self.shared.id();
        let connected = &self.shared.connected;
        let is_reachable = |peer: NodeId| peer == id || connected.contains(&peer);
        let has_quorum = quorum::agrees(self.shared.configurations.current(), is_reachable);
        if self.leader().is_none() && has_quorum {
            self.shorten_timeout();
        }
    }

    pub(super) fn on_disconnected(&mut self, peer: NodeId) {
        self.shared.connected.remove(&peer);
        if self.has_leases() {
            return;
        }
        if let Role::Follower(follower) = &mut self.role
            && follower.leader == Some(peer)
        {
            crate::sometimes!("election/lost-connection-to-leader");
            follower.is_cut_off = true;
            self.shorten_timeout();
        }
    }

    /// Shortens the timeout of an early election if the connected voters could elect a leader, but not in this term.
    pub(super) fn end_split_vote(&mut self) {
        let Role::Candidate(campaign) = &mut self.role else { return };
        let (id, connected) = (self.shared.id(), &self.shared.connected);
        let is_quorum = |counts: &dyn Fn(NodeId) -> bool| {
            let is_reachable = |peer: NodeId| peer == id || connected.contains(&peer);
            quorum::agrees(self.shared.configurations.current(), |peer| is_reachable(peer) && counts(peer))
        };
        let may_win = is_quorum(&|peer| campaign.vote_of(peer) != Some(false));
        let another_may_win = is_quorum(&|peer| peer != id && campaign.vote_of(peer) != Some(true));
        if campaign.cause == Cause::Evidence && is_quorum(&|_| true) && !may_win && !another_may_win {
            crate::sometimes!("election/split-vote-ended-early");
            // Two ticks apart, because the next tick of one node may come just before that of another.
            campaign.timer.shorten(connected.range(..id).fold(1, |ticks, _| ticks + 2));
        }
    }

    /// Whether leases are on, or a promise from an earlier lease still holds.
    fn has_leases(&self) -> bool {
        self.shared.configurations.current().lease.is_some() || self.shared.clock.is_bound()
    }

    /// Shortens the election timeout, at most once per role.
    fn shorten_timeout(&mut self) {
        if self.has_leases() {
            return;
        }
        let later = self.ticks_behind_preferred();
        let Role::Follower(follower) = &mut self.role else { return };
        if !follower.timer.is_shortened {
            let ticks = self.shared.rng.within(0, self.shared.config.failover_ticks + 1);
            follower.timer.shorten(ticks.saturating_add(later));
        }
    }
}
