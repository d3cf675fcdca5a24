//! Leases through etcd's API: keep-alive streams, and what the members report about a lease before and after its end.

use etcd::proto::etcdserverpb as pb;
use etcd::proto::etcdserverpb::kv_client::KvClient;
use etcd::proto::etcdserverpb::lease_client::LeaseClient;
use futures_util::stream;
use kv::command::{LeaseId, Put};
use tokio::sync::mpsc;
use tonic::Response;

use super::errand::{Errand, MILLISECOND, SECOND, revision};
use crate::workload::grpc::Channel;
use crate::workload::model::LEASES as RULE;
use crate::workload::model::put_request;

pub(super) const NOT_FOUND: &str = "requested lease not found";

/// The time to live of a lease that a lock gets by default, in seconds. The run does not wait until those expire.
pub(super) const LONG_TTL: i64 = 60;

/// No lease ever has this id.
const NEVER_GRANTED: i64 = 100;

/// A lease, and what its client knows about it.
struct Lease {
    id: i64,
    ttl: i64,
    /// It lives at least until then, unless it is revoked.
    end_ns: u64,
    may_be_revoked: bool,
    has_ended: bool,
}

impl Lease {
    /// A request that was sent at `asked_ns` has granted or renewed it.
    fn renewed(&mut self, errand: &Errand, asked_ns: u64) {
        self.found(errand, "a renewal");
        let clocks = errand.context().scenario.clocks.iter();
        let drift_ppm = clocks.map(|clock| clock.drift_ppm).max().unwrap_or(0).max(0).unsigned_abs();
        let shortest_ns = self.ttl.unsigned_abs() * SECOND * 1_000_000 / (1_000_000 + drift_ppm);
        // Servers count whole milliseconds.
        self.end_ns = if self.may_be_revoked { 0 } else { asked_ns + shortest_ns - 2 * MILLISECOND };
    }

    fn found(&self, errand: &Errand, by: &str) {
        errand.require(RULE, !self.has_ended, || format!("{by} finds lease {:x}, which has ended", self.id));
    }

    fn missed(&mut self, errand: &Errand, by: &str) {
        let early_ms = self.end_ns.saturating_sub(errand.now_ns()) / MILLISECOND;
        let is_revoked =
            errand.context().invariants.rules().lease_time.revoked.contains(&self.id.cast_unsigned());
        errand.require(
            "leases live as long as promised",
            early_ms == 0 || is_revoked || errand.context().has_clock_faults,
            || format!("{by} does not find lease {:x}, {early_ms} ms before its end", self.id),
        );
        self.has_ended = true;
    }
}

fn client(errand: &Errand) -> LeaseClient<Channel> {
    LeaseClient::new(errand.channel())
}

/// Grants a lease whose id the store chooses.
pub(super) async fn grant(errand: &Errand, ttl: i64) -> Option<i64> {
    errand.shared.state.lock().has_long_leases |= ttl == LONG_TTL;
    Some(
        errand.call("LeaseGrant", client(errand).lease_grant(pb::LeaseGrantRequest { ttl, id: 0 })).await?.id,
    )
}

pub(super) async fn time_to_live(
    errand: &Errand,
    id: i64,
    keys: bool,
) -> Option<pb::LeaseTimeToLiveResponse> {
    errand
        .call("LeaseTimeToLive", client(errand).lease_time_to_live(pb::LeaseTimeToLiveRequest { id, keys }))
        .await
}

/// Returns `None` if the lease may still exist.
pub(super) async fn revoke(errand: &Errand, id: i64) -> Option<()> {
    let revoked = errand
        .try_call("LeaseRevoke", &[NOT_FOUND], client(errand).lease_revoke(pb::LeaseRevokeRequest { id }))
        .await;
    revoked.map_or_else(|status| status.message().ends_with(NOT_FOUND), |_| true).then_some(())
}

pub(super) async fn run(mut errand: Errand) -> Option<()> {
    let wanted = if errand.random.chance(500) { NEVER_GRANTED + i64::from(errand.number) } else { 0 };
    let (request, asked_ns) =
        (pb::LeaseGrantRequest { ttl: errand.random.range(0..4), id: wanted }, errand.now_ns());
    let granted = errand.call("LeaseGrant", client(&errand).lease_grant(request)).await?;
    let is_right =
        granted.ttl == request.ttl.max(2) && granted.id != 0 && (wanted == 0 || granted.id == wanted);
    errand.require(RULE, is_right, || format!("{request:?} is answered with {granted:?}"));
    let mut lease =
        Lease { id: granted.id, ttl: granted.ttl, end_ns: 0, may_be_revoked: false, has_ended: false };
    lease.renewed(&errand, asked_ns);
    let key = format!("e/lease{}", errand.number);
    let put =
        put_request(Put { lease: LeaseId::new(lease.id.cast_unsigned()), ..Put::new(key.clone(), "leased") });
    if let Err(status) = errand.try_call("Put", &[NOT_FOUND], KvClient::new(errand.channel()).put(put)).await
    {
        return status.message().ends_with(NOT_FOUND).then(|| lease.missed(&errand, "a put"));
    }
    for _ in 0..errand.random.between(2, 6) {
        errand.choose_node();
        match errand.random.below(7) {
            _ if errand.is_over() => break,
            0..3 => Box::pin(keep_alive(&mut errand, &mut lease)).await,
            3..5 => report(&mut errand, &mut lease, &key).await,
            5 => list(&errand, &mut lease).await,
            _ => {
                (lease.end_ns, lease.may_be_revoked) = (0, true);
                revoke(&errand, lease.id).await.map(|()| lease.has_ended = true)
            }
        };
        errand.pause(200 * MILLISECOND).await;
    }
    None
}

/// Renews a lease a few times on one stream. Other renewals are sent with each one, and all must be answered in order.
async fn keep_alive(errand: &mut Errand, lease: &mut Lease) -> Option<()> {
    let (requests, mut sent) = mpsc::unbounded_channel();
    let mut client = LeaseClient::new(errand.channel().with("hasleader", "true"));
    let call = client.lease_keep_alive(stream::poll_fn(move |cx| sent.poll_recv(cx)));
    let mut responses = errand.call("LeaseKeepAlive", call).await?;
    for _ in 0..errand.random.between(1, 3) {
        let mut ids = [lease.id, NEVER_GRANTED, 0];
        errand.random.shuffle(&mut ids);
        let asked_ns = errand.now_ns();
        ids.into_iter().try_for_each(|id| requests.send(pb::LeaseKeepAliveRequest { id })).ok()?;
        for id in ids {
            let response =
                errand.call("a renewal", async { responses.message().await.map(Response::new) }).await?;
            let answer = response.map(|response| (response.id, response.ttl));
            match answer {
                Some(answer) if answer == (id, lease.ttl) && id == lease.id => {
                    lease.renewed(errand, asked_ns)
                }
                Some(answer) if answer == (id, 0) && id == lease.id => lease.missed(errand, "a renewal"),
                Some(answer) if answer == (id, 0) => {}
                _ => errand.fail(RULE, &format!("the renewal of lease {id:x} is answered with {response:?}")),
            }
        }
        errand.pause(400 * MILLISECOND).await;
    }
    Some(())
}

async fn report(errand: &mut Errand, lease: &mut Lease, key: &str) -> Option<()> {
    let with_keys = errand.random.chance(700);
    let report = time_to_live(errand, lease.id, with_keys).await?;
    if report.ttl == -1 {
        lease.missed(errand, "TimeToLive");
        return Some(());
    }
    lease.found(errand, "TimeToLive");
    let promised = if errand.context().has_clock_faults {
        0
    } else {
        lease.end_ns.saturating_sub(errand.now_ns()) / SECOND
    };
    // A slow clock makes the rest look shorter than it is.
    let is_right = (promised.cast_signed() - 1..=lease.ttl).contains(&report.ttl)
        && (report.id, report.granted_ttl) == (lease.id, lease.ttl)
        && report.keys == Vec::from_iter(with_keys.then_some(key));
    errand.require(RULE, is_right, || {
        format!("lease {:x} of {} s with the key {key} is reported as {report:?}", lease.id, lease.ttl)
    });
    Some(())
}

async fn all(errand: &Errand) -> Option<Vec<i64>> {
    let committed = errand.shared.model.now().end();
    let listed = errand.call("LeaseLeases", client(errand).lease_leases(pb::LeaseLeasesRequest {})).await?;
    let ids: Vec<_> = listed.leases.into_iter().map(|lease| lease.id).collect();
    errand.claim(RULE, revision(listed.header), |model| model.check_leases(&ids, committed));
    Some(ids)
}

async fn list(errand: &Errand, lease: &mut Lease) -> Option<()> {
    match all(errand).await?.contains(&lease.id) {
        true => lease.found(errand, "the list of leases"),
        false => lease.missed(errand, "the list of leases"),
    }
    Some(())
}

/// Revokes the leases that would not expire soon. Returns `None` if some may be left.
pub(super) async fn revoke_long_ones(errand: &mut Errand) -> Option<()> {
    if !errand.shared.state.lock().has_long_leases {
        return Some(());
    }
    for id in all(errand).await? {
        if time_to_live(errand, id, false).await?.granted_ttl == LONG_TTL {
            revoke(errand, id).await?;
        }
    }
    Some(())
}
