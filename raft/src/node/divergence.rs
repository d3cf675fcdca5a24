//! Finds nodes whose states differ although they applied the same log.
//!
//! Equal entries in equal order give equal states (§2.1 of Ongaro's dissertation, the replicated state machine). Faulty
//! memory, a store that returns wrong data, or a bug in this program can break that, and consensus would not notice. So
//! a state machine can keep a [hash](StateHashes) that every entry changes, and the leader compares its hashes with those
//! of all members in the background.
//!
//! # Rules
//! - The leader sends some of its hashes as (index, hash), most of them near the end. The other node answers with the
//!   last index at which its hash is equal, and the first one at which it differs. Each hash depends on all earlier
//!   ones. So nodes that agree at an index agree on everything before it, and nodes that differ also differ on
//!   everything after it. The leader keeps asking about the entries in between until it finds the first entry at which
//!   the states differ, or until no hashes remain in between.
//! - If a quorum of voters has the same hash at that entry, their state is right, and any other is wrong, even the
//!   leader's. A node with a wrong state *condemns* it: it durably disables its store and all snapshots that contain
//!   the wrong state, and stops. At its next start it rebuilds the state from an older snapshot or from another member.
//! - If the node's log may be of another history ([`Inherited`](super::conflicts::Inherited)), it condemns nothing, and stops with its data in place.
//! - Without such a quorum (a cluster of two, or too few answers), nobody can tell which state is wrong. Then the
//!   leader reports the difference in its log and status, and the nodes keep running.
//! - Only applied entries are compared, and those are committed. So an answer is valid in any term and under any
//!   leader. A verdict contains the wrong hash, and a node that has another hash by now ignores it.
//!
//! # What it does not do
//! It does not compare the contents of the stores. The hash covers the effects of entries when they were applied. Rows
//! that a store loses later are not noticed here.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crate::core::{Configuration, HashAnswer, Index, MessageBody, NodeId};
use crate::state_machine::StateHashes;

/// How many hashes one request contains at most.
const POINTS_MAX: usize = 64;

/// What to do after an answer.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Finding {
    /// No difference is known.
    Same,
    /// Ask for these hashes, to find the first entry at which the states differ.
    Ask(MessageBody),
    /// The states differ from `at` on, and a quorum agrees with this node. Tell the other node that its state is wrong.
    Condemn { at: Index, verdict: MessageBody },
    /// The states differ from `at` on, and a quorum agrees on another state. This node's state is wrong.
    ThisNodeIsWrong { at: Index },
    /// The states differ from `at` on, and no quorum shows which one is right.
    Undecided { at: Index },
}

/// How far another node's hashes are known to agree with this node's.
#[derive(Clone, Copy, Debug, Default)]
struct Compared {
    agree: Index,
    differ: Option<(Index, u64)>,
}

/// Compares hashes as the leader, and answers the requests of other leaders.
pub(crate) struct Divergence {
    hashes: Option<Arc<StateHashes>>,
    every_ticks: u32,
    ticks: u32,
    compared: BTreeMap<NodeId, Compared>,
    /// The first entry at which this node's state is known to differ from another one's.
    found: Option<Index>,
    /// The differences that were logged, so that each is logged once.
    reported: BTreeSet<(NodeId, Index)>,
    /// Whether this node's state is being condemned.
    condemned: bool,
}

impl Divergence {
    pub(crate) fn new(hashes: Option<Arc<StateHashes>>, every_ticks: u32) -> Self {
        Self {
            hashes,
            every_ticks,
            ticks: 0,
            compared: BTreeMap::new(),
            found: None,
            reported: BTreeSet::new(),
            condemned: false,
        }
    }

    /// Counts a tick. Returns the request for all members if this node leads and it is time for one.
    pub(crate) fn tick(&mut self, leads: bool) -> Option<MessageBody> {
        if !leads {
            self.compared.clear();
            return None;
        }
        self.ticks += 1;
        if self.every_ticks == 0 || self.ticks < self.every_ticks {
            return None;
        }
        self.ticks = 0;
        let points = self.hashes.as_ref()?.newest();
        (!points.is_empty()).then_some(MessageBody::CompareHashes { points })
    }

    /// Answers a request.
    pub(crate) fn answer(&self, points: &[(Index, u64)]) -> Option<HashAnswer> {
        let hashes = self.hashes.as_ref()?;
        let mut answer = HashAnswer { agree: Index::ZERO, differ: None };
        for &(index, hash) in points {
            match hashes.at(index) {
                Some(own) if own == hash => answer.agree = answer.agree.max(index),
                Some(own) if answer.differ.is_none_or(|(other, _)| index < other) => {
                    answer.differ = Some((index, own));
                }
                _ => {}
            }
        }
        Some(answer)
    }

    /// Evaluates the answer of `from` to this node, `id`.
    pub(crate) fn evaluate(
        &mut self,
        id: NodeId,
        from: NodeId,
        answer: HashAnswer,
        configuration: &Configuration,
    ) -> Finding {
        let Some(hashes) = self.hashes.clone() else { return Finding::Same };
        let before = self.compared.get(&from).copied().unwrap_or_default();
        let now = match answer.differ {
            // It agrees, or has no hashes at these indexes. A known difference remains unless they agree after it.
            None => Compared {
                agree: before.agree.max(answer.agree),
                differ: before.differ.filter(|(at, _)| answer.agree < *at),
            },
            Some(differ) => {
                // Each request of a search covers fewer entries than the last, so keep the highest index at which the
                // states agreed. A new search starts over: an earlier agreement may be about a state from before a
                // restart.
                let continues = before.differ.is_some() && before.agree < differ.0;
                let agree = if continues { before.agree.max(answer.agree) } else { answer.agree };
                Compared { agree, differ: Some(differ) }
            }
        };
        self.compared.insert(from, now);
        let Some((at, hash)) = now.differ else { return Finding::Same };
        if hashes.at(at).is_none_or(|own| own == hash) {
            // This node has no such hash any more, or the answer is late or false.
            return Finding::Same;
        }
        let closer = before.differ != now.differ || before.agree != now.agree;
        let between = hashes.between(now.agree, at, crate::drawn!(POINTS_MAX, 2));
        if closer && !between.is_empty() {
            return Finding::Ask(MessageBody::CompareHashes { points: between });
        }
        self.found = Some(self.found.map_or(at, |found| found.min(at)));
        self.judge(id, configuration, at, hash)
    }

    /// Decides whose state is wrong at the entry `at`.
    fn judge(&self, id: NodeId, configuration: &Configuration, at: Index, hash: u64) -> Finding {
        let with_us: BTreeSet<NodeId> = self
            .compared
            .iter()
            .filter(|(_, other)| other.agree >= at)
            .map(|(peer, _)| *peer)
            .chain([id])
            .collect();
        if configuration.is_quorum(&with_us) {
            return Finding::Condemn { at, verdict: MessageBody::StateCondemned { at, hash } };
        }
        let against: BTreeSet<NodeId> = self
            .compared
            .iter()
            .filter(|(_, other)| other.differ == Some((at, hash)))
            .map(|(peer, _)| *peer)
            .collect();
        if configuration.is_quorum(&against) {
            Finding::ThisNodeIsWrong { at }
        } else {
            Finding::Undecided { at }
        }
    }

    /// Whether a verdict concerns the state that this node has now.
    pub(crate) fn is_condemned(&mut self, at: Index, hash: u64) -> bool {
        let condemned = self.hashes.as_ref().is_some_and(|hashes| hashes.at(at) == Some(hash));
        if condemned {
            self.found = Some(at);
        }
        condemned
    }

    /// This node's state is wrong from the entry `at` on. Returns the reason to stop, but only the first time.
    pub(crate) fn condemn(&mut self, at: Index) -> Option<String> {
        let is_first = !std::mem::replace(&mut self.condemned, true);
        is_first.then(|| {
            format!(
                "the state of this node differs from that of a quorum, first at entry {at}; it is discarded, and \
                 rebuilt at the next start"
            )
        })
    }

    /// Whether this difference was not logged yet.
    pub(crate) fn is_first_report(&mut self, peer: NodeId, at: Index) -> bool {
        self.reported.insert((peer, at))
    }

    /// The first entry at which this node's state is known to differ from another one's.
    pub(crate) const fn found(&self) -> Option<Index> {
        self.found
    }

    /// On the leader: the last entry up to which all other members are known to have the same state.
    pub(crate) fn agreed(&self, id: NodeId, configuration: &Configuration) -> Index {
        let others = configuration.members().into_iter().filter(|member| *member != id);
        others
            .map(|member| self.compared.get(&member).map_or(Index::ZERO, |c| c.agree))
            .min()
            .unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ME: NodeId = NodeId(1);

    fn hashes(values: impl IntoIterator<Item = u64>) -> Arc<StateHashes> {
        let hashes = StateHashes::default();
        (1..).zip(values).for_each(|(index, hash)| hashes.record(Index(index), hash));
        Arc::new(hashes)
    }

    /// The hashes of 3,000 entries. From the entry `first` on, they differ by `by` from those of other nodes.
    fn diverging(first: u64, by: u64) -> Arc<StateHashes> {
        hashes((1..=3_000).map(|n| if n < first { n } else { n + by }))
    }

    fn correct() -> Arc<StateHashes> {
        diverging(u64::MAX, 0)
    }

    fn of(hashes: Arc<StateHashes>) -> Divergence {
        Divergence::new(Some(hashes), 10)
    }

    fn voters(n: u64) -> Configuration {
        Configuration::of_voters((1..=n).map(NodeId))
    }

    /// Compares the leader with all others, until it asks nothing more.
    fn compare(
        leader: &mut Divergence,
        others: &[(u64, Divergence)],
        voters: &Configuration,
    ) -> Vec<Finding> {
        let mut findings = Vec::new();
        for _ in 0..2 {
            findings.clear();
            let Some(MessageBody::CompareHashes { points }) = (0..10).find_map(|_| leader.tick(true)) else {
                panic!("the leader asks nothing")
            };
            for (id, other) in others {
                let mut points = points.clone();
                for round in 0.. {
                    assert!(round < 100, "the search must end");
                    let answer = other.answer(&points).unwrap();
                    match leader.evaluate(ME, NodeId(*id), answer, voters) {
                        Finding::Ask(MessageBody::CompareHashes { points: closer }) => points = closer,
                        finding => {
                            findings.push(finding);
                            break;
                        }
                    }
                }
            }
        }
        findings
    }

    #[test]
    fn equal_states_agree_up_to_the_last_common_hash() {
        let mut leader = of(correct());
        let others = [(2, of(correct())), (3, of(hashes(1..=700)))];
        assert_eq!(compare(&mut leader, &others, &voters(3)), [Finding::Same, Finding::Same]);
        assert!(leader.agreed(ME, &voters(3)) <= Index(700));
        assert_eq!(leader.found(), None);
    }

    #[test]
    fn the_first_entry_that_differs_is_found_wherever_it_is() {
        for first in [1, 2, 63, 64, 65, 1_000, 1_500, 2_998, 2_999, 3_000] {
            let mut leader = of(correct());
            let others = [(2, of(correct())), (3, of(diverging(first, 1_000_000)))];
            let findings = compare(&mut leader, &others, &voters(3));
            let verdict = MessageBody::StateCondemned { at: Index(first), hash: first + 1_000_000 };
            assert_eq!(findings, [Finding::Same, Finding::Condemn { at: Index(first), verdict }], "{first}");
            let mut wrong = of(diverging(first, 1_000_000));
            assert!(wrong.is_condemned(Index(first), first + 1_000_000));
            assert!(!of(correct()).is_condemned(Index(first), first + 1_000_000), "already rebuilt");
        }
    }

    #[test]
    fn an_agreement_from_before_a_restart_does_not_hide_a_difference() {
        let mut leader = of(correct());
        let right = || (2, of(correct()));
        compare(&mut leader, &[right(), (3, of(correct()))], &voters(3));
        assert_eq!(leader.agreed(ME, &voters(3)), Index(3_000));
        // The third node rebuilt its state from a store that went bad.
        let findings = compare(&mut leader, &[right(), (3, of(diverging(1_500, 9)))], &voters(3));
        assert!(matches!(findings[1], Finding::Condemn { at: Index(1_500), .. }), "{findings:?}");
        assert!(leader.agreed(ME, &voters(3)) < Index(1_500));
    }

    #[test]
    fn a_leader_whose_state_differs_from_all_others_is_wrong() {
        let mut leader = of(diverging(40, 7_000));
        let others = [(2, of(correct())), (3, of(correct()))];
        let findings = compare(&mut leader, &others, &voters(3));
        assert_eq!(findings[1], Finding::ThisNodeIsWrong { at: Index(40) });
    }

    #[test]
    fn without_a_quorum_neither_state_is_condemned() {
        let mut leader = of(diverging(40, 7_000));
        let others = [(2, of(correct()))];
        assert_eq!(compare(&mut leader, &others, &voters(2)), [Finding::Undecided { at: Index(40) }]);
        // The same with three voters, of which two differ and the third does not answer.
        let mut leader = of(diverging(40, 7_000));
        assert_eq!(compare(&mut leader, &others, &voters(3)), [Finding::Undecided { at: Index(40) }]);
        // Learners do not count.
        let mut leader = of(diverging(40, 7_000));
        let others = [(2, of(correct())), (9, of(correct()))];
        assert_eq!(compare(&mut leader, &others, &voters(2))[1], Finding::Undecided { at: Index(40) });
    }

    #[test]
    fn without_older_hashes_the_first_remaining_one_is_named() {
        let short = StateHashes::default();
        short.reset(Index(2_000), 5);
        (2_001..=3_000).for_each(|index| short.record(Index(index), 5 + index));
        let mut leader = of(correct());
        let others = [(2, of(correct())), (3, of(Arc::new(short)))];
        let findings = compare(&mut leader, &others, &voters(3));
        assert!(matches!(findings[1], Finding::Condemn { at: Index(2_000), .. }), "{findings:?}");
    }
}
