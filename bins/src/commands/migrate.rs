//! `raftkv migrate`: makes a member's data directory from a stopped etcd's, or from an etcd that runs.

use std::fs::{File, TryLockError};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;

use etcd::database::migrate::{self, From, Member, Migrated};
use indicatif::{ProgressBar, ProgressDrawTarget};
use kv::backup::BackupError;
use raft::blocking::{Blocking, RealBlocking};
use raft::datadir;
use raft::disk::{RealDisk, SharedDisk};
use serde_json::json;

use crate::cli::MigrateArgs;
use crate::failure::Failure;
use crate::output::{print, print_json};
use crate::owner::ForOwner;

fn failed(error: BackupError) -> Failure {
    Failure::NotDone(error.to_string())
}

pub(crate) async fn migrate(args: &MigrateArgs, as_json: bool) -> Result<ExitCode, Failure> {
    let disk: SharedDisk = Arc::new(RealDisk);
    let (members, _locks): (Vec<_>, Vec<_>) = members(args)?.into_iter().unzip();
    kv::backup::check_data_dir(&disk, &args.data_dir).map_err(failed)?;
    crate::cli::RestoredMembers::remove_unfinished(&args.data_dir)
        .map_err(|source| failed(BackupError::Directory { path: args.data_dir.clone(), source }))?;
    let _for_owner = ForOwner::new(&args.data_dir);
    let scratch = scratch(&args.data_dir)?;
    let run = |from: From<'_>| {
        let mut progress = |step: &str| eprintln!("{step}");
        migrate::migrate(&disk, from, (&args.data_dir, &scratch.path().join(datadir::STORE)), &mut progress)
            .map_err(failed)
    };
    let (found, mut warnings) = if members.is_empty() {
        from_running(args, &disk, &scratch.path().join("snapshot.db"), run).await?
    } else {
        let found = run(From::Members(&members))?;
        let is_minority = members.len() <= found.members / 2;
        let warning = format!(
            "etcd has {} members. Unless its clients stopped before this one did, the others may have later writes; then give \
             --from for a majority",
            found.members
        );
        (found, Vec::from_iter(is_minority.then_some(warning)))
    };
    if found.orphans > 0 {
        warnings.push(format!(
            "{} keys had a lease that has ended, and have none now; so the hash is not etcd's",
            found.orphans
        ));
    }
    let Migrated { backup, hash, revisions_from_log, .. } = &found;
    if as_json {
        return print_json(&json!({
            "data_dir": args.data_dir.display().to_string(),
            "database": Some(found.database.display().to_string()).filter(|_| !members.is_empty()),
            "revision": backup.revision,
            "compacted": backup.compacted,
            "keys": backup.keys,
            "leases": backup.leases,
            "revisions_from_log": revisions_from_log,
            "hash": hash,
            "warnings": warnings,
        }))
        .map(|()| ExitCode::SUCCESS);
    }
    let (dir, revision, keys) = (args.data_dir.display(), backup.revision, backup.keys);
    print(format!("migrated to {dir}: revision {revision}, keys: {keys}, hash {hash}, verified").as_bytes())?;
    if !members.is_empty() {
        print(
            format!(
                "read {}; revisions that were only in its log: {revisions_from_log}",
                found.database.display()
            )
            .as_bytes(),
        )?;
    }
    warnings.iter().for_each(|warning| eprintln!("warning: {warning}"));
    print(b"copy the directory to every other member, then start them all: they form a new cluster")?;
    Ok(ExitCode::SUCCESS)
}

/// The files of each member, and a lock that keeps etcd from starting on them.
fn members(args: &MigrateArgs) -> Result<Vec<(Member, File)>, Failure> {
    if !args.from_wal_dir.is_empty() && args.from_wal_dir.len() != args.from.len() {
        return Err(Failure::NotDone("give one --from-wal-dir for each --from".to_owned()));
    }
    let absolute = |path: &Path| {
        let existing = path.ancestors().find_map(|it| Some((it, it.canonicalize().ok()?)));
        existing
            .and_then(|(it, real)| Some(real.join(path.strip_prefix(it).ok()?)))
            .or(std::path::absolute(path).ok())
    };
    let member = |(at, dir): (usize, &PathBuf)| {
        let database = dir.join("member/snap/db");
        let file = File::open(&database).map_err(|error| {
            Failure::NotDone(format!(
                "{}: {error}; --from needs the directory that etcd has as its --data-dir",
                database.display()
            ))
        })?;
        if matches!(file.try_lock_shared(), Err(TryLockError::WouldBlock)) {
            return Err(Failure::NotDone(format!(
                "etcd still runs on {}; stop it, or give its URLs with --source",
                dir.display()
            )));
        }
        if absolute(&args.data_dir).zip(absolute(dir)).is_some_and(|(new, old)| new.starts_with(old)) {
            return Err(Failure::NotDone(format!(
                "choose a --data-dir outside of {}, which stays as it is",
                dir.display()
            )));
        }
        let log = args.from_wal_dir.get(at).cloned().unwrap_or_else(|| dir.join("member/wal"));
        if !log.is_dir() {
            return Err(Failure::NotDone(format!(
                "{} is missing; give etcd's --wal-dir with --from-wal-dir",
                log.display()
            )));
        }
        Ok((Member { database, log }, file))
    };
    args.from.iter().enumerate().map(member).collect()
}

/// A temporary directory in `TMPDIR`, or else beside the data directory. `/tmp` comes last, because it is often in memory.
fn scratch(data_dir: &Path) -> Result<tempfile::TempDir, Failure> {
    let (mut builder, data_dir) =
        (tempfile::Builder::new(), std::path::absolute(data_dir).unwrap_or_default());
    let builder = builder.prefix("raftkv-migrate-");
    let beside = data_dir
        .ancestors()
        .skip(1)
        .find(|dir| dir.is_dir())
        .filter(|_| std::env::var_os("TMPDIR").is_none());
    let created = beside.and_then(|dir| builder.tempdir_in(dir).ok()).map_or_else(|| builder.tempdir(), Ok);
    created.map_err(|error| {
        Failure::NotDone(format!("cannot create a temporary directory: {error}; set TMPDIR"))
    })
}

async fn from_running(
    args: &MigrateArgs,
    disk: &SharedDisk,
    snapshot: &Path,
    run: impl Fn(From<'_>) -> Result<Migrated, Failure>,
) -> Result<(Migrated, Vec<String>), Failure> {
    let (source, bar) = (
        crate::source::connect(&args.source)?,
        ProgressBar::with_draw_target(None, ProgressDrawTarget::stderr()),
    );
    eprintln!("saving a snapshot");
    let progress = |bytes, total| {
        bar.set_length(total >> 20);
        bar.set_position(bytes >> 20);
    };
    source
        .save((disk, snapshot), &*RealBlocking.worker("source"), progress)
        .await
        .map_err(Failure::NotDone)?;
    bar.finish_and_clear();
    let (found, mut warnings) = (run(From::Snapshot(snapshot))?, Vec::new());
    let revision = found.backup.revision;
    // The connection may not have survived the time without an answer to the source's probes.
    let asked = crate::source::connect(&args.source)?.hash(revision, found.backup.compacted).await;
    match asked.as_ref().ok().and_then(|(_, hash)| *hash) {
        Some(theirs) if theirs != found.hash && found.orphans == 0 => {
            migrate::discard(disk, &args.data_dir).map_err(failed)?;
            return Err(Failure::NotDone(format!(
                "etcd has the hash {theirs} at revision {revision}, but its snapshot has {}",
                found.hash
            )));
        }
        Some(_) => {}
        None => warnings.push(
            "etcd has no hash for this state any more, so the result was only compared with its snapshot"
                .to_owned(),
        ),
    }
    if let Some(later) =
        asked.ok().and_then(|(newest, _)| newest.checked_sub(revision)).filter(|later| *later > 0)
    {
        warnings.push(format!("etcd has taken {later} more revisions, which are not included; stop its clients first, or use `raftkv cut`"));
    }
    Ok((found, warnings))
}
