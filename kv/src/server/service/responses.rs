//! The leader refuses a command whose response does not fit on its disk.
//!
//! A session keeps its responses until they are acknowledged, so they go into checkpoints and snapshots. A short command, such as a
//! delete with `prev_kv`, can so take far more space than its entry. That frees nothing, so it must not use the cleanup reserve.

use raft::core::{Reason, RoleName};
use raft::internal::{ReservedSpace, spare_space};

use crate::command::CommandBody;
use crate::server::local::Attached;
use crate::state_machine::cost::returns_pairs;

/// Reserves disk space for the response to a command, if space is scarce. Hold it until the command is applied.
pub(super) fn reserve_response(node: &Attached, body: &CommandBody) -> Result<Option<ReservedSpace>, Reason> {
    let CommandBody::Operate { stamp: Some(_), operation, .. } = body else { return Ok(None) };
    if !returns_pairs(operation) || raft::mutant!("response-unmeasured") {
        return Ok(None);
    }
    let spare = spare_space(&node.raft);
    let all_fit = node.reader.bytes_to_fill_sessions() <= spare.bytes().saturating_sub(spare.cleanup_bytes());
    if all_fit || node.leadership.borrow().role != RoleName::Leader {
        return Ok(None);
    }
    // The last measurement may not have seen the kept responses. If it has, they count twice, which leaves a margin.
    let left_bytes = spare.cleanup_bytes() + node.reader.bytes_of_responses();
    match spare.borrow(node.reader.bytes_to_keep_response(operation), left_bytes) {
        Ok(reserved) => Ok(Some(reserved)),
        Err(shortage) => {
            tracing::debug!(shortage.missing_bytes, "a response does not fit on the disk");
            Err(Reason::NoSpace { growth: body.growth(), full: [node.raft.id()].into() })
        }
    }
}
