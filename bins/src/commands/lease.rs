//! `raftkv lease`: keys that are removed together when nobody renews their lease.

use std::process::ExitCode;
use std::time::Duration;

use kv::client::{Client, ClientReason, Writer};
use kv::command::{LeaseId, Refusal};
use kv::wire::LeaseReport;
use raft::clock::{RealClock, sleep};
use serde_json::{Value, json};

use crate::cli::{
    GlobalArgs, KeepAliveArgs, LeaderArgs, LeaderCommand, LeaderLeaseArgs, LeaseArgs, LeaseCommand, TtlArgs,
};
use crate::commands::{client, is_outage, process_seed};
use crate::commands::{login, member};
use crate::failure::Failure;
use crate::output::json::insert_bytes;
use crate::output::{print, print_json};

pub(crate) async fn lease(args: LeaseArgs, global: &GlobalArgs) -> Result<ExitCode, Failure> {
    let client = client(global, process_seed())?;
    match args.command {
        LeaseCommand::Leader(command) => {
            let command = LeaderCommand::Lease(LeaderLeaseArgs { command });
            return member::leader(LeaderArgs { command }, global).await;
        }
        LeaseCommand::Grant(args) => {
            let lease = client.grant_lease(args.lease, args.ttl).await?;
            let seconds = args.ttl.as_secs_f64();
            if global.json {
                print_json(&json!({ "lease": lease.to_string(), "ttl_seconds": seconds }))?;
            } else {
                print(lease.to_string().as_bytes())?;
            }
        }
        LeaseCommand::Revoke { lease } => {
            let count = client.revoke_lease(lease).await.map_err(|error| match error.reason() {
                ClientReason::Refused(Refusal::LeaseNotFound { .. }) => ended(lease),
                _ => error.into(),
            })?;
            if global.json {
                print_json(&json!({ "lease": lease.to_string(), "deleted": count }))?;
            } else {
                print(format!("revoked; keys removed: {count}").as_bytes())?;
            }
        }
        LeaseCommand::KeepAlive(args) => keep_alive(client, &args, global).await?,
        LeaseCommand::List => {
            let leases: Vec<String> = client.leases().await?.iter().map(LeaseId::to_string).collect();
            if global.json {
                print_json(&json!({ "leases": leases }))?;
            } else {
                leases.iter().try_for_each(|lease| print(lease.as_bytes()))?;
            }
        }
        LeaseCommand::Ttl(args) => ttl(&client, &args, global).await?,
    }
    Ok(ExitCode::SUCCESS)
}

fn ended(lease: LeaseId) -> Failure {
    Failure::Negative(format!("lease {lease} has expired, was revoked, or never existed"))
}

fn left(report: &LeaseReport) -> String {
    format!("{:.1} of {:.1} s left", report.left_ms as f64 / 1e3, report.ttl_ms as f64 / 1e3)
}

fn report_json(lease: LeaseId, report: &LeaseReport) -> Value {
    json!({ "lease": lease.to_string(), "ttl_ms": report.ttl_ms, "left_ms": report.left_ms })
}

/// Renews a lease three times within its time to live, until it ends.
async fn keep_alive(mut client: Client, args: &KeepAliveArgs, global: &GlobalArgs) -> Result<(), Failure> {
    let mut is_renewed = false;
    loop {
        let renewed = match client.keep_lease_alive(args.lease).await {
            // Without a leader, leases do not end. The next leader gives them their full time again.
            Err(error) if is_renewed && is_outage(&error) => {
                tracing::warn!(%error, "no node answers; the lease is renewed when one does");
                continue;
            }
            Err(error) if is_renewed && login::has_ended(&error) => {
                client = login::new_client(global).await?;
                continue;
            }
            renewed => renewed?,
        };
        let report = renewed.ok_or_else(|| ended(args.lease))?;
        is_renewed = true;
        if global.json {
            print_json(&report_json(args.lease, &report))?;
        } else {
            print(left(&report).as_bytes())?;
        }
        if args.once {
            return Ok(());
        }
        sleep(&RealClock, Duration::from_millis(report.ttl_ms / 3)).await;
    }
}

async fn ttl(client: &Client, args: &TtlArgs, global: &GlobalArgs) -> Result<(), Failure> {
    let report = client.lease(args.lease, args.keys).await?.ok_or_else(|| ended(args.lease))?;
    if global.json {
        let mut answer = report_json(args.lease, &report);
        if args.keys {
            let key = |key: &bytes::Bytes| {
                let mut object = serde_json::Map::new();
                insert_bytes(&mut object, "key", key);
                Value::Object(object)
            };
            answer["keys"] = report.keys.iter().map(key).collect();
        }
        return print_json(&answer);
    }
    print(left(&report).as_bytes())?;
    report.keys.iter().try_for_each(|key| print(&crate::output::terminal::key(key)))
}
