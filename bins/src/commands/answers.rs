//! Asks several nodes for their state at the same time.

use std::collections::BTreeSet;
use std::time::Duration;

use etcd::proto::raftkvpb::ConditionRequest;
use etcd::proto::raftkvpb::condition_client::ConditionClient;
use futures_util::future::join_all;
use kv::client::{Client, ClientError};
use kv::wire::NodeReport;
use raft::clock::{self, RealClock};
use raft::core::RoleName;

use crate::cli::GlobalArgs;
use crate::commands::login::channel;
use crate::commands::{client, process_seed};
use crate::failure::Failure;

/// How long an endpoint may take to name its cluster.
pub(crate) const IDENTITY_TIMEOUT: Duration = Duration::from_secs(1);

/// One endpoint's answer.
pub(crate) struct Answer {
    /// The member that is listed at this endpoint, if known.
    pub(crate) id: Option<u64>,
    pub(crate) endpoint: String,
    pub(crate) report: Result<NodeReport, ClientError>,
}

/// Asks all members, and the given endpoints.
pub(crate) async fn ask_all(client: &Client, endpoints: &[String]) -> Vec<Answer> {
    let mut asked: Vec<String> = Vec::new();
    let members = client.members().await.unwrap_or_default();
    asked.extend(members.iter().map(|member| member.client.clone()).filter(|address| !address.is_empty()));
    let mut answers = ask(client, &asked).await;
    for answer in &mut answers {
        answer.id = members.iter().find(|member| member.client == answer.endpoint).map(|member| member.id.0);
    }
    let others: Vec<_> = endpoints.iter().filter(|e| !asked.contains(e)).cloned().collect();
    let mut others = ask(client, &others).await;
    others.retain(|other| !is_alias(other, &answers));
    answers.extend(others);
    answers
}

/// The endpoints that name their cluster within `timeout`. Fails if they belong to different clusters: a command could act on either, and read the outcome
/// at the other one.
pub(crate) async fn endpoints_of_one_cluster(
    global: &GlobalArgs,
    timeout: Duration,
) -> Result<Vec<String>, Failure> {
    let cluster_at = async |endpoint: &String| {
        let mut client = ConditionClient::new(channel(global, endpoint, timeout).ok()?);
        let cluster = client.report(ConditionRequest {}).await.ok()?.into_inner().cluster;
        (!cluster.is_empty()).then(|| (endpoint.clone(), cluster))
    };
    let answers = join_all(global.endpoints.iter().map(cluster_at)).await;
    let found: Vec<(String, String)> = answers.into_iter().flatten().collect();
    let Some((first, cluster)) = found.first() else { return Ok(Vec::new()) };
    if let Some((other, _)) = found.iter().find(|(_, its_cluster)| its_cluster != cluster) {
        return Err(Failure::NotDone(format!(
            "{first} and {other} belong to different clusters, so nothing was done; give --endpoints only the cluster that you mean"
        )));
    }
    Ok(found.into_iter().map(|(endpoint, _)| endpoint).collect())
}

/// Fails if two endpoints name different clusters, or are two sides of one. It does not wait for a slow one, which may be the hung member
/// that is to be removed.
pub(crate) async fn refuse_two_clusters(global: &GlobalArgs) -> Result<(), Failure> {
    if global.endpoints.len() < 2 {
        return Ok(());
    }
    let responsive = endpoints_of_one_cluster(global, IDENTITY_TIMEOUT).await?;
    let client = client(global, process_seed())?;
    // Each endpoint has its own timeout, so that a slow one does not hide the others' answers.
    let ask_one = |endpoint| clock::timeout(&RealClock, IDENTITY_TIMEOUT, ask(&client, endpoint));
    let in_time = join_all(responsive.chunks(1).map(ask_one)).await.into_iter().filter_map(Result::ok);
    match find_split_brain(&Vec::from_iter(in_time.flatten()), global).await {
        Some(finding) => Err(Failure::NotDone(format!("{finding}. Nothing was done"))),
        None => Ok(()),
    }
}

/// Whether an endpoint is another name for a node that has answered. All nodes that wait for an id report 0.
pub(crate) fn is_alias(answer: &Answer, known: &[Answer]) -> bool {
    let id = |answer: &Answer| answer.report.as_ref().ok().map(|report| report.id).filter(|id| *id != 0);
    id(answer).is_some() && known.iter().any(|other| id(other) == id(answer))
}

/// Asks these endpoints concurrently.
pub(crate) async fn ask(client: &Client, endpoints: &[String]) -> Vec<Answer> {
    let tasks: Vec<_> = endpoints
        .iter()
        .map(|endpoint| {
            let (client, endpoint) = (client.clone(), endpoint.clone());
            tokio::spawn(async move {
                let report = client.status(&endpoint).await;
                Answer { id: None, endpoint, report }
            })
        })
        .collect();
    let mut answers = Vec::new();
    for task in tasks {
        answers.extend(task.await);
    }
    answers
}

/// The node that says it leads. A deposed leader may not know it yet, so the newest term counts.
pub(crate) fn leader(answers: &[Answer]) -> Option<&NodeReport> {
    let reports = answers.iter().filter_map(|a| a.report.as_ref().ok());
    reports.filter(|r| r.role == RoleName::Leader).max_by_key(|r| r.term)
}

/// Whether `other` cannot be in the cluster whose only voter is `alone`. That voter would lead it, and would have every committed entry.
fn is_on_other_side(alone: &NodeReport, other: &NodeReport) -> bool {
    let has_more = other.commit > alone.last;
    match other.leader {
        Some(leader) if leader == alone.id => false,
        Some(leader) if leader == other.id => true,
        // A removed member that has missed an election still names the former leader.
        Some(_) => has_more || other.term >= alone.term,
        None => has_more,
    }
}

/// Finds a leader that has its own voters, beside the rest of its cluster. Unlike a deposed leader, it never steps down.
///
/// A follower of another leader may also be a removed member that has missed an election. So that leader is asked too.
pub(crate) async fn find_split_brain(answers: &[Answer], global: &GlobalArgs) -> Option<String> {
    if let Some(finding) = lone_leader_in(answers).or_else(|| two_leaders_in(answers)) {
        return Some(finding);
    }
    let alone = only_voter(answers)?;
    let ask_its_leader = async |answer: &Answer| {
        let follower = answer.report.as_ref().ok()?;
        let named = follower.leader.filter(|id| *id != alone.id)?;
        let report = ask_member(named, &answer.endpoint, global).await;
        if report.is_none() {
            eprintln!(
                "raftkv: node {} leads as the only voter, but node {} follows node {named}, which does not answer. Unless node {1} was \
                 removed, that is a split brain",
                alone.id, follower.id
            );
        }
        report.filter(|report| report.role == RoleName::Leader)
    };
    let other = join_all(answers.iter().map(ask_its_leader)).await.into_iter().flatten().next()?;
    Some(describe_split(alone, &other))
}

/// Asks member `id` at the address that the node at `endpoint` has for it. Another cluster may have that address by now.
async fn ask_member(id: u64, endpoint: &str, global: &GlobalArgs) -> Option<NodeReport> {
    let mut global = GlobalArgs { endpoints: vec![endpoint.to_owned()], ..global.clone() };
    let client = client(&global, process_seed()).ok()?;
    let member = client.members().await.ok()?.into_iter().find(|member| member.id.0 == id)?;
    let report = client.status(&member.client).await.ok().filter(|report| report.id == id)?;
    global.endpoints.push(member.client);
    endpoints_of_one_cluster(&global, global.timeout).await.is_ok().then_some(report)
}

/// Finds an only voter beside the rest of its cluster, as far as these answers show that.
pub(super) fn lone_leader_in(answers: &[Answer]) -> Option<String> {
    let alone = only_voter(answers)?;
    let reports = answers.iter().filter_map(|answer| answer.report.as_ref().ok());
    let others: Vec<_> = reports.filter(|other| is_on_other_side(alone, other)).collect();
    let other = others.iter().find(|other| other.voters == [other.id]).or(others.first())?;
    Some(describe_split(alone, other))
}

/// Finds two leaders without a common voter. An old only voter may have added members since it came back.
pub(super) fn two_leaders_in(answers: &[Answer]) -> Option<String> {
    let reports = answers.iter().filter_map(|answer| answer.report.as_ref().ok());
    let leaders: Vec<_> = reports.filter(|report| report.role == RoleName::Leader).collect();
    let voters = |of: &NodeReport| BTreeSet::from_iter(of.voters.iter().chain(&of.voters_outgoing).copied());
    let mut pairs = leaders.iter().flat_map(|one| leaders.iter().map(move |other| (one, other)));
    let (one, other) =
        pairs.find(|(one, other)| one.id < other.id && voters(one).is_disjoint(&voters(other)))?;
    Some(format!(
        "split brain: nodes {} and {} both lead, and have no voter in common. `raftkv conflict` shows the writes that only one side has",
        one.id, other.id
    ))
}

fn only_voter(answers: &[Answer]) -> Option<&NodeReport> {
    let mut reports = answers.iter().filter_map(|answer| answer.report.as_ref().ok());
    reports.find(|report| report.role == RoleName::Leader && report.voters == [report.id])
}

fn describe_split(alone: &NodeReport, other: &NodeReport) -> String {
    if other.voters == [other.id] {
        return format!(
            "split brain: nodes {} and {} each lead as the only voter. `raftkv conflict` shows the writes that only one of them has",
            alone.id, other.id
        );
    }
    format!(
        "split brain: node {} leads as the only voter, beside node {}. Its disk is probably from before the others joined. \
         Stop it, and keep its files: `raftkv conflict` shows the writes that only it has",
        alone.id, other.id
    )
}
