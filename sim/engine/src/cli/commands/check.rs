//! `raftkv-sim check`: checks whether recorded histories are linearizable.

use std::error::Error;
use std::fs::File;
use std::io::{self, BufReader};
use std::path::{Path, PathBuf};

use crate::check::checker::{self, Verdict};
use crate::check::history::History;

/// Checks whether recorded histories are linearizable.
///
/// A history is a file of JSON lines: {"process":3,"type":"invoke","f":"put","key":"x","value":"1"}, then
/// {"process":3,"type":"ok"}; see docs/reference/simulator-formats.md#histories. Exit codes: 0 all are linearizable, 1 some
/// are not, 2 some could not be read, 3 some could not be decided. If several apply: 2 before 1 before 3.
#[derive(Debug, clap::Args)]
pub struct Arguments {
    /// The histories; `-` is standard input.
    #[arg(required = true, value_name = "FILE")]
    files: Vec<PathBuf>,
    /// Give up on a key after trying this many calls, one after the other. Each may take about 100 bytes of memory.
    #[arg(long, value_name = "N", default_value_t = 20_000_000)]
    steps: u64,
}

/// Checks the files. Returns the exit code.
pub fn run(arguments: &Arguments) -> u8 {
    let codes = arguments.files.iter().map(|file| check(file, arguments.steps));
    codes.max_by_key(|code| [0, 3, 1, 2].iter().position(|other| other == code)).unwrap_or_default()
}

/// Checks one file, prints the verdict and returns its exit code.
fn check(file: &Path, steps_max: u64) -> u8 {
    let shown = file.display();
    let history = match read(file) {
        Ok(history) => history,
        Err(error) => {
            eprintln!("{shown}: {error}");
            return 2;
        }
    };
    let operations = history.operations().len();
    if operations == 0 {
        eprintln!("warning: {shown} has no operations, so it proves nothing");
    }
    match checker::check(&history, steps_max) {
        Verdict::Linearizable => {
            println!("{shown}: linearizable ({operations} operations)");
            0
        }
        Verdict::NotLinearizable(found) => {
            print!("{shown}: not linearizable ({operations} operations)\n{}", found.text);
            1
        }
        Verdict::Undecided => {
            println!("{shown}: not decided within {steps_max} steps; allow more with --steps");
            3
        }
    }
}

fn read(file: &Path) -> Result<History, Box<dyn Error>> {
    if file == Path::new("-") {
        return Ok(History::read(io::stdin().lock())?);
    }
    Ok(History::read(BufReader::new(File::open(file)?))?)
}
