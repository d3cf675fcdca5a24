//! Predicts how a membership change would affect the quorum.
//!
//! A cluster works as long as a majority of its voters is up. A membership change can harm this in two ways:
//!
//! - It can lower the number of failures that the cluster tolerates. Three voters tolerate one failure, two tolerate
//!   none.
//! - It can require a quorum that is not up *now*. The cluster leaves a joint configuration (§4.3) only once majorities
//!   of both the old and the new voters hold it. If it enters one while too few of the new voters are up, it stops for
//!   all clients.
//!
//! The functions are pure: they need the configuration, the changes, and the set of nodes that answer. Safety does not
//! depend on them, because the core checks every change. They keep operators from stopping a cluster by a command.

use std::collections::BTreeSet;
use std::fmt;

use raft::core::{Change, Configuration, NodeId, majority};

/// The voters of one configuration, and which of them answer.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct QuorumState {
    /// The voters. In a joint configuration, the voters of its new half.
    pub voters: BTreeSet<NodeId>,
    /// The voters of the old half of a joint configuration; otherwise empty.
    pub outgoing: BTreeSet<NodeId>,
    /// The voters of either half that answer.
    pub answering: BTreeSet<NodeId>,
}

impl QuorumState {
    fn new(voters: &BTreeSet<NodeId>, outgoing: &BTreeSet<NodeId>, answering: &BTreeSet<NodeId>) -> Self {
        Self {
            voters: voters.clone(),
            outgoing: outgoing.clone(),
            answering: voters.union(outgoing).filter(|id| answering.contains(id)).copied().collect(),
        }
    }

    /// The voters of `configuration`, when the nodes in `answering` answer.
    #[must_use]
    pub fn of(configuration: &Configuration, answering: &BTreeSet<NodeId>) -> Self {
        Self::new(&configuration.voters, &configuration.voters_outgoing, answering)
    }

    /// The voter sets that each need a majority: one, or two in a joint configuration.
    fn halves(&self) -> impl Iterator<Item = &BTreeSet<NodeId>> {
        [Some(&self.voters), Some(&self.outgoing).filter(|half| !half.is_empty())].into_iter().flatten()
    }

    /// The size of a majority of the voters. In a joint configuration, of its new half.
    #[must_use]
    pub fn needed(&self) -> usize {
        majority(self.voters.len())
    }

    /// How many more voters can fail, whichever they are, without losing the quorum. `None` if there is no quorum now.
    #[must_use]
    pub fn may_fail(&self) -> Option<usize> {
        let spare = |half: &BTreeSet<NodeId>| {
            half.intersection(&self.answering).count().checked_sub(majority(half.len()))
        };
        self.halves().map(spare).min()?
    }

    /// The voters that do not answer.
    #[must_use]
    pub fn silent(&self) -> BTreeSet<NodeId> {
        self.voters.union(&self.outgoing).filter(|id| !self.answering.contains(id)).copied().collect()
    }

    /// `3 voters (1, 2 and 3); 2 needed, 3 answer`.
    pub(crate) fn write_voters(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let answering = self.voters.intersection(&self.answering).count();
        write!(f, "{} ({})", count(self.voters.len(), "voter"), list(&self.voters))?;
        if !self.outgoing.is_empty() {
            write!(f, " and, until the change under way ends, {}", list(&self.outgoing))?;
        }
        let verb = if answering == 1 { "answers" } else { "answer" };
        write!(f, "; {} needed, {answering} {verb}", self.needed())
    }
}

impl fmt::Display for QuorumState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.write_voters(f)?;
        write_may_fail(f, self.may_fail())
    }
}

/// `: 1 may fail`.
pub(crate) fn write_may_fail(f: &mut fmt::Formatter<'_>, may_fail: Option<usize>) -> fmt::Result {
    match may_fail {
        None => write!(f, ": no quorum"),
        Some(0) => write!(f, ": none may fail"),
        Some(n) => write!(f, ": {n} may fail"),
    }
}

/// `1 voter`, `2 voters`.
fn count(n: usize, what: &str) -> String {
    format!("{n} {what}{}", if n == 1 { "" } else { "s" })
}

/// `1, 2 and 3`.
fn list(ids: &BTreeSet<NodeId>) -> String {
    let ids: Vec<_> = ids.iter().map(|id| id.0.to_string()).collect();
    match ids.split_last() {
        None => "none".to_owned(),
        Some((only, [])) => only.clone(),
        Some((last, others)) => format!("{} and {last}", others.join(", ")),
    }
}

/// Use [`QuorumState`].
#[deprecated(since = "0.2.0", note = "renamed to `QuorumState`")]
pub type Standing = QuorumState;

/// Why a membership change should not be made now.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Danger {
    /// The current voters have no quorum, so no change is possible.
    NoQuorumNow {
        /// The current voters that do not answer.
        silent: BTreeSet<NodeId>,
    },
    /// The new voters would have no quorum, so the cluster would stop in the middle of the change.
    NoQuorumAfter {
        /// The new voters that do not answer, cannot store writes, or repair their values.
        silent: BTreeSet<NodeId>,
    },
    /// The change would leave no voters.
    NoVoters,
}

impl fmt::Display for Danger {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NoQuorumNow { silent } => write!(
                f,
                "there is no quorum now, because too few voters answer: bring back {} first",
                list(silent)
            ),
            Self::NoQuorumAfter { silent } => write!(
                f,
                "the cluster would stop, because too few of its new voters answer, reach each other, can store writes and have intact values: \
                 repair or bring back {} first; `raftkv status` says what is wrong",
                list(silent)
            ),
            Self::NoVoters => write!(f, "no voter would be left: add or promote another member first"),
        }
    }
}

/// The predicted effect of a membership change.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DryRun {
    /// The voters before the change.
    pub before: QuorumState,
    /// The voters after the change.
    pub after: QuorumState,
}

impl DryRun {
    /// Predicts the effect of `changes` on `configuration`. `answering` holds the nodes that answer, including new
    /// members. Whether the cluster would accept the changes is not checked here.
    #[must_use]
    pub fn new(configuration: &Configuration, changes: &[Change], answering: &BTreeSet<NodeId>) -> Self {
        let mut voters = configuration.voters.clone();
        for change in changes {
            match change {
                Change::AddVoter { id, .. }
                | Change::AddLearner { id, joining: true, .. }
                | Change::Promote(id) => {
                    voters.insert(*id);
                }
                Change::Demote(id) | Change::Remove(id) => {
                    voters.remove(id);
                }
                Change::AddLearner { joining: false, .. } | Change::Update { .. } | Change::SetLease(_) => {}
            }
        }
        Self {
            before: QuorumState::of(configuration, answering),
            after: QuorumState::new(&voters, &BTreeSet::new(), answering),
        }
    }

    /// Whether the change adds or removes voters.
    #[must_use]
    pub fn changes_voters(&self) -> bool {
        self.before.voters != self.after.voters
    }

    /// Returns the reason why the change should not be made now, if there is one. A change that does not affect the
    /// voters only needs a quorum.
    #[must_use]
    pub fn danger(&self) -> Option<Danger> {
        if self.before.may_fail().is_none() {
            return Some(Danger::NoQuorumNow { silent: self.before.silent() });
        }
        if !self.changes_voters() {
            return None;
        }
        if self.after.voters.is_empty() {
            return Some(Danger::NoVoters);
        }
        self.after.may_fail().is_none().then(|| Danger::NoQuorumAfter { silent: self.after.silent() })
    }

    /// Whether the cluster would tolerate fewer failures after the change, with all voters up.
    #[must_use]
    pub fn tolerates_less(&self) -> bool {
        let tolerated = |quorum: &QuorumState| quorum.voters.len().saturating_sub(quorum.needed());
        tolerated(&self.after) < tolerated(&self.before)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use raft::core::Member;

    use super::*;

    fn ids(numbers: &[u64]) -> BTreeSet<NodeId> {
        numbers.iter().copied().map(NodeId).collect()
    }

    fn run(voters: &[u64], changes: &[Change], answering: &[u64]) -> DryRun {
        DryRun::new(&Configuration::of_voters(ids(voters)), changes, &ids(answering))
    }

    fn learner(id: u64, joining: bool) -> Change {
        Change::AddLearner { id: NodeId(id), member: Member::default(), joining }
    }

    #[test]
    fn the_text_gives_the_failures_tolerated_before_and_after() {
        type Case = (&'static [u64], Change, &'static [u64], &'static str, &'static str);
        let cases: [Case; 5] = [
            (
                &[1, 2, 3],
                Change::Remove(NodeId(3)),
                &[1, 2, 3],
                "3 voters (1, 2 and 3); 2 needed, 3 answer: 1 may fail",
                "2 voters (1 and 2); 2 needed, 2 answer: none may fail",
            ),
            (
                &[1, 2],
                Change::Remove(NodeId(2)),
                &[1, 2],
                "2 voters (1 and 2); 2 needed, 2 answer: none may fail",
                "1 voter (1); 1 needed, 1 answers: none may fail",
            ),
            (
                &[1, 2, 3],
                learner(4, true),
                &[1, 2, 3, 4],
                "3 voters (1, 2 and 3); 2 needed, 3 answer: 1 may fail",
                "4 voters (1, 2, 3 and 4); 3 needed, 4 answer: 1 may fail",
            ),
            (
                &[1, 2, 3],
                Change::Promote(NodeId(4)),
                &[1, 2],
                "3 voters (1, 2 and 3); 2 needed, 2 answer: none may fail",
                "4 voters (1, 2, 3 and 4); 3 needed, 2 answer: no quorum",
            ),
            (
                &[1],
                Change::Demote(NodeId(1)),
                &[1],
                "1 voter (1); 1 needed, 1 answers: none may fail",
                "0 voters (none); 1 needed, 0 answer: no quorum",
            ),
        ];
        for (voters, change, answering, before, after) in cases {
            let dry_run = run(voters, std::slice::from_ref(&change), answering);
            assert_eq!(
                (dry_run.before.to_string().as_str(), dry_run.after.to_string().as_str()),
                (before, after),
                "{change:?}"
            );
        }
    }

    #[test]
    fn a_change_that_would_lose_the_quorum_is_refused() {
        let remove = |id| vec![Change::Remove(NodeId(id))];
        // Node 3 is down. Removing 2 would leave 1 and 3, and both would be needed.
        assert_eq!(
            run(&[1, 2, 3], &remove(2), &[1, 2]).danger(),
            Some(Danger::NoQuorumAfter { silent: ids(&[3]) })
        );
        // The node to remove is the one that is down.
        assert_eq!(run(&[1, 2, 3], &remove(3), &[1, 2]).danger(), None);
        assert_eq!(
            run(&[1, 2, 3], &remove(3), &[1]).danger(),
            Some(Danger::NoQuorumNow { silent: ids(&[2, 3]) })
        );
        assert_eq!(run(&[1], &remove(1), &[1]).danger(), Some(Danger::NoVoters));
        // One change replaces a dead voter by a live one.
        let replace = [Change::Promote(NodeId(4)), Change::Remove(NodeId(3))];
        assert_eq!(run(&[1, 2, 3], &replace, &[1, 2, 4]).danger(), None);
        // Adding a learner needs only the current quorum. A joining learner becomes a voter later, and counts as one.
        assert_eq!(run(&[1, 2, 3], &[learner(4, false)], &[1, 2]).danger(), None);
        assert_eq!(
            run(&[1, 2, 3], &[learner(4, true)], &[1, 2]).danger(),
            Some(Danger::NoQuorumAfter { silent: ids(&[3, 4]) })
        );
        assert_eq!(run(&[1, 2, 3], &[Change::SetLease(None)], &[1, 2]).danger(), None);
    }

    #[test]
    fn a_joint_configuration_needs_both_halves() {
        let joint =
            Configuration { voters_outgoing: ids(&[3, 4, 5]), ..Configuration::of_voters(ids(&[1, 2, 3])) };
        assert_eq!(QuorumState::of(&joint, &ids(&[1, 2, 3])).may_fail(), None);
        assert_eq!(QuorumState::of(&joint, &ids(&[1, 2, 3, 4])).may_fail(), Some(0));
        assert_eq!(QuorumState::of(&joint, &ids(&[1, 2, 3, 4, 5])).may_fail(), Some(1));
    }

    #[test]
    fn fewer_voters_may_tolerate_fewer_failures() {
        assert!(run(&[1, 2, 3], &[Change::Remove(NodeId(3))], &[1, 2, 3]).tolerates_less());
        assert!(!run(&[1, 2, 3, 4], &[Change::Remove(NodeId(4))], &[1, 2, 3, 4]).tolerates_less());
        assert!(!run(&[1, 2, 3], &[Change::Promote(NodeId(4))], &[1, 2, 3, 4]).tolerates_less());
    }

    /// Whether the nodes in `up` include a majority of `half`.
    fn is_quorum(half: &BTreeSet<NodeId>, up: &BTreeSet<NodeId>) -> bool {
        2 * half.iter().filter(|id| up.contains(id)).count() > half.len()
    }

    fn some_ids() -> impl Strategy<Value = BTreeSet<NodeId>> {
        prop::collection::btree_set((1u64..=6).prop_map(NodeId), 0..=5)
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(128))]

        /// Compares `may_fail` with a model that lets every subset of the nodes fail and looks for a quorum.
        #[test]
        fn may_fail_agrees_with_every_subset(voters in some_ids(), outgoing in some_ids(), answering in some_ids()) {
            prop_assume!(!voters.is_empty());
            let configuration =
                Configuration { voters, voters_outgoing: outgoing, ..Configuration::default() };
            let quorum = QuorumState::of(&configuration, &answering);
            let left = |failed: u32| -> BTreeSet<NodeId> {
                quorum.answering.iter().enumerate().filter(|(n, _)| failed >> n & 1 == 0).map(|(_, id)| *id).collect()
            };
            let has_quorum = |failed: u32| {
                let left = left(failed);
                is_quorum(&configuration.voters, &left)
                    && (configuration.voters_outgoing.is_empty() || is_quorum(&configuration.voters_outgoing, &left))
            };
            let all = 1u32 << quorum.answering.len();
            let expected = (0..=quorum.answering.len())
                .take_while(|n| (0..all).filter(|set| set.count_ones() as usize == *n).all(has_quorum))
                .last();
            prop_assert_eq!(quorum.may_fail(), expected);
        }
    }
}
