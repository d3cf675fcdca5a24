//! `raftkv migrate`: makes a member's data directory from a stopped etcd's, or from an etcd that runs.

use std::fs::{File, TryLockError};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;

use etcd::database::migrate::{self, From, Member, Migrated};
use etcd::internal::{EtcdMember, Findings, migrate_with_findings};
use indicatif::{ProgressBar, ProgressDrawTarget};
use kv::backup::BackupError;
use raft::blocking::{Blocking, RealBlocking};
use raft::datadir;
use raft::disk::{RealDisk, SharedDisk};
use serde_json::json;

use super::adopt::{self, access};
use super::snapshot::restore_mark::RestoreMark;
use crate::cli::{MigrateArgs, RestoredMembers, SourceArgs, load_members_of_etcd, store_members_of_etcd};
use crate::etcd_settings::{EtcdSettings, Origin, as_served};
use crate::failure::Failure;
use crate::output::terminal::quoted;
use crate::output::{print, print_json};
use crate::owner::ForOwner;

fn failed(error: BackupError) -> Failure {
    Failure::NotDone(error.to_string())
}

pub(crate) async fn migrate(args: &MigrateArgs, as_json: bool) -> Result<ExitCode, Failure> {
    let etcd = args.origin.is_given().then(|| EtcdSettings::read(&args.origin)).transpose()?;
    if let Some(etcd) = &etcd {
        // The settings must be usable before anything is written.
        as_served(&etcd.carried_over())?;
        if args.settings_only {
            return settings_for_copy(args, etcd, as_json);
        }
        if load_members_of_etcd(&args.data_dir)?.is_some() {
            return Err(Failure::NotDone(format!(
                "{} is migrated already, and lacks what etcd has taken since. To migrate again, delete it first. If it is a copy \
                 from another member, add --settings-only",
                args.data_dir.display()
            )));
        }
    }
    let input = Input::of(args, etcd.as_ref()).await?;
    let (found, findings, mut warnings) = write_data_dir(&input, &args.data_dir).await?;
    if found.orphans > 0 {
        warnings.push(format!(
            "{} keys had a lease that has ended, and have none now; so the hash is not etcd's",
            found.orphans
        ));
    }
    if findings.has_superseded_changes {
        let text = "a revision has changed one key twice, and the history keeps only the last change; so the hash is not etcd's";
        warnings.push(text.to_owned());
    }
    let settings = etcd.as_ref().map(|etcd| write_settings(args, etcd, list_of(&findings))).transpose()?;
    warnings.extend(etcd.iter().flat_map(EtcdSettings::without_effect));
    let database = matches!(input, Input::Stopped(_)).then(|| found.database.display().to_string());
    let Migrated { backup, hash, revisions_from_log, .. } = &found;
    if as_json {
        return print_json(&json!({
            "data_dir": args.data_dir.display().to_string(),
            "database": database,
            "settings": settings.map(|path| path.display().to_string()),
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
    if let Some(database) = database {
        print(
            format!("read {database}; revisions that were only in its log: {revisions_from_log}").as_bytes(),
        )?;
    }
    warnings.iter().for_each(|warning| eprintln!("warning: {warning}"));
    match settings {
        Some(path) => print(
            format!(
                "copy the directory to every other member, and run this command there with --settings-only. Then start each: {}",
                start_command(&path)
            )
            .as_bytes(),
        )?,
        None => print(b"copy the directory to every other member, then start them all: they form a new cluster")?,
    }
    Ok(ExitCode::SUCCESS)
}

/// What is migrated.
enum Input {
    /// The files of some members, each with a lock that keeps etcd from starting on them.
    Stopped(Vec<(Member, File)>),
    Running(SourceArgs),
}

impl Input {
    async fn of(args: &MigrateArgs, etcd: Option<&EtcdSettings>) -> Result<Self, Failure> {
        if !args.source.urls().is_empty() {
            return Ok(Self::Running(args.source.clone()));
        }
        let (dirs, logs) = match etcd.filter(|_| args.from.is_empty()) {
            Some(etcd @ EtcdSettings { origin: Origin::Process(_), .. }) => {
                return Ok(Self::Running(access::find(etcd, &args.source).await?.args));
            }
            Some(etcd) => (Vec::from_iter(etcd.path("data-dir")), Vec::from_iter(etcd.path("wal-dir"))),
            None => (args.from.clone(), args.from_wal_dir.clone()),
        };
        members(&dirs, &logs, &args.data_dir).map(Self::Stopped)
    }
}

/// Also returns warnings.
async fn write_data_dir(
    input: &Input,
    data_dir: &Path,
) -> Result<(Migrated, Findings, Vec<String>), Failure> {
    let disk: SharedDisk = Arc::new(RealDisk);
    let in_dir = |source| BackupError::Directory { path: data_dir.to_owned(), source };
    kv::backup::check_data_dir(&disk, data_dir).map_err(failed)?;
    RestoredMembers::remove_unfinished(data_dir).map_err(in_dir).map_err(failed)?;
    let _for_owner = ForOwner::new(data_dir);
    let scratch = scratch(data_dir)?;
    let _mark = RestoreMark::create(data_dir)?;
    let run = |from: From<'_>| {
        let mut progress = |step: &str| eprintln!("{step}");
        let mut note_members =
            |findings: &Findings| store_members_of_etcd(data_dir, &list_of(findings)).map_err(in_dir);
        let dirs = (data_dir, &*scratch.path().join(datadir::STORE));
        migrate_with_findings(&disk, from, dirs, &mut progress, &mut note_members).map_err(failed)
    };
    let members: Vec<Member> = match input {
        Input::Running(source) => {
            return from_running(source, data_dir, &scratch.path().join("snapshot.db"), run).await;
        }
        Input::Stopped(members) => members.iter().map(|(member, _lock)| member.clone()).collect(),
    };
    let (found, findings) = run(From::Members(&members))?;
    let is_minority = members.len() <= found.members / 2;
    let warning = format!(
        "etcd has {} members. Unless its clients stopped before this one did, the others may have later writes; then give --from \
         for a majority",
        found.members
    );
    Ok((found, findings, Vec::from_iter(is_minority.then_some(warning))))
}

/// etcd's members, in the form of `--initial-cluster`.
fn list_of(findings: &Findings) -> String {
    let entries = |member: &EtcdMember| {
        Vec::from_iter(member.peer_urls.iter().map(|url| format!("{}={url}", member.name)))
    };
    findings.members.iter().flat_map(entries).collect::<Vec<_>>().join(",")
}

/// Writes etcd's settings for raftkv, with the members that etcd really has.
fn write_settings(args: &MigrateArgs, etcd: &EtcdSettings, members: String) -> Result<PathBuf, Failure> {
    let mut settings = etcd.carried_over();
    settings.insert("data-dir".to_owned(), adopt::absolute(&args.data_dir)?.display().to_string());
    if !members.is_empty() {
        // It may be outdated too, and the list has the same URLs.
        settings.remove("initial-advertise-peer-urls");
        settings.insert("initial-cluster".to_owned(), members);
    }
    adopt::write_settings(&adopt::absolute(&args.out)?, &settings)
}

/// The directory is a copy of one that was migrated on another machine.
fn settings_for_copy(args: &MigrateArgs, etcd: &EtcdSettings, as_json: bool) -> Result<ExitCode, Failure> {
    let members = load_members_of_etcd(&args.data_dir)?.ok_or_else(|| {
        Failure::NotDone(format!(
            "{} is not migrated; copy the migrated directory there first",
            args.data_dir.display()
        ))
    })?;
    let path = write_settings(args, etcd, members)?;
    if as_json {
        print_json(&json!({ "settings": path.display().to_string(), "warnings": etcd.without_effect() }))?;
    } else {
        etcd.without_effect().iter().for_each(|warning| eprintln!("warning: {warning}"));
        print(format!("wrote the settings. Start this member: {}", start_command(&path)).as_bytes())?;
    }
    Ok(ExitCode::SUCCESS)
}

fn start_command(settings: &Path) -> String {
    format!("raftkv serve --config-file {}", quoted(&settings.display().to_string()))
}

fn members(dirs: &[PathBuf], logs: &[PathBuf], data_dir: &Path) -> Result<Vec<(Member, File)>, Failure> {
    if !logs.is_empty() && logs.len() != dirs.len() {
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
        if absolute(data_dir).zip(absolute(dir)).is_some_and(|(new, old)| new.starts_with(old)) {
            return Err(Failure::NotDone(format!(
                "choose a --data-dir outside of {}, which stays as it is",
                dir.display()
            )));
        }
        let log = logs.get(at).cloned().unwrap_or_else(|| dir.join("member/wal"));
        if !log.is_dir() {
            return Err(Failure::NotDone(format!(
                "{} is missing; give etcd's --wal-dir with --from-wal-dir",
                log.display()
            )));
        }
        Ok((Member { database, log }, file))
    };
    dirs.iter().enumerate().map(member).collect()
}

/// A temporary directory in `TMPDIR`, or else beside the data directory. `/tmp` comes last, because it is often in memory.
pub(super) fn scratch(data_dir: &Path) -> Result<tempfile::TempDir, Failure> {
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
    args: &SourceArgs,
    data_dir: &Path,
    snapshot: &Path,
    run: impl Fn(From<'_>) -> Result<(Migrated, Findings), Failure>,
) -> Result<(Migrated, Findings, Vec<String>), Failure> {
    if crate::source::has_v2_keys(args).await {
        let text = "etcd has keys of its v2 API, and raftkv has no such API. Delete them, or restart etcd without --enable-v2";
        return Err(Failure::NotDone(text.to_owned()));
    }
    let disk: &SharedDisk = &(Arc::new(RealDisk) as _);
    let source = crate::source::connect(args)?;
    let bar = ProgressBar::with_draw_target(None, ProgressDrawTarget::stderr());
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
    let (found, findings) = run(From::Snapshot(snapshot))?;
    let mut warnings = Vec::new();
    let revision = found.backup.revision;
    // The connection may not have survived the time without an answer to the source's probes.
    let asked = crate::source::connect(args)?.hash(revision, found.backup.compacted).await;
    match asked.as_ref().ok().and_then(|(_, hash)| *hash) {
        Some(theirs) if theirs != found.hash && found.orphans == 0 && !findings.has_superseded_changes => {
            migrate::discard(disk, data_dir).map_err(failed)?;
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
    Ok((found, findings, warnings))
}
