//! Asks several nodes for their state at the same time.

use kv::client::{Client, ClientError};
use kv::wire::NodeReport;
use raft::core::RoleName;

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
