//! Checks that run no test.

use std::path::Path;

use crate::shell::{Result, Run, command};
use crate::tools;

pub(crate) fn format() -> Result {
    command("cargo fmt --all --check").run()
}

pub(crate) fn clippy() -> Result {
    command("cargo check --locked -p raftkv-raft --no-default-features").run()?;
    command("cargo clippy --locked --workspace --all-targets -- -D warnings").run()?;
    // `--all-targets` leaves out the tests that `cargo test` does not run.
    command("cargo clippy --locked --workspace --test * -- -D warnings").run()
}

pub(crate) fn docs() -> Result {
    command("cargo doc --locked --workspace --no-deps --all-features")
        .env("RUSTDOCFLAGS", "-D warnings")
        .run()
}

pub(crate) fn fix() -> Result {
    command("cargo clippy --workspace --all-targets --fix --allow-dirty --allow-staged").run()?;
    command("cargo fmt --all").run()
}

/// Also checks the types of the Python programs that are not tests, and of the JavaScript of `/ui`.
pub(crate) fn scripts() -> Result {
    const PROGRAMS: &str = "bins/performance/run sim/line-coverage";
    let bin = tools::linters()?;
    let modules = tools::node_modules()?;
    let lint = |line: &str, files: &str| {
        let mut linter = command(line);
        linter.args(files.split_whitespace()).path_from(&bin).env("NODE_PATH", &modules).run()
    };
    let shebang = "^#!/(usr/bin/env bash|bin/sh)$";
    lint("shellcheck", &command("git grep -lE").args([shebang, "--", ".", ":!*.rs", ":!*.md"]).read()?)?;
    lint("ruff check --no-cache", &command(&format!("git ls-files *.py {PROGRAMS}")).read()?)?;
    let mypy = "mypy --python-version 3.15 --cache-dir target/tools/mypy";
    lint(&format!("{mypy} --disallow-untyped-defs --scripts-are-modules"), PROGRAMS)?;
    lint(mypy, ".ci/api.py")?;
    let page = command("git ls-files kv/etcd/src/monitoring/ui/page/*.js").read()?;
    lint(
        "target/tools/javascript/node_modules/.bin/eslint --config .ci/eslint.config.cjs --max-warnings 0",
        &page,
    )?;
    let tsc = "target/tools/javascript/node_modules/.bin/tsc --allowJs --checkJs --strict --noEmit";
    lint(&format!("{tsc} --target es2022 --module es2022 --lib es2022,dom,dom.iterable"), &page)
}

/// It needs no C compiler, and runs nothing.
pub(crate) fn macos() -> Result {
    const TARGET: &str = "aarch64-apple-darwin";
    if !Path::new(command("rustc --print target-libdir --target").arg(TARGET).read()?.trim()).is_dir() {
        command("rustup target add").arg(TARGET).run()?;
    }
    command("cargo check --locked --target-dir target/macos -p raftkv-raft --target").arg(TARGET).run()
}
