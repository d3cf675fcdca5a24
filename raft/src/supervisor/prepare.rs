//! Runs once for each process, before any node: finds out what the operator's flags mean for this data directory.

use std::path::Path;
use std::sync::Arc;

use super::decide::{
    self, Bootstrap, BootstrapIntent, DeadEnd, DiskState, ExpectedOwner, LeftOut, LoneList, LoneOrder,
    LoneStart, Objection, Stage, StartOptions,
};
use super::error::PrepareError;
use super::intent::{Intent, Members, SelfHealing};
use super::program::Program;
use super::recover::{Inspection, Recoverer};
use super::{Supervisor, manual_join, quarantine};
use crate::datadir::FORCED;
use crate::identity;
use crate::node::{Environment, NodeOptions, StartError};

/// Recovers if that is asked for, and makes `options` those of the first node.
pub(super) async fn prepare<P: Program>(
    intent: Intent,
    options: &mut NodeOptions,
    environment: &Environment,
    program: &P,
) -> Result<Supervisor, PrepareError> {
    let dir = program.dir();
    let others = [&intent.others[..], &intent.left_out.addresses].concat();
    let recoverer = Recoverer::new(
        Arc::clone(&dir),
        options.listen.clone(),
        others.clone(),
        options.peer.clone(),
        environment,
        options.core.seed,
    );
    if intent.recover.is_some() && matches!(intent.members, Members::SelfHealing(_)) {
        // A recovery from half of the files would lose writes.
        let dir = Arc::clone(&dir);
        recoverer.on_worker(move || quarantine::finish(&**dir.shared_disk(), dir.location())).await??;
    }
    let mut found = recoverer.inspect().await?;
    let disk = found.state;
    let has_quarantine = found.has_quarantine;
    let is_told_to_recover = intent.recover.is_some() && !found.is_bootstrap_given_up();
    let mut bootstrap = Bootstrap::WithAll;
    if let Members::SelfHealing(healing) = &intent.members {
        bootstrap = judge_flags(healing, disk, &recoverer).await?;
    }
    match check_founders(&intent, &mut found, options, environment, &recoverer).await? {
        LoneVerdict::NotOrdered => {}
        LoneVerdict::Alone => {
            options.join = false;
            options.members.retain(|id, _| *id == options.core.id);
            bootstrap = decide::after_lone_start(bootstrap, true);
        }
        LoneVerdict::Refused => bootstrap = decide::after_lone_start(bootstrap, false),
    }
    let is_recovered = follow_request(&intent, options, found, &recoverer, program).await?;
    // Its thread is not needed while a member waits to be added.
    drop(recoverer);

    if let Members::SelfHealing(SelfHealing { name, list, cluster, restore, .. }) = intent.members {
        let start = StartOptions { founding: bootstrap, cluster, ..StartOptions::new(name) };
        let supervisor = Supervisor {
            restore,
            read_backup_index: program.backup_index(),
            ..Supervisor::new(start, list, P::NAMING, dir, options, environment)
        };
        // This counts even if it has other files now, because it may be about to finish an interrupted move.
        if has_quarantine {
            supervisor.life_cycle().remember_quarantine();
        }
        if has_quarantine && !disk.is_member() {
            explain_wait_beside_quarantine(&options.data_dir);
        }
        return Ok(supervisor);
    }
    if decide::would_hide_quarantine(disk, has_quarantine, options.join) {
        return Err(PrepareError::Quarantine { path: options.data_dir.clone() });
    }
    // The only member of a recovered cluster is its founder, even if it had joined the old one.
    options.join &= !is_recovered;
    let mut supervisor = Supervisor::without_healing(&others, P::NAMING, dir, options, environment);
    if matches!(intent.members, Members::ByAddress) {
        let is_told_to_be_alone = options.members.len() == 1
            && decide::is_told_to_be_alone(disk, !others.is_empty(), is_told_to_recover);
        let list_file = if is_told_to_be_alone { None } else { intent.list_file };
        supervisor.founders_list =
            manual_join::settle(&supervisor, disk, list_file, options, environment).await?;
    }
    Ok(supervisor)
}

/// Returns what [`Recoverer::follow`] does.
async fn follow_request(
    intent: &Intent,
    options: &NodeOptions,
    found: Inspection,
    recoverer: &Recoverer,
    program: &impl Program,
) -> Result<bool, PrepareError> {
    let Some(prepare) = program.recovery() else { return Ok(found.is_recovered) };
    let expected = match intent.members {
        Members::ById => ExpectedOwner::Member(options.core.id),
        Members::SelfHealing(SelfHealing { cluster: Some(cluster), .. }) => ExpectedOwner::Cluster(cluster),
        Members::SelfHealing(_) | Members::ByAddress => ExpectedOwner::Anybody,
    };
    if found.is_wrong_volume(expected) {
        // The next stages refuse it, as in any other start.
        if intent.recover.is_some() {
            tracing::warn!("nothing is recovered, because the data does not match --id or --cluster-id");
        }
        return Ok(false);
    }
    if intent.recover.is_some_and(|request| found.would_attempt(request)) {
        program.check_permissions().map_err(PrepareError::Recovery)?;
    }
    recoverer.follow(found, intent.recover, &prepare, |it| program.recovering(it)).await
}

async fn judge_flags(
    healing: &SelfHealing,
    disk: DiskState,
    recoverer: &Recoverer,
) -> Result<Bootstrap, PrepareError> {
    let SelfHealing { name, bootstrap: intent, cluster, .. } = healing;
    let mut list = decide::List::new();
    if intent.needs_list(disk) {
        let read = Arc::clone(&healing.list);
        list = recoverer.on_worker(move || read()).await??;
    }
    let policy = match decide::bootstrap_policy(intent, name, *cluster, disk, &list) {
        Err(dead_end @ DeadEnd::UnlistedRestorer(_)) => {
            let peers = recoverer.probe(&Vec::from_iter(list.into_values())).await.peers();
            decide::without_restorer(dead_end, &peers)?
        }
        policy => policy?,
    };
    match intent {
        BootstrapIntent::Restore { .. } if disk.is_member() => {
            tracing::info!("--restore does nothing, because this member has data");
        }
        BootstrapIntent::Restore { by } if by != name => {
            tracing::info!(
                "this member waits for a cluster, because --restore names {}. That member needs the same value",
                by.escape_debug()
            );
        }
        BootstrapIntent::BackupsExist { advice } if policy == Bootstrap::Never && !disk.is_member() => {
            tracing::warn!("{advice}");
        }
        _ => {}
    }
    Ok(policy)
}

/// What has become of an order to begin a cluster alone from a restored backup.
#[derive(Clone, Copy, PartialEq, Eq)]
enum LoneVerdict {
    /// There is no such order, or no such backup.
    NotOrdered,
    Alone,
    /// Another member has the same order, a cluster works, or a node rejects the handshake.
    Refused,
}

/// A restore or a flag can make the founders fewer than the listed members. The others may still have the old cluster, so:
///
/// 1. A start that was refused too often is not tried again.
/// 2. The members that a restore has left out are probed.
/// 3. A member that is to begin alone listens for others with the same order.
/// 4. The answers of step 2 end the start, unless a forced member has passed step 3.
async fn check_founders(
    intent: &Intent,
    found: &mut Inspection,
    options: &NodeOptions,
    environment: &Environment,
    recoverer: &Recoverer,
) -> Result<LoneVerdict, PrepareError> {
    let disk = found.state;
    let is_forced = found.is_forced_to_bootstrap(intent.recover);
    let lists_only_itself = matches!(intent.members, Members::ByAddress) && options.members.len() == 1;
    let order = decide::lone_order(disk, is_forced, lists_only_itself);
    if found.stays_refused(intent.recover) && leaves_members_out(intent, disk, order) {
        return give_up(intent, options);
    }
    if intent.recover.is_some() && found.is_bootstrap_given_up() {
        tracing::warn!(
            "--force-new-cluster is ignored, because it was refused {} times. To try again, start once without it",
            decide::REFUSALS_MAX
        );
    }
    let left_out = probe_left_out(intent, disk, recoverer).await;
    let list = LoneList {
        // A restore that names one member of a longer file has dropped that file from the intent.
        is_file: intent.list_file.is_some() || (lists_only_itself && intent.left_out.is_current),
        has_left_out: !intent.left_out.addresses.is_empty(),
    };
    let verdict = match order {
        Some(_) => {
            judge_lone_order(disk, list.counts_calls(is_forced), options, environment, recoverer).await?
        }
        None => LoneVerdict::NotOrdered,
    };
    let is_forced_alone = is_forced && verdict == LoneVerdict::Alone;
    refuse_beside_left_out(intent, left_out, is_forced_alone, found, recoverer).await?;
    if verdict != LoneVerdict::Refused {
        return Ok(verdict);
    }
    if order == Some(LoneOrder::OnlyFounder) {
        // It has no other founders with whom it could start as usual.
        recoverer.record_refusal(found, intent.recover).await?;
        return Err(PrepareError::NotAlone);
    }
    if is_forced {
        recoverer.record_refusal(found, intent.recover).await?;
    }
    tracing::warn!(
        "--force-new-cluster is refused, and this member starts as usual: another member has it too, a cluster works or calls, or a node rejects its TLS settings"
    );
    Ok(verdict)
}

/// Whether the member heals itself, and its restore has named only it.
const fn is_restored_alone(intent: &Intent) -> bool {
    matches!(
        intent.members,
        Members::SelfHealing(SelfHealing { bootstrap: BootstrapIntent::RestoredAlone, .. })
    )
}

/// Whether a restore makes this member begin a cluster without all listed members, although nobody has forced that.
fn leaves_members_out(intent: &Intent, disk: DiskState, order: Option<LoneOrder>) -> bool {
    order == Some(LoneOrder::OnlyFounder)
        || !intent.left_out.addresses.is_empty()
        || (is_restored_alone(intent) && disk.has_backup)
}

/// Such a restore was refused too often. The member ends, unless self-healing can still let it join the others.
fn give_up(intent: &Intent, options: &NodeOptions) -> Result<LoneVerdict, PrepareError> {
    let given_up = PrepareError::GivenUp { path: options.data_dir.join(FORCED) };
    if !is_restored_alone(intent) || intent.others.is_empty() {
        return Err(given_up);
    }
    tracing::warn!("{given_up}. It still joins a cluster that another member begins with the same backup");
    Ok(LoneVerdict::Refused)
}

/// The answers of the members that a restore has left out, without those that have joined the restored cluster.
async fn probe_left_out(intent: &Intent, disk: DiskState, recoverer: &Recoverer) -> LeftOutAnswers {
    let left_out = intent.left_out.to_probe(disk);
    let round = recoverer.probe(left_out).await;
    let mut peers = round.peers();
    if disk.stage == Stage::Announced && !peers.is_empty() {
        let mut founders = intent.others.clone();
        founders.retain(|address| !left_out.contains(address));
        let founders = recoverer.probe(&founders).await.peers();
        peers.retain(|peer| !LeftOut::has_joined_founders(peer, &founders));
    }
    let rejection = round.rejections.into_iter().next();
    LeftOutAnswers {
        peers,
        rejection: rejection.map(|(address, error)| Objection::Unidentified { address, error }),
    }
}

struct LeftOutAnswers {
    peers: Vec<decide::ProbedPeer>,
    /// A node that rejects the handshake, so that it cannot be asked.
    rejection: Option<Objection>,
}

/// Ends the start if the members that a restore has left out may still have the old cluster.
async fn refuse_beside_left_out(
    intent: &Intent,
    left_out: LeftOutAnswers,
    is_forced_alone: bool,
    found: &mut Inspection,
    recoverer: &Recoverer,
) -> Result<(), PrepareError> {
    let forbids = |peer: &decide::ProbedPeer| {
        intent.left_out.forbids_bootstrap(peer, is_forced_alone, found.was_refused())
    };
    if let Some(peer) = left_out.peers.into_iter().find(forbids) {
        recoverer.record_refusal(found, intent.recover).await?;
        return Err(PrepareError::ClusterExists { address: peer.address });
    }
    if let Some(objection) = left_out.rejection {
        recoverer.record_refusal(found, intent.recover).await?;
        return Err(PrepareError::Unidentified(objection));
    }
    Ok(())
}

fn explain_wait_beside_quarantine(data_dir: &Path) {
    tracing::info!(
        "this node waits for its cluster, because it has a folder removed-* in {}. If that cluster is gone for good, stop all \
         members, and move these folders elsewhere, under their names. To keep their data, give all of these folders to a recovery, and make \
         the one that it chooses the data directory of its member",
        data_dir.display()
    );
}

async fn judge_lone_order(
    disk: DiskState,
    counts_calls: bool,
    options: &NodeOptions,
    environment: &Environment,
    recoverer: &Recoverer,
) -> Result<LoneVerdict, PrepareError> {
    let is_alone = match decide::lone_start(disk, options.join || options.members.len() > 1) {
        LoneStart::Ordinary => {
            if disk.stage == Stage::Blank {
                let dir = options.data_dir.display();
                tracing::warn!(
                    "there is nothing to recover in {dir}, so --force-new-cluster has no effect; check the path and its mount"
                );
            }
            return Ok(LoneVerdict::NotOrdered);
        }
        LoneStart::NoData => {
            if disk.stage == Stage::Blank {
                // It may have data, and only lack its identity.
                let files = Arc::clone(&environment.disk);
                let path = options.data_dir.clone();
                recoverer
                    .on_worker(move || identity::refuse_orphans(&*files, &path))
                    .await?
                    .map_err(StartError::from)?;
            }
            return Err(PrepareError::ForcedWithoutData { path: options.data_dir.clone() });
        }
        LoneStart::Decided { is_alone } => is_alone,
        LoneStart::AfterPreflight => recoverer.probe_before_lone_start(counts_calls).await?,
    };
    Ok(if is_alone { LoneVerdict::Alone } else { LoneVerdict::Refused })
}
