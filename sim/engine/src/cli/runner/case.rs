//! Saves a failing run for debugging: its plan, and a page that shows the run.

use std::collections::BTreeSet;
use std::error::Error;
use std::path::{Path, PathBuf};
use std::time::Duration;

use parking_lot::Mutex;

use super::{Run, SeedOrPlan, child};
use crate::explain::Timeline;
use crate::explain::page;
use crate::explain::trace::Print;
use crate::plan::Plan;

/// Writes the page of a run.
pub fn write_page(path: &Path, run: &Run, timeline: &Timeline) -> Result<(), String> {
    let page = page::html(timeline, &run.source.to_string(), &child::reproduce(run));
    std::fs::write(path, page).map_err(|error| format!("{}: {error}", path.display()))
}

/// Chooses a name for the files of a run, and adds it to those that are `taken` in this sweep. It skips the name of any other plan in
/// `directory`, which a user may have edited.
fn free_name(run: &Run, plan: &Plan, directory: &Path, taken: &mut BTreeSet<String>) -> String {
    let has_other_plan = |name: &str| {
        let path = plan_path(directory, name);
        path.exists() && !Plan::load(&path).is_ok_and(|saved| saved == *plan)
    };
    let stem = match &run.source {
        SeedOrPlan::Seed(seed) => seed.to_string(),
        SeedOrPlan::Plan(path) => path.file_stem().unwrap_or_default().to_string_lossy().into_owned(),
    };
    let mut name = stem.clone();
    let mut number = 1;
    while has_other_plan(&name) || !taken.insert(name.clone()) {
        number += 1;
        name = format!("{stem}-{number}");
    }
    name
}

fn plan_path(directory: &Path, name: &str) -> PathBuf {
    directory.join(format!("{name}.plan.json"))
}

/// Repeats a failing run, and writes its plan and its page to `directory`. Returns the path of the page.
pub fn write(run: &Run, timeout: Duration, directory: &Path) -> Result<PathBuf, Box<dyn Error>> {
    write_in_sweep(run, &Mutex::default(), timeout, directory)
}

/// The same beside other runs, whose files have `taken` some names.
pub(super) fn write_in_sweep(
    run: &Run,
    taken: &Mutex<BTreeSet<String>>,
    timeout: Duration,
    directory: &Path,
) -> Result<PathBuf, Box<dyn Error>> {
    std::fs::create_dir_all(directory)?;
    let mut plan = run.plan()?;
    // Without its planted bug, the plan would pass.
    plan.mutant = plan.mutant.or_else(|| std::env::var("RAFTKV_MUTANT").ok().filter(|id| !id.is_empty()));
    let name = free_name(run, &plan, directory, &mut taken.lock());
    plan.save(&plan_path(directory, &name))?;
    let end = child::run(child::command(run, Print::WithLogs), timeout, Print::Nothing);
    let page = directory.join(format!("{name}.html"));
    write_page(&page, run, &end.timeline())?;
    Ok(page)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::program;
    use crate::scenario::Fixed;

    #[test]
    fn an_edited_plan_keeps_its_file() {
        let directory = program::scratch_directory().unwrap();
        let run = Run::of_plan("a.json".into());
        let mut plan = Plan::draw(1, Fixed::default());
        plan.save(&plan_path(directory.path(), "a")).unwrap();
        assert_eq!(free_name(&run, &plan, directory.path(), &mut BTreeSet::new()), "a");
        plan.seed += 1;
        assert_eq!(free_name(&run, &plan, directory.path(), &mut BTreeSet::new()), "a-2");
    }
}
