//! `raftkv undo`: shows how a prefix differs from an earlier state, and puts that state back.

mod repetition;
mod state;
mod target;

use std::collections::BTreeSet;
use std::io::IsTerminal;
use std::process::ExitCode;
use std::time::Duration;

use bytes::Bytes;
use indicatif::ProgressBar;
use kv::client::{Client, ClientError, ClientReason};
use kv::command::{KeyRange, KeyValue, Refusal, Revision};
use kv::undo::{self, Change, Outcome};
use serde_json::{Map, Value, json};

use super::local::StopSignals;
use super::{client, process_seed, yes_if};
use crate::cli::{GlobalArgs, Moment, UndoArgs};
use crate::commands::snapshot::BackupFile;
use crate::failure::Failure;
use crate::output::{json::insert_bytes, print, print_json, terminal, time};
use repetition::Returns;
use target::{Source, Target};

const SESSION_TTL: Duration = Duration::from_secs(60);

/// The changes between two states, and what tells the same plan from any other.
struct Plan {
    prefix: Bytes,
    changes: Vec<Change>,
    as_of: Revision,
    to: Revision,
    to_unix_ms: Option<u64>,
    /// The keys whose values are damaged now.
    damaged: BTreeSet<Bytes>,
    /// Of the backup.
    source: Option<Source>,
    /// Why it may take back an earlier undo.
    suspicion: Option<String>,
}

impl Plan {
    /// The flags with which a later command has the same plan.
    fn flags(&self) -> String {
        format!("--to {} --yes --as-of {}", self.to, self.as_of)
    }

    fn warning(&self) -> Option<String> {
        let foreign = match self.source {
            Some(Source::Other(id)) => Some(format!(
                "the backup is of another cluster, {id}; that is right only if this cluster was restored or recovered from that one"
            )),
            _ => None,
        };
        foreign.into_iter().chain(self.suspicion.clone()).reduce(|first, second| format!("{first}; {second}"))
    }
}

pub(crate) async fn undo(args: UndoArgs, global: &GlobalArgs) -> Result<ExitCode, Failure> {
    let client = client(global, process_seed())?;
    let reading = ProgressBar::new_spinner().with_message("reading the keys");
    reading.enable_steady_tick(Duration::from_millis(200));
    let plan = plan(&client, &args, global).await;
    reading.finish_and_clear();
    let mut plan = plan?;
    let planned = count(&plan.changes, Outcome::Planned);
    if !global.json {
        plan.changes
            .iter()
            .try_for_each(|change| print_change(change, plan.damaged.contains(&change.key)))?;
        let at = plan.to_unix_ms.map(|unix_ms| format!(" ({})", time(unix_ms))).unwrap_or_default();
        let of = if args.from.is_some() { " of the backup" } else { "" };
        print(format!("keys to put back to revision {}{at}{of}: {planned}", plan.to).as_bytes())?;
    }

    if let Some(warning) = plan.warning() {
        if args.yes && plan.suspicion.is_some() {
            let advice = format!("nothing was changed; if you mean these changes, add: {}", plan.flags());
            return Err(Failure::NotDone(format!("{warning}; {advice}")));
        }
        eprintln!("warning: {warning}");
    }
    let is_applied = args.yes || (planned > 0 && !args.dry_run && !global.json && confirms()?);
    let was_skipped: Vec<bool> =
        plan.changes.iter().map(|change| change.outcome != Outcome::Planned).collect();
    if is_applied && planned > 0 {
        apply(&client, &mut plan, planned).await?;
    }
    if global.json {
        let changes: Vec<_> = plan.changes.iter().map(json_change).collect();
        print_json(&json!({
            "to_revision": plan.to,
            "to_unix_ms": plan.to_unix_ms,
            "as_of": plan.as_of,
            "applied": is_applied,
            "warning": plan.warning(),
            "changes": changes,
        }))?;
    } else if planned > 0 && is_applied {
        print_outcome(&plan, &was_skipped)?;
    } else if planned > 0 {
        let without = if args.dry_run { "leave out --dry-run, and " } else { "" };
        print(format!("nothing was changed; for these changes, {without}add: {}", plan.flags()).as_bytes())?;
    }
    Ok(yes_if(
        count(&plan.changes, Outcome::ChangedMeanwhile) + count(&plan.changes, Outcome::Impossible) == 0,
    ))
}

async fn plan(client: &Client, args: &UndoArgs, global: &GlobalArgs) -> Result<Plan, Failure> {
    if args.as_of.is_some() && matches!(args.to, Some(Moment::Ago { .. })) {
        return Err(Failure::NotDone(
            "with --as-of, give --to as the revision that the plan has named: an age means a later time now"
                .to_owned(),
        ));
    }
    let prefix = Bytes::from(args.prefix.clone());
    let current = match state::read(client, &prefix, args.as_of).await {
        Err(ClientError::NotDone(ClientReason::Refused(refusal @ Refusal::RevisionCompacted { .. }))) => {
            return Err(Failure::NotDone(format!("{refusal}; make a new plan, without --as-of")));
        }
        current => current?,
    };
    let mut returns = Returns::new(args.to, &current.pairs);
    let (Target { state: earlier, unix_ms }, source) = match (&args.from, args.to) {
        (Some(file), moment) => {
            let file = BackupFile::open(file, None)?;
            (
                target::in_backup(&file, &prefix, moment, returns.as_mut())?,
                target::source(&file, client, global).await,
            )
        }
        (None, Some(moment)) => {
            (target::in_history(client, global, &prefix, moment, returns.as_mut()).await?, None)
        }
        (None, None) => return Err(Failure::NotDone("give --to or --from".to_owned())),
    };
    let (as_of, to) = (current.revision, earlier.revision);
    // The revisions of another cluster say nothing about the order.
    if args.as_of.is_some() && as_of < to && (args.from.is_none() || source == Some(Source::Own)) {
        return Err(Failure::NotDone(format!(
            "--as-of {as_of} is before revision {to}, to which the keys would be put back; --to is the earlier revision, and --as-of \
             the later one"
        )));
    }
    let mut changes = undo::plan(current.pairs, earlier.pairs, &client.leases().await?.into_iter().collect());
    for change in
        changes.iter_mut().filter(|it| it.outcome == Outcome::Planned && earlier.damaged.contains(&it.key))
    {
        change.give_up("its earlier value is damaged; a backup may have it".to_owned());
    }
    let suspicion = returns.and_then(|returns| returns.suspicion(&changes));
    Ok(Plan { prefix, changes, as_of, to, to_unix_ms: unix_ms, damaged: current.damaged, source, suspicion })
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

async fn apply(client: &Client, plan: &mut Plan, planned: usize) -> Result<(), Failure> {
    let (mut signals, session) = (StopSignals::new()?, client.session(SESSION_TTL).await?);
    // Said first, because the process may be killed.
    let advice = format!("to continue with the same plan, add: {}", plan.flags());
    eprintln!("if this is interrupted: {advice}");
    let (bar, seen) = (ProgressBar::new(planned as u64), (KeyRange::Prefix(plan.prefix.clone()), plan.as_of));
    let applying =
        undo::apply_since((client, &session), seen, &mut plan.changes, |decided| bar.inc(decided as u64));
    let ended = tokio::select! {
        biased;
        () = signals.next() => None,
        applied = Box::pin(applying) => Some(applied),
    };
    bar.finish_and_clear();
    let done = count(&plan.changes, Outcome::Done);
    let cause = match ended {
        Some(Ok(())) => {
            // An unclosed session expires.
            let _ = session.close().await;
            return Ok(());
        }
        Some(Err(error @ ClientError::NotDone(_))) if done == 0 => return Err(error.into()),
        Some(Err(error)) => error.to_string(),
        None => "the command was interrupted".to_owned(),
    };
    Err(Failure::PartlyDone(format!(
        "at least {done} of {planned} keys were put back, then: {cause}; {advice}; to reverse it, check the plan of --to {}",
        plan.as_of
    )))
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

fn print_change(change: &Change, is_damaged: bool) -> Result<(), Failure> {
    let describe = |pair: &KeyValue, is_damaged: bool| {
        let lease = pair.lease.map(|lease| format!(", lease {lease}")).unwrap_or_default();
        let value =
            if is_damaged { "a damaged value".to_owned() } else { format!("{} bytes", pair.value.len()) };
        format!("{value} of revision {}{lease}", pair.mod_revision)
    };
    if let Some(why) = why_skipped(change) {
        return print_line("skip", &change.key, why);
    }
    let current = change.current.iter().map(|pair| describe(pair, is_damaged));
    let pairs: Vec<_> = current.chain(change.target.iter().map(|pair| describe(pair, false))).collect();
    print_line(action(change), &change.key, &pairs.join(" -> "))
}

fn why_skipped(change: &Change) -> Option<&str> {
    match change.outcome {
        Outcome::LeaseEnded => Some("its lease has ended"),
        Outcome::ChangedMeanwhile => Some("it has changed meanwhile"),
        _ => change.obstacle.as_deref(),
    }
}

/// Names the skipped keys that the plan has not named so.
fn print_outcome(Plan { changes, .. }: &Plan, was_skipped: &[bool]) -> Result<(), Failure> {
    for (change, _) in changes.iter().zip(was_skipped).filter(|(_, was_skipped)| !**was_skipped) {
        why_skipped(change).map_or(Ok(()), |why| print_line("skip", &change.key, why))?;
    }
    let (done, back) = (count(changes, Outcome::Done), changes.iter().filter(|it| was_back(it)).count());
    let mut line = format!("keys put back: {}, skipped: {}", done - back, changes.len() - done);
    if back > 0 {
        line.push_str(&format!(", back already: {back}"));
    }
    let revisions: BTreeSet<Revision> = changes.iter().filter_map(|change| change.revision).collect();
    if let (Some(first), Some(last)) = (revisions.first(), revisions.last()) {
        if last - first >= revisions.len() as u64 {
            line.push_str("; others have written in between, so check the plan of a reversal");
        }
        line.push_str(&format!("; to reverse this, use --to {} --as-of {last}", first - 1));
    }
    print(line.as_bytes())
}

fn was_back(change: &Change) -> bool {
    change.outcome == Outcome::Done && change.revision.is_none()
}

fn json_change(change: &Change) -> Value {
    let outcome = match change.outcome {
        Outcome::Done => "done",
        Outcome::ChangedMeanwhile => "changed_meanwhile",
        Outcome::LeaseEnded => "lease_ended",
        Outcome::Impossible => "impossible",
        _ => "planned",
    };
    let mut object = Map::new();
    insert_bytes(&mut object, "key", &change.key);
    object.extend([("action".to_owned(), action(change).into()), ("outcome".to_owned(), outcome.into())]);
    object.extend(change.obstacle.clone().map(|obstacle| ("obstacle".to_owned(), obstacle.into())));
    object.extend(change.revision.map(|revision| ("revision".to_owned(), revision.into())));
    object.extend(was_back(change).then(|| ("back_already".to_owned(), true.into())));
    object.into()
}
