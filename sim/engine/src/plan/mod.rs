//! The plan: a simulated run as data. A plan lists all faults and operations with their times. Every run executes a
//! plan, which is usually drawn from a seed.
//!
//! A plan can be saved, edited, shrunk and replayed. Regressions are stored as plans and not as seeds, because any
//! commit can change what a seed draws. The seed in a plan still determines everything that is drawn during the run,
//! such as delays, torn writes and the steps of an upgrade.

mod draw;
mod fault;
pub mod operations;
mod operator;
pub mod race;
mod text;

use std::collections::BTreeSet;
use std::path::Path;

use serde::{Deserialize, Serialize};
use serde_json::Value;

pub use fault::{
    Blow, Cut, DamagedFile, Fault, Harm, JobWorker, LeaderTrigger, Lost, Part, Step, Target, TriggerEvent,
    Voter,
};

pub use operator::{Act, OperatorStep};

use crate::random::Delay;
use crate::scenario::{JobDelays, Scenario};

/// The version of the file format.
pub const FORMAT: u32 = 12;
/// The oldest format that can be read.
const FORMAT_MIN: u32 = 7;
/// From this format on, the seed of a plan also decides whether the cluster is upgraded.
pub const FORMAT_WITH_UPGRADES: u32 = 8;
/// From this format on, the nodes serve etcd's API, and the seed also decides what its clients do.
pub const FORMAT_WITH_ETCD_API: u32 = 9;
/// From this format on, the seed also decides the timeouts, sizes and limits that the scenario does not name.
pub const FORMAT_WITH_CONSTANTS: u32 = 10;

/// From this format on, the seed also decides the leader priorities.
pub const FORMAT_WITH_PRIORITIES: u32 = 11;

/// A clock that is slower stands still.
const DRIFT_PPM_MAX: u64 = 999_999;
const DAY_NS: u64 = 86_400_000_000_000;
/// A century. It leaves a clock room to run and to step without an overflow.
const OFFSET_NS_MAX: u64 = 36_500 * DAY_NS;

/// A simulated run as data.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Plan {
    /// [`FORMAT`].
    pub format: u32,
    /// The seed for everything that is drawn during the run.
    pub seed: u64,
    /// The rule that the plan broke when it was saved, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub violates: Option<String>,
    /// The planted bug that is needed to break the rule. A build without planted bugs refuses such a plan, unless it
    /// is told to run the plan without the bug.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mutant: Option<String>,
    /// The options of the run.
    pub scenario: Scenario,
    /// What happens before the faults, one after the other.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub races: Vec<race::Race>,
    /// The faults, ordered by time.
    pub faults: Vec<ScheduledFault>,
    /// The clients' operations. Each client runs its own operations one after the other.
    pub operations: Vec<Operation>,
    /// What an operator does to a self-healing cluster, one step after the other, at the end of the run.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub operator: Vec<OperatorStep>,
}

/// A fault and its time.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ScheduledFault {
    /// Identifies the fault in the timeline. It stays the same when other faults are removed.
    pub number: u32,
    /// Nanoseconds since the start of the chaos phase.
    pub at_ns: u64,
    #[serde(flatten)]
    pub fault: Fault,
}

/// One operation of a client.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Operation {
    /// The operation's number. It identifies the operation in the timeline and makes its written value unique.
    pub number: u32,
    /// The client's number, from 1.
    pub client: u16,
    /// How long the client waits before the operation.
    pub pause_ns: u64,
    /// If set, the operation starts at this time since the start of the chaos phase, and `pause_ns` is ignored. So
    /// removing other operations does not move this one. If the client is still busy then, it starts the operation as
    /// soon as possible.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub at_ns: Option<u64>,
    #[serde(flatten)]
    pub kind: OperationKind,
}

/// The kinds of operations. Keys are numbered, and written values are derived from the operation's number.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(tag = "kind", rename_all = "snake_case")]
pub enum OperationKind {
    /// Reads a key.
    Get { key: u16 },
    /// Writes a key.
    Put { key: u16 },
    /// Deletes a key.
    Delete { key: u16 },
    /// Writes a key if its value is the last one that this client knows.
    Cas { key: u16 },
    /// Appends to the value of a key.
    Append { key: u16 },
    /// Reads all keys at the same revision.
    Range,
    /// Writes one key and then reads another one, or the same, in one transaction.
    Txn { put: u16, get: u16 },
    /// Grants a lease, attaches two keys to it, and renews it some times. Without renewals, the lease is revoked.
    Lease { renewals: u8 },
    /// Sends one request twice: it compares a key with one of two values, and writes the other one.
    Repeat { key: u16 },
    /// Adds or changes one of a few roles, or removes it.
    Role { role: u8 },
    /// Compacts the history except for the newest revisions, of which it keeps so many.
    Compact { keep: u64 },
    /// Reads a key on one node, which need not be the leader. The read is linearizable.
    GetAt { key: u16, node: u8 },
    /// Reads a key from the state of one node, which may be stale.
    GetStale { key: u16, node: u8 },
}

impl OperationKind {
    /// Whether the operation only reads. If a run simulates another service than the key-value store, nothing else
    /// about it matters.
    pub const fn is_read(&self) -> bool {
        matches!(self, Self::Get { .. } | Self::Range | Self::GetAt { .. } | Self::GetStale { .. })
    }
}

/// The part that all versions of the format share.
#[derive(Deserialize)]
struct Version {
    format: u32,
}

/// The reason why a plan cannot be loaded or saved.
#[derive(Debug, thiserror::Error)]
pub enum PlanError {
    /// The file cannot be read or written.
    #[error("{path}: {source}")]
    File { path: String, source: std::io::Error },
    /// The file does not contain a plan.
    #[error("{path}: not a plan: {source}")]
    Form { path: String, source: serde_json::Error },
    /// The plan has another format version.
    #[error(
        "{path}: a plan of format {found}; this build reads formats {FORMAT_MIN} to {FORMAT}. Draw it again from its seed, \
         or use the build that wrote it"
    )]
    Format { path: String, found: u32 },
    /// The plan has an impossible value, such as a node or client that its scenario does not have.
    #[error("{path}: {reason}")]
    Content { path: String, reason: String },
}

impl Plan {
    /// Reads a plan from a file.
    pub fn load(path: &Path) -> Result<Self, PlanError> {
        let shown = path.display().to_string();
        let text = std::fs::read_to_string(path)
            .map_err(|source| PlanError::File { path: shown.clone(), source })?;
        let form = |source| PlanError::Form { path: shown.clone(), source };
        // Check the version first, because a plan of another version may have any structure.
        let Version { format } = serde_json::from_str(&text).map_err(form)?;
        if !(FORMAT_MIN..=FORMAT).contains(&format) {
            return Err(PlanError::Format { path: shown, found: format });
        }
        let plan: Self = match serde_json::from_str(&text) {
            Ok(plan) => plan,
            Err(source) if serde_json::from_str(&text).is_ok_and(|json| has_rounded_number(&json)) => {
                let reason = format!(
                    "{source}. A tool such as jq 1.6 seems to have rounded the 64-bit numbers, which also changes the seeds. \
                     Edit the original plan with a tool that keeps them"
                );
                return Err(PlanError::Content { path: shown, reason });
            }
            Err(source) => return Err(form(source)),
        };
        plan.check().map_err(|reason| PlanError::Content { path: shown, reason })?;
        Ok(plan)
    }

    /// Writes the plan to a file.
    pub fn save(&self, path: &Path) -> Result<(), PlanError> {
        let shown = path.display().to_string();
        let text = serde_json::to_string_pretty(self)
            .map_err(|source| PlanError::Form { path: shown.clone(), source })?;
        std::fs::write(path, folded(&text) + "\n").map_err(|source| PlanError::File { path: shown, source })
    }

    /// Refuses settings with which no cluster can work.
    fn check_settings(&self) -> Result<(), String> {
        let Scenario { raft, storage, workload, .. } = &self.scenario;
        let positive = [
            ("tick_ns", raft.tick_ns),
            ("append_bytes_max", raft.append_bytes_max),
            ("inflight_messages_max", raft.inflight_messages_max.into()),
            ("inflight_bytes_max", raft.inflight_bytes_max),
            ("log_bytes_max", raft.log_bytes_max),
            ("uncommitted_bytes_max", raft.uncommitted_bytes_max),
            ("unapplied_bytes_max", raft.unapplied_bytes_max),
            ("checkpoint_bytes", storage.checkpoint_bytes),
            ("clients", workload.clients.into()),
            ("keys", workload.keys.into()),
            ("timeout_ns", workload.timeout_ns),
        ];
        if self.scenario.harsh && workload.value_bytes == 0 {
            return Err("value_bytes is 0, and must be at least 1 in a harsh run".to_owned());
        }
        if let Some((name, _)) = positive.iter().find(|(_, value)| *value == 0) {
            return Err(format!("{name} is 0, and must be at least 1"));
        }
        if self.scenario.clocks.iter().any(|clock| clock.drift_ppm.unsigned_abs() > DRIFT_PPM_MAX) {
            return Err(format!("the drift_ppm of a clock must be within ±{DRIFT_PPM_MAX}"));
        }
        if self.scenario.clocks.iter().any(|clock| clock.offset_ns > OFFSET_NS_MAX) {
            return Err(format!(
                "the offset_ns of a clock must be at most {OFFSET_NS_MAX}, which is a century"
            ));
        }
        if self.scenario.chaos_ns.max(self.scenario.raft.tick_ns) > DAY_NS {
            return Err(format!("chaos_ns and tick_ns must be at most {DAY_NS}, which is a day"));
        }
        if self.scenario.network.loss_per_mille >= 1_000 {
            return Err("the network loses every packet: loss_per_mille is 1000 or more".to_owned());
        }
        let JobDelays { wal, apply, reads, snapshot, checkpoint } = self.scenario.job_delays;
        let delays = [self.scenario.network.latency, wal, apply, reads, snapshot, checkpoint];
        if delays.iter().any(|delay| matches!(delay, Delay::Uniform { low_ns, high_ns } if low_ns > high_ns))
        {
            return Err("a delay has a low_ns above its high_ns".to_owned());
        }
        if self.scenario.network.buffer_bytes == 0 {
            return Err("the network carries nothing: buffer_bytes is 0".to_owned());
        }
        if !(1..self.scenario.raft.election_ticks).contains(&self.scenario.raft.heartbeat_ticks) {
            return Err("heartbeat_ticks must be at least 1, and less than election_ticks".to_owned());
        }
        Ok(())
    }

    fn check(&self) -> Result<(), String> {
        let (nodes, machines) = (self.scenario.nodes, self.scenario.machines());
        if nodes == 0 || usize::from(machines) != self.scenario.clocks.len() {
            return Err(format!(
                "{machines} machines and {} clocks; a plan needs a node, and one clock for each node and spare",
                self.scenario.clocks.len()
            ));
        }
        let unknown = |id: &u8| *id == 0 || *id > machines;
        self.check_settings()?;
        for ScheduledFault { number, at_ns, fault } in &self.faults {
            if *at_ns > DAY_NS || matches!(fault.effect(), Fault::AtStep { for_ns, .. } if *for_ns > DAY_NS) {
                return Err(format!("fault {number} begins after more than a day, or lasts as long"));
            }
            if matches!(fault.effect(), Fault::ClockDrift { ppm, .. } if ppm.unsigned_abs() > DRIFT_PPM_MAX) {
                return Err(format!("the ppm of fault {number} must be within ±{DRIFT_PPM_MAX}"));
            }
            if let Some(id) = fault.nodes().iter().find(|id| unknown(id)) {
                return Err(format!("fault {number} names node {id} of {machines}"));
            }
        }
        if self.scenario.operator && self.scenario.harsh {
            return Err("a run cannot be both harsh and that of an operator".to_owned());
        }
        if !self.races.is_empty() && (self.scenario.operator || self.scenario.harsh) {
            return Err("harsh runs and those of an operator cannot have races".to_owned());
        }
        for race::Race { step, rivals, .. } in &self.races {
            if race::steps().all(|known| known != step) {
                return Err(format!("a race waits for the step {step:?}, which the source does not have"));
            }
            if race::side_rivals(step).is_some() {
                return Err(format!("a plan cannot name the step {step}; the seed draws its races"));
            }
            if rivals.iter().rev().skip(1).any(|rival| rival.ends_process()) {
                return Err(format!("in the race at {step}, another event follows a restart or a shutdown"));
            }
        }
        let numbers: BTreeSet<u32> = self.faults.iter().map(|scheduled| scheduled.number).collect();
        if numbers.len() < self.faults.len() {
            return Err("two faults have one number".to_owned());
        }
        let mut numbers = BTreeSet::new();
        for operation in &self.operations {
            if !numbers.insert(operation.number) {
                return Err(format!("two operations have the number {}", operation.number));
            }
            if let OperationKind::GetAt { node, .. } | OperationKind::GetStale { node, .. } = &operation.kind
                && unknown(node)
            {
                return Err(format!("operation {} names node {node} of {machines}", operation.number));
            }
            if operation.client == 0 || operation.client > self.scenario.workload.clients {
                return Err(format!("operation {} names client {}", operation.number, operation.client));
            }
        }
        Ok(())
    }
}

/// Whether a floating-point number is too large to be an exact integer.
fn has_rounded_number(json: &Value) -> bool {
    const EXACT_MAX: f64 = (1_u64 << f64::MANTISSA_DIGITS) as f64;
    match json {
        Value::Array(items) => items.iter().any(has_rounded_number),
        Value::Object(fields) => fields.values().any(has_rounded_number),
        _ => json.is_f64() && json.as_f64() > Some(EXACT_MAX),
    }
}

/// Folds indented JSON below its second level, so that each fault, operation and group of options takes one line.
fn folded(indented: &str) -> String {
    let mut text = String::new();
    for line in indented.lines() {
        let is_inner = ["      ", "    }", "    ]"].iter().any(|start| line.starts_with(start));
        text += if is_inner { " " } else { "\n" };
        text += if is_inner { line.trim_start() } else { line };
    }
    text.trim_start().to_owned()
}
