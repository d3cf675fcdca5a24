//! Clients that know nothing of a switch. They use the addresses that the old cluster advertises, and those of the new members.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use etcd::proto::etcdserverpb::kv_client::KvClient;
use etcd::proto::etcdserverpb::lease_client::LeaseClient;
use etcd::proto::etcdserverpb::watch_client::WatchClient;
use etcd::proto::etcdserverpb::{self as pb, compare, request_op, watch_request::RequestUnion};
use futures_util::{StreamExt, stream};
use madsim::runtime::NodeHandle;
use parking_lot::Mutex;
use tonic::Status;

use super::ledger::{Ledger, NO_GAP, WHOLE};
use super::sites::{ALL, NEW, OLD, Sites, own_address};
use crate::check::history::{Answer, Request};
use crate::random::Random;
use crate::report::Failure;
use crate::simulation::{MILLISECOND, SECOND};
use crate::workload::grpc::{self, Channel};
use crate::workload::record::Outcome;

/// A key that is often written, and never deleted.
pub(super) const LASTING: &str = "lasting";
const TIMEOUT_NS: u64 = 2 * SECOND;

#[derive(Clone)]
pub(super) struct Client {
    pub(super) sites: Sites,
    pub(super) ledger: Arc<Mutex<Ledger>>,
    pub(super) is_over: Arc<AtomicBool>,
    pub(super) random: Random,
}

pub(super) fn put(key: impl Into<Bytes>, value: impl Into<Bytes>, lease: i64) -> pb::PutRequest {
    pb::PutRequest { key: key.into(), value: value.into(), lease, ..Default::default() }
}

pub(super) fn revision(header: Option<pb::ResponseHeader>) -> i64 {
    header.unwrap_or_default().revision
}

fn step(put: pb::PutRequest) -> pb::RequestOp {
    pb::RequestOp { request: Some(request_op::Request::RequestPut(put)) }
}

/// The most that one revision of [`Client::churn`] has.
pub(super) const REVISION_BYTES_MAX: usize = 8_000;

impl Client {
    /// Starts all clients.
    pub(super) fn start(&mut self, host: &NodeHandle) {
        for number in 0..9 {
            let mut client = Self { random: Random::new(self.random.next_u64()), ..self.clone() };
            host.spawn(async move {
                // A client goes on as the next process after each unknown outcome.
                let mut process = number * 1_000_000;
                let mut next = 2;
                while !client.is_over.load(Ordering::Relaxed) {
                    let result = match number {
                        0..3 => Box::pin(client.use_register(&mut process)).await,
                        3..5 => Box::pin(client.hold_lease()).await,
                        5 => Box::pin(client.disturb()).await,
                        6 => Box::pin(client.read_copy()).await,
                        _ => Box::pin(client.watch(number == 8, &mut next)).await,
                    };
                    result.unwrap_or_else(|failure| client.sites.context.invariants.fail(failure));
                }
            });
        }
    }

    fn now_ns(&self) -> u64 {
        self.sites.context.time.now_ns()
    }

    async fn pause(&mut self, max_ns: u64) {
        self.sites.context.time.sleep(self.random.below(max_ns)).await;
    }

    /// The way back replays most revisions one after the other, so it keeps up only with a few for each round trip.
    async fn pause_between_writes(&mut self, max_ns: u64) {
        let scenario = &self.sites.context.scenario;
        let write_ns = scenario.network.latency.typical_ns() + scenario.job_delays.wal.typical_ns();
        self.pause(max_ns + 80 * write_ns).await;
    }

    fn channel(&mut self) -> Channel {
        let address = self.address();
        self.sites.channel(address)
    }

    fn address(&mut self) -> String {
        let hosts = if self.sites.layout.has_fronts && self.random.chance(900) { OLD } else { ALL };
        self.sites.layout.advertised(self.random.range(hosts))
    }

    pub(super) async fn call<T>(
        &self,
        call: impl Future<Output = Result<tonic::Response<T>, Status>>,
    ) -> Result<T, Status> {
        grpc::within(&self.sites.context, TIMEOUT_NS, Box::pin(call)).await
    }

    async fn use_register(&mut self, process: &mut u64) -> Result<(), Failure> {
        self.pause_between_writes(120 * MILLISECOND).await;
        // The search stays short with few operations of unknown outcome on each key.
        let key = format!("r{}-{}", self.now_ns() / (4 * SECOND), self.random.below(2));
        let value = format!("{:x}", self.random.next_u64());
        let address = self.address();
        let mut kv = KvClient::new(self.sites.channel(address.clone()));
        let request = match self.random.below(10) {
            0..4 => Request::Get { key: &*key },
            4..8 => Request::Put { key: &*key, value: Some(&*value) },
            8 => Request::Cas { key: &*key, expect: None, value: Some(&*value) },
            _ => Request::Delete { key: &*key },
        };
        self.ledger.lock().history.invoke(*process, request).expect("it is idle");
        self.ledger.lock().sent.push((self.now_ns(), address));
        let (bytes, written) = (Bytes::from(key.clone()), put(key.clone(), value.clone(), 0));
        let (mut found, mut wrote_at) = (None, None);
        let answer = match request {
            Request::Get { .. } if self.uses_own_protocol() => {
                self.get_with_own_client(bytes.clone()).await.map(|value| {
                    Answer::Value(
                        value
                            .map(|value| found.insert(String::from_utf8_lossy(&value).into_owned()).as_str()),
                    )
                })
            }
            Request::Get { .. } => self
                .call(kv.range(pb::RangeRequest { key: bytes.clone(), ..Default::default() }))
                .await
                .map(|it| {
                    Answer::Value(
                        it.kvs
                            .first()
                            .map(|kv| found.insert(String::from_utf8_lossy(&kv.value).into_owned()).as_str()),
                    )
                }),
            Request::Put { .. } => self.call(kv.put(written)).await.map(|it| {
                wrote_at = Some(revision(it.header));
                Answer::Done
            }),
            Request::Cas { .. } => {
                let target_union = Some(compare::TargetUnion::Version(0));
                let is_absent = pb::Compare { key: bytes.clone(), target_union, ..Default::default() };
                let txn = pb::TxnRequest {
                    compare: vec![is_absent],
                    success: vec![step(written)],
                    failure: vec![],
                };
                self.call(kv.txn(txn)).await.map(|it| Answer::Succeeded(it.succeeded))
            }
            _ => self
                .call(kv.delete_range(pb::DeleteRangeRequest { key: bytes.clone(), ..Default::default() }))
                .await
                .map(|_| Answer::Done),
        };
        if matches!(answer, Ok(Answer::Done | Answer::Succeeded(true))) {
            self.sites.context.count("acknowledged_writes");
        }
        let mut ledger = self.ledger.lock();
        let ended = match answer {
            Ok(answer) => ledger.history.ok(*process, answer),
            Err(status)
                if grpc::outcome(&status) == Outcome::Fail || matches!(request, Request::Get { .. }) =>
            {
                ledger.history.fail(*process)
            }
            Err(_) => ledger.history.info(std::mem::replace(process, *process + 1)),
        };
        ended.expect("it is open");
        wrote_at.map_or(Ok(()), |revision| ledger.put(revision, bytes, value.into()))
    }

    /// In some runs, half of the reads come from raftkv's own client.
    fn uses_own_protocol(&mut self) -> bool {
        Random::stream(self.sites.context.seed, "own clients beside a switch").chance(200)
            && self.random.chance(500)
    }

    async fn get_with_own_client(&mut self, key: Bytes) -> Result<Option<Bytes>, Status> {
        // Behind fronts, the old members stand for etcd. A client that bypasses the fronts gets no guarantee.
        let hosts = if self.sites.layout.has_fronts { NEW } else { ALL };
        let host = self.random.range(hosts);
        let client = self.sites.own_client(host, self.random.next_u64());
        if let Some((_, address)) = self.ledger.lock().sent.last_mut() {
            *address = own_address(host);
        }
        let read = async {
            let pair = client.get(key).await.map_err(|error| Status::unavailable(error.to_string()))?;
            Ok(tonic::Response::new(pair.map(|pair| pair.value)))
        };
        self.call(read).await
    }

    /// Grants a lease, gives it keys, renews it for a while, and lets it expire.
    async fn hold_lease(&mut self) -> Result<(), Failure> {
        self.pause(300 * MILLISECOND).await;
        let (ttl, sent_ns, mut leases) =
            (self.random.between(2, 5), self.now_ns(), LeaseClient::new(self.channel()));
        let Ok(granted) =
            self.call(leases.lease_grant(pb::LeaseGrantRequest { ttl: ttl as i64, id: 0 })).await
        else {
            return Ok(());
        };
        let (id, key) = (granted.id, Bytes::from(format!("l0/{:x}", self.random.next_u64())));
        self.ledger.lock().promised(&key, id, sent_ns + ttl * SECOND)?;
        // These lie between the keys of other leases, so that their deletion is no range.
        let more = (1..*self.random.pick(&[1, 1, 24])).map(|number| put(format!("l{number}/{id}"), "", id));
        let txn = pb::TxnRequest {
            success: more.chain([put(key.clone(), "", id)]).map(step).collect(),
            ..Default::default()
        };
        let mut kv = KvClient::new(self.channel());
        let _ = self.call(kv.txn(txn)).await;
        for _ in 0..self.random.below(8) {
            self.pause(ttl * SECOND / 3).await;
            // The operator is about to put the source back to a backup, which has no such lease.
            if self.is_over.load(Ordering::Relaxed) {
                break;
            }
            let (sent_ns, mut leases) = (self.now_ns(), LeaseClient::new(self.channel()));
            let renewal = async {
                let mut answers = leases
                    .lease_keep_alive(stream::iter([pb::LeaseKeepAliveRequest { id }]))
                    .await?
                    .into_inner();
                answers.message().await.map(tonic::Response::new)
            };
            match self.call(renewal).await {
                Ok(Some(answer)) if answer.ttl > 0 => {
                    self.ledger.lock().promised(&key, id, sent_ns + ttl * SECOND)?
                }
                Ok(Some(_)) => return self.ledger.lock().lease_ended(&key, self.now_ns()),
                _ => {}
            }
        }
        Ok(())
    }

    /// Writes several keys at once, deletes ranges, and compacts.
    async fn disturb(&mut self) -> Result<(), Failure> {
        self.pause_between_writes(400 * MILLISECOND).await;
        let channel = self.channel();
        self.churn(channel).await;
        if self.random.chance(100) {
            let (channel, newest) = (self.channel(), self.ledger.lock().newest);
            let revision = newest - self.random.below(20) as i64;
            self.compact(channel, revision.max(1)).await;
        }
        Ok(())
    }

    pub(super) async fn churn(&mut self, channel: Channel) {
        let (mut kv, first) = (KvClient::new(channel), self.random.below(40));
        let key = |number: u64| Bytes::from(format!("m{number:02}"));
        let mut value = vec![first as u8; *self.random.pick(&[0, 10, 600])];
        if self.ledger.lock().wants_small_values {
            value.truncate(10);
        }
        let mut steps: Vec<_> = (first..first + self.random.below(12))
            .map(|number| step(put(key(number), value.clone(), 0)))
            .collect();
        if self.random.chance(400) {
            let delete = pb::DeleteRangeRequest {
                key: key(self.random.below(first + 1)),
                range_end: key(first),
                prev_kv: false,
            };
            steps.push(pb::RequestOp { request: Some(request_op::Request::RequestDeleteRange(delete)) });
        }
        let has_lasting = self.random.chance(700);
        steps.extend(has_lasting.then(|| step(put(LASTING, value, 0))));
        self.random.shuffle(&mut steps);
        if let Ok(done) = self.call(kv.txn(pb::TxnRequest { success: steps, ..Default::default() })).await {
            let mut ledger = self.ledger.lock();
            ledger.newest = ledger.newest.max(revision(done.header));
            ledger.lasting_since = ledger.lasting_since.or(has_lasting.then(|| revision(done.header)));
        }
    }

    pub(super) async fn compact(&self, channel: Channel, revision: i64) {
        let compacted = self.ledger.lock().compacted;
        self.ledger.lock().compacted = compacted.max(revision);
        let _ = self
            .call(KvClient::new(channel).compact(pb::CompactionRequest { revision, physical: false }))
            .await;
    }

    /// Reads what a new member has, however old that is.
    async fn read_copy(&mut self) -> Result<(), Failure> {
        self.pause(60 * MILLISECOND).await;
        let address = own_address(self.random.range(NEW));
        let mut kv = KvClient::new(self.sites.channel(address.clone()));
        let read = pb::RangeRequest { key: LASTING.into(), serializable: true, ..Default::default() };
        match (self.call(kv.range(read)).await, self.ledger.lock().lasting_since) {
            (Ok(found), Some(since)) if found.kvs.is_empty() && revision(found.header) >= since => {
                Err(Failure::new(
                    WHOLE,
                    format!(
                        "a serializable read at {address} has revision {}, and lacks the key of revision {since}",
                        revision(found.header)
                    ),
                ))
            }
            _ => Ok(()),
        }
    }

    /// Watches all keys from revision `next` on, until the connection ends.
    async fn watch(&mut self, is_of_copy: bool, next: &mut i64) -> Result<(), Failure> {
        self.pause(100 * MILLISECOND).await;
        let channel =
            if is_of_copy { self.sites.channel(own_address(self.random.range(NEW))) } else { self.channel() };
        let all = Bytes::from_static(b"\0");
        let create = pb::WatchCreateRequest {
            key: all.clone(),
            range_end: all,
            start_revision: *next,
            ..Default::default()
        };
        let requests =
            stream::iter([pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) }]);
        let Ok(mut responses) =
            self.call(WatchClient::new(channel).watch(requests.chain(stream::pending()))).await
        else {
            return Ok(());
        };
        let patience_ns = if is_of_copy { 5 * TIMEOUT_NS } else { TIMEOUT_NS };
        while let Ok(Some(response)) = grpc::within(&self.sites.context, patience_ns, async {
            responses.message().await.map(tonic::Response::new)
        })
        .await
        {
            let mut ledger = self.ledger.lock();
            if response.canceled || self.is_over.load(Ordering::Relaxed) {
                let (oldest, allowed) = (response.compact_revision, ledger.compacted);
                if oldest > allowed && !self.is_over.load(Ordering::Relaxed) {
                    return Err(Failure::new(
                        NO_GAP,
                        format!("a watch must continue at {oldest}, but only {allowed} is compacted"),
                    ));
                }
                *next = oldest.max(*next);
                break;
            }
            ledger.watched(response.events, next, self.now_ns()).map_err(|mut failure| {
                let place =
                    if is_of_copy { "at a member of the new cluster" } else { "at an advertised address" };
                // Its last line may be a site, which `--why` reads.
                failure.detail = format!("for a watch {place}, {}", failure.detail);
                failure
            })?;
        }
        Ok(())
    }
}
