//! Watches all keys of the source, and proposes each revision as it was.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use futures_util::{FutureExt, stream};
use kv::command::{KeyValue, Revision};
use kv::follow::{Batch, Change, Changes, Event, Step};
use kv::internal::ProposeError;
use raft::clock;
use tonic::{Code, Streaming};

use super::source::OpenCall;
use super::{Follower, Problem, Session, is_switching};
use crate::database::keep_last_changes;
use crate::messages::convert::{lease, number};
use crate::messages::header::signed;
use crate::proto::etcdserverpb::watch_client::WatchClient;
use crate::proto::etcdserverpb::watch_create_request::FilterType;
use crate::proto::etcdserverpb::{self as pb, watch_request::RequestUnion};
use crate::proto::mvccpb;

pub(super) const JOB: &str = "copy";

pub(super) const IF_FULL: &str = "enlarge this cluster's disks, or delete keys in the source and compact it. If the source's snapshot \
    still does not fit beside the old data, start this cluster anew with empty data directories";

/// An entry ends before it gets larger, unless it has only one revision.
pub(super) const ENTRY_BYTES: usize = 512 << 10;

/// After this time without events, the source is asked whether there should be some.
const SILENCE: Duration = Duration::from_secs(2);
/// Each entry costs the source a call that confirms its users. So events are collected for this long.
const ENTRY_PAUSE: Duration = Duration::from_millis(50);
/// The time that a watch gets for overdue events doubles at most so many times, to about 17 minutes.
const DOUBLINGS_MAX: u32 = 9;

/// The limit on one response of a watch. If the source sends more, these revisions come from a snapshot.
const RESPONSE_BYTES_MAX: usize = 256 << 20;

/// etcd reads all later revisions again for each thousand that it sends. So a snapshot is cheaper than a watch from further back.
const WATCHED_MAX: Revision = 100_000;

/// Turns the source's versions into entries.
pub(super) struct Copier<'a> {
    follower: &'a Follower,
    /// Is asked about leases, unless they come from a snapshot.
    session: Option<&'a Session>,
    /// Its revisions are complete.
    batch: Batch,
    bytes: usize,
    /// The revision of the last version.
    open: Option<Changes>,
    /// Further changes for revisions within a gap.
    pub(super) additions: BTreeMap<Revision, Vec<Change>>,
}

impl<'a> Copier<'a> {
    /// Continues after the revision that `first` names.
    pub(super) const fn new(follower: &'a Follower, session: Option<&'a Session>, first: Batch) -> Self {
        Self { follower, session, batch: first, bytes: 0, open: None, additions: BTreeMap::new() }
    }

    /// Adds the next version. Without an order, it follows the one before it.
    pub(super) async fn add(&mut self, order: Option<u32>, kv: KeyValue) -> Result<(), Problem> {
        let revision = kv.mod_revision;
        if self.open.as_ref().is_none_or(|open| open.revision != revision) {
            self.close(revision).await?;
        }
        let open = self.open.get_or_insert_with(|| Changes { revision, changes: Vec::new() });
        let order = order.unwrap_or_else(|| u32::try_from(open.changes.len()).unwrap_or(u32::MAX));
        open.changes.push(Change::Version { order, kv });
        Ok(())
    }

    /// All revisions before `next` are complete.
    pub(super) async fn close(&mut self, next: Revision) -> Result<(), Problem> {
        if let Some(mut open) = self.open.take() {
            keep_last_changes(&mut open.changes, |change| match change {
                Change::Version { kv, .. } => Some(&kv.key),
                Change::Delete { .. } | Change::DeleteKeysOf(_) => None,
            });
            open.changes.extend(self.additions.remove(&open.revision).unwrap_or_default());
            self.push(open).await?;
        }
        while let Some((revision, changes)) =
            self.additions.first_entry().filter(|it| *it.key() < next).map(|it| it.remove_entry())
        {
            self.push(Changes { revision, changes }).await?;
        }
        Ok(())
    }

    async fn push(&mut self, mut changes: Changes) -> Result<(), Problem> {
        let bytes_max = raft::drawn!(ENTRY_BYTES, 200);
        if self.bytes + changes.bytes() > bytes_max {
            self.flush(0).await?;
        }
        if changes.bytes() > bytes_max {
            raft::sometimes!("follow/revision-condensed");
            changes = self.follower.api.follow().condensed(changes).await?;
        }
        self.bytes += changes.bytes();
        self.batch.revisions.push(changes);
        Ok(())
    }

    /// Proposes the complete revisions, and waits until they are applied. The cluster then has at least revision `through`.
    pub(super) async fn flush(&mut self, through: Revision) -> Result<(), Problem> {
        let last = self.batch.revisions.last().map_or(0, |last| last.revision);
        let through = last.max(through);
        if through <= self.batch.after {
            return Ok(());
        }
        let next = Batch {
            after: through,
            gap_end: self.batch.gap_end,
            blank: self.batch.blank,
            ..Batch::default()
        };
        let mut batch = Batch { through, ..std::mem::replace(&mut self.batch, next) };
        self.bytes = 0;
        if let Some(fault) = batch.fault() {
            return Err(Problem::Uncopyable(format!(
                "the source: {fault}; delete that key, and compact the source beyond that revision"
            )));
        }
        if let Some(session) = self.session {
            self.follower.expect_same_users(session).await?;
            // An id can be used again with another time to live.
            let named: BTreeSet<_> =
                batch.revisions.iter().flat_map(Changes::puts).filter_map(|kv| kv.lease).collect();
            let found = super::leases::times_to_live(session, named).await?;
            batch.leases = found.into_iter().filter_map(|(lease, ttl_ms)| Some((lease, ttl_ms?))).collect();
        }
        raft::internal::task_step("follow/batch-ready").await;
        match kv::internal::propose_step(&self.follower.api, &Step::Copy(batch)).await {
            Ok(true) => Ok(()),
            Ok(false) => {
                Err(format!("revision {through} was copied twice, and the second copy was ignored").into())
            }
            Err(ProposeError::TooLarge { bytes, .. }) => Err(too_large(last, bytes)),
            Err(ProposeError::NoSpace(why)) => {
                Err(Problem::Uncopyable(format!("revision {through} ({why}); {IF_FULL}")))
            }
            Err(ProposeError::Failed(why)) => Err(format!("cannot copy revision {through}: {why}").into()),
        }
    }
}

/// An entry has several revisions only while it is small. So a large one has only this revision.
fn too_large(revision: Revision, bytes: u64) -> Problem {
    Problem::Uncopyable(format!(
        "revision {revision}, which has {bytes} bytes; delete or overwrite its keys in the source, and compact the source"
    ))
}

fn version(event: mvccpb::Event) -> KeyValue {
    let (is_put, kv) = (event.r#type() == mvccpb::event::EventType::Put, event.kv.unwrap_or_default());
    KeyValue {
        key: kv.key,
        value: kv.value,
        create_revision: number(kv.create_revision),
        mod_revision: number(kv.mod_revision),
        version: if is_put { number(kv.version) } else { 0 },
        lease: lease(kv.lease),
    }
}

impl Follower {
    pub(super) async fn copy(&self) -> Result<(), Problem> {
        let result = self.copy_until_failure().await;
        // The source may come back with another history.
        self.notes().hashes.take_if(|(_, is_equal, _)| *is_equal);
        result
    }

    async fn copy_until_failure(&self) -> Result<(), Problem> {
        loop {
            let view = self.api.follow().confirmed().await?;
            let (session, own) = (self.session().await?, view.revision);
            self.note_contact(session.revision);
            let Some(lag) = session.revision.checked_sub(own) else {
                let theirs = session.revision;
                let why = format!("the source has gone back from revision {own} to {theirs}");
                // A source that another cluster has taken over from lags behind that one, which this copy may have followed.
                let was_cut = self.has_mark_from(&session, view.state.turn).await?;
                if session.is_current
                    && view.state.is_whole(own)
                    && !was_cut
                    && !raft::mutant!("rollback-followed")
                {
                    // Otherwise its new revisions would soon be taken to continue the old ones.
                    self.decide(view.state.turn, Event::Strand(why.clone())).await?;
                }
                return Err(why.into());
            };
            let must_load = view.state.users.is_none()
                || view.state.is_loading(own)
                || lag > raft::drawn!(WATCHED_MAX, 20);
            if must_load || *self.wants_snapshot.borrow() || session.compacted(own).await?.is_some() {
                Box::pin(self.load(&session, &view)).await?;
                self.notes().stalled_watches = 0;
                continue;
            }
            if session.cluster != view.state.source && Box::pin(self.has_forked_from(&session, &view)).await?
            {
                let why = format!(
                    "the cluster that has taken over from the source has another revision {own} than the source had"
                );
                self.decide(view.state.turn, Event::Strand(why.clone())).await?;
                return Err(why.into());
            }
            match Box::pin(self.watch(&session, own)).await {
                Err(Problem::UsersChanged) => _ = self.wants_snapshot.send_replace(true),
                watched => watched?,
            }
        }
    }

    /// Returns when a compaction has overtaken the watch, a response is too large, the source is behind the watch, or a snapshot is wanted.
    ///
    /// It never returns during a proposal. The next snapshot would begin before that entry, and be refused as a second copy.
    async fn watch(&self, session: &Session, after: Revision) -> Result<(), Problem> {
        let first = after + if raft::mutant!("revision-skipped") { 2 } else { 1 };
        let (_call, mut responses) = open_watch(session, first, &[]).await?;
        let (mut copier, mut expected) =
            (Copier::new(self, Some(session), Batch { after, ..Batch::default() }), 0);
        let mut wants_snapshot = self.wants_snapshot.subscribe();
        loop {
            if *wants_snapshot.borrow() {
                return Ok(());
            }
            // What has arrived meanwhile goes into one entry.
            let response = match responses.message().now_or_never() {
                Some(response) => response,
                None if !copier.batch.revisions.is_empty() => {
                    let pause_ends = self.clock.now() + ENTRY_PAUSE;
                    copier.flush(0).await?;
                    self.note_success(JOB);
                    // During a switch, clients wait for these events.
                    let _ =
                        clock::timeout_at(&*self.clock, pause_ends, self.api.follow().until(is_switching))
                            .await;
                    continue;
                }
                None => {
                    // An open watch alone is no progress: its first revision may be the one that cannot be copied.
                    if copier.batch.after >= session.revision {
                        self.note_success(JOB);
                    }
                    let is_overdue = copier.batch.after < expected;
                    let timeout = if is_overdue { self.timeout_for_overdue_events() } else { SILENCE };
                    tokio::select! {
                        biased;
                        () = wants_snapshot.wait_for(|wants| *wants).map(drop) => return Ok(()),
                        response = session.wait(timeout, responses.message()) => response,
                    }
                }
            };
            let response = match response {
                Err(status) if status.code() == Code::DeadlineExceeded && copier.batch.after >= expected => {
                    expected = self.session().await?.revision;
                    if expected < copier.batch.after {
                        return Ok(());
                    }
                    continue;
                }
                Err(status) if status.code() == Code::DeadlineExceeded => {
                    self.notes().stalled_watches += 1;
                    return Err(status.into());
                }
                // The client library's code for a message above its limit.
                Err(status) if status.code() == Code::OutOfRange => {
                    self.wants_snapshot.send_replace(true);
                    return copier.flush(0).await;
                }
                response => response?.ok_or("the source has ended the watch")?,
            };
            expected = 0;
            if response.compact_revision > 0 {
                return copier.flush(0).await;
            }
            if response.canceled {
                return Err(format!("the source has refused the watch: {}", response.cancel_reason).into());
            }
            if !response.events.is_empty() {
                self.notes().stalled_watches = 0;
            }
            for event in response.events {
                copier.add(None, version(event)).await?;
            }
            copier.close(0).await?;
        }
    }

    /// Exponential backoff. A silent watch may be broken, or its next response may be large. The source would have to build that
    /// response again for each new watch.
    fn timeout_for_overdue_events(&self) -> Duration {
        SILENCE * 2_u32.pow(self.notes().stalled_watches.min(DOUBLINGS_MAX))
    }
}

/// The limit on one response of a watch. The simulator makes it smaller in some runs.
#[must_use]
pub fn response_bytes_max() -> usize {
    raft::drawn!(RESPONSE_BYTES_MAX, 2_000)
}

/// The watch does not ask for fragments. They cost etcd time that is quadratic in the number of events, and it goes on with that
/// work after the watch is cancelled.
pub(super) async fn open_watch(
    session: &Session,
    first: Revision,
    filters: &[FilterType],
) -> Result<(OpenCall, Streaming<pb::WatchResponse>), Problem> {
    let all = Bytes::from_static(b"\0");
    let create = pb::WatchCreateRequest {
        key: all.clone(),
        range_end: all,
        start_revision: signed(first),
        filters: filters.iter().map(|filter| (*filter).into()).collect(),
        ..Default::default()
    };
    let request = pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    let (call, requests) = OpenCall::with(stream::iter([request]));
    let mut client =
        WatchClient::new(session.endpoint.clone()).max_decoding_message_size(response_bytes_max());
    Ok((call, session.call(client.watch(requests)).await?))
}
