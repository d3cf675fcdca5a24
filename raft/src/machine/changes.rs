//! The stream of a member's changes.

use std::future::poll_fn;
use std::marker::PhantomData;
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use super::Machine;
use super::encoding::decode_message;
use super::shared::{Feed, FeedItem, Shared};
use super::state::AppliedCommand;

/// One change of a member's state.
#[non_exhaustive]
pub enum Change<M: Machine> {
    /// The whole state, which replaces everything before it. It comes first, and again if the member loads a snapshot, the
    /// version changes, or the receiver is more than 16 MiB behind.
    #[non_exhaustive]
    State {
        /// The last entry in it.
        index: u64,
        /// A copy of the state.
        state: M,
    },
    /// The next command.
    #[non_exhaustive]
    Command {
        /// Its position in the log.
        index: u64,
        /// Its [time](super::Context::time).
        time: Duration,
        /// The command.
        command: M::Command,
        /// Its response.
        response: M::Response,
        /// Whether it was in this member's log before its start, so that an earlier process may have seen it. If not, it is news.
        is_replay: bool,
    },
    /// The type was [called at its deadline](Machine::on_deadline).
    #[non_exhaustive]
    Timer {
        /// Its position in the log.
        index: u64,
        /// Its [time](super::Context::time).
        time: Duration,
        /// As for a command.
        is_replay: bool,
    },
}

/// The changes of a member's state, in order: see [`Node::changes`](super::Node::changes).
pub struct Changes<M> {
    shared: Arc<Shared>,
    feed: Arc<Mutex<Feed>>,
    machine: PhantomData<fn() -> M>,
}

impl<M: Machine> Changes<M> {
    pub(super) fn new(shared: Arc<Shared>) -> Self {
        Self { feed: shared.subscribe(), shared, machine: PhantomData }
    }

    /// Waits for the next change; `None` when the node has stopped. Dropping the future loses nothing.
    pub async fn next(&mut self) -> Option<Change<M>> {
        poll_fn(|cx| self.poll_change(cx)).await
    }

    fn poll_change(&self, cx: &Context<'_>) -> Poll<Option<Change<M>>> {
        Poll::Ready(ready!(self.shared.poll_feed(&self.feed, cx.waker())).map(|item| self.change(item)))
    }

    fn change(&self, item: FeedItem) -> Change<M> {
        match item {
            FeedItem::State(index, state) => Change::State { index, state: state.into_machine() },
            FeedItem::Command(AppliedCommand { is_timer: true, index, time, .. }, is_replay) => {
                Change::Timer { index, time, is_replay }
            }
            // An old command may have no counterpart in this version.
            FeedItem::Command(command, is_replay) => self
                .command(&command, is_replay)
                .unwrap_or_else(|_| self.change(self.shared.restart_feed(&self.feed))),
        }
    }

    fn command(&self, applied: &AppliedCommand, is_replay: bool) -> Result<Change<M>, String> {
        let response =
            decode_message(&self.shared.versions.upgrade_response(applied.version, &applied.response)?)?;
        let AppliedCommand { index, time, .. } = *applied;
        Ok(Change::Command { index, time, command: decode_message(&applied.command)?, response, is_replay })
    }
}

impl<M: Machine> futures_core::Stream for Changes<M> {
    type Item = Change<M>;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Change<M>>> {
        self.poll_change(cx)
    }
}
