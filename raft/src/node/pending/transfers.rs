//! Leadership transfers (§3.10), and stopping a leader without leaving the cluster without one.
//!
//! The core decides whether a transfer can start, and when to give up. This module keeps the waiting client. A transfer is done
//! when another node is known to lead. It is not done if the core gives up before it has asked the target, or if this node is
//! elected again. Otherwise a slow target may still take over, so the client waits longer, and then the outcome is unknown.
//!
//! A leader that is asked to stop first transfers its leadership. It continues until another node leads and all
//! proposals made here are answered, for at most an election timeout. So a normal stop leaves neither the cluster
//! without a leader nor clients without an answer.

use tokio::sync::oneshot;

use crate::core::{NodeId, Reason, RequestError};

/// Receives the result of a transfer.
pub(crate) type TransferWaiter = oneshot::Sender<Result<NodeId, RequestError>>;

/// For how many election timeouts a client waits: in all, and after the core has given up.
const TIMEOUTS_MAX: u32 = 16;
const LATE_TIMEOUTS_MAX: u32 = 7;

/// The transfer in progress, and a stop that may wait for it.
pub(crate) struct Transfers {
    id: NodeId,
    /// The target, and the client that waits.
    under_way: Option<(NodeId, Option<TransferWaiter>)>,
    /// The core has given up, but the target may still take over.
    is_late: bool,
    /// Ticks until the outcome counts as unknown.
    ticks_left: u32,
    /// Ticks until the node stops, if it was asked to.
    stop_ticks_left: Option<u32>,
    ticks_max: u32,
}

impl Transfers {
    pub(crate) fn new(id: NodeId, election_timeout_ticks: u32) -> Self {
        Self {
            id,
            under_way: None,
            is_late: false,
            ticks_left: 0,
            stop_ticks_left: None,
            ticks_max: election_timeout_ticks,
        }
    }

    /// The target of the transfer in progress.
    pub(crate) fn target(&self) -> Option<NodeId> {
        self.under_way.as_ref().filter(|_| !self.is_late).map(|(to, _)| *to)
    }

    /// The core started a transfer, on request or by itself.
    pub(crate) fn began(&mut self, to: NodeId) {
        if self.target() != Some(to) {
            self.end(|_| Err(RequestError::Unknown(Reason::LeadershipLost)));
            self.under_way = Some((to, None));
        }
        self.ticks_left = self.ticks_max.saturating_mul(TIMEOUTS_MAX);
    }

    /// Lets `waiter` wait for the transfer to `to`, which has just started.
    pub(crate) fn wait(&mut self, to: NodeId, waiter: TransferWaiter) {
        self.began(to);
        if let Some((_, waiting)) = &mut self.under_way {
            *waiting = Some(waiter);
        }
    }

    /// The core gave up the transfer. `is_certain`: this node still leads, and has asked nobody to take over.
    pub(crate) fn failed(&mut self, is_certain: bool) {
        if is_certain || crate::mutant!("transfer-denied") {
            self.end(|to| Err(RequestError::NotDone(Reason::TransferFailed { to })));
        } else {
            self.is_late = true;
            self.ticks_left = self.ticks_left.min(self.ticks_max.saturating_mul(LATE_TIMEOUTS_MAX));
        }
        if self.stop_ticks_left.is_some() {
            self.stop_ticks_left = Some(0);
        }
    }

    /// The known leader changed.
    pub(crate) fn leader_changed(&mut self, leader: Option<NodeId>) {
        match leader {
            Some(leader) if leader == self.id => {
                self.end(|to| Err(RequestError::NotDone(Reason::TransferFailed { to })))
            }
            Some(leader) => self.end(|to| Ok(if crate::mutant!("transfer-answer") { to } else { leader })),
            None => {}
        }
    }

    /// Whether the node was asked to stop.
    pub(crate) fn is_stopping(&self) -> bool {
        self.stop_ticks_left.is_some()
    }

    /// Stops the node when the transfer in progress has ended.
    pub(crate) fn stop_when_over(&mut self) {
        if self.stop_ticks_left.is_none() {
            self.stop_ticks_left = Some(self.ticks_max);
        }
    }

    /// Whether the node was asked to stop and can stop now. `settled`: another node leads, and no client waits here.
    pub(crate) fn is_time_to_stop(&self, settled: bool) -> bool {
        self.stop_ticks_left.is_some_and(|left| left == 0 || settled)
    }

    /// Counts a tick.
    pub(crate) fn tick(&mut self) {
        self.stop_ticks_left = self.stop_ticks_left.map(|left| left.saturating_sub(1));
        if self.under_way.is_some() {
            self.ticks_left = self.ticks_left.saturating_sub(1);
            if self.ticks_left == 0 {
                self.end(|to| Err(RequestError::Unknown(Reason::TransferFailed { to })));
            }
        }
    }

    /// The node stops.
    pub(crate) fn stop(&mut self) {
        self.end(|_| Err(RequestError::Unknown(Reason::Stopped)));
    }

    fn end(&mut self, outcome: impl Fn(NodeId) -> Result<NodeId, RequestError>) {
        self.is_late = false;
        if let Some((to, Some(waiter))) = self.under_way.take() {
            // Fails only if the client has gone away.
            let _ = waiter.send(outcome(to));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    type Answer = oneshot::Receiver<Result<NodeId, RequestError>>;

    const ME: NodeId = NodeId(1);
    const TO: NodeId = NodeId(2);

    fn begun() -> (Transfers, Answer) {
        let mut transfers = Transfers::new(ME, 10);
        let (waiter, answer) = oneshot::channel();
        transfers.wait(TO, waiter);
        transfers.began(TO);
        assert_eq!(transfers.target(), Some(TO));
        (transfers, answer)
    }

    #[test]
    fn a_transfer_ends_when_another_node_leads() {
        let (mut transfers, mut answer) = begun();
        transfers.leader_changed(None);
        assert!(answer.try_recv().is_err(), "there is no leader yet");
        transfers.leader_changed(Some(TO));
        assert_eq!(answer.try_recv().unwrap(), Ok(TO));
        assert_eq!(transfers.target(), None);
        let (mut transfers, mut answer) = begun();
        transfers.leader_changed(Some(NodeId(3)));
        assert_eq!(answer.try_recv().unwrap(), Ok(NodeId(3)), "the actual leader, not the target");
    }

    #[test]
    fn a_transfer_fails_when_the_core_says_so_or_this_node_leads_again() {
        let (mut transfers, mut answer) = begun();
        transfers.failed(true);
        assert_eq!(answer.try_recv().unwrap(), Err(RequestError::NotDone(Reason::TransferFailed { to: TO })));
        let (mut transfers, mut answer) = begun();
        transfers.leader_changed(None);
        transfers.leader_changed(Some(ME));
        assert_eq!(answer.try_recv().unwrap(), Err(RequestError::NotDone(Reason::TransferFailed { to: TO })));
    }

    #[test]
    fn a_target_that_was_asked_may_take_over_after_the_core_has_given_up() {
        let unknown = Err(RequestError::Unknown(Reason::TransferFailed { to: TO }));
        for (ticks, expected) in [(69, Ok(TO)), (70, unknown)] {
            let (mut transfers, mut answer) = begun();
            transfers.failed(false);
            assert_eq!(transfers.target(), None, "proposals are accepted again");
            (0..ticks).for_each(|_| transfers.tick());
            transfers.leader_changed(Some(TO));
            assert_eq!(answer.try_recv().unwrap(), expected);
        }
    }

    #[test]
    fn a_transfer_never_waits_forever() {
        let (mut transfers, mut answer) = begun();
        transfers.leader_changed(None);
        for _ in 0..159 {
            transfers.tick();
        }
        assert!(answer.try_recv().is_err());
        transfers.tick();
        assert_eq!(answer.try_recv().unwrap(), Err(RequestError::Unknown(Reason::TransferFailed { to: TO })));
        let (mut transfers, mut answer) = begun();
        transfers.stop();
        assert_eq!(answer.try_recv().unwrap(), Err(RequestError::Unknown(Reason::Stopped)));
    }

    #[test]
    fn a_stop_waits_for_the_transfer_but_at_most_an_election_timeout() {
        let (mut transfers, _answer) = begun();
        assert!(!transfers.is_time_to_stop(true), "the node was not asked to stop");
        transfers.stop_when_over();
        assert!(!transfers.is_time_to_stop(false));
        assert!(transfers.is_time_to_stop(true), "another node leads, and no client waits");
        for _ in 0..9 {
            transfers.tick();
        }
        transfers.stop_when_over();
        assert!(!transfers.is_time_to_stop(false));
        transfers.tick();
        assert!(transfers.is_time_to_stop(false), "asking twice does not extend the time");
        let (mut transfers, _answer) = begun();
        transfers.stop_when_over();
        transfers.failed(true);
        assert!(transfers.is_time_to_stop(false), "no node will take over");
    }
}
