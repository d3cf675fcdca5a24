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
use crate::transport::PeerState;
use crate::transport::handshake::Location;
use crate::{address, clock, mutant};

/// The time between two searches, while the member runs without a leader.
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

    /// Twins that start together, or cut off from each other, both pass the check of a start. The leader then sends to only one of them.
    /// Returns when this member is the other one.
    ///
    /// Two searches in a row must find the twin, while this member has no leader at any time. So it cannot mistake its own answer for
    /// that of a twin, and the two do not both halt if the leader switches between them.
    pub(super) async fn until_displaced<R: Send + 'static>(&self, raft: &RaftHandle<R>) -> Conflict {
        let mut leadership = raft.leadership();
        loop {
            clock::sleep(&*self.clock, SEARCH_INTERVAL).await;
            let search_twice = async {
                let peers = raft.peer_states();
                self.search_while_running(&peers).await?;
                clock::sleep(&*self.clock, SEARCH_INTERVAL).await;
                self.search_while_running(&peers).await
            };
            let found = tokio::select! {
                biased;
                _ = leadership.wait_for(|now| now.leader.is_some()) => None,
                found = search_twice => found,
            };
            if let Some(conflict) = found
                && !mutant!("running-copy-stays")
            {
                return conflict;
            }
        }
    }

    async fn search_while_running(&self, peers: &[PeerState]) -> Option<Conflict> {
        let (identity, cluster) = self.member_identity().await?;
        let mut known = self.listed_addresses().await;
        known.extend(peers.iter().map(|peer| peer.address.clone()));
        twin_in_the_cluster(&self.find_twins(&identity, &known, SEARCH_TIMEOUT).await, cluster)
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
            Location::Here { has_leader } => Some(Twin { address, has_leader }),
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
        let questions = addresses.iter().map(|address| async move {
            let answer = clock::timeout(&*self.clock, timeout, self.prober.locate(address, own)).await;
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
