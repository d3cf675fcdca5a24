//! Decides whether a front passes its clients to the source, holds them, or serves them. It has no I/O.
//!
//! Holding and serving are always safe, because the replicated state refuses what a member must not do. Passing is safe only while
//! no cut has succeeded. A cut needs the consent of each member's front, and is refused beside one without a member. One that has just started may have consented before, and its
//! member's state may be old or gone. So it passes nobody until it has a [`Clearance`].

use kv::follow::Phase;

use crate::proto::raftkvpb::front_report::Mode;

/// What shows that the source takes the writes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Clearance {
    /// Nothing yet.
    #[default]
    Unknown,
    /// The source has a [mark](crate::follow::leases), so it may be outdated.
    Denied,
    /// The source has no mark. That needs no member, but a front without one is not asked for its consent. So it keeps looking.
    BySource,
    /// A majority has confirmed that the source takes the writes. Each later cut needs this member, but a forced promotion does not.
    ByCluster,
}

/// The replicated state, as far as a front needs it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Applied {
    /// The cluster's id in etcd's API.
    pub(super) cluster: u64,
    pub(super) member: u64,
    pub(super) turn: u64,
    pub(super) phase: Phase,
    /// Whether the cluster has keys without ever having followed. A restore has then replaced it.
    pub(super) has_own_keys: bool,
    /// Whether the cluster follows, or has stopped following while no switch was under way.
    pub(super) source_takes_writes: bool,
}

/// What a front can learn.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum News {
    /// Its member has applied this. After a start, that can be from any earlier turn.
    Applied(Applied),
    /// The same, and a majority has confirmed that it is the newest.
    Confirmed(Applied),
    SourceHasNoMark,
    SourceHasMark,
    /// The source has the mark of a later turn than its member knows, and no majority tells that member more.
    MissedSwitch,
    /// Its member has found that the source takes writes after the cutover of this turn.
    Abandoned {
        turn: u64,
    },
    /// Its member has stopped, and the process goes on for the front alone.
    MemberEnded,
}

/// What a front has learned since its process started.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Gate {
    /// The latest turn that a member in this process has applied.
    pub(super) applied: Applied,
    pub(super) clearance: Clearance,
    abandoned_turn: Option<u64>,
}

impl Gate {
    pub(super) fn mode(&self) -> Mode {
        let is_cleared = matches!(self.clearance, Clearance::BySource | Clearance::ByCluster);
        match self.applied.phase {
            Phase::Cutting(_) if raft::mutant!("alarm-as-fence") => Mode::Passing,
            Phase::Cutting(_) | Phase::Returning if self.has_abandoned(self.applied.turn) => Mode::Passing,
            Phase::Cutting(_) | Phase::Returning => Mode::Holding,
            Phase::Mirroring | Phase::TookOver => Mode::Serving,
            Phase::Own | Phase::Following | Phase::Stranded
                if is_cleared || raft::mutant!("front-forgets") =>
            {
                Mode::Passing
            }
            // The cluster was restored after a cut.
            Phase::Own if self.clearance == Clearance::Denied && self.applied.has_own_keys => Mode::Serving,
            Phase::Own | Phase::Following | Phase::Stranded => Mode::Holding,
        }
    }

    pub(super) fn learn(&mut self, news: News) {
        match news {
            News::Applied(applied) => self.apply(applied),
            News::Confirmed(applied) => {
                self.apply(applied);
                if applied.source_takes_writes && applied == self.applied {
                    self.clearance = Clearance::ByCluster;
                }
            }
            // The cluster knows better: a cut that was called off leaves its mark for some seconds.
            News::SourceHasNoMark | News::SourceHasMark if self.clearance == Clearance::ByCluster => {}
            News::SourceHasNoMark => self.clearance = Clearance::BySource,
            News::SourceHasMark
                if raft::mutant!("front-looks-once") && self.clearance == Clearance::BySource => {}
            News::SourceHasMark | News::MissedSwitch => self.clearance = Clearance::Denied,
            News::Abandoned { turn } => self.abandoned_turn = Some(turn),
            News::MemberEnded => {
                let clearance = match self.mode() {
                    Mode::Passing => Clearance::BySource,
                    Mode::Holding => Clearance::Unknown,
                    Mode::Serving => Clearance::Denied,
                };
                *self = Self { clearance, ..Self::default() };
            }
        }
    }

    fn apply(&mut self, applied: Applied) {
        // The turns of a recovered or restored cluster say nothing about those before.
        if ![0, applied.cluster].contains(&self.applied.cluster) {
            *self = Self::default();
        }
        if applied.turn >= self.applied.turn {
            self.applied = applied;
        } else {
            self.applied.cluster = applied.cluster;
            self.applied.member = applied.member;
        }
    }

    pub(super) fn has_abandoned(&self, turn: u64) -> bool {
        self.abandoned_turn == Some(turn)
    }

    /// Whether only the source's mark can tell which side takes writes.
    pub(super) fn depends_on_mark(&self) -> bool {
        matches!(self.applied.phase, Phase::Own | Phase::Following | Phase::Stranded)
            && self.clearance != Clearance::ByCluster
            && self.mode() != Mode::Serving
    }

    /// Whether the front holds its clients although no cutover is under way.
    pub(super) fn is_unsure(&self) -> bool {
        self.mode() == Mode::Holding && self.depends_on_mark()
    }
}

#[cfg(test)]
mod tests {
    use kv::follow::Via;

    use super::*;

    fn at(turn: u64, phase: Phase) -> Applied {
        let source_takes_writes = phase == Phase::Following;
        Applied { cluster: 7, member: 1, turn, phase, has_own_keys: false, source_takes_writes }
    }

    fn mode_after(all: &[News]) -> Mode {
        let mut gate = Gate::default();
        all.iter().for_each(|news| gate.learn(*news));
        gate.mode()
    }

    #[test]
    fn a_front_passes_only_with_evidence_that_the_source_takes_writes() {
        let following = at(1, Phase::Following);
        assert_eq!(mode_after(&[News::Applied(following)]), Mode::Holding, "the state may be old");
        assert_eq!(mode_after(&[News::Confirmed(following), News::SourceHasMark]), Mode::Passing);
        assert_eq!(mode_after(&[News::SourceHasNoMark]), Mode::Passing);
        assert_eq!(mode_after(&[News::SourceHasNoMark, News::SourceHasMark]), Mode::Holding);
        let newer = News::Applied(at(3, Phase::Mirroring));
        assert_eq!(mode_after(&[newer, News::Confirmed(following)]), Mode::Serving);
    }

    #[test]
    fn a_front_outlives_its_member_only_while_the_source_has_no_mark() {
        let ended = [News::Confirmed(at(1, Phase::Following)), News::MemberEnded];
        assert_eq!(mode_after(&ended), Mode::Passing);
        assert_eq!(mode_after(&[ended[0], ended[1], News::SourceHasMark]), Mode::Holding);
        for phase in [Phase::Cutting(Via::Fronts), Phase::Mirroring] {
            assert_eq!(
                mode_after(&[ended[0], News::Applied(at(2, phase)), News::MemberEnded]),
                Mode::Holding
            );
        }
    }
}
