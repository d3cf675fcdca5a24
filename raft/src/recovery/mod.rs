//! Recovers a cluster that has lost its majority for good, from the data directories that are left (`docs/adr/0023`).
//!
//! Raft cannot do this: without a majority nobody knows which entries were committed. So it is a decision of the operator,
//! in two steps, while the members are stopped:
//!
//! 1. [`Prepared::new`] reads the survivors and changes none of them. It rebuilds a state from a snapshot or a store,
//!    and applies the most up-to-date log (§3.6.1) to its end. An entry in that log may have been acknowledged, so it is
//!    kept. If it was not, its client was told that the outcome is unknown, which allows for that. The [`Plan`] says what is
//!    kept and what may be missing.
//! 2. [`Prepared::apply`] turns the directory with that log into the only member of a *new* cluster, as if a backup of the
//!    rebuilt state had been restored there. The new cluster's id tells the old members that they were removed
//!    ([`lineage`](crate::lineage)). Other members join it as new ones.
//!
//! A program takes part through [`Recoverable`]. [`machine::Recovery`](crate::machine::Recovery) does that for a plain type.
//!
//! # Crashes
//!
//! The new state is written beside the old files. Replacing the identity file then commits the recovery. Before that, the
//! directory is still the old member's. After it, [`finish`] removes the old files, and can be repeated.

#![cfg_attr(not(test), warn(clippy::unwrap_used, clippy::expect_used, clippy::indexing_slicing))]

mod error;
mod log;
pub(crate) mod plan;
mod rebuild;
mod survivor;
mod switch;

use std::fmt;
use std::io::{self, ErrorKind};
use std::path::Path;

use crate::core::{Entry, Index, LogId};
use crate::disk::{DirLock, SharedDisk};
use crate::snapshot::Origin;
use crate::state_machine::Applied;
pub use error::{Damage, RecoveryError};
pub use log::Log;
pub use plan::{Plan, SurvivorReport};
pub use rebuild::Rebuilt;
pub(crate) use survivor::identity_of;
pub use survivor::{Base, Source, Survivor};
pub use switch::{empty, finish};

/// Where release 0.3.0 had these.
pub use crate::supervisor::{Preflight as Contest, containment::is_contained};

/// Is told what a long step is doing, about once per MiB.
pub type Progress<'a> = &'a mut dyn FnMut(fmt::Arguments<'_>);

/// The data directory of a member that does not run, as its program understands it. All methods may block.
pub trait Recoverable: Clone + Send + Sync + 'static {
    /// Why a step has failed.
    type Error: From<RecoveryError> + Damage + fmt::Display;
    /// A state that is being rebuilt. It must not change the member's files.
    type State;
    /// Lives while entries are applied to a state.
    type Guard;

    /// The disk.
    fn disk(&self) -> &SharedDisk;

    /// The directory.
    fn path(&self) -> &Path;

    /// Whether a client has asked for this entry. Without it, a recovered cluster lacks a write.
    fn is_write(entry: &Entry) -> bool;

    /// The last entry that is durable in the program's own store, or a line about its damage. `None` without a store.
    ///
    /// # Errors
    /// The disk failed.
    fn store(&self) -> Result<Option<Result<LogId, String>>, Self::Error> {
        Ok(None)
    }

    /// An entry that the program knows to be committed, although it is in no snapshot or store.
    fn committed(&self) -> Option<LogId> {
        None
    }

    /// Loads a state.
    ///
    /// # Errors
    /// If the error is [`Damage`], another base is tried.
    fn load(&self, base: &Base, progress: Progress<'_>) -> Result<Self::State, Self::Error>;

    /// Completes a state that was just loaded from a base of the survivor `owner`, with what all survivors have.
    ///
    /// # Errors
    /// A disk failed.
    fn repair(
        state: &Self::State,
        survivors: &mut [Survivor<Self>],
        owner: usize,
        base: &Base,
        progress: Progress<'_>,
    ) -> Result<Self::Guard, Self::Error>;

    /// How far a state has come.
    fn applied(state: &Self::State) -> Applied;

    /// How much of the log to apply at a time.
    fn batch_bytes(_state: &Self::State) -> u64 {
        1 << 20
    }

    /// Applies entries. Returns those that it has left out because of damage.
    ///
    /// # Errors
    /// The program does not understand an entry, or the disk failed.
    fn apply(state: &mut Self::State, entries: &[Entry]) -> Result<Vec<Index>, Self::Error>;

    /// All entries that are known to be committed are applied. Returns the last one before any that was left out.
    fn mark_committed(state: &mut Self::State) -> LogId {
        Self::applied(state).last
    }

    /// Whether a recovery that was killed may have left temporary files.
    ///
    /// # Errors
    /// The disk failed.
    fn has_temporary_files(&self) -> io::Result<bool> {
        Ok(false)
    }

    /// Removes those.
    ///
    /// # Errors
    /// The disk failed.
    fn remove_temporary_files(&self) -> io::Result<()> {
        Ok(())
    }

    /// Removes the program's own store, durably. A recovered state has replaced it.
    ///
    /// # Errors
    /// The disk failed.
    fn remove_store(&self) -> io::Result<()> {
        Ok(())
    }
}

fn failed(dir: &impl Recoverable) -> impl Fn(io::Error) -> RecoveryError {
    |source| RecoveryError::Directory { path: dir.path().to_owned(), source }
}

/// Keeps nodes and other recoveries out of a directory.
///
/// # Errors
/// It is in use, or the disk failed.
pub fn lock(dir: &impl Recoverable) -> Result<DirLock, RecoveryError> {
    dir.disk().lock_dir(dir.path()).map_err(|error| match error.kind() {
        ErrorKind::WouldBlock => RecoveryError::InUse { path: dir.path().to_owned() },
        _ => failed(dir)(error),
    })
}

/// A recovery that is ready to be applied. It holds the locks of all directories. Dropping it leaves them as they were.
pub struct Prepared<D: Recoverable> {
    /// What it keeps.
    pub plan: Plan,
    /// The state that it keeps. Dropped before the locks.
    pub rebuilt: Rebuilt<D>,
    chosen: Survivor<D>,
    _others: Vec<Survivor<D>>,
}

impl<D: Recoverable> Prepared<D> {
    /// Reads the survivors and rebuilds the newest state. Blocks.
    ///
    /// # Errors
    /// See [`RecoveryError`].
    pub fn new(dirs: &[D], progress: Progress<'_>) -> Result<Self, D::Error> {
        let mut survivors = survivor::read_all(dirs, progress)?;
        let rebuilt = rebuild::best(&mut survivors, progress)?;
        let chosen = survivors.remove(rebuilt.survivor);
        let mut all: Vec<&Survivor<D>> = survivors.iter().collect();
        all.insert(rebuilt.survivor, &chosen);
        Ok(Self { plan: Plan::new(&all, &chosen, &rebuilt), rebuilt, chosen, _others: survivors })
    }

    /// Makes the chosen survivor the only member of a new cluster, and returns that cluster's id. The other directories stay
    /// as they are. `write` saves the state as a backup in the empty folder that it gets. `seed` must be random. Blocks.
    ///
    /// # Errors
    /// The disk failed or is full. Nothing is lost then: recover again. If that says [`RecoveryError::Recovered`], call [`finish`].
    pub fn apply(
        self,
        seed: u64,
        write: impl FnOnce(&Rebuilt<D>, &D, &Path) -> Result<Origin, D::Error>,
    ) -> Result<u128, D::Error> {
        switch::to_new_cluster(&self.chosen, self.rebuilt, seed, write)
    }
}
