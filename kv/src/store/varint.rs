//! Integers of variable length, as in LEB128: seven bits per byte, least significant first.

/// Appends a number: one byte below 128, at most ten.
#[inline]
pub(crate) fn push(out: &mut Vec<u8>, mut number: u64) {
    while number >= 0x80 {
        out.push(number as u8 | 0x80);
        number >>= 7;
    }
    out.push(number as u8);
}

/// Appends a length and that many bytes.
pub(crate) fn push_bytes(out: &mut Vec<u8>, bytes: &[u8]) {
    push(out, bytes.len() as u64);
    out.extend_from_slice(bytes);
}

/// Removes a number from the front of `bytes`. Returns `None` if they do not start with one.
#[inline(always)]
pub(crate) fn take(bytes: &mut &[u8]) -> Option<u64> {
    // Most numbers are small.
    match **bytes {
        [number @ ..0x80, ref rest @ ..] => {
            *bytes = rest;
            Some(number.into())
        }
        _ => take_long(bytes),
    }
}

fn take_long(bytes: &mut &[u8]) -> Option<u64> {
    let mut number = 0;
    for (shift, at) in (0..64).step_by(7).zip(0..) {
        let byte = *bytes.get(at)?;
        let bits = u64::from(byte & 0x7F);
        if bits << shift >> shift != bits {
            return None;
        }
        number |= bits << shift;
        if byte < 0x80 {
            *bytes = bytes.get(at + 1..)?;
            return Some(number);
        }
    }
    None
}

/// Removes a number that must fit into 32 bits.
#[inline]
pub(crate) fn take_u32(bytes: &mut &[u8]) -> Option<u32> {
    u32::try_from(take(bytes)?).ok()
}

/// Removes a length and that many bytes.
#[inline(always)]
pub(crate) fn take_bytes<'a>(bytes: &mut &'a [u8]) -> Option<&'a [u8]> {
    let length = usize::try_from(take(bytes)?).ok()?;
    let (taken, rest) = bytes.split_at_checked(length)?;
    *bytes = rest;
    Some(taken)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn take_reverses_push(numbers in prop::collection::vec((any::<u64>(), 0..64_u32), 0..9)) {
            let numbers: Vec<u64> = numbers.into_iter().map(|(number, shift)| number >> shift).collect();
            let mut bytes = Vec::new();
            numbers.iter().for_each(|&number| push(&mut bytes, number));
            let mut rest = bytes.as_slice();
            for number in numbers {
                prop_assert_eq!(take(&mut rest), Some(number));
            }
            prop_assert_eq!((take(&mut rest), rest.len()), (None, 0));
        }
    }

    #[test]
    fn a_number_above_64_bits_is_refused() {
        let largest = [[0xFF; 9].as_slice(), &[1]].concat();
        assert_eq!(take(&mut largest.as_slice()), Some(u64::MAX));
        let larger = [[0xFF; 9].as_slice(), &[3]].concat();
        assert_eq!(take(&mut larger.as_slice()), None);
        assert_eq!(take(&mut [0x80; 11].as_slice()), None);
    }
}
