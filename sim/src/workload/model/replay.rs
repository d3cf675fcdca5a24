//! Replays the committed log on the model. The result is the state after each entry.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use etcd::proto::etcdserverpb::request_op::Request as Step;
use etcd::proto::etcdserverpb::{self as pb};
use kv::command::{Command, CommandBody, SessionStamp};
use kv::state_machine::command_of;
use raft::core::{Entry, Payload};

use super::commands;
use super::keys::Keys;
use super::message::{Error, Request, steps};
use super::state::State;
use super::users::Caller;
use crate::scenario::WorkloadScenario;

/// The model cannot compute the ids that the store chooses for leases. It takes an id from this one on for such a lease when
/// it first sees it. Clients choose smaller ones.
pub(super) const CHOSEN_LEASE_MIN: i64 = 1 << 32;

/// A chosen id has the index of the entry before the grant, in 36 bits above these.
const LEASE_HASH_BITS: u32 = 26;

/// The first bytes of the entries that are no commands.
const RAISE: u8 = 2;
const LEASE_CHECKPOINTS: u8 = 3;

/// An operation, its caller and its outcome.
type Executed = (Caller, Request, Result<(), Error>);

/// The model after one entry.
#[derive(Clone, Default)]
pub(super) struct Point {
    pub(super) state: State,
    /// How many leases exist whose ids the store has chosen, and no entry has named yet.
    pub(super) unnamed_leases: usize,
    pub(super) cluster_time_ms: u64,
    /// The cluster version, or 0 until it is first raised.
    pub(super) version: u32,
    /// The operation in the entry and its outcome, unless a session has answered it.
    pub(super) executed: Option<Arc<Executed>>,
}

/// The model after each entry of a log.
pub struct Replay {
    /// By log index.
    pub(super) points: Vec<Point>,
    /// The keys at each revision.
    pub(super) past: Vec<Arc<Keys>>,
    /// The log index of each revision.
    pub(super) indexes: Vec<usize>,
    sessions: Sessions,
    seen_leases: BTreeSet<i64>,
    /// The first entry that is not the one which the clients' cluster had.
    changed_from: Option<u64>,
}

impl Replay {
    pub fn new(workload: &WorkloadScenario) -> Self {
        let sessions = Sessions {
            open: BTreeMap::new(),
            sessions_max: workload.sessions_max as usize,
            responses_max: workload.responses_max as usize,
        };
        Self {
            points: vec![Point::default()],
            past: vec![Arc::default(); 2],
            indexes: vec![0; 2],
            sessions,
            seen_leases: BTreeSet::new(),
            changed_from: None,
        }
    }

    /// Says that a recovery has left out this entry. The id that the store chooses for a lease depends on all earlier entries, so the
    /// ids that clients got for later leases name none.
    pub fn leave_out(&mut self, index: u64) {
        self.changed_from.get_or_insert(index);
    }

    /// The index of the last entry.
    pub const fn end(&self) -> usize {
        self.points.len() - 1
    }

    pub(super) fn newest(&self) -> &State {
        &self.points[self.end()].state
    }

    pub fn apply(&mut self, entry: &Entry) {
        let mut point = Point { executed: None, ..self.points[self.end()].clone() };
        let payload = if let Payload::Command(payload) = &entry.payload { &payload[..] } else { &[] };
        if let [RAISE, version, ..] = payload {
            point.version = point.version.max((*version).into());
        } else if let [LEASE_CHECKPOINTS, rest @ ..] = payload
            && let Ok(((term, cluster_time_ms), _)) = postcard::take_from_bytes::<(u64, u64)>(rest)
            && term == entry.term.0
        {
            point.cluster_time_ms = point.cluster_time_ms.max(cluster_time_ms);
        } else if let Payload::Command(payload) = &entry.payload
            && let Some(Command { cluster_time_ms, body }) = command_of(payload)
        {
            point.cluster_time_ms = point.cluster_time_ms.max(cluster_time_ms);
            if self.sessions.admit(&body, entry.index.0, point.cluster_time_ms)
                && let CommandBody::Operate { caller, operation, .. } = body
            {
                let (caller, request) = (commands::caller(caller), commands::request(operation));
                let outcome = self.execute(&mut point, &caller, &request);
                point.executed = Some(Arc::new((caller, request, outcome)));
            }
        }
        if point.state.revision as usize == self.past.len() {
            self.past.push(Arc::clone(&point.state.keys));
            self.indexes.push(self.points.len());
        }
        self.points.push(point);
    }

    fn execute(&mut self, point: &mut Point, caller: &Caller, request: &Request) -> Result<(), Error> {
        let Point { state, unnamed_leases, .. } = point;
        let named = match request {
            Request::Grant { lease: 0, .. } => {
                state.users.authorize(caller, request, &state.keys)?;
                state.execute(request, &self.past)?;
                *unnamed_leases += 1;
                return Ok(());
            }
            Request::Grant { lease, .. } => {
                self.seen_leases.insert(*lease);
                Vec::new()
            }
            Request::Put(put) => vec![put.lease],
            Request::Revoke { lease } => vec![*lease],
            Request::Txn(txn) => leases_of(txn),
            _ => Vec::new(),
        };
        let is_granted =
            |id: i64| self.changed_from.is_none_or(|from| (id as u64 >> LEASE_HASH_BITS) % (1 << 36) < from);
        for lease in named
            .into_iter()
            .filter(|id| *id >= CHOSEN_LEASE_MIN && is_granted(*id) && self.seen_leases.insert(*id))
        {
            Arc::make_mut(&mut state.leases).insert(lease, 0);
            *unnamed_leases = unnamed_leases.saturating_sub(1);
        }
        state.users.authorize(caller, request, &state.keys)?;
        *state = state.execute(request, &self.past)?.1;
        Ok(())
    }
}

fn leases_of(txn: &pb::TxnRequest) -> Vec<i64> {
    let leases = steps(txn).flat_map(|step| match step {
        Step::RequestPut(put) => vec![put.lease],
        Step::RequestTxn(txn) => leases_of(txn),
        _ => Vec::new(),
    });
    leases.collect()
}

/// The model of sessions (§6.3). It decides which commands are executed, and keeps no responses.
struct Sessions {
    open: BTreeMap<u64, Session>,
    sessions_max: usize,
    responses_max: usize,
}

#[derive(Default)]
struct Session {
    ttl_ms: u64,
    /// The log index and the cluster time of its last command.
    active: (u64, u64),
    acked_below: u64,
    done: BTreeSet<u64>,
}

impl Sessions {
    /// Whether the command is an operation that is executed.
    fn admit(&mut self, body: &CommandBody, index: u64, now_ms: u64) -> bool {
        self.open.retain(|_, session| now_ms - session.active.1 <= session.ttl_ms);
        let active = (index, now_ms);
        match *body {
            CommandBody::OpenSession { ttl_ms } => {
                let idle_longest = self.open.iter().min_by_key(|(_, it)| it.active).map(|(id, _)| *id);
                if let Some(id) = idle_longest.filter(|_| self.open.len() >= self.sessions_max) {
                    self.open.remove(&id);
                }
                self.open.insert(index, Session { ttl_ms, active, ..Session::default() });
            }
            CommandBody::KeepAlive { session } => {
                self.open.entry(session.0).and_modify(|session| session.active = active);
            }
            CommandBody::CloseSession { session } => _ = self.open.remove(&session.0),
            CommandBody::Operate { stamp: None, .. } => return true,
            CommandBody::Operate { stamp: Some(SessionStamp { session, request, acked_below }), .. } => {
                let Some(session) = self.open.get_mut(&session.0) else { return false };
                (session.active, session.acked_below) = (active, session.acked_below.max(acked_below));
                session.done = session.done.split_off(&session.acked_below);
                let is_full = session.done.len() >= self.responses_max && request > session.acked_below;
                return request >= session.acked_below && !is_full && session.done.insert(request);
            }
        }
        false
    }
}
