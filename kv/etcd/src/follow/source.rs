//! Calls to the source.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::select_ok;
use futures_util::{Stream, StreamExt, stream};
use http::{HeaderValue, Request, Response};
use http_body_util::{BodyStream, StreamBody};
use kv::command::{LeaseId, Revision};
use raft::clock::{self, BoxFuture, Monotonic, SharedClock};
use tokio::sync::oneshot;
use tonic::body::Body;
use tonic::codegen::{Service, StdError};
use tonic::{Code, Status};

use super::problem::{Problem, Refusal, cause};
use crate::messages::convert::{lease, lease_number, number};
use crate::messages::header::signed;
use crate::proto::etcdserverpb::auth_client::AuthClient;
use crate::proto::etcdserverpb::kv_client::KvClient;
use crate::proto::etcdserverpb::lease_client::LeaseClient;
use crate::proto::etcdserverpb::{self as pb};
use crate::services::{Entropy, ServiceOptions};

/// How long a call may take that does little.
pub(super) const CALL_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a member of the source may take to answer, before the next one is asked.
pub(super) const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);
/// Each check of a password costs etcd about 70 ms of CPU time. So after a refusal, a member waits this long until the next login.
const LOGIN_PAUSE: Duration = Duration::from_secs(5);

type Call = dyn Fn(Request<Body>) -> BoxFuture<'static, Result<Response<Body>, Status>> + Send + Sync;

/// Reads the current password for the source. `None` if that fails.
pub(crate) type ReadPassword = Box<dyn Fn() -> Option<String> + Send + Sync>;

/// The way to one member of the source.
#[derive(Clone)]
pub struct Endpoint {
    name: Arc<str>,
    call: Arc<Call>,
    token: Arc<Mutex<Option<HeaderValue>>>,
    refusal: Arc<Mutex<Option<RefusedPassword>>>,
}

/// The last password that a member of the source has refused.
struct RefusedPassword {
    password: String,
    at: Monotonic,
    answer: Status,
}

impl Endpoint {
    /// The member behind a gRPC channel, which connects by itself. `name` is for messages.
    pub fn new<C>(name: &str, channel: C) -> Self
    where
        C: Service<Request<Body>, Response = Response<Body>, Future: Send, Error: Into<StdError>>,
        C: Clone + Send + Sync + 'static,
    {
        let call = move |request| -> BoxFuture<'static, _> {
            let (mut channel, status) = (channel.clone(), |error: C::Error| Status::from_error(error.into()));
            Box::pin(async move {
                std::future::poll_fn(|cx| channel.poll_ready(cx).map_err(status)).await?;
                channel.call(request).await.map_err(status)
            })
        };
        Self { name: name.into(), call: Arc::new(call), token: Arc::default(), refusal: Arc::default() }
    }

    /// The same member, for calls with another token or without one.
    pub(super) fn with_token(&self, token: Option<&'static str>) -> Self {
        Self { token: Arc::new(Mutex::new(token.map(HeaderValue::from_static))), ..self.clone() }
    }

    pub(super) fn name(&self) -> &str {
        &self.name
    }

    fn refusal(&self) -> MutexGuard<'_, Option<RefusedPassword>> {
        self.refusal.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn set_token(&self, token: Option<HeaderValue>) {
        *self.token.lock().unwrap_or_else(PoisonError::into_inner) = token;
    }
}

impl Service<Request<Body>> for Endpoint {
    type Response = Response<Body>;
    type Error = Status;
    type Future = BoxFuture<'static, Result<Response<Body>, Status>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Status>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, mut request: Request<Body>) -> Self::Future {
        let token = self.token.lock().unwrap_or_else(PoisonError::into_inner).clone();
        request.headers_mut().extend(token.map(|token| (http::HeaderName::from_static("token"), token)));
        // A member that is cut off then ends its streams.
        request.headers_mut().insert("hasleader", HeaderValue::from_static("true"));
        Box::pin(send(Arc::clone(&self.call), request))
    }
}

/// Sends a request, and once more if it fails before anything has read its body.
///
/// A site that is closed to writes ends each connection after a second. The client library notices that only with the next request,
/// which then fails unsent. It must not call a promotion off.
async fn send(call: Arc<Call>, request: Request<Body>) -> Result<Response<Body>, Status> {
    let (parts, body) = request.into_parts();
    let unread = Arc::new(Mutex::new(Some(body)));
    let take = move || unread.lock().unwrap_or_else(PoisonError::into_inner).take();
    let take_when_read = take.clone();
    let frames = stream::once(async move { BodyStream::new(take_when_read().unwrap_or_default()) }).flatten();
    let answer = call(Request::from_parts(parts.clone(), Body::new(StreamBody::new(frames)))).await;
    if answer.is_err()
        && let Some(body) = take()
    {
        return call(Request::from_parts(parts, body)).await;
    }
    answer
}

/// A store with etcd's API.
pub struct Source {
    endpoints: Vec<Endpoint>,
    /// The endpoint to ask first, modulo their number. It is usually the one that has answered last.
    preferred: AtomicUsize,
    login: Mutex<Option<pb::AuthenticateRequest>>,
    pub(crate) read_password: Option<ReadPassword>,
    clock: SharedClock,
    pub(crate) entropy: Entropy,
}

/// A member of the source that has just answered.
#[derive(Clone)]
pub(crate) struct Session {
    pub(super) endpoint: Endpoint,
    clock: SharedClock,
    /// The source's cluster id.
    pub(super) cluster: u64,
    /// The id of the member that has answered.
    pub(super) member: u64,
    /// Includes all that the source had acknowledged when the session began.
    pub(crate) revision: Revision,
    /// False if the source is raftkv and takes no writes, so that another store may have newer ones.
    pub(super) is_current: bool,
}

impl Source {
    /// The store at these endpoints. A [`Front`](super::Front) stands before the first one.
    #[must_use]
    pub fn new(endpoints: Vec<Endpoint>, clock: SharedClock) -> Self {
        let entropy = ServiceOptions::default().entropy;
        Self {
            endpoints,
            preferred: AtomicUsize::new(0),
            login: Mutex::default(),
            read_password: None,
            clock,
            entropy,
        }
    }

    /// Logs in as a user with the role `root`, if the source asks for one.
    #[must_use]
    pub fn with_user(self, name: String, password: String) -> Self {
        Self { login: Mutex::new(Some(pb::AuthenticateRequest { name, password })), ..self }
    }

    fn login(&self) -> MutexGuard<'_, Option<pb::AuthenticateRequest>> {
        self.login.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The login to try next, if there is a user. After a refusal, the operator may have written a new password to its file.
    ///
    /// Repeats the refusal instead, if it is recent and the password is still the same.
    fn next_login(&self, endpoint: &Endpoint) -> Result<Option<pb::AuthenticateRequest>, Status> {
        let mut login = self.login();
        let mut refusal = endpoint.refusal();
        if let Some((login, refused)) = login.as_mut().zip(refusal.as_ref()) {
            if let Some(password) = self.read_password.as_ref().and_then(|read| read()) {
                login.password = password;
            }
            if login.password == refused.password && self.clock.now().since(refused.at) < LOGIN_PAUSE {
                return Err(refused.answer.clone());
            }
        }
        *refusal = None;
        Ok(login.clone())
    }

    pub(super) fn clock(&self) -> SharedClock {
        Arc::clone(&self.clock)
    }

    /// Any member that answers. It must be of this cluster, unless that is 0.
    pub(crate) async fn session(&self, cluster: u64) -> Result<Session, Problem> {
        self.first_session(&|at| Box::pin(self.session_at(at, cluster))).await
    }

    /// Calls `open` with the position of each endpoint, until it succeeds. Begins with the preferred one.
    pub(super) async fn first_session<'a>(
        &self,
        open: &(dyn Fn(usize) -> BoxFuture<'a, Result<Session, Problem>> + Sync),
    ) -> Result<Session, Problem> {
        let (first, mut failures) = (self.preferred.load(Ordering::Relaxed), Vec::new());
        for at in (0..self.endpoints.len()).map(|step| (first + step) % self.endpoints.len()) {
            match open(at).await {
                Ok(session) => {
                    self.preferred.store(at, Ordering::Relaxed);
                    return Ok(session);
                }
                Err(problem) => {
                    // A read may give up before it has passed several endpoints that hang. The next one must not begin with them again.
                    self.preferred.store(at + 1, Ordering::Relaxed);
                    failures.push(problem);
                }
            }
        }
        Err(Problem::Everywhere(failures))
    }

    /// If `session` has led to a closed site, the next one begins with another endpoint. That may belong to the site that has taken over.
    pub(super) fn leave_if_not_current(&self, session: &Session) {
        if !session.is_current && !raft::mutant!("closed-source-kept") {
            self.preferred.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// A session with each member, without a first call or a login. Their ids and revisions are 0.
    pub(super) fn unchecked_sessions(&self) -> Vec<Session> {
        self.endpoints.iter().map(|endpoint| self.unchecked_session(endpoint)).collect()
    }

    fn unchecked_session(&self, endpoint: &Endpoint) -> Session {
        Session {
            endpoint: endpoint.clone(),
            clock: self.clock(),
            cluster: 0,
            member: 0,
            revision: 0,
            is_current: true,
        }
    }

    pub(super) async fn session_at(&self, at: usize, cluster: u64) -> Result<Session, Problem> {
        let endpoint = self.endpoints.get(at).ok_or("the source has no endpoint")?;
        let mut session = self.unchecked_session(endpoint);
        let mut header = session.header().await;
        // The source gives these two refusals in any order. A second login can have a new password.
        for _ in 0..3 {
            header = match header {
                Err(status) if is_not_current(&status) => {
                    session.is_current = false;
                    session.header().await
                }
                Err(status) if needs_login(&status) => {
                    self.log_in(&session).await.and(session.header().await)
                }
                other => other,
            };
        }
        if header.as_ref().is_err_and(|status| status.code() == Code::DeadlineExceeded) {
            // A restored etcd does not refuse a token from before, but waits until its log has reached that token's entry.
            endpoint.set_token(None);
        }
        let found = match &header {
            Ok(header) => Some(header.cluster_id),
            // A gRPC proxy tells a stranger 0.
            Err(status) if needs_login(status) && cluster != 0 => {
                session.cluster_for_stranger().await.filter(|found| *found != 0)
            }
            Err(_) => None,
        };
        let endpoint = endpoint.name.to_string();
        if let Some(found) = found.filter(|found| cluster != 0 && *found != cluster) {
            return Err(Problem::OtherCluster { endpoint, found, expected: cluster });
        }
        let header = header.map_err(|status| {
            if needs_login(&status) {
                Problem::LoginRefused { endpoint, reason: status.message().to_owned() }
            } else {
                Problem::Unreachable { endpoint, cause: cause(&status) }
            }
        })?;
        Ok(Session {
            cluster: header.cluster_id,
            member: header.member_id,
            revision: number(header.revision),
            ..session
        })
    }

    /// Early releases of etcd 3.4 do. Go's client sends its old token with each login.
    pub(super) async fn refuses_login_with_old_token(&self, session: &Session) -> bool {
        let Some(login) = self.login().clone() else { return false };
        let mut client = AuthClient::new(session.endpoint.with_token(Some("old")));
        let answer = session.call(client.authenticate(login)).await;
        answer.is_err_and(|status| Refusal::of(&status) == Some(Refusal::InvalidToken))
    }

    /// Whether the first member that answers accepts this password. That needs no login of raftkv's own, which may be outdated too.
    pub(super) async fn accepts_password(&self, login: pb::AuthenticateRequest) -> Option<bool> {
        let ask = async |endpoint: &Endpoint| {
            let mut client = AuthClient::new(endpoint.with_token(None));
            match clock::timeout(&*self.clock, CALL_TIMEOUT, client.authenticate(login.clone())).await {
                Ok(Ok(_)) => Ok(true),
                Ok(Err(status)) if Refusal::of(&status) == Some(Refusal::WrongPassword) => Ok(false),
                Ok(Err(_)) | Err(_) => Err(()),
            }
        };
        // An empty login costs the source nothing, and must not wait for a member that hangs.
        if login.name.is_empty() && !self.endpoints.is_empty() {
            let first = select_ok(self.endpoints.iter().map(|endpoint| Box::pin(ask(endpoint)))).await;
            return first.ok().map(|(is_accepted, _)| is_accepted);
        }
        for endpoint in &self.endpoints {
            if let Ok(is_accepted) = ask(endpoint).await {
                return Some(is_accepted);
            }
        }
        None
    }

    async fn log_in(&self, session: &Session) -> Result<(), Status> {
        let Some(login) = self.next_login(&session.endpoint)? else { return Ok(()) };
        // Other calls go on with the old token, which this one must not have.
        let mut anonymous = AuthClient::new(session.endpoint.with_token(None));
        match session.call(anonymous.authenticate(login.clone())).await {
            Ok(answer) => session.endpoint.set_token(answer.token.parse().ok()),
            Err(status) if Refusal::of(&status) == Some(Refusal::AuthenticationDisabled) => {
                session.endpoint.set_token(None)
            }
            Err(status) => {
                if Refusal::of(&status) == Some(Refusal::WrongPassword) {
                    let refused = RefusedPassword {
                        password: login.password,
                        at: self.clock.now(),
                        answer: status.clone(),
                    };
                    *session.endpoint.refusal() = Some(refused);
                }
                return Err(status);
            }
        }
        Ok(())
    }
}

fn is_not_current(status: &Status) -> bool {
    Refusal::of(status) == Some(Refusal::NotCurrent)
}

fn needs_login(status: &Status) -> bool {
    Refusal::of(status).is_some_and(Refusal::concerns_login)
}

/// The cheapest read.
pub(super) fn probe(revision: Revision, serializable: bool) -> pb::RangeRequest {
    let key = Bytes::from_static(b"\0");
    pb::RangeRequest { key, count_only: true, revision: signed(revision), serializable, ..Default::default() }
}

/// What the source says about a lease.
pub(super) struct SourceLease {
    pub(super) ttl_ms: u64,
    /// Only if they were asked for.
    pub(super) keys: usize,
}

impl Session {
    pub(super) fn kv(&self) -> KvClient<Endpoint> {
        KvClient::new(self.endpoint.clone()).max_decoding_message_size(usize::MAX)
    }

    pub(super) fn lease(&self) -> LeaseClient<Endpoint> {
        LeaseClient::new(self.endpoint.clone()).max_decoding_message_size(usize::MAX)
    }

    pub(super) fn auth(&self) -> AuthClient<Endpoint> {
        AuthClient::new(self.endpoint.clone())
    }

    pub(super) async fn wait<T>(
        &self,
        timeout: Duration,
        call: impl Future<Output = Result<T, Status>>,
    ) -> Result<T, Status> {
        let answer = clock::timeout(&*self.clock, timeout, Box::pin(call)).await;
        answer.unwrap_or_else(|_| {
            Err(Status::deadline_exceeded(format!("no answer within {} s", timeout.as_secs())))
        })
    }

    pub(super) async fn within<T>(
        &self,
        timeout: Duration,
        call: impl Future<Output = Result<tonic::Response<T>, Status>>,
    ) -> Result<T, Status> {
        self.wait(timeout, call).await.map(tonic::Response::into_inner)
    }

    pub(super) async fn call<T>(
        &self,
        call: impl Future<Output = Result<tonic::Response<T>, Status>>,
    ) -> Result<T, Status> {
        self.within(CALL_TIMEOUT, call).await
    }

    async fn header(&self) -> Result<pb::ResponseHeader, Status> {
        Ok(self
            .within(ANSWER_TIMEOUT, self.kv().range(probe(0, !self.is_current)))
            .await?
            .header
            .unwrap_or_default())
    }

    /// The newest revision.
    pub(super) async fn newest(&self) -> Result<Revision, Problem> {
        Ok(number(self.header().await?.revision))
    }

    pub(super) async fn is_compacted(&self, revision: Revision) -> Result<bool, Problem> {
        // etcd's gRPC proxy answers a request that it has seen before from its cache. The limit makes each one new.
        let request = pb::RangeRequest { limit: signed(self.clock.now().0), ..probe(revision, true) };
        match self.call(self.kv().range(request)).await {
            Err(status) if status.code() == Code::OutOfRange => {
                Ok(Refusal::of(&status) == Some(Refusal::Compacted))
            }
            answer => Ok(answer.map(|_| false)?),
        }
    }

    /// The oldest readable revision, if it is above `known`. The API has no cheap call for it, so this searches.
    pub(super) async fn compacted(&self, known: Revision) -> Result<Option<Revision>, Problem> {
        let (mut compacted, mut readable) = (known.max(1), self.revision);
        if compacted >= readable || !self.is_compacted(compacted).await? {
            return Ok(None);
        }
        while readable - compacted > 1 {
            let middle = compacted.midpoint(readable);
            *(if self.is_compacted(middle).await? { &mut compacted } else { &mut readable }) = middle;
        }
        Ok(Some(readable))
    }

    pub(super) async fn leases(&self) -> Result<BTreeSet<LeaseId>, Problem> {
        let listed = self.call(self.lease().lease_leases(pb::LeaseLeasesRequest {})).await?;
        Ok(listed.leases.into_iter().filter_map(|it| lease(it.id)).collect())
    }

    /// `None` if it has ended.
    pub(super) async fn look_up(&self, lease: LeaseId, keys: bool) -> Result<Option<SourceLease>, Problem> {
        let request = pb::LeaseTimeToLiveRequest { id: lease_number(Some(lease)), keys };
        let found = match self.call(self.lease().lease_time_to_live(request)).await {
            // The source follows another store, and does not have the lease.
            Err(status) if is_not_current(&status) => return Ok(None),
            found => found?,
        };
        let ttl_ms = number(found.granted_ttl).saturating_mul(1_000);
        Ok((ttl_ms > 0).then_some(SourceLease { ttl_ms, keys: found.keys.len() }))
    }

    /// Grants a lease unless it exists. Either way, the request passes through the source's log.
    pub(super) async fn grant(&self, lease: LeaseId, ttl_ms: u64) -> Result<(), Problem> {
        let request =
            pb::LeaseGrantRequest { id: lease_number(Some(lease)), ttl: signed(ttl_ms.div_ceil(1_000)) };
        match self.call(self.lease().lease_grant(request)).await {
            Err(status) if Refusal::of(&status) != Some(Refusal::LeaseExists) => Err(status.into()),
            _ => Ok(()),
        }
    }

    /// Returns the revision afterwards, if the lease existed.
    pub(super) async fn revoke(&self, lease: LeaseId) -> Result<Option<Revision>, Problem> {
        match self
            .call(self.lease().lease_revoke(pb::LeaseRevokeRequest { id: lease_number(Some(lease)) }))
            .await
        {
            Err(status) if status.code() == Code::NotFound => Ok(None),
            answer => Ok(Some(number(answer?.header.unwrap_or_default().revision))),
        }
    }
}

/// Keeps the requests of a streaming call open. Dropping the responses alone does not end the call: the source would go on serving it, and
/// its unread responses would block the connection. HTTP/2 resets a stream only when its requests and its responses are both gone.
pub(super) struct OpenCall {
    _end: oneshot::Sender<()>,
}

impl OpenCall {
    /// Returns `requests` as a stream that ends only when the call is dropped.
    pub(super) fn with<S: Stream>(requests: S) -> (Self, impl Stream<Item = S::Item>) {
        let (end, ended) = oneshot::channel();
        (Self { _end: end }, requests.chain(stream::pending()).take_until(ended))
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[test]
    fn a_request_is_sent_again_only_if_its_body_was_not_read() {
        let attempts = |reads_body: bool| {
            let count = Arc::new(AtomicUsize::new(0));
            let counted = Arc::clone(&count);
            let call: Arc<Call> = Arc::new(move |request| {
                counted.fetch_add(1, Ordering::Relaxed);
                if reads_body {
                    BodyStream::new(request.into_body()).next().now_or_never();
                }
                Box::pin(std::future::ready(Err(Status::unavailable("connection closed"))))
            });
            assert!(send(call, Request::new(Body::empty())).now_or_never().unwrap().is_err());
            count.load(Ordering::Relaxed)
        };
        assert_eq!([attempts(false), attempts(true)], [2, 1]);
    }

    fn silent_endpoint() -> Endpoint {
        let call: Arc<Call> = Arc::new(|_| Box::pin(std::future::pending()));
        Endpoint { name: "source".into(), call, token: Arc::default(), refusal: Arc::default() }
    }

    #[test]
    fn a_search_that_was_given_up_goes_on_after_the_endpoints_that_have_failed() {
        let source = Source::new(vec![silent_endpoint(); 3], Arc::new(clock::RealClock));
        let asked = Mutex::new(Vec::new());
        for hanging in [1, 2] {
            let open = |at| -> BoxFuture<'static, _> {
                asked.lock().unwrap().push(at);
                if at == hanging {
                    Box::pin(std::future::pending())
                } else {
                    Box::pin(async { Err("no answer".into()) })
                }
            };
            assert!(source.first_session(&open).now_or_never().is_none());
        }
        assert_eq!(*asked.lock().unwrap(), [0, 1, 1, 2]);
    }

    #[test]
    fn only_the_password_that_was_refused_waits_for_its_next_login() {
        let endpoint = silent_endpoint();
        let mut source =
            Source::new(Vec::new(), Arc::new(clock::RealClock)).with_user("root".into(), "old".into());
        let mut next_password = |in_file: &'static str| {
            source.read_password = Some(Box::new(|| Some(in_file.to_owned())));
            source.next_login(&endpoint).ok().flatten().map(|login| login.password)
        };
        assert_eq!(next_password("new").as_deref(), Some("old"), "the file may be ahead of the source");
        let at = clock::Clock::now(&clock::RealClock);
        *endpoint.refusal() =
            Some(RefusedPassword { password: "old".into(), at, answer: Status::unknown("") });
        assert_eq!(next_password("old"), None);
        assert_eq!(next_password("new").as_deref(), Some("new"));
    }

    #[test]
    fn the_requests_of_a_call_end_when_it_is_dropped() {
        let (call, requests) = OpenCall::with(stream::iter([1]));
        let mut requests = std::pin::pin!(requests);
        assert_eq!(requests.next().now_or_never(), Some(Some(1)));
        assert_eq!(requests.next().now_or_never(), None);
        drop(call);
        assert_eq!(requests.next().now_or_never(), Some(None));
    }
}
