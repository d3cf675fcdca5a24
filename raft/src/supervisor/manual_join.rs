//! Finds the id of a member without self-healing, whose flags have names and addresses but no ids, as in etcd.
//!
//! - A member that has been in a cluster knows its id, and gets the other members from its log.
//! - The members that bootstrap a cluster have the ids 1, 2, 3 and so on, in the order of their names.
//! - A member that joins was added by its address. It asks the listed members which id that address has.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;

use super::Supervisor;
use super::decide::{self, DiskState, JoinerId, List, ManualStart, NO_ID, Stage};
use super::error::PrepareError;
use super::growth::LONE_LIST_PATIENCE;
use super::intent::ReadMemberList;
use super::list_watch::{self, ListWatch};
use super::waiting_log::{CALLED_BY_UNLISTED, WaitingLog};
use crate::core::{Member, NodeId};
use crate::formation::{ProbeResponder, Prober};
use crate::identity::Identity;
use crate::node::{Environment, NodeOptions, StartError};
use crate::transport::{Found, PeerOptions};
use crate::{address, clock, identity};

/// The time between two rounds of questions.
const PAUSE: Duration = Duration::from_millis(500);

/// Within this time, a cluster calls again at an address where nobody has listened.
const CALL_PATIENCE: Duration = Duration::from_millis(1500);

/// The time between two log lines while the node waits.
const LOG_INTERVAL: Duration = Duration::from_secs(10);

/// Sets the id and the members of a node that joins. Refuses to bootstrap a cluster that exists. Returns the list file if the
/// node is about to form a cluster from it.
pub(super) async fn settle(
    supervisor: &Supervisor,
    disk: DiskState,
    list_file: Option<ReadMemberList>,
    options: &mut NodeOptions,
    environment: &Environment,
) -> Result<Option<ListWatch>, PrepareError> {
    if disk.stage == Stage::Blank {
        // This comes before any advice that is meant for an empty node.
        supervisor.on_disk(|disk, dir| Ok(identity::refuse_orphans(disk, dir)?)).await?;
    }
    let mut others = options.members.clone();
    let Some(own) = others.remove(&options.core.id) else { return Ok(None) };
    let others: Vec<String> = others.into_values().map(|member| member.address).collect();
    match decide::manual_start(disk, options.join, !others.is_empty(), list_file.is_some()) {
        ManualStart::Join => {
            (options.core.id, options.members) = ask_for_id(supervisor, &own, &others, list_file).await;
            options.members.insert(options.core.id, own);
            return Ok(None);
        }
        ManualStart::AsConfigured => return Ok(None),
        ManualStart::BootstrapUnlessClusterAnswers => {
            if let Some(address) = find_cluster(&own.address, &others, environment).await {
                return Err(PrepareError::ClusterExists { address });
            }
        }
        ManualStart::BootstrapAfterSilence => {}
    }
    let Some(read_list) = list_file else { return Ok(None) };
    let mut list = ListWatch::begin(supervisor, read_list).await;
    await_silence(supervisor, &mut list, &options.listen, own, &others).await?;
    Ok(Some(list))
}

/// Listens for calls until the `others` are there too. Fails if the list turns out to have been incomplete.
///
/// After a call, it waits for another list, and does not end: a supervisor would repeat the start until the caller happens to be silent.
async fn await_silence(
    supervisor: &Supervisor,
    list: &mut ListWatch,
    listen: &str,
    own: Member,
    others: &[String],
) -> Result<(), PrepareError> {
    let identity = Identity { member: NO_ID, incarnation: 0, cluster: None, log_created: false };
    let responder = ProbeResponder::begin(&supervisor.prober, listen, identity, own.context)
        .await
        .map_err(|source| StartError::Listen { address: listen.to_owned(), source })?;
    let quiet_at =
        supervisor.clock.now() + if others.is_empty() { LONE_LIST_PATIENCE } else { CALL_PATIENCE };
    let mut log = WaitingLog::default();
    let result = loop {
        clock::sleep(&*supervisor.clock, PAUSE).await;
        let round = supervisor.prober.probe_all(others).await;
        let peers = round.peers();
        let has_changed = list.has_changed(supervisor).await;
        let is_called = responder.is_called() && !crate::mutant!("founders-ignore-calls");
        if has_changed || may_lack_founders(others.len(), list.last.as_ref()) {
            break Err(PrepareError::PartialList);
        }
        if peers.iter().any(|peer| peer.cluster.is_some()) {
            // It gives this member its place, or refuses it.
            break Ok(());
        }
        let now = supervisor.clock.now();
        if is_called {
            log.write(now, CALLED_BY_UNLISTED);
        } else if now >= quiet_at && decide::are_founders_present(others.len(), &peers, &round.rejections) {
            break Ok(());
        } else if others.is_empty() {
            log.write(
                now,
                "the list names only this member, which bootstraps unless that changes or a cluster calls",
            );
        } else {
            let silent = round.silences.iter().map(|(at, why)| format!("; nobody answers at {at} ({why})"));
            let silent: String = silent.collect();
            log.write(now, &format!("waiting for the other members before a cluster is formed{silent}"));
        }
    };
    responder.close(&*supervisor.clock).await;
    result
}

/// Whether the list file, as it is `now`, speaks against a cluster with only so many `others`. The file may have been completed before
/// the [`ListWatch`] began. A lone founder serves at once, so for it any doubt counts, even a file that cannot be read.
fn may_lack_founders(others: usize, now: Option<&List>) -> bool {
    if others == 0 {
        now.is_none_or(|list| list.len() != 1)
    } else {
        now.is_some_and(|list| list.len() > others + 1)
    }
}

/// One of `others` where a member of a cluster answers quickly. A slower one refuses the bootstrap itself.
async fn find_cluster(own: &str, others: &[String], environment: &Environment) -> Option<String> {
    let options = PeerOptions { connect_timeout: PAUSE, handshake_timeout: PAUSE, ..PeerOptions::default() };
    let prober = Prober::new(Arc::clone(&environment.clock), Arc::clone(&environment.net), options);
    let answers = join_all(others.iter().map(|address| prober.find(address, own))).await;
    others.get(answers.iter().position(Result::is_ok)?).cloned()
}

/// Asks the members at `others` until one of them knows this node's address. Returns its id, and the members that have answered.
async fn ask_for_id(
    supervisor: &Supervisor,
    own: &Member,
    others: &[String],
    list_file: Option<ReadMemberList>,
) -> (NodeId, BTreeMap<NodeId, Member>) {
    let mut others = others.to_vec();
    let mut logged = None;
    loop {
        let mut id = None;
        let mut members = BTreeMap::new();
        let mut reasons = Vec::new();
        for peer in &others {
            match supervisor.prober.find(peer, &own.address).await {
                Ok(Found { by, member }) => {
                    // A member that is behind may still have the id of a former self.
                    id = id.max(member);
                    members.insert(by, Member::at(peer));
                    if member.is_none() {
                        reasons.push(format!("the member at {peer} does not know {}", own.address));
                    }
                }
                Err(reason) => reasons.push(format!("{peer}: {reason}")),
            }
        }
        match decide::joiner_id(id, &members) {
            JoinerId::Free(id) => return (id, members),
            JoinerId::Taken { at } => {
                reasons.push(format!("the member at {at} is still recorded at {}", own.address));
            }
            JoinerId::Unknown => {}
        }
        let now = supervisor.clock.now();
        if logged.is_none_or(|logged| now.since(logged) >= LOG_INTERVAL) {
            logged = Some(now);
            let urls: Vec<_> = address::split(&own.address).map(|it| address::url(it, "http")).collect();
            tracing::info!(
                "waiting until the cluster has added this member (`etcdctl member add {} --peer-urls={}`, with \
                 --endpoints at a member's own client address); a new cluster needs --initial-cluster-state new instead, \
                 and another URL of its own needs a restart: {}",
                (supervisor.naming.read)(&own.context),
                urls.join(","),
                reasons.join("; ")
            );
        }
        clock::sleep(&*supervisor.clock, PAUSE).await;
        // The operator may correct the file while this node waits.
        if let Some(read) = &list_file
            && let Some(list) = list_watch::read_now(supervisor, read).await
        {
            others = list.into_values().filter(|listed| !address::overlap(listed, &own.address)).collect();
        }
    }
}
