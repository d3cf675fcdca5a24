//! Looks for obstacles to a cutover, while clients still write.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{join_all, try_join_all};
use raft::clock;
use raft::core::NodeId;

use super::machine::PAUSE_MAX;
use super::obstacle::Obstacle;
use crate::follow::front::{AtAddress, front_reports};
use crate::follow::users::Passwords;
use crate::follow::{Follower, Message, Problem, Session};
use crate::proto::etcdserverpb as pb;
use crate::proto::raftkvpb::SwitchRequest;

/// The other side must be able to catch up within this time before a cutover begins.
const LAG_MAX: Duration = Duration::from_millis(500);

/// For members of the source, by their ids: the member of this cluster whose front stands before it.
type FrontsBefore = BTreeMap<u64, NodeId>;

impl Follower {
    /// Returns the source's client URLs, each with the member whose front stands there.
    pub(super) async fn check_cut(
        &self,
        session: &Session,
        request: SwitchRequest,
    ) -> Result<Vec<(NodeId, String)>, Obstacle> {
        let of_source = session.members().await?;
        let advertised: Vec<String> =
            of_source.iter().flat_map(|member| member.client_ur_ls.clone()).collect();
        let checks_addresses = !request.skip_address_check && !advertised.is_empty();
        if self.setup.front.is_none() && !checks_addresses {
            return Err(Obstacle::LeaderHasNoFront);
        }
        let members = self.expect_members_ready(false).await?;
        let fronts = if checks_addresses {
            let found = self.expect_fronts(&advertised, &members).await?;
            let before = self.expect_fronts_behind_shared_urls(&of_source, &found, &members).await?;
            assign_urls(&of_source, found, &before)
        } else {
            self.vouched_fronts(&of_source, advertised, &members).await?
        };
        expect_no_alarm(session).await?;
        self.expect_current_copy(session).await?;
        // For a cut, `accept_loss` accepts the differences.
        if !request.skip_address_check && !request.accept_loss {
            self.expect_same_settings(&members).await?;
        }
        Ok(fronts)
    }

    pub(super) async fn check_promotion(&self, session: &Session) -> Result<(), Obstacle> {
        let report = session.report().await?.ok_or(Obstacle::SourceHasNoFence)?;
        if !report.takes_writes && report.fenced_by != self.cluster() {
            return Err(Obstacle::SourceTakesNoWrites(report.summary));
        }
        if report.phase == "mirroring" {
            return Err(Obstacle::SourceHasWayBack);
        }
        self.expect_current_copy(session).await
    }

    pub(super) async fn check_return(
        &self,
        session: &Session,
        request: SwitchRequest,
    ) -> Result<(), Obstacle> {
        self.expect_members_ready(false).await?;
        expect_no_alarm(session).await?;
        // The way back replays only keys. A source that was restored meanwhile may have older users. `accept_loss` accepts that difference.
        if !request.accept_loss && !session.users().await?.are_those_of(&self.view()) {
            return Err(Obstacle::SourceHasOtherUsers);
        }
        self.expect_equal(self.until_mirrored(self.view().revision)).await
    }

    /// Returns all members.
    pub(super) async fn expect_members_ready(&self, renews_leases: bool) -> Result<Vec<NodeId>, Obstacle> {
        let members = self.api.follow().members();
        self.ask_all(&members, Message::Prepare { renews_leases })
            .await
            .map_err(|(member, problem)| Obstacle::MemberNotReady { member, problem })?;
        Ok(members)
    }

    /// Returns the answers. Fails with the first member that refuses or stays silent.
    pub(super) async fn ask_all(
        &self,
        members: &[NodeId],
        message: Message,
    ) -> Result<Vec<Bytes>, (NodeId, Problem)> {
        let ask = async |member: NodeId| {
            let answer = clock::timeout(&*self.clock, 2 * PAUSE_MAX, self.ask(member, message.clone())).await;
            answer.unwrap_or_else(|_| Err("it does not answer".into())).map_err(|problem| (member, problem))
        };
        try_join_all(members.iter().copied().map(ask)).await
    }

    /// Checks that no client reaches the source but through the front of one of these members.
    pub(super) async fn expect_fronts(
        &self,
        urls: &[String],
        members: &[NodeId],
    ) -> Result<Vec<(NodeId, String)>, Obstacle> {
        let found = join_all(urls.iter().map(|url| self.front_at(url))).await;
        let check = |(url, found): (&String, AtAddress)| match found {
            AtAddress::FrontOf(member) if members.contains(&member) => Ok((member, url.clone())),
            AtAddress::FrontOf(_) | AtAddress::StrayFront => Err(Obstacle::StrayFront(url.clone())),
            AtAddress::OtherServer | AtAddress::Unreachable => {
                Err(Obstacle::AddressWithoutFront(url.clone()))
            }
        };
        urls.iter().zip(found).map(check).collect()
    }

    /// The URLs of several members of the source can lead this member to the same front, as `localhost` or a load balancer does.
    /// So each member tries it, and each of those must be behind the front of some member. Without such URLs, the result is empty.
    async fn expect_fronts_behind_shared_urls(
        &self,
        of_source: &[pb::Member],
        fronts: &[(NodeId, String)],
        members: &[NodeId],
    ) -> Result<FrontsBefore, Obstacle> {
        let leads_to =
            |url: &String, front: NodeId| fronts.iter().any(|(at, found)| *at == front && found == url);
        let members_at = |front| {
            of_source.iter().filter(|it| it.client_ur_ls.iter().any(|url| leads_to(url, front))).count()
        };
        let is_shared =
            |url: &String| fronts.iter().any(|(front, found)| found == url && members_at(*front) > 1);
        let sharing: Vec<_> = of_source.iter().filter(|it| it.client_ur_ls.iter().any(is_shared)).collect();
        if sharing.is_empty() || raft::mutant!("shared-url-trusted") {
            return Ok(FrontsBefore::new());
        }
        // The others may be meant for one machine only.
        let is_of_several =
            |url: &&String| sharing.iter().filter(|it| it.client_ur_ls.contains(url)).count() > 1;
        let urls: BTreeSet<String> =
            sharing.iter().flat_map(|it| &it.client_ur_ls).filter(is_of_several).cloned().collect();
        let before = self.fronts_before_source(members, Vec::from_iter(urls)).await?;
        match sharing.into_iter().find(|member| !before.contains_key(&member.id)) {
            Some(member) => Err(Obstacle::MemberWithoutFront(member.id)),
            None => Ok(before),
        }
    }

    /// Asks each member what stands behind its front. Each also checks that these URLs lead to fronts.
    async fn fronts_before_source(
        &self,
        members: &[NodeId],
        urls: Vec<String>,
    ) -> Result<FrontsBefore, Obstacle> {
        let answers = self.ask_all(members, Message::CheckUrls(urls)).await;
        let answers = answers.map_err(|(member, problem)| Obstacle::MemberNotReady { member, problem })?;
        let mut before = FrontsBefore::new();
        for (member, answer) in members.iter().zip(answers) {
            if let Some(id) = answer.first_chunk() {
                before.insert(u64::from_be_bytes(*id), *member);
            }
        }
        Ok(before)
    }

    /// The operator may vouch for an address that this cluster cannot reach, but not for a front that would go on passing writes.
    ///
    /// A URL at which the source itself may answer is replaced by those of the fronts. Otherwise, a client that takes its endpoints
    /// from the list of members would leave its front, and write to the outdated source.
    async fn vouched_fronts(
        &self,
        of_source: &[pb::Member],
        advertised: Vec<String>,
        members: &[NodeId],
    ) -> Result<Vec<(NodeId, String)>, Obstacle> {
        let mut past_fronts = BTreeSet::new();
        for (url, found) in
            advertised.iter().zip(join_all(advertised.iter().map(|url| self.front_at(url))).await)
        {
            match found {
                AtAddress::FrontOf(member) if members.contains(&member) => {}
                AtAddress::FrontOf(_) | AtAddress::StrayFront => {
                    return Err(Obstacle::StrayFront(url.clone()));
                }
                AtAddress::OtherServer if !raft::mutant!("source-listed-after-cut") => {
                    past_fronts.insert(url.clone());
                }
                AtAddress::OtherServer | AtAddress::Unreachable => {}
            }
        }
        // Members of release 0.3.0 do not tell that.
        let before = self.fronts_before_source(members, Vec::new()).await.unwrap_or_default();
        let found = advertised.into_iter().map(|url| (self.own_id(), url)).collect();
        let mut fronts = assign_urls(of_source, found, &before);
        fronts.retain(|(_, url)| !past_fronts.contains(url));
        for report in front_reports(&self.api).await {
            let member = NodeId(report.member);
            if fronts.iter().all(|(listed, _)| *listed != member) {
                let urls = report.urls.into_iter().filter(|url| !past_fronts.contains(url));
                fronts.extend(urls.map(|url| (member, url)));
            }
        }
        Ok(fronts)
    }

    /// Members answer a difference and a failed comparison alike, with an error. So one that fails is asked again.
    async fn expect_same_settings(&self, members: &[NodeId]) -> Result<(), Obstacle> {
        let Err((member, first)) = self.ask_all(members, Message::CompareSettings).await else {
            return Ok(());
        };
        match self.ask_all(&[member], Message::CompareSettings).await {
            Ok(_) => Err(Obstacle::NotCompared { member, problem: first }),
            Err((_, problem @ Problem::Member(_))) => {
                // It may have stopped instead.
                self.expect_members_ready(false).await?;
                Err(Obstacle::SettingsDiffer { member, problem })
            }
            Err((_, problem)) => Err(Obstacle::NotCompared { member, problem }),
        }
    }

    /// Checks that this cluster has the source's keys and users, and room for more. Also copies the leases, so that few are left.
    async fn expect_current_copy(&self, session: &Session) -> Result<(), Obstacle> {
        self.expect_equal(self.api.follow().until(|view| view.revision >= session.revision)).await?;
        let users = session.users().await?;
        let state = self.view().state;
        let has_passwords = users.covers_passwords || self.notes().passwords.take_if_copied(self.clock.now());
        if state.users != Some(users.identity) || !has_passwords {
            if self.notes().passwords != Passwords::Loading {
                self.wants_snapshot.send_replace(true);
            }
            return Err(Obstacle::UsersOutdated);
        }
        let space = self.api.monitor().status().await;
        if !crate::services::maintenance::known_alarms(&self.api, &space).is_empty() {
            return Err(Obstacle::ShortOfSpace);
        }
        self.copy_leases(session, state.turn, false).await?;
        Ok(())
    }

    /// Waits briefly until the other side has caught up, and requires equal hashes.
    async fn expect_equal(&self, caught_up: impl Future) -> Result<(), Obstacle> {
        let is_near = clock::timeout(&*self.clock, LAG_MAX, caught_up).await.is_ok();
        let hashes = self.notes().hashes;
        let has_snapshot = self.notes().activity.is_some();
        match (hashes, self.what_holds_up()) {
            (Some((revision, false, _)), _) => Err(Obstacle::HashesDiffer(revision)),
            (Some(_), _) if is_near && !has_snapshot => Ok(()),
            (_, Some(detail)) => Err(Obstacle::CatchingUp(detail)),
            (None, None) if is_near => Err(Obstacle::HashesUnknown),
            (_, None) => Err(Obstacle::CatchingUp("the other side is still catching up".to_owned())),
        }
    }

    /// A job's problem, or else the long work that one is doing.
    pub(super) fn what_holds_up(&self) -> Option<String> {
        let notes = self.notes();
        let problem = notes.problems.values().max_by_key(|failure| failure.is_lasting);
        let activity = notes.activity.as_ref().map(|activity| format!("this cluster {activity}"));
        problem.map(|failure| failure.text.clone()).or(activity)
    }
}

/// Gives each member the URLs of the source's member behind its front. `found` has all URLs of the source in their order, each with the
/// front to which it has led the leader. That counts only if nothing better is known: a shared URL leads to any front.
fn assign_urls(
    of_source: &[pb::Member],
    mut found: Vec<(NodeId, String)>,
    before: &FrontsBefore,
) -> Vec<(NodeId, String)> {
    let mut entries = found.iter_mut();
    for member in of_source {
        for (front, _) in entries.by_ref().take(member.client_ur_ls.len()) {
            if let Some(own) = before.get(&member.id)
                && !raft::mutant!("shared-url-listed-once")
            {
                *front = *own;
            }
        }
    }
    found
}

async fn expect_no_alarm(session: &Session) -> Result<(), Obstacle> {
    match session.alarms().await?.first() {
        Some(alarm) => Err(Obstacle::Alarm(alarm.as_str_name())),
        None => Ok(()),
    }
}
