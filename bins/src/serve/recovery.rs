//! What a start does about a restore or a recovery, `--force-new-cluster` and `--recover`.
//!
//! In etcd, every start with that flag throws out all other members, so a flag that is left on breaks the cluster up again at
//! the next restart. Here it acts once: a marker file says that the last start had the flag, and a start without it removes
//! the marker. `--recover` needs none after a recovery, because it names a cluster that no longer exists.

use std::path::Path;

use kv::recovery::{self, Plan, Recovery};
use raft::blocking::{Blocking, RealBlocking, run_on};
use raft::disk::remove::{self, Replacement};
use raft::disk::{Disk, RealDisk};
use raft::identity::{self, ClusterId};
use raft::lineage::supersedes;
use raft::net::SharedNet;

use crate::cli::{ForMember, RestoredMembers, is_restored};
use crate::commands::recover::{ask_members, data_dir, describe, majority, throttled};
use crate::commands::snapshot::part::at;
use crate::config::NodeConfig;
use crate::failure::Failure;

const MARKER: &str = "FORCED";

/// Says that the last start has refused `--recover`.
const REFUSED_MARKER: &str = "RECOVERY-REFUSED";

fn failed(error: impl ToString) -> Failure {
    Failure::NotDone(error.to_string())
}

fn refused(why: &str) -> Failure {
    Failure::NotDone(format!("--force-new-cluster is refused: {why}"))
}

/// Prepares the data directory, and returns the configuration for this start. `seed` must be random.
pub(super) async fn prepare(
    mut config: NodeConfig,
    is_forced: bool,
    peers: &SharedNet,
    seed: u64,
) -> Result<NodeConfig, Failure> {
    let dir = config.data_dir.clone();
    let is_recovered = recovery::finish(&data_dir(&dir)).map_err(failed)?;
    config.join &= !is_recovered;
    let has_run =
        identity::load(&RealDisk, &dir).map_err(failed)?.is_some_and(|identity| identity.log_created);
    let was_forced = dir.join(MARKER).exists();
    if !is_forced {
        if !has_run {
            expect_restored_members(&config)?;
        }
    } else if has_run && was_forced {
        tracing::warn!(
            "--force-new-cluster is ignored, because the last start had it too; remove it. To recover again, run `raftkv \
             recover`"
        );
    } else if has_run {
        if let Outcome::Refused(why) = force(&config, peers, seed).await? {
            return Err(refused(&why));
        }
        config.join = false;
    } else if is_restored(&dir) {
        config.join = false;
        config.members.retain(|id, _| *id == config.id);
    } else if config.join || config.members.len() > 1 {
        let dir = dir.display();
        return Err(refused(&format!(
            "{dir} holds no data; correct --data-dir, or remove the flag from a new member"
        )));
    }
    if is_forced != was_forced {
        set_marker(&dir, MARKER, is_forced).map_err(at(&dir.join(MARKER)))?;
    }
    Ok(config)
}

/// Follows `--recover`. After a refusal the member starts as usual, and ignores the request from then on: the next start may be
/// after a power cut, when the others are only late.
pub(super) async fn follow_request(
    config: &NodeConfig,
    request: Option<&ForMember<u128>>,
    peers: &SharedNet,
    seed: u64,
) -> Result<(), Failure> {
    let (dir, marker) = (&config.data_dir, config.data_dir.join(REFUSED_MARKER));
    let Some(request) = request.filter(|request| Some(&request.name) == config.name.as_ref()) else {
        return if marker.exists() {
            set_marker(dir, REFUSED_MARKER, false).map_err(at(&marker))
        } else {
            Ok(())
        };
    };
    let identity = identity::load(&RealDisk, dir).map_err(failed)?.filter(|identity| identity.log_created);
    if identity.and_then(|identity| identity.cluster).is_none_or(|record| record.cluster != request.value) {
        tracing::info!(
            "--recover does nothing, because this member is not in cluster {}",
            ClusterId(request.value)
        );
    } else if marker.exists() {
        tracing::warn!(
            "--recover is ignored, because it was refused before; to try again, start once without it"
        );
    } else if let Outcome::Refused(why) = force(config, peers, seed).await? {
        set_marker(dir, REFUSED_MARKER, true).map_err(at(&marker))?;
        tracing::warn!("--recover is refused, and this member starts as usual: {why}");
    }
    Ok(())
}

/// A configuration file names its members by their ids, so those that a restore has named cannot replace them.
fn expect_restored_members(config: &NodeConfig) -> Result<(), Failure> {
    match RestoredMembers::load(&config.data_dir)?.map(|members| members.count()) {
        Some(named) if config.name.is_none() && named != config.members.len() => Err(failed(format!(
            "{} was restored with an --initial-cluster of {named}, but the configuration lists {} members; list the same \
             ones, or restore without that flag",
            config.data_dir.display(),
            config.members.len()
        ))),
        _ => Ok(()),
    }
}

fn set_marker(dir: &Path, name: &str, is_set: bool) -> std::io::Result<()> {
    if is_set {
        std::fs::create_dir_all(dir)?;
        std::fs::write(
            dir.join(name),
            "The last start was asked to recover, so the next one ignores that.\n",
        )?;
    } else {
        remove::file(&RealDisk, &dir.join(name), Replacement::NoData)?;
    }
    RealDisk.sync_dir(dir)
}

enum Outcome {
    Recovered,
    /// Nothing was changed, for this reason.
    Refused(String),
}

/// Recovers from this directory alone, unless that needs a decision of the operator.
async fn force(config: &NodeConfig, peers: &SharedNet, seed: u64) -> Result<Outcome, Failure> {
    let (worker, dir) = (RealBlocking.worker("recovery"), data_dir(&config.data_dir));
    let progress = || throttled(|step| tracing::info!("recovering: {step}"));
    let gone = || failed("the thread of the recovery has ended");
    let prepared = run_on(&*worker, move || Recovery::prepare(&[dir], &mut progress())).await;
    let recovery = prepared.ok_or_else(gone)?.map_err(failed)?;
    let plan = recovery.plan().clone();
    if plan.destroyed.is_some()
        || plan.has_loss()
        || plan.survivors.iter().any(|survivor| survivor.last.is_none())
    {
        let dir = config.data_dir.display();
        return Ok(Outcome::Refused(format!(
            "values or entries are lost to damage; `raftkv recover {dir}` shows what can be kept"
        )));
    }
    if let Some(why) = objection(config, &plan, peers).await {
        return Ok(Outcome::Refused(why));
    }
    describe(&plan).iter().for_each(|(topic, text)| tracing::warn!("recovering: {topic}: {text}"));
    let applied = run_on(&*worker, move || recovery.apply(seed, &mut progress())).await;
    let cluster = ClusterId(applied.ok_or_else(gone)?.map_err(failed)?);
    tracing::warn!(%cluster, "this member is now the only one of a new cluster; remove --force-new-cluster or --recover");
    Ok(Outcome::Recovered)
}

/// Asks the other members. The flag would stop a cluster that works, or make a second one if several members have it.
async fn objection(config: &NodeConfig, plan: &Plan, peers: &SharedNet) -> Option<String> {
    let listed = |id| config.members.get(&id).map(|listed| listed.peer.clone());
    let answers = ask_members(plan, peers, listed).await;
    if let Some((address, found)) =
        answers.iter().find(|(_, found)| found.cluster.is_some_and(|it| supersedes(it, plan.cluster)))
    {
        return Some(format!(
            "member {} at {address} has recovered this cluster already; remove the flag, move the files in {} elsewhere, and add \
             this node to it. Keep them: they may have writes that the recovery lacks",
            found.member.0,
            config.data_dir.display()
        ));
    }
    let ids = majority(plan, &answers)?;
    Some(format!("members {ids} are there and are a majority; remove the flag, or stop the others first"))
}
