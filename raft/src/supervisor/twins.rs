//! Looks for [twins](super::decide::Twin): at the addresses that this member knows, and wherever the other members would dial it.

use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::time::Duration;

use futures_util::future::join_all;

use super::decide::{Conflict, Step, Twin, TwinVerdict, start_beside, twin_in_the_cluster};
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
const SEARCH_INTERVAL: Duration = Duration::from_secs(2);

/// How long such a search waits for an answer. Unlike that of a start, it delays nothing.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(3);

impl Supervisor {
    /// Must come before the member listens. Whoever answers with its identity is then another process.
    pub(super) async fn refuse_start_beside_twin(&self) -> Result<(), HealingError> {
        let Some((identity, cluster)) = self.member_identity().await else { return Ok(()) };
        // A halted member keeps the reason in its marker.
        if self.halt_marker().await?.is_some() || mutant!("copy-serves") {
            return Ok(());
        }
        let listed = self.listed_addresses().await;
        if self.find_twins(&identity, &listed, RESTART_TIMEOUT).await.is_empty() {
            return Ok(());
        }
        // The other process may run in this very directory. While this one has the lock, it does not, so search again.
        let _lock = self.lock_when_free().await?;
        let twins = self.find_twins(&identity, &listed, SEARCH_TIMEOUT).await;
        match start_beside(&twins, cluster) {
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

    /// Twins that start together pass the first search, because none listens yet. If they are the only voter, as after a recovery, each
    /// would lead. So such a member searches again once it listens, and takes no writes before that. Of any two, the later one finds the other.
    ///
    /// It only ends, and leaves no marker, because the other may be ending too.
    pub(super) async fn refuse_writes_beside_twin<R: Send + 'static>(
        &self,
        raft: &RaftHandle<R>,
    ) -> Result<(), HealingError> {
        if is_only_voter(raft)
            && !mutant!("copies-start-together")
            && let Some((twins, _)) = self.search_while_running(raft, RESTART_TIMEOUT).await
            && let Some(Twin { address, .. }) = twins.into_iter().next()
        {
            return Err(HealingError::Twin { path: self.dir.location().to_owned(), address });
        }
        self.voter_target.set_awaits_twin_search(false);
        Ok(())
    }

    /// Twins that start cut off from each other pass the searches of a start, and so do those that start together in a larger cluster.
    /// Returns when this member must halt, because its twin has a leader:
    ///
    /// - The leader sends to only one of them, so the other has no leader. It must have none during two searches in a row. Otherwise
    ///   both could halt while the leader switches between them.
    /// - The only voter is its own leader, so it always searches. Two of them may both halt.
    pub(super) async fn until_displaced<R: Send + 'static>(&self, raft: &RaftHandle<R>) -> Conflict {
        let search = || async {
            let (twins, cluster) = self.search_while_running(raft, SEARCH_TIMEOUT).await?;
            twin_in_the_cluster(&twins, cluster)
        };
        let mut leadership = raft.leadership();
        loop {
            clock::sleep(&*self.clock, SEARCH_INTERVAL).await;
            let search_twice = async {
                search().await?;
                clock::sleep(&*self.clock, SEARCH_INTERVAL).await;
                search().await
            };
            let always_searches = is_only_voter(raft) && !mutant!("leading-copy-stays");
            let found = tokio::select! {
                biased;
                _ = leadership.wait_for(|now| now.leader.is_some()), if !always_searches => None,
                found = search_twice => found,
            };
            // Others may have joined it during the searches. Its twin is then the one to halt.
            let has_grown = always_searches && !is_only_voter(raft);
            if let Some(conflict) = found
                && !has_grown
                && !mutant!("running-copy-stays")
            {
                return conflict;
            }
        }
    }

    /// The twins of a member that listens, and its cluster. `None` if there is nobody to ask.
    async fn search_while_running<R: Send + 'static>(
        &self,
        raft: &RaftHandle<R>,
        timeout: Duration,
    ) -> Option<(Vec<Twin>, u128)> {
        let mut known = self.listed_addresses().await;
        known.extend(raft.peer_states().into_iter().map(|peer| peer.address));
        if known.is_empty() {
            return None;
        }
        let (identity, cluster) = self.member_identity().await?;
        let mut twins = self.find_twins(&identity, &known, timeout).await;
        twins.retain(|twin| twin.nonce != raft.nonce());
        Some((twins, cluster))
    }

    async fn find_twins(&self, own: &Identity, known: &BTreeSet<String>, timeout: Duration) -> Vec<Twin> {
        let mut answers = self.locate(own, known, timeout).await;
        let mut routes = BTreeSet::new();
        for (_, location) in &answers {
            if let Location::Elsewhere { route } = location {
                routes.extend(address::split(route).filter(|it| !known.contains(*it)).map(str::to_owned));
            }
        }
        if !mutant!("twin-only-listed") {
            answers.extend(self.locate(own, &routes, timeout).await);
        }
        let twins = answers.into_iter().filter_map(|(address, location)| match location {
            Location::Here { has_leader, nonce } => Some(Twin { address, has_leader, nonce }),
            Location::Elsewhere { .. } | Location::Unknown => None,
        });
        twins.collect()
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
    async fn member_identity(&self) -> Option<(Identity, u128)> {
        let identity = self.identity().await.ok()??;
        let cluster = identity.cluster.as_ref()?.cluster;
        Some((identity, cluster))
    }

    /// If the list cannot be read, the next round of probes reports that.
    async fn listed_addresses(&self) -> BTreeSet<String> {
        self.list().await.unwrap_or_default().into_values().filter(|address| !address.is_empty()).collect()
    }
}

fn is_only_voter<R: Send + 'static>(raft: &RaftHandle<R>) -> bool {
    outdated_log::is_only_voter(&raft.membership().borrow().configuration, raft.id())
}
