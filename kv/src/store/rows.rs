//! The keys of sled's rows.
//!
//! All rows share one key space. The first byte of a key selects the table:
//!
//! | row | key | value |
//! |---|---|---|
//! | block | `V`, first revision, first order, part number | part of a block of versions ([`block`](super::block)) |
//! | session | `S`, session id, part number | part of an encoded session |
//! | lease | `L`, lease id | time to live in milliseconds; from cluster version 3 on, then its checkpoint if it has one |
//! | auth | `A`, part number | part of the encoded users and roles |
//! | value file | `F`, file number, part number | part of the [table](super::values::Table) of a value file |
//! | meta | `M`, part number | part of the encoded metadata: applied position, configuration, revisions and others |
//! | summary | `T` | totals of all other rows ([`summary`](super::summary)) |
//! | seal | `U` | identifies the [saved index](super::saved_index); the summary and a copy of the store leave it out |
//!
//! Numbers are big-endian, so that they sort as numbers. Blocks come last, so that new ones are far from the rows that
//! every checkpoint changes: sled writes neighbouring rows again together.
//!
//! Each engine has a maximum [size of a row](super::Store::row_bytes_max). What is larger takes several rows.

use super::RowChange;
use super::row::Position;
use crate::command::LeaseId;

const META_ROW: u8 = b'M';
const BLOCK: u8 = b'V';
const SESSION: u8 = b'S';
const LEASE: u8 = b'L';
const AUTH_ROW: u8 = b'A';
const VALUE_FILE: u8 = b'F';

/// The key of the summary. Only the seal and the blocks come after it.
pub(crate) const SUMMARY: &[u8] = b"T";
/// The key of the seal of the saved index.
pub(crate) const INDEX_SEAL: &[u8] = b"U";
/// The bounds of the block table.
pub(crate) const BLOCKS: (&[u8], &[u8]) = (&[BLOCK], &[BLOCK + 1]);
/// The bounds of the session table.
pub(crate) const SESSIONS: (&[u8], &[u8]) = (&[SESSION], &[SESSION + 1]);
/// The bounds of the rows with the tables of value files.
pub(crate) const VALUE_FILES: (&[u8], &[u8]) = (&[VALUE_FILE], &[VALUE_FILE + 1]);
/// The bounds of the lease table.
pub(crate) const LEASES: (&[u8], &[u8]) = (&[LEASE], &[LEASE + 1]);
/// The bounds of the rows with metadata.
pub(crate) const META: (&[u8], &[u8]) = (&[META_ROW], &[META_ROW + 1]);
/// The bounds of the rows with users and roles.
pub(crate) const AUTH: (&[u8], &[u8]) = (&[AUTH_ROW], &[AUTH_ROW + 1]);

/// The length of the key of a block's row.
pub(crate) const BLOCK_KEY_BYTES: usize = 17;
/// The maximum length of the key of a row with a part of something else.
pub(crate) const PART_KEY_BYTES_MAX: usize = 13;

/// The key of the row with one part of a block.
pub(crate) fn block_key(first: Position, part: u32) -> Vec<u8> {
    let mut out = Vec::with_capacity(BLOCK_KEY_BYTES);
    out.push(BLOCK);
    out.extend_from_slice(&first.revision.to_be_bytes());
    out.extend_from_slice(&first.order.to_be_bytes());
    out.extend_from_slice(&part.to_be_bytes());
    out
}

/// Splits a block row's key into the block's first position and the part number.
pub(crate) fn parse_block_key(row: &[u8]) -> Option<(Position, u32)> {
    let (revision, rest) = row.strip_prefix(&[BLOCK])?.split_first_chunk::<8>()?;
    let (order, part) = rest.split_first_chunk::<4>()?;
    let first = Position { revision: u64::from_be_bytes(*revision), order: u32::from_be_bytes(*order) };
    Some((first, u32::from_be_bytes(part.try_into().ok()?)))
}

/// The replicated state of a lease, besides its keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct StoredLease {
    pub(crate) ttl_ms: u64,
    /// No acknowledged renewal reaches beyond this cluster time. Never 0.
    pub(crate) checkpoint_ms: Option<u64>,
}

/// The row of a lease. `None` removes it.
pub(crate) fn lease_row(id: LeaseId, lease: Option<StoredLease>) -> RowChange {
    let key = [&[LEASE][..], &id.get().to_be_bytes()].concat();
    let numbers = lease.map(|lease| std::iter::once(lease.ttl_ms).chain(lease.checkpoint_ms));
    (key, numbers.map(|numbers| numbers.flat_map(u64::to_be_bytes).collect()))
}

/// Splits the row of a lease into its id and its state.
pub(crate) fn parse_lease_row(row: &[u8], value: &[u8]) -> Option<(LeaseId, StoredLease)> {
    let id = u64::from_be_bytes(row.strip_prefix(&[LEASE])?.try_into().ok()?);
    let (ttl_ms, rest) = value.split_first_chunk::<8>()?;
    let checkpoint_ms = if rest.is_empty() { None } else { Some(u64::from_be_bytes(rest.try_into().ok()?)) };
    Some((LeaseId::new(id)?, StoredLease { ttl_ms: u64::from_be_bytes(*ttl_ms), checkpoint_ms }))
}

/// The key of the row with one part of the users and roles.
pub(crate) fn auth_key(part: u32) -> Vec<u8> {
    [&[AUTH_ROW][..], &part.to_be_bytes()].concat()
}

/// The key of the row with one part of the metadata.
pub(crate) fn meta_key(part: u32) -> Vec<u8> {
    [&[META_ROW][..], &part.to_be_bytes()].concat()
}

/// The key of the row with one part of a session.
pub(crate) fn session_key(id: u64, part: u32) -> Vec<u8> {
    numbered_key(SESSION, id, part)
}

/// The key of the row with one part of the table of a value file.
pub(crate) fn value_file_key(number: u64, part: u32) -> Vec<u8> {
    numbered_key(VALUE_FILE, number, part)
}

fn numbered_key(table: u8, id: u64, part: u32) -> Vec<u8> {
    let mut out = Vec::with_capacity(PART_KEY_BYTES_MAX);
    out.push(table);
    out.extend_from_slice(&id.to_be_bytes());
    out.extend_from_slice(&part.to_be_bytes());
    out
}

/// Splits the key of a row of a session or a value file into its number and the part number.
pub(crate) fn parse_numbered_key(row: &[u8]) -> Option<(u64, u32)> {
    let (id, part) = row.get(1..)?.split_first_chunk::<8>()?;
    Some((u64::from_be_bytes(*id), u32::from_be_bytes(part.try_into().ok()?)))
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn block_rows_sort_by_position_and_part(
            a in (0..300_u64, 0..300_u32, 0..3_u32),
            b in (0..300_u64, 0..300_u32, 0..3_u32),
        ) {
            let key = |(revision, order, part)| block_key(Position { revision, order }, part);
            prop_assert_eq!(key(a).cmp(&key(b)), a.cmp(&b));
            prop_assert_eq!(parse_block_key(&key(a)), Some((Position { revision: a.0, order: a.1 }, a.2)));
            prop_assert!(BLOCKS.0 <= key(a).as_slice() && key(a).as_slice() < BLOCKS.1);
        }

        #[test]
        fn arbitrary_bytes_never_panic(bytes in vec(any::<u8>(), 0..24)) {
            let _ = parse_block_key(&bytes);
            let _ = parse_numbered_key(&bytes);
            let _ = parse_lease_row(&bytes, &bytes);
        }
    }

    #[test]
    fn the_lengths_of_the_keys_are_right() {
        assert_eq!(block_key(Position::default(), 0).len(), BLOCK_KEY_BYTES);
        assert_eq!(session_key(0, 0).len(), PART_KEY_BYTES_MAX);
    }
}
