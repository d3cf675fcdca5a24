//! Restores a cluster from a database.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use kv::auth::Auth;
use kv::backup::StoreError;
use kv::backup::{self, Backup, BackupError, Contents, State, Version};
use kv::command::{Access, AuthChange, KeyRange, KeyValue, Permission, Revision};
use kv::limits::KEY_BYTES_MAX;
use prost::Message;
use raft::core::{Index, LogId, Term};
use raft::disk::{OpenMode, SharedDisk};
use raft::snapshot::Origin;
use sha2::{Digest, Sha256};

use super::reader::{self, Database, Pair, damaged};
use super::{
    AUTH, AUTH_REVISION, AUTH_ROLES, AUTH_USERS, COMPACTION_BEGUN, COMPACTION_DONE, DELETION, ENABLED, INDEX,
    KEY, LEASE, Lease, META, Role, SAVED_AT, SEPARATOR, TERM, User,
};
use crate::messages::convert::{lease, number, permission};
use crate::proto::{authpb, mvccpb};

#[cfg(test)]
mod tests;

/// A database consists of whole sectors. So a file that ends elsewhere has a checksum.
const SECTOR_BYTES: u64 = 512;
const SUM_BYTES: u64 = super::CHECKSUM_BYTES as u64;
const CHUNK_BYTES: usize = 1 << 20;
/// How much of a key a message shows.
const SHOWN_BYTES: usize = 64;

/// Whether a file is a backup in etcd's format. The answer is no if it cannot be read.
#[must_use]
pub fn is_database(disk: &SharedDisk, path: &Path) -> bool {
    let found = disk.open(path, OpenMode::Read).and_then(|file| reader::begins_like_one(&*file));
    found.unwrap_or(false)
}

/// Does for such a file what [`kv::backup::inspect`] does for others.
///
/// # Errors
/// See [`BackupError`].
pub fn inspect(disk: &SharedDisk, path: &Path) -> Result<Backup, BackupError> {
    Import::open(disk, path)?.inspect()
}

/// Does for such a file what [`kv::backup::visit`] does for others.
///
/// # Errors
/// See [`BackupError`].
pub fn visit<T>(
    disk: &SharedDisk,
    path: &Path,
    visitor: impl FnOnce(Contents<'_>) -> T,
) -> Result<T, BackupError> {
    let import = Import::open(disk, path)?;
    let mut versions = import.versions()?;
    Ok(visitor(Contents::new(import.survey()?.state, &mut versions)))
}

/// Does for such a file what [`kv::backup::restore`] does for others.
///
/// # Errors
/// See [`BackupError`].
pub fn restore(
    disk: &SharedDisk,
    path: &Path,
    data_dir: &Path,
    bump: u64,
) -> Result<(Backup, Origin), BackupError> {
    restore_import(disk, &Import::open(disk, path)?, data_dir, bump)
}

/// Like [`inspect`], but also takes a file without a checksum: a copy of `member/snap/db` from etcd's data directory. A
/// checksum that the file has is still verified.
///
/// # Errors
/// See [`BackupError`].
pub fn inspect_copy(disk: &SharedDisk, path: &Path) -> Result<Backup, BackupError> {
    Import::open_copy(disk, path)?.inspect()
}

/// Like [`restore`], for the files that [`inspect_copy`] takes.
///
/// # Errors
/// See [`BackupError`].
pub fn restore_copy(
    disk: &SharedDisk,
    path: &Path,
    data_dir: &Path,
    bump: u64,
) -> Result<(Backup, Origin), BackupError> {
    restore_import(disk, &Import::open_copy(disk, path)?, data_dir, bump)
}

/// When raftkv saved this file, in milliseconds since the Unix epoch. `None` if etcd saved it, or it cannot be read.
#[must_use]
pub fn saved_at_ms(disk: &SharedDisk, path: &Path) -> Option<u64> {
    let database = Database::open(disk, path).ok()?;
    let value = |key: &[u8]| Some(database.pairs(META).ok()?.flatten().find(|pair| pair.key == key)?.value);
    let (stamp, index) = (value(SAVED_AT)?, value(INDEX)?);
    Some(u64::from_be_bytes(stamp.strip_prefix(&index[..])?.try_into().ok()?))
}

/// Whether a database of this length ends with a checksum.
#[must_use]
pub const fn has_checksum(file_bytes: u64) -> bool {
    file_bytes % SECTOR_BYTES == SUM_BYTES
}

fn restore_import(
    disk: &SharedDisk,
    import: &Import,
    data_dir: &Path,
    bump: u64,
) -> Result<(Backup, Origin), BackupError> {
    backup::check_space(disk, data_dir, import.bytes, || import.versions())?;
    let survey = import.survey()?;
    let (state, versions) = (survey.state.clone(), import.restored_versions(&survey)?);
    let (found, origin) =
        backup::restore_database(disk, import.path(), (state, survey.blank), versions, data_dir, bump)?;
    Ok((Backup { bytes: import.bytes, ..found }, origin))
}

/// A file whose checksum is right, if it has one.
pub(crate) struct Import {
    pub(super) database: Database,
    pub(crate) bytes: u64,
    /// Signs tokens in the restored cluster. It is the same for all members, and nobody without the file knows it.
    pub(super) secret: Bytes,
}

/// What one pass over a file finds.
pub(crate) struct Survey {
    pub(crate) state: State,
    /// The revision of the last pair without a key, which `etcdutl snapshot restore --bump-revision` writes.
    pub(crate) blank: Option<Revision>,
    /// The revisions of the current versions whose lease has ended, by key. Some versions of etcd kept such keys.
    pub(super) orphans: BTreeMap<Bytes, Revision>,
}

/// An error of a file that is intact but cannot be used.
pub(super) fn unusable(path: &Path, reason: impl Into<String>) -> BackupError {
    BackupError::State { path: path.to_owned(), source: StoreError::corrupt("read a backup of etcd", reason) }
}

impl Import {
    pub(crate) fn open(disk: &SharedDisk, path: &Path) -> Result<Self, BackupError> {
        let import = Self::open_copy(disk, path)?;
        if !has_checksum(import.bytes) {
            let reason = "it has no checksum; save it with `etcdctl snapshot save`, or give --skip-hash-check if it is a \
                          copy of member/snap/db";
            return Err(unusable(path, reason));
        }
        Ok(import)
    }

    pub(super) fn open_copy(disk: &SharedDisk, path: &Path) -> Result<Self, BackupError> {
        let database = Database::open(disk, path)?;
        let io = |error| BackupError::State {
            path: path.to_owned(),
            source: StoreError::io("read a backup of etcd", error),
        };
        let bytes = database.file().len().map_err(io)?;
        if !has_checksum(bytes) && !bytes.is_multiple_of(SECTOR_BYTES) {
            return Err(damaged(path, bytes, "the file ends early"));
        }
        let (mut sum, mut secret) = (Sha256::new(), Sha256::new());
        secret.update(b"raftkv signs tokens with this");
        let (end, mut at, mut chunk) = (bytes - bytes % SECTOR_BYTES, 0, vec![0; CHUNK_BYTES]);
        while at < end {
            let read = database.file().read_at(&mut chunk, at).map_err(io)?;
            let left = usize::try_from(end - at).unwrap_or(usize::MAX);
            let content = chunk.get(..read.min(left)).unwrap_or_default();
            if content.is_empty() {
                break;
            }
            sum.update(content);
            secret.update(content);
            at += content.len() as u64;
        }
        let mut expected = [0; super::CHECKSUM_BYTES];
        database.file().read_at(&mut expected, end).map_err(io)?;
        if has_checksum(bytes) && sum.finalize()[..] != expected {
            return Err(damaged(path, end, "its checksum is another one"));
        }
        Ok(Self { database, bytes, secret: Bytes::copy_from_slice(&secret.finalize()[..]) })
    }

    fn inspect(&self) -> Result<Backup, BackupError> {
        match Backup::of(&self.survey()?.state, self.versions()?) {
            Ok(found) => Ok(Backup { bytes: self.bytes, ..found }),
            Err(BackupError::State { source, .. }) => {
                Err(BackupError::State { path: self.path().to_owned(), source })
            }
            Err(error) => Err(error),
        }
    }

    pub(super) fn path(&self) -> &Path {
        &self.database.path
    }

    /// Reads the pairs of a bucket with `parse`, which returns `None` for a malformed one.
    pub(super) fn read<T, P: Fn(Pair) -> Option<T>>(
        &self,
        bucket: &'static str,
        parse: P,
    ) -> Result<impl Iterator<Item = Result<T, BackupError>> + use<T, P>, BackupError> {
        let (path, pairs) = (self.path().to_owned(), self.database.pairs(bucket)?);
        let malformed = move || unusable(&path, format!("the bucket `{bucket}` has a malformed pair"));
        Ok(pairs.map(move |pair| parse(pair?).ok_or_else(&malformed)))
    }

    /// The versions that raftkv keeps: [one for each key and revision](super::superseded).
    pub(crate) fn versions(
        &self,
    ) -> Result<impl Iterator<Item = Result<Version, BackupError>> + use<>, BackupError> {
        Ok(super::superseded::last_changes(self.all_versions()?))
    }

    /// The number that `HashKV` gives in a copy of this state.
    pub(crate) fn hash(&self, survey: &Survey) -> Result<u32, BackupError> {
        backup::etcd_hash(&survey.state, survey.blank, |visit| {
            self.versions()?.try_for_each(|version| version.map(|version| visit(&version)))
        })
    }

    /// Leaves out the keys that are too long. [`survey`](Self::survey) makes sure that they are deleted.
    pub(super) fn all_versions(
        &self,
    ) -> Result<impl Iterator<Item = Result<Version, BackupError>> + use<>, BackupError> {
        let versions = self.read(KEY, stored)?.filter_map(|pair| pair.map(Stored::version).transpose());
        Ok(versions.filter(|version| !version.as_ref().is_ok_and(is_too_long)))
    }

    /// The same, but orphans have no lease. They must not belong to a later one with the same id.
    pub(super) fn restored_versions<'a>(
        &self,
        survey: &'a Survey,
    ) -> Result<impl Iterator<Item = Result<Version, BackupError>> + use<'a>, BackupError> {
        let adopt = |mut version: Version| {
            let is_orphan = survey.orphans.get(&version.kv.key) == Some(&version.kv.mod_revision);
            version.kv.lease.take_if(|_| is_orphan);
            version
        };
        Ok(self.versions()?.map(move |version| version.map(adopt)))
    }

    /// Fails if a key exists that is too long for raftkv.
    pub(crate) fn survey(&self) -> Result<Survey, BackupError> {
        let mut survey = Survey { state: self.state()?, blank: None, orphans: BTreeMap::new() };
        // By their hashes, because one key can have megabytes.
        let mut long_keys = BTreeMap::new();
        for pair in self.read(KEY, stored)? {
            match pair? {
                Stored::Blank(revision) => survey.blank = Some(revision),
                Stored::Marker => {}
                Stored::Version(version) if is_too_long(&version) => {
                    let (Version { kv, .. }, state) = (version, &mut survey.state);
                    // The history is incomplete where it had such a key.
                    state.compacted =
                        state.compacted.max(kv.mod_revision.saturating_add(1).min(state.revision));
                    match kv.version {
                        0 => long_keys.remove(&Sha256::digest(&kv.key)),
                        _ => long_keys.insert(
                            Sha256::digest(&kv.key),
                            (kv.key.len(), kv.key.first_chunk::<SHOWN_BYTES>().copied()),
                        ),
                    };
                }
                Stored::Version(Version { kv, .. })
                    if kv.lease.is_some_and(|it| !survey.state.leases.contains_key(&it)) =>
                {
                    survey.orphans.insert(Bytes::copy_from_slice(&kv.key), kv.mod_revision);
                }
                Stored::Version(Version { kv, .. }) => _ = survey.orphans.remove(&kv.key),
            }
        }
        let Some((bytes, start)) = long_keys.values().next() else { return Ok(survey) };
        let reason = format!(
            "a key has {bytes} bytes; keys need 1 to {KEY_BYTES_MAX}. It begins with \"{}\". Delete all such keys in etcd \
             (there are {}), and save a new backup",
            start.as_ref().map_or(&[][..], |start| start).escape_ascii(),
            long_keys.len()
        );
        Err(unusable(self.path(), reason))
    }

    /// A number in the bucket `meta` or `auth`; 0 if it is missing.
    pub(super) fn number(&self, bucket: &'static str, name: &[u8]) -> Result<u64, BackupError> {
        let pairs: Vec<Pair> = self.database.pairs(bucket)?.collect::<Result<_, _>>()?;
        let value = pairs.iter().find(|pair| pair.key == name).and_then(|pair| pair.value.first_chunk::<8>());
        Ok(value.map_or(0, |value| u64::from_be_bytes(*value)))
    }

    fn state(&self) -> Result<State, BackupError> {
        let compacted = self.number(META, COMPACTION_BEGUN)?.max(self.number(META, COMPACTION_DONE)?);
        let newest = self.database.last_key(KEY)?;
        let newest = newest.and_then(|key| key.first_chunk::<8>().map(|newest| u64::from_be_bytes(*newest)));
        let leases = self.read(LEASE, |pair| {
            let Lease { id, ttl } = Lease::decode(pair.value).ok()?;
            Some((lease(id)?, number(ttl).saturating_mul(1000)))
        })?;
        Ok(State {
            last: LogId {
                index: Index(self.number(META, INDEX)?.max(1)),
                term: Term(self.number(META, TERM)?.max(1)),
            },
            // An empty store is at revision 1.
            revision: newest.unwrap_or_default().max(compacted).max(1),
            compacted,
            cluster_time_ms: 0,
            state_hash: 0,
            leases: leases.collect::<Result<_, _>>()?,
            auth: self.auth()?,
        })
    }

    /// Makes the users and roles as an administrator would.
    fn auth(&self) -> Result<Arc<Auth>, BackupError> {
        let mut changes = Vec::new();
        for role in self.read(AUTH_ROLES, |pair| Role::decode(pair.value).ok())? {
            let Role { name, permissions } = role?;
            changes.push(AuthChange::AddRole { name: name.clone() });
            let grant = |permission| AuthChange::GrantPermission { role: name.clone(), permission };
            changes.extend(granted(permissions).into_iter().map(grant));
        }
        for user in self.read(AUTH_USERS, |pair| User::decode(pair.value).ok())? {
            let User { name, password, roles, .. } = user?;
            let password = Some(password).filter(|password| !password.is_empty());
            changes.push(AuthChange::AddUser { name: name.clone(), password });
            changes.extend(roles.into_iter().map(|role| AuthChange::GrantRole { user: name.clone(), role }));
        }
        for pair in self.database.pairs(AUTH)? {
            let Pair { key, value, .. } = pair?;
            if key == ENABLED && value[..] == [1] {
                changes.push(AuthChange::Enable { secret: self.secret.clone() });
            }
        }
        let mut auth = Auth::after(changes).map_err(|error| unusable(self.path(), error.to_string()))?;
        kv::internal::set_reported_revision(&mut auth, self.number(AUTH, AUTH_REVISION)?.max(1));
        Ok(auth)
    }
}

/// What the permissions of a role allow together, with one permission for each range.
fn granted(permissions: Vec<authpb::Permission>) -> Vec<Permission> {
    let mut granted: Vec<Permission> = Vec::new();
    for one in permissions {
        // Versions of etcd before 3.5.8 also accepted ranges without any key.
        let Ok(one) = permission(Some(one)) else { continue };
        if matches!(&one.range, KeyRange::HalfOpen { start, end } if start >= end) {
            continue;
        }
        // If another range begins with the same key, etcd may add a permission instead of replacing the earlier one.
        match granted.iter_mut().find(|earlier| earlier.range == one.range) {
            Some(earlier) if earlier.access != one.access => earlier.access = Access::ReadWrite,
            Some(_) => {}
            None => granted.push(one),
        }
    }
    granted
}

const fn is_too_long(version: &Version) -> bool {
    version.kv.key.len() > KEY_BYTES_MAX
}

/// A pair in the bucket `key`.
enum Stored {
    Version(Version),
    /// See [`Survey::blank`].
    Blank(Revision),
    /// The deletion of no key, with which an export holds its revision.
    Marker,
}

impl Stored {
    fn version(self) -> Option<Version> {
        if let Self::Version(version) = self { Some(version) } else { None }
    }
}

fn stored(pair: Pair) -> Option<Stored> {
    match pair.key.split_first_chunk::<8>()? {
        _ if !pair.value.is_empty() => version(pair).map(Stored::Version),
        (_, [_, _, _, _, _, _, _, _, _, DELETION]) => Some(Stored::Marker),
        (revision, _) => Some(Stored::Blank(u64::from_be_bytes(*revision))),
    }
}

fn version(pair: Pair) -> Option<Version> {
    let (revision, rest) = pair.key.split_first_chunk::<8>()?;
    let (order, rest) = rest.strip_prefix(&[SEPARATOR])?.split_first_chunk::<8>()?;
    let mod_revision = u64::from_be_bytes(*revision);
    let order = u32::try_from(u64::from_be_bytes(*order)).ok()?;
    let found = mvccpb::KeyValue::decode(pair.value).ok()?;
    let deleted = KeyValue {
        key: found.key,
        value: Bytes::new(),
        create_revision: 0,
        mod_revision,
        version: 0,
        lease: None,
    };
    let kv = match rest {
        [] if found.version > 0 => KeyValue {
            value: found.value,
            create_revision: number(found.create_revision),
            version: number(found.version),
            lease: lease(found.lease),
            ..deleted
        },
        [DELETION] => deleted,
        _ => return None,
    };
    Some(Version { order, kv })
}
