//! The current keys of one side of a conflict, in their order and a part at a time.

use std::collections::VecDeque;
use std::path::Path;

use bytes::Bytes;
use kv::client::{Client, Consistency};
use kv::command::{KeyRange, KeyValue, Range, Revision};
use kv::recovery::Recovery;
use tempfile::TempDir;

use crate::commands::recover::{data_dir, expect_dir, failed, temporary_dir, throttled};
use crate::failure::Failure;

/// How many keys are read at a time. Each may have a value of 1.5 MiB.
const PART_KEYS: u64 = 128;

enum Source {
    /// The state at the end of a stopped member's log.
    Directory {
        recovery: Box<Recovery>,
        _temporary: Option<TempDir>,
    },
    Cluster(Client),
}

/// One version of a key. It has no value if that is damaged.
pub(super) struct Version {
    pub(super) key: Bytes,
    pub(super) revision: Revision,
    pub(super) value: Option<Bytes>,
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
        let temporary = temp_dir.map(temporary_dir).transpose()?;
        let dir =
            temporary.iter().fold(data_dir(path), |dir, own| dir.with_temporary_dir(own.path().to_owned()));
        let recovery =
            Recovery::prepare(&[dir], &mut throttled(|step| eprintln!("{step}"))).map_err(failed)?;
        let revision = recovery.plan().last.revision;
        Ok(Self::new(Source::Directory { recovery: Box::new(recovery), _temporary: temporary }, revision))
    }

    pub(super) async fn of_cluster(client: Client) -> Result<Self, Failure> {
        let count = Range { count_only: true, ..Range::of(KeyRange::Key("k".into())) };
        let revision = client.range(count, Consistency::Linearizable).await?.revision;
        Ok(Self::new(Source::Cluster(client), revision))
    }

    fn new(source: Source, revision: Revision) -> Self {
        Self { source, revision, read: VecDeque::new(), next: Some(Bytes::from_static(&[0])) }
    }

    /// The id of a directory's cluster.
    pub(super) fn cluster(&self) -> Option<u128> {
        match &self.source {
            Source::Directory { recovery, .. } => Some(recovery.plan().cluster),
            Source::Cluster(_) => None,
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
        let version = |pair: KeyValue, has_value: bool| Version {
            value: has_value.then_some(pair.value),
            key: pair.key,
            revision: pair.mod_revision,
        };
        let part = Range { limit: PART_KEYS, ..Range::of(KeyRange::From(start)) };
        if let Some(pairs) = self.range(part.clone()).await? {
            self.read.extend(pairs.into_iter().map(|pair| version(pair, true)));
        } else {
            for bare in self.range(Range { keys_only: true, ..part }).await?.unwrap_or_default() {
                let whole =
                    self.range(Range::of(KeyRange::Key(bare.key.clone()))).await?.and_then(|mut it| it.pop());
                self.read.push_back(whole.map_or_else(|| version(bare, false), |pair| version(pair, true)));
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
            Source::Cluster(client) => {
                match client
                    .range(Range { revision: Some(self.revision), ..range }, Consistency::Linearizable)
                    .await
                {
                    Ok(found) => Ok(Some(found.kvs)),
                    Err(error) if error.reason().damaged_value().is_some() => Ok(None),
                    Err(error) => Err(error.into()),
                }
            }
        }
    }
}
