//! Runs other programs.

use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus, Stdio};

use crate::tier::Tier;

/// A task's error is only ever printed.
pub(crate) type Result<T = ()> = std::result::Result<T, Box<dyn std::error::Error>>;

/// The root of the checkout, which is the working directory of every task.
pub(crate) fn root() -> PathBuf {
    let here = std::env::current_dir().expect("a working directory");
    let root = here.ancestors().find(|dir| dir.join("bins/xtask").is_dir());
    root.expect("xtask runs in a checkout of raftkv").to_owned()
}

/// A command from words that are separated by spaces, with the environment that all tasks share.
pub(crate) fn command(line: &str) -> Command {
    let mut words = line.split_whitespace();
    let mut command = program(words.next().expect("a program"));
    command.args(words);
    command
}

/// The same for a path, which may contain spaces.
pub(crate) fn program(path: impl AsRef<Path>) -> Command {
    let mut command = Command::new(path.as_ref());
    // See `testkit::skip`.
    command.env("RAFTKV_NO_SKIPS", "1");
    // A simulated run in an idle lane can wait for a core for longer than the default timeout.
    command.env("RAFTKV_SIM_TIMEOUT", "1800");
    // These would replace the flags and the directory of .cargo/madsim.toml.
    command.env_remove("RUSTFLAGS").env_remove("CARGO_ENCODED_RUSTFLAGS").env_remove("CARGO_TARGET_DIR");
    // `cargo run` has set these for xtask. Build scripts that watch them would run again.
    for (name, _) in std::env::vars_os() {
        if ["CARGO_PKG_", "CARGO_MANIFEST_"].iter().any(|start| name.to_string_lossy().starts_with(start)) {
            command.env_remove(name);
        }
    }
    // rustc allocates with jemalloc, and is faster with transparent huge pages.
    if Path::new("/sys/kernel/mm/transparent_hugepage").exists() {
        command.env("MALLOC_CONF", "thp:always,metadata_thp:always");
    }
    // Incremental builds only pay off the second time. Compiling a crate in one piece takes less CPU time.
    // A developer's build must stay as it is, to be shared.
    if builds_from_scratch() {
        command.env("CARGO_INCREMENTAL", "0");
        // The simulator's profile inherits this.
        command.env("CARGO_PROFILE_DEV_CODEGEN_UNITS", "1");
    }
    if inlines() {
        command.env("RUSTC_WRAPPER", root().join(".ci/inline"));
        // AWS-LC then takes its seed from the kernel, instead of measuring the CPU's jitter in each of thousands of processes.
        command.env("AWS_LC_SYS_NO_JITTER_ENTROPY", "1");
    }
    command
}

fn builds_from_scratch() -> bool {
    std::env::var("CI").is_ok_and(|value| value == "true")
}

/// Whether the workspace's builds go through `.ci/inline`. The full tier compiles them as a newcomer does.
pub(crate) fn inlines() -> bool {
    builds_from_scratch() && Tier::of_this_task() == Tier::Ci
}

/// Builds the program as the tests do, and returns its path. `cargo build` would compile its dependencies with other features.
pub(crate) fn raftkv() -> Result<PathBuf> {
    command("cargo test --locked --no-run --test three_nodes").run()?;
    Ok(root().join("target/debug/raftkv"))
}

/// Ways to run a command that print it, and name it in their errors.
pub(crate) trait Run {
    /// Fails unless the command succeeds.
    fn run(&mut self) -> Result;
    /// Returns the standard output. Fails unless the command succeeds.
    fn read(&mut self) -> Result<String>;
    /// Returns the exit code and the standard output of a command that may fail.
    fn attempt(&mut self) -> Result<(Option<i32>, String)>;
    /// Looks for programs in this directory first.
    fn path_from(&mut self, dir: &Path) -> &mut Self;
}

impl Run for Command {
    fn run(&mut self) -> Result {
        eprintln!("$ {}", shown(self));
        let status = self.status().map_err(|error| format!("`{}`: {error}", shown(self)))?;
        expect_success(self, status)
    }

    fn read(&mut self) -> Result<String> {
        let (status, text) = capture(self)?;
        expect_success(self, status).inspect_err(|_| print!("{text}"))?;
        Ok(text)
    }

    fn attempt(&mut self) -> Result<(Option<i32>, String)> {
        eprintln!("$ {}", shown(self));
        capture(self).map(|(status, text)| (status.code(), text))
    }

    fn path_from(&mut self, dir: &Path) -> &mut Self {
        let path = std::env::var_os("PATH").unwrap_or_default();
        let dirs = std::iter::once(dir.to_owned()).chain(std::env::split_paths(&path));
        self.env("PATH", std::env::join_paths(dirs).expect("a directory without a colon"))
    }
}

fn capture(command: &mut Command) -> Result<(ExitStatus, String)> {
    let output = command.stderr(Stdio::inherit()).output();
    let output = output.map_err(|error| format!("`{}`: {error}", shown(command)))?;
    Ok((output.status, String::from_utf8_lossy(&output.stdout).into_owned()))
}

fn expect_success(command: &Command, status: ExitStatus) -> Result {
    if status.success() { Ok(()) } else { Err(format!("`{}`: {status}", shown(command)).into()) }
}

fn shown(command: &Command) -> String {
    let words = std::iter::once(command.get_program()).chain(command.get_args());
    words.map(|word| word.to_string_lossy()).collect::<Vec<_>>().join(" ")
}

/// The text between `start` and the next `end`, such as a field in one of cargo's messages.
pub(crate) fn between<'a>(text: &'a str, start: &str, end: char) -> Option<&'a str> {
    text.split_once(start)?.1.split(end).next()
}

/// Makes an empty directory, in place of one that an earlier run has left.
pub(crate) fn fresh_dir(path: impl AsRef<Path>) -> Result<PathBuf> {
    let path = root().join(path);
    if path.exists() {
        std::fs::remove_dir_all(&path)?;
    }
    std::fs::create_dir_all(&path)?;
    Ok(path)
}
