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
use crate::command::{Caller, CommandBody, KeyRange, Range, Response};
use crate::limits::PAGE_BYTES_MAX;
use crate::server::service::{Api, Limiter, Permit, ReadFailure, Reservation, Running, Service};
use crate::server::usage::{Meter, Source, Stage};
use crate::state_machine::Page;
use crate::wire::{Outcome, ReadMode, Reply, Request, RequestBody, ServerReason};

use super::{Origin, watch};

/// The maximum number of large answers that a connection prepares and sends at the same time. Further ones wait.
const LARGE_ANSWERS_MAX: usize = 2;

/// The memory that a waiting command takes, besides its keys and values.
const COMMAND_BYTES: u64 = 64;

/// A running request.
pub(super) struct Pending {
    id: u64,
    work: Work,
    /// A sender whose rights are checked again when the answer is ready.
    reader: Option<(Arc<Service>, Caller)>,
    /// Empty if the work has taken it.
    meter: Meter,
}

/// Ends the measurement of a command or of a request about leases.
fn record(meter: &mut Meter, outcome: &Outcome) {
    match outcome {
        Ok(Reply::Command(Response::Done { result, .. })) => meter.executed(result),
        Ok(Reply::Lease(_) | Reply::Leases(_)) => meter.done(),
        _ => {}
    }
}

enum Work {
    Small {
        running: Running,
        _memory: Option<Reservation>,
    },
    /// A page of a range or a costly command, with the connection's permit for it.
    Large(BoxFuture<'static, Result<(Outcome, Permit), ServerReason>>),
}

impl From<Running> for Work {
    fn from(running: Running) -> Self {
        Self::Small { running, _memory: None }
    }
}

/// A request that has ended.
pub(super) struct Answered {
    pub(super) id: u64,
    pub(super) outcome: Outcome,
    /// Held until the answer is in the connection's output.
    _permit: Option<Permit>,
}

impl Future for Pending {
    type Output = Answered;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Answered> {
        let (mut outcome, _permit) = match &mut self.work {
            Work::Small { running, .. } => (std::task::ready!(running.poll_unpin(cx)), None),
            Work::Large(work) => match std::task::ready!(work.poll_unpin(cx)) {
                Ok((outcome, permit)) => (outcome, Some(permit)),
                Err(reason) => (Err(reason.into()), None),
            },
        };
        if let Some(Err(error)) = self.reader.as_ref().map(|(service, sender)| service.admit_again(sender)) {
            outcome = Err(ServerReason::Auth(error).into());
        }
        record(&mut self.meter, &outcome);
        Poll::Ready(Answered { id: self.id, outcome, _permit })
    }
}

/// Starts the requests of one connection.
pub(super) struct Dispatcher {
    /// Only senders who may do everything are admitted.
    api: Api,
    origin: Origin,
    /// Only a client has one. What a member forwards was counted there.
    source: Option<Arc<Source>>,
    large_answers: Limiter,
}

impl Dispatcher {
    pub(super) fn new(service: &Arc<Service>, origin: Origin) -> Self {
        let api = Api::new(service).for_caller(Caller::Cluster);
        let source = match &origin {
            Origin::Client(from) => Some(Source::new(&service.usage, from)),
            Origin::Member | Origin::InProcess => None,
        };
        Self { api, origin, source, large_answers: Limiter::new(LARGE_ANSWERS_MAX) }
    }

    /// Sets the time for the requests that begin or end before the next call.
    pub(super) fn tick(&self) {
        self.source.iter().for_each(|source| source.tick());
    }

    fn meter(&self, body: &RequestBody, reader: &Caller) -> Meter {
        let source = self.source.as_ref();
        match body {
            RequestBody::Propose(CommandBody::Operate { caller, operation, .. }) if source.is_some() => {
                Meter::of_operation((source, caller), operation, true)
            }
            RequestBody::Range { range, .. } => Meter::of_range((source, reader), &range.range),
            RequestBody::Lease(_) => Meter::of_lease((source, reader)),
            _ => Meter::default(),
        }
    }

    pub(super) fn start(&self, request: Request) -> Pending {
        let Request { id, timeout_ms, token, mut body } = request;
        let service = &self.api.service;
        let mut meter = Meter::default();
        let (work, reader) = match service.admit(&self.origin, &token, &mut body) {
            Ok(reader) => {
                let caller = reader.as_ref().unwrap_or(&Caller::Anonymous);
                meter = self.meter(&body, caller);
                (self.dispatch(body, Duration::from_millis(timeout_ms.into()), caller, &mut meter), reader)
            }
            Err(reason) => (Err(reason), None),
        };
        let work = work.unwrap_or_else(|reason| Running::refused(reason).into());
        Pending { id, work, reader: reader.map(|sender| (Arc::clone(service), sender)), meter }
    }

    /// Where the client should send a request that this member refused. Members know their leader themselves, except those of
    /// 0.1.0, which follow its id.
    pub(super) fn leader_hint(&self, outcome: &Outcome) -> Option<String> {
        let Err(RequestError::NotDone(ServerReason::Raft(reason))) = outcome else { return None };
        match self.origin {
            Origin::Client(_) => self.api.service.client_of(reason.leader()?),
            Origin::Member => Some(reason.leader()?.0.to_string()),
            Origin::InProcess => None,
        }
    }

    fn dispatch(
        &self,
        body: RequestBody,
        timeout: Duration,
        reader: &Caller,
        meter: &mut Meter,
    ) -> Result<Work, ServerReason> {
        let service = &self.api.service;
        let is_in_process = matches!(self.origin, Origin::InProcess);
        let running = match body {
            RequestBody::Range { range, after, mode } => {
                let mode = if is_in_process && mode == ReadMode::Leader { ReadMode::Any } else { mode };
                return self.range(range, after, mode, timeout, std::mem::take(meter));
            }
            RequestBody::Watch { request, wait_ms } => watch::start(
                &self.api,
                (self.source.as_ref(), reader),
                &request,
                Duration::from_millis(wait_ms.into()),
            )?,
            RequestBody::Members => Running::new(std::future::ready(Ok(Reply::Members(service.members())))),
            RequestBody::Status => {
                let service = Arc::clone(service);
                Running::new(async move { Ok(Reply::Status(Box::new(service.report().await))) })
            }
            RequestBody::BackupBegin | RequestBody::BackupRead { .. } | RequestBody::BackupEnd { .. } => {
                service.local.ready()?;
                Running::new(back_up(Arc::clone(service), body))
            }
            _ if is_in_process => Running::new(Arc::clone(service).relay(body)),
            RequestBody::Propose(_) => return self.propose(body, timeout, meter),
            _ => service.lead(&body, timeout)?,
        };
        Ok(running.into())
    }

    fn propose(&self, body: RequestBody, timeout: Duration, meter: &mut Meter) -> Result<Work, ServerReason> {
        let service = &self.api.service;
        service.local.ready()?;
        let operation = match &body {
            RequestBody::Propose(CommandBody::Operate { operation, .. }) => Some(operation),
            _ => None,
        };
        // The commands of members have waited there.
        let of_client = operation.filter(|_| matches!(self.origin, Origin::Client(_)));
        let cost = of_client.and_then(|operation| service.high_cost(operation));
        let memory = service.admit_command(operation, cost.as_ref(), COMMAND_BYTES)?;
        let Some(cost) = cost else {
            meter.enter(Stage::Consensus);
            return Ok(Work::Small { running: service.lead(&body, timeout)?, _memory: Some(memory) });
        };
        let (service, large_answers) = (Arc::clone(service), self.large_answers.clone());
        let mut meter = std::mem::take(meter);
        Ok(Work::Large(Box::pin(async move {
            let permits =
                async { (large_answers.acquire().await, service.acquire_costly(&cost).await, memory) };
            let (permit, _costly, _memory) = service.local.in_time(timeout, permits).await?;
            meter.enter(Stage::Consensus);
            let outcome = service.lead(&body, timeout)?.await;
            record(&mut meter, &outcome);
            Ok((outcome, permit))
        })))
    }

    fn range(
        &self,
        range: Range,
        after: Option<Bytes>,
        mode: ReadMode,
        timeout: Duration,
        mut meter: Meter,
    ) -> Result<Work, ServerReason> {
        let api = self.api.clone();
        api.service.local.ready()?;
        let memory = api.admit_read(&range.range)?;
        let consistency = match mode {
            ReadMode::Leader => api.service.local.leading().map(|_| Consistency::Linearizable)?,
            ReadMode::Any => Consistency::Linearizable,
            ReadMode::Serializable => Consistency::Serializable,
        };
        let page = Page { after, bytes_max: Some(raft::drawn!(PAGE_BYTES_MAX, 300)) };
        let outcome = |read| match read {
            Ok(result) => Ok(Reply::Range(result)),
            Err(ReadFailure::Refused(refusal)) => Ok(Reply::RangeRefused(refusal)),
            Err(ReadFailure::Server(reason)) => Err(reason.into()),
        };
        if matches!(range.range, KeyRange::Key(_)) {
            return Ok(Work::from(Running::new(async move {
                let (node, _memory) = (api.service.confirm(consistency, timeout).await?, memory);
                outcome(api.read(&node.reader, range, page, &mut meter).await)
            })));
        }
        let large_answers = self.large_answers.clone();
        Ok(Work::Large(Box::pin(async move {
            let (node, _memory) = (api.service.confirm(consistency, timeout).await?, memory);
            meter.enter(Stage::Queue);
            let permit = api.service.local.in_time(timeout, large_answers.acquire()).await?;
            Ok((outcome(api.read(&node.reader, range, page, &mut meter).await), permit))
        })))
    }
}

async fn back_up(service: Arc<Service>, body: RequestBody) -> Outcome {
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
