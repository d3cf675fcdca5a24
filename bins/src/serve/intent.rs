//! Turns the flags into the supervisor's [`Intent`]. That includes what the folder of backups has, and how to restore one.

use std::io;
use std::sync::Arc;

use raft::datadir::RecoveryRequest;
use raft::disk::RealDisk;
use raft::identity::ClusterId;
use raft::snapshot::open_backup;
use raft::supervisor::decide::{
    BackupOrigin, BootstrapIntent, has_begun_alone, is_restore_outdated, may_start_without_list,
};
use raft::supervisor::{Intent, Members, ReadMemberList, RestoreBackup, SelfHealing};

use super::backups::{Named, newest_of_any_cluster};
use crate::cli::{RestoredMembers, ServeArgs};
use crate::commands::snapshot::{BackupFile, restore_whole, saved_at};
use crate::config::{ConfigError, NodeConfig};
use crate::failure::Failure;

pub(super) fn of(args: &ServeArgs, config: &NodeConfig) -> Result<Intent, Failure> {
    let start = &args.start;
    let needs_healing = start.restore().is_some()
        || start.recover().is_some()
        || start.guards_backups()
        || start.cluster().is_some();
    if needs_healing && !(config.self_healing && config.name.is_some()) {
        let message = "--restore, --recover, --guard-backups and --cluster-id need --self-healing and --name";
        return Err(Failure::NotDone(message.to_owned()));
    }
    if start.guards_backups() && config.backups.is_none() {
        tracing::warn!("--guard-backups has no effect without --backup-dir");
    }
    let recover = match start.recover() {
        _ if args.etcd.force_new_cluster == Some(true) => Some(RecoveryRequest::Forced),
        Some(request) if Some(&request.name) == config.name.as_ref() => {
            Some(RecoveryRequest::Of(request.value))
        }
        Some(request) => {
            if args.etcd.listed().is_ok_and(|list| !list.contains_key(&request.name)) {
                let name = request.name.escape_debug();
                tracing::warn!("--recover names {name}, which is not a listed member; correct or remove it");
            }
            None
        }
        None => None,
    };
    let members = match config.name {
        _ if config.self_healing => Members::SelfHealing(self_healing(args, config, recover.is_some())?),
        Some(_) => by_address(args, config)?,
        None => Members::ById,
    };
    Ok(Intent {
        members,
        others: config.other_addresses(),
        list_file: args.etcd.has_list_file().then(|| list_reader(args)),
        left_out: args.etcd.left_out.clone(),
        recover,
    })
}

/// A member with data needs no list, unless it must look for its old cluster. A file that cannot be read must not count as empty then.
fn by_address(args: &ServeArgs, config: &NodeConfig) -> Result<Members, Failure> {
    let identity = raft::identity::load(&RealDisk, &config.data_dir).ok().flatten();
    if args.etcd.has_list_file() && identity.as_ref().is_some_and(has_begun_alone) {
        args.etcd.listed()?;
    }
    Ok(Members::ByAddress)
}

fn self_healing(
    args: &ServeArgs,
    config: &NodeConfig,
    is_told_to_recover: bool,
) -> Result<SelfHealing, Failure> {
    let (Some(name), true) = (config.name.clone(), args.etcd.has_list()) else {
        let message = "--self-healing knows members by their names, so it needs --name, and --initial-cluster or \
                       --initial-cluster-file with all members";
        return Err(ConfigError::Value(message.to_owned()).into());
    };
    if let Err(error) = args.etcd.listed() {
        let identity = raft::identity::load(&RealDisk, &config.data_dir).ok().flatten();
        // A flag cannot be corrected without a restart.
        if !args.etcd.has_list_file() || !may_start_without_list(identity.as_ref(), is_told_to_recover) {
            return Err(error.into());
        }
        tracing::warn!("{error}; this member starts, but self-healing waits until the file is corrected");
    }
    Ok(SelfHealing {
        list: list_reader(args),
        bootstrap: bootstrap(&name, args, config)?,
        cluster: args.start.cluster(),
        restore: restorer(args, config),
        name,
    })
}

fn list_reader(args: &ServeArgs) -> ReadMemberList {
    let flags = args.etcd.clone();
    Arc::new(move || Ok(flags.listed().map_err(io::Error::other)?))
}

fn bootstrap(name: &str, args: &ServeArgs, config: &NodeConfig) -> Result<BootstrapIntent, Failure> {
    let start = &args.start;
    if let Some(restore) = start.restore() {
        return Ok(BootstrapIntent::Restore { by: restore.name.clone() });
    }
    if RestoredMembers::load(&config.data_dir)?.is_some_and(|members| members.count() == 1) {
        return Ok(BootstrapIntent::RestoredAlone);
    }
    if start.guards_backups()
        && let Some(backup) = newest(config, start.abandoned())?
    {
        return Ok(BootstrapIntent::BackupsExist { advice: explain_guard(name, &backup, start.abandoned()) });
    }
    Ok(BootstrapIntent::New)
}

/// A configuration file names its members by their ids, so those that a restore has named cannot replace them.
pub(super) fn expect_restored_members(config: &NodeConfig) -> Result<(), Failure> {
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

/// How the member carries out `--restore`, if it has that.
fn restorer(args: &ServeArgs, config: &NodeConfig) -> Option<RestoreBackup> {
    let file = args.start.restore()?.value.clone();
    let config = config.clone();
    let abandoned = args.start.abandoned().to_vec();
    let restore = move || {
        let file = BackupFile::open(&file, Some(&config.data_dir))?;
        expect_no_later_cluster(&file, newest(&config, &abandoned)?, &abandoned)?;
        tracing::warn!(file = %file.path.display(), "all members are empty, so this one restores the backup");
        let backup = restore_whole(&file, &config.data_dir)?;
        tracing::warn!(revision = backup.revision, keys = backup.keys, "restored the backup");
        Ok::<_, Failure>(())
    };
    Some(Arc::new(move || restore().map_err(|failure| io::Error::other(failure.to_string()))))
}

fn newest(config: &NodeConfig, abandoned: &[u128]) -> Result<Option<Named>, Failure> {
    config.backups.as_ref().map_or(Ok(None), |schedule| newest_of_any_cluster(&schedule.dir, abandoned))
}

/// The value of `--abandon` with one more cluster.
fn and(abandoned: &[u128], cluster: u128) -> String {
    abandoned.iter().chain([&cluster]).map(|id| ClusterId(*id).to_string()).collect::<Vec<_>>().join(",")
}

fn explain_guard(name: &str, Named { path, cluster, .. }: &Named, abandoned: &[u128]) -> String {
    format!(
        "{name} has no data, but there are backups, so it forms no empty cluster. If a cluster answers, it joins. If this is to be a \
         standby, remove --guard-backups (backups.enabled), and restore nothing. If all members have lost their data, set --restore {name}:{} (in the Helm chart: restore). If another member \
         proposes a newer file, take its value instead, and give all members the same one. To begin without data, set --abandon {} \
         (backups.abandon)",
        path.display(),
        and(abandoned, *cluster)
    )
}

fn expect_no_later_cluster(
    file: &BackupFile,
    newest: Option<Named>,
    abandoned: &[u128],
) -> Result<(), Failure> {
    let named = BackupOrigin {
        cluster: open_backup(&file.disk, &file.path).ok().map(|(label, _)| label.cluster),
        saved_at_seconds: saved_at(file).map(jiff::Timestamp::as_second),
    };
    let origin = |it: &Named| BackupOrigin {
        cluster: Some(it.cluster),
        saved_at_seconds: Some(it.saved_at.as_second()),
    };
    match newest.filter(|it| is_restore_outdated(named, origin(it))) {
        None => Ok(()),
        Some(Named { path, cluster, .. }) => Err(Failure::NotDone(format!(
            "{} is not restored, because {} may be newer, and is not known to be from the same cluster. Name that file in --restore (in the Helm \
             chart: restore). To go on without it, set --abandon {} (backups.abandon)",
            file.path.display(),
            path.display(),
            and(abandoned, cluster)
        ))),
    }
}
