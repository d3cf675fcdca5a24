//! The steps that use the simulator's build.

use std::process::Command;

use crate::shell::{Result, Run, command, program, root};
use crate::{start_pages, tools};

const PACKAGES: [&str; 2] = ["raftkv-sim", "raftkv-sim-engine"];

/// A command of the simulator.
pub(crate) fn simulate(arguments: &str) -> Command {
    command(&format!("cargo sim {arguments}"))
}

pub(crate) fn clippy() -> Result {
    let clippy = format!(
        "cargo clippy --config .cargo/madsim.toml --locked --profile sim -p {}",
        PACKAGES.join(" -p ")
    );
    command(&format!("{clippy} --all-targets -- -D warnings")).run()?;
    command(&format!("{clippy} --test bank --test locks --test upgrade -- -D warnings")).run()?;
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

/// `cargo test` opens the page of a recorded run. This opens that of a new one, so it notices if the events have changed.
pub(crate) fn page() -> Result {
    const OPTIONS: &str = "--store memory --nodes 3";
    tools::browser()?;
    command("cargo sim-build --locked --quiet").run()?;
    let seed = start_pages::catch_a_bug()?;
    let events = root().join("target/page.jsonl");
    let mut one = program("target/madsim/sim/raftkv-sim");
    one.args(format!("one {seed} {OPTIONS} --print everything").split(' '))
        .env("RAFTKV_MUTANT", "vote-nosync");
    std::fs::write(&events, one.attempt()?.1)?;
    let mut test =
        command("cargo test --locked --test parts page::the_page_of_a_failed_run_works -- --include-ignored");
    let output = test.env("RAFTKV_PAGE_SEED", seed.to_string()).env("RAFTKV_PAGE_EVENTS", events).read()?;
    print!("{output}");
    if output.contains(" 1 passed;") { Ok(()) } else { Err("the test of the page did not run".into()) }
}
