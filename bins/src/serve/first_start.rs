//! What a self-healing member without data does about backups: `--restore` and `--guard-backups`.
//!
//! Only the named member restores, as a cluster of one. The others join it as they join any cluster, so they need no copy of the
//! file. It restores only when all of them have said that they are empty, so the option does no harm to a cluster that exists.

use std::sync::Arc;

use kv::server::RestoreBackup;
use raft::identity::ClusterId;
use raft::lifecycle::Founding;
use raft::snapshot::open_backup;

use super::backups::{Named, newest_of_any_cluster};
use super::member_id;
use crate::cli::{ServeArgs, is_restored};
use crate::commands::snapshot::{BackupFile, restore_whole, saved_at};
use crate::config::NodeConfig;
use crate::failure::Failure;

/// Which cluster the flags let a member form if none answers.
pub(super) fn founding(args: &ServeArgs, config: &NodeConfig) -> Result<Founding, Failure> {
    let start = &args.start;
    let Some(name) = config.name.as_deref().filter(|_| config.self_healing) else {
        if start.restore().is_some()
            || start.recover().is_some()
            || start.guards_backups()
            || start.cluster().is_some()
        {
            let message =
                "--restore, --recover, --guard-backups and --cluster-id need --self-healing and --name";
            return Err(Failure::NotDone(message.to_owned()));
        }
        return Ok(Founding::WithAll);
    };
    let is_member = member_id::of(&config.data_dir)?.is_some();
    if start.cluster().is_some() && !is_member && (start.restore().is_some() || is_restored(&config.data_dir))
    {
        let message = "a restored backup forms a new cluster, which --cluster-id forbids; remove that option";
        return Err(Failure::NotDone(message.to_owned()));
    }
    match start.restore() {
        Some(restore) if is_member => {
            tracing::info!("--restore does nothing, because this member has data");
            // It would restore if it lost that data, so it must not take writes alone.
            if restore.name == name {
                return Ok(Founding::Restore);
            }
        }
        Some(restore) if !args.etcd.listed()?.contains_key(&restore.name) => {
            return Err(Failure::NotDone(format!("--restore names {}, which is not listed", restore.name)));
        }
        Some(restore) if restore.name != name => {}
        Some(_) => return Ok(Founding::Restore),
        None if is_restored(&config.data_dir) && args.etcd.force_new_cluster == Some(true) => {
            return Ok(Founding::Alone);
        }
        None if !start.guards_backups() || is_restored(&config.data_dir) => return Ok(Founding::WithAll),
        None => match newest(config, start.abandoned())? {
            None => return Ok(Founding::WithAll),
            Some(_) if is_member => {}
            Some(backup) if args.etcd.listed()?.len() == 1 => {
                return Err(Failure::NotDone(explain_guard(name, &backup, start.abandoned())));
            }
            Some(backup) => tracing::warn!("{}", explain_guard(name, &backup, start.abandoned())),
        },
    }
    Ok(Founding::Never)
}

/// How the member carries out `--restore`, if it has that.
pub(super) fn restorer(args: &ServeArgs, config: &NodeConfig) -> Option<RestoreBackup> {
    let (file, config, abandoned) =
        (args.start.restore()?.value.clone(), config.clone(), args.start.abandoned().to_vec());
    let restore = move || {
        let file = BackupFile::open(&file, Some(&config.data_dir))?;
        expect_no_later_cluster(&file, newest(&config, &abandoned)?, &abandoned)?;
        tracing::warn!(file = %file.path.display(), "all members are empty, so this one restores the backup");
        let backup = restore_whole(&file, &config.data_dir)?;
        tracing::warn!(revision = backup.revision, keys = backup.keys, "restored the backup");
        Ok::<_, Failure>(())
    };
    Some(Arc::new(move || restore().map_err(|failure| failure.to_string())))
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
        "{name} has no data, but there are backups, so it forms no empty cluster. If a cluster answers, it joins. If all members \
         have lost their data, set --restore {name}:{} (in the Helm chart: restore). If another member \
         proposes a newer file, take its value instead, and give all members the same one. To begin without data, set --abandon {} \
         (backups.abandon)",
        path.display(),
        and(abandoned, *cluster)
    )
}

/// An option that was left on must not bring back the same file after the next disaster.
fn expect_no_later_cluster(
    file: &BackupFile,
    newest: Option<Named>,
    abandoned: &[u128],
) -> Result<(), Failure> {
    let cluster = open_backup(&file.disk, &file.path).ok().map(|(label, _)| label.cluster);
    match newest.filter(|it| Some(it.cluster) != cluster && Some(it.saved_at) >= saved_at(file)) {
        None => Ok(()),
        Some(Named { path, cluster, .. }) => Err(Failure::NotDone(format!(
            "{} is not restored, because {} is from another cluster and may be newer. Name that file in --restore (in the Helm \
             chart: restore). To go on without it, set --abandon {} (backups.abandon)",
            file.path.display(),
            path.display(),
            and(abandoned, cluster)
        ))),
    }
}
