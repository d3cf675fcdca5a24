//! Promotions that need the operator's consent, because the source does not answer.

use std::ops::Range;

use etcd::proto::etcdserverpb::kv_client::KvClient;
use etcd::proto::raftkvpb::switch_request::Action;
use etcd::proto::raftkvpb::switch_response::Outcome;
use kv::backup::REVISION_BUMP;

use super::clients::{put, revision};
use super::sites::{ALL, NEW, OLD, name};
use super::{Operator, PASSES, ROUNDS, SUCCEEDS};
use crate::report::Failure;
use crate::simulation::SECOND;

const FORCED: &str = "a forced promotion keeps to its plan";
const HOLDS: &str = "a front that has missed a forced promotion stops at the mark";
const REPORTED: &str = "the writes that a forced promotion leaves in the source are reported";
const OPENS: &str = "one of two empty sites can be promoted";
const STAYS_PRIMARY: &str = "an empty site does not follow its own standby";
const KEEPS_USERS: &str = "a site with users does not follow an empty one";

/// The last revision of the source that a plan promises to keep.
fn stated_revision(plan: &str) -> Option<u64> {
    let (_, rest) = plan.split_once("up to revision ")?;
    rest.split(';').next()?.parse().ok()
}

impl Operator {
    /// The site that takes writes is cut off, takes some more, and is lost. The copy may lose its majority too.
    pub(super) async fn lose_site(&mut self) -> Result<(), Failure> {
        let (mut copy, source) = if ROUNDS.is_multiple_of(2) { (NEW, OLD) } else { (OLD, NEW) };
        let kept = self.until(FORCED, async |this| this.report(copy.clone()).await).await?.revision;
        copy.clone().for_each(|one| source.clone().for_each(|other| self.sites.network.cut(other, one)));
        self.write_and_compact(source.clone()).await;
        source.for_each(|host| self.sites.stop(host));
        let mut is_recovered = false;
        if let Some(survivor) = self.sites.leader(copy.clone()).filter(|_| self.random().chance(400)) {
            std::mem::replace(&mut copy, survivor..survivor + 1).for_each(|host| self.sites.stop(host));
            let recovered = self.sites.recover(survivor, self.client.random.next_u64());
            recovered.map_err(|error| Failure::new(FORCED, format!("the recovery fails: {error}")))?;
            self.sites.start(survivor);
            if self.until(FORCED, async |this| this.report(copy.clone()).await).await?.takes_writes {
                return Err(Failure::new(
                    FORCED,
                    "a copy takes writes after a recovery, without a promotion",
                ));
            }
            is_recovered = true;
        }
        let plan = self
            .until(FORCED, async |this| {
                let response = this.command(copy.clone(), Action::Promote, false).await?;
                if response.outcome() == Outcome::NeedsConsent {
                    Ok(response.lines.join("; "))
                } else {
                    Err(format!("{response:?}"))
                }
            })
            .await?;
        let written = self
            .until(FORCED, async |this| {
                this.command(copy.clone(), Action::Promote, true).await?;
                let mut kv = KvClient::new(this.member_of(copy.clone()));
                this.client.call(kv.put(put("after", "", 0))).await.map_err(|status| status.to_string())
            })
            .await?;
        let (first, newest) = (revision(written.header), self.client.ledger.lock().newest);
        // A revision may have been under way to the copy when it was cut off. The jump shows whether it really has the stated one.
        let is_true = |stated: u64| stated >= kept && first > (stated + REVISION_BUMP).cast_signed();
        let is_plan_true = if is_recovered {
            plan.contains("all that it had not copied")
        } else {
            stated_revision(&plan).is_some_and(is_true)
        };
        if first <= newest.max(kept.cast_signed() + 1) || !is_plan_true {
            return Err(Failure::new(
                FORCED,
                format!(
                    "the copy had {kept} of {newest} revisions, and goes on with {first}; the plan: {plan}"
                ),
            ));
        }
        Ok(())
    }

    /// One member loses the others, and these lose the source. They are promoted, and then reach the source again.
    pub(super) async fn force_beside_lone_front(&mut self) -> Result<(), Failure> {
        let (lone, rest) = (NEW.start, NEW.start + 1..NEW.end);
        self.note(&format!("only {} reaches the source, and no other member reaches it", name(lone)));
        rest.clone().for_each(|host| self.sites.separate(host, OLD.start..lone + 1));
        let plan = self
            .until(FORCED, async |this| {
                let response = this.command(rest.clone(), Action::Promote, false).await?;
                let plan = response.lines.join("; ");
                if response.outcome() == Outcome::NeedsConsent { Ok(plan) } else { Err(plan) }
            })
            .await?;
        if !plan.contains("member 1 does not answer") {
            return Err(Failure::new(FORCED, format!("the plan does not name {}: {plan}", name(lone))));
        }
        self.force(rest.clone(), FORCED).await?;
        // Nothing tells this front from one whose cluster is down.
        let skipped = self.until(PASSES, async |this| this.put_at_front(lone).await).await?;

        self.note("the promoted members reach the source again");
        self.sites.network.heal_all();
        self.sites.separate(lone, rest.clone());
        self.until(HOLDS, async |this| match this.put_at_front(lone).await {
            Ok(_) => Err(format!("{} still passes writes to the source", name(lone))),
            Err(_) => Ok(()),
        })
        .await?;
        self.until(REPORTED, async |this| {
            let problems = this.report(rest.clone()).await?.problems.join("; ");
            // The advice must show the write from before the source was reached again, and not only later ones.
            let first =
                problems.split_once("--rev=").and_then(|(_, rest)| rest.split('`').next()?.parse().ok());
            let is_reported = problems.contains("has writes that this cluster lacks")
                && first.is_some_and(|first: i64| first <= skipped);
            if is_reported { Ok(()) } else { Err(problems) }
        })
        .await
    }

    /// Each site has the other one as its source from the start. The old one is to take the writes.
    pub(super) async fn promote_empty_site(&mut self) -> Result<(), Failure> {
        self.note("both sites are empty, and each is the source of the other");
        ALL.for_each(|host| self.sites.restart_with_source(host));
        self.force(OLD, OPENS).await?;
        self.wait_for_phase(NEW, &["following"]).await.map(drop)
    }

    /// The old site gets its standby as a source before it has a key.
    pub(super) async fn name_standby_too_early(&mut self) -> Result<(), Failure> {
        self.note("the old site is empty, and gets its standby as its source");
        NEW.for_each(|host| self.sites.start(host));
        self.wait_for_phase(NEW, &["following"]).await?;
        self.expect_source_undone(STAYS_PRIMARY).await
    }

    /// The old site has a user but no key. It gets the new site as a source, before that has a source itself.
    pub(super) async fn name_empty_site_too_early(&mut self) -> Result<(), Failure> {
        self.note("the old site has only a user, and gets the empty new site as its source");
        NEW.for_each(|host| self.sites.restart_without_source(host));
        self.until(SUCCEEDS, async |this| {
            this.add_user(OLD).await.ok_or_else(|| "no user is added".to_owned())
        })
        .await?;
        self.expect_source_undone(KEEPS_USERS).await?;
        NEW.for_each(|host| self.sites.restart_with_source(host));
        Ok(())
    }

    /// The old site gets a source, one member at a time, and loses it again. Then it must take writes as before.
    async fn expect_source_undone(&mut self, rule: &str) -> Result<(), Failure> {
        for host in OLD {
            self.sites.restart_with_source(host);
            // In this time, a member with the source takes the leadership, while one without it still answers the standby.
            self.pass(10 * SECOND).await?;
        }
        OLD.for_each(|host| self.sites.restart_without_source(host));
        self.until(rule, async |this| {
            let report = this.report(OLD).await?;
            if report.takes_writes { Ok(()) } else { Err(report.summary) }
        })
        .await
    }

    /// Repeats `raftkv promote --accept-loss` until the site takes writes.
    async fn force(&mut self, site: Range<usize>, rule: &str) -> Result<(), Failure> {
        self.until(rule, async |this| {
            let answer = this.command(site.clone(), Action::Promote, true).await;
            if this.report(site.clone()).await?.takes_writes { Ok(()) } else { Err(format!("{answer:?}")) }
        })
        .await
    }
}
