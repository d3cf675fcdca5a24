//! Notices a store of another cluster, such as one that was copied from the wrong directory.
//!
//! A state has no cluster id. But its configuration names each member's disk by a random incarnation. Within one cluster, an id is never
//! used for a second disk, while different clusters usually have the same ids.

use std::path::Path;

use crate::core::{Configuration, Index, LogId, NodeId, Payload};
use crate::datadir;
use crate::disk::SharedDisk;
use crate::identity::{self, Identity};
use crate::wal::{Inspection, inspect};

/// Whether a state with this configuration knows this member or a founder by another disk than `identity` does.
pub(super) fn is_of_another_cluster(configuration: &Configuration, identity: &Identity) -> bool {
    // An incarnation of 0 is unknown.
    let differs = |id: NodeId, ours: u64| {
        ours != 0 && configuration.nodes.get(&id).is_some_and(|its| ![0, ours].contains(&its.incarnation))
    };
    let mut founders = identity.cluster.iter().flat_map(|record| &record.members);
    differs(identity.member, identity.incarnation)
        || founders.any(|(id, founder)| differs(*id, founder.incarnation))
}

/// Whether a state with this configuration has nothing in common with this member: it knows neither the member nor a founder, and the
/// log has no such configuration. That shows a cluster with other ids.
///
/// A state of the same cluster can lack all of these members, before this one was added or after it was removed. But then the log
/// has its configuration, provided that it reaches back to the state.
pub(super) fn is_unrelated(
    configuration: &Configuration,
    identity: &Identity,
    logged: &[(Index, Configuration)],
) -> bool {
    let mut founders = identity.cluster.iter().flat_map(|record| record.members.keys());
    !configuration.contains(identity.member)
        && !founders.any(|id| configuration.contains(*id))
        && !logged.iter().any(|(_, logged)| logged == configuration)
}

/// Whether a start would refuse the store of the stopped member in `dir`, by `is_of_another_cluster` or `is_unrelated`. The store
/// has this configuration, and ends with the entry `stored`. Without an intact identity, nothing shows that a store is foreign.
#[must_use]
pub fn is_foreign_store(disk: &SharedDisk, dir: &Path, configuration: &Configuration, stored: LogId) -> bool {
    let Ok(Some(identity)) = identity::load(&**disk, dir) else { return false };
    if is_of_another_cluster(configuration, &identity) {
        return true;
    }
    // Nearly always, this decides without reading the log.
    if !is_unrelated(configuration, &identity, &[]) {
        return false;
    }
    let Ok(log) = inspect(disk, &dir.join(datadir::LOGS)) else { return false };
    let can_tell = log.is_clean() && log.prev.index <= stored.index;
    can_tell && is_unrelated(configuration, &identity, &configurations_in(&log))
}

fn configurations_in(log: &Inspection) -> Vec<(Index, Configuration)> {
    let live = log.segments.iter().filter(|segment| segment.is_live);
    let mut found: Vec<_> = live.filter_map(|it| it.content.as_ref().ok()?.configuration.clone()).collect();
    for entry in &log.entries {
        if let Payload::Configuration(configuration) = &entry.payload {
            found.push((entry.index, configuration.clone()));
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::core::Member;
    use crate::identity::ClusterRecord;

    fn record(disks: &[(u64, u64)]) -> ClusterRecord {
        let member = |&(id, incarnation)| {
            (NodeId(id), Member { incarnation, address: String::new(), context: "".into() })
        };
        ClusterRecord { cluster: 1, members: disks.iter().map(member).collect(), origin: None }
    }

    #[test]
    fn only_another_disk_under_a_known_id_shows_another_cluster() {
        let identity = Identity {
            member: NodeId(4),
            incarnation: 40,
            cluster: Some(record(&[(1, 10), (2, 0)])),
            log_created: true,
        };
        let is_foreign = |disks| is_of_another_cluster(&record(disks).configuration(), &identity);
        assert!(is_foreign(&[(1, 11)]) && is_foreign(&[(4, 41)]));
        assert!(!is_foreign(&[(1, 10), (2, 20), (3, 30), (4, 0)]));

        let strangers = record(&[(7, 70), (8, 80)]).configuration();
        assert!(is_unrelated(&strangers, &identity, &[]));
        assert!(!is_unrelated(&strangers, &identity, &[(Index(5), strangers.clone())]));
        assert!(!is_unrelated(&record(&[(2, 20), (7, 70)]).configuration(), &identity, &[]));
    }
}
