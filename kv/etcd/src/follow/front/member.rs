//! What a member does for its front, and with the fronts of the others.

use std::convert::Infallible;
use std::time::Duration;

use futures_util::future::join_all;
use kv::follow::Phase;
use kv::internal::Recipient;
use kv::server::{Api, FollowView};
use prost::Message as _;
use raft::core::NodeId;
use raft::{address, clock};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::gate::{Applied, Clearance, News};
use super::{Front, MARK_PAUSE, PAUSE, PROBE};
use crate::follow::old_source::is_stranded_by_source;
use crate::follow::{Follower, Message, Problem, has_own_keys};
use crate::proto::raftkvpb::FrontReport;

/// How long another member, or its front, may take to answer.
const TIMEOUT: Duration = Duration::from_secs(1);

/// The reports of the members that answer in time. This member's own needs no cluster.
pub(crate) async fn front_reports(api: &Api) -> Vec<FrontReport> {
    let own = NodeId(api.monitor().member_state().member);
    let others = api.follow().members().into_iter().filter(|member| *member != own);
    let ask = async |member| {
        let answer = tokio::select! {
            biased;
            answer = kv::internal::ask_agent(api, member, Message::FrontReport.encode()) => answer.ok()?,
            () = api.sleep(TIMEOUT) => return None,
        };
        if answer.is_empty() { None } else { FrontReport::decode(answer).ok() }
    };
    let recipients = others.map(Recipient::Member).chain([Recipient::Own]);
    let mut reports: Vec<_> = join_all(recipients.map(ask)).await.into_iter().flatten().collect();
    reports.sort_by_key(|report| report.member);
    reports
}

impl Follower {
    /// Tells the front each turn that this member applies.
    pub(in crate::follow) async fn inform_front(&self) -> Infallible {
        let Some(front) = &self.setup.front else { std::future::pending().await };
        let mut view = self.api.follow().until(|_| true).await;
        loop {
            let applied = self.applied(&view);
            front.learn(News::Applied(applied));
            let own_urls = view.state.fronts.iter().filter(|(member, _)| member.0 == applied.member);
            front.remember_urls(own_urls.map(|(_, url)| url.clone()).collect());
            let is_new = |next: &FollowView| {
                next.state.turn != applied.turn || has_own_keys(next) != applied.has_own_keys
            };
            view = tokio::select! {
                biased;
                next = self.api.follow().until(is_new) => next,
                never = self.keep_clearance(front, applied) => match never {},
            };
        }
    }

    /// While the source takes the writes, asks the cluster whether that is still so. A member that gets no answer may have missed a forced
    /// promotion, so it looks for the mark of one.
    async fn keep_clearance(&self, front: &Front, applied: Applied) -> Infallible {
        if !applied.source_takes_writes {
            std::future::pending::<Infallible>().await;
        }
        let is_cleared = || front.gate().clearance == Clearance::ByCluster;
        loop {
            match self.api.follow().confirmed().await {
                Ok(confirmed) => front.learn(News::Confirmed(self.applied(&confirmed))),
                Err(_) if is_cleared() && self.has_missed_switch(applied.turn).await => {
                    front.learn(News::MissedSwitch);
                }
                Err(_) => {}
            }
            self.sleep(if is_cleared() { MARK_PAUSE } else { PAUSE }).await;
        }
    }

    async fn has_missed_switch(&self, turn: u64) -> bool {
        // The mark in another store, behind a wrong address, must not hold the source's clients.
        let Ok(session) = self.setup.source.session(self.view().state.source).await else { return false };
        matches!(self.has_mark_from(&session, turn + 1).await, Ok(true))
            && !raft::mutant!("lone-front-passes")
    }

    fn applied(&self, view: &FollowView) -> Applied {
        let has_lost_source = is_stranded_by_source(&view.state) && !raft::mutant!("stranded-front-holds");
        Applied {
            cluster: self.cluster(),
            member: self.own_id().0,
            turn: view.state.turn,
            phase: view.state.phase,
            has_own_keys: has_own_keys(view),
            source_takes_writes: view.state.phase == Phase::Following || has_lost_source,
        }
    }

    pub(in crate::follow) async fn front_report(&self) -> Option<FrontReport> {
        let front = self.setup.front.as_ref()?;
        let mut report = front.report();
        // There was no cut, as in a forced promotion, or this process has started after the end of the way back.
        if report.urls.is_empty() {
            let advertised = self.api.cluster().client_urls(self.own_id());
            report.urls = reachable_urls(&front.notes().listen_urls, &advertised);
        }
        if self.view().state.phase == Phase::Following {
            let asked = clock::timeout(&*self.clock, TIMEOUT / 2, self.own_session()).await;
            if let Ok(Err(problem @ Problem::OtherCluster { .. })) = asked {
                report.problems.push(format!("leads to the wrong store: {problem}"));
            }
        }
        // A leader has it in its own report.
        if self.view().leads.is_none()
            && let Some(split_brain) = self.notes().split_brain.clone()
        {
            report.problems.push(format!("has a source that differs: {split_brain}"));
        }
        Some(FrontReport { member: self.own_id().0, ..report })
    }

    /// What stands at a URL.
    pub(in crate::follow) async fn front_at(&self, url: &str) -> AtAddress {
        let deadline = self.clock.now() + TIMEOUT;
        let connecting = self.setup.net.connect(address::host_port(url));
        let Ok(Ok(mut stream)) = clock::timeout_at(&*self.clock, deadline, connecting).await else {
            return AtAddress::Unreachable;
        };
        let asking = async {
            stream.write_all(PROBE).await?;
            let mut answer = String::new();
            stream.take(64).read_to_string(&mut answer).await.map(|_| answer)
        };
        let answer = clock::timeout_at(&*self.clock, deadline, asking).await.ok().and_then(Result::ok);
        let ids = answer.and_then(|answer| {
            let (cluster, member) = answer.split_once(' ')?;
            Some((cluster.parse::<u64>().ok()?, NodeId(member.parse().ok()?)))
        });
        match ids {
            Some((cluster, member)) if cluster == self.cluster() => AtAddress::FrontOf(member),
            Some(_) => AtAddress::StrayFront,
            None => AtAddress::OtherServer,
        }
    }
}

/// Where clients reach a front that listens at `urls`, on a machine whose member advertises the addresses `advertised`.
fn reachable_urls(urls: &[String], advertised: &str) -> Vec<String> {
    let own_host = address::plain(advertised).rsplit_once(':').map_or("localhost", |(host, _)| host);
    let with_host = |url: &String| {
        url.replace("//0.0.0.0:", &format!("//{own_host}:")).replace("//[::]:", &format!("//{own_host}:"))
    };
    let is_loopback = |url: &String| ["//127.", "//localhost:", "//[::1]:"].iter().any(|it| url.contains(it));
    let (loopback, others): (Vec<_>, Vec<_>) = urls.iter().map(with_host).partition(is_loopback);
    if others.is_empty() { loopback } else { others }
}

/// What answers at an address that the source advertises.
#[derive(Clone, Copy, Debug)]
pub(in crate::follow) enum AtAddress {
    /// The front of this member of this cluster.
    FrontOf(NodeId),
    /// A front without a member, or one of another cluster. No cut can make it hold its clients.
    StrayFront,
    /// Something else accepts connections there, such as the source itself.
    OtherServer,
    Unreachable,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_front_is_listed_where_other_machines_reach_it() {
        let listed = |urls: &[&str]| {
            reachable_urls(&Vec::from_iter(urls.iter().map(|url| (*url).to_owned())), "https://a:9,b:9")
        };
        assert_eq!(listed(&["https://127.0.0.1:1", "https://10.0.0.1:1"]), ["https://10.0.0.1:1"]);
        assert_eq!(listed(&["http://0.0.0.0:1", "http://[::]:2"]), ["http://a:1", "http://a:2"]);
        assert_eq!(listed(&["http://localhost:1"]), ["http://localhost:1"]);
    }
}
