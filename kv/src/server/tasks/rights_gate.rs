//! Decides from when on a member may judge callers by the users in its state.
//!
//! A member starts from its last checkpoint, or from nothing, so its state can be from before `auth enable`. It must never judge by
//! rights older than those that it once knew, or that the cluster had when it joined. So the server's reader is
//! [gated](KvReader::gated), and the gate opens for good on either of two proofs:
//!
//! - **A read index.** The state then has everything that was committed before the start.
//! - **The member's own log**, which needs no majority. A member applies only entries that are durable in its log. So it has
//!   forgotten no rights if the rest of the log changes no users, and it has those of its joining if it has applied a
//!   configuration with its disk.

use std::sync::Weak;
use std::time::Duration;

use raft::clock;
use raft::core::{Configuration, Entry, Index, LogId, NodeId, Payload};
use raft::node::RaftHandle;

use crate::command::{CommandBody, Operation, Response};
use crate::follow::{Event, Step};
use crate::server::local::{Attached, Local, run_on};
#[cfg(doc)]
use crate::state_machine::KvReader;
use crate::state_machine::compressed;

/// The pause before a proof is tried again.
const PAUSE: Duration = Duration::from_millis(20);

/// How much of the log is in memory at a time.
const BATCH_BYTES: u64 = 1 << 20;

/// Whether a configuration knows the member's disk. One that only expects the member can be much older than its joining.
pub(crate) fn has_joined(configuration: &Configuration, id: NodeId) -> bool {
    configuration.nodes.get(&id).is_some_and(|member| member.incarnation != 0)
}

/// Runs until the member has caught up with a leader, or stops. `had_joined`: its state at the start was that of a member.
pub(crate) async fn run(local: Weak<Local>, had_joined: bool) {
    let Some(local) = local.upgrade() else { return };
    let (Some(node), mut stopping) = (local.node(), local.stopping()) else { return };
    let without_majority = async {
        prove_by_log(&local, node, had_joined).await;
        node.reader.open_gate();
        std::future::pending().await
    };
    tokio::select! {
        biased;
        _ = stopping.wait_for(|stopping| *stopping) => {}
        () = catch_up(&local, node) => {}
        () = without_majority => {}
    }
}

async fn catch_up(local: &Local, node: &Attached) {
    let mut leadership = node.leadership.clone();
    while leadership.wait_for(|now| now.leader.is_some() && !now.state_behind).await.is_ok()
        && node.catch_up().await.is_err()
    {
        clock::sleep(&*local.clock, PAUSE).await;
    }
}

/// Completes when the log shows that the state has all rights that the member must know.
async fn prove_by_log(local: &Local, node: &Attached, had_joined: bool) {
    let floor = loop {
        match floor(local, node).await {
            Some(floor) => break floor,
            None => clock::sleep(&*local.clock, PAUSE).await,
        }
    };
    // Log ids are ordered by term first. An entry that was never committed is passed by that of a later leader.
    let is_proved = || {
        let (applied, membership) = (node.reader.applied(), node.membership.borrow());
        let is_member = had_joined
            || (applied.index >= membership.index && has_joined(&membership.configuration, node.raft.id()));
        (applied >= floor || raft::mutant!("rights-forgotten"))
            && (is_member || raft::mutant!("rights-before-joining"))
    };
    if !is_proved() {
        tracing::info!(
            "this member may lack the newest users and roles, so it refuses clients until it has caught up"
        );
    }
    while !is_proved() {
        clock::sleep(&*local.clock, PAUSE).await;
    }
}

/// The last entry that may have changed the users, among those that the state lacks and that may have been applied before. `None`
/// if the log cannot tell yet.
async fn floor(local: &Local, node: &Attached) -> Option<LogId> {
    if node.leadership.borrow().state_behind {
        return None;
    }
    let status = node.raft.status().await?.core;
    raft::sometimes!("rights/searched-in-log");
    let (raft, applied) = (node.raft.clone(), node.reader.applied().index);
    let last =
        run_on(&local.slow_worker, move || last_change(&raft, applied, status.durable)).await.ok()??;
    // Nobody knows what the entries were that damage has destroyed.
    Some(last.max(status.damaged.unwrap_or_default()))
}

/// The last change of users in a part of the log, or [`LogId::ZERO`]. `None` if the log does not hold that part. Blocks.
fn last_change(raft: &RaftHandle<Response>, mut after: Index, through: Index) -> Option<LogId> {
    let mut last = LogId::ZERO;
    while after < through {
        let entries = raft.read_log(after, through, raft::drawn!(BATCH_BYTES)).ok()??;
        after = entries.last()?.index;
        last = entries.iter().rfind(|entry| changes_users(entry)).map_or(last, Entry::log_id);
    }
    Some(last)
}

fn changes_users(entry: &Entry) -> bool {
    let Payload::Command(payload) = &entry.payload else { return false };
    let body = compressed::decode(payload).map(|(command, _)| command.body);
    matches!(body, Ok(CommandBody::Operate { operation: Operation::Auth(_), .. }))
        || matches!(Step::decode(payload), Some(Step::InTurn(_, Event::Users(..))))
}
