//! The way back: replays each revision of this cluster into the source as one transaction, which gets the same revision there.
//!
//! etcd cannot make a write depend on its revision. So a transaction has two conditions: that its own first key is still unchanged,
//! and that a key of the revision before it is written. The second one lets several be under way, in any order.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use kv::command::{KeyRange, Revision};
use kv::follow::{Change, Changes, Event, Phase, Replay};
use raft::clock;
use tonic::{Code, Status};

use super::copy::ENTRY_BYTES;
use super::{Follower, Problem, Session};
use crate::messages::convert::{lease_number, number};
use crate::messages::header::signed;
use crate::proto::etcdserverpb::{self as pb, compare, request_op};

pub(super) const JOB: &str = "mirror";

/// How many transactions may be under way.
const WINDOW_MAX: usize = 64;
/// etcd handles requests that arrive together in any order, and one that overtakes the revision before it must be sent again.
const SPACING: Duration = Duration::from_millis(1);
/// A revision with more steps that has emptied a lease is replayed by revoking that. etcd limits the steps of a transaction.
const STEPS_MAX: usize = 8;
/// The default of etcd's `--max-txn-ops`.
const LEVELS_STEPS_MAX: usize = 128;
/// How often leases and compactions are passed on, and how many leases are checked then.
const UPKEEP_PAUSE: Duration = Duration::from_secs(1);
const LEASE_CHECKS_MAX: usize = 256;

const FOREIGN: &str = "something else has written to the source, or a lease has expired there";

/// Why the replay has stopped.
enum Halt {
    /// It can begin again.
    Retry(Problem),
    /// The source cannot become equal any more.
    Diverged(String),
}

impl<P: Into<Problem>> From<P> for Halt {
    fn from(problem: P) -> Self {
        Self::Retry(problem.into())
    }
}

fn has_revision(key: Bytes, revision: Revision) -> pb::Compare {
    pb::Compare {
        key,
        result: compare::CompareResult::Equal.into(),
        target: compare::CompareTarget::Mod.into(),
        target_union: Some(compare::TargetUnion::ModRevision(signed(revision))),
        ..Default::default()
    }
}

/// A condition that holds from this revision on, until its key changes again.
fn witness(changes: &Changes) -> Option<pb::Compare> {
    changes.puts().next().map(|kv| has_revision(kv.key.clone(), changes.revision))
}

fn transaction(replay: &Replay, before: Option<pb::Compare>) -> pb::TxnRequest {
    let delete = |key, range_end| {
        request_op::Request::RequestDeleteRange(pb::DeleteRangeRequest { key, range_end, prev_kv: false })
    };
    let step = |change: &Change| match change.clone() {
        Change::Version { kv, .. } if kv.version == 0 => Some(delete(kv.key, Bytes::new())),
        Change::Version { kv, .. } => {
            let put = pb::PutRequest {
                key: kv.key,
                value: kv.value,
                lease: lease_number(kv.lease),
                ..Default::default()
            };
            Some(request_op::Request::RequestPut(put))
        }
        Change::Delete { range: KeyRange::HalfOpen { start, end }, .. } => Some(delete(start, end)),
        Change::Delete { .. } | Change::DeleteKeysOf(_) => None,
    };
    pb::TxnRequest {
        compare: before.into_iter().chain([has_revision(replay.key.clone(), replay.key_revision)]).collect(),
        success: nested(
            replay.changes.changes.iter().map(|change| pb::RequestOp { request: step(change) }).collect(),
        ),
        failure: Vec::new(),
    }
}

/// The same steps within etcd's default limit, which counts those of a transaction and of all that contain it.
fn nested(mut steps: Vec<pb::RequestOp>) -> Vec<pb::RequestOp> {
    let depth =
        (1..8).find(|depth| (LEVELS_STEPS_MAX / depth).pow(*depth as u32) >= steps.len()).unwrap_or(8);
    for _ in 1..depth {
        let group = |steps: &[_]| {
            let txn = pb::TxnRequest { success: steps.to_vec(), ..Default::default() };
            pb::RequestOp { request: Some(request_op::Request::RequestTxn(txn)) }
        };
        steps = steps.chunks(LEVELS_STEPS_MAX / depth).map(group).collect();
    }
    steps
}

/// Whether the source would refuse the transaction again.
fn is_final(status: &Status) -> bool {
    let texts = ["too large", "too many operations", "duplicate key", "larger than max"];
    matches!(status.code(), Code::InvalidArgument | Code::ResourceExhausted)
        && texts.iter().any(|text| status.message().contains(text))
}

impl Follower {
    pub(super) async fn mirror(&self) -> Result<(), Problem> {
        self.mirrored.send_replace(0);
        self.granted.lock().await.clear();
        match Box::pin(self.replay_all()).await {
            Ok(never) => match never {},
            Err(Halt::Retry(problem)) => Err(problem),
            Err(Halt::Diverged(why)) => self.end_way_back(why).await,
        }
    }

    pub(super) async fn end_way_back(&self, why: String) -> Result<(), Problem> {
        raft::sometimes!("follow/way-back-ended");
        self.decide(self.view().state.turn, Event::Finish(why.clone())).await?;
        tracing::error!("the way back has ended: {}", why.escape_debug());
        Ok(())
    }

    async fn replay_all(&self) -> Result<std::convert::Infallible, Halt> {
        let session = self.session().await?;
        let (mut at, mut before) = (session.revision, self.verify(&session, session.revision).await?);
        let (mut window, mut upkeep) = (1, self.clock.now());
        loop {
            self.mirrored.send_replace(at);
            let view = self.view();
            if at < view.compacted {
                return Err(Halt::Diverged(format!(
                    "this cluster was compacted while the source was still at revision {at}"
                )));
            }
            if self.clock.now() >= upkeep {
                let now = session.newest().await?;
                if now != at {
                    // An earlier attempt may have arrived late.
                    (at, before) = (now, self.verify(&session, now).await?);
                    continue;
                }
                self.note_contact(at);
                if view.state.phase == Phase::Mirroring {
                    self.mirror_compaction(&session).await?;
                    self.mirror_leases(&session, LEASE_CHECKS_MAX).await?;
                }
                self.note_success(JOB);
                upkeep = self.clock.now() + UPKEEP_PAUSE;
            }
            if view.revision == at {
                let _ = clock::timeout_at(
                    &*self.clock,
                    upkeep,
                    self.api.follow().until(|view| view.revision > at),
                )
                .await;
                continue;
            }
            let replays = self.api.follow().replays(at, ENTRY_BYTES).await?;
            let mut rest = replays.as_slice();
            while !rest.is_empty() && self.clock.now() < upkeep {
                let (done, is_all) = self.replay_some(&session, rest, before, window).await?;
                window = if is_all { (2 * window).min(WINDOW_MAX) } else { (done + 1).max(window / 2) };
                (at, before) = (rest[done - 1].changes.revision, witness(&rest[done - 1].changes));
                rest = &rest[done..];
                self.mirrored.send_replace(at);
            }
        }
    }

    /// Checks that the source's newest revision is the one that this cluster has under that number. Returns its [`witness`].
    async fn verify(&self, session: &Session, revision: Revision) -> Result<Option<pb::Compare>, Halt> {
        let view = self.view();
        let diverged = || Halt::Diverged(format!("revision {revision} differs: {FOREIGN}"));
        if revision > view.revision {
            return Err(diverged());
        }
        if revision <= view.compacted.max(1) || raft::mutant!("foreign-write-unnoticed") {
            return Ok(None);
        }
        let replays = self.api.follow().replays(revision - 1, 1).await?;
        let Some(last) = replays.first() else { return Err(diverged()) };
        let put = last.changes.puts().next();
        let key = put.map_or(&last.key, |kv| &kv.key).clone();
        let read = pb::RangeRequest { key, revision: signed(revision), ..Default::default() };
        let found = session.call(session.kv().range(read)).await?.kvs.pop();
        if found != put.cloned().map(crate::messages::convert::pair) {
            return Err(diverged());
        }
        Ok(witness(&last.changes))
    }

    /// Replays up to `window` revisions at once. Returns how many the source has got, at least one, and whether that is all that
    /// were sent.
    async fn replay_some(
        &self,
        session: &Session,
        replays: &[Replay],
        mut before: Option<pb::Compare>,
        window: usize,
    ) -> Result<(usize, bool), Halt> {
        let is_revocation =
            |replay: &Replay| replay.lease.is_some() && replay.changes.changes.len() > STEPS_MAX;
        if let Some(first) = replays.first().filter(|first| is_revocation(first))
            && self.revoke(session, first).await?
        {
            return Ok((1, true));
        }
        let mut sent = Vec::new();
        for replay in replays.iter().take(window) {
            if !sent.is_empty() && (before.is_none() || is_revocation(replay)) {
                break;
            }
            sent.push((
                replay,
                transaction(replay, std::mem::replace(&mut before, witness(&replay.changes))),
            ));
        }
        let named: BTreeSet<_> =
            sent.iter().flat_map(|(replay, _)| replay.changes.puts()).filter_map(|kv| kv.lease).collect();
        let mut granted = self.granted.lock().await;
        for lease in named {
            let own_ms = self.api.follow().lease_ttl_ms(lease);
            if granted.get(&lease).is_none_or(|known_ms| own_ms.is_some_and(|own_ms| own_ms != *known_ms)) {
                granted.extend(self.mirror_lease(session, lease).await?.map(|ttl_ms| (lease, ttl_ms)));
            }
        }
        let count = sent.len();
        let answers = join_all(sent.into_iter().zip(0..).map(|((replay, txn), place)| async move {
            if place > 0 {
                self.sleep(place * SPACING).await;
            }
            (replay.changes.revision, session.call(session.kv().txn(txn)).await)
        }));
        let mut done = 0;
        for (revision, answer) in answers.await {
            match answer {
                Ok(answer) if !answer.succeeded => {}
                Ok(answer) if number(answer.header.unwrap_or_default().revision) == revision => done += 1,
                Ok(_) if raft::mutant!("foreign-write-unnoticed") => done += 1,
                Ok(_) => {
                    return Err(Halt::Diverged(format!(
                        "revision {revision} has got another number: {FOREIGN}"
                    )));
                }
                Err(status) if is_final(&status) => {
                    return Err(Halt::Diverged(format!(
                        "the source refuses revision {revision}: {}",
                        status.message()
                    )));
                }
                Err(status) => return Err(status.into()),
            }
        }
        let revision = replays.first().map_or(0, |first| first.changes.revision);
        match done {
            0 if session.newest().await? + 1 == revision => {
                Err(Halt::Diverged(format!("the source has other keys before revision {revision}")))
            }
            0 => Err(format!("revision {revision} had reached the source already").into()),
            _ => Ok((done, done == count)),
        }
    }

    /// Replays a revision by revoking its lease, if that has no other keys.
    async fn revoke(&self, session: &Session, replay: &Replay) -> Result<bool, Halt> {
        let (Some((lease, keys)), revision) = (replay.lease, replay.changes.revision) else {
            return Ok(false);
        };
        let mut granted = self.granted.lock().await;
        if session.look_up(lease, true).await?.is_none_or(|found| found.keys != keys) {
            return Ok(false);
        }
        raft::sometimes!("follow/revocation-replayed");
        granted.remove(&lease);
        match session.revoke(lease).await? {
            Some(now) if now == revision => Ok(true),
            _ => Err(format!("cannot tell whether revision {revision} has reached the source").into()),
        }
    }

    /// Compacts the side that has more history. The source may go on compacting by itself.
    pub(super) async fn mirror_compaction(&self, session: &Session) -> Result<(), Problem> {
        let mut session = session.clone();
        session.revision = *self.mirrored.borrow();
        self.copy_compaction(&session, self.view().state.turn).await?;
        let revision = self.view().compacted;
        if revision <= 1 || revision > session.revision || session.is_compacted(revision - 1).await? {
            return Ok(());
        }
        match session
            .call(session.kv().compact(pb::CompactionRequest { revision: signed(revision), physical: false }))
            .await
        {
            Err(status) if status.code() != Code::OutOfRange => Err(status.into()),
            _ => Ok(()),
        }
    }
}
