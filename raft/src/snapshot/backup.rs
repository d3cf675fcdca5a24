//! Snapshot files outside a data directory: backups.
//!
//! They have the same format as other snapshot files, but may belong to no cluster or to another one. So the cluster is
//! read from the header, and not compared with the node's own.

use std::path::{Path, PathBuf};

use super::error::{Context, read_at};
use super::format::{FRAME_HEAD_BYTES, Fault, Sequence, peek_cluster};
use super::linked::DamagedLinks;
use super::reader::{ChunkReader, SnapshotReader};
use super::{DamageFlag, SnapshotError, linked};
use crate::core::{LogId, SnapshotMeta};
use crate::datadir;
use crate::disk::SharedDisk;

/// The content of a snapshot file's header.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SnapshotLabel {
    /// The cluster that the snapshot was taken in.
    pub cluster: u128,
    /// Its last entry, and the configuration there.
    pub meta: SnapshotMeta,
    /// The length of the file.
    pub bytes: u64,
}

impl SnapshotLabel {
    /// When the backup was saved, in milliseconds since the Unix epoch, if it went through a
    /// [`TimeStamper`](super::TimeStamper).
    #[must_use]
    pub fn saved_at_ms(&self) -> Option<u64> {
        super::stamp::saved_at_ms(&self.meta)
    }
}

/// Opens a snapshot file at any path. Its header is verified now, the rest while it is read.
///
/// # Errors
/// It is not a snapshot, its header is damaged, or the disk failed.
pub fn open_backup(disk: &SharedDisk, path: &Path) -> Result<(SnapshotLabel, SnapshotReader), SnapshotError> {
    open_with(disk, path, DamagedLinks::Fail)
}

/// Like [`open_backup`], but the content of [linked](super::SnapshotWriter::link) files is not verified. The reader gets what is
/// left of a damaged one, with zeros for the rest, and must find the intact parts itself.
///
/// # Errors
/// As for [`open_backup`].
pub fn open_despite_damaged_links(
    disk: &SharedDisk,
    path: &Path,
) -> Result<(SnapshotLabel, SnapshotReader), SnapshotError> {
    open_with(disk, path, DamagedLinks::PassOn)
}

fn open_with(
    disk: &SharedDisk,
    path: &Path,
    damaged_links: DamagedLinks,
) -> Result<(SnapshotLabel, SnapshotReader), SnapshotError> {
    let (file, links) = linked::open(disk, path, std::sync::Arc::default(), damaged_links)?;
    let bytes = file.len().during("get the length of", path)?;
    let mut head = [0; FRAME_HEAD_BYTES + 64];
    let read = read_at(&*file, path, &mut head, 0)?;
    let Some(cluster) = head.get(..read).and_then(peek_cluster) else {
        return Err(SnapshotError::in_file(Fault::Damaged("this is not a snapshot"), path, 0, 0));
    };
    let mut chunks = ChunkReader::new(file, path.into(), cluster, DamageFlag::default());
    if damaged_links == DamagedLinks::PassOn && !links.is_empty() {
        chunks = chunks.ignoring_totals();
    }
    let meta = chunks.header()?;
    Ok((SnapshotLabel { cluster, meta, bytes }, SnapshotReader::new(chunks).with_links(path, &links)))
}

/// Verifies the frames of a snapshot from any cluster as they arrive.
#[derive(Clone, Debug, Default)]
pub struct FrameCheck {
    sequence: Option<Sequence>,
    frames: u64,
}

impl FrameCheck {
    /// Verifies the next frame. The first one must be the header.
    ///
    /// # Errors
    /// It is not the next frame of the snapshot.
    pub fn take(&mut self, frame: &[u8]) -> Result<(), SnapshotError> {
        let number = self.frames;
        let wrong = |fault| SnapshotError::in_transfer(fault, number);
        if self.sequence.is_none() {
            let cluster =
                peek_cluster(frame).ok_or_else(|| wrong(Fault::Damaged("this is not a snapshot")))?;
            self.sequence = Some(Sequence::new(cluster));
        }
        let Some(sequence) = &mut self.sequence else { panic!("the sequence was just created") };
        sequence.take(frame).map_err(wrong)?;
        self.frames += 1;
        Ok(())
    }

    /// Whether the footer has arrived, and confirmed that the state is complete.
    #[must_use]
    pub fn is_complete(&self) -> bool {
        self.sequence.as_ref().is_some_and(Sequence::is_complete)
    }
}

/// Verifies a whole snapshot file, and returns the content of its header.
///
/// # Errors
/// Part of it is damaged or missing, or the disk failed.
pub fn verify_backup(disk: &SharedDisk, path: &Path) -> Result<SnapshotLabel, SnapshotError> {
    let (label, reader) = open_backup(disk, path)?;
    reader.verify()?;
    Ok(label)
}

/// Use [`open_backup`].
///
/// # Errors
/// As there.
#[deprecated(since = "0.2.0", note = "renamed to `open_backup`")]
pub fn open_loose(disk: &SharedDisk, path: &Path) -> Result<(SnapshotLabel, SnapshotReader), SnapshotError> {
    open_backup(disk, path)
}

/// Use [`verify_backup`].
///
/// # Errors
/// As there.
#[deprecated(since = "0.2.0", note = "renamed to `verify_backup`")]
pub fn verify_loose(disk: &SharedDisk, path: &Path) -> Result<SnapshotLabel, SnapshotError> {
    verify_backup(disk, path)
}

/// Identifies the backup that a cluster was restored from. All members that form the cluster must have the same one:
/// equal origins mean equal bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct Origin {
    /// The last entry in the restored state. The log starts after it.
    pub last: LogId,
    /// The length of the file.
    pub bytes: u64,
    /// A checksum of the state. Only members of one release compute the same.
    pub checksum: u32,
}

impl std::fmt::Display for Origin {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "the state at {} ({} bytes, checksum {:08x})", self.last, self.bytes, self.checksum)
    }
}

/// The directory for a state that is to be restored, until the node has started with it.
#[must_use]
pub fn restore_dir(data_dir: &Path) -> PathBuf {
    data_dir.join(datadir::RESTORE)
}

/// Whether a name in [`restore_dir`] or among the snapshots is none of raftkv's. An operator may keep backups there, so a start and a recovery leave such a file.
#[must_use]
pub fn is_operators_file(name: &str) -> bool {
    let is_own = super::named(name).is_some()
        || name.ends_with(datadir::SNAPSHOT_STAGED_SUFFIX)
        || name.ends_with(datadir::SNAPSHOT_WRONG_SUFFIX)
        || [datadir::LINKS, datadir::RESTORED_MEMBERS, datadir::ETCD_MEMBERS, datadir::FORMER_PEERS]
            .contains(&name);
    !is_own && !crate::mutant!("kept-backup-removed")
}

/// The cluster in the header of a file that is to be restored.
pub const NO_CLUSTER: u128 = 0;

impl SnapshotReader {
    /// Reads and verifies the rest of the file.
    ///
    /// # Errors
    /// Part of it is damaged or missing, or the disk failed.
    pub fn verify(self) -> Result<(), SnapshotError> {
        let mut chunks = self.into_chunks();
        while chunks.next_frame()?.is_some() {}
        Ok(())
    }

    /// Does the same, and returns a hash of the file. A CRC cannot tell two states apart whose records end with their own CRCs.
    pub(crate) fn digest(self) -> Result<u32, SnapshotError> {
        let (mut chunks, mut hash) = (self.into_chunks(), 0);
        while let Some((_, frame)) = chunks.next_frame()? {
            let (words, rest) = frame.as_chunks();
            let words = words
                .iter()
                .map(|word| u64::from_le_bytes(*word))
                .chain(rest.iter().map(|byte| u64::from(*byte)));
            hash = words.fold(hash, |hash, word| crate::core::SplitMix64::new(hash ^ word).next_u64());
        }
        Ok(hash as u32)
    }
}
