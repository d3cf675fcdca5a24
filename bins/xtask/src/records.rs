//! What the steps of a tier leave in `target/ci` or `target/full`, for later steps and for the summary.
//!
//! | file | content |
//! |---|---|
//! | `STEP.log` | the output of a step that has run beside others |
//! | `STEP.counts` | the work that its tests have reported, for the budget |
//! | `passed` | each test that has passed in this run, with its CPU time |
//! | `STEP.error` | why it has failed |

use std::fs::{self, File};
use std::io::Write;
use std::path::PathBuf;

use crate::shell::{Result, root};
use crate::tier::Tier;

/// The variable with the path of `STEP.counts`.
pub(crate) const COUNTS: &str = "RAFTKV_COUNTS";
/// The variable with the path of `passed`. A task that runs by itself does not have it.
pub(crate) const PASSED: &str = "RAFTKV_PASSED";
/// The variable with the path of `STEP.error`.
pub(crate) const ERROR: &str = "RAFTKV_STEP_ERROR";
/// The variable that is set if this run has the step `test`, whose failure would fail the run.
pub(crate) const HAS_CARGO_TEST: &str = "RAFTKV_HAS_CARGO_TEST";

pub(crate) fn path(tier: Tier, name: &str) -> PathBuf {
    root().join(format!("target/{tier}/{name}"))
}

pub(crate) struct Passed {
    pub(crate) test: String,
    pub(crate) cpu_seconds: f64,
}

impl Passed {
    pub(crate) fn record(&self) -> Result {
        if let Some(path) = std::env::var_os(PASSED) {
            // One write for the whole line, because several steps append to the file.
            let line = format!("{:.2} {}\n", self.cpu_seconds, self.test);
            File::options().append(true).open(path)?.write_all(line.as_bytes())?;
        }
        Ok(())
    }

    pub(crate) fn read_all(path: PathBuf) -> Result<Vec<Self>> {
        let parse = |line: &str| {
            let (seconds, test) = line.split_once(' ')?;
            Some(Self { test: test.to_owned(), cpu_seconds: seconds.parse().ok()? })
        };
        Ok(fs::read_to_string(path)?.lines().filter_map(parse).collect())
    }
}
