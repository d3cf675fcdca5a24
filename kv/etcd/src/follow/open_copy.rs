//! Closes an *open* copy, one without authentication, as soon as its source enables that. The new users come only with a snapshot,
//! which takes long, and without a login there is none at all.
//!
//! 1. Each member asks the source each second. After a yes, it refuses all clients. That needs neither disk space nor a majority.
//! 2. The leader proposes an entry that enables authentication with the users that the copy has. These can then log in again.

use std::convert::Infallible;

use futures_util::future::join_all;
use kv::follow::{Event, Phase};
use kv::server::FollowView;
use raft::clock;

use super::source::ANSWER_TIMEOUT;
use super::upkeep::POLL_PAUSE;
use super::users::{ENABLED, OUTDATED};
use super::{Follower, Problem, Session};

/// What an address of the source says about authentication.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Answer {
    /// It is silent, or belongs to another store.
    None,
    Disabled,
    Enabled,
    /// A refusal has no cluster id, and that address has shown none since it was last silent.
    EnabledAtUnknownStore,
}

/// Whether the source needs a login; `None` if that is not known. A member of the source that is cut off may not know yet, so one yes
/// is enough. But a wrong address must not lock the copy, whose `root` may have no password.
fn needs_login(answers: &[Answer]) -> Option<bool> {
    let refusals = answers.iter().filter(|answer| **answer == Answer::EnabledAtUnknownStore).count();
    if answers.contains(&Answer::Enabled) || 2 * refusals > answers.len() {
        Some(true)
    } else if answers.contains(&Answer::Disabled) {
        Some(false)
    } else {
        None
    }
}

fn is_open_copy(view: &FollowView) -> bool {
    view.state.phase == Phase::Following && view.state.users.is_some_and(|identity| identity & ENABLED == 0)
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

    async fn poll_authentication(&self) -> Infallible {
        let sessions = self.setup.source.unchecked_sessions();
        let mut is_closed = false;
        loop {
            let round_ends = self.clock.now() + POLL_PAUSE;
            let questions =
                sessions.iter().enumerate().map(|(at, session)| self.ask_about_authentication(at, session));
            let was_closed = is_closed;
            // While the source is silent, its last answer holds.
            is_closed = needs_login(&join_all(questions).await).unwrap_or(was_closed);
            if is_closed && !was_closed {
                tracing::warn!(
                    "the source has enabled authentication, so this member refuses clients without a user"
                );
            }
            kv::internal::set_source_needs_login(
                &self.api,
                is_closed && !raft::mutant!("lone-copy-stays-open"),
            );
            if is_closed && self.view().leads.is_some() {
                // The next round tries again.
                let _ = self.refuse_strangers().await;
            }
            self.sleep(round_ends.since(self.clock.now())).await;
        }
    }

    /// `session` is with the endpoint at position `at`.
    async fn ask_about_authentication(&self, at: usize, session: &Session) -> Answer {
        let Ok(Ok(is_enabled)) =
            clock::timeout(&*self.clock, ANSWER_TIMEOUT, session.has_authentication()).await
        else {
            // Another store may take over that address.
            session.endpoint.note_cluster(0);
            return Answer::None;
        };
        let source = self.view().state.source;
        if session.endpoint.last_cluster().is_none() {
            // With a login, this notes the id.
            let _ = self.setup.source.session_at(at, source).await;
        }
        match session.endpoint.last_cluster() {
            None => Answer::EnabledAtUnknownStore,
            Some(cluster) if cluster != source => Answer::None,
            Some(_) if is_enabled => Answer::Enabled,
            Some(_) => Answer::Disabled,
        }
    }

    /// Enables authentication with the users that the copy has.
    pub(super) async fn refuse_strangers(&self) -> Result<(), Problem> {
        let _copying = self.copying_users.lock().await;
        let view = self.view();
        if !is_open_copy(&view) || raft::mutant!("copy-stays-open") {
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

#[cfg(test)]
mod tests {
    use super::Answer::{Disabled, Enabled, EnabledAtUnknownStore as Unknown, None as Silent};
    use super::*;

    #[test]
    fn only_the_source_or_a_majority_of_its_addresses_closes_a_copy() {
        assert_eq!(needs_login(&[Disabled, Enabled, Silent]), Some(true));
        assert_eq!(needs_login(&[Unknown, Unknown, Silent]), Some(true));
        assert_eq!(needs_login(&[Unknown]), Some(true));
        assert_eq!(needs_login(&[Unknown, Disabled]), Some(false));
        assert_eq!(needs_login(&[Unknown, Silent]), None);
    }
}
