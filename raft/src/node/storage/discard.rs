//! Decides when a member with a full disk discards its state, to fetch a smaller one (docs/adr/0006).
//!
//! The member with the smallest disk fills up first, while a quorum goes on. When the data is deleted later, that member has no room
//! for the entries that say so, nor for a snapshot beside its own state. Waiting does not end that. So it removes its store, its
//! snapshot and the confirmed part of its log, and continues like a member that has lost its store. It keeps its identity, its vote and the
//! end of its log, so it forgets no promise.
//!
//! It does that only if all of this holds:
//!
//! 1. It has lacked space for [`PATIENCE_TICKS`], in which it has completed no snapshot, and has received or loaded none.
//! 2. A majority of the voters, without it, hold an intact state with all entries that it had committed half a second before it asked.
//!    While clients write, it has later ones too, and its log keeps those.
//! 3. Each of them has lately verified its snapshot, with all values. Otherwise unnoticed damage could leave this member with the last
//!    copy. Values that were written since shortly before its first question are too new for that snapshot, and are not read.
//! 4. A copy of their state would leave it enough space for writes. That copy must be clearly smaller than its own files, unless
//!    it needs a snapshot anyway, which does not fit beside them.
//!
//! The store goes first, then the snapshot, then the log. In any other order, a crash could leave a store that fills the disk and that
//! no log continues. Only if another program has taken the last bytes, the snapshot and the log go first, because the empty store that
//! replaces the old one needs their space.
//!
//! After a crash, the confirmation has expired, and a snapshot, a log or a lost store that is left may hold the last copies. So they
//! stay. If the next state does not fit beside them, the member asks the voters again.
//!
//! A member that lacks space confirms nothing. So members that decide at the same time do not count on each other.

use std::collections::BTreeMap;

use crate::core::{Configuration, Index, NodeId, Space};

use super::space::SpaceWatch;

/// How long a member lacks space before it asks the voters, and again between two questions.
const PATIENCE_TICKS: u32 = 500;
/// For how long a verified snapshot counts. The member that has asked for it asks again meanwhile.
pub(crate) const VERIFIED_TICKS: u32 = 3 * PATIENCE_TICKS;
/// For how long a confirmation is valid.
const CONFIRMED_TICKS: u32 = 50;
/// How long the voters get to apply an entry, before the member asks them for it.
const APPLY_TICKS: u32 = 50;
/// A discard must free at least this part of the member's files. Otherwise the next few writes would fill the disk again.
const FREED_PART_MIN: u64 = 8;

/// What a member with an intact state and ample space says about that state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct IntactState {
    pub(crate) applied: Index,
    /// The disk space that a copy takes, as a store and as a snapshot.
    pub(crate) copy_bytes: u64,
    /// The cleanup reserve that comes with it.
    pub(crate) cleanup_bytes: u64,
    /// The last entry of a snapshot that it has lately read whole, and found intact. Otherwise zero.
    pub(crate) verified: Index,
}

/// The member that lacks space.
pub(super) struct FullMember {
    pub(super) id: NodeId,
    /// The voters must have applied this entry.
    pub(super) applied_min: Index,
    /// What a discard would free.
    pub(super) own_bytes: u64,
    pub(super) free_bytes: u64,
    pub(super) low_bytes: u64,
    /// Whether it has had to refuse a snapshot.
    pub(super) needs_snapshot: bool,
}

impl FullMember {
    /// Checks rules 2 and 4.
    pub(super) fn confirmation(
        &self,
        voters: &Configuration,
        states: &BTreeMap<NodeId, IntactState>,
    ) -> Option<Confirmation> {
        let mut confirming = states.clone();
        confirming.retain(|id, state| {
            *id != self.id && state.applied >= self.applied_min && self.is_relieved_by(state)
        });
        let copy_bytes = confirming.values().map(|state| state.copy_bytes).max()?;
        let through = confirming.values().map(|state| state.applied).min()?;
        let is_majority =
            voters.is_quorum(&confirming.into_keys().collect()) || crate::mutant!("discard-unconfirmed");
        is_majority.then_some(Confirmation { through, copy_bytes })
    }

    fn is_relieved_by(&self, state: &IntactState) -> bool {
        let needed_bytes =
            state.copy_bytes.saturating_add(state.cleanup_bytes).saturating_add(self.low_bytes);
        let fits = self.free_bytes.saturating_add(self.own_bytes) >= needed_bytes;
        let is_smaller = self.own_bytes.saturating_sub(state.copy_bytes) > self.own_bytes / FREED_PART_MIN;
        fits && (is_smaller || self.needs_snapshot)
    }
}

/// What a majority of the voters has confirmed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Confirmation {
    /// They have applied the entries up to here. Later ones must not be discarded.
    pub(crate) through: Index,
    /// The disk space for a copy of their state.
    pub(super) copy_bytes: u64,
}

/// What a member does next about its lack of space.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Due {
    Nothing,
    AskVoters,
    Discard(Confirmation),
}

/// How far a member has come toward a discard.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct DiscardTimer {
    /// For how long it has lacked space.
    ticks: u32,
    /// With the tick at which it expires.
    confirmation: Option<(Confirmation, u32)>,
    /// The commit index a moment before the last question. While clients write, no answer reaches the current one.
    /// Each snapshot restarts this timer, so no snapshot has taken later entries out of the log.
    pub(super) earlier_commit: Option<Index>,
    /// The entry that the voters' verified snapshots must have: `earlier_commit` when the member first asked for that. It does not
    /// follow later commits, or a long verification would never count.
    pub(super) must_be_verified: Option<Index>,
}

impl DiscardTimer {
    /// Counts a tick at which the member lacks space. `is_busy`: a worker uses the state.
    pub(super) fn tick(&mut self, commit: Index, is_busy: bool) -> Due {
        self.ticks = self.ticks.saturating_add(1);
        if self.ticks % PATIENCE_TICKS == PATIENCE_TICKS - APPLY_TICKS
            || crate::mutant!("discard-chases-commit")
        {
            self.earlier_commit = Some(commit);
        }
        match self.confirmation {
            Some((confirmation, expiry)) if self.ticks < expiry && !is_busy => Due::Discard(confirmation),
            _ if crate::mutant!("full-member-stays-full") => Due::Nothing,
            _ if self.ticks.is_multiple_of(PATIENCE_TICKS) => Due::AskVoters,
            _ => Due::Nothing,
        }
    }

    /// Whether the voters were asked exactly once since the member began to lack space.
    pub(super) const fn has_asked_once(&self) -> bool {
        self.ticks / PATIENCE_TICKS == 1
    }

    /// The member has space, or one of its jobs has worked on that.
    pub(super) fn restart(&mut self) {
        *self = Self::default();
    }

    /// A snapshot is being written, so this tick is not counted. A confirmation would then not expire in time. So it is dropped, and
    /// the voters are asked again at the next tick that counts.
    pub(super) fn pause(&mut self, commit: Index) {
        if let Some((confirmation, _)) = self.confirmation.take() {
            self.earlier_commit = Some(commit.min(confirmation.through));
            let next_question = self.ticks.next_multiple_of(PATIENCE_TICKS);
            self.ticks = next_question - 1;
        }
    }

    /// The voters have confirmed. That counts only if the member has lacked space since it asked.
    pub(super) const fn confirm(&mut self, confirmation: Confirmation) {
        if self.ticks >= PATIENCE_TICKS {
            self.confirmation = Some((confirmation, self.ticks.saturating_add(CONFIRMED_TICKS)));
        }
    }
}

/// The state that replaces a discarded one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum NextState {
    /// Its snapshot and its store will take this much space.
    Awaited { copy_bytes: u64 },
    /// Its snapshot is on the disk, and loading that takes this much space.
    Arrived { load_bytes: u64 },
}

impl NextState {
    /// What a measurement counts as used. A load asks for its space by itself.
    pub(super) const fn awaited_bytes(self) -> u64 {
        match self {
            Self::Awaited { copy_bytes } => copy_bytes,
            Self::Arrived { .. } => 0,
        }
    }

    /// Whether new entries could take the space of this state. Otherwise the member takes them, because a majority may need it.
    pub(super) fn needs_the_free_space(self, space: Space, watch: &SpaceWatch) -> bool {
        match self {
            _ if space != Space::Ample => true,
            Self::Awaited { .. } => false,
            Self::Arrived { load_bytes } => !watch.fits(load_bytes.saturating_add(watch.low_bytes())),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SMALL: IntactState =
        IntactState { applied: Index(20), copy_bytes: 100, cleanup_bytes: 50, verified: Index(20) };

    const MEMBER: FullMember = FullMember {
        id: NodeId(1),
        applied_min: Index(10),
        own_bytes: 800,
        free_bytes: 20,
        low_bytes: 100,
        needs_snapshot: false,
    };

    fn is_confirmed(member: &FullMember, voters: u64, states: &[(u64, IntactState)]) -> bool {
        let states = states.iter().map(|(id, state)| (NodeId(*id), *state)).collect();
        member.confirmation(&Configuration::of_voters((1..=voters).map(NodeId)), &states).is_some()
    }

    fn may_discard(voters: u64, states: &[(u64, IntactState)]) -> bool {
        is_confirmed(&MEMBER, voters, states)
    }

    #[test]
    fn a_state_is_discarded_only_if_a_majority_without_the_member_has_it() {
        assert!(may_discard(3, &[(2, SMALL), (3, SMALL)]));
        assert!(!may_discard(3, &[(1, SMALL), (2, SMALL)]), "it does not count itself");
        assert!(!may_discard(3, &[(2, SMALL), (4, SMALL)]), "a learner does not count");
        assert!(!may_discard(3, &[(2, SMALL), (3, IntactState { applied: Index(9), ..SMALL })]));
        assert!(!may_discard(2, &[(2, SMALL)]));
        assert!(!may_discard(5, &[(2, SMALL), (3, SMALL)]));
    }

    #[test]
    fn a_confirmation_counts_only_for_a_moment_and_only_while_space_lacks() {
        let confirmation = Confirmation { through: Index(10), copy_bytes: 100 };
        let mut timer = DiscardTimer::default();
        assert!((1..PATIENCE_TICKS).all(|_| timer.tick(Index(10), false) == Due::Nothing));
        assert_eq!(timer.tick(Index(10), false), Due::AskVoters);
        let mut relieved = timer;
        relieved.restart();
        relieved.confirm(confirmation);
        assert_eq!(relieved.tick(Index(10), false), Due::Nothing);

        timer.confirm(confirmation);
        assert_eq!(timer.tick(Index(10), true), Due::Nothing);
        assert_eq!(timer.tick(Index(10), false), Due::Discard(confirmation));
        assert!((0..CONFIRMED_TICKS).all(|_| timer.tick(Index(10), true) == Due::Nothing));
        assert_eq!(timer.tick(Index(10), false), Due::Nothing);
    }

    #[test]
    fn voters_confirm_what_they_have_applied_while_clients_write() {
        let mut timer = DiscardTimer::default();
        let mut commit = Index(1);
        while timer.tick(commit, false) != Due::AskVoters {
            commit = commit.next();
        }
        let behind_by = |entries| IntactState { applied: Index(commit.0 - entries), ..SMALL };
        let states = BTreeMap::from([(NodeId(2), behind_by(1)), (NodeId(3), behind_by(3))]);
        let member = FullMember { applied_min: timer.earlier_commit.unwrap(), ..MEMBER };
        let confirmation = member.confirmation(&Configuration::of_voters((1..=3).map(NodeId)), &states);
        assert_eq!(confirmation.unwrap().through, Index(commit.0 - 3));
    }

    #[test]
    fn a_confirmation_that_meets_a_snapshot_is_asked_for_again() {
        let mut timer = DiscardTimer { ticks: PATIENCE_TICKS + 3, ..DiscardTimer::default() };
        timer.confirm(Confirmation { through: Index(7), copy_bytes: 1 });
        timer.pause(Index(10));
        assert_eq!(timer.tick(Index(10), false), Due::AskVoters);
    }

    #[test]
    fn a_member_takes_entries_during_a_load_if_both_fit() {
        let watch = SpaceWatch::having(Some(1 << 30), 0);
        let waits = |load_bytes| NextState::Arrived { load_bytes }.needs_the_free_space(Space::Ample, &watch);
        assert_eq!([700 << 20, 800 << 20].map(waits), [false, true]);
    }

    #[test]
    fn a_state_is_discarded_only_if_that_makes_room() {
        let with = |copy_bytes, cleanup_bytes| {
            let state = IntactState { copy_bytes, cleanup_bytes, ..SMALL };
            may_discard(3, &[(2, state), (3, state)])
        };
        assert!(with(600, 120));
        assert!(!with(600, 121), "it would be low on space again");
        assert!(!with(700, 0), "it would free only an eighth");

        let behind = FullMember { needs_snapshot: true, free_bytes: 400, ..MEMBER };
        let overwritten = IntactState { copy_bytes: 900, ..SMALL };
        assert!(is_confirmed(&behind, 3, &[(2, overwritten), (3, overwritten)]));
    }
}
