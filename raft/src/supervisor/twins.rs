//! Looks for [twins](super::decide::Twin): at the addresses that this member knows, and wherever the other members would dial it.

use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;

use super::decide::{
    Conflict, Findings, Step, Twin, TwinVerdict, lead_beside, outdated_only_voter, start_beside,
    twin_in_the_cluster,
};
use super::error::HealingError;
use super::probe::RESTART_TIMEOUT;
use super::{Supervisor, at};
use crate::disk::DirLock;
use crate::identity::Identity;
use crate::node::start::{LOCK_PAUSE, LOCK_TIMEOUT};
use crate::node::{RaftHandle, StartError};
use crate::transport::handshake::Location;
use crate::{address, clock, mutant, outdated_log};

/// The time between two searches, while the member runs.
pub(super) const SEARCH_INTERVAL: Duration = Duration::from_secs(2);

/// How long a running member, or an only voter that asks at its recorded address, waits for an answer.
pub(super) const SEARCH_TIMEOUT: Duration = Duration::from_secs(3);

impl Supervisor {
    /// Must come before the member listens. Whoever answers with its identity is then another process.
    pub(super) async fn refuse_start_beside_twin(&self) -> Result<(), HealingError> {
        let Some((identity, cluster)) = self.member_identity().await else { return Ok(()) };
        // A halted member keeps the reason in its marker.
        if self.halt_marker().await?.is_some() || mutant!("copy-serves") {
            return Ok(());
        }
        let listed = self.listed_addresses().await;
        if self.search(&identity, &listed, RESTART_TIMEOUT).await.twins.is_empty() {
            return Ok(());
        }
        // The other process may run in this very directory. While this one has the lock, it does not, so search again.
        let _lock = self.lock_when_free().await?;
        let found = self.search(&identity, &listed, SEARCH_TIMEOUT).await;
        self.follow_verdict(start_beside(&found.twins, cluster)).await
    }

    /// No node may run meanwhile, unless the verdict is to start.
    pub(super) async fn follow_verdict(&self, verdict: TwinVerdict) -> Result<(), HealingError> {
        match verdict {
            TwinVerdict::Start => Ok(()),
            TwinVerdict::Refuse { address } => {
                Err(HealingError::Twin { path: self.dir.location().to_owned(), address })
            }
            TwinVerdict::Halt(conflict) => self.change_files(&Step::Stop(conflict)).await,
        }
    }

    /// Waits for the lock as long as the start of a node does, because the previous node may be shutting down.
    async fn lock_when_free(&self) -> Result<DirLock, StartError> {
        let deadline = self.clock.now() + LOCK_TIMEOUT;
        loop {
            let attempt = self.on_disk(|disk, dir| {
                disk.lock_dir(dir).map_err(|error| match error.kind() {
                    ErrorKind::WouldBlock => StartError::Locked { path: dir.to_owned() },
                    _ => at(dir)(error),
                })
            });
            match attempt.await {
                Err(StartError::Locked { .. }) if self.clock.now() < deadline => {
                    clock::sleep(&*self.clock, LOCK_PAUSE).await;
                }
                outcome => return outcome,
            }
        }
    }

    /// The only voter needs nobody to acknowledge writes. So it searches again once it listens, and does not lead before that.
    pub(super) async fn search_before_leading<R: Send + 'static>(&self, raft: &RaftHandle<R>) -> TwinVerdict {
        let mut verdict = TwinVerdict::Start;
        if leads_alone(raft).await {
            verdict = self.ask_for_original(raft).await;
            if matches!(verdict, TwinVerdict::Start)
                && let Some((found, cluster)) = self.search_while_running(raft, RESTART_TIMEOUT).await
            {
                verdict = lead_beside(&found, &raft.membership().borrow().configuration, cluster);
            }
        }
        if matches!(verdict, TwinVerdict::Start) {
            self.voter_target.election_hold.set(false);
        }
        verdict
    }

    /// Twins that start cut off from each other pass the searches of a start, and so do those that start together in a larger cluster.
    /// Returns when this member must halt, because its twin has a leader:
    ///
    /// - The leader sends to only one of them, so the other has no leader. It must have none during two searches in a row. Otherwise
    ///   both could halt while the leader switches between them.
    /// - The only voter is its own leader, so it always searches. Two of them may both halt. It also halts if it finds its own directory
    ///   [outdated](outdated_only_voter).
    pub(super) async fn until_displaced<R: Send + 'static>(&self, raft: &RaftHandle<R>) -> Conflict {
        let mut leadership = raft.leadership();
        loop {
            clock::sleep(&*self.clock, SEARCH_INTERVAL).await;
            let found = if is_only_voter(raft) && !mutant!("leading-copy-stays") {
                let found = self.search_twice(raft).await;
                // Others may have joined it during the searches. Its twin is then the one to halt.
                if is_only_voter(raft) { found } else { None }
            } else {
                tokio::select! {
                    biased;
                    _ = leadership.wait_for(|now| now.leader.is_some()) => None,
                    found = self.search_twice(raft) => found,
                }
            };
            if let Some(conflict) = found
                && !mutant!("running-copy-stays")
            {
                return conflict;
            }
        }
    }

    /// A conflict that two searches in a row have found.
    async fn search_twice<R: Send + 'static>(&self, raft: &RaftHandle<R>) -> Option<Conflict> {
        self.search_for_conflict(raft).await?;
        clock::sleep(&*self.clock, SEARCH_INTERVAL).await;
        self.search_for_conflict(raft).await
    }

    async fn search_for_conflict<R: Send + 'static>(&self, raft: &RaftHandle<R>) -> Option<Conflict> {
        let (found, cluster) = self.search_while_running(raft, SEARCH_TIMEOUT).await?;
        let configuration = Arc::clone(&raft.membership().borrow().configuration);
        if leads_alone(raft).await
            && let Some(conflict) = outdated_only_voter(&found, &configuration, cluster)
        {
            return Some(conflict);
        }
        twin_in_the_cluster(&found.twins, cluster)
    }

    /// The search of a member that listens, and its cluster. `None` if there is nobody to ask.
    async fn search_while_running<R: Send + 'static>(
        &self,
        raft: &RaftHandle<R>,
        timeout: Duration,
    ) -> Option<(Findings, u128)> {
        let mut known = self.listed_addresses().await;
        known.extend(raft.peer_states().into_iter().map(|peer| peer.address));
        if is_only_voter(raft) {
            // An outdated disk knows none of the later members. They call the member that has replaced it at this address.
            known.extend(raft.last_caller());
        }
        if known.is_empty() {
            return None;
        }
        let (identity, cluster) = self.member_identity().await?;
        let mut found = self.search(&identity, &known, timeout).await;
        found.twins.retain(|twin| twin.nonce != raft.nonce());
        Some((found, cluster))
    }

    pub(super) async fn search(
        &self,
        own: &Identity,
        known: &BTreeSet<String>,
        timeout: Duration,
    ) -> Findings {
        let mut answers = self.locate(own, known, timeout).await;
        let mut routes = BTreeSet::new();
        for (_, location) in &answers {
            if let Location::Elsewhere { route, .. } = location {
                routes.extend(address::split(route).filter(|it| !known.contains(*it)).map(str::to_owned));
            }
        }
        if !mutant!("twin-only-listed") {
            answers.extend(self.locate(own, &routes, timeout).await);
        }
        let mut found = Findings::default();
        for (address, location) in answers {
            match location {
                Location::Here { has_leader, nonce } => found.twins.push(Twin { address, has_leader, nonce }),
                Location::NoMember { .. } if mutant!("replaced-only-voter-writes") => {}
                Location::NoMember { is_removed: true, .. } => found.removed_at = Some(address),
                Location::Elsewhere { by, .. } | Location::NoMember { by, .. } => {
                    found.other_members.extend(by.map(|by| (by, address)));
                }
                Location::Unknown => {}
            }
        }
        found
    }

    /// Asks at all `addresses` at once where this member is.
    async fn locate(
        &self,
        own: &Identity,
        addresses: &BTreeSet<String>,
        timeout: Duration,
    ) -> Vec<(String, Location)> {
        let cluster = own.cluster.as_ref().map(|record| record.cluster);
        let questions = addresses.iter().map(|address| async move {
            let question = self.prober.locate(address, cluster, own.member, own.incarnation);
            let answer = clock::timeout(&*self.clock, timeout, question).await;
            Some((address.clone(), answer.ok()??))
        });
        join_all(questions).await.into_iter().flatten().collect()
    }

    /// The identity and its cluster. If the file is damaged, the node reports or repairs that.
    pub(super) async fn member_identity(&self) -> Option<(Identity, u128)> {
        let identity = self.identity().await.ok()??;
        let cluster = identity.cluster.as_ref()?.cluster;
        Some((identity, cluster))
    }

    /// If the list cannot be read, the next round of probes reports that.
    pub(super) async fn listed_addresses(&self) -> BTreeSet<String> {
        self.list().await.unwrap_or_default().into_values().filter(|address| !address.is_empty()).collect()
    }
}

pub(super) fn is_only_voter<R: Send + 'static>(raft: &RaftHandle<R>) -> bool {
    outdated_log::is_only_voter(&raft.membership().borrow().configuration, raft.id())
}

/// Damage may cut a log back to the time when its member was the only voter. That member knows it, and waits for the lost entries.
async fn leads_alone<R: Send + 'static>(raft: &RaftHandle<R>) -> bool {
    is_only_voter(raft) && raft.status().await.is_some_and(|status| status.core.damaged.is_none())
}
