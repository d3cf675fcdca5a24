//! Runs the fuzzer's corpus and all its former findings through the targets, without the fuzzer.

use std::fs;
use std::path::{Path, PathBuf};

#[allow(
    dead_code,
    unreachable_pub,
    reason = "the library of the package `fuzz`, which is not a member of the workspace"
)]
#[path = "../../fuzz/src/lib.rs"]
mod fuzz;

use fuzz::{TARGETS, seeds};

fn inputs(kind: &str, target: &str) -> Vec<PathBuf> {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("../fuzz").join(kind).join(target);
    let Ok(found) = fs::read_dir(dir) else { return Vec::new() };
    let mut paths: Vec<PathBuf> = found.map(|entry| entry.unwrap().path()).collect();
    paths.sort();
    paths
}

/// If a target panics, the output before the panic names the file.
#[test]
fn the_corpus_and_the_regressions_pass() {
    for (name, target) in TARGETS {
        for path in inputs("corpus", name).into_iter().chain(inputs("regressions", name)) {
            println!("{}", path.display());
            target(&fs::read(&path).unwrap());
        }
    }
}

/// If an encoding changes, write new seeds: `RAFTKV_UPDATE=1 cargo test -p raftkv-sim --test parts fuzz_corpus::`.
#[test]
fn the_corpus_contains_valid_seeds() {
    for (name, target) in TARGETS {
        let seeds = seeds::of(name);
        assert!(seeds.len() >= 2, "{name}");
        let corpus = Path::new(env!("CARGO_MANIFEST_DIR")).join("../fuzz/corpus").join(name);
        for (seed, bytes) in seeds {
            let path = corpus.join(seed);
            if std::env::var_os("RAFTKV_UPDATE").is_some() {
                fs::create_dir_all(&corpus).unwrap();
                fs::write(&path, &bytes).unwrap();
            }
            assert!(
                fs::read(&path).unwrap_or_default() == bytes,
                "{} differs from the seed that this build writes",
                path.display()
            );
            // A whole frame is one of the few inputs that are also parsed without their checksum.
            assert!(target(&bytes) || seed == "framed", "{} cannot be decoded", path.display());
        }
    }
}
