//! Keeps stored bytes from controlling a terminal, and asks for passwords.

use std::borrow::Cow;
use std::fmt::Write;
use std::io::{self, IsTerminal};

/// Unicode's format characters (category Cf), and its separators of lines and paragraphs. They are invisible, or reorder the text
/// around them, so that one key passes for another.
const fn is_format_control(c: char) -> bool {
    matches!(
        c,
        '\u{ad}'
            | '\u{600}'..='\u{605}'
            | '\u{61c}'
            | '\u{6dd}'
            | '\u{70f}'
            | '\u{890}'..='\u{891}'
            | '\u{8e2}'
            | '\u{180e}'
            | '\u{200b}'..='\u{200f}'
            | '\u{2028}'..='\u{202e}'
            | '\u{2060}'..='\u{206f}'
            | '\u{feff}'
            | '\u{fff9}'..='\u{fffb}'
            | '\u{110bd}'
            | '\u{110cd}'
            | '\u{13430}'..='\u{1343f}'
            | '\u{1bca0}'..='\u{1bca3}'
            | '\u{1d173}'..='\u{1d17a}'
            | '\u{e0001}'
            | '\u{e0020}'..='\u{e007f}'
    )
}

/// Escapes control and format characters other than those in `kept`, and bytes that are not UTF-8. JSON stays valid.
fn escaped(bytes: &[u8], kept: &[char]) -> String {
    let mut text = String::with_capacity(bytes.len());
    for chunk in bytes.utf8_chunks() {
        for c in chunk.valid().chars() {
            let _ = match c {
                _ if !(c.is_control() || is_format_control(c)) || kept.contains(&c) => text.write_char(c),
                '\t' | '\n' | '\r' => write!(text, "{}", c.escape_default()),
                ..' ' => write!(text, "\\x{:02x}", u32::from(c)),
                _ => c.encode_utf16(&mut [0; 2]).iter().try_for_each(|unit| write!(text, "\\u{unit:04x}")),
            };
        }
        for byte in chunk.invalid() {
            let _ = write!(text, "\\x{byte:02x}");
        }
    }
    text
}

fn for_stdout<'a>(bytes: &'a [u8], kept: &[char]) -> Cow<'a, [u8]> {
    static IS_TERMINAL: std::sync::LazyLock<bool> = std::sync::LazyLock::new(|| io::stdout().is_terminal());
    if *IS_TERMINAL { escaped(bytes, kept).into_bytes().into() } else { bytes.into() }
}

/// Lines as stdout shows them. A pipe or file gets the bytes unchanged.
pub(crate) fn lines(bytes: &[u8]) -> Cow<'_, [u8]> {
    for_stdout(bytes, &['\t', '\n'])
}

/// Like [`lines`], for a key. On a terminal it cannot pass for several columns or rows.
pub(crate) fn key(bytes: &[u8]) -> Cow<'_, [u8]> {
    for_stdout(bytes, &[])
}

/// A key or name as one cell of a table, wherever that goes.
pub(crate) fn cell(bytes: &[u8]) -> String {
    escaped(bytes, &[])
}

/// An error message, which may quote keys and names.
pub(crate) fn message(text: &str) -> String {
    escaped(text.as_bytes(), &['\t', '\n'])
}

/// Asks for a password without showing it. Scripts give it as the first line of stdin instead.
pub(crate) fn password(user: &str, stdin_has_data: bool) -> io::Result<String> {
    let terminal = console::Term::stderr();
    if terminal.is_term() && (stdin_has_data || io::stdin().is_terminal()) {
        terminal.write_str(&format!("Password of {user}: "))?;
        return terminal.read_secure_line();
    }
    if stdin_has_data || io::stdin().is_terminal() {
        return Err(io::Error::other("stderr is not a terminal on which to ask"));
    }
    let line = io::stdin().lines().next().unwrap_or_else(|| Err(io::Error::other("stdin is empty")))?;
    Ok(line.trim_start_matches(kv::text::BYTE_ORDER_MARK).trim_end_matches('\r').to_owned())
}

/// Quotes a word for the shell, if necessary.
pub(crate) fn quoted(word: &str) -> String {
    let is_plain = |c: char| c.is_alphanumeric() || "/._-+,:=@%".contains(c);
    if !word.is_empty() && word.chars().all(is_plain) {
        return word.to_owned();
    }
    format!("'{}'", word.replace('\'', "'\\''"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nothing_that_a_terminal_obeys_is_left() {
        let key = b"\x1b[2Ja\tb\r\n\x7f\xc2\x9b\x9b\xc3\xa4";
        assert_eq!(escaped(key, &[]), r"\x1b[2Ja\tb\r\n\u007f\u009b\x9bä");
        assert_eq!(message("a\tb\n\x07"), "a\tb\n\\x07");
        let json = serde_json::json!("\u{1b}\u{7f}\u{9b}");
        let shown = escaped(json.to_string().as_bytes(), &[]);
        assert_eq!(serde_json::from_str::<serde_json::Value>(&shown).unwrap(), json);
    }

    #[test]
    fn no_key_can_reorder_or_hide_text() {
        let key = "a\u{202e}b\u{2066}\u{200b}\u{61c}\u{2028}\u{e0041}שלום";
        assert_eq!(cell(key.as_bytes()), r"a\u202eb\u2066\u200b\u061c\u2028\udb40\udc41שלום");
        let shown = message(&serde_json::json!(key).to_string());
        assert_eq!(serde_json::from_str::<String>(&shown).unwrap(), key);
    }
}
