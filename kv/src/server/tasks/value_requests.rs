//! Asks another member for a value, and answers such requests.
//!
//! Any member that has a version can send it, without a quorum: the value at a position never changes, and the row has its
//! checksum.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use raft::clock;
use raft::core::NodeId;
use raft::transport::PeerRequest;

use crate::server::local::{Attached, Local, run_on};
use crate::state_machine::repair::{Holding, WantedValue};
use crate::store::row::Position;

/// The first bytes of a request for a value. The last one is its format. The revision, the order and the key follow. The answer
/// is the value, its record, [`NOTHING`], or empty if that is unknown.
pub(crate) const MAGIC: &[u8] = b"raftkv/value\x01";
/// No value in a file is so short. Release 0.2.0 ignores this answer, and never gives it.
const NOTHING: &[u8] = &[0];

/// How long a member may take to answer.
const CALL_TIMEOUT: Duration = Duration::from_secs(3);

/// Returns `None` if the member does not answer.
pub(super) async fn ask(
    local: &Local,
    node: &Attached,
    member: NodeId,
    value: &WantedValue,
) -> Option<Holding> {
    let Position { revision, order } = value.position();
    let request = [MAGIC, &revision.to_le_bytes(), &order.to_le_bytes(), &value.row.key].concat();
    let answer = clock::timeout(&*local.clock, CALL_TIMEOUT, node.raft.ask(member, request.into())).await;
    Some(match answer.ok()?.ok()? {
        answer if answer.is_empty() => Holding::Unknown,
        answer if answer == NOTHING => Holding::Nothing,
        value => Holding::Value(value),
    })
}

/// Answers a request that begins with [`MAGIC`].
pub(crate) async fn answer(local: Arc<Local>, request: PeerRequest) {
    let holding = async {
        let (revision, rest) = request.request.strip_prefix(MAGIC)?.split_first_chunk()?;
        let (order, key) = rest.split_first_chunk()?;
        let position =
            Position { revision: u64::from_le_bytes(*revision), order: u32::from_le_bytes(*order) };
        let (reader, key) = (local.ready().ok()?.reader.clone(), key.to_vec());
        let holding = run_on(&local.worker, move || reader.holding(&key, position)).await.ok()?;
        holding.map_err(|error| local.fail(&error)).ok()
    };
    let answer = match holding.await {
        Some(Holding::Value(value)) => value,
        Some(Holding::Nothing) => Bytes::from_static(NOTHING),
        Some(Holding::Unknown) | None => Bytes::new(),
    };
    request.answer(answer);
}
