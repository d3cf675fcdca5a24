//! Builds the test that is running once more, for the simulator.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use serde_json::Value;

/// The profile of the simulator's build.
const CONFIG: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/madsim.toml");
/// Its flags. They replace those of the user's environment.
const FLAGS: &str = "--cfg\x1fmadsim";

/// The features of the test's package.
#[derive(Default)]
pub(super) struct Features {
    enabled: Vec<String>,
    declared: Vec<String>,
}

impl Features {
    /// Those with which the running test was compiled.
    pub(super) fn of_this_test() -> Self {
        let found = std::env::current_exe().ok().and_then(|program| Self::of(&program));
        found.unwrap_or_else(|| {
            eprintln!("note: cargo's record of this test was not found, so the simulator gets the package's default features");
            Self::default()
        })
    }

    /// cargo does not tell a test its features. But beside `out/TEST-HASH`, it keeps them in `fingerprint/test-*.json`.
    fn of(program: &Path) -> Option<Self> {
        let mut files = std::fs::read_dir(program.parent()?.with_file_name("fingerprint")).ok()?.flatten();
        let file = files.find(|file| file.file_name().to_string_lossy().ends_with(".json"))?;
        let record: Value = serde_json::from_slice(&std::fs::read(file.path()).ok()?).ok()?;
        // Each list is a string that contains JSON.
        let list = |name: &str| serde_json::from_str(record[name].as_str()?).ok();
        Some(Self { enabled: list("features")?, declared: list("declared_features")? })
    }

    /// The options with which cargo enables the same ones.
    pub(super) fn options(mut self) -> Vec<String> {
        let is_default = |name: &String| name == "default";
        let mut options = Vec::new();
        if self.declared.iter().any(is_default) && !self.enabled.iter().any(is_default) {
            options.push("--no-default-features".to_owned());
        }
        self.enabled.retain(|name| !is_default(name));
        if !self.enabled.is_empty() {
            options.extend(["--features".to_owned(), self.enabled.join(",")]);
        }
        options
    }
}

/// Builds a test of a package with these further options of cargo. Returns the program.
pub(super) fn rebuild(package: &Path, test: &str, options: &[String], target_dir: &Path) -> PathBuf {
    let mut cargo = Command::new(std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
    cargo.current_dir(package).env("CARGO_ENCODED_RUSTFLAGS", FLAGS);
    cargo.args(["test", "--no-run", "--message-format", "json-render-diagnostics", "--config", CONFIG]);
    cargo.args(["--profile", "sim", "--test", test, "--target-dir"]).arg(target_dir).args(options);
    let output = match cargo.stderr(Stdio::inherit()).output() {
        Ok(output) => output,
        Err(error) => panic!("cannot run cargo: {error}"),
    };
    let text = String::from_utf8_lossy(&output.stdout);
    let mut programs = text.lines().filter_map(|line| {
        let message: Value = serde_json::from_str(line).ok()?;
        let is_test = message["target"]["name"] == test;
        message["executable"].as_str().filter(|_| is_test).map(PathBuf::from)
    });
    match programs.next_back() {
        Some(program) if output.status.success() => program,
        _ => panic!("the test does not compile for the simulator: see the messages of cargo above"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_the_features_of_this_very_test() {
        assert_eq!(Features::of_this_test().options(), ["--features", "tools"]);
    }

    #[test]
    fn default_features_stay_off() {
        let options = |enabled: &[&str]| {
            let enabled = enabled.iter().map(ToString::to_string).collect();
            Features { enabled, declared: vec!["a".to_owned(), "default".to_owned()] }.options().join(" ")
        };
        assert_eq!(options(&["default"]), "");
        assert_eq!(options(&["a"]), "--no-default-features --features a");
    }
}
