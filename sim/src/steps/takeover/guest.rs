//! Until the cut, the source is production. The copy must not cost it clients, show its keys to strangers, or let it pass for current.

use std::ops::Range;

use etcd::proto::etcdserverpb as pb;
use etcd::proto::etcdserverpb::auth_client::AuthClient;
use etcd::proto::etcdserverpb::kv_client::KvClient;
use etcd::proto::etcdserverpb::lease_client::LeaseClient;

use super::clients::{put, revision};
use super::sites::{CLIENTS, NEW, OLD, PASSWORD, name, own_address};
use super::{Operator, SUCCEEDS};
use crate::random::Random;
use crate::report::Failure;
use crate::simulation::{MILLISECOND, SECOND};
use crate::workload::grpc::Channel;

const OUTLIVES: &str = "a front outlives its member while the source takes writes";
const MARKED: &str = "an outdated source has a mark";
const STRANGERS: &str = "a copy shows a stranger no key that its source would refuse";

/// The first 24 bits of a mark's id.
const MARK: i64 = 0x72_6b_76;
const SECRET: &str = "secret";

impl Operator {
    /// Whether something happens now, in so many of 1,000 cases. That changes no other draw.
    pub(super) fn draws(&self, what: &str, per_mille: u32) -> bool {
        let context = &self.sites.context;
        Random::stream(context.seed ^ context.time.now_ns(), what).chance(per_mille)
    }

    /// A new member starts with an empty volume while its cluster follows. It stops when it finds that it has lost its data.
    pub(super) async fn wipe_member(&mut self) -> Result<(), Failure> {
        let host = self.random().range(NEW);
        self.note(&format!("{} starts with an empty volume", name(host)));
        let own = self.sites.swap_volume(host, None);
        self.sites.start(host);
        self.pass(2 * SECOND).await?;
        self.until(OUTLIVES, async |this| this.put_at_front(host).await).await?;
        self.sites.swap_volume(host, Some(own));
        self.sites.start(host);
        Ok(())
    }

    /// Returns the revision of the put.
    pub(super) async fn put_at_front(&self, host: usize) -> Result<i64, String> {
        let mut kv = KvClient::new(self.sites.channel(format!("{}:front", name(host))));
        self.client
            .call(kv.put(put("passed", "", 0)))
            .await
            .map(|written| revision(written.header))
            .map_err(|status| format!("{}: {status}", name(host)))
    }

    /// The source loses its marks after a cut, as it does if it is restored from a backup.
    pub(super) async fn lose_marks(&mut self) -> Result<(), Failure> {
        self.note("the source loses its marks");
        let mut leases = LeaseClient::new(self.member_of(OLD));
        for id in self.until(MARKED, Self::marks).await? {
            let _ = self.client.call(leases.lease_revoke(pb::LeaseRevokeRequest { id })).await;
        }
        // A revocation whose outcome is unknown has had its effect by then.
        self.pass(SECOND).await?;
        self.until(MARKED, Self::marks).await.map(drop)
    }

    /// Fails if there are none.
    async fn marks(&mut self) -> Result<Vec<i64>, String> {
        let mut leases = LeaseClient::new(self.member_of(OLD));
        let listed = self.client.call(leases.lease_leases(pb::LeaseLeasesRequest {})).await;
        let ids = listed.map_err(|status| status.to_string())?.leases.into_iter().map(|lease| lease.id);
        let marks: Vec<i64> = ids.filter(|id| id >> 40 == MARK).collect();
        if marks.is_empty() { Err("the source has no mark".to_owned()) } else { Ok(marks) }
    }

    pub(super) async fn enable_authentication(&mut self, site: Range<usize>) -> Result<(), Failure> {
        self.until(SUCCEEDS, async |this| {
            let mut auth = AuthClient::new(this.member_of(site.clone()));
            let root = "root".to_owned();
            let add = pb::AuthUserAddRequest {
                name: root.clone(),
                password: PASSWORD.to_owned(),
                ..Default::default()
            };
            let _ = this.client.call(auth.user_add(add)).await;
            let grant = pb::AuthUserGrantRoleRequest { user: root.clone(), role: root };
            let _ = this.client.call(auth.user_grant_role(grant)).await;
            this.client
                .call(auth.auth_enable(pb::AuthEnableRequest {}))
                .await
                .map_err(|status| status.to_string())
        })
        .await?;
        self.has_authentication = true;
        Ok(())
    }

    /// The source enables authentication, and takes a key at once. A stranger asks the copy for it until the copy refuses.
    pub(super) async fn lock_source(
        &mut self,
        copy: Range<usize>,
        source: Range<usize>,
    ) -> Result<(), Failure> {
        let host = self.random().range(copy.clone());
        let is_cut_off = self.draws("a member of the copy is cut off", 400);
        let is_only_witness = !is_cut_off && self.draws("one member of the copy reaches the source", 400);
        let others = || copy.clone().filter(|other| *other != host);
        if is_cut_off {
            self.note(&format!("{} is cut off from the other members", name(host)));
            self.sites.separate(host, copy.clone());
        } else if is_only_witness {
            self.note(&format!("only {} reaches the source", name(host)));
            others().for_each(|other| self.sites.separate(other, source.clone()));
        }
        self.note("the source enables authentication");
        self.enable_authentication(source.clone()).await?;
        let mut kv = KvClient::new(self.member_of(source.clone()));
        let _ = self.client.call(kv.put(put(SECRET, "", 0))).await;
        self.expect_stranger_refused(host, is_cut_off || is_only_witness).await?;
        // A witness without its first snapshot has no keys to refuse, and may not have heard of the users yet.
        if is_only_witness && self.sites.view(host).is_none_or(|it| it.revision > 1) {
            self.note("the source is lost");
            self.sites.separate(host, source);
            for other in others() {
                self.expect_stranger_refused(other, false).await?;
            }
        }
        self.sites.network.heal_all();
        Ok(())
    }

    /// `may_lack_entry`: the member may refuse all clients, because the entry that enables authentication has not reached it.
    async fn expect_stranger_refused(&mut self, host: usize, may_lack_entry: bool) -> Result<(), Failure> {
        let is_shown = self
            .until(STRANGERS, async |this| {
                for _ in 0..20 {
                    let mut stranger =
                        KvClient::new(Channel::to(this.sites.network.of_host(CLIENTS), own_address(host)));
                    let read =
                        pb::RangeRequest { key: SECRET.into(), serializable: true, ..Default::default() };
                    match this.client.call(stranger.range(read)).await {
                        Ok(found) if !found.kvs.is_empty() => return Ok(true),
                        // It was cut off before its first snapshot. Its first keys come after the source's users.
                        Ok(_)
                            if may_lack_entry && this.sites.view(host).is_some_and(|it| it.revision <= 1) =>
                        {
                            return Ok(false);
                        }
                        Err(status) if status.message().ends_with("user name is empty") => return Ok(false),
                        Err(status) if may_lack_entry && status.message().ends_with("invalid auth token") => {
                            return Ok(false);
                        }
                        _ => this.sites.context.time.sleep(20 * MILLISECOND).await,
                    }
                }
                Err(format!("{} does not refuse a client without a user", name(host)))
            })
            .await?;
        if is_shown {
            return Err(Failure::new(
                STRANGERS,
                format!("{} shows a key that was written after `auth enable`", name(host)),
            ));
        }
        Ok(())
    }
}
