//! Reads what a data directory has, without changing it.

use std::path::PathBuf;

use super::log::Log;
use super::{Damage, Progress, Recoverable, RecoveryError, failed, lock};
use crate::core::{Configuration, Entry, Index, LogId, Payload, Term};
use crate::datadir;
use crate::disk::DirLock;
use crate::history::{History, Outline};
use crate::identity::{self, ClusterRecord, Identity, IdentityError};
use crate::outdated_log::{LogEnd, OutdatedLog, Witness, Witnesses, is_only_voter, last_applied};
use crate::snapshot::{self, SnapshotError, open_backup};
use crate::wal::{self, MendedLog, Salvage, StoredLog, WalError, WalIdentity};

/// A state from which entries can be applied. All entries in it are committed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Base {
    /// The last entry in it. A store may have later ones too.
    pub last: LogId,
    /// Where it is.
    pub source: Source,
}

/// Where a [`Base`] is.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Source {
    /// Nowhere: it is the state of a new cluster.
    Empty,
    /// In this file.
    Snapshot(PathBuf),
    /// In the program's own store.
    Store,
}

/// A locked data directory.
pub struct Survivor<D> {
    /// The directory.
    pub dir: D,
    pub(crate) identity: Identity,
    pub(crate) record: ClusterRecord,
    /// The states that it has.
    pub bases: Vec<Base>,
    /// See [`Recoverable::committed`].
    noted: Option<LogId>,
    /// `None` if it cannot be read.
    pub(crate) log: Option<StoredLog>,
    /// Set if another of its files shows that its log had more.
    outdated: Option<OutdatedLog>,
    /// Its log with the intact entries of all survivors, if any of their logs is damaged.
    mended: Option<MendedLog>,
    pub(super) damage: Vec<String>,
    _lock: DirLock,
}

/// Reads different members of one cluster.
pub(super) fn read_all<D: Recoverable>(
    dirs: &[D],
    progress: Progress<'_>,
) -> Result<Vec<Survivor<D>>, D::Error> {
    let mut survivors: Vec<Survivor<D>> = Vec::new();
    for dir in dirs {
        // Before the lock, which would leave a file in a directory that was named by mistake.
        expect_no_partial_quarantine(dir)?;
        let (Identity { member, .. }, record) = identity_of(dir)?;
        for earlier in &survivors {
            let paths = (earlier.dir.path().to_owned(), dir.path().to_owned());
            if earlier.record.cluster != record.cluster {
                return Err(RecoveryError::OtherCluster {
                    paths,
                    clusters: (earlier.record.cluster, record.cluster),
                }
                .into());
            }
            if earlier.identity.member == member {
                return Err(RecoveryError::SameMember { paths, member }.into());
            }
        }
        progress(format_args!("reading {}", dir.path().display()));
        survivors.push(Survivor::read(dir)?);
    }
    expect_one_history(&survivors)?;
    let mut needs_mending = false;
    for survivor in &survivors {
        needs_mending |= survivor.has_log_damage()?;
    }
    if needs_mending && !crate::mutant!("recover-unmended") {
        mend(&mut survivors, progress)?;
    }
    Ok(survivors)
}

fn expect_no_partial_quarantine(dir: &impl Recoverable) -> Result<(), RecoveryError> {
    // If the directory cannot be read, the next step says so.
    let is_begun = dir.disk().exists(&dir.path().join(datadir::QUARANTINE_BEGUN)).unwrap_or(false);
    if is_begun && !crate::mutant!("recovers-partial-quarantine") {
        return Err(RecoveryError::PartlyQuarantined { path: dir.path().to_owned() });
    }
    Ok(())
}

fn expect_one_history<D: Recoverable>(survivors: &[Survivor<D>]) -> Result<(), RecoveryError> {
    if survivors.len() < 2 || crate::mutant!("recovers-two-histories") {
        return Ok(());
    }
    let mut earlier: Vec<(&Survivor<D>, Outline)> = Vec::new();
    for survivor in survivors {
        // A store that its log does not continue may be that of another cluster, which is only damage. The tail of
        // an only voter is left to the two rules below.
        let committed = survivor.committed().filter(|entry| survivor.holds(*entry)).max();
        let outline = survivor.outline(committed.unwrap_or_default());
        let differs = |(other, its): &&(&Survivor<D>, Outline)| {
            its.contradicts(&outline)
                || other.ends_differently(survivor)
                || other.was_outgrown_by(survivor)
                || survivor.was_outgrown_by(other)
        };
        if let Some((other, _)) = earlier.iter().find(differs) {
            let paths = (other.dir.path().to_owned(), survivor.dir.path().to_owned());
            return Err(RecoveryError::OtherHistory { paths });
        }
        earlier.push((survivor, outline));
    }
    Ok(())
}

fn mend<D: Recoverable>(survivors: &mut [Survivor<D>], progress: Progress<'_>) -> Result<(), RecoveryError> {
    let mut salvage = Salvage::default();
    for survivor in &*survivors {
        progress(format_args!("looking for intact entries in {}", survivor.dir.path().display()));
        let reached = survivor.log.as_ref().map(|log| log.lost().unwrap_or_else(|| log.last()));
        let states: Vec<LogId> = survivor.bases.iter().map(|base| base.last).collect();
        salvage.add(survivor.dir.disk(), &survivor.logs_dir(), survivor.owner(), reached, &states)?;
    }
    survivors.iter_mut().zip(salvage.mend()).for_each(|(survivor, mended)| survivor.mended = mended);
    Ok(())
}

/// Whether this is the only member of a restored or recovered cluster, before its first start.
pub(crate) fn is_unstarted(identity: &Identity) -> bool {
    let is_alone =
        |record: &ClusterRecord| record.origin.is_some() && record.members.keys().eq([&identity.member]);
    !identity.log_created && identity.cluster.as_ref().is_some_and(is_alone)
}

/// The identity of a member that has run.
pub(crate) fn identity_of(dir: &impl Recoverable) -> Result<(Identity, ClusterRecord), RecoveryError> {
    let path = dir.path().to_owned();
    let identity = match identity::load(&**dir.disk(), dir.path()) {
        Err(IdentityError::Damaged { .. }) => return Err(RecoveryError::NoIdentity { path }),
        identity => identity?,
    };
    if identity.is_none() {
        identity::refuse_orphans(&**dir.disk(), dir.path())?;
    }
    if identity.as_ref().is_some_and(is_unstarted) {
        return Err(RecoveryError::Recovered { path });
    }
    let started = identity.filter(|identity| identity.log_created);
    started.and_then(|it| Some((it.clone(), it.cluster?))).ok_or(RecoveryError::NoMember { path })
}

impl<D: Recoverable> Survivor<D> {
    pub(crate) fn read(dir: &D) -> Result<Self, D::Error> {
        let _lock = lock(dir)?;
        let (identity, record) = identity_of(dir)?;
        let bases = vec![Base { last: LogId::ZERO, source: Source::Empty }];
        let mut survivor = Self {
            dir: dir.clone(),
            identity,
            record,
            bases,
            noted: dir.committed(),
            log: None,
            outdated: None,
            mended: None,
            damage: Vec::new(),
            _lock,
        };
        match dir.store()? {
            Some(Ok(last)) => survivor.bases.push(Base { last, source: Source::Store }),
            Some(Err(damage)) => survivor.damage.push(damage),
            None => {}
        }
        for path in
            snapshot::files(dir.disk(), &dir.path().join(datadir::SNAPSHOTS)).map_err(RecoveryError::from)?
        {
            let base = survivor.unless_damaged(survivor.snapshot(path))?;
            survivor.bases.extend(base.filter(|base| base.last != LogId::ZERO));
        }
        survivor.log = survivor.unless_damaged(survivor.open_log())?;
        if let Some(fault) = survivor.log.as_ref().and_then(StoredLog::fault).cloned() {
            survivor.damage.extend(WalError::from(fault).damage());
        }
        survivor.outdated = survivor.compare_log();
        if let Some(outdated) = survivor.outdated {
            survivor
                .note(format!("{} is older than the other files: {outdated}", survivor.logs_dir().display()));
        }
        Ok(survivor)
    }

    /// Compares the end of its log with its other files.
    fn compare_log(&self) -> Option<OutdatedLog> {
        let log = self.log.as_ref()?;
        let formed = self.record.configuration();
        let is_only_voter =
            is_only_voter(log.newest_configuration().unwrap_or(&formed), self.identity.member);
        let end = LogEnd { last: log.last(), lost: log.lost(), is_only_voter };
        let last_in = |is_store: bool| {
            let bases = self.bases.iter().filter(|base| (base.source == Source::Store) == is_store);
            bases.map(|base| base.last).max().unwrap_or_default()
        };
        let (disk, dir) = (&**self.dir.disk(), self.dir.path());
        let witnesses = Witnesses::read(disk, dir, &self.identity, last_in(true), last_in(false));
        witnesses.contradict(end).or_else(|| end.before(self.noted?, Witness::Position))
    }

    /// Whether it knows how far its log had come. A damaged log usually does.
    pub(super) const fn knows_log_end(&self) -> bool {
        self.log.is_some() && self.outdated.is_none()
    }

    /// The last entry that its log is known to have had, if it lacks that now.
    pub(crate) fn lost(&self) -> Option<LogId> {
        self.log.as_ref().and_then(StoredLog::lost).max(self.outdated.map(|outdated| outdated.reached))
    }

    fn snapshot(&self, path: PathBuf) -> Result<Base, RecoveryError> {
        let (label, _) = open_backup(self.dir.disk(), &path)?;
        let (found, expected) = (label.cluster, self.record.cluster);
        if found != expected {
            return Err(SnapshotError::WrongCluster { path, found, expected }.into());
        }
        Ok(Base { last: label.meta.last, source: Source::Snapshot(path) })
    }

    fn logs_dir(&self) -> PathBuf {
        self.dir.path().join(datadir::LOGS)
    }

    fn owner(&self) -> WalIdentity {
        let Identity { member, incarnation, .. } = self.identity;
        WalIdentity { cluster: self.record.cluster, member, incarnation }
    }

    fn open_log(&self) -> Result<StoredLog, RecoveryError> {
        let dir = self.logs_dir();
        if !self.dir.disk().exists(&dir).map_err(failed(&self.dir))? {
            return Err(WalError::Missing { dir }.into());
        }
        let stored = self.bases.iter().map(|base| base.last.index).max().unwrap_or_default();
        let store = self.bases.iter().find(|base| base.source == Source::Store).map(|base| base.last);
        let state = store.max(self.noted).unwrap_or_default();
        let applied = last_applied(&**self.dir.disk(), self.dir.path(), &self.identity, state);
        Ok(StoredLog::open_witnessed(self.dir.disk().clone(), &dir, self.owner(), stored, applied)?)
    }

    /// Notes damage.
    ///
    /// # Errors
    /// Any other error.
    pub fn unless_damaged<T, E: Damage>(&mut self, result: Result<T, E>) -> Result<Option<T>, E> {
        let error = match result {
            Ok(value) => return Ok(Some(value)),
            Err(error) => error,
        };
        self.note(error.damage().ok_or(error)?);
        Ok(None)
    }

    /// Adds a line about damage to its report.
    pub fn note(&mut self, damage: String) {
        if !self.damage.contains(&damage) {
            self.damage.push(damage);
        }
    }

    /// The last entry of its log.
    pub(super) fn last(&self) -> Option<LogId> {
        self.log.as_ref().map(StoredLog::last)
    }

    /// Its own log, and the mended one.
    pub fn logs(&self) -> impl Iterator<Item = Log<'_>> {
        self.log.iter().map(Log::Own).chain(self.mended.iter().map(Log::Mended))
    }

    /// One of those.
    pub(super) fn log_of_kind(&self, is_mended: bool) -> Option<Log<'_>> {
        self.logs().find(|log| log.is_mended() == is_mended)
    }

    fn term_at(&self, index: Index) -> Option<Term> {
        self.log.as_ref()?.term_at(index)
    }

    /// Whether its log has this entry, or starts right after it. It then continues the same history (§3.5).
    fn holds(&self, entry: LogId) -> bool {
        self.term_at(entry.index) == Some(entry.term)
    }

    /// The entries of its log after `index`.
    pub(super) fn entries_after(&self, index: Index) -> impl Iterator<Item = LogId> {
        let range = self.log.as_ref().map(|log| log.start().index.max(index).0 + 1..=log.last().index.0);
        range
            .into_iter()
            .flatten()
            .map(Index)
            .filter_map(|index| Some(LogId { term: self.term_at(index)?, index }))
    }

    /// The committed entries up to which it has or had a state. A log drops only such entries.
    pub(crate) fn applied(&self) -> impl Iterator<Item = LogId> {
        self.bases.iter().map(|base| base.last).chain(self.log.as_ref().map(StoredLog::start))
    }

    /// Entries that it knows to be committed.
    pub(crate) fn committed(&self) -> impl Iterator<Item = LogId> {
        self.applied().chain(self.noted)
    }

    /// `None` if it is not in the log, or damaged.
    pub(crate) fn entry(&self, index: Index) -> Option<Entry> {
        let log = self.log.as_ref().filter(|log| log.start().index < index && index <= log.last().index)?;
        log.batches(index.prev(), index, 0).next()?.ok()?.pop()
    }

    /// Whether the two logs have other commands under one id where the shorter one ends. A short fork has no sample in the outlines.
    fn ends_differently(&self, other: &Self) -> bool {
        let Some((own_end, its_end)) = self.last().zip(other.last()) else { return false };
        let index = own_end.index.min(its_end.index);
        let Some((own, its)) = self.entry(index).zip(other.entry(index)) else { return false };
        // A member may override the addresses in a configuration.
        let has_command = [&own, &its].iter().any(|entry| matches!(entry.payload, Payload::Command(_)));
        own.log_id() == its.log_id() && has_command && own.payload != its.payload
    }

    /// Whether this directory is from a time when its member was the only voter, and the `other` has joined since. It may have led
    /// again in the same term, which no outline shows if the other has joined by a snapshot.
    fn was_outgrown_by(&self, other: &Self) -> bool {
        self.configuration_as_only_voter().is_some_and(|it| !it.has_ever_had(other.identity.member))
    }

    /// Its newest configuration, if it is the only voter in that. `None` if its log is damaged: that can cut it back to such a time.
    pub(crate) fn configuration_as_only_voter(&self) -> Option<Configuration> {
        let log = self.log.as_ref()?;
        let configuration =
            log.newest_configuration().cloned().unwrap_or_else(|| self.record.configuration());
        let is_intact = log.fault().is_none() && !log.has_damage() && self.lost().is_none();
        (is_intact && is_only_voter(&configuration, self.identity.member)).then_some(configuration)
    }

    /// The last entry that it knows to be committed. The only voter commits each entry by storing it, long before its state shows that.
    pub(crate) fn last_committed(&self) -> LogId {
        let stored_alone = self.configuration_as_only_voter().and(self.last());
        self.committed().chain(stored_alone).max().unwrap_or_default()
    }

    /// Its outline, treating all entries up to `committed` as committed.
    pub(crate) fn outline(&self, committed: LogId) -> Outline {
        let history = History::load(&**self.dir.disk(), self.dir.path(), self.identity.incarnation);
        if let Some(log) = &self.log {
            let read = |index| self.entry(index);
            history.complete_from_log(committed, log.start().index, |index| log.term_at(index), read);
        }
        history.jump_to(committed);
        history.add_close_samples(|index| self.entry(index));
        history.outline()
    }

    /// The newest entry that it is known to have had, and that may follow the committed entry `safe`.
    pub(super) fn newest_ever(&self, safe: LogId) -> LogId {
        let follows = self.log.as_ref().is_some_and(|log| log.start().index > safe.index) || self.holds(safe);
        self.committed().chain(self.last().filter(|_| follows)).chain(self.lost()).max().unwrap_or_default()
    }

    /// Whether its files may have entries that its log lacks.
    fn has_log_damage(&self) -> Result<bool, RecoveryError> {
        let Some(log) = &self.log else { return Ok(true) };
        // A log also starts after damage, if a base has those entries. But that base may turn out to be damaged.
        let (disk, dir) = (self.dir.disk(), self.logs_dir());
        Ok(log.lost().is_some() || log.has_damage() || !wal::cut_segments(disk, &dir)?.is_empty())
    }
}
