//! A crate outside of this repository, as a user has it.

use std::io::{BufRead, BufReader, Write};
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdin, ChildStdout, Command, Stdio};

/// Stands between cargo and rustc. Optimising the simulator would take longer than the few runs of these tests.
const UNOPTIMISED: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/tutorial/unoptimised");

/// The number of ordinary runs of a simulation. A user's test has 100.
const SEEDS: u64 = 2;

fn repository() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap()
}

pub(crate) struct Crate {
    dir: tempfile::TempDir,
    name: &'static str,
    pub(crate) target: PathBuf,
}

impl Crate {
    /// Runs `cargo new`. All such crates share one target directory and this repository's lock file, so that each dependency
    /// is compiled once and nothing is downloaded.
    pub(crate) fn new(name: &'static str) -> Self {
        let target = Path::new(env!("CARGO_TARGET_TMPDIR")).with_file_name("outside");
        let this = Self { dir: tempfile::tempdir().unwrap(), name, target };
        assert!(
            this.command(&format!("cargo new {name}"))
                .current_dir(this.dir.path())
                .status()
                .unwrap()
                .success()
        );
        std::fs::copy(repository().join("Cargo.lock"), this.path("Cargo.lock")).unwrap();
        this
    }

    pub(crate) fn path(&self, file: &str) -> PathBuf {
        self.dir.path().join(self.name).join(file)
    }

    /// Writes a file. In the text, `../raftkv` stands for this repository.
    pub(crate) fn write(&self, file: &str, text: &str) {
        std::fs::create_dir_all(self.path(file).parent().unwrap()).unwrap();
        std::fs::write(self.path(file), text.replace("../raftkv", &repository().display().to_string()))
            .unwrap();
    }

    /// Runs a command in the crate's directory, as a user types it.
    fn command(&self, line: &str) -> Command {
        let mut shell = Command::new("sh");
        shell.args(["-c", line]).current_dir(self.path(""));
        shell.env("CARGO_TARGET_DIR", &self.target).env("CARGO_NET_OFFLINE", "true");
        shell.env("CARGO_PROFILE_DEV_DEBUG", "false").env("RUSTC_WRAPPER", UNOPTIMISED);
        shell.env("RAFTKV_SIM_SEEDS", SEEDS.to_string());
        // Searches and new seeds make a varying number of runs. So the budget counts the commands, and not their events.
        shell.env_remove("RAFTKV_COUNTS");
        if line.contains("cargo ") {
            testkit::count("cargo commands of outside crates", 1);
        }
        // Set by the cargo that runs this test.
        shell.env_remove("CARGO").env_remove("RUST_BACKTRACE");
        shell
    }

    /// Starts a program. cargo replaces itself by the program that it runs, so killing the process kills that.
    pub(crate) fn spawn(&self, line: &str) -> Process {
        let mut command = self.command(&format!("exec {line}"));
        let mut process = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let (input, output) = (process.stdin.take().unwrap(), process.stdout.take().unwrap());
        Process { process, input, output: BufReader::new(output) }
    }

    /// Runs a command. Returns whether it succeeded, and its output.
    pub(crate) fn shell(&self, line: &str) -> (bool, String) {
        println!("$ {line}");
        // Builds and simulations leave the cores to tests with real timeouts.
        let priority = if line.contains("cargo ") { "renice 19 $$ > /dev/null; " } else { "" };
        let output = self.command(&format!("{priority}{line}")).output().unwrap();
        let text = [output.stdout, output.stderr].map(|text| String::from_utf8_lossy(&text).into_owned());
        println!("{}", text.concat());
        (output.status.success(), text.concat())
    }

    /// Runs a simulation whose runs must all pass. Returns its output.
    #[track_caller]
    pub(crate) fn passes(&self, line: &str) -> String {
        let (passed, text) = self.shell(line);
        assert!(passed && text.contains(&format!("{SEEDS} runs: {SEEDS} passed, 0 failed")));
        text
    }

    /// Runs a simulation that must fail. Returns the seed of the failing run, and the command to repeat it.
    #[track_caller]
    pub(crate) fn fails(&self, line: &str, causes: &[&str]) -> (String, String) {
        let (passed, text) = self.shell(line);
        assert!(!passed, "the simulation missed the mistake");
        let (_, failure) = text.split_once("FAILED ").expect("a failed run");
        for cause in causes {
            assert!(failure.contains(cause), "the message does not say: {cause}");
        }
        let (seed, _) = failure.split_once(':').unwrap();
        let replay =
            failure.lines().find(|line| line.contains("RAFTKV_SIM=")).expect("a command to repeat the run");
        (seed.to_owned(), replay.trim().to_owned())
    }
}

/// A running program that answers each line with one line. It is killed when this is dropped.
pub(crate) struct Process {
    process: Child,
    input: ChildStdin,
    output: BufReader<ChildStdout>,
}

impl Process {
    pub(crate) fn line(&mut self) -> String {
        let mut line = String::new();
        self.output.read_line(&mut line).unwrap();
        line.trim().to_owned()
    }

    pub(crate) fn ask(&mut self, line: &str) -> String {
        // If the program has ended, its last line says why.
        let _ = writeln!(self.input, "{line}");
        self.line()
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        // Fails only if it has ended.
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}
