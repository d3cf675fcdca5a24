//! Flow control for proposals, so that a burst cannot fill the disk between two measurements of the free space.
//!
//! The core refuses writes only after a measurement has found space low, and a measurement knows what a command needs only after it
//! is applied. Until then the command is *unmeasured*. The *window* bounds the size of such commands by the free space. Further
//! proposals wait, in their order. The window of a roomy disk is larger than the log in memory, so there they wait only for `follower_room`.
//! A command that is larger than the whole window is refused.

use std::collections::VecDeque;

use crate::core::{Growth, Index, Reason};

use super::handle::Proposal;
use super::storage::space::Window;

/// What a command takes besides its own bytes, both in the queue and on the disk.
const OVERHEAD_BYTES: u64 = 48;

impl<R> Proposal<R> {
    pub(super) fn bytes(&self) -> u64 {
        self.command.len() as u64 + OVERHEAD_BYTES
    }

    /// Whether it may not fit on the disk even alone.
    pub(super) fn exceeds(&self, window: Window) -> bool {
        self.growth == Growth::Grows
            && matches!(window, Window::Bytes(bytes) if self.bytes() > bytes)
            && !crate::mutant!("large-write-admitted")
    }
}

pub(super) struct WriteWindow<R> {
    /// The indexes and sizes of the unmeasured commands that make the state grow, oldest first.
    unmeasured: VecDeque<(Index, u64)>,
    unmeasured_bytes: u64,
    waiting: VecDeque<Proposal<R>>,
    waiting_bytes: u64,
}

impl<R> WriteWindow<R> {
    pub(super) const fn new() -> Self {
        Self { unmeasured: VecDeque::new(), unmeasured_bytes: 0, waiting: VecDeque::new(), waiting_bytes: 0 }
    }

    /// Adds a proposal to the queue, or refuses it if more than `bytes_max` are waiting.
    pub(super) fn push(&mut self, proposal: Proposal<R>, bytes_max: u64) {
        if self.waiting_bytes > bytes_max {
            // Sending an answer fails only if the client has gone away.
            let _ = proposal.waiter.send(Err(Reason::Overloaded.into()));
            return;
        }
        self.waiting_bytes += proposal.bytes();
        self.waiting.push_back(proposal);
    }

    /// A command that makes the state grow was appended to the log.
    pub(super) fn appended(&mut self, index: Index, bytes: u64) {
        self.unmeasured.push_back((index, bytes));
        self.unmeasured_bytes += bytes;
    }

    /// The node does not lead. If it is elected, its log up to `last` is unmeasured, and may have up to `bytes`.
    pub(super) fn inherit(&mut self, last: Index, bytes: u64) {
        self.unmeasured.clear();
        self.unmeasured_bytes = 0;
        self.appended(last, bytes);
    }

    /// A measurement has counted the entries up to `applied`.
    pub(super) fn measured(&mut self, applied: Index) {
        while let Some((_, bytes)) = self.unmeasured.pop_front_if(|(index, _)| *index <= applied) {
            self.unmeasured_bytes -= bytes;
        }
    }

    pub(super) fn waiting(&self) -> usize {
        self.waiting.len()
    }

    /// The disk space for what the oldest waiting proposal writes again.
    pub(super) fn next_rewrite_disk_bytes(&self) -> u64 {
        self.waiting.front().map_or(0, |proposal| proposal.rewrite_disk_bytes)
    }

    /// That of the oldest waiting proposal.
    pub(super) fn next_growth(&self) -> Option<Growth> {
        self.waiting.front().map(|proposal| proposal.growth)
    }

    /// The node stops. No waiting command is in its log.
    pub(super) fn stop(&mut self) {
        while let Some(proposal) = self.next(Window::Unlimited) {
            let _ = proposal.waiter.send(Err(Reason::Stopped.into()));
        }
    }

    /// Takes the oldest waiting proposal, unless it must wait longer. It may [exceed](Proposal::exceeds) the window.
    pub(super) fn next(&mut self, window: Window) -> Option<Proposal<R>> {
        let proposal = self.waiting.pop_front_if(|proposal| {
            let is_its_turn = match window {
                Window::Unlimited => true,
                Window::Bytes(bytes) => {
                    self.unmeasured.is_empty()
                        || self.unmeasured_bytes.saturating_add(proposal.bytes()) <= bytes
                }
                Window::Paused => false,
            };
            is_its_turn || proposal.growth != Growth::Grows || crate::mutant!("burst-unbounded")
        })?;
        self.waiting_bytes -= proposal.bytes();
        Some(proposal)
    }
}
