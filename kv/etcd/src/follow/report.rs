//! Says which side takes writes, and how the other one is doing.

use std::collections::BTreeSet;
use std::time::Duration;

use kv::follow::{NO_SOURCE, Phase};
use kv::server::{Api, FollowView};
use prost::Message as _;

use super::{Follower, Message};
use crate::proto::raftkvpb::{FollowReport, HashComparison, SourceContact};

/// How long the leader may take to answer.
const TIMEOUT: Duration = Duration::from_secs(1);

/// The leader's report, or else what this member knows.
pub(crate) async fn report(api: &Api) -> FollowReport {
    let (follow, view) = (api.follow(), api.follow().view().unwrap_or_default());
    let mut own = FollowReport { has_source: follow.has_agent(), ..of_state(&view) };
    if own.has_source || super::copies(&view) || super::mirrors(&view) {
        let answer = tokio::select! {
            biased;
            answer = follow.ask(None, Message::Report.encode()) => answer,
            () = api.sleep(TIMEOUT) => Err("the leader does not answer".to_owned()),
        };
        let no_source = (!own.has_source && view.state.phase == Phase::Mirroring).then(|| {
            let id = api.monitor().member_state().member;
            format!("member {id} {NO_SOURCE}, which the way back needs; restart it with its own --source and --front")
        });
        match answer.and_then(|answer| FollowReport::decode(answer).map_err(|error| error.to_string())) {
            Ok(mut leaders) if leaders.turn >= own.turn => {
                if leaders.phase == own.phase {
                    leaders.problems.extend(no_source);
                }
                return leaders;
            }
            Ok(_) => {}
            Err(why) => own.problems.push(no_source.unwrap_or(why)),
        }
    }
    with_summary(own, &view, None)
}

fn of_state(view: &FollowView) -> FollowReport {
    let phase = match view.state.phase {
        Phase::Own => "own",
        Phase::Following => "following",
        Phase::Cutting(_) => "cutting",
        Phase::Mirroring => "mirroring",
        Phase::Returning => "returning",
        Phase::TookOver => "took_over",
        Phase::Stranded => "stranded",
    };
    FollowReport {
        phase: phase.to_owned(),
        turn: view.state.turn,
        revision: view.revision,
        takes_writes: view.state.takes_writes(),
        fenced_by: view.state.fence.map_or(0, |fence| fence.by),
        failure: view.state.failure.clone(),
        ..FollowReport::default()
    }
}

/// After this long without an answer of the source, the last known lag would mislead.
const CONTACT_AGE_MS_MAX: u64 = 10_000;

fn with_summary(mut report: FollowReport, view: &FollowView, activity: Option<&str>) -> FollowReport {
    report.takes_writes &= !(report.has_source && view.state.phase == Phase::Own && view.revision <= 1);
    let (lag, failure) = (report.contact.map(|contact| contact.lag), &report.failure);
    let behind = lag.map_or_else(String::new, |lag| format!(", {lag} revisions behind"));
    let mut parts = vec![match view.state.phase {
        _ if report.fenced_by != 0 => {
            format!("this cluster takes no writes: its standby {:x} has closed it", report.fenced_by)
        }
        Phase::Own if !report.has_source => return report,
        Phase::Own if view.revision > 1 => {
            "this cluster takes writes; it has keys of its own, so it does not follow its source".to_owned()
        }
        Phase::Own => {
            "this cluster is empty and takes no writes; it does not follow its source yet".to_owned()
        }
        Phase::Following => match report.contact {
            Some(SourceContact { age_ms, .. }) if age_ms > CONTACT_AGE_MS_MAX => {
                format!("this cluster follows its source, but has not reached it for {} s", age_ms / 1_000)
            }
            None if !report.problems.is_empty() => {
                "this cluster follows its source, and its lag is unknown".to_owned()
            }
            _ => format!("the source takes writes; this cluster follows it{behind}"),
        },
        Phase::Cutting(_) => "a switch to this cluster is under way".to_owned(),
        Phase::Mirroring if report.contact.is_none() && !report.problems.is_empty() => {
            "this cluster takes writes; the source may lack them".to_owned()
        }
        Phase::Mirroring => {
            format!("this cluster takes writes; the source is kept current for the way back{behind}")
        }
        Phase::Returning => "a switch back to the source is under way".to_owned(),
        Phase::Stranded => format!("this cluster takes no writes, and follows no source: {failure}"),
        Phase::TookOver if !report.has_source => return report,
        Phase::TookOver if !failure.is_empty() => {
            format!("this cluster takes writes; the way back has ended: {failure}")
        }
        Phase::TookOver => "this cluster takes writes; it has taken over from its source".to_owned(),
    }];
    parts.extend(activity.map(|activity| format!("it {activity}")));
    parts.extend(report.hashes.map(|HashComparison { revision, equal, age_ms }| {
        format!(
            "the hashes {} at revision {revision}, {} s ago",
            if equal { "were equal" } else { "DIFFERED" },
            age_ms / 1_000
        )
    }));
    let mut problems = report.problems.clone();
    match view.state.phase {
        Phase::Stranded => problems.push(
            "to follow again, save a backup if the source may lack its writes, stop all its members and start them with empty data directories; to go on with its data, run `raftkv promote`".to_owned(),
        ),
        _ if failure.is_empty() => {}
        Phase::TookOver => {
            let advice = "`raftkv cut back` is not possible any more; take what only the source has, then run `raftkv cut finish`";
            problems.push(advice.to_owned());
        }
        _ => parts.push(format!("the last switch was called off: {failure}")),
    }
    if report.hashes.is_some_and(|hashes| !hashes.equal) {
        problems.push(
            "this cluster is no true copy of its source; save a backup if the source may have lost data, and start it anew with empty data directories"
                .to_owned(),
        );
    }
    FollowReport { summary: parts.join("; "), problems, ..report }
}

impl Follower {
    pub(super) fn report(&self) -> FollowReport {
        let (view, notes) = (self.view(), self.notes());
        let age_ms = |at| u64::try_from(self.since(at).as_millis()).unwrap_or(u64::MAX);
        let mut report = FollowReport { has_source: true, ..of_state(&view) };
        if super::copies(&view) || super::mirrors(&view) {
            report.contact = notes.contact.map(|(revision, at)| {
                let mirrored = super::mirrors(&view).then(|| revision.max(*self.mirrored.borrow()));
                let lag = mirrored
                    .map_or(revision.saturating_sub(view.revision), |it| view.revision.saturating_sub(it));
                let revision = mirrored.unwrap_or(revision);
                SourceContact { revision, lag, age_ms: age_ms(at) }
            });
            report.hashes = notes.hashes.map(|(revision, equal, at)| HashComparison {
                revision,
                equal,
                age_ms: age_ms(at),
            });
        }
        let failures: BTreeSet<&String> = notes.problems.values().map(|failure| &failure.text).collect();
        report.problems = failures.into_iter().cloned().collect();
        if matches!(view.state.phase, Phase::Own | Phase::TookOver) && view.state.takes_writes() {
            report.problems.extend(notes.split_brain.clone());
        }
        if self.setup.front.as_ref().is_some_and(|front| front.bypasses_cluster()) {
            report.problems.push(
                "the fronts pass their clients to the source, whose writes this cluster does not get. To follow it, start this \
                 cluster with empty data directories. If this cluster has the newer keys, as after a restore of both, stop the source, and \
                 replace --front and --source by the front's URLs in --listen-client-urls"
                    .to_owned(),
            );
        }
        with_summary(report, &view, notes.activity.as_deref())
    }
}
