//! The replicated state of a cluster that follows a *source*: another store with etcd's API (docs/adr/0030).
//!
//! ```text
//!        Follow              Cut           Promote, with fronts              Finish
//!   Own ───────► Following ──────► Cutting ────────────────────► Mirroring ────────► TookOver
//!                 ▲ ▲  │            │  │                           │  ▲                ▲  ▲
//!                 │ └──┼─ CallOff ──┘  └── Promote, with a fence ──┼──┼────────────────┘  │
//!                 │    └─ Force ───────────────────────────────────┼──┼───────────────────┘
//!                 │                                         Return ▼  │ CallOff
//!                 └───────────────── Demote ─────────────────── Returning
//! ```
//!
//! A [recovery](crate::recovery) leaves the source, but never changes which side takes writes: it leads to `TookOver` or `Stranded`.
//! A source that loses revisions leads to `Stranded` too.
//!
//! Each change of the phase begins a new *turn*. An [`Event`] names the turn in which it was decided, and has no effect in another.
//! So of a promotion and its cancellation, exactly one happens. A [`Batch`] names the revision that it continues. So a retry is
//! harmless, and a gap shows.
//!
//! This module has no I/O. The task that proposes the entries is in the crate `raftkv-etcd`.

#![cfg_attr(not(test), warn(clippy::unwrap_used, clippy::expect_used, clippy::indexing_slicing))]

mod batch;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use bytes::Bytes;
use raft::core::{Growth, NodeId};
use serde::{Deserialize, Serialize};

use crate::auth::Auth;
use crate::command::{LeaseId, Operation, Revision};

pub use batch::{Batch, Change, Changes, Replay};

/// The first byte of the entry. It needs cluster version 4.
const FORMAT: u8 = 10;

/// What clients are told, after [`REFUSED`](crate::command::REFUSED).
pub const NO_WRITES: &str =
    "this cluster takes no writes, because another store does; `raftkv status` says which";
/// See [`NO_WRITES`].
pub const NO_USER_CHANGES: &str = "users and roles cannot change while the way back is open; run `raftkv cut finish` or `raftkv cut back` first";
/// See [`NO_WRITES`].
pub const NOT_CURRENT: &str = "this cluster is a copy of another store, and cannot confirm that it is current; a serializable read needs no confirmation";
/// See [`NO_WRITES`].
pub const LOADING: &str = "this cluster is loading a snapshot of the store that it follows; try again later";

/// Ends the error of a member that cannot take its part.
pub const NO_SOURCE: &str = "runs without --source";

/// Which side takes writes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Phase {
    /// The cluster has never followed a source.
    #[default]
    Own,
    /// The source takes writes, and this cluster copies them.
    Following,
    /// The source is being closed to writes.
    Cutting(Via),
    /// This cluster takes writes, and replays them into the source.
    Mirroring,
    /// This cluster takes no more writes, and the source gets the last ones.
    Returning,
    /// This cluster takes writes, and has left its source.
    TookOver,
    /// This cluster cannot follow its source any more. It keeps what it has, and takes no writes until [`Event::Force`].
    Stranded,
}

/// How a source is closed to writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Via {
    /// Its clients reach it only through the fronts of this cluster's members.
    Fronts,
    /// It is a cluster of raftkv, and accepts a [`Fence`].
    Fence,
}

/// A standby's request that its source takes no more writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Fence {
    /// The standby's id in etcd's API.
    pub by: u64,
    /// The standby's turn.
    pub turn: u64,
}

/// What a cluster knows about its source, and about its standbys.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FollowState {
    /// The phase.
    pub phase: Phase,
    /// How often the phase has changed.
    pub turn: u64,
    /// The source's cluster id in etcd's API; 0 without one, and after a recovery.
    pub source: u64,
    /// Why this turn has begun, if something failed.
    pub failure: String,
    /// Identifies the source's users and roles that were copied last.
    pub users: Option<u64>,
    /// The history up to here has gaps. Until this revision is reached, the keys are partly old and partly new.
    pub gap_end: Revision,
    /// The revision of the pair without a key that `etcdutl snapshot restore --bump-revision` has left in the source. etcd hashes it.
    pub blank: Option<Revision>,
    /// Set while a standby forbids writes.
    pub fence: Option<Fence>,
    /// From a cut until the way back ends or is taken: the client URLs of the source, each with the member whose front stands there.
    pub fronts: Vec<(NodeId, String)>,
    /// For each standby, the turn up to which it has given up its fences. A request for one can arrive late.
    lifted: BTreeMap<u64, u64>,
}

/// A log entry.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Step {
    /// Copies revisions of the source.
    Copy(Batch),
    /// Has an effect only in this turn.
    InTurn(u64, Event),
    /// Closes this cluster to writes.
    Fence(Fence),
    /// Ends the fences of a standby up to its turn.
    Lift(Fence),
}

/// What the leader has decided.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Event {
    /// Begins to follow the source with this id. The cluster must be empty, or that source must have fenced it.
    Follow(u64),
    /// The source is compacted up to this revision.
    Compact(Revision),
    /// Leases of the source with their times to live in milliseconds, or `None` for those that have ended.
    Leases(Vec<(LeaseId, Option<u64>)>),
    /// The source's users and roles, and what identifies them.
    Users(Box<Auth>, u64),
    /// Begins a cut.
    Cut(Via),
    /// The source has ended at this revision.
    Promote(Revision),
    /// Takes writes without the consent of the other side. The revision jumps.
    Force,
    /// Begins the return to the source.
    Return,
    /// The source has everything up to this revision.
    Demote(Revision),
    /// Gives up a cut or a return, for this reason.
    CallOff(String),
    /// Ends the way back, for this reason or at the operator's wish.
    Finish(String),
    /// See [`FollowState::fronts`].
    Fronts(Vec<(NodeId, String)>),
    /// Stops following, for this reason.
    Strand(String),
}

impl FollowState {
    /// The state of a cluster that was restored from etcd's database.
    pub(crate) fn with_blank(blank: Option<Revision>) -> Self {
        Self { blank, ..Self::default() }
    }

    /// The state of the cluster that is recovered from this one. Its revision jumps, so it can neither follow nor replay.
    pub(crate) fn recovered(&self) -> Self {
        let (phase, failure) = match self.phase {
            _ if raft::mutant!("recovered-copy-writes") => return Self::default(),
            Phase::Returning => (
                Phase::Stranded,
                "it was recovered during `cut back`. Unless that had ended, the source lacks its last writes, so keep its data",
            ),
            Phase::Cutting(_) => (
                Phase::Stranded,
                "it was recovered during a switch. If that had ended, the source is closed to writes, and lacks those that followed",
            ),
            _ if !self.takes_writes() => {
                (Phase::Stranded, "it was recovered while another store took the writes")
            }
            Phase::Own => return Self::default(),
            Phase::Mirroring => (Phase::TookOver, "this cluster was recovered"),
            _ => (Phase::TookOver, ""),
        };
        Self { phase, turn: self.turn + 1, failure: failure.to_owned(), ..Self::default() }
    }

    /// Whether another store may have newer writes.
    #[must_use]
    pub const fn is_copy(&self) -> bool {
        matches!(self.phase, Phase::Following | Phase::Cutting(_) | Phase::Stranded) || self.fence.is_some()
    }

    /// Whether the cluster neither takes writes nor copies those of another store.
    #[must_use]
    pub const fn is_closed(&self) -> bool {
        self.fence.is_some() || matches!(self.phase, Phase::Stranded)
    }

    /// Whether clients may write. Otherwise leases are neither renewed nor expired.
    #[must_use]
    pub const fn takes_writes(&self) -> bool {
        !self.is_copy() && !matches!(self.phase, Phase::Returning)
    }

    /// Whether the keys at this revision are no state that the source ever had.
    #[must_use]
    pub const fn is_loading(&self, revision: Revision) -> bool {
        revision < self.gap_end
    }

    /// Whether the keys and users at this revision are a state that the source has had. An old site has one before its first snapshot.
    #[must_use]
    pub const fn is_whole(&self, revision: Revision) -> bool {
        !self.is_loading(revision) && (self.users.is_some() || revision > 1)
    }

    /// Why an operation is refused, if it is.
    pub(crate) fn refusal(&self, operation: &Operation) -> Option<&'static str> {
        match operation {
            _ if !self.takes_writes() && !raft::mutant!("follower-writes") => Some(NO_WRITES),
            Operation::Auth(_) if self.phase == Phase::Mirroring => Some(NO_USER_CHANGES),
            _ => None,
        }
    }

    /// The state after a step at `revision`. `None` if the step has no effect.
    pub(crate) fn after(&self, step: &Step, revision: Revision) -> Option<Self> {
        let mut next = self.clone();
        match step {
            Step::Copy(batch) => {
                let follows =
                    matches!(self.phase, Phase::Following | Phase::Cutting(_)) && self.users.is_some();
                let continues = batch.after == revision && batch.fault().is_none();
                if !follows || !continues || (self.is_loading(revision) && batch.gap_end < self.gap_end) {
                    return None;
                }
                (next.gap_end, next.blank) = (self.gap_end.max(batch.gap_end), batch.blank.or(self.blank));
            }
            Step::InTurn(turn, event) if *turn == self.turn => next.carry_out(event, revision)?,
            Step::InTurn(..) => return None,
            Step::Fence(fence) => {
                let is_late = self.lifted.get(&fence.by).is_some_and(|lifted| fence.turn <= *lifted);
                let is_free = self.fence.is_none_or(|old| old.by == fence.by && old.turn <= fence.turn);
                if is_late || !is_free || !matches!(self.phase, Phase::Own | Phase::TookOver) {
                    return None;
                }
                next.fence = Some(*fence);
            }
            Step::Lift(fence) => next.lift(*fence),
        }
        Some(next)
    }

    fn lift(&mut self, Fence { by, turn }: Fence) {
        self.fence.take_if(|fence| fence.by == by && fence.turn <= turn);
        let lifted = self.lifted.entry(by).or_default();
        *lifted = turn.max(*lifted);
    }

    fn carry_out(&mut self, event: &Event, revision: Revision) -> Option<()> {
        use Phase::{Cutting, Following, Mirroring, Own, Returning, Stranded, TookOver};
        let is_whole = self.is_whole(revision);
        self.phase = match (self.phase, event) {
            (Following | Cutting(_), Event::Compact(_) | Event::Leases(_)) => return Some(()),
            (Mirroring | Returning, Event::Compact(_)) => return Some(()),
            (Following, Event::Users(_, identity)) => {
                self.users = Some(*identity);
                return Some(());
            }
            (Following, Event::Fronts(fronts)) => {
                self.fronts.clone_from(fronts);
                return Some(());
            }
            (Following, Event::Strand(_)) if is_whole => Stranded,
            (Own | TookOver, Event::Follow(source)) => {
                let is_empty = self.phase == Own && revision == 1;
                self.fence.map_or(is_empty, |fence| fence.by == *source).then_some(())?;
                (self.source, self.users) = (*source, None);
                self.fence.into_iter().for_each(|fence| self.lift(fence));
                Following
            }
            (Following, Event::Cut(via)) if is_whole && self.users.is_some() => Cutting(*via),
            (Cutting(Via::Fronts), Event::Promote(last)) if *last == revision => Mirroring,
            (Cutting(Via::Fence), Event::Promote(last)) if *last == revision => TookOver,
            (Following, Event::Force) if is_whole => TookOver,
            (Stranded, Event::Force) => TookOver,
            (Own | TookOver, Event::Force) => {
                self.lift(self.fence?);
                TookOver
            }
            (Mirroring, Event::Return) => Returning,
            (Returning, Event::Demote(last)) if *last == revision => Following,
            (Cutting(_), Event::CallOff(_)) => Following,
            (Returning, Event::CallOff(_)) => Mirroring,
            (Mirroring | Returning, Event::Finish(_)) => TookOver,
            (TookOver, Event::Finish(why)) if why.is_empty() && !self.failure.is_empty() => TookOver,
            _ => return None,
        };
        self.turn += 1;
        if !matches!(self.phase, Cutting(_) | Mirroring | Returning) {
            self.fronts.clear();
        }
        self.failure = match event {
            Event::CallOff(why) | Event::Finish(why) | Event::Strand(why) => why.clone(),
            _ => String::new(),
        };
        Some(())
    }
}

impl Step {
    /// The payload of its entry.
    pub(crate) fn encode(&self) -> Bytes {
        match postcard::to_extend(self, vec![FORMAT]) {
            Ok(bytes) => bytes.into(),
            Err(error) => panic!("a step of following cannot be encoded: {error}"),
        }
    }

    /// `None` if the payload is something else.
    pub(crate) fn decode(payload: &[u8]) -> Option<Self> {
        match postcard::take_from_bytes(payload.strip_prefix(&[FORMAT])?) {
            Ok((step, [])) => Some(step),
            _ => None,
        }
    }

    /// A cut must be able to end on a full disk, and a full copy must get its source's deletes.
    pub(crate) fn growth(&self) -> Growth {
        match self {
            Self::Copy(batch) if !batch.makes_room() || raft::mutant!("full-copy-never-deletes") => {
                Growth::Grows
            }
            _ => Growth::Frees,
        }
    }
}
