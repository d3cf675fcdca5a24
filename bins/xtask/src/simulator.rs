//! The steps that use the simulator's build.

use std::process::Command;

use crate::shell::{Result, Run, command, program, root};
use crate::tools;

const PACKAGES: [&str; 2] = ["raftkv-sim", "raftkv-sim-engine"];

/// A run in an idle lane can wait for a core for longer than the default timeout.
pub(crate) const PATIENT: &str = "--timeout 1800";

/// A command of the simulator that may run in an idle lane.
pub(crate) fn simulate(arguments: &str) -> Command {
    command(&format!("cargo sim {arguments} {PATIENT}"))
}

pub(crate) fn tests() -> Result {
    command("cargo sim-test --locked --test parts").run()?;
    // The unit tests compile both crates once more. Optimising them would take longer than they run.
    let plain = PACKAGES
        .map(|package| format!("--config profile.sim.package.{package}.opt-level=0 -p {package}"))
        .join(" ");
    command(&format!("cargo test --config .cargo/madsim.toml --locked --profile sim {plain} --lib")).run()?;
    command("cargo sim-test --locked --test simulate tools_").run()
}

pub(crate) fn clippy() -> Result {
    let clippy = format!(
        "cargo clippy --config .cargo/madsim.toml --locked --profile sim -p {}",
        PACKAGES.join(" -p ")
    );
    command(&format!("{clippy} --all-targets -- -D warnings")).run()?;
    command(&format!("{clippy} --test jobs -- -D warnings")).run()?;
    engine_is_light()
}

/// A user who simulates a type of their own must not compile the store.
fn engine_is_light() -> Result {
    let mut tree = command("cargo tree --locked -p raftkv-sim-engine --edges normal,build --prefix none");
    let tree = tree.env("RUSTFLAGS", "--cfg madsim").read()?;
    let has = |name: &&str| tree.lines().any(|line| line.split(' ').next() == Some(name));
    match ["raftkv-kv", "raftkv-client", "sled", "zstd", "tonic"].into_iter().find(has) {
        Some(name) => Err(format!("the simulator's engine depends on {name}").into()),
        None if has(&"madsim") => Ok(()),
        None => Err(format!("this is not the simulator's build:\n{tree}").into()),
    }
}

pub(crate) fn determinism() -> Result {
    simulate("determinism --seeds 100..112").run()?;
    simulate("determinism --seeds 100..112 --harsh").run()?;
    simulate("determinism --seeds 100..112 --store memory").run()
}

/// `cargo test` runs both stores with the default options, which draw three or five nodes. The `tools_` tests run
/// `--leases unsafe`.
pub(crate) fn modes() -> Result {
    let modes = [
        "--seeds 200..225 --leases safe --store memory",
        "--seeds 225..230 --leases safe",
        "--seeds 230..234 --nodes 1",
        "--seeds 234..238 --nodes 2",
        "--seeds 238..241 --nodes 4 --store memory",
        "--seeds 241..243 --nodes 9 --store memory",
    ];
    let run = |mode: &&str| simulate(&format!("run {mode}")).run().err();
    let errors: Vec<_> = modes.iter().filter_map(run).map(|error| error.to_string()).collect();
    if errors.is_empty() { Ok(()) } else { Err(errors.join("\n").into()) }
}

/// `cargo test` opens the page of a recorded run. This opens that of a new one, so it notices if the events have changed.
pub(crate) fn page() -> Result {
    const OPTIONS: &str = "--store memory --nodes 3";
    tools::browser()?;
    command("cargo sim-build --locked --quiet").run()?;
    let with_bug = |arguments: &str| {
        let mut simulator = program("target/madsim/sim/raftkv-sim");
        simulator.args(arguments.split(' ')).env("RAFTKV_MUTANT", "vote-nosync").attempt()
    };
    // The search of the README's `cargo planted-bug`.
    let (_, log) = with_bug(&format!("run --seeds 150..500 {OPTIONS} --failures-max 1 --no-pages"))?;
    let failed =
        log.lines().filter_map(|line| line.strip_prefix("FAILED ")?.split_once(": election safety:"));
    let seed = failed.filter_map(|(seed, _)| seed.parse::<u64>().ok()).min();
    let seed = seed.ok_or_else(|| format!("no run with vote-nosync broke election safety:\n{log}"))?;
    let events = root().join("target/page.jsonl");
    std::fs::write(&events, with_bug(&format!("one {seed} {OPTIONS} --print everything"))?.1)?;
    let mut test = command("cargo test --locked --test parts page::the_page_of_a_failed_run_works");
    let output = test.env("RAFTKV_PAGE_SEED", seed.to_string()).env("RAFTKV_PAGE_EVENTS", events).read()?;
    print!("{output}");
    if output.contains(" 1 passed;") { Ok(()) } else { Err("the test of the page did not run".into()) }
}
