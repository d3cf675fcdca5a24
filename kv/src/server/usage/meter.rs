//! Measures one request or watch of a client.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use raft::clock::Monotonic;
use raft::net::Remote;

use super::names::{self, ClientKind, DEPTH_MAX, NAME_BYTES_MAX, Name};
use super::slow::{Stage, Stopwatch};
use super::tally::Tally;
use super::watchers::Counted;
use super::{Usage, lock};
use crate::command::{
    Caller, KeyRange, KeyValue, Operation, OperationResult, RangeResult, Txn, TxnOperation, TxnResult, Update,
};
use crate::limits::{operation_bytes, range_bytes};

/// A client's connection.
pub(crate) struct Source {
    usage: Arc<Usage>,
    address: String,
    /// Its name for requests without a user.
    anonymous: Name,
    /// The time of the last [`tick`](Self::tick), or 0.
    ticked: AtomicU64,
}

impl Source {
    pub(crate) fn new(usage: &Arc<Usage>, from: &Remote) -> Arc<Self> {
        let address = from.to_string();
        let anonymous = match from.name() {
            Some(name) => names::connection(ClientKind::Certificate, name, &address),
            None => names::connection(ClientKind::Address, names::host(&address), &address),
        };
        Arc::new(Self { usage: Arc::clone(usage), address, anonymous, ticked: AtomicU64::new(0) })
    }

    /// Reads the clock once for all requests, until the next call. For a connection that runs its requests in one task.
    pub(crate) fn tick(&self) {
        self.ticked.store(self.usage.clock.now().0, Ordering::Relaxed);
    }

    fn now(&self) -> Monotonic {
        match self.ticked.load(Ordering::Relaxed) {
            0 => self.usage.clock.now(),
            ticked => Monotonic(ticked),
        }
    }

    fn name(&self, caller: &Caller) -> Name {
        match caller {
            Caller::User { name, .. } => names::connection(ClientKind::User, name, &self.address),
            _ => self.anonymous,
        }
    }
}

/// Who sends a request. Those of the member itself have no source, and are not counted.
pub(crate) type Sender<'a> = (Option<&'a Arc<Source>>, &'a Caller);

/// The keys of a request.
#[derive(Clone, Copy)]
struct Keys<'a> {
    /// The bytes that all begin with.
    start: &'a [u8],
    /// `None` for a single key.
    range: Option<&'a KeyRange>,
}

impl<'a> Keys<'a> {
    fn of_range(range: &'a KeyRange) -> Self {
        Self {
            start: names::common_start(range),
            range: Some(range).filter(|range| !matches!(range, KeyRange::Key(_))),
        }
    }

    /// A transaction counts for the keys of its first step, or else of its first comparison.
    fn of_txn(txn: &'a Txn) -> Option<Self> {
        match txn.success.first().or(txn.failure.first()) {
            Some(TxnOperation::Put(put) | TxnOperation::Update(Update { put, .. })) => {
                Some(Self { start: &put.key, range: None })
            }
            Some(TxnOperation::DeleteRange(delete)) => Some(Self::of_range(&delete.range)),
            Some(TxnOperation::Range(range)) => Some(Self::of_range(&range.range)),
            Some(TxnOperation::Txn(txn)) => Self::of_txn(txn),
            None => txn.compares.first().map(|compare| Self::of_range(&compare.range)),
        }
    }
}

/// Counts a request when it is dropped, so one that fails or is cancelled counts too. It never holds a value.
#[derive(Default)]
pub(crate) struct Meter(Option<Request>);

struct Request {
    source: Arc<Source>,
    caller: Caller,
    kind: &'static str,
    is_write: bool,
    is_done: bool,
    /// See [`Keys`]. A single key is copied, because a clone of its bytes may allocate.
    start: Option<Name>,
    range: Option<Box<KeyRange>>,
    bytes_in: usize,
    bytes_out: usize,
    /// How many ranges it has read.
    ranges: u64,
    stopwatch: Stopwatch,
}

impl Meter {
    fn begin(
        sender: Sender<'_>,
        kind: &'static str,
        is_write: bool,
        keys: Option<Keys<'_>>,
        bytes_in: usize,
    ) -> Self {
        let stage = if is_write { Stage::Queue } else { Stage::Consensus };
        Self(sender.0.map(|source| Request {
            source: Arc::clone(source),
            caller: sender.1.clone(),
            kind,
            is_write,
            is_done: false,
            start: keys.map(|keys| Name::new(keys.start)),
            range: keys.and_then(|keys| keys.range).map(|range| Box::new(range.clone())),
            bytes_in,
            bytes_out: 0,
            ranges: 0,
            stopwatch: Stopwatch::start(stage, source.now()),
        }))
    }

    /// Begins a read, which waits for [consensus](Stage::Consensus) first.
    pub(crate) fn of_range(sender: Sender<'_>, range: &KeyRange) -> Self {
        Self::begin(sender, "range", false, Some(Keys::of_range(range)), range_bytes(range))
    }

    /// The same for a request that renews or shows a lease.
    pub(crate) fn of_lease(sender: Sender<'_>) -> Self {
        Self::begin(sender, "lease", false, None, 0)
    }

    /// Begins a command, which waits in the [queue](Stage::Queue) first, or a transaction that is only read.
    pub(crate) fn of_operation(sender: Sender<'_>, operation: &Operation, is_write: bool) -> Self {
        let (kind, keys) = match operation {
            // Its size cannot be measured without the risk of a stack overflow, and it is refused.
            _ if operation.is_too_deep() => return Self::begin(sender, "txn", is_write, None, 0),
            Operation::Put(put) | Operation::Update(Update { put, .. }) => {
                ("put", Some(Keys { start: &put.key, range: None }))
            }
            Operation::DeleteRange(delete) => ("delete", Some(Keys::of_range(&delete.range))),
            Operation::Txn(txn) => ("txn", Keys::of_txn(txn)),
            Operation::Compact { .. } => ("compact", None),
            Operation::GrantLease { .. } | Operation::RevokeLease { .. } => ("lease", None),
            Operation::Auth(_) => ("auth", None),
            Operation::SetAlarm { .. } => ("alarm", None),
        };
        Self::begin(sender, kind, is_write, keys, operation_bytes(operation))
    }

    pub(crate) fn enter(&mut self, stage: Stage) {
        if let Some(request) = &mut self.0 {
            request.stopwatch.enter(stage, request.source.now());
        }
    }

    /// The request has succeeded, without keys in its answer.
    pub(crate) const fn done(&mut self) {
        if let Some(request) = &mut self.0 {
            request.is_done = true;
        }
    }

    /// These pairs are a part of the answer.
    pub(crate) fn add_pairs(&mut self, pairs: &[KeyValue]) {
        self.0.iter_mut().for_each(|request| request.add_pairs(pairs));
    }

    /// The request has read this.
    pub(crate) fn found(&mut self, result: &RangeResult) {
        self.done();
        self.0.iter_mut().for_each(|request| request.add_range(result));
    }

    /// The request's operation has this result.
    pub(crate) fn executed(&mut self, result: &OperationResult) {
        self.done();
        let Some(request) = &mut self.0 else { return };
        match result {
            OperationResult::Put { prev_kv } => request.add_pairs(prev_kv.as_slice()),
            OperationResult::Deleted { prev_kvs, .. } => request.add_pairs(prev_kvs),
            OperationResult::Txn { results, .. } => request.add_steps(results),
            _ => {}
        }
    }
}

impl Request {
    fn add_pairs(&mut self, pairs: &[KeyValue]) {
        self.bytes_out += pairs.iter().map(|pair| pair.key.len() + pair.value.len()).sum::<usize>();
    }

    fn add_range(&mut self, result: &RangeResult) {
        self.ranges += 1;
        self.add_pairs(&result.kvs);
    }

    fn add_steps(&mut self, results: &[TxnResult]) {
        for result in results {
            match result {
                TxnResult::Put { prev_kv } => self.add_pairs(prev_kv.as_slice()),
                TxnResult::Deleted { prev_kvs, .. } => self.add_pairs(prev_kvs),
                TxnResult::Range(range) => self.add_range(range),
                TxnResult::Txn { results, .. } => self.add_steps(results),
            }
        }
    }

    fn count(&self, now: Monotonic, took: Duration) {
        let tally = Tally {
            reads: (!self.is_write).into(),
            writes: self.is_write.into(),
            bytes_in: self.bytes_in as u64,
            bytes_out: self.bytes_out as u64,
            ..Tally::default()
        };
        let prefix = self.start.as_ref().map(|start| names::prefix(start.get(), DEPTH_MAX));
        let connection = self.source.name(&self.caller);
        let mut shard = self.source.usage.recent.shard();
        shard.add(now, prefix, connection.get(), &tally);
        let took_us = took.as_micros().try_into().unwrap_or(u64::MAX);
        if self.is_write {
            // The state machine counts what commands do, on every member.
            shard.latencies(now).writes.record(took_us);
        } else {
            shard.latencies(now).reads.record(took_us);
            shard.served.ranges += self.ranges;
            shard.served.txns += u64::from(self.is_done && self.kind == "txn");
        }
    }

    #[cold]
    fn log_if_slow(&mut self, now: Monotonic, took: Duration) {
        let Usage { pipeline, slow, .. } = &*self.source.usage;
        self.stopwatch.enter(Stage::Queue, now);
        let parts = self.stopwatch.breakdown(pipeline, self.is_write);
        let Some(suppressed) = slow.admit(now, took, &parts) else { return };
        let (kind, client, _) = names::parts_of_connection(self.source.name(&self.caller).get());
        let range =
            self.range.as_deref().map(range_text).or_else(|| self.start.map(|key| key_text(key.get())));
        let ms = |time: Duration| (time.as_secs_f64() * 1e4).round() / 10.0;
        // Both formats of the log quote and escape fields that are strings.
        tracing::warn!(
            request = self.kind,
            range = range.as_deref(),
            client = format!("{kind} {client}").as_str(),
            from = self.source.address.as_str(),
            done = self.is_done,
            bytes_in = self.bytes_in,
            bytes_out = self.bytes_out,
            took_ms = ms(took),
            queue_ms = ms(parts.queue),
            forwarding_ms = ms(parts.forwarding),
            disk_ms = ms(parts.disk),
            quorum_ms = ms(parts.quorum),
            apply_ms = ms(parts.apply),
            reading_ms = ms(parts.reading),
            sending_ms = ms(parts.sending),
            suppressed,
            "slow request"
        );
    }
}

/// A key for the log. A long one is cut, and ends with dots.
fn key_text(key: &[u8]) -> String {
    let dots = if key.len() >= NAME_BYTES_MAX { "..." } else { "" };
    String::from_utf8_lossy(Name::new(key).get()).into_owned() + dots
}

fn range_text(range: &KeyRange) -> String {
    match range {
        KeyRange::Key(key) => key_text(key),
        KeyRange::HalfOpen { start, end }
            if names::common_start(range) != start || end.len() > start.len() =>
        {
            format!("[{}, {})", key_text(start), key_text(end))
        }
        KeyRange::HalfOpen { start, .. } | KeyRange::Prefix(start) => format!("{}*", key_text(start)),
        KeyRange::From(start) => format!("[{}, end)", key_text(start)),
    }
}

impl Drop for Meter {
    fn drop(&mut self) {
        let Some(request) = &mut self.0 else { return };
        let now = request.source.now();
        let took = now.since(request.stopwatch.began);
        request.count(now, took);
        if request.source.usage.slow.may_be_slow(took) {
            request.log_if_slow(now, took);
        }
    }
}

/// Counts a watch for [`Monitor::top`](crate::server::Monitor::top) and the metrics until it is dropped.
pub struct WatchMeter(Option<(Arc<Source>, Caller, Counted)>);

impl WatchMeter {
    /// To begin a watch counts as a read.
    pub(crate) fn new((source, caller): Sender<'_>, range: &KeyRange) -> Self {
        let meter = Self(source.map(|source| {
            let prefix = names::prefix(names::common_start(range), DEPTH_MAX);
            let counted = lock(&source.usage.watchers).open(prefix, source.name(caller).get());
            (Arc::clone(source), caller.clone(), counted)
        }));
        meter.count(0, &Tally { reads: 1, bytes_in: range_bytes(range) as u64, ..Tally::default() });
        meter
    }

    /// Counts events for the client, which have this size together.
    pub fn sent(&self, events: usize, bytes: usize) {
        self.count(events, &Tally { bytes_out: bytes as u64, ..Tally::default() });
    }

    fn count(&self, events: usize, tally: &Tally) {
        let Some((source, caller, counted)) = &self.0 else { return };
        let (now, connection) = (source.now(), source.name(caller));
        let mut shard = source.usage.recent.shard();
        shard.add(now, counted.prefix.as_deref(), connection.get(), tally);
        shard.served.events += events as u64;
    }
}

impl Drop for WatchMeter {
    fn drop(&mut self) {
        if let Some((source, _, counted)) = &self.0 {
            lock(&source.usage.watchers).close(counted);
        }
    }
}
