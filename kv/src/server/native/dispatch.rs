//! Passes the requests of one connection to the service, and turns the results into replies.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt;

use raft::clock::BoxFuture;
use raft::core::RequestError;

use crate::client::Consistency;
use crate::client::internal::is_acknowledgement;
use crate::command::{Caller, CommandBody, Range, Response};
use crate::limits::PAGE_BYTES_MAX;
use crate::server::memory::{Account, Charge, Pool, SMALL_BYTES, TINY_BYTES};
use crate::server::service::{Admission, Admitted, Api, ReadFailure, Running, Service};
use crate::server::usage::{Meter, Source, Stage};
use crate::state_machine::Page;
use crate::state_machine::compressed::Compressed;
use crate::wire::{LeaseRequest, Outcome, ReadMode, Reply, Request, RequestBody, ServerReason};

use super::Origin;
use super::watch::{self, Watched};

/// The memory that a running request takes, besides its own bytes.
const REQUEST_BYTES: usize = 1024;

/// A running request.
pub(super) struct Pending {
    id: u64,
    work: Work,
    /// A sender whose rights are checked again when the answer is ready.
    reader: Option<(Arc<Service>, Caller)>,
    /// Empty if the work has taken it.
    meter: Meter,
    memory: Option<Charge>,
}

/// Ends the measurement of a command or of a request about leases.
fn record(meter: &mut Meter, outcome: &Outcome) {
    match outcome {
        Ok(Reply::Command(Response::Done { result, .. })) => meter.executed(result),
        Ok(Reply::Lease(_) | Reply::Leases(_)) => meter.done(),
        _ => {}
    }
}

struct Work {
    running: Running,
    _admitted: Option<Admitted>,
}

impl From<Running> for Work {
    fn from(running: Running) -> Self {
        Self { running, _admitted: None }
    }
}

/// A request that has ended.
pub(super) struct Answered {
    pub(super) id: u64,
    pub(super) outcome: Outcome,
    /// Held until the answer is in the connection's output.
    _memory: Option<Charge>,
}

impl Future for Pending {
    type Output = Answered;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Answered> {
        let mut outcome = std::task::ready!(self.work.running.poll_unpin(cx));
        if let Some(Err(error)) = self.reader.as_ref().map(|(service, sender)| service.admit_again(sender)) {
            outcome = Err(ServerReason::Auth(error).into());
        }
        record(&mut self.meter, &outcome);
        Poll::Ready(Answered { id: self.id, outcome, _memory: self.memory.take() })
    }
}

/// A running request for events. Its result has the id of the request.
pub(super) type PendingWatch = BoxFuture<'static, (u64, Watched)>;

/// Starts the requests of one connection.
pub(super) struct Dispatcher {
    /// Only senders who may do everything are admitted.
    api: Api,
    origin: Origin,
    /// Only a client has one. What a member forwards was counted there.
    source: Option<Arc<Source>>,
}

impl Dispatcher {
    pub(super) fn new(service: &Arc<Service>, origin: Origin) -> Self {
        let api = Api::new(service).for_caller(Caller::Cluster);
        let quota = match &origin {
            Origin::Client(from) => api.quotas().connection_quota_of(from),
            Origin::Member(_) | Origin::InProcess => api.quotas().member_quota(),
        };
        let api = api.on_connection(quota);
        Self { source: api.sender().0.cloned(), api, origin }
    }

    pub(super) const fn is_for_member(&self) -> bool {
        matches!(self.origin, Origin::Member(_))
    }

    pub(super) fn account(&self) -> &Account {
        self.api.account()
    }

    /// Sets the time for the requests that begin or end before the next call.
    pub(super) fn tick(&self) {
        self.source.iter().for_each(|source| source.tick());
    }

    fn meter(&self, body: &RequestBody, reader: &Caller) -> Meter {
        let source = self.source.as_ref();
        match body {
            RequestBody::Propose(command) if is_acknowledgement(command) => Meter::default(),
            RequestBody::Propose(CommandBody::Operate { caller, operation, .. }) if source.is_some() => {
                Meter::of_operation((source, caller), operation, true)
            }
            RequestBody::Range { range, .. } => Meter::of_range((source, reader), &range.range),
            RequestBody::Lease(_) => Meter::of_lease((source, reader)),
            _ => Meter::default(),
        }
    }

    /// Starts a request whose frame had `bytes`. Only a member sends `compressed` values.
    pub(super) fn start(&self, request: Request, compressed: Compressed, bytes: usize) -> Pending {
        let Request { id, timeout_ms, token, mut body } = request;
        let service = &self.api.service;
        let mut meter = Meter::default();
        let mut memory = None;
        let is_renewal = matches!(body, RequestBody::Lease(LeaseRequest::KeepAlive { .. }));
        let take = if is_renewal { Account::take_vital } else { Account::take };
        let taken = take(self.account(), Pool::Requests, REQUEST_BYTES + bytes).map(|it| memory = Some(it));
        let (work, reader) = match taken.and_then(|()| service.admit(&self.origin, &token, &mut body)) {
            Ok(reader) => {
                meter = self.meter(&body, reader.as_ref().unwrap_or(&Caller::Anonymous));
                let timeout = Duration::from_millis(timeout_ms.into());
                let work = match body {
                    RequestBody::Propose(_) => self.propose(body, compressed, timeout, &mut meter),
                    _ => self.dispatch(body, timeout, &mut meter).map(Work::from),
                };
                (work, reader)
            }
            Err(reason) => (Err(reason), None),
        };
        let work = work.unwrap_or_else(|reason| Running::refused(reason).into());
        Pending { id, work, reader: reader.map(|sender| (Arc::clone(service), sender)), meter, memory }
    }

    /// Like [`start`](Self::start), for a [`RequestBody::Watch`].
    pub(super) fn start_watch(
        &self,
        Request { id, token, mut body, .. }: Request,
        bytes: usize,
    ) -> PendingWatch {
        let service = &self.api.service;
        let started = self.account().take(Pool::Watches, REQUEST_BYTES + bytes).and_then(|memory| {
            let reader = service.admit(&self.origin, &token, &mut body)?;
            let for_reader = reader.clone().map(|reader| self.api.for_caller(reader));
            let api = for_reader.as_ref().unwrap_or(&self.api);
            let RequestBody::Watch { request, wait_ms } = &body else { panic!("{body:?} is not a watch") };
            let reader = reader.map(|sender| (Arc::clone(service), sender));
            let finish = move |watched| {
                drop(memory);
                match reader.map(|(service, sender)| service.admit_again(&sender)) {
                    Some(Err(error)) => (id, Err(ServerReason::Auth(error).into())),
                    _ => (id, watched),
                }
            };
            watch::start(api, request, Duration::from_millis((*wait_ms).into()), finish)
        });
        started.unwrap_or_else(|reason| Box::pin(std::future::ready((id, Err(reason.into())))))
    }

    /// Where the client should send a request that this member refused. Members know their leader themselves, except those of
    /// 0.1.0, which follow its id.
    pub(super) fn leader_hint(&self, outcome: &Outcome) -> Option<String> {
        let Err(RequestError::NotDone(ServerReason::Raft(reason))) = outcome else { return None };
        match self.origin {
            Origin::Client(_) => self.api.service.client_of(reason.leader()?),
            Origin::Member(_) => Some(reason.leader()?.0.to_string()),
            Origin::InProcess => None,
        }
    }

    fn dispatch(
        &self,
        body: RequestBody,
        timeout: Duration,
        meter: &mut Meter,
    ) -> Result<Running, ServerReason> {
        let service = &self.api.service;
        let is_in_process = matches!(self.origin, Origin::InProcess);
        let running = match body {
            RequestBody::Range { range, after, mode } => {
                let mode = if is_in_process && mode == ReadMode::Leader { ReadMode::Any } else { mode };
                self.range(range, after, mode, timeout, std::mem::take(meter))?
            }
            RequestBody::Lease(LeaseRequest::KeepAlive { .. }) => {
                lead(service, is_in_process, body, timeout)?
            }
            RequestBody::Lease(request) => {
                let api = self.api.clone();
                Running::new(async move {
                    let _room = api.room_for_list(request).await;
                    lead(&api.service, is_in_process, body, timeout)?.await
                })
            }
            // The size of the other answers is not known before. Only a frame of a backup is large.
            _ => {
                let (api, is_frame) = (self.api.clone(), matches!(body, RequestBody::BackupRead { .. }));
                let (pool, bytes) =
                    if is_frame { (Pool::Small, SMALL_BYTES) } else { (Pool::Tiny, TINY_BYTES) };
                let member = if let Origin::Member(member) = self.origin { Some(member) } else { None };
                Running::new(async move {
                    let _room = api.account().reserve(pool, bytes).await;
                    let service = &api.service;
                    if let Some(member) = member
                        && let RequestBody::ChangeMembers { changes, expected: Some(_) } = &body
                    {
                        service.check_change_of(member, changes).await?;
                    }
                    match body {
                        RequestBody::Members => Ok(Reply::Members(service.members())),
                        RequestBody::Status => Ok(Reply::Status(Box::new(service.report().await))),
                        RequestBody::BackupBegin
                        | RequestBody::BackupRead { .. }
                        | RequestBody::BackupEnd { .. } => back_up(service, body).await,
                        _ => lead(service, is_in_process, body, timeout)?.await,
                    }
                })
            }
        };
        Ok(running)
    }

    fn propose(
        &self,
        body: RequestBody,
        compressed: Compressed,
        timeout: Duration,
        meter: &mut Meter,
    ) -> Result<Work, ServerReason> {
        let service = &self.api.service;
        let is_in_process = matches!(self.origin, Origin::InProcess);
        if !is_in_process {
            service.local.ready()?;
        }
        let operation = match &body {
            RequestBody::Propose(CommandBody::Operate { operation, .. }) => Some(operation),
            _ => None,
        };
        let forwarded = self.is_for_member().then_some(compressed);
        let admission = self.api.admit_write(operation, forwarded.as_ref())?;
        let start = move |service: &Arc<Service>, mut body| {
            if is_in_process {
                return lead(service, true, body, timeout);
            }
            let compressed = forwarded.unwrap_or_else(|| service.local.compress(&mut body));
            service.lead(&body, &compressed, timeout)
        };
        let waiting = match admission {
            Admission::Now(admitted) => {
                meter.enter(Stage::Consensus);
                return Ok(Work { running: start(service, body)?, _admitted: Some(admitted) });
            }
            Admission::Later(waiting) => waiting,
        };
        let (service, mut meter) = (Arc::clone(service), std::mem::take(meter));
        Ok(Work::from(Running::new(async move {
            let _admitted = match service.local.in_time(timeout, waiting).await? {
                // Clients take this reason for a request that was done.
                Err(ServerReason::AnswerTooLarge) => {
                    let why = "the answer does not fit into this member's memory; ask for fewer keys";
                    Err(ServerReason::Invalid(why.to_owned()))
                }
                admitted => admitted,
            }?;
            meter.enter(Stage::Consensus);
            let outcome = start(&service, body)?.await;
            record(&mut meter, &outcome);
            outcome
        })))
    }

    fn range(
        &self,
        range: Range,
        after: Option<Bytes>,
        mode: ReadMode,
        timeout: Duration,
        meter: Meter,
    ) -> Result<Running, ServerReason> {
        let api = self.api.clone();
        api.service.local.ready()?;

        let consistency = match mode {
            ReadMode::Leader => api.service.local.leading().map(|_| Consistency::Linearizable)?,
            ReadMode::Any => Consistency::Linearizable,
            ReadMode::Serializable => Consistency::Serializable,
        };
        let page = Page { after, bytes_max: Some(raft::drawn!(PAGE_BYTES_MAX, 300)) };
        Ok(Running::new(async move {
            match api.read_at_once((range, page), consistency, timeout, meter).await {
                Ok(result) => Ok(Reply::Range(result)),
                Err(ReadFailure::Refused(refusal)) => Ok(Reply::RangeRefused(refusal)),
                Err(ReadFailure::Server(reason)) => Err(reason.into()),
            }
        }))
    }
}

/// Starts a request that only the leader can do. One from this process is forwarded to it.
fn lead(
    service: &Arc<Service>,
    is_in_process: bool,
    body: RequestBody,
    timeout: Duration,
) -> Result<Running, ServerReason> {
    if is_in_process {
        Ok(Running::new(Arc::clone(service).relay(body)))
    } else {
        service.lead(&body, &Compressed::default(), timeout)
    }
}

async fn back_up(service: &Arc<Service>, body: RequestBody) -> Outcome {
    service.local.ready()?;
    Ok(match body {
        RequestBody::BackupBegin => Reply::Backup(service.begin_backup().await?),
        RequestBody::BackupRead { backup, frame } => {
            Reply::BackupFrame(service.read_backup(backup, frame).await?)
        }
        RequestBody::BackupEnd { backup } => {
            service.end_backup(backup);
            Reply::BackupEnded
        }
        other => panic!("{other:?} is not a request about a backup"),
    })
}
