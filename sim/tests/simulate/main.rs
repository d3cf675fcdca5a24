//! Simulated runs of the store, as tests.
//!
//! A normal build cannot simulate. So this target is compiled twice: in a normal build, its only test calls cargo again with the
//! simulator's configuration. `cargo test` runs `short`, and `cargo xtask sweeps` the other modules.

#[cfg(madsim)]
mod program;
#[cfg(madsim)]
mod short;
#[cfg(madsim)]
mod sweeps;
#[cfg(madsim)]
mod tools;

#[cfg(not(madsim))]
#[test]
fn simulated_clusters() {
    let mut cargo = std::process::Command::new(std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
    cargo.current_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/.."));
    // These would override the flags and the target directory of .cargo/madsim.toml.
    for variable in [
        "RUSTFLAGS",
        "CARGO_ENCODED_RUSTFLAGS",
        "CARGO_BUILD_RUSTFLAGS",
        "CARGO_TARGET_DIR",
        "CARGO_BUILD_TARGET_DIR",
    ] {
        cargo.env_remove(variable);
    }
    cargo.args(["test", "--config", ".cargo/madsim.toml"]);
    if !std::env::var("RAFTKV_SIM_OPTIMISED").is_ok_and(|value| value == "1") {
        cargo.args(["--config", ".cargo/unoptimised.toml"]);
    }
    cargo.args(["--profile", "sim", "-p", "raftkv-sim", "--test", "simulate"]);
    assert!(cargo.status().unwrap().success(), "see the output of the simulator's build above");
}
