//! Keeps the files of the backups that clients are reading.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use raft::clock::Monotonic;
use raft::snapshot::SnapshotFile;

/// The maximum number of concurrent backups. Each may keep a file that would otherwise be removed.
pub(crate) const BACKUPS_MAX: usize = 4;
/// A backup that has not been read for this long is released.
pub(crate) const IDLE_MAX: Duration = Duration::from_secs(60);

/// The backups that clients are reading.
#[derive(Default)]
pub(crate) struct Backups {
    held: Mutex<Held>,
}

#[derive(Default)]
struct Held {
    last: u64,
    open: BTreeMap<u64, Open>,
}

struct Open {
    file: SnapshotFile,
    used_at: Monotonic,
}

impl Backups {
    fn lock(&self) -> MutexGuard<'_, Held> {
        self.held.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn is_full(&self) -> bool {
        self.lock().open.len() >= raft::drawn!(BACKUPS_MAX)
    }

    /// Keeps a file and returns its backup number. Returns `None` if there are too many backups.
    pub(crate) fn insert(&self, file: SnapshotFile, now: Monotonic) -> Option<u64> {
        let mut held = self.lock();
        if held.open.len() >= raft::drawn!(BACKUPS_MAX) {
            return None;
        }
        held.last += 1;
        let number = held.last;
        held.open.insert(number, Open { file, used_at: now });
        Some(number)
    }

    pub(crate) fn get(&self, number: u64, now: Monotonic) -> Option<SnapshotFile> {
        let mut held = self.lock();
        let open = held.open.get_mut(&number)?;
        open.used_at = now;
        Some(open.file.clone())
    }

    pub(crate) fn remove(&self, number: u64) {
        self.lock().open.remove(&number);
    }

    /// Releases a backup if it has been idle for too long. Returns whether it is gone.
    pub(crate) fn expire(&self, number: u64, now: Monotonic) -> bool {
        let mut held = self.lock();
        let idle =
            held.open.get(&number).is_none_or(|open| now.since(open.used_at) >= raft::drawn!(IDLE_MAX, 300));
        if idle {
            held.open.remove(&number);
        }
        idle
    }
}
