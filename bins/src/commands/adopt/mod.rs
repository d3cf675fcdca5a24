//! `raftkv adopt`: prepares the cut on one machine of etcd. It only reads etcd, and writes to the directory in `--out`.
//!
//! | file | job |
//! |---|---|
//! | `access` | finds a way to reach etcd |
//! | `obstacles` | what cannot be carried over |
//! | `plan` | raftkv's settings, and the changes to etcd's |
//! | `steps` | the files and commands for a process, a unit or a manifest |
//! | `check` | `--check`, after these steps |

pub(super) mod access;
mod check;
mod obstacles;
mod plan;
mod steps;

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use serde_json::json;

use crate::cli::{AdoptArgs, SourceArgs};
use crate::commands::yes_if;
use crate::etcd_settings::{EtcdSettings, Flags};
use crate::failure::Failure;
use crate::output::{print, print_json, terminal};
use obstacles::Obstacle;
use plan::Plan;

/// The name of raftkv's settings in the directory of `--out`.
const SETTINGS_FILE: &str = "raftkv.yaml";

/// What the command has found.
#[derive(Default)]
struct Outcome {
    obstacles: Vec<Obstacle>,
    notes: Vec<String>,
    /// Empty if there is an obstacle.
    steps: Vec<String>,
}

pub(crate) async fn adopt(args: &AdoptArgs, as_json: bool) -> Result<ExitCode, Failure> {
    let out = absolute(&args.out)?;
    if args.check {
        return check::check(&out.join(SETTINGS_FILE), as_json).await;
    }
    let Outcome { obstacles, notes, steps } = prepare(args, &out).await?;
    let obstacles: Vec<String> = obstacles.iter().map(Obstacle::to_string).collect();
    if as_json {
        print_json(
            &json!({ "obstacles": obstacles, "notes": notes, "steps": steps, "out": out.display().to_string() }),
        )?;
        return Ok(yes_if(obstacles.is_empty()));
    }
    for (kind, lines) in [("note", &notes), ("cannot be carried over", &obstacles)] {
        lines.iter().try_for_each(|line| print(format!("{kind}: {}", terminal::message(line)).as_bytes()))?;
    }
    if obstacles.is_empty() {
        print(
            format!(
                "Nothing has changed yet. These steps are also in {}:\n",
                out.join("steps.txt").display()
            )
            .as_bytes(),
        )?;
        numbered(&steps).lines().try_for_each(|line| print(terminal::message(line).as_bytes()))?;
    } else {
        print(b"Nothing has changed, and no steps are written.")?;
    }
    Ok(yes_if(obstacles.is_empty()))
}

async fn prepare(args: &AdoptArgs, out: &Path) -> Result<Outcome, Failure> {
    let etcd = EtcdSettings::read(&args.origin)?;
    let mut outcome =
        Outcome { obstacles: obstacles::in_settings(&etcd), notes: etcd.without_effect(), steps: Vec::new() };
    if !outcome.obstacles.is_empty() {
        return Ok(outcome);
    }
    let given = SourceArgs {
        source: Vec::new(),
        source_cacert: args.source_cacert.as_deref().map(absolute).transpose()?,
        source_cert: args.source_cert.as_deref().map(absolute).transpose()?,
        source_key: args.source_key.as_deref().map(absolute).transpose()?,
        source_user: args.source_user.clone(),
        source_password_file: args.source_password_file.as_deref().map(absolute).transpose()?,
    };
    let access = access::find(&etcd, &given).await?;
    let plan = Plan::new(&etcd, &access, &absolute(&args.data_dir)?, args.port_offset).await?;
    outcome.notes.extend(plan.notes.iter().cloned());
    outcome.obstacles = obstacles::in_plan(&plan, &access);
    outcome.obstacles.extend(obstacles::in_cluster(&etcd, &access).await?);
    if outcome.obstacles.is_empty() {
        outcome.obstacles = obstacles::in_data(&plan, &access).await?;
    }
    if outcome.obstacles.is_empty() {
        write_settings(out, &plan.settings)?;
        outcome.steps = steps::write(&etcd, &plan, out)?;
        write(out, "steps.txt", &numbered(&outcome.steps))?;
    }
    Ok(outcome)
}

fn numbered(steps: &[String]) -> String {
    steps
        .iter()
        .zip(1..)
        .map(|(step, number)| format!("{number}. {}\n", step.replace('\n', "\n     ")))
        .collect()
}

pub(super) fn absolute(path: &Path) -> Result<PathBuf, Failure> {
    std::path::absolute(path).map_err(|error| Failure::NotDone(format!("{}: {error}", path.display())))
}

/// Writes a file for `raftkv serve --config-file`, and returns its path.
pub(super) fn write_settings(out: &Path, settings: &Flags) -> Result<PathBuf, Failure> {
    // A string of JSON is one of YAML too.
    let lines: String = settings.iter().map(|(flag, value)| format!("{flag}: {}\n", json!(value))).collect();
    write(out, SETTINGS_FILE, &format!("# For `raftkv serve --config-file`. Each key is a flag.\n{lines}"))
}

fn write(out: &Path, name: &str, content: &str) -> Result<PathBuf, Failure> {
    let path = out.join(name);
    match std::fs::create_dir_all(out).and_then(|()| std::fs::write(&path, content)) {
        Ok(()) => Ok(path),
        Err(error) => Err(Failure::NotDone(format!("cannot write {}: {error}", path.display()))),
    }
}
