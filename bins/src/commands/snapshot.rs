//! `raftkv snapshot`: saves, verifies and restores backups.

use std::fs::File;
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;

use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};
use kv::backup::{self, Backup, BackupError};
use kv::client::BackupStream;
use raft::disk::{RealDisk, SharedDisk};
use raft::identity::ClusterId;
use raft::snapshot::NO_CLUSTER;
use serde_json::{Value, json};

use crate::cli::{GlobalArgs, RestoreArgs, SaveArgs, SnapshotArgs, SnapshotCommand, SnapshotStatusArgs};
use crate::commands::{client, process_seed};
use crate::failure::Failure;
use crate::output::json::json_id;
use crate::output::{print, print_json};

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

fn at(path: &Path) -> impl Fn(std::io::Error) -> Failure {
    move |error| Failure::NotDone(format!("{}: {error}", path.display()))
}

/// The directory that contains `file`.
fn directory(file: &Path) -> &Path {
    file.parent().filter(|dir| !dir.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

/// An incomplete file under a temporary name. Removed when dropped.
struct Part {
    path: PathBuf,
    file: File,
    done: bool,
}

impl Part {
    fn create(target: &Path) -> Result<Self, Failure> {
        let mut name = target.file_name().unwrap_or_default().to_owned();
        name.push(format!(".{}.part", std::process::id()));
        let path = target.with_file_name(name);
        // A backup contains the hashes of passwords, and the secret that signs tokens.
        let file = File::options().write(true).create_new(true).mode(0o600).open(&path).map_err(at(&path))?;
        Ok(Self { path, file, done: false })
    }

    /// Makes the file durable and gives it its final name, which must be free.
    fn finish(mut self, target: &Path) -> Result<(), Failure> {
        self.file.sync_all().map_err(at(&self.path))?;
        // Unlike a rename, a link does not replace a file that was created meanwhile.
        std::fs::hard_link(&self.path, target).map_err(at(target))?;
        self.done = true;
        std::fs::remove_file(&self.path).map_err(at(&self.path))?;
        let dir = directory(target);
        File::open(dir).and_then(|dir| dir.sync_all()).map_err(at(dir))
    }
}

impl Drop for Part {
    fn drop(&mut self) {
        if !self.done {
            // If this fails, the file's name still says that it is incomplete.
            let _ = std::fs::remove_file(&self.path);
        }
    }
}

async fn save(args: SaveArgs, global: &GlobalArgs) -> Result<ExitCode, Failure> {
    if args.file.exists() {
        return Err(Failure::NotDone(format!("{} exists already", args.file.display())));
    }
    if !directory(&args.file).is_dir() {
        let dir = directory(&args.file).display();
        return Err(Failure::NotDone(format!("the directory {dir} does not exist; create it first")));
    }
    let client = client(global, process_seed())?;
    // This fails soon if no node runs. A backup waits longer, because preparing it takes time.
    client.members().await?;
    let mut part = Part::create(&args.file)?;
    let mut stream = client.backup(args.prepare_timeout).await?;
    receive(&mut stream, &mut part).await?;
    let endpoint = stream.endpoint().to_owned();
    // Verifies what is on disk, not what was sent.
    let found = backup::inspect(&disk(), &part.path).map_err(|e| Failure::NotDone(e.to_string()))?;
    part.finish(&args.file)?;
    if global.json {
        let mut answer = json(&found);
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

async fn receive(stream: &mut BackupStream, part: &mut Part) -> Result<(), Failure> {
    let bar = ProgressBar::with_draw_target(Some(stream.begun().bytes), ProgressDrawTarget::stderr());
    if let Ok(style) =
        ProgressStyle::with_template("{bytes} of {total_bytes}, {bytes_per_sec}, {eta} left {wide_bar}")
    {
        bar.set_style(style);
    }
    while let Some(frame) = stream.next().await? {
        part.file.write_all(&frame).map_err(at(&part.path))?;
        bar.inc(frame.len() as u64);
    }
    bar.finish_and_clear();
    Ok(())
}

/// Checks that there is a backup to read.
fn check_file(file: &Path) -> Result<(), Failure> {
    match std::fs::metadata(file) {
        Ok(found) if found.is_dir() => {
            Err(Failure::NotDone(format!("{} is a directory; give the file of a backup", file.display())))
        }
        Ok(_) => Ok(()),
        Err(error) => Err(Failure::NotDone(format!("{}: {error}; check the path", file.display()))),
    }
}

/// Reads a backup of raftkv or etcd.
fn inspect(file: &Path) -> Result<Backup, BackupError> {
    let disk = disk();
    if etcd::database::is_database(&disk, file) {
        return etcd::database::inspect(&disk, file);
    }
    backup::inspect(&disk, file)
}

fn status(args: &SnapshotStatusArgs, as_json: bool) -> Result<ExitCode, Failure> {
    check_file(&args.file)?;
    let found = match inspect(&args.file) {
        Ok(found) => found,
        Err(error) if error.is_damage() => {
            return Err(Failure::Negative(error.to_string()));
        }
        Err(error) => return Err(Failure::NotDone(error.to_string())),
    };
    if as_json {
        print_json(&json(&found))?;
    } else {
        print(text(&found).as_bytes())?;
    }
    Ok(ExitCode::SUCCESS)
}

fn json(found: &Backup) -> Value {
    json!({
        "cluster": ClusterId(found.cluster).to_string(),
        "index": found.last.index.0,
        "term": found.last.term.0,
        "members": found.members.iter().copied().map(json_id).collect::<Value>(),
        "revision": found.revision,
        "compacted": found.compacted,
        "keys": found.keys,
        "versions": found.versions,
        "sessions": found.sessions,
        "leases": found.leases,
        "bytes": found.bytes,
        "cluster_time_ms": found.cluster_time_ms,
        "state_hash": format!("{:016x}", found.state_hash),
    })
}

fn text(found: &Backup) -> String {
    let members: Vec<_> = found.members.iter().map(u64::to_string).collect();
    // A backup in etcd's format names no cluster and no members.
    let cluster =
        if found.cluster == NO_CLUSTER { "any".to_owned() } else { ClusterId(found.cluster).to_string() };
    let rows = [
        ("checksums", "correct".to_owned()),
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

fn restore(args: &RestoreArgs, as_json: bool) -> Result<ExitCode, Failure> {
    let dirs: Vec<PathBuf> = match args.local {
        true => LOCAL.iter().map(|node| args.data_dir.join(node)).collect(),
        false => vec![args.data_dir.clone()],
    };
    check_file(&args.file)?;
    let disk = disk();
    let definite = |error: BackupError| Failure::NotDone(error.to_string());
    // Check all directories first, so that none is restored if another cannot be.
    dirs.iter().try_for_each(|dir| backup::check_data_dir(&disk, dir)).map_err(definite)?;
    let is_etcds = etcd::database::is_database(&disk, &args.file);
    let restore = if is_etcds { etcd::database::restore } else { backup::restore };
    let mut found = None;
    for dir in &dirs {
        let (backup, _) = restore(&disk, &args.file, dir, args.bump_revision).map_err(definite)?;
        found = Some(backup);
    }
    let Some(found) = found else { return Err(Failure::NotDone("nothing to restore into".to_owned())) };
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
        let next = match args.local {
            true => format!("start it: raftkv local --data-dir {}", args.data_dir.display()),
            false => {
                "restore every other member from the same file, then start them all: they form a new cluster"
                    .to_owned()
            }
        };
        print(next.as_bytes())?;
    }
    Ok(ExitCode::SUCCESS)
}
