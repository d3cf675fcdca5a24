//! Finds all clusters behind the endpoints, and chooses the one that `raftkv status` shows.
//!
//! A client takes its list of members from any endpoint. Here each cluster is asked for its own, so neither chance nor the order
//! of the endpoints decides.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use etcd::proto::raftkvpb::ReleaseResponse;
use kv::wire::Member;
use raft::identity::ClusterId;
use serde_json::{Value, json};

use crate::cli::GlobalArgs;
use crate::commands::answers::{Answer, ask, is_alias, leader};
use crate::commands::{client, condition, process_seed, upgrade};
use crate::failure::Failure;

/// Stands for the nodes that name no cluster: they have none yet, run release 0.1.0, or do not answer.
const UNKNOWN: u64 = 0;

/// The answering nodes of one cluster.
#[derive(Default)]
pub(super) struct Side {
    /// As `status` prints it. Release 0.2.0 tells only the id in etcd's API.
    id: String,
    pub(super) endpoints: Vec<String>,
    nodes: usize,
    has_leader: bool,
}

pub(super) struct Survey {
    /// Of the shown cluster, and of the endpoints that name none.
    pub(super) answers: Vec<Answer>,
    pub(super) members: Vec<Member>,
    /// The cluster with the most answering nodes; of several, the one with the lowest id.
    shown: Side,
    pub(super) others: Vec<Side>,
}

/// What has been found so far. Clusters have their ids in etcd's API.
#[derive(Default)]
struct Findings {
    answers: BTreeMap<u64, Vec<Answer>>,
    members: BTreeMap<u64, Vec<Member>>,
    releases: BTreeMap<String, ReleaseResponse>,
    /// The whole ids. Release 0.2.0 tells none.
    ids: BTreeMap<u64, u128>,
}

impl Findings {
    /// Asks the endpoints, and the members that their clusters list.
    async fn collect(global: &GlobalArgs) -> Result<Self, Failure> {
        let (any, mut found) = (client(global, process_seed())?, Self::default());
        // Waits for nodes that are just being started.
        let first = any.members().await.unwrap_or_default();
        let (mut asked, mut next) = (BTreeSet::new(), global.endpoints.clone());
        next.extend(first.into_iter().map(|member| member.client));
        loop {
            next.retain(|endpoint| !endpoint.is_empty() && asked.insert(endpoint.clone()));
            if next.is_empty() {
                return Ok(found);
            }
            let answers = ask(&any, &next).await;
            found.releases.extend(upgrade::clusters(&answering(&answers), global).await?);
            for answer in answers {
                let cluster = found.releases.get(&answer.endpoint).map_or(UNKNOWN, |it| it.cluster_id);
                found.answers.entry(cluster).or_default().push(answer);
            }
            for (cluster, answers) in &found.answers {
                let own = GlobalArgs { endpoints: answering(answers), ..global.clone() };
                if !own.endpoints.is_empty() && !found.members.contains_key(cluster) {
                    let members = client(&own, process_seed())?.members().await.unwrap_or_default();
                    found.members.insert(*cluster, members);
                    let conditions = condition::conditions(answers, global).await?;
                    found.ids.extend(condition::cluster_of(&conditions).map(|id| (*cluster, id)));
                }
            }
            next = found.members.values().flatten().map(|member| member.client.clone()).collect();
        }
    }

    fn side(&self, cluster: u64, answers: &[Answer]) -> Side {
        let mut endpoints = answering(answers);
        endpoints.sort();
        let id =
            self.ids.get(&cluster).map_or_else(|| format!("{cluster:x}"), |id| ClusterId(*id).to_string());
        let nodes: BTreeSet<u64> =
            answers.iter().filter_map(|it| Some(it.report.as_ref().ok()?.id)).collect();
        Side { id, endpoints, nodes: nodes.len(), has_leader: leader(answers).is_some() }
    }
}

fn answering(answers: &[Answer]) -> Vec<String> {
    answers.iter().filter(|it| it.report.is_ok()).map(|it| it.endpoint.clone()).collect()
}

impl Survey {
    pub(super) async fn take(global: &GlobalArgs) -> Result<Self, Failure> {
        let mut found = Findings::collect(global).await?;
        let mut all = found.answers.remove(&UNKNOWN).unwrap_or_default();
        let mut sides: Vec<_> = found.answers.iter().map(|(id, it)| (*id, found.side(*id, it))).collect();
        sides.sort_by_key(|(_, side)| (Reverse(side.nodes), side.id.clone()));
        let mut sides = sides.into_iter();
        let (cluster, shown) = sides.next().unwrap_or((UNKNOWN, Side::default()));
        let members = found.members.remove(&cluster).unwrap_or_default();
        all.extend(found.answers.remove(&cluster).unwrap_or_default());
        for answer in &mut all {
            answer.id = members.iter().find(|it| it.client == answer.endpoint).map(|member| member.id.0);
        }
        all.sort_by(|a, b| a.endpoint.cmp(&b.endpoint));
        let (mut answers, unlisted): (Vec<_>, Vec<_>) = all.into_iter().partition(|it| it.id.is_some());
        for answer in unlisted {
            // The lists of other clusters have added addresses that say nothing about this one.
            let is_wanted =
                [&global.endpoints, &shown.endpoints].iter().any(|it| it.contains(&answer.endpoint));
            if is_wanted && !is_alias(&answer, &answers) {
                answers.push(answer);
            }
        }
        Ok(Self { answers, members, shown, others: sides.map(|(_, side)| side).collect() })
    }

    /// A line for each cluster that is not shown.
    ///
    /// It does not say which one to stop. The smaller one may be the last survivor of the real cluster, and may not even report its revision.
    pub(super) fn remarks(&self) -> impl Iterator<Item = String> {
        self.others.iter().map(|other| {
            let (Side { id, nodes, .. }, at) = (other, other.endpoints.join(", "));
            format!(
                "another cluster answers at {at}, and is not shown: cluster {id}, with {} leader; answering nodes: {nodes} there, {} \
                 here. Clients with these endpoints see two sets of data. A person must choose the side that goes on, unless one is the \
                 standby of the other. `raftkv conflict` compares a stopped member with the other side",
                if other.has_leader { "a" } else { "no" },
                self.shown.nodes
            )
        })
    }
}

impl Side {
    pub(super) fn json(&self) -> Value {
        json!({ "cluster": self.id, "endpoints": self.endpoints, "nodes": self.nodes, "has_leader": self.has_leader })
    }
}
