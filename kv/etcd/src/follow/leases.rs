//! Leases on both sides. A watch shows neither grants nor renewals.
//!
//! While the source is hidden, its leases must not expire: that would be a revision which this cluster does not have. So each member
//! renews them, and the loss of the leader or of the majority does not matter.
//!
//! A *mark* is a lease without keys that says that a switch has begun. It changes no revision. A [front](super::front) that has just
//! started passes nobody through to a source with a mark.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering;
use std::sync::{MutexGuard, PoisonError};
use std::time::Duration;

use futures_util::{StreamExt, TryStreamExt, stream};
use kv::command::LeaseId;
use kv::follow::{Event, Phase};
use raft::clock::Monotonic;

use super::source::OpenCall;
use super::{Follower, Problem, Session};
use crate::messages::convert::{lease, lease_number, number};
use crate::proto::etcdserverpb::LeaseKeepAliveRequest;

pub(super) const JOB: &str = "renew";

/// The first 24 bits of a mark's id. 16 bits of the cluster's id follow, and 24 of the turn.
const MARK: u64 = 0x72_6b_76;
/// More than a hundred years.
const MARK_TTL_MS: u64 = 1_000 << 32;

/// The time to live in the source of a lease that has ended here. The way back is about to revoke it.
const ENDED_TTL_MS: u64 = 3_600_000;
/// etcd grants no shorter one.
const TTL_MS_MIN: u64 = 2_000;

const TICK: Duration = Duration::from_millis(200);
/// A member that takes longer to renew one lease is replaced by another.
const RENEWAL_TIMEOUT: Duration = Duration::from_secs(1);
const CALLS_MAX: usize = 32;
const LEASES_PER_ENTRY: usize = 4_096;

/// The last renewal of each lease in the source: when it was sent, and for how long it holds.
pub(super) type Renewals = BTreeMap<LeaseId, (Monotonic, Duration)>;

/// The leases that the source is known to have on the way back, each with its time to live here.
pub(super) type Granted = BTreeMap<LeaseId, u64>;

pub(crate) const fn is_mark(lease: LeaseId) -> bool {
    lease.get() >> 40 == MARK
}

const fn mark(cluster: u64, turn: u64) -> u64 {
    MARK << 40 | (cluster & 0xffff) << 24 | turn & 0xff_ffff
}

/// Whether a mark is one of this cluster's, from a turn before `turn`.
fn is_earlier(lease: LeaseId, cluster: u64, turn: u64) -> bool {
    (mark(cluster, 0)..mark(cluster, turn)).contains(&lease.get())
}

pub(super) async fn find_mark(session: &Session) -> Result<Option<LeaseId>, Problem> {
    Ok(session.leases().await?.into_iter().find(|lease| is_mark(*lease)))
}

pub(super) async fn expect_no_mark(session: &Session) -> Result<(), Problem> {
    let Some(mark) = find_mark(session).await? else { return Ok(()) };
    let source = session.endpoint.name();
    Err(format!(
        "a cluster of raftkv has taken over from the source, so the source may lack writes; bring that cluster back. To go on with \
         what the source has, run `etcdctl --endpoints={source} lease revoke {mark}`"
    )
    .into())
}

/// `None` for those that have ended.
pub(super) async fn times_to_live(
    session: &Session,
    leases: BTreeSet<LeaseId>,
) -> Result<Vec<(LeaseId, Option<u64>)>, Problem> {
    let look_up =
        |lease| async move { Ok((lease, session.look_up(lease, false).await?.map(|it| it.ttl_ms))) };
    stream::iter(leases).map(look_up).buffered(CALLS_MAX).try_collect().await
}

impl Follower {
    fn renewals(&self) -> MutexGuard<'_, Renewals> {
        self.renewals.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// All requests that the source's member has got before this one are in its log afterwards.
    pub(super) async fn set_mark(&self, session: &Session, turn: u64) -> Result<(), Problem> {
        let Some(mark) = LeaseId::new(mark(self.cluster(), turn)) else { return Ok(()) };
        session.grant(mark, MARK_TTL_MS).await
    }

    /// Whether the source has a mark from this turn or a later one, or from another cluster.
    pub(super) async fn has_mark_from(&self, session: &Session, turn: u64) -> Result<bool, Problem> {
        let leases = session.leases().await?;
        Ok(leases.into_iter().any(|lease| is_mark(lease) && !is_earlier(lease, self.cluster(), turn)))
    }

    /// Sets the mark unless the source has one. It may have been restored from a backup, or silent at a forced promotion.
    pub(super) async fn restore_mark(&self, session: &Session) -> Result<(), Problem> {
        let state = self.view().state;
        // The front of a cluster that was restored after a cut serves it because it has seen the mark.
        let is_outdated = matches!(state.phase, Phase::Mirroring | Phase::TookOver)
            || (state.phase == Phase::Own && self.setup.front.as_ref().is_some_and(|front| front.serves()));
        if !is_outdated || raft::mutant!("mark-set-once") {
            return Ok(());
        }
        // A front that is cut off knows the marks of earlier turns, so those would not tell it of a forced promotion.
        let is_marked = match state.phase {
            Phase::TookOver => self.has_mark_from(session, state.turn).await?,
            _ => find_mark(session).await?.is_some(),
        };
        if is_marked {
            self.may_have_missed_return.store(false, Ordering::Relaxed);
            return Ok(());
        }
        // A member that was cut off and removed never learns of `cut back`, after which the mark is gone too.
        let confirmed = self.api.follow().confirmed().await;
        let is_current = confirmed.is_ok_and(|view| view.state.turn == state.turn);
        self.may_have_missed_return.store(!is_current, Ordering::Relaxed);
        if !is_current {
            return Ok(());
        }
        raft::sometimes!("follow/mark-restored");
        tracing::warn!("marking the source as outdated, because this cluster takes the writes");
        self.set_mark(session, state.turn).await?;
        // An operator who gives this cluster up revokes one mark.
        self.revoke_marks_before(session, state.turn).await
    }

    /// Revokes the marks that this cluster has set before `turn`.
    pub(super) async fn revoke_marks_before(&self, session: &Session, turn: u64) -> Result<(), Problem> {
        for lease in session.leases().await? {
            if is_earlier(lease, self.cluster(), turn) {
                session.revoke(lease).await?;
            }
        }
        Ok(())
    }

    pub(super) async fn propose_leases(
        &self,
        turn: u64,
        leases: Vec<(LeaseId, Option<u64>)>,
    ) -> Result<(), Problem> {
        for part in leases.chunks(LEASES_PER_ENTRY) {
            self.decide(turn, Event::Leases(part.to_vec())).await?;
        }
        Ok(())
    }

    /// Gives this cluster the source's leases. `is_last`: the source has stopped changing, and this cluster has all its keys.
    ///
    /// Revokes this cluster's earlier marks, and returns whether the source has others.
    pub(super) async fn copy_leases(
        &self,
        session: &Session,
        turn: u64,
        is_last: bool,
    ) -> Result<bool, Problem> {
        let own = self.api.follow().leases();
        let (marks, theirs): (BTreeSet<_>, BTreeSet<_>) =
            session.leases().await?.into_iter().partition(|it| is_mark(*it));
        // An id can be granted again with another time to live. A batch tells that only with the lease's first key.
        let asks_again = is_last && !raft::mutant!("regranted-lease-stale");
        let is_unsure =
            |lease: &LeaseId| own.get(lease).is_none_or(|it| it.ttl_ms == 0 || (asks_again && !it.has_keys));
        let mut changes = times_to_live(session, theirs.iter().copied().filter(is_unsure).collect()).await?;
        changes.retain(|(lease, ttl_ms)| *ttl_ms != own.get(lease).map(|it| it.ttl_ms));
        for (lease, facts) in own.iter().filter(|(lease, _)| !theirs.contains(lease)) {
            if !facts.has_keys {
                changes.push((*lease, None));
            } else if is_last {
                return Err(format!(
                    "keys have the lease {lease}, which the source does not have, and would be deleted; write them again without it"
                )
                .into());
            }
        }
        self.propose_leases(turn, changes).await?;
        let (earlier, others): (BTreeSet<_>, BTreeSet<_>) =
            marks.into_iter().partition(|mark| is_earlier(*mark, self.cluster(), turn));
        if !is_last {
            for mark in earlier {
                session.revoke(mark).await?;
            }
        }
        Ok(!others.is_empty())
    }

    pub(super) async fn keep_alive(&self) -> Result<(), Problem> {
        loop {
            // Those that have ended here are renewed until they have ended there.
            let known: Vec<_> = self.renewals().keys().copied().collect();
            let due = self.due(self.api.follow().leases().into_keys().chain(known));
            let may_have_returned = self.view().state.phase == Phase::Mirroring
                && self.may_have_missed_return.load(Ordering::Relaxed);
            if !due.is_empty() && !self.has_abandoned_switch() && !may_have_returned {
                self.renew(&self.session().await?, due).await?;
            }
            self.note_success(JOB);
            self.sleep(TICK).await;
        }
    }

    /// Those of the leases that may have used a quarter of their time in the source.
    pub(super) fn due(&self, leases: impl IntoIterator<Item = LeaseId>) -> BTreeSet<LeaseId> {
        let renewals = self.renewals();
        let is_due =
            |lease: &LeaseId| renewals.get(lease).is_none_or(|(at, ttl)| self.since(*at) >= *ttl / 4);
        leases.into_iter().filter(is_due).collect()
    }

    /// The leases that may end earlier in the source than their clients were promised here.
    pub(super) fn too_short(&self) -> BTreeSet<LeaseId> {
        let (own, renewals) = (self.api.follow().leases(), self.renewals());
        let left = |lease| renewals.get(&lease).map(|(at, ttl)| ttl.saturating_sub(self.since(*at)));
        own.into_iter()
            .filter(|(lease, it)| left(*lease) < Some(Duration::from_millis(it.left_ms)))
            .filter(|_| !raft::mutant!("return-unrenewed"))
            .map(|(lease, _)| lease)
            .collect()
    }

    /// Afterwards each of the leases has its full time in the source, or has ended there.
    pub(super) async fn renew(&self, session: &Session, leases: BTreeSet<LeaseId>) -> Result<(), Problem> {
        let (sent, count) = (self.clock.now(), leases.len());
        if count == 0 {
            return Ok(());
        }
        let requests =
            stream::iter(leases).map(|lease| LeaseKeepAliveRequest { id: lease_number(Some(lease)) });
        let (_call, requests) = OpenCall::with(requests);
        let mut answers = session.call(session.lease().lease_keep_alive(requests)).await?;
        for _ in 0..count {
            let answer = session
                .wait(RENEWAL_TIMEOUT, answers.message())
                .await?
                .ok_or("the source has ended the renewals")?;
            let Some(lease) = lease(answer.id) else { continue };
            // One that is granted there later has its full time from then on.
            let own = self
                .api
                .follow()
                .lease_ttl_ms(lease)
                .map(|ttl_ms| Duration::from_millis(ttl_ms.max(TTL_MS_MIN)));
            match Some(Duration::from_secs(number(answer.ttl))).filter(|ttl| !ttl.is_zero()).or(own) {
                Some(ttl) => self.renewals().insert(lease, (sent, ttl)),
                None => self.renewals().remove(&lease),
            };
        }
        Ok(())
    }

    /// Makes the source have a lease of this cluster. Returns its time to live here, unless it is shorter there.
    pub(super) async fn mirror_lease(
        &self,
        session: &Session,
        lease: LeaseId,
    ) -> Result<Option<u64>, Problem> {
        let own_ms = self.api.follow().lease_ttl_ms(lease);
        let wanted_ms = own_ms.map_or(ENDED_TTL_MS, |ttl_ms| ttl_ms.next_multiple_of(1_000).max(TTL_MS_MIN));
        if let Some(theirs) = session.look_up(lease, false).await?
            && (theirs.ttl_ms == wanted_ms || own_ms.is_none() || !revoke_if_empty(session, lease).await?)
        {
            return Ok(Some(own_ms.unwrap_or(0)).filter(|own_ms| theirs.ttl_ms >= *own_ms));
        }
        self.renewals().insert(lease, (self.clock.now(), Duration::from_millis(wanted_ms)));
        session.grant(lease, wanted_ms).await?;
        Ok(Some(own_ms.unwrap_or(0)))
    }

    /// Gives the source this cluster's leases, but checks only so many. Returns whether both sides have the same.
    pub(super) async fn mirror_leases(&self, session: &Session, checks_max: usize) -> Result<bool, Problem> {
        let mut granted = self.granted.lock().await;
        let (own, theirs) = (self.api.follow().leases(), session.leases().await?);
        granted.retain(|lease, _| theirs.contains(lease) && own.contains_key(lease));
        let unsure =
            own.iter().filter(|(lease, it)| granted.get(lease) != Some(&it.ttl_ms)).map(|(lease, _)| *lease);
        let check =
            |lease| async move { Ok::<_, Problem>((lease, self.mirror_lease(session, lease).await?)) };
        let checked =
            stream::iter(unsure.take(checks_max).collect::<Vec<_>>()).map(check).buffered(CALLS_MAX);
        let checked: Vec<_> = checked.try_collect().await?;
        granted.extend(checked.into_iter().filter_map(|(lease, ttl_ms)| Some((lease, ttl_ms?))));
        let ended: Vec<_> =
            theirs.into_iter().filter(|lease| !own.contains_key(lease) && !is_mark(*lease)).collect();
        let revoked = stream::iter(ended).map(|lease| revoke_if_empty(session, lease)).buffered(CALLS_MAX);
        let revoked: Vec<bool> = revoked.try_collect().await?;
        Ok(revoked.into_iter().all(|is_gone| is_gone)
            && own.iter().all(|(lease, it)| granted.get(lease) == Some(&it.ttl_ms)))
    }
}

/// Returns whether the lease is gone. One with keys ends with the revision that deletes them.
async fn revoke_if_empty(session: &Session, lease: LeaseId) -> Result<bool, Problem> {
    let is_empty = session.look_up(lease, true).await?.is_none_or(|found| found.keys == 0);
    if is_empty {
        session.revoke(lease).await?;
    }
    Ok(is_empty)
}
