//! Checks that a node which stops with an error names a cause that is true.
//!
//! A fault on a node's disk makes a stop expected. That alone would also excuse a stop for any other reason.

use std::io::ErrorKind;

use raft::node::StopReason;

use super::Ended;
use super::machine::{Machine, MachineState};
use crate::explain::Site;
use crate::plan::Part;
use crate::report::{Failure, Witness};

const RULE: &str = "a stop has a true reason";

/// The text of a call that the simulated disk has failed.
const FAILED_CALL: &str = "os error 5";
/// One of these words is in each message about damaged, missing or outdated files.
const DAMAGE: [&str; 8] =
    ["damaged", "missing", "lost", "no log", " older", "does not exist", "identity", "no snapshot"];

/// If the state machine has stopped the node, `--why` should show what happened to its store, and to the revision that it names.
pub(super) fn with_site(failure: Failure, node: u8, reason: &str) -> Failure {
    if !reason.contains("the state machine") {
        return failure;
    }
    let revision = reason.split_once("revision: ").and_then(|(_, rest)| rest.split(',').next()?.parse().ok());
    failure.at(revision.into_iter().fold(Site::on(node), Site::revision))
}

/// Whether a message names paths, but none in which a fault has changed anything.
fn blames_intact_files(machine: &Machine, why: &str) -> bool {
    let was_hit = |parts: &[Part]| parts.iter().any(|part| machine.was_hit(*part));
    let places = [
        ("/identity", was_hit(&[Part::Other])),
        ("/logs", machine.was_damaged_in("logs") || was_hit(&[Part::Log, Part::Other])),
        (
            "/snapshots",
            // A snapshot links the store's value files.
            machine.was_damaged_in("snapshots")
                || machine.was_damaged_in("values")
                || was_hit(&[Part::Snapshot, Part::Values, Part::Record, Part::Other]),
        ),
    ];
    let named: Vec<bool> =
        places.into_iter().filter(|(path, _)| why.contains(path)).map(|(_, was_hit)| was_hit).collect();
    if !named.is_empty() {
        return !named.contains(&true);
    }
    // A snapshot's links are the store's value files.
    let was_store_hit = machine.was_damaged_in("store")
        || machine.was_damaged_in("values")
        || machine.was_damaged_in("snapshots")
        || was_hit(&[Part::Store, Part::Values, Part::Record, Part::Other]);
    why.contains("/store") && !was_store_hit
}

/// Whether a wiped or removed node has a true reason not to start: its cluster refuses it, or its disk has a fault.
pub(super) fn is_refusal_true(machine: &Machine, why: &str) -> bool {
    const REFUSALS: [&str; 3] =
        ["with another disk", "the cluster was formed without", "was removed from the cluster"];
    let is_damaged = machine.has_damage() || machine.hits() > 0 || machine.may_lack_state();
    REFUSALS.iter().any(|refusal| why.contains(refusal)) || is_damaged || machine.disk().has_injected_error()
}

pub(super) fn check_reason(
    node: u8,
    machine: &Machine,
    ended: &Ended,
    state: MachineState,
) -> Result<(), Failure> {
    let why = match ended {
        Ended::DidNotStart(why) => why,
        Ended::ByItself(reason) | Ended::OnRequest(reason) => match &**reason {
            StopReason::Failed(why) => why,
            _ => return Ok(()),
        },
    };
    let is_on_request = matches!(ended, Ended::OnRequest(_));
    // Other rules judge a stop without a fault, and that of a node which is no member any more.
    if state != MachineState::InUse || (machine.disk_failed(ended).is_none() && !is_on_request) {
        return Ok(());
    }
    let has_failed_call = !machine.disk().failed().is_empty();
    let is_damaged = machine.has_damage() || machine.hits() > 0 || machine.may_lack_state();
    let blames_damage = is_damaged && !blames_intact_files(machine, why);
    let names_call = why.contains(FAILED_CALL) && (machine.disk().has_injected_error() || blames_damage);
    let names_damage = blames_damage && DAMAGE.iter().any(|word| why.contains(word));
    // The last checkpoint of a shutdown does not wait for space. The next start applies its entries again.
    let names_full_disk = is_on_request
        && has_failed_call
        && machine.disk().capacity_bytes().is_some()
        && why.contains(&ErrorKind::StorageFull.to_string());
    if names_call || names_damage || names_full_disk {
        return Ok(());
    }
    let mut text = format!("n{node} stops with a reason that names none of the faults on its disk: {why}");
    if let Some((call, path)) = machine.disk().failed().last() {
        text += &format!("\n  the last call that failed: {call:?} of {}", path.display());
    }
    Err(Failure::new(RULE, text).seen_in([Witness::Node { node }]))
}
