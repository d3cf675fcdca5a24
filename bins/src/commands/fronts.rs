//! What `raftkv status` and `raftkv cut` say about the fronts.

use std::collections::BTreeMap;

use etcd::proto::raftkvpb::front_report::Mode;
use etcd::proto::raftkvpb::fronts_client::FrontsClient;
use etcd::proto::raftkvpb::{ClientHost, CollectFrontsRequest, FrontReport};
use futures_util::future::join_all;
use serde_json::{Value, json};

use crate::cli::GlobalArgs;
use crate::commands::login::{channel, with_token};
use crate::output::json::json_id;

/// The reports that these endpoints collect, one for each front. They name the clients' hosts if the user may see those.
pub(crate) async fn reports(endpoints: &[String], global: &GlobalArgs) -> Vec<FrontReport> {
    let ask = async |endpoint: &String| {
        let mut client = FrontsClient::new(channel(global, endpoint, global.timeout).ok()?);
        let answer = match client.collect_with_hosts(with_token(global, CollectFrontsRequest {})).await {
            Ok(answer) => answer,
            Err(_) => client.collect(CollectFrontsRequest {}).await.ok()?,
        };
        Some(answer.into_inner().reports)
    };
    // A member that has no cluster yet is known only to itself.
    let all = join_all(endpoints.iter().map(ask)).await.into_iter().flatten().flatten();
    all.map(|report| (report.member, report)).collect::<BTreeMap<_, _>>().into_values().collect()
}

fn name(front: &FrontReport) -> String {
    match front.member {
        0 => "the front of a node that has no cluster yet".to_owned(),
        member => format!("the front of node {member}"),
    }
}

/// One line for the front, and one for each of its problems and for each host that it refuses.
pub(crate) fn lines(front: &FrontReport) -> Vec<String> {
    let name = name(front);
    let mut lines = vec![match front.mode() {
        Mode::Passing => format!("{name} passes its clients to the source; connections: {}", front.passed),
        Mode::Holding => format!("{name} holds its clients"),
        Mode::Serving => format!("{name} gives its clients to raftkv"),
    }];
    lines.extend(front.problems.iter().map(|problem| format!("{name} {problem}")));
    lines.extend(refusals(front));
    lines
}

fn host(client: &ClientHost) -> &str {
    if client.host.is_empty() { "a host" } else { &client.host }
}

fn refusals(front: &FrontReport) -> impl Iterator<Item = String> {
    front.hosts.iter().filter(|client| client.refused > 0).map(|client| {
        format!(
            "{} has refused {} connections of {}: {}",
            name(front),
            client.refused,
            host(client),
            client.reason
        )
    })
}

/// How many connections of each host a switch has closed, and how many the host has opened since, at any front.
fn by_host(fronts: &[FrontReport]) -> BTreeMap<&str, (u64, u64)> {
    let mut hosts = BTreeMap::<&str, (u64, u64)>::new();
    for client in fronts.iter().flat_map(|front| &front.hosts) {
        let (closed, accepted) = hosts.entry(host(client)).or_default();
        *closed += client.closed;
        *accepted += client.accepted;
    }
    hosts
}

pub(crate) fn have_all_returned(fronts: &[FrontReport]) -> bool {
    by_host(fronts).values().all(|(closed, accepted)| accepted >= closed)
}

/// Says which of the connections that a switch has closed came back, and which were refused.
pub(crate) fn returns(fronts: &[FrontReport]) -> Vec<String> {
    let hosts = by_host(fronts);
    let closed: u64 = hosts.values().map(|(closed, _)| closed).sum();
    let returned: u64 = hosts.values().map(|(closed, accepted)| accepted.min(closed)).sum();
    let mut lines = vec![format!("{returned} of the {closed} connections that were closed have come back")];
    for (host, (closed, accepted)) in hosts.iter().filter(|(_, (closed, accepted))| accepted < closed) {
        lines.push(format!("{} of {closed} from {host} have not come back yet", closed - accepted));
    }
    lines.extend(fronts.iter().flat_map(refusals));
    lines
}

/// A warning if a member could compare only what requests to the source show.
pub(crate) fn unread_settings(fronts: &[FrontReport]) -> Option<String> {
    let members: Vec<String> =
        fronts.iter().filter(|it| !it.has_read_settings).map(|it| it.member.to_string()).collect();
    (!members.is_empty()).then(|| {
        format!(
            "revocation lists, allowed names and the options of tokens are not compared with the source's process on node {}; \
             `raftkv adopt` carries them over",
            members.join(", ")
        )
    })
}

pub(crate) fn json(fronts: &[FrontReport]) -> Value {
    let client = |it: &ClientHost| json!({ "host": it.host, "closed": it.closed, "accepted": it.accepted, "refused": it.refused, "reason": it.reason });
    let front = |it: &FrontReport| {
        json!({
            "member": json_id(it.member),
            "mode": it.mode().as_str_name().to_lowercase(),
            "passed": it.passed,
            "problems": it.problems,
            "clients": it.hosts.iter().map(client).collect::<Value>(),
        })
    };
    fronts.iter().map(front).collect()
}
