//! Watches the source after this cluster has left it. Clients that still write there get answers, and their writes are not here.

use std::time::Duration;

use kv::backup::REVISION_BUMP;
use kv::command::Revision;
use kv::follow::{FollowState, Phase};
use tonic::Code;

use super::copy::open_watch;
use super::{Follower, Problem, Session, has_own_keys};
use crate::proto::etcdserverpb::watch_create_request::FilterType;

pub(super) const JOB: &str = "old source";

const PAUSE: Duration = Duration::from_secs(2);
/// After this time without a put, clients no longer count as writing to the source.
const REPORTED_FOR: Duration = Duration::from_secs(60);

impl Follower {
    /// The source must have a mark exactly while it is outdated.
    pub(super) async fn keep_mark_right(&self) -> Result<(), Problem> {
        if is_stranded_by_source(&self.view().state) {
            self.revoke_stale_marks().await
        } else {
            self.keep_source_marked().await
        }
    }

    /// Makes each front that starts hold its clients, even if its member has lost its data.
    ///
    /// A restore can give the source another id, and leave only one of its machines. It is as outdated as before, and a front without
    /// a member knows no id. So each member marks whatever store stands behind its own front.
    async fn keep_source_marked(&self) -> Result<(), Problem> {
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

    /// After `cut back`, a restore of the source can bring back the mark of that cut. This cluster cannot follow any more, and the source
    /// takes the writes. A front without a member would hold its clients for ever, so each member revokes that mark behind its own front.
    async fn revoke_stale_marks(&self) -> Result<(), Problem> {
        let turn = self.view().state.turn;
        loop {
            // A source that is gone for good is no problem.
            if let Ok(session) = self.setup.source.session_at(0, 0).await
                && !raft::mutant!("stale-mark-holds")
            {
                let _ = self.revoke_marks_before(&session, turn).await;
            }
            self.sleep(PAUSE).await;
        }
    }

    /// Reports a split brain. It does not close the source: a forced promotion may be a drill beside production.
    ///
    /// A recovery or a restore gives the source another id, and may leave only one of its machines. So any store but this cluster counts,
    /// at any address.
    pub(super) async fn watch_old_source(&self) -> Result<(), Problem> {
        loop {
            // The way back may still have a write under way.
            self.sleep(PAUSE).await;
            for (at, stranger) in self.setup.source.unchecked_sessions().iter().enumerate() {
                let _ = self.look_at_old_source(at, stranger).await;
                self.notes().split_brain = None;
            }
        }
    }

    /// Returns when the store at this address takes no writes, or does not answer.
    async fn look_at_old_source(&self, at: usize, stranger: &Session) -> Result<(), Problem> {
        let is_other = |found| {
            found != self.cluster()
                && (!raft::mutant!("new-source-unwatched") || [0, found].contains(&self.view().state.source))
        };
        if self.setup.front.is_some() || stranger.report().await?.is_none() {
            let session = self.setup.source.session_at(at, 0).await?;
            return if is_other(session.cluster) { self.report_writes(&session).await } else { Ok(()) };
        }
        // raftkv tells this without a login, so it may have other passwords.
        while stranger.report().await?.is_some_and(|report| report.takes_writes)
            && stranger.cluster_for_stranger().await.is_some_and(is_other)
        {
            self.note_split_brain(format!(
                "the source at {} takes writes too; stop one of the two, keep its files for `raftkv conflict`, and make it a standby with empty data directories",
                stranger.endpoint.name()
            ));
            self.sleep(PAUSE).await;
        }
        Ok(())
    }

    /// Reports what a forced promotion or a restore has left behind in the source, and new puts. New deletions do not count, because the source's
    /// leases expire by themselves.
    ///
    /// Returns after a quiet minute if there is nothing to report, so that the next address gets its turn.
    async fn report_writes(&self, session: &Session) -> Result<(), Problem> {
        let view = self.view();
        // A restore during the way back jumps too, and compacts up to the end of its jump.
        let is_restored = has_own_keys(&view) && self.setup.front.is_some();
        let jump_end = if is_restored { view.compacted } else { view.state.gap_end };
        let uncopied = first_uncopied(jump_end, session.revision);
        let advice = how_to_list_writes(session.endpoint.name(), uncopied.unwrap_or(session.revision + 1));
        let is_below_copy = !is_restored && is_before_jump(jump_end, session.revision);
        let lacking = if is_below_copy {
            format!(
                "the source was restored, or this cluster was recovered, so the source may have writes that this cluster lacks. They \
                 begin after the last revision that the backup had, or the recovery kept; from there, `etcdctl --endpoints={} watch --prefix '' \
                 --rev=REVISION` shows them. Take what you need, and stop the source",
                session.endpoint.name()
            )
        } else {
            format!(
                "the source has writes that this cluster lacks; {advice}. If it was restored, they begin at its first revision \
                 after the restore instead. Take what you need, and stop the source"
            )
        };
        let (_call, mut responses) =
            open_watch(session, session.revision + 1, &[FilterType::Nodelete]).await?;
        let mut lacks_writes = uncopied.is_some() || is_below_copy;
        if lacks_writes {
            self.note_split_brain(lacking.clone());
        }
        loop {
            match session.wait(REPORTED_FOR, responses.message()).await {
                Ok(Some(response)) if response.canceled => return Ok(()),
                Ok(Some(response)) if response.events.is_empty() => {}
                Ok(Some(_)) => {
                    lacks_writes = true;
                    self.note_split_brain(format!(
                        "clients still write to the source, and this cluster does not get their writes; {advice}"
                    ));
                }
                Err(status) if status.code() == Code::DeadlineExceeded && lacks_writes => {
                    self.note_split_brain(lacking.clone());
                }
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

/// Whether this cluster was following when its source lost revisions. No cut was in force then, so its earlier marks are stale.
///
/// A recovery strands a cluster too, also in the middle of a switch. The source may then lack writes, and its mark must stay. Such a
/// cluster has forgotten the id of its source.
pub(super) fn is_stranded_by_source(state: &FollowState) -> bool {
    state.phase == Phase::Stranded && (state.source != 0 || raft::mutant!("recovery-revokes-mark"))
}

/// The first revision of a source at revision `theirs` that a forced promotion has skipped. Its jump ends at `gap_end`. Any other gap
/// came from the source, which is beyond it.
fn first_uncopied(gap_end: Revision, theirs: Revision) -> Option<Revision> {
    let first = gap_end.checked_sub(REVISION_BUMP)? + 1;
    ((first..gap_end).contains(&theirs) && !raft::mutant!("skipped-writes-unreported")).then_some(first)
}

/// Whether a source with keys is below the revision from which a forced promotion has jumped. Then the source has gone back, or a recovery has
/// raised this cluster's revision. So the two revisions do not tell what only the source has.
fn is_before_jump(gap_end: Revision, theirs: Revision) -> bool {
    let has_writes = theirs > 1;
    has_writes && gap_end.checked_sub(REVISION_BUMP).is_some_and(|forced_at| theirs < forced_at)
}

/// Advice for writes that only the source has, from revision `first` on.
pub(super) fn how_to_list_writes(source: &str, first: u64) -> String {
    format!("`etcdctl --endpoints={source} watch --prefix '' --rev={first}` shows them")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_recovered_cluster_takes_no_mark_for_stale() {
        let mut state = FollowState::default();
        state.phase = Phase::Stranded;
        assert!(!is_stranded_by_source(&state));
        state.source = 7;
        assert!(is_stranded_by_source(&state));
    }

    #[test]
    fn the_revisions_that_a_forced_promotion_has_skipped_are_found() {
        let forced_at_9 = 9 + REVISION_BUMP;
        assert_eq!(first_uncopied(forced_at_9, 12), Some(10));
        assert_eq!(first_uncopied(forced_at_9, 9), None);
        assert_eq!(first_uncopied(forced_at_9, forced_at_9 + 5), None, "the source has made that jump");
        assert_eq!(first_uncopied(9, 12), None);
        let before: Vec<Revision> = (0..20).filter(|theirs| is_before_jump(forced_at_9, *theirs)).collect();
        assert_eq!(before, [2, 3, 4, 5, 6, 7, 8]);
        assert!(!is_before_jump(9, 5));
    }
}
