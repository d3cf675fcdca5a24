//! Files that hold a password.

use std::path::Path;

use super::{ConfigError, read_text};

/// Blank lines around the password are no part of it. Spaces on its own line are.
pub(crate) fn read_password(path: &Path) -> Result<String, ConfigError> {
    let text = read_text(path)?;
    // A file that was allocated but never written has only these. bcrypt takes such a password for the empty one.
    if text.contains('\0') {
        return Err(ConfigError::Value(format!(
            "the password in {} has a NUL byte; write the file again, as text",
            path.display()
        )));
    }
    let whole = text.trim_end_matches('\n');
    let password = without_blank_lines(whole);
    if password != whole {
        tracing::warn!(
            "the blank lines in {} are ignored; a password that release 0.3.0 has set from this file still contains them",
            path.display()
        );
    }
    if password.contains('\n') {
        tracing::warn!("{} has several lines, so the password contains a line break", path.display());
    } else if password.trim() != password {
        tracing::warn!("the password in {} begins or ends with a space, which is part of it", path.display());
    }
    Ok(password)
}

fn without_blank_lines(text: &str) -> String {
    let mut lines: Vec<&str> = text.lines().skip_while(|line| line.trim().is_empty()).collect();
    while lines.last().is_some_and(|line| line.trim().is_empty()) {
        lines.pop();
    }
    lines.join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_password_with_a_nul_byte_is_refused() {
        let file = tempfile::NamedTempFile::new().unwrap();
        for content in ["\0", "\0\0\0\0\0\0\0\0", "secret\0\0\0"] {
            std::fs::write(&file, content).unwrap();
            let error = read_password(file.path()).unwrap_err().to_string();
            assert!(error.contains("NUL byte"), "{error}");
        }
    }

    #[test]
    fn blank_lines_around_a_password_are_dropped() {
        for (text, password) in
            [("a", "a"), ("\n \na\n\t \n\n", "a"), (" a \n", " a "), ("a\n\nb\n", "a\n\nb"), (" \n", "")]
        {
            assert_eq!(without_blank_lines(text), password, "{text:?}");
        }
    }
}
