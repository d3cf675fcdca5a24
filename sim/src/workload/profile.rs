//! What the clients of the model do in a run. The seed decides it.

use std::time::Duration;

use kv::auth::{AuthSettings, ROOT, TokenTtl};

use super::draw::OPERATIONS_MAX;
use crate::context::RunContext;
use crate::random::Random;

const SECOND: u64 = 1_000_000_000;
/// About how many requests a run has, besides those that follow from them.
const REQUESTS: u64 = 150;

pub struct Profile {
    /// How many of 1,000 operations of the plan come with a request.
    pub requests_per_mille: u32,
    /// Whether authentication is enabled for most of the run.
    pub has_users: bool,
    pub token_ttl: TokenTtl,
    pub compacts: bool,
    pub raises_alarms: bool,
    /// The size of the larger values.
    pub value_bytes: usize,
    /// Whether requests may be as large as the limits allow.
    pub has_fast_network: bool,
    /// Whether the state may have a hundred keys or kilobytes more.
    pub has_large_state: bool,
}

impl Profile {
    pub fn of(context: &RunContext) -> Self {
        let (scenario, mut random) = (&context.scenario, Random::stream(context.seed, "model"));
        let workload = &scenario.workload;
        // Runs whose clocks drift too far are only meant to show stale reads.
        let is_safe = scenario.lease.is_none_or(|lease| !lease.exceeds_drift_max);
        let is_used = random.chance(750) && context.has_etcd_api && is_safe;
        let operations =
            (u64::from(workload.clients) * 8 * SECOND / workload.pause_ns.max(1)).clamp(1, OPERATIONS_MAX);
        let ttl = Duration::from_millis(random.between(1_000, 4_000));
        let has_fast_network = scenario.network.bandwidth == 0 && scenario.network.buffer_bytes >= 16 << 10;
        let has_fast_snapshots = scenario.storage.snapshot_bytes_per_second == 0;
        Self {
            requests_per_mille: if is_used { (1_000 * REQUESTS / operations) as u32 } else { 0 },
            has_users: random.chance(400) && is_used,
            token_ttl: *random.pick(&[
                TokenTtl::Idle(ttl),
                TokenTtl::Fixed(ttl),
                AuthSettings::default().token_ttl(),
            ]),
            compacts: random.chance(500),
            raises_alarms: random.chance(300) && is_used,
            value_bytes: workload.value_bytes.max(100) as usize,
            has_fast_network,
            // Disks fill up only in runs with small values.
            has_large_state: has_fast_snapshots
                && scenario.network.bandwidth != 1 << 20
                && workload.value_bytes > 100,
        }
    }

    /// The name in the certificate of all other clients.
    pub fn certificate(&self) -> Option<&'static str> {
        self.has_users.then_some(ROOT)
    }
}
