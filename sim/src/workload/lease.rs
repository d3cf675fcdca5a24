//! The operation that uses a lease: grants it, attaches two keys, and renews it for a while.
//!
//! It checks that the lease does not end early. The model checks that it takes both keys with it, but not a third one that is
//! later written without a lease.

use std::time::Duration;

use bytes::Bytes;
use kv::client::{Client, ClientError, ClientReason, Consistency, Writer};
use kv::command::{KeyRange, LeaseId, Put, Range, Refusal, Txn, TxnOperation};

use super::record::{Ended, Outcome};

use crate::constants::draw;
use crate::context::RunContext;
use crate::explain::Site;
use crate::random::Random;

const MILLISECOND: u64 = 1_000_000;
/// Servers look for expired leases about this often.
const LATE_NS_MAX: u64 = 100 * MILLISECOND;

/// The names of the two keys that operation `number` attaches to its lease.
pub(super) fn leased_names(number: u32) -> [String; 2] {
    ["a", "b"].map(|end| format!("leased{number}{end}"))
}

/// The value of a key that belongs to no lease any more.
const FREE: &str = "free";

/// The name of the key that operation `number` attaches to its lease, and may then write again without a lease. Few
/// keys, because they stay until the end.
fn freed_name(number: u32) -> String {
    format!("freed{}", number % 3)
}

/// The time to live of the lease of operation `number`.
pub(super) fn ttl_ns(number: u32) -> u64 {
    (draw("the shortest lease in ms", 300, &[50, 2_000]) + 400 * (number as u64 % 4)) * MILLISECOND
}

/// Records that the lease lives for its time to live after `asked_ns`, by any node's clock.
pub(super) fn promised(context: &RunContext, number: u32, asked_ns: u64) {
    let drift_ppm = context.scenario.clocks.iter().map(|clock| clock.drift_ppm).max().unwrap_or(0).max(0);
    let shortest_ns = ttl_ns(number) * 1_000_000 / (1_000_000 + drift_ppm.unsigned_abs());
    // Servers count whole milliseconds.
    let end_ns = asked_ns + shortest_ns - 2 * MILLISECOND;
    context.invariants.rules().lease_time.promised(number, end_ns);
}

/// Records that the client with the number `host` was just told that the lease has ended.
pub(super) async fn ended(context: &RunContext, client: &Client, host: u16, number: u32, lease: LeaseId) {
    let now_ns = context.time.now_ns();
    let is_revoked = context.invariants.rules().lease_time.revoked.contains(&lease.get());
    let Some(failure) =
        context.invariants.rules().lease_time.ended(number, now_ns).err().filter(|_| !is_revoked)
    else {
        return;
    };
    let [key, _] = leased_names(number);
    let mut site = Site::on(context.answered(host)).time(now_ns).lease(lease.get()).key(&key);
    if let Ok(found) = client.range(Range::of(KeyRange::Key(key.into())), Consistency::Linearizable).await {
        site = site.revision(found.revision);
    }
    context.invariants.fail(failure.at(site));
}

pub(super) async fn perform(
    context: &RunContext,
    client: &Client,
    host: u16,
    number: u32,
    renewals: u8,
) -> Ended {
    let asked_ns = context.time.now_ns();
    let lease = match client.grant_lease(None, Duration::from_nanos(ttl_ns(number))).await {
        Ok(lease) => lease,
        Err(ClientError::NotDone(reason)) => return (Outcome::Fail, reason.to_string()),
        Err(error) => return (Outcome::Info, error.to_string()),
    };
    promised(context, number, asked_ns);
    if let Err(ClientError::NotDone(ClientReason::Refused(Refusal::LeaseNotFound { .. }))) =
        client.txn(attach(number, lease)).await
    {
        ended(context, client, host, number, lease).await;
        return (Outcome::Ok, format!("lease {lease} ended before it had keys"));
    }
    if number.is_multiple_of(2) {
        // If this fails, the key ends with the lease.
        let _ = client.put(freed_name(number), FREE).await;
    }
    if renewals == 0 {
        if number % 4 == 1 {
            // This must remove both keys at one revision, too.
            let [first, _] = leased_names(number);
            let range = KeyRange::HalfOpen { start: first.into(), end: format!("leased{number}c").into() };
            let _ = client.delete(range, true).await;
        }
        let revoked = client.revoke_lease(lease).await;
        return (Outcome::Ok, format!("lease {lease} revoked: {revoked:?}"));
    }
    let mut random = Random::stream(context.seed, &format!("lease {number}"));
    for renewal in 0..renewals {
        // Some renewals come when the lease is just being revoked.
        let late_ns = ttl_ns(number) + random.below(LATE_NS_MAX);
        context.time.sleep(if random.chance(300) { late_ns } else { ttl_ns(number) / 3 }).await;
        let asked_ns = context.time.now_ns();
        match client.keep_lease_alive(lease).await {
            Ok(Some(_)) => promised(context, number, asked_ns),
            Ok(None) => {
                ended(context, client, host, number, lease).await;
                return (Outcome::Ok, format!("lease {lease} ended after {renewal} renewals"));
            }
            Err(_) => {}
        }
    }
    (Outcome::Ok, format!("lease {lease} left alone"))
}

/// Attaches the keys at one revision.
pub(super) fn attach(number: u32, lease: LeaseId) -> Txn {
    let put = |key: String| {
        let value = Bytes::from_static(b"leased");
        TxnOperation::Put(Put { key: key.into(), value, prev_kv: false, lease: Some(lease) })
    };
    Txn {
        compares: vec![],
        success: leased_names(number).into_iter().chain([freed_name(number)]).map(put).collect(),
        failure: vec![],
    }
}
