//! `raftkv why`: the recent elections and stalls, with their causes.
//!
//! Each member is asked at its client address, so the command gets the record of a member that the others cannot reach. Only
//! for members that do not answer there, another member is asked to collect them.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write;
use std::process::ExitCode;
use std::time::Duration;

use etcd::proto::raftkvpb::RecordsRequest;
use etcd::proto::raftkvpb::journal_client::JournalClient;
use kv::server::with_member_names;
use kv::wire::Member;
use raft::clock::{RealClock, timeout};
use raft::core::NodeId;
use raft::why::{Record, Report, explain};
use serde_json::Value;
use tonic::Status;

use crate::cli::{GlobalArgs, WhyArgs};
use crate::commands::diagnosis::{self, nobody_answers};
use crate::commands::login::{channel, with_token};
use crate::commands::{client, process_seed};
use crate::failure::Failure;
use crate::output::json::json_id;
use crate::output::{print, print_json, terminal, time};

/// How much longer the command waits for members when one has answered. A paused one never does. One that is cut off first
/// tries for 3 s to learn the newest users.
const STRAGGLER_TIMEOUT: Duration = Duration::from_secs(4);

pub(crate) async fn why(args: WhyArgs, global: &GlobalArgs) -> Result<ExitCode, Failure> {
    let members = client(global, process_seed())?.members().await.unwrap_or_default();
    let ids: BTreeSet<NodeId> = members.iter().map(|member| member.id).collect();
    let listed = members.iter().map(|member| &member.client).filter(|address| !address.is_empty());
    let unix_ms = jiff::Timestamp::now().as_millisecond().max(0).cast_unsigned();
    let answers = ask(global, listed.chain(&global.endpoints).cloned().collect(), false).await?;
    let has_record = |(_, answer): &(&String, &Answer)| answer.as_ref().is_ok_and(|it| !it.is_empty());
    let Some(collector) = answers.iter().find(has_record).map(|(endpoint, _)| endpoint.clone()) else {
        return Err(Failure::NotDone(no_records(&answers, global)));
    };
    let mut records: Vec<Record> = answers.into_values().flatten().flatten().collect();
    let has = |records: &[Record], id| records.iter().any(|record| record.member() == id);
    if !ids.iter().all(|id| has(&records, *id)) {
        for record in ask(global, [collector].into(), true).await?.into_values().flatten().flatten() {
            if !has(&records, record.member()) {
                records.push(record);
            }
        }
    }
    let mut report = explain(&records, &ids, unix_ms);
    let earlier = report.explanations.len().saturating_sub(args.last.into());
    report.explanations.drain(..earlier);
    if global.json {
        let mut json = serde_json::to_value(&report).map_err(|error| Failure::NotDone(error.to_string()))?;
        quote_large_ids(&mut json);
        print_json(&json)?;
    } else {
        print(text(&report, earlier, &members).trim_end().as_bytes())?;
    }
    Ok(ExitCode::SUCCESS)
}

type Answer = Result<Vec<Record>, Status>;

/// Asks the endpoints concurrently. Those that take too long are left out.
async fn ask(
    global: &GlobalArgs,
    endpoints: BTreeSet<String>,
    all_members: bool,
) -> Result<BTreeMap<String, Answer>, Failure> {
    let mut tasks = tokio::task::JoinSet::new();
    for endpoint in endpoints {
        let mut client = JournalClient::new(channel(global, &endpoint, global.timeout)?);
        let request = with_token(global, RecordsRequest { all_members });
        tasks.spawn(async move { (endpoint, client.records(request).await) });
    }
    let (mut answers, mut patience) = (BTreeMap::new(), global.timeout);
    while let Ok(Some(Ok((endpoint, answer)))) = timeout(&RealClock, patience, tasks.join_next()).await {
        let answer: Answer =
            answer.map(|it| it.get_ref().records.iter().filter_map(|bytes| Record::decode(bytes)).collect());
        if answer.is_ok() {
            patience = patience.min(STRAGGLER_TIMEOUT);
        }
        answers.insert(endpoint, answer);
    }
    Ok(answers)
}

fn no_records(answers: &BTreeMap<String, Answer>, global: &GlobalArgs) -> String {
    let reason = answers.iter().find_map(|(endpoint, answer)| match answer {
        Ok(_) => {
            Some(format!("{endpoint} has no record to read: it is still starting, or runs a newer release"))
        }
        Err(status) => diagnosis::refusal(endpoint, status, "keeps no record of elections"),
    });
    let silent = global.endpoints.iter().find(|endpoint| !answers.contains_key(*endpoint));
    let reason = reason.or(silent.map(|endpoint| diagnosis::too_slow(endpoint)));
    reason.unwrap_or_else(|| nobody_answers(&global.endpoints))
}

/// Only ids can be too large for a JSON number.
fn quote_large_ids(value: &mut Value) {
    match value {
        Value::Array(items) => items.iter_mut().for_each(quote_large_ids),
        Value::Object(fields) => fields.values_mut().for_each(quote_large_ids),
        _ => *value = value.as_u64().map_or_else(|| value.clone(), json_id),
    }
}

fn text(report: &Report, earlier: usize, members: &[Member]) -> String {
    let mut text = String::new();
    let with_names = |sentence: &str| terminal::cell(with_member_names(sentence, members).as_bytes());
    if earlier > 0 {
        let _ = writeln!(text, "({earlier} earlier: use --last)");
    }
    for explanation in &report.explanations {
        let (time, summary) = (time(explanation.unix_ms), with_names(&explanation.summary));
        let _ = writeln!(text, "{time}  term {}  {summary}", explanation.term);
        for evidence in &explanation.evidence {
            let _ = writeln!(text, "    {}", with_names(evidence));
        }
    }
    if report.explanations.is_empty() {
        text.push_str("the members remember no election and no stall\n");
    }
    // The logs and --json have the ids.
    let named = members.iter().filter(|member| !member.name.is_empty());
    let names: Vec<String> = named.map(|member| format!("{} is {}", member.id, member.name)).collect();
    if !names.is_empty() {
        let _ = writeln!(text, "{}", terminal::cell(names.join(", ").as_bytes()));
    }
    for id in &report.silent {
        let name = with_names(&id.to_string());
        let _ = writeln!(text, "no record from {name}: ask again when it answers, because it may know more");
    }
    text
}
