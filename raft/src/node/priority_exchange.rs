//! Spreads the members' leader priorities.
//!
//! A priority is a setting of its member, and is not in the log. A node that knows any other than the default exchanges its own with
//! each member, again and again. So a cluster without priorities sends nothing, and a member that restarts without one is noticed.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::future::join_all;

use super::handle::RaftHandle;
use crate::clock::timeout;
use crate::core::{DEFAULT_PRIORITY, NodeId};

/// Members with an older protocol do not know the request.
const PROTOCOL: u16 = 3;

impl<R: Send + 'static> RaftHandle<R> {
    /// Sets this member's leader priority until it stops. The default is [`DEFAULT_PRIORITY`], which is 1.
    ///
    /// The voter with the highest priority gets the leadership once it has been healthy for ten election timeouts, or for longer if it
    /// has failed repeatedly. One with priority 0 leads only if no other can, and then hands over soon.
    pub fn set_priority(&self, priority: u8) {
        self.context.priorities.change_own(self.id, |own| own.configured = priority);
    }

    /// The leader priority of a member, as this node has heard it last. For this node, the one that was set.
    #[must_use]
    pub fn priority_of(&self, member: NodeId) -> u8 {
        let priorities = &self.context.priorities;
        if member == self.id { priorities.own().configured } else { priorities.of(member) }
    }

    /// Exchanges priorities with all members at this interval.
    pub(super) async fn spread_priorities(&self, interval: Duration) -> Infallible {
        let (priorities, clock) = (&self.context.priorities, &*self.context.clock);
        let mut understands = BTreeMap::new();
        loop {
            if priorities.known().is_empty() {
                priorities.news.notified().await;
            }
            let declines = priorities.can_lead.get().is_some_and(|can_lead| !can_lead());
            priorities.declines_handover.store(declines, Ordering::Relaxed);
            let configuration = Arc::clone(&self.membership.borrow().configuration);
            priorities.known().retain(|id, _| *id == self.id || !configuration.removed.contains(id));
            let exchange = async |id: NodeId| {
                let is_known = understands.get(&id) == Some(&true);
                (id, timeout(clock, interval, self.exchange_priority(id, is_known)).await == Ok(true))
            };
            let others = configuration.members().into_iter().filter(|id| *id != self.id);
            let answers = join_all(others.map(exchange)).await;
            understands = answers.into_iter().collect();
            // An error means that nothing has changed.
            let _ = timeout(clock, interval, priorities.news.notified()).await;
        }
    }

    /// Returns whether the member has told its priority. `is_known`: it did so the last time.
    async fn exchange_priority(&self, id: NodeId, is_known: bool) -> bool {
        let priorities = &self.context.priorities;
        match if is_known { Ok(true) } else { self.supports_protocol(id, PROTOCOL).await } {
            Ok(true) => {
                let answer = self.ask(id, priorities.message(self.id)).await;
                return answer.is_ok_and(|answer| priorities.hear(id, &answer));
            }
            // It has gone back to an older release.
            Ok(false) => priorities.set(id, DEFAULT_PRIORITY),
            Err(_) => {}
        }
        false
    }
}
