//! Reads what the flags and a restore say about a recovery at the start.

use kv::server::{RecoveryRequest, StartRecovery};
use raft::disk::RealDisk;
use raft::identity;
use raft::lifecycle::Founding;
use raft::net::SharedNet;
use raft::node::Environment;
use raft::transport::PeerOptions;

use crate::cli::{RestoredMembers, ServeArgs, is_restored};
use crate::commands::recover::{data_dir, describe, dir_to_recover};
use crate::config::NodeConfig;
use crate::failure::Failure;

/// Prepares the data directory, and returns the configuration for this start. `seed` must be random.
pub(super) async fn prepare(
    args: &ServeArgs,
    mut config: NodeConfig,
    founding: &mut Founding,
    peers: &SharedNet,
    seed: u64,
) -> Result<NodeConfig, Failure> {
    let (dir, is_forced) = (config.data_dir.clone(), args.etcd.force_new_cluster == Some(true));
    let identity = identity::load(&RealDisk, &dir).map_err(|error| Failure::NotDone(error.to_string()))?;
    let named = args.start.recover().filter(|request| Some(&request.name) == config.name.as_ref());
    let request =
        is_forced.then_some(RecoveryRequest::Forced).or(named.map(|it| RecoveryRequest::Of(it.value)));
    let (recovered_dir, _temporary) = if request.is_some() {
        dir_to_recover(&dir, None, |line| tracing::warn!("{line}"))?
    } else {
        (data_dir(&dir), None)
    };
    let recovery = StartRecovery {
        dir: recovered_dir,
        listen: config.peer_listen.clone(),
        addresses: config.other_addresses(),
        peer: PeerOptions::default(),
        environment: Environment { net: SharedNet::clone(peers), ..Environment::real() },
        seed,
    };
    let founders = identity.as_ref().and_then(|it| Some(it.cluster.as_ref()?.members.len()));
    match identity.filter(|identity| identity.log_created) {
        Some(_) => {}
        None if !is_forced => expect_restored_members(&config)?,
        None if is_restored(&dir) => {
            let is_alone = match founders {
                Some(founders) => founders == 1,
                None => recovery.may_begin_alone().await.map_err(Failure::NotDone)?,
            };
            if is_alone {
                config.join = false;
                config.members.retain(|id, _| *id == config.id);
            } else {
                tracing::warn!(
                    "--force-new-cluster is refused, and this member starts as usual: another member has it too, or a cluster works"
                );
                *founding = Founding::WithAll;
            }
        }
        None if config.join || config.members.len() > 1 => {
            return Err(Failure::NotDone(format!(
                "--force-new-cluster is refused: {} holds no data; correct --data-dir, or remove the flag from a new member",
                dir.display()
            )));
        }
        None => {}
    }
    let show = |plan: &_| {
        describe(plan).iter().for_each(|(topic, text)| tracing::warn!("recovering: {topic}: {text}"))
    };
    config.join &= !recovery.run(request, show).await.map_err(Failure::NotDone)?;
    Ok(config)
}

/// A configuration file names its members by their ids, so those that a restore has named cannot replace them.
fn expect_restored_members(config: &NodeConfig) -> Result<(), Failure> {
    match RestoredMembers::load(&config.data_dir)?.map(|members| members.count()) {
        Some(named) if config.name.is_none() && named != config.members.len() => {
            Err(Failure::NotDone(format!(
                "{} was restored with an --initial-cluster of {named}, but the configuration lists {} members; list the same \
             ones, or restore without that flag",
                config.data_dir.display(),
                config.members.len()
            )))
        }
        _ => Ok(()),
    }
}
