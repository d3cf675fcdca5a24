//! The model's whole state, and what each request does to it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use etcd::proto::etcdserverpb::request_op::Request as Step;
use etcd::proto::etcdserverpb::{self as pb};

use super::keys::{Execution, Keys};
use super::message::{Error, LEASES, Request, Response, UsersChange, steps};
use super::users::Users;

/// Shorter leases get this many seconds.
const TTL_MIN: i64 = 2;

/// Cheap to clone: states share what has not changed.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct State {
    pub(super) revision: i64,
    pub(super) compacted: i64,
    pub(super) keys: Arc<Keys>,
    /// The keys that `revision` has changed, in order.
    pub(super) changed: Arc<[Bytes]>,
    /// The time to live of each lease, in seconds.
    pub(super) leases: Arc<BTreeMap<i64, i64>>,
    pub(super) alarms: BTreeSet<u64>,
    pub(super) users: Arc<Users>,
}

impl Default for State {
    fn default() -> Self {
        Self {
            revision: 1,
            compacted: 0,
            keys: Arc::default(),
            changed: Arc::default(),
            leases: Arc::default(),
            alarms: BTreeSet::new(),
            users: Arc::default(),
        }
    }
}

/// Whether an alarm refuses the request.
fn needs_space(request: &Request) -> bool {
    fn puts(txn: &pb::TxnRequest) -> bool {
        steps(txn).any(|step| match step {
            Step::RequestTxn(txn) => puts(txn),
            step => matches!(step, Step::RequestPut(_)),
        })
    }
    use UsersChange::{AddRole, AddUser, GrantPermission};
    match request {
        Request::Txn(txn) => puts(txn),
        Request::Change(change) => matches!(change, AddUser { .. } | AddRole { .. } | GrantPermission { .. }),
        request => matches!(request, Request::Put(_) | Request::Grant { .. }),
    }
}

impl State {
    /// Executes a valid request of a caller who has the right. Returns the response and the next state. `past` has the keys
    /// at each revision.
    pub(super) fn execute(&self, request: &Request, past: &[Arc<Keys>]) -> Result<(Response, Self), Error> {
        if !self.alarms.is_empty() && needs_space(request) {
            return Err(Error::NO_SPACE);
        }
        let mut next = self.clone();
        let mut execution = Execution::new(&past[..=self.revision as usize], self.compacted, &self.leases);
        let response = match *request {
            Request::Range(ref range) => Response::Range(execution.range(range)?),
            Request::Put(ref put) => {
                // Outside of transactions, a missing lease is reported before a missing key.
                execution.check_lease(put.lease)?;
                Response::Put(execution.put(put)?)
            }
            Request::Delete(ref delete) => Response::Delete(execution.delete(delete)),
            Request::Txn(ref txn) => Response::Txn(execution.txn(txn)?),
            Request::Compact { revision } if revision <= self.compacted => return Err(Error::COMPACTED),
            Request::Compact { revision } if revision > self.revision => return Err(Error::FUTURE),
            Request::Compact { revision } => {
                next.compacted = revision;
                Response::Empty
            }
            Request::Grant { lease, ttl } => {
                if Arc::make_mut(&mut next.leases).insert(lease, ttl.max(TTL_MIN)).is_some() {
                    return Err(Error::precondition("lease already exists"));
                }
                next.lease(lease, false)
            }
            Request::Revoke { lease } => {
                Arc::make_mut(&mut next.leases).remove(&lease).ok_or(Error::LEASE_NOT_FOUND)?;
                execution.revoke(lease);
                Response::Empty
            }
            Request::KeepAlive { lease } => self.lease(lease, false),
            Request::TimeToLive { lease, keys } => self.lease(lease, keys),
            Request::Leases => {
                Response::Leases(self.leases.keys().copied().filter(|id| LEASES.contains(id)).collect())
            }
            Request::Alarm { member, is_on } => {
                let was_on = if is_on { !next.alarms.insert(member) } else { next.alarms.remove(&member) };
                Response::Alarms(if is_on || was_on { vec![member] } else { vec![] })
            }
            Request::Change(ref change) => {
                next.users = Arc::new(self.users.after(change)?);
                Response::Empty
            }
            Request::Query(ref query) => self.users.query(query)?,
            Request::Login { ref name, password } => {
                self.users.login(name, password).map(|_| Response::Empty)?
            }
            Request::Watch(_) | Request::Admin { .. } => Response::Empty,
        };
        if !execution.changed.is_empty() {
            (next.revision, next.keys, next.changed) =
                (execution.revision(), execution.keys, execution.changed.into());
        }
        Ok((response, next))
    }

    fn lease(&self, lease: i64, with_keys: bool) -> Response {
        let leased = self.keys.values().filter(|pair| with_keys && lease != 0 && pair.lease == lease);
        let keys = leased.map(|pair| pair.key.clone()).collect();
        Response::Lease { lease, ttl: self.leases.get(&lease).copied().unwrap_or(0), keys }
    }
}
