//! What is wrong with the members beyond their status: a state that cannot be used, damaged values, and what they have noticed.

use std::collections::{BTreeMap, BTreeSet};

use etcd::proto::raftkvpb::condition_client::ConditionClient;
use etcd::proto::raftkvpb::{ConditionRequest, ConditionResponse};
use kv::server::{ConcernKind, ValueDamage};

use crate::cli::GlobalArgs;
use crate::commands::answers::Answer;
use crate::commands::login::channel;
use crate::failure::Failure;
use crate::output::terminal;

/// The condition of each node that has answered, by its id. Releases before 0.3.0 report none.
pub(crate) type Conditions = BTreeMap<u64, ConditionResponse>;

pub(crate) async fn conditions(answers: &[Answer], global: &GlobalArgs) -> Result<Conditions, Failure> {
    let mut asked = tokio::task::JoinSet::new();
    for Answer { endpoint, report, .. } in answers {
        let Ok(id) = report.as_ref().map(|report| report.id) else { continue };
        let mut client = ConditionClient::new(channel(global, endpoint, global.timeout)?);
        asked.spawn(async move { Some((id, client.report(ConditionRequest {}).await.ok()?.into_inner())) });
    }
    Ok(asked.join_all().await.into_iter().flatten().collect())
}

/// The id of the cluster, if a member has told it.
pub(crate) fn cluster_of(conditions: &Conditions) -> Option<u128> {
    conditions.values().find_map(|it| u128::from_str_radix(&it.cluster, 16).ok())
}

pub(crate) fn has_damage(conditions: &Conditions) -> bool {
    conditions.values().any(|it| it.damaged_values > 0 || it.lost_values > 0)
}

/// The members at whose addresses somebody has found an empty node or another cluster. 0 stands for a listed address.
pub(crate) fn displaced(conditions: &Conditions) -> BTreeSet<u64> {
    let kinds = [ConcernKind::EmptyMember, ConcernKind::SecondCluster].map(ConcernKind::name);
    let concerns = conditions.values().flat_map(|condition| &condition.concerns);
    concerns.filter(|concern| kinds.contains(&&*concern.kind)).map(|concern| concern.member).collect()
}

/// Whether this node has said that it serves no clients.
pub(crate) fn is_behind(conditions: &Conditions, id: u64) -> bool {
    conditions.get(&id).is_some_and(|it| it.behind || it.blocked)
}

/// A line for each problem.
pub(crate) fn remarks(conditions: &Conditions) -> Vec<String> {
    let mut remarks = Vec::new();
    for (id, condition) in conditions {
        let mut damage = ValueDamage::default();
        (damage.damaged, damage.lost, damage.is_blocked) =
            (condition.damaged_values, condition.lost_values, condition.blocked);
        remarks.extend(damage.describe().map(|damage| format!("node {id} {damage}")));
        if condition.behind && !condition.blocked {
            remarks.push(format!("node {id} serves no clients until it has rebuilt its state or caught up"));
        }
    }
    // Members with the same list say the same.
    let mut noticed: BTreeMap<&str, Vec<String>> = BTreeMap::new();
    let concerns =
        || conditions.iter().flat_map(|(id, it)| it.concerns.iter().map(move |concern| (id, concern)));
    concerns().for_each(|(id, concern)| noticed.entry(&concern.text).or_default().push(id.to_string()));
    for (text, ids) in noticed {
        let who = if ids.len() == 1 { "node" } else { "each of the nodes" };
        remarks.push(format!("{who} {} {}", ids.join(", "), terminal::cell(text.as_bytes())));
    }
    if concerns().any(|(_, concern)| concern.kind == ConcernKind::ListDiffers.name()) {
        remarks.push(
            "if the list keeps differing from the members, correct it or start the listed nodes; the leader's log says what it waits for"
                .to_owned(),
        );
    }
    if !conditions.is_empty() && conditions.keys().all(|id| is_behind(conditions, *id)) {
        remarks.push(
        "no member that answers can serve clients; start all others. If their logs show no progress, keep all files, stop all \
         members, and run `raftkv recover` with all their data directories, or restore a backup".to_owned(),
    );
    }
    remarks
}
