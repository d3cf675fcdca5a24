//! What operators ask a member: its status, its members, hashes, health, alarms, and a change of the leader.

use crate::workload::view::KvView;
use etcd::proto::etcdserverpb::alarm_request::AlarmAction;
use etcd::proto::etcdserverpb::cluster_client::ClusterClient;
use etcd::proto::etcdserverpb::kv_client::KvClient;
use etcd::proto::etcdserverpb::maintenance_client::MaintenanceClient;
use etcd::proto::etcdserverpb::{self as pb, AlarmType};
use etcd::proto::grpc::health::v1::HealthCheckRequest;
use etcd::proto::grpc::health::v1::health_check_response::ServingStatus;
use etcd::proto::grpc::health::v1::health_client::HealthClient;
use etcd::proto::raftkvpb::upgrade_client::UpgradeClient;
use etcd::proto::raftkvpb::{FinishRequest, ReleaseRequest};
use kv::command::Put;
use kv::version::ClusterVersion;
use raft::core::{NodeId, Term};
use tonic::Response;

use super::errand::{COMPACTED, Errand, SECOND, VALID, is_transient, revision};
use crate::workload::grpc::Channel;
use crate::workload::model::put_request;

const RULE: &str = "a member reports its state";
const HASHES: &str = "equal histories have equal hashes";
const ALARMS: &str = "an alarm stops writes until it is cleared";

const DISCONNECTED: &str = "does not reach all other voters that run";
const FULL: &str = "has too little disk space for writes";
const DAMAGED: [&str; 3] = [
    "has lost entries of its log",
    "waits for the repair of a value, or for the disk space to record a new cluster version",
    "repairs damaged values",
];
const STALLED: &str = "waits for its disk to finish a write";
/// Members are connected again, and have measured their disks, this long after a fault.
const AFTERMATH_NS_MAX: u64 = 3 * SECOND;

/// The machine of a member in etcd's API.
pub fn node_of(member: &pb::Member) -> Option<u8> {
    member.peer_ur_ls.first()?.strip_prefix("http://n")?.split(':').next()?.parse().ok()
}

fn client(errand: &Errand) -> MaintenanceClient<Channel> {
    MaintenanceClient::new(errand.channel())
}

pub(super) async fn run(mut errand: Errand) -> Option<()> {
    match errand.random.below(10) {
        0..3 => Box::pin(status(&mut errand)).await,
        3..7 => Box::pin(hashes(&mut errand)).await,
        7 => Box::pin(health(&errand)).await,
        8 => Box::pin(release(&errand)).await,
        _ => Box::pin(move_leader(&mut errand)).await,
    }
}

/// Lists the members, and compares them with the node's configuration if that has not changed meanwhile.
async fn members(errand: &mut Errand) -> Option<Vec<pb::Member>> {
    let (process, request) =
        (errand.process(), pb::MemberListRequest { linearizable: errand.random.chance(500) });
    let mut membership = errand.inspect(&process, |view| view.raft.membership())?;
    let configuration = membership.borrow_and_update().configuration.clone();
    let listed = errand.call("MemberList", ClusterClient::new(errand.channel()).member_list(request)).await?;
    errand.inspect(&process, |_| membership.has_changed().ok())?.filter(|has_changed| !has_changed)?;
    let waits = |id: &NodeId| {
        configuration.learners.contains(id)
            && !configuration.joining.contains(id)
            && !configuration.voters_outgoing.contains(id)
    };
    let expected: Vec<_> =
        configuration.members().iter().map(|id| (u8::try_from(id.0).ok(), waits(id))).collect();
    let found: Vec<_> = listed.members.iter().map(|member| (node_of(member), member.is_learner)).collect();
    let own_id = listed.header.unwrap_or_default().member_id;
    let is_own = |member: &pb::Member| (member.id == own_id) == (node_of(member) == Some(errand.node));
    errand.require(RULE, found == expected && listed.members.iter().all(is_own), || {
        format!("{configuration:?} is listed as {listed:?}")
    });
    Some(listed.members)
}

async fn status(errand: &mut Errand) -> Option<()> {
    let process = errand.process();
    let members = members(errand).await?;
    let position =
        || errand.inspect(&process, |view| (view.reader.applied().index.0, view.reader.revision()));
    let before = position()?;
    let status = errand.call("Status", client(errand).status(pb::StatusRequest {})).await?;
    let (after, leadership) = (position()?, errand.steady(&process)?);
    let leader =
        members.iter().find(|member| node_of(member).map(|node| NodeId(node.into())) == leadership.leader)?;
    let is_right = (status.leader, status.raft_term) == (leader.id, leadership.term.0)
        && status.header.is_some_and(|header| header.raft_term == leadership.term.0)
        && (before.1..=after.1).contains(&revision(status.header))
        && status.raft_applied_index <= after.0.min(status.raft_index)
        && !status.errors.iter().any(|error| error.ends_with("no leader"));
    errand.require(RULE, is_right, || {
        format!("{leadership:?} between {before:?} and {after:?} is reported as {status:?}")
    });
    errand.call("Defragment", client(errand).defragment(pb::DefragmentRequest {})).await.map(drop)
}

fn hashes_like_etcd(errand: &Errand) -> Option<bool> {
    let view = (errand.shared.setup.views)(errand.node)?;
    Some(KvView::of(&*view).reader.cluster_version() >= ClusterVersion::V4)
}

/// Asks some members for the hash of one revision.
pub(super) async fn hashes(errand: &mut Errand) -> Option<()> {
    let mut wanted = errand.committed().saturating_sub(errand.random.below(4)).cast_signed();
    if errand.random.chance(200) {
        errand.call("Hash", client(errand).hash(pb::HashRequest {})).await?;
        wanted = 0;
    }
    for _ in 0..3 {
        let (request, allowed) =
            (pb::HashKvRequest { revision: wanted }, [COMPACTED, "is a future revision"]);
        let before = hashes_like_etcd(errand);
        let found = errand.try_call("HashKV", &allowed, client(errand).hash_kv(request)).await;
        let found =
            found.inspect_err(|status| errand.check_compacted(status, wanted.cast_unsigned())).ok()?;
        let (compacted, at) = (found.compact_revision, found.hash_revision);
        errand
            .require(HASHES, wanted == 0 || at == wanted, || format!("revision {wanted} is hashed as {at}"));
        // Cluster version 4 has another hash function.
        if let Some(function) = before.filter(|_| before == hashes_like_etcd(errand)) {
            let hashes = &mut errand.shared.state.lock().hashes[usize::from(function)];
            hashes.entry((compacted, at)).or_insert((found.hash, errand.node));
            for ((_, other), (hash, node)) in hashes.range((compacted, 0)..=(compacted, i64::MAX)) {
                errand.require(HASHES, (*hash == found.hash) == (*other == at), || {
                    format!(
                        "revision {at} has the hash {}, and on n{node} revision {other} has {hash}",
                        found.hash
                    )
                });
            }
        }
        wanted = at;
        errand.choose_node();
    }
    Some(())
}

/// A member serves if it can read its own state, whatever it knows about the others.
async fn health(errand: &Errand) -> Option<()> {
    let (mut client, process) = (HealthClient::new(errand.channel()), errand.process());
    let checked = errand.call("Check", client.check(HealthCheckRequest::default())).await?;
    let mut changes = errand.call("Health/Watch", client.watch(HealthCheckRequest::default())).await?;
    let watched = errand.call("a status", async { changes.message().await.map(Response::new) }).await??;
    // A member that fails to read its disk stops a moment later.
    let _ = errand.call("a change of the status", async { changes.message().await.map(Response::new) }).await;
    errand.steady(&process).filter(|leadership| !leadership.state_behind)?;
    errand.require(RULE, [checked.status(), watched.status()] == [ServingStatus::Serving; 2], || {
        format!("a healthy member is reported as {checked:?} and {watched:?}")
    });
    Some(())
}

async fn release(errand: &Errand) -> Option<()> {
    let (mut client, process) = (UpgradeClient::new(errand.channel()), errand.process());
    let version = || errand.inspect(&process, |view| view.reader.cluster_version().get());
    let before = version()?;
    let reported = errand.call("Release", client.release(ReleaseRequest {})).await?.cluster_version;
    errand.require(RULE, (before..=version()?).contains(&reported), || {
        format!("version {before} is reported as {reported}")
    });
    if before == ClusterVersion::NEWEST.get() {
        // Nothing is left to do, but the member may be unable to confirm that.
        let answer = errand.try_call("Finish", &[""], client.finish(FinishRequest {})).await;
        if let (Err(status), Some(_)) = (&answer, version()) {
            let is_true = is_transient(status) || status.message().contains("cannot be finished now");
            errand.require(VALID, is_true, || format!("a finished upgrade is refused: {}", status.message()));
        }
        let finished = answer.ok()?.cluster_version;
        errand.require(RULE, finished == before, || {
            format!("an upgrade from version {before} ends with {finished}")
        });
    }
    Some(())
}

async fn move_leader(errand: &mut Errand) -> Option<()> {
    let members = members(errand).await?;
    let leadership = errand.steady(&errand.process())?;
    let target = errand.random.pick(&members).clone();
    if errand.random.chance(800) {
        errand.node = u8::try_from(leadership.leader?.0).ok()?;
    }
    let request = pb::MoveLeaderRequest { target_id: target.id };
    let allowed = ["not leader", "bad leader transferee", "member not found", DISCONNECTED, FULL, STALLED];
    let allowed = [&allowed[..], &DAMAGED].concat();
    let since_ns = errand.now_ns().saturating_sub(AFTERMATH_NS_MAX);
    let moved = errand.try_call("MoveLeader", &allowed, client(errand).move_leader(request)).await;
    if let Err(status) = &moved {
        let context = errand.context();
        let node = node_of(&target)?;
        let is_true = match status.message() {
            why if why.ends_with(DISCONNECTED) => context.may_be_disconnected(node, since_ns),
            why if why.ends_with(FULL) => context.may_be_full(node, since_ns),
            why if why.ends_with(STALLED) => context.may_be_stalled(node, since_ns),
            why if DAMAGED.iter().any(|text| why.ends_with(text)) => {
                context.invariants.rules().damaged_disks.contains(&node)
            }
            _ => true,
        };
        errand.require(VALID, is_true, || format!("no fault explains this refusal: {}", status.message()));
    }
    moved.ok()?;
    let (target, before) = (NodeId(node_of(&target)?.into()), Term(leadership.term.0 - 1));
    errand.context().invariants.check(|rules| rules.election_safety.led_after(target, before));
    Some(())
}

async fn set_alarm(errand: &Errand, action: AlarmAction, member_id: u64) -> Option<Vec<u64>> {
    let request = pb::AlarmRequest { action: action.into(), member_id, alarm: AlarmType::Nospace.into() };
    let response = errand.call("Alarm", client(errand).alarm(request)).await?;
    Some(response.alarms.into_iter().map(|alarm| alarm.member_id).collect())
}

/// Raises an alarm about a member, looks at it from another one, and clears it.
pub(super) async fn alarm(errand: &mut Errand) -> Option<()> {
    let (node, members) = (errand.node, members(errand).await?);
    let id = members.iter().find(|member| node_of(member) == Some(node))?.id;
    if set_alarm(errand, AlarmAction::Activate, id).await.is_some() {
        errand.choose_node();
        Box::pin(expect_alarm(errand, id, true)).await;
    }
    // The same node, so that this cannot overtake a request that is still under way.
    errand.node = node;
    while set_alarm(errand, AlarmAction::Deactivate, id).await.is_none() {
        errand.pause(errand.timeout_ns / 100).await;
    }
    errand.choose_node();
    Box::pin(expect_alarm(errand, id, false)).await
}

async fn expect_alarm(errand: &Errand, id: u64, is_on: bool) -> Option<()> {
    let is_listed = set_alarm(errand, AlarmAction::Get, 0).await?.contains(&id);
    let errors = errand.call("Status", client(errand).status(pb::StatusRequest {})).await?.errors;
    let is_in_status = errors.iter().any(|error| error.contains(&format!("memberID:{id} alarm:NOSPACE")));
    let is_written = errand
        .call("Put", KvClient::new(errand.channel()).put(put_request(Put::new("e/alarm", ""))))
        .await
        .is_some();
    // A disk that was full a moment ago may still count as an alarm.
    errand.require(ALARMS, !is_on || (is_listed && is_in_status && !is_written), || {
        format!("member {id} has an alarm: listed {is_listed}, in the status {is_in_status}, e/alarm written {is_written}")
    });
    let is_raised = errand.inspect(&errand.process(), |view| view.reader.alarms().contains(&id))?;
    errand.require(ALARMS, is_raised == is_on, || {
        format!("the alarm of member {id} should be {is_on}, but is {is_raised}")
    });
    Some(())
}
