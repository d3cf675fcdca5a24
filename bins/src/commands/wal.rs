//! `raftkv wal inspect`: shows and verifies a node's log. Writes nothing.

use std::collections::BTreeSet;
use std::process::ExitCode;
use std::sync::Arc;

use raft::core::{Configuration, Entry, HardState, Index, LogId, NodeId, Payload};
use raft::datadir;
use raft::disk::{RealDisk, SharedDisk};
use raft::wal::{self, Inspection, SegmentInspection, WalError};
use serde_json::{Value, json};

use crate::cli::{GlobalArgs, InspectArgs, WalArgs, WalCommand};
use crate::commands::yes_if;
use crate::failure::Failure;
use crate::output::json::json_id;
use crate::output::{print, print_json};

pub(crate) fn wal(args: WalArgs, global: &GlobalArgs) -> Result<ExitCode, Failure> {
    let WalCommand::Inspect(InspectArgs { dir, entries, offline: _ }) = args.command;
    let disk: SharedDisk = Arc::new(RealDisk);
    let (logs, has_identity) = (dir.join(datadir::LOGS), dir.join(datadir::IDENTITY).exists());
    let dir = if logs.is_dir() { logs } else { dir };
    if !dir.is_dir() {
        return Err(Failure::NotDone(format!("there is no directory {}", dir.display())));
    }
    let seen = wal::inspect(&disk, &dir).map_err(|error| match error {
        WalError::Missing { .. } if !has_identity => Failure::NotDone(format!(
            "no log in {}; give a node's data directory, such as ./raftkv-data/n1",
            dir.display()
        )),
        error => Failure::NotDone(error.to_string()),
    })?;
    if global.json {
        print_json(&json(&seen, entries))?;
    } else {
        print(text(&seen, entries).as_bytes())?;
    }
    Ok(yes_if(seen.is_clean()))
}

fn last(seen: &Inspection) -> LogId {
    seen.entries.last().map_or(seen.prev, Entry::log_id)
}

fn id_json(id: LogId) -> Value {
    json!({ "term": id.term.0, "index": id.index.0 })
}

fn vote_json(hard_state: HardState) -> Value {
    json!({ "term": hard_state.term.0, "voted_for": hard_state.voted_for.map(|id| json_id(id.0)) })
}

fn configuration_json((index, configuration): &(Index, Configuration)) -> Value {
    let ids = |ids: &BTreeSet<NodeId>| ids.iter().map(|id| json_id(id.0)).collect::<Value>();
    json!({
        "index": index.0,
        "voters": ids(&configuration.voters),
        "voters_outgoing": ids(&configuration.voters_outgoing),
        "learners": ids(&configuration.learners),
    })
}

fn kind(payload: &Payload) -> (&'static str, usize) {
    match payload {
        Payload::Noop => ("noop", 0),
        Payload::Command(command) => ("command", command.len()),
        Payload::Configuration(_) => ("configuration", 0),
    }
}

fn json(seen: &Inspection, with_entries: bool) -> Value {
    let segment = |segment: &SegmentInspection| {
        let mut value = json!({
            "file": segment.path.display().to_string(),
            "sequence": segment.sequence,
            "bytes": segment.bytes,
            "live": segment.is_live,
        });
        match &segment.content {
            Err(reason) => value["error"] = json!(reason),
            Ok(content) => {
                value["origin"] = json!(content.is_origin);
                value["prev"] = id_json(content.prev);
                value["last"] = id_json(content.last);
                value["hard_state"] = vote_json(content.hard_state);
                value["configuration"] =
                    content.configuration.as_ref().map_or(Value::Null, configuration_json);
                value["lost"] = content.lost.map_or(Value::Null, id_json);
                let (entries, hard_states, marks) = content.records;
                value["records"] = json!({ "entries": entries, "hard_states": hard_states, "marks": marks });
                value["end"] = json!(content.end);
                value["synced"] = json!(content.synced);
            }
        }
        value
    };
    let mut value = json!({
        "clean": seen.is_clean(),
        "cluster": format!("{:032x}", seen.identity.cluster),
        "member": json_id(seen.identity.member.0),
        "incarnation": format!("{:016x}", seen.identity.incarnation),
        "hard_state": vote_json(seen.hard_state),
        "prev": id_json(seen.prev),
        "last": id_json(last(seen)),
        "damage": seen.fault.as_ref().map(|fault| json!({
            "file": fault.path.display().to_string(), "offset": fault.offset, "reason": fault.reason,
        })),
        "lost": seen.lost.map_or(Value::Null, id_json),
        "torn_bytes": seen.torn_bytes,
        "segments": seen.segments.iter().map(segment).collect::<Value>(),
    });
    if with_entries {
        let entry = |entry: &Entry| {
            let (kind, bytes) = kind(&entry.payload);
            json!({ "index": entry.index.0, "term": entry.term.0, "kind": kind, "bytes": bytes })
        };
        value["entries"] = seen.entries.iter().map(entry).collect();
    }
    value
}

/// `entries 1–24`, for the entries after `prev` up to `last`.
fn entries(prev: LogId, last: LogId) -> String {
    match last.index.0 - prev.index.0.min(last.index.0) {
        0 => format!("no entries after {}", prev.index),
        1 => format!("entry {}", last.index),
        _ => format!("entries {}–{}", prev.index.0 + 1, last.index),
    }
}

fn segment_text(segment: &SegmentInspection) -> String {
    let name = segment.path.file_name().unwrap_or_default().to_string_lossy();
    let state = if segment.is_live { "" } else { ", not part of the log" };
    match &segment.content {
        Err(reason) => format!("{name}{state}: {reason}"),
        Ok(content) => format!(
            "{name}{state}: {}, {} of {} bytes valid, at least {} synced",
            entries(content.prev, content.last),
            content.end,
            segment.bytes,
            content.synced
        ),
    }
}

fn text(seen: &Inspection, with_entries: bool) -> String {
    let HardState { term, voted_for, .. } = seen.hard_state;
    let vote = voted_for.map_or_else(|| "no vote".to_owned(), |id| format!("voted for {id}"));
    let mut lines = vec![
        format!("log of {}", seen.identity),
        format!("term {term}, {vote}, {}", entries(seen.prev, last(seen))),
    ];
    lines.extend(seen.segments.iter().map(segment_text));
    if with_entries {
        lines.extend(seen.entries.iter().map(|entry| {
            let (kind, bytes) = kind(&entry.payload);
            format!("  {}  {kind}, {bytes} bytes", entry.log_id())
        }));
    }
    if seen.torn_bytes > 0 {
        lines.push(format!(
            "a torn tail of about {} bytes: it was never acknowledged, and the next start cuts it off",
            seen.torn_bytes
        ));
    }
    if let Some(fault) = &seen.fault {
        lines.push(format!("DAMAGED: {} at offset {}: {}", fault.path.display(), fault.offset, fault.reason));
    }
    if let Some(lost) = seen.lost {
        lines.push(format!(
            "LOST: the entries up to {lost}; the node fetches them from the other members when it starts, and keeps what it has of \
             them for `raftkv recover`"
        ));
        if seen.fault.is_some() {
            lines.push("nothing is lost if the node's store has the entries of the damaged file".to_owned());
        }
    }
    lines.push(if seen.is_clean() { "clean".to_owned() } else { "not clean".to_owned() });
    lines.join("\n")
}
