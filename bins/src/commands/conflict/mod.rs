//! `raftkv conflict`: compares the keys of a stopped member with those of the other side, and says how to go on with either.

mod side;

use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::process::ExitCode;

use bytes::Bytes;
use kv::command::Revision;
use raft::disk::RealDisk;
use raft::identity::{self, ClusterId};
use raft::lifecycle::{HOLD_FILE, Hold};
use serde_json::{Map, Value, json};

use super::answers::ask_all;
use super::recover::throttled;
use super::{client, condition, process_seed, upgrade, yes_if};
use crate::cli::{ConflictArgs, GlobalArgs};
use crate::failure::Failure;
use crate::output::table::aligned;
use crate::output::{json::insert_bytes, print, print_json, terminal};
use side::{Side, Version};

/// The versions that one side has and the other lacks.
#[derive(Default)]
struct Surplus {
    keys: u64,
    /// The lowest and the highest of their revisions.
    revisions: Option<(Revision, Revision)>,
}

/// What one side has of a key: the revision, and the size of the value unless that is damaged.
type Has = Option<(Revision, Option<usize>)>;

#[derive(Default)]
struct Comparison {
    equal: u64,
    different: u64,
    /// Here and there.
    surplus: [Surplus; 2],
    /// The first keys that differ.
    shown: Vec<(Bytes, [Has; 2])>,
}

pub(crate) async fn conflict(args: &ConflictArgs, global: &GlobalArgs) -> Result<ExitCode, Failure> {
    let temp_dir = args.temp_dir.as_deref();
    args.other.iter().try_for_each(|other| expect_different(&args.dir, other))?;
    let here = Side::of_directory(&args.dir, temp_dir)?;
    let (there, place, cluster) = match &args.other {
        Some(dir) => {
            let side = Side::of_directory(dir, temp_dir)?;
            let cluster = side.cluster();
            (side, dir.display().to_string(), cluster)
        }
        None => {
            expect_one_cluster(global).await?;
            let client = client(global, process_seed())?;
            let conditions =
                condition::conditions(&ask_all(&client, &global.endpoints).await, global).await?;
            (Side::of_cluster(client).await?, global.endpoints.join(","), condition::cluster_of(&conditions))
        }
    };
    let places = [(args.dir.display().to_string(), here.cluster()), (place, cluster)];
    let (revisions, is_recovered) = ([here.revision, there.revision], here.is_recovered());
    let hold = hold(&args.dir);
    if let Some(hold) = hold.as_ref().filter(|it| !it.addresses.is_empty() && places[0].1 == places[1].1) {
        let (place, reason) = (&places[1].0, terminal::cell(hold.reason.as_bytes()));
        return Err(Failure::NotDone(format!(
            "{place} is on the same side as this member; give the endpoints or a directory of the other side: {reason}"
        )));
    }
    let comparison = compare([here, there], args.limit).await?;
    if global.json {
        let side = |at: usize| {
            let (Surplus { keys, revisions: span }, (place, cluster)) =
                (&comparison.surplus[at], &places[at]);
            json!({
                "place": place,
                "cluster": cluster.map(|it| ClusterId(it).to_string()),
                "revision": revisions[at],
                "own_keys": keys,
                "own_revisions": span,
            })
        };
        print_json(&json!({
            "reason": hold.map(|hold| hold.reason),
            "here": side(0),
            "there": side(1),
            "equal_keys": comparison.equal,
            "different_keys": comparison.different,
            "keys": comparison.shown.iter().map(json_key).collect::<Value>(),
        }))?;
    } else {
        let side = |(at, name): (usize, &str)| {
            let (place, cluster) = &places[at];
            let cluster = cluster.map(|it| format!("cluster {} ", ClusterId(it))).unwrap_or_default();
            vec![name.to_owned(), format!("{place}: {cluster}at revision {}", revisions[at])]
        };
        let reason =
            hold.iter().map(|hold| vec!["stopped".to_owned(), terminal::cell(hold.reason.as_bytes())]);
        let head: Vec<_> = reason.chain(["here", "there"].into_iter().enumerate().map(side)).collect();
        let situation =
            Situation { differs: comparison.different > 0, is_held: hold.is_some(), is_recovered };
        print(
            format!("{}\n{}\n{}", aligned(&head), text(&comparison), advice(&args.dir, situation)).as_bytes(),
        )?;
    }
    Ok(yes_if(comparison.different == 0))
}

fn expect_different(dir: &Path, other: &Path) -> Result<(), Failure> {
    let inode = |path: &Path| path.metadata().ok().map(|found| (found.dev(), found.ino()));
    if inode(dir).is_some() && inode(dir) == inode(other) {
        return Err(Failure::NotDone(format!(
            "{} and {} are the same directory; give that of a member of the other side, or only one and its --endpoints",
            dir.display(),
            other.display()
        )));
    }
    Ok(())
}

/// A client would read from any of them.
async fn expect_one_cluster(global: &GlobalArgs) -> Result<(), Failure> {
    let found = upgrade::clusters(&global.endpoints, global).await?;
    let Some([(a, _), (b, _)]) = found.array_windows().find(|[a, b]| a.1.cluster_id != b.1.cluster_id) else {
        return Ok(());
    };
    Err(Failure::NotDone(format!(
        "{a} and {b} are in different clusters; give the --endpoints of one of them at a time"
    )))
}

fn hold(dir: &Path) -> Option<Hold> {
    Hold::load(&RealDisk, dir, identity::load(&RealDisk, dir).ok()??.incarnation).ok()?
}

async fn compare(mut sides: [Side; 2], limit: usize) -> Result<Comparison, Failure> {
    let (mut comparison, mut progress) = (Comparison::default(), throttled(|step| eprintln!("{step}")));
    while let Some(key) = [sides[0].peek().await?, sides[1].peek().await?].into_iter().flatten().min() {
        progress(format_args!("compared {} keys", comparison.equal + comparison.different));
        let versions = sides.each_mut().map(|side| side.take(&key));
        if let [Some(here), Some(there)] = &versions
            && here.revision == there.revision
            && here.value.is_some()
            && here.value == there.value
        {
            comparison.equal += 1;
            continue;
        }
        comparison.different += 1;
        for (surplus, version) in comparison.surplus.iter_mut().zip(&versions) {
            let Some(Version { revision, .. }) = *version else { continue };
            let (first, last) = surplus.revisions.unwrap_or((revision, revision));
            *surplus = Surplus {
                keys: surplus.keys + 1,
                revisions: Some((first.min(revision), last.max(revision))),
            };
        }
        if limit == 0 || comparison.shown.len() < limit {
            comparison.shown.push((
                key,
                versions.map(|it| it.map(|it| (it.revision, it.value.map(|value| value.bytes)))),
            ));
        }
    }
    Ok(comparison)
}

fn text(comparison: &Comparison) -> String {
    let cell = |has: Has| match has {
        None => "absent".to_owned(),
        Some((revision, None)) => format!("revision {revision}, damaged"),
        Some((revision, Some(bytes))) => format!("revision {revision}, {bytes} bytes"),
    };
    let row = |(key, [here, there]): &(Bytes, [Has; 2])| vec![terminal::cell(key), cell(*here), cell(*there)];
    let head = ["key", "here", "there"].map(str::to_owned).to_vec();
    let rows: Vec<_> = [head].into_iter().chain(comparison.shown.iter().map(row)).collect();
    let table = match comparison.different - comparison.shown.len() as u64 {
        _ if comparison.different == 0 => String::new(),
        0 => format!("{}\n", aligned(&rows)),
        more => format!("{}and {more} more; --limit 0 shows all\n\n", aligned(&rows)),
    };
    let line = |(name, surplus): (&str, &Surplus)| {
        let span = surplus.revisions.map(|(first, last)| format!(", of revisions {first} to {last}"));
        vec![name.to_owned(), format!("{}{}", surplus.keys, span.unwrap_or_default())]
    };
    let own = ["versions only here", "versions only there"].into_iter().zip(&comparison.surplus).map(line);
    let counts: Vec<_> =
        [vec!["equal keys".to_owned(), comparison.equal.to_string()]].into_iter().chain(own).collect();
    table + &aligned(&counts)
}

/// What decides the advice.
#[derive(Clone, Copy)]
struct Situation {
    differs: bool,
    /// Whether a conflict keeps the member stopped.
    is_held: bool,
    /// Whether the member was recovered and has never started. It cannot be recovered again.
    is_recovered: bool,
}

/// How a site becomes a standby. With any of the flags to remove, it would take writes, or form no cluster.
const AS_STANDBY: &str = "Start the emptied members with the same list of members, which names only their site, and with the other \
    site as --source. First remove --restore, --cluster-id, --guard-backups, --join, --initial-cluster-state existing, \
    --force-new-cluster and --root-password-file, also from their configuration files and environment.";

const RESTART_CLIENTS: &str = "Either way, restart the clients of the side that you give up. The side that you keep may reuse revisions \
    that they have seen, and their watches would then skip writes without an error.";

fn advice(dir: &Path, Situation { differs, is_held, is_recovered }: Situation) -> String {
    let file = dir.join(HOLD_FILE);
    let (file, dir) = (file.display(), dir.display());
    let finding = if differs {
        "An absent key may have been deleted on that side"
    } else {
        "Both sides have the same keys"
    };
    let mut lines = vec![format!("Nothing was changed. {finding}. Leases and users are not compared.")];
    if differs || is_held {
        lines.push(format!(
            "To go on with the data there: move the files in {dir} elsewhere. Repeat the writes that you still need. Then:\n\
             - If the files are a copy of a member that still runs, change no member.\n\
             - If one side is a promoted standby of the other, change no member. Stop all members of this site, and move their \
             files elsewhere. {AS_STANDBY}\n\
             - Otherwise, with self-healing, start this member, and correct its --cluster-id if it has one. Without self-healing, remove the member if it is still listed and does not answer, and add a new one."
        ));
    }
    if differs {
        let first = if is_held {
            format!("delete {file} and the same file of the other members of this side, and ")
        } else {
            String::new()
        };
        let start = if is_recovered {
            format!("Then {first}start the members of this side. This one is recovered already.")
        } else {
            format!(
                "Then {first}start the members of this side. If this one still stops, or its side has no majority, stop them again, and \
                 first run `raftkv recover {dir} --apply`, with the directories of all members of this side."
            )
        };
        lines.push(format!(
            "To go on with the data here: stop all members of the other side, and move their files elsewhere. If you have moved this \
             side's files: stop the members that replaced them, move those members' files elsewhere, put the old files and settings back, and use the \
             original paths below. {start} Then bring back the emptied members:\n\
             - If one side is a promoted standby of the other, change no member. {AS_STANDBY}\n\
             - Otherwise, with self-healing, start them. Without it, remove those that are still listed and do not answer, and add new ones."
        ));
        lines.push(RESTART_CLIENTS.to_owned());
    }
    if is_held {
        lines.push(format!("If all members of the other side are gone for good, delete {file} and start this member. Never do that with a copy of a \
             member's directory while another member of its cluster is left: together they could lose acknowledged writes."));
    }
    lines.join("\n")
}

fn json_key((key, sides): &(Bytes, [Has; 2])) -> Value {
    let mut object = Map::new();
    insert_bytes(&mut object, "key", key);
    for (name, has) in ["here", "there"].into_iter().zip(sides) {
        object.insert(
            name.to_owned(),
            json!(has.map(|(revision, bytes)| json!({"revision": revision, "bytes": bytes}))),
        );
    }
    object.into()
}
