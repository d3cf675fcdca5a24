//! The JSON of `/ui/state`. `page/state.js` describes its fields. Ids are strings, because JavaScript's numbers have 53 bits.

use kv::internal::cluster_health::ClusterHealth;
use kv::internal::health::{Health, Obstacle};
use kv::internal::health_reports;
use kv::server::usage::{Load, Top, TopOptions};
use kv::server::{Api, MemberHealth, with_member_names};
use kv::version::ClusterVersion;
use kv::wire::{Member, MemberRole, NodeReport};
use raft::core::{RoleName, Space};
use raft::transport::Reach;
use raft::why::Explanation;
use serde_json::{Value, json};

use super::origins;
use crate::messages::header::cluster_id;

/// How many elections and stalls the page lists.
const EVENTS_MAX: usize = 50;
/// How many prefixes and clients it lists.
const ROWS_MAX: usize = 8;

type Overview = [(Member, Result<MemberHealth, String>)];

pub(super) async fn collect(api: &Api, scheme: &str) -> Value {
    let mut options = TopOptions::default();
    options.rows_max = ROWS_MAX;
    let (overview, health, why, top, follow) = futures_util::future::join5(
        api.monitor().overview(),
        health_reports(api),
        api.monitor().why(),
        api.monitor().top(options),
        crate::follow::report(api),
    )
    .await;
    let reports = || overview.iter().filter_map(|(_, health)| Some(&health.as_ref().ok()?.report));
    let term = reports().map(|report| report.term).max().unwrap_or_default();
    // A deposed leader may not know it yet.
    let leader = reports().find(|report| report.role == RoleName::Leader && report.term == term);
    let health = ClusterHealth::of(leader, health);
    let members = overview.iter().map(|(member, status)| {
        let mut json = describe_member(member, status, leader);
        let health = health.members.get(&member.id);
        json["answers"] = health.is_some().into();
        json["unhealthy"] = health.and_then(Health::why_unhealthy).map(|why| why.to_string()).into();
        let is_behind = |health: &Health| health.has(Obstacle::Lagging) || health.has(Obstacle::StateBehind);
        json["is_behind"] = health.is_some_and(is_behind).into();
        json["origins"] = origins(&api.cluster().client_urls(member.id), scheme).into();
        json
    });
    let named: Vec<Member> = overview.iter().map(|(member, _)| member.clone()).collect();
    let events = why.explanations.iter().rev().take(EVENTS_MAX).map(|event| describe_event(event, &named));
    json!({
        "cluster": cluster(api),
        "cluster_id": raft::identity::ClusterId(api.monitor().member_state().cluster).to_string(),
        "cluster_version": api.cluster().cluster_version().map(ClusterVersion::get),
        "member": api.monitor().member_state().member.to_string(),
        "now_ms": api.monitor().unix_ms(),
        "leader": leader.map(|leader| leader.id.to_string()),
        "term": term,
        "has_alarm": !api.monitor().known_alarms().is_empty(),
        "following": printable(&follow.summary),
        "source_problems": follow.problems.iter().map(printable).collect::<Value>(),
        "quorum": quorum(&overview, leader, &health),
        "members": members.collect::<Value>(),
        "events": events.collect::<Value>(),
        "usage": usage(&top),
    })
}

/// Why the caller gets no state. Without a leader nobody can log in, so this adds what `raftkvpb.Peers` tells everyone.
pub(super) async fn refusal(api: &Api, message: &str) -> Value {
    let has_leader = api.monitor().member_state().leader.is_some();
    let peers = if has_leader { Vec::new() } else { api.cluster().peer_states().await };
    let unreached = peers.iter().filter_map(|peer| match &peer.reach {
        Reach::Absent(reason) | Reach::Refused(reason) => {
            Some(printable(format!("{} at {} cannot be reached: {reason}", peer.id, peer.address)))
        }
        _ => None,
    });
    let unreached: Value = unreached.collect();
    json!({ "cluster": cluster(api), "message": message, "has_leader": has_leader, "unreached": unreached })
}

fn cluster(api: &Api) -> Option<String> {
    Some(api.monitor().member_state().cluster).filter(|id| *id != 0).map(|id| format!("{:x}", cluster_id(id)))
}

fn quorum(overview: &Overview, leader: Option<&NodeReport>, health: &ClusterHealth) -> Value {
    let reports = overview.iter().filter_map(|(_, health)| Some(&health.as_ref().ok()?.report));
    let newest = leader.or_else(|| reports.max_by_key(|report| report.last));
    let tolerance = newest.map(|newest| health.tolerance_by(newest)).unwrap_or_default();
    let quorum = &tolerance.quorum;
    let named = overview
        .iter()
        .filter_map(|(member, health)| Some((member.id, health.as_ref().ok()?.placement.zone.clone()?)));
    let zones = tolerance.zones(&named.collect()).into_iter();
    let zones =
        zones.map(|zone| json!({ "name": printable(&zone.name), "is_loss_survived": zone.is_loss_survived }));
    json!({
        "voters": quorum.voters.len(),
        "answering": quorum.voters.intersection(&quorum.answering).count(),
        "needed": quorum.needed(),
        "may_fail": tolerance.may_fail(),
        "has_healthy_majority": tolerance.has_healthy_majority(),
        "zones": zones.collect::<Value>(),
    })
}

fn describe_member(
    member: &Member,
    health: &Result<MemberHealth, String>,
    leader: Option<&NodeReport>,
) -> Value {
    let report = health.as_ref().ok().map(|health| &health.report);
    let progress = leader.and_then(|leader| leader.peers.iter().find(|peer| peer.id == member.id.0));
    let role = match (member.role, report.map(|report| report.role)) {
        _ if leader.is_some_and(|leader| leader.id == member.id.0) => "leader",
        (MemberRole::Learner, _) => "learner",
        (MemberRole::Joining, _) => "joining",
        (MemberRole::Leaving, _) => "leaving",
        (_, Some(RoleName::PreCandidate | RoleName::Candidate)) => "candidate",
        _ => "follower",
    };
    // The members report at slightly different times, so a busy follower may seem a few entries behind.
    let applied = report.map(|report| report.applied);
    // A new leader does not know the log of a member that has never answered it.
    let position = applied.or(progress.map(|peer| peer.matched).filter(|matched| *matched > 0));
    let backups = health.as_ref().ok().and_then(|health| health.backups);
    json!({
        "id": member.id.0.to_string(),
        "name": if member.name.is_empty() { member.id.to_string() } else { printable(&member.name) },
        "address": printable(&member.client),
        "role": role,
        "zone": health.as_ref().ok().and_then(|health| health.placement.zone.as_ref()).map(printable),
        "leader_priority": health.as_ref().ok().map(|health| health.placement.priority),
        "no_report": health.as_ref().err(),
        "release": report.map(|report| printable(&report.version)),
        "lag": leader.zip(position).map(|(leader, position)| leader.commit.saturating_sub(position)),
        "disk_bytes": report.and_then(|report| report.disk_bytes),
        "free_bytes": report.and_then(|report| report.free_bytes),
        "is_short_of_space": report.is_some_and(|report| report.space != Space::Ample),
        "is_damaged": report.is_some_and(|report| report.damaged.is_some()),
        "value_damage": health.as_ref().ok().and_then(|health| health.values.describe()),
        "concerns": health.iter().flat_map(|health| &health.concerns).map(|concern| json!({
            "kind": concern.kind.name(),
            "member": concern.member.map(|id| id.to_string()),
            "text": printable(&concern.text),
        })).collect::<Value>(),
        "diverged": report.and_then(|report| report.diverged),
        "backups": backups.map(|backups| json!({
            "interval_s": backups.interval.as_secs_f64(),
            "age_s": backups.age.map(|age| age.as_secs_f64()),
        })),
    })
}

fn describe_event(event: &Explanation, members: &[Member]) -> Value {
    let text = |sentence: &String| printable(with_member_names(sentence, members));
    json!({
        "kind": event.kind,
        "end_ms": event.unix_ms,
        "duration_ms": event.duration_ms,
        "term": event.term,
        "leader": event.leader.map(|id| id.0.to_string()),
        "previous": event.previous.map(|id| id.0.to_string()),
        "cause": event.cause.name(),
        "summary": text(&event.summary),
        "evidence": event.evidence.iter().map(text).collect::<Value>(),
    })
}

fn usage(top: &Top) -> Value {
    let row = |name: String, load: &Load| {
        json!({
            "name": name,
            "reads": load.reads,
            "writes": load.writes,
            "bytes": load.bytes_in + load.bytes_out,
            "watchers": load.watchers,
            "keys": load.keys,
            "stored_bytes": load.stored_bytes,
        })
    };
    let clients = top.clients.iter().map(|client| {
        let mut json = row(printable(&client.name), &client.load);
        json["kind"] = client.kind.to_string().into();
        json
    });
    let history = top.history.iter().map(|second| {
        json!({
            "reads": second.reads,
            "writes": second.writes,
            "read_p50_us": second.read_p50_us,
            "read_p99_us": second.read_p99_us,
            "write_p50_us": second.write_p50_us,
            "write_p99_us": second.write_p99_us,
        })
    });
    json!({
        "total": row(String::new(), &top.total),
        "has_sizes": top.has_sizes,
        "prefixes": top.prefixes.iter().map(|it| row(printable(&it.prefix), &it.load)).collect::<Value>(),
        "clients": clients.collect::<Value>(),
        "history": history.collect::<Value>(),
    })
}

/// Escapes invalid UTF-8, and characters that are invisible or reorder the text around them.
fn printable(bytes: impl AsRef<[u8]>) -> String {
    let mut text = String::new();
    for chunk in bytes.as_ref().utf8_chunks() {
        for character in chunk.valid().chars() {
            match character {
                '\'' | '"' | '\\' => text.push(character),
                _ => text.extend(character.escape_debug()),
            }
        }
        text.extend(chunk.invalid().escape_ascii().map(char::from));
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_byte_of_a_key_is_visible() {
        assert_eq!(printable("<é's>\n\u{202e}"), r"<é's>\n\u{202e}");
        assert_eq!(printable(b"a\xff\0"), r"a\xff\0");
    }
}
