//! Rebuilds the newest state that the survivors have together.
//!
//! A *route* is a base of one survivor, and a log that continues it. That may be the log of another survivor, whose own
//! snapshot and store are damaged, or a [mended](raft::wal::Salvage) one. The best route is tried first. Damage in a base shows only when it is read, and then the
//! next route is tried. Damage to single values does not end a route: they are [taken from elsewhere](super::values), or are lost.

use std::cmp::Reverse;
use std::io;
use std::sync::Arc;

use raft::core::{Configuration, Entry, Index, LogId, Payload};
use raft::disk::OpenMode;
use raft::snapshot::open_despite_damaged_links;
use raft::state_machine::{StateMachine, StateMachineError};

use super::log::Log;
use super::scratch::{self, Scratch};
use super::survivor::{Base, Source, Survivor};
use super::{Point, Progress, RecoveryError, values};
use crate::backup::DamagedVersion;
use crate::follow::FollowState;
use crate::state_machine::{KvReader, KvStateMachine};
use crate::store::StoreError;

/// A checkpoint is written when this many steps of it are waiting in memory.
const CHECKPOINT_STEPS: u64 = 8;

/// A state in a temporary store.
pub(super) struct Rebuilt {
    /// The number of the survivor whose log was applied, or else whose base it is.
    pub(super) survivor: usize,
    /// Whether that was its mended log.
    pub(super) is_mended: bool,
    /// The number of the survivor in whose directory the temporary store is.
    pub(super) owner: usize,
    pub(super) safe: Point,
    pub(super) last: Point,
    /// The configuration at `safe`, and all later ones.
    pub(super) configurations: Vec<Configuration>,
    /// The entries that were left out, because they are damaged on every survivor or their effect depends on a lost value.
    pub(super) skipped: Vec<Index>,
    /// The point before the first entry that needed a lost value.
    before_skip: Option<Point>,
    /// The state at the last entry that is known to be committed, if the cluster took no writes then.
    closed: Option<Arc<FollowState>>,
    pub(super) machine: KvStateMachine,
    pub(super) reader: KvReader,
    /// Dropped last, when the store is closed.
    scratch: Scratch,
}

/// Survivors are named by their numbers.
struct Route {
    owner: usize,
    base: Base,
    log: Option<usize>,
    is_mended: bool,
    /// How many entries of the log are damaged on every survivor.
    holes: usize,
    /// The last entry on this route that is known to be committed.
    safe: LogId,
    last: LogId,
}

/// All routes, the best one last.
fn routes(survivors: &[Survivor]) -> Vec<Route> {
    let mut routes = Vec::new();
    for (owner, base) in
        survivors.iter().enumerate().flat_map(|(at, it)| it.bases.iter().map(move |base| (at, base)))
    {
        let (safe, last) = (base.last, base.last);
        let alone = || Route { owner, base: base.clone(), log: None, is_mended: false, holes: 0, safe, last };
        routes.push(alone());
        let logs = survivors.iter().enumerate().flat_map(|(at, it)| it.logs().map(move |log| (at, log)));
        for (holder, log) in logs.filter(|(_, log)| log.holds(base.last)) {
            let committed = survivors.iter().flat_map(Survivor::committed).filter(|entry| log.holds(*entry));
            routes.push(Route {
                log: Some(holder),
                is_mended: log.is_mended(),
                holes: log.holes_after(base.last.index).len(),
                safe: committed.max().unwrap_or(base.last),
                last: log.last(),
                ..alone()
            });
        }
    }
    routes.retain(|route| route.last.index > Index::ZERO);
    // A log that ends in a later term may lack an entry that was committed in a still later one (§3.6.2), so `safe`
    // comes first. A store comes after a snapshot, because sled may panic on a damaged one.
    routes.sort_by_key(|Route { owner, base, log, is_mended, holes, safe, last }| {
        (
            *safe,
            *last,
            Reverse((*holes, *is_mended, log.unwrap_or(*owner))),
            base.source != Source::Store,
            base.last,
            log.is_some(),
        )
    });
    routes
}

/// Follows the best route that is not damaged.
pub(super) fn best(survivors: &mut [Survivor], progress: Progress<'_>) -> Result<Rebuilt, RecoveryError> {
    let mut routes = routes(survivors);
    while let Some(route) = routes.pop() {
        let Some(owner) = survivors.get_mut(route.owner) else { continue };
        let loaded = load(owner, &route, progress);
        let Some(rebuilt) = owner.unless_damaged(loaded)? else {
            raft::sometimes!("recovery/damaged-base");
            routes.retain(|other| (other.owner, &other.base) != (route.owner, &route.base));
            continue;
        };
        let damaged = values::repair(&rebuilt.reader, survivors, route.owner, progress)?;
        if let Some(owner) = survivors.get_mut(route.owner).filter(|_| damaged > 0) {
            owner.note(format!("{} has damaged values: {damaged}", owner.dir.path.display()));
        }
        let owner = survivors.get(route.owner).filter(|_| route.base.source == Source::Store);
        let _on_panic = owner.map(|owner| scratch::note_panic(&owner.dir)).transpose()?;
        let holder = route.log.and_then(|log| Some((log, survivors.get_mut(log)?)));
        let Some((survivor, holder)) = holder else { return Ok(rebuilt) };
        // A store may have more than it has recorded, and more than a damaged log.
        let Some(log) = holder.log_of_kind(route.is_mended).filter(|log| log.holds(rebuilt.last.entry))
        else {
            return Ok(rebuilt);
        };
        let replayed = Rebuilt { survivor, is_mended: route.is_mended, ..rebuilt }.replay(
            log,
            route.safe.index,
            progress,
        );
        if let Some(rebuilt) = holder.unless_damaged(replayed)? {
            return Ok(rebuilt);
        }
    }
    Err(RecoveryError::Nothing { damage: survivors.iter().flat_map(|it| it.damage.clone()).collect() })
}

/// Loads the base of a route into a temporary store.
fn load(owner: &Survivor, route: &Route, progress: Progress<'_>) -> Result<Rebuilt, RecoveryError> {
    let dir = &owner.dir;
    let _on_panic = (route.base.source == Source::Store).then(|| scratch::note_panic(dir)).transpose()?;
    let scratch = match &route.base.source {
        Source::Store => Scratch::copy_of(dir, progress)?,
        Source::Empty => Scratch::empty(dir, None)?,
        Source::Snapshot(path) => {
            let own_bytes = dir.disk.open(path, OpenMode::Read).and_then(|file| file.len());
            Scratch::empty(dir, Some(own_bytes.map_err(dir.failed())?))?
        }
    };
    let (mut machine, reader) = KvStateMachine::open(dir.disk.clone(), scratch.options())?;
    if let Some(why) = machine.lost() {
        return Err(StoreError::corrupt(format!("open {}", dir.kv.dir.display()), why).into());
    }
    machine.expect_repairs();
    if let Source::Snapshot(path) = &route.base.source {
        let (label, mut state) = open_despite_damaged_links(&dir.disk, path)?;
        let mut job = machine.begin_install(&label.meta);
        let in_file = |error: StateMachineError| match error.source.kind() {
            io::ErrorKind::InvalidData | io::ErrorKind::UnexpectedEof => {
                StateMachineError { context: format!("load {}", path.display()), ..error }
            }
            _ => error,
        };
        while job.step_linking(&mut machine, &mut state).map_err(in_file)?.is_continue() {
            let read = state.read_bytes();
            progress(format_args!("loading the snapshot: {} of {} MiB", read >> 20, label.bytes >> 20));
        }
    }
    let point = Point { entry: reader.applied(), revision: reader.revision() };
    let configurations =
        vec![machine.applied().configuration.unwrap_or_else(|| owner.record.configuration())];
    let skipped = Vec::new();
    Ok(Rebuilt {
        survivor: route.owner,
        is_mended: false,
        owner: route.owner,
        safe: point,
        last: point,
        configurations,
        skipped,
        before_skip: None,
        closed: None,
        machine,
        reader,
        scratch,
    })
}

impl Rebuilt {
    /// Which side takes writes after the recovery. The lost members may have called off a promotion that is not known to be committed.
    pub(super) fn follow(&self) -> FollowState {
        self.closed.clone().unwrap_or_else(|| self.reader.follow().0).recovered()
    }

    /// The keys whose newest value is lost. The history is dropped anyway.
    pub(super) fn lost(&self) -> Result<Vec<DamagedVersion>, StoreError> {
        let (versions, _) = self.reader.versions();
        let lost = values::lacking(&self.reader, self.last.revision)?.into_iter().map(|value| value.row);
        let current = lost.filter(|row| versions.index.get(&row.key, self.last.revision) == Some(row.stamp));
        Ok(current
            .map(|row| DamagedVersion { key: row.key, revision: row.stamp.revision, is_current: true })
            .collect())
    }

    /// Applies entries, and leaves out those that wait for a value. None will come.
    fn apply_or_skip(&mut self, entries: &[Entry]) -> Result<(), StateMachineError> {
        let mut rest = entries;
        loop {
            self.machine.apply_unread(rest)?;
            let done = rest.partition_point(|entry| entry.index <= self.reader.applied().index);
            let Some((blocked, later)) = rest.get(done..).and_then(<[_]>::split_first) else { return Ok(()) };
            self.skipped.push(blocked.index);
            self.before_skip
                .get_or_insert(Point { entry: self.reader.applied(), revision: self.reader.revision() });
            self.machine.apply_unread(&[Entry { payload: Payload::Noop, ..*blocked }])?;
            rest = later;
        }
    }

    /// Applies the rest of a log, which is committed up to `safe`.
    fn replay(mut self, log: Log<'_>, safe: Index, progress: Progress<'_>) -> Result<Self, RecoveryError> {
        self.skipped = log.holes_after(self.last.entry.index);
        // The entries after one that is left out may have other effects than they had.
        self.apply(log, self.skipped.first().map_or(safe, |hole| safe.min(hole.prev())), progress)?;
        self.safe = self.before_skip.unwrap_or(self.last);
        self.closed = Some(self.reader.follow().0).filter(|state| !state.takes_writes());
        self.configurations.drain(..self.configurations.len() - 1);
        if self.last.entry != log.last() && !raft::mutant!("recover-applied-only") {
            raft::sometimes!("recovery/entries-not-known-committed");
            self.apply(log, log.last().index, progress)?;
        }
        self.skipped.sort_unstable();
        Ok(self)
    }

    fn apply(&mut self, log: Log<'_>, through: Index, progress: Progress<'_>) -> Result<(), RecoveryError> {
        let step_bytes = self.scratch.options().step_bytes as u64;
        for entries in log.batches(self.last.entry.index, through, step_bytes) {
            let (entries, mut bytes) = (entries?, 0);
            // Compressed entries can expand to far more than a step.
            let ends_step = |entry: &Entry| {
                bytes = if bytes >= step_bytes { 0 } else { bytes } + KvStateMachine::expansion_bytes(entry);
                bytes >= step_bytes
            };
            for entries in entries.split_inclusive(ends_step) {
                self.apply_or_skip(entries)?;
                if self.machine.unsaved_bytes() >= CHECKPOINT_STEPS * step_bytes {
                    self.machine.begin_checkpoint().run()?;
                }
            }
            for entry in entries {
                if let Payload::Configuration(configuration) = entry.payload {
                    self.configurations.push(configuration);
                }
            }
            self.last = Point { entry: self.reader.applied(), revision: self.reader.revision() };
            progress(format_args!(
                "applying the log: entry {} of {}",
                self.last.entry.index,
                log.last().index
            ));
        }
        Ok(())
    }
}
