//! `raftkv cut` and `raftkv promote`: ask the cluster to change the side that takes writes, and say which one does afterwards.

use std::process::ExitCode;
use std::time::Duration;

use etcd::proto::raftkvpb::follow_client::FollowClient;
use etcd::proto::raftkvpb::switch_request::Action;
use etcd::proto::raftkvpb::switch_response::Outcome;
use etcd::proto::raftkvpb::{FollowReport, FollowReportRequest, FrontReport, SwitchRequest, SwitchResponse};
use futures_util::future::{join_all, select_ok};
use raft::clock::{Clock, RealClock, sleep};
use serde_json::{Value, json};
use tonic::Code;

use crate::cli::{CutArgs, CutCommand, GlobalArgs, StandbyArgs, SwitchArgs};
use crate::commands::answers::{IDENTITY_TIMEOUT, endpoints_of_one_cluster};
use crate::commands::fronts;
use crate::commands::login::{channel, log_in, with_token};
use crate::failure::{Failure, NEGATIVE};
use crate::output::{print, print_json, terminal};

/// How long the cluster may take for its checks and the switch, and then to agree on the outcome.
const SWITCH_TIMEOUT: Duration = Duration::from_secs(60);
const SETTLE_TIMEOUT: Duration = Duration::from_secs(20);
/// etcd's client waits about a second before it connects again.
const RETURN_TIMEOUT: Duration = Duration::from_secs(2);
const PAUSE: Duration = Duration::from_millis(200);

pub(crate) async fn cut(args: &CutArgs, global: &GlobalArgs) -> Result<ExitCode, Failure> {
    let action = match args.command {
        None => Action::Cut,
        Some(CutCommand::Back) => Action::Back,
        Some(CutCommand::Finish) => Action::Finish,
    };
    let request = SwitchRequest {
        action: action.into(),
        skip_address_check: args.skip_address_check,
        accept_loss: args.accept_differences,
        ..Default::default()
    };
    switch(request, args.switch, global).await
}

pub(crate) async fn promote(args: &StandbyArgs, global: &GlobalArgs) -> Result<ExitCode, Failure> {
    let request =
        SwitchRequest { action: Action::Promote.into(), accept_loss: args.accept_loss, ..Default::default() };
    switch(request, args.switch, global).await
}

async fn ask_for_report(
    endpoint: &str,
    confirmed: bool,
    global: &GlobalArgs,
) -> Result<FollowReport, Failure> {
    let mut client = FollowClient::new(channel(global, endpoint, global.timeout)?);
    match client.report(FollowReportRequest { confirmed }).await {
        Ok(report) => Ok(report.into_inner()),
        Err(status) if status.code() == Code::Unimplemented => Err(Failure::NotDone(format!(
            "{endpoint} is not raftkv 0.3.0 or later; give --endpoints the members' own addresses, not those of their fronts"
        ))),
        Err(status) => Err(Failure::NotDone(format!(
            "no majority of the cluster answers ({endpoint}: {}); `raftkv status` says why, also if the flags for TLS are wrong",
            status.message()
        ))),
    }
}

/// The first report that a majority confirms, and its endpoint.
async fn confirmed_report(global: &GlobalArgs) -> Result<(FollowReport, &str), Failure> {
    if global.endpoints.is_empty() {
        return Err(Failure::NotDone("no endpoint is given".to_owned()));
    }
    let asking = global.endpoints.iter().map(|endpoint| {
        Box::pin(async move { Ok((ask_for_report(endpoint, true, global).await?, endpoint.as_str())) })
    });
    select_ok(asking).await.map(|(answer, _)| answer)
}

/// The report that knows most. A member that is empty or cut off answers first, but has only its own view. On a tie, one with
/// `--source` wins, so that a source shows even if only some members have it.
pub(crate) async fn newest_report(endpoints: &[String], global: &GlobalArgs) -> Option<FollowReport> {
    let reports = join_all(endpoints.iter().map(|endpoint| ask_for_report(endpoint, false, global))).await;
    reports.into_iter().flatten().max_by_key(|report| {
        let is_the_leaders = report.contact.is_some();
        // A member that passes on the leader's report may add a problem of its own, which must show.
        let problems = if is_the_leaders { report.problems.len() } else { 0 };
        (report.turn, is_the_leaders, problems, report.revision, report.has_source)
    })
}

/// A report as a part of a command's JSON.
pub(crate) fn json(report: &FollowReport) -> Value {
    json!({
        "phase": report.phase,
        "takes_writes": report.takes_writes,
        "lag": report.contact.map(|it| it.lag),
        "source_revision": report.contact.map(|it| it.revision),
        "contact_age_ms": report.contact.map(|it| it.age_ms),
        "hashes": report.hashes.map(|it| json!({ "revision": it.revision, "equal": it.equal, "age_ms": it.age_ms })),
        "failure": Some(&report.failure).filter(|failure| !failure.is_empty()),
        "problems": report.problems,
    })
}

fn is_switching(report: &FollowReport) -> bool {
    matches!(&*report.phase, "cutting" | "returning")
}

/// Whether the cluster is where the action leads.
fn has_arrived(action: Action, report: &FollowReport) -> bool {
    match action {
        Action::Cut => matches!(&*report.phase, "mirroring" | "took_over") && report.takes_writes,
        Action::Back => report.phase == "following",
        Action::Finish if !report.failure.is_empty() => false,
        Action::Finish | Action::Promote => report.phase == "took_over" && report.takes_writes,
    }
}

fn side(report: &FollowReport) -> &'static str {
    match (report.takes_writes, report.fenced_by) {
        (true, _) => "raftkv takes writes",
        (false, 0) if is_switching(report) => "neither side takes writes until the switch ends",
        (false, 0) if report.phase != "stranded" => "the source takes writes",
        (false, _) => "this cluster takes no writes",
    }
}

async fn ask(request: SwitchRequest, endpoint: &str, global: &GlobalArgs) -> Result<SwitchResponse, Failure> {
    let mut client = FollowClient::new(channel(global, endpoint, SWITCH_TIMEOUT)?);
    match client.switch(with_token(global, request)).await {
        Ok(response) => Ok(response.into_inner()),
        Err(status)
            if matches!(
                status.code(),
                Code::InvalidArgument | Code::PermissionDenied | Code::Unauthenticated
            ) =>
        {
            Err(Failure::NotDone(format!(
                "{}; give a user with the role `root` with --user or RAFTKV_USER",
                status.message()
            )))
        }
        Err(status) => {
            let lines = vec![format!("{endpoint} has not answered: {}", status.message())];
            Ok(SwitchResponse { outcome: Outcome::Interrupted.into(), lines, pause_ms: 0 })
        }
    }
}

/// Keeps the endpoints that are known to belong to one cluster.
///
/// A member that hangs must not delay a failover, so each endpoint gets a second. If those that answer by then reach no majority, all get
/// the whole timeout.
async fn with_one_cluster(given: &GlobalArgs) -> Result<GlobalArgs, Failure> {
    let mut global = given.clone();
    global.endpoints = endpoints_of_one_cluster(given, IDENTITY_TIMEOUT).await?;
    if global.endpoints != given.endpoints && confirmed_report(&global).await.is_err() {
        global.endpoints = endpoints_of_one_cluster(given, given.timeout).await?;
    }
    if global.endpoints.is_empty() {
        // The next request says why none answers.
        return Ok(given.clone());
    }
    for silent in given.endpoints.iter().filter(|endpoint| !global.endpoints.contains(endpoint)) {
        tracing::warn!("{silent} does not name its cluster, and is left out");
    }
    if global.endpoints != given.endpoints {
        // The token may be from an endpoint that is left out, such as a front that leads to etcd.
        global.token = log_in(&global).await?;
    }
    Ok(global)
}

async fn switch(
    mut request: SwitchRequest,
    args: SwitchArgs,
    given: &GlobalArgs,
) -> Result<ExitCode, Failure> {
    let mut global = with_one_cluster(given).await?;
    let (deadline, mut told) = (RealClock.now() + args.wait, Vec::new());
    loop {
        let (before, endpoint) = confirmed_report(&global).await?;
        if has_arrived(request.action(), &before) {
            // The cluster that the operator means may only have been slow.
            if global.endpoints != given.endpoints {
                endpoints_of_one_cluster(given, given.timeout).await?;
            }
            let lines =
                vec![format!("there is nothing to do: the cluster at {endpoint} was in that state already")];
            return show(
                &SwitchResponse { outcome: Outcome::Done.into(), lines, pause_ms: 0 },
                &before,
                &global,
            );
        }
        (request.turn, request.dry_run) = (before.turn, args.dry_run);
        let mut response = ask(request, endpoint, &global).await?;
        let why = response.lines.join("; ");
        match response.outcome() {
            Outcome::NotYet if RealClock.now() < deadline => {
                if std::mem::replace(&mut told, response.lines.clone()) != response.lines && !global.json {
                    eprintln!("waiting: {}", terminal::message(&why));
                }
                sleep(&RealClock, PAUSE).await;
                // The source's users may have arrived meanwhile.
                global.token = log_in(&global).await?;
            }
            Outcome::NotYet | Outcome::Refused => {
                let state = if before.summary.is_empty() { side(&before) } else { &before.summary };
                return Err(Failure::NotDone(format!("{why}. Nothing has changed: {state}")));
            }
            Outcome::Ready | Outcome::NeedsConsent => {
                if request.action() == Action::Cut {
                    response
                        .lines
                        .extend(fronts::unread_settings(&fronts::reports(&global.endpoints, &global).await));
                }
                return show(&response, &before, &global);
            }
            Outcome::Done | Outcome::Interrupted => return conclude(request, response, &global).await,
        }
    }
}

/// Whether a store without raftkv's services answers at one of the endpoints.
async fn is_other_store(global: &GlobalArgs) -> bool {
    let lacks_service = async |endpoint: &String| {
        let Ok(channel) = channel(global, endpoint, IDENTITY_TIMEOUT) else { return false };
        let answer = FollowClient::new(channel).report(FollowReportRequest { confirmed: false }).await;
        answer.is_err_and(|status| status.code() == Code::Unimplemented)
    };
    join_all(global.endpoints.iter().map(lacks_service)).await.contains(&true)
}

/// Finds out what has become of a switch that may have begun.
async fn conclude(
    request: SwitchRequest,
    mut response: SwitchResponse,
    global: &GlobalArgs,
) -> Result<ExitCode, Failure> {
    let (deadline, why) = (RealClock.now() + SETTLE_TIMEOUT, response.lines.join("; "));
    let after = loop {
        match confirmed_report(global).await {
            Ok((after, _)) if !is_switching(&after) => break after,
            Err(_) if is_other_store(global).await => {
                return Err(Failure::PartlyDone(
                    "the endpoints lead to another store now, as the fronts do once `cut back` is done; check that with `raftkv status` \
                     at the members' own addresses"
                        .to_owned(),
                ));
            }
            _ if RealClock.now() < deadline => sleep(&RealClock, PAUSE).await,
            _ if response.outcome() == Outcome::Done => {
                return Err(Failure::PartlyDone(
                    "the switch is done, but no majority of the cluster answers any more".to_owned(),
                ));
            }
            _ => {
                return Err(Failure::PartlyDone(format!(
                    "{why}. No majority of the cluster answers at the endpoints in use, so clients may be held; start any stopped members, and `raftkv status` \
                     says which side takes writes"
                )));
            }
        }
    };
    if has_arrived(request.action(), &after) && after.turn > request.turn {
        if response.outcome() != Outcome::Done {
            response = SwitchResponse { outcome: Outcome::Done.into(), ..Default::default() };
        }
        if matches!(request.action(), Action::Cut | Action::Back) {
            let fronts = wait_for_clients(global.clone()).await;
            response
                .lines
                .extend(fronts::unread_settings(&fronts).filter(|_| request.action() == Action::Cut));
            response.lines.extend(fronts::returns(&fronts));
        }
        return show(&response, &after, global);
    }
    Err(
        match (after.turn == request.turn, Some(&after.failure).filter(|it| !it.is_empty()).unwrap_or(&why)) {
            (true, _) => Failure::PartlyDone(format!(
                "{why}. So far {}, but the switch may still begin; check `raftkv status`",
                side(&after)
            )),
            (false, why) if after.phase == "took_over" => {
                Failure::NotDone(format!("the way back has ended: {why}. Now {}", side(&after)))
            }
            (false, why) => {
                Failure::NotDone(format!("the switch was called off: {why}. Now {}", side(&after)))
            }
        },
    )
}

/// The reports of the fronts, once their clients have had time to connect again.
async fn wait_for_clients(mut global: GlobalArgs) -> Vec<FrontReport> {
    // Without a token, the reports only lack the hosts.
    global.token = log_in(&global).await.unwrap_or_default();
    let deadline = RealClock.now() + RETURN_TIMEOUT;
    loop {
        let fronts = fronts::reports(&global.endpoints, &global).await;
        if fronts::have_all_returned(&fronts) || RealClock.now() >= deadline {
            return fronts;
        }
        sleep(&RealClock, PAUSE).await;
    }
}

fn show(response: &SwitchResponse, report: &FollowReport, global: &GlobalArgs) -> Result<ExitCode, Failure> {
    let (outcome, headline) = match response.outcome() {
        Outcome::Ready => {
            ("ready", format!("ready; {} until the command runs without --dry-run", side(report)))
        }
        Outcome::NeedsConsent => {
            ("needs_consent", "nothing has changed; to go on as below, add --accept-loss".to_owned())
        }
        _ if response.pause_ms > 0 => {
            ("done", format!("{}, after a pause of {} ms", side(report), response.pause_ms))
        }
        _ => ("done", side(report).to_owned()),
    };
    if global.json {
        let mut all = json(report);
        (all["outcome"], all["pause_ms"], all["notes"]) =
            (outcome.into(), response.pause_ms.into(), response.lines.clone().into());
        print_json(&all)?;
    } else {
        print(headline.as_bytes())?;
        response
            .lines
            .iter()
            .try_for_each(|line| print(format!("- {}", terminal::message(line)).as_bytes()))?;
    }
    Ok(if response.outcome() == Outcome::NeedsConsent { ExitCode::from(NEGATIVE) } else { ExitCode::SUCCESS })
}
