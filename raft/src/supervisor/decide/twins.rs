//! What a member does if it meets a *twin*: another process that runs from a copy of its data directory.
//!
//! An operator may copy a directory to make a new member, or an old machine may boot after its member has moved. Twins have the same id
//! and incarnation, so the others cannot tell them apart. If one took the other's place, the cluster would lose the votes and the entries
//! that the other has promised. So the one that already works in the cluster stays, whichever directory is the older one.

use super::{Cause, Conflict};
use crate::mutant;

/// Another process that answers as this member.
pub(crate) struct Twin {
    pub(crate) address: String,
    pub(crate) has_leader: bool,
}

/// A twin with a leader may acknowledge entries that this directory lacks. So a member that starts, or that runs without a leader, halts for
/// good. If it only ended, it would be started again and again, and take the twin's place at the twin's next restart.
///
/// A twin without a leader proves nothing: it may be the outdated one. A start beside it is only refused.
pub(crate) fn twin_in_the_cluster(twins: &[Twin], cluster: u128) -> Option<Conflict> {
    let twin = twins.iter().find(|twin| twin.has_leader || mutant!("twin-believed"))?;
    Some(Conflict { cause: Cause::Copied, cluster, addresses: vec![twin.address.clone()] })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_twin_with_a_leader_halts_a_member() {
        let twin = |address: &str, has_leader| Twin { address: address.to_owned(), has_leader };
        assert_eq!(twin_in_the_cluster(&[twin("a", false)], 7), None);
        let conflict = twin_in_the_cluster(&[twin("a", false), twin("b", true)], 7).unwrap();
        assert_eq!(conflict.addresses, ["b"]);
    }
}
