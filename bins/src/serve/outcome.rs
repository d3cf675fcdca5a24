//! Turns the supervisor's outcome into a message and an exit code. The library's advice is about ids, which etcd's flags do not have.

use std::process::ExitCode;

use kv::server::NodeError;
use raft::formation::FormationError::{FormedWithout, Removed, Wiped};
use raft::node::{StartError, StopReason};
use raft::supervisor::{self, PrepareError};

use crate::cli::is_restored;
use crate::config::NodeConfig;
use crate::failure::Failure;

const HOW_TO_ADD_BY_ID: &str = "run `raftkv member remove` if `raftkv member list` shows it, start it with a new id and --join, and run `raftkv member add`";

pub(super) fn exit_code(
    reason: &StopReason,
    config: &NodeConfig,
    has_front: bool,
) -> Result<ExitCode, Failure> {
    match reason {
        StopReason::Shutdown => {
            tracing::info!("shut down");
            Ok(ExitCode::SUCCESS)
        }
        // Intended: a service manager must not restart the node.
        StopReason::Removed => {
            tracing::warn!("{}", explain_removal(config, has_front));
            super::systemd::notify_ready();
            Ok(ExitCode::SUCCESS)
        }
        StopReason::Failed(_) => Err(Failure::NotDone(reason.to_string())),
    }
}

/// Says why no node runs.
pub(super) fn explain(
    failure: supervisor::Failure<NodeError>,
    config: &NodeConfig,
    has_front: bool,
) -> Failure {
    use supervisor::Failure::{Node, Prepare};
    let (Prepare(PrepareError::ClusterExists { address })
    | Node(NodeError::Start(StartError::Formation(
        Wiped { address, .. } | FormedWithout { address, .. } | Removed { address, .. },
    )))) = &failure
    else {
        return Failure::NotDone(failure.to_string());
    };
    match named(config) {
        Some((name, own)) => cluster_exists(name, &how_to_add(name, own, config, has_front), address, config),
        None if is_restored(&config.data_dir) => restored_beside_cluster(HOW_TO_ADD_BY_ID, address, config),
        None => Failure::NotDone(failure.to_string()),
    }
}

fn cluster_exists(name: &str, how_to_add: &str, other: &str, config: &NodeConfig) -> Failure {
    if is_restored(&config.data_dir) {
        return restored_beside_cluster(how_to_add, other, config);
    }
    let dir = config.data_dir.display();
    Failure::NotDone(format!(
        "a cluster runs at {other}, and --data-dir {dir} does not hold the data of a member. If {name} has its data \
         elsewhere, correct --data-dir. Otherwise {how_to_add}. Or start all members with --self-healing"
    ))
}

fn restored_beside_cluster(how_to_add: &str, other: &str, config: &NodeConfig) -> Failure {
    let dir = config.data_dir.display();
    Failure::NotDone(format!(
        "--data-dir {dir} holds a backup to restore, but a cluster runs at {other}, and may have later writes. To keep those, empty \
         this directory. If you have the files that this member last ran with, and not an older copy, put them back and start it; \
         otherwise {how_to_add}. If that cluster has lost its majority for good, it may be older than the backup: compare its \
         revision in `raftkv status` with that of `raftkv snapshot status FILE`, and only if it is newer, run `raftkv recover` there \
         first. To go on with the backup instead, stop all members, move their files elsewhere, and restore each of them. Then give \
         all the same list of members: one that lists only itself starts alone"
    ))
}

fn how_to_add(name: &str, own: &str, config: &NodeConfig, has_front: bool) -> String {
    // Through a front, the same commands would remove a member of etcd, where the names are the same.
    let (etcdctl, warning) = if has_front {
        (
            "etcdctl --endpoints=RAFTKV",
            ". RAFTKV is the --advertise-client-urls of another member of raftkv; at a front, these commands would change etcd",
        )
    } else {
        ("etcdctl", "")
    };
    format!(
        "run `{etcdctl} member remove ID` if `{etcdctl} member list` shows {name}, then `{etcdctl} member add {name} \
         --peer-urls={}`, and start it with --initial-cluster-state existing (with --config-file, in that file). If the list shows a name \
         twice, first remove the one that is dead{warning}",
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

/// Says how a removed node can come back.
fn explain_removal(config: &NodeConfig, has_front: bool) -> String {
    let Some((name, own)) = named(config) else { return StopReason::Removed.to_string() };
    let advice = match config.self_healing {
        true => "list it in --initial-cluster or its file on all members, and start it".to_owned(),
        false => format!(
            "move the files in --data-dir {} elsewhere, {}. Keep them if the cluster was recovered: they may have writes that the \
             recovery lacks",
            config.data_dir.display(),
            how_to_add(name, own, config, has_front)
        ),
    };
    format!("this node was removed from the cluster; to add {name} again, {advice}")
}
