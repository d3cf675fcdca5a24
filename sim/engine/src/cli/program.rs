//! How to call this program: `raftkv-sim` itself, or a [test](crate::test) of another crate.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::OnceLock;

/// A test function that contains a simulation.
struct Test {
    function: String,
    target: String,
}

/// The variable in which a test tells the simulator's build of itself the options that choose its features.
pub(super) const FEATURES: &str = "RAFTKV_SIM_FEATURES";

static TEST: OnceLock<Test> = OnceLock::new();

/// Records that this process runs a command of this test.
pub fn set_test(function: &str, target: &str) {
    // A process runs only one command, so this is never set twice.
    let _ = TEST.set(Test { function: function.to_owned(), target: target.to_owned() });
}

/// Whether this program is a test of another crate.
pub fn is_test() -> bool {
    TEST.get().is_some()
}

/// The name of that test's target.
pub fn test_target() -> Option<&'static str> {
    TEST.get().map(|test| test.target.as_str())
}

/// Where a test keeps the plans of runs that failed, relative to its package.
pub fn regressions(target: &str) -> PathBuf {
    Path::new("tests/regressions").join(target)
}

/// Where `shrink` writes plans, which the tests run from then on.
pub fn own_regressions() -> PathBuf {
    TEST.get().map_or_else(|| "sim/regressions".into(), |test| regressions(&test.target))
}

/// Creates a temporary directory in memory, if the system supports it.
#[cfg(any(feature = "tools", madsim))]
pub fn scratch_directory() -> std::io::Result<tempfile::TempDir> {
    let mut builder = tempfile::Builder::new();
    let builder = builder.prefix("raftkv-sim.");
    builder.tempdir_in("/dev/shm").or_else(|_| builder.tempdir())
}

/// Whether the test harness prints this line before it starts a test.
pub fn is_header(line: &str) -> bool {
    is_test() && ["", "running 1 test"].contains(&line)
}

/// Calls this program. Add the arguments of `raftkv-sim`.
pub fn command() -> Command {
    let program = std::env::current_exe().unwrap_or_else(|_| "raftkv-sim".into());
    TEST.get().map_or_else(|| Command::new(&program), |test| command_of_test(&program, &test.function))
}

/// Calls a test that was built for the simulator. The test harness ignores everything after `--`.
pub fn command_of_test(program: &Path, function: &str) -> Command {
    let mut command = Command::new(program);
    // With two threads, the test harness prints nothing but a header before the test.
    command.args([function, "--exact", "--nocapture", "--test-threads=2", "--"]);
    command
}

/// The command line with which a user calls this program with these arguments.
pub fn typed(arguments: &[String]) -> String {
    let arguments = arguments.join(" ");
    match TEST.get() {
        Some(Test { function, target }) => {
            let filter = if function == "simulation" { String::new() } else { format!(" {function}") };
            let features = std::env::var(FEATURES).unwrap_or_default();
            let cargo = format!("cargo test {features}");
            let cargo = cargo.trim_end();
            format!("RAFTKV_SIM='{arguments}' {cargo} --test {target}{filter}")
        }
        None => {
            let directory = std::env::current_dir().unwrap_or_default();
            format!("{} {arguments}", own_name(&std::env::current_exe().unwrap_or_default(), &directory))
        }
    }
}

/// How a user in `directory` calls this program. `cargo sim` runs only the simulator of the key-value store.
fn own_name(path: &Path, directory: &Path) -> String {
    if path.ends_with("raftkv-sim") {
        return "cargo sim".to_owned();
    }
    path.strip_prefix(directory).unwrap_or(path).display().to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_simulator_of_another_program_is_called_by_its_path() {
        let name = |path: &str| own_name(Path::new(path), Path::new("/home/raftkv"));
        assert_eq!(name("/home/raftkv/target/madsim/sim/raftkv-sim"), "cargo sim");
        assert_eq!(name("/home/raftkv/target/madsim/sim/other"), "target/madsim/sim/other");
        assert_eq!(name("/opt/other"), "/opt/other");
    }
}
