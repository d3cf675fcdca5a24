//! The checked-in Rust code for the gRPC definitions.

use crate::shell::{Result, Run, command, fresh_dir};

const CHECKED_IN: &str = "kv/etcd/proto/generated";
const FRESH: &str = "target/generated";

fn generate() -> Result {
    // With `--workspace`, it shares most dependencies with the tests and with clippy.
    command("cargo build --quiet --locked --workspace --bin raftkv-proto-generator").run()?;
    command("target/debug/raftkv-proto-generator").arg(fresh_dir(FRESH)?).run()
}

pub(crate) fn rewrite() -> Result {
    generate()?;
    command("cp -R").arg(format!("{FRESH}/.")).arg(fresh_dir(CHECKED_IN)?).run()
}

pub(crate) fn check() -> Result {
    generate()?;
    let compared = command("diff --recursive --brief").args([CHECKED_IN, FRESH]).run();
    compared.map_err(|_| format!("{CHECKED_IN} is stale; run `cargo xtask generate`").into())
}
