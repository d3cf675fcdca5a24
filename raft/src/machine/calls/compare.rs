//! Compares the states of the members now and then.
//!
//! Members compare their responses all the time. A type that breaks its [rules](crate::machine::Machine#rules) can also make states differ in a way
//! that no response shows yet. So the leader does this whenever the state has changed and a pause has passed:
//!
//! 1. It appends a [`Content::Sample`]. Each member that applies it keeps a clone of its state.
//! 2. It asks each member for the digest of that clone, which the member computes beside its other work.
//! 3. If a quorum has one digest and a member has another, it appends a [`Content::Verdict`]. That member stops there, and keeps its
//!    files. A halt marker keeps it stopped. Without such a quorum nobody can tell which state is right, so the leader only reports the difference.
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
use crate::machine::sample::{Comparison, Sample};
use crate::machine::wire::{Content, Request};

/// The shortest pause between two comparisons.
const COMPARISON_PAUSE: Duration = Duration::from_secs(10);
/// For a large state, the pause is this many times as long as computing its digest.
const PAUSE_PER_DIGEST: u32 = 50;

fn pause(comparison: &Comparison) -> Duration {
    let least = crate::drawn!(COMPARISON_PAUSE, 300);
    match *comparison.sample() {
        Some((_, Sample::Digest { took, .. })) => least.max(took.saturating_mul(PAUSE_PER_DIGEST)),
        _ => least,
    }
}

/// The digest of this member's sample at `index`; `None` if it has no such sample.
pub(super) async fn digest(calls: &Calls, index: Index) -> Option<u32> {
    calls.catch_up().await.ok()?;
    let shared = Arc::clone(&calls.shared);
    let clock = Arc::clone(&calls.clock);
    let compute = move || {
        let is_wanted =
            |(at, sample): &mut (Index, Sample)| *at == index && matches!(sample, Sample::State(_));
        let (_, Sample::State(mut state)) = shared.comparison.sample().take_if(is_wanted)? else {
            return None;
        };
        if crate::mutant!("machine-sample-late") {
            state = shared.live().state.machine.clone();
        }
        let began = clock.now();
        // A snapshot reports a state that cannot be encoded.
        let digest = state.digest().ok()? as u32;
        let took = clock.now().since(began);
        shared.comparison.sample().get_or_insert((index, Sample::Digest { digest, took }));
        Some(digest)
    };
    run_on(calls.digest_worker(), compute).await?
}

/// On a leader that writes format 4: compares the states until the future is dropped.
pub(in crate::machine) async fn lead(calls: &Arc<Calls>) {
    let comparison = &calls.shared.comparison;
    // The hash of the history at which the members had the same state. A new cluster has nothing to compare.
    let mut agreed_hash = 0;
    // Those that have missed that comparison.
    let mut missing = Vec::new();
    loop {
        sleep(&*calls.clock, pause(comparison)).await;
        let hash = calls.shared.live().state.hash;
        if hash == agreed_hash && !is_any_back(calls, &missing).await {
            continue;
        }
        if calls.append(Content::Sample).await.is_err() {
            continue;
        }
        let Some(index) = comparison.sample().as_ref().map(|(index, _)| *index) else { continue };
        let digests = survey(calls, calls.timeout, move || Request::Digest(index)).await;
        let finding = judge(&digests, &calls.raft.membership().borrow().configuration);
        comparison.states_differ.store(finding != Finding::NoDifference, Ordering::Relaxed);
        match finding {
            Finding::NoDifference => {
                agreed_hash = hash;
                missing.clear();
                for (member, digest) in digests {
                    if digest.is_none() {
                        missing.push(member);
                    }
                }
            }
            Finding::Minority { members, of_quorum } => {
                let members: Vec<u64> = members.iter().map(|member| member.0).collect();
                tracing::error!(%index, ?members, "the state of these members differs from a quorum's: they stop");
                // After an error, the next comparison finds them again.
                let _ = calls.append(Content::Verdict { sample: index, digest: of_quorum }).await;
            }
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
        of_quorum: u32,
    },
    NoQuorum,
}

fn judge(digests: &Survey, configuration: &Configuration) -> Finding {
    let distinct: BTreeSet<u32> = digests.values().flatten().copied().collect();
    if distinct.len() < 2 {
        return Finding::NoDifference;
    }
    let members_with = |is_wanted: &dyn Fn(u32) -> bool| -> BTreeSet<NodeId> {
        digests
            .iter()
            .filter(|(_, digest)| digest.is_some_and(is_wanted))
            .map(|(member, _)| *member)
            .collect()
    };
    match distinct.into_iter().find(|digest| configuration.is_quorum(&members_with(&|its| its == *digest))) {
        Some(of_quorum) => Finding::Minority { members: members_with(&|its| its != of_quorum), of_quorum },
        None => Finding::NoQuorum,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_quorum_of_voters_decides_which_state_is_wrong() {
        let voters = Configuration::of_voters([1, 2, 3].map(NodeId));
        let judged = |digests: [Option<u32>; 4]| judge(&(1..).map(NodeId).zip(digests).collect(), &voters);
        assert_eq!(judged([Some(7), None, Some(7), None]), Finding::NoDifference);
        assert_eq!(judged([Some(7), Some(8), None, Some(7)]), Finding::NoQuorum, "a learner does not count");
        let minority = Finding::Minority { members: [NodeId(1)].into(), of_quorum: 8 };
        assert_eq!(judged([Some(7), Some(8), Some(8), None]), minority);
    }
}
