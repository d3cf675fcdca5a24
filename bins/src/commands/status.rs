//! `raftkv status`: the state of every node, as it reports it.

use std::process::ExitCode;

use etcd::proto::raftkvpb::Concern;
use kv::client::{ClientError, ClientReason};
use kv::internal::cluster_health::{ClusterHealth, Tolerance, Writes, blank_reports};
use kv::internal::health::{Ability, Health, Obstacle};
use kv::wire::{Member, NodeReport, PeerReport};
use raft::core::{NodeId, RoleName, Space};
use raft::identity::ClusterId;
use serde_json::{Value, json};

use crate::cli::GlobalArgs;
use crate::commands::answers::{Answer, find_split_brain, leader};
use crate::commands::condition::{self, Conditions};
use crate::commands::diagnosis::{no_leader, nobody_answers, tls_error, tls_hint};
use crate::commands::member::{Names, lease_json, lease_text};
use crate::commands::survey::{Side, Survey};
use crate::commands::upgrade::{self, Releases};
use crate::commands::{fronts, health, switch, yes_if, zones};
use crate::failure::Failure;
use crate::output::json::json_id;
use crate::output::table::aligned;
use crate::output::{print, print_json, terminal};

pub(crate) async fn status(global: &GlobalArgs) -> Result<ExitCode, Failure> {
    let mut survey = Survey::take(global).await?;
    survey.answers.sort_by_key(|answer| (id(answer).0 == 0, id(answer)));
    let Survey { answers, members, others, .. } = &survey;
    if answers.iter().all(|answer| answer.report.is_err()) {
        return Err(match tls_error(answers) {
            Some(error) => error.clone().into(),
            None => Failure::NotDone(nobody_answers(&global.endpoints) + &tls_hint(answers)),
        });
    }
    let releases = upgrade::releases(answers, global).await?;
    let conditions = condition::conditions(answers, global).await?;
    let health = cluster_health(answers, &conditions, global).await;
    let cluster = releases.values().map(|release| release.cluster_id).find(|id| *id != 0);
    let names = Names::of_members(members, cluster);
    let answering: Vec<_> =
        answers.iter().filter(|it| it.report.is_ok()).map(|it| it.endpoint.clone()).collect();
    let following =
        switch::newest_report(&answering, global).await.filter(|report| !report.summary.is_empty());
    let fronts = if following.is_some() { fronts::reports(&answering, global).await } else { Vec::new() };
    let elsewhere: Vec<String> = others.iter().flat_map(|other| other.endpoints.clone()).collect();
    let without_row = silent_without_row(answers, members, &elsewhere);
    let split_brain = find_split_brain(answers, global).await;
    if global.json {
        let mut all = json(answers, &releases, &conditions, &health, &names);
        all["cluster"] = condition::cluster_of(&conditions).map(|id| ClusterId(id).to_string()).into();
        all["other_clusters_at"] = elsewhere.into();
        all["other_clusters"] = others.iter().map(Side::json).collect();
        all["not_started"] = not_started(answers, members).map(|member| json_id(member.id.0)).collect();
        all["silent_without_row"] = without_row.iter().map(|member| json_id(member.id.0)).collect();
        all["following"] = following.as_ref().map(switch::json).into();
        all["fronts"] = fronts::json(&fronts);
        print_json(&all)?;
    } else {
        print(table(answers, &releases, &conditions, &health, &names).trim_end().as_bytes())?;
        for Member { id, peer, .. } in not_started(answers, members) {
            let line = format!("member {} was added at {peer}, but has not started there", id.0);
            print(terminal::message(&line).as_bytes())?;
        }
        for Member { id, client, .. } in &without_row {
            let line = format!("member {} does not answer: another node is at its address {client}", id.0);
            print(terminal::message(&line).as_bytes())?;
        }
        survey.remarks().try_for_each(|line| print(line.as_bytes()))?;
        let mut lines =
            following.iter().flat_map(|report| std::iter::once(&report.summary).chain(&report.problems));
        lines.try_for_each(|line| print(terminal::message(line).as_bytes()))?;
        fronts
            .iter()
            .flat_map(fronts::lines)
            .try_for_each(|line| print(terminal::message(&line).as_bytes()))?;
        if let Some(line) = &split_brain {
            print(line.as_bytes())?;
        }
        if leader(answers).is_none() {
            print(no_leader(answers, members, global).await.as_bytes())?;
        }
    }
    let all_answer = answers.iter().all(|answer| answer.report.is_ok()) && without_row.is_empty();
    let has_leader = leader(answers).is_some_and(|leader| !condition::is_behind(&conditions, leader.id));
    let has_majority =
        leader(answers).is_some_and(|leader| health.tolerance_by(leader).has_healthy_majority());
    let is_one_cluster =
        others.is_empty() && condition::displaced(&conditions).is_empty() && split_brain.is_none();
    let reaches_source = following.is_none_or(|report| report.problems.is_empty())
        && fronts.iter().all(|front| front.problems.is_empty());
    let has_problem = condition::has_damage(&conditions) || !all_store_writes(answers, &health);
    Ok(yes_if(reaches_source && has_leader && has_majority && all_answer && is_one_cluster && !has_problem))
}

/// A member whose log takes nothing cannot even store a new term. It then does not answer the leader, and is missing from `health`.
fn all_store_writes(answers: &[Answer], health: &ClusterHealth) -> bool {
    let mut reports = answers.iter().filter_map(|answer| answer.report.as_ref().ok());
    reports.all(|report| report.space == Space::Ample)
        && unheard_by_leader(answers).is_empty()
        && health.members.values().all(|member| member.can(Ability::Store))
}

/// The members that cannot be asked, because the cluster learns their addresses for clients only when they first run.
fn not_started<'a>(answers: &'a [Answer], members: &'a [Member]) -> impl Iterator<Item = &'a Member> {
    members.iter().filter(|member| member.client.is_empty() && answers.iter().all(|it| id(it) != member.id))
}

/// The members that do not answer the leader, and have no row because their address for clients leads to another node.
/// Nodes of other clusters answer at the endpoints in `elsewhere`.
fn silent_without_row<'a>(
    answers: &[Answer],
    members: &'a [Member],
    elsewhere: &[String],
) -> Vec<&'a Member> {
    let Some(leader) = leader(answers) else { return Vec::new() };
    let is_silent = |member: &Member| leader.peers.iter().any(|peer| peer.id == member.id.0 && !peer.answers);
    let has_row = |member: &Member| answers.iter().any(|answer| id(answer) == member.id);
    let is_address_taken = |member: &Member| {
        elsewhere.contains(&member.client)
            || answers.iter().any(|it| it.endpoint == member.client && it.report.is_ok())
    };
    members.iter().filter(|it| is_silent(it) && !has_row(it) && is_address_taken(it)).collect()
}

/// The health of the members that answer both the leader and this command. Empty without a leader.
async fn cluster_health(answers: &[Answer], conditions: &Conditions, global: &GlobalArgs) -> ClusterHealth {
    let Some(leader) = leader(answers) else { return ClusterHealth::default() };
    let answer_of =
        |member: u64| answers.iter().find(|it| it.report.as_ref().is_ok_and(|it| it.id == member));
    let followers = leader.peers.iter().filter(|peer| peer.answers).map(|peer| peer.id);
    let collectors = std::iter::once(leader.id).chain(followers).filter_map(answer_of);
    let endpoints: Vec<String> = collectors.map(|answer| answer.endpoint.clone()).collect();
    let collected = health::reports(&endpoints, global).await;
    let mut health = ClusterHealth::of(Some(leader), collected.unwrap_or_else(|| blank_reports(leader)));
    // The leader still counts a member that has just crashed.
    let is_missed =
        |member: u64| answer_of(member).is_none() && answers.iter().any(|it| it.id == Some(member));
    health.members.retain(|member, _| !is_missed(member.0));
    // A member of 0.3.0 reports no obstacles, but its status and its condition show these two.
    for (member, health) in &mut health.members {
        health.add_if(condition::is_behind(conditions, member.0), Obstacle::StateBehind);
        let status = answer_of(member.0).and_then(|answer| answer.report.as_ref().ok());
        health.add_if(status.is_some_and(|status| status.damaged.is_some()), Obstacle::LogDamaged);
    }
    health
}

/// The node's Raft role, or for a follower that does not vote, its role in the configuration.
fn role(report: &NodeReport) -> &'static str {
    // A node opens its log before it takes part.
    if report.log_bytes == 0 {
        return "starting";
    }
    let follows = report.role == RoleName::Follower;
    if follows && report.joining.contains(&report.id) {
        return "joining";
    }
    if follows && report.learners.contains(&report.id) {
        return "learner";
    }
    report.role.name()
}

fn json(
    answers: &[Answer],
    releases: &Releases,
    conditions: &Conditions,
    health: &ClusterHealth,
    names: &Names,
) -> Value {
    let ids = |ids: &[u64]| ids.iter().copied().map(json_id).collect::<Value>();
    let peer = |p: &PeerReport| json!({ "id": json_id(p.id), "matched": p.matched, "next": p.next, "silent_ticks": p.silent_ticks, "answers": p.answers, "space": space(p.space) });
    let concern = |it: &Concern| json!({ "kind": it.kind, "text": it.text });
    let node = |answer: &Answer| match &answer.report {
        Err(error) => {
            json!({ "id": answer.id.map(json_id), "endpoint": answer.endpoint, "error": error.to_string() })
        }
        Ok(r) => json!({
            "endpoint": answer.endpoint,
            "id": json_id(r.id),
            "version": r.version,
            "commit_id": releases.get(&r.id).map(|it| &it.commit),
            "cluster_version": releases.get(&r.id).map(|it| it.cluster_version),
            "cluster_version_max": releases.get(&r.id).map(|it| it.cluster_version_max),
            "role": role(r),
            "term": r.term,
            "leader": r.leader.map(json_id),
            "commit": r.commit,
            "applied": r.applied,
            "last": r.last,
            "damaged": r.damaged,
            "damaged_values": conditions.get(&r.id).map(|it| it.damaged_values),
            "lost_values": conditions.get(&r.id).map(|it| it.lost_values),
            "blocked": conditions.get(&r.id).map(|it| it.blocked),
            "behind": conditions.get(&r.id).map(|it| it.behind),
            "backups_failing": conditions.get(&r.id).map(|it| it.backups_failing),
            "zone": conditions.get(&r.id).map(|it| &it.zone).filter(|zone| !zone.is_empty()),
            "leader_priority": conditions.get(&r.id).map(|it| it.leader_priority),
            "concerns": conditions.get(&r.id).map(|it| it.concerns.iter().map(concern).collect::<Value>()),
            "log_bytes": r.log_bytes,
            "log_segments": r.log_segments,
            "snapshot": r.snapshot,
            "snapshot_bytes": r.snapshot_bytes,
            "checkpoint": r.checkpoint,
            "revision": r.revision,
            "compacted": r.compacted,
            "disk_bytes": r.disk_bytes,
            "free_bytes": r.free_bytes,
            "space": space(r.space),
            "cpu_us": r.cpu_us,
            "voters": ids(&r.voters),
            "voters_outgoing": ids(&r.voters_outgoing),
            "learners": ids(&r.learners),
            "joining": ids(&r.joining),
            "lease": lease_json(r.lease),
            "transferring": r.transferring.map(json_id),
            "agreed": r.agreed,
            "diverged": r.diverged,
            "peers": r.peers.iter().map(peer).collect::<Value>(),
        }),
    };
    let with_health = |answer: &Answer| {
        let mut json = names.add_to(node(answer), id(answer));
        json["obstacles"] = health.members.get(&id(answer)).map(|it| it.names().collect::<Value>()).into();
        json
    };
    json!({
        "leader": leader(answers).map(|r| json_id(r.id)),
        "may_fail": tolerance(answers, health).and_then(|tolerance| tolerance.may_fail()),
        "zones": tolerance(answers, health).map(|tolerance| zones::json(&tolerance, conditions)),
        "nodes": answers.iter().map(with_health).collect::<Value>(),
    })
}

fn table(
    answers: &[Answer],
    releases: &Releases,
    conditions: &Conditions,
    health: &ClusterHealth,
    names: &Names,
) -> String {
    let header = [
        "node",
        "endpoint",
        "role",
        "term",
        "commit",
        "applied",
        "revision",
        "log",
        "snapshot",
        "disk",
        "free",
        "release",
        "cluster-version",
    ]
    .map(String::from);
    let mut rows = vec![[header.to_vec(), names.cells(None)].concat()];
    for answer in answers {
        let mut row = match &answer.report {
            Ok(r) => vec![
                if r.id == 0 { "-".to_owned() } else { r.id.to_string() },
                answer.endpoint.clone(),
                role(r).to_owned(),
                r.term.to_string(),
                r.commit.to_string(),
                r.applied.to_string(),
                r.revision.to_string(),
                size(r.log_bytes),
                size(r.snapshot_bytes),
                r.disk_bytes.map_or_else(|| "-".to_owned(), size),
                r.free_bytes.map_or_else(|| "-".to_owned(), size),
                releases
                    .get(&r.id)
                    .map_or_else(|| r.version.clone(), |it| format!("{}+{}", it.release, it.commit)),
                releases.get(&r.id).map_or_else(|| "-".to_owned(), |it| it.cluster_version.to_string()),
            ],
            Err(error) => vec![
                answer.id.map_or_else(|| "-".to_owned(), |id| id.to_string()),
                answer.endpoint.clone(),
                match names.name(id(answer)) {
                    Some(name) => format!("no answer from {name}: {}", cause(error)),
                    None => format!("no answer: {}", cause(error)),
                },
            ],
        };
        if answer.report.is_ok() {
            row.extend(names.cells(Some(id(answer))));
        }
        rows.push(row);
    }
    aligned(&rows) + &notes(answers, releases, conditions, health)
}

/// The lines below the table.
fn notes(answers: &[Answer], releases: &Releases, conditions: &Conditions, health: &ClusterHealth) -> String {
    let mut text = String::new();
    for report in answers.iter().filter_map(|a| a.report.as_ref().ok()) {
        if let Some(index) = report.diverged {
            text.push_str(&format!("node {} found that states differ, first at entry {index}\n", report.id));
        }
    }
    for report in answers.iter().filter_map(|answer| answer.report.as_ref().ok()) {
        if let Some(index) = report.damaged {
            text.push_str(&format!(
                "node {} lost entries up to {index} to disk damage: it cannot become leader until it has fetched \
                 them again; if no member has them all, `raftkv recover` joins the logs of all members\n",
                report.id
            ));
        }
        text.extend(short_of_space(report));
    }
    text.extend(leader(answers).and_then(refused_for_space));
    // A member without a state does not know the cluster version, nor does one that has not applied its log for lack of a leader.
    let is_version_known =
        leader(answers).is_some() && !releases.keys().all(|id| condition::is_behind(conditions, *id));
    let upgrade = if is_version_known { upgrade::remark(releases) } else { None };
    let of_cluster = leader(answers).map(remarks).unwrap_or_default().into_iter().chain(upgrade);
    let id = condition::cluster_of(conditions).map(|id| format!("cluster {}", ClusterId(id)));
    for line in id.into_iter().chain(condition::remarks(conditions)).chain(of_cluster) {
        text.push_str(&line);
        text.push('\n');
    }
    let Some(tolerance) = tolerance(answers, health) else { return text };
    for (member, health) in &health.members {
        text.extend(why_unhealthy(*member, health));
    }
    text.extend(unheard_by_leader(answers));
    for line in zones::remarks(&tolerance, conditions).into_iter().chain([tolerance.to_string()]) {
        text.push_str(&line);
        text.push('\n');
    }
    text
}

/// A line with the first reason why a member is not healthy. If it serves no clients, the line also says why.
fn why_unhealthy(member: NodeId, health: &Health) -> Option<String> {
    let why = health.why_unhealthy()?;
    Some(match health.why_not_serving().filter(|other| *other != why) {
        Some(other) => format!("node {} is not healthy: it {why}, and it {other}\n", member.0),
        None => format!("node {} is not healthy: it {why}\n", member.0),
    })
}

/// What the leader's voters tolerate.
fn tolerance(answers: &[Answer], health: &ClusterHealth) -> Option<Tolerance> {
    let leader = leader(answers).filter(|leader| !leader.voters.is_empty())?;
    Some(health.tolerance_by(leader))
}

/// The node at an endpoint; 0 if that is not known.
fn id(answer: &Answer) -> NodeId {
    NodeId(answer.report.as_ref().map_or(answer.id.unwrap_or(0), |report| report.id))
}

/// The cause of an error, without the endpoint.
fn cause(error: &ClientError) -> String {
    match error.reason() {
        ClientReason::Unreachable { reason, .. } | ClientReason::NoAnswer { reason, .. } => reason.clone(),
        _ => error.to_string(),
    }
}

/// The state of a disk's free space, in a word.
fn space(space: Space) -> &'static str {
    match space {
        Space::Ample => "ample",
        Space::Low => "low",
        Space::Critical => "critical",
    }
}

/// A line for each member that answers this command, but not its leader.
fn unheard_by_leader(answers: &[Answer]) -> Vec<String> {
    let Some(leader) = leader(answers) else { return Vec::new() };
    let has_row =
        |member| answers.iter().any(|it| it.report.as_ref().is_ok_and(|report| report.id == member));
    let unheard = leader.peers.iter().filter(|peer| !peer.answers && has_row(peer.id));
    unheard.map(|peer| format!("node {} is not healthy: it does not answer the leader\n", peer.id)).collect()
}

fn short_of_space(report: &NodeReport) -> Option<String> {
    if report.space == Space::Ample {
        return None;
    }
    let free = report.free_bytes.map_or_else(|| "little".to_owned(), size);
    let advice = match report.free_bytes {
        Some(0) => {
            "; it even lacks a part of the reserve that deletes need, and its log names the missing_bytes, or a lack of inodes"
        }
        _ => "",
    };
    Some(format!("node {} is short of disk space ({free} free){advice}\n", report.id))
}

/// What the leader refuses because too few voters have disk space, by their last reports to it.
fn refused_for_space(leader: &NodeReport) -> Option<String> {
    let (refused, way_out) = match Writes::under(leader)? {
        Writes::None => (
            "writes and deletes",
            "Leases do not expire meanwhile. After a large delete, compact up to the newest revision; otherwise free space outside the \
             data directories",
        ),
        Writes::Deletes => (
            "writes",
            "Enlarge the disks, or delete keys and compact. If a delete is refused, take fewer keys at a time",
        ),
        Writes::All => return None,
    };
    let advice = if leader.peers.iter().any(|peer| !peer.answers && leader.voters.contains(&peer.id)) {
        "; those that are down or behind count once they have caught up"
    } else {
        ""
    };
    Some(format!("{refused} are refused until a majority of voters has more disk space{advice}. {way_out}\n"))
}

/// Notes about unusual states, from the leader's status.
fn remarks(leader: &NodeReport) -> Vec<String> {
    let mut remarks = Vec::new();
    let list = |ids: &[u64]| ids.iter().map(u64::to_string).collect::<Vec<_>>().join(", ");
    if !leader.voters_outgoing.is_empty() {
        let (old, new) = (list(&leader.voters_outgoing), list(&leader.voters));
        remarks.push(format!("the voters are being changed from {old} to {new}"));
    }
    if let Some(to) = leader.transferring {
        remarks.push(format!("leadership is being transferred to {to}"));
    }
    if leader.lease.is_some() {
        remarks.push(format!("reads by lease: {}", lease_text(leader.lease)));
    }
    remarks
}

/// Bytes with a unit.
pub(crate) fn size(bytes: u64) -> String {
    let mut value = bytes as f64;
    for unit in ["B", "KiB", "MiB", "GiB"] {
        if value < 1024.0 {
            return if unit == "B" { format!("{bytes} B") } else { format!("{value:.1} {unit}") };
        }
        value /= 1024.0;
    }
    format!("{value:.1} TiB")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::answers::{lone_leader_in, two_leaders_in};

    fn json(answers: &[Answer]) -> Value {
        super::json(
            answers,
            &Releases::new(),
            &Conditions::new(),
            &ClusterHealth::default(),
            &Names::default(),
        )
    }

    fn table(answers: &[Answer]) -> String {
        super::table(
            answers,
            &Releases::new(),
            &Conditions::new(),
            &ClusterHealth::default(),
            &Names::default(),
        )
    }

    fn report(id: u64, role: RoleName, term: u64) -> Answer {
        let report = NodeReport { id, role, term, log_bytes: 64 << 20, ..NodeReport::default() };
        Answer { id: None, endpoint: format!("h:{id}"), report: Ok(report) }
    }

    #[test]
    fn an_only_voter_beside_another_leader_or_a_longer_log_is_a_split_brain() {
        let node = |id, leader: Option<u64>, voters: &[u64], index| {
            let role = if leader == Some(id) { RoleName::Leader } else { RoleName::Follower };
            let voters = voters.to_vec();
            let report =
                NodeReport { id, role, leader, voters, commit: index, last: index, ..NodeReport::default() };
            Answer { id: None, endpoint: format!("h:{id}"), report: Ok(report) }
        };
        let beside_only_voter = |other| lone_leader_in(&[node(1, Some(1), &[1], 10), other]);
        for leader in [Some(2), Some(3), None] {
            let finding = beside_only_voter(node(2, leader, &[2, 3, 4], 20)).unwrap();
            assert!(finding.contains("node 1 leads as the only voter, beside node 2"), "{finding}");
        }
        assert!(
            beside_only_voter(node(2, Some(2), &[2], 20)).unwrap().contains("each lead as the only voter")
        );
        assert!(beside_only_voter(node(3, None, &[2], 20)).is_some(), "the learner of another only voter");
        let promoted = node(2, Some(1), &[1, 2], 11);
        assert_eq!(beside_only_voter(promoted), None);
        let removed = node(2, None, &[1, 2], 9);
        assert_eq!(beside_only_voter(removed), None);
        let mut successor = node(1, Some(1), &[1], 10);
        successor.report.as_mut().unwrap().term = 1;
        let removed_before_handover = node(2, Some(3), &[1, 2, 3], 9);
        assert_eq!(lone_leader_in(&[successor, removed_before_handover]), None);
        let learner_first =
            [node(1, Some(1), &[1], 10), node(3, Some(2), &[2], 20), node(2, Some(2), &[2], 20)];
        assert!(lone_leader_in(&learner_first).unwrap().contains("nodes 1 and 2 each lead"));
        let deposed = node(1, Some(1), &[1, 2, 3], 10);
        let successor = node(2, Some(2), &[1, 2, 3], 20);
        assert_eq!(lone_leader_in(&[deposed, successor]), None);
    }

    #[test]
    fn two_leaders_are_a_split_brain_only_without_a_common_voter() {
        let leader = |id, voters: &[u64], outgoing: &[u64]| {
            let voters = voters.to_vec();
            let voters_outgoing = outgoing.to_vec();
            let report =
                NodeReport { id, role: RoleName::Leader, voters, voters_outgoing, ..NodeReport::default() };
            Answer { id: None, endpoint: format!("h:{id}"), report: Ok(report) }
        };
        let beside_2_and_3 = |one| two_leaders_in(&[leader(2, &[2, 3], &[]), one]);
        assert!(beside_2_and_3(leader(1, &[1, 5], &[])).unwrap().contains("nodes 1 and 2 both lead"));
        assert_eq!(beside_2_and_3(leader(1, &[1, 2, 3], &[])), None);
        assert_eq!(beside_2_and_3(leader(1, &[1, 5], &[1, 2, 3])), None);
    }

    #[test]
    fn a_deposed_leader_that_does_not_know_it_is_not_shown_as_the_leader() {
        let answers = [
            report(1, RoleName::Leader, 3),
            report(2, RoleName::Leader, 4),
            report(3, RoleName::Follower, 4),
        ];
        assert_eq!(leader(&answers).map(|r| r.id), Some(2));
        assert_eq!(json(&answers)["leader"], 2);
        assert!(leader(&answers[2..]).is_none());
    }

    #[test]
    fn a_node_without_a_log_yet_is_starting() {
        let waiting = Answer { id: None, endpoint: "h:1".into(), report: Ok(NodeReport::default()) };
        assert_eq!(json(&[waiting])["nodes"][0]["role"], "starting");
    }

    #[test]
    fn the_table_is_aligned_when_a_node_does_not_answer() {
        let reason =
            ClientReason::Unreachable { endpoint: "h:2".into(), reason: "connection refused".into() };
        let dead = Answer { id: Some(2), endpoint: "h:2".into(), report: Err(reason.into()) };
        let text = table(&[report(1, RoleName::Leader, 3), dead]);
        let lines: Vec<_> = text.lines().collect();
        assert_eq!(lines[0].find("role"), lines[1].find("leader"));
        assert_eq!(lines[0].find("log "), lines[1].find("64.0 MiB"));
        assert!(lines[2].contains("h:2       no answer: connection refused"), "{text}");
    }

    #[test]
    fn a_dead_member_is_reported_although_another_answers_at_its_address() {
        let peer = |id, answers| PeerReport {
            id,
            space: Space::Ample,
            matched: 0,
            next: 1,
            silent_ticks: 0,
            answers,
        };
        let mut answers = [report(1, RoleName::Leader, 3), report(2, RoleName::Follower, 3)];
        answers[0].report.as_mut().unwrap().peers = vec![peer(2, true), peer(3, false)];
        let members = [2, 3].map(|id| Member {
            id: NodeId(id),
            name: String::new(),
            client: "h:2".into(),
            peer: String::new(),
            role: kv::wire::MemberRole::Voter,
            leader: false,
        });
        assert_eq!(silent_without_row(&answers, &members, &[]), [&members[1]]);
        let members = [Member { client: "h:9".into(), ..members[1].clone() }];
        assert!(silent_without_row(&answers, &members, &[]).is_empty());
        assert_eq!(silent_without_row(&answers, &members, &["h:9".into()]), [&members[0]]);
    }

    #[test]
    fn a_full_disk_is_reported() {
        let mut short = report(2, RoleName::Follower, 3);
        if let Ok(report) = &mut short.report {
            (report.space, report.free_bytes) = (Space::Low, Some(5 << 20));
        }
        let answers = [report(1, RoleName::Leader, 3), short];
        assert!(all_store_writes(&answers[..1], &ClusterHealth::default()));
        assert!(!all_store_writes(&answers, &ClusterHealth::default()), "the leader does not know of it");
        let text = table(&answers);
        assert_eq!(text.lines().count(), 4, "{text}");
        assert!(text.contains("node 2 is short of disk space (5.0 MiB free)\n"), "{text}");
    }

    #[test]
    fn a_full_member_that_refuses_all_clients_is_reported_with_both() {
        let line = why_unhealthy(NodeId(2), &Health::from_names(["short_of_space", "awaits_users"])).unwrap();
        assert!(line.contains("too little disk space") && line.contains("refuses all clients"), "{line}");
    }

    #[test]
    fn writes_are_called_refused_only_if_no_majority_has_space() {
        let refused = |spaces: [Space; 2]| {
            let peer =
                |(id, space)| PeerReport { id, space, matched: 0, next: 1, silent_ticks: 0, answers: true };
            let peers = (2..).zip(spaces).map(peer).collect();
            refused_for_space(&NodeReport { id: 1, voters: vec![1, 2, 3], peers, ..NodeReport::default() })
        };
        assert_eq!(refused([Space::Ample, Space::Critical]), None);
        assert!(refused([Space::Low, Space::Critical]).unwrap().starts_with("writes are refused"));
        assert!(refused([Space::Critical; 2]).unwrap().starts_with("writes and deletes are"));
    }

    #[test]
    fn a_voter_that_is_down_does_not_make_up_for_a_full_one() {
        let peer =
            |id, space, answers| PeerReport { id, space, matched: 0, next: 1, silent_ticks: 0, answers };
        let peers = vec![peer(2, Space::Low, true), peer(3, Space::Ample, false)];
        let leader = NodeReport { id: 1, voters: vec![1, 2, 3], peers, ..NodeReport::default() };
        let text = refused_for_space(&leader).unwrap();
        assert!(text.starts_with("writes are refused") && text.contains("down or behind"), "{text}");
    }

    #[test]
    fn sizes_have_units() {
        assert_eq!(
            [0, 1023, 1536, 5 << 20, 3 << 40].map(size),
            ["0 B", "1023 B", "1.5 KiB", "5.0 MiB", "3.0 TiB"]
        );
    }
}
