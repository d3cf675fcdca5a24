//! Notices two clusters at the listed addresses, which would both take writes. The smaller one stops, and at a tie both may.

use std::collections::BTreeMap;

use super::{Cause, Conflict, LocalState, MemberState, ProbedPeer, StartOptions, View};
use crate::address::overlap;
use crate::lineage::{fences, supersedes};
use crate::mutant;

/// A member that has bootstrapped alone may still be the only voter, and acknowledges writes as soon as it runs. So it looks for a
/// [`second_cluster`] before it starts. Other members look for one while they run.
pub(super) fn before_start(own: &MemberState, view: &View, options: &StartOptions) -> Option<Conflict> {
    let needless = needless_recovery(own, view, options);
    if needless.is_none() && own.has_founded_alone { second_cluster(own, view, options) } else { needless }
}

/// Another cluster works, and is at least as large. One that the member's cluster has replaced does not count: it stops by itself.
pub(super) fn second_cluster(own: &MemberState, view: &View, options: &StartOptions) -> Option<Conflict> {
    let size = own_size(own, view);
    let (cluster, nodes) = other_working_clusters(own, view, options)
        .find(|(cluster, nodes)| nodes.len() >= size && !fences(own.cluster, own.parent, *cluster))?;
    (!mutant!("two-clusters-serve")).then(|| Conflict::of(Cause::SecondCluster, cluster, &nodes))
}

/// The operator has recovered a cluster that still has its majority. The recovered member would stop that cluster as soon as it
/// runs. So it does not start if it has never run, or if it was the founder and its cluster is no larger.
fn needless_recovery(own: &MemberState, view: &View, options: &StartOptions) -> Option<Conflict> {
    let (cluster, nodes) =
        other_working_clusters(own, view, options).find(|(cluster, _)| supersedes(own.cluster, *cluster))?;
    let is_outnumbered =
        own.has_founded_alone && nodes.len() >= own_size(own, view) && !mutant!("recovery-returns");
    (!own.has_run || is_outnumbered).then(|| Conflict::of(Cause::NotLost, cluster, &nodes))
}

/// The nodes of each cluster.
pub(super) fn by_cluster(peers: &[ProbedPeer]) -> BTreeMap<u128, Vec<&ProbedPeer>> {
    let mut clusters: BTreeMap<u128, Vec<&ProbedPeer>> = BTreeMap::new();
    for peer in peers {
        if let Some(cluster) = peer.cluster {
            clusters.entry(cluster).or_default().push(peer);
        }
    }
    clusters
}

/// The other clusters that have a leader. A node with another name than the listed one is a mistake in the list, and does not count.
fn other_working_clusters<'a>(
    own: &MemberState,
    view: &'a View,
    options: &StartOptions,
) -> impl Iterator<Item = (u128, Vec<&'a ProbedPeer>)> {
    let mut clusters = by_cluster(&view.sights);
    clusters.retain(|cluster, _| *cluster != own.cluster && may_share_clients(*cluster, own, view, options));
    let majority = view.list.len() / 2 + 1;
    clusters.retain(|_, nodes| {
        nodes.retain(|node| node.has_listed_name);
        // Release 0.2.0 does not say whether it has a leader.
        let may_have_leader = nodes.len() >= majority && nodes.iter().any(|node| node.is_old);
        may_have_leader || nodes.iter().any(|node| node.has_leader)
    });
    clusters.into_iter()
}

/// A cluster at a listed address may have nothing to do with this member, and must not halt it then:
///
/// - With self-healing, the operator may have put the list of that cluster here, with the same names.
/// - Without it, the flags are those of the first start, and their addresses may have been given to others since. So once the member has
///   run, only a cluster counts that is related to its own by a recovery.
fn may_share_clients(cluster: u128, own: &MemberState, view: &View, options: &StartOptions) -> bool {
    if options.heals {
        !view.is_list_foreign || mutant!("foreign-list-believed")
    } else {
        !own.has_run || supersedes(own.cluster, cluster) || supersedes(cluster, own.cluster)
    }
}

/// A member that starts does not know its configuration yet. Its list is that of another cluster if it lacks the address that the member
/// `advertised`, and no listed node belongs to its cluster or to a relative. The member checks that again once it runs.
pub(crate) fn is_foreign_at_start(view: &View, advertised: &str) -> bool {
    let LocalState::Member(own) = &view.own else { return false };
    let is_listed = advertised.is_empty() || view.list.values().any(|listed| overlap(listed, advertised));
    let is_related =
        |other| other == own.cluster || supersedes(own.cluster, other) || supersedes(other, own.cluster);
    own.has_run && !is_listed && !view.sights.iter().filter_map(|peer| peer.cluster).any(is_related)
}

/// How many nodes count for the member's own cluster. That is at least a majority of its voters, or one stray node could stop a
/// large cluster whose other members are restarting.
fn own_size(own: &MemberState, view: &View) -> usize {
    let answering = 1 + view.sights.iter().filter(|peer| peer.cluster == Some(own.cluster)).count();
    answering.max(own.voters / 2 + 1)
}
