//! The health of one member: what it can do, and a reason for everything that it cannot.
//!
//! Each member computes its own, without I/O. [`cluster_health`](super::cluster_health) combines them. The probes, the metrics,
//! `raftkv status` and the page only display the results.

use std::collections::BTreeSet;
use std::fmt;

/// Something that a cluster needs from its members.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ability {
    /// Take part in elections, without restriction.
    Vote,
    /// Make new writes durable.
    Store,
    /// Answer clients from a current state.
    Serve,
    /// Be a good choice as the leader.
    Lead,
}

impl Ability {
    /// All abilities, with their names in the metrics.
    pub const NAMED: [(Self, &str); 4] =
        [(Self::Vote, "vote"), (Self::Store, "store"), (Self::Serve, "serve"), (Self::Lead, "lead")];
}

/// Why a member lacks some abilities.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Obstacle {
    /// It opens its data, or waits for a cluster.
    Starting,
    /// It is a learner, or no member at all.
    NotVoter,
    /// Its free disk space is below the limit for writes.
    ShortOfSpace,
    /// It is the only voter of a restored cluster, and takes no writes until a second one votes.
    AwaitsVoter,
    /// A write to its log has taken more than an election timeout.
    DiskStalled,
    /// Its log has lost entries that it may have acknowledged.
    LogDamaged,
    /// The next entry cannot be applied until a damaged value is repaired, or until a new cluster version fits on the disk.
    Blocked,
    /// Its state machine loads a snapshot, waits for one, or is far behind its log.
    StateBehind,
    /// It has just started, and has yet to measure its disk. Or it has yet to do so after applying what it has received: a
    /// learner always, and a voter with a backlog that might not fit.
    Unmeasured,
    /// Its state machine has been applying one entry for an election timeout.
    ApplyStalled,
    /// Its front holds clients, because it does not know which side takes writes.
    FrontHolds,
    /// It refuses all clients, because its source has enabled authentication and it has not stored that yet.
    AwaitsUsers,
    /// The last attempt of one of its jobs with the source has failed.
    SourceFailing,
    /// Some of its values are being repaired. It serves all others.
    ValuesDamaged,
    /// It does not reach another voter that runs. Only the member that collects all reports can know this.
    Disconnected,
    /// Its log is far behind the leader's. Only the leader can know this.
    Lagging,
    /// It has sent no report, or one with an obstacle of a later release. So nothing speaks against it, but it is no spare.
    Unknown,
}

impl Obstacle {
    /// All obstacles, with their names on the wire and in JSON.
    const NAMED: [(Self, &str); 17] = [
        (Self::Starting, "starting"),
        (Self::NotVoter, "not_voter"),
        (Self::ShortOfSpace, "short_of_space"),
        (Self::AwaitsVoter, "awaits_voter"),
        (Self::DiskStalled, "disk_stalled"),
        (Self::LogDamaged, "log_damaged"),
        (Self::Blocked, "blocked"),
        (Self::StateBehind, "state_behind"),
        (Self::Unmeasured, "unmeasured"),
        (Self::ApplyStalled, "apply_stalled"),
        (Self::FrontHolds, "front_holds"),
        (Self::AwaitsUsers, "awaits_users"),
        (Self::SourceFailing, "source_failing"),
        (Self::ValuesDamaged, "values_damaged"),
        (Self::Disconnected, "disconnected"),
        (Self::Lagging, "lagging"),
        (Self::Unknown, "unknown"),
    ];

    fn named(name: &str) -> Self {
        let known = Self::NAMED.into_iter().find(|(_, known)| *known == name);
        known.map_or(Self::Unknown, |(obstacle, _)| obstacle)
    }

    /// The abilities that a member with this obstacle is known to lack.
    fn prevents(self) -> &'static [Ability] {
        use Ability::{Lead, Serve, Store, Vote};
        match self {
            Self::ShortOfSpace if raft::mutant!("full-voter-is-spare") => &[],
            Self::DiskStalled if raft::mutant!("stalled-voter-is-spare") => &[],
            Self::Unknown => &[],
            Self::Starting => &[Vote, Store, Serve, Lead],
            Self::NotVoter | Self::Unmeasured | Self::LogDamaged | Self::Disconnected => &[Vote, Lead],
            Self::ShortOfSpace => &[Store, Lead],
            Self::DiskStalled => &[Vote, Store, Lead],
            Self::Blocked | Self::StateBehind | Self::ApplyStalled | Self::Lagging => &[Serve, Lead],
            Self::AwaitsVoter => &[Store],
            Self::FrontHolds | Self::AwaitsUsers => &[Serve],
            Self::ValuesDamaged | Self::SourceFailing => &[Lead],
        }
    }
}

/// The text follows the name of the member.
impl fmt::Display for Obstacle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Starting => "opens its data, or waits for a cluster",
            Self::NotVoter => "does not vote",
            Self::ShortOfSpace => "has too little disk space for writes",
            Self::AwaitsVoter => "takes no writes until a second listed member votes",
            Self::DiskStalled => "waits for its disk to finish a write",
            Self::LogDamaged => "has lost entries of its log",
            Self::Blocked => {
                "waits for the repair of a value, or for the disk space to record a new cluster version"
            }
            Self::StateBehind => "has a state that is behind its log",
            Self::Unmeasured => {
                "starts or catches up, and does not know yet whether its disk is large enough"
            }
            Self::ApplyStalled => "takes long to apply an entry",
            Self::FrontHolds => "has a front that holds its clients",
            Self::AwaitsUsers => {
                "refuses all clients until it can store that its source has enabled authentication. A copy that follows no more \
                 never can: to read or promote it, move the clients of its fronts back to the source, and start all its members without --source \
                 and --front"
            }
            Self::SourceFailing => "has a problem with its source",
            Self::ValuesDamaged => "repairs damaged values",
            Self::Disconnected => "does not reach all other voters that run",
            Self::Lagging => "has a log that is far behind the leader's",
            Self::Unknown => "has not reported its health",
        })
    }
}

/// The obstacles of one member. Without any, it has all abilities.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Health {
    obstacles: BTreeSet<Obstacle>,
}

impl Health {
    /// The health of a member that has reported these [`names`](Self::names).
    pub fn from_names(names: impl IntoIterator<Item = impl AsRef<str>>) -> Self {
        Self { obstacles: names.into_iter().map(|name| Obstacle::named(name.as_ref())).collect() }
    }

    /// The names of its obstacles.
    pub fn names(&self) -> impl Iterator<Item = &'static str> {
        Obstacle::NAMED.into_iter().filter(|(obstacle, _)| self.has(*obstacle)).map(|(_, name)| name)
    }

    /// Adds an obstacle if it `applies`.
    pub fn add_if(&mut self, applies: bool, obstacle: Obstacle) {
        if applies {
            self.obstacles.insert(obstacle);
        }
    }

    /// The health that the member would have without this obstacle.
    #[must_use]
    pub fn without(mut self, obstacle: Obstacle) -> Self {
        self.obstacles.remove(&obstacle);
        self
    }

    /// Whether the member has this obstacle.
    #[must_use]
    pub fn has(&self, obstacle: Obstacle) -> bool {
        self.obstacles.contains(&obstacle)
    }

    /// Whether no obstacle prevents this.
    #[must_use]
    pub fn can(&self, ability: Ability) -> bool {
        !self.obstacles.iter().any(|obstacle| obstacle.prevents().contains(&ability))
    }

    /// Whether a learner has its state, and has measured how much disk space that leaves.
    #[must_use]
    pub fn knows_its_space(&self) -> bool {
        [Obstacle::Unmeasured, Obstacle::StateBehind, Obstacle::Unknown].into_iter().all(|it| !self.has(it))
            || raft::mutant!("learner-unmeasured")
    }

    /// Why clients should not be sent to this member. The probes show it.
    ///
    /// These are no reasons:
    ///
    /// - A full disk: deletes must reach the member.
    /// - One slow entry: all members apply it at the same time, and requests only wait for it.
    /// - A front that holds its clients: the member's own addresses serve, and a probe at the front's address is held too.
    #[must_use]
    pub fn why_not_serving(&self) -> Option<Obstacle> {
        let mut obstacles = self.obstacles.iter().copied();
        obstacles.find(|obstacle| match obstacle {
            Obstacle::ApplyStalled | Obstacle::FrontHolds => false,
            other => other.prevents().contains(&Ability::Serve),
        })
    }

    /// Why this member should not be given the leadership. Only faults of its storage count: a transfer waits for a member that is
    /// merely behind.
    #[must_use]
    pub fn why_no_successor(&self) -> Option<Obstacle> {
        use Obstacle::{Blocked, DiskStalled, LogDamaged, ShortOfSpace, ValuesDamaged};
        [ShortOfSpace, DiskStalled, LogDamaged, Blocked, ValuesDamaged].into_iter().find(|it| self.has(*it))
    }

    /// Why the cluster could not rely on this member if another one failed. `None` if it is *healthy*: it can vote, store and serve.
    ///
    /// A learner is healthy if it could do all that as a voter. The configuration says who votes.
    #[must_use]
    pub fn why_unhealthy(&self) -> Option<Obstacle> {
        let is_serious = |obstacle: &Obstacle| match obstacle {
            Obstacle::NotVoter => false,
            Obstacle::Unknown => true,
            other => other.prevents().iter().any(|ability| *ability != Ability::Lead),
        };
        self.obstacles.iter().copied().find(is_serious)
    }
}

impl From<Obstacle> for Health {
    fn from(obstacle: Obstacle) -> Self {
        Self { obstacles: BTreeSet::from([obstacle]) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clients_are_turned_away_only_from_a_member_that_would_not_answer_them() {
        use Obstacle::*;
        let all = Obstacle::NAMED.into_iter().filter_map(|(it, _)| Health::from(it).why_not_serving());
        assert_eq!(Vec::from_iter(all), [Starting, Blocked, StateBehind, AwaitsUsers, Lagging]);
    }

    #[test]
    fn an_obstacle_of_a_later_release_is_not_healthy() {
        let health = Health::from_names(["values_damaged", "overheated"]);
        assert_eq!(Vec::from_iter(health.names()), ["values_damaged", "unknown"]);
        assert_eq!(health.why_unhealthy(), Some(Obstacle::Unknown));
    }
}
