//! Explains a failure of liveness: what the cluster waits for, step by step.
//!
//! The verdict alone says only that something did not happen in time. So the status of each healed node is read at that
//! moment, and tells what the node waits for. The most specific reason identifies the failure, so that shrinking does
//! not drift to another one.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::time::Duration;

use raft::core::{Index, MachineState, PeerStatus, ProgressState, RoleName, Space};
use raft::node::NodeStatus;

use super::{SECOND, Simulation};
use crate::cluster::SnapshotTransfer;
use crate::report::{Failure, Witness};

/// How long a node may take to report its status.
const STATUS_NS_MAX: u64 = SECOND;
/// So many elections after healing show that no leader lasts.
const ELECTIONS_MANY: u64 = 20;
/// The rate limit never delays a snapshot for so long, unless it also counts data that was never sent.
const DELAY_LONG: Duration = Duration::from_secs(60);

/// Why a node or the cluster waits, from the most general reason to the most specific one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Reason {
    Unknown,
    NoLeader,
    Replication,
    Probe,
    LeadershipTransfer,
    Elections,
    Apply,
    DiskSpace,
    Load,
    SnapshotTransfer,
    RateLimit,
    NoSnapshot,
    NotRunning,
    Damage,
}

impl Reason {
    const fn name(self) -> &'static str {
        match self {
            Self::Unknown => "unknown",
            Self::NoLeader => "no node is elected",
            Self::Replication => "a follower does not acknowledge entries",
            Self::Probe => "the leader does not find where a follower's log matches",
            Self::LeadershipTransfer => "a leadership transfer does not end",
            Self::Elections => "no leader lasts",
            Self::Apply => "a node does not apply committed entries",
            Self::DiskSpace => "disks are full",
            Self::Load => "a node does not finish loading a snapshot",
            Self::SnapshotTransfer => "a follower gets no snapshot from the leader",
            Self::RateLimit => "the rate limit holds snapshots back",
            Self::NoSnapshot => "a node without a state gets no snapshot",
            Self::NotRunning => "a node does not run",
            Self::Damage => "a damaged log is not repaired",
        }
    }
}

/// The known state of a node.
struct State {
    /// `None` if the node does not run or does not answer.
    status: Option<NodeStatus>,
    /// When it applied its last entry.
    applied_ns: Option<u64>,
    /// The last snapshot that each node sent it.
    transfers: BTreeMap<u8, SnapshotTransfer>,
}

/// A step of the explanation, and the events that show it.
struct Step {
    reason: Reason,
    line: String,
    witnesses: Vec<Witness>,
}

fn step(reason: Reason, line: String, witnesses: impl IntoIterator<Item = Witness>) -> Step {
    Step { reason, line, witnesses: witnesses.into_iter().collect() }
}

impl Simulation {
    /// The failure if `what` did not happen within `within_ns`.
    pub async fn stuck(&self, what: &str, within_ns: u64) -> Failure {
        let core = self.cluster.healed_nodes().unwrap_or_else(|| self.cluster.nodes().into_iter().collect());
        let (mut states, watch) = (BTreeMap::new(), self.cluster.watch());
        for node in core {
            let status = match self.cluster.view(node) {
                None => None,
                Some(view) => self.answer(STATUS_NS_MAX, view.raft().status()).await.flatten(),
            };
            let (applied_ns, transfers) = (watch.applied_ns(node), watch.transfers_to(node));
            states.insert(node, State { status, applied_ns, transfers });
        }
        let elections =
            self.context.invariants.rules().elections - self.elections_before.load(Ordering::Relaxed);
        // A removed member has ended on purpose, and explains nothing.
        let removed = self
            .context
            .invariants
            .committed_configuration()
            .map(|it| it.removed.clone())
            .unwrap_or_default();
        states.retain(|node, state| {
            state.status.is_some() || !removed.contains(&raft::core::NodeId((*node).into()))
        });
        let steps = explain(&states, elections);
        let (of_clients, line) = self.workload.waits_for().unzip();
        let text = format!("not within {} s: {what}", (within_ns / 1_000_000) as f64 / 1e3);
        let text =
            steps.iter().map(|step| &step.line).chain(&line).fold(text, |text, line| text + "\n  " + line);
        // The first of the most specific steps.
        let main = steps.into_iter().rev().max_by_key(|step| step.reason);
        let main = main.filter(|step| step.reason != Reason::Unknown);
        let reason = main.as_ref().map(|step| step.reason.name()).or(of_clients);
        let failure = Failure::new("liveness", text).because(reason.unwrap_or(Reason::Unknown.name()));
        failure.seen_in(main.into_iter().flat_map(|step| step.witnesses))
    }
}

/// Says what the nodes wait for. `elections` counts those since the cluster was healed.
fn explain(states: &BTreeMap<u8, State>, elections: u64) -> Vec<Step> {
    let running = || states.iter().filter_map(|(node, state)| Some((*node, state, state.status.as_ref()?)));
    let down = states.iter().filter(|(_, state)| state.status.is_none()).map(|(&node, _)| {
        let line = format!("n{node} does not run, or does not answer");
        step(Reason::NotRunning, line, [Witness::Node { node }])
    });
    let mut steps: Vec<Step> = down.collect();
    let leaders = running().filter(|(_, _, status)| status.core.role == RoleName::Leader);
    let leader = leaders.max_by_key(|(_, _, status)| status.core.term);
    if elections >= ELECTIONS_MANY {
        let last = leader.map(|(node, _, status)| committed(node, status));
        let line = format!("no leader lasts: {elections} were elected since the cluster was healed");
        steps.push(step(Reason::Elections, line, last));
    }
    match leader {
        Some((leader, _, status)) => explain_leader(&mut steps, leader, status, states),
        None => {
            let newest = running().max_by_key(|(_, _, status)| status.core.commit);
            let last = newest.map(|(node, _, status)| committed(node, status));
            steps.push(step(Reason::NoLeader, "no healed node leads".to_owned(), last));
            steps.extend(running().map(|(node, _, status)| explain_voter(node, status)));
        }
    }
    for (node, state, status) in running() {
        explain_state(&mut steps, node, status, state);
    }
    steps
}

fn committed(node: u8, status: &NodeStatus) -> Witness {
    Witness::Committed { node, index: status.core.commit.0 }
}

/// Says what a node does while there is no leader.
fn explain_voter(node: u8, status: &NodeStatus) -> Step {
    let (term, end) = (status.core.term, status.core.last);
    let line = match (status.core.role, status.core.leader) {
        (RoleName::Follower, Some(leader)) => format!("n{node} follows {leader} in term {term}"),
        (RoleName::Follower, None) => format!("n{node} knows no leader in term {term}"),
        _ => format!("n{node} asks for votes in term {term}"),
    };
    step(Reason::Unknown, format!("{line}; its log ends with {end}"), [])
}

/// Says what the leader waits for.
fn explain_leader(steps: &mut Vec<Step>, leader: u8, status: &NodeStatus, states: &BTreeMap<u8, State>) {
    let core = &status.core;
    let (term, end, commit) = (core.term, core.last, core.commit);
    let line = format!("n{leader} leads in term {term}; its log ends with {end}, committed is {commit}");
    steps.push(step(Reason::Unknown, line, []));
    if let Some(to) = status.transferring_to.or(core.transfer) {
        let line = format!("n{leader} hands the leadership over to {to}");
        steps.push(step(Reason::LeadershipTransfer, line, [Witness::Node { node: leader }]));
    }
    for peer in &core.peers {
        let Ok(node) = u8::try_from(peer.id.0) else { continue };
        let Some(state) = states.get(&node) else { continue };
        if peer.matched < core.last.index || peer.space != Space::Ample {
            explain_follower(steps, leader, peer, (node, state), status.snapshot_delay);
            if peer.state == ProgressState::Snapshot && peer.matched < core.prev.index {
                let line = format!(
                    "n{node} has acknowledged {}, but n{leader} has removed its log up to {}",
                    peer.matched, core.prev.index
                );
                steps.push(step(Reason::Unknown, line, []));
            }
        } else if let Some(own) = &state.status
            && own.core.commit < commit
        {
            let line = format!(
                "n{leader} believes that n{node} has all entries; the log of n{node} ends with {}, committed there is {}",
                own.core.last, own.core.commit
            );
            steps.push(step(Reason::Unknown, line, []));
        }
    }
}

/// Says how the leader supplies a follower that lacks entries.
fn explain_follower(
    steps: &mut Vec<Step>,
    leader: u8,
    peer: &PeerStatus,
    (node, state): (u8, &State),
    delay: Duration,
) {
    let (matched, silent) = (peer.matched, peer.silent_ticks);
    if peer.space != Space::Ample {
        let line = format!("n{leader} knows of little disk space on n{node}");
        steps.push(step(Reason::DiskSpace, line, [Witness::Node { node }]));
    }
    let (reason, line, from) = match peer.state {
        ProgressState::Snapshot => {
            let transfer = show_transfer(state.transfers.get(&leader));
            let line = format!("n{node} waits for a snapshot from n{leader}{transfer}");
            (Reason::SnapshotTransfer, line, Some(leader))
        }
        ProgressState::Probe => {
            let line = format!(
                "n{leader} asks n{node} where their logs match, at least up to {matched}; the last answer was {silent} ticks ago"
            );
            (Reason::Probe, line, Some(leader))
        }
        ProgressState::Replicate => {
            let sent = peer.next.prev();
            let line = format!("n{node} has acknowledged {matched}, and was sent entries up to {sent}");
            (Reason::Replication, line, None)
        }
    };
    steps.push(step(reason, line, witnesses(node, state, from)));
    if peer.state == ProgressState::Snapshot && delay >= Duration::from_secs(1) {
        let line = format!(
            "n{leader} may send the next part of a snapshot only in {} s, because of its rate limit",
            delay.as_secs()
        );
        let reason = if delay < DELAY_LONG { Reason::SnapshotTransfer } else { Reason::RateLimit };
        steps.push(step(reason, line, witnesses(node, state, from)));
    }
}

/// Says what a node's own state waits for.
fn explain_state(steps: &mut Vec<Step>, node: u8, status: &NodeStatus, state: &State) {
    let (core, since) = (&status.core, since(state.applied_ns));
    if let Some(lost) = core.damaged {
        let line =
            format!("n{node} has lost the entries up to {lost}, and may not be elected until it has them");
        steps.push(step(Reason::Damage, line, witnesses(node, state, None)));
    }
    let (reason, line, from) = match core.machine {
        MachineState::Loading { through } => {
            (Reason::Load, format!("n{node} loads a snapshot up to {through}{since}"), None)
        }
        MachineState::NeedsSnapshot => {
            let last = state.transfers.iter().max_by_key(|(_, transfer)| transfer.at_ns);
            let transfer = match last {
                Some((from, transfer)) => format!("; n{from}{}", show_transfer(Some(transfer))),
                None => "; nobody has sent one".to_owned(),
            };
            let line = format!("n{node} has no state, and waits for a snapshot from any member{transfer}");
            (Reason::NoSnapshot, line, last.map(|(from, _)| *from))
        }
        MachineState::Current if core.applied < core.commit => {
            let (applied, commit) = (core.applied, core.commit);
            let line = format!(
                "n{node} has applied {applied} of {commit} committed entries, and waits at entry {}{since}",
                applied.next()
            );
            (Reason::Apply, line, None)
        }
        MachineState::Current => return,
    };
    steps.push(step(reason, line, witnesses(node, state, from)));
}

fn since(at_ns: Option<u64>) -> String {
    at_ns.map_or_else(String::new, |at_ns| format!("; it applied its last entry at {}", seconds(at_ns)))
}

fn show_transfer(transfer: Option<&SnapshotTransfer>) -> String {
    match transfer {
        None => ", which has not sent one".to_owned(),
        Some(SnapshotTransfer { begun, since_ns, at_ns, last, stage }) => {
            let repeated = match begun {
                0 | 1 => String::new(),
                _ => format!(" began {begun} transfers since {}, and", seconds(*since_ns)),
            };
            format!(", which{repeated} {} {last} at {}", stage.text(), seconds(*at_ns))
        }
    }
}

fn seconds(at_ns: u64) -> String {
    format!("{}.{:03} s", at_ns / SECOND, at_ns % SECOND / 1_000_000)
}

/// The last event of the node's progress, and the first snapshot since then that `from` sent it.
fn witnesses(node: u8, state: &State, from: Option<u8>) -> Vec<Witness> {
    let applied = state.status.as_ref().map_or(Index::ZERO, |status| status.core.applied);
    let sent = from.and_then(|from| Some((from, state.transfers.get(&from)?.since_ns)));
    let progress = match applied {
        Index::ZERO => Witness::Node { node },
        applied => Witness::Applied { node, index: applied.0 },
    };
    let sent = sent.map(|(from, at_ns)| Witness::Transfer { node: from, to: node, at_ns });
    [progress].into_iter().chain(sent).collect()
}
