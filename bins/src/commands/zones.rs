//! What `raftkv status` says about zones and leader priorities.

use kv::internal::cluster_health::Tolerance;
use kv::zones::Zone;
use raft::core::{DEFAULT_PRIORITY, NodeId};
use serde_json::{Value, json};

use crate::commands::condition::Conditions;
use crate::output::json::json_id;
use crate::output::terminal;

fn zones(tolerance: &Tolerance, conditions: &Conditions) -> Vec<Zone> {
    let named = conditions.iter().filter(|(_, it)| !it.zone.is_empty());
    tolerance.zones(&named.map(|(id, it)| (NodeId(*id), it.zone.clone())).collect())
}

pub(super) fn json(tolerance: &Tolerance, conditions: &Conditions) -> Value {
    let zone = |Zone { name, voters, is_loss_survived, .. }| {
        let voters: Value = voters.iter().map(|id| json_id(id.0)).collect();
        json!({ "name": name, "voters": voters, "is_loss_survived": is_loss_survived })
    };
    zones(tolerance, conditions).into_iter().map(zone).collect()
}

/// A line for each zone, and one for the priorities if any is set.
pub(super) fn remarks(tolerance: &Tolerance, conditions: &Conditions) -> Vec<String> {
    let line = |Zone { name, voters, is_loss_survived, .. }| {
        let outcome = match is_loss_survived {
            Some(true) => "the cluster survives its loss",
            Some(false) => "its loss stops the cluster",
            None => "its loss may stop the cluster, because the zone of another voter is not known",
        };
        let ids: Vec<String> = voters.iter().map(|id| id.0.to_string()).collect();
        let nodes = if ids.len() == 1 { "node" } else { "nodes" };
        format!("zone {} ({nodes} {}): {outcome}", terminal::cell(name.as_bytes()), ids.join(", "))
    };
    let mut remarks: Vec<String> = zones(tolerance, conditions).into_iter().map(line).collect();
    if conditions.values().any(|it| it.leader_priority != u32::from(DEFAULT_PRIORITY)) {
        let all: Vec<String> =
            conditions.iter().map(|(id, it)| format!("node {id} has {}", it.leader_priority)).collect();
        remarks.push(format!("leader priority: {}", all.join(", ")));
    }
    remarks
}
