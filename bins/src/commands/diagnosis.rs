//! Explains why no leader answered, from the states that the nodes report.
//!
//! A client that finds no leader only knows which address failed last. That is rarely the reason: with one of three
//! voters up, the reason is that two are needed. With all up, it may be that they do not reach each other. So each node is also
//! asked about its connections, and a message says "try again" only if none of them has failed.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use etcd::proto::raftkvpb::peer::Reach;
use etcd::proto::raftkvpb::peers_client::PeersClient;
use etcd::proto::raftkvpb::{ConditionResponse, Peer, PeersRequest};
use kv::client::{Client, ClientError, ClientOptions, ClientReason};
use kv::wire::{Member, NodeReport};
use raft::core::{Reason, Space, majority};
use raft::formation::NO_ID;
use tonic::{Code, Status};

use crate::cli::GlobalArgs;
use crate::commands::answers::{Answer, ask_all, leader};
use crate::commands::login::channel;
use crate::commands::{client_with, condition};
use crate::failure::Failure;

/// How long each node may take to answer.
const TIMEOUT: Duration = Duration::from_secs(1);

/// How long it may take to report its connections. Before the cluster has formed, it tries them first.
const PEERS_TIMEOUT: Duration = Duration::from_secs(5);

const ASK_STATUS: &str = "`raftkv status` says whether it runs, and what it waits for";

const NOBODY_HAS_DATA: &str = "no node that answers has the data of a cluster, and not all of them may form one: start the members that have data, and check \
    the list. Read the log of each node: it says what it waits for, which may be disk space, and names the flags. If all have lost \
    their data, restore a backup";

/// What each node says about its connections to the others, by its id.
type Connections = BTreeMap<u64, Vec<Peer>>;

/// Replaces an error that the absence of a leader explains, or members that cannot serve.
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
    match diagnose(&error, &client, &global).await {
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

async fn diagnose(error: &ClientError, client: &Client, global: &GlobalArgs) -> Option<String> {
    let endpoints = &global.endpoints;
    let answers = ask_all(client, endpoints).await;
    if tls_error(&answers).is_some() {
        // The nodes run, but refuse this client's TLS settings. The original error says why.
        return None;
    }
    if answers.iter().all(|answer| answer.report.is_err()) {
        return Some(nobody_answers(endpoints) + &tls_hint(&answers));
    }
    if leader(&answers).is_some() {
        let mut conditions = condition::conditions(&answers, global).await.ok()?;
        let is_serving = |it: &ConditionResponse| !it.behind && it.damaged_values == 0;
        conditions.values().any(|it| !is_serving(it)).then_some(())?;
        conditions.values_mut().for_each(|it| it.concerns.clear());
        // An unknown outcome is shown anyway.
        let first = matches!(error, ClientError::NotDone(_)).then(|| error.to_string());
        return Some(first.into_iter().chain(condition::remarks(&conditions)).collect::<Vec<_>>().join("; "));
    }
    Some(no_leader(&answers, &client.members().await.ok()?, global).await)
}

/// The error of a node that runs, but with which this client's TLS settings do not work.
pub(crate) fn tls_error(answers: &[Answer]) -> Option<&ClientError> {
    let mut errors = answers.iter().filter_map(|answer| answer.report.as_ref().err());
    errors.find(|error| error.to_string().contains("TLS: "))
}

/// An addition to [`nobody_answers`] if an endpoint has not simply refused the connection. If only one side uses TLS, the other
/// one closes the connection or stays silent, and there is no error of TLS.
pub(crate) fn tls_hint(answers: &[Answer]) -> String {
    let mut errors =
        answers.iter().filter_map(|answer| answer.report.as_ref().err()).map(ClientError::reason);
    match errors.find(|reason| !reason.to_string().to_lowercase().contains("connection refused")) {
        Some(reason) => {
            format!(". If the node runs, check that it and this command both use TLS, or neither ({reason})")
        }
        None => String::new(),
    }
}

/// The message if none of `endpoints` answers.
pub(crate) fn nobody_answers(endpoints: &[String]) -> String {
    format!(
        "no node answers at {}: start the cluster (`raftkv local` runs one on this machine), or name its nodes with \
         --endpoints or RAFTKV_ENDPOINTS. If they run, their logs say what they wait for",
        endpoints.join(", ")
    )
}

/// Why a member has not answered a request for a report. `None` if it was not reached.
pub(crate) fn refusal(endpoint: &str, status: &Status, if_unimplemented: &str) -> Option<String> {
    let reason = status.message();
    Some(match status.code() {
        Code::Cancelled | Code::DeadlineExceeded => too_slow(endpoint),
        // Only errors of the connection have a source.
        _ if std::error::Error::source(status).is_some() => return None,
        Code::InvalidArgument | Code::PermissionDenied | Code::Unauthenticated => {
            format!("{reason}; give a user with the role `root` with --user or RAFTKV_USER")
        }
        Code::Unimplemented => format!("{endpoint} {if_unimplemented}: upgrade it"),
        _ => format!("{endpoint}: {reason}; {ASK_STATUS}"),
    })
}

pub(crate) fn too_slow(endpoint: &str) -> String {
    format!("{endpoint} has not answered in time; {ASK_STATUS}")
}

/// Why no node that has answered leads.
pub(crate) async fn no_leader(answers: &[Answer], members: &[Member], global: &GlobalArgs) -> String {
    let (mut asked, mut connections) = (Vec::new(), Connections::new());
    for Answer { endpoint, report, .. } in answers {
        if let (Ok(report), Ok(channel)) = (report, channel(global, endpoint, PEERS_TIMEOUT)) {
            let list = async move { PeersClient::new(channel).list(PeersRequest {}).await };
            asked.push((report.id, tokio::spawn(list)));
        }
    }
    for (id, answer) in asked {
        // 0.1.0 has no such service.
        if let Ok(Ok(answer)) = answer.await {
            connections.insert(id, answer.into_inner().peers);
        }
    }
    let reports = answers.iter().filter_map(|answer| answer.report.as_ref().ok()).collect();
    let displaced = condition::displaced(&condition::conditions(answers, global).await.unwrap_or_default());
    Facts { reports, members, connections, displaced }.explain()
}

/// What the nodes have said.
struct Facts<'a> {
    reports: Vec<&'a NodeReport>,
    members: &'a [Member],
    connections: Connections,
    /// The members at whose addresses a node without their data runs.
    displaced: BTreeSet<u64>,
}

/// What to do if the members in `damaged` are needed for a majority. Those in `down` do not run.
fn advice_for_damaged_logs(damaged: &[String], down: &[String]) -> String {
    let start = if down.is_empty() { String::new() } else { format!("start {}; ", down.join(" and ")) };
    format!(
        "the log of {} is damaged, so only a member that has all lost entries can be elected; {start}if none is elected, keep all \
         files, stop all members, and run `raftkv recover` with all their data directories",
        damaged.join(" and ")
    )
}

/// What to do if a majority needs so many `more` of the members in `full`. Those in `down` do not run.
fn advice_for_space(full: &[String], more: usize, down: &[String]) -> String {
    let free = if more == 1 { full.join(" or ") } else { format!("{more} of {}", full.join(", ")) };
    let start = if down.is_empty() { String::new() } else { format!(", or start {}", down.join(" or ")) };
    format!("if that lasts, a vote lacks disk space: free some on {free}{start}")
}

impl Facts<'_> {
    /// The report with the newest voters. Within a term, that is the one with the longest log: the commit index starts low after a restart.
    fn newest(&self) -> Option<&NodeReport> {
        self.reports.iter().copied().max_by_key(|report| (report.term, report.last))
    }

    fn explain(&self) -> String {
        let Some(newest) = self.newest() else { return "no leader".to_owned() };
        if newest.term == 0 && self.reports.iter().any(|report| report.id == NO_ID.0) {
            return NOBODY_HAS_DATA.to_owned();
        }
        if let Some(leader) = newest.leader.filter(|id| self.is_reached(*id) && self.report(*id).is_none()) {
            let leader = self.named(leader);
            return format!(
                "{leader} leads, but does not answer this client: check that it advertises an address that this machine \
                 can reach, or add that to --endpoints"
            );
        }
        // Nobody has ever stood for election: the first one needs all members that are listed.
        let has_formed = newest.term > 0;
        let mut newest = newest.clone();
        // A node that does not run yet may know the others only by their addresses for peers.
        if newest.log_bytes == 0 {
            newest.voters.extend(self.connections.get(&newest.id).into_iter().flatten().map(|peer| peer.id));
            newest.voters.sort_unstable();
            newest.voters.dedup();
        }
        let (voters, needed) = limiting_voters(&newest, true, |id| !self.displaced.contains(id));
        let (lost, left): (Vec<u64>, Vec<u64>) = voters.iter().partition(|id| self.displaced.contains(id));
        if !lost.is_empty() && left.len() < needed {
            let lost: Vec<_> = lost.iter().map(|id| self.named(*id)).collect();
            return format!(
                "no leader, and none can be elected: {} must run with the data of this cluster, but another node runs there. Start \
                 them with their old volumes; if those are lost, stop all members, and run `raftkv recover` with the data directories \
                 that are left",
                lost.join(" or ")
            );
        }
        let is_up =
            |id: &u64| !self.displaced.contains(id) && (self.report(*id).is_some() || self.is_reached(*id));
        let (voters, needed) = limiting_voters(&newest, has_formed, is_up);
        let (up, down): (Vec<u64>, Vec<u64>) = voters.iter().partition(|id| is_up(id));
        let state = if has_formed { "no leader" } else { "the cluster has not formed yet" };
        // A member answers its peers only when it has opened its log.
        let is_starting =
            |id: &u64| has_formed && self.report(*id).is_some_and(|it| it.term == 0 && it.log_bytes == 0);
        if let Some(obstacle) = self.obstacle(voters, |id| is_up(id) && !is_starting(id)) {
            return format!("{state}: {obstacle}{}", self.advice_for_stopped(&down));
        }
        let count = format!("{} of {} voters reachable", up.len(), voters.len());
        let down: Vec<_> = down.iter().map(|id| self.named(*id)).collect();
        let missing = needed.saturating_sub(up.len());
        let start = match missing {
            1 => down.join(" or "),
            _ if missing == down.len() => down.join(" and "),
            _ => format!("{missing} of {}", down.join(", ")),
        };
        if has_formed
            && missing == 0
            && let Some(advice) = self.advice_for_disks(&up, needed, &down)
        {
            return format!("{state}: {count}{advice}");
        }
        match (has_formed, missing) {
            (false, 0) => format!(
                "the cluster is forming: {count}; or its members have not opened their data yet, and their logs say if they wait for \
                 disk space; try again in a moment"
            ),
            (false, _) => format!("{state}: {count}, and the first start needs all; start {start}"),
            (true, 0) if up.iter().any(is_starting) => format!(
                "{state}: {count}, but not all have opened their data yet; one that waits for disk space says so in its log; try \
                 again in a moment"
            ),
            (true, 0) => format!("{state}: {count}; {}", self.advice_for_majority(&newest)),
            (true, _) => format!("{state}: {count}, {needed} needed; start {start}"),
        }
    }

    /// What to do if a majority of the voters in the `newest` report runs. That report can be stale: a deposed leader has a long log too.
    fn advice_for_majority(&self, newest: &NodeReport) -> String {
        let voters = self.reports.iter().flat_map(|report| &report.voters);
        let others: BTreeSet<&u64> =
            voters.filter(|id| !newest.voters.contains(id) && self.report(**id).is_none()).collect();
        if others.is_empty() {
            return "an election may be under way, or a member may hang; try again in a moment".to_owned();
        }
        let others: Vec<String> = others.into_iter().map(|id| self.named(*id)).collect();
        format!(
            "some logs name further voters: {}. If no leader is elected, start those that were not removed",
            others.join(", ")
        )
    }

    /// Continues the message about an obstacle with the voters at whose addresses nothing runs. With them, there may be a majority
    /// despite the obstacle.
    fn advice_for_stopped(&self, down: &[u64]) -> String {
        let mut stopped = Vec::new();
        for id in down {
            let refuses = self.about(*id).any(|peer| peer.reach() == Reach::Refused);
            if !refuses && !self.displaced.contains(id) {
                stopped.push(self.named(*id));
            }
        }
        match &stopped[..] {
            [] => String::new(),
            [one] => format!("; {one} does not answer: start it"),
            _ => format!("; {} do not answer: start them", stopped.join(" and ")),
        }
    }

    /// Continues the message if damaged logs or full disks keep the voters that are `up` from electing a leader.
    fn advice_for_disks(&self, up: &[u64], needed: usize, down: &[String]) -> Option<String> {
        let named_if = |is_meant: fn(&NodeReport) -> bool| -> Vec<String> {
            up.iter().filter(|id| self.report(**id).is_some_and(is_meant)).map(|id| self.named(*id)).collect()
        };
        let damaged = named_if(|report| report.damaged.is_some());
        if up.len() - damaged.len() < needed {
            return Some(format!(", but {}", advice_for_damaged_logs(&damaged, down)));
        }
        let full = named_if(|report| report.space == Space::Critical);
        let more = needed.saturating_sub(up.len() - full.len());
        (more > 0).then(|| format!("; {}", advice_for_space(&full, more, down)))
    }

    /// A connection between two voters that fails although both run. A refusal explains more than silence.
    fn obstacle(&self, voters: &[u64], is_up: impl Fn(&u64) -> bool) -> Option<String> {
        let all = || {
            let of_voters = self.connections.iter().filter(|(from, _)| voters.contains(from));
            let all = of_voters.flat_map(|(from, peers)| peers.iter().map(move |peer| (from, peer)));
            all.filter(|(_, peer)| voters.contains(&peer.id))
        };
        let refused = all().find(|(_, peer)| peer.reach() == Reach::Refused);
        let (from, peer) =
            refused.or_else(|| all().find(|(_, peer)| peer.reach() == Reach::Absent && is_up(&peer.id)))?;
        let Peer { id, address, reason, .. } = peer;
        Some(match refused {
            Some(_) => format!("member {from} cannot connect to member {id} at {address}: {reason}"),
            None => format!(
                "member {id} runs, but member {from} does not reach it at {address} ({reason}); if members have moved, \
                 restart them with their new peer URLs in --initial-cluster or in their configuration files; otherwise \
                 check the network, and whether its log says that its start waits for disk space"
            ),
        })
    }

    fn report(&self, id: u64) -> Option<&NodeReport> {
        self.reports.iter().copied().find(|report| report.id == id)
    }

    /// What the others say about member `id`.
    fn about(&self, id: u64) -> impl Iterator<Item = &Peer> {
        self.connections.values().flatten().filter(move |peer| peer.id == id)
    }

    fn is_reached(&self, id: u64) -> bool {
        self.about(id).any(|peer| peer.reach() == Reach::Reached)
    }

    fn named(&self, id: u64) -> String {
        let client = self.members.iter().find(|member| member.id.0 == id).map(|member| &member.client);
        match client
            .filter(|client| !client.is_empty())
            .or_else(|| self.about(id).next().map(|peer| &peer.address))
        {
            Some(address) => format!("member {id} ({address})"),
            None => format!("member {id}"),
        }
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
        diagnosis_with(&reports(voters, up, term), &[])
    }

    fn reports(voters: u64, up: &[u64], term: u64) -> Vec<NodeReport> {
        let report =
            |id: &u64| NodeReport { id: *id, term, voters: (1..=voters).collect(), ..NodeReport::default() };
        up.iter().map(report).collect()
    }

    /// The diagnosis, if member 1 says this about the others.
    fn diagnosis_with(reports: &[NodeReport], peers: &[(u64, Reach)]) -> String {
        let member = |id: &u64| Member {
            name: String::new(),
            id: NodeId(*id),
            client: format!("h:{id}"),
            peer: String::new(),
            role: MemberRole::Voter,
            leader: false,
        };
        let peer = |&(id, reach): &(u64, Reach)| Peer {
            id,
            address: format!("p:{id}"),
            reach: reach.into(),
            reason: "why".to_owned(),
        };
        let members: Vec<_> = reports[0].voters.iter().map(member).collect();
        let connections = [(1, peers.iter().map(peer).collect())].into();
        Facts {
            reports: reports.iter().collect(),
            members: &members,
            connections,
            displaced: BTreeSet::new(),
        }
        .explain()
    }

    #[test]
    fn the_voters_of_the_longest_log_count() {
        let current = NodeReport { last: 9, ..reports(5, &[1], 4).remove(0) };
        let stale = NodeReport { last: 5, ..reports(3, &[2], 4).remove(0) };
        let text = diagnosis_with(&[current.clone(), stale.clone()], &[]);
        assert!(text.starts_with("no leader: 2 of 5 voters reachable, 3 needed"), "{text}");
        let deposed = NodeReport { last: 20, ..stale };
        let text = diagnosis_with(&[current, deposed], &[]);
        assert!(text.contains("further voters: member 4 (h:4), member 5 (h:5)."), "{text}");
    }

    #[test]
    fn waiting_is_not_advised_if_voters_run_but_do_not_reach_each_other() {
        let all = reports(3, &[1, 2, 3], 4);
        let moved = diagnosis_with(&all, &[(2, Reach::Absent), (3, Reach::Absent)]);
        assert!(
            moved.starts_with("no leader: member 2 runs, but member 1 does not reach it at p:2 (why); if"),
            "{moved}"
        );
        for (up, advice) in [(&all[..], ""), (&all[..1], "; member 2 (h:2) does not answer: start it")] {
            let refused = diagnosis_with(up, &[(2, Reach::Absent), (3, Reach::Refused)]);
            assert_eq!(
                refused,
                format!("no leader: member 1 cannot connect to member 3 at p:3: why{advice}")
            );
        }
        let election = diagnosis_with(&reports(3, &[1], 4), &[(2, Reach::Reached), (3, Reach::Absent)]);
        assert!(election.starts_with("no leader: 2 of 3 voters reachable; an election"), "{election}");
    }

    #[test]
    fn a_member_that_still_opens_its_files_is_waited_for() {
        let mut reports = reports(3, &[1, 2], 4);
        reports[1].term = 0;
        let text = diagnosis_with(&reports, &[(2, Reach::Absent), (3, Reach::Absent)]);
        assert!(text.ends_with("try again in a moment"), "{text}");
    }

    #[test]
    fn a_leader_that_only_its_peers_reach_is_named() {
        let mut reports = reports(3, &[1, 2], 4);
        reports.iter_mut().for_each(|report| report.leader = Some(3));
        let text = diagnosis_with(&reports, &[(2, Reach::Reached), (3, Reach::Reached)]);
        assert!(text.starts_with("member 3 (h:3) leads, but does not answer this client"), "{text}");
    }

    #[test]
    fn damage_is_named_if_the_election_depends_on_it() {
        let mut reports = reports(3, &[1, 2, 3], 4);
        reports[0].damaged = Some(9);
        assert!(diagnosis_with(&reports, &[]).ends_with("try again in a moment"));
        let text = diagnosis_with(&reports[..2], &[]);
        assert!(
            text.contains("the log of member 1 (h:1) is damaged")
                && text.contains("start member 3")
                && text.contains("`raftkv recover`"),
            "{text}"
        );
    }

    #[test]
    fn a_full_disk_is_named_if_the_election_depends_on_it() {
        let mut reports = reports(3, &[1, 2, 3], 4);
        reports[0].space = Space::Critical;
        assert!(diagnosis_with(&reports, &[]).ends_with("try again in a moment"));
        let text = diagnosis_with(&reports[..2], &[]);
        assert!(text.ends_with("free some on member 1 (h:1), or start member 3 (h:3)"), "{text}");
    }

    #[test]
    fn a_founder_counts_the_members_that_it_knows_only_as_peers() {
        assert_eq!(
            diagnosis_with(&reports(1, &[1], 0), &[(2, Reach::Reached), (3, Reach::Absent)]),
            "the cluster has not formed yet: 2 of 3 voters reachable, and the first start needs all; start member 3 (p:3)"
        );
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
