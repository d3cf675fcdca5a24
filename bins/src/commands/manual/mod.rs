//! `raftkv manual`: man pages and shell completions, made from the definition of the command line.

use std::io;
use std::path::Path;
use std::process::ExitCode;

use clap::CommandFactory;
use clap_complete::Shell;

use crate::cli::{Cli, ManualArgs};
use crate::failure::Failure;

pub(crate) fn manual(ManualArgs { dir }: &ManualArgs) -> Result<ExitCode, Failure> {
    write(dir).map_err(|error| Failure::NotDone(format!("cannot write to {}: {error}", dir.display())))?;
    Ok(ExitCode::SUCCESS)
}

fn write(dir: &Path) -> io::Result<()> {
    let (man, completions) = (dir.join("man"), dir.join("completions"));
    std::fs::create_dir_all(&man)?;
    std::fs::create_dir_all(&completions)?;
    for shell in [Shell::Bash, Shell::Fish, Shell::Zsh] {
        clap_complete::generate_to(shell, &mut Cli::command(), "raftkv", &completions)?;
    }
    clap_mangen::generate_to(Cli::command(), man)
}

#[cfg(test)]
mod tests;
