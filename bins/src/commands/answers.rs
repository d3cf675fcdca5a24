//! Asks several nodes for their state at the same time.

use std::collections::BTreeSet;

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
    // An endpoint may be another name for a member that has answered.
    let known: BTreeSet<u64> = answers.iter().filter_map(|a| a.report.as_ref().ok()).map(|r| r.id).collect();
    let others: Vec<_> = endpoints.iter().filter(|e| !asked.contains(e)).cloned().collect();
    answers.extend(ask(client, &others).await.into_iter().filter(|a| match &a.report {
        Ok(report) => !known.contains(&report.id),
        Err(_) => true,
    }));
    answers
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
