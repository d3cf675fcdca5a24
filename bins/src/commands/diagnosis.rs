//! Explains why no leader answered, from the states that the nodes report.
//!
//! A client that finds no leader only knows which address failed last. That is rarely the reason: with one of three
//! voters up, the reason is that two are needed.

use std::time::Duration;

use kv::client::{Client, ClientError, ClientOptions, ClientReason};
use kv::wire::{Member, NodeReport};
use raft::core::{Reason, majority};

use crate::cli::GlobalArgs;
use crate::commands::answers::{Answer, ask_all, leader};
use crate::commands::client_with;
use crate::failure::Failure;

/// How long each node may take to answer.
const TIMEOUT: Duration = Duration::from_secs(1);

/// Replaces an error that the absence of a leader explains.
pub(crate) async fn explain(error: ClientError, global: &GlobalArgs) -> Failure {
    if !may_lack_a_leader(&error) {
        return error.into();
    }
    let global = GlobalArgs { timeout: TIMEOUT, ..global.clone() };
    let Ok(client) =
        client_with(&global, ClientOptions { refused_timeout: Duration::ZERO, ..ClientOptions::default() })
    else {
        return error.into();
    };
    match diagnose(&client, &global.endpoints).await {
        Some(diagnosis) => Failure::NoLeader { error, diagnosis },
        None => error.into(),
    }
}

fn may_lack_a_leader(error: &ClientError) -> bool {
    let reason = error.reason();
    matches!(reason.raft(), Some(Reason::NotLeader { .. }))
        || matches!(
            reason,
            ClientReason::TimedOut { .. } | ClientReason::Unreachable { .. } | ClientReason::NoAnswer { .. }
        )
}

async fn diagnose(client: &Client, endpoints: &[String]) -> Option<String> {
    let answers = ask_all(client, endpoints).await;
    let refused =
        |answer: &Answer| answer.report.as_ref().is_err_and(|error| error.to_string().contains("TLS: "));
    if answers.iter().any(refused) {
        // The nodes run, but refuse this client's TLS settings. The original error says why.
        return None;
    }
    if answers.iter().all(|answer| answer.report.is_err()) {
        return Some(nobody_answers(endpoints));
    }
    if leader(&answers).is_some() {
        return None;
    }
    Some(no_leader(&answers, &client.members().await.ok()?))
}

/// The message if none of `endpoints` answers.
pub(crate) fn nobody_answers(endpoints: &[String]) -> String {
    format!(
        "no node answers at {}: start the cluster (`raftkv local` runs one on this machine), or name its nodes with \
         --endpoints or RAFTKV_ENDPOINTS",
        endpoints.join(", ")
    )
}

/// Why nobody leads: too few voters are reachable, or they have not elected a leader yet.
pub(crate) fn no_leader(answers: &[Answer], members: &[Member]) -> String {
    let reports = || answers.iter().filter_map(|answer| answer.report.as_ref().ok());
    let is_up = |id: &u64| reports().any(|report| report.id == *id);
    let Some(newest) = reports().max_by_key(|report| (report.term, report.commit)) else {
        return "no leader".to_owned();
    };
    // Nobody has ever stood for election: the first one needs all members that are listed.
    let has_formed = newest.term > 0;
    let (voters, needed) = limiting_voters(newest, has_formed, is_up);
    let (up, down): (Vec<u64>, Vec<u64>) = voters.iter().partition(|id| is_up(id));
    let count = format!("{} of {} voters reachable", up.len(), voters.len());
    let named = |id: &u64| match members.iter().find(|member| member.id.0 == *id) {
        Some(member) if !member.client.is_empty() => format!("member {id} ({})", member.client),
        _ => format!("member {id}"),
    };
    let down: Vec<_> = down.iter().map(named).collect();
    let missing = needed.saturating_sub(up.len());
    let start = match missing {
        1 => down.join(" or "),
        _ if missing == down.len() => down.join(" and "),
        _ => format!("{missing} of {}", down.join(", ")),
    };
    match (has_formed, missing) {
        (false, 0) => format!("the cluster is forming: {count}; try again in a moment"),
        (false, _) => {
            format!("the cluster has not formed yet: {count}, and the first start needs all; start {start}")
        }
        (true, 0) => format!("no leader: {count}; an election may be under way, try again in a moment"),
        (true, _) => format!("no leader: {count}, {needed} needed; start {start}"),
    }
}

/// The voter set that lacks the most voters for its majority, and the size of that majority. A joint configuration has
/// two voter sets (§4.3).
fn limiting_voters(report: &NodeReport, has_formed: bool, is_up: impl Fn(&u64) -> bool) -> (&[u64], usize) {
    let needed = |voters: &[u64]| if has_formed { majority(voters.len()) } else { voters.len() };
    let surplus = |voters: &[u64]| {
        let up = voters.iter().filter(|id| is_up(id)).count();
        up as i64 - needed(voters) as i64
    };
    let (new, old) = (&report.voters[..], &report.voters_outgoing[..]);
    let voters = if !old.is_empty() && surplus(old) < surplus(new) { old } else { new };
    (voters, needed(voters))
}

#[cfg(test)]
mod tests {
    use kv::wire::MemberRole;
    use raft::core::NodeId;

    use super::*;

    /// The diagnosis of a cluster of `voters` in `term`, of which `up` answer.
    fn diagnosis(voters: u64, up: &[u64], term: u64) -> String {
        let ids = || 1..=voters;
        let answer = |id: &u64| {
            let report = NodeReport { id: *id, term, voters: ids().collect(), ..NodeReport::default() };
            Answer { id: None, endpoint: format!("h:{id}"), report: Ok(report) }
        };
        let member = |id| Member {
            name: String::new(),
            id: NodeId(id),
            client: format!("h:{id}"),
            peer: String::new(),
            role: MemberRole::Voter,
            leader: false,
        };
        no_leader(&up.iter().map(answer).collect::<Vec<_>>(), &ids().map(member).collect::<Vec<_>>())
    }

    #[test]
    fn names_the_voters_to_start() {
        assert_eq!(
            diagnosis(3, &[1], 4),
            "no leader: 1 of 3 voters reachable, 2 needed; start member 2 (h:2) or member 3 (h:3)"
        );
        assert_eq!(
            diagnosis(5, &[1], 4),
            "no leader: 1 of 5 voters reachable, 3 needed; start 2 of member 2 (h:2), member 3 (h:3), member 4 (h:4), \
             member 5 (h:5)"
        );
        assert!(diagnosis(3, &[1, 2], 4).starts_with("no leader: 2 of 3 voters reachable; an election"));
    }

    #[test]
    fn a_cluster_that_has_not_formed_needs_all_members() {
        assert_eq!(
            diagnosis(3, &[1], 0),
            "the cluster has not formed yet: 1 of 3 voters reachable, and the first start needs all; start member 2 (h:2) \
             and member 3 (h:3)"
        );
        assert!(diagnosis(3, &[1, 2], 0).ends_with("start member 3 (h:3)"));
        assert!(diagnosis(3, &[1, 2, 3], 0).starts_with("the cluster is forming: "));
    }

    #[test]
    fn a_joint_configuration_needs_both_majorities() {
        let report = NodeReport {
            id: 1,
            term: 2,
            voters: vec![1],
            voters_outgoing: vec![1, 2, 3],
            ..NodeReport::default()
        };
        assert_eq!(limiting_voters(&report, true, |id| *id == 1), (&[1, 2, 3][..], 2));
    }
}
