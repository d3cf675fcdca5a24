//! Counts how many simulated runs hit each coverage point: see `raft/src/coverage.rs`.

#[cfg(madsim)]
use crate::report::Counts;

/// The names of all coverage points, one per line, sorted.
const LIST: &str = include_str!("../../coverage.txt");

/// All coverage points.
pub fn all() -> impl Iterator<Item = &'static str> {
    LIST.lines()
}

/// The coverage points that this process hit, each counted once.
#[cfg(madsim)]
pub fn of_this_process() -> Counts {
    raft::coverage_points_hit().into_iter().map(|id| (id.to_owned(), 1)).collect()
}
