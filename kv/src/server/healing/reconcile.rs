//! The leader's loop: compares the members with the list, and makes the changes that `plan` finds.
//!
//! Everything follows from the configuration and the list, so the next leader continues where this one stops. While all listed
//! members answer, the loop sends nothing.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::time::Duration;

use futures_util::future::join_all;
use raft::clock::{self, Monotonic};
use raft::core::{Change, Configuration, Index, Member, NodeId, Status};
use raft::lifecycle::Situation;

use super::{Healing, MemberList, NAMING};
use crate::server::local::Attached;
use crate::server::service::{Service, next_id};
use crate::version::ClusterVersion;
use crate::wire::Contact;

/// The time between two rounds.
const PAUSE: Duration = Duration::from_millis(250);

/// A member counts as silent after this many election timeouts without an answer.
const SILENT_TIMEOUTS: u32 = 2;

pub(super) async fn run(healing: &Healing, service: &Service) -> Infallible {
    let mut rounds =
        Rounds { healing, service, last: None, disks: BTreeMap::new(), warnings: BTreeSet::new() };
    let mut warned = BTreeSet::new();
    loop {
        clock::sleep(&*healing.clock, PAUSE).await;
        let Ok(node) = service.local.leading() else {
            rounds.last = None;
            continue;
        };
        rounds.run_one(node).await;
        // A lasting problem is logged once.
        rounds.warnings.difference(&warned).for_each(|warning| tracing::warn!("self-healing: {warning}"));
        warned = std::mem::take(&mut rounds.warnings);
    }
}

struct Rounds<'a> {
    healing: &'a Healing,
    service: &'a Service,
    /// The list and the commit index in the last round.
    last: Option<(MemberList, Index)>,
    /// The incarnation of each member, and until when it may be starting. Its silence before it had one says nothing.
    disks: BTreeMap<NodeId, (u64, Monotonic)>,
    /// The problems in this round.
    warnings: BTreeSet<String>,
}

impl Rounds<'_> {
    async fn run_one(&mut self, node: &Attached) {
        let list = match self.healing.list().await {
            Ok(list) => list,
            Err(reason) => {
                self.warnings.insert(format!("nothing is changed until the list can be read: {reason}"));
                return;
            }
        };
        let membership = node.membership.borrow().clone();
        let Some(status) = node.raft.status().await.map(|status| status.core) else { return };
        // A file may be read while it is written, so a list counts when it was read twice.
        let last = self.last.replace((list.clone(), status.commit)).filter(|(last, _)| *last == list);
        let Some((_, committed)) = last else { return };
        let configuration = &*membership.configuration;
        if !membership.committed || configuration.is_joint() {
            return;
        }
        let mut situation = self.situation(configuration, &list, &status, committed);
        let starting = self.starting(configuration, node.election_timeout * SILENT_TIMEOUTS);
        situation.silent.retain(|id| !starting.contains(id) || raft::mutant!("heal-removes-newcomer"));
        let mut changes = situation.removals();
        if changes.is_empty() {
            changes = self.admissions(node, &situation).await;
        }
        if changes.is_empty() {
            return;
        }
        let steps: Vec<String> = changes.iter().map(|change| describe(change, configuration)).collect();
        let steps = steps.join(", ");
        match self.service.change_unless_unsafe(changes, membership.index.0).await {
            Ok(_) => tracing::info!("self-healing: {steps}"),
            Err(error) => drop(self.warnings.insert(format!("will try again ({steps}): {error}"))),
        }
    }

    /// The members that have got their disks within `patience`, as far as this node has seen it.
    fn starting(&mut self, configuration: &Configuration, patience: Duration) -> BTreeSet<NodeId> {
        let now = self.healing.clock.now();
        let disk = |(id, member): (&NodeId, &Member)| match self.disks.get(id) {
            Some((known, until)) if *known == member.incarnation => (*id, (*known, *until)),
            Some(_) => (*id, (member.incarnation, now + patience)),
            None => (*id, (member.incarnation, now)),
        };
        self.disks = configuration.nodes.iter().map(disk).collect();
        self.disks.iter().filter(|(_, (_, until))| now < *until).map(|(id, _)| *id).collect()
    }

    /// A member has caught up if it has the entries up to `committed`.
    fn situation<'a>(
        &self,
        configuration: &'a Configuration,
        list: &'a MemberList,
        status: &Status,
        committed: Index,
    ) -> Situation<'a> {
        let timeout_ticks = self.service.local.options.silent_ticks_max;
        let peers = || status.peers.iter();
        let silent = peers().filter(|peer| peer.silent_ticks / SILENT_TIMEOUTS >= timeout_ticks);
        let caught_up = peers().filter(|peer| {
            peer.silent_ticks < timeout_ticks && peer.matched >= committed && peer.matched > Index::ZERO
        });
        Situation {
            configuration,
            list,
            naming: NAMING,
            silent: silent.map(|peer| peer.id).collect(),
            caught_up: caught_up.map(|peer| peer.id).chain([status.id]).collect(),
        }
    }

    /// Contacts all vacancies, and adds the nodes that wait there.
    async fn admissions(&mut self, own: &Attached, situation: &Situation<'_>) -> Vec<Change> {
        let asked = situation.vacancies().map(|(_, address)| self.healing.inquirer.identify(address));
        let answers = join_all(asked).await;
        let found: Vec<_> = answers.iter().flatten().collect();
        let is_outnumbered = own.raft.cluster().is_some_and(|own| situation.is_outnumbered(own, &found));
        let (mut changes, mut id) = (Vec::new(), next_id(situation.configuration));
        for ((name, address), node) in situation.vacancies().zip(answers) {
            let node = match node {
                Ok(node) => node,
                Err(reason) => {
                    self.warnings
                        .insert(format!("{name} is listed, but does not answer at {address}: {reason}"));
                    continue;
                }
            };
            let found = Contact::of(&Member { context: node.context.clone(), ..Member::default() }).name;
            if found != *name {
                self.warnings
                    .insert(format!("{name} is listed at {address}, but the node there is {found:?}"));
            } else if node.cluster.is_some() && node.cluster != own.raft.cluster() {
                self.warnings.insert(format!(
                    "{name} at {address} has the data of another cluster; it joins if its data directory is empty"
                ));
            } else if is_outnumbered {
                self.warnings.insert(format!(
                    "{name} is not added, because as many listed nodes are in other clusters as in this one; stop those with the wrong data"
                ));
            } else {
                // The previous release must be able to come back, and knows no URLs.
                let knows_urls = own.reader.cluster_version() >= ClusterVersion::V3;
                let address = if knows_urls { address } else { raft::address::plain(address) };
                let admission = situation.admission((name, address), &node, id);
                id = NodeId(id.0.saturating_add((!admission.is_empty()).into()));
                changes.extend(admission);
            }
        }
        changes
    }
}

fn describe(change: &Change, configuration: &Configuration) -> String {
    let name = |id| configuration.nodes.get(id).map(Contact::of).unwrap_or_default().name;
    match change {
        Change::AddLearner { id, member, .. } => {
            raft::sometimes!("healing/adds");
            format!("member {} ({}) is added as a learner", id.0, Contact::of(member).name)
        }
        Change::Promote(id) => {
            raft::sometimes!("healing/replaces");
            format!("member {} ({}) takes over its vote", id.0, name(id))
        }
        Change::Remove(id) => format!("the silent member {} ({}) is removed", id.0, name(id)),
        other => format!("{other:?}"),
    }
}
