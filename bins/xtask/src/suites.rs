//! Tests that need a tool, a setting or much time.

use std::fs;

use crate::shell::{Result, Run, command, program, root};
use crate::tools;

/// The test of the step `outside`.
const COMPILING: &str = "released::the_examples_of_the_release_compile";

/// The README's command.
pub(crate) fn test(arguments: &[String]) -> Result {
    tools::browser()?;
    command("cargo test --locked --no-fail-fast").args(arguments).run()
}

/// It compiles most of what `library` needs.
pub(crate) fn outside() -> Result {
    crate::releases::unpack()?;
    let output = command("cargo test --locked --test service").arg(COMPILING).read()?;
    print!("{output}");
    if output.contains(" 1 passed;") { Ok(()) } else { Err(format!("there is no test {COMPILING}").into()) }
}

pub(crate) fn library() -> Result {
    command("cargo test --locked --no-fail-fast --test tutorial --test jobs --test upgrade").run()?;
    crate::releases::service(&["healing::", "released::", "--skip", COMPILING].map(str::to_owned))
}

pub(crate) fn helm(filter: &[String]) -> Result {
    command("cargo test --locked --test helm").args(filter).path_from(&tools::kubernetes()?).run()
}

pub(crate) fn golden() -> Result {
    command("cargo test --test consensus golden::").env("RAFTKV_UPDATE", "1").run()
}

pub(crate) fn soak(arguments: &[String]) -> Result {
    command("cargo sim run --count").arg(arguments.first().map_or("5000", String::as_str)).run()?;
    let long = [
        ("RAFTKV_KILL_PUTS", "5000", "kill_leader::"),
        ("RAFTKV_SOAK_KILLS", "2000", "soak::"),
        ("RAFTKV_FLIPS", "20", "flips::"),
    ];
    for (variable, value, filter) in long {
        command("cargo test --release --test processes -- --nocapture")
            .arg(filter)
            .env(variable, value)
            .run()?;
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
