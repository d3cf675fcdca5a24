//! One request: where to send it, when to retry, and how it ended.

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use raft::clock::{self, Monotonic};
use raft::core::{Reason, RequestError, SplitMix64};

use crate::wire::{Answer, Reply, RequestBody, ServerReason};

use super::connection::{Connection, Lost, NotOpened};
use super::slot::{Cancellable, Slot};
use super::{ClientError, ClientReason, Inner};

/// How many leader hints to follow without a pause, in case two nodes name each other.
const FOLLOWS_MAX: u32 = 3;

/// How many addresses from hints are kept in addition to the given endpoints.
const LEARNT_MAX: usize = 8;

/// How long spread reads avoid a node that failed, unless all have.
const AVOIDED_FOR: Duration = Duration::from_secs(1);

/// How long an overdue watch waits for a node that answers only other requests, in multiples of `attempt_timeout`.
const OVERDUE_TIMEOUTS_MAX: u32 = 30;

/// The longest time between two probes of an overdue watch, in multiples of `attempt_timeout`.
const PROBE_INTERVAL_TIMEOUTS_MAX: u32 = 8;

/// Where a request may be sent, and whether it may be retried.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    /// A read that only the leader can answer.
    LeaderRead,
    /// A read that any member can answer. The members take turns.
    SpreadRead,
    /// A read that any node can answer. It goes to the same node until that fails.
    AnyRead,
    /// Like [`AnyRead`](Self::AnyRead), but the node answers only when there are events, or after a while.
    Watch,
    /// A write that is applied once, even if it is sent several times.
    IdempotentWrite,
    /// A write that is applied each time it arrives.
    Write,
}

/// The client's knowledge of the cluster.
pub(super) struct Directory {
    /// The given endpoints, followed by learnt ones. Never empty.
    endpoints: Vec<Arc<str>>,
    /// The number of given endpoints.
    given: usize,
    /// The endpoint to try when no leader is known, modulo their number.
    cursor: usize,
    /// The next endpoint for a spread read, modulo their number.
    turn: usize,
    /// Endpoints that failed a spread read, and how long to avoid them.
    avoided: BTreeMap<Arc<str>, Monotonic>,
    /// The last node that acted as leader or was named as such.
    leader: Option<Arc<str>>,
    /// The connections, by address.
    slots: BTreeMap<Arc<str>, Arc<Slot>>,
    random: SplitMix64,
}

impl Directory {
    pub(super) fn new(endpoints: impl IntoIterator<Item = impl Into<String>>, seed: u64) -> Option<Self> {
        let endpoints: Vec<Arc<str>> = endpoints.into_iter().map(|e| Arc::from(e.into())).collect();
        if endpoints.is_empty() {
            return None;
        }
        let mut random = SplitMix64::new(seed);
        let cursor = usize::try_from(random.below(endpoints.len() as u64)).unwrap_or(0);
        let given = endpoints.len();
        let (slots, avoided) = (BTreeMap::new(), BTreeMap::new());
        Some(Self { endpoints, given, cursor, turn: cursor, avoided, leader: None, slots, random })
    }

    /// The node to ask.
    fn target(&mut self, kind: Kind, now: Monotonic) -> Option<Arc<str>> {
        match kind {
            Kind::SpreadRead => self.next_turn(now),
            Kind::AnyRead | Kind::Watch => self.at(self.cursor),
            Kind::LeaderRead | Kind::IdempotentWrite | Kind::Write => {
                self.leader.clone().or_else(|| self.at(self.cursor))
            }
        }
    }

    /// All endpoints, the given ones first.
    pub(super) fn endpoints(&self) -> std::collections::VecDeque<String> {
        self.endpoints.iter().map(|endpoint| endpoint.to_string()).collect()
    }

    /// The endpoint at this position, modulo their number.
    fn at(&self, position: usize) -> Option<Arc<str>> {
        self.endpoints.get(position.checked_rem(self.endpoints.len())?).cloned()
    }

    /// The next endpoint for a spread read, preferring one that has not failed.
    fn next_turn(&mut self, now: Monotonic) -> Option<Arc<str>> {
        self.avoided.retain(|_, until| *until > now);
        let turns = (0..self.endpoints.len()).map(|n| self.turn.wrapping_add(n));
        let works = |turn: &usize| self.at(*turn).is_some_and(|address| !self.avoided.contains_key(&address));
        let turn = turns.clone().find(works).unwrap_or(self.turn);
        self.turn = turn.wrapping_add(1);
        self.at(turn)
    }

    #[cfg(test)]
    pub(super) fn starts_at(&self, position: usize) -> bool {
        self.cursor == position
    }

    /// After a failure of `address`, sends the next request elsewhere.
    fn turn_away_from(&mut self, address: &Arc<str>) {
        if self.leader.as_ref() == Some(address) {
            self.leader = None;
        }
        if self.at(self.cursor).as_ref() == Some(address) {
            self.cursor = self.cursor.wrapping_add(1);
        }
    }

    /// Records that `address` leads. New members are remembered as endpoints, because all given ones may be replaced.
    fn remember_leader(&mut self, address: &Arc<str>) {
        if self.leader.as_ref() != Some(address) {
            self.leader = Some(Arc::clone(address));
        }
        if !self.endpoints.contains(address) {
            if self.endpoints.len() >= self.given + LEARNT_MAX {
                self.endpoints.remove(self.given);
            }
            self.endpoints.push(Arc::clone(address));
        }
    }

    pub(super) fn slot(&mut self, address: &Arc<str>) -> Arc<Slot> {
        if let Some(slot) = self.slots.get(address) {
            return Arc::clone(slot);
        }
        Arc::clone(self.slots.entry(Arc::clone(address)).or_default())
    }
}

/// A request that was answered.
pub(super) struct Called {
    pub(super) reply: Reply,
    /// The node that answered.
    pub(super) endpoint: Arc<str>,
    /// An earlier attempt may have been applied, too.
    pub(super) maybe_done_before: bool,
}

/// The result of one attempt.
enum Attempt {
    Answered(Answer),
    NotSent(NotOpened),
    NoAnswer(String),
}

fn millis(duration: Duration) -> u32 {
    u32::try_from(duration.as_millis()).unwrap_or(u32::MAX)
}

fn not_sent(reason: String) -> Attempt {
    Attempt::NotSent(NotOpened { refused: false, reason })
}

/// The state of a request across attempts.
struct RequestState {
    kind: Kind,
    begun: Monotonic,
    deadline: Monotonic,
    /// An attempt may have been applied, or may still be.
    maybe_done: bool,
    last: Option<ClientReason>,
    failures: usize,
    /// How many attempts in a row found that nothing listens at the address, and since when.
    refused: Option<(u32, Monotonic)>,
    follows: u32,
    /// Nodes that did not answer since the last pause. Others may still name them as leader.
    silent: Vec<Arc<str>>,
    /// The first member of a closed site that has refused this watch. Cleared when a member gives a temporary reason.
    first_closed: Option<Arc<str>>,
    pause: Duration,
    /// How long the next attempt waits for its answer.
    patience: Duration,
}

/// What to do after an attempt.
enum Next {
    Return(Result<Reply, ClientError>),
    /// Retry, at once or after a pause.
    Again {
        pause: bool,
    },
}

impl RequestState {
    fn fail(&self, reason: ClientReason) -> ClientError {
        if self.maybe_done { ClientError::Unknown(reason) } else { ClientError::NotDone(reason) }
    }

    fn time_out(&mut self, now: Monotonic) -> ClientError {
        let after_ms = u64::try_from(now.since(self.begun).as_millis()).unwrap_or(u64::MAX);
        let last = self.last.take().map(Box::new);
        self.fail(ClientReason::TimedOut { after_ms, last })
    }

    /// Records that an attempt may have been applied. Irrelevant for reads.
    fn mark_maybe_done(&mut self) {
        if raft::mutant!("ambiguous") {
            return;
        }
        self.maybe_done |= matches!(self.kind, Kind::IdempotentWrite | Kind::Write);
    }
}

impl Inner {
    /// Sends `body` until it succeeds, fails definitely or times out.
    pub(super) async fn call(&self, body: RequestBody, kind: Kind) -> Result<Called, ClientError> {
        let deadline = self.clock.now() + self.options.request_timeout + self.wait(kind);
        self.call_until(Arc::new(body), kind, deadline, self.options.attempt_timeout).await
    }

    /// How long a node may take before it answers at all.
    fn wait(&self, kind: Kind) -> Duration {
        if kind == Kind::Watch { self.options.watch_wait } else { Duration::ZERO }
    }

    /// Like [`call`](Self::call), with another deadline. The first attempt waits for its answer for `patience`.
    pub(super) async fn call_until(
        &self,
        body: Arc<RequestBody>,
        kind: Kind,
        deadline: Monotonic,
        patience: Duration,
    ) -> Result<Called, ClientError> {
        let begun = self.clock.now();
        let mut request = RequestState {
            kind,
            begun,
            deadline,
            maybe_done: false,
            last: None,
            failures: 0,
            refused: None,
            follows: 0,
            silent: Vec::new(),
            first_closed: None,
            pause: self.options.backoff_min,
            patience,
        };
        loop {
            let now = self.clock.now();
            let Some(address) = self.directory().target(kind, now) else {
                return Err(ClientReason::NoEndpoints.into());
            };
            if now >= request.deadline {
                return Err(request.time_out(now));
            }
            // A request that cannot be repeated waits for its answer until the deadline.
            let timeout = match kind {
                Kind::Write => request.deadline,
                _ => request.deadline.min(now + request.patience + self.wait(kind)),
            };
            let slot = self.directory().slot(&address);
            let attempt = if slot.is_overdue(now, self.options.attempt_timeout) {
                not_sent("no answer to earlier requests".into())
            } else {
                // A watch is silent as long as nothing happens.
                let cancellable = (kind != Kind::Watch).then(|| slot.cancellable(now));
                let attempt = self.attempt(&slot, &address, Arc::clone(&body), timeout).await;
                cancellable.into_iter().for_each(Cancellable::complete);
                attempt
            };
            if self.clock.now() >= timeout {
                // The cluster may just be slow, and each repetition of a command gives it more to do.
                request.patience *= 2;
                if kind == Kind::Watch {
                    // A watch can be overdue for longer than the whole request may take. The next node still gets its turn.
                    request.deadline = self.clock.now() + request.deadline.since(timeout);
                }
            }
            match self.decide(&mut request, &address, attempt) {
                Next::Return(result) => {
                    let maybe_done_before = request.maybe_done;
                    return result.map(|reply| Called { reply, endpoint: address, maybe_done_before });
                }
                Next::Again { pause: false } => {}
                Next::Again { pause: true } => self.pause(&mut request).await,
            }
        }
    }

    /// Sends a read-only request to one node, without retries.
    pub(super) async fn call_at(&self, endpoint: &str, body: RequestBody) -> Result<Reply, ClientError> {
        let deadline = self.clock.now() + self.options.request_timeout;
        self.call_at_until(endpoint, body, deadline).await
    }

    /// Like [`call_at`](Self::call_at), with another deadline.
    pub(super) async fn call_at_until(
        &self,
        endpoint: &str,
        body: RequestBody,
        deadline: Monotonic,
    ) -> Result<Reply, ClientError> {
        let address = Arc::from(endpoint);
        let slot = self.directory().slot(&address);
        let attempt = self.attempt(&slot, &address, Arc::new(body), deadline).await;
        let endpoint = endpoint.to_owned();
        let reason = match attempt {
            Attempt::Answered(Answer { outcome: Ok(reply), .. }) => return Ok(reply),
            Attempt::Answered(Answer {
                outcome: Err(RequestError::NotDone(reason) | RequestError::Unknown(reason)),
                ..
            }) => ClientReason::Server { endpoint, reason },
            Attempt::NotSent(NotOpened { reason, .. }) => ClientReason::Unreachable { endpoint, reason },
            Attempt::NoAnswer(reason) => ClientReason::NoAnswer { endpoint, reason },
        };
        Err(ClientError::NotDone(reason))
    }

    /// Decides how a request continues after an attempt.
    fn decide(&self, request: &mut RequestState, address: &Arc<str>, attempt: Attempt) -> Next {
        let endpoint = || address.to_string();
        if !matches!(attempt, Attempt::NotSent(NotOpened { refused: true, .. })) {
            request.refused = None;
        }
        let pause = match attempt {
            Attempt::Answered(Answer { outcome: Ok(reply), .. }) => {
                if !matches!(request.kind, Kind::AnyRead | Kind::SpreadRead | Kind::Watch) {
                    self.directory().remember_leader(address);
                }
                return Next::Return(Ok(reply));
            }
            Attempt::Answered(Answer { outcome: Err(RequestError::NotDone(reason)), leader, .. }) => {
                let pause = self.after_not_done(request, address, &reason, leader);
                let is_temporary = reason.is_temporary();
                let reason = ClientReason::Server { endpoint: endpoint(), reason };
                if request.kind == Kind::Watch && reason.refused_because().is_some() {
                    return self.after_closed_site(request, address, reason);
                }
                if !is_temporary {
                    return Next::Return(Err(request.fail(reason)));
                }
                request.first_closed = None;
                request.last = Some(reason);
                pause
            }
            Attempt::NotSent(NotOpened { refused, reason }) => {
                let reason = ClientReason::Unreachable { endpoint: endpoint(), reason };
                if refused && self.nobody_listens(request) {
                    return Next::Return(Err(request.fail(reason)));
                }
                request.last = Some(reason);
                request.silent.push(Arc::clone(address));
                self.after_failure(request, address)
            }
            Attempt::Answered(Answer { outcome: Err(RequestError::Unknown(reason)), .. }) => {
                request.mark_maybe_done();
                // A retry would get the same answer.
                if reason.is_damaged_value() {
                    return Next::Return(Err(
                        request.fail(ClientReason::Server { endpoint: endpoint(), reason })
                    ));
                }
                request.last = Some(ClientReason::Server { endpoint: endpoint(), reason });
                self.after_failure(request, address)
            }
            Attempt::NoAnswer(reason) => {
                request.mark_maybe_done();
                request.last = Some(ClientReason::NoAnswer { endpoint: endpoint(), reason });
                request.silent.push(Arc::clone(address));
                self.after_failure(request, address)
            }
        };
        match (&request.last, request.kind, request.maybe_done) {
            (Some(reason), Kind::Write, true) => Next::Return(Err(request.fail(reason.clone()))),
            _ => Next::Again { pause },
        }
    }

    /// A closed site has refused a watch. Other endpoints may belong to the site that has taken over, so the refusal is final only when
    /// they all have had their turn.
    fn after_closed_site(
        &self,
        request: &mut RequestState,
        address: &Arc<str>,
        reason: ClientReason,
    ) -> Next {
        if request.first_closed.as_ref() == Some(address) {
            return Next::Return(Err(request.fail(reason)));
        }
        request.first_closed.get_or_insert_with(|| Arc::clone(address));
        request.last = Some(reason);
        Next::Again { pause: self.after_failure(request, address) }
    }

    /// Counts a refused connection. Returns whether every endpoint has refused a few times, for long enough that none
    /// is just being restarted.
    fn nobody_listens(&self, request: &mut RequestState) -> bool {
        let now = self.clock.now();
        let (before, since) = request.refused.unwrap_or((0, now));
        request.refused = Some((before + 1, since));
        let endpoints = self.directory().endpoints.len();
        before as usize >= 2 * endpoints && now.since(since) >= self.options.refused_timeout
    }

    /// Turns to the next endpoint. Returns whether to pause, which is after each endpoint has failed once.
    fn after_failure(&self, request: &mut RequestState, address: &Arc<str>) -> bool {
        let mut directory = self.directory();
        directory.turn_away_from(address);
        if request.kind == Kind::SpreadRead {
            directory.avoided.insert(Arc::clone(address), self.clock.now() + raft::drawn!(AVOIDED_FOR));
        }
        request.failures += 1;
        request.failures.is_multiple_of(directory.endpoints.len().max(1))
    }

    /// Decides where to send the request after a node refused it. Returns whether to pause.
    ///
    /// Followers still name a dead leader for a while. Hints to a node that has just failed to answer are therefore
    /// ignored.
    fn after_not_done(
        &self,
        request: &mut RequestState,
        address: &Arc<str>,
        reason: &ServerReason,
        leader: Option<String>,
    ) -> bool {
        let ServerReason::Raft(reason) = reason else { return true };
        // This member knows no leader; another may.
        let is_lost = matches!(reason, Reason::NotLeader { .. } | Reason::LeadershipLost);
        if request.kind == Kind::SpreadRead && is_lost {
            return self.after_failure(request, address);
        }
        let is_silent = |leader: &str| request.silent.iter().any(|address| **address == *leader);
        if let Some(leader) = leader
            && *leader != **address
            && !is_silent(&leader)
            && request.follows < FOLLOWS_MAX
        {
            request.follows += 1;
            self.directory().leader = Some(Arc::from(leader));
            return false;
        }
        match reason {
            Reason::NotLeader { .. } | Reason::Transferring { .. } | Reason::Stopped => {
                self.after_failure(request, address)
            }
            // The node may still be the leader.
            _ => true,
        }
    }

    /// Pauses before the next round, each time 1.5 times as long, but not beyond the deadline. It starts short because
    /// a new leader is elected within tens of milliseconds.
    async fn pause(&self, request: &mut RequestState) {
        let half = request.pause / 2;
        let jitter = u64::try_from(half.as_nanos()).unwrap_or(u64::MAX);
        let drawn = self.directory().random.below(jitter.saturating_add(1));
        let until = self.clock.now() + half + Duration::from_nanos(drawn);
        request.pause = (request.pause.saturating_mul(3) / 2).min(self.options.backoff_max);
        request.follows = 0;
        request.silent.clear();
        self.clock.sleep_until(until.min(request.deadline)).await;
    }

    /// Sends the request once and waits for the answer until `deadline`.
    async fn attempt(
        &self,
        slot: &Slot,
        address: &Arc<str>,
        body: Arc<RequestBody>,
        deadline: Monotonic,
    ) -> Attempt {
        let connection = match self.open_connection(slot) {
            Some(connection) => connection,
            // Boxed, because few requests need space for this.
            None => {
                match clock::timeout_at(&*self.clock, deadline, Box::pin(self.connection(slot, address)))
                    .await
                {
                    Ok(Ok(connection)) => connection,
                    Ok(Err(error)) => return Attempt::NotSent(error),
                    Err(clock::Elapsed) => return not_sent("no connection in time".into()),
                }
            }
        };
        let (token, reads) = (self.options.token.clone(), connection.reads());
        let is_watch = matches!(*body, RequestBody::Watch { .. });
        let now = self.clock.now();
        let mut request = pin!(connection.request(body, millis(deadline.since(now)), token));
        let probe_ahead = if is_watch { self.options.attempt_timeout / 2 } else { Duration::ZERO };
        let overdue = now + deadline.since(now).saturating_sub(probe_ahead);
        let mut answer = clock::timeout_at(&*self.clock, overdue, &mut request).await;
        if is_watch && answer.is_err() {
            tokio::select! {
                biased;
                late = request => answer = Ok(late),
                () = Box::pin(self.until_stalled(&connection, probe_ahead)) => {}
            }
        }
        match answer {
            Ok(Ok(answer)) => Attempt::Answered(answer),
            Ok(Err(Lost { sent: false, reason })) => not_sent(reason),
            Ok(Err(Lost { sent: true, reason })) => Attempt::NoAnswer(reason),
            Err(clock::Elapsed) => {
                // If the node answers others, it is only slow. Otherwise the connection may be stuck: open a new one next
                // time.
                if connection.reads() == reads
                    && let Ok(mut state) = slot.state.try_lock()
                {
                    state.connection.take_if(|c| c.is_same(&connection));
                }
                Attempt::NoAnswer("no answer in time".into())
            }
        }
    }

    /// Completes when an overdue watch should leave its node, which is after `interval` if the node is silent.
    ///
    /// A large revision takes long to read and to send, and another attempt would begin again. So this probes the node with a
    /// request that it can answer at once. While one frame keeps arriving, the watch waits. A node that only answers other
    /// requests may be reading the revision, but it may also have no memory for events. It gets a limited time.
    async fn until_stalled(&self, connection: &Connection, mut interval: Duration) {
        let interval_max = self.options.attempt_timeout.saturating_mul(PROBE_INTERVAL_TIMEOUTS_MAX);
        let mut time_left = self.options.attempt_timeout.saturating_mul(OVERDUE_TIMEOUTS_MAX);
        while !time_left.is_zero() {
            let before = connection.received();
            let until = self.clock.now() + interval;
            let probe = connection.request(Arc::new(RequestBody::Members), millis(interval), Bytes::new());
            let _ = clock::timeout_at(&*self.clock, until, probe).await;
            self.clock.sleep_until(until).await;
            let after = connection.received();
            if after.reads == before.reads {
                return;
            }
            if after.answers != before.answers {
                time_left = time_left.saturating_sub(interval);
            }
            // Nothing is read while a frame is decoded, which takes longer the more has arrived.
            interval = interval.saturating_mul(2).min(interval_max);
        }
    }

    /// The open connection to an address, without waiting.
    fn open_connection(&self, slot: &Slot) -> Option<Connection> {
        slot.state.try_lock().ok()?.usable(self.clock.now(), self.options.idle_max)
    }

    /// The connection to an address. Opens one if necessary.
    async fn connection(&self, slot: &Slot, address: &Arc<str>) -> Result<Connection, NotOpened> {
        let mut state = slot.state.lock().await;
        let now = self.clock.now();
        if let Some(connection) = state.usable(now, self.options.idle_max) {
            return Ok(connection);
        }
        // Requests that waited for this connection share its failure.
        match &state.failed {
            Some((at, error)) if now.since(*at) < self.options.backoff_min => return Err(error.clone()),
            _ => {}
        }
        match Connection::open(&self.clock, &self.net, address, &self.options, Arc::clone(&slot.reads)).await
        {
            Ok(connection) => {
                state.failed = None;
                state.connection = Some(connection.clone());
                Ok(connection)
            }
            Err(error) => {
                state.failed = Some((self.clock.now(), error.clone()));
                Err(error)
            }
        }
    }
}
