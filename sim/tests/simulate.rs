//! Simulated runs as a test: `cargo test` at the root runs a few hundred.
//!
//! A normal build cannot simulate. So this test is compiled twice. In a normal build, it calls cargo again with the
//! simulator's configuration and passes its arguments on. The second build runs:
//!
//! - fixed seeds, on sled and in memory, so that the result depends only on the commit;
//! - the plans in `regressions/`, each of which once broke a rule;
//! - some runs twice, in separate processes, alone and within a sweep: all events must be equal.
//!
//! The parts whose names begin with `tools_` test the simulator itself, with hundreds of runs more. The normal build
//! skips them, and `.ci/run` has a step for them: `cargo sim-test --test simulate tools_`.
//!
//! - Runs whose clocks drift more than leases allow: some of them must fail.
//! - Failing runs are explained and shrunk: the smaller ones must fail for the same reason.
//!
//! `RAFTKV_SIM_SEEDS` sets the number of runs of each kind. An argument selects the parts whose names contain it.

use std::process::{Command, ExitCode};

fn main() -> ExitCode {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    imp::main(&arguments)
}

#[cfg(not(madsim))]
mod imp {
    use super::*;
    use std::path::Path;

    pub(crate) fn main(arguments: &[String]) -> ExitCode {
        if arguments.iter().any(|argument| argument == "--list") {
            println!("simulate: test\n\n1 test, 0 benchmarks");
            return ExitCode::SUCCESS;
        }
        let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
        let mut cargo = Command::new(std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
        cargo.current_dir(root);
        for variable in ["RUSTFLAGS", "CARGO_ENCODED_RUSTFLAGS", "CARGO_BUILD_RUSTFLAGS"] {
            if std::env::var_os(variable).is_some() {
                println!("ignoring {variable}, which would override .cargo/madsim.toml");
                cargo.env_remove(variable);
            }
        }
        // With a shared target directory, the two builds would invalidate each other.
        cargo.env_remove("CARGO_TARGET_DIR").env_remove("CARGO_BUILD_TARGET_DIR");
        cargo.args(["test", "--config", ".cargo/madsim.toml", "--profile", "sim", "-p", "raftkv-sim"]);
        cargo.args(["--test", "simulate", "--", "--skip", "tools_"]).args(arguments);
        match cargo.status() {
            Ok(status) if status.success() => ExitCode::SUCCESS,
            Ok(_) => ExitCode::FAILURE,
            Err(error) => {
                eprintln!("cannot run cargo: {error}");
                ExitCode::FAILURE
            }
        }
    }
}

#[cfg(madsim)]
mod imp {
    use super::*;
    use std::path::{Path, PathBuf};
    use std::sync::LazyLock;

    const PROGRAM: &str = env!("CARGO_BIN_EXE_raftkv-sim");
    /// How many runs of each kind there are by default.
    const RUNS: u64 = 100;
    /// The rules that a stale read breaks. Which one depends on who notices it first.
    const STALE_READ: [&str; 2] = ["linearizability", "reads see everything that was committed"];

    /// Two parts need it, and it takes 200 runs.
    static RUN_WITH_STALE_READ: LazyLock<Result<String, String>> = LazyLock::new(stale_read);

    /// A part of the test.
    struct Part {
        name: String,
        run: Box<dyn Fn() -> Result<(), String>>,
    }

    fn part(name: impl Into<String>, run: impl Fn() -> Result<(), String> + 'static) -> Part {
        Part { name: name.into(), run: Box::new(run) }
    }

    pub(crate) fn main(arguments: &[String]) -> ExitCode {
        let (mut filters, mut skipped) = (Vec::new(), Vec::new());
        let mut words = arguments.iter();
        while let Some(word) = words.next() {
            if word == "--skip" {
                skipped.extend(words.next());
            } else if !word.starts_with('-') {
                filters.push(word);
            }
        }
        let mut parts = parts();
        let all = parts.len();
        parts.retain(|part| filters.is_empty() || filters.iter().any(|filter| part.name.contains(*filter)));
        parts.retain(|part| !skipped.iter().any(|filter| part.name.contains(*filter)));
        if arguments.iter().any(|argument| argument == "--list") {
            parts.iter().for_each(|part| println!("{}: test", part.name));
            println!("\n{} tests, 0 benchmarks", parts.len());
            return ExitCode::SUCCESS;
        }
        println!("\nrunning {} tests", parts.len());
        let mut failures = Vec::new();
        for part in &parts {
            let result = (part.run)();
            println!("test {} ... {}", part.name, if result.is_ok() { "ok" } else { "FAILED" });
            failures.extend(result.err().map(|reason| (&part.name, reason)));
        }
        for (name, reason) in &failures {
            println!("\n---- {name} ----\n{reason}");
        }
        println!(
            "\ntest result: {}. {} passed; {} failed; 0 ignored; 0 measured; {} filtered out\n",
            if failures.is_empty() { "ok" } else { "FAILED" },
            parts.len() - failures.len(),
            failures.len(),
            all - parts.len()
        );
        if failures.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE }
    }

    fn parts() -> Vec<Part> {
        let seeds = std::env::var("RAFTKV_SIM_SEEDS").ok().and_then(|n| n.parse().ok()).unwrap_or(RUNS);
        let fixed = format!("0..{seeds}");
        let mut parts = vec![
            part("fixed_seeds_on_sled", move || run(&["--seeds", &fixed])),
            part("fixed_seeds_in_memory", move || explanations_name_the_true_cause(seeds)),
            part("harsh_seeds_in_memory", move || {
                run(&["--seeds", &format!("0..{seeds}"), "--harsh", "--store", "memory"])
            }),
            part("harsh_seeds_on_sled", move || {
                run(&["--seeds", &format!("{seeds}..{}", seeds + seeds / 4), "--harsh"])
            }),
            part("seeds_with_an_operator", move || {
                run(&["--seeds", &format!("0..{seeds}"), "--operator", "--store", "memory"])
            }),
            part("a_seed_always_gives_the_same_run", a_seed_always_gives_the_same_run),
            part("tools_finds_stale_reads_if_clocks_drift_too_much", || {
                RUN_WITH_STALE_READ.clone().map(drop)
            }),
            part("tools_determinism", || {
                exit(&["determinism", "--seeds", "0..3", "--store", "memory"], 0).map(drop)
            }),
            part("tools_json_has_one_line_for_each_seed", json_lines),
            part("tools_exit_codes", exit_codes),
            part("tools_shrinks_a_failing_run", shrinks_a_failing_run),
            part("tools_a_stuck_cluster_says_what_it_waits_for", a_stuck_cluster_says_what_it_waits_for),
            part("tools_stuck_snapshots_are_explained", stuck_snapshots_are_explained),
            part("tools_failures_of_the_store_are_explained", failures_of_the_store_are_explained),
            part("tools_shrinking_keeps_the_cause", shrinking_keeps_the_cause),
        ];
        for plan in regressions() {
            let name = plan.file_stem().unwrap_or_default().to_string_lossy().into_owned();
            parts.push(part(format!("regression_{name}"), move || {
                run(&["--plan", &plan.display().to_string()])
            }));
        }
        parts
    }

    fn read_plan(path: &Path) -> Result<serde_json::Value, String> {
        let text = std::fs::read_to_string(path).map_err(|error| error.to_string())?;
        serde_json::from_str(&text).map_err(|error| error.to_string())
    }

    fn regressions() -> Vec<PathBuf> {
        let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("regressions");
        let entries = std::fs::read_dir(directory).into_iter().flatten().flatten();
        let mut plans: Vec<PathBuf> = entries.map(|entry| entry.path()).collect();
        plans.retain(|path| path.extension().is_some_and(|extension| extension == "json"));
        plans.sort();
        plans
    }

    /// Runs `raftkv-sim run`. Its output goes directly to the terminal.
    fn run(arguments: &[&str]) -> Result<(), String> {
        let status = Command::new(PROGRAM).arg("run").args(arguments).status();
        match status {
            Ok(status) if status.success() => Ok(()),
            Ok(status) => Err(format!("raftkv-sim run {}: {status}", arguments.join(" "))),
            Err(error) => Err(format!("{PROGRAM}: {error}")),
        }
    }

    /// Finds a run that breaks linearizability because its clocks drift more than its leases allow. In some such runs,
    /// only the order of the log proves that a read was stale. This test needs one that the clients' history alone can
    /// prove.
    fn stale_read() -> Result<String, String> {
        let runs =
            ["run", "--seeds", "0..200", "--store", "memory", "--leases", "unsafe", "--json", "--no-pages"];
        let lines = output(&runs)?;
        let has_rule = |line: &&str, rule: &str| line.contains(&format!("\"rule\":\"{rule}\""));
        let mut failed = lines.lines().filter(|line| line.contains("\"passed\":false"));
        let is_stale_read = |line: &&str| STALE_READ.iter().any(|rule| has_rule(line, rule));
        let is_other = |line: &&str| !is_stale_read(line) && !has_rule(line, "the checkers agree");
        if let Some(other) = failed.clone().find(is_other) {
            return Err(format!("a run broke another rule: {other}"));
        }
        let stale = failed.find(is_stale_read);
        stale
            .map(str::to_owned)
            .ok_or_else(|| "no stale read in 200 runs with too much clock drift".to_owned())
    }

    /// Runs the command, checks its exit code and returns its output.
    fn exit(arguments: &[&str], code: i32) -> Result<String, String> {
        let output = Command::new(PROGRAM).args(arguments).output().map_err(|error| error.to_string())?;
        let text = String::from_utf8_lossy(&output.stdout).into_owned();
        if output.status.code() == Some(code) {
            return Ok(text);
        }
        let errors = String::from_utf8_lossy(&output.stderr);
        Err(format!("raftkv-sim {}: {}, not {code}\n{text}{errors}", arguments.join(" "), output.status))
    }

    /// The runs pass. At least 95 % of the causes that `raftkv why` names were active, and it names one for four in five
    /// elections and stalls.
    fn explanations_name_the_true_cause(seeds: u64) -> Result<(), String> {
        let text = exit(&["run", "--seeds", &format!("0..{seeds}"), "--store", "memory"], 0)?;
        print!("{text}");
        let count = |grade: &str| {
            let (before, _) = text.rsplit_once(&format!(" explanations {grade}"))?;
            before.rsplit(' ').next()?.parse::<u64>().ok()
        };
        let [Some(right), Some(wrong), Some(unknown)] = ["right", "wrong", "unknown"].map(count) else {
            return Err("the summary does not count the explanations".to_owned());
        };
        let grades = format!("explanations in {seeds} runs: {right} right, {wrong} wrong, {unknown} unknown");
        if right >= 19 * wrong && 4 * unknown < right + wrong { Ok(()) } else { Err(grades) }
    }

    /// Scripts rely on the exit codes.
    fn exit_codes() -> Result<(), String> {
        exit(&["run", "--seeds", "0..2", "--store", "memory"], 0)?;
        exit(&["run", "--seeds", "2..1"], 2)?;
        exit(&["run", "--plan", "no-such-plan.json"], 2)?;
        exit(&["run", "--seeds", "0..2", "--timeout", "0", "--no-pages"], 3)?;
        // A hang does not find a planted bug.
        exit(&["mutants", "--only", "dedup-skip", "--saved"], 0)?;
        exit(&["mutants", "--only", "dedup-skip", "--saved", "--timeout", "0"], 1)?;
        exit(&["mutants", "--only", "dedup-skip", "--starts", "1", "--seeds", "2", "--timeout", "0"], 1)?;
        Ok(())
    }

    /// The output of several machines can be joined with `cat`, because it contains nothing but JSON lines.
    fn json_lines() -> Result<(), String> {
        let text = exit(&["run", "--seeds", "0..12", "--store", "memory", "--json"], 0)?;
        let runs = text.lines().map(|line| field(line, "run").and_then(|run| run.parse().ok()));
        let mut runs: Vec<u64> =
            runs.collect::<Option<_>>().ok_or_else(|| format!("not only runs: {text}"))?;
        runs.sort_unstable();
        if runs == Vec::from_iter(0..12) { Ok(()) } else { Err(format!("not 0 to 11: {runs:?}")) }
    }

    /// A run with a stale read, caused by clocks that drift too much, can be shrunk to a small part that still shows
    /// it.
    fn shrinks_a_failing_run() -> Result<(), String> {
        let arguments = ["--store", "memory", "--leases", "unsafe"];
        let seed = field(&RUN_WITH_STALE_READ.clone()?, "run").ok_or("a run without a name")?;
        let dir = tempfile::tempdir().map_err(|error| error.to_string())?;
        let path = dir.path().join("small.json").display().to_string();
        let shrink =
            [&["shrink", &seed, "--quiet", "--runs-max", "400", "-o", &path], &arguments[..]].concat();
        let text = exit(&shrink, 0)?;
        let small = exit(&["run", "--plan", &path, "--no-pages"], 1)?;
        if !STALE_READ.iter().any(|rule| small.contains(rule)) {
            return Err(format!("the small plan fails, but not for the same reason: {small}"));
        }
        let plan = read_plan(Path::new(&path))?;
        let count = |name: &str| plan[name].as_array().map_or(usize::MAX, Vec::len);
        // At most a tenth of the 1,200 operations may remain.
        if count("operations") > 120 || count("faults") > 15 {
            return Err(format!("the shrunk plan is still too large:\n{text}"));
        }
        Ok(())
    }

    /// Can never write in the end, for two reasons. A follower that was cut off needs a snapshot, which would take
    /// minutes. And entries are applied more slowly than the clients wait.
    const TWO_REASONS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/runs/two_reasons.json");
    const NO_SNAPSHOT: &str = "waits for a snapshot from";

    /// The explanation names the snapshot, the limit that holds it back, and the cut that made it necessary.
    fn a_stuck_cluster_says_what_it_waits_for() -> Result<(), String> {
        let text = exit(&["replay", TWO_REASONS, "--why"], 1)?;
        let expected = [
            "n3 cut off from n1+n2",
            "began to send snapshot",
            "VIOLATED: liveness: not within 120 s: a write through n1 succeeds",
            NO_SNAPSHOT,
            "because of its rate limit",
        ];
        let mut rest = text.as_str();
        for line in expected {
            let Some((_, after)) = rest.split_once(line) else {
                return Err(format!("{line:?} is missing, or comes too early:\n{text}"));
            };
            rest = after;
        }
        Ok(())
    }

    /// Two bugs that once kept followers behind for ever are planted again. The explanations name them.
    fn stuck_snapshots_are_explained() -> Result<(), String> {
        for (bug, cause) in [
            ("snapshot-given-up", "which gave up sending snapshot"),
            ("pace-leak", "sends the next chunk of a snapshot only in"),
        ] {
            let plan = format!("{}/planted/{bug}.json", env!("CARGO_MANIFEST_DIR"));
            let text = exit(&["replay", &plan, "--why"], 1)?;
            if !text.contains(cause) {
                return Err(format!("{cause:?} is missing:\n{text}"));
            }
        }
        Ok(())
    }

    /// Planted bugs of watches, the store and leases name their site, and the event that led to them.
    fn failures_of_the_store_are_explained() -> Result<(), String> {
        for (bug, expected) in [
            ("watch-late", &["\n  on n", ", revision "][..]),
            ("snap-sessions", &["\n  on n", "storage: began a snapshot", "storage: loaded a snapshot"]),
            (
                "ttl-not-cleared",
                &[", lease ", ", key ", "storage: checkpointed a lease", "storage: a lease expired"],
            ),
        ] {
            let with_bug = |arguments: &[&str]| {
                let mut command = Command::new(PROGRAM);
                let output =
                    command.args(arguments).args(["--store", "memory"]).env("RAFTKV_MUTANT", bug).output();
                output
                    .map(|output| String::from_utf8_lossy(&output.stdout).into_owned())
                    .map_err(|e| e.to_string())
            };
            // Clients of etcd's API can notice this bug too, but their reports have no key and no lease as witnesses.
            let (most, report) = if bug == "ttl-not-cleared" { ("3", "ms too early") } else { ("1", "") };
            let runs =
                ["run", "--seeds", "0..100", "--jobs", "1", "--failures-max", most, "--json", "--no-pages"];
            let runs = with_bug(&runs)?;
            let failed = runs.lines().find(|line| line.contains("\"passed\":false") && line.contains(report));
            let seed =
                failed.and_then(|line| field(line, "run")).ok_or_else(|| format!("{bug} was not found"))?;
            let text = with_bug(&["replay", &seed, "--why"])?;
            if expected.iter().any(|words| !text.contains(words)) || text.contains("votes for") {
                return Err(format!("{bug}: expected {expected:?}, and no election:\n{text}"));
            }
        }
        Ok(())
    }

    /// Without the fault, the run breaks the same rule for the other reason. That is not a smaller version of the same
    /// failure.
    fn shrinking_keeps_the_cause() -> Result<(), String> {
        let dir = tempfile::tempdir().map_err(|error| error.to_string())?;
        let [other, small] = ["other.json", "small.json"].map(|name| dir.path().join(name));
        let mut plan = read_plan(Path::new(TWO_REASONS))?;
        plan["faults"] = serde_json::json!([]);
        std::fs::write(&other, plan.to_string()).map_err(|error| error.to_string())?;
        let text = exit(&["run", "--plan", &other.display().to_string(), "--no-pages"], 1)?;
        if !text.contains("liveness") || text.contains(NO_SNAPSHOT) {
            return Err(format!("without its faults, the plan must fail for the other reason: {text}"));
        }
        let path = small.display().to_string();
        exit(&["shrink", TWO_REASONS, "--quiet", "--runs-max", "60", "-o", &path], 0)?;
        let text = exit(&["run", "--plan", &path, "--no-pages"], 1)?;
        let count = |plan: &serde_json::Value| plan["faults"].as_array().map(Vec::len);
        if !text.contains(NO_SNAPSHOT) || count(&read_plan(&small)?) != Some(1) {
            return Err(format!("the small plan must keep the fault that matters, and only that: {text}"));
        }
        Ok(())
    }

    fn output(arguments: &[&str]) -> Result<String, String> {
        let output = Command::new(PROGRAM).args(arguments).output().map_err(|error| error.to_string())?;
        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    }

    /// The same seed gives the same trace: equal events in two processes, and an equal hash alone and within a sweep.
    fn a_seed_always_gives_the_same_run() -> Result<(), String> {
        const SEEDS: std::ops::Range<u64> = 3..7;
        let sweep = output(&["run", "--seeds", "3..7", "--jobs", "2", "--json"])?;
        for seed in SEEDS {
            exit(&["determinism", &seed.to_string()], 0)?;
            let alone = output(&["one", &seed.to_string()])?;
            let alone =
                field(&alone, "trace_hash").ok_or_else(|| format!("no report of seed {seed}: {alone}"))?;
            let line = sweep.lines().find(|line| field(line, "run").as_deref() == Some(&seed.to_string()));
            let within = line.and_then(|line| field(line, "trace_hash"));
            if within.as_deref() != Some(&alone) {
                return Err(format!("seed {seed} has trace hash {alone} alone, but {within:?} in a sweep"));
            }
        }
        Ok(())
    }

    /// A field of the last JSON object in the output that contains it.
    fn field(output: &str, name: &str) -> Option<String> {
        let objects = output.lines().rev().filter_map(|line| serde_json::from_str(line).ok());
        let mut values =
            objects.filter_map(|object: serde_json::Value| object.get(name)?.as_str().map(str::to_owned));
        values.next()
    }
}
