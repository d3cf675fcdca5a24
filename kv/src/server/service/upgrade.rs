//! Raises the [cluster version](crate::version).
//!
//! Any member can do it, in three steps:
//!
//! 1. It asks every member, learners included, which version it supports. If one is too old or silent, nothing has changed.
//! 2. It has every member marked. From then on the older release refuses the member's data directory, and the member refuses
//!    peers that run the older release.
//! 3. The leader proposes the entry, unless a member was added meanwhile.
//!
//! The marks come before the entry, because 0.1.0 skips an entry that it cannot decode. Otherwise a member could have the entry
//! in its log, go back to 0.1.0, and diverge.
//!
//! The founders of a new cluster do the same without being asked, up to the newest version that all of them support.

use std::collections::BTreeSet;
use std::fmt::Write;
use std::io::ErrorKind;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use raft::clock;
use raft::core::{Growth, NodeId, Reason, RoleName};
use raft::transport::PeerRequest;
use serde::{Deserialize, Serialize};
use tokio::sync::mpsc;

use super::{Service, follow, survey};
use crate::command::Caller;
use crate::repair;
use crate::server::local::{Attached, run_on};
use crate::version::{ClusterVersion, encode_raise};
use crate::wire::{Contact, ServerReason};

/// The first bytes of a [`Call`]. The last one is its format.
const MAGIC: &[u8] = b"raftkv/upgrade\x01";

/// How long a member may take to answer. That is up to four round trips or three fsyncs, of 2 s each.
const CALL_TIMEOUT: Duration = Duration::from_secs(10);

/// The pause of a founder between two attempts: at first, and at most.
const PAUSE_MIN: Duration = Duration::from_millis(100);
const PAUSE_MAX: Duration = Duration::from_secs(5);

/// A request of one member to another.
#[derive(Debug, Serialize, Deserialize)]
enum Call {
    /// Asks for the newest version that the member supports.
    Supported,
    /// Marks the member.
    Mark(ClusterVersion),
    /// Has the leader raise the version, if all members of its newest configuration are marked.
    Raise { to: ClusterVersion, marked: Vec<NodeId> },
}

/// The version that the member supports, is marked for or has raised; or why it has not done it.
type CallResult = Result<ClusterVersion, String>;

fn encode(prefix: &[u8], message: &impl Serialize) -> Bytes {
    match postcard::to_extend(message, prefix.to_vec()) {
        Ok(bytes) => bytes.into(),
        Err(error) => panic!("a message about the cluster version cannot be encoded: {error}"),
    }
}

/// Why the cluster version was not raised. It is always safe to try again.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum UpgradeError {
    /// Nothing has changed, because some members are too old or silent.
    #[error("{message}")]
    #[non_exhaustive]
    Refused {
        /// The members that run an older release.
        too_old: BTreeSet<NodeId>,
        /// The members that do not answer.
        silent: BTreeSet<NodeId>,
        /// Names them, and says what to do.
        message: String,
    },
    /// Nothing has changed, because the cluster cannot do it now.
    #[error("the upgrade cannot be finished now: {0}")]
    NotNow(String),
    /// Some members may be marked, and the version may rise.
    #[error(
        "the upgrade was interrupted: {0}; members may already refuse the older release, so finish it again"
    )]
    Interrupted(String),
}

/// What a member says about itself.
enum Readiness {
    Ready,
    TooOld,
    Silent,
}

impl Service {
    /// Raises the cluster version to the newest that this member supports, and returns that. The `caller` needs the role `root`.
    pub(crate) async fn finish_upgrade(&self, caller: &Caller) -> Result<ClusterVersion, UpgradeError> {
        let node = self.local.ready().map_err(|reason| UpgradeError::NotNow(reason.to_string()))?;
        self.upgrade_to(node, node.reader.mark().supported(), caller).await
    }

    async fn upgrade_to(
        &self,
        node: &Attached,
        to: ClusterVersion,
        caller: &Caller,
    ) -> Result<ClusterVersion, UpgradeError> {
        // Without a majority, the survey says who is missing.
        let confirmed = self.catch_up(node).await;
        if node.reader.cluster_version() >= to {
            return Ok(node.reader.cluster_version());
        }
        let membership = node.membership.borrow().clone();
        let members: Vec<NodeId> = membership.configuration.members().into_iter().collect();
        let name = |id: NodeId| match membership.configuration.nodes.get(&id).map(Contact::of) {
            Some(Contact { name, .. }) if !name.is_empty() => format!("member {} ({name})", id.0),
            _ => format!("member {}", id.0),
        };
        self.check_readiness(node, &members, to, name).await?;
        confirmed.map_err(UpgradeError::NotNow)?;
        // A member without a majority admits callers by the users that it knows. It may have learned newer ones since.
        if *caller != Caller::Cluster && !raft::mutant!("upgrade-by-old-root") {
            let allowed = node.reader.auth_for_callers().and_then(|users| users.rights(caller)?.root());
            allowed.map_err(|refusal| UpgradeError::NotNow(refusal.to_string()))?;
        }
        // Otherwise the configuration before it could come back, with members that are not marked.
        if !membership.committed {
            return Err(UpgradeError::NotNow(Reason::ChangeInProgress.to_string()));
        }
        let marks = join_all(members.iter().map(|id| self.call(node, *id, Call::Mark(to)))).await;
        for (id, mark) in members.iter().zip(marks) {
            if let Err(why) = mark
                && !raft::mutant!("version-early")
            {
                raft::sometimes!("upgrade/interrupted");
                return Err(UpgradeError::Interrupted(format!("{}: {why}", name(*id))));
            }
        }
        let leader = node.leadership.borrow().leader;
        let leader = leader.ok_or_else(|| UpgradeError::Interrupted("there is no leader".to_owned()))?;
        let raise = Call::Raise { to, marked: members };
        self.call(node, leader, raise).await.map_err(UpgradeError::Interrupted)?;
        // Only so that this member shows the new version at once.
        let _ = self.catch_up(node).await;
        Ok(to)
    }

    async fn catch_up(&self, node: &Attached) -> Result<(), String> {
        match clock::timeout(&*self.local.clock, CALL_TIMEOUT, node.raft.read_index()).await {
            Ok(confirmed) => confirmed.map(drop).map_err(|reason| reason.to_string()),
            Err(clock::Elapsed) => Err("no majority answers".to_owned()),
        }
    }

    /// Refuses unless all of `members` support version `to`.
    async fn check_readiness(
        &self,
        node: &Attached,
        members: &[NodeId],
        to: ClusterVersion,
        name: impl Fn(NodeId) -> String,
    ) -> Result<(), UpgradeError> {
        let answers = join_all(members.iter().map(|id| self.readiness(node, *id, to))).await;
        let (mut too_old, mut silent) = (BTreeSet::new(), BTreeSet::new());
        let mut message = format!("the cluster version stays {}", node.reader.cluster_version());
        for (&id, readiness) in members.iter().zip(answers) {
            let (set, problem) = match readiness {
                Readiness::Ready => continue,
                Readiness::TooOld if raft::mutant!("version-early") => continue,
                Readiness::TooOld => (&mut too_old, "runs an older release: upgrade it"),
                Readiness::Silent => (&mut silent, "does not answer: start it, or remove it"),
            };
            set.insert(id);
            let _ = write!(message, "; {} {problem}", name(id));
        }
        if too_old.is_empty() && silent.is_empty() {
            return Ok(());
        }
        raft::sometimes!("upgrade/refused");
        Err(UpgradeError::Refused { too_old, silent, message })
    }

    async fn readiness(&self, node: &Attached, member: NodeId, to: ClusterVersion) -> Readiness {
        if member != self.local.options.id {
            // A call cannot tell an older member from a silent one: 0.1.0 closes the stream, and a marked member refuses to open it.
            let announces = node.raft.supports_protocol(member, to.peer_protocol());
            match clock::timeout(&*self.local.clock, CALL_TIMEOUT, announces).await {
                Ok(Ok(true)) => {}
                Ok(Ok(false)) => return Readiness::TooOld,
                Ok(Err(_)) | Err(clock::Elapsed) => return Readiness::Silent,
            }
        }
        match self.call(node, member, Call::Supported).await {
            Ok(supported) if supported >= to => Readiness::Ready,
            Ok(_) => Readiness::TooOld,
            Err(_) => Readiness::Silent,
        }
    }

    async fn call(&self, node: &Attached, member: NodeId, call: Call) -> CallResult {
        let answer = async {
            if member == self.local.options.id {
                return self.answer_call(call).await;
            }
            let answer = node.raft.ask(member, encode(MAGIC, &call)).await;
            let answer = answer.map_err(|_| "no answer".to_owned())?;
            postcard::from_bytes(&answer).map_err(|_| "its answer cannot be decoded".to_owned())?
        };
        let answer = clock::timeout(&*self.local.clock, CALL_TIMEOUT, answer).await;
        answer.unwrap_or_else(|clock::Elapsed| Err("no answer in time".to_owned()))
    }

    async fn answer_call(&self, call: Call) -> CallResult {
        let node = self.local.ready().map_err(|reason| reason.to_string())?;
        let supported = node.reader.mark().supported();
        let done = match call {
            Call::Supported => Ok(supported),
            Call::Mark(to) | Call::Raise { to, .. } if to > supported => {
                return Err(format!("it supports only cluster versions up to {supported}"));
            }
            Call::Mark(to) => self.mark(node, to).await.map(|()| to),
            Call::Raise { to, marked } => self.raise(node, to, &marked).await.map(|()| to),
        };
        done.map_err(|reason| reason.to_string())
    }

    async fn mark(&self, node: &Attached, to: ClusterVersion) -> Result<(), ServerReason> {
        let mark = node.reader.mark().clone();
        match run_on(&self.local.worker, move || mark.set(to)).await? {
            Ok(true) => Ok(()),
            Ok(false) => Err(Reason::Stopped.into()),
            Err(error) if error.source.kind() == ErrorKind::StorageFull => {
                Err(ServerReason::Overloaded { what: error.to_string() })
            }
            Err(error) => Err(self.local.fail(&error)),
        }
    }

    async fn raise(
        &self,
        node: &Attached,
        to: ClusterVersion,
        marked: &[NodeId],
    ) -> Result<(), ServerReason> {
        let applied = {
            // Changes that begin later reach the log after the entry.
            let _no_change = self.begin_change()?;
            let index = node.membership.borrow().index.0;
            if !node.membership.borrow().configuration.members().iter().all(|id| marked.contains(id)) {
                return Err(ServerReason::MembershipChanged { index });
            }
            node.raft.propose_start(encode_raise(to), Growth::Frees)?
        };
        match applied.await {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(error)) => Err(error.reason().clone().into()),
            Err(_) => Err(Reason::Stopped.into()),
        }
    }
}

/// Answers the calls of other members. Requests of another kind go to `others`, the receiver in the node's options.
pub(crate) async fn answer_calls(
    service: Weak<Service>,
    mut requests: mpsc::Receiver<PeerRequest>,
    others: Option<mpsc::Sender<PeerRequest>>,
) {
    while let Some(request) = requests.recv().await {
        if request.request.starts_with(survey::MAGIC) {
            raft::internal::spawn(survey::answer(service.clone(), request));
            continue;
        }
        if request.request.starts_with(follow::MAGIC) {
            raft::internal::spawn(follow::answer(service.clone(), request));
            continue;
        }
        if request.request.starts_with(repair::requests::MAGIC) {
            let Some(service) = service.upgrade() else { return };
            raft::internal::spawn(repair::requests::answer(Arc::clone(&service.local), request));
            continue;
        }
        let Some(call) = request.request.strip_prefix(MAGIC).map(postcard::from_bytes::<Call>) else {
            if let Some(others) = &others {
                // If nobody receives them any more, the other member gets no answer.
                let _ = others.send(request).await;
            }
            continue;
        };
        let Some(service) = service.upgrade() else { return };
        raft::internal::spawn(async move {
            let result = match call {
                Ok(call) => service.answer_call(call).await,
                Err(_) => Err("it runs an older release".to_owned()),
            };
            request.answer(encode(&[], &result));
        });
    }
}

/// Brings a cluster that this member has just formed to the newest version that all founders support.
pub(crate) async fn begin_at_newest(service: Arc<Service>) {
    let _founding = service.founding.lock().await;
    let Some(node) = service.local.node() else { return };
    let (mut leadership, mut stopping) = (node.leadership.clone(), service.local.stopping());
    let raised = async {
        let (mut pause, mut to) = (PAUSE_MIN, node.reader.mark().supported());
        while leadership.wait_for(|now| now.leader.is_some()).await.is_ok() {
            if leadership.borrow().role != RoleName::Leader {
                // Usually the leader has done it by then.
                clock::sleep(&*service.local.clock, 10 * PAUSE_MIN).await;
            }
            if node.reader.cluster_version() >= to {
                return;
            }
            match service.upgrade_to(node, to, &Caller::Cluster).await {
                Ok(_) => return,
                Err(UpgradeError::Refused { too_old, message, .. }) if !too_old.is_empty() => {
                    tracing::warn!("a new cluster cannot begin at version {to}: {message}");
                    to = ClusterVersion::new(to.get() - 1);
                }
                Err(error) => tracing::debug!(%error, "the new cluster is not at the newest version yet"),
            }
            clock::sleep(&*service.local.clock, pause).await;
            pause = (2 * pause).min(PAUSE_MAX);
        }
    };
    tokio::select! {
        biased;
        _ = stopping.wait_for(|stopping| *stopping) => {}
        () = raised => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn format_1_of_the_calls_does_not_change() {
        let to = ClusterVersion::V3;
        let calls = [Call::Supported, Call::Mark(to), Call::Raise { to, marked: vec![NodeId(300)] }];
        let results: [CallResult; 2] = [Ok(to), Err("no".to_owned())];
        assert_eq!(
            [calls.map(|call| encode(MAGIC, &call)).concat(), results.map(|it| encode(&[], &it)).concat()].concat(),
            b"raftkv/upgrade\x01\x00raftkv/upgrade\x01\x01\x03raftkv/upgrade\x01\x02\x03\x01\xac\x02\x00\x03\x01\x02no",
            "members of a release send these bytes; new bytes need a new format number"
        );
    }
}
