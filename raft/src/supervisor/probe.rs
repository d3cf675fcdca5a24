//! Gathers the [`View`] of one round: reads the member's own disk, and probes the other addresses.

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;

use super::announcement::{self, Announcement};
use super::containment::{Fingerprints, MemberDir};
use super::decide::{
    Bootstrap, List, LocalState, MemberState, Phase, ProbedPeer, Step, View, is_foreign_at_start,
};
use super::{PANICKED, Supervisor, at};
use crate::address::overlap;
use crate::blocking::run_on;
use crate::clock::{self, BoxFuture};
use crate::datadir::former_peers;
use crate::formation::ProbeRound;
use crate::identity::Identity;
use crate::lineage;
use crate::node::StartError;
use crate::node::start::origin;
use crate::snapshot::{self, restore_dir};
use crate::transport::dial::DialError;

/// How long an ordinary restart waits for the others. The member probes again while it runs.
pub(super) const RESTART_TIMEOUT: Duration = Duration::from_millis(500);

impl Supervisor {
    pub(super) fn decide(&self, view: &View) -> Step {
        self.life_cycle().step(view)
    }

    /// Probes the listed addresses and those in `also`. `phase` counts if the disk is that of a member.
    pub(super) fn view(
        &self,
        list: List,
        phase: Phase,
        mut also: Vec<String>,
    ) -> BoxFuture<'_, Result<View, StartError>> {
        Box::pin(async move {
            let identity = self.identity().await?;
            let mut own = self.local_state(identity.as_ref(), phase).await?;
            let mut timeout = None;
            if let LocalState::Member(member) = &own {
                also.extend(member.hold.iter().flatten().cloned());
                timeout = member.is_ordinary_restart().then_some(RESTART_TIMEOUT);
            }
            also.retain(|address| !list.values().any(|listed| overlap(listed, address)));
            let mut former_peers = self.former_peers(&own).await?;
            let former_address = address_before_recovery(&own, identity.as_ref());
            former_peers.extend(former_address.clone());
            also.extend(former_peers.iter().cloned());
            let addresses: BTreeSet<&String> =
                list.values().chain(&also).filter(|it| *it != self.own_address(&list)).collect();
            let mut round = self.probe(&addresses, &list, identity.as_ref(), timeout).await;
            // A member that has moved must start, whatever has taken its old address.
            round.rejections.retain(|address, _| Some(address) != former_address.as_ref());
            let answers = round.answers.into_iter();
            let mut peers: Vec<ProbedPeer> =
                answers.map(|(peer, context)| self.with_context(peer, &context, &list)).collect();

            // The files of a running member cannot be read.
            if let LocalState::Member(member) = &mut own
                && !matches!(phase, Phase::Running { .. })
            {
                for peer in &mut peers {
                    // At a former address, the old cluster counts under any name.
                    let is_ancestor =
                        peer.cluster.is_some_and(|its| lineage::supersedes(member.cluster, its));
                    peer.has_listed_name |= is_ancestor && former_peers.contains(&peer.address);
                    self.compare_logs(member, peer).await?;
                }
                self.count_voters(member, &peers, &list).await;
            }
            if own == LocalState::Backup {
                for peer in peers.iter_mut().filter(|peer| peer.cluster.is_some()) {
                    peer.has_begun_with_own_backup = self.has_begun_with_backup(&peer.address, &list).await?;
                }
            }
            if own == LocalState::Empty && self.life_cycle().options.founding == Bootstrap::Restore {
                for peer in peers.iter_mut().filter(|peer| peer.is_empty) {
                    peer.may_have_backup = !self.prober.lacks_backup(&peer.address).await;
                }
            }
            let mut view = View::new(own, list, peers);
            view.backup_index = self.own_backup_index(&view.own).await;
            view.rejections = round.rejections;
            view.silences = round.silences;
            view.is_list_foreign = phase == Phase::Starting && is_foreign_at_start(&view, &self.advertised);
            Ok(view)
        })
    }

    /// The last index of the backup that this member would restore. It is read once, so that the others see what this member compares.
    async fn own_backup_index(&self, own: &LocalState) -> Option<u64> {
        let read = self.read_backup_index.clone()?;
        let is_in_no_cluster = matches!(own, LocalState::Empty | LocalState::Backup);
        if !is_in_no_cluster || self.life_cycle().options.founding != Bootstrap::Restore {
            return None;
        }
        if self.backup_index.get().is_none() {
            let index = run_on(&*self.worker, move || read()).await.unwrap_or(0);
            self.backup_index.get_or_init(|| index);
        }
        self.backup_index.get().copied()
    }

    /// Where the other members were before a recovery, if this is its first start.
    async fn former_peers(&self, own: &LocalState) -> Result<Vec<String>, StartError> {
        match own {
            LocalState::Member(member)
                if member.is_unstarted_recovery() && !crate::mutant!("former-peers-unprobed") =>
            {
                self.on_disk(|disk, dir| former_peers::load(disk, dir).map_err(at(dir))).await
            }
            _ => Ok(Vec::new()),
        }
    }

    fn own_address<'a>(&self, list: &'a List) -> &'a str {
        list.get(&self.name).map_or("", String::as_str)
    }

    async fn probe(
        &self,
        addresses: &BTreeSet<&String>,
        list: &List,
        identity: Option<&Identity>,
        timeout: Option<Duration>,
    ) -> ProbeRound {
        let own = identity.map(|identity| (identity, self.own_address(list)));
        let mut probes = Vec::new();
        for address in addresses {
            probes.push(async move {
                let probing = self.prober.probe(address, own);
                let Some(timeout) = timeout else { return probing.await };
                clock::timeout(&*self.clock, timeout, probing).await.unwrap_or(Err(DialError::ConnectTimeout))
            });
        }
        let results = join_all(probes).await;
        let mut round = ProbeRound::default();
        for (address, result) in addresses.iter().zip(results) {
            round.add(address, result);
        }
        round
    }

    /// Adds what the peer's context says: its name, or an announcement.
    fn with_context(&self, mut peer: ProbedPeer, context: &bytes::Bytes, list: &List) -> ProbedPeer {
        match Announcement::decode(context) {
            Some(Announcement::BeginsAlone) => peer.is_recovering = true,
            Some(Announcement::HasSeenCluster) => peer.has_seen_cluster = true,
            None => {}
        }
        peer.backup_index = announcement::backup_index(context);
        // A list without names has the addresses in their place.
        let name = (self.naming.read)(context);
        let address = &peer.address;
        peer.has_listed_name = list.get(&name) == Some(address) || list.get(address) == Some(address);
        peer
    }

    /// If the peer's cluster has replaced or removed this member, finds out whether it has all of this member's writes.
    async fn compare_logs(&self, own: &MemberState, peer: &mut ProbedPeer) -> Result<(), StartError> {
        if let Some(parent) = peer.parent.filter(|parent| parent.cluster == own.cluster) {
            peer.contains_own =
                self.read(move |dir| dir.is_contained(parent.kept)).await.unwrap_or_else(|error| {
                    tracing::warn!("the log cannot be compared with that of the recovered cluster: {error}");
                    false
                });
            // Equal ids prove equal entries only if each term had one leader. Two copies of an only voter can each lead the same
            // term, so compare the checksums too.
            if peer.contains_own && !crate::mutant!("forked-copy-contained") {
                match self.fingerprints(peer).await {
                    Ok(fingerprints) => {
                        let kept = fingerprints.without_later_than(parent.kept);
                        peer.has_other_history = kept.contradicts(&peer.outline);
                        peer.lone_writes = kept.lone_writes_in(&peer.outline);
                    }
                    Err(error) => {
                        tracing::warn!(
                            "the checksums cannot be compared with those of the recovered cluster: {error}"
                        );
                        peer.contains_own = false;
                    }
                }
            }
        }
        if peer.says_removed && own.has_run && !crate::mutant!("removal-uncompared") {
            let fingerprints = self.fingerprints(peer).await.map_err(|error| {
                let why = format!("another member says that this one was removed, but their histories cannot be compared: {error}");
                at(self.dir.location())(io::Error::other(why))
            })?;
            peer.has_other_history = fingerprints.contradicts(&peer.outline);
            peer.lone_writes = fingerprints.lone_writes_in(&peer.outline);
            peer.has_committed_less = fingerprints.outline.is_longer_than(&peer.outline);
        }
        Ok(())
    }

    async fn fingerprints(&self, peer: &ProbedPeer) -> io::Result<Fingerprints> {
        let its_outline = peer.outline.clone();
        self.read(move |dir| dir.fingerprints(&its_outline)).await
    }

    /// Whether the cluster at `address` has begun with the backup on this disk, and has no member here.
    async fn has_begun_with_backup(&self, address: &str, list: &List) -> Result<bool, StartError> {
        let found = self.prober.find(address, self.own_address(list)).await;
        if !found.is_ok_and(|found| found.member.is_none() || crate::mutant!("rollback-joins")) {
            return Ok(false);
        }
        let Some(its_origin) = self.prober.origin(address).await else { return Ok(false) };
        if self.origin.get().is_none() {
            let disk = Arc::clone(self.dir.shared_disk());
            if let Some(origin) = self.on_disk(move |_, dir| origin::find(&disk, dir, false)).await? {
                self.origin.get_or_init(|| origin);
            }
        }
        Ok(self.origin.get() == Some(&its_origin))
    }

    /// A cluster that began with one member may have grown since. Beside another cluster, its size decides which of them halts.
    async fn count_voters(&self, own: &mut MemberState, peers: &[ProbedPeer], list: &List) {
        let meets_another = peers.iter().any(|peer| peer.cluster.is_some_and(|other| other != own.cluster));
        if own.has_founded_alone && own.has_run && meets_another && !crate::mutant!("founder-counts-alone") {
            // In doubt it starts, and decides when it knows its configuration.
            own.voters = self.read(|dir| dir.voters()).await.unwrap_or(list.len());
        }
    }

    async fn local_state(&self, identity: Option<&Identity>, phase: Phase) -> Result<LocalState, StartError> {
        let Some(Identity { member, cluster: Some(record), log_created, .. }) = identity else {
            return Ok(if self.has_backup().await? { LocalState::Backup } else { LocalState::Empty });
        };
        Ok(LocalState::Member(MemberState {
            cluster: record.cluster,
            parent: lineage::parent(record),
            has_founded_alone: record.members.keys().eq([member]),
            voters: 0,
            has_run: *log_created,
            hold: self.halt_marker().await?.map(|marker| marker.addresses),
            phase,
        }))
    }

    /// An interrupted restore has left only temporary files. That is no backup, and the node refuses to bootstrap beside them.
    async fn has_backup(&self) -> Result<bool, StartError> {
        let disk = Arc::clone(self.dir.shared_disk());
        let has_backup = self.on_disk(move |_, dir| {
            let path = restore_dir(dir);
            let is_begun =
                crate::mutant!("half-restored-forms") && disk.list(&path).is_ok_and(|it| !it.is_empty());
            Ok(is_begun || !snapshot::files(&disk, &path)?.is_empty())
        });
        has_backup.await
    }

    async fn read<T: Send + 'static>(
        &self,
        job: impl FnOnce(&dyn MemberDir) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let dir = Arc::clone(&self.dir);
        run_on(&*self.worker, move || job(&*dir)).await.unwrap_or_else(|| Err(io::Error::other(PANICKED)))
    }
}

/// Where a member was before a recovery, if this is its first start. The recovered directory may be a copy of one that still runs there.
fn address_before_recovery(own: &LocalState, identity: Option<&Identity>) -> Option<String> {
    let (LocalState::Member(member), Some(identity)) = (own, identity) else { return None };
    let address = &identity.cluster.as_ref()?.members.get(&identity.member)?.address;
    (member.is_unstarted_recovery() && !address.is_empty()).then(|| address.clone())
}
