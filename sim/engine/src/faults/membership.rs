//! Administrative requests at bad moments: membership changes, leadership transfers and lost disks.
//!
//! The simulated operator is careful, because a cluster that was told to destroy itself shows nothing. No change
//! leaves a majority of voters without their disks, and no disk is lost if that could lose acknowledged data. Every
//! other request is allowed, even if the cluster must refuse it.

use std::collections::BTreeSet;
use std::sync::Arc;

use raft::core::{Change, Configuration, Lease, NodeId};

use super::Nemesis;
use super::requests::Ended;
use crate::app::View;
use crate::app::admin::AdminError;
use crate::check::invariants::durability::has_quorum;
use crate::explain::trace::{Event, Source};
use crate::plan::{Fault, Step, Voter};
use crate::report::Failure;
use crate::scenario::LeaseScenario;

const MILLISECOND: u64 = 1_000_000;

/// How long the operator retries a request that may succeed later.
const PATIENCE_NS: u64 = 2_000 * MILLISECOND;
/// The pause between two attempts.
const PAUSE_NS: u64 = 60 * MILLISECOND;
/// How long the operator waits for a new member to catch up before it removes the old one.
const CATCH_UP_NS: u64 = 3_000 * MILLISECOND;

/// A request that makes no sense in the current state.
fn impossible(reason: impl Into<String>) -> AdminError {
    AdminError::Refused(reason.into())
}

impl Nemesis {
    /// Starts the administrative request of `fault` in the background.
    pub(super) fn administer(&self, number: u32, fault: Fault) {
        let nemesis = self.clone();
        self.requests.begin(&fault);
        tokio::spawn(async move {
            let ended = match &fault {
                Fault::Change { steps, late_ns } => nemesis.change(steps, *late_ns).await,
                Fault::Replace { old } => nemesis.replace(*old).await,
                Fault::Transfer { to } => nemesis.transfer(*to).await,
                Fault::Lease { duration_ms } => nemesis.lease(*duration_ms).await,
                _ => Ok(String::new()),
            };
            nemesis.requests.end(&fault, &ended);
            let text = match ended {
                Ok(what) => format!("fault {number} done: {what}"),
                Err(error) => format!("fault {number} not done: {error}"),
            };
            nemesis.cluster.context().record(Source::Simulation, &Event::Note { text: &text });
        });
    }

    /// Retries a request until it is accepted or time runs out. Each attempt computes the request again.
    async fn retry<F>(&self, attempt: impl Fn(u8, Arc<dyn View>) -> F) -> Ended
    where
        F: Future<Output = Ended>,
    {
        let time = &self.cluster.context().time;
        let end_ns = time.now_ns() + PATIENCE_NS;
        let mut last = AdminError::Later("no leader".to_owned());
        while time.now_ns() < end_ns && !self.is_over() {
            let leader = self.cluster.leader();
            if let Some((node, view)) = leader.and_then(|node| Some((node, self.cluster.view(node)?))) {
                match attempt(node, view).await {
                    Err(AdminError::Later(reason)) => last = AdminError::Later(reason),
                    ended => return ended,
                }
            }
            time.sleep(PAUSE_NS).await;
        }
        Err(last)
    }

    async fn change(&self, steps: &[Step], late_ns: u64) -> Ended {
        // Machines that were started for a step are reused if the step is retried.
        let spares = parking_lot::Mutex::new(Vec::new());
        self.retry(|leader, view| {
            let spares = &spares;
            async move {
                self.cluster.context().time.sleep(late_ns).await;
                if let [Step::AddLearner { joining }] = *steps {
                    let node = self.new_member(spares, 0)?;
                    return self.add(&view, node, joining).await;
                }
                let configuration = view.raft().membership().configuration;
                let mut changes = Vec::new();
                let mut new_members = 0;
                for step in steps {
                    changes.push(match *step {
                        Step::AddLearner { joining } => {
                            let (id, member) =
                                self.probe(&view, self.new_member(spares, new_members)?).await?;
                            new_members += 1;
                            Change::AddLearner { id, member, joining }
                        }
                        Step::AddVoter => {
                            let (id, member) =
                                self.probe(&view, self.new_member(spares, new_members)?).await?;
                            new_members += 1;
                            Change::AddVoter { id, member }
                        }
                        step => change_of(step, leader, &configuration)?,
                    });
                }
                self.propose(&view, changes).await
            }
        })
        .await
    }

    /// The n-th machine that was started for this request, or the next spare one.
    fn new_member(&self, spares: &parking_lot::Mutex<Vec<u8>>, n: usize) -> Result<u8, AdminError> {
        let mut spares = spares.lock();
        while spares.len() <= n {
            spares.push(self.cluster.start_spare().ok_or_else(|| impossible("no spare machine is left"))?);
        }
        Ok(spares[n])
    }

    async fn add(&self, view: &Arc<dyn View>, node: u8, joining: bool) -> Ended {
        view.raft().add(id(node), self.cluster.member(node, 0), joining).await?;
        Ok(format!("n{node} is a learner"))
    }

    async fn propose(&self, view: &Arc<dyn View>, changes: Vec<Change>) -> Ended {
        let configuration = view.raft().membership().configuration;
        self.is_survivable(&configuration, &changes)?;
        let changed = self.changed(view, changes).await?;
        Ok(format!("voters {:?} learners {:?}", changed.voters, changed.learners))
    }

    /// Changes the membership. Checks that the change is complete when it is answered.
    async fn changed(&self, view: &Arc<dyn View>, changes: Vec<Change>) -> Result<Configuration, AdminError> {
        let invariants = &self.cluster.context().invariants;
        for change in &changes {
            if let Change::Promote(id) = change {
                invariants.rules().membership_safety.requested(*id);
            }
        }
        let changed = view.raft().change(changes.clone()).await?;
        if changed.is_joint() || !changes.iter().all(|change| is_made(change, &changed)) {
            let text = format!("{changes:?} was answered with {changed:?}");
            invariants.fail(Failure::new("a change is complete when answered", text));
        }
        Ok(changed)
    }

    /// Lets the leader contact a machine's node. Returns the incarnation of its disk.
    async fn probe(
        &self,
        view: &Arc<dyn View>,
        node: u8,
    ) -> Result<(NodeId, raft::core::Member), AdminError> {
        let member = self.cluster.member(node, 0);
        let incarnation = view.raft().probe(id(node), member.address).await?;
        Ok((id(node), self.cluster.member(node, incarnation)))
    }

    /// Checks that the voters that still have their disks are a majority, before and after the change.
    fn is_survivable(&self, before: &Configuration, changes: &[Change]) -> Result<(), AdminError> {
        let mut after = before.voters.clone();
        for change in changes {
            match change {
                Change::AddVoter { id, .. } | Change::Promote(id) => _ = after.insert(*id),
                Change::Demote(id) | Change::Remove(id) => _ = after.remove(id),
                _ => {}
            }
        }
        let lost: BTreeSet<NodeId> = self.cluster.damaged_nodes().into_iter().map(id).collect();
        // While disks are missing, allow one request at a time, because this check does not consider the combined
        // effect of two.
        if !lost.is_empty() && self.requests.open() > 1 {
            return Err(AdminError::Later(
                "disks are missing, and another request is in progress".to_owned(),
            ));
        }
        let enough = |voters: &BTreeSet<NodeId>| voters.difference(&lost).count() > voters.len() / 2;
        if after.is_empty() || !enough(&after) || !enough(&before.voters) {
            return Err(impossible(format!("too many of the voters {after:?} have lost their disks")));
        }
        Ok(())
    }

    /// Adds a machine, waits until it has caught up, and then replaces a voter with it in one change.
    async fn replace(&self, old: Voter) -> Ended {
        let spares = parking_lot::Mutex::new(Vec::new());
        self.retry(|_, view| {
            let spares = &spares;
            async move { self.add(&view, self.new_member(spares, 0)?, false).await }
        })
        .await?;
        let new = self.new_member(&spares, 0)?;
        self.until_caught_up(new).await?;
        self.retry(|leader, view| async move {
            let configuration = view.raft().membership().configuration;
            // Replace a voter that lost its disk first.
            let wiped = self.cluster.wiped_nodes().into_iter().map(id);
            let gone = wiped.into_iter().find(|id| configuration.voters.contains(id));
            let old = match gone {
                Some(gone) => gone,
                None => voter(old, leader, &configuration)?,
            };
            self.propose(&view, vec![Change::Promote(id(new)), Change::Remove(old)]).await
        })
        .await
    }

    async fn until_caught_up(&self, node: u8) -> Result<(), AdminError> {
        let time = &self.cluster.context().time;
        let end_ns = time.now_ns() + CATCH_UP_NS;
        while time.now_ns() < end_ns && !self.is_over() {
            let applied = |node| self.cluster.view(node).map(|view| view.applied().index);
            let of_leader = self.cluster.leader().and_then(applied);
            if applied(node).is_some_and(|index| of_leader.is_some_and(|most| index.0 + 5 >= most.0)) {
                return Ok(());
            }
            time.sleep(PAUSE_NS).await;
        }
        Err(AdminError::Unknown(format!("n{node} was added but has not caught up")))
    }

    async fn transfer(&self, to: Option<u8>) -> Ended {
        self.retry(|node, view| async move {
            let (term, _) = self.cluster.watch().role(node);
            let leader = view.raft().transfer(to.map(id)).await?;
            let invariants = &self.cluster.context().invariants;
            invariants.check(|rules| rules.election_safety.led_after(leader, term));
            Ok(format!("{leader} leads"))
        })
        .await
    }

    async fn lease(&self, duration_ms: u32) -> Ended {
        let scenario = self.cluster.context().scenario.lease;
        let Some(LeaseScenario { drift_ppm, .. }) = scenario else {
            return Err(impossible("the scenario has no leases"));
        };
        let lease = (duration_ms > 0).then_some(Lease { duration_ms, drift_ppm });
        self.retry(|_, view| async move {
            self.changed(&view, vec![Change::SetLease(lease)]).await?;
            Ok(format!("leases last {duration_ms} ms"))
        })
        .await
    }

    /// Whether a node can lose its disk, or a part of it, without the loss of acknowledged data.
    pub(super) fn may_lose_data(&self, node: u8) -> bool {
        let cluster = &self.cluster;
        // This check does not consider membership changes that are still in progress.
        if self.requests.open() > 0 || !cluster.nodes().contains(&node) || !cluster.watch().was_ready(node) {
            return false;
        }
        let mut lost: BTreeSet<NodeId> = cluster.damaged_nodes().into_iter().map(id).collect();
        lost.insert(id(node));
        // A voter that was never up may have an empty log.
        let good = |id: &NodeId| {
            !lost.contains(id) && u8::try_from(id.0).is_ok_and(|id| cluster.watch().was_ready(id))
        };
        cluster.configurations_in_play().iter().all(|configuration| has_quorum(configuration, good))
    }
}

fn id(node: u8) -> NodeId {
    NodeId(u64::from(node))
}

/// Whether a configuration shows that this change was made.
fn is_made(change: &Change, configuration: &Configuration) -> bool {
    let Configuration { voters, learners, .. } = configuration;
    match change {
        Change::AddVoter { id, .. } | Change::Promote(id) => voters.contains(id),
        Change::AddLearner { id, .. } | Change::Demote(id) => learners.contains(id),
        Change::Remove(id) => !configuration.contains(*id),
        Change::Update { id, .. } => configuration.contains(*id),
        Change::SetLease(lease) => configuration.lease == *lease,
    }
}

/// Converts a step that refers to existing members.
fn change_of(step: Step, leader: u8, configuration: &Configuration) -> Result<Change, AdminError> {
    Ok(match step {
        Step::Promote(n) => Change::Promote(nth(&configuration.learners, n)?),
        Step::Demote(old) => Change::Demote(voter(old, leader, configuration)?),
        Step::Remove(old) => Change::Remove(voter(old, leader, configuration)?),
        Step::RemoveLearner(n) => Change::Remove(nth(&configuration.learners, n)?),
        Step::AddLearner { .. } | Step::AddVoter => panic!("{step} names no member"),
    })
}

fn voter(which: Voter, leader: u8, configuration: &Configuration) -> Result<NodeId, AdminError> {
    match which {
        Voter::Leader => Ok(id(leader)),
        Voter::Nth(n) => nth(&configuration.voters, n),
    }
}

fn nth(set: &BTreeSet<NodeId>, n: u8) -> Result<NodeId, AdminError> {
    let at = usize::from(n) % set.len().max(1);
    set.iter().nth(at).copied().ok_or_else(|| impossible("there is no such member"))
}
