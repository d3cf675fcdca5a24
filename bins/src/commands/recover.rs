//! `raftkv recover`: makes a new cluster from the data directories that are left after a majority was lost.

use std::fmt;
use std::io::Read;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use kv::recovery::{DataDir, Plan, Point, Recovery, RecoveryError, SurvivorReport};
use kv::state_machine::KvOptions;
use kv::store::{SledOptions, StoreKind};
use raft::clock::{Clock, RealClock};
use raft::core::NodeId;
use raft::datadir;
use raft::disk::{Disk, RealDisk};
use raft::formation::Inquirer;
use raft::identity::ClusterId;
use raft::lifecycle::Objection;
use raft::supervisor::opponents;
use raft::transport::PeerOptions;
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::cli::RecoverArgs;
use crate::commands::temporary::{exit_at_panic, remove_abandoned, temporary_dir};
use crate::failure::{Failure, NOT_DONE};
use crate::net::{NodeNet, PeerNet};
use crate::output::json::{damaged_version, json_id};
use crate::output::table::aligned;
use crate::output::{print, print_json};

const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);

/// The directory as `raftkv serve` lays it out.
pub(crate) fn data_dir(path: &Path) -> DataDir {
    let store = path.join(datadir::STORE);
    let kv = KvOptions::new(&store, StoreKind::Sled(SledOptions::new(&store)));
    DataDir::new(Arc::new(RealDisk), path.to_owned(), kv).with_panic_handler(|message| {
        eprintln!("raftkv: {message}");
        exit_at_panic(NOT_DONE)
    })
}

/// Passes on a step of long work now and then.
pub(crate) fn throttled(show: impl Fn(fmt::Arguments<'_>)) -> impl FnMut(fmt::Arguments<'_>) {
    let mut next = RealClock.now() + PROGRESS_INTERVAL;
    move |step| {
        if RealClock.now() >= next {
            next = RealClock.now() + PROGRESS_INTERVAL;
            show(step);
        }
    }
}

pub(crate) fn expect_dir(dir: &Path) -> Result<(), Failure> {
    let found = std::fs::metadata(dir);
    found.map_err(|error| Failure::NotDone(format!("{}: {error}; check the path", dir.display())))?;
    // Without memory or permission, intact files would look damaged.
    crate::config::check_address_space()?;
    crate::owner::expect_readable(dir)?;
    crate::owner::create_lock_for_owner(dir);
    mention_quarantines(dir);
    Ok(())
}

/// A member that has quarantined its files looks empty until it has joined again. They may be the last copy of the data.
fn mention_quarantines(dir: &Path) {
    for name in RealDisk.list(dir).unwrap_or_default() {
        if datadir::is_quarantine(&name) {
            eprintln!(
                "{} has this member's earlier files, which are not read. If no member has newer data, give that folder instead",
                dir.join(name).display()
            );
        }
    }
}

/// The data directory for a recovery, and the directory of its temporary store if that is elsewhere. With small values, a disk that
/// is half full has no room for that store, so it goes to the system's temporary directory.
pub(crate) fn dir_to_recover(
    path: &Path,
    temp_dir: Option<&Path>,
    warn: fn(&str),
) -> Result<(DataDir, Option<TempDir>), Failure> {
    let mut dir = data_dir(path);
    let temporary = match temp_dir {
        Some(parent) => Some(temporary_dir(parent)?),
        None => room_elsewhere(path, kv::internal::temporary_store_bytes(&dir), warn),
    };
    if let Some(temporary) = &temporary {
        dir = dir.with_temporary_dir(temporary.path().to_owned());
    }
    Ok((dir, temporary))
}

/// A directory in `TMPDIR` for a temporary store of this size, if that is needed and helps.
fn room_elsewhere(data_dir: &Path, store_bytes: u64, warn: fn(&str)) -> Option<TempDir> {
    let parent = std::env::temp_dir();
    // The copy of an attempt that was killed may take the room for this one.
    remove_abandoned(&parent);
    // The new state is about as large as the store. The margin is for the entries that are only in the log.
    let needed_bytes = store_bytes + store_bytes / 4;
    if RealDisk.free_bytes(data_dir).ok()? >= 2 * needed_bytes {
        return None;
    }
    let device = |path: &Path| path.metadata().map(|found| found.dev()).ok();
    let has_room = device(&parent) != device(data_dir)
        && RealDisk.free_bytes(&parent).is_ok_and(|free| free >= needed_bytes);
    if has_room && let Ok(dir) = temporary_dir(&parent) {
        return Some(dir);
    }
    warn(&format!(
        "disk space is short, but a recovery would keep its temporary store in {}: TMPDIR ({}) is no writable directory with {} MiB free on another disk",
        data_dir.display(),
        parent.display(),
        needed_bytes.div_ceil(1 << 20)
    ));
    None
}

pub(crate) fn failed(error: RecoveryError) -> Failure {
    let advice = if error.is_lack_of_space() {
        "; make space there. A --temp-dir on another disk takes the rebuilt store, but not large values: those need up to the size of `logs`"
    } else {
        ""
    };
    Failure::NotDone(format!("{error}{advice}"))
}

pub(crate) async fn recover(args: &RecoverArgs, as_json: bool) -> Result<ExitCode, Failure> {
    let (mut dirs, mut temporary) = (Vec::new(), Vec::new());
    for path in &args.dirs {
        expect_dir(path)?;
        let (dir, own) = dir_to_recover(path, args.temp_dir.as_deref(), |line| eprintln!("{line}"))?;
        dirs.push(dir);
        temporary.extend(own);
    }
    let mut progress = throttled(|step| eprintln!("{step}"));
    let mut recovery = Recovery::prepare(&dirs, &mut progress).map_err(failed)?;
    let plan = recovery.plan().clone();
    if !as_json {
        print(text(&plan).as_bytes())?;
    }
    if let Some(link) = datadir::linked_folder(&RealDisk, chosen_dir(&plan))
        && !args.apply
    {
        eprintln!("{} is a symbolic link; before --apply, replace it by a copy of its files", link.display());
    }
    let mut cluster = None;
    if args.apply {
        let (mut seed, dir) = ([0; 8], chosen_dir(&plan));
        if args.accept_loss {
            recovery.accept_loss();
        } else if plan.has_loss() {
            return Err(Failure::NotDone(format!(
                "{}; give the directories of more survivors, or add --accept-loss to go on without them",
                RecoveryError::Loss
            )));
        }
        expect_owner(dir)?;
        crate::owner::expect_writable(dir)?;
        expect_majority_lost(&plan).await?;
        let drawn = std::fs::File::open("/dev/urandom").and_then(|mut file| file.read_exact(&mut seed));
        drawn.map_err(|error| Failure::NotDone(format!("cannot draw a random number: {error}")))?;
        let applied = recovery.apply(u64::from_le_bytes(seed), &mut progress);
        cluster = Some(ClusterId(applied.map_err(|error| failed_to_apply(error, &plan))?));
    }
    let member = plan.chosen.0;
    let dir = place_to_start(chosen_dir(&plan));
    match cluster {
        _ if as_json => print_json(&json(&plan, cluster))?,
        None if plan.has_loss() => print(b"Nothing was changed. To carry this out, add --apply and --accept-loss.")?,
        None => print(b"Nothing was changed. To carry this out, add --apply.")?,
        Some(cluster) => print(
            format!(
                "Recovered as cluster {cluster}. Make sure that the old cluster has no majority: this member stops \
                 the old ones when it reaches them. Start member {member} on {dir} with its usual settings. Then add the others \
                 as new members, with empty data directories. Keep their old files: they may have writes that this cluster \
                 lacks."
            )
            .as_bytes(),
        )?,
    }
    Ok(ExitCode::SUCCESS)
}

/// The new identity commits a recovery. An error after that does not undo it.
fn failed_to_apply(error: RecoveryError, plan: &Plan) -> Failure {
    let error = failed(error);
    let identity = raft::identity::load(&RealDisk, chosen_dir(plan)).ok().flatten();
    match identity.and_then(|identity| identity.cluster) {
        Some(record) if record.cluster != plan.cluster => Failure::PartlyDone(format!(
            "{error}; but the directory already belongs to the new cluster {}: correct that, and start its member, which completes the recovery",
            ClusterId(record.cluster)
        )),
        _ => Failure::NotDone(format!("{error}; no data is lost: correct that, and run this again")),
    }
}

/// The recovered member would stop a cluster that works. This command has no certificate, so members with TLS must be stopped.
async fn expect_majority_lost(plan: &Plan) -> Result<(), Failure> {
    let peers = Arc::new(PeerNet { net: NodeNet::default(), uses_tls: false });
    let inquirer = Inquirer::new(Arc::new(RealClock), peers, PeerOptions::default());
    let preflight = kv::internal::preflight(plan).also_at(&opponents(&RealDisk, chosen_dir(plan))).at_once();
    let Some((objection, _)) = preflight.run(&RealClock, &inquirer).await else { return Ok(()) };
    let advice = match objection {
        Objection::Led { .. } => {
            "start the stopped ones as usual. If they cannot run, stop all members, and give all of their directories"
        }
        Objection::Majority { .. } => {
            "start the stopped ones as usual. If they cannot run, or elect no leader, stop all members, and give all of their directories"
        }
        Objection::SurvivorAhead { .. } => "stop it, and give its directory too",
        Objection::Unidentified { address, .. } => {
            return Err(Failure::NotDone(format!(
                "a node at {address} cannot be asked, because this command has no certificate, and may belong to a majority. Nothing was \
                 changed; stop all members first"
            )));
        }
        _ => {
            "`raftkv conflict` compares this directory with the other side, and says how to go on with either"
        }
    };
    Err(Failure::NotDone(format!("{objection}, so nothing was changed; {advice}")))
}

fn chosen_dir(plan: &Plan) -> &Path {
    let chosen = plan.survivors.iter().find(|survivor| survivor.member == plan.chosen);
    chosen.map_or(Path::new(""), |survivor| &survivor.path)
}

fn is_quarantine(dir: &Path) -> bool {
    let dir = dir.canonicalize().unwrap_or_default();
    dir.file_name().is_some_and(|name| datadir::is_quarantine(&name.to_string_lossy()))
}

/// The manual allows deleting a folder `removed-ID`, so no member should run in one.
fn place_to_start(dir: &Path) -> String {
    if is_quarantine(dir) {
        return format!("an empty data directory, into which you move the content of {},", dir.display());
    }
    dir.display().to_string()
}

/// Whether the survivors have every acknowledged write. A cluster has gone on after it quarantined a folder, so such a one proves nothing.
fn is_complete(plan: &Plan) -> bool {
    plan.is_complete && !plan.survivors.iter().any(|survivor| is_quarantine(&survivor.path))
}

/// With `sudo`, the new files would belong to root, and the member could not start.
fn expect_owner(dir: &Path) -> Result<(), Failure> {
    match std::fs::metadata(dir.join(raft::identity::IDENTITY_FILE)).map(|found| found.uid()) {
        Ok(owner) if owner != 0 && rustix::process::geteuid().is_root() => Err(Failure::NotDone(format!(
            "the files in {} belong to user {owner}, who could not use the new ones; run this as that user (sudo -u \
             '#{owner}')",
            dir.display()
        ))),
        _ => Ok(()),
    }
}

fn text(plan: &Plan) -> String {
    let role = |member| match &plan.configuration {
        configuration if configuration.is_voter(member) => "voter",
        configuration if configuration.contains(member) => "learner",
        _ => "none",
    };
    let row = |SurvivorReport { member, path, last, .. }: &SurvivorReport| {
        let last =
            last.map_or("unreadable".to_owned(), |last| format!("{} (term {})", last.index, last.term));
        vec![member.0.to_string(), role(*member).to_owned(), last, path.display().to_string()]
    };
    let head = ["member", "role", "last entry", "directory"].map(str::to_owned).to_vec();
    let survivors: Vec<_> = [head].into_iter().chain(plan.survivors.iter().map(row)).collect();
    let findings: Vec<_> =
        describe(plan).into_iter().map(|(topic, text)| vec![topic.to_owned(), text]).collect();
    format!("{}\n{}", aligned(&survivors), aligned(&findings))
}

fn list(ids: impl IntoIterator<Item = NodeId>) -> String {
    ids.into_iter().map(|id| id.0.to_string()).collect::<Vec<_>>().join(", ")
}

/// The voters whose directories are not among the survivors.
fn absent_voters(plan: &Plan) -> Vec<NodeId> {
    let is_absent = |id: &NodeId| plan.survivors.iter().all(|survivor| survivor.member != *id);
    plan.configuration
        .members()
        .into_iter()
        .filter(|id| plan.configuration.is_voter(*id) && is_absent(id))
        .collect()
}

/// The plan, as topics and sentences.
pub(crate) fn describe(plan: &Plan) -> Vec<(&'static str, String)> {
    let (safe, last, absent) = (plan.safe.revision, plan.last.revision, absent_voters(plan));
    let mut lines = vec![("cluster", ClusterId(plan.cluster).to_string())];
    lines.extend((!absent.is_empty()).then(|| ("absent", format!("voters {}", list(absent)))));
    lines.push((
        "kept",
        format!("the log of member {} up to entry {}: revision {last}", plan.chosen.0, plan.last.entry.index),
    ));
    if is_complete(plan) && plan.skipped.is_empty() {
        lines.push((
            "safe",
            format!(
                "every acknowledged write{}, because no majority could commit without a survivor",
                if plan.has_loss() { " but those below" } else { "" }
            ),
        ));
    } else {
        lines.push(("safe", format!("everything up to revision {safe}")));
    }
    if !is_complete(plan) {
        if safe < last {
            let first = safe + 1;
            lines.push((
                "unconfirmed",
                format!("revisions {first} to {last} are kept, but are not known to be committed"),
            ));
        }
        lines.push(("may be lost", format!("writes after revision {safe} that reached none of these logs")));
    }
    lines.extend(plan.is_copy.then(|| ("closed", why_closed(plan).to_owned())));
    lines.extend(kv::internal::had_way_back(plan).then(|| ("source", newer_writes_in_source(last))));
    if let Some(entry) = plan.destroyed {
        let index = entry.index;
        lines.push(("lost", format!("entries up to {index} were in damaged files, and may be acknowledged writes after revision {last}")));
    }
    lines.extend(plan.lost.iter().map(|version| ("lost", format!("{version} is damaged on every survivor"))));
    for run in plan.skipped.chunk_by(|a, b| a.next() == *b) {
        let entries = match run {
            [first, .., last] => format!("entries {first} to {last}, each of"),
            _ => format!("entry {},", run[0]),
        };
        lines.push((
            "skipped",
            format!("{entries} which has no usable copy on any survivor, or needs a lost value"),
        ));
    }
    if !plan.skipped.is_empty() {
        let text = "later entries are applied without these, so their conditions and revisions can differ from what clients were told";
        lines.push(("skipped", text.to_owned()));
    }
    for SurvivorReport { member, dropped, damage, .. } in &plan.survivors {
        let text = format!("{dropped} entries of member {} that do not continue the kept log", member.0);
        lines.extend((*dropped > 0).then_some(("dropped", text)));
        lines.extend(damage.iter().map(|damage| ("damaged", damage.clone())));
    }
    let (member, revision) = (plan.chosen.0, plan.new_revision());
    lines.push(("afterwards", format!("member {member} alone is a new cluster at revision {revision}; old members stop when they reach it")));
    let clients = format!(
        "restart those that have used an earlier recovery, restore or promoted standby of this cluster: they may have seen revision {revision}"
    );
    lines.push(("clients", clients));
    lines
}

fn why_closed(plan: &Plan) -> &'static str {
    if kv::internal::had_way_back(plan) {
        "a cut or `cut back` was under way, so etcd may lack the last writes; the new cluster takes none until `raftkv promote`"
    } else {
        "another store takes the writes; the new cluster takes none until `raftkv promote`"
    }
}

/// The way back has replayed the writes into the source, and a recovery ends that for good.
///
/// A higher revision in the source proves nothing. Its leases expire when no member renews them, also if it lacks the last writes.
fn newer_writes_in_source(kept: u64) -> String {
    format!(
        "the way back was open, so etcd may have acknowledged writes after revision {kept}; `etcdctl --endpoints=SOURCE watch --prefix '' \
         --rev={}` shows them, where SOURCE is the URL in --source. If it shows no PUT, etcd may lack writes that are here, so recover. \
         Otherwise write those again after the recovery, or take etcd's data instead: stop all members of raftkv, revoke the leases in \
         etcd whose ids begin with 726b76, and start the members with empty data directories",
        kept.saturating_add(1)
    )
}

fn json(plan: &Plan, new_cluster: Option<ClusterId>) -> Value {
    let point = |point: Point| json!({"index": point.entry.index.0, "term": point.entry.term.0, "revision": point.revision});
    let survivor = |survivor: &SurvivorReport| {
        json!({
            "member": json_id(survivor.member.0),
            "data_dir": survivor.path.display().to_string(),
            "last": survivor.last.map(|last| json!({"index": last.index.0, "term": last.term.0})),
            "dropped": survivor.dropped,
            "damage": survivor.damage,
        })
    };
    json!({
        "cluster": ClusterId(plan.cluster).to_string(),
        "survivors": plan.survivors.iter().map(survivor).collect::<Value>(),
        "absent": absent_voters(plan).into_iter().map(|id| json_id(id.0)).collect::<Value>(),
        "chosen": json_id(plan.chosen.0),
        "safe": point(plan.safe),
        "kept": point(plan.last),
        "complete": is_complete(plan) && plan.skipped.is_empty(),
        "closed": plan.is_copy,
        "source_may_be_newer": kv::internal::had_way_back(plan),
        "lost_up_to_index": plan.destroyed.map(|entry| entry.index.0),
        "lost_values": plan.lost.iter().map(damaged_version).collect::<Value>(),
        "skipped_entries": plan.skipped.iter().map(|index| index.0).collect::<Value>(),
        "new_revision": plan.new_revision(),
        "applied": new_cluster.is_some(),
        "new_cluster": new_cluster.map(|cluster| cluster.to_string()),
    })
}
