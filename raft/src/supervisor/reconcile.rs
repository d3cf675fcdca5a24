//! The leader's loop: compares the members with the list, and makes the changes that [`Situation`] finds.
//!
//! Everything follows from the configuration, the list and the [`Successors`] that each member has seen, so the next leader continues
//! where this one stops. While all listed members answer, the loop sends nothing.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::time::Duration;

use futures_util::future::join_all;

use super::Supervisor;
use crate::clock::{self, BoxFuture, Monotonic};
use crate::core::{Change, Configuration, Index, Member, NodeId, Status};
use crate::node::RaftHandle;
use crate::supervisor::decide::{List, Naming, Situation, Successors};

/// The time between two rounds.
const PAUSE: Duration = Duration::from_millis(250);

/// A member counts as silent after this many election timeouts without an answer.
const SILENT_TIMEOUTS: u32 = 2;

/// After this many, the leader no longer [waits for a displaced voter](Situation::overdue_replacement).
const OVERDUE_TIMEOUTS: u32 = 20;

/// What self-healing needs from the program of a member that leads.
pub trait Leader: Sync {
    /// Whether this member leads, and can change the membership.
    fn leads(&self) -> bool;

    /// Whether all members understand URLs as addresses.
    fn takes_urls(&self) -> bool;

    /// Corrections of the members' records. They come before all other changes.
    fn updates<'a>(&'a self, _: &'a Configuration, _: &'a List) -> BoxFuture<'a, Vec<Change>> {
        Box::pin(std::future::ready(Vec::new()))
    }

    /// Makes changes that were planned for the configuration at `expected`. The error is one line for the log.
    fn change(&self, changes: Vec<Change>, expected: Index) -> BoxFuture<'_, Result<(), String>>;
}

/// An id above all that were ever used.
#[must_use]
pub fn next_id(configuration: &Configuration) -> NodeId {
    let used = configuration.members().into_iter().chain(configuration.removed.iter().copied());
    NodeId(used.map(|id| id.0).max().unwrap_or(0).saturating_add(1))
}

pub(super) async fn run<R: Send + 'static>(
    supervisor: &Supervisor,
    raft: &RaftHandle<R>,
    leader: &dyn Leader,
) -> Infallible {
    raft.enable_self_healing().await;
    let mut rounds = Rounds {
        supervisor,
        raft,
        leader,
        last: None,
        arrivals: Arrivals::default(),
        successors: Successors::default(),
        warnings: BTreeSet::new(),
    };
    let mut warned = BTreeSet::new();
    loop {
        clock::sleep(&*supervisor.clock, PAUSE).await;
        rounds.observe_successors();
        if !leader.leads() {
            rounds.last = None;
            continue;
        }
        rounds.run_one().await;
        // The operator may remove the predecessor of a new learner before the next round.
        rounds.observe_successors();
        // A lasting problem is logged once.
        rounds.warnings.difference(&warned).for_each(|warning| tracing::warn!("self-healing: {warning}"));
        warned = std::mem::take(&mut rounds.warnings);
    }
}

/// The incarnation of each member, and until when it may be starting. Its silence before it had one says nothing.
#[derive(Default)]
struct Arrivals(BTreeMap<NodeId, Arrival>);

struct Arrival {
    incarnation: u64,
    starting_until: Monotonic,
}

impl Arrivals {
    /// The members that have got their disks within `patience`, as far as this node has seen it.
    fn starting(
        &mut self,
        configuration: &Configuration,
        now: Monotonic,
        patience: Duration,
    ) -> BTreeSet<NodeId> {
        let before = std::mem::take(&mut self.0);
        for (id, &Member { incarnation, .. }) in &configuration.nodes {
            let starting_until = match before.get(id) {
                Some(known) if known.incarnation == incarnation => known.starting_until,
                Some(_) if !crate::mutant!("heal-removes-newcomer") => now + patience,
                _ => now,
            };
            self.0.insert(*id, Arrival { incarnation, starting_until });
        }
        self.0.iter().filter(|(_, arrival)| now < arrival.starting_until).map(|(id, _)| *id).collect()
    }
}

struct Rounds<'a, R> {
    supervisor: &'a Supervisor,
    raft: &'a RaftHandle<R>,
    leader: &'a dyn Leader,
    /// The list and the commit index in the last round.
    last: Option<(List, Index)>,
    arrivals: Arrivals,
    successors: Successors,
    /// The problems in this round.
    warnings: BTreeSet<String>,
}

impl<R: Send + 'static> Rounds<'_, R> {
    fn observe_successors(&mut self) {
        let membership = self.raft.membership().borrow().clone();
        self.successors.observe(&membership.configuration, self.supervisor.naming);
    }

    async fn run_one(&mut self) {
        let list = match self.supervisor.list().await {
            Ok(list) => list,
            Err(reason) => {
                self.warnings.insert(format!("nothing is changed until the list can be read: {reason}"));
                return;
            }
        };
        let membership = self.raft.membership().borrow().clone();
        let Some(status) = self.raft.status().await.map(|status| status.core) else { return };
        // A file may be read while it is written, so a list counts when it was read twice.
        let last = self.last.replace((list.clone(), status.commit)).filter(|(last, _)| *last == list);
        let Some((_, committed)) = last else { return };
        let configuration = &*membership.configuration;
        if !membership.committed || configuration.is_joint() {
            return;
        }
        let mut situation = self.situation(configuration, &list, &status, committed);
        let election_timeout = self.supervisor.tick.saturating_mul(self.supervisor.election_timeout_ticks);
        let starting = self.arrivals.starting(
            configuration,
            self.supervisor.clock.now(),
            election_timeout * SILENT_TIMEOUTS,
        );
        situation.silent.retain(|id| !starting.contains(id));
        for (NodeId(id), Member { address, .. }) in situation.silent_without_name() {
            self.warnings.insert(format!(
                "member {id} does not answer at {address}, and stays because it has no name; if it is gone for good, remove it by hand"
            ));
        }
        // A round makes one change. Records are corrected first, because all rules read them. New members come last.
        let mut changes = self.leader.updates(configuration, &list).await;
        if changes.is_empty() {
            changes = self.address_corrections(&situation).await;
        }
        if changes.is_empty() {
            changes = situation.removals();
        }
        if changes.is_empty() {
            changes = self.successors.promotions(&situation);
        }
        if changes.is_empty() {
            changes = situation.overdue_replacement(&self.overdue(&situation, &status));
        }
        if changes.is_empty() {
            self.warn_of_missing_votes(&situation);
            changes = self.admissions(&situation).await;
        }
        if changes.is_empty() {
            return;
        }
        let steps: Vec<String> =
            changes.iter().map(|change| describe(change, configuration, self.supervisor.naming)).collect();
        let steps = steps.join(", ");
        crate::steps::task_step("healing/changes-planned").await;
        match self.leader.change(changes, membership.index).await {
            Ok(()) => tracing::info!("self-healing: {steps}"),
            Err(error) => drop(self.warnings.insert(format!("will try again ({steps}): {error}"))),
        }
    }

    /// Gives the [misplaced successors](Situation::misplaced_successors) their listed addresses, if they answer there.
    async fn address_corrections(&mut self, situation: &Situation<'_>) -> Vec<Change> {
        let mut changes = Vec::new();
        for (id, member, listed) in situation.misplaced_successors() {
            let found = self.supervisor.prober.identify(listed).await;
            if found.is_ok_and(|node| node.member == id && node.incarnation == member.incarnation) {
                let address = if self.leader.takes_urls() { listed } else { crate::address::plain(listed) };
                changes.push(Change::Update {
                    id,
                    member: Member { address: address.to_owned(), ..member.clone() },
                });
            } else {
                self.warnings.insert(format!(
                    "member {} replaces no silent member of its name, because it does not answer at the listed address {listed}", id.0
                ));
            }
        }
        changes
    }

    /// The silent members that have not answered for [`OVERDUE_TIMEOUTS`].
    fn overdue(&self, situation: &Situation<'_>, status: &Status) -> BTreeSet<NodeId> {
        let overdue_ticks = self.supervisor.election_timeout_ticks.saturating_mul(OVERDUE_TIMEOUTS);
        let peers = status.peers.iter().filter(|peer| peer.silent_ticks >= overdue_ticks);
        peers.map(|peer| peer.id).filter(|id| situation.silent.contains(id)).collect()
    }

    /// Warns of learners that wait for a silent voter, and of those that may be forgotten [`Successors`], which are kept only in memory.
    fn warn_of_missing_votes(&mut self, situation: &Situation<'_>) {
        if let Some((NodeId(learner), NodeId(voter))) = situation.joiner_beside_missing_voter() {
            self.warnings.insert(format!(
                "member {learner} gets no vote while member {voter} is silent or behind, because that would only enlarge the majority; repair, replace or remove member {voter}, or add a second new member"
            ));
        }
        for NodeId(id) in situation.learners_that_would_add_tolerance() {
            self.warnings.insert(format!(
                "member {id} is listed, but stays a learner; with `raftkv member promote {id}`, one more member may fail"
            ));
        }
    }

    /// A member has caught up if it has the entries up to `committed`.
    fn situation<'a>(
        &self,
        configuration: &'a Configuration,
        list: &'a List,
        status: &Status,
        committed: Index,
    ) -> Situation<'a> {
        let timeout_ticks = self.supervisor.election_timeout_ticks;
        let peers = || status.peers.iter();
        let silent = peers().filter(|peer| peer.silent_ticks / SILENT_TIMEOUTS >= timeout_ticks);
        let caught_up = peers().filter(|peer| {
            peer.silent_ticks < timeout_ticks && peer.matched >= committed && peer.matched > Index::ZERO
        });
        Situation {
            configuration,
            list,
            naming: self.supervisor.naming,
            silent: silent.map(|peer| peer.id).collect(),
            caught_up: caught_up.map(|peer| peer.id).chain([status.id]).collect(),
        }
    }

    /// Contacts all vacancies, and adds the nodes that wait there.
    async fn admissions(&mut self, situation: &Situation<'_>) -> Vec<Change> {
        let cluster = self.raft.cluster();
        let asked =
            situation.vacancies().map(|(_, address)| self.supervisor.prober.identify_for(cluster, address));
        let answers = join_all(asked).await;
        let found: Vec<_> = answers.iter().flatten().collect();
        let is_outnumbered = cluster.is_some_and(|own| situation.is_outnumbered(own, &found));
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
            let found = (self.supervisor.naming.read)(&node.context);
            // During its pre-flight check, a member answers like this, and without its name.
            let is_recovering = found.is_empty() && node.joining && node.cluster.is_some();
            if is_recovering {
                self.warnings
                    .insert(format!("the node at {address} is told to recover, although this cluster works"));
            } else if found != *name {
                self.warnings
                    .insert(format!("{name} is listed at {address}, but the node there is {found:?}"));
            } else if node.cluster.is_some() && node.cluster != self.raft.cluster() {
                self.warnings.insert(format!(
                    "{name} at {address} has the data of another cluster; it joins if its data directory is empty"
                ));
            } else if is_outnumbered {
                self.warnings.insert(format!(
                    "{name} is not added, because as many listed nodes are in other clusters as in this one; stop those with the wrong data"
                ));
            } else {
                let address = if self.leader.takes_urls() { address } else { crate::address::plain(address) };
                let admission = situation.admission((name, address), &node, id);
                if !admission.is_empty() {
                    id = NodeId(id.0.saturating_add(1));
                }
                changes.extend(admission);
            }
        }
        changes
    }
}

fn describe(change: &Change, configuration: &Configuration, naming: Naming) -> String {
    let name = |id| configuration.nodes.get(id).map(|it| (naming.read)(&it.context)).unwrap_or_default();
    match change {
        Change::AddLearner { id, member, .. } => {
            crate::sometimes!("healing/adds");
            format!("member {} ({}) is added as a learner", id.0, (naming.read)(&member.context))
        }
        Change::Promote(id) => {
            crate::sometimes!("healing/replaces");
            format!("member {} ({}) takes over its vote", id.0, name(id))
        }
        Change::Remove(id) => format!("the silent member {} ({}) is removed", id.0, name(id)),
        Change::Update { id, member } => {
            format!("member {} ({}) is at {}", id.0, (naming.read)(&member.context), member.address)
        }
        other => format!("{other:?}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_member_that_was_added_long_ago_gets_time_to_start_when_it_arrives() {
        let mut arrivals = Arrivals::default();
        let mut is_starting = |seconds, incarnation| {
            let mut configuration = Configuration::of_voters([NodeId(1)]);
            configuration.nodes.insert(NodeId(1), Member { incarnation, ..Member::default() });
            let now = Monotonic(0) + Duration::from_secs(seconds);
            arrivals.starting(&configuration, now, Duration::from_secs(2)).contains(&NodeId(1))
        };
        assert!(!is_starting(0, 0));
        assert!(is_starting(60, 7));
        assert!(is_starting(61, 7));
        assert!(!is_starting(62, 7));
    }
}
