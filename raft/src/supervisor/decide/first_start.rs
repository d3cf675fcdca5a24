//! What the operator's flags mean for a data directory. This is decided once, before the first probe.
//!
//! Flags stay in a unit file or a chart long after the day for which they were set. So none of them may harm a cluster that exists.
//!
//! A member with a restored backup can be told in four ways to begin a cluster alone:
//!
//! | the operator | name here | if another member opposes |
//! |---|---|---|
//! | sets `--restore` with its name | [`Bootstrap::Restore`] | it waits |
//! | sets `--force-new-cluster` | [`LoneOrder::Forced`], then [`Bootstrap::Alone`] | it bootstraps with all listed members |
//! | names only it in the restore, with self-healing | [`BootstrapIntent::RestoredAlone`], then [`Bootstrap::AloneIfUnopposed`] | the same |
//! | does that without self-healing | [`LoneOrder::OnlyFounder`] | it ends |

use std::collections::BTreeMap;

use super::view::{Bootstrap, List, ProbedPeer};
use crate::core::{Member, NodeId};
use crate::identity::Identity;
use crate::mutant;

/// What a data directory has when the process starts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct DiskState {
    /// How far its member has come.
    pub(crate) stage: Stage,
    /// Whether a restored or recovered state waits for its first start.
    pub(crate) has_backup: bool,
}

/// The steps from an empty directory to a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Stage {
    /// It has no identity.
    Blank,
    /// It has an identity, and may have told others that it is empty. So it may be a founder of their cluster without knowing that yet.
    Announced,
    /// It belongs to a cluster, and has no log yet.
    Admitted {
        /// How many members that cluster had at first.
        founders: usize,
    },
    /// It has a log.
    HasRun,
}

impl DiskState {
    pub(crate) const fn is_member(self) -> bool {
        matches!(self.stage, Stage::Admitted { .. } | Stage::HasRun)
    }
}

/// What the operator wants of a self-healing member that has no data, if no cluster answers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum BootstrapIntent {
    /// It bootstraps a cluster with all listed members.
    New,
    /// One member restores a backup, as a cluster of one. The others join it, so they need no copy of the file.
    Restore {
        /// The name of that member.
        by: String,
    },
    /// The operator has restored a backup here, and has named this member as its only one. The listed members join it.
    RestoredAlone,
    /// A cluster has written backups, so an empty one would hide the loss of its data.
    BackupsExist {
        /// Tells the operator how to restore or abandon them.
        advice: String,
    },
    /// A program has chosen for itself.
    Given(Bootstrap),
}

impl BootstrapIntent {
    /// Whether [`bootstrap_policy`] looks at the list.
    pub(crate) const fn needs_list(&self, disk: DiskState) -> bool {
        matches!(self, Self::Restore { .. } | Self::BackupsExist { .. }) && !disk.is_member()
    }
}

/// Flags with which a member would wait for ever.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DeadEnd {
    /// It is limited to one cluster, and would restore another.
    #[error("a restored backup forms a new cluster, which --cluster-id forbids; remove that option")]
    PinnedRestore,
    /// It would wait for this member, which does not exist.
    #[error("--restore names {0}, which is not listed, and no cluster answers")]
    UnlistedRestorer(String),
    /// It must not bootstrap, and has nobody to join. This is the advice.
    #[error("{0}")]
    AloneWithBackups(String),
}

/// `--restore` may stay on after the member that it names was retired. An empty member then joins, if the cluster answers.
pub(crate) fn without_restorer(dead_end: DeadEnd, peers: &[ProbedPeer]) -> Result<Bootstrap, DeadEnd> {
    if peers.iter().any(|peer| peer.cluster.is_some()) { Ok(Bootstrap::Never) } else { Err(dead_end) }
}

/// What is known about a backup file.
#[derive(Clone, Copy, Debug)]
pub struct BackupOrigin {
    /// The cluster that has saved it; `None` for one of etcd.
    pub cluster: Option<u128>,
    /// When, in seconds since 1970; `None` if that is not recorded.
    pub saved_at_seconds: Option<i64>,
}

/// A `--restore` that was left on must not bring back the same file after the next disaster. The cluster that began with it has
/// another id, so its backups show that. An older backup of the same cluster is the operator's choice.
#[must_use]
pub fn is_restore_outdated(named: BackupOrigin, newest: BackupOrigin) -> bool {
    newest.cluster != named.cluster && newest.saved_at_seconds >= named.saved_at_seconds
}

/// Which cluster the member `name` may bootstrap. That matters for a member with data too: it is empty after a quarantine.
pub(crate) fn bootstrap_policy(
    intent: &BootstrapIntent,
    name: &str,
    pinned_cluster: Option<u128>,
    disk: DiskState,
    list: &List,
) -> Result<Bootstrap, DeadEnd> {
    if !disk.is_member()
        && let Some(dead_end) = dead_end(intent, pinned_cluster.is_some(), disk.has_backup, list)
    {
        return Err(dead_end);
    }
    Ok(match intent {
        BootstrapIntent::Given(policy) => *policy,
        BootstrapIntent::Restore { by } if by == name => Bootstrap::Restore,
        // Nobody has forced this. The old cluster may still answer, or the operator has done the same on each member.
        BootstrapIntent::RestoredAlone if disk.has_backup => Bootstrap::AloneIfUnopposed,
        BootstrapIntent::Restore { .. } | BootstrapIntent::RestoredAlone => Bootstrap::Never,
        // With a restored backup, the operator has already followed the advice.
        BootstrapIntent::BackupsExist { .. } if !disk.has_backup && !mutant!("backups-unguarded") => {
            Bootstrap::Never
        }
        _ => Bootstrap::WithAll,
    })
}

/// A member without data ends at once if waiting cannot help. A member with data serves, whatever these flags say.
fn dead_end(intent: &BootstrapIntent, is_pinned: bool, has_backup: bool, list: &List) -> Option<DeadEnd> {
    let restores = has_backup || matches!(intent, BootstrapIntent::Restore { .. });
    match intent {
        BootstrapIntent::Given(_) => None,
        _ if is_pinned && restores => Some(DeadEnd::PinnedRestore),
        BootstrapIntent::Restore { by } if !list.contains_key(by) => {
            Some(DeadEnd::UnlistedRestorer(by.clone()))
        }
        BootstrapIntent::BackupsExist { advice } if !has_backup && list.len() == 1 => {
            Some(DeadEnd::AloneWithBackups(advice.clone()))
        }
        _ => None,
    }
}

/// How a start is told to be the only member of a new cluster. With self-healing, a restore says that as
/// [`BootstrapIntent::RestoredAlone`], because the member then probes its list anyway.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LoneOrder {
    /// `--force-new-cluster`. If that is refused, the member bootstraps with all listed ones.
    Forced,
    /// A restore has left it as the only founder. If that is refused, it has nobody to bootstrap with, and ends.
    OnlyFounder,
}

/// `lists_only_itself`: it has etcd's flags without self-healing, and these name no other founder.
pub(crate) const fn lone_order(
    disk: DiskState,
    is_forced: bool,
    lists_only_itself: bool,
) -> Option<LoneOrder> {
    if lists_only_itself && disk.has_backup && !disk.is_member() {
        Some(LoneOrder::OnlyFounder)
    } else if is_forced {
        Some(LoneOrder::Forced)
    } else {
        None
    }
}

/// The list of a member that has a [`LoneOrder`].
#[derive(Clone, Copy, Debug)]
pub(crate) struct LoneList {
    /// Whether it comes from a file. That may be half-written, or have old addresses.
    pub(crate) is_file: bool,
    /// Whether it has members that the restore has not named.
    pub(crate) has_left_out: bool,
}

impl LoneList {
    /// Whether a call from a cluster refuses the order. That cluster may be at addresses that the file lacks. Without the flag,
    /// a file of one name has its own wait for calls, in `manual_join`.
    pub(crate) const fn counts_calls(self, is_forced: bool) -> bool {
        self.is_file && (is_forced || self.has_left_out)
    }
}

/// What becomes of the order to be the only member of a new cluster, apart from a recovery.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LoneStart {
    /// It has a log, so the order asks for a recovery (`recovery_request`). Or it is alone anyway.
    Ordinary,
    /// It is refused. The path may be wrong, or the flag is on all members, and an empty cluster would look like lost data.
    NoData,
    /// It has a backup. It begins alone unless a cluster works, or another member has the same order (`bootstrap`).
    AfterPreflight,
    /// An interrupted start has decided already.
    Decided { is_alone: bool },
}

/// `has_others`: the flags list other members, or say that the cluster exists.
pub(crate) fn lone_start(disk: DiskState, has_others: bool) -> LoneStart {
    match disk.stage {
        Stage::HasRun => LoneStart::Ordinary,
        Stage::Admitted { founders } if disk.has_backup => LoneStart::Decided { is_alone: founders == 1 },
        _ if disk.has_backup && mutant!("lone-start-unprobed") => LoneStart::Decided { is_alone: true },
        _ if disk.has_backup => LoneStart::AfterPreflight,
        _ if has_others => LoneStart::NoData,
        _ => LoneStart::Ordinary,
    }
}

/// The policy once a [`LoneStart`] is decided. Members that have refused each other bootstrap together, whatever other flags they have.
pub(crate) const fn after_lone_start(policy: Bootstrap, is_alone: bool) -> Bootstrap {
    match policy {
        _ if !is_alone => Bootstrap::WithAll,
        Bootstrap::WithAll | Bootstrap::AloneIfUnopposed => Bootstrap::Alone,
        policy => policy,
    }
}

/// Without self-healing, whether an empty cluster would hide quarantined files, which may be the only copy of the old one.
/// `joins`: the operator says that the cluster exists.
pub(crate) fn would_hide_quarantine(disk: DiskState, has_quarantine: bool, joins: bool) -> bool {
    has_quarantine && !disk.is_member() && !disk.has_backup && !joins && !mutant!("manual-forgets-quarantine")
}

/// Whether a self-healing member starts although its list cannot be read. All members may share that file, and none needs it to serve.
///
/// But one that has begun its cluster alone, or is about to, may be the only voter. Without its list, it could not look for a second
/// cluster before it serves.
#[must_use]
pub fn may_start_without_list(identity: Option<&Identity>, is_told_to_recover: bool) -> bool {
    let Some(Identity { member, cluster: Some(record), log_created: true, .. }) = identity else {
        return false;
    };
    let was_only_founder = record.members.keys().eq([member]);
    !was_only_founder && !is_told_to_recover
}

/// What the listed members say about the id of a node that joins by its address.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum JoinerId<'a> {
    Free(NodeId),
    /// It is that of a member that runs at this other address.
    Taken {
        at: &'a str,
    },
    Unknown,
}

/// `recorded` is the id that the cluster has for the joiner's address. It may still belong to a member that has just moved away from there,
/// and is among those `answering`.
pub(crate) fn joiner_id(recorded: Option<NodeId>, answering: &BTreeMap<NodeId, Member>) -> JoinerId<'_> {
    let Some(id) = recorded else { return JoinerId::Unknown };
    match answering.get(&id) {
        Some(moved) => JoinerId::Taken { at: &moved.address },
        None => JoinerId::Free(id),
    }
}

/// Without self-healing, an ordinary restart looks for no other cluster. But a member that has never run, was recovered, or has halted, could
/// be one side of a split brain.
pub(crate) fn probes_before_manual_start(identity: &Identity, has_halted: bool) -> bool {
    identity.cluster.is_some() && (!identity.log_created || has_begun_alone(identity) || has_halted)
}

/// Whether a recovery or a restore has made this member the only one of a new cluster. Each of its starts then looks for the old one.
#[must_use]
pub fn has_begun_alone(identity: &Identity) -> bool {
    let Some(record) = &identity.cluster else { return false };
    record.origin.is_some() && record.members.keys().eq([&identity.member])
}

/// A restore or a flag can also leave one founder. Its list is then no half-written file, and need not settle.
pub(crate) const fn is_told_to_be_alone(disk: DiskState, has_others: bool, is_told_to_recover: bool) -> bool {
    disk.has_backup && (has_others || is_told_to_recover)
}

/// How a member begins whom the operator adds by its address, without self-healing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ManualStart {
    /// It waits until a listed member knows its address, and joins with the id that it has there. With a restored backup, its
    /// node then refuses to start.
    Join,
    /// It is refused if a cluster answers: its disk was lost, and the flags are still those of the first day. Otherwise it bootstraps,
    /// with a list file after silence.
    BootstrapUnlessClusterAnswers,
    /// Its list file may be half-written or stale, and lack the members of a cluster that works. So it bootstraps only if no cluster calls.
    BootstrapAfterSilence,
    /// It starts with the id in its options.
    AsConfigured,
}

/// `joins`: the operator says that the cluster exists. `has_list_file`: its list comes from a file.
pub(crate) fn manual_start(
    disk: DiskState,
    joins: bool,
    has_others: bool,
    has_list_file: bool,
) -> ManualStart {
    match disk.stage {
        Stage::Admitted { .. } | Stage::HasRun => ManualStart::AsConfigured,
        _ if joins && !mutant!("joiner-keeps-listed-id") => ManualStart::Join,
        Stage::Blank if has_others && !joins => ManualStart::BootstrapUnlessClusterAnswers,
        Stage::Blank | Stage::Announced if has_list_file && !mutant!("manual-believes-list") => {
            ManualStart::BootstrapAfterSilence
        }
        Stage::Blank | Stage::Announced => ManualStart::AsConfigured,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lone_start_with_a_list_file_listens_for_calls() {
        let short = LoneList { is_file: true, has_left_out: false };
        let stale = LoneList { has_left_out: true, ..short };
        assert!(short.counts_calls(true) && stale.counts_calls(true) && stale.counts_calls(false));
        assert!(!LoneList { is_file: false, ..stale }.counts_calls(true), "etcd's flag is often outdated");
    }

    #[test]
    fn a_file_of_one_name_must_settle_until_the_member_is_in_a_cluster() {
        for disk in all_disks() {
            let waits = manual_start(disk, false, false, true) == ManualStart::BootstrapAfterSilence;
            assert_eq!(waits, matches!(disk.stage, Stage::Blank | Stage::Announced), "{disk:?}");
        }
    }

    fn all_disks() -> Vec<DiskState> {
        use Stage::*;
        let steps = [Blank, Announced, Admitted { founders: 1 }, Admitted { founders: 3 }, HasRun];
        steps.map(|stage| [false, true].map(|has_backup| DiskState { stage, has_backup })).concat()
    }

    #[test]
    fn no_flags_stop_a_member_with_data_or_bootstrap_an_empty_cluster_beside_backups() {
        let restore = |by: &str| BootstrapIntent::Restore { by: by.to_owned() };
        let guarded = BootstrapIntent::BackupsExist { advice: String::new() };
        for intent in
            [BootstrapIntent::New, BootstrapIntent::RestoredAlone, restore("a"), restore("b"), guarded]
        {
            for disk in all_disks() {
                for (names, pinned) in [("a", None), ("abc", None), ("a", Some(7)), ("abc", Some(7))] {
                    let list = names.chars().map(|name| (name.to_string(), String::new())).collect();
                    let case = format!("{intent:?}, {disk:?}, {names}, {pinned:?}");
                    let Ok(policy) = bootstrap_policy(&intent, "a", pinned, disk, &list) else {
                        assert!(!disk.is_member() && (pinned.is_some() || names == "a"), "{case}");
                        continue;
                    };
                    assert_eq!(policy == Bootstrap::Restore, intent == restore("a"), "{case}");
                    assert_eq!(after_lone_start(policy, false), Bootstrap::WithAll, "{case}");
                    if !disk.has_backup {
                        assert_eq!(policy == Bootstrap::WithAll, intent == BootstrapIntent::New, "{case}");
                    }
                }
            }
        }
    }

    #[test]
    fn a_retired_restorer_keeps_no_member_from_joining() {
        let dead_end = DeadEnd::UnlistedRestorer("a".to_owned());
        let beside = |cluster| {
            without_restorer(
                dead_end.clone(),
                &[ProbedPeer::new(String::new(), super::super::NO_ID, cluster)],
            )
        };
        assert_eq!([beside(Some(7)), beside(None)], [Ok(Bootstrap::Never), Err(dead_end)]);
    }

    #[test]
    fn beside_others_a_member_begins_alone_only_with_a_backup_and_after_a_probe() {
        for disk in all_disks() {
            match lone_start(disk, true) {
                LoneStart::Ordinary => assert_eq!(disk.stage, Stage::HasRun),
                LoneStart::NoData => assert!(!disk.has_backup),
                LoneStart::AfterPreflight => assert!(disk.has_backup && !disk.is_member()),
                LoneStart::Decided { is_alone } => {
                    assert_eq!(is_alone, disk.stage == Stage::Admitted { founders: 1 });
                }
            }
        }
    }

    #[test]
    fn a_file_with_one_name_is_not_believed_at_once() {
        let empty = DiskState { stage: Stage::Blank, has_backup: false };
        let starts = [true, false].map(|has_list_file| manual_start(empty, false, false, has_list_file));
        assert_eq!(starts, [ManualStart::BootstrapAfterSilence, ManualStart::AsConfigured]);
    }

    #[test]
    fn only_a_node_without_a_cluster_asks_for_its_id_and_only_a_blank_one_is_refused() {
        for disk in all_disks() {
            assert_eq!(manual_start(disk, true, true, true) == ManualStart::Join, !disk.is_member());
            let is_probed =
                manual_start(disk, false, true, true) == ManualStart::BootstrapUnlessClusterAnswers;
            assert_eq!(is_probed, disk.stage == Stage::Blank);
        }
    }

    #[test]
    fn a_joiner_does_not_take_the_id_of_a_member_that_has_moved_away_from_its_address() {
        let answering = BTreeMap::from([(NodeId(1), Member::at("new:1")), (NodeId(2), Member::at("b:1"))]);
        assert_eq!(joiner_id(Some(NodeId(1)), &answering), JoinerId::Taken { at: "new:1" });
        assert_eq!(joiner_id(Some(NodeId(3)), &answering), JoinerId::Free(NodeId(3)));
    }
}
