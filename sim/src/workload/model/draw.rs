//! Draws requests about keys and leases. The model's newest state suggests operands that are just right or just wrong.

use bytes::Bytes;
use etcd::proto::etcdserverpb::compare::TargetUnion;
use etcd::proto::etcdserverpb::request_op::Request as Step;
use etcd::proto::etcdserverpb::{self as pb};

use super::keys::contains;
use super::message::{LEASES, PREFIX, Request};
use super::state::State;
use super::validate::{KEY_BYTES_MAX, REQUEST_BYTES_MAX, TTL_MAX, TXN_OPERATIONS_MAX};
use crate::random::Random;
use crate::workload::profile::Profile;
use crate::workload::value_of;

/// Some are prefixes or direct successors of others. All are below `END`.
const KEYS: [&[u8]; 9] = [b"m/a", b"m/a\0", b"m/ab", b"m/b", b"m/b/1", b"m/b/2", b"m/c", b"m/d", b"m/\xff"];
/// The bounds of ranges that are no keys.
const BOUNDS: [&[u8]; 4] = [b"m/", b"m/b/", b"m/b0", END];
const END: &[u8] = b"m0";
/// The keys that are written all at once, and their end.
const BULK: (&str, &str) = ("m/c/", "m/c0");
/// No run reaches this revision.
const FUTURE: i64 = 1 << 40;
/// Answers and values beyond 64 KiB wait in queues of their own.
const LARGE_BYTES: usize = 66 << 10;

pub(super) struct Draw<'a> {
    pub(super) random: &'a mut Random,
    pub(super) state: &'a State,
    pub(super) profile: &'a Profile,
}

fn txn(compare: Vec<pb::Compare>, success: Vec<Step>, failure: Vec<Step>) -> pb::TxnRequest {
    let branch =
        |steps: Vec<Step>| steps.into_iter().map(|step| pb::RequestOp { request: Some(step) }).collect();
    pb::TxnRequest { compare, success: branch(success), failure: branch(failure) }
}

pub(super) fn get(key: Bytes) -> pb::RangeRequest {
    pb::RangeRequest { key, ..Default::default() }
}

pub(super) fn put(key: Bytes, value: impl Into<Bytes>) -> pb::PutRequest {
    pb::PutRequest { key, value: value.into(), ..Default::default() }
}

fn delete(key: Bytes, range_end: impl Into<Bytes>) -> pb::DeleteRangeRequest {
    pb::DeleteRangeRequest { key, range_end: range_end.into(), prev_kv: false }
}

/// The keys that the earlier steps of a branch may change.
#[derive(Clone, Default)]
struct Touched {
    puts: Vec<Bytes>,
    deletes: Vec<pb::DeleteRangeRequest>,
}

impl Draw<'_> {
    pub(super) fn request(&mut self) -> Request {
        match self.random.below(100) {
            0..14 => Request::Put(self.put()),
            14..19 => Request::Delete(self.delete()),
            19..42 => Request::Range(self.range()),
            42..70 => Request::Txn(self.txn(2, &mut Touched::default())),
            70..76 => Request::Txn(self.read_only_txn()),
            76..80 => Request::Txn(self.overlapping_txn()),
            80..84 => self.invalid(),
            84..86 => self.large(),
            86..97 => self.about_leases(),
            97..99 if self.profile.compacts => self.compact(),
            99 if self.profile.raises_alarms => {
                let member = *self.random.pick(&[0, 0, 0, 7]);
                Request::Alarm { member, is_on: member == 0 && self.random.chance(800) }
            }
            _ => Request::Watch(self.watch()),
        }
    }

    pub(super) fn key(&mut self) -> Bytes {
        Bytes::from_static(self.random.pick::<&[u8]>(&KEYS))
    }

    /// The fields `key` and `range_end`, within the clients' own keys. A few ranges are empty.
    pub(super) fn own_keys(&mut self) -> (Bytes, Bytes) {
        let mut bound =
            || if self.random.chance(400) { *self.random.pick(&BOUNDS) } else { *self.random.pick(&KEYS) };
        let (a, b) = (Bytes::from_static(bound()), Bytes::from_static(bound()));
        match self.random.below(20) {
            0..8 => (self.key(), Bytes::new()),
            8..11 => (PREFIX.into(), END.into()),
            11 => (a, b),
            _ => (a.clone().min(b.clone()), a.max(b)),
        }
    }

    /// Like `own_keys`. Some ranges have no end, so they include the keys of other clients.
    pub(super) fn any_keys(&mut self) -> (Bytes, Bytes) {
        match self.random.below(30) {
            0 => ("\0".into(), "\0".into()),
            1 | 2 => (self.key(), "\0".into()),
            _ => self.own_keys(),
        }
    }

    pub(super) fn value(&mut self) -> Bytes {
        let text = format!("{:x}.", self.random.below(1 << 16));
        match self.random.below(20) {
            0 => Bytes::new(),
            1..6 => (*self.random.pick(&["x", "xx", "y"])).into(),
            6 => text.repeat(self.profile.value_bytes / text.len()).into(),
            _ => text.into(),
        }
    }

    fn lease(&mut self) -> i64 {
        let granted: Vec<i64> = LEASES.into_iter().filter(|id| self.state.leases.contains_key(id)).collect();
        *self.random.pick(if granted.is_empty() { &LEASES } else { &granted[..] })
    }

    fn near(&mut self, number: i64) -> i64 {
        number + *self.random.pick(&[-1, 0, 0, 1])
    }

    fn put(&mut self) -> pb::PutRequest {
        let mut request = put(self.key(), self.value());
        let exists = self.state.keys.contains_key(&request.key);
        let per_mille = if exists { 150 } else { 10 };
        (request.ignore_value, request.ignore_lease) =
            (self.random.chance(per_mille), self.random.chance(per_mille));
        if request.ignore_value {
            request.value.clear();
        }
        let lease = self.lease();
        if !request.ignore_lease
            && self.random.chance(if self.state.leases.contains_key(&lease) { 300 } else { 20 })
        {
            request.lease = lease;
        }
        pb::PutRequest { prev_kv: self.random.chance(400), ..request }
    }

    pub(super) fn delete(&mut self) -> pb::DeleteRangeRequest {
        let (key, range_end) = match self.random.below(20) {
            // No client has keys there.
            0 => ("~".into(), "\0".into()),
            1..9 => (self.key(), Bytes::new()),
            _ => self.own_keys(),
        };
        pb::DeleteRangeRequest { key, range_end, prev_kv: self.random.chance(500) }
    }

    fn revision(&mut self) -> i64 {
        let State { revision, compacted, .. } = *self.state;
        match self.random.below(10) {
            0 => self.near(compacted).max(1),
            1 => self.near(revision),
            2 if self.random.chance(300) => FUTURE,
            _ => self.random.range(compacted.max(1)..revision + 1),
        }
    }

    /// A bound for a filter.
    fn bound(&mut self) -> i64 {
        let key = self.key();
        match (self.random.below(40), self.state.keys.get(&key)) {
            (0, _) => -1,
            (1..3, Some(pair)) => self.near(pair.mod_revision),
            (3..5, Some(pair)) => self.near(pair.create_revision),
            _ => 0,
        }
    }

    fn range(&mut self) -> pb::RangeRequest {
        let (key, range_end) = self.any_keys();
        let is_sorted = self.random.chance(500);
        pb::RangeRequest {
            key,
            range_end,
            limit: *self.random.pick(&[0, 0, 0, 0, 1, 1, 2, 2, 3, 5, -1]),
            revision: if self.random.chance(250) {
                self.revision()
            } else {
                -i64::from(self.random.chance(10))
            },
            sort_order: if is_sorted { self.random.range(0..3) } else { 0 },
            sort_target: if is_sorted { self.random.range(0..5) } else { 0 },
            serializable: self.random.chance(250),
            keys_only: self.random.chance(200),
            count_only: self.random.chance(100),
            min_mod_revision: self.bound(),
            max_mod_revision: self.bound(),
            min_create_revision: self.bound(),
            max_create_revision: self.bound(),
        }
    }

    fn compare(&mut self) -> pb::Compare {
        let (key, range_end) =
            if self.random.chance(350) { self.any_keys() } else { (self.key(), Bytes::new()) };
        let pairs: Vec<_> =
            self.state.keys.values().filter(|pair| contains(&key, &range_end, &pair.key)).collect();
        let pair = if pairs.is_empty() { Default::default() } else { (*self.random.pick(&pairs)).clone() };
        let target = self.random.range(0..5);
        // A few operands belong to another target.
        let target_union = match if self.random.chance(50) { self.random.range(0..6) } else { target } {
            0 => Some(TargetUnion::Version(self.near(pair.version))),
            1 => Some(TargetUnion::CreateRevision(self.near(pair.create_revision))),
            2 => Some(TargetUnion::ModRevision(self.near(pair.mod_revision))),
            3 if self.random.chance(500) && pair.value.len() < 100 => Some(TargetUnion::Value(pair.value)),
            3 => Some(TargetUnion::Value(self.value())),
            4 => Some(TargetUnion::Lease(self.near(pair.lease))),
            _ => None,
        };
        pb::Compare { result: self.random.range(0..4), target, key, range_end, target_union }
    }

    fn compares(&mut self) -> Vec<pb::Compare> {
        (0..*self.random.pick(&[0, 1, 1, 1, 2, 3])).map(|_| self.compare()).collect()
    }

    /// A transaction that changes no key twice.
    fn txn(&mut self, depth: u32, touched: &mut Touched) -> pb::TxnRequest {
        let mut otherwise = touched.clone();
        let (success, failure) = (self.branch(depth, touched), self.branch(depth, &mut otherwise));
        touched.puts.append(&mut otherwise.puts);
        touched.deletes.append(&mut otherwise.deletes);
        txn(self.compares(), success, failure)
    }

    fn branch(&mut self, depth: u32, touched: &mut Touched) -> Vec<Step> {
        let steps = self.random.below(u64::from(depth) + 4);
        let step = |_| match self.random.below(20) {
            0..8 => {
                let put = self.put();
                let is_deleted = touched.deletes.iter().any(|it| contains(&it.key, &it.range_end, &put.key));
                let is_free = !is_deleted && !touched.puts.contains(&put.key);
                touched.puts.extend(is_free.then(|| put.key.clone()));
                is_free.then_some(Step::RequestPut(put))
            }
            8..11 => {
                let delete = self.delete();
                let is_free = !touched.puts.iter().any(|key| contains(&delete.key, &delete.range_end, key));
                touched.deletes.extend(is_free.then(|| delete.clone()));
                is_free.then_some(Step::RequestDeleteRange(delete))
            }
            11..14 if depth > 0 => Some(Step::RequestTxn(self.txn(depth - 1, touched))),
            _ => Some(Step::RequestRange(self.range())),
        };
        (0..steps).filter_map(step).collect()
    }

    fn read_only_txn(&mut self) -> pb::TxnRequest {
        let serializable = self.random.chance(500);
        let mut reads = || -> Vec<Step> {
            let count = self.random.below(4);
            let mut read = |_| {
                let serializable = serializable != self.random.chance(200);
                let range = Step::RequestRange(pb::RangeRequest { serializable, ..self.range() });
                if self.random.chance(150) {
                    Step::RequestTxn(txn(self.compares(), vec![range], vec![]))
                } else {
                    range
                }
            };
            (0..count).map(&mut read).collect()
        };
        let (success, failure) = (reads(), reads());
        txn(self.compares(), success, failure)
    }

    /// Two changes of the same key, or of neighbours, at any depth and in either branch.
    fn overlapping_txn(&mut self) -> pb::TxnRequest {
        let key = self.key();
        let first = Step::RequestPut(put(key.clone(), self.value()));
        let second = match self.random.below(4) {
            0 => Step::RequestPut(put(key.clone(), self.value())),
            1 => Step::RequestPut(pb::PutRequest { ignore_value: true, ..put(key.clone(), "") }),
            2 => Step::RequestDeleteRange(self.delete()),
            _ => {
                Step::RequestDeleteRange(pb::DeleteRangeRequest { prev_kv: true, ..delete(key.clone(), "") })
            }
        };
        let mut nest = |step| match self.random.below(5) {
            0 | 1 => step,
            2 => Step::RequestTxn(txn(vec![], vec![], vec![step])),
            // A nested delete may follow a nested put. If the key is new, the revision would then have no change at all.
            _ => {
                let target_union = Some(TargetUnion::Version(0));
                let result = pb::compare::CompareResult::Greater.into();
                let exists = pb::Compare { key: key.clone(), result, target_union, ..Default::default() };
                Step::RequestTxn(txn(vec![exists], vec![step], vec![]))
            }
        };
        let mut steps = vec![nest(first), nest(second)];
        self.random.shuffle(&mut steps);
        steps.push(Step::RequestRange(get(key)));
        Self::either(self.random.chance(800), steps)
    }

    fn either(is_success: bool, steps: Vec<Step>) -> pb::TxnRequest {
        if is_success { txn(vec![], steps, vec![]) } else { txn(vec![], vec![], steps) }
    }

    /// A request with one defect, or just within a limit.
    fn invalid(&mut self) -> Request {
        let (key, beyond) = (self.key(), usize::from(self.random.chance(700)));
        let long = |bytes| Bytes::from([&key[..], &vec![b'z'; bytes + beyond - key.len()]].concat());
        let count = Step::RequestRange(pb::RangeRequest { count_only: true, ..get(key.clone()) });
        let step = match self.random.below(14) {
            0 => Step::RequestRange(pb::RangeRequest { key: Bytes::new(), ..self.range() }),
            1 => Step::RequestPut(put(Bytes::new(), "x")),
            2 => Step::RequestDeleteRange(delete(Bytes::new(), "")),
            3 => Step::RequestPut(pb::PutRequest { ignore_value: true, ..put(key, "x") }),
            4 => Step::RequestPut(pb::PutRequest { ignore_lease: true, lease: 1, ..put(key, "x") }),
            5 => Step::RequestRange(pb::RangeRequest { sort_order: 3, ..get(key) }),
            6 => Step::RequestRange(pb::RangeRequest { sort_target: 5, ..get(key) }),
            7 => {
                let (result, target, key) =
                    self.random.pick(&[(4, 0, "m/a"), (0, 5, "m/a"), (0, 0, "")]).to_owned();
                let compare = pb::Compare { result, target, key: key.into(), ..Default::default() };
                Step::RequestTxn(txn(vec![compare], vec![], vec![]))
            }
            8 => Step::RequestTxn(pb::TxnRequest {
                failure: vec![pb::RequestOp::default()],
                ..Default::default()
            }),
            9 => {
                let compare = pb::Compare { key, ..Default::default() };
                Step::RequestTxn(txn(vec![compare; TXN_OPERATIONS_MAX - 1 + beyond], vec![], vec![]))
            }
            10 => Step::RequestTxn(Self::either(
                self.random.chance(500),
                vec![count; TXN_OPERATIONS_MAX + beyond],
            )),
            11 if self.profile.has_fast_network => Step::RequestRange(get(long(KEY_BYTES_MAX))),
            12 if self.profile.has_fast_network && beyond > 0 => {
                Step::RequestPut(put(long(KEY_BYTES_MAX), "x"))
            }
            13 if self.profile.has_fast_network && self.random.chance(100) => {
                let range_end = long(REQUEST_BYTES_MAX - key.len());
                Step::RequestRange(pb::RangeRequest { range_end, ..get(key) })
            }
            _ => Step::RequestRange(pb::RangeRequest { revision: -1, ..get(key) }),
        };
        match step {
            step if self.random.chance(400) => {
                Request::Txn(Self::either(self.random.chance(500), vec![step]))
            }
            Step::RequestRange(range) => Request::Range(range),
            Step::RequestPut(put) => Request::Put(put),
            Step::RequestDeleteRange(delete) => Request::Delete(delete),
            Step::RequestTxn(txn) => Request::Txn(txn),
        }
    }

    /// Writes many keys or a large value, or removes them again.
    fn large(&mut self) -> Request {
        let is_large =
            |key: &[u8]| self.state.keys.get(key).is_some_and(|pair| pair.value.len() >= LARGE_BYTES);
        if !self.profile.has_large_state {
            Request::Put(self.put())
        } else if let Some(key) = KEYS.into_iter().find(|key| is_large(key)) {
            Request::Put(pb::PutRequest { prev_kv: true, ..put(key.into(), "x") })
        } else if self.state.keys.keys().any(|key| key.starts_with(BULK.0.as_bytes())) {
            Request::Delete(pb::DeleteRangeRequest { prev_kv: true, ..delete(BULK.0.into(), BULK.1) })
        } else if self.random.chance(300) {
            let value = value_of(self.random.range(0..8), LARGE_BYTES as u32);
            Request::Put(put(self.key(), value))
        } else {
            let (count, lease) = (self.random.between(20, 120), self.put().lease);
            let key = |number: u64| format!("{}{}", BULK.0, number * 37 % 127).into();
            let puts =
                (0..count).map(|it| Step::RequestPut(pb::PutRequest { lease, ..put(key(it), self.value()) }));
            Request::Txn(txn(vec![], puts.collect(), vec![]))
        }
    }

    pub(super) fn about_leases(&mut self) -> Request {
        let lease = if self.random.chance(800) { self.lease() } else { self.random.range(-1..4) };
        match self.random.below(17) {
            12..17 => Request::Put(pb::PutRequest { lease, ..put(self.key(), self.value()) }),
            0..4 => Request::Grant {
                lease: *self.random.pick(&LEASES),
                ttl: *self.random.pick(&[-1, 1, 2, 2, 2, 3, TTL_MAX + 1]),
            },
            4..6 => Request::Revoke { lease },
            6..8 => Request::KeepAlive { lease },
            8..=10 => Request::TimeToLive { lease, keys: self.random.chance(800) },
            _ => Request::Leases,
        }
    }

    pub(super) fn compact(&mut self) -> Request {
        let revision = match self.random.below(6) {
            0 => FUTURE,
            1 => self.state.compacted,
            _ => self.state.revision - self.random.range(0..10),
        };
        Request::Compact { revision: revision.max(1) }
    }

    pub(super) fn watch(&mut self) -> pb::WatchCreateRequest {
        let (key, mut range_end) = self.own_keys();
        if range_end <= key {
            range_end.clear();
        }
        let back = self.random.range(0..30);
        let start_revision = if self.random.chance(500) { (self.state.revision - back).max(1) } else { 0 };
        pb::WatchCreateRequest { key, range_end, start_revision, ..Default::default() }
    }
}
