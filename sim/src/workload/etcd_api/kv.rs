//! Reads and writes through etcd's KV service.

use std::sync::Arc;

use etcd::proto::etcdserverpb::kv_client::KvClient;
use etcd::proto::etcdserverpb::{self as pb, response_op};
use kv::client::{ClientError, ClientReason, Consistency, Done};
use kv::command::{
    KeyRange, Operation, OperationResult, Put, RangeResult, Revision, Txn, TxnOperation, TxnResult,
};
use tonic::Status;
use tonic::codec::CompressionEncoding;

use super::errand::{COMPACTED, Errand, MILLISECOND, Shared, revision};
use crate::random::Random;
use crate::workload::grpc::{self, Channel};
use crate::workload::model::{self, RANGES, bounds, native_pair, put_request, txn_request};
use crate::workload::record::Outcome;

/// A member answers a write only when its own state has it, but waits no longer than a second by its own clock.
const BEHIND_NS_MIN: u64 = 500 * MILLISECOND;

/// About how large the answer of a large read is at most.
const LARGE_BYTES: u64 = 150 << 10;

/// A client's way to the KV service. It stays with a node until a request fails.
pub struct KvChannel {
    shared: Arc<Shared>,
    client: u16,
    node: Option<u8>,
    /// How many of 1,000 requests it cancels after about a round trip.
    cancels_per_mille: u32,
    needs_leader: bool,
}

impl KvChannel {
    pub(super) fn new(shared: &Arc<Shared>, client: u16, mut random: Random) -> Self {
        let (cancels_per_mille, needs_leader) = (*random.pick(&[0, 10, 60]), random.chance(300));
        Self { shared: Arc::clone(shared), client, node: None, cancels_per_mille, needs_leader }
    }

    fn begin(&mut self, number: u32, node: Option<u8>) -> (Errand, KvClient<Channel>) {
        let mut errand = Errand::new(&self.shared, number, self.client);
        let scenario = &self.shared.setup.context.scenario;
        errand.random = Random::stream(self.shared.setup.context.seed, &format!("etcd request {number}"));
        let own = self.node.filter(|_| !errand.random.chance(20)).unwrap_or(errand.node);
        (self.node, errand.node) = (Some(own), node.unwrap_or(own));
        errand.timeout_ns = match errand.random.chance(self.cancels_per_mille) {
            true => errand.random.between(2, 12) * scenario.network.latency.typical_ns(),
            false => scenario.workload.timeout_ns,
        };
        let channel = errand.channel();
        let client =
            KvClient::new(if self.needs_leader { channel.with("hasleader", "true") } else { channel });
        let client =
            if errand.random.chance(5) { client.send_compressed(CompressionEncoding::Gzip) } else { client };
        (errand, client)
    }

    fn error(&mut self, errand: &Errand, status: &Status, outcome: Outcome) -> ClientError {
        self.node = None;
        let (endpoint, reason) = (format!("n{}", errand.node), status.message().to_owned());
        let reason = ClientReason::NoAnswer { endpoint, reason };
        if outcome == Outcome::Fail { ClientError::NotDone(reason) } else { ClientError::Unknown(reason) }
    }

    /// Reads the newest pairs in a range, on `node` or on this client's own.
    pub async fn range(
        &mut self,
        number: u32,
        node: Option<u8>,
        range: &KeyRange,
        consistency: Consistency,
    ) -> Result<RangeResult, ClientError> {
        let (errand, mut client) = self.begin(number, node);
        let serializable = consistency == Consistency::Serializable;
        let request = pb::RangeRequest { serializable, ..range_request(range) };
        match errand.try_call("Range", &[], client.range(request)).await {
            Ok(response) => Ok(range_result(response)),
            Err(status) => Err(self.error(&errand, &status, Outcome::Fail)),
        }
    }

    /// Whether this service has such an operation.
    pub const fn serves(operation: &Operation) -> bool {
        matches!(
            operation,
            Operation::Put(_) | Operation::DeleteRange(_) | Operation::Txn(_) | Operation::Compact { .. }
        )
    }

    /// Executes an operation of the plan.
    pub async fn operate(&mut self, number: u32, operation: Operation) -> Result<Done, ClientError> {
        let (errand, client) = self.begin(number, None);
        let (process, begun_ns) = (errand.process(), errand.now_ns());
        let done = Box::pin(operate(&errand, client, operation)).await;
        let done = done.map_err(|status| self.error(&errand, &status, grpc::outcome(&status)))?;
        let is_prompt = errand.now_ns() < begun_ns + BEHIND_NS_MIN && !errand.context().has_clock_faults;
        if let Some(own) = errand.inspect(&process, |view| view.reader.revision()).filter(|_| is_prompt) {
            errand.require("a member has the writes that it answers", own >= done.revision, || {
                format!("a write was answered with revision {}, but the member is at {own}", done.revision)
            });
        }
        Ok(done)
    }
}

async fn operate(
    errand: &Errand,
    mut client: KvClient<Channel>,
    operation: Operation,
) -> Result<Done, Status> {
    let (header, result) = match operation {
        Operation::Put(put) => {
            let response = errand.try_call("Put", &[], client.put(put_request(put))).await?;
            (response.header, OperationResult::Put { prev_kv: response.prev_kv.map(native_pair) })
        }
        Operation::DeleteRange(delete) => {
            let (key, range_end) = bounds(delete.range);
            let request = pb::DeleteRangeRequest { key, range_end, prev_kv: delete.prev_kv };
            let response = errand.try_call("DeleteRange", &[], client.delete_range(request)).await?;
            let prev_kvs = response.prev_kvs.into_iter().map(native_pair).collect();
            (response.header, OperationResult::Deleted { count: response.deleted.cast_unsigned(), prev_kvs })
        }
        Operation::Txn(txn) => {
            let response = errand.try_call("Txn", &[], client.txn(txn_request(txn))).await?;
            let results = response.responses.into_iter().map(txn_result).collect();
            (response.header, OperationResult::Txn { succeeded: response.succeeded, results })
        }
        Operation::Compact { revision } => {
            let request = pb::CompactionRequest { revision: revision.cast_signed(), physical: false };
            let response = errand.try_call("Compact", &[COMPACTED], client.compact(request)).await;
            let response = response.inspect_err(|status| errand.check_compacted(status, revision))?;
            (response.header, OperationResult::Compacted)
        }
        other => panic!("the KV service has no {other:?}"),
    };
    Ok(Done { revision: revision(header), result })
}

pub(super) fn range_request(range: &KeyRange) -> pb::RangeRequest {
    model::range_request(&kv::command::Range::of(range.clone()))
}

fn txn_result(response: pb::ResponseOp) -> TxnResult {
    match response.response {
        Some(response_op::Response::ResponsePut(put)) => {
            TxnResult::Put { prev_kv: put.prev_kv.map(native_pair) }
        }
        Some(response_op::Response::ResponseRange(range)) => TxnResult::Range(range_result(range)),
        other => panic!("a step of a transaction was answered with {other:?}"),
    }
}

fn range_result(pb::RangeResponse { header, kvs, more, count }: pb::RangeResponse) -> RangeResult {
    let kvs = kvs.into_iter().map(native_pair).collect();
    RangeResult { revision: revision(header), kvs, more, count: count.cast_unsigned() }
}

/// Claims that a response has exactly the pairs of the revision in its header.
pub(super) fn claim_range(errand: &Errand, range: KeyRange, response: pb::RangeResponse) -> RangeResult {
    let result = range_result(response);
    errand.claim(RANGES, result.revision, |model| model.check_range(&kv::command::Range::of(range), &result));
    result
}

/// Reads the clients' keys many times in one transaction, so that the answer is sent in pieces.
pub(super) async fn large_read(mut errand: Errand) -> Option<()> {
    let workload = &errand.context().scenario.workload;
    let bytes = u64::from(workload.keys) * u64::from(workload.value_bytes + 20);
    let (times, range) =
        (errand.random.between(1, (LARGE_BYTES / bytes).min(128)), KeyRange::Prefix("k".into()));
    let read = TxnOperation::Range(kv::command::Range::of(range.clone()));
    let txn = txn_request(Txn { compares: vec![], success: vec![read; times as usize], failure: vec![] });
    let oldest = errand.committed();
    let response = errand.call("Txn", KvClient::new(errand.channel()).txn(txn)).await?;
    let (at, steps) = (revision(response.header), response.responses);
    let is_whole = steps.len() as u64 == times && steps.windows(2).all(|pair| pair[0] == pair[1]);
    errand.require(RANGES, is_whole && at >= oldest, || {
        format!(
            "{times} equal reads after revision {oldest} have {} results at revision {at}, or differ",
            steps.len()
        )
    });
    if let Some(response_op::Response::ResponseRange(found)) = steps.into_iter().next_back()?.response {
        claim_range(&errand, range, found);
    }
    Some(())
}

/// Reads all keys with one call.
pub(super) async fn whole_range(errand: Errand) -> Option<()> {
    let range = KeyRange::Prefix("".into());
    let response = errand.call("Range", KvClient::new(errand.channel()).range(range_request(&range))).await?;
    claim_range(&errand, range, response);
    Some(())
}

/// Reads keys as a stream, slowly, while they change or their leases end.
pub(super) async fn range_stream(mut errand: Errand, prefix: &'static str) -> Option<()> {
    let range = KeyRange::Prefix(prefix.into());
    let (request, oldest) = (range_request(&range), errand.committed());
    let mut stream = errand.call("RangeStream", etcd::proto::range_stream(errand.channel(), request)).await?;
    let mut kvs = Vec::new();
    loop {
        let next = async { stream.message().await.map(tonic::Response::new) };
        let part = errand.try_call("RangeStream", &[COMPACTED], next).await;
        if part.as_ref().is_err_and(|status| status.message().ends_with(COMPACTED)) {
            let compacted = errand.shared.model.now().compacted();
            errand.require(RANGES, compacted > oldest, || {
                format!("a stream after revision {oldest} ends as compacted, but the history begins at {compacted}")
            });
        }
        let part = part.ok()?;
        let part = part.and_then(|part| part.range_response);
        errand.require(RANGES, part.is_some(), || "a stream ends without a header".to_owned());
        let part = part?;
        kvs.extend(part.kvs.iter().cloned());
        if part.header.is_some() {
            let is_whole = revision(part.header) >= oldest && part.count == kvs.len() as i64 && !part.more;
            errand.require(RANGES, is_whole, || {
                let (pairs, count, more, at) = (kvs.len(), part.count, part.more, revision(part.header));
                format!("a stream after revision {oldest} has {pairs} pairs, and ends with revision={at} count={count} more={more}")
            });
            claim_range(&errand, range, pb::RangeResponse { kvs, ..part });
            return Some(());
        }
        errand.pause(10 * MILLISECOND).await;
    }
}

/// Repeats a write until it succeeds, and returns its revision.
pub(super) async fn last_write(errand: &mut Errand) -> Revision {
    loop {
        let request = put_request(Put::new("e/last", "last"));
        if let Some(response) = errand.call("Put", KvClient::new(errand.channel()).put(request)).await {
            return revision(response.header);
        }
        errand.move_on().await;
    }
}
