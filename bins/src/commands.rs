//! The client commands: each sends one request, prints the answer and returns its exit code.

use std::io::{Read, Write};
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use kv::client::{Client, ClientError, ClientOptions, ClientReason, Consistency, Done, Writer};
use kv::command::{DeleteRange, KeyRange, Operation, OperationResult, Put, Range};
use raft::clock::RealClock;
use serde_json::{Value, json};

use crate::Failure;
use crate::cli::{
    CompactArgs, DelArgs, GetArgs, GlobalArgs, PutArgs, RangeArgs, ReadArgs, TxnArgs, WriteArgs,
};
use crate::json;
use crate::net::NodeNet;
use crate::terminal;
use crate::tls::{Credentials, TlsFiles};

/// Exit code of a negative answer: no such key, or a compare did not hold.
pub(crate) const NEGATIVE: u8 = 1;

/// How long the session of a command lives if it is not closed.
const SESSION_TTL: Duration = Duration::from_secs(30);

/// A command gives up when no node has listened for this long. A node that is restarted listens again sooner.
pub(crate) const REFUSED_TIMEOUT: Duration = Duration::from_secs(1);

pub(crate) fn client(global: &GlobalArgs, seed: u64) -> Result<Client, Failure> {
    client_with(global, ClientOptions { seed, refused_timeout: REFUSED_TIMEOUT, ..ClientOptions::default() })
}

/// A client for reads with these options.
fn reader(global: &GlobalArgs, read: ReadArgs) -> Result<Client, Failure> {
    let seed = process_seed();
    let options = ClientOptions {
        seed,
        refused_timeout: REFUSED_TIMEOUT,
        spread_reads: read.any,
        ..ClientOptions::default()
    };
    client_with(global, options)
}

/// The network of client commands.
pub(crate) fn net(global: &GlobalArgs) -> Result<NodeNet, Failure> {
    let (ca, cert, key) = (global.tls_ca.clone(), global.tls_cert.clone(), global.tls_key.clone());
    let files = TlsFiles { ca, cert, key, ..TlsFiles::default() };
    let credentials = files.ca.is_some().then(|| Credentials::load(files)).transpose();
    Ok(NodeNet { credentials: credentials.map_err(Failure::Definite)? })
}

pub(crate) fn client_with(global: &GlobalArgs, options: ClientOptions) -> Result<Client, Failure> {
    let options = ClientOptions { request_timeout: global.timeout, token: global.token.clone(), ..options };
    let endpoints = global.endpoints.iter().cloned();
    Ok(Client::new(Arc::new(RealClock), Arc::new(net(global)?), endpoints, options)?)
}

/// Whether no node has answered, which may change.
pub(crate) fn is_outage(error: &ClientError) -> bool {
    let reason = error.reason();
    matches!(
        reason,
        ClientReason::TimedOut { .. } | ClientReason::Unreachable { .. } | ClientReason::NoAnswer { .. }
    )
}

/// Decides which endpoint a client tries first. It differs between processes, which spreads the load.
pub(crate) fn process_seed() -> u64 {
    u64::from(std::process::id())
}

pub(crate) fn yes_if(condition: bool) -> ExitCode {
    if condition { ExitCode::SUCCESS } else { ExitCode::from(NEGATIVE) }
}

fn write(parts: &[&[u8]]) -> Result<(), Failure> {
    let mut out = std::io::stdout().lock();
    let written = parts.iter().try_for_each(|part| out.write_all(part));
    written.and_then(|()| out.flush()).map_err(Failure::Output)
}

/// Prints a line of bytes. On a terminal, control characters are escaped.
pub(crate) fn print(line: &[u8]) -> Result<(), Failure> {
    write(&[&terminal::lines(line), b"\n"])
}

pub(crate) fn print_json(value: &Value) -> Result<(), Failure> {
    print(value.to_string().as_bytes())
}

async fn operate(global: &GlobalArgs, write: WriteArgs, operation: Operation) -> Result<Done, Failure> {
    let client = client(global, process_seed())?;
    if !write.exactly_once {
        return Ok(client.operate(operation).await?);
    }
    let session = client.session(SESSION_TTL).await?;
    let done = session.operate(operation).await?;
    // The command is done. An unclosed session expires.
    let _ = session.close().await;
    Ok(done)
}

fn unexpected() -> Failure {
    Failure::Definite("the node's answer does not match the request".to_owned())
}

pub(crate) async fn put(args: PutArgs, global: &GlobalArgs) -> Result<ExitCode, Failure> {
    let value = match args.value {
        Some(value) => Bytes::from(value),
        None => {
            let mut value = Vec::new();
            std::io::stdin().lock().read_to_end(&mut value).map_err(Failure::Input)?;
            value.into()
        }
    };
    let operation =
        Operation::Put(Put { key: args.key.into(), value, prev_kv: args.prev_kv, lease: args.lease });
    let done = operate(global, args.write, operation).await?;
    let OperationResult::Put { prev_kv } = done.result else { return Err(unexpected()) };
    if global.json {
        let mut answer = json!({ "revision": done.revision });
        if args.prev_kv {
            answer["prev_kv"] = prev_kv.map_or(Value::Null, |kv| json::key_value(&kv, true).into());
        }
        print_json(&answer)?;
    } else {
        print(b"OK")?;
        if let Some(kv) = prev_kv {
            print(&kv.value)?;
        }
    }
    Ok(ExitCode::SUCCESS)
}

pub(crate) async fn get(args: GetArgs, global: &GlobalArgs) -> Result<ExitCode, Failure> {
    let key = Bytes::from(args.key);
    let range = Range { revision: args.read.revision, ..Range::of(KeyRange::Key(key.clone())) };
    let result = reader(global, args.read)?.range(range, consistency(args.read)).await?;
    let found = result.kvs.first();
    if global.json {
        let mut object = found.map(|kv| json::key_value(kv, true)).unwrap_or_else(|| {
            let mut absent = serde_json::Map::new();
            json::insert_bytes(&mut absent, "key", &key);
            absent.insert("value".into(), Value::Null);
            absent
        });
        object.insert("revision".into(), result.revision.into());
        print_json(&object.into())?;
    } else if let Some(kv) = found {
        if args.raw { write(&[&kv.value]) } else { print(&kv.value) }?;
    }
    Ok(yes_if(found.is_some()))
}

fn consistency(read: ReadArgs) -> Consistency {
    if read.serializable { Consistency::Serializable } else { Consistency::Linearizable }
}

pub(crate) async fn del(args: DelArgs, global: &GlobalArgs) -> Result<ExitCode, Failure> {
    let range = key_range(Some(args.key), args.end, args.prefix);
    let operation = Operation::DeleteRange(DeleteRange { range, prev_kv: args.prev_kv });
    let done = operate(global, args.write, operation).await?;
    let OperationResult::Deleted { count, prev_kvs } = done.result else { return Err(unexpected()) };
    if global.json {
        let mut answer = json!({ "revision": done.revision, "deleted": count });
        if args.prev_kv {
            answer["prev_kvs"] = json::key_values(&prev_kvs, true);
        }
        print_json(&answer)?;
    } else {
        print(count.to_string().as_bytes())?;
        for kv in &prev_kvs {
            print(&[&*terminal::key(&kv.key), b"\t".as_slice(), &kv.value].concat())?;
        }
    }
    Ok(yes_if(count > 0))
}

pub(crate) fn key_range(start: Option<String>, end: Option<String>, prefix: bool) -> KeyRange {
    match (start, end) {
        (None, _) => KeyRange::Prefix(Bytes::new()),
        (Some(start), _) if prefix => KeyRange::Prefix(start.into()),
        (Some(start), Some(end)) => KeyRange::HalfOpen { start: start.into(), end: end.into() },
        (Some(key), None) => KeyRange::Key(key.into()),
    }
}

pub(crate) async fn range(args: RangeArgs, global: &GlobalArgs) -> Result<ExitCode, Failure> {
    let range = Range {
        revision: args.read.revision,
        limit: args.limit,
        keys_only: args.keys_only,
        count_only: args.count_only,
        ..Range::of(match (args.start, args.end, args.prefix) {
            (Some(start), None, false) => KeyRange::From(start.into()),
            (start, end, prefix) => key_range(start, end, prefix),
        })
    };
    let result = reader(global, args.read)?.range(range, consistency(args.read)).await?;
    if global.json {
        print_json(&json::range_result(&result, !args.keys_only))?;
    } else if args.count_only {
        print(result.count.to_string().as_bytes())?;
    } else {
        for kv in &result.kvs {
            let line = if args.keys_only {
                terminal::key(&kv.key).into_owned()
            } else {
                [&*terminal::key(&kv.key), b"\t".as_slice(), &kv.value].concat()
            };
            print(&line)?;
        }
    }
    Ok(yes_if(result.count > 0))
}

pub(crate) async fn txn(args: TxnArgs, global: &GlobalArgs) -> Result<ExitCode, Failure> {
    let mut input = Vec::new();
    std::io::stdin().lock().read_to_end(&mut input).map_err(Failure::Input)?;
    let text = kv::text::decode(&input).map_err(Failure::Input)?;
    let txn = json::parse_txn(&text).map_err(Failure::Definite)?;
    let done = operate(global, args.write, Operation::Txn(txn)).await?;
    let OperationResult::Txn { succeeded, results } = done.result else { return Err(unexpected()) };
    let results: Vec<_> = results.iter().map(json::txn_result).collect();
    if global.json {
        print_json(&json!({ "revision": done.revision, "succeeded": succeeded, "results": results }))?;
    } else {
        print(if succeeded { b"SUCCESS" } else { b"FAILURE" })?;
        for result in results {
            print_json(&result)?;
        }
    }
    Ok(yes_if(succeeded))
}

pub(crate) async fn compact(args: CompactArgs, global: &GlobalArgs) -> Result<ExitCode, Failure> {
    let operation = Operation::Compact { revision: args.revision };
    let done = operate(global, WriteArgs { exactly_once: false }, operation).await?;
    if global.json {
        print_json(&json!({ "revision": done.revision, "compacted": args.revision }))?;
    } else {
        print(format!("compacted to {}", args.revision).as_bytes())?;
    }
    Ok(ExitCode::SUCCESS)
}
