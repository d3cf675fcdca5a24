//! Closes an *open* copy, one without authentication, as soon as its source enables that. The new users come only with a snapshot,
//! which takes long, and without a login there is none at all.
//!
//! 1. Each member asks the source each second. After a yes, it refuses all clients. That needs neither disk space nor a majority.
//! 2. It tells the leader, which may not reach the source itself.
//! 3. The leader proposes an entry that enables authentication with the users that the copy has. These can then log in again.
//!
//! A copy that has stopped following takes no more users, so it stays at step 1.

use std::convert::Infallible;

use futures_util::future::join_all;
use kv::follow::{Event, Phase};
use kv::internal::{Recipient, ask_agent};
use kv::server::FollowView;
use raft::clock;

use super::source::ANSWER_TIMEOUT;
use super::upkeep::POLL_PAUSE;
use super::users::{ENABLED, OUTDATED};
use super::{Follower, Message, Problem, Session};

/// An old site that follows its standby has keys before it has copied any users.
fn is_open_copy(view: &FollowView) -> bool {
    let may_be_open = view.state.users.map_or(view.revision > 1, |identity| identity & ENABLED == 0);
    let is_stranded = view.state.phase == Phase::Stranded && !raft::mutant!("stranded-copy-stays-open");
    (view.state.phase == Phase::Following || is_stranded) && may_be_open
}

impl Follower {
    pub(super) async fn guard_open_copy(&self) -> Infallible {
        loop {
            self.api.follow().until(is_open_copy).await;
            tokio::select! {
                biased;
                _ = self.api.follow().until(|view| !is_open_copy(view)) => {}
                never = self.poll_authentication() => match never {},
            }
            kv::internal::set_source_needs_login(&self.api, false);
        }
    }

    /// A member of the source that is cut off may not know that authentication is enabled. So one address that needs a login closes the
    /// copy. What an address has said last holds while it is silent.
    async fn poll_authentication(&self) -> Infallible {
        let sessions = self.setup.source.unchecked_sessions();
        let mut need_login = vec![false; sessions.len()];
        loop {
            let round_ends = self.clock.now() + POLL_PAUSE;
            let was_closed = need_login.contains(&true);
            join_all(
                sessions.iter().zip(&mut need_login).map(|(session, known)| self.ask_address(session, known)),
            )
            .await;
            let is_closed = need_login.contains(&true);
            if is_closed && !was_closed {
                tracing::warn!(
                    "the source has enabled authentication, so this member refuses clients without a user"
                );
            }
            kv::internal::set_source_needs_login(
                &self.api,
                is_closed && !raft::mutant!("lone-copy-stays-open"),
            );
            let view = self.view();
            let may_tell_leader = !raft::mutant!("only-leader-closes-copy") || view.leads.is_some();
            if is_closed && view.state.phase == Phase::Following && may_tell_leader {
                // The next round tries again.
                let _ = ask_agent(&self.api, Recipient::Leader, Message::RefuseStrangers.encode()).await;
            }
            self.sleep(round_ends.since(self.clock.now())).await;
        }
    }

    /// Updates whether an address `needs_login`. Another store at that address changes nothing: the copy's `root` may have no password,
    /// so a copy that is closed by mistake may admit nobody. A recovered copy has forgotten the id of its source, so any store counts.
    async fn ask_address(&self, session: &Session, needs_login: &mut bool) {
        let asking = clock::timeout(&*self.clock, ANSWER_TIMEOUT, session.has_authentication());
        let Ok(Ok(answer)) = asking.await else { return };
        if answer != *needs_login
            && let Some(found) = session.cluster_for_stranger().await
            && (self.may_be_source(found) || self.is_successor(session, found).await)
        {
            *needs_login = answer;
        }
    }

    /// Either id is 0 if it is not known.
    fn may_be_source(&self, found: u64) -> bool {
        let source = self.view().state.source;
        found == source || found == 0 || source == 0
    }

    /// Enables authentication with the users that the copy has.
    pub(super) async fn refuse_strangers(&self) -> Result<(), Problem> {
        let _copying = self.copying_users.lock().await;
        if !is_open_copy(&self.view()) || raft::mutant!("copy-stays-open") {
            return Ok(());
        }
        // A new leader may not have applied the last users yet.
        let view = self.api.follow().confirmed().await?;
        if !is_open_copy(&view) {
            return Ok(());
        }
        let own = self.api.access().auth_of_member().await.map_err(|error| error.to_string())?;
        // An identity from release 0.3.0 does not tell that.
        if own.is_enabled() {
            return Ok(());
        }
        let mut secret = vec![0; 32];
        (self.setup.source.entropy)(&mut secret).map_err(|error| error.to_string())?;
        let closed = kv::internal::with_authentication(&own, secret.into());
        self.decide(view.state.turn, Event::Users(Box::new(closed), OUTDATED)).await
    }
}
