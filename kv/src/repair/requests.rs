//! Asks another member for values, and answers such requests.
//!
//! Any member that has a version can send it, without a quorum: the value at a position never changes, and the row has its
//! checksum. A request begins with [`MAGIC`] and its format:
//!
//! 1. *Read* one value from the store. The revision, the order and the key follow. The answer is the value, [`NOTHING`], or empty if
//!    that is unknown.
//! 2. *Search* the whole disk for values that the member has not applied. A [`Search`] follows, and the answer is a [`Holding`] for each
//!    of its rows, both in postcard. Release 0.2.0 does not answer.
//! 3. Read a *batch* of values from the store. A list of [`VersionId`] follows, and the answer is a [`Holding`] for each, both in
//!    postcard. The answer of release 0.3.0 is empty.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use raft::clock;
use raft::core::NodeId;
use raft::transport::PeerRequest;
use serde::{Deserialize, Serialize};

use super::own_disk::{OwnDisk, UNREADABLE_PATIENCE};
use super::salvage::{Point, point_of};
use crate::server::local::{Attached, Local, run_on};
use crate::state_machine::repair::{Holding, WantedValue};
use crate::store::row::{Position, Row, RowRef};
use crate::version::ClusterVersion;

pub(crate) const MAGIC: &[u8] = b"raftkv/value";
const READ: u8 = 1;
const SEARCH: u8 = 2;
const READ_BATCH: u8 = 3;

/// No value in a file is so short. Release 0.2.0 ignores this answer, and never gives it.
const NOTHING: &[u8] = &[0];

/// How long a member may take to read a value, and to search its disk.
const READ_TIMEOUT: Duration = Duration::from_secs(3);
const SEARCH_TIMEOUT: Duration = Duration::from_secs(60);

/// A request is for keys and values of this size together, or for one larger value.
const REQUEST_BYTES_MAX: usize = 1 << 20;
/// The most values in a batch. Even a spinning disk reads them within [`READ_TIMEOUT`].
pub(super) const BATCH_VALUES_MAX: usize = 128;

/// One version of a key.
#[derive(Serialize, Deserialize)]
struct VersionId {
    key: Bytes,
    revision: u64,
    order: u32,
}

#[derive(Serialize, Deserialize)]
struct Search {
    /// The state of the member that asks.
    point: Point,
    /// Encoded rows, with checksums in place of their values.
    rows: Vec<u8>,
    /// Whether that member has waited long enough for files that cannot be read.
    is_overdue: bool,
}

/// How many of the first `values` fit into one request. That is at least one.
pub(super) fn count_for_request<'a>(values: impl IntoIterator<Item = &'a WantedValue>) -> usize {
    let mut bytes = 0;
    let fits = |value: &&WantedValue| {
        bytes += value.row.key.len() + value.row.stamp.value_bytes as usize;
        bytes <= REQUEST_BYTES_MAX
    };
    values.into_iter().take_while(fits).count().max(1)
}

/// Returns an answer for each value, in their order. If the member stops answering, the remaining answers are missing.
pub(super) async fn read(
    local: &Local,
    node: &Attached,
    member: NodeId,
    values: &[WantedValue],
) -> Vec<Holding> {
    // Below version 4, a member of 0.2.0 may be asked, which would not answer at all.
    if values.len() > 1
        && node.reader.cluster_version() >= ClusterVersion::V4
        && let Some(answers) = read_batch(local, node, member, values).await
    {
        raft::sometimes!("values/fetched-in-a-batch");
        return answers;
    }
    // The member knows no batches, or its disk or link is too slow for one.
    let mut answers = Vec::new();
    for value in values {
        let Some(answer) = read_one(local, node, member, value).await else { break };
        answers.push(answer);
    }
    answers
}

async fn read_batch(
    local: &Local,
    node: &Attached,
    member: NodeId,
    values: &[WantedValue],
) -> Option<Vec<Holding>> {
    let id_of = |value: &WantedValue| {
        let Position { revision, order } = value.position();
        VersionId { key: value.row.key.clone(), revision, order }
    };
    let ids: Vec<VersionId> = values.iter().map(id_of).collect();
    let request = postcard::to_extend(&ids, [MAGIC, &[READ_BATCH]].concat()).ok()?;
    let answer = clock::timeout(&*local.clock, READ_TIMEOUT, node.raft.ask(member, request.into())).await;
    let answers: Vec<Holding> = postcard::from_bytes(&answer.ok()?.ok()?).ok()?;
    (answers.len() == values.len()).then_some(answers)
}

/// Returns `None` if the member does not answer.
async fn read_one(local: &Local, node: &Attached, member: NodeId, value: &WantedValue) -> Option<Holding> {
    let Position { revision, order } = value.position();
    let request = [MAGIC, &[READ], &revision.to_le_bytes(), &order.to_le_bytes(), &value.row.key].concat();
    let answer = clock::timeout(&*local.clock, READ_TIMEOUT, node.raft.ask(member, request.into())).await;
    Some(match answer.ok()?.ok()? {
        answer if answer.is_empty() => Holding::Unknown,
        answer if answer == NOTHING => Holding::Nothing,
        value => Holding::Value(value),
    })
}

/// Returns an answer for each value, or none if the member does not answer. The values have been looked for since `waited`.
pub(super) async fn search(
    local: &Local,
    node: &Attached,
    member: NodeId,
    values: &[&WantedValue],
    waited: Duration,
) -> Option<Vec<Holding>> {
    let is_overdue = waited >= UNREADABLE_PATIENCE;
    let mut search = Search { point: point_of(&node.reader), rows: Vec::new(), is_overdue };
    values.iter().for_each(|value| RowRef::from(&value.row).encode(0, &mut search.rows));
    let request = postcard::to_extend(&search, [MAGIC, &[SEARCH]].concat()).ok()?;
    let mut answer = std::pin::pin!(node.raft.ask(member, request.into()));
    // So the time doubles with each attempt that was too short.
    let deadline = local.clock.now() + SEARCH_TIMEOUT + waited;
    loop {
        match clock::timeout(&*local.clock, READ_TIMEOUT, &mut answer).await {
            Ok(answer) => return postcard::from_bytes(&answer.ok()?).ok(),
            // A search can take long, but a member that has gone must not hold up all repairs.
            Err(_)
                if local.clock.now() < deadline
                    && read_one(local, node, member, values.first()?).await.is_some() => {}
            Err(_) => return None,
        }
    }
}

/// Answers a request that begins with [`MAGIC`].
pub(crate) async fn answer(local: Arc<Local>, request: PeerRequest) {
    let answer = match request.request.strip_prefix(MAGIC).and_then(<[u8]>::split_first) {
        Some((&READ, body)) => answer_read(&local, body).await,
        Some((&SEARCH, body)) => answer_search(&local, body).await,
        Some((&READ_BATCH, body)) => answer_batch(&local, body).await,
        _ => None,
    };
    request.answer(answer.unwrap_or_default());
}

async fn answer_read(local: &Local, body: &[u8]) -> Option<Bytes> {
    let (revision, rest) = body.split_first_chunk()?;
    let (order, key) = rest.split_first_chunk()?;
    let position = Position { revision: u64::from_le_bytes(*revision), order: u32::from_le_bytes(*order) };
    let (reader, key) = (local.ready().ok()?.reader.clone(), key.to_vec());
    let holding = run_on(&local.worker, move || reader.holding(&key, position)).await.ok()?;
    match holding.map_err(|error| local.fail(&error)).ok()? {
        Holding::Value(value) => Some(value),
        Holding::Nothing => Some(Bytes::from_static(NOTHING)),
        Holding::Unknown => None,
    }
}

async fn answer_batch(local: &Local, body: &[u8]) -> Option<Bytes> {
    let ids: Vec<VersionId> = postcard::from_bytes(body).ok()?;
    if ids.len() > BATCH_VALUES_MAX {
        return None;
    }
    let reader = local.ready().ok()?.reader.clone();
    let read_all = move || {
        let read = |VersionId { key, revision, order }| reader.holding(&key, Position { revision, order });
        ids.into_iter().map(read).collect::<Result<Vec<Holding>, _>>()
    };
    let holdings = run_on(&local.worker, read_all).await.ok()?.map_err(|error| local.fail(&error)).ok()?;
    postcard::to_stdvec(&holdings).ok().map(Bytes::from)
}

async fn answer_search(local: &Local, body: &[u8]) -> Option<Bytes> {
    let Search { point, rows, is_overdue } = postcard::from_bytes(body).ok()?;
    let (mut rest, mut rows) = (rows.as_slice(), Vec::<Row>::new());
    while !rest.is_empty() {
        rows.push(
            RowRef::decode(0, &mut rest).filter(|row| row.stamp.position() > Position::default())?.into(),
        );
    }
    let places = OwnDisk::of(local, local.ready().ok()?).await.ok()?;
    let holdings =
        run_on(&local.slow_worker, move || places.search_unapplied(rows, point, is_overdue)).await.ok()?;
    postcard::to_stdvec(&holdings).ok().map(Bytes::from)
}
