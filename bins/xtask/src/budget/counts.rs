//! Counts the work of a tier. Cargo says what is built, and the steps have reported what they ran.

use std::collections::{BTreeMap, BTreeSet};

use crate::cargo::{self, Artifact};
use crate::runner::{Suite, Test};
use crate::shell::{self, Result, Run, command, root};
use crate::tier::Tier;
use crate::{records, suites};

const FUNCTIONS: &str = "compiled functions";

/// What a count consists of, such as the functions of each crate.
pub(super) type Parts = BTreeMap<String, u64>;

/// The counts of a tier, by their names.
#[derive(Default)]
pub(super) struct Counts {
    pub(super) by_name: BTreeMap<String, Parts>,
    /// A count that this build cannot give. Its limit is neither judged nor moved.
    pub(super) unknown: Option<&'static str>,
}

/// Inlining removes functions, and the limits of the first two tiers are for a build that has gone through `.ci/inline`.
fn for_ci_build() -> Counts {
    Counts { unknown: (!shell::inlines()).then_some(FUNCTIONS), ..Counts::default() }
}

pub(super) fn of_quick() -> Result<Counts> {
    let mut counts = for_ci_build();
    counts.add_reports(Tier::Ci, &["test"])?;
    let mut artifacts = BTreeSet::from_iter(cargo::build_tests("")?);
    artifacts.extend(cargo::build_tests(suites::QUICK_SIMULATOR)?);
    counts.add_builds(&artifacts)?;
    counts.add_c_code()?;
    counts.add_process_tests(&suites::DEFAULT, Tier::Quick)?;
    Ok(counts)
}

pub(super) fn of_ci(suites: &[&Suite], steps: &[&str]) -> Result<Counts> {
    let mut counts = for_ci_build();
    counts.add_reports(Tier::Ci, steps)?;
    let mut artifacts = BTreeSet::new();
    for suite in suites {
        artifacts.extend(cargo::build_tests(suite.targets)?);
        counts.add_process_tests(suite, Tier::Ci)?;
    }
    counts.add_builds(&artifacts)?;
    Ok(counts)
}

/// Its suites use the builds of CI. But only this tier builds the unoptimised simulator.
pub(super) fn of_full(suites: &[&Suite], steps: &[&str]) -> Result<Counts> {
    let mut counts = Counts::default();
    counts.add_reports(Tier::Full, steps)?;
    let unoptimised = format!("{} --config .cargo/unoptimised.toml", suites::QUICK_SIMULATOR);
    counts.add_builds(&cargo::build_tests(&unoptimised)?.into_iter().collect())?;
    for suite in suites {
        counts.add_process_tests(suite, Tier::Full)?;
    }
    Ok(counts)
}

impl Counts {
    pub(super) fn add(&mut self, name: &str, part: &str, number: u64) {
        *self.by_name.entry(name.to_owned()).or_default().entry(part.to_owned()).or_default() += number;
    }

    pub(super) fn total(&self, name: &str) -> u64 {
        self.by_name.get(name).map_or(0, |parts| parts.values().sum())
    }

    /// Adds what `testkit::count` and the simulator have written during the last run of each step.
    fn add_reports(&mut self, tier: Tier, steps: &[&str]) -> Result {
        let mut missing = Vec::new();
        for step in steps {
            let path = records::path(tier, &format!("{step}.counts"));
            let Ok(text) = std::fs::read_to_string(&path) else {
                missing.push(*step);
                continue;
            };
            for line in text.lines() {
                let (name, number) =
                    parse_line(line).map_err(|error| format!("{}: {error}", path.display()))?;
                self.add(name, step, number);
            }
        }
        if missing.is_empty() {
            return Ok(());
        }
        Err(format!(
            "a step has counts only after it has passed; run: cargo xtask {tier} {} budget",
            missing.join(" ")
        )
        .into())
    }

    fn add_builds(&mut self, artifacts: &BTreeSet<Artifact>) -> Result {
        let build = |artifact: &Artifact| if artifact.is_for_simulator() { "simulator" } else { "normal" };
        let packages: BTreeSet<_> =
            artifacts.iter().map(|artifact| (build(artifact), &artifact.package)).collect();
        for (build, _) in packages {
            self.add("packages", build, 1);
        }
        // An executable also contains the functions of its libraries, which were compiled only once.
        let is_library = |artifact: &Artifact| artifact.kind == "lib" && !artifact.has_tests;
        let mut linked = BTreeSet::new();
        for library in artifacts.iter().filter(|it| is_library(it)) {
            linked.extend(functions(library)?);
        }
        for artifact in artifacts.iter().filter(|it| !it.is_from_registry && it.kind != "custom-build") {
            self.add("builds of our crates", build(artifact), 1);
            let kind = if artifact.has_tests { "tests" } else { &artifact.kind };
            let part = format!("{} ({kind}, {})", artifact.target, build(artifact));
            let all = functions(artifact)?;
            let compiled = if is_library(artifact) { all.len() } else { all.difference(&linked).count() };
            self.add(FUNCTIONS, &part, compiled as u64);
        }
        Ok(())
    }

    fn add_c_code(&mut self) -> Result {
        let users =
            command("cargo tree --locked --invert cc --edges build,normal --depth 1 --prefix none").read()?;
        for package in users.lines().skip(1).filter_map(|line| line.split(' ').next()) {
            self.add("packages that use the C compiler", package, 1);
        }
        Ok(())
    }

    /// Those are the integration tests of the program, and the tests of outside crates.
    fn add_process_tests(&mut self, suite: &Suite, tier: Tier) -> Result {
        for Test { executable, .. } in suite.tests()?.iter().filter(|test| suite.has_in_tier(test, tier)) {
            let is_of_program = executable.kind == "test" && executable.package == root().join("bins");
            if is_of_program || ["service", "tutorial"].contains(&executable.target.as_str()) {
                self.add("tests with processes", &executable.target, 1);
            }
        }
        Ok(())
    }
}

/// A function that several code generation units contain counts once.
fn functions(artifact: &Artifact) -> Result<BTreeSet<String>> {
    // Without a target, `nm` tries the plugins of all installed compilers on each object.
    let symbols = command("nm --target=elf64-little --quiet --defined-only --no-sort --portability")
        .arg(&artifact.file)
        .read()?;
    let mut names = BTreeSet::new();
    for (name, rest) in symbols.lines().filter_map(|line| line.split_once(' ')) {
        if rest.starts_with(['t', 'T']) {
            names.insert(name.to_owned());
        }
    }
    Ok(names)
}

/// Parses `NAME = NUMBER`.
pub(super) fn parse_line(line: &str) -> Result<(&str, u64)> {
    let parsed =
        line.rsplit_once('=').and_then(|(name, number)| Some((name.trim(), number.trim().parse().ok()?)));
    Ok(parsed.ok_or_else(|| format!("expected NAME = NUMBER, and found {line:?}"))?)
}
