//! A lease ends in the end, also while leaders keep changing (docs/reference/architecture.md), and one that is renewed does not.
//!
//! A client abandons one lease and renews another one, and asks for a new leader much more often than either would expire.

use std::time::Duration;

use kv::client::{Client, Writer};
use kv::command::LeaseId;
use kv::version::ClusterVersion;

use super::lease::{attach, ended, leased_names, promised, ttl_ns};
use super::view::KvView;
use crate::app::WorkloadSetup;
use crate::context::RunContext;
use crate::explain::Site;
use crate::random::Random;
use crate::report::Failure;

/// How many of 1,000 runs check this.
const CHECKED_PER_MILLE: u32 = 250;
/// The operation numbers of the two leases. They are higher than any in a plan, and give the longest time to live.
const ABANDONED: u32 = 2_000_003;
const RENEWED: u32 = 2_000_007;
/// The shortest and the longest time for which a leader serves before it is replaced.
const TERM_NS: (u64, u64) = (300_000_000, 600_000_000);
/// All terms together last so many times as long as the lease.
const LEASES_MAX: u64 = 10;
/// The client that is used.
const CLIENT: u16 = 1;

/// Checks the rule in some runs, after the cluster was healed.
pub async fn check(setup: &WorkloadSetup, client: &Client) {
    let context = &setup.context;
    let mut random = Random::stream(context.seed, "changing leaders");
    let version = |node| Some(KvView::of(&*(setup.views)(node)?).reader.cluster_version());
    let has_checkpoints =
        (1..=context.scenario.machines()).any(|node| version(node) >= Some(ClusterVersion::V3));
    if !random.chance(CHECKED_PER_MILLE) || !has_checkpoints || !context.scenario.leaders_can_last() {
        return;
    }
    let abandoned = grant(context, client, ABANDONED).await;
    let renewed = grant(context, client, RENEWED).await;
    if random.chance(500) {
        renew(context, client, ABANDONED, abandoned).await;
    }
    let mut terms = 0;
    loop {
        match client.lease(abandoned, false).await {
            Ok(None) => break ended(context, client, CLIENT, ABANDONED, abandoned).await,
            Ok(Some(report)) if terms * TERM_NS.0 >= LEASES_MAX * ttl_ns(ABANDONED) => {
                let (ttl_ms, left_ms, [key, _]) = (report.ttl_ms, report.left_ms, leased_names(ABANDONED));
                let text = format!(
                    "after {terms} leaders, a lease of {ttl_ms} ms that nobody renews has {left_ms} ms left"
                );
                let site = Site::on(context.answered(CLIENT)).lease(abandoned.get()).key(key);
                return context
                    .invariants
                    .fail(Failure::new("leases end while leaders change", text).at(site));
            }
            Ok(Some(_)) => terms += 1,
            Err(_) => {}
        }
        if random.chance(800) {
            renew(context, client, RENEWED, renewed).await;
        }
        context.time.sleep(random.between(TERM_NS.0, TERM_NS.1)).await;
        // If this fails, the leader stays, and the lease ends sooner.
        let _ = client.transfer_leader(None).await;
    }
    renew(context, client, RENEWED, renewed).await;
    for lease in [abandoned, renewed] {
        while !matches!(client.lease(lease, false).await, Ok(None)) {
            let _ = client.revoke_lease(lease).await;
        }
    }
}

/// Grants a lease, and tries to attach keys to it.
async fn grant(context: &RunContext, client: &Client, number: u32) -> LeaseId {
    loop {
        let asked_ns = context.time.now_ns();
        if let Ok(lease) = client.grant_lease(None, Duration::from_nanos(ttl_ns(number))).await {
            promised(context, number, asked_ns);
            // A lease without keys serves as well.
            let _ = client.txn(attach(number, lease)).await;
            return lease;
        }
    }
}

async fn renew(context: &RunContext, client: &Client, number: u32, lease: LeaseId) {
    let asked_ns = context.time.now_ns();
    match client.keep_lease_alive(lease).await {
        Ok(Some(_)) => promised(context, number, asked_ns),
        Ok(None) => ended(context, client, CLIENT, number, lease).await,
        Err(_) => {}
    }
}
