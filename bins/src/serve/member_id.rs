//! Finds the id of a node whose members are listed by name, as etcd does it.
//!
//! - A node that has been in a cluster knows its id. It then ignores the list, and gets the other members from its log
//!   ([`of`]).
//! - The nodes that form a cluster have the ids 1, 2, 3 and so on, in the order of their names.
//! - A node that joins was added by its address. It asks the listed members which id that address has.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use raft::clock::{self, Clock, RealClock};
use raft::core::NodeId;
use raft::disk::RealDisk;
use raft::identity::{self, IDENTITY_FILE};
use raft::net::SharedNet;
use raft::transport::{Found, PeerOptions, find};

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
        "{} holds the data of etcd, which raftkv cannot read. To keep the data, start etcd again, save a backup with \
         `etcdctl snapshot save`, and restore it into another directory with `raftkv snapshot restore`; see \"Move from \
         etcd\" in docs/etcd.md. To start without it, choose an empty --data-dir",
        dir.display()
    )))
}

/// Sets the id and the members of a node that joins a cluster and whose members were listed by name.
pub(crate) async fn settle(mut config: NodeConfig, peers: &SharedNet) -> NodeConfig {
    let Some(name) = config.name.as_ref().filter(|_| config.join) else { return config };
    let Some(own) = config.members.remove(&config.id) else { return config };
    let others = config.members.values().map(|addresses| addresses.peer.clone()).collect();
    (config.id, config.members) = ask(name, &own.peer, others, peers).await;
    config.members.insert(config.id, own);
    config
}

/// Asks the members at `others` until one of them knows the address `own`. Returns its id, and the members that
/// answered.
async fn ask(
    name: &str,
    own: &str,
    others: Vec<String>,
    peers: &SharedNet,
) -> (NodeId, BTreeMap<NodeId, Addresses>) {
    let mut logged = None;
    loop {
        let (mut id, mut members, mut reasons) = (None, BTreeMap::new(), Vec::new());
        for peer in &others {
            match find(&RealClock, &**peers, &PeerOptions::default(), peer, own).await {
                Ok(Found { by, member }) => {
                    id = id.or(member);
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
            let urls: Vec<_> = raft::address::split(own).map(|it| raft::address::url(it, "http")).collect();
            tracing::info!(
                "waiting until the cluster has added this member (`etcdctl member add {name} --peer-urls={}`): {}",
                urls.join(","),
                reasons.join("; ")
            );
        }
        clock::sleep(&RealClock, PAUSE).await;
    }
}
