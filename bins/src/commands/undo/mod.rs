//! `raftkv undo`: shows how a prefix differs from an earlier state, and puts that state back.

mod target;

use std::io::IsTerminal;
use std::process::ExitCode;
use std::time::Duration;

use bytes::Bytes;
use indicatif::ProgressBar;
use kv::client::{Client, Consistency};
use kv::command::{KeyRange, KeyValue, Range, Revision};
use kv::undo::{self, Change, Outcome};
use serde_json::{Map, Value, json};

use super::{client, process_seed, yes_if};
use crate::cli::{GlobalArgs, UndoArgs};
use crate::failure::Failure;
use crate::output::{json::insert_bytes, print, print_json, terminal, time};
use target::Target;

const SESSION_TTL: Duration = Duration::from_secs(60);

pub(crate) async fn undo(args: UndoArgs, global: &GlobalArgs) -> Result<ExitCode, Failure> {
    let (client, prefix) = (client(global, process_seed())?, Bytes::from(args.prefix.clone()));
    let reading = ProgressBar::new_spinner().with_message("reading the keys");
    reading.enable_steady_tick(Duration::from_millis(200));
    let range = Range { revision: args.as_of, ..Range::of(KeyRange::Prefix(prefix.clone())) };
    let current = client.range(range, Consistency::Linearizable).await?;
    let Target { pairs, revision, unix_ms } = match (&args.from, args.to) {
        (Some(file), moment) => target::in_backup(file, &prefix, moment)?,
        (None, Some(moment)) => target::in_history(&client, global, &prefix, moment).await?,
        (None, None) => return Err(Failure::NotDone("give --to or --from".to_owned())),
    };
    let mut changes = undo::plan(current.kvs, pairs, &client.leases().await?.into_iter().collect());
    reading.finish_and_clear();
    let planned = count(&changes, Outcome::Planned);
    if !global.json {
        changes.iter().try_for_each(print_change)?;
        let at = unix_ms.map(|unix_ms| format!(" ({})", time(unix_ms))).unwrap_or_default();
        let of = if args.from.is_some() { " of the backup" } else { "" };
        print(format!("keys to put back to revision {revision}{at}{of}: {planned}").as_bytes())?;
    }
    let is_applied = args.yes || (planned > 0 && !args.dry_run && !global.json && confirms()?);
    if is_applied && planned > 0 {
        apply(&client, &mut changes, planned).await?;
    }
    if global.json {
        let changes: Vec<_> = changes.iter().map(json_change).collect();
        print_json(&json!({
            "to_revision": revision,
            "to_unix_ms": unix_ms,
            "as_of": current.revision,
            "applied": is_applied,
            "changes": changes,
        }))?;
    } else if planned > 0 {
        print_outcome(&changes, is_applied, current.revision)?;
    }
    Ok(yes_if(count(&changes, Outcome::ChangedMeanwhile) == 0))
}

fn count(changes: &[Change], outcome: Outcome) -> usize {
    changes.iter().filter(|change| change.outcome == outcome).count()
}

/// Asks, if somebody can answer.
fn confirms() -> Result<bool, Failure> {
    if !std::io::stdin().is_terminal() {
        return Ok(false);
    }
    eprint!("make these changes? [y/N] ");
    let answer = std::io::stdin().lines().next().transpose().map_err(Failure::Input)?;
    Ok(matches!(answer.unwrap_or_default().trim().to_lowercase().as_str(), "y" | "yes"))
}

async fn apply(client: &Client, changes: &mut [Change], planned: usize) -> Result<(), Failure> {
    let (session, bar) = (client.session(SESSION_TTL).await?, ProgressBar::new(planned as u64));
    let applied = undo::apply(&session, changes, |decided| bar.inc(decided as u64)).await;
    bar.finish_and_clear();
    let done = count(changes, Outcome::Done);
    match applied {
        Ok(()) => {
            // An unclosed session expires.
            let _ = session.close().await;
            Ok(())
        }
        Err(error) if done == 0 => Err(error.into()),
        Err(error) => Err(Failure::PartlyDone(format!(
            "{done} of {planned} keys were put back, then: {error}; repeat the command to continue"
        ))),
    }
}

const fn action(change: &Change) -> &'static str {
    match (&change.current, &change.target) {
        (_, None) => "delete",
        (None, Some(_)) => "create",
        (Some(_), Some(_)) => "update",
    }
}

fn print_line(action: &str, key: &[u8], remark: &str) -> Result<(), Failure> {
    print(&[action.as_bytes(), b"\t", &terminal::key(key), b"\t", remark.as_bytes()].concat())
}

fn print_change(change: &Change) -> Result<(), Failure> {
    let describe = |pair: &KeyValue| {
        let lease = pair.lease.map(|lease| format!(", lease {lease}")).unwrap_or_default();
        format!("{} bytes of revision {}{lease}", pair.value.len(), pair.mod_revision)
    };
    if change.outcome == Outcome::LeaseEnded {
        return print_line("skip", &change.key, "its lease has ended");
    }
    let pairs: Vec<_> = change.current.iter().chain(&change.target).map(describe).collect();
    print_line(action(change), &change.key, &pairs.join(" -> "))
}

fn print_outcome(changes: &[Change], is_applied: bool, as_of: Revision) -> Result<(), Failure> {
    if !is_applied {
        return print(
            format!("nothing was changed; for these changes, add: --yes --as-of {as_of}").as_bytes(),
        );
    }
    for change in changes.iter().filter(|change| change.outcome == Outcome::ChangedMeanwhile) {
        print_line("skip", &change.key, "it has changed meanwhile")?;
    }
    let done = count(changes, Outcome::Done);
    let line = format!(
        "keys put back: {done}, skipped: {}; to reverse this, use --to {as_of}",
        changes.len() - done
    );
    print(line.as_bytes())
}

fn json_change(change: &Change) -> Value {
    let outcome = match change.outcome {
        Outcome::Done => "done",
        Outcome::ChangedMeanwhile => "changed_meanwhile",
        Outcome::LeaseEnded => "lease_ended",
        _ => "planned",
    };
    let mut object = Map::new();
    insert_bytes(&mut object, "key", &change.key);
    object.extend([("action".to_owned(), action(change).into()), ("outcome".to_owned(), outcome.into())]);
    object.into()
}
