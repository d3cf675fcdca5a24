//! Tries plans: checks whether they still break the rule.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;

use crate::cli::program;
use crate::cli::runner::{Processes, Run, child};
use crate::explain::trace::{self, Fact, Print, Record};
use crate::plan::Plan;
use crate::random::split_mix;
use crate::report::Failure;

/// Identifies a failure, to recognise the same one in another run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Signature {
    pub rule: String,
    /// The source location, if an assertion failed.
    pub place: Option<String>,
    /// The reason, if the rule can be broken for several ones. A cluster can be stuck because of one fault or of quite
    /// another one.
    pub reason: Option<String>,
}

impl Signature {
    pub fn of(failure: &Failure) -> Self {
        let place = failure.detail.split_once("panicked at ").map(|(_, rest)| {
            let place = rest.split_whitespace().next().unwrap_or_default();
            place.trim_end_matches(':').to_owned()
        });
        Self { rule: failure.rule.clone(), place, reason: failure.reason.clone() }
    }
}

impl std::fmt::Display for Signature {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.rule)?;
        if let Some(place) = &self.place {
            write!(f, " at {place}")?;
        }
        match &self.reason {
            None => Ok(()),
            Some(reason) => write!(f, " ({reason})"),
        }
    }
}

/// The failure of a plan.
#[derive(Clone, Debug)]
pub struct Found {
    /// The broken rule, with details.
    pub failure: Failure,
    /// The virtual time of the failure, or of the last event if the process could not report it.
    pub at_ns: Option<u64>,
    /// The timeline of the run.
    pub records: Vec<Record>,
}

/// When the operations of a plan started, and which of its faults were injected. A plan does not tell this: it has only
/// the pauses between operations, and a fault can be skipped.
#[derive(Default)]
pub(super) struct Schedule {
    /// When the chaos phase started, in virtual time.
    pub(super) chaos_ns: Option<u64>,
    /// Whether all faults were healed.
    pub(super) is_healed: bool,
    /// The start of each operation, by its number.
    pub(super) operations: BTreeMap<u32, u64>,
    /// The numbers of the faults.
    pub(super) faults: BTreeSet<u32>,
}

impl Found {
    pub(super) fn schedule(&self) -> Schedule {
        let mut schedule = Schedule::default();
        for Record { at_ns, fact, .. } in &self.records {
            match fact {
                Fact::Phase { name } if name == "chaos" => schedule.chaos_ns = Some(*at_ns),
                Fact::Phase { name } if name == "heal" => schedule.is_healed = true,
                Fact::Invoke { number } => _ = schedule.operations.insert(*number, *at_ns),
                Fact::Fault { stage, number, .. } if stage == "begin" => _ = schedule.faults.insert(*number),
                _ => {}
            }
        }
        schedule
    }
}

/// Runs plans in parallel processes.
pub struct TrialRunner {
    directory: tempfile::TempDir,
    processes: Processes,
    runs_max: u64,
    runs: AtomicU64,
    /// The hashes of plans that did not show the failure.
    known: Mutex<BTreeSet<u64>>,
}

impl TrialRunner {
    /// Creates a runner for at most `runs_max` runs.
    pub fn new(processes: Processes, runs_max: u64) -> std::io::Result<Self> {
        let directory = program::scratch_directory()?;
        let (runs, known) = (AtomicU64::new(0), Mutex::default());
        Ok(Self { directory, processes, runs_max, runs, known })
    }

    /// How many plans were run.
    pub fn runs(&self) -> u64 {
        self.runs.load(Ordering::Relaxed)
    }

    /// Whether the maximum number of tries was reached.
    pub fn is_exhausted(&self) -> bool {
        self.runs() >= self.runs_max
    }

    /// Runs a plan. Returns its failure, if any.
    pub fn run(&self, plan: &Plan) -> Option<Found> {
        let number = self.runs.fetch_add(1, Ordering::Relaxed);
        let path = self.directory.path().join(format!("{number}.json"));
        if let Err(error) = plan.save(&path) {
            panic!("a plan cannot be written down to be tried: {error}");
        }
        let command = child::command(&Run::of_plan(path.clone()), Print::Timeline);
        let end = child::run(command, self.processes.timeout, Print::Nothing);
        // If this fails, the file is removed with its directory.
        let _ = std::fs::remove_file(&path);
        let last_ns = end.records.last().map(|record| record.at_ns);
        let at_ns = end.report.map(|report| report.virtual_ns).or(last_ns);
        Some(Found { failure: end.failure?, at_ns, records: end.records })
    }

    /// Returns the first of `candidates` that fails with this signature. If there is none, tries all of them again
    /// with `seeds` other seeds.
    pub fn first(
        &self,
        candidates: Vec<Plan>,
        signature: &Signature,
        seeds: u64,
    ) -> Option<(usize, Plan, Found)> {
        let count = candidates.len();
        let mut all = candidates;
        for turn in 1..=seeds {
            for at in 0..count {
                let mut other = all[at].clone();
                other.seed = split_mix(other.seed.wrapping_add(turn)) >> 20;
                all.push(other);
            }
        }
        let (at, found) = self.processes.find_first(all.len(), |at| self.attempt(&all[at], signature))?;
        Some((at % count, all.swap_remove(at), found))
    }

    fn attempt(&self, plan: &Plan, signature: &Signature) -> Option<Found> {
        let hash = match serde_json::to_string(plan) {
            Ok(text) => trace::hash(&text),
            Err(error) => panic!("a plan that is no JSON: {error}"),
        };
        if self.is_exhausted() || self.known.lock().contains(&hash) {
            return None;
        }
        let found = self.run(plan).filter(|found| Signature::of(&found.failure) == *signature);
        if found.is_none() {
            self.known.lock().insert(hash);
        }
        found
    }
}
