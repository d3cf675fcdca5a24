//! The way back: replays each revision of this cluster into the source, where it gets the same number.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::future::join_all;
use kv::command::Revision;
use kv::follow::{Event, Phase, Replay};
use raft::clock;
use tonic::Code;

use super::copy::ENTRY_BYTES;
use super::old_source::how_to_list_writes;
use super::problem::Refusal;
use super::transactions::{GROUP_MAX, Group, STEPS_MAX, witness};
use super::{Follower, Problem, Session};
use crate::messages::convert::number;
use crate::messages::header::signed;
use crate::proto::etcdserverpb::{self as pb};

pub(super) const JOB: &str = "mirror";

/// How often leases and compactions are passed on, and how many leases are checked then.
const UPKEEP_PAUSE: Duration = Duration::from_secs(1);
const LEASE_CHECKS_MAX: usize = 256;

/// Why the replay has stopped.
enum Halt {
    /// It can begin again.
    Retry(Problem),
    /// The source cannot become equal any more.
    Diverged(Divergence),
}

/// Why the way back ends.
#[derive(Debug, thiserror::Error)]
enum Divergence {
    #[error("revision {0} differs: something else has written to the source, or a lease has expired there")]
    ForeignWrite(Revision),
    #[error("this cluster was compacted while the source was still at revision {0}")]
    Overtaken(Revision),
    #[error("the source refuses revision {revision}: {reason}")]
    Refused { revision: Revision, reason: String },
}

impl<P: Into<Problem>> From<P> for Halt {
    fn from(problem: P) -> Self {
        Self::Retry(problem.into())
    }
}

impl Follower {
    pub(super) async fn mirror(&self) -> Result<(), Problem> {
        self.mirrored.send_replace(0);
        self.granted.lock().await.clear();
        let session = self.session().await?;
        let Err(halt) = Box::pin(self.replay_all(&session)).await;
        match halt {
            Halt::Retry(problem) => Err(problem),
            Halt::Diverged(foreign @ Divergence::ForeignWrite(_)) => {
                let seen_equal = self.notes().contact.map_or(0, |(revision, _)| revision);
                let first = (*self.mirrored.borrow()).max(seen_equal).max(self.view().compacted) + 1;
                let advice = how_to_list_writes(session.endpoint.name(), first);
                self.end_way_back(format!("{foreign}. This cluster lacks those writes; {advice}")).await
            }
            Halt::Diverged(divergence) => self.end_way_back(divergence.to_string()).await,
        }
    }

    /// Completes when the source has got this revision.
    pub(super) async fn until_mirrored(&self, revision: Revision) {
        // This member has the sender, so the wait cannot fail.
        let _ = self.mirrored.subscribe().wait_for(|mirrored| *mirrored >= revision).await;
    }

    pub(super) async fn end_way_back(&self, why: String) -> Result<(), Problem> {
        raft::sometimes!("follow/way-back-ended");
        self.decide(self.view().state.turn, Event::Finish(why.clone())).await?;
        tracing::error!("the way back has ended: {}", why.escape_debug());
        Ok(())
    }

    async fn replay_all(&self, session: &Session) -> Result<std::convert::Infallible, Halt> {
        let mut at = session.revision;
        let mut before = self.verify(session, at).await?;
        let mut group_max = GROUP_MAX;
        let mut window = GROUP_MAX;
        let mut upkeep = self.clock.now();
        loop {
            self.mirrored.send_replace(at);
            let view = self.view();
            if at < view.compacted {
                return Err(Halt::Diverged(Divergence::Overtaken(at)));
            }
            if self.clock.now() >= upkeep {
                let now = session.newest().await?;
                if now != at {
                    // An earlier attempt may have arrived late.
                    (at, before) = (now, self.verify(session, now).await?);
                    continue;
                }
                self.note_contact(at);
                if view.state.phase == Phase::Mirroring {
                    self.restore_mark(session).await?;
                    self.mirror_compaction(session).await?;
                    self.mirror_leases(session, LEASE_CHECKS_MAX).await?;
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
                let group = Group::first_of(rest, group_max.min(window));
                let done = match self.replay_group(session, group, before.clone()).await {
                    // The source has lower limits than etcd's defaults.
                    Err(Halt::Diverged(Divergence::Refused { .. })) if group.0.len() > 1 => {
                        group_max = group.0.len() / 2;
                        continue;
                    }
                    done => done?,
                };
                // The source logs the transactions that fail too. Large ones have no neighbours, and fail in rows.
                window = if done < group.0.len() { done + 1 } else { GROUP_MAX.min(window + 1) };
                (at, before) = (rest[done - 1].changes.revision, witness(&rest[done - 1].changes));
                rest = &rest[done..];
                self.mirrored.send_replace(at);
            }
        }
    }

    /// Checks that the source's newest revision is the one that this cluster has under that number. Returns its [`witness`].
    async fn verify(&self, session: &Session, revision: Revision) -> Result<Option<pb::Compare>, Halt> {
        let view = self.view();
        let diverged = || Halt::Diverged(Divergence::ForeignWrite(revision));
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

    /// Returns how many of the revisions the source has got, at least one.
    async fn replay_group(
        &self,
        session: &Session,
        group: Group<'_>,
        before: Option<pb::Compare>,
    ) -> Result<usize, Halt> {
        let first = group.0[0].changes.revision;
        if let [only] = group.0
            && only.changes.changes.len() > STEPS_MAX
            && self.revoke(session, only).await?
        {
            return Ok(1);
        }
        let named: BTreeSet<_> =
            group.0.iter().flat_map(|replay| replay.changes.puts()).filter_map(|kv| kv.lease).collect();
        let mut granted = self.granted.lock().await;
        for lease in named {
            let own_ms = self.api.follow().lease_ttl_ms(lease);
            if granted.get(&lease).is_none_or(|known_ms| own_ms.is_some_and(|own_ms| own_ms != *known_ms)) {
                granted.extend(self.mirror_lease(session, lease).await?.map(|ttl_ms| (lease, ttl_ms)));
            }
        }
        let send = async |at| {
            let (near, before) = group.around(at, before.as_ref());
            (near, session.call(session.kv().txn(near.transaction(before))).await)
        };
        let mut newest = None;
        let mut refusal = None;
        for (near, answer) in join_all((0..group.0.len()).map(send)).await {
            let answer = match answer {
                Ok(answer) => answer,
                Err(status)
                    if matches!(Refusal::of(&status), Some(Refusal::TooLarge | Refusal::DuplicateKey)) =>
                {
                    refusal = Some(status.message().to_owned());
                    continue;
                }
                Err(status) => return Err(status.into()),
            };
            let Some(revision) = near.carried_out(&answer) else { continue };
            let has_same_number = number(answer.header.unwrap_or_default().revision) == revision;
            if !has_same_number && !raft::mutant!("foreign-write-unnoticed") {
                return Err(Halt::Diverged(Divergence::ForeignWrite(revision)));
            }
            newest = newest.max(Some(revision));
        }
        match (newest, refusal) {
            (Some(newest), _) => Ok(group.0.partition_point(|replay| replay.changes.revision <= newest)),
            (None, Some(reason)) => Err(Halt::Diverged(Divergence::Refused { revision: first, reason })),
            // The source is at the revision before, but has other keys.
            (None, None) if session.newest().await? + 1 == first => {
                Err(Halt::Diverged(Divergence::ForeignWrite(first - 1)))
            }
            (None, None) => Err(format!("revision {first} had reached the source already").into()),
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
