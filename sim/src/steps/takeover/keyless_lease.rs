//! A lease without keys, whose id is granted again just before a switch. No watch tells the copy about that.

use std::ops::Range;

use etcd::proto::etcdserverpb as pb;
use etcd::proto::etcdserverpb::lease_client::LeaseClient;

use super::ledger::LEASES;
use super::{Operator, SUCCEEDS};
use crate::explain::Site;
use crate::random::Random;
use crate::report::Failure;
use crate::simulation::SECOND;

/// How many of 1,000 switches check this.
const CHECKED_PER_MILLE: u32 = 60;
const FIRST_TTL: i64 = 3_600;
const SECOND_TTL: i64 = 7_200;
/// The copy lists the leases of its source within this time.
const COPY_NS: u64 = 6 * SECOND;

impl Operator {
    /// Returns the id of the lease, if this switch checks it and all calls have succeeded.
    pub(super) async fn regrant_lease(&mut self, source: Range<usize>) -> Option<i64> {
        let context = self.sites.context.clone();
        let mut random = Random::stream(context.seed ^ context.time.now_ns(), "a lease without keys");
        if !random.chance(CHECKED_PER_MILLE) {
            return None;
        }
        let id = random.range(1..1 << 32);
        self.note(&format!("the operator grants lease {id:x}, revokes it, and grants it again"));
        let mut leases = LeaseClient::new(self.member_of(source));
        self.client.call(leases.lease_grant(pb::LeaseGrantRequest { id, ttl: FIRST_TTL })).await.ok()?;
        context.time.sleep(COPY_NS).await;
        self.client.call(leases.lease_revoke(pb::LeaseRevokeRequest { id })).await.ok()?;
        self.client.call(leases.lease_grant(pb::LeaseGrantRequest { id, ttl: SECOND_TTL })).await.ok()?;
        Some(id)
    }

    pub(super) async fn expect_regranted(
        &mut self,
        site: Range<usize>,
        lease: Option<i64>,
    ) -> Result<(), Failure> {
        let Some(id) = lease else { return Ok(()) };
        let ask = async |this: &mut Self| {
            let mut leases = LeaseClient::new(this.member_of(site.clone()));
            let request = pb::LeaseTimeToLiveRequest { id, keys: false };
            this.client.call(leases.lease_time_to_live(request)).await.map_err(|status| status.to_string())
        };
        match self.until(SUCCEEDS, ask).await?.granted_ttl {
            SECOND_TTL => Ok(()),
            ttl => Err(Failure::new(
                LEASES,
                format!("lease {id:x} has no keys, and lives {ttl} s instead of {SECOND_TTL} s"),
            )
            .at(Site::everywhere().lease(id.cast_unsigned()))),
        }
    }
}
