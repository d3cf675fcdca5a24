//! Compares the states of the members now and then.
//!
//! Members compare their responses all the time. A type that breaks its [rules](crate::machine::Machine#rules) can also make states differ in a way
//! that no response shows yet. So the leader does this whenever the state has changed and a pause has passed:
//!
//! 1. It appends a [`Content::Sample`]. Each member that applies it keeps a clone of its state.
//! 2. It asks each member for the digest of that clone, which the member computes beside its other work.
//! 3. If a quorum has one digest and a member has another, it appends a [`Content::Verdict`]. That member stops there, and keeps its
//!    files. A halt marker keeps it stopped. Without such a quorum nobody can tell which state is right, so the leader only reports
//!    the difference. It does the same if only the order in lists differs.
//!
//! A member that has missed a comparison is compared when it answers again.
//!
//! Digests are not part of the replicated state. Otherwise a program that applies an old log with a corrected type would differ for ever.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use super::Calls;
use super::survey::{Survey, survey, version_of};
use crate::blocking::run_on;
use crate::clock::sleep;
use crate::core::{Configuration, Index, NodeId};
use crate::machine::encoding::StateDigest;
use crate::machine::sample::{Comparison, Sample};
use crate::machine::wire::{Content, Request};

/// The shortest pause between two comparisons.
const COMPARISON_PAUSE: Duration = Duration::from_secs(10);
/// For a large state, the pause is this many times as long as computing its digest.
const PAUSE_PER_DIGEST: u32 = 50;
/// For a large state, the leader waits this many times as long for the others as for its own last digest.
const PATIENCE_PER_DIGEST: u32 = 4;
/// For a slow member, the wait doubles up to this.
const PATIENCE_MAX: Duration = Duration::from_secs(600);

fn pause(comparison: &Comparison) -> Duration {
    crate::drawn!(COMPARISON_PAUSE, 300).max(comparison.digest_time().saturating_mul(PAUSE_PER_DIGEST))
}

/// Asks all members for their digests at `index`. `None` if this member's own took longer than it has waited. The next survey waits longer then.
///
/// `patience` also grows for a member that answers other questions, but is too slow for this one.
async fn survey_digests(calls: &Arc<Calls>, index: Index, patience: &mut Duration) -> Option<Survey> {
    let comparison = &calls.shared.comparison;
    *patience = (*patience).max(comparison.digest_time().saturating_mul(PATIENCE_PER_DIGEST));
    let began = calls.clock.now();
    let digests = survey(calls, *patience, move || Request::Digest(index)).await;
    // The worker has taken the clone, and not yet put its digest there.
    let is_computing = comparison.sample().is_none();
    if is_computing {
        run_on(calls.digest_worker(), || ()).await;
        let took = *comparison.digest_time();
        tracing::warn!(
            ?took,
            "the states were not compared, because a digest takes long; the next comparison waits for that"
        );
        return None;
    }
    let late =
        Vec::from_iter(digests.iter().filter(|(_, digest)| digest.is_none()).map(|(member, _)| *member));
    if calls.clock.now().since(began) >= *patience && is_any_back(calls, &late).await {
        tracing::warn!(?late, "a member was too slow to be compared; the next comparison waits longer");
        *patience = patience.saturating_mul(2).min(PATIENCE_MAX).max(*patience);
    }
    Some(digests)
}

/// The digest of this member's sample at `index`; `None` if it has no such sample.
pub(super) async fn digest(calls: &Calls, index: Index) -> Option<StateDigest> {
    calls.catch_up().await.ok()?;
    let shared = Arc::clone(&calls.shared);
    let clock = Arc::clone(&calls.clock);
    let compute = move || {
        // The leader asks again if its stream has broken meanwhile.
        if let Some((at, Sample::Digest(digest))) = *shared.comparison.sample()
            && at == index
        {
            return digest;
        }
        let is_wanted =
            |(at, sample): &mut (Index, Sample)| *at == index && matches!(sample, Sample::State(_));
        let (_, Sample::State(mut state)) = shared.comparison.sample().take_if(is_wanted)? else {
            return None;
        };
        if crate::mutant!("machine-sample-late") {
            state = shared.live().state.machine.clone();
        }
        let began = clock.now();
        let digest = state.digest().ok();
        *shared.comparison.digest_time() = clock.now().since(began);
        shared.comparison.sample().get_or_insert((index, Sample::Digest(digest)));
        digest
    };
    run_on(calls.digest_worker(), compute).await?
}

/// On a leader that writes format 4: compares the states until the future is dropped.
pub(in crate::machine) async fn lead(calls: &Arc<Calls>) {
    let comparison = &calls.shared.comparison;
    // The hash of all responses changes with each command. A new cluster has 0, and nothing to compare.
    let mut hash_at_last_agreement = 0;
    // Those that have missed that comparison.
    let mut missing = Vec::new();
    let mut patience = calls.timeout;
    loop {
        sleep(&*calls.clock, pause(comparison)).await;
        let response_hash = calls.shared.live().state.hash;
        if response_hash == hash_at_last_agreement && !is_any_back(calls, &missing).await {
            continue;
        }
        if calls.append(Content::Sample).await.is_err() {
            continue;
        }
        let Some(index) = comparison.sample().as_ref().map(|(index, _)| *index) else { continue };
        let Some(digests) = survey_digests(calls, index, &mut patience).await else { continue };
        let finding = judge(&digests, &calls.raft.membership().borrow().configuration);
        comparison.states_differ.store(finding != Finding::NoDifference, Ordering::Relaxed);
        match finding {
            Finding::NoDifference => {
                hash_at_last_agreement = response_hash;
                missing.clear();
                // If the type cannot read its state, nobody has a digest, and asking again does not help.
                let is_comparable = digests.values().any(Option::is_some);
                for (member, digest) in digests {
                    if digest.is_none() && is_comparable {
                        missing.push(member);
                    }
                }
            }
            Finding::Minority { members, of_quorum } => {
                let members: Vec<u64> = members.iter().map(|member| member.0).collect();
                tracing::error!(%index, ?members, "the state of these members differs from a quorum's: they stop");
                // After an error, the next comparison finds them again.
                let _ = calls.append(Content::Verdict { sample: index, digest: of_quorum.0 }).await;
            }
            Finding::OnlyOrder => tracing::error!(
                %index,
                "the members' states have lists in different orders: the type builds a list from a hash map or set, in `apply` or in its \
                 `Serialize`; use a `BTreeMap` or `BTreeSet`"
            ),
            Finding::NoQuorum => tracing::error!(
                %index,
                "the members have different states, and no quorum shows which one is right: the type breaks a rule of \
                 `Machine`, and its simulation says which"
            ),
        }
    }
}

async fn is_any_back(calls: &Calls, missing: &[NodeId]) -> bool {
    for member in missing {
        if version_of(calls, *member, calls.timeout / 4).await.is_some() {
            return true;
        }
    }
    false
}

#[derive(Debug, PartialEq, Eq)]
enum Finding {
    NoDifference,
    /// These members differ from a quorum.
    Minority {
        members: BTreeSet<NodeId>,
        of_quorum: StateDigest,
    },
    /// A minority differs only in the order of lists, and goes on.
    OnlyOrder,
    NoQuorum,
}

fn judge(survey: &Survey, configuration: &Configuration) -> Finding {
    let members_with = |is_wanted: &dyn Fn(StateDigest) -> bool| {
        let mut members = BTreeSet::new();
        for (member, digest) in survey {
            if digest.is_some_and(|digest| is_wanted(StateDigest(digest))) {
                members.insert(*member);
            }
        }
        members
    };
    let digests: Vec<StateDigest> = survey.values().flatten().map(|digest| StateDigest(*digest)).collect();
    if digests.windows(2).all(|pair| pair[0].exact() == pair[1].exact()) {
        return Finding::NoDifference;
    }
    for of_quorum in digests {
        if configuration.is_quorum(&members_with(&|its| its.exact() == of_quorum.exact())) {
            let members = members_with(&|its| its.differs_beyond_order(of_quorum));
            return if members.is_empty() {
                Finding::OnlyOrder
            } else {
                Finding::Minority { members, of_quorum }
            };
        }
    }
    Finding::NoQuorum
}

#[cfg(test)]
mod tests {
    use serde::{Deserialize, Serialize};

    use super::*;

    fn digest(list: &[u8]) -> StateDigest {
        StateDigest::of(&list.to_vec()).unwrap()
    }

    /// Members 1 to 3 vote.
    fn judged(states: [Option<&[u8]>; 4]) -> Finding {
        let digests = states.map(|state| state.map(|list| digest(list).0));
        judge(&(1..).map(NodeId).zip(digests).collect(), &Configuration::of_voters([1, 2, 3].map(NodeId)))
    }

    #[test]
    fn only_a_quorum_of_voters_decides_which_state_is_wrong() {
        let seven = Some(&[7][..]);
        let eight = Some(&[8][..]);
        assert_eq!(judged([seven, None, seven, None]), Finding::NoDifference);
        assert_eq!(judged([seven, eight, None, seven]), Finding::NoQuorum, "a learner does not count");
        let minority = Finding::Minority { members: [NodeId(1)].into(), of_quorum: digest(&[8]) };
        assert_eq!(judged([seven, eight, eight, None]), minority);
    }

    #[test]
    fn another_order_in_a_list_is_reported_but_stops_no_member() {
        assert_eq!(judged([Some(&[1, 2]), Some(&[2, 1]), Some(&[2, 1]), None]), Finding::OnlyOrder);
    }

    #[test]
    fn a_state_that_its_type_cannot_read_has_no_vote() {
        #[derive(Serialize, Deserialize)]
        struct Note {
            #[serde(skip_serializing_if = "Vec::is_empty")]
            tags: Vec<u8>,
        }
        assert!(StateDigest::of(&Note { tags: vec![1] }).is_ok());
        assert!(StateDigest::of(&Note { tags: Vec::new() }).is_err());
    }
}
