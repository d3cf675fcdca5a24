//! Runs once for each process, before any node: finds out what the operator's flags mean for this data directory.

use std::sync::Arc;

use super::decide::{self, Bootstrap, BootstrapIntent, DiskState, LoneStart, StartOptions};
use super::error::PrepareError;
use super::intent::{Intent, Members, SelfHealing};
use super::program::Program;
use super::recover::Recoverer;
use super::{Supervisor, manual_join};
use crate::datadir::RecoveryRequest;
use crate::node::{Environment, NodeOptions};

/// Recovers if that is asked for, and makes `options` those of the first node.
pub(super) async fn prepare<P: Program>(
    intent: Intent,
    options: &mut NodeOptions,
    environment: &Environment,
    program: &P,
) -> Result<Supervisor, PrepareError> {
    let dir = program.dir();
    let recoverer = Recoverer::new(
        Arc::clone(&dir),
        options.listen.clone(),
        intent.others.clone(),
        options.peer.clone(),
        environment,
        options.core.seed,
    );
    let found = recoverer.inspect().await?;
    let disk = found.state;
    let mut bootstrap = Bootstrap::WithAll;
    if let Members::SelfHealing(healing) = &intent.members {
        bootstrap = bootstrap_policy(healing, disk, &recoverer).await?;
    }
    if begins_alone(&intent, disk, options, &recoverer).await? {
        options.join = false;
        options.members.retain(|id, _| *id == options.core.id);
        if bootstrap == Bootstrap::WithAll {
            bootstrap = Bootstrap::Alone;
        }
    }
    let is_recovered = match &program.recovery() {
        Some(prepare) => {
            recoverer.follow(found, intent.recover, prepare, |it| program.recovering(it)).await?
        }
        None => found.is_recovered,
    };

    if let Members::SelfHealing(SelfHealing { name, list, cluster, restore, .. }) = intent.members {
        let start = StartOptions { founding: bootstrap, cluster, ..StartOptions::new(name) };
        return Ok(Supervisor {
            restore,
            ..Supervisor::new(start, list, P::NAMING, dir, options, environment)
        });
    }
    // The only member of a recovered cluster is its founder, even if it had joined the old one.
    options.join &= !is_recovered;
    let supervisor = Supervisor::without_healing(&intent.others, P::NAMING, dir, options, environment);
    if matches!(intent.members, Members::ByAddress) {
        manual_join::settle(&supervisor, disk, options, environment).await?;
    }
    Ok(supervisor)
}

async fn bootstrap_policy(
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
    let policy = decide::bootstrap_policy(intent, name, *cluster, disk, &list)?;
    match intent {
        BootstrapIntent::Restore { .. } if disk.is_member() => {
            tracing::info!("--restore does nothing, because this member has data");
        }
        BootstrapIntent::BackupsExist { advice } if policy == Bootstrap::Never && !disk.is_member() => {
            tracing::warn!("{advice}");
        }
        _ => {}
    }
    Ok(policy)
}

/// Whether a restored backup becomes a cluster of this member alone, although others are listed.
async fn begins_alone(
    intent: &Intent,
    disk: DiskState,
    options: &NodeOptions,
    recoverer: &Recoverer,
) -> Result<bool, PrepareError> {
    let order = match &intent.members {
        _ if intent.recover == Some(RecoveryRequest::Forced) => "--force-new-cluster",
        Members::SelfHealing(SelfHealing { bootstrap: BootstrapIntent::RestoredAlone, .. })
            if disk.has_backup =>
        {
            "the restore's --initial-cluster of one"
        }
        _ => return Ok(false),
    };
    let is_alone = match decide::lone_start(disk, options.join || options.members.len() > 1) {
        LoneStart::Needless => return Ok(false),
        LoneStart::NoData => return Err(PrepareError::ForcedWithoutData { path: options.data_dir.clone() }),
        LoneStart::Decided { is_alone } => is_alone,
        LoneStart::AfterPreflight => recoverer.may_begin_alone().await?,
    };
    if !is_alone {
        tracing::warn!(
            "{order} is refused, and this member starts as usual: another member has it too, or a cluster works"
        );
    }
    Ok(is_alone)
}
