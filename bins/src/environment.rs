//! Empty environment variables count as not set, because a template often sets a variable whether it has a value or not.

use crate::config::units;

/// Must be called before other threads start.
#[expect(unsafe_code, reason = "clap, tracing and tempfile read the environment by themselves")]
pub(crate) fn remove_empty_variables() {
    for (name, value) in std::env::vars_os() {
        if counts_as_unset(&name.to_string_lossy(), &value.to_string_lossy()) {
            // SAFETY: no other thread exists that could read the environment.
            unsafe { std::env::remove_var(name) };
        }
    }
}

fn counts_as_unset(name: &str, value: &str) -> bool {
    let is_setting = match name {
        // A user can have the empty password.
        "RAFTKV_PASSWORD" => false,
        // A delete that was meant for another cluster must not reach the default one.
        "RAFTKV_ENDPOINTS" => false,
        "RUST_LOG" | "TMPDIR" => true,
        _ => name.starts_with("RAFTKV_"),
    };
    is_setting && units::items(value).next().is_none()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_empty_settings_count_as_unset() {
        for (name, value) in [("RAFTKV_SOURCE", ""), ("RAFTKV_FRONT", " ,"), ("RUST_LOG", ""), ("TMPDIR", "")]
        {
            assert!(counts_as_unset(name, value), "{name}");
        }
        for (name, value) in
            [("RAFTKV_SOURCE", "a,"), ("RAFTKV_PASSWORD", ""), ("RAFTKV_ENDPOINTS", ""), ("PATH", "")]
        {
            assert!(!counts_as_unset(name, value), "{name}");
        }
    }
}
