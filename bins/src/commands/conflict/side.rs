//! The current keys of one side of a conflict, in their order and a part at a time.

use std::collections::{BTreeMap, VecDeque};
use std::hash::{DefaultHasher, Hasher};
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use kv::backup::{self, BackupError, Contents};
use kv::client::{Client, Consistency};
use kv::command::{KeyRange, KeyValue, Range, Revision};
use kv::recovery::{Recovery, RecoveryError};
use raft::disk::{DirLock, RealDisk, SharedDisk};
use raft::{identity, snapshot};
use tempfile::TempDir;

use crate::commands::recover::{dir_to_recover, expect_dir, failed, throttled};
use crate::failure::Failure;

/// How many keys are read at a time. Each may have a value of 1.5 MiB.
const PART_KEYS: u64 = 128;

enum Source {
    /// The state at the end of a stopped member's log.
    Directory {
        recovery: Box<Recovery>,
        _temporary: Option<TempDir>,
    },
    /// The first state of a recovered member that has never started. Its file is in the order of revisions, so it is read at once.
    Recovered {
        cluster: Option<u128>,
        _lock: DirLock,
    },
    Cluster(Client, Consistency),
}

/// Stands for a value, so that a whole side fits into memory.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct Digest {
    pub(super) bytes: usize,
    hash: u64,
}

/// One version of a key. It has no value if that is damaged.
pub(super) struct Version {
    pub(super) key: Bytes,
    pub(super) revision: Revision,
    pub(super) value: Option<Digest>,
}

impl Version {
    fn of(pair: &KeyValue, has_value: bool) -> Self {
        let mut hasher = DefaultHasher::new();
        hasher.write(&pair.value);
        let value = has_value.then(|| Digest { bytes: pair.value.len(), hash: hasher.finish() });
        // The key may share its buffer with values.
        Self { key: Bytes::copy_from_slice(&pair.key), revision: pair.mod_revision, value }
    }
}

pub(super) struct Side {
    source: Source,
    /// All keys are read at this revision.
    pub(super) revision: Revision,
    read: VecDeque<Version>,
    /// The first key of the next part; `None` after the last.
    next: Option<Bytes>,
}

impl Side {
    pub(super) fn of_directory(path: &Path, temp_dir: Option<&Path>) -> Result<Self, Failure> {
        expect_dir(path)?;
        let (dir, temporary) = dir_to_recover(path, temp_dir, |line| eprintln!("{line}"))?;
        let recovery = match Recovery::prepare(&[dir], &mut throttled(|step| eprintln!("{step}"))) {
            Err(RecoveryError::Recovered { .. }) => return Self::of_recovered(path),
            recovery => recovery.map_err(failed)?,
        };
        let revision = recovery.plan().last.revision;
        Ok(Self::new(Source::Directory { recovery: Box::new(recovery), _temporary: temporary }, revision))
    }

    fn of_recovered(path: &Path) -> Result<Self, Failure> {
        let disk: SharedDisk = Arc::new(RealDisk);
        let _lock = disk.lock_dir(path).map_err(|source| match source.kind() {
            std::io::ErrorKind::WouldBlock => failed(RecoveryError::InUse { path: path.to_owned() }),
            _ => failed(RecoveryError::Directory { path: path.to_owned(), source }),
        })?;
        let identity = identity::load(&*disk, path).map_err(|error| failed(error.into()))?;
        let cluster = identity.and_then(|identity| Some(identity.cluster?.cluster));
        let folder = snapshot::restore_dir(path);
        let file = snapshot::files(&disk, &folder).map_err(|error| failed(error.into()))?.pop();
        let file = file.ok_or_else(|| {
            Failure::NotDone(format!("the recovered state in {} is missing", folder.display()))
        })?;
        let (revision, read) =
            backup::visit(&disk, &file, current_versions).flatten().map_err(|error| failed(error.into()))?;
        Ok(Self { source: Source::Recovered { cluster, _lock }, revision, read, next: None })
    }

    /// Whether it is a recovered member that has never started.
    pub(super) const fn is_recovered(&self) -> bool {
        matches!(self.source, Source::Recovered { .. })
    }

    pub(super) async fn of_cluster(client: Client) -> Result<Self, Failure> {
        let count = Range { count_only: true, ..Range::of(KeyRange::Key("k".into())) };
        let (found, consistency) = match client.range(count.clone(), Consistency::Linearizable).await {
            // A standby without its primary can still be compared.
            Err(error) if error.reason().refused_because() == Some(kv::follow::NOT_CURRENT) => {
                (client.range(count, Consistency::Serializable).await?, Consistency::Serializable)
            }
            found => (found?, Consistency::Linearizable),
        };
        Ok(Self::new(Source::Cluster(client, consistency), found.revision))
    }

    fn new(source: Source, revision: Revision) -> Self {
        Self { source, revision, read: VecDeque::new(), next: Some(Bytes::from_static(&[0])) }
    }

    /// The id of a directory's cluster.
    pub(super) fn cluster(&self) -> Option<u128> {
        match &self.source {
            Source::Directory { recovery, .. } => Some(recovery.plan().cluster),
            Source::Recovered { cluster, .. } => *cluster,
            Source::Cluster(..) => None,
        }
    }

    /// The next key, which stays the next one.
    pub(super) async fn peek(&mut self) -> Result<Option<Bytes>, Failure> {
        if self.read.is_empty()
            && let Some(start) = self.next.take()
        {
            self.read_part(start).await?;
        }
        Ok(self.read.front().map(|version| version.key.clone()))
    }

    /// Takes the next version if it is one of this key.
    pub(super) fn take(&mut self, key: &Bytes) -> Option<Version> {
        self.read.pop_front_if(|version| version.key == *key)
    }

    async fn read_part(&mut self, start: Bytes) -> Result<(), Failure> {
        let part = Range { limit: PART_KEYS, ..Range::of(KeyRange::From(start)) };
        if let Some(pairs) = self.range(part.clone()).await? {
            self.read.extend(pairs.iter().map(|pair| Version::of(pair, true)));
        } else {
            for bare in self.range(Range { keys_only: true, ..part }).await?.unwrap_or_default() {
                let whole =
                    self.range(Range::of(KeyRange::Key(bare.key.clone()))).await?.and_then(|mut it| it.pop());
                self.read.push_back(Version::of(whole.as_ref().unwrap_or(&bare), whole.is_some()));
            }
        }
        self.next = self.read.back().map(|last| [&last.key[..], &[0]].concat().into());
        Ok(())
    }

    /// `None` if a value is damaged.
    async fn range(&self, range: Range) -> Result<Option<Vec<KeyValue>>, Failure> {
        match &self.source {
            Source::Directory { recovery, .. } => match recovery.reader().range(&range) {
                Ok(found) => Ok(Some(found.kvs)),
                Err(_) if !range.keys_only && !recovery.plan().lost.is_empty() => Ok(None),
                Err(error) => Err(Failure::NotDone(error.to_string())),
            },
            Source::Recovered { .. } => Ok(Some(Vec::new())),
            Source::Cluster(client, consistency) => {
                match client.range(Range { revision: Some(self.revision), ..range }, *consistency).await {
                    Ok(found) => Ok(Some(found.kvs)),
                    Err(error) if error.reason().damaged_value().is_some() => Ok(None),
                    Err(error) => Err(error.into()),
                }
            }
        }
    }
}

/// The revision of a state, and its keys in their order. A recovery raises the former, and each key keeps its own.
fn current_versions(contents: Contents<'_>) -> Result<(Revision, VecDeque<Version>), BackupError> {
    let mut keys = BTreeMap::new();
    for version in contents.versions {
        let pair = version?.kv;
        if pair.version == 0 {
            keys.remove(&pair.key);
        } else {
            let version = Version::of(&pair, true);
            keys.insert(version.key.clone(), version);
        }
    }
    Ok((contents.state.revision, keys.into_values().collect()))
}
