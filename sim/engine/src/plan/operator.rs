//! The steps of an operator, who follows the manual or errs.

use clap::ValueEnum;
use serde::{Deserialize, Serialize};

use crate::random::Random;
use crate::scenario::Scenario;

/// How many of 1,000 ordinary runs end with an operator.
const RUNS_PER_MILLE: u32 = 80;

const STEPS: usize = 4;

/// How many of 1,000 operators go on with two sites.
const TWO_SITES_PER_MILLE: u32 = 500;

/// How many of 1,000 runs that have only an operator end with leader priorities.
const PRIORITIES_PER_MILLE: u32 = 250;

/// One thing that an operator does. The next one begins when the cluster is whole again.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OperatorStep {
    pub act: Act,
    /// Decides the members and the times. So the step stays the same when others are removed.
    pub seed: u64,
}

/// The kinds of steps.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ValueEnum)]
#[serde(rename_all = "snake_case")]
pub enum Act {
    /// A volume is lost, and the healing is disturbed.
    LoseVolume,
    /// Two are lost at once.
    LoseTwoVolumes,
    /// A former self returns when all members that it knew have been replaced.
    ReturnToStrangers,
    /// A member is down for long.
    Outage,
    /// The list grows to five members, or shrinks to three.
    Resize,
    /// Each volume is replaced the moment that the member before it is ready.
    Hurry,
    /// One member of a cluster that works is recovered.
    RecoverOne,
    /// Several members are recovered, each alone.
    RecoverSeveral,
    /// One of two recoveries is used, and the other one is started later.
    AbandonRecovery,
    /// The power fails during a recovery.
    InterruptRecovery,
    /// Several members start with `--force-new-cluster` at once, and it is left on.
    ForceSeveral,
    /// One member of a cluster that works starts with it.
    ForceOne,
    /// An empty member reads a list that names only itself.
    ShortList,
    /// The list has a wrong address, or lacks a member.
    MisspellList,
    /// A member starts with the name of another one, or moves to its address.
    CopyName,
    /// A member starts with the volume of another cluster.
    StrayVolume,
    /// A member starts with an old copy of its volume.
    OldVolume,
    /// All volumes are lost, and `--restore` is given to some members and left on.
    LoseAll,
    /// A volume is lost the moment that a new, restored or recovered cluster is ready, while one member is slow to join.
    HurryNewCluster,
    /// The member that has restored a backup loses its volume before another one has joined.
    LoseRestorer,
    /// One member of a cluster that works is recovered while no member has self-healing.
    RecoverWithoutHealing,
    /// Replaces a member without self-healing, as in etcd, and first forgets to change its flags.
    ReplaceByHand,
    /// Restores a backup on one pod or on all, and starts them with `--force-new-cluster`.
    ForceRestored,
    /// Restores a backup on each pod as its only member, and starts them one by one. Then repeats that on one of them.
    RestoreInTurn,
    /// Restores a backup on some pods without self-healing, and leaves out the others, whose cluster works.
    RestoreBesideCluster,
    /// One member is asked to recover while the rest of its majority has full disks.
    ForceBesideFullDisks,
    /// Members with full disks meet a recovery that lacks their writes.
    HaltOnFullDisks,
    /// A recovered member loses its volume when another one has just moved its files aside to join it.
    LoseRecovered,
    /// A cluster takes over from another one at its addresses, and gives back, several times.
    TakeOver,
    /// Two sites are each other's standby in turn, until one is lost.
    PromoteStandby,
    /// The sites of a cluster with leader priorities are cut off in turn, and then the preferred one flaps.
    CutSites,
    /// Members that a recovery has fenced restart while the recovered one is down, without self-healing.
    RestartFenced,
    /// A pod starts with a copy of the volume of another member, which runs.
    CopyVolume,
    /// A dead member is removed by hand while its successor is a learner.
    RemoveWhileHealing,
    /// One member of a cluster that works is forced, with a certificate that the others reject.
    ForceWithWrongCertificate,
    /// The volume of a recovered member is copied, and both start together.
    CopyRecovered,
    /// Two of five members are left. The one that has missed writes is forced, while the other one runs.
    ForceStale,
    /// A restored cluster is recovered from a member that has just got its first snapshot.
    RecoverJoiner,
    /// A recovered member gets its volume back from before the others joined.
    OldOnlyVoter,
    /// Two copies of a recovered member take writes in turn, and one of them is recovered again.
    ForkRecovered,
    /// The only survivor is copied, and both copies are forced.
    ForceCopies,
}

/// Its name in a plan.
impl std::fmt::Display for Act {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let value = self.to_possible_value().unwrap_or_default();
        f.write_str(&value.get_name().replace('-', "_"))
    }
}

impl Act {
    /// Whether the step has clusters of its own, at several sites.
    pub const fn has_two_sites(self) -> bool {
        matches!(self, Self::TakeOver | Self::PromoteStandby | Self::CutSites)
    }
}

pub(super) fn steps(seed: u64, scenario: &Scenario) -> Vec<OperatorStep> {
    let mut random = Random::stream(seed, "operator");
    let has_steps = scenario.operator || (!scenario.harsh && random.chance(RUNS_PER_MILLE));
    let acts: Vec<Act> = Act::value_variants().iter().copied().filter(|act| !act.has_two_sites()).collect();
    let step = |_| OperatorStep { act: *random.pick(&acts), seed: random.next_u64() };
    let mut steps: Vec<_> = (0..if has_steps { STEPS } else { 0 }).map(step).collect();
    if has_steps && random.chance(TWO_SITES_PER_MILLE) {
        let act = *random.pick(&[Act::TakeOver, Act::TakeOver, Act::PromoteStandby]);
        steps.push(OperatorStep { act, seed: random.next_u64() });
    }
    if scenario.operator && random.chance(PRIORITIES_PER_MILLE) {
        steps.push(OperatorStep { act: Act::CutSites, seed: random.next_u64() });
    }
    steps
}
