//! etcd's options for where the log goes.

use clap::Args;

use crate::config::units;
use crate::logging;

#[derive(Clone, Debug, Default, Args)]
pub(super) struct LogArgs {
    /// Files to which the log is appended; it goes to stderr in any case
    #[arg(long, alias = "log-output", num_args = 0..=1, value_name = "FILE,..")]
    log_outputs: Vec<String>,
    /// If true, the files of --log-outputs are not written, because raftkv cannot rotate them
    #[arg(long, hide = true, num_args = 0..=1, default_missing_value = "true")]
    enable_log_rotation: Option<String>,
}

impl LogArgs {
    /// An output that cannot be used stops no member, because stderr has the whole log.
    pub(super) fn open_files(&self) {
        for file in self.files() {
            if let Err(error) = logging::append_to(file) {
                tracing::warn!("--log-outputs: cannot open {file}: {error}; the log goes to stderr");
            }
        }
    }

    /// The files to write. Warns of the other outputs.
    fn files(&self) -> Vec<&str> {
        let wants_rotation =
            self.enable_log_rotation.as_deref().is_some_and(|text| units::boolean(text) == Ok(true));
        let mut files = Vec::new();
        for list in &self.log_outputs {
            for output in units::items(list) {
                match output {
                    "default" | "stderr" | "/dev/stderr" => {}
                    "stdout" | "/dev/stdout" | "systemd/journal" => {
                        tracing::warn!(
                            "--log-outputs={output} is accepted but has no effect: the log goes to stderr"
                        );
                    }
                    // The operator relies on a limit, and without it the file would fill the disk.
                    _ if wants_rotation => tracing::warn!(
                        "{output} is not written, because raftkv cannot rotate it; leave out --enable-log-rotation, and use \
                         logrotate with copytruncate"
                    ),
                    _ => files.push(output),
                }
            }
        }
        files
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_are_written_unless_they_should_be_rotated() {
        let log_outputs = vec!["stderr, /a,".to_owned(), "stdout,b".to_owned()];
        let mut args = LogArgs { log_outputs, enable_log_rotation: Some("false".to_owned()) };
        assert_eq!(args.files(), ["/a", "b"]);
        args.enable_log_rotation = Some("true".to_owned());
        assert!(args.files().is_empty());
    }
}
