//! Locks and elections, whose clients give up, try again elsewhere, or vanish.
//!
//! A lock belongs to the oldest key under its name. So an answer that grants it must name that key at its revision, and the key
//! must stay until its holder releases it or its lease ends.

use bytes::Bytes;
use etcd::proto::etcdserverpb::kv_client::KvClient;
use etcd::proto::v3electionpb::election_client::ElectionClient;
use etcd::proto::v3electionpb::{
    CampaignRequest, LeaderKey, LeaderRequest, LeaderResponse, ProclaimRequest, ResignRequest,
};
use etcd::proto::v3lockpb::lock_client::LockClient;
use etcd::proto::v3lockpb::{LockRequest, UnlockRequest};
use kv::command::{KeyRange, KeyValue, LeaseId, Revision};
use tonic::{Code, Response, Status};

use super::errand::{Errand, MILLISECOND, SECOND, revision};
use super::kv::{claim_range, range_request};
use super::leases::{self, LONG_TTL, NOT_FOUND};
use crate::workload::grpc::Channel;
use crate::workload::model::{Replay, native_pair, show_pair};

const LOCK: &str = "a lock has one holder";
const ELECTION: &str = "an election has one leader";

const NOT_LEADER: &str = "election: not leader";
const NO_LEADER: &str = "election: no leader";

/// How long a free lock may take on a healthy cluster.
const FREE_LOCK_NS_MAX: u64 = 20 * SECOND;

/// The pair that holds a lock or leads an election.
fn oldest(model: &Replay, name: &[u8], revision: Revision) -> Option<KeyValue> {
    let waiting = model.pairs(&KeyRange::Prefix([name, b"/"].concat().into()), revision);
    waiting.into_iter().min_by_key(|pair| pair.create_revision)
}

/// Claims that `key` is the oldest one under `name` at a revision, and is as the answer has described it.
fn claim_oldest(
    errand: &Errand,
    rule: &'static str,
    (name, key): (Bytes, Bytes),
    revision: Revision,
    is_as_described: impl FnOnce(&KeyValue) -> bool,
) {
    errand.note(&format!("{key:?} holds at revision {revision}"));
    errand.claim(rule, revision, |model| match oldest(model, &name, revision) {
        Some(holder) if holder.key == key && is_as_described(&holder) => Ok(()),
        Some(holder) if holder.key == key => Err(format!(
            "{name:?} belongs to {}, which is not what its client knows",
            show_pair(Some(&holder))
        )),
        holder => Err(format!(
            "{name:?} is said to belong to {key:?}, but its holder is {}",
            show_pair(holder.as_ref())
        )),
    });
}

fn claim_released(errand: &Errand, rule: &'static str, key: Bytes, created: Revision, revision: Revision) {
    errand.claim(rule, revision, |model| match model.at(&key, revision) {
        Some(pair) if pair.create_revision <= created => {
            Err(format!("{} is released, but still there", show_pair(Some(&pair))))
        }
        _ => Ok(()),
    });
}

/// A holder has found that its key is gone. Then its lease must be gone too.
async fn lost(errand: &Errand, rule: &'static str, key: &Bytes, lease: i64) -> Option<()> {
    let report = leases::time_to_live(errand, lease, false).await?;
    errand.require(rule, report.ttl == -1, || {
        format!("the holder has lost {key:?}, although lease {lease:x} lives")
    });
    None
}

/// Draws how long the next call waits. Some clients tell the server, which must then end the call itself.
fn impatient(errand: &mut Errand) -> Channel {
    let patience_ms = *errand.random.pick(&[3, 20, 200, 1_500, 1_500, 1_500]);
    errand.timeout_ns = patience_ms * MILLISECOND;
    if errand.random.chance(300) {
        errand.timeout_ns += SECOND;
        return errand.channel().with("grpc-timeout", &format!("{patience_ms}m"));
    }
    errand.channel()
}

/// Returns the key and the revision at which it holds the lock.
async fn acquire(
    errand: &Errand,
    channel: Channel,
    name: &Bytes,
    lease: i64,
) -> Result<(Bytes, Revision), Status> {
    let request = LockRequest { name: name.clone(), lease };
    let response = errand.try_call("Lock", &[NOT_FOUND], LockClient::new(channel).lock(request)).await?;
    let (at, lease) = (revision(response.header), LeaseId::new(lease.cast_unsigned()));
    claim_oldest(errand, LOCK, (name.clone(), response.key.clone()), at, move |holder| {
        holder.lease.is_some() && (lease.is_none() || holder.lease == lease)
    });
    Ok((response.key, at))
}

async fn release(errand: &Errand, (key, since): (Bytes, Revision)) -> Option<()> {
    let response = errand
        .call("Unlock", LockClient::new(errand.channel()).unlock(UnlockRequest { key: key.clone() }))
        .await?;
    claim_released(errand, LOCK, key, since, revision(response.header));
    Some(())
}

pub(super) async fn patient_lock(errand: Errand) -> Option<()> {
    let lease = leases::grant(&errand, 2).await?;
    let held = acquire(&errand, errand.channel(), &"e/lock".into(), lease).await.ok()?;
    release(&errand, held).await
}

pub(super) async fn lock(mut errand: Errand) -> Option<()> {
    let name = Bytes::from(if errand.random.chance(850) { "e/lock" } else { "e/lock2" });
    let lease = if errand.random.chance(50) { 0 } else { leases::grant(&errand, 2).await? };
    errand.shared.state.lock().has_long_leases |= lease == 0;
    let mut held = None;
    // Calls with the same lease share their place.
    for _ in 0..if lease == 0 { 1 } else { 3 } {
        let channel = impatient(&mut errand);
        held = acquire(&errand, channel, &name, lease).await.ok();
        if held.is_some() || errand.is_over() {
            break;
        }
        errand.choose_node();
    }
    let held = held?;
    errand.timeout_ns = SECOND;
    errand.pause(120 * MILLISECOND).await;
    let range = KeyRange::Key(held.0.clone());
    if let Some(found) =
        errand.call("Range", KvClient::new(errand.channel()).range(range_request(&range))).await
        && claim_range(&errand, range, found).kvs.is_empty()
        && lease != 0
    {
        return lost(&errand, LOCK, &held.0, lease).await;
    }
    match errand.random.below(10) {
        0 if lease != 0 => None,
        1 if lease != 0 => leases::revoke(&errand, lease).await,
        _ => release(&errand, held).await,
    }
}

/// A client that gives up while it waits must not block those behind it until its lease ends.
pub(super) async fn abandoned_place(errand: &mut Errand) -> Option<()> {
    let (name, usual_ns) = (Bytes::from("e/last lock"), errand.timeout_ns);
    let elections = errand.context().invariants.rules().elections;
    let mut leases = [0; 3];
    for lease in &mut leases {
        *lease = leases::grant(errand, LONG_TTL).await?;
    }
    let held = acquire(errand, errand.channel(), &name, leases[0]).await.ok()?;
    errand.choose_node();
    errand.timeout_ns =
        errand.random.between(1, 100) * errand.context().scenario.network.latency.typical_ns();
    let given_up = acquire(errand, errand.channel(), &name, leases[1]).await;
    errand.timeout_ns = usual_ns;
    given_up.err().filter(|status| status.code() == Code::Cancelled)?;
    errand.choose_node();
    errand.timeout_ns = FREE_LOCK_NS_MAX;
    let releasing = async {
        // Until the node has seen the client leave, it would rightly grant it the lock.
        let network = &errand.context().scenario.network;
        // The pauses of five losses in a row.
        let lost_ns = if network.loss_per_mille > 0 { 31 * network.retransmit_ns } else { 0 };
        errand
            .sleep((network.latency.longest_ns() + lost_ns).clamp(50 * MILLISECOND, FREE_LOCK_NS_MAX / 4))
            .await;
        release(errand, held).await
    };
    let next = Box::pin(acquire(errand, errand.channel(), &name, leases[2]));
    let (next, released) = futures_util::future::join(next, releasing).await;
    errand.timeout_ns = usual_ns;
    let is_calm = released.is_some() && errand.context().invariants.rules().elections == elections;
    errand.require(
        "a free lock is granted",
        !is_calm || !next.is_err_and(|status| status.code() == Code::Cancelled),
        || {
            format!(
                "{name:?} is released and its other client has given up, but lease {:x} does not get it",
                leases[2]
            )
        },
    );
    Some(())
}

pub(super) async fn election(mut errand: Errand) -> Option<()> {
    let name = Bytes::from("e/election");
    match errand.random.below(5) {
        0 => Box::pin(observe(&mut errand, name)).await,
        1 => ask_for_leader(&errand, name).await,
        _ => Box::pin(campaign(&mut errand, name)).await,
    }
}

async fn campaign(errand: &mut Errand, name: Bytes) -> Option<()> {
    let (lease, mut elected) = (leases::grant(errand, 2).await?, None);
    for attempt in 0..3 {
        let value = Bytes::from(format!("attempt {attempt} of #{}", errand.number));
        let request = CampaignRequest { name: name.clone(), lease, value: value.clone() };
        let mut client = ElectionClient::new(impatient(errand));
        elected = errand
            .try_call("Campaign", &[NOT_FOUND], client.campaign(request))
            .await
            .ok()
            .map(|it| (it, value, attempt));
        if elected.is_some() || errand.is_over() {
            break;
        }
        errand.choose_node();
    }
    let (response, value, attempt) = elected?;
    let leader = response.leader.unwrap_or_default();
    let described = (leader.name == name && leader.lease == lease).then_some(leader.rev.cast_unsigned());
    claim_oldest(errand, ELECTION, (name, leader.key.clone()), revision(response.header), move |holder| {
        // An earlier attempt that is still under way may write its own value.
        Some(holder.create_revision) == described && (holder.value == value || attempt > 0)
    });
    errand.timeout_ns = SECOND;
    for round in 0..errand.random.below(4) {
        errand.pause(60 * MILLISECOND).await;
        errand.choose_node();
        if proclaim(errand, &leader, round).await == Some(false) {
            return lost(errand, ELECTION, &leader.key, lease).await;
        }
    }
    if errand.random.chance(900) {
        let request = ResignRequest { leader: Some(leader.clone()) };
        let response = errand.call("Resign", ElectionClient::new(errand.channel()).resign(request)).await?;
        claim_released(
            errand,
            ELECTION,
            leader.key.clone(),
            leader.rev.cast_unsigned(),
            revision(response.header),
        );
        let leads = proclaim(errand, &leader, 9).await?;
        errand.require(ELECTION, !leads, || format!("{:?} has resigned, and still proclaims", leader.key));
    }
    None
}

/// Returns whether `leader` still leads.
async fn proclaim(errand: &Errand, leader: &LeaderKey, round: u64) -> Option<bool> {
    let value = Bytes::from(format!("round {round} of #{}", errand.number));
    let request = ProclaimRequest { leader: Some(leader.clone()), value: value.clone() };
    let at = match errand
        .try_call("Proclaim", &[NOT_LEADER], ElectionClient::new(errand.channel()).proclaim(request))
        .await
    {
        Ok(response) => revision(response.header),
        Err(status) => return (status.message() == NOT_LEADER).then_some(false),
    };
    let described = (value, leader.rev.cast_unsigned(), at, LeaseId::new(leader.lease.cast_unsigned()));
    claim_oldest(errand, ELECTION, (leader.name.clone(), leader.key.clone()), at, move |holder| {
        (holder.value.clone(), holder.create_revision, holder.mod_revision, holder.lease) == described
    });
    Some(true)
}

/// Claims that a response names the leader at its revision, which is not before `oldest`.
fn claim_leader(errand: &Errand, name: &Bytes, response: LeaderResponse, oldest: Revision) -> KeyValue {
    let (at, leader) = (revision(response.header), native_pair(response.kv.unwrap_or_default()));
    errand
        .require(ELECTION, at >= oldest, || format!("{name:?} is reported at revision {at}, after {oldest}"));
    let described = leader.clone();
    claim_oldest(errand, ELECTION, (name.clone(), leader.key.clone()), at, move |holder| {
        *holder == described
    });
    leader
}

async fn ask_for_leader(errand: &Errand, name: Bytes) -> Option<()> {
    let (request, oldest) = (LeaderRequest { name: name.clone() }, errand.committed());
    let response =
        errand.try_call("Leader", &[NO_LEADER], ElectionClient::new(errand.channel()).leader(request)).await;
    if response.as_ref().is_err_and(|status| status.message().ends_with(NO_LEADER)) {
        let newest = errand.committed();
        errand.claim(ELECTION, newest, |model| {
            let was_vacant = (oldest..=newest).any(|at| self::oldest(model, &name, at).is_none());
            if was_vacant { Ok(()) } else { Err(format!("{name:?} has had a leader during the whole call")) }
        });
    }
    claim_leader(errand, &name, response.ok()?, oldest);
    Some(())
}

/// An observer may miss a leader, but no value of one that it knows, unless the history is compacted.
async fn observe(errand: &mut Errand, name: Bytes) -> Option<()> {
    let (request, process) = (LeaderRequest { name: name.clone() }, errand.process());
    let (mut oldest, mut known) = (errand.committed(), None::<KeyValue>);
    let mut responses =
        errand.call("Observe", ElectionClient::new(errand.channel()).observe(request)).await?;
    errand.timeout_ns = 2 * SECOND;
    while !errand.is_over() {
        let response =
            errand.call("an observation", async { responses.message().await.map(Response::new) }).await??;
        let at = revision(response.header);
        let leader = claim_leader(errand, &name, response, oldest);
        let is_readable = errand.inspect(&process, |view| view.reader.compacted() <= oldest) == Some(true);
        if let Some(known) =
            known.filter(|known| known.create_revision == leader.create_revision && is_readable)
        {
            errand.require(ELECTION, leader.version == known.version + 1, || {
                format!("an observer gets {} after {}", show_pair(Some(&leader)), show_pair(Some(&known)))
            });
        }
        (oldest, known) = (at, Some(leader));
        errand.pause(20 * MILLISECOND).await;
    }
    None
}
