//! What a member does if it meets a *twin*: another process that runs from a copy of its data directory.
//!
//! An operator may copy a directory to make a new member, or an old machine may boot after its member has moved. Twins have the same id
//! and incarnation, so the others cannot tell them apart. If one took the other's place, the cluster would lose the votes and the entries
//! that the other has promised. So the one that already works in the cluster stays, whichever directory is the older one.
//! If each is the only voter, both work. The first that finds the other halts then, and both may.

use super::{Cause, Conflict};
use crate::core::{Configuration, NodeId};
use crate::mutant;

/// Another process that answers as this member.
pub(crate) struct Twin {
    pub(crate) address: String,
    pub(crate) has_leader: bool,
    /// Drawn at its start. A member that listens gets an answer from itself too, and knows it by this.
    pub(crate) nonce: u64,
}

/// The result of a search for twins.
#[derive(Default)]
pub(crate) struct Findings {
    pub(crate) twins: Vec<Twin>,
    /// Other members of the cluster whose addition is committed, each with the address at which it has answered.
    pub(crate) other_members: Vec<(NodeId, String)>,
    /// The address of a member that has committed the removal of this one.
    pub(crate) removed_at: Option<String>,
}

/// A twin with a leader may acknowledge entries that this directory lacks. So a member that starts, that runs without a leader, or that is
/// the only voter halts for good. If it only ended, it would be started again and again, and take the twin's place at the twin's next restart.
pub(crate) fn twin_in_the_cluster(twins: &[Twin], cluster: u128) -> Option<Conflict> {
    let twin = twins.iter().find(|twin| twin.has_leader || mutant!("twin-believed"))?;
    Some(Conflict { cause: Cause::Copied, cluster, addresses: vec![twin.address.clone()] })
}

/// What becomes of a start, after a search for twins.
pub(crate) enum TwinVerdict {
    Start,
    /// The process ends, and leaves no marker.
    Refuse {
        address: String,
    },
    Halt(Conflict),
}

/// A twin without a leader proves nothing: it may be the outdated one. But the two could vote twice in a term, so the start is refused.
pub(crate) fn start_beside(twins: &[Twin], cluster: u128) -> TwinVerdict {
    match (twin_in_the_cluster(twins, cluster), twins.first()) {
        (Some(conflict), _) if !mutant!("copy-retries") => TwinVerdict::Halt(conflict),
        (_, Some(twin)) => TwinVerdict::Refuse { address: twin.address.clone() },
        (_, None) => TwinVerdict::Start,
    }
}

/// Twins that start together pass the first search, because none listens yet. If they are the only voter, as after a recovery, each
/// would lead. Of any two, the later one finds the other in its second search. Neither has a leader while it searches, so at most
/// one of them halts.
pub(crate) fn lead_beside(found: &Findings, configuration: &Configuration, cluster: u128) -> TwinVerdict {
    if let Some(conflict) = outdated_only_voter(found, configuration, cluster) {
        return TwinVerdict::Halt(conflict);
    }
    if mutant!("copies-start-together") { TwinVerdict::Start } else { start_beside(&found.twins, cluster) }
}

/// The disk of a cluster's first member is put back to the time before the others joined. It would lead alone, beside their majority.
/// The only voter has made every change of members itself. So a committed member that it has never heard of proves that its directory is outdated,
/// and so does one that knows of its removal.
pub(crate) fn outdated_only_voter(
    found: &Findings,
    configuration: &Configuration,
    cluster: u128,
) -> Option<Conflict> {
    let later_member = found.other_members.iter().find(|(id, _)| !configuration.has_ever_had(*id));
    let address = later_member.map(|(_, address)| address).or(found.removed_at.as_ref())?;
    let conflict = Conflict { cause: Cause::Outdated, cluster, addresses: vec![address.clone()] };
    (!mutant!("old-only-voter-writes")).then_some(conflict)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_twin_with_a_leader_halts_a_member() {
        let twin = |address: &str, has_leader| Twin { address: address.to_owned(), has_leader, nonce: 0 };
        assert_eq!(twin_in_the_cluster(&[twin("a", false)], 7), None);
        let conflict = twin_in_the_cluster(&[twin("a", false), twin("b", true)], 7).unwrap();
        assert_eq!(conflict.addresses, ["b"]);
    }
}
