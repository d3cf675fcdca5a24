//! The id of a cluster that was recovered from the remains of another one.
//!
//! The members of the old cluster may return, and a majority of them would serve clients beside the new cluster. So the new
//! id shows which cluster it replaces: it is the old id plus a random multiple of 2^32. A member that is dialled from a
//! cluster that its own has replaced answers that the caller was removed, and the caller stops. That needs no stored list,
//! and works across any number of recoveries and for callers of every release.
//!
//! Two random ids are mistaken for related ones with a probability of 2^-80.
//!
//! That order also ranks two recoveries of one cluster, by chance. So the random multiple follows from the [`incarnation`] that the
//! recovery draws for its member. The record of a cluster then names its [`parent`], and its origin is the last entry that it took over.
//! A cluster [`fences`] its parent and what came before it, and no other recovery of its parent.

use crate::core::SplitMix64;
use crate::identity::ClusterRecord;

const STEP: u128 = 1 << 32;
/// Allows for at least 65,536 recoveries in a row.
const DISTANCE_MAX: u128 = 1 << 80;

/// The id of a cluster that replaces `cluster`. `random` keeps apart two clusters that were recovered from the same one.
#[must_use]
pub const fn successor(cluster: u128, random: u32) -> u128 {
    cluster.wrapping_add((random as u128 + 1) * STEP)
}

/// The low half of the incarnation of a recovered member. Release 0.2.0 draws all bits, and its ids name no parent.
const MARK: u32 = u32::from_be_bytes(*b"kin1");

/// The incarnation of the only member of a recovered cluster. `seed` must be random.
#[must_use]
pub fn incarnation(seed: u64) -> u64 {
    (SplitMix64::new(seed).next_u64() << 32) | u64::from(MARK)
}

/// The id of a cluster that is recovered from `parent`. Its only member must have this new [`incarnation`].
#[must_use]
pub fn child(parent: u128, incarnation: u64) -> u128 {
    successor(parent, SplitMix64::new(incarnation).next_u64() as u32)
}

/// The cluster of which this one is the [`child`], unless it was formed, restored, or recovered by 0.2.0.
#[must_use]
pub fn parent(record: &ClusterRecord) -> Option<u128> {
    let founder =
        record.members.values().next().filter(|_| record.origin.is_some() && record.members.len() == 1)?;
    (founder.incarnation as u32 == MARK).then(|| record.cluster.wrapping_sub(child(0, founder.incarnation)))
}

/// Whether `cluster`, which has this [`parent`], stops the members of `other`. Only chance ranks it above another descendant of its parent.
#[must_use]
pub fn fences(cluster: u128, parent: Option<u128>, other: u128) -> bool {
    let is_sibling = parent.is_some_and(|parent| supersedes(other, parent));
    supersedes(cluster, other) && (!is_sibling || crate::mutant!("sibling-fenced"))
}

/// Whether `cluster` has replaced `other`, directly or through further recoveries.
#[must_use]
pub const fn supersedes(cluster: u128, other: u128) -> bool {
    let distance = cluster.wrapping_sub(other);
    distance > 0 && distance <= DISTANCE_MAX && distance.is_multiple_of(STEP)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::core::{LogId, Member, NodeId};
    use crate::snapshot::Origin;

    #[test]
    fn a_record_names_its_parent_and_no_other_relative() {
        let record = |cluster, incarnation| ClusterRecord {
            cluster,
            members: [(NodeId(2), Member { incarnation, ..Member::default() })].into(),
            origin: Some(Origin { last: LogId::new(1, 9), bytes: 1, checksum: 1 }),
        };
        for first in [7, u128::MAX - 1] {
            let [a, b] = [11, 12].map(incarnation);
            let (second, sibling) = (child(first, a), child(first, b));
            assert!(supersedes(second, first), "members of 0.2.0 are fenced too");
            assert_eq!(parent(&record(second, a)), Some(first));
            assert_eq!(parent(&record(child(second, b), b)), Some(second));
            assert_eq!(parent(&record(successor(first, 5), 11)), None, "recovered by 0.2.0");
            assert_eq!(parent(&ClusterRecord { origin: None, ..record(second, a) }), None);
            assert!(fences(second, Some(first), first) && fences(child(second, b), Some(second), first));
            assert!(!fences(second, Some(first), sibling) && !fences(sibling, Some(first), second));
        }
        assert_eq!(child(0, 0), 0x7b1d_cdb0 << 32, "stored ids depend on this");
    }

    #[test]
    fn a_cluster_supersedes_all_of_its_predecessors_and_nothing_else() {
        for first in [7, u128::MAX - 1, 0x0123_4567_89ab_cdef_0123_4567_89ab_cdef] {
            let second = successor(first, 0);
            let third = successor(second, u32::MAX);
            assert!(supersedes(second, first) && supersedes(third, second) && supersedes(third, first));
            assert!(!supersedes(first, first) && !supersedes(first, second) && !supersedes(first, third));
            assert!(!supersedes(first + 1, first) && !supersedes(first ^ (1 << 100), first));
        }
    }
}
