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
    let prefix = bin.parent().expect("bin has a parent");
    let lint = |line: &str, files: &str| {
        let mut linter = command(line);
        linter.args(files.split_whitespace()).path_from(&bin).env("CONDA_PREFIX", prefix);
        linter.env("NODE_PATH", prefix.join("lib/node_modules/eslint/node_modules")).run()
    };
    let shebang = "^#!/(usr/bin/env bash|bin/sh)$";
    lint("shellcheck", &command("git grep -lE").args([shebang, "--", ".", ":!*.rs", ":!*.md"]).read()?)?;
    lint("ruff check --no-cache", &command(&format!("git ls-files *.py {PROGRAMS}")).read()?)?;
    lint("mypy --disallow-untyped-defs --scripts-are-modules --cache-dir target/tools/mypy", PROGRAMS)?;
    lint("mypy --cache-dir target/tools/mypy", ".ci/api.py")?;
    let page = command("git ls-files kv/etcd/src/monitoring/ui/page/*.js").read()?;
    lint("eslint --config .ci/eslint.config.cjs --max-warnings 0", &page)?;
    let tsc = "tsc --allowJs --checkJs --strict --noEmit --target es2022 --module es2022";
    lint(&format!("{tsc} --lib es2022,dom,dom.iterable"), &page)
}

/// It needs no C compiler, and runs nothing. Without the target's standard library, it takes a toolchain from conda-forge.
pub(crate) fn macos() -> Result {
    const TARGET: &str = "aarch64-apple-darwin";
    // conda-forge has no library for this target in 1.95.
    const VERSION: &str = "1.96.0";
    let mut check = command("cargo check --locked --target-dir target/macos -p raftkv-raft --target");
    if !Path::new(command("rustc --print target-libdir --target").arg(TARGET).read()?.trim()).is_dir() {
        let toolchain = tools::conda("macos", &format!("rust={VERSION} rust-std-{TARGET}={VERSION}"));
        check.path_from(&toolchain.map_err(|error| format!("{error}; or run `rustup target add {TARGET}`"))?);
    }
    check.arg(TARGET).run()
}
