//! The size of a test in each tier. `CONTRIBUTING.md` describes the tiers.

use std::fmt::Display;
use std::fs::File;
use std::io::Write;
use std::panic::Location;

/// How many cases a loop runs in `cargo test`, in CI, and in `cargo xtask full`. `RAFTKV_TIER` names the tier.
///
/// Call it once for each loop, because each call counts toward the budget of its source file.
#[track_caller]
pub fn cases<N: Display>(quick: N, ci: N, full: N) -> N {
    let cases = match std::env::var("RAFTKV_TIER").unwrap_or_default().as_str() {
        "" | "quick" => quick,
        "ci" => ci,
        "full" => full,
        other => panic!("RAFTKV_TIER must be quick, ci or full, and is {other:?}"),
    };
    count(&format!("cases in {}", Location::caller().file()), &cases);
    cases
}

/// Reports work to `cargo xtask budget`, which names a file for it in `RAFTKV_COUNTS`.
pub fn count(what: &str, number: impl Display) {
    if let Some(path) = std::env::var_os("RAFTKV_COUNTS") {
        // One write for the whole line, because many processes append to the file.
        let line = format!("{what} = {number}\n");
        File::options().create(true).append(true).open(path).unwrap().write_all(line.as_bytes()).unwrap();
    }
}
