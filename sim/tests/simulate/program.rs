//! Calls `raftkv-sim`.

use std::path::{Path, PathBuf};
use std::process::Command;

use raftkv_sim::plan::Plan;
use serde_json::Value;

pub(crate) const PROGRAM: &str = env!("CARGO_BIN_EXE_raftkv-sim");

/// The command with these words as its arguments. Add paths separately, because they can contain spaces.
pub(crate) fn sim(words: &str) -> Command {
    let mut command = Command::new(PROGRAM);
    command.args(words.split_whitespace());
    command
}

pub(crate) trait Exits {
    /// Runs the command, checks its exit code, and returns its standard output.
    fn exits(&mut self, code: i32) -> String;
}

impl Exits for Command {
    #[track_caller]
    fn exits(&mut self, code: i32) -> String {
        let output = self.output().unwrap();
        let text = String::from_utf8_lossy(&output.stdout).into_owned();
        assert_eq!(
            output.status.code(),
            Some(code),
            "{self:?}\n{text}{}",
            String::from_utf8_lossy(&output.stderr)
        );
        text
    }
}

/// The output must contain nothing else.
pub(crate) fn json_lines(output: &str) -> Vec<Value> {
    output.lines().map(|line| serde_json::from_str(line).expect(line)).collect()
}

/// Saves a plan where it outlives the test, so that a failure can be replayed.
pub(crate) fn save(name: &str, plan: &Plan) -> PathBuf {
    let path = Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("{name}.json"));
    plan.save(&path).unwrap();
    path
}
