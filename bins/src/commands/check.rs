//! `raftkv check`: verifies a whole data directory. Writes nothing into it.

use std::path::Path;
use std::process::ExitCode;

use kv::recovery::{self, Finding};
use serde_json::{Value, json};

use crate::cli::CheckArgs;
use crate::commands::recover::{data_dir, expect_dir, failed, throttled};
use crate::commands::temporary::{exit_at_panic, temporary_dir};
use crate::commands::yes_if;
use crate::failure::{Failure, NEGATIVE};
use crate::output::json::damaged_version;
use crate::output::{print, print_json};

pub(crate) fn check(args: &CheckArgs, as_json: bool) -> Result<ExitCode, Failure> {
    expect_dir(&args.dir)?;
    let temporary = temporary_dir(&args.temp_dir.clone().unwrap_or_else(std::env::temp_dir))?;
    let path = args.dir.clone();
    let dir = data_dir(&path).with_temporary_dir(temporary.path().to_owned());
    let on_panic = move |findings: Vec<Finding>| {
        let _ = report(&path, &findings, as_json);
        exit_at_panic(NEGATIVE);
    };
    let findings =
        recovery::check(&dir, &mut throttled(|step| eprintln!("{step}")), on_panic).map_err(failed)?;
    report(&args.dir, &findings, as_json)?;
    Ok(yes_if(findings.is_empty()))
}

fn report(dir: &Path, findings: &[Finding], as_json: bool) -> Result<(), Failure> {
    if as_json {
        let finding = |Finding { path, what, version, .. }: &Finding| json!({ "file": path.display().to_string(), "what": what, "value": version.as_ref().map(damaged_version) });
        let damage: Value = findings.iter().map(finding).collect();
        return print_json(
            &json!({ "data_dir": dir.display().to_string(), "intact": findings.is_empty(), "damage": damage }),
        );
    }
    for Finding { path, what, .. } in findings {
        print(format!("{}: {what}", path.display()).as_bytes())?;
    }
    let verdict = match findings {
        [] => "is intact",
        _ => {
            "is damaged. Keep its files. Start the member: it repairs what it can, and its log names the rest. If no majority can \
             run or elect a leader, stop all members and use `raftkv recover` with all their data directories"
        }
    };
    print(format!("{} {verdict}", dir.display()).as_bytes())
}
