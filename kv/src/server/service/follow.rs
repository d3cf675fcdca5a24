//! What the task that [follows](crate::follow) a source needs of its member.

use std::fmt::Display;
use std::pin::pin;
use std::sync::{Arc, PoisonError, Weak};
use std::time::Duration;

use bytes::Bytes;
use raft::clock::{self, BoxFuture};
use raft::core::{NodeId, Reason, RoleName, Term};
use raft::transport::PeerRequest;
use serde::{Deserialize, Serialize};

use super::parts::Follow;
use super::{Api, Service};
use crate::client::{ClientError, Consistency};
use crate::command::{CommandBody, LeaseId, Operation, Response, Revision};
use crate::follow::{Changes, FollowState, NO_SOURCE, NO_WRITES, NOT_CURRENT, Phase, Replay, Step};
use crate::server::local::{Attached, run_on};
use crate::state_machine::{KvReader, ReadError};
use crate::version::ClusterVersion;
use crate::wire::ServerReason;

/// The first bytes of a [`Call`]. The last one is its format.
pub(super) const MAGIC: &[u8] = b"raftkv/follow\x01";

/// How long a read waits for the source, and a compaction for the way back.
const PATIENCE: Duration = Duration::from_secs(3);

/// After this time, a closed cluster ends its watches, so that their clients move on, and no longer says that a lease lives. A standby
/// needs both during a switch.
const CLOSED_MAX: Duration = Duration::from_secs(10);

/// How long a connection lasts at a site that clients should leave. Each new one is a chance to reach the other site.
const DISMISSAL_PAUSE: Duration = Duration::from_secs(1);
/// For how long a site that follows its standby counts as one that clients should leave. A load balancer needs some time to notice.
const DISMISSING_MAX: Duration = Duration::from_secs(60);

/// A call to another member may take a minute.
const PING_PAUSE: Duration = Duration::from_millis(200);
const PINGS_MAX: usize = 300;

const STARTING: &str = "this member is starting";
const NO_USERS_YET: &str = "the members cannot change until this cluster has the users of its source; `raftkv status` says what it waits for. \
    It has no data yet, so it can also be started anew, with other members and empty data directories";

/// The task that talks to the source. Each member with a source has one.
pub trait Agent: Send + Sync {
    /// Answers a message that a member has [sent](Follow::ask).
    fn answer(self: Arc<Self>, message: Bytes) -> BoxFuture<'static, Result<Bytes, String>>;

    /// Completes with a revision that includes all writes which the source had acknowledged at the call.
    fn source_revision(self: Arc<Self>) -> BoxFuture<'static, Revision>;

    /// Completes when this member knows that the source has got this revision on the way back.
    fn mirrored(self: Arc<Self>, revision: Revision) -> BoxFuture<'static, ()>;
}

/// Why [`ask_agent`] has no answer.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum AskError {
    /// The member has no source.
    #[error("member {} {NO_SOURCE}", .0.0)]
    NoAgent(NodeId),
    /// The members cannot call each other's agents yet. A new cluster raises its version a moment after it has formed.
    #[error("{0}")]
    OldVersion(String),
    /// It does not answer, or its agent answers with this error.
    #[error("{0}")]
    Failed(String),
}

/// Whose agent is asked.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Recipient {
    /// The leader's.
    Leader,
    /// That of this member, which answers even while it has no cluster.
    Own,
    /// That of any member.
    Member(NodeId),
}

/// [`Follow::ask`] with a typed error.
///
/// # Errors
/// See [`AskError`].
pub async fn ask_agent(api: &Api, recipient: Recipient, message: Bytes) -> Result<Bytes, AskError> {
    let follow = api.follow();
    let member = match recipient {
        Recipient::Leader => follow.or_leader(None).map_err(AskError::Failed)?,
        Recipient::Own => {
            let agent = api.service.agent().ok_or(AskError::NoAgent(api.service.local.options.id))?;
            return agent.answer(message).await.map_err(AskError::Failed);
        }
        Recipient::Member(member) => member,
    };
    if let Some(node) = api.service.local.node().filter(|node| node.raft.id() != member) {
        let allowed = node.reader.cluster_version().require(ClusterVersion::V4, "following another store");
        allowed.map_err(|error| AskError::OldVersion(error.to_string()))?;
    }
    follow.ask(Some(member), message).await.map_err(|text| {
        // Between members, an error is a text. That is the format of release 0.3.0.
        let no_agent = AskError::NoAgent(member);
        if text == no_agent.to_string() { no_agent } else { AskError::Failed(text) }
    })
}

/// Why [`propose_step`] has failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ProposeError {
    /// The entry is larger than this member allows.
    #[error("the command has {bytes} bytes; the limit is {limit}; raise --max-request-bytes")]
    TooLarge {
        /// The size of the entry.
        bytes: u64,
        /// The limit.
        limit: u64,
    },
    /// The disks are too full for it.
    #[error("{0}")]
    NoSpace(Reason),
    /// This member does not lead, or the entry is refused. It may still be applied.
    #[error("{0}")]
    Failed(String),
}

/// [`Follow::propose`] with a typed error.
///
/// # Errors
/// See [`ProposeError`].
pub async fn propose_step(api: &Api, step: &Step) -> Result<bool, ProposeError> {
    let failed = |error: &dyn Display| ProposeError::Failed(error.to_string());
    let node = api.follow().node().map_err(ProposeError::Failed)?;
    let allowed = node.reader.cluster_version().require(ClusterVersion::V4, "following another store");
    allowed.map_err(|error| failed(&error))?;
    let applied = node.raft.propose_start(step.encode(), step.growth()).map_err(|reason| match reason {
        Reason::TooLarge { bytes, limit } => ProposeError::TooLarge { bytes, limit },
        other => failed(&other),
    })?;
    let response = applied.await.map_err(|_| failed(&Reason::Stopped))?;
    let response = response.map_err(|error| match error.reason() {
        reason @ Reason::NoSpace { .. } => ProposeError::NoSpace(reason.clone()),
        _ => failed(&error),
    })?;
    Ok(!matches!(response, Response::Refused(_)))
}

/// Whether a client of etcd's API may change the members, as far as a source is concerned.
///
/// # Errors
/// This cluster does not know the users of its source yet.
pub fn expect_users_of_source(api: &Api) -> Result<(), ClientError> {
    api.service
        .expect_users_of_source()
        .map_err(|reason| ClientError::NotDone(api.service.local.reason(reason)))
}

/// Tells a member whether its source has authentication. If it has none itself, it then refuses all clients.
pub fn set_source_needs_login(api: &Api, needs_login: bool) {
    if let Some(node) = api.service.local.node() {
        node.reader.set_source_needs_login(needs_login);
    }
}

/// Tells a member whether its cluster had the hash of its source in this turn. A copy that differs confirms no read: the source was put
/// back, or one side is damaged, so the same revision does not mean the same keys.
pub fn note_comparison(api: &Api, turn: u64, is_equal: bool) {
    *api.service.differing_turn.lock().unwrap_or_else(PoisonError::into_inner) = (!is_equal).then_some(turn);
}

/// Whether the member behind `api` compacts the history by itself while it leads.
#[must_use]
pub fn compacts_automatically(api: &Api) -> bool {
    api.service.local.options.auto_compaction.is_some()
}

/// A request of one member to another.
#[derive(Serialize, Deserialize)]
enum Call {
    /// The answer is empty if the step has no effect.
    Propose(Step),
    Agent(Bytes),
    Ping,
}

/// What a member has applied.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FollowView {
    /// The replicated state.
    pub state: Arc<FollowState>,
    /// The newest revision.
    pub revision: Revision,
    /// The oldest readable revision.
    pub compacted: Revision,
    /// The term, if this member leads.
    pub leads: Option<Term>,
}

/// A lease, as the leader knows it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LeaseFacts {
    /// Its time to live.
    pub ttl_ms: u64,
    /// At least the time that its clients were promised.
    pub left_ms: u64,
    /// Whether it has keys.
    pub has_keys: bool,
}

impl<'a> Follow<'a> {
    fn node(self) -> Result<&'a Attached, String> {
        self.0.service.local.node().ok_or_else(|| STARTING.to_owned())
    }

    /// Gives this member its agent. Only the first call counts.
    pub fn set_agent(self, agent: Weak<dyn Agent>) {
        let _ = self.service.agent.set(agent);
    }

    /// Whether this member has a source.
    #[must_use]
    pub fn has_agent(self) -> bool {
        self.service.agent.get().is_some()
    }

    /// `None` while the member starts.
    #[must_use]
    pub fn view(self) -> Option<FollowView> {
        let node = self.node().ok()?;
        let ((state, revision, compacted), now) = (node.reader.follow(), *node.leadership.borrow());
        Some(FollowView {
            state,
            revision,
            compacted,
            leads: (now.role == RoleName::Leader).then_some(now.term),
        })
    }

    /// Waits for a view that `is_wanted`.
    pub async fn until(self, mut is_wanted: impl FnMut(&FollowView) -> bool) -> FollowView {
        let node = loop {
            match self.node() {
                Ok(node) => break node,
                Err(_) => self.sleep(Duration::from_millis(20)).await,
            }
        };
        let mut leadership = node.leadership.clone();
        loop {
            let mut applied = pin!(node.watches.applied().notified());
            // From here on no notification is missed.
            applied.as_mut().enable();
            leadership.mark_unchanged();
            if let Some(view) = self.view().filter(&mut is_wanted) {
                return view;
            }
            tokio::select! {
                biased;
                () = applied => {}
                Ok(()) = leadership.changed() => {}
            }
        }
    }

    /// The view after everything that was committed before the call.
    ///
    /// # Errors
    /// No majority answers.
    pub async fn confirmed(self) -> Result<FollowView, String> {
        self.up_to_date(Consistency::Linearizable).await.map_err(|error| error.to_string())?;
        self.view().ok_or_else(|| STARTING.to_owned())
    }

    /// Whether clients may write here, as far as this member knows.
    #[must_use]
    pub fn takes_writes(self) -> bool {
        self.node()
            .is_ok_and(|node| node.reader.follow().0.takes_writes() && !self.service.awaits_source(node))
    }

    /// Completes when this cluster has been [closed](FollowState::is_closed) for longer than a switch takes. It counts from the call, so
    /// that a watch has time to read the history, and a client that reconnects at once is slowed.
    pub(super) async fn stays_closed(self) {
        let Ok(node) = self.node() else { return std::future::pending().await };
        loop {
            let mut changed = pin!(node.watches.users_changed().notified());
            changed.as_mut().enable();
            if !node.reader.follow().0.is_closed() || raft::mutant!("closed-site-watched") {
                changed.await;
            } else if clock::timeout(&*self.service.local.clock, CLOSED_MAX, changed).await.is_err() {
                return;
            }
        }
    }

    /// All members, learners too.
    #[must_use]
    pub fn members(self) -> Vec<NodeId> {
        self.node()
            .map(|node| node.membership.borrow().configuration.members().into_iter().collect())
            .unwrap_or_default()
    }

    /// How many clients this member serves at most.
    #[must_use]
    pub fn connections_max(self) -> usize {
        self.service.local.options.limits.connections_max
    }

    /// All leases.
    #[must_use]
    pub fn leases(self) -> std::collections::BTreeMap<LeaseId, LeaseFacts> {
        let Ok(node) = self.node() else { return Default::default() };
        let (now_ms, leadership) = (self.service.local.stamp(), *node.leadership.borrow());
        let leases = node.reader.leases();
        let knows_deadlines = leadership.role == RoleName::Leader && leases.is_led_in(leadership.term);
        let facts = |lease| {
            let (ttl_ms, keys) = leases.get(lease)?;
            let left_ms = if knows_deadlines { leases.left_ms(lease, now_ms) } else { ttl_ms };
            Some((lease, LeaseFacts { ttl_ms, left_ms, has_keys: keys.len() > 0 }))
        };
        leases.stored().into_keys().filter_map(facts).collect()
    }

    /// The time to live of one lease, in milliseconds.
    #[must_use]
    pub fn lease_ttl_ms(self, lease: LeaseId) -> Option<u64> {
        Some(self.node().ok()?.reader.leases().get(lease)?.0)
    }

    async fn read<T: Send + 'static>(
        self,
        read: impl FnOnce(&KvReader) -> Result<T, ReadError> + Send + 'static,
    ) -> Result<T, String> {
        let reader = self.node()?.reader.clone();
        let result =
            run_on(&self.service.local.worker, move || read(&reader)).await.map_err(|it| it.to_string())?;
        result.map_err(|error| self.read_failed(error).to_string())
    }

    /// This member's revisions after one, up to about `bytes_max`.
    ///
    /// # Errors
    /// Revision `after` is compacted, or a value is damaged.
    pub async fn replays(self, after: Revision, bytes_max: usize) -> Result<Vec<Replay>, String> {
        self.read(move |reader| reader.replays(after, bytes_max)).await
    }

    /// The shortest form of the source's revision that follows this member's newest.
    ///
    /// # Errors
    /// The member stops.
    pub async fn condensed(self, changes: Changes) -> Result<Changes, String> {
        self.read(move |reader| reader.condensed(changes)).await
    }

    /// Proposes a step on this member. Returns whether it had an effect.
    ///
    /// # Errors
    /// This member does not lead, or the entry is refused. It may still be applied.
    pub async fn propose(self, step: &Step) -> Result<bool, String> {
        propose_step(self.0, step).await.map_err(|error| error.to_string())
    }

    /// Like [`propose`](Self::propose), on any member.
    ///
    /// # Errors
    /// As for that, or the leader does not answer.
    pub async fn submit(self, step: Step) -> Result<bool, String> {
        Ok(!self.call(None, Call::Propose(step)).await?.is_empty())
    }

    /// Sends a message to the agent of a member, by default the leader.
    ///
    /// # Errors
    /// It has no agent, does not answer in time, or answers with an error.
    pub async fn ask(self, member: Option<NodeId>, message: Bytes) -> Result<Bytes, String> {
        self.call(member, Call::Agent(message)).await
    }

    fn or_leader(self, member: Option<NodeId>) -> Result<NodeId, String> {
        let leader = self.node()?.leadership.borrow().leader;
        member.or(leader).ok_or_else(|| "the cluster has no leader".to_owned())
    }

    async fn call(self, member: Option<NodeId>, call: Call) -> Result<Bytes, String> {
        let node = self.node()?;
        let member = self.or_leader(member)?;
        if member == node.raft.id() {
            return self.answer(call).await;
        }
        let allowed = node.reader.cluster_version().require(ClusterVersion::V4, "following another store");
        allowed.map_err(|error| error.to_string())?;
        let send = async |call: &Call| {
            let request = postcard::to_extend(call, MAGIC.to_vec()).ok()?;
            node.raft.ask(member, request.into()).await.ok()
        };
        // The transport gives up on a member that answers nothing for a while.
        let pings = async {
            for _ in 0..PINGS_MAX {
                self.sleep(PING_PAUSE).await;
                send(&Call::Ping).await;
            }
        };
        let answer = tokio::select! {
            biased;
            answer = send(&call) => answer,
            () = pings => None,
        };
        let answer = answer.and_then(|answer| postcard::from_bytes(&answer).ok());
        answer.unwrap_or_else(|| Err(format!("member {} does not answer", member.0)))
    }

    async fn answer(self, call: Call) -> Result<Bytes, String> {
        match call {
            Call::Propose(step) => Ok(if self.propose(&step).await? { "done".into() } else { Bytes::new() }),
            Call::Ping => Ok(Bytes::new()),
            Call::Agent(message) => match self.service.agent() {
                Some(agent) => agent.answer(message).await,
                None => Err(AskError::NoAgent(self.service.local.options.id).to_string()),
            },
        }
    }
}

/// Answers another member's request, which begins with [`MAGIC`].
pub(super) async fn answer(service: Weak<Service>, request: PeerRequest) {
    let call = request.request.strip_prefix(MAGIC).and_then(|call| postcard::from_bytes(call).ok());
    let Some((service, call)) = service.upgrade().zip(call) else { return };
    if let Ok(answer) = postcard::to_stdvec(&Api::new(&service).follow().answer(call).await) {
        request.answer(answer.into());
    }
}

impl Service {
    /// Completes when a connection should end, because another site has taken over. A client behind a load balancer would
    /// otherwise stay here, where it can neither write nor renew its lease.
    pub(in crate::server) async fn dismisses_clients(&self) {
        let clock = &*self.local.clock;
        let node = loop {
            match self.local.node() {
                Some(node) => break node,
                None => clock::sleep(clock, DISMISSAL_PAUSE).await,
            }
        };
        loop {
            let mut changed = pin!(node.watches.users_changed().notified());
            changed.as_mut().enable();
            if !self.should_be_left(node) {
                changed.await;
                continue;
            }
            // A switch that is called off soon opens this site again.
            clock::sleep(clock, DISMISSAL_PAUSE).await;
            if self.should_be_left(node) && !raft::mutant!("closed-site-keeps-clients") {
                return;
            }
        }
    }

    /// Whether this site is closed, or was closed a moment ago and now follows its standby.
    fn should_be_left(&self, node: &Attached) -> bool {
        let state = node.reader.follow().0;
        if state.takes_writes() {
            return false;
        }
        let now = self.local.clock.now();
        let mut closed_at = self.closed_at.lock().unwrap_or_else(PoisonError::into_inner);
        if state.fence.is_some() {
            *closed_at = Some(now);
        }
        closed_at.is_some_and(|at| now.since(at) < DISMISSING_MAX)
    }

    /// Whether this cluster has been [closed](FollowState::is_closed) for longer than a switch takes.
    pub(in crate::server) fn has_stayed_closed(&self) -> bool {
        self.local.node().is_some_and(|node| node.watches.closed_for() >= CLOSED_MAX)
    }

    fn agent(&self) -> Option<Arc<dyn Agent>> {
        self.agent.get()?.upgrade()
    }

    /// Whether this cluster is empty, and is about to follow this member's source.
    pub(super) fn awaits_source(&self, node: &Attached) -> bool {
        let is_empty =
            |(state, revision, _): (Arc<FollowState>, _, _)| state.phase == Phase::Own && revision == 1;
        self.agent.get().is_some() && is_empty(node.reader.follow()) && !raft::mutant!("empty-copy-writes")
    }

    /// Refuses a client's change of the members while this cluster does not know its source's users. It would take anybody for `root`.
    pub(in crate::server) fn expect_users_of_source(&self) -> Result<(), ServerReason> {
        let Some(node) = self.local.node() else { return Ok(()) };
        let (state, revision, _) = node.reader.follow();
        // A standby that was the source before has revisions, and users of its own.
        let awaits_users = state.phase == Phase::Following && state.users.is_none() && revision == 1;
        if (awaits_users || self.awaits_source(node)) && !raft::mutant!("empty-copy-takes-members") {
            return Err(ServerReason::refused(NO_USERS_YET));
        }
        Ok(())
    }

    /// Whether the source may have keys and leases that this cluster will get.
    pub(super) fn copies_source(&self, node: &Attached) -> bool {
        matches!(node.reader.follow().0.phase, Phase::Following | Phase::Cutting(_))
            || self.awaits_source(node)
    }

    /// Whether a command needs [`admit_beside_source`](Self::admit_beside_source).
    pub(super) fn concerns_source(&self, body: &CommandBody) -> bool {
        let (Some(node), Some(_), CommandBody::Operate { operation, .. }) =
            (self.local.node(), self.agent.get(), body)
        else {
            return false;
        };
        matches!(operation, Operation::Compact { .. }) || self.awaits_source(node)
    }

    /// Refuses a write that would keep this cluster from following, and delays a compaction.
    pub(super) async fn admit_beside_source(&self, body: &CommandBody) -> Result<(), ServerReason> {
        let node = self.local.ready()?;
        node.catch_up().await?;
        if self.awaits_source(node) {
            return Err(ServerReason::refused(NO_WRITES));
        }
        if let CommandBody::Operate { operation: Operation::Compact { revision }, .. } = body {
            self.delay_compaction(node, *revision).await;
        }
        Ok(())
    }

    /// Waits until the way back has passed a revision, but not for long.
    pub(in crate::server) async fn delay_compaction(&self, node: &Attached, revision: Revision) {
        let (state, newest, _) = node.reader.follow();
        if let Some(agent) = self.agent().filter(|_| state.phase == Phase::Mirroring) {
            let _ = clock::timeout(&*self.local.clock, PATIENCE, agent.mirrored(newest.min(revision))).await;
        }
    }
}

impl Api {
    /// Extends a confirmed read of keys to the source, if this cluster follows one. The client waits for `timeout`, and should get a
    /// refusal before that has passed.
    pub(super) async fn confirm_with_source(
        &self,
        node: &Attached,
        consistency: Consistency,
        timeout: Duration,
    ) -> Result<(), ServerReason> {
        if consistency == Consistency::Serializable {
            return Ok(());
        }
        let state = node.reader.follow().0;
        let is_copy = || node.reader.follow().0.is_copy() || self.service.awaits_source(node);
        if !(state.is_copy() || self.service.awaits_source(node)) || raft::mutant!("copy-unconfirmed") {
            return Ok(());
        }
        let refusal = || ServerReason::refused(NOT_CURRENT);
        let differing_turn = *self.service.differing_turn.lock().unwrap_or_else(PoisonError::into_inner);
        let differs = differing_turn == Some(state.turn) && !raft::mutant!("differing-copy-confirms");
        if differs || state.is_closed() {
            return Err(refusal());
        }
        let agent = self.service.agent().ok_or_else(refusal)?;
        let confirmed = Box::pin(async {
            // Its source may be a copy of this cluster, and would pass the question back.
            self.follow().until(|_| !self.service.awaits_source(node)).await;
            let wanted = tokio::select! {
                biased;
                _ = self.follow().until(|_| !is_copy()) => return,
                wanted = agent.source_revision() => wanted,
            };
            self.follow().until(|view| view.revision >= wanted || !is_copy()).await;
        });
        let patience = PATIENCE.min(timeout * 3 / 4);
        clock::timeout(&*self.service.local.clock, patience, confirmed).await.map_err(|_| refusal())
    }
}
