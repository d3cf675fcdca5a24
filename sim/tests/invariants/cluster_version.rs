//! The rules of the cluster version.

use raft::core::{Index, NodeId};
use raftkv_sim::invariants::cluster_version::ClusterVersions;

#[test]
fn the_version_never_falls_along_the_log() {
    for (index, is_right) in [(6, true), (7, false), (9, false)] {
        let mut versions = ClusterVersions::default();
        versions.applied(NodeId(1), Index(5), 2).unwrap();
        versions.applied(NodeId(1), Index(7), 3).unwrap();
        assert_eq!(versions.applied(NodeId(2), Index(index), 2).is_ok(), is_right, "at {index}");
    }
}

#[test]
fn only_an_attempt_that_was_not_refused_closes_the_way_back() {
    let mut versions = ClusterVersions::default();
    assert!(versions.refused(NodeId(1), "").is_err());
    versions.attempt_began();
    assert!(versions.refused(NodeId(1), "").is_ok());
    versions.attempt_was_refused();
    assert!(versions.refused(NodeId(1), "").is_err());
}

#[test]
fn an_older_release_must_not_open_a_node_that_has_applied_a_newer_version() {
    let mut versions = ClusterVersions::default();
    versions.applied(NodeId(1), Index(7), 3).unwrap();
    assert!(versions.accepted(NodeId(1), 2).is_err());
    assert!(versions.accepted(NodeId(1), 3).is_ok() && versions.accepted(NodeId(2), 2).is_ok());
}
