//! Restores a cluster from a database.

use std::collections::{BTreeMap, BTreeSet};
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
    AUTH, AUTH_ROLES, AUTH_USERS, COMPACTION_BEGUN, COMPACTION_DONE, DELETION, ENABLED, INDEX, KEY, LEASE,
    Lease, META, Role, SAVED_AT, SEPARATOR, TERM, User,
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
    Ok(visitor(Contents::new(import.state()?, &mut versions)))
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
    let (state, versions) = (import.state()?, import.versions()?);
    // Some versions of etcd kept keys whose lease had ended. They must not belong to a later lease with the same id.
    let leases: BTreeSet<_> = state.leases.keys().copied().collect();
    let versions = versions.map(|version| {
        version.map(|Version { order, kv }| {
            let lease = kv.lease.filter(|lease| leases.contains(lease));
            Version { order, kv: KeyValue { lease, ..kv } }
        })
    });
    let (found, origin) = backup::restore_state(disk, import.path(), state, versions, data_dir, bump)?;
    Ok((Backup { bytes: import.bytes, ..found }, origin))
}

/// A file whose checksum is right, if it has one.
struct Import {
    database: Database,
    bytes: u64,
    /// Signs tokens in the restored cluster. It is the same for all members, and nobody without the file knows it.
    secret: Bytes,
}

/// An error of a file that is intact but cannot be used.
fn unusable(path: &Path, reason: impl Into<String>) -> BackupError {
    BackupError::State { path: path.to_owned(), source: StoreError::corrupt("read a backup of etcd", reason) }
}

impl Import {
    fn open(disk: &SharedDisk, path: &Path) -> Result<Self, BackupError> {
        let import = Self::open_copy(disk, path)?;
        if !has_checksum(import.bytes) {
            let reason = "it has no checksum; save it with `etcdctl snapshot save`, or give --skip-hash-check if it is a \
                          copy of member/snap/db";
            return Err(unusable(path, reason));
        }
        Ok(import)
    }

    fn open_copy(disk: &SharedDisk, path: &Path) -> Result<Self, BackupError> {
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
        match Backup::of(&self.state()?, self.versions()?) {
            Ok(found) => Ok(Backup { bytes: self.bytes, ..found }),
            Err(BackupError::State { source, .. }) => {
                Err(BackupError::State { path: self.path().to_owned(), source })
            }
            Err(error) => Err(error),
        }
    }

    fn path(&self) -> &Path {
        &self.database.path
    }

    /// Reads the pairs of a bucket with `parse`, which returns `None` for a malformed one.
    fn read<'a, T>(
        &'a self,
        bucket: &'static str,
        parse: impl Fn(Pair) -> Option<T> + 'a,
    ) -> Result<impl Iterator<Item = Result<T, BackupError>> + 'a, BackupError> {
        let malformed = move || unusable(self.path(), format!("the bucket `{bucket}` has a malformed pair"));
        let pairs = self.database.pairs(bucket)?;
        Ok(pairs.map(move |pair| parse(pair?).ok_or_else(malformed)))
    }

    /// Leaves out the keys that are too long. [`state`](Self::state) makes sure that they are deleted.
    fn versions(&self) -> Result<impl Iterator<Item = Result<Version, BackupError>> + '_, BackupError> {
        Ok(self.all_versions()?.filter(|version| !version.as_ref().is_ok_and(is_too_long)))
    }

    /// The last revision that has changed a key which is too long for raftkv. Fails if such a key still exists.
    fn last_long_key(&self) -> Result<Option<Revision>, BackupError> {
        // By their hashes, because one key can have megabytes.
        let (mut existing, mut last) = (BTreeMap::new(), None);
        for version in self.all_versions()? {
            let Some(Version { kv, .. }) = Some(version?).filter(is_too_long) else { continue };
            let hash = Sha256::digest(&kv.key);
            last = Some(kv.mod_revision);
            match kv.version {
                0 => existing.remove(&hash),
                _ => existing.insert(hash, (kv.key.len(), kv.key.first_chunk::<SHOWN_BYTES>().copied())),
            };
        }
        let Some((bytes, start)) = existing.values().next() else { return Ok(last) };
        let reason = format!(
            "a key has {bytes} bytes; keys need 1 to {KEY_BYTES_MAX}. It begins with \"{}\". Delete all such keys in etcd \
             (there are {}), and save a new backup",
            start.as_ref().map_or(&[][..], |start| start).escape_ascii(),
            existing.len()
        );
        Err(unusable(self.path(), reason))
    }

    fn all_versions(&self) -> Result<impl Iterator<Item = Result<Version, BackupError>> + '_, BackupError> {
        // `etcdutl snapshot restore --bump-revision` writes a pair without a value at the new revision. It stays there.
        let read = |pair: Pair| if pair.value.is_empty() { Some(None) } else { version(pair).map(Some) };
        Ok(self.read(KEY, read)?.filter_map(Result::transpose))
    }

    fn state(&self) -> Result<State, BackupError> {
        let meta = self.read(META, |pair| Some((pair.key, pair.value)))?;
        let meta: BTreeMap<Bytes, Bytes> = meta.collect::<Result<_, _>>()?;
        let number = |name: &[u8]| {
            let value = meta.get(name).and_then(|value| value.first_chunk::<8>());
            value.map_or(0, |value| u64::from_be_bytes(*value))
        };
        let compacted = number(COMPACTION_BEGUN).max(number(COMPACTION_DONE));
        let newest = self.database.last_key(KEY)?;
        let newest = newest.and_then(|key| key.first_chunk::<8>().map(|newest| u64::from_be_bytes(*newest)));
        let leases = self.read(LEASE, |pair| {
            let Lease { id, ttl } = Lease::decode(pair.value).ok()?;
            Some((lease(id)?, self::number(ttl).saturating_mul(1000)))
        })?;
        // An empty store is at revision 1.
        let revision = newest.unwrap_or_default().max(compacted).max(1);
        // The history is incomplete where it had such a key.
        let complete_from = self.last_long_key()?.map_or(0, |last| last.saturating_add(1).min(revision));
        Ok(State {
            last: LogId { index: Index(number(INDEX).max(1)), term: Term(number(TERM).max(1)) },
            revision,
            compacted: compacted.max(complete_from),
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
        Auth::after(changes).map_err(|error| unusable(self.path(), error.to_string()))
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
