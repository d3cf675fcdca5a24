//! Checks [following and switching](etcd::follow), with a second cluster as the source (docs/adr/0030).
//!
//! An operator switches several times, while machines crash, pause and are cut off, mostly during the pause of a switch. The operator
//! errs too. Besides the rules about what clients see (`ledger`):
//!
//! - Without a fault, a switch succeeds, and the way back stays open.
//! - A command that must be refused changes nothing.
//! - A member that is cut off during a switch passes its clients through again, if the source takes writes.
//! - The copy is a harmless guest (`guest`).
//! - A copy that is recovered takes no writes until it is promoted.
//! - Both sides have equal hashes and the same users.
//! - A promotion without the source loses only what its plan names, and uses no revision again (`forced`).

mod clients;
mod difference;
mod forced;
mod guest;
mod keyless_lease;
mod ledger;
mod races;
mod sites;

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use etcd::proto::etcdserverpb::auth_client::AuthClient;
use etcd::proto::etcdserverpb::cluster_client::ClusterClient;
use etcd::proto::etcdserverpb::kv_client::KvClient;
use etcd::proto::etcdserverpb::maintenance_client::MaintenanceClient;
use etcd::proto::etcdserverpb::{self as pb};
use etcd::proto::raftkvpb::follow_client::FollowClient;
use etcd::proto::raftkvpb::switch_request::Action;
use etcd::proto::raftkvpb::switch_response::Outcome;
use etcd::proto::raftkvpb::upgrade_client::UpgradeClient;
use etcd::proto::raftkvpb::{
    FinishRequest, FollowReport, FollowReportRequest, SwitchRequest, SwitchResponse,
};
use kv::follow::Phase;
use kv::version::ClusterVersion;
use madsim::runtime::Handle;

use crate::context::RunContext;
use crate::plan::{Act, OperatorStep};
use crate::random::Random;
use crate::report::Failure;
use crate::simulation::{HEAL_NS_MAX, MILLISECOND, SECOND};
use crate::workload::grpc::{self, Channel};
use clients::{Client, REVISION_BYTES_MAX, put};
use sites::{ALL, CLIENTS, Layout, NEW, OLD, Sites, Volume, name, own_address};

const SUCCEEDS: &str = "a switch succeeds when nothing fails";
const REFUSED: &str = "a switch that would lose writes is refused";
const EQUAL: &str = "both sides of a switch are equal";

const KEEPS: &str = "a copy stops following a source that has lost revisions";
const LISTED: &str = "the list of members names the fronts while the way back is open";
const PASSES: &str = "a front that is cut off passes clients to a source that takes writes";

const ROUNDS: usize = 5;

pub(super) async fn run(
    context: &RunContext,
    OperatorStep { act, seed }: OperatorStep,
) -> Result<(), Failure> {
    let (mut random, has_fronts) = (Random::new(seed), act == Act::TakeOver);
    let lacks_front = has_fronts && random.chance(50);
    let layout = Layout {
        has_fronts,
        lacks_front,
        shares_url: Random::stream(seed, "a shared URL").chance(if lacks_front { 500 } else { 100 }),
        is_local: has_fronts && random.chance(400),
    };
    context.note(&format!("the operator's step: {act}, with {layout:?}"));
    context.count("steps_of_the_operator");
    let sites = Sites::new(context, layout, Random::new(random.next_u64()));
    let client = Client { sites: sites.clone(), ledger: Arc::default(), is_over: Arc::default(), random };
    let (mut operator, host) = (
        Operator { sites, client, users: Vec::new(), has_authentication: false },
        Handle::current().create_node().name("c").build(),
    );
    let result = Box::pin(operator.run(&host)).await;
    Handle::current().kill(host.id());
    ALL.for_each(|host| operator.sites.stop(host));
    result
}

struct Operator {
    sites: Sites,
    client: Client,
    /// The users that the operator has added, besides `root`.
    users: Vec<String>,
    has_authentication: bool,
}

impl Operator {
    fn random(&mut self) -> &mut Random {
        &mut self.client.random
    }

    fn note(&self, text: &str) {
        self.sites.context.note(text);
    }

    fn member_of(&mut self, site: Range<usize>) -> Channel {
        let host = self.random().range(site);
        self.sites.channel(own_address(host))
    }

    async fn pass(&self, duration_ns: u64) -> Result<(), Failure> {
        self.sites.context.time.sleep(duration_ns).await;
        self.sites.context.invariants.broken().map_or(Ok(()), Err)
    }

    /// Repeats an attempt until it returns something. Its error says what it waits for.
    async fn until<T>(
        &mut self,
        rule: &str,
        mut attempt: impl AsyncFnMut(&mut Self) -> Result<T, String>,
    ) -> Result<T, Failure> {
        let end_ns = self.sites.context.time.now_ns() + HEAL_NS_MAX;
        loop {
            match attempt(self).await {
                Ok(found) => return Ok(found),
                Err(why) if self.sites.context.time.now_ns() >= end_ns => {
                    let keys =
                        if [SUCCEEDS, EQUAL].contains(&rule) { self.differing_keys().await } else { None };
                    return Err(Failure::new(rule, why + &keys.unwrap_or_default()));
                }
                Err(_) => self.pass(200 * MILLISECOND).await?,
            }
        }
    }

    async fn run(&mut self, host: &madsim::runtime::NodeHandle) -> Result<(), Failure> {
        OLD.for_each(|host| self.sites.start(host));
        if !self.sites.layout.has_fronts && self.draws("two empty sites", 100) {
            Box::pin(self.promote_empty_site()).await?;
        } else if !self.sites.layout.has_fronts && self.draws("a source for the empty primary", 100) {
            Box::pin(self.name_standby_too_early()).await?;
        } else if !self.sites.layout.has_fronts && self.draws("an empty source for the primary", 100) {
            Box::pin(self.name_empty_site_too_early()).await?;
        }
        self.fill().await?;
        self.finish_upgrade().await?;
        let backups: Vec<_> = OLD.map(|host| self.sites.copy_volume(host)).collect();
        OLD.filter(|_| !self.sites.layout.has_fronts).for_each(|host| self.sites.restart_with_source(host));
        NEW.for_each(|host| self.sites.start(host));
        self.client.start(host);
        self.wait_for_phase(NEW, &["following"]).await?;
        let is_whole = match self.sites.layout.has_fronts {
            true => Box::pin(self.cuts()).await?,
            false => Box::pin(self.promotions()).await?,
        };
        self.client.is_over.store(true, Ordering::Relaxed);
        self.client.ledger.lock().check()?;
        if is_whole {
            self.expect_equal().await?;
        }
        match self.sites.layout.has_fronts {
            true if is_whole && !self.sites.layout.lacks_front && self.draws("a lone front", 200) => {
                Box::pin(self.force_beside_lone_front()).await
            }
            true if is_whole => Box::pin(self.roll_back(backups)).await,
            true => Ok(()),
            false => Box::pin(self.lose_site()).await,
        }
    }

    /// The source is put back to its state before the first cut. The copy must keep what it has.
    async fn roll_back(&mut self, backups: Vec<Volume>) -> Result<(), Failure> {
        self.until(KEEPS, async |this| {
            let mut kv = KvClient::new(this.member_of(OLD));
            this.client.call(kv.put(put("lost", "", 0))).await.map_err(|status| status.to_string())
        })
        .await?;
        self.expect_equal().await?;
        self.note("the source is put back to its backups");
        OLD.zip(backups).for_each(|(host, backup)| drop(self.sites.swap_volume(host, Some(backup))));
        OLD.for_each(|host| self.sites.start(host));
        self.until(KEEPS, async |this| match this.report(NEW).await? {
            report if report.phase == "stranded" => Ok(()),
            report => Err(format!(
                "it is still {} at revision {}: {}",
                report.phase,
                report.revision,
                report.problems.join("; ")
            )),
        })
        .await
    }

    /// Clients that take their endpoints from the list of members must stay at the fronts.
    async fn expect_fronts_listed(&mut self) -> Result<(), Failure> {
        self.until(LISTED, async |this| {
            let (mut cluster, request) =
                (ClusterClient::new(this.member_of(NEW)), pb::MemberListRequest { linearizable: true });
            let listed =
                this.client.call(cluster.member_list(request)).await.map_err(|status| status.to_string())?;
            let urls: Vec<_> = listed.members.into_iter().map(|member| member.client_ur_ls).collect();
            let is_right = urls.len() == NEW.len()
                && urls.iter().all(|urls| matches!(&urls[..], [url] if url.ends_with(":front")));
            if is_right { Ok(()) } else { Err(format!("{urls:?}")) }
        })
        .await
    }

    /// Gives the old cluster a history, and in some runs users.
    async fn fill(&mut self) -> Result<(), Failure> {
        if self.random().chance(400) {
            self.enable_authentication(OLD).await?;
        }
        self.until(SUCCEEDS, async |this| {
            this.write_and_compact(OLD).await;
            this.client
                .ledger
                .lock()
                .lasting_since
                .ok_or_else(|| "the old cluster takes no writes".to_owned())
        })
        .await
        .map(drop)
    }

    /// A new cluster raises its version by itself, unless all members stop before that. `raftkv status` then advises this command.
    /// Below version 4, the old cluster has another hash function than the new one.
    async fn finish_upgrade(&mut self) -> Result<(), Failure> {
        self.until(SUCCEEDS, async |this| {
            if OLD.into_iter().any(|host| this.sites.cluster_version(host) == Some(ClusterVersion::NEWEST)) {
                return Ok(());
            }
            let mut client = UpgradeClient::new(this.member_of(OLD));
            this.client
                .call(client.finish(FinishRequest {}))
                .await
                .map(drop)
                .map_err(|status| status.to_string())
        })
        .await
    }

    async fn write_and_compact(&mut self, site: Range<usize>) {
        for _ in 0..self.random().between(1, 15) {
            let channel = self.member_of(site.clone());
            self.client.churn(channel).await;
        }
        let newest = self.client.ledger.lock().newest;
        let (channel, revision) = (self.member_of(site), newest - self.random().below(4) as i64);
        if self.random().chance(800) {
            self.client.compact(channel, revision.max(1)).await;
        }
    }

    async fn report(&mut self, site: Range<usize>) -> Result<FollowReport, String> {
        let mut client = FollowClient::new(self.member_of(site));
        self.client
            .call(client.report(FollowReportRequest { confirmed: true }))
            .await
            .map_err(|status| status.to_string())
    }

    async fn wait_for_phase(&mut self, site: Range<usize>, phases: &[&str]) -> Result<FollowReport, Failure> {
        self.until(SUCCEEDS, async |this| {
            let report = this.report(site.clone()).await?;
            if phases.contains(&&*report.phase) {
                Ok(report)
            } else {
                Err(format!("it does not become {phases:?}: {report:?}"))
            }
        })
        .await
    }

    /// One attempt of the operator's command.
    async fn command(
        &mut self,
        site: Range<usize>,
        action: Action,
        accept_loss: bool,
    ) -> Result<SwitchResponse, String> {
        let turn = self.report(site.clone()).await?.turn;
        let request = SwitchRequest { action: action.into(), turn, accept_loss, ..Default::default() };
        let mut client = FollowClient::new(self.member_of(site));
        let response = grpc::within(&self.sites.context, 30 * SECOND, Box::pin(client.switch(request)))
            .await
            .map_err(|it| it.to_string())?;
        self.note(&format!(
            "{action:?} in turn {turn}: {:?} after {} ms: {}",
            response.outcome(),
            response.pause_ms,
            response.lines.first().map_or("", String::as_str)
        ));
        Ok(response)
    }

    /// Repeats a command until the site is in one of the phases. The first attempts meet faults, if `has_faults`.
    async fn switch(
        &mut self,
        site: Range<usize>,
        action: Action,
        phases: &[&str],
        has_faults: bool,
    ) -> Result<FollowReport, Failure> {
        self.sites.context.count("switches_between_clusters");
        if has_faults && self.sites.layout.has_fronts && self.random().chance(150) {
            self.cut_off_during(action).await?;
        } else if has_faults {
            let sites = self.sites.clone();
            let switched = site.clone();
            let random = Random::new(self.random().next_u64());
            let faults = tokio::spawn(async move {
                races::race_of_switch(&sites, switched.clone()).await;
                disturb(sites, switched, random).await;
            });
            while !faults.is_finished() {
                let _ = self.command(site.clone(), action, false).await;
                self.pass(300 * MILLISECOND).await?;
            }
        }
        self.repeat_switch(site, action, phases).await
    }

    /// Repeats a command without faults.
    ///
    /// In some runs, single revisions exceed the limit of a watch, which they cannot in a real cluster. Each then costs the copy a
    /// snapshot, so it may never be current for long enough. After half of the time, the clients of such a run write less.
    async fn repeat_switch(
        &mut self,
        site: Range<usize>,
        action: Action,
        phases: &[&str],
    ) -> Result<FollowReport, Failure> {
        let half_time_ns = self.sites.context.time.now_ns() + HEAL_NS_MAX / 2;
        let switched = self.until(SUCCEEDS, async |this| {
            if this.sites.context.time.now_ns() >= half_time_ns
                && etcd::internal::response_bytes_max() < REVISION_BYTES_MAX
            {
                this.client.ledger.lock().wants_small_values = true;
            }
            let answer = this.command(site.clone(), action, false).await;
            let report = this.report(site.clone()).await?;
            if phases.contains(&&*report.phase) {
                Ok(report)
            } else {
                Err(format!(
                    "{action:?} leaves the phase {} at revision {}: {}",
                    report.phase,
                    report.revision,
                    answer.map_or_else(|why| why, |it| it.lines.join("; "))
                ))
            }
        });
        let switched = switched.await;
        self.client.ledger.lock().wants_small_values = false;
        switched
    }

    /// A command that must change nothing.
    async fn expect_refusal(&mut self, site: Range<usize>, action: Action, why: &str) -> Result<(), Failure> {
        let is_done = self
            .until(REFUSED, async |this| match this.command(site.clone(), action, true).await?.outcome() {
                outcome @ (Outcome::Done | Outcome::Refused) => Ok(outcome == Outcome::Done),
                outcome => Err(format!("{action:?} is {outcome:?}, but {why}")),
            })
            .await?;
        if is_done {
            Err(Failure::new(REFUSED, format!("{action:?} was done, although {why}")))
        } else {
            Ok(())
        }
    }

    /// A new member loses the others as soon as it knows of a switch.
    async fn cut_off_during(&mut self, action: Action) -> Result<(), Failure> {
        let (sites, host) = (self.sites.clone(), self.random().range(NEW));
        let cutting = tokio::spawn(async move {
            while !sites
                .view(host)
                .is_some_and(|view| matches!(view.state.phase, Phase::Cutting(_) | Phase::Returning))
            {
                sites.context.time.sleep(MILLISECOND).await;
            }
            sites.context.note(&format!("{} is cut off from the other members", name(host)));
            sites.separate(host, NEW);
        });
        let _ = self.command(NEW, action, false).await;
        cutting.abort();
        if self.wait_for_phase(NEW, &["following", "mirroring", "took_over"]).await?.phase == "following" {
            self.until(PASSES, async |this| this.put_at_front(host).await).await?;
        }
        self.sites.network.heal_all();
        Ok(())
    }

    /// What happens to a site while it follows the other one.
    async fn follow(&mut self, copy: Range<usize>, source: Range<usize>) -> Result<(), Failure> {
        let duration_ns = self.random().below(2 * SECOND);
        self.pass(duration_ns).await?;
        if !self.has_authentication && self.draws("authentication while following", 60) {
            self.lock_source(copy.clone(), source.clone()).await?;
        }
        if self.sites.layout.has_fronts && self.draws("a wiped member", 60) {
            self.wipe_member().await?;
        }
        match self.random().below(6) {
            0 | 1 => {
                self.note("a compaction overtakes the copy");
                let links = || {
                    copy.clone()
                        .flat_map(|one| source.clone().flat_map(move |other| [(one, other), (other, one)]))
                };
                links().for_each(|(from, to)| self.sites.network.cut(from, to));
                self.write_and_compact(source.clone()).await;
                links().for_each(|(from, to)| self.sites.network.reset(from, to, true));
                self.sites.network.heal_all();
                if self.random().chance(500) {
                    disturb(self.sites.clone(), copy, Random::new(self.random().next_u64())).await;
                }
            }
            2 => _ = self.add_user(source).await,
            3 => self.expect_refusal(copy, Action::Back, "there was no cut").await?,
            _ => Box::pin(self.race_of_following(copy, source)).await,
        }
        Ok(())
    }

    /// Returns whether that is known to have worked.
    async fn add_user(&mut self, site: Range<usize>) -> bool {
        let mut auth = AuthClient::new(self.member_of(site));
        let name = format!("user{}", self.random().next_u64());
        let request =
            pb::AuthUserAddRequest { name: name.clone(), password: "-".into(), ..Default::default() };
        let is_added = self.client.call(auth.user_add(request)).await.is_ok();
        if is_added {
            self.users.push(name);
        }
        is_added
    }

    /// Returns whether the old cluster is still kept equal.
    async fn cuts(&mut self) -> Result<bool, Failure> {
        if self.sites.layout.lacks_front {
            self.pass(3 * SECOND).await?;
            return self
                .expect_refusal(NEW, Action::Cut, "clients reach the source without a front")
                .await
                .map(|()| true);
        }
        let mut was_disturbed = false;
        for _ in 0..ROUNDS {
            self.follow(NEW, OLD).await?;
            let lease = self.regrant_lease(OLD).await;
            let [there, back] = [(); 2].map(|()| self.random().chance(500));
            self.switch(NEW, Action::Cut, &["mirroring", "took_over"], there).await?;
            self.expect_users(NEW).await?;
            self.expect_regranted(NEW, lease).await?;
            self.expect_fronts_listed().await?;
            if self.draws("the end of the way back", 30)
                && self.report(NEW).await.is_ok_and(|it| it.phase == "mirroring")
            {
                self.switch(NEW, Action::Finish, &["took_over"], false).await?;
                self.expect_fronts_listed().await?;
                return self.lose_marks().await.map(|()| false);
            }
            let has_foreign_write = self.serve_clients().await?;
            if has_foreign_write {
                self.expect_refusal(NEW, Action::Back, "something else has written to the source").await?;
                return self.wait_for_phase(NEW, &["took_over"]).await.map(|_| false);
            }
            was_disturbed |= there || back;
            let report = self.switch(NEW, Action::Back, &["following", "took_over"], back).await?;
            if report.phase == "took_over" {
                return if was_disturbed {
                    Ok(false)
                } else {
                    Err(Failure::new(SUCCEEDS, format!("the way back has ended: {}", report.failure)))
                };
            }
            // The source still has its mark.
            if self.draws("a wiped member just after the return", 60) {
                self.wipe_member().await?;
            }
        }
        Ok(true)
    }

    /// What happens while the new cluster takes writes. Returns whether the operator has written to the hidden source.
    async fn serve_clients(&mut self) -> Result<bool, Failure> {
        let duration_ns = self.random().below(4 * SECOND);
        self.pass(duration_ns).await?;
        if self.draws("lost marks", 100) {
            self.lose_marks().await?;
        }
        match self.random().below(12) {
            0 => {
                self.note("the operator writes to the hidden source");
                let mut kv = KvClient::new(self.member_of(OLD));
                return Ok(self.client.call(kv.put(put("foreign", "", 0))).await.is_ok());
            }
            1..4 => {
                let leader = self.sites.leader(NEW);
                let host = self.random().range(NEW);
                if leader != Some(host) {
                    self.note(&format!(
                        "{} starts with an empty volume, and reaches no other member",
                        name(host)
                    ));
                    let own = self.sites.swap_volume(host, None);
                    NEW.for_each(|other| self.sites.network.cut(host, other));
                    self.sites.start(host);
                    self.pass(SECOND).await?;
                    self.sites.swap_volume(host, Some(own));
                    self.sites.network.heal_all();
                    self.sites.start(host);
                }
            }
            4 => self.expect_refusal(NEW, Action::Promote, "this cluster takes writes already").await?,
            5 => {
                self.note("the hidden source compacts by itself");
                let (source, revision) =
                    (self.member_of(OLD), self.sites.view(OLD.start).unwrap_or_default().revision);
                self.client.compact(source, revision.max(1).cast_signed()).await;
            }
            _ => {}
        }
        Ok(false)
    }

    async fn promotions(&mut self) -> Result<bool, Failure> {
        let (mut copy, mut source) = (NEW, OLD);
        for _ in 0..ROUNDS {
            self.follow(copy.clone(), source.clone()).await?;
            let lease = self.regrant_lease(source.clone()).await;
            let has_faults = self.random().chance(500);
            self.switch(copy.clone(), Action::Promote, &["took_over"], has_faults).await?;
            self.expect_users(copy.clone()).await?;
            self.expect_regranted(copy.clone(), lease).await?;
            (copy, source) = (source, copy);
            self.wait_for_phase(copy.clone(), &["following"]).await?;
        }
        Ok(true)
    }

    async fn expect_users(&mut self, site: Range<usize>) -> Result<(), Failure> {
        let listed = self
            .until(SUCCEEDS, async |this| {
                let mut auth = AuthClient::new(this.member_of(site.clone()));
                this.client
                    .call(auth.user_list(pb::AuthUserListRequest {}))
                    .await
                    .map_err(|status| status.to_string())
            })
            .await?;
        match self.users.iter().find(|name| !listed.users.contains(name)) {
            Some(name) => Err(Failure::new(EQUAL, format!("the user {name} was added, but is gone"))),
            None => Ok(()),
        }
    }

    /// The clients have stopped, so all leases end, and then nothing changes any more.
    async fn expect_equal(&mut self) -> Result<(), Failure> {
        self.until(EQUAL, async |this| {
            let mut found = Vec::new();
            for site in [OLD, NEW] {
                let channel = this.member_of(site);
                let hash = this
                    .client
                    .call(MaintenanceClient::new(channel.clone()).hash_kv(pb::HashKvRequest { revision: 0 }))
                    .await;
                let leased = pb::RangeRequest {
                    key: "l0".into(),
                    range_end: "l:".into(),
                    serializable: true,
                    count_only: true,
                    ..Default::default()
                };
                let leased = this
                    .client
                    .call(KvClient::new(channel).range(leased))
                    .await
                    .map_err(|status| status.to_string())?
                    .count;
                found.push(
                    hash.map(|it| (it.hash_revision, it.compact_revision.max(1), it.hash, leased))
                        .map_err(|status| status.to_string())?,
                );
            }
            if found[0] == found[1] && found[0].3 == 0 {
                Ok(())
            } else {
                Err(format!("revision, compaction, hash and keys of leases: {found:?}"))
            }
        })
        .await
    }
}

/// Brings one to three faults on the machines, most of them when `site` begins a switch or loads a snapshot. Then heals them all.
async fn disturb(sites: Sites, site: Range<usize>, mut random: Random) {
    let (time, network) = (&sites.context.time, &sites.network);
    let is_delicate = |host| {
        let view = sites.view(host).unwrap_or_default();
        matches!(view.state.phase, Phase::Cutting(_) | Phase::Returning)
            || view.state.is_loading(view.revision)
    };
    for _ in 0..random.between(1, 3) {
        let end_ns =
            time.now_ns() + random.below(if random.clone().chance(750) { 4 * SECOND } else { SECOND / 2 });
        while time.now_ns() < end_ns && !site.clone().any(is_delicate) {
            time.sleep(MILLISECOND).await;
        }
        time.sleep(random.exponential(4 * sites.context.scenario.network.latency.typical_ns())).await;
        let host =
            sites.leader(site.clone()).filter(|_| random.chance(400)).unwrap_or_else(|| random.range(ALL));
        let (others, fault) = (random.pick(&[OLD, NEW, ALL, 0..CLIENTS + 1]).clone(), random.below(5));
        let names = Vec::from_iter(others.clone().filter(|other| *other != host).map(name)).join(", ");
        let what = match fault {
            0 => "stops".to_owned(),
            1 => "is paused".to_owned(),
            2 => format!("loses its connections to {names}"),
            3 => format!("hears nothing from {names}"),
            _ => format!("is cut off from {names}"),
        };
        sites.context.note(&format!("fault: {} {what}", name(host)));
        match fault {
            0 => sites.stop(host),
            1 => sites.set_paused(host, true),
            2 => others.for_each(|other| network.reset(host, other, true)),
            3 => others.filter(|other| *other != host).for_each(|other| network.cut(other, host)),
            _ => sites.separate(host, others),
        }
        time.sleep(random.exponential(700 * MILLISECOND).min(6 * SECOND)).await;
        if random.chance(700) {
            sites.set_paused(host, false);
            sites.start(host);
        }
    }
    sites.context.note("the faults end");
    network.heal_all();
    for host in ALL {
        sites.set_paused(host, false);
        sites.start(host);
    }
}
