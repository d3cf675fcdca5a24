//! Watches for a caller, who gets events only for as long as it may read their keys.

use std::pin::pin;

use super::Api;
use super::parts::Data;
use crate::command::{AuthError, Caller, KeyRange};
use crate::watch::large::{LargeRevision, Report, RevisionParts};
use crate::watch::parts::Encode;
use crate::watch::{PastReads, WatchBatch, WatchError, WatchRequest, Watcher};

/// Why a watch has ended, or has not begun.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum WatchEnd {
    /// The caller may not read the keys.
    #[error(transparent)]
    Refused(#[from] AuthError),
    /// The events are not available.
    #[error(transparent)]
    Failed(#[from] WatchError),
}

/// A watch of one caller. Dropping it ends the watch.
pub struct Watch {
    api: Api,
    range: KeyRange,
    watcher: Watcher,
    /// The revision of the users and roles that allow it.
    users_revision: u64,
}

impl Data<'_> {
    /// Begins a watch, if the users that this member knows allow it.
    ///
    /// # Errors
    /// See [`WatchEnd`].
    pub fn watch(self, request: &WatchRequest) -> Result<Watch, WatchEnd> {
        let hub = self.watches().ok_or(WatchError::Stopped)?;
        let users_revision = self.access().users_revision();
        self.may_watch(&request.range)?;
        Ok(Watch {
            api: self.0.clone(),
            range: request.range.clone(),
            watcher: hub.watch(request),
            users_revision,
        })
    }
}

impl Api {
    fn may_watch(&self, range: &KeyRange) -> Result<(), AuthError> {
        if self.caller == Caller::Cluster {
            Ok(())
        } else {
            self.access().check_here(|rights| rights.read(range))
        }
    }

    /// Waits for the next step of a watch. The users at `users_revision` have allowed it.
    async fn while_allowed<T>(
        &self,
        range: &KeyRange,
        users_revision: &mut u64,
        mut step: impl Future<Output = Result<T, WatchError>> + Unpin,
    ) -> Result<T, WatchEnd> {
        loop {
            let result = tokio::select! {
                biased;
                result = &mut step => Some(result),
                () = self.access().users_change(*users_revision) => None,
                () = self.follow().stays_closed() => Some(Err(WatchError::Stopped)),
            };
            // The users that this member knows now are at least as new as the events.
            let known = self.access().users_revision();
            if known != *users_revision && !raft::mutant!("watch-revoked") {
                self.may_watch(range)?;
            }
            *users_revision = known;
            if let Some(result) = result {
                return Ok(result?);
            }
        }
    }
}

impl Watch {
    /// Takes turns with other watches when it reads the history.
    #[must_use]
    pub fn sharing(self, reads: &PastReads) -> Self {
        Self { watcher: self.watcher.sharing(reads), ..self }
    }

    /// Where the watch stands.
    #[must_use]
    pub const fn watcher(&self) -> &Watcher {
        &self.watcher
    }

    /// Like [`Watcher::next`]. It also ends as soon as this member knows that the caller has lost its right, and when
    /// another store has taken over for good.
    ///
    /// # Errors
    /// See [`WatchEnd`].
    pub async fn next(&mut self) -> Result<WatchBatch, WatchEnd> {
        self.api.while_allowed(&self.range, &mut self.users_revision, pin!(self.watcher.next())).await
    }

    /// Like [`next`](Self::next), but it does not read a large revision.
    pub(crate) async fn next_report(&mut self) -> Result<Report, WatchEnd> {
        self.api.while_allowed(&self.range, &mut self.users_revision, pin!(self.watcher.next_report())).await
    }

    /// See [`Watcher::measure`]. The caller may read the whole revision if it still has its right afterwards.
    pub(crate) async fn measure(
        &mut self,
        large: LargeRevision,
        encode: Encode,
        part_bytes_max: usize,
    ) -> Result<RevisionParts, WatchEnd> {
        let measure = Box::pin(self.watcher.measure(large, encode, part_bytes_max));
        self.api.while_allowed(&self.range, &mut self.users_revision, measure).await
    }
}
