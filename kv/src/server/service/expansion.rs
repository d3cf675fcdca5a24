//! The leader refuses a short command that would take more disk space than it or a quorum has.
//!
//! The write window bounds commands by their length. Besides [deletes](super::deletes), two kinds expand far beyond that:
//!
//! - An update that keeps a value writes that value again.
//! - A session keeps its responses until they are acknowledged, so they go into checkpoints and snapshots. A delete with `prev_kv` has
//!   a large one.
//!
//! Neither frees anything, so they must not use the cleanup reserve. The node counts rewritten values against its followers' room. Responses
//! are compared with that room here, because a call of etcd's API can go on without its session.

use std::collections::BTreeSet;

use raft::core::{Reason, RoleName};
use raft::internal::{ReservedSpace, SpareSpace, spare_space};

use crate::command::{CommandBody, Operation};
use crate::server::local::Attached;
use crate::state_machine::cost::returns_pairs;

/// The disk space for the values that a command writes again. The followers need it too.
pub(super) fn rewrite_disk_bytes(node: &Attached, body: &CommandBody) -> u64 {
    let CommandBody::Operate { operation, .. } = body else { return 0 };
    if raft::mutant!("update-unmeasured") { 0 } else { node.reader.bytes_to_rewrite(operation) }
}

/// Reserves the disk space for what a command adds to its own length. Hold it until the command is applied.
pub(super) fn reserve_expansion(
    node: &Attached,
    body: &CommandBody,
    rewrite_disk_bytes: u64,
) -> Result<Option<ReservedSpace>, Reason> {
    let CommandBody::Operate { stamp, operation, .. } = body else { return Ok(None) };
    let response_bytes = if stamp.is_some() { response_bytes(node, operation) } else { 0 };
    let bytes = rewrite_disk_bytes + response_bytes;
    if bytes == 0 {
        return Ok(None);
    }
    let spare = spare_space(&node.raft);
    let has_reports = spare.has_reports();
    let unusable_bytes =
        if response_bytes > 0 { unusable_for_responses(spare) } else { spare.cleanup_bytes() };
    // The last measurement may not have seen the kept responses. If it has, they count twice, which leaves a margin.
    let left_bytes = unusable_bytes.saturating_add(node.reader.bytes_of_responses());
    match spare.borrow(bytes, left_bytes) {
        Ok(reserved) => Ok(Some(reserved.using(rewrite_disk_bytes))),
        // The node might be elected before the command reaches it, so the refusal cannot be left to the node.
        Err(_) if node.leadership.borrow().role != RoleName::Leader => {
            Err(Reason::NotLeader { leader: node.leadership.borrow().leader })
        }
        // Callers retry this, and the reports come with the next heartbeat.
        Err(_) if !has_reports => Err(Reason::Overloaded),
        Err(shortage) => {
            tracing::debug!(
                shortage.missing_bytes,
                rewrite_disk_bytes,
                response_bytes,
                "a command does not fit on the disk"
            );
            let fits_leader = shortage.missing_bytes <= unusable_bytes.saturating_sub(spare.cleanup_bytes());
            let mut full = BTreeSet::from([node.raft.id()]);
            if fits_leader {
                full = &node.membership.borrow().configuration.voters - &full;
            }
            Err(Reason::NoSpace { growth: body.growth(), full })
        }
    }
}

/// The space to reserve for a response. None is needed while the disk has room for all that the sessions may keep.
fn response_bytes(node: &Attached, operation: &Operation) -> u64 {
    if !returns_pairs(operation) || raft::mutant!("response-unmeasured") {
        return 0;
    }
    let spare = spare_space(&node.raft);
    let all_fit =
        node.reader.bytes_to_fill_sessions() <= spare.bytes().saturating_sub(unusable_for_responses(spare));
    if all_fit { 0 } else { node.reader.bytes_to_keep_response(operation) }
}

/// The followers keep the responses too, so space that only the leader has does not count.
fn unusable_for_responses(spare: &SpareSpace) -> u64 {
    let surplus_bytes = if raft::mutant!("response-fits-leader") { 0 } else { spare.surplus_bytes() };
    spare.cleanup_bytes().saturating_add(surplus_bytes)
}
