//! Brings each command to the leader, and repeats it until its outcome is known.
//!
//! A call keeps its session and request number however often it is sent, so repeating it is always safe: see
//! [`sessions`](super::sessions).

mod calendar;
pub(super) mod compare;
pub(super) mod format;
pub(super) mod survey;

use std::collections::BTreeSet;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::{Notify, mpsc, watch};

use super::encoding::{encode, needs_format_4};
use super::shared::Shared;
use super::wire::{Body, Content, FORMAT_4, Reply, Request, Stamp, pack};
use crate::blocking::{SharedBlocking, Worker};
use crate::clock::{SharedClock, sleep, timeout};
use crate::core::{Change, Configuration, Index, NodeId, Reason, RequestError, Term};
use crate::internal::VoterTarget;
use crate::node::{ClusterTime, Leadership, RaftHandle};
use crate::transport::PeerRequest;
use calendar::Calendar;
use format::LastObstacle;

/// How many calls may be open between the oldest and the newest. Limits the answers that the replicated state keeps.
const OPEN_MAX: u64 = 4096;
/// The most that a frame needs beside the response that it carries.
const ANSWER_OVERHEAD_BYTES: usize = 32;
/// The wait before a call is sent again, unless the leader changes earlier.
pub(super) const PAUSE: Duration = Duration::from_millis(20);

/// Sends the calls of this process.
pub(super) struct Calls {
    pub(super) raft: RaftHandle<Reply>,
    pub(super) clock: SharedClock,
    pub(super) shared: Arc<Shared>,
    /// How long calls and reads try.
    pub(super) timeout: Duration,
    pub(super) voter_target: Arc<VoterTarget>,
    format_obstacle: LastObstacle,
    /// Held while the format is being raised, and while a member is being added before that.
    format_turn: tokio::sync::Mutex<()>,
    calendar: Calendar,
    blocking: SharedBlocking,
    digest_worker: OnceLock<Arc<dyn Worker>>,
    time: ClusterTime,
    /// Distinguishes this process from earlier ones of the same member.
    pub(super) process: u64,
    leadership: watch::Receiver<Leadership>,
    /// Notified when the leadership has changed, and when the node has stopped.
    news: Notify,
    session: Mutex<Session>,
    /// Held while the session is being opened.
    opening: tokio::sync::Mutex<()>,
    /// Notified when a call ends.
    ended: Notify,
    /// Those of the new member that self-healing has started in place of this one.
    pub(super) successor: OnceLock<Arc<Self>>,
}

#[derive(Default)]
struct Session {
    /// `None` until it is open.
    id: Option<Index>,
    last_request: u64,
    open: BTreeSet<u64>,
}

/// An open call. Ends when dropped.
struct Open<'a> {
    calls: &'a Calls,
    session: Index,
    request: u64,
}

impl Open<'_> {
    fn stamp(&self) -> Stamp {
        let oldest = self.calls.session().open.first().copied();
        Stamp {
            member: self.calls.raft.id(),
            session: self.session,
            request: self.request,
            ended_below: oldest.unwrap_or(self.request),
        }
    }
}

impl Drop for Open<'_> {
    fn drop(&mut self) {
        self.calls.session().open.remove(&self.request);
        self.calls.ended.notify_waiters();
    }
}

impl Calls {
    pub(super) fn new(
        raft: RaftHandle<Reply>,
        clock: SharedClock,
        blocking: SharedBlocking,
        process: u64,
        shared: Arc<Shared>,
        timeout: Duration,
        voter_target: Arc<VoterTarget>,
    ) -> Self {
        Self {
            time: ClusterTime::new(Arc::clone(&clock)),
            shared,
            timeout,
            voter_target,
            format_obstacle: LastObstacle::default(),
            format_turn: tokio::sync::Mutex::default(),
            calendar: Calendar::default(),
            blocking,
            digest_worker: OnceLock::new(),
            process,
            leadership: raft.leadership(),
            news: Notify::new(),
            session: Mutex::default(),
            opening: tokio::sync::Mutex::default(),
            ended: Notify::new(),
            successor: OnceLock::new(),
            raft,
            clock,
        }
    }

    fn session(&self) -> MutexGuard<'_, Session> {
        self.session.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Applies a command of this version, and returns the encoded response. `None` if the state has another version: the
    /// command is then not done. Afterwards, `sent` says whether it may have been applied, or may still be.
    pub(super) async fn call(
        &self,
        version: u32,
        command: &[u8],
        sent: &AtomicBool,
    ) -> Result<Option<Bytes>, RequestError> {
        loop {
            // If no session can be opened, this attempt has sent nothing.
            let open = self.begin().await.map_err(|error| unless(sent, error.reason().clone()))?;
            let request = || Request::Append(Body::call(version, open.stamp(), command));
            match self.deliver(request, sent).await? {
                Reply::Done(response) => return Ok(Some(response)),
                // The session would have the answer of an earlier attempt, and versions only rise.
                Reply::Nothing => {
                    sent.store(false, Ordering::Relaxed);
                    return Ok(None);
                }
                Reply::BadResponse(error) => return Err(RequestError::Unknown(Reason::Encoding(error))),
                // Another process of this member has opened a session, or an old request of an earlier one arrived
                // late.
                Reply::SessionEnded => {
                    self.session().id.take_if(|id| *id == open.session);
                    if sent.load(Ordering::Relaxed) {
                        return Err(RequestError::Unknown(Reason::ResponseLost));
                    }
                }
                Reply::AnswerLost | Reply::Opened(_) => {
                    return Err(RequestError::Unknown(Reason::ResponseLost));
                }
            }
        }
    }

    /// Changes the membership or the version. If an earlier attempt has already done so, a repeated one may be refused with
    /// `done`.
    pub(super) async fn change<'a>(
        &self,
        request: impl Fn() -> Request<'a>,
        done: Reason,
    ) -> Result<(), RequestError> {
        let (sent, within) = (AtomicBool::new(false), self.timeout);
        match timeout(&*self.clock, within, self.deliver(request, &sent)).await {
            Ok(Err(RequestError::Unknown(reason))) if reason == done => Ok(()),
            Ok(result) => result.map(drop),
            Err(_) => Err(unless(&sent, timed_out(within))),
        }
    }

    /// Starts a call with the next number. Waits while the oldest open call is too far behind.
    async fn begin(&self) -> Result<Open<'_>, RequestError> {
        loop {
            let mut ended = pin!(self.ended.notified());
            // From here on no notification is missed.
            ended.as_mut().enable();
            let id = self.session().id;
            match id {
                None => self.open_session().await?,
                Some(session) => match self.try_begin(session) {
                    Some(open) => return Ok(open),
                    None => ended.await,
                },
            }
        }
    }

    fn try_begin(&self, id: Index) -> Option<Open<'_>> {
        let mut session = self.session();
        let request = session.last_request + 1;
        if request - session.open.first().copied().unwrap_or(request) >= crate::drawn!(OPEN_MAX, 2) {
            return None;
        }
        session.last_request = request;
        session.open.insert(request);
        Some(Open { calls: self, session: id, request })
    }

    async fn open_session(&self) -> Result<(), RequestError> {
        let _only_one = self.opening.lock().await;
        if self.session().id.is_some() {
            return Ok(());
        }
        let request = || Request::Append(Body::Open { member: self.raft.id(), process: self.process });
        match self.deliver(request, &AtomicBool::new(false)).await? {
            Reply::Opened(id) => self.session().id = Some(id),
            other => panic!("a session was not opened, but: {other:?}"),
        }
        Ok(())
    }

    /// Sends a request to the leader until there is a reply. Afterwards, `sent` says whether an attempt without a reply
    /// may have been applied, or may still be.
    pub(super) async fn deliver<'a>(
        &self,
        request: impl Fn() -> Request<'a>,
        sent: &AtomicBool,
    ) -> Result<Reply, RequestError> {
        loop {
            if self.has_stopped() {
                return Err(unless(sent, Reason::Stopped));
            }
            let leader = self.leadership.borrow().leader;
            if let Some(leader) = leader {
                let before = sent.swap(true, Ordering::Relaxed);
                let result = tokio::select! {
                    biased;
                    result = self.attempt(leader, request()) => result,
                    () = self.until(|now| now.leader != Some(leader)) => Err(RequestError::Unknown(Reason::LeadershipLost)),
                };
                if !matches!(result, Err(RequestError::Unknown(_))) {
                    sent.store(before, Ordering::Relaxed);
                }
                match result {
                    Ok(reply) => return Ok(reply),
                    Err(RequestError::NotDone(reason)) if !reason.is_temporary() => {
                        return Err(unless(sent, reason));
                    }
                    Err(_) => {}
                }
            }
            // An error means that the leader is the same.
            let _ = timeout(&*self.clock, PAUSE, self.news.notified()).await;
        }
    }

    /// Sends a request to one member, once.
    pub(super) async fn attempt(&self, member: NodeId, request: Request<'_>) -> Result<Reply, RequestError> {
        if member == self.raft.id() {
            return self.perform(request).await;
        }
        if let Some(part) = request.command().and_then(|(_, command)| needs_format_4(command)) {
            Box::pin(format::expect_reader(self, member, &part)).await?;
        }
        self.ask_other(member, &request).await
    }

    async fn ask_other(&self, member: NodeId, request: &Request<'_>) -> Result<Reply, RequestError> {
        let answer = self.raft.ask(member, pack(request)?.into()).await.map_err(|error| match error {
            // The leader was added to the cluster while this member was away.
            RequestError::NotDone(Reason::NotMember(_)) => Reason::NotLeader { leader: None }.into(),
            error => error,
        })?;
        match postcard::from_bytes::<Result<Reply, RequestError>>(&answer) {
            Ok(result) => result,
            Err(error) => Err(RequestError::Unknown(other_version("answer", &error))),
        }
    }

    fn holds_writes(&self) -> bool {
        self.voter_target.holds_writes(&self.raft.membership().borrow().configuration)
    }

    /// On the leader: appends an entry, and waits until it is applied.
    pub(super) async fn append(&self, content: Content<'_>) -> Result<Reply, RequestError> {
        if self.holds_writes() {
            // The caller tries again.
            return Err(Reason::NotEstablished.into());
        }
        self.raft.propose(format::pack(self, &content).await?).await
    }

    /// Does what a member asks.
    async fn perform(&self, request: Request<'_>) -> Result<Reply, RequestError> {
        let changed = match request {
            Request::Append(body) => return self.append(Content::Body(body)).await,
            Request::AppendKeyed(call) => return self.append(Content::Keyed(call)).await,
            Request::Version => return number_reply(self.shared.versions.newest().number().into()),
            Request::Format => return number_reply(FORMAT_4.into()),
            Request::Calendar => return number_reply(calendar::own_ms(self)),
            Request::Digest(sample) => {
                return match Box::pin(compare::digest(self, sample)).await {
                    Some(digest) => number_reply(digest.0.into()),
                    None => Ok(Reply::Nothing),
                };
            }
            Request::AddMember(id, address) => {
                // Boxed, so that the future of a call stays small.
                Box::pin(self.add_member(id, address)).await
            }
            Request::RemoveMember(id) => self.raft.change_membership(vec![Change::Remove(id)]).await,
        };
        changed.map(|_| Reply::Nothing)
    }

    async fn add_member(&self, id: NodeId, address: &str) -> Result<Configuration, RequestError> {
        self.refuse_if_joining(id, address).await?;
        let _turn = format::delay_raise(self).await?;
        format::check_new_member(self, id, address).await?;
        self.raft.add_member(id, address.to_owned(), Bytes::new(), true).await
    }

    /// On the leader: answers a repeated request to add a learner. One with a small disk might wait for its vote for ever.
    async fn refuse_if_joining(&self, id: NodeId, address: &str) -> Result<(), Reason> {
        let membership = self.raft.membership().borrow().clone();
        let configuration = &membership.configuration;
        let is_same = configuration.nodes.get(&id).is_some_and(|member| member.address == address);
        if !membership.committed || !configuration.joining.contains(&id) || !is_same {
            return Ok(());
        }
        let Some(status) = self.raft.status().await else { return Ok(()) };
        let Some(learner) = status.core.peers.iter().find(|peer| peer.id == id) else { return Ok(()) };
        let is_fuller_than_leader = learner.space > status.core.space;
        let enlarges_majority = !configuration.voters.len().is_multiple_of(2);
        if !is_fuller_than_leader || !enlarges_majority {
            return Err(Reason::AlreadyMember(id));
        }
        let reason = "it is a learner, but has too little disk space; give it more, or remove it".to_owned();
        Err(Reason::NotReady { id, address: address.to_owned(), reason })
    }

    /// Refuses the command of another member if it would stop this one.
    fn check(&self, request: &Request<'_>) -> Result<(), Reason> {
        let Some((version, command)) = request.command() else { return Ok(()) };
        let refused = |why| {
            Reason::Encoding(format!("the leader, member {}, refuses the command: {why}", self.raft.id().0))
        };
        match self.shared.versions.get(version) {
            Ok(known) => known.read_command(command).map(drop).map_err(|misfit| {
                refused(format!("{misfit}; the type was changed without a new `Machine::VERSION`"))
            }),
            // This program stops when it reaches the switch.
            Err(_) if version > self.shared.versions.newest().number() => {
                Err(Reason::NotLeader { leader: None })
            }
            // The state will say that it is late.
            Err(_) if self.shared.version().is_some() => Ok(()),
            Err(why) => Err(refused(why)),
        }
    }

    async fn answer(&self, request: &[u8]) -> Result<Reply, RequestError> {
        let request = postcard::from_bytes(request).map_err(|error| other_version("request", &error))?;
        self.check(&request)?;
        let limit_bytes =
            (self.raft.context.options.frame_bytes_max as usize).saturating_sub(ANSWER_OVERHEAD_BYTES);
        match self.perform(request).await? {
            // The transport would drop it, and the caller would wait in vain.
            Reply::Done(response) if response.len() > limit_bytes => Ok(Reply::BadResponse(format!(
                "the command was applied, but its response has {} bytes, and the leader can send only {limit_bytes} to another \
                 member; get large values with `Node::read`, or raise `Options::raft.peer.frame_bytes_max` on all members",
                response.len()
            ))),
            reply => Ok(reply),
        }
    }

    fn digest_worker(&self) -> &dyn Worker {
        &**self.digest_worker.get_or_init(|| self.blocking.worker("digest"))
    }

    fn term(&self) -> Term {
        self.leadership.borrow().term
    }

    pub(super) fn stamp_time(&self) -> u64 {
        let leadership = *self.leadership.borrow();
        // If this leader's state was behind when it was elected, the time catches up with it.
        self.time.stamp_applied(leadership, self.shared.time_ms())
    }

    /// The event loop closes the channel when it ends.
    pub(super) fn has_stopped(&self) -> bool {
        self.leadership.has_changed().is_err()
    }

    /// Waits until the leadership is as wanted, or the node has stopped.
    async fn until(&self, is_wanted: impl Fn(Leadership) -> bool) {
        loop {
            let mut news = pin!(self.news.notified());
            news.as_mut().enable();
            let now = *self.leadership.borrow();
            if is_wanted(now) || self.has_stopped() {
                return;
            }
            news.await;
        }
    }

    /// Runs `work` once in each term that this node leads, and drops it when that ends. Returns when the node has stopped.
    pub(super) async fn while_leading<F: Future<Output = ()>>(&self, mut work: impl FnMut() -> F) {
        while !self.has_stopped() {
            self.until(|now| now.established).await;
            let term = self.leadership.borrow().term;
            let has_ended = |now: Leadership| {
                (now.term != term || !now.established) && !crate::mutant!("machine-work-stays")
            };
            let lead = async {
                while self.catch_up().await.is_err() {
                    sleep(&*self.clock, PAUSE).await;
                }
                // The next leader may have answered before the news of it came.
                if !has_ended(*self.leadership.borrow()) {
                    work().await;
                }
                std::future::pending().await
            };
            tokio::select! {
                biased;
                () = self.until(has_ended) => {}
                () = lead => {}
            }
        }
    }

    /// Waits until this node has applied everything that was committed before the call.
    pub(super) async fn catch_up(&self) -> Result<(), Reason> {
        let within = self.timeout;
        let confirm = async {
            loop {
                // A forwarded request can get lost.
                match timeout(&*self.clock, within / 4, self.raft.read_index()).await {
                    Ok(Ok(_)) => return Ok(()),
                    Ok(Err(reason)) if !reason.is_temporary() || reason == Reason::Stopped => {
                        return Err(reason);
                    }
                    Ok(Err(_)) => sleep(&*self.clock, PAUSE).await,
                    Err(_) => {}
                }
            }
        };
        timeout(&*self.clock, within, confirm).await.unwrap_or_else(|_| Err(timed_out(within)))
    }

    /// Follows the leadership, and proposes the requests of other members, until the node has stopped.
    ///
    /// There is only this one task that waits for changes of the leadership, because a channel wakes several tasks in a
    /// random order, which would make simulated runs differ.
    pub(super) async fn serve(self: Arc<Self>, mut requests: mpsc::Receiver<PeerRequest>) {
        let mut leadership = self.raft.leadership();
        loop {
            tokio::select! {
                biased;
                changed = leadership.changed() => {
                    if changed.is_err() {
                        break;
                    }
                    self.stamp_time();
                    self.news.notify_waiters();
                }
                () = self.shared.snapshot_wanted.notified() => {
                    let (raft, last) = (self.raft.clone(), self.shared.live().state.applied.last);
                    tokio::spawn(async move {
                        if let Err(reason) = raft.snapshot_from(last.index).await {
                            tracing::warn!("no snapshot was written, so a start applies the log before {last} again: {reason}");
                        }
                    });
                }
                Some(request) = requests.recv() => {
                    let calls = Arc::clone(&self);
                    tokio::spawn(async move {
                        if let Ok(answer) = pack(&calls.answer(&request.request).await) {
                            request.answer(answer.into());
                        }
                    });
                }
            }
        }
        self.news.notify_waiters();
    }
}

fn number_reply(number: u64) -> Result<Reply, RequestError> {
    Ok(Reply::Done(encode(&number).map_err(Reason::Encoding)?.into()))
}

pub(super) fn other_version(what: &str, error: &postcard::Error) -> Reason {
    Reason::Encoding(format!(
        "a member cannot read the {what} of another one ({error}); update the older program"
    ))
}

pub(super) fn timed_out(after: Duration) -> Reason {
    Reason::TimedOut { after_ms: u64::try_from(after.as_millis()).unwrap_or(u64::MAX) }
}

/// The request was not done, unless an attempt was `sent` whose outcome is unknown.
pub(super) fn unless(sent: &AtomicBool, reason: Reason) -> RequestError {
    if sent.load(Ordering::Relaxed) { RequestError::Unknown(reason) } else { RequestError::NotDone(reason) }
}
