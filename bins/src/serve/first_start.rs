//! What a self-healing member without data does about backups: `--restore` and `--guard-backups`.
//!
//! Only the named member restores, as a cluster of one. The others join it as they join any cluster, so they need no copy of the
//! file. It restores only when all of them have said that they are empty, so the option does no harm to a cluster that exists.

use std::collections::BTreeMap;
use std::fmt::Write;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use kv::server::MemberList;
use raft::blocking::{Blocking, RealBlocking, run_on};
use raft::clock::{self, Clock, RealClock};
use raft::disk::{RealDisk, SharedDisk};
use raft::formation::Inquirer;
use raft::identity::ClusterId;
use raft::net::SharedNet;
use raft::snapshot::open_backup;
use raft::transport::PeerOptions;

use super::backups::{Named, newest_of_any_cluster};
use super::member_id;
use crate::cli::{ServeArgs, is_restored};
use crate::commands::snapshot::{restore_whole, saved_at};
use crate::config::NodeConfig;
use crate::failure::Failure;

/// The time between two rounds of questions.
const PAUSE: Duration = Duration::from_millis(250);

/// The time between two log lines while the member waits.
const LOG_INTERVAL: Duration = Duration::from_secs(10);

/// Which cluster a member may form if none answers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Founding {
    /// One of all listed members.
    Listed,
    /// One of itself alone, from the backup that it has restored.
    Alone,
    Never,
}

/// Restores the backup if that is due, which may wait for the other members.
pub(super) async fn prepare(
    args: &ServeArgs,
    config: &NodeConfig,
    peers: &SharedNet,
) -> Result<Founding, Failure> {
    let start = &args.start;
    let Some(name) = config.name.as_deref().filter(|_| config.self_healing) else {
        if start.restore().is_some() || start.recover().is_some() || start.guards_backups() {
            let message = "--restore, --recover and --guard-backups need --self-healing and --name";
            return Err(Failure::NotDone(message.to_owned()));
        }
        return Ok(Founding::Listed);
    };
    let is_member = member_id::of(&config.data_dir)?.is_some();
    let newest = || match &config.backups {
        Some(schedule) => newest_of_any_cluster(&schedule.dir, start.abandoned()),
        None => Ok(None),
    };
    match start.restore() {
        Some(_) if is_member => tracing::info!("--restore does nothing, because this member has data"),
        Some(restore) if !args.etcd.listed()?.contains_key(&restore.name) => {
            return Err(Failure::NotDone(format!("--restore names {}, which is not listed", restore.name)));
        }
        Some(restore) if restore.name != name => {}
        Some(_) if is_restored(&config.data_dir) => return Ok(Founding::Alone),
        Some(restore) => {
            if are_others_empty(args, name, peers).await? {
                expect_no_later_cluster(&restore.value, newest()?)?;
                restore_file(&restore.value, &config.data_dir).await?;
                return Ok(Founding::Alone);
            }
            tracing::info!("--restore does nothing, because a cluster exists");
        }
        None if !start.guards_backups() || is_restored(&config.data_dir) => return Ok(Founding::Listed),
        None => match newest()? {
            None => return Ok(Founding::Listed),
            Some(_) if is_member => {}
            Some(backup) if args.etcd.listed()?.len() == 1 => {
                return Err(Failure::NotDone(explain_guard(name, &backup)));
            }
            Some(backup) => tracing::warn!("{}", explain_guard(name, &backup)),
        },
    }
    Ok(Founding::Never)
}

fn explain_guard(name: &str, Named { path, cluster, .. }: &Named) -> String {
    format!(
        "{name} has no data, but there are backups, so it forms no empty cluster. If a cluster answers, it joins. If all members \
         have lost their data, set --restore {name}:{} (in the Helm chart: restore). To begin without data, set --abandon {} \
         (backups.abandon)",
        path.display(),
        ClusterId(*cluster)
    )
}

/// Waits until all other listed members say that they are empty, or one is in a cluster. A silent one may have the data.
async fn are_others_empty(args: &ServeArgs, name: &str, peers: &SharedNet) -> Result<bool, Failure> {
    let inquirer = Inquirer::new(Arc::new(RealClock), Arc::clone(peers), PeerOptions::default());
    let mut log_at = RealClock.now();
    loop {
        let others: MemberList = args.etcd.listed()?.into_iter().filter(|(other, _)| other != name).collect();
        let mut silent = BTreeMap::new();
        for (other, address) in others {
            match inquirer.identify(&address).await {
                Ok(found) if found.empty => {}
                Ok(_) => return Ok(false),
                Err(reason) => drop(silent.insert(other, reason)),
            }
        }
        if silent.is_empty() {
            return Ok(true);
        }
        if RealClock.now() >= log_at {
            log_at = RealClock.now() + LOG_INTERVAL;
            let mut line = "waiting to restore until all listed members run and are empty".to_owned();
            for (other, reason) in &silent {
                let _ = write!(line, "; {other}: {reason}");
            }
            tracing::info!("{line}");
        }
        clock::sleep(&RealClock, PAUSE).await;
    }
}

/// An option that was left on must not bring back the same file after the next disaster.
fn expect_no_later_cluster(file: &Path, newest: Option<Named>) -> Result<(), Failure> {
    crate::commands::snapshot::check_file(file)?;
    let cluster = open_backup(&(Arc::new(RealDisk) as SharedDisk), file).ok().map(|(label, _)| label.cluster);
    match newest.filter(|it| Some(it.cluster) != cluster && Some(it.saved_at) >= saved_at(file)) {
        None => Ok(()),
        Some(Named { path, cluster, .. }) => Err(Failure::NotDone(format!(
            "{} is not restored, because {} is from another cluster and may be newer. Name that file in --restore (in the Helm \
             chart: restore). To go on without it, set --abandon {} (backups.abandon)",
            file.display(),
            path.display(),
            ClusterId(cluster)
        ))),
    }
}

async fn restore_file(file: &Path, dir: &Path) -> Result<(), Failure> {
    tracing::warn!(file = %file.display(), "all members are empty, so this one restores the backup");
    let (worker, file, dir) = (RealBlocking.worker("restore"), file.to_owned(), dir.to_owned());
    let restored = run_on(&*worker, move || restore_whole(&file, &dir)).await;
    let backup =
        restored.ok_or_else(|| Failure::NotDone("the thread of the restore has ended".to_owned()))??;
    tracing::warn!(revision = backup.revision, keys = backup.keys, "restored the backup");
    Ok(())
}
