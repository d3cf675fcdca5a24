//! Finds the id of a node whose members are listed by name, as etcd does it, and explains refusals in terms of etcd's flags.
//!
//! - A node that has been in a cluster knows its id. It then ignores the list, and gets the other members from its log
//!   ([`of`]).
//! - The nodes that form a cluster have the ids 1, 2, 3 and so on, in the order of their names.
//! - A node that joins was added by its address. It asks the listed members which id that address has.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use kv::server::NodeError;
use raft::clock::{self, Clock, RealClock};
use raft::core::NodeId;
use raft::disk::RealDisk;
use raft::formation::{FormationError, Inquirer};
use raft::identity::{self, IDENTITY_FILE};
use raft::net::SharedNet;
use raft::node::{StartError, StopReason};
use raft::snapshot::restore_dir;
use raft::transport::{Found, PeerOptions, find};

use crate::cli::ServeArgs;
use crate::config::{Addresses, NodeConfig};
use crate::failure::Failure;

/// The time between two rounds of questions.
const PAUSE: Duration = Duration::from_millis(500);

/// The time between two log lines while the node waits.
const LOG_INTERVAL: Duration = Duration::from_secs(10);

/// Which member's data `dir` holds; `None` if that node has not been in a cluster.
pub(crate) fn of(dir: &Path) -> Result<Option<NodeId>, Failure> {
    expect_no_etcd(dir)?;
    let known = identity::load(&RealDisk, dir).map_err(|error| Failure::NotDone(error.to_string()))?;
    Ok(known.filter(|identity| identity.cluster.is_some()).map(|identity| identity.member))
}

/// Refuses a data directory of etcd. A node that started in it would serve an empty store.
pub(crate) fn expect_no_etcd(dir: &Path) -> Result<(), Failure> {
    if !dir.join("member").exists() || dir.join(IDENTITY_FILE).exists() {
        return Ok(());
    }
    Err(Failure::NotDone(format!(
        "{} holds the data of etcd, which raftkv does not run on. To keep the data, copy it into another directory with \
         `raftkv migrate --from DIR --data-dir NEW`; see \"Move from etcd\" in docs/moving.md. To start without it, choose an empty \
         --data-dir",
        dir.display()
    )))
}

/// Sets the id and the members of a node that joins a cluster and whose members were listed by name. Refuses to form a cluster
/// that exists. With self-healing, [`Healing`](kv::server::Healing) does all this.
pub(crate) async fn settle(
    mut config: NodeConfig,
    args: &ServeArgs,
    peers: &SharedNet,
) -> Result<NodeConfig, Failure> {
    let Some(name) = config.name.clone().filter(|_| !config.self_healing) else { return Ok(config) };
    let Some(own) = config.members.remove(&config.id) else { return Ok(config) };
    // Before any advice that is meant for an empty node.
    if matches!(identity::load(&RealDisk, &config.data_dir), Ok(None)) {
        identity::refuse_orphans(&RealDisk, &config.data_dir)
            .map_err(|error| Failure::NotDone(error.to_string()))?;
    }
    let others: Vec<String> = config.members.values().map(|addresses| addresses.peer.clone()).collect();
    if config.join {
        (config.id, config.members) = ask(&name, &own.peer, others, (&config, peers)).await;
    } else if !others.is_empty() {
        // With an identity, it may have told the others that it is empty, and be a founder of their cluster.
        if matches!(identity::load(&RealDisk, &config.data_dir), Ok(None))
            && let Some(address) = find_cluster(others, &own.peer, peers).await
        {
            return Err(cluster_exists(&name, (&own.peer, &address), &config));
        }
        let names = args.etcd.listed()?.into_keys().zip(1..).map(|(name, id)| format!("{name} (n{id})"));
        tracing::info!(
            "forming a new cluster of {}: all must run, with the same --{} and without --initial-cluster-state existing, \
             and --listen-peer-urls must cover the listed URL",
            names.collect::<Vec<_>>().join(", "),
            args.etcd.list_flag()
        );
    }
    config.members.insert(config.id, own);
    Ok(config)
}

/// One of `others` where a member of a cluster answers quickly.
async fn find_cluster(others: Vec<String>, own: &str, peers: &SharedNet) -> Option<String> {
    let options = PeerOptions { connect_timeout: PAUSE, handshake_timeout: PAUSE, ..PeerOptions::default() };
    let inquirer = Inquirer::new(Arc::new(RealClock), Arc::clone(peers), options);
    let ask = |address: String| {
        let (inquirer, own) = (inquirer.clone(), own.to_owned());
        tokio::spawn(async move { inquirer.find(&address, &own).await.ok().map(|_| address) })
    };
    for answer in others.into_iter().map(ask).collect::<Vec<_>>() {
        if let Ok(Some(address)) = answer.await {
            return Some(address);
        }
    }
    None
}

fn cluster_exists(name: &str, (own, other): (&str, &str), config: &NodeConfig) -> Failure {
    let dir = config.data_dir.display();
    if restore_dir(&config.data_dir).exists() {
        return Failure::NotDone(format!(
            "--data-dir {dir} holds a backup to restore, but a cluster runs at {other}. A backup starts a new cluster: stop \
             all members, and restore each of them. A single member needs no backup, but an empty --data-dir"
        ));
    }
    Failure::NotDone(format!(
        "a cluster runs at {other}, and --data-dir {dir} does not hold the data of a member. If {name} has its data \
         elsewhere, correct --data-dir. Otherwise {}. Or start all members with --self-healing",
        how_to_add(name, own, config)
    ))
}

fn how_to_add(name: &str, own: &str, config: &NodeConfig) -> String {
    format!(
        "run `etcdctl member remove ID` if `etcdctl member list` shows {name}, then `etcdctl member add {name} \
         --peer-urls={}`, and start it with --initial-cluster-state existing",
        url(own, config)
    )
}

fn url(address: &str, config: &NodeConfig) -> String {
    let scheme = if config.tls.peers.is_some() { "https" } else { "http" };
    raft::address::split(address).map(|it| raft::address::url(it, scheme)).collect::<Vec<_>>().join(",")
}

/// The name and the address of a node whose members are listed by name.
fn named(config: &NodeConfig) -> Option<(&str, &str)> {
    Some((config.name.as_deref()?, &config.members.get(&config.id)?.peer))
}

/// Says why a node did not start. The library's advice is about ids, which etcd's flags do not have.
pub(crate) fn explain(error: &NodeError, config: &NodeConfig) -> Failure {
    use FormationError::{FormedWithout, Removed, Wiped};
    match (error, named(config)) {
        (
            NodeError::Start(StartError::Formation(
                Wiped { address, .. } | FormedWithout { address, .. } | Removed { address, .. },
            )),
            Some((name, own)),
        ) => cluster_exists(name, (own, address), config),
        _ => Failure::NotDone(error.to_string()),
    }
}

/// Says how a removed node can come back.
pub(crate) fn explain_removal(config: &NodeConfig) -> String {
    let Some((name, own)) = named(config) else { return StopReason::Removed.to_string() };
    let advice = match config.self_healing {
        true => "list it in --initial-cluster or its file on all members, and start it".to_owned(),
        false => format!(
            "move the files in --data-dir {} elsewhere, {}. Keep them if the cluster was recovered: they may have writes that the \
             recovery lacks",
            config.data_dir.display(),
            how_to_add(name, own, config)
        ),
    };
    format!("this node was removed from the cluster; to add {name} again, {advice}")
}

/// Asks the members at `others` until one of them knows the address `own`. Returns its id, and the members that
/// answered.
async fn ask(
    name: &str,
    own: &str,
    others: Vec<String>,
    (config, peers): (&NodeConfig, &SharedNet),
) -> (NodeId, BTreeMap<NodeId, Addresses>) {
    let mut logged = None;
    loop {
        let (mut id, mut members, mut reasons) = (None, BTreeMap::new(), Vec::new());
        for peer in &others {
            match find(&RealClock, &**peers, &PeerOptions::default(), peer, own).await {
                Ok(Found { by, member }) => {
                    // A member that is behind may still have the id of a former self.
                    id = id.max(member);
                    members.insert(by, Addresses { peer: peer.clone(), client: String::new() });
                    if member.is_none() {
                        reasons.push(format!("the member at {peer} does not know {own}"));
                    }
                }
                Err(reason) => reasons.push(format!("{peer}: {reason}")),
            }
        }
        if let Some(id) = id {
            return (id, members);
        }
        let now = RealClock.now();
        if logged.is_none_or(|logged| now.since(logged) >= LOG_INTERVAL) {
            logged = Some(now);
            tracing::info!(
                "waiting until the cluster has added this member (`etcdctl member add {name} --peer-urls={}`); a new \
                 cluster needs --initial-cluster-state new instead: {}",
                url(own, config),
                reasons.join("; ")
            );
        }
        clock::sleep(&RealClock, PAUSE).await;
    }
}
