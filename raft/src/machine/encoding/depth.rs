//! Gives deeply nested commands and responses the stack that they need.
//!
//! serde needs stack for each level, several KiB in an unoptimised build, and a stack overflow aborts the process. A state is decoded
//! on the node's own threads, which have large stacks. But commands and responses are also decoded in tasks of tokio, which have 2 MiB.
//! Deep ones are rare, so such a task simply waits for another thread.

use super::nested_options::PREFIX;
use crate::blocking::on_large_stack;

/// A value with at most so many levels fits on any stack.
pub(super) const SHALLOW_DEPTH_MAX: u16 = 64;

/// Runs a `job` that decodes these bytes.
pub(in crate::machine) fn with_stack_for<T: Send>(bytes: &[u8], job: impl FnOnce() -> T + Send) -> T {
    if is_deep(bytes) { on_large_stack(job) } else { job() }
}

/// Counts the arrays and maps around each part, without recursion. Damage is left to the decoder.
fn is_deep(bytes: &[u8]) -> bool {
    // Each level takes a byte.
    if bytes.len() <= SHALLOW_DEPTH_MAX.into() {
        return false;
    }
    let mut rest = bytes.strip_prefix(&[PREFIX]).unwrap_or(bytes);
    // For each open array or map, how many of its parts have not begun.
    let mut open: Vec<u64> = Vec::new();
    while let Some(parts) = take_item(&mut rest) {
        if let Some(left) = open.last_mut() {
            *left -= 1;
        }
        if parts > 0 {
            open.push(parts);
        }
        if open.len() > SHALLOW_DEPTH_MAX.into() {
            return true;
        }
        while open.last() == Some(&0) {
            open.pop();
        }
        if open.is_empty() {
            break;
        }
    }
    false
}

/// Skips a MessagePack value without parts, or the header of an array or map. Returns how many elements, keys and values follow.
fn take_item(rest: &mut &[u8]) -> Option<u64> {
    let marker = *rest.split_off_first()?;
    let data_bytes = match marker {
        // Maps.
        0x80..=0x8f => return Some(2 * u64::from(marker - 0x80)),
        0xde..=0xdf => return Some(2 * take_length(rest, 2 << (marker - 0xde))?),
        // Arrays.
        0x90..=0x9f => return Some(u64::from(marker - 0x90)),
        0xdc..=0xdd => return take_length(rest, 2 << (marker - 0xdc)),
        // Strings and bytes.
        0xa0..=0xbf => u64::from(marker - 0xa0),
        0xd9..=0xdb => take_length(rest, 1 << (marker - 0xd9))?,
        0xc4..=0xc6 => take_length(rest, 1 << (marker - 0xc4))?,
        // Extensions, which begin with their type.
        0xc7..=0xc9 => 1 + take_length(rest, 1 << (marker - 0xc7))?,
        0xd4..=0xd8 => 1 + (1 << (marker - 0xd4)),
        // Floats, unsigned and signed integers.
        0xca..=0xcb => 4 << (marker - 0xca),
        0xcc..=0xcf => 1 << (marker - 0xcc),
        0xd0..=0xd3 => 1 << (marker - 0xd0),
        // The marker is the value.
        0x00..=0x7f | 0xc0..=0xc3 | 0xe0..=0xff => 0,
    };
    rest.split_off(..usize::try_from(data_bytes).ok()?)?;
    Some(0)
}

fn take_length(rest: &mut &[u8], width_bytes: usize) -> Option<u64> {
    let mut length = [0; 8];
    length[8 - width_bytes..].copy_from_slice(rest.split_off(..width_bytes)?);
    Some(u64::from_be_bytes(length))
}

#[cfg(test)]
mod tests {
    use rmpv::Value;

    use super::*;

    #[test]
    fn the_depth_is_found_behind_values_of_every_kind() {
        let mut before = vec![Value::Nil, Value::F32(0.1), Value::F64(0.1)];
        for length in [0, 1, 16, 200, 300, 70_000] {
            before.push(Value::from("\u{91}".repeat(length)));
            before.push(Value::Binary(vec![0x91; length]));
            before.push(Value::Ext(1, vec![0x91; length]));
            before.push(Value::Array(vec![Value::from(0x91); length]));
            before.push(Value::Map(vec![(Value::Nil, Value::Nil); length]));
            before.push(Value::from((length as i64).pow(2)));
            before.push(Value::from(-(length as i64).pow(2)));
        }
        for levels in [63, 64] {
            let mut bytes = vec![0x92];
            rmpv::encode::write_value(&mut bytes, &Value::Array(before.clone())).unwrap();
            bytes.extend(vec![0x91; levels]);
            bytes.push(0xc0);
            assert_eq!(is_deep(&bytes), levels == 64);
        }
    }
}
