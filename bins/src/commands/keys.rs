//! The commands that read and change keys: each sends one request, prints the answer and returns its exit code.

use std::io::Read;
use std::process::ExitCode;
use std::time::Duration;

use bytes::Bytes;
use kv::client::{Client, ClientOptions, Consistency, Done, Writer};
use kv::command::{DeleteRange, KeyRange, Operation, OperationResult, Put, Range};
use serde_json::{Value, json};

use super::answers::refuse_two_clusters;
use super::{REFUSED_TIMEOUT, client, client_with, process_seed, yes_if};
use crate::cli::{
    CompactArgs, DelArgs, GetArgs, GlobalArgs, PutArgs, RangeArgs, ReadArgs, TxnArgs, WriteArgs,
};
use crate::failure::Failure;
use crate::output::{json, print, print_json, terminal, write};

/// How long the session of a command lives if it is not closed.
const SESSION_TTL: Duration = Duration::from_secs(30);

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
    Failure::NotDone("the node's answer does not match the request".to_owned())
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
    let txn = json::parse_txn(&text).map_err(Failure::NotDone)?;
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
    refuse_two_clusters(global).await?;
    let operation = Operation::Compact { revision: args.revision };
    let done = operate(global, WriteArgs { exactly_once: false }, operation).await?;
    if global.json {
        print_json(&json!({ "revision": done.revision, "compacted": args.revision }))?;
    } else {
        print(format!("compacted to {}", args.revision).as_bytes())?;
    }
    Ok(ExitCode::SUCCESS)
}
