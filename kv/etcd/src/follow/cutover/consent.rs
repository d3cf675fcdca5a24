//! The part of each member in a cutover. None succeeds without the consent of all: a front that did not know of it would go on
//! passing clients to the source.

use std::convert::Infallible;

use raft::clock;

use super::machine::PAUSE_MAX;
use crate::follow::{Follower, Problem, Session, is_switching, leases};

impl Follower {
    /// Checks that this member could take its part. It can renew the source's leases in advance, so that the pause is shorter.
    pub(in crate::follow) async fn prepare(&self, renews_leases: bool) -> Result<(), Problem> {
        let session = self.own_session().await?;
        let passed = self.setup.front.as_ref().map_or(0, |front| front.passed());
        let served_max = self.api.follow().connections_max();
        if passed > served_max {
            let text = format!(
                "its front has {passed} clients, but it serves only {served_max}; raise limits.connections"
            );
            return Err(text.into());
        }
        if renews_leases {
            self.renew(&session, self.due(self.api.follow().leases().into_keys())).await?;
        }
        Ok(())
    }

    /// Checks that these URLs lead to fronts from this machine too. Returns the id of the source's member behind its own front, if it has one.
    pub(in crate::follow) async fn check_urls(&self, urls: &[String]) -> Result<Option<u64>, Problem> {
        if self.setup.front.is_none() {
            return Ok(None);
        }
        self.expect_fronts(urls, &self.api.follow().members())
            .await
            .map_err(|obstacle| obstacle.to_string())?;
        Ok(Some(self.own_session().await?.member))
    }

    /// The member of the source behind this member's front.
    pub(in crate::follow) async fn own_session(&self) -> Result<Session, Problem> {
        match self.setup.front {
            Some(_) => self.setup.source.session_at(0, self.view().state.source).await,
            None => self.session().await,
        }
    }

    /// Consents. Afterwards, all that this member has sent or passed to the source is in the source's log, and nothing more follows.
    pub(in crate::follow) async fn drain(&self, turn: u64) -> Result<(), Problem> {
        let abandoned = self.abandoned.lock().await;
        if *abandoned == turn {
            return Err("it has given up on this switch".into());
        }
        let drained = async {
            self.api.follow().until(|view| view.state.turn >= turn).await;
            if let Some(front) = &self.setup.front {
                front.drained(turn).await;
            }
        };
        clock::timeout(&*self.clock, PAUSE_MAX, drained)
            .await
            .map_err(|_| "it has not closed its connections in time")?;
        self.set_mark(&self.own_session().await?, turn).await
    }

    /// A member that is cut off from the others during a cutover learns from the source how it has ended. Without a mark there, the
    /// source takes writes, and no cut succeeds before this member has set one.
    pub(in crate::follow) async fn outlast_switches(&self) -> Infallible {
        loop {
            let turn = self.api.follow().until(is_switching).await.state.turn;
            let asking = async {
                self.sleep(PAUSE_MAX).await;
                while !self.abandon_if_unmarked(turn).await {
                    self.sleep(PAUSE_MAX).await;
                }
                std::future::pending().await
            };
            tokio::select! {
                biased;
                _ = self.api.follow().until(|view| view.state.turn != turn) => {}
                () = asking => {}
            }
        }
    }

    async fn abandon_if_unmarked(&self, turn: u64) -> bool {
        let mut abandoned = self.abandoned.lock().await;
        let found = async { leases::find_mark(&self.session().await?).await }.await;
        if !matches!(found, Ok(None)) || raft::mutant!("front-holds-for-ever") {
            return false;
        }
        raft::sometimes!("follow/abandoned");
        *abandoned = turn;
        if let Some(front) = &self.setup.front {
            front.abandon(turn);
        }
        true
    }

    /// Whether this member has given up on the cutover that it knows of.
    pub(in crate::follow) fn has_abandoned_switch(&self) -> bool {
        self.abandoned.try_lock().is_ok_and(|turn| *turn == self.view().state.turn)
    }
}
