//! Keeps releases away from data that they do not understand.
//!
//! Before a member follows a new cluster version, it is *marked* for it. Older releases then refuse its data directory, and
//! it refuses members that run one. In the other direction, [`check_formats`] refuses what a newer release wrote.

use std::io::ErrorKind;
use std::path::Path;
use std::sync::{Arc, Weak};

use raft::disk::SharedDisk;
use raft::snapshot::open_backup;
use raft::transport::handshake::Protocols;

use super::snapshot::read_format;
use crate::store::StoreError;
use crate::store::directory::{self, StoreDir};
use crate::version::{ClusterVersion, WrittenEarlier};

/// The mark of one member.
#[derive(Clone)]
pub(crate) struct VersionMark {
    /// Weak, because the directory may belong to another node once the state machine is gone.
    store_dir: Weak<StoreDir>,
    protocols: Protocols,
    supported: ClusterVersion,
}

impl VersionMark {
    pub(super) fn new(store_dir: &Arc<StoreDir>, supported: ClusterVersion) -> Self {
        if raft::mutant!("marked-at-start") {
            let _ = store_dir.mark(supported);
        }
        let protocols = Protocols::up_to(supported.peer_protocol());
        protocols.require(store_dir.current().version.peer_protocol());
        Self { store_dir: Arc::downgrade(store_dir), protocols, supported }
    }

    /// The newest cluster version that this member supports.
    pub(crate) const fn supported(&self) -> ClusterVersion {
        self.supported
    }

    pub(super) fn protocols(&self) -> Protocols {
        self.protocols.clone()
    }

    /// Marks the member for `version`, durably. Blocks. Returns false if the node has stopped.
    pub(crate) fn set(&self, version: ClusterVersion) -> Result<bool, StoreError> {
        assert!(version <= self.supported, "cluster version {version} is not supported");
        let Some(store_dir) = self.store_dir.upgrade() else { return Ok(false) };
        if !raft::mutant!("version-unmarked") {
            store_dir.mark(version)?;
        }
        self.protocols.require(version.peer_protocol());
        Ok(true)
    }
}

/// Refuses a store or a snapshot whose format is newer than `supported`. Changes nothing, and leaves damage to those who
/// repair it.
pub(crate) fn check_formats(
    disk: &SharedDisk,
    store: &Path,
    snapshots: &Path,
    supported: ClusterVersion,
) -> Result<(), StoreError> {
    directory::read(disk, store, supported)?;
    let names = match disk.list(snapshots) {
        Ok(names) => names,
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
        Err(error) => return Err(StoreError::io(format!("list {}", snapshots.display()), error)),
    };
    for name in names.iter().filter(|name| name.ends_with(raft::datadir::SNAPSHOT_SUFFIX)) {
        let path = snapshots.join(name);
        // The node reports a file that cannot be opened.
        let Ok((_, mut state)) = open_backup(disk, &path) else { continue };
        if let Err(error) = read_format(&mut state, supported)
            && error.is_unknown_format()
            && !WrittenEarlier::is_cause_of(&error.source)
        {
            return Err(StoreError { context: format!("read {}", path.display()), ..error });
        }
    }
    Ok(())
}
