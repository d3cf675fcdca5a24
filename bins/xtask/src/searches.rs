//! Searches for new failures. They draw new seeds and inputs, so they are in no tier.

use std::fs;

use crate::shell::{Result, Run, command, program, root};
use crate::tools;

pub(crate) fn soak(arguments: &[String]) -> Result {
    command("cargo sim run --count").arg(arguments.first().map_or("5000", String::as_str)).run()?;
    // A saved plan does not prove that random runs still find its bug.
    command("cargo sim mutants --starts 1").run()?;
    let long = [
        ("RAFTKV_KILL_PUTS", "5000", "--test three_nodes"),
        ("RAFTKV_SOAK_KILLS", "2000", "--test processes soak::"),
        ("RAFTKV_FLIPS", "20", "--test processes flips::"),
    ];
    for (variable, value, tests) in long {
        command(&format!("cargo test --release {tests} -- --nocapture")).env(variable, value).run()?;
    }
    let mut soup = command("cargo test --config profile.dev.opt-level=2 --test consensus soup::");
    soup.env("SOUP_SCHEDULES", "1000000").run()
}

/// New inputs go to `target/fuzz`; the corpus in the checkout does not change.
pub(crate) fn fuzz(arguments: &[String]) -> Result {
    let seconds: u64 =
        arguments.first().map_or(Ok(600), |it| it.parse()).map_err(|_| "SECONDS come first")?;
    let mut targets = arguments.get(1..).unwrap_or_default().to_vec();
    if targets.is_empty() {
        for entry in fs::read_dir("fuzz/corpus")? {
            targets.push(entry?.file_name().to_string_lossy().into_owned());
        }
    }
    let version =
        command("rustc +nightly -vV").read().map_err(|_| "run `rustup toolchain install nightly`")?;
    let host = version.lines().find_map(|line| line.strip_prefix("host: ")).ok_or("rustc names no host")?;
    if tools::find("cargo-fuzz").is_none() {
        command("cargo install --quiet --locked --root target/tools cargo-fuzz").run()?;
    }
    for target in targets {
        // Sanitizers look for memory errors, and the fuzzed code contains no unsafe code.
        let mut build = command("cargo +nightly fuzz build --fuzz-dir fuzz --sanitizer none");
        build.arg(&target).path_from(&root().join("target/tools/bin")).run()?;
        let found = format!("target/fuzz/{target}");
        fs::create_dir_all(format!("{found}/corpus"))?;
        let log = fs::File::create(format!("{found}/log"))?;
        let mut fuzzer = program(format!("fuzz/target/{host}/release/{target}"));
        fuzzer.args([
            format!("{found}/corpus"),
            format!("fuzz/corpus/{target}"),
            format!("-artifact_prefix={found}/"),
        ]);
        fuzzer.args([&format!("-max_total_time={seconds}"), "-max_len=4096", "-timeout=10"]).stderr(log);
        fuzzer.run().map_err(|error| format!("{error}\n{found}/ has the log and the input"))?;
    }
    Ok(())
}
