//! Races in a plan: a job or a stream is held at one of its [steps], while competing events complete.
//!
//! A step and one such event are a *pair*. Steps are marked in the source of the nodes, so a new one joins all pairs by itself.

use clap::ValueEnum;
use serde::{Deserialize, Serialize};

use crate::random::Random;
use crate::scenario::Scenario;

/// How many races a run has, if it has any.
const RACES: usize = 10;
/// With slower steps, a snapshot takes many seconds.
const SNAPSHOT_STEP_NS_MAX: u64 = 20_000_000;
/// How many of 1,000 races have each rival that can be combined with others.
const RIVAL_PER_MILLE: u32 = 550;
/// Each event that ends the job is in one of so many races.
const RACES_PER_ENDING: u64 = 8;
/// In how many of 1,000 races the events come in a random order.
const SHUFFLED_PER_MILLE: u32 = 300;

/// The names of all steps, as `job/what-has-happened`.
pub fn steps() -> impl Iterator<Item = &'static str> {
    include_str!("../../steps.txt").lines()
}

/// The job or stream that a step belongs to.
pub fn job_of(step: &str) -> &str {
    step.split_once('/').map_or(step, |(job, _)| job)
}

/// What a plan lacks if its nodes have not reached a step.
pub(crate) fn needs(step: &str, scenario: &Scenario, has_etcd_api: bool) -> &'static str {
    let job = job_of(step);
    let is_of_etcd_api = ["range", "range-stream", "backup", "etcd-backup", "hash", "lock"].contains(&job);
    if !has_etcd_api && (is_of_etcd_api || job == "compaction") {
        return "a format of 9 or more";
    }
    let sends_snapshots = scenario.nodes >= 3 && scenario.storage.retain_log_bytes == 0;
    match job {
        _ if is_of_etcd_api => "a call of etcd's API that gets so far: try another seed, with skips at 0",
        "watch-parts" => "small parts: set extreme in the scenario, with skips at 0",
        "compaction" => "an automatic compaction: try another seed, with skips at 0",
        "transfer" | "load" if !sends_snapshots => "three nodes or more, and a retain_log_bytes of 0",
        _ => "its job to run often: try a smaller checkpoint_bytes or another seed, with skips at 0",
    }
}

/// The events that a `SideRace` draws for a step. `None` for the steps that plans name.
pub fn side_rivals(step: &str) -> Option<&'static [Rival]> {
    match job_of(step) {
        // The first two happen at the source.
        "follow" => Some(&[Rival::Compaction, Rival::Users, Rival::Leader, Rival::Restart]),
        "switch" | "healing" | "discard" => Some(&[Rival::Leader, Rival::Restart]),
        _ => None,
    }
}

/// One hold, and what happens meanwhile.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Race {
    /// The first node that reaches this step is held there.
    pub step: String,
    /// How many times the step is passed before the hold.
    #[serde(default)]
    pub skips: u8,
    /// These complete one after the other.
    pub rivals: Vec<Rival>,
    /// For the choices of this race, so that it stays the same when others are removed.
    pub seed: u64,
}

/// An event that competes with a held job on its node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ValueEnum)]
#[serde(rename_all = "snake_case")]
pub enum Rival {
    /// Keys are overwritten and deleted, and the whole history is compacted.
    Compaction,
    /// The node writes a snapshot.
    Snapshot,
    /// The node falls behind, and replaces its state by the leader's snapshot.
    Install,
    /// The node gets the leadership, or gives it up.
    Leader,
    /// A role changes. If a stream is held, authentication is enabled instead, so its anonymous caller loses the right to it.
    Users,
    /// One of the node's values is damaged, and fetched again.
    Repair,
    /// Another voter becomes a learner.
    Members,
    /// The node loses power, and starts again.
    Restart,
    /// The node is asked to stop. It waits for the job, so the hold ends soon afterwards.
    Shutdown,
}

impl Rival {
    pub const fn name(self) -> &'static str {
        match self {
            Self::Compaction => "compaction",
            Self::Snapshot => "snapshot",
            Self::Install => "install",
            Self::Leader => "leader",
            Self::Users => "users",
            Self::Repair => "repair",
            Self::Members => "members",
            Self::Restart => "restart",
            Self::Shutdown => "shutdown",
        }
    }

    /// Whether it ends the node's process, and so must come last.
    pub const fn ends_process(self) -> bool {
        matches!(self, Self::Restart | Self::Shutdown)
    }

    /// Whether a job that is held at `step` may never go on after this event.
    pub fn ends_job_at(self, step: &str) -> bool {
        self.ends_process() || (self == Self::Users && checks_each_part(step))
    }

    /// Why this event cannot complete while a job is held at `step`, if that is so.
    pub fn why_impossible(self, step: &str) -> Option<&'static str> {
        match (job_of(step), self) {
            ("snapshot" | "load", Self::Snapshot | Self::Install) => {
                Some("one thread writes and loads all snapshots")
            }
            ("transfer", Self::Install) if step == "transfer/all-received" => {
                Some("a node receives one snapshot at a time")
            }
            (_, Self::Snapshot) if awaits_snapshot(step) => {
                Some("a node that awaits a snapshot applies no entries")
            }
            ("repair", Self::Repair) => Some("one task repairs all values"),
            ("scrub" | "snapshot-scrub", Self::Repair) => {
                Some("one thread checks the files and searches for copies of values")
            }
            _ => None,
        }
    }
}

/// Whether a node that is held at this step needs a snapshot before it can apply another entry.
pub fn awaits_snapshot(step: &str) -> bool {
    job_of(step) == "load" || ["transfer/all-received", "transfer/file-committed"].contains(&step)
}

/// Whether a stream that is held at this step must check its caller's rights before it sends anything more.
pub fn checks_each_part(step: &str) -> bool {
    ["range-stream", "etcd-backup"].contains(&job_of(step))
}

/// The name of a pair in reports.
pub fn pair_name(step: &str, rival: Rival) -> String {
    format!("{step} + {}", rival.name())
}

/// The races of a seed. They need a cluster that has formed, and whose leader stays unless a race changes it. They are cheap
/// only if a few writes lead to a snapshot, and to the removal of the log before it.
pub(super) fn races(seed: u64, scenario: &Scenario) -> Vec<Race> {
    let mut random = Random::stream(seed, "races");
    let is_ordinary = !scenario.harsh && !scenario.operator;
    let is_calm = !scenario.chaos_from_birth && scenario.leaders_can_last();
    let has_safe_clocks = scenario.lease.is_none_or(|lease| !lease.exceeds_drift_max);
    let has_short_log = scenario.storage.retain_log_bytes == 0;
    let is_cheap = has_short_log && scenario.job_delays.snapshot.typical_ns() <= SNAPSHOT_STEP_NS_MAX;
    if !is_ordinary || !is_calm || !has_safe_clocks || !is_cheap {
        return Vec::new();
    }
    let mut all: Vec<&str> = steps().filter(|step| side_rivals(step).is_none()).collect();
    random.shuffle(&mut all);
    // Only some runs have clients that can open such a stream, so each run tries one.
    if let Some(stream) = all.iter().rposition(|step| checks_each_part(step)) {
        all.swap(RACES - 1, stream);
    }
    all.into_iter().take(RACES).map(|step| draw(step, &mut random)).collect()
}

fn draw(step: &str, random: &mut Random) -> Race {
    let mut rivals = Rival::value_variants().to_vec();
    rivals.retain(|rival| !rival.ends_process() && rival.why_impossible(step).is_none());
    rivals.retain(|_| random.chance(RIVAL_PER_MILLE));
    // In the order of their type, no event hinders a later one. Other orders reach fewer pairs, but other states.
    if random.chance(SHUFFLED_PER_MILLE) {
        random.shuffle(&mut rivals);
    }
    // An event that ends the job comes last. It hides what the job would have done after the others, so it is rare.
    let mut endings = vec![Rival::Restart, Rival::Shutdown];
    if checks_each_part(step) {
        rivals.retain(|rival| *rival != Rival::Users);
        endings.push(Rival::Users);
    }
    let drawn = random.below(RACES_PER_ENDING) as usize;
    if drawn < endings.len() {
        rivals.push(endings[drawn]);
    }
    let skips = *random.pick(&[0, 0, 0, 1, 2, 4]);
    Race { step: step.to_owned(), skips, rivals, seed: random.next_u64() }
}
