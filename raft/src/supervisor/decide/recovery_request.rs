//! Whether a start follows a request to recover. If it does, `preflight` can still refuse.
//!
//! In etcd, every start with `--force-new-cluster` throws out all other members, so a flag that is left on breaks the cluster up again at
//! the next restart. Here a request acts once: a marker says that the last start had it, and a start without it removes the marker.

use super::Objection;
use super::first_start::DiskState;
use super::view::is_or_succeeds;
use crate::core::NodeId;
use crate::datadir::{RecoveryMarker, RecoveryRequest};
use crate::mutant;

/// After so many refusals, a forced start is an ordinary one. A person repeats a refused start after stopping the others. But systemd
/// would repeat it until they happen to be silent.
pub(crate) const REFUSALS_MAX: usize = 3;

/// Whose data the settings of a start expect in its directory.
#[derive(Clone, Copy, Debug)]
pub(crate) enum ExpectedOwner {
    Anybody,
    Member(NodeId),
    /// A member of this cluster, or of one that was recovered from it.
    Cluster(u128),
}

/// The wrong volume may be mounted. The start will refuse it, and must not make it a new cluster before that: started later in its
/// right place, it would fence its own intact majority.
pub(crate) fn is_wrong_volume(expected: ExpectedOwner, member: NodeId, cluster: u128) -> bool {
    let is_expected = match expected {
        ExpectedOwner::Anybody => true,
        ExpectedOwner::Member(id) => member == id,
        ExpectedOwner::Cluster(id) => is_or_succeeds(cluster, id),
    };
    !is_expected && !mutant!("wrong-volume-recovered")
}

/// What a start does about its request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    /// It tries to recover, and records the request.
    Attempt,
    /// It has no data, and only records the request. It may join that cluster, and the request is then older than its disk.
    Record,
    /// The last start had it too. The marker stays.
    UsedUp,
    /// It names another cluster, usually the one that this member has recovered. That counts as no request.
    OtherCluster { named: u128, own: u128 },
}

/// `cluster` is that of the member, if it has a log.
pub(crate) fn judge_request(
    request: RecoveryRequest,
    cluster: Option<u128>,
    marker: Option<RecoveryMarker>,
) -> Verdict {
    match (request, cluster) {
        (RecoveryRequest::Of(named), Some(own)) if named != own => Verdict::OtherCluster { named, own },
        _ if marker.is_some_and(|it| uses_up(it, request)) && !mutant!("force-repeats") => Verdict::UsedUp,
        (_, Some(_)) => Verdict::Attempt,
        (_, None) => Verdict::Record,
    }
}

/// A request that names a cluster cannot recover twice, because a recovery changes the cluster. A forced one can, so any doubt uses it up.
fn uses_up(marker: RecoveryMarker, request: RecoveryRequest) -> bool {
    match (request, marker) {
        (RecoveryRequest::Of(_), marker) => marker == RecoveryMarker::Seen(request),
        (RecoveryRequest::Forced, RecoveryMarker::RecoveryRefused { times }) => {
            times >= REFUSALS_MAX && !mutant!("refusal-stays-armed")
        }
        (RecoveryRequest::Forced, RecoveryMarker::UnforcedRestoreRefused { .. }) => false,
        (RecoveryRequest::Forced, _) => true,
    }
}

/// Whether `--force-new-cluster` counts for a member without a log. A flag that was left on must not keep a member down that
/// `is_rejoining`: it has quarantined its files since, has no backup, and restarts before it has joined.
pub(crate) fn is_forced_to_bootstrap(
    request: Option<RecoveryRequest>,
    is_rejoining: bool,
    marker: Option<RecoveryMarker>,
) -> bool {
    let is_used_up = marker.is_some_and(|it| uses_up(it, RecoveryRequest::Forced));
    request == Some(RecoveryRequest::Forced)
        && !(is_rejoining && is_used_up)
        && !is_bootstrap_given_up(marker)
}

/// A member with a backup does not begin beside its old cluster, and usually ends. systemd would repeat that start until the old cluster
/// happens to be silent, so these refusals are counted too.
pub(crate) fn after_refused_bootstrap(
    request: Option<RecoveryRequest>,
    marker: Option<RecoveryMarker>,
) -> RecoveryMarker {
    let times = REFUSALS_MAX.min(refusals_of(request, marker) + 1);
    if request == Some(RecoveryRequest::Forced) {
        RecoveryMarker::ForcedRestoreRefused { times }
    } else {
        RecoveryMarker::UnforcedRestoreRefused { times }
    }
}

/// Whether the flag is ignored after [such refusals](after_refused_bootstrap).
pub(crate) fn is_bootstrap_given_up(marker: Option<RecoveryMarker>) -> bool {
    matches!(marker, Some(RecoveryMarker::ForcedRestoreRefused { times }) if times >= REFUSALS_MAX)
        && !mutant!("forced-restore-stays-armed")
}

/// Whether a restored member that would leave listed members out is refused without a probe. After so many refusals, silence proves
/// nothing: the old cluster may only be restarting. The operator deletes the marker, or changes the flag.
pub(crate) fn stays_refused(request: Option<RecoveryRequest>, marker: Option<RecoveryMarker>) -> bool {
    refusals_of(request, marker) >= REFUSALS_MAX && !mutant!("refused-restore-stays-armed")
}

/// A start without a request removes the marker. But a restored member keeps its refusals until it is in a cluster, because a later stage of
/// this start may add one.
pub(crate) fn marker_without_request(
    disk: DiskState,
    marker: Option<RecoveryMarker>,
) -> Option<RecoveryMarker> {
    match marker {
        Some(RecoveryMarker::UnforcedRestoreRefused { .. }) if disk.has_backup && !disk.is_member() => marker,
        _ => None,
    }
}

/// The refused bootstraps in a row that had this request. A person has decided anew if `--force-new-cluster` was set or removed since.
fn refusals_of(request: Option<RecoveryRequest>, marker: Option<RecoveryMarker>) -> usize {
    let is_forced = request == Some(RecoveryRequest::Forced);
    match marker {
        Some(RecoveryMarker::ForcedRestoreRefused { times }) if is_forced => times,
        Some(RecoveryMarker::UnforcedRestoreRefused { times }) if !is_forced => times,
        _ => 0,
    }
}

/// What follows a refusal.
pub(crate) enum AfterRefusal {
    /// The process ends with this marker, so that the operator notices.
    Exit(RecoveryMarker),
    StartAsUsual,
}

/// A refused member ends, except in two cases:
///
/// - Other members were told to recover too (`is_shared`). If all of them ended, the majority would be gone.
/// - The request names its cluster. That is meant to stay in a chart.
///
/// If another member [has recovered the cluster](Objection::Recovered), one refusal uses the request up. When that member is down for a
/// moment, a second recovery would lack all its writes.
pub(crate) fn after_refusal(
    request: RecoveryRequest,
    objection: Option<&Objection>,
    is_shared: bool,
    marker: Option<RecoveryMarker>,
) -> AfterRefusal {
    if is_shared || request != RecoveryRequest::Forced {
        return AfterRefusal::StartAsUsual;
    }
    let times = match (objection, marker) {
        (Some(Objection::Recovered { .. }), _) if !mutant!("recovers-a-second-time") => REFUSALS_MAX,
        (_, Some(RecoveryMarker::RecoveryRefused { times })) => times + 1,
        _ => 1,
    };
    AfterRefusal::Exit(RecoveryMarker::RecoveryRefused { times })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_settings_can_exclude_a_volume() {
        use ExpectedOwner::{Anybody, Cluster, Member};
        let settings = [Anybody, Member(NodeId(1)), Cluster(7), Member(NodeId(2)), Cluster(8 << 100)];
        assert_eq!(settings.map(|it| is_wrong_volume(it, NodeId(1), 7)), [false, false, false, true, true]);
    }

    #[test]
    fn a_flag_that_is_used_up_forces_no_member_that_rejoins() {
        let forced = Some(RecoveryRequest::Forced);
        let seen = forced.map(RecoveryMarker::Seen);
        assert!(!is_forced_to_bootstrap(forced, true, seen));
        assert!(is_forced_to_bootstrap(forced, false, seen) && is_forced_to_bootstrap(forced, true, None));
    }

    #[test]
    fn a_forced_restore_that_is_left_on_is_tried_a_few_times_and_recovers_nothing_later() {
        let mut marker = None;
        let mut attempts = 0;
        while attempts < 9 && is_forced_to_bootstrap(Some(RecoveryRequest::Forced), false, marker) {
            attempts += 1;
            marker = Some(after_refused_bootstrap(Some(RecoveryRequest::Forced), marker));
            for cluster in [None, Some(7)] {
                assert_eq!(judge_request(RecoveryRequest::Forced, cluster, marker), Verdict::UsedUp);
            }
        }
        assert_eq!(attempts, REFUSALS_MAX);
        assert!(!is_bootstrap_given_up(Some(after_refused_bootstrap(None, marker))), "a start without it");
    }

    #[test]
    fn a_refused_restore_is_tried_a_few_times_until_the_operator_changes_the_flag() {
        let forced = Some(RecoveryRequest::Forced);
        for (request, other_request) in [(None, forced), (forced, None)] {
            let mut marker = None;
            let mut attempts = 0;
            while attempts < 9 && !stays_refused(request, marker) {
                attempts += 1;
                marker = Some(after_refused_bootstrap(request, marker));
            }
            assert_eq!(attempts, REFUSALS_MAX);
            assert!(!stays_refused(other_request, marker));
        }
    }

    #[test]
    fn the_refusals_of_a_restore_do_not_use_up_a_later_recovery() {
        let marker = Some(RecoveryMarker::UnforcedRestoreRefused { times: REFUSALS_MAX });
        assert_eq!(judge_request(RecoveryRequest::Forced, Some(7), marker), Verdict::Attempt);
    }

    #[test]
    fn a_request_that_is_left_on_is_tried_a_few_times_at_most() {
        use RecoveryRequest::{Forced, Of};
        let recovered = Objection::Recovered { member: NodeId(2), address: String::new() };
        for (request, objection, is_shared, expected) in [
            (Forced, &Objection::Called, false, 3),
            (Forced, &Objection::Called, true, 1),
            (Forced, &recovered, false, 1),
            (Of(7), &Objection::Called, false, 1),
            (Of(8), &Objection::Called, false, 0),
        ] {
            let mut marker = None;
            let mut attempts = 0;
            while attempts < 9 && judge_request(request, Some(7), marker) == Verdict::Attempt {
                attempts += 1;
                marker = Some(match after_refusal(request, Some(objection), is_shared, marker) {
                    AfterRefusal::Exit(marker) => marker,
                    AfterRefusal::StartAsUsual => RecoveryMarker::Seen(request),
                });
            }
            assert_eq!(attempts, expected, "{request:?}");
        }
    }
}
