//! One value in a value file.
//!
//! ```text
//! crc32c: u32  payload
//! ```
//!
//! The payload is a zstd frame if it is shorter than the value, and otherwise the value itself. The checksum covers the value's
//! position too, so a record in the wrong place is invalid.

use std::alloc::{Layout, handle_alloc_error};
use std::cell::RefCell;
use std::io;

use bytes::Bytes;
use crc32c::{crc32c, crc32c_append};
use zstd::bulk::{Compressor, Decompressor};

use crate::store::row::Position;

const CRC_BYTES: usize = 4;
/// Stands for a value that is lost. A file with it is intact as a whole, so snapshots can link it. No record is so short, so the table
/// alone shows where the holes are. Release 0.2.0 takes it for a damaged record.
pub(crate) const HOLE: &[u8] = &[0];
/// Higher levels save little more on values of some kilobytes, and are slower.
const LEVEL: i32 = 1;

thread_local! {
    static COMPRESSOR: RefCell<Option<Compressor<'static>>> = RefCell::new(Compressor::new(LEVEL).ok());
    static DECOMPRESSOR: RefCell<Option<Decompressor<'static>>> = const { RefCell::new(None) };
}

fn checksum(position: Position, payload: &[u8]) -> [u8; CRC_BYTES] {
    let salt = crc32c_append(crc32c(&position.revision.to_le_bytes()), &position.order.to_le_bytes());
    crc32c_append(salt, payload).to_le_bytes()
}

/// The zstd frame of a value. `None` unless it saves an eighth, because each read pays for it.
pub(crate) fn compress(value: &[u8]) -> Option<Vec<u8>> {
    let frame = COMPRESSOR.with_borrow_mut(|compressor| compressor.as_mut()?.compress(value).ok());
    frame.filter(|frame| frame.len() < value.len() - value.len() / 8)
}

/// The value in a frame. `None` if it does not have this length; no more memory than that is taken.
///
/// Lack of memory ends the process, as any failed allocation does. Callers take `None` for damage, and would repair an intact value or
/// skip a command that other members apply.
pub(crate) fn decompress(frame: &[u8], value_bytes: usize) -> Option<Bytes> {
    match try_decompress(frame, value_bytes) {
        Ok(value) if value.len() == value_bytes => Some(value.into()),
        Err(error) if error.kind() == io::ErrorKind::OutOfMemory => {
            handle_alloc_error(Layout::array::<u8>(value_bytes).ok()?)
        }
        _ => None,
    }
}

fn try_decompress(frame: &[u8], value_bytes: usize) -> io::Result<Vec<u8>> {
    DECOMPRESSOR.with_borrow_mut(|cached| {
        let decompressor = match cached {
            Some(decompressor) => decompressor,
            None => cached.insert(Decompressor::new()?),
        };
        decompressor.decompress(frame, value_bytes)
    })
}

/// Makes the record of a value.
pub(crate) fn encode(position: Position, value: &[u8]) -> Vec<u8> {
    with_payload(position, compress(value).as_deref().unwrap_or(value))
}

/// Makes the record of a frame, or of a value that stays as it is.
pub(crate) fn with_payload(position: Position, payload: &[u8]) -> Vec<u8> {
    [&checksum(position, payload)[..], payload].concat()
}

pub(crate) fn is_intact(position: Position, record: &[u8]) -> bool {
    record.split_first_chunk().is_some_and(|(crc, payload)| *crc == checksum(position, payload))
}

/// The checksum with which a record begins, or 0.
pub(crate) fn stored_checksum(record: &[u8]) -> u32 {
    record.first_chunk().copied().map_or(0, u32::from_le_bytes)
}

/// A record without its checksum.
pub(crate) fn payload(record: &[u8]) -> &[u8] {
    record.get(CRC_BYTES..).unwrap_or_default()
}

/// The value in an intact record. `None` if it does not have this length.
pub(crate) fn decode(record: Bytes, value_bytes: u32) -> Option<Bytes> {
    let (payload, value_bytes) = (record.get(CRC_BYTES..)?, value_bytes as usize);
    if payload.len() == value_bytes {
        return Some(record.slice(CRC_BYTES..));
    }
    decompress(payload, value_bytes)
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    const AT: Position = Position { revision: 7, order: 1 };

    proptest! {
        #[test]
        fn a_value_comes_back_and_grows_by_its_checksum_at_most(part in vec(any::<u8>(), 1..200), times in 1..9_usize) {
            let value = part.repeat(times);
            let record = encode(AT, &value);
            prop_assert!(record.len() <= value.len() + CRC_BYTES && is_intact(AT, &record));
            let elsewhere = Position { order: 2, ..AT };
            prop_assert!(!is_intact(elsewhere, &record));
            prop_assert_eq!(decode(record.into(), value.len() as u32), Some(value.into()));
        }
    }

    #[test]
    fn the_format_does_not_change() {
        let compressed = [0x28, 0xB5, 0x2F, 0xFD, 0x20, 100, 0x23, 0x03, 0x00, b'x'];
        let record = |payload: &[u8]| Bytes::from([&[0; CRC_BYTES], payload].concat());
        assert_eq!(decode(record(&compressed), 100).unwrap(), [b'x'; 100][..]);
        assert_eq!(decode(record(&compressed), 99), None);
        let crc = crc32c(b"\x07\0\0\0\0\0\0\0\x01\0\0\0abc").to_le_bytes();
        assert_eq!(encode(AT, b"abc"), [&crc[..], b"abc"].concat());
        assert!(encode(AT, &[b'x'; 10_000]).len() < 100);
    }

    #[test]
    fn lack_of_memory_can_be_told_from_damage() {
        let bytes: u64 = 1 << 60;
        let frame = [&[0x28, 0xB5, 0x2F, 0xFD, 0xC0, 0][..], &bytes.to_le_bytes(), &[1, 0, 0]].concat();
        assert_eq!(try_decompress(&frame, bytes as usize).unwrap_err().kind(), io::ErrorKind::OutOfMemory);
        assert_eq!(decompress(&frame, 100), None, "a damaged size in the frame allocates nothing");
    }
}
