//! `raftkv snapshot`: saves, verifies and restores backups.

mod file;
pub(crate) mod part;
pub(crate) mod restore_mark;

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;

use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};
use jiff::Timestamp;
use kv::backup::{self, Backup, BackupError, DamagedVersion};
use kv::client::BackupStream;
use raft::disk::{RealDisk, SharedDisk};
use raft::identity::ClusterId;
use raft::snapshot::{NO_CLUSTER, open_backup};
use serde_json::{Value, json};

use crate::cli::{
    GlobalArgs, RestoreArgs, RestoredMembers, SaveArgs, SnapshotArgs, SnapshotCommand, SnapshotStatusArgs,
};
use crate::commands::answers::refuse_two_clusters;
use crate::commands::{client, process_seed, yes_if};
use crate::failure::Failure;
use crate::output::json::{damaged_version, json_id};
use crate::output::{print, print_json};
use crate::owner::ForOwner;
pub(crate) use file::BackupFile;
use file::OpenError;
use part::{Part, at, directory};
use restore_mark::RestoreMark;

/// The data directories of `raftkv local`.
const LOCAL: [&str; 3] = ["n1", "n2", "n3"];

pub(crate) async fn snapshot(args: SnapshotArgs, global: &GlobalArgs) -> Result<ExitCode, Failure> {
    match args.command {
        SnapshotCommand::Save(args) => save(args, global).await,
        SnapshotCommand::Status(args) => status(&args, global.json),
        SnapshotCommand::Restore(args) => restore(&args, global.json),
    }
}

fn disk() -> SharedDisk {
    Arc::new(RealDisk)
}

async fn save(args: SaveArgs, global: &GlobalArgs) -> Result<ExitCode, Failure> {
    if args.file.exists() {
        return Err(Failure::NotDone(format!("{} exists already", args.file.display())));
    }
    if !directory(&args.file).is_dir() {
        let dir = directory(&args.file).display();
        return Err(Failure::NotDone(format!("the directory {dir} does not exist; create it first")));
    }
    refuse_two_clusters(global).await?;
    let client = client(global, process_seed())?;
    // This fails soon if no node runs. A backup waits longer, because preparing it takes time.
    client.members().await?;
    let mut part = Part::create(&args.file, Timestamp::now())?;
    let mut stream = client.backup(args.prepare_timeout).await?;
    receive(&mut stream, &mut part).await?;
    let endpoint = stream.endpoint().to_owned();
    // Verifies what is on disk, not what was sent.
    let (found, lost) =
        backup::inspect_despite_loss(&disk(), &part.path).map_err(|e| Failure::NotDone(e.to_string()))?;
    // A restore drops the history anyway.
    accept(&lost.iter().filter(|it| it.is_current).cloned().collect::<Vec<_>>(), args.accept_loss)?;
    part.finish()?;
    if global.json {
        let mut answer = json(&found, &lost, saved_at(&BackupFile::plain(&args.file)));
        answer["file"] = args.file.display().to_string().into();
        answer["endpoint"] = endpoint.into();
        print_json(&answer)?;
    } else {
        let line = format!(
            "saved {} from {endpoint}: revision {}, keys: {}, {} bytes",
            args.file.display(),
            found.revision,
            found.keys,
            found.bytes
        );
        print(line.as_bytes())?;
    }
    Ok(ExitCode::SUCCESS)
}

/// Lists the values that a backup lacks, and fails unless there are none or the operator has accepted that.
fn accept(lost: &[DamagedVersion], is_accepted: bool) -> Result<(), Failure> {
    lost.iter().for_each(|version| eprintln!("{version} is lost"));
    if lost.is_empty() || is_accepted {
        return Ok(());
    }
    let count = lost.len();
    Err(Failure::NotDone(format!(
        "the backup lacks values of which its cluster had no copy left: {count}; keep older backups, which may have them. To go on \
         without these keys, add --accept-loss"
    )))
}

async fn receive(stream: &mut BackupStream, part: &mut Part) -> Result<(), Failure> {
    let bar = ProgressBar::with_draw_target(Some(stream.begun().bytes), ProgressDrawTarget::stderr());
    if let Ok(style) =
        ProgressStyle::with_template("{bytes} of {total_bytes}, {bytes_per_sec}, {eta} left {wide_bar}")
    {
        bar.set_style(style);
    }
    while let Some(frame) = stream.next().await? {
        part.write(&frame)?;
        bar.inc(frame.len() as u64);
    }
    bar.finish_and_clear();
    Ok(())
}

/// Reads a backup of raftkv or etcd. Returns also the values that it lacks.
fn inspect(file: &BackupFile, may_be_copy: bool) -> Result<(Backup, Vec<DamagedVersion>), BackupError> {
    let whole = match file.is_database() {
        true if may_be_copy => etcd::database::inspect_copy(&file.disk, &file.path),
        true => etcd::database::inspect(&file.disk, &file.path),
        false => return backup::inspect_despite_loss(&file.disk, &file.path),
    };
    Ok((whole?, Vec::new()))
}

/// Whether a file is a copy of etcd's `member/snap/db`, and so has no checksum.
fn is_copy(file: &BackupFile, found: &Backup) -> bool {
    file.is_database() && !etcd::database::has_checksum(found.bytes)
}

/// When a backup was saved, to the second. Those of etcd and of raftkv 0.1.0 do not say.
pub(crate) fn saved_at(file: &BackupFile) -> Option<Timestamp> {
    let saved_at_ms = match file.is_database() {
        true => etcd::database::saved_at_ms(&file.disk, &file.path)?,
        false => open_backup(&file.disk, &file.path).ok()?.0.saved_at_ms()?,
    };
    Timestamp::from_second((saved_at_ms / 1000).try_into().ok()?).ok()
}

/// When a backup was saved, for people.
fn describe_time(file: &BackupFile) -> String {
    if let Some(saved_at) = saved_at(file) {
        return saved_at.to_string();
    }
    let changed = std::fs::metadata(&file.path).and_then(|found| found.modified()).ok();
    match changed.and_then(|changed| Timestamp::try_from(changed).ok()) {
        Some(changed) => format!("not recorded; the file was last changed at {changed:.0}"),
        None => "not recorded".to_owned(),
    }
}

fn status(args: &SnapshotStatusArgs, as_json: bool) -> Result<ExitCode, Failure> {
    let file = match BackupFile::open(&args.file, None) {
        Err(error @ OpenError::Damaged { .. }) => return Err(Failure::Negative(error.to_string())),
        file => file?,
    };
    let (found, lost) = match inspect(&file, args.skip_hash_check) {
        Ok(found) => found,
        Err(error) if error.is_damage() => {
            return Err(Failure::Negative(error.to_string()));
        }
        Err(error) => return Err(Failure::NotDone(error.to_string())),
    };
    if as_json {
        print_json(&json(&found, &lost, saved_at(&file)))?;
    } else {
        print(text(&found, &file).as_bytes())?;
        lost.iter().try_for_each(|version| print(format!("lost       {version}").as_bytes()))?;
    }
    Ok(yes_if(!lost.iter().any(|version| version.is_current)))
}

fn json(found: &Backup, lost: &[DamagedVersion], saved_at: Option<Timestamp>) -> Value {
    json!({
        "saved_at": saved_at.map(|saved_at| saved_at.to_string()),
        "cluster": ClusterId(found.cluster).to_string(),
        "index": found.last.index.0,
        "term": found.last.term.0,
        "members": found.members.iter().copied().map(json_id).collect::<Value>(),
        "revision": found.revision,
        "compacted": found.compacted,
        "keys": found.keys,
        "versions": found.versions,
        "lost_values": lost.iter().map(damaged_version).collect::<Value>(),
        "sessions": found.sessions,
        "leases": found.leases,
        "bytes": found.bytes,
        "cluster_time_ms": found.cluster_time_ms,
        "state_hash": format!("{:016x}", found.state_hash),
    })
}

fn text(found: &Backup, file: &BackupFile) -> String {
    let members: Vec<_> = found.members.iter().map(u64::to_string).collect();
    // A backup in etcd's format names no cluster and no members.
    let cluster =
        if found.cluster == NO_CLUSTER { "any".to_owned() } else { ClusterId(found.cluster).to_string() };
    let rows = [
        ("checksums", if is_copy(file, found) { "none" } else { "correct" }.to_owned()),
        ("saved", describe_time(file)),
        ("cluster", cluster),
        ("members", if members.is_empty() { "any".to_owned() } else { members.join(", ") }),
        ("index", found.last.index.0.to_string()),
        ("term", found.last.term.0.to_string()),
        ("revision", found.revision.to_string()),
        ("compacted", found.compacted.to_string()),
        ("keys", found.keys.to_string()),
        ("versions", found.versions.to_string()),
        ("sessions", found.sessions.to_string()),
        ("leases", found.leases.to_string()),
        ("bytes", found.bytes.to_string()),
        ("state hash", format!("{:016x}", found.state_hash)),
    ];
    let lines: Vec<_> = rows.iter().map(|(name, value)| format!("{name:<11}{value}")).collect();
    lines.join("\n")
}

/// Checks the flags that `etcdutl snapshot restore` has too. Returns the members if they are named.
fn check_flags_of_etcd(args: &RestoreArgs) -> Result<Option<RestoredMembers>, Failure> {
    if args.mark_compacted.is_some_and(|marks| marks != (args.bump_revision > 0)) {
        let why = "older revisions count as compacted exactly if --bump-revision is above 0; leave out --mark-compacted";
        return Err(Failure::NotDone(why.to_owned()));
    }
    if args.wal_dir.is_some() {
        tracing::warn!("--wal-dir is accepted but has no effect: the log is in the data directory");
    }
    let (name, peer_urls) =
        (args.name.as_deref().unwrap_or("default"), args.initial_advertise_peer_urls.as_deref());
    Ok(args
        .initial_cluster
        .as_ref()
        .map(|members| RestoredMembers::new(name, members, peer_urls))
        .transpose()?)
}

fn restore_into(dir: &Path, file: &BackupFile, args: &RestoreArgs) -> Result<Backup, Failure> {
    let (bump, mut accepted) = (args.bump_revision, Ok(()));
    let restored = match file.is_database() {
        true if args.skip_hash_check => etcd::database::restore_copy(&file.disk, &file.path, dir, bump),
        true => etcd::database::restore(&file.disk, &file.path, dir, bump),
        false => backup::restore_despite_loss(&file.disk, &file.path, dir, bump, |lost| {
            accepted = accept(lost, args.accept_loss);
            accepted.is_ok()
        }),
    };
    accepted?;
    restored.map(|(backup, _)| backup).map_err(|error| Failure::NotDone(error.to_string()))
}

/// Restores a backup of raftkv or etcd as the command does without options.
pub(crate) fn restore_whole(file: &BackupFile, dir: &Path) -> Result<Backup, Failure> {
    RestoredMembers::remove_unfinished(dir).map_err(at(dir))?;
    let restored = match file.is_database() {
        true => etcd::database::restore(&file.disk, &file.path, dir, backup::REVISION_BUMP),
        false => backup::restore(&file.disk, &file.path, dir, backup::REVISION_BUMP),
    };
    restored.map(|(backup, _)| backup).map_err(|error| Failure::NotDone(error.to_string()))
}

/// The lock of a data directory covers only the backup. This one, on its folder `restore`, keeps a second command from changing the named
/// members beside it. Some file systems cannot lock a folder.
fn exclude_other_restores(dir: &Path) -> Result<Option<std::fs::File>, Failure> {
    let Ok(folder) = std::fs::File::open(raft::snapshot::restore_dir(dir)) else { return Ok(None) };
    match folder.try_lock() {
        Err(std::fs::TryLockError::WouldBlock) => {
            Err(Failure::NotDone(BackupError::InUse { path: dir.to_owned() }.to_string()))
        }
        _ => Ok(Some(folder)),
    }
}

fn restore(args: &RestoreArgs, as_json: bool) -> Result<ExitCode, Failure> {
    let (data_dir, members) = (args.data_dir(), check_flags_of_etcd(args)?);
    let dirs: Vec<PathBuf> = match args.local {
        true => LOCAL.iter().map(|node| data_dir.join(node)).collect(),
        false => vec![data_dir.clone()],
    };
    let disk = disk();
    let definite = |error: BackupError| Failure::NotDone(error.to_string());
    // Check all directories first, so that none is restored if another cannot be.
    dirs.iter().try_for_each(|dir| backup::check_data_dir(&disk, dir)).map_err(definite)?;
    let _for_owners: Vec<_> = dirs.iter().map(|dir| ForOwner::new(dir)).collect();
    let _marks = dirs.iter().map(|dir| RestoreMark::create(dir)).collect::<Result<Vec<_>, _>>()?;
    let file = BackupFile::open(&args.file, Some(&data_dir))?;
    let mut found = None;
    for dir in &dirs {
        let lock = exclude_other_restores(dir)?;
        // Another command may have restored here since the first check. An empty folder is only this command's own mark.
        if !disk.list(&raft::snapshot::restore_dir(dir)).map_err(at(dir))?.is_empty() {
            backup::check_data_dir(&disk, dir).map_err(definite)?;
        }
        // Without the lock, the named members may be another command's.
        let remove_unfinished =
            || if lock.is_some() { RestoredMembers::remove_unfinished(dir) } else { Ok(()) };
        remove_unfinished().map_err(at(dir))?;
        members.iter().try_for_each(|members| members.store(dir)).map_err(at(dir))?;
        found = Some(restore_into(dir, &file, args).inspect_err(|_| _ = remove_unfinished())?);
    }
    let Some(found) = found else { return Err(Failure::NotDone("nothing to restore into".to_owned())) };
    if is_copy(&file, &found) {
        tracing::warn!(
            "the file has no checksum, and lacks the writes that etcd had only in its log when it was copied"
        );
    }
    let revision = found.revision.saturating_add(args.bump_revision);
    if as_json {
        print_json(&json!({
            "data_dirs": dirs.iter().map(|dir| dir.display().to_string()).collect::<Vec<_>>(),
            "index": found.last.index.0,
            "keys": found.keys,
            "revision": revision,
        }))?;
    } else {
        for dir in &dirs {
            print(
                format!("restored {}: revision {revision}, keys: {}", dir.display(), found.keys).as_bytes(),
            )?;
        }
        if args.bump_revision > 0 {
            let limit = format!(
                "if clients have seen revision {revision} or a later one, after an earlier restore, recovery or forced promotion, start no \
                 member: move the restored files away, and restore with a larger --bump-revision"
            );
            print(limit.as_bytes())?;
        }
        let next = match args.local {
            true => format!("start it: raftkv local --data-dir {}", data_dir.display()),
            false if members.is_some_and(|members| members.count() == 1) => {
                "start the member: it forms a new cluster".to_owned()
            }
            false => {
                "restore every other member from the same file, then start them all: they form a new cluster"
                    .to_owned()
            }
        };
        print(next.as_bytes())?;
    }
    Ok(ExitCode::SUCCESS)
}
