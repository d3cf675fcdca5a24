//! Finds out why a member was told that it is removed, and whether it may give up its data.
//!
//! The transport says *removed* for two reasons. A committed configuration of the member's own cluster may have removed it, and
//! that cluster has all that the member has. Or the caller's cluster is [superseded](raft::lineage) by another one, which may be
//! a recovery from a stale member, or one that the operator has abandoned.

use std::collections::BTreeSet;
use std::io;

use futures_util::future::join_all;
use raft::blocking::run_on;
use raft::core::LogId;
use raft::formation::Recognition;
use raft::identity::{ClusterId, Identity};
use raft::lineage;
use raft::node::StartError;

use super::{Healing, PANICKED};
use crate::recovery::{self, DataDir};

/// What the node at one address says about this member.
pub(super) enum Standing {
    /// It is in the same cluster, and knows of no removal.
    Member,
    /// It is in the same cluster, and a committed configuration has removed this member.
    Removed,
    /// Its cluster supersedes that of this member.
    Superseded(Rival),
}

/// A cluster that supersedes that of this member.
pub(super) struct Rival {
    address: String,
    cluster: u128,
    pub(super) relation: Relation,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Relation {
    /// It was recovered from this member's cluster, and has its entries up to this one.
    Child { kept: LogId },
    /// Both were recovered from the same cluster.
    Sibling,
    /// There were several recoveries, or 0.2.0 took part.
    Unknown,
}

impl Healing {
    /// Asks all addresses at once about this member, which is reached at `own`. Strangers and silent ones are left out.
    pub(super) async fn standings(
        &self,
        identity: &Identity,
        own: &str,
        addresses: BTreeSet<String>,
    ) -> Vec<Standing> {
        let others = addresses.iter().filter(|address| *address != own);
        join_all(others.map(|address| self.standing(identity, own, address)))
            .await
            .into_iter()
            .flatten()
            .collect()
    }

    async fn standing(&self, identity: &Identity, own: &str, address: &str) -> Option<Standing> {
        let (ours, found) = (identity.cluster.as_ref()?, self.inquirer.identify(address).await.ok()?);
        let cluster = found.cluster?;
        if cluster == ours.cluster {
            let answer = self.inquirer.recognition((found.member, address), (identity, own)).await.ok()?;
            return Some(if answer == Recognition::Removed { Standing::Removed } else { Standing::Member });
        }
        if !lineage::supersedes(cluster, ours.cluster) {
            return None;
        }
        let theirs = self.inquirer.successor(address, ours.cluster).await.ok();
        let relation = match theirs.and_then(|record| lineage::parent(&record).zip(record.origin)) {
            Some((parent, origin)) if parent == ours.cluster => Relation::Child { kept: origin.last },
            Some((parent, _)) if Some(parent) == lineage::parent(ours) => Relation::Sibling,
            _ => Relation::Unknown,
        };
        Some(Standing::Superseded(Rival { address: address.to_owned(), cluster, relation }))
    }

    /// Whether the answers prove that a cluster has all data of this member, which must have stopped. False if nobody
    /// says any more that it was removed.
    ///
    /// # Errors
    /// It is superseded by a cluster that may lack its writes, so a person must decide.
    pub(super) async fn may_set_aside(&self, standings: Vec<Standing>) -> Result<bool, StartError> {
        let mut rivals = Vec::new();
        for standing in standings {
            match standing {
                Standing::Member => {}
                Standing::Removed => return Ok(true),
                Standing::Superseded(rival) => rivals.push(rival),
            }
        }
        // Of several, a child says most.
        let Some(rival) = rivals.iter().max_by_key(|rival| matches!(rival.relation, Relation::Child { .. }))
        else {
            return Ok(false);
        };
        let why = match rival.relation {
            _ if raft::mutant!("heal-discards-writes") => return Ok(true),
            Relation::Child { kept } => match self.is_contained(kept).await {
                Ok(true) => return Ok(true),
                Ok(false) => format!(
                    "was recovered from this member's cluster at entry {}, and this member may have later writes",
                    kept.index
                ),
                Err(error) => format!(
                    "was recovered from this member's cluster, whose log cannot be compared ({error})"
                ),
            },
            Relation::Sibling => {
                "is another recovery of the same cluster, and lacks this one's writes".to_owned()
            }
            Relation::Unknown => "comes from a recovery, and it is unknown which writes it lacks".to_owned(),
        };
        Err(self.conflict(rival, &why))
    }

    async fn is_contained(&self, kept: LogId) -> Result<bool, String> {
        let dir = DataDir::new(self.disk.clone(), self.data_dir.clone(), self.kv.clone());
        let checked = run_on(&*self.worker, move || recovery::is_contained(&dir, kept)).await;
        checked.ok_or(PANICKED)?.map_err(|error| error.to_string())
    }

    fn conflict(&self, Rival { address, cluster, .. }: &Rival, why: &str) -> StartError {
        let (name, dir, cluster) = (&self.name, self.data_dir.display(), ClusterId(*cluster));
        let message = format!(
            "{name} stops with its data in place, which may be the only copy of acknowledged writes: cluster {cluster} at \
             {address} {why}. `raftkv recover {dir}` shows what {name} has, and changes nothing. To go on with this data, stop \
             all members of that cluster, move their files elsewhere, and start all members. To go on with that cluster and \
             without those writes, move the files in {dir} elsewhere, and start {name}"
        );
        StartError::DataDir { path: self.data_dir.clone(), source: io::Error::other(message) }
    }
}
