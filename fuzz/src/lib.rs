//! The fuzz targets as ordinary functions.
//!
//! A target takes bytes, returns whether they were valid input, and panics if it finds a bug. The files in
//! `fuzz_targets/` only connect the targets to libFuzzer, which needs nightly Rust. `sim/tests/fuzz_corpus.rs` runs
//! the corpus and all former findings through the same functions with `cargo test`.
//!
//! | target | input | what must hold |
//! |---|---|---|
//! | `frames` | a frame between members | decoded or rejected; encoding and decoding it again changes nothing |
//! | `requests` | a frame from a client or server | the same, and checking the limits does not panic |
//! | `commands` | a log entry, or a list of commands | decoded or rejected; the state machine and its model agree |
//! | `histories` | a recorded history | read or rejected; writing and reading it again changes nothing |
//! | `wal` | a script for a log, with damage; or whole files | same result at each opening; only written entries |
//! | `snapshots` | a snapshot, with damage; or a whole file | rejected, or the original state; installing never panics |
//! | `core` | inputs of one member, and messages of its peers | invariants hold; a refused message changes nothing |
//!
//! The targets `json`, `http2` and `etcd_backups` are in `kv/etcd/src/fuzz.rs`, beside the private parsers that they
//! call. The tests of that crate run their corpus.
//!
//! `RAFTKV_UPDATE=1 cargo test -p raftkv-sim --test parts fuzz_corpus::` writes the seeds of the corpus.

mod commands;
mod core;
mod decode;
#[expect(dead_code, reason = "the tests of the state machine, where it lives, use all of it")]
#[path = "../../kv/tests/state_machine/reference.rs"]
mod reference;
pub mod seeds;
mod snapshots;
mod wal;

/// The definitions that the model needs from the state machine's tests, where its source file is.
mod harness {
    use kv::state_machine::SessionLimits;

    /// Small limits, so that the fuzzer reaches them.
    pub(crate) const LIMITS: SessionLimits =
        SessionLimits { sessions_max: 3, responses_max: 4, response_bytes_max: 300 };
}

/// A target: runs on the input, and returns whether it was valid.
pub type Target = fn(&[u8]) -> bool;

/// All targets, by name.
pub const TARGETS: [(&str, Target); 7] = [
    ("frames", decode::frames),
    ("requests", decode::requests),
    ("commands", commands::commands),
    ("histories", decode::histories),
    ("wal", wal::wal),
    ("snapshots", snapshots::snapshots),
    ("core", core::core),
];

/// Runs the target with this name.
///
/// # Panics
/// There is no such target, or it found a bug.
pub fn run(name: &str, bytes: &[u8]) {
    let target = TARGETS.iter().find(|(known, _)| *known == name);
    let (_, target) = target.unwrap_or_else(|| panic!("there is no target {name}"));
    target(bytes);
}

/// Decodes values from the beginning of `bytes` until one is invalid, at most `max`.
fn list<T: serde::de::DeserializeOwned>(mut bytes: &[u8], max: usize) -> Vec<T> {
    let mut values = Vec::new();
    while values.len() < max && !bytes.is_empty() {
        let Ok((value, rest)) = postcard::take_from_bytes(bytes) else { break };
        values.push(value);
        bytes = rest;
    }
    values
}

/// Encodes values in the form that [`list`] decodes.
fn bytes_of<T: serde::Serialize>(values: &[T]) -> Vec<u8> {
    values.iter().fold(Vec::new(), |bytes, value| {
        postcard::to_extend(value, bytes).expect("a vector has room for everything")
    })
}
