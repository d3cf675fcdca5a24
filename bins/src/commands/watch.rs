//! `raftkv watch`: prints changes as they happen.

use std::process::ExitCode;

use kv::client::Client;
use kv::watch::{WatchEvent, WatchRequest};
use serde_json::{Map, Value};

use crate::cli::{GlobalArgs, WatchArgs};
use crate::commands::keys::key_range;
use crate::commands::login;
use crate::commands::{client, is_outage, process_seed};
use crate::failure::Failure;
use crate::output::json::{insert_bytes, key_value};
use crate::output::terminal;
use crate::output::{print, print_json};

pub(crate) async fn watch(args: WatchArgs, global: &GlobalArgs) -> Result<ExitCode, Failure> {
    let client: Client = client(global, process_seed())?;
    let request = WatchRequest {
        from: args.from_revision,
        prev_kv: args.prev_kv,
        ..WatchRequest::new(key_range(args.key, args.end, args.prefix))
    };
    let mut watch = client.watch(request.clone()).await?;
    let mut left = args.limit.unwrap_or(u64::MAX);
    while left > 0 {
        let events = match watch.next().await {
            Ok(events) => events,
            Err(error) if is_outage(&error) => {
                tracing::warn!(%error, "no node answers; the watch continues when one does");
                continue;
            }
            Err(error) if login::has_ended(&error) => {
                let rest = WatchRequest { from: Some(watch.next_revision()), ..request.clone() };
                watch = login::new_client(global).await?.watch(rest).await?;
                continue;
            }
            Err(error) => return Err(error.into()),
        };
        for event in events.iter().take(usize::try_from(left).unwrap_or(usize::MAX)) {
            left -= 1;
            if global.json { print_json(&event_json(event)) } else { print(&event_text(event)) }?;
        }
    }
    Ok(ExitCode::SUCCESS)
}

/// The fields of an event, separated by tabs.
fn event_text(event: &WatchEvent) -> Vec<u8> {
    let key = terminal::key(&event.kv.key);
    let mut fields: Vec<&[u8]> =
        if event.is_deletion() { vec![b"delete", &key] } else { vec![b"put", &key, &event.kv.value] };
    fields.extend(event.prev_kv.as_ref().map(|kv| kv.value.as_ref()));
    fields.join(&b'\t')
}

fn event_json(event: &WatchEvent) -> Value {
    let mut object = Map::new();
    object.insert("revision".into(), event.kv.mod_revision.into());
    if event.is_deletion() {
        object.insert("event".into(), "delete".into());
        insert_bytes(&mut object, "key", &event.kv.key);
    } else {
        object.insert("event".into(), "put".into());
        object.insert("kv".into(), key_value(&event.kv, true).into());
    }
    if let Some(kv) = &event.prev_kv {
        object.insert("prev_kv".into(), key_value(kv, true).into());
    }
    object.into()
}
