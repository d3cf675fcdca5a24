//! `raftkv adopt --check`: whether etcd's clients on this machine are served again, through the front.

use std::path::Path;
use std::process::ExitCode;
use std::time::Duration;

use etcd::internal::Inspection;
use etcd::proto::raftkvpb::front_report::Mode;
use raft::clock::{Clock, RealClock, sleep};
use serde_json::json;

use super::obstacles::silent_members;
use crate::cli::{GlobalArgs, SourceArgs};
use crate::commands::{fronts, yes_if};
use crate::config::{NodeConfig, read_text, split_url};
use crate::etcd_settings::{as_served, flags_in_file};
use crate::failure::Failure;
use crate::output::{print, print_json, terminal};
use crate::source;

/// etcd and raftkv have just been started.
const PATIENCE: Duration = Duration::from_secs(20);
const PAUSE: Duration = Duration::from_millis(500);
const TIMEOUT: Duration = Duration::from_secs(3);

pub(super) async fn check(settings: &Path, as_json: bool) -> Result<ExitCode, Failure> {
    let (args, config) = as_served(&flags_in_file(settings, &read_text(settings)?)?)?;
    let deadline = RealClock.now() + PATIENCE;
    let mut told = String::new();
    let result = loop {
        match check_once(&args.follow.source, &config).await {
            Err(problem) if RealClock.now() < deadline => {
                if told != problem {
                    eprintln!("waiting: {}", terminal::message(&problem));
                }
                told = problem;
                sleep(&RealClock, PAUSE).await;
            }
            result => break result,
        }
    };
    match &result {
        _ if as_json => print_json(&json!({ "ready": result.is_ok(), "problem": result.as_ref().err() }))?,
        Ok(()) => print(
            b"this machine is ready: etcd has its majority, and its clients reach it through the front",
        )?,
        Err(problem) => {
            print(format!("do not change another machine yet: {}", terminal::message(problem)).as_bytes())?
        }
    }
    Ok(yes_if(result.is_ok()))
}

async fn check_once(source_args: &SourceArgs, config: &NodeConfig) -> Result<(), String> {
    let status = inspect(source_args).await?.status().await.map_err(|problem| problem.to_string())?;
    let own = status.members.iter().find(|member| member.id == status.member);
    // These come first, because the front reports a failed connection until one succeeds.
    let mut through_front = Ok(());
    for url in own.iter().flat_map(|member| &member.client_ur_ls) {
        let args = SourceArgs { source: vec![url.clone()], ..source_args.clone() };
        through_front = through_front.and(inspect(&args).await.map(drop));
    }
    expect_passing_front(source_args, config).await.and(through_front)?;
    silent_members(&status).await.first().map_or(Ok(()), |silent| Err(silent.to_string()))
}

/// Succeeds after a linearizable read.
async fn inspect(args: &SourceArgs) -> Result<Inspection, String> {
    let source = source::connect(args).map_err(|failure| failure.to_string())?;
    Inspection::of(&source).await.map_err(|problem| problem.to_string())
}

async fn expect_passing_front(source_args: &SourceArgs, config: &NodeConfig) -> Result<(), String> {
    let own = config.members.get(&config.id).and_then(|own| own.client.split(',').next()).unwrap_or_default();
    let address = split_url(own).1.to_owned();
    let global = GlobalArgs {
        timeout: TIMEOUT,
        tls_ca: source_args.source_cacert.clone(),
        tls_cert: source_args.source_cert.clone(),
        tls_key: source_args.source_key.clone(),
        ..GlobalArgs::default()
    };
    let reports = fronts::reports(std::slice::from_ref(&address), &global).await;
    if reports.is_empty() {
        return Err(format!("raftkv does not answer at {address}; see its log"));
    }
    match reports.iter().find(|front| front.mode() != Mode::Passing || !front.problems.is_empty()) {
        Some(front) => Err(fronts::lines(front).join("; ")),
        None => Ok(()),
    }
}
