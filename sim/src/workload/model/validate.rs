//! The model of malformed and oversized requests, which are refused in every state.

use etcd::proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use etcd::proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use etcd::proto::etcdserverpb::request_op::Request as Step;
use etcd::proto::etcdserverpb::{self as pb};
use tonic::Code;

use super::message::{Error, Request};

/// The limits of docs/reference/limits.md.
pub(super) const KEY_BYTES_MAX: usize = 16 << 10;
pub(super) const REQUEST_BYTES_MAX: usize = 3 << 19;
pub(super) const TXN_OPERATIONS_MAX: usize = 128;
pub(super) const TTL_MAX: i64 = 9_000_000_000;

const TOO_LARGE: Error = Error::invalid("request is too large");

fn require(holds: bool, error: Error) -> Result<(), Error> {
    if holds { Ok(()) } else { Err(error) }
}

pub(super) fn validate(request: &Request) -> Result<(), Error> {
    let bytes = match request {
        Request::Range(request) => range(request)?,
        Request::Put(request) => put(request)?,
        Request::Delete(request) => keys(&request.key, &request.range_end)?,
        Request::Txn(request) => txn(request, TXN_OPERATIONS_MAX)?,
        Request::Grant { ttl, .. } => {
            return require(*ttl <= TTL_MAX, Error::new(Code::OutOfRange, "too large lease TTL"));
        }
        Request::Revoke { lease } => return require(*lease != 0, Error::LEASE_NOT_FOUND),
        _ => 0,
    };
    require(bytes <= REQUEST_BYTES_MAX, TOO_LARGE)
}

/// This and the next functions return the size of the keys and values.
fn keys(key: &[u8], range_end: &[u8]) -> Result<usize, Error> {
    require(!key.is_empty(), Error::invalid("key is not provided"))?;
    require(key.len() <= KEY_BYTES_MAX || !range_end.is_empty(), TOO_LARGE)?;
    Ok(key.len() + range_end.len())
}

fn range(range: &pb::RangeRequest) -> Result<usize, Error> {
    let bytes = keys(&range.key, &range.range_end)?;
    let is_known =
        SortOrder::try_from(range.sort_order).is_ok() && SortTarget::try_from(range.sort_target).is_ok();
    require(is_known, Error::invalid("invalid sort option"))?;
    Ok(bytes)
}

fn put(put: &pb::PutRequest) -> Result<usize, Error> {
    let bytes = keys(&put.key, &[])?;
    require(!put.ignore_value || put.value.is_empty(), Error::invalid("value is provided"))?;
    require(!put.ignore_lease || put.lease == 0, Error::invalid("lease is provided"))?;
    Ok(bytes + put.value.len())
}

fn compare(compare: &pb::Compare) -> Result<usize, Error> {
    let unknown =
        |field, value| Error::with_text(Code::InvalidArgument, format!("unknown value {value} for {field}"));
    CompareResult::try_from(compare.result).map_err(|_| unknown("result", compare.result))?;
    CompareTarget::try_from(compare.target).map_err(|_| unknown("target", compare.target))?;
    let operand = if let Some(TargetUnion::Value(value)) = &compare.target_union { value.len() } else { 0 };
    Ok(keys(&compare.key, &compare.range_end)? + operand)
}

/// A nested transaction may have as many operations as the outer one leaves.
fn txn(request: &pb::TxnRequest, operations_max: usize) -> Result<usize, Error> {
    let operations = request.compare.len().max(request.success.len()).max(request.failure.len());
    require(operations <= operations_max, Error::invalid("too many operations in txn request"))?;
    let steps = request.success.iter().chain(&request.failure).map(|step| match &step.request {
        None => Err(Error::KEY_NOT_FOUND),
        Some(Step::RequestRange(request)) if request.revision < 0 => Err(Error::COMPACTED),
        Some(Step::RequestRange(request)) => range(request),
        Some(Step::RequestPut(request)) => put(request),
        Some(Step::RequestDeleteRange(request)) => keys(&request.key, &request.range_end),
        Some(Step::RequestTxn(nested)) => txn(nested, operations_max - operations),
    });
    request.compare.iter().map(compare).chain(steps).sum()
}
