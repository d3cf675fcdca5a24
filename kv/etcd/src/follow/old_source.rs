//! Watches the source after this cluster has left it. Clients that still write there get answers, and their writes are not here.

use std::time::Duration;

use tonic::Code;

use super::copy::open_watch;
use super::{Follower, Problem, Session};
use crate::proto::etcdserverpb::watch_create_request::FilterType;

pub(super) const JOB: &str = "old source";

const PAUSE: Duration = Duration::from_secs(2);
/// For how long a write to the source is reported.
const REPORTED_FOR: Duration = Duration::from_secs(60);

impl Follower {
    /// Makes each front that starts hold its clients, even if its member has lost its data.
    ///
    /// A restore can give the source another id, and leave only one of its machines. It is as outdated as before, and a front without
    /// a member knows no id. So each member marks whatever store stands behind its own front.
    pub(super) async fn keep_source_marked(&self) -> Result<(), Problem> {
        let cluster = if raft::mutant!("new-source-unmarked") { self.view().state.source } else { 0 };
        loop {
            let behind_front = self.setup.source.session_at(0, cluster).await;
            let session = match behind_front {
                Ok(session) => Ok(session),
                // The machine on which the source still runs may have lost its member.
                Err(_) => self.session().await,
            };
            // A source that is gone for good is no problem.
            if let Some(session) = session.ok().filter(|session| session.cluster != self.cluster()) {
                let _ = self.restore_mark(&session).await;
            }
            self.sleep(PAUSE).await;
        }
    }

    /// Reports a split brain. It does not close the source: a forced promotion may be a drill beside production.
    pub(super) async fn watch_old_source(&self) -> Result<(), Problem> {
        loop {
            // The way back may still have a write under way.
            self.sleep(PAUSE).await;
            let _ = self.look_at_old_source().await;
            self.notes().split_brain = None;
        }
    }

    /// Returns when the source takes no writes, or does not answer.
    async fn look_at_old_source(&self) -> Result<(), Problem> {
        let session = self.session().await?;
        if self.setup.front.is_some() || session.report().await?.is_none() {
            return self.report_puts(&session).await;
        }
        while session.report().await?.is_some_and(|report| report.takes_writes) {
            self.note_split_brain(format!(
                "the source at {} takes writes too; stop one of the two, and make it a standby with empty data directories",
                session.endpoint.name()
            ));
            self.sleep(PAUSE).await;
        }
        Ok(())
    }

    /// Deletions do not count, because the source's leases expire by themselves.
    async fn report_puts(&self, session: &Session) -> Result<(), Problem> {
        let first = session.revision + 1;
        let (_call, mut responses) = open_watch(session, first, &[FilterType::Nodelete]).await?;
        loop {
            match session.wait(REPORTED_FOR, responses.message()).await {
                Ok(Some(response)) if response.canceled => return Ok(()),
                Ok(Some(response)) if response.events.is_empty() => {}
                Ok(Some(_)) => self.note_split_brain(format!(
                    "clients still write to the source, and this cluster does not get their writes; {}",
                    how_to_list_writes(session.endpoint.name(), first)
                )),
                Err(status) if status.code() == Code::DeadlineExceeded => self.notes().split_brain = None,
                Ok(None) | Err(_) => return Ok(()),
            }
        }
    }

    fn note_split_brain(&self, text: String) {
        if self.notes().split_brain.replace(text.clone()).is_none() {
            tracing::error!("{}", text.escape_debug());
        }
    }
}

/// Advice for writes that only the source has, from revision `first` on.
pub(super) fn how_to_list_writes(source: &str, first: u64) -> String {
    format!("`etcdctl --endpoints={source} watch --prefix '' --rev={first}` shows them")
}
