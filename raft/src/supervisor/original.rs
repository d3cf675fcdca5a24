//! Asks at an only voter's recorded address for its [original](super::decide::beside_original).

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::future::join;

use super::Supervisor;
use super::decide::{
    Cause, Conflict, OnlyVoter, TwinVerdict, beside_original, outdated_only_voter, start_beside,
};
use super::twins::{SEARCH_INTERVAL, SEARCH_TIMEOUT, is_only_voter};
use crate::node::RaftHandle;
use crate::{address, clock, lineage, mutant};

/// An original that is paused or restarting when its copy starts is found if it answers within this time. Later, a process there is more
/// likely the old machine of a member that has moved, and must not halt that.
const LATE_ANSWER_MAX: Duration = Duration::from_secs(60);

impl Supervisor {
    /// Comes before an only voter leads.
    pub(super) async fn ask_for_original<R: Send + 'static>(&self, raft: &RaftHandle<R>) -> TwinVerdict {
        let Some(recorded) = recorded_address(raft) else { return TwinVerdict::Start };
        self.ask_at(&recorded, raft).await.unwrap_or_else(|| {
            // Behind NAT or a load balancer, a member may not reach its own address.
            if !address::overlap(&self.advertised, &recorded) {
                tracing::warn!(
                    recorded,
                    "no member answers at the only voter's recorded address, so it counts as moved; its old directory must not run any more"
                );
            }
            TwinVerdict::Start
        })
    }

    /// Goes on asking after the start, until somebody answers. Returns only if that is the original, and works.
    pub(super) async fn until_original_returns<R: Send + 'static>(&self, raft: &RaftHandle<R>) -> Conflict {
        let deadline = self.clock.now() + LATE_ANSWER_MAX;
        // The member soon records its new address, so this is read only once.
        if let Some(recorded) = recorded_address(raft) {
            while is_only_voter(raft) && self.clock.now() < deadline && !mutant!("late-original-unprobed") {
                match self.ask_at(&recorded, raft).await {
                    // `until_displaced` decides that, because it knows whether the log is damaged.
                    Some(TwinVerdict::Halt(Conflict { cause: Cause::Outdated, .. })) => break,
                    // Others may have joined it meanwhile.
                    Some(TwinVerdict::Halt(conflict)) if is_only_voter(raft) => return conflict,
                    Some(TwinVerdict::Start | TwinVerdict::Halt(_)) => break,
                    // Ask more often than the original searches, so that the copy halts first.
                    Some(TwinVerdict::Refuse { .. }) | None => {
                        clock::sleep(&*self.clock, SEARCH_INTERVAL / 4).await;
                    }
                }
            }
        }
        std::future::pending().await
    }

    /// `None` if nobody answers.
    async fn ask_at<R: Send + 'static>(&self, recorded: &str, raft: &RaftHandle<R>) -> Option<TwinVerdict> {
        let (identity, cluster) = self.member_identity().await?;
        // The search for twins covers the listed addresses, and treats two that start together alike.
        let mut unlisted = BTreeSet::from([recorded.to_owned()]);
        if self.listed_addresses().await.iter().any(|listed| address::overlap(listed, recorded)) {
            unlisted.clear();
        }
        let probing = clock::timeout(&*self.clock, SEARCH_TIMEOUT, self.prober.probe(recorded, None));
        let (mut found, probed) = join(self.search(&identity, &unlisted, SEARCH_TIMEOUT), probing).await;
        let has_missed_twin = !unlisted.is_empty() && found.twins.is_empty();
        found.twins.retain(|twin| twin.nonce != raft.nonce());
        if let Some(conflict) =
            outdated_only_voter(&found, &raft.membership().borrow().configuration, cluster)
        {
            return Some(TwinVerdict::Halt(conflict));
        }
        match probed {
            // Without the answer of the search, this may be the original as well as this very process.
            Ok(Ok((peer, _)))
                if has_missed_twin
                    && peer.cluster == Some(cluster)
                    && peer.id == raft.id()
                    && !peer.is_recovering =>
            {
                None
            }
            Ok(Ok((peer, _context))) => {
                let parent = identity.cluster.as_ref().and_then(lineage::parent);
                Some(beside_original(OnlyVoter { id: raft.id(), cluster, parent }, &peer, &found.twins))
            }
            _ if found.twins.is_empty() => None,
            _ => Some(start_beside(&found.twins, cluster)),
        }
    }
}

fn recorded_address<R: Send + 'static>(raft: &RaftHandle<R>) -> Option<String> {
    let recorded = raft.membership().borrow().configuration.nodes.get(&raft.id())?.address.clone();
    (!recorded.is_empty() && !mutant!("original-unprobed")).then_some(recorded)
}
