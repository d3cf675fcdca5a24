//! The id of a cluster that was recovered from the remains of another one.
//!
//! The members of the old cluster may return, and a majority of them would serve clients beside the new cluster. So the new
//! id shows which cluster it replaces: it is the old id plus a random multiple of 2^32. A member that is dialled from a
//! cluster that its own has replaced answers that the caller was removed, and the caller stops. That needs no stored list,
//! and works across any number of recoveries and for callers of every release.
//!
//! Two random ids are mistaken for related ones with a probability of 2^-80.

const STEP: u128 = 1 << 32;
/// Allows for at least 65,536 recoveries in a row.
const DISTANCE_MAX: u128 = 1 << 80;

/// The id of a cluster that replaces `cluster`. `random` keeps apart two clusters that were recovered from the same one.
#[must_use]
pub const fn successor(cluster: u128, random: u32) -> u128 {
    cluster.wrapping_add((random as u128 + 1) * STEP)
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
