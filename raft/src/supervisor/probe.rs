//! Gathers the view on which the life cycle decides.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::future::join_all;

use super::{BEGINS_ALONE, HAS_SEEN_CLUSTER, Healer, PANICKED, containment, lock};
use crate::address::overlap;
use crate::blocking::run_on;
use crate::clock;
use crate::core::LogId;
use crate::identity::Identity;
use crate::lineage;
use crate::node::StartError;
use crate::recovery::Recoverable;
use crate::snapshot::{self, restore_dir};
use crate::supervisor::decide::{List, LocalState, MemberState, Phase, ProbedPeer, Step, View};

/// How long a member that starts waits for the others. It asks again while it runs.
const START_TIMEOUT: Duration = Duration::from_millis(500);

impl<D: Recoverable> Healer<D> {
    pub(super) fn decide(&self, view: &View) -> Step {
        lock(&self.life_cycle).step(view)
    }

    /// Reads the disk, and asks the listed addresses and those in `also`. `phase` counts if the disk is that of a member.
    pub(super) async fn view(&self, list: List, phase: Phase, also: Vec<String>) -> Result<View, StartError> {
        let identity = self.identity().await?;
        let mut own = self.own(identity.as_ref(), phase).await?;
        let (held, is_hurried) = match &own {
            LocalState::Member(MemberState { hold: Some(addresses), .. }) => (addresses.clone(), false),
            // A recovered member would stop the old cluster as soon as it runs.
            LocalState::Member(MemberState { has_founded_alone: true, parent: Some(_), .. }) => {
                (Vec::new(), false)
            }
            LocalState::Member(member) => (Vec::new(), member.has_run && phase == Phase::Starting),
            _ => (Vec::new(), false),
        };
        let here = list.get(&self.name).map_or("", String::as_str);
        let unlisted = held.iter().chain(&also).filter(|it| !list.values().any(|listed| overlap(listed, it)));
        let addresses: BTreeSet<&String> = list.values().chain(unlisted).filter(|it| *it != here).collect();
        let look = async |address: &String| {
            let looking = self.prober.look(address, identity.as_ref().map(|identity| (identity, here)));
            let (mut peer, context) = match is_hurried {
                true => clock::timeout(&*self.clock, START_TIMEOUT, looking).await.ok()?.ok()?,
                false => looking.await.ok()?,
            };
            peer.is_recovering |= context.starts_with(BEGINS_ALONE);
            peer.has_seen_cluster = context.starts_with(HAS_SEEN_CLUSTER);
            // A list without names has the addresses in their place.
            peer.has_listed_name =
                [&(self.naming.read)(&context), address].iter().any(|it| list.get(*it) == Some(address));
            Some(peer)
        };
        let mut sights: Vec<ProbedPeer> =
            join_all(addresses.into_iter().map(look)).await.into_iter().flatten().collect();
        if let LocalState::Member(MemberState {
            cluster,
            has_run,
            phase: Phase::Starting | Phase::Left { .. },
            ..
        }) = own
        {
            for peer in &mut sights {
                if let Some(parent) = peer.parent.filter(|parent| parent.cluster == cluster) {
                    peer.contains_own = self.is_contained(parent.kept).await;
                }
                if peer.says_removed && has_run && !crate::mutant!("removal-uncompared") {
                    let own = self.read(containment::outline).await.map_err(|error| {
                        StartError::Options(format!("another member says that this one was removed, but their histories cannot be compared: {error}"))
                    })?;
                    peer.has_other_history = own.contradicts(&peer.outline);
                }
            }
        }
        if let LocalState::Member(member @ MemberState { has_founded_alone: true, has_run: true, .. }) =
            &mut own
            && !matches!(phase, Phase::Running { .. })
            && sights.iter().any(|it| it.cluster.is_some_and(|other| other != member.cluster))
            && !crate::mutant!("founder-counts-alone")
        {
            // In doubt it starts, and decides when it knows its configuration.
            member.voters = self.read(containment::stored_voters).await.unwrap_or(list.len());
        }
        Ok(View::new(own, list, sights))
    }

    async fn own(&self, identity: Option<&Identity>, phase: Phase) -> Result<LocalState, StartError> {
        let Some((record, has_run)) = identity.and_then(|it| Some((it.cluster.as_ref()?, it.log_created)))
        else {
            let disk = self.dir.disk().clone();
            let has_backup = self.on_disk(move |_, dir| {
                let path = restore_dir(dir);
                let is_begun =
                    crate::mutant!("half-restored-forms") && disk.list(&path).is_ok_and(|it| !it.is_empty());
                Ok(is_begun || !snapshot::files(&disk, &path)?.is_empty())
            });
            return Ok(if has_backup.await? { LocalState::Backup } else { LocalState::Empty });
        };
        let mut member = MemberState::default();
        (member.cluster, member.parent) = (record.cluster, lineage::parent(record));
        member.has_founded_alone = record.members.keys().eq(identity.map(|it| &it.member));
        (member.has_run, member.phase) = (has_run, phase);
        member.hold = self.hold().await?.map(|hold| hold.addresses);
        Ok(LocalState::Member(member))
    }

    async fn read<T: Send + 'static>(
        &self,
        job: impl FnOnce(&D) -> Result<T, D::Error> + Send + 'static,
    ) -> Result<T, String> {
        let dir = self.dir.clone();
        let read = run_on(&*self.worker, move || job(&dir).map_err(|it| it.to_string()));
        read.await.unwrap_or_else(|| Err(PANICKED.to_owned()))
    }

    async fn is_contained(&self, kept: LogId) -> bool {
        self.read(move |dir| containment::is_contained(dir, kept)).await.unwrap_or_else(|error| {
            tracing::warn!("the log cannot be compared with that of the recovered cluster: {error}");
            false
        })
    }
}
