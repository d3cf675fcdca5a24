//! Keeps the tests cheap: compares counts of their work with the limits in `.ci/budget.txt`.
//!
//! Times vary with the machine and its load. These counts depend only on the commit and the toolchain.

mod counts;
mod limits;

use std::fs;

use crate::runner::Suite;
use crate::shell::{self, Result};
use crate::tier::Tier;
use limits::Limits;

const FILE: &str = ".ci/budget.txt";

/// Judges this task's tier, which consists of these suites and steps. CI's includes the quick one.
pub(crate) fn run(arguments: &[String], suites: &[&Suite], steps: &[&str]) -> Result {
    let rewrites = match arguments {
        [] => false,
        [word] if word == "write" => true,
        _ => return Err("the only argument is `write`".into()),
    };
    let text = fs::read_to_string(FILE).map_err(|error| format!("{FILE}: {error}"))?;
    let mut limits = Limits::parse(&text).map_err(|error| format!("{FILE}: {error}"))?;
    let tiers = match Tier::of_this_task() {
        Tier::Full => vec![(Tier::Full, counts::of_full(suites, steps)?)],
        _ => vec![(Tier::Quick, counts::of_quick()?), (Tier::Ci, counts::of_ci(suites, steps)?)],
    };
    let mut violations = Vec::new();
    for (tier, counts) in &tiers {
        if rewrites {
            limits.adjust(*tier, counts);
        }
        print!("{}", limits.table(*tier, counts));
        if let Some(name) = counts.unknown {
            println!("{tier}: only `.ci/run` judges the {name}, because its build differs");
        }
        violations.extend(limits.violations(*tier, counts));
    }
    if rewrites {
        fs::write(FILE, limits.to_string())?;
    }
    if violations.is_empty() {
        return Ok(());
    }
    let variable = match Tier::of_this_task() {
        Tier::Full => "RAFTKV_TIER=full ",
        _ if shell::inlines() => "CI=true ",
        _ => "",
    };
    Err(format!(
        "\n{}\nPay for more work with a saving. Or move these limits with `{variable}cargo xtask budget write`, in a commit of its \
         own that says why.",
        violations.join("\n")
    )
    .into())
}
