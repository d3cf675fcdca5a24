//! Carries out the [discard](super::storage::discard) of a state: asks the voters, and tells the core and the storage.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::sync::oneshot;

use super::event_loop::EventLoop;
use super::handle::{RaftHandle, Request};
use super::intact_states::{self, Inquiry, QUESTION};
use super::storage::discard::{Due, IntactState, VERIFIED_TICKS};
use crate::clock::timeout;
use crate::core::{Index, NodeId};
use crate::state_machine::StateMachine;

/// How long a voter may take to answer: 2.4 s with the default tick, enough for a round trip of 2 s. If a member hangs, a question and a
/// verification each wait that long, and both must end before the next question, which comes after 500 ticks.
const TIMEOUT_TICKS: u32 = 240;
const TIMEOUT_MIN: Duration = Duration::from_secs(1);

impl<R: Send + 'static> RaftHandle<R> {
    /// Asks the other members for their states whenever the event loop wants that, and passes on the intact ones.
    pub(super) async fn collect_intact_states(&self, tick: Duration) -> Infallible {
        let patience = tick.saturating_mul(TIMEOUT_TICKS).max(TIMEOUT_MIN);
        loop {
            let inquiry = self.context.intact_states.next_inquiry().await;
            let mut others = self.membership.borrow().configuration.members();
            others.remove(&self.id);
            if let Inquiry::Verification { through } = inquiry {
                let request = intact_states::request_to_verify(through);
                crate::steps::task_step("discard/verification-is-due").await;
                join_all(
                    others
                        .into_iter()
                        .map(|id| timeout(&*self.context.clock, patience, self.survey(id, &request))),
                )
                .await;
                continue;
            }
            let ask = async |id| {
                let answer =
                    timeout(&*self.context.clock, patience, self.survey(id, QUESTION)).await.ok()??;
                Some((id, intact_states::decode(&answer)?))
            };
            let states = join_all(others.into_iter().map(ask)).await.into_iter().flatten().collect();
            // If the node is too busy, it asks again later.
            let _ = self.requests.try_send(Request::IntactStates(states));
        }
    }

    /// Verifies this member's snapshot whenever another one asks for that. A result counts until the next one, if that is asked for soon.
    pub(super) async fn verify_for_others(&self, tick: Duration) -> Infallible {
        let states = &self.context.intact_states;
        loop {
            let mut wanted = Some(states.next_verification().await);
            while let Some(through) = wanted {
                let verified = self.verify_own_snapshot(through).await.unwrap_or(Index::ZERO);
                states.verified.store(verified.0, Ordering::Relaxed);
                wanted = timeout(
                    &*self.context.clock,
                    tick.saturating_mul(VERIFIED_TICKS),
                    states.next_verification(),
                )
                .await
                .ok();
            }
            states.verified.store(0, Ordering::Relaxed);
        }
    }

    /// Returns the last entry of the snapshot, if it is intact. A new snapshot links value files without reading them. So it is read here in any case.
    async fn verify_own_snapshot(&self, through: Index) -> Option<Index> {
        let file = self.snapshot_from(through).await.ok()?;
        let (waiter, read) = oneshot::channel();
        let (read_whole, mut was_read_whole) = oneshot::channel();
        // If the node is too busy, the waiter is dropped.
        let _ = self.requests.try_send(Request::VerifySnapshot {
            file: Box::new(file.clone()),
            waiter,
            read_whole,
        });
        let is_intact =
            matches!(read.await, Ok(Ok(_))) && was_read_whole.try_recv().is_ok() && !file.is_damaged();
        is_intact.then_some(file.meta.last.index)
    }
}

impl<S: StateMachine> EventLoop<S> {
    pub(super) fn tick_discard(&mut self) {
        if self.peers.take_snapshot_refusal() {
            self.storage.snapshot_refused();
        }
        let is_damaged = self.raft.is_damaged() || self.priorities.own().is_unfit;
        let is_intact = !is_damaged && !self.raft.is_state_behind();
        self.intact_states.set_own(if is_intact { self.storage.intact_state() } else { None });

        match self.storage.tick_discard(self.raft.commit(), self.peers.take_snapshot_progress()) {
            Due::Nothing => {}
            Due::AskVoters => self.intact_states.inquire(Inquiry::States),
            Due::Discard(confirmation) => {
                if let Some(through) = self.raft.discard_state(confirmation.through) {
                    self.storage.discard(through, confirmation);
                }
            }
        }
    }

    pub(super) fn on_intact_states(&mut self, mut states: BTreeMap<NodeId, IntactState>) {
        if self.is_fenced() {
            return;
        }
        // Those members have committed other entries than this one.
        states.retain(|id, _| !self.conflicts.history.strangers().contains_key(id));
        if let Some(through) =
            self.storage.voters_answered(self.options.core.id, self.raft.configuration(), &states)
        {
            self.intact_states.inquire(Inquiry::Verification { through });
        }
    }
}
