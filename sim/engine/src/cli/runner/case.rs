//! Saves a failing run for debugging: its plan, and a page that shows the run.

use std::collections::BTreeSet;
use std::error::Error;
use std::path::{Path, PathBuf};
use std::time::Duration;

use super::{Run, SeedOrPlan, child};
use crate::explain::Timeline;
use crate::explain::page;
use crate::explain::trace::Print;

/// Writes the page of a run.
pub fn write_page(path: &Path, run: &Run, timeline: &Timeline) -> Result<(), String> {
    let page = page::html(timeline, &run.source.to_string(), &child::reproduce(run));
    std::fs::write(path, page).map_err(|error| format!("{}: {error}", path.display()))
}

/// Chooses a name for the files of a run, and adds it to those that are `taken`. Plans in two directories can have the same name.
pub fn unique_name(run: &Run, taken: &mut BTreeSet<String>) -> String {
    let stem = match &run.source {
        SeedOrPlan::Seed(seed) => seed.to_string(),
        SeedOrPlan::Plan(path) => path.file_stem().unwrap_or_default().to_string_lossy().into_owned(),
    };
    let mut name = stem.clone();
    let mut number = 1;
    while !taken.insert(name.clone()) {
        number += 1;
        name = format!("{stem}-{number}");
    }
    name
}

/// Repeats a failing run, and writes its plan and its page to `directory`. Returns the path of the page.
pub fn write(run: &Run, name: &str, timeout: Duration, directory: &Path) -> Result<PathBuf, Box<dyn Error>> {
    std::fs::create_dir_all(directory)?;
    let mut plan = run.plan()?;
    // Without its planted bug, the plan would pass.
    plan.mutant = plan.mutant.or_else(|| std::env::var("RAFTKV_MUTANT").ok().filter(|id| !id.is_empty()));
    plan.save(&directory.join(format!("{name}.plan.json")))?;
    let end = child::run(child::command(run, Print::WithLogs), timeout, Print::Nothing);
    let page = directory.join(format!("{name}.html"));
    write_page(&page, run, &end.timeline())?;
    Ok(page)
}
