//! Where the list of members comes from: `--initial-cluster`, or `--initial-cluster-file`.

use super::{ClusterState, EtcdArgs, wrong};
use crate::config::{ConfigError, read_text};

impl EtcdArgs {
    /// Whether either flag is given.
    pub(crate) const fn has_list(&self) -> bool {
        self.initial_cluster.is_some() || self.initial_cluster_file.is_some()
    }

    /// Whether `--initial-cluster-state` says that the cluster exists.
    pub(crate) fn is_existing(&self) -> bool {
        self.initial_cluster_state == Some(ClusterState::Existing)
    }

    /// The name of the flag, for messages.
    pub(crate) const fn list_flag(&self) -> &'static str {
        if self.initial_cluster_file.is_some() { "initial-cluster-file" } else { "initial-cluster" }
    }

    /// The list, separated by commas. In the file, lines separate too, and those that begin with `#` are comments.
    pub(super) fn list_text(&self) -> Result<String, ConfigError> {
        let Some(path) = &self.initial_cluster_file else {
            return Ok(self.initial_cluster.clone().unwrap_or_default());
        };
        let text = read_text(path)?;
        let lines = text.lines().map(str::trim).filter(|line| !line.starts_with('#'));
        let text = lines.collect::<Vec<_>>().join(",");
        if !text.contains('=') {
            return wrong(format!("--initial-cluster-file: {} lists no member as NAME=URL", path.display()));
        }
        Ok(text)
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::config;

    #[test]
    fn the_file_holds_the_same_as_the_flag() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("members");
        let with_file = |text: &str| {
            std::fs::write(&file, text).unwrap();
            config(&format!("--name b --initial-cluster-file {}", file.display()))
        };
        let expected = config("--name b --initial-cluster a=http://a:1,b=http://b:1").unwrap();
        for text in ["a=http://a:1,b=http://b:1\n", "# x=http://x:1\r\nb=http://b:1,\r\n\r\n  a=http://a:1"] {
            assert_eq!(with_file(text).unwrap(), expected, "{text:?}");
        }
        for (text, expected) in [
            ("\n", "lists no member"),
            ("b=http://b:1\na", "--initial-cluster-file: \"a\" is not NAME=URL"),
            ("a=http://a:1", "--initial-cluster-file lists a, but not --name b"),
        ] {
            assert!(with_file(text).is_err_and(|error| error.contains(expected)), "{:?}", with_file(text));
        }
    }
}
