//! Makes the data directory of a new member from etcd's, with the same revisions and the same history, and verifies it.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use kv::backup::{self, Backup, BackupError, State, Version};
use kv::command::Revision;
use raft::disk::SharedDisk;
use raft::disk::remove::{self, Replacement};
use raft::snapshot::{files, restore_dir};

use serde_json::Value;

use super::import::{Import, unusable};
use super::{INDEX, META, logged, second_api, wal};
use crate::follow::leases::is_mark;

/// The files of a member of etcd that has stopped.
#[derive(Clone, Debug)]
pub struct Member {
    /// Its `member/snap/db`.
    pub database: PathBuf,
    /// Its `member/wal`.
    pub log: PathBuf,
}

/// What is read.
#[derive(Clone, Copy, Debug)]
pub enum From<'a> {
    /// The member with the newest log among these, which must be of one cluster.
    Members(&'a [Member]),
    /// A file from `etcdctl snapshot save`.
    Snapshot(&'a Path),
}

/// What the new member has.
#[derive(Clone, Debug)]
pub struct Migrated {
    /// Its state.
    pub backup: Backup,
    /// The number that `HashKV` gives for it.
    pub hash: u32,
    /// The database that was read.
    pub database: PathBuf,
    /// How many revisions were only in the log.
    pub revisions_from_log: u64,
    /// How many members etcd's cluster has.
    pub members: usize,
    /// How many keys had a lease that has ended. They have none now, so the hash is not etcd's.
    pub orphans: usize,
}

/// What else a migration has found.
#[derive(Clone, Debug)]
pub struct Findings {
    /// etcd's members, in the order of their names.
    pub members: Vec<EtcdMember>,
    /// Whether a revision changes one key twice. Only the last change is kept, so the hash is not etcd's.
    pub has_superseded_changes: bool,
}

/// A member of etcd that has started.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct EtcdMember {
    /// Its `--name`.
    pub name: String,
    /// Where the other members reach it.
    pub peer_urls: Vec<String>,
}

/// Creates the data directory. It must be empty. `scratch` is another empty directory. `progress` gets the name of each step.
///
/// # Errors
/// See [`BackupError`]. etcd's files are only read. After an error, no member can start from the directory.
pub fn migrate(
    disk: &SharedDisk,
    from: From<'_>,
    dirs: (&Path, &Path),
    progress: &mut dyn FnMut(&str),
) -> Result<Migrated, BackupError> {
    migrate_with_findings(disk, from, dirs, progress, &mut |_| Ok(())).map(|(migrated, _)| migrated)
}

/// Like [`migrate`]. `prepare` runs before the state is written, so no member can start without what it writes.
///
/// # Errors
/// As for that, and those of `prepare`.
pub fn migrate_with_findings(
    disk: &SharedDisk,
    from: From<'_>,
    (data_dir, scratch): (&Path, &Path),
    progress: &mut dyn FnMut(&str),
    prepare: &mut dyn FnMut(&Findings) -> Result<(), BackupError>,
) -> Result<(Migrated, Findings), BackupError> {
    backup::check_data_dir(disk, data_dir)?;
    progress("reading the database");
    let (import, entries) = match from {
        From::Snapshot(path) => (Import::open(disk, path)?, Vec::new()),
        From::Members(members) => newest(disk, members)?,
    };
    let mut survey = import.survey()?;
    let saved = survey.state.revision;
    let added = logged::replay(&import, &mut survey, &entries, (disk, scratch))?;
    let versions = || Ok(import.restored_versions(&survey)?.chain(added.iter().cloned().map(Ok)));
    let (state, blank) = (&survey.state, survey.blank);
    if let Some(mark) = state.leases.keys().find(|lease| is_mark(**lease)) {
        let why = format!(
            "a cluster of raftkv has taken over from this etcd, so it may lack writes. To go on with what it has, start it, run \
             `etcdctl lease revoke {mark}`, and stop it"
        );
        return Err(unusable(import.path(), why));
    }
    progress("hashing its history");
    let hash = backup::etcd_hash(state, blank, |visit| {
        versions()?.try_for_each(|it| it.map(|version| visit(&version)))
    })?;
    progress("writing the data directory");
    backup::check_space(disk, data_dir, import.bytes, versions)?;
    let findings = Findings {
        members: members(&import)?,
        has_superseded_changes: import.all_versions()?.count() > import.versions()?.count(),
    };
    prepare(&findings)?;
    let (backup, _) =
        backup::restore_database(disk, import.path(), (state.clone(), blank), versions()?, data_dir, 0)?;
    progress("verifying it");
    let found = hash_of_directory(disk, data_dir, state, blank);
    if found.as_ref().ok() != Some(&hash) {
        discard(disk, data_dir)?;
        return Err(unusable(
            data_dir,
            format!("the data directory has the hash {}, but etcd's data has {hash}", found?),
        ));
    }
    let (members, database) = (import.database.pairs("members")?.count(), import.path().to_owned());
    let migrated = Migrated {
        backup,
        hash,
        database,
        revisions_from_log: state.revision - saved,
        members,
        orphans: survey.orphans.len(),
    };
    Ok((migrated, findings))
}

/// The voters that have started. Others have no name, or no say.
///
/// After a restore by etcd 3.4, the bucket still has the earlier members. Raft's own list, `confState`, is no help: a restore leaves the old one
/// there. A member too many delays the first start, but one too few could split the cluster.
fn members(import: &Import) -> Result<Vec<EtcdMember>, BackupError> {
    let mut members = Vec::new();
    for member in import.read("members", |pair| serde_json::from_slice::<Value>(&pair.value).ok())? {
        let member = member?;
        let urls = member["peerURLs"].as_array().into_iter().flatten();
        let peer_urls = urls.filter_map(Value::as_str).map(str::to_owned).collect();
        if let Some(name) =
            member["name"].as_str().filter(|name| !name.is_empty() && member["isLearner"] != true)
        {
            members.push(EtcdMember { name: name.to_owned(), peer_urls });
        }
    }
    members.sort();
    members.dedup();
    Ok(members)
}

/// Removes the state that [`migrate`] has written.
///
/// # Errors
/// The disk has failed.
pub fn discard(disk: &SharedDisk, data_dir: &Path) -> Result<(), BackupError> {
    let dir = restore_dir(data_dir);
    let removed =
        raft::recovery::empty(&**disk, &dir, Replacement::Source, raft::internal::is_operators_file);
    // It stays if it has other files.
    let _ = remove::empty_dir(&**disk, &dir);
    removed.map_err(|source| BackupError::Directory { path: data_dir.to_owned(), source })
}

fn newest(disk: &SharedDisk, members: &[Member]) -> Result<(Import, Vec<wal::Entry>), BackupError> {
    let mut newest: Option<(&Member, Import, wal::Tail)> = None;
    let mut seen = BTreeMap::new();
    let mut applied = Vec::new();
    for member @ Member { database, log } in members {
        let import = Import::open_copy(disk, database)?;
        let index = import.number(META, INDEX)?;
        applied.push((member, index));
        let tail = wal::read(disk, log, index)?;
        let id = format!("{:x}", tail.member);
        let is_named = import.read("members", |pair| Some(pair.key == id))?.collect::<Result<Vec<_>, _>>()?;
        if !is_named.is_empty() && !is_named.contains(&true) {
            let why = format!(
                "it has no member {id}, but the log in {} is that member's; if etcd has not run since a restore, start it once, and stop it",
                log.display()
            );
            return Err(unusable(database, why));
        }
        if let Some((_, other, known)) = &newest
            && known.cluster != tail.cluster
        {
            return Err(unusable(
                database,
                format!("it is of another cluster than {}", other.path().display()),
            ));
        }
        // Two copies of one member must not pass for a majority.
        if let Some(other) = seen.insert(tail.member, database) {
            let why = format!("it is of the same member as {}; give each member once", other.display());
            return Err(unusable(database, why));
        }
        if newest.as_ref().is_none_or(|(.., known)| known.last < tail.last) {
            newest = Some((member, import, tail));
        }
    }
    let (member, import, tail) =
        newest.ok_or_else(|| unusable(Path::new(""), "no directory of etcd is given"))?;
    expect_one_history(disk, (member, &import), &applied)?;
    expect_no_second_api(disk, member)?;
    Ok((import, tail.entries))
}

/// A restore can keep the ids of etcd's cluster and members, and begins a new log. A directory from before it would pass for the newest.
/// `applied` has each member with the last entry in its database.
fn expect_one_history(
    disk: &SharedDisk,
    (newest, import): (&Member, &Import),
    applied: &[(&Member, u64)],
) -> Result<(), BackupError> {
    let newest_applied = import.number(META, INDEX)?;
    let (mut agreeing, mut unknown) = (1, None);
    let doubt = |other: &Member, relation: &str| {
        let why = format!(
            "its log {relation} that of {}, so one of them is outdated. Give only the directories of the members that etcd had at \
             its end: after a restore or --force-new-cluster, an outdated log can be the longer one",
            other.database.display()
        );
        unusable(&newest.database, why)
    };
    for (other, index) in applied.iter().filter(|(member, _)| member.log != newest.log) {
        match wal::have_same_history(disk, [&newest.log, &other.log], newest_applied.min(*index))? {
            Some(true) => agreeing += 1,
            Some(false) => return Err(doubt(other, "has another history than")),
            None => unknown = Some(other),
        }
    }
    match unknown {
        Some(other) if agreeing <= import.database.pairs("members")?.count() / 2 => {
            Err(doubt(other, "is too far ahead to be compared with"))
        }
        _ => Ok(()),
    }
}

fn expect_no_second_api(disk: &SharedDisk, Member { database, log }: &Member) -> Result<(), BackupError> {
    let keys = second_api::keys(disk, database.parent().unwrap_or(database), log)?;
    let Some(first) = keys.first() else { return Ok(()) };
    let why = format!(
        "etcd has keys of its v2 API, such as {first:?}, and raftkv has no such API. Delete them in etcd. To leave them behind, run \
         etcd without --enable-v2, and migrate with --source"
    );
    Err(unusable(database, why))
}

/// Reads back what was written.
fn hash_of_directory(
    disk: &SharedDisk,
    data_dir: &Path,
    state: &State,
    blank: Option<Revision>,
) -> Result<u32, BackupError> {
    let path = files(disk, &restore_dir(data_dir))?
        .pop()
        .ok_or_else(|| unusable(data_dir, "its state is missing"))?;
    let versions = |visit: &mut dyn FnMut(&Version)| {
        backup::visit(disk, &path, |mut found| {
            let head = |state: &State| {
                (state.revision, state.compacted, state.leases.clone(), state.auth.users().clone())
            };
            if head(&found.state) != head(state) {
                return Err(unusable(&path, "it has other revisions, leases or users"));
            }
            (&mut found.versions).try_for_each(|version| version.map(|version| visit(&version)))
        })?
    };
    backup::etcd_hash(state, blank, versions)
}
