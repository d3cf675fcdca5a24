//! Opens the files on disk and creates a core from them.

use std::path::Path;
use std::sync::Arc;

use super::error::StartError;
use super::lock::DataLock;
use super::owner::{is_foreign_store, is_of_another_cluster, is_unrelated};
use super::regain::Remains;
use super::{formats, origin, outdated, replay};
use crate::clock::Monotonic;
use crate::core::{
    Boot, Configuration, Entry, HardState, Index, LogId, Member, NodeId, OlderLog, Raft, SplitMix64, Terms,
};
use crate::datadir;
use crate::datadir::HaltMarker;
use crate::disk::remove::{self, Replacement};
use crate::disk::{LOCK_FILE, SharedDisk};
use crate::history::History;
use crate::identity::{self, Identity};
use crate::node::options::NodeOptions;
use crate::node::storage::space;
use crate::outdated_log::is_only_voter;
use crate::snapshot::{Origin, SnapshotDir, SnapshotFile, verify_backup};
use crate::state_machine::{Applied, StateMachine, StateMachineError};
use crate::wal::{Fault, Recovered, Retain, StoredLog, Wal, WalError, WalIdentity};

/// The open log, state machine and snapshots.
pub(crate) struct Opened<S> {
    pub(crate) machine: S,
    pub(crate) wal: Wal,
    pub(crate) recovered: Recovered,
    pub(crate) snapshots: Arc<SnapshotDir>,
    /// The last entry that the log had. The state may be ahead of it.
    pub(super) logged: Index,
    pub(super) history: History,
}

impl<S> Opened<S> {
    /// Takes back the intact entries after damage. Returns whether the log may have changed.
    fn regain(&mut self, remains: &Remains<'_>, is_alone: bool) -> Result<bool, WalError> {
        let Some(damage) = self.recovered.damage else { return Ok(false) };
        remains.regain(&mut self.wal, damage.last, spare_bytes(&**remains.disk, remains.logs, is_alone))
    }

    /// Continues with a log that was opened again.
    fn replace_log(&mut self, log: (Wal, Recovered), formed: &Configuration) {
        (self.wal, self.recovered) = log;
        formats::recover_configuration(&mut self.recovered, &self.snapshots, formed);
    }
}

/// A locked data directory.
pub(super) struct Claimed {
    pub(super) lock: DataLock,
    pub(super) identity: Identity,
    /// Whether this start has created the identity.
    pub(super) is_new: bool,
    /// The backup to restore.
    pub(super) origin: Option<Origin>,
}

/// Locks the directory, reads or creates the identity, and looks for a backup to restore.
///
/// `now` makes the incarnation of a new directory different from that of an earlier one, even if the options contain the
/// same seed as before.
pub(super) fn open_identity(
    disk: &SharedDisk,
    options: &NodeOptions,
    now: Monotonic,
) -> Result<Claimed, StartError> {
    let dir = options.data_dir.as_path();
    let at = |source| StartError::DataDir { path: dir.to_owned(), source };
    disk.create_dir_all(dir).map_err(at)?;
    let lock = disk.lock_dir(dir).map_err(|error| match error.kind() {
        std::io::ErrorKind::WouldBlock => StartError::Locked { path: dir.to_owned() },
        _ => at(error),
    })?;
    let lock = DataLock::new(lock);
    let found = formats::check(disk, options)?;
    let is_new = found.is_none();
    space::release_if_low(disk.as_ref(), dir, &options.space).map_err(at)?;
    let seed = SplitMix64::derived(options.core.seed, now.0).next_u64();
    // A node that has never been in a cluster has neither voted nor acknowledged, so it may take another id.
    if let Some(found) = found.filter(|found| found.cluster.is_none() && !found.log_created) {
        let mut next = Identity { member: options.core.id, ..found.clone() };
        // Beside data, the identity may only be outdated, and its incarnation is the one of the log.
        if must_redraw_incarnation(&found, options) && identity::refuse_orphans(disk.as_ref(), dir).is_ok() {
            next.incarnation = identity::new_incarnation(seed);
        }
        if next != found {
            identity::store(disk.as_ref(), dir, &next)?;
        }
    }
    let mut identity = identity::open(disk.as_ref(), dir, options.core.id, seed)?;
    if let Some(hold) = HaltMarker::load(disk.as_ref(), dir, identity.incarnation).map_err(at)? {
        return Err(at(std::io::Error::other(hold.explain(dir))));
    }
    if identity.log_created {
        origin::clear(disk.as_ref(), dir)?;
        return Ok(Claimed { lock, identity, is_new, origin: None });
    }
    if complete_own_address(&mut identity, options) {
        identity::store(disk.as_ref(), dir, &identity)?;
    }
    let origin = if identity.cluster.is_none() { origin::find(disk, dir, options.join)? } else { None };
    Ok(Claimed { lock, identity, is_new, origin })
}

/// A new member may be recovered when it has only a snapshot from before it was added. Its files then have neither its address nor
/// its name, and nobody could join it. So its first start takes them from the options. Returns whether the identity has changed.
fn complete_own_address(identity: &mut Identity, options: &NodeOptions) -> bool {
    let Some(record) = &mut identity.cluster else { return false };
    let Some(recorded) = record.members.get_mut(&identity.member) else { return false };
    let Some(own) = options.members.get(&identity.member) else { return false };
    if !recorded.address.is_empty() || own.address.is_empty() || crate::mutant!("recovered-joiner-nameless") {
        return false;
    }
    *recorded = Member { incarnation: recorded.incarnation, ..own.clone() };
    true
}

/// Whether a founder gives up the incarnation in `found`, an identity that is in no cluster yet.
///
/// Its directory may be from a machine image. If the cluster recorded the image's incarnation, a machine that is set up from that image
/// again would return as the old voter, without its votes and entries. There are two cases:
///
/// - This node creates the record. It has none, so none exists.
/// - The identity is that of another founder. A list that changes during an interrupted bootstrap looks the same, and the node is then
///   refused like a wiped one. So does a learner that was added under such an id, and has no record yet. Neither loses data.
///
/// Any other node keeps its incarnation, because the others may have recorded it just before a crash.
fn must_redraw_incarnation(found: &Identity, options: &NodeOptions) -> bool {
    let has_id_of_a_founder = options.members.contains_key(&found.member);
    if options.join || !has_id_of_a_founder || crate::mutant!("image-keeps-incarnation") {
        return false;
    }
    let creates_record = options.members.keys().next() == Some(&options.core.id);
    creates_record || found.member != options.core.id
}

/// Removes the files that a refused first start has created. They do no harm, so errors and crashes do not matter.
pub(super) fn forget_identity(disk: &SharedDisk, options: &NodeOptions) {
    // A volume may have been mounted while this node waited.
    if identity::has_identity_of_member(disk.as_ref(), &options.data_dir) {
        return;
    }
    for name in [identity::COPY_FILE, identity::IDENTITY_FILE, LOCK_FILE] {
        let _ = remove::file(disk.as_ref(), &options.data_dir.join(name), Replacement::NoData);
    }
}

/// Opens log, snapshots and state machine. Runs on a worker.
///
/// Later steps remove what earlier ones look at, so the order matters:
///
/// 1. Refuse a store of another cluster and an older copy of the log. Nothing has changed the log yet.
/// 2. Open the log, and compare it with its witnesses. Restarting it after the state hides the difference.
/// 3. Restart the log after the state, then take back the intact entries that follow.
/// 4. Record what is still missing as lost, and read the log again if it has changed.
/// 5. Rebuild a state that has no store. Only that shows its position, which is a witness too.
pub(super) fn open_storage<S: StateMachine>(
    disk: &SharedDisk,
    options: &NodeOptions,
    identity: Identity,
    open: impl FnOnce() -> Result<S, StateMachineError>,
) -> Result<Opened<S>, StartError> {
    let Some(record) = &identity.cluster else { panic!("storage is opened after the cluster is formed") };
    let cluster = record.cluster;
    let logs = options.data_dir.join(datadir::LOGS);
    let wal_identity = WalIdentity { cluster, member: identity.member, incarnation: identity.incarnation };
    let formed = record.configuration();
    let (machine, dir) = open_state(disk, options, &identity, wal_identity, open)?;
    let applied = machine.applied();
    let newest = |recovered: Option<&(Index, Configuration)>| {
        newest_configuration(recovered, &applied).unwrap_or_else(|| formed.clone())
    };
    let is_other = |member: &NodeId| *member != identity.member;
    // Damaged entries are dropped only if the state contains them, or another voter may have them and can lead. A learner
    // cannot be elected, and neither can this node while it lacks entries.
    let remains = Remains { disk, logs: &logs, identity: wal_identity, state: applied.last };
    let may_cut = |lost: Option<LogId>, recovered: Option<&(Index, Configuration)>| {
        !is_only_voter(&newest(recovered), identity.member)
            || lost.is_none_or(|lost| {
                lost <= applied.last || matches!(remains.intact(applied.last, lost), Ok(Some(_)))
            })
    };
    formats::finish_upgrade(disk, &options.data_dir)?;
    let witnessed = outdated::refuse_older_copy(&**disk, &options.data_dir, wal_identity, applied.last)
        .map_err(|error| blame_foreign_store(disk, &options.data_dir, &applied, error))?;
    let open_log = |stored, may_lose: bool| {
        let retain = Retain { applied: Index(u64::MAX), bytes: options.retained_bytes(), stored };
        Wal::open_witnessed(
            Arc::clone(disk),
            &logs,
            wal_identity,
            options.wal,
            retain,
            witnessed,
            |lost, newest| may_lose && may_cut(lost, newest),
        )
    };
    let stored = applied.last.index;
    let (wal, mut recovered) = open_any_log(disk, options, wal_identity, stored, &dir, &open_log)?;
    formats::recover_configuration(&mut recovered, &dir, &formed);
    refuse_unrelated_store(&applied, &identity, &recovered, &options.data_dir)?;
    log_faults(&recovered);
    let configuration = newest(recovered.newest_configuration());
    let end = outdated::end_of(&recovered, is_only_voter(&configuration, identity.member));
    let outdated = outdated::check(&**disk, &options.data_dir, &identity, end, applied.last, &dir)?;
    if outdated.is_none() {
        dir.release_links_if_continued(recovered.start)?;
    }
    if !configuration.members().iter().any(is_other) {
        refuse_gap(applied.last, recovered.start, &dir)?;
    }
    let logged = recovered.entries.last().map_or(recovered.prev, Entry::log_id).index;
    let history = open_history(disk, &options.data_dir, &identity)?;
    let mut opened = Opened { machine, wal, recovered, snapshots: Arc::new(dir), logged, history };
    restart_after_state(&mut opened)?;

    let is_alone = !newest(opened.recovered.newest_configuration()).members().iter().any(is_other);
    let has_regained = opened.regain(&remains, is_alone)?;
    if outdated::record_loss(&mut opened.wal, outdated)? || has_regained {
        opened.replace_log(open_log(stored, true)?, &formed);
    }
    let position = replay::rebuild(&mut opened.machine, &opened.snapshots, &opened.wal, &opened.recovered)?;
    if outdated::record_loss(&mut opened.wal, outdated::check_position(&options.data_dir, end, position)?)? {
        opened.replace_log(open_log(stored, true)?, &formed);
    }
    log_loss(&opened.recovered);
    complete_history(&opened);
    Ok(opened)
}

/// The node applies no entry again that its state has, so their marks come from the log.
fn complete_history<S: StateMachine>(opened: &Opened<S>) {
    let applied = opened.machine.applied().last;
    let log = &opened.recovered;
    let last = opened.wal.stats().last.index;
    let mut reader = opened.wal.reader();
    // The first start after a restore has applied nothing beyond the start of its log.
    if opened.history.is_empty() && Index::ZERO < log.start.index && log.start.index < applied.index {
        tracing::warn!(
            "this member has no intact file `history`, so it can compare its history with those of the others only after entry {}",
            log.start.index
        );
    }
    opened.history.complete_from_log(
        applied,
        log.start.index,
        |index| if index <= last { log.terms.at(index) } else { None },
        |index| reader.read(index.prev(), index, 0).ok()??.pop(),
    );
    opened.history.jump_to(applied);
}

/// Opens the snapshots and the state machine. At the first start, creates the log before the state machine.
fn open_state<S: StateMachine>(
    disk: &SharedDisk,
    options: &NodeOptions,
    identity: &Identity,
    owner: WalIdentity,
    open: impl FnOnce() -> Result<S, StateMachineError>,
) -> Result<(S, SnapshotDir), StartError> {
    let snapshots = options.data_dir.join(datadir::SNAPSHOTS);
    let dir = SnapshotDir::open_despite_damage(Arc::clone(disk), &snapshots, owner.cluster)?
        .with_chunk_bytes(options.snapshot_chunk_bytes);
    if !identity.log_created {
        create_log(disk, options, identity.clone(), owner, &dir)?;
    }
    let machine = refuse_foreign_store(open()?, identity, &options.data_dir)?;
    if machine.cleanup().is_some_and(|store| store.was_discarded()) {
        dir.finish_discard()?;
    }
    let dir = dir.with_importer(machine.importer());
    Ok((machine, dir))
}

/// Opens the log with `open_log`, which takes the last entry of the state and whether entries may be lost. Upgrades the log of an earlier
/// release, and lets a snapshot take the place of damaged segments.
fn open_any_log(
    disk: &SharedDisk,
    options: &NodeOptions,
    identity: WalIdentity,
    stored: Index,
    snapshots: &SnapshotDir,
    open_log: &dyn Fn(Index, bool) -> Result<(Wal, Recovered), WalError>,
) -> Result<(Wal, Recovered), StartError> {
    let ahead = snapshots.newest().filter(|file| file.meta.last.index > stored);
    Ok(match (open_log(stored, ahead.is_none()), ahead) {
        (Err(error), _) if formats::needs_upgrade(&error) => {
            formats::upgrade_log(disk, &options.data_dir, (identity, options.wal), stored)?;
            open_log(stored, true)?
        }
        (Err(WalError::Corrupt { .. }), Some(file)) => {
            let is_covered = covers_damage(disk, &options.data_dir.join(datadir::LOGS), identity, &file)?;
            open_log(if is_covered { file.meta.last.index } else { stored }, true)?
        }
        (opened, _) => opened?,
    })
}

/// Call this before the log is opened, which would give up its own entries for a state that is ahead.
fn refuse_foreign_store<S: StateMachine>(
    machine: S,
    identity: &Identity,
    dir: &Path,
) -> Result<S, StartError> {
    let is_foreign = machine.applied().configuration.is_some_and(|its| is_of_another_cluster(&its, identity));
    if is_foreign && !crate::mutant!("foreign-store-opened") {
        return Err(foreign_store(dir));
    }
    Ok(machine)
}

/// The same for a cluster with other ids. Only an undamaged log that reaches back to the store shows that: it has
/// every entry that its own store has applied.
fn refuse_unrelated_store(
    store: &Applied,
    identity: &Identity,
    log: &Recovered,
    dir: &Path,
) -> Result<(), StartError> {
    let can_tell = log.start.index <= store.last.index && log.damage.is_none() && log.fault.is_none();
    if can_tell
        && store.configuration.as_ref().is_some_and(|its| is_unrelated(its, identity, &log.configurations))
    {
        return Err(foreign_store(dir));
    }
    Ok(())
}

/// The store of another cluster can be ahead of the log, which then looks like an older copy.
fn blame_foreign_store(disk: &SharedDisk, dir: &Path, store: &Applied, error: StartError) -> StartError {
    match &store.configuration {
        Some(configuration) if is_foreign_store(disk, dir, configuration, store.last) => foreign_store(dir),
        _ => error,
    }
}

fn foreign_store(dir: &Path) -> StartError {
    let why = "its store belongs to another cluster than its file `identity`; `raftkv check` shows which of the two fits the other files. \
        Put its own back. If the store is the foreign one, you can also move it away to have it rebuilt";
    StartError::DataDir { path: dir.to_owned(), source: std::io::Error::other(why) }
}

fn open_history(disk: &SharedDisk, dir: &Path, identity: &Identity) -> Result<History, StartError> {
    History::open(disk.as_ref(), dir, identity.incarnation)
        .map_err(|source| StartError::DataDir { path: dir.to_owned(), source })
}

/// A start must not fail for want of space if a leader can send the entries. Half of the space is left for other files.
fn spare_bytes(disk: &dyn crate::disk::Disk, logs: &Path, is_alone: bool) -> u64 {
    if is_alone { u64::MAX } else { disk.free_bytes(logs).map_or(u64::MAX, |free| free / 2) }
}

/// Fails if the log starts after the store ends and no snapshot fills the gap. A lone member has nobody to ask for one.
fn refuse_gap(store: LogId, log: LogId, snapshots: &SnapshotDir) -> Result<(), StartError> {
    let reaches = |file: SnapshotFile| file.meta.last.index >= log.index;
    if store.index < log.index && !snapshots.newest().is_some_and(reaches) {
        return Err(StartError::StoreBehindLog { store, log });
    }
    Ok(())
}

/// Creates the log at the first start, and records that.
fn create_log(
    disk: &SharedDisk,
    options: &NodeOptions,
    mut identity: Identity,
    owner: WalIdentity,
    snapshots: &SnapshotDir,
) -> Result<(), StartError> {
    let logs = options.data_dir.join(datadir::LOGS);
    match identity.cluster.as_ref().and_then(|record| Some((record, origin::of(&identity, record)?))) {
        Some((record, origin)) => {
            origin::adopt(disk, &options.data_dir, record, origin, snapshots)?;
            origin::begin_log(disk, &logs, owner, options, origin.last)?;
        }
        None => drop(Wal::create(Arc::clone(disk), &logs, owner, options.wal)?),
    }
    identity.log_created = true;
    identity::store(disk.as_ref(), &options.data_dir, &identity)?;
    origin::clear(disk.as_ref(), &options.data_dir)?;
    Ok(())
}

/// Whether a snapshot can take the place of damaged segments that the store lacks: it is intact, and the rest of the log continues it.
fn covers_damage(
    disk: &SharedDisk,
    logs: &Path,
    identity: WalIdentity,
    file: &SnapshotFile,
) -> Result<bool, StartError> {
    let last = file.meta.last;
    if StoredLog::open(Arc::clone(disk), logs, identity, last.index)?.term_at(last.index) != Some(last.term) {
        return Ok(false);
    }
    // Not through the directory, which would stop offering a file with a damaged link. It can still be loaded.
    match verify_backup(disk, file.path()) {
        Err(error) if error.is_damage() => Ok(crate::mutant!("cover-unverified")),
        verified => Ok(verified.map(|_| true)?),
    }
}

/// If the log lacks the last entry of the state, it lost that entry to damage, because entries are applied only when
/// they are durable. The log then restarts after the state. The record of entries that were lost beyond it moves to the
/// new log.
fn restart_after_state<S: StateMachine>(opened: &mut Opened<S>) -> Result<(), StartError> {
    let Opened { machine, wal, recovered, .. } = opened;
    let Applied { last, configuration } = machine.applied();
    let end = recovered.entries.last().map_or(recovered.prev, Entry::log_id).index;
    let is_held = last.index <= end && recovered.terms.at(last.index) == Some(last.term);
    if last.index < recovered.start.index || is_held {
        return Ok(());
    }
    tracing::info!(%last, "the log lacks the last entry of the state: restarting the log after it");
    crate::sometimes!("start/log-restarted-after-state");
    let HardState { term, .. } = recovered.hard_state;
    let later = (last.term > term).then_some(HardState { term: last.term, voted_for: None });
    let configuration = configuration.map(|configuration| (last.index, configuration));
    wal.reset(last, later, configuration.clone())?;
    recovered.hard_state = later.unwrap_or(recovered.hard_state);
    (recovered.start, recovered.prev, recovered.terms) = (last, last, Terms::starting_after(last));
    recovered.entries.clear();
    recovered.entries_bytes = 0;
    recovered.configurations = configuration.into_iter().collect();
    Ok(())
}

/// Logs torn writes and damage. The other members repair damage automatically, but somebody should check the disk.
fn log_faults(recovered: &Recovered) {
    if recovered.torn_bytes > 0 {
        crate::sometimes!("wal/torn-tail");
        tracing::info!(bytes = recovered.torn_bytes, "removed unfinished writes from the end of the log");
    }
    if let Some(Fault { path, offset, reason }) = &recovered.old_fault {
        tracing::error!(
            file = %path.display(), offset, reason,
            "an old part of the log is damaged and was cut off; the store or the snapshot has its entries; check the disk"
        );
    }
    if let Some(Fault { path, offset, reason }) = &recovered.fault {
        tracing::error!(
            file = %path.display(), offset, reason,
            "the log is damaged; the entries from there on come from its other files or from the other members; check the disk"
        );
    }
}

fn log_loss(recovered: &Recovered) {
    if let Some(damage) = recovered.damage {
        tracing::warn!(
            last = %damage.last,
            "the log has lost entries: until it has regained them, this node cannot be elected, and votes only for \
             logs that reach as far; keep its files. If all members run and none becomes the leader, stop them and run \
             `raftkv recover` with all their data directories"
        );
    }
}

pub(super) fn make_core<S: StateMachine>(
    options: &NodeOptions,
    opened: &mut Opened<S>,
    formed: &Configuration,
) -> Result<Raft, StartError> {
    let applied = opened.machine.applied();
    let Recovered { start, prev, hard_state, damage, .. } = opened.recovered;
    let (terms, entries) = (opened.recovered.terms.clone(), std::mem::take(&mut opened.recovered.entries));
    let configurations = std::mem::take(&mut opened.recovered.configurations);
    let at_start = || configurations.iter().rfind(|(index, _)| *index <= start.index).map(|(_, c)| c.clone());
    let configuration = if applied.last.index < start.index { at_start() } else { applied.configuration };
    let configuration = if crate::mutant!("start-conf-formed") { None } else { configuration };
    let boot = Boot {
        hard_state,
        prev,
        entries,
        configuration: configuration.unwrap_or_else(|| formed.clone()),
        older: Some(OlderLog { prev: start, terms, configurations }),
        applied: applied.last,
        damage,
    };
    Raft::new(options.core.clone(), boot).map_err(|error| StartError::Options(error.to_string()))
}

/// The newest configuration that this node knows, from its log or its state. `None` if the configuration has not
/// changed since the cluster was formed.
pub(super) fn newest_configuration(
    recovered: Option<&(Index, Configuration)>,
    applied: &Applied,
) -> Option<Configuration> {
    match recovered {
        Some((index, configuration)) if *index > applied.last.index => Some(configuration.clone()),
        _ => applied
            .configuration
            .clone()
            .or_else(|| recovered.map(|(_, configuration)| configuration.clone())),
    }
}
