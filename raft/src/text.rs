//! Text as editors and shells save it.

use std::borrow::Cow;
use std::io;

/// Decodes UTF-8 or UTF-16, with or without a byte order mark. Windows PowerShell writes UTF-16 by default.
///
/// # Errors
/// The bytes are in another encoding. The message names the line.
pub fn decode(bytes: &[u8]) -> io::Result<Cow<'_, str>> {
    let text = match bytes {
        [0xFF, 0xFE, ..] | [1..0x80, 0, ..] => utf16(bytes, u16::from_le_bytes)?.into(),
        [0xFE, 0xFF, ..] | [0, 1..0x80, ..] => utf16(bytes, u16::from_be_bytes)?.into(),
        _ => Cow::Borrowed(std::str::from_utf8(bytes).map_err(|error| {
            let line = bytes.iter().take(error.valid_up_to()).filter(|byte| **byte == b'\n').count() + 1;
            invalid(format!("line {line} is not UTF-8; save the text as UTF-8"))
        })?),
    };
    Ok(match text {
        Cow::Borrowed(text) => text.trim_start_matches(BYTE_ORDER_MARK).into(),
        Cow::Owned(text) => text.trim_start_matches(BYTE_ORDER_MARK).to_owned().into(),
    })
}

/// It also appears inside a text that was joined from several files.
pub const BYTE_ORDER_MARK: char = '\u{FEFF}';

fn utf16(bytes: &[u8], unit: fn([u8; 2]) -> u16) -> io::Result<String> {
    let (units, rest) = bytes.as_chunks();
    let text: Result<String, _> = char::decode_utf16(units.iter().copied().map(unit)).collect();
    let text = text.ok().filter(|text| rest.is_empty() && !text.contains('\0'));
    text.ok_or_else(|| invalid("it is neither UTF-8 nor UTF-16; save the text as UTF-8".to_owned()))
}

fn invalid(message: String) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, message)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_usual_encodings_give_the_same_text() {
        let text = "näme = \"🔑\"\n";
        for saved in [text.to_owned(), format!("{BYTE_ORDER_MARK}{text}")] {
            let little: Vec<u8> = saved.encode_utf16().flat_map(u16::to_le_bytes).collect();
            let big: Vec<u8> = saved.encode_utf16().flat_map(u16::to_be_bytes).collect();
            for bytes in [saved.as_bytes(), &little, &big] {
                assert_eq!(decode(bytes).unwrap(), text);
            }
        }
    }

    #[test]
    fn other_encodings_are_named_as_the_cause() {
        assert!(decode(b"a\nn\xE4me").unwrap_err().to_string().contains("line 2 is not UTF-8"));
        for bytes in [&b"\xFF\xFEa"[..], b"\xFF\xFE\0\0a\0\0\0", b"\xFF\xFE\0\xD8"] {
            assert!(decode(bytes).unwrap_err().to_string().contains("neither UTF-8 nor UTF-16"));
        }
    }
}
