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

/// What an address of the source has said last. It holds while that address is silent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Address {
    /// It has not answered yet.
    Unheard,
    /// The source has no authentication there.
    Open,
    /// A store there needs a login. A refusal has no cluster id, so that is taken for the source.
    Locked,
    /// It belongs to another store, which must not close the copy: its `root` may have no password.
    OtherStore,
}

/// Takes the `answers` of one round, with `None` for silence.
///
/// A member of the source that is cut off may not know that authentication is enabled. So an address that was open and is now locked
/// always counts. One that was never open counts unless the source is open at another address in the same round.
fn update(addresses: &mut [Address], answers: &[Option<Address>]) {
    let is_source_open = answers.contains(&Some(Address::Open));
    for (address, answer) in addresses.iter_mut().zip(answers) {
        *address = match (*address, *answer) {
            (Address::OtherStore, Some(Address::Locked)) => Address::OtherStore,
            (Address::Unheard, Some(Address::Locked)) if is_source_open => Address::OtherStore,
            (before, answer) => answer.unwrap_or(before),
        };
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
        let mut addresses = vec![Address::Unheard; sessions.len()];
        loop {
            let round_ends = self.clock.now() + POLL_PAUSE;
            let was_closed = addresses.contains(&Address::Locked);
            let questions =
                sessions.iter().zip(&addresses).map(|(session, known)| self.ask_address(session, *known));
            let answers = join_all(questions).await;
            update(&mut addresses, &answers);
            let is_closed = addresses.contains(&Address::Locked);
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

    async fn ask_address(&self, session: &Session, known: Address) -> Option<Address> {
        let asking = async {
            if session.has_authentication().await.ok()? {
                return Some(Address::Locked);
            }
            let is_source =
                known == Address::Open || session.cluster_for_stranger().await? == self.view().state.source;
            Some(if is_source { Address::Open } else { Address::OtherStore })
        };
        clock::timeout(&*self.clock, ANSWER_TIMEOUT, asking).await.ok()?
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
    use super::*;

    /// Each round has a letter for each of two addresses: open, locked or silent.
    fn is_closed_after(rounds: &str) -> bool {
        let mut addresses = [Address::Unheard; 2];
        let answer = |letter| match letter {
            'o' => Some(Address::Open),
            'l' => Some(Address::Locked),
            _ => None,
        };
        for round in rounds.split(' ') {
            update(&mut addresses, &Vec::from_iter(round.chars().map(answer)));
        }
        addresses.contains(&Address::Locked)
    }

    #[test]
    fn a_refusal_closes_the_copy_unless_it_comes_from_another_store() {
        for rounds in ["l-", "ll", "oo lo", "oo lo -o lo", "o- -- l- --"] {
            assert!(is_closed_after(rounds), "{rounds}");
        }
        for rounds in ["--", "lo", "-o lo l-", "oo ll oo"] {
            assert!(!is_closed_after(rounds), "{rounds}");
        }
    }
}
