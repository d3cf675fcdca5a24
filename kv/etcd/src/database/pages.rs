//! The layout of a database file.
//!
//! ```text
//! page:    id: u64  kind: u16  elements: u16  further pages: u32  { element }*  { key  value }*
//! leaf:    kind of value: u32  distance to the key: u32  key length: u32  value length: u32
//! branch:  distance to the key: u32  key length: u32  page: u64
//! header:  magic: u32  version: u32  page size: u32  0: u32  root bucket  free pages: u64  pages: u64
//!          transaction: u64  fnv-1a: u64
//! bucket:  root page: u64  0: u64
//! ```
//!
//! Numbers are little-endian. Distances count from the start of their element. The first two pages are headers, of which the
//! valid one with the newer transaction counts. An element that does not fit on one page takes the next ones too. A bucket is
//! a value in the root bucket; the page of a small one follows in the value, and its root page is 0.

pub(super) const MAGIC: u32 = 0xED0C_DAED;
pub(super) const VERSION: u32 = 2;

/// Kinds of pages.
pub(super) const BRANCH: u16 = 0x01;
pub(super) const LEAF: u16 = 0x02;
pub(super) const HEADER: u16 = 0x04;
pub(super) const FREE_PAGES: u16 = 0x10;

/// The kind of value that is a bucket.
pub(super) const BUCKET: u32 = 0x01;

pub(super) const PAGE_HEAD_BYTES: usize = 16;
pub(super) const ELEMENT_BYTES: usize = 16;
pub(super) const BUCKET_BYTES: usize = 16;
/// The length of a header without its checksum.
pub(super) const HEADER_BYTES: usize = 56;

/// The checksum of a header.
pub(crate) fn fnv1a(bytes: &[u8]) -> u64 {
    bytes.iter().fold(0xCBF2_9CE4_8422_2325, |hash, byte| {
        (hash ^ u64::from(*byte)).wrapping_mul(0x0000_0100_0000_01B3)
    })
}
