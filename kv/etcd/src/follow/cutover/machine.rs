//! The course of a cutover, as a state machine without I/O.
//!
//! ```text
//!                 Cut                     Promotion                Return
//!           StoppingWrites             StoppingWrites          StoppingWrites
//!           DrainingFronts             FencingSource           DrainingFronts
//!           CheckingAddresses                |                       |
//!           RenewingLeases                   |                       |
//!           ReadingLastRevision              |                 ReadingLastRevision
//!     +---> CatchingUp                 CatchingUp              CatchingUp
//!     |     HandingOver                HandingOver             HandingOver
//!     +---- Confirming                       |                 Confirming
//!           Committing                 Committing              Committing
//! ```
//!
//! Only the first and the last state change which side takes writes, each with one entry of the log. A failure in any state leads
//! to `CallingOff`, after which the side that took writes before goes on.

use std::time::Duration;

use kv::command::Revision;
use kv::follow::{Event, Via};

use crate::follow::Problem;

/// How long clients may have to wait before a cutover is called off.
pub(super) const PAUSE_MAX: Duration = Duration::from_secs(4);

/// Which side takes the writes from which.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Direction {
    /// This cluster from a source behind its fronts.
    Cut,
    /// This cluster from a source that is raftkv.
    Promotion,
    /// The source from this cluster.
    Return,
}

/// What the leader is doing. A revision is the last one of the side that gives up the writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum State {
    /// An entry makes all fronts hold their clients, and this cluster refuse writes.
    StoppingWrites,
    /// Each member closes its connections to the source, and marks the source.
    DrainingFronts,
    /// A front that was replaced since the checks has not consented.
    CheckingAddresses,
    /// No lease may expire in the source from here on, because that would be a further revision.
    RenewingLeases,
    /// The source closes itself to writes, and tells its last revision.
    FencingSource,
    ReadingLastRevision,
    /// The other side gets all revisions.
    CatchingUp(Revision),
    /// The other side gets the leases and the compaction.
    HandingOver(Revision),
    /// Reads the source's revision again.
    Confirming(Revision),
    /// An entry lets the other side take writes.
    Committing(Revision),
}

/// What the work of a state has found.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Finding {
    Nothing,
    Revision(Revision),
}

/// What follows a state.
#[derive(Debug)]
pub(super) enum Next {
    State(State),
    CallingOff(Abort),
    Done,
}

/// Why a cutover that has begun is called off.
#[derive(Debug, thiserror::Error)]
pub(super) enum Abort {
    #[error("{} has taken more than {} s", .0.activity(), PAUSE_MAX.as_secs())]
    TimedOut(State),
    #[error("the source's users have changed")]
    UsersChanged,
    #[error("a lease has another time to live in the source; wait until it has ended")]
    LeaseDiffers,
    #[error("something else has written to the source")]
    ForeignWrite,
    #[error(transparent)]
    Obstacle(#[from] super::obstacle::Obstacle),
    #[error(transparent)]
    Failed(#[from] Problem),
}

impl State {
    /// Whether [`PAUSE_MAX`] applies. An entry that was proposed cannot be taken back, so the leader waits for its result.
    pub(super) const fn has_deadline(self) -> bool {
        !matches!(self, Self::StoppingWrites | Self::Committing(_))
    }

    pub(super) const fn activity(self) -> &'static str {
        match self {
            Self::StoppingWrites => "stopping the writes",
            Self::DrainingFronts => "closing the connections of all members",
            Self::CheckingAddresses => "checking the source's addresses",
            Self::RenewingLeases => "renewing the source's leases",
            Self::FencingSource => "closing the source to writes",
            Self::ReadingLastRevision | Self::Confirming(_) => "reading the last revision",
            Self::CatchingUp(_) => "passing on the last revisions",
            Self::HandingOver(_) => "passing on the leases",
            Self::Committing(_) => "opening the other side to writes",
        }
    }
}

impl Direction {
    /// The entry of [`State::StoppingWrites`].
    pub(super) const fn first_event(self) -> Event {
        match self {
            Self::Cut => Event::Cut(Via::Fronts),
            Self::Promotion => Event::Cut(Via::Fence),
            Self::Return => Event::Return,
        }
    }

    /// The entry of [`State::Committing`].
    pub(super) const fn last_event(self, last: Revision) -> Event {
        match self {
            Self::Cut | Self::Promotion => Event::Promote(last),
            Self::Return => Event::Demote(last),
        }
    }

    /// What follows a state whose work has this result.
    pub(super) fn next(self, state: State, result: Result<Finding, Abort>) -> Next {
        let finding = match result {
            Ok(finding) => finding,
            Err(abort) => return Next::CallingOff(abort),
        };
        Next::State(match (self, state, finding) {
            (Self::Promotion, State::StoppingWrites, _) => State::FencingSource,
            (_, State::StoppingWrites, _) => State::DrainingFronts,
            (Self::Return, State::DrainingFronts, _) => State::ReadingLastRevision,
            (_, State::DrainingFronts, _) => State::CheckingAddresses,
            (_, State::CheckingAddresses, _) => State::RenewingLeases,
            (_, State::RenewingLeases, _) => State::ReadingLastRevision,
            (_, State::FencingSource | State::ReadingLastRevision, Finding::Revision(last)) => {
                State::CatchingUp(last)
            }
            (_, State::CatchingUp(last), _) => State::HandingOver(last),
            // A fence is exact, so the source cannot have moved.
            (Self::Promotion, State::HandingOver(last), _) => State::Committing(last),
            (_, State::HandingOver(last), _) => State::Confirming(last),
            (_, State::Confirming(last), Finding::Revision(now)) if now == last => State::Committing(last),
            // A request that was under way has reached the source's log late.
            (Self::Cut, State::Confirming(_), Finding::Revision(now)) => State::CatchingUp(now),
            (_, State::Confirming(_), Finding::Revision(_)) => return Next::CallingOff(Abort::ForeignWrite),
            (_, State::Committing(_), _) => return Next::Done,
            (
                _,
                State::FencingSource | State::ReadingLastRevision | State::Confirming(_),
                Finding::Nothing,
            ) => {
                panic!("{state:?} has found no revision")
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The states of a cutover in which the source tells these revisions, one after the other, and how it ends.
    fn course(direction: Direction, revisions: &[Revision]) -> (Vec<State>, Next) {
        let mut revisions = revisions.iter().copied().map(Finding::Revision);
        let mut states = vec![State::StoppingWrites];
        loop {
            let state = *states.last().unwrap();
            let reads =
                matches!(state, State::FencingSource | State::ReadingLastRevision | State::Confirming(_));
            let finding = if reads { revisions.next().unwrap() } else { Finding::Nothing };
            match direction.next(state, Ok(finding)) {
                Next::State(next) => states.push(next),
                end => return (states, end),
            }
        }
    }

    #[test]
    fn a_cut_commits_only_a_revision_that_was_read_twice() {
        let (states, end) = course(Direction::Cut, &[5, 7, 7]);
        let again = [State::CatchingUp(7), State::HandingOver(7), State::Confirming(7), State::Committing(7)];
        assert!(states.ends_with(&again) && !states.contains(&State::Committing(5)), "{states:?}");
        assert!(matches!(end, Next::Done));
    }

    #[test]
    fn a_return_is_called_off_if_the_source_has_another_revision() {
        assert!(matches!(course(Direction::Return, &[5, 6]).1, Next::CallingOff(Abort::ForeignWrite)));
        assert!(matches!(course(Direction::Return, &[5, 5]).1, Next::Done));
    }

    #[test]
    fn the_side_that_took_writes_is_closed_before_its_last_revision_is_read() {
        for (direction, closing) in [
            (Direction::Cut, State::DrainingFronts),
            (Direction::Promotion, State::FencingSource),
            (Direction::Return, State::DrainingFronts),
        ] {
            assert_eq!(course(direction, &[5, 5]).0[..2], [State::StoppingWrites, closing]);
        }
    }
}
