//! Looks for [twins](super::decide::Twin): at the addresses that this member knows, and wherever the other members would dial it.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::future::join_all;

use super::decide::{Conflict, Step, Twin, twin_in_the_cluster};
use super::error::PrepareError;
use super::probe::RESTART_TIMEOUT;
use super::{Supervisor, at};
use crate::identity::Identity;
use crate::node::{RaftHandle, StartError};
use crate::transport::handshake::Location;
use crate::{address, clock, mutant};

/// The time between two searches, while the member runs without a leader.
const SEARCH_INTERVAL: Duration = Duration::from_secs(2);

impl Supervisor {
    /// Must come before the member listens. Whoever answers with its identity is then another process.
    pub(super) async fn refuse_start_beside_twin(&self) -> Result<(), PrepareError> {
        let Some((identity, cluster)) = self.member_identity().await else { return Ok(()) };
        let listed = self.listed_addresses().await;
        if self.find_twins(&identity, &listed, None).await.is_empty() || mutant!("copy-serves") {
            return Ok(());
        }
        // The other process may run in this very directory. Then it still has the lock, or it is gone at the second search.
        self.on_disk(|disk, dir| disk.lock_dir(dir).map(drop).map_err(at(dir))).await?;
        let twins = self.find_twins(&identity, &listed, None).await;
        if let Some(conflict) = twin_in_the_cluster(&twins, cluster) {
            self.change_files(&Step::Stop(conflict)).await.map_err(StartError::from)?;
        }
        match twins.into_iter().next() {
            Some(twin) => Err(PrepareError::Twin { address: twin.address }),
            None => Ok(()),
        }
    }

    /// Twins that start together, or cut off from each other, both pass the check of a start. The leader then sends to only one of them.
    /// Returns when this member is the other one.
    pub(super) async fn until_twin_has_its_place<R: Send + 'static>(&self, raft: &RaftHandle<R>) -> Conflict {
        let has_leader = || raft.leadership().borrow().leader.is_some();
        loop {
            clock::sleep(&*self.clock, SEARCH_INTERVAL).await;
            if has_leader() || mutant!("running-copy-stays") {
                continue;
            }
            let Some((identity, cluster)) = self.member_identity().await else { continue };
            let mut known = self.listed_addresses().await;
            known.extend(raft.peer_states().into_iter().map(|peer| peer.address));
            let twins = self.find_twins(&identity, &known, Some(raft.advertised_address())).await;
            if let Some(conflict) = twin_in_the_cluster(&twins, cluster)
                && !has_leader()
            {
                return conflict;
            }
        }
    }

    /// A member that listens may reach itself. It recognizes its own answer by the address that it has `advertised`.
    async fn find_twins(
        &self,
        own: &Identity,
        known: &BTreeSet<String>,
        advertised: Option<&str>,
    ) -> Vec<Twin> {
        let mut answers = self.locate(own, known).await;
        let mut routes = BTreeSet::new();
        for (_, location) in &answers {
            if let Location::Elsewhere { route } = location {
                routes.extend(address::split(route).filter(|it| !known.contains(*it)).map(str::to_owned));
            }
        }
        if !mutant!("twin-only-listed") {
            answers.extend(self.locate(own, &routes).await);
        }
        let twins = answers.into_iter().filter_map(|(address, location)| match location {
            Location::Here { advertised: its, has_leader } if advertised != Some(&its) => {
                Some(Twin { address, has_leader })
            }
            _ => None,
        });
        twins.collect()
    }

    /// Asks at all `addresses` at once where this member is.
    async fn locate(&self, own: &Identity, addresses: &BTreeSet<String>) -> Vec<(String, Location)> {
        let questions = addresses.iter().map(|address| async move {
            let answer =
                clock::timeout(&*self.clock, RESTART_TIMEOUT, self.prober.locate(address, own)).await;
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
