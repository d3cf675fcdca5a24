//! Refuses transactions with very many parts before they are decoded.
//!
//! An empty operation takes two bytes on the wire and more than a hundred in memory. The limit on operations is checked
//! only after decoding, and does not bound the sum over nested transactions.

use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};
use tonic::Status;

use super::requests::{Received, no_room};
use crate::messages::error::Error;

/// The comparisons and operations in a transaction and those nested in it, unless the limit per branch asks for more.
const PARTS_MAX: usize = 32_768;

/// The memory that a part takes when it is decoded, and how many of them are a part of their call.
const PART_BYTES: usize = 256;
const FREE_PARTS: usize = 4;

/// The decoder refuses deeper messages.
const DEPTH_MAX: u32 = 100;

/// Fields of `TxnRequest`, and of `RequestOp`.
const SUCCESS: u32 = 2;
const FAILURE: u32 = 3;
const REQUEST_TXN: u32 = 4;

/// Checks an encoded `TxnRequest`, and charges its parts. `operations_max` is the limit per branch.
pub(crate) fn check(txn: &mut Received, operations_max: usize) -> Result<(), Status> {
    let parts = count(&txn.bytes, operations_max)?;
    txn.held.grow(parts.saturating_sub(FREE_PARTS) * PART_BYTES).map_err(no_room)
}

/// Malformed transactions are left to the decoder.
fn count(txn: &[u8], operations_max: usize) -> Result<usize, Status> {
    let all = PARTS_MAX.max(operations_max.saturating_mul(3));
    let mut left = all;
    if fits(txn, &mut left, DEPTH_MAX) { Ok(all - left) } else { Err(Error::TOO_MANY_OPERATIONS.into()) }
}

fn fits(txn: &[u8], left: &mut usize, depth: u32) -> bool {
    embedded(txn).all(|(field, part)| {
        let Some(rest) = left.checked_sub(1) else { return false };
        *left = rest;
        let is_operation = matches!(field, SUCCESS | FAILURE) && depth > 0;
        !is_operation || embedded(part).all(|(field, txn)| field != REQUEST_TXN || fits(txn, left, depth - 1))
    })
}

/// The length-delimited fields of a message, up to the first malformed one.
fn embedded(mut message: &[u8]) -> impl Iterator<Item = (u32, &[u8])> {
    std::iter::from_fn(move || {
        while !message.is_empty() {
            let (field, wire_type) = decode_key(&mut message).ok()?;
            if wire_type == WireType::LengthDelimited {
                let length = usize::try_from(decode_varint(&mut message).ok()?).ok()?;
                return Some((field, message.split_off(..length)?));
            }
            skip_field(wire_type, field, &mut message, DecodeContext::default()).ok()?;
        }
        None
    })
}

#[cfg(test)]
mod tests {
    use prost::Message;

    use super::*;
    use crate::proto::etcdserverpb::request_op::Request;
    use crate::proto::etcdserverpb::{Compare, RequestOp, TxnRequest};

    #[test]
    fn the_parts_of_nested_transactions_count_together() {
        let encoded = |compares: usize| {
            let compare = Compare { key: "key".into(), ..Compare::default() };
            let inner = TxnRequest { compare: vec![compare; compares], ..TxnRequest::default() };
            let nested = vec![RequestOp { request: Some(Request::RequestTxn(inner)) }; 128];
            TxnRequest { compare: Vec::new(), success: nested.clone(), failure: nested }.encode_to_vec()
        };
        assert!(count(&encoded(127), 128).is_ok());
        assert!(count(&encoded(128), 128).unwrap_err().message().contains("too many operations"));
        assert!(count(&encoded(128), 20_000).is_ok());
    }
}
