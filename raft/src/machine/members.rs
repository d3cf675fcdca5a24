//! Adds, removes and replaces members, from any member.

use std::sync::Arc;
use std::time::Duration;

use super::calls::survey::version_of;
use super::calls::{Calls, PAUSE};
use super::wire::Request;
use crate::clock::sleep;
use crate::core::{Configuration, NodeId, Reason, RequestError};

/// How often a long wait for a new member is logged.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);

fn configuration(calls: &Calls) -> Arc<Configuration> {
    Arc::clone(&calls.raft.membership().borrow().configuration)
}

/// Adds a member, or goes on waiting for one that was added before and does not vote yet.
pub(super) async fn add(calls: &Calls, id: NodeId, address: &str) -> Result<(), RequestError> {
    let is_joining = configuration(calls).joining.contains(&id);
    match calls.change(|| Request::AddMember(id, address), Reason::AlreadyMember(id)).await {
        Err(RequestError::NotDone(Reason::AlreadyMember(_))) if is_joining => {}
        added => added?,
    }
    votes(calls, id, address).await.map_err(RequestError::Unknown)
}

/// Waits until a member votes and can run the state's version, for as long as it and a majority answer.
async fn votes(calls: &Calls, id: NodeId, address: &str) -> Result<(), Reason> {
    let not_ready =
        |reason: &str| Reason::NotReady { id, address: address.to_owned(), reason: reason.to_owned() };
    let (mut heard, mut logged) = (calls.clock.now(), calls.clock.now());
    let mut was_unready = false;
    loop {
        calls.catch_up().await?;
        let membership = calls.raft.membership().borrow().clone();
        let configuration = &membership.configuration;
        if !configuration.contains(id) {
            return Err(Reason::NotMember(id));
        }
        let (version, now) = (version_of(calls, id, calls.timeout).await, calls.clock.now());
        match version {
            Some(_) if version < calls.shared.version() => {
                return Err(not_ready(
                    "its program is older than the state; start the newer one, or remove it",
                ));
            }
            Some(_) if membership.committed && !configuration.is_joint() && configuration.is_voter(id) => {
                return Ok(());
            }
            Some(_) => heard = now,
            None if now.since(heard) >= calls.timeout => {
                return Err(not_ready(
                    "it is a member, but does not answer; see why it stopped, or remove it",
                ));
            }
            None => {}
        }
        if now.since(logged) >= PROGRESS_INTERVAL {
            // Only the leader knows the learner's disk space, and says so when it is asked to add it again.
            let repeated = calls.change(|| Request::AddMember(id, address), Reason::AlreadyMember(id)).await;
            match repeated {
                Err(RequestError::NotDone(reason @ Reason::NotReady { .. })) if was_unready => {
                    return Err(reason);
                }
                // A snapshot takes space for a moment, and a probe can fail. So only the second such answer counts.
                _ => was_unready = matches!(repeated, Err(RequestError::NotDone(Reason::NotReady { .. }))),
            }
            tracing::info!("member {} is still catching up", id.0);
            logged = now;
        }
        sleep(&*calls.clock, PAUSE).await;
    }
}

pub(super) async fn remove(calls: &Calls, id: NodeId) -> Result<(), RequestError> {
    calls.change(|| Request::RemoveMember(id), Reason::NotMember(id)).await
}

/// Does the steps that an earlier attempt has left.
pub(super) async fn replace(
    calls: &Calls,
    old: NodeId,
    new: NodeId,
    address: &str,
) -> Result<(), RequestError> {
    if old == new {
        return Err(Reason::ChangedTwice(old).into());
    }
    calls.catch_up().await?;
    let before = configuration(calls);
    match (before.contains(old), before.contains(new)) {
        (false, true) if before.removed.contains(&old) => return Ok(()),
        (false, _) => return Err(Reason::NotMember(old).into()),
        (true, false) => add(calls, new, address).await?,
        // A mistyped id must not turn this into a plain removal.
        (true, true) if before.nodes.get(&new).is_none_or(|member| member.address != address) => {
            return Err(Reason::AlreadyMember(new).into());
        }
        (true, true) => votes(calls, new, address).await.map_err(RequestError::Unknown)?,
    }
    // The first half is done.
    remove(calls, old).await.map_err(|error| RequestError::Unknown(error.reason().clone()))
}
