//! Records in a backup when it was saved.
//!
//! The header has no field for that, and earlier releases must still read the file. So the time is among the members'
//! descriptions, under the id 0, which no member can have. Restoring discards these descriptions.

use super::SnapshotError;
use super::format::{Fault, Frame, Sequence, peek_cluster};
use crate::core::{Member, NodeId, SnapshotMeta};

const NO_MEMBER: NodeId = NodeId(0);

pub(super) fn saved_at_ms(meta: &SnapshotMeta) -> Option<u64> {
    meta.configuration.nodes.get(&NO_MEMBER).map(|stamp| stamp.incarnation)
}

/// Turns the frames of a snapshot into those of a backup that says when it was saved.
#[derive(Clone, Debug)]
pub struct TimeStamper {
    saved_at_ms: u64,
    /// The frames that were read, and those that were written.
    sequences: Option<(Sequence, Sequence)>,
    frames: u64,
}

impl TimeStamper {
    /// `saved_at_ms` counts from the Unix epoch.
    #[must_use]
    pub const fn new(saved_at_ms: u64) -> Self {
        Self { saved_at_ms, sequences: None, frames: 0 }
    }

    /// Verifies the next frame of the snapshot, and returns the next frame of the backup.
    ///
    /// # Errors
    /// It is not the next frame of the snapshot.
    pub fn stamp(&mut self, frame: &[u8]) -> Result<Vec<u8>, SnapshotError> {
        let number = self.frames;
        let wrong = |fault| SnapshotError::in_transfer(fault, number);
        let (read, written) = match &mut self.sequences {
            Some(sequences) => sequences,
            none => {
                let cluster =
                    peek_cluster(frame).ok_or_else(|| wrong(Fault::Damaged("this is not a snapshot")))?;
                none.insert((Sequence::new(cluster), Sequence::new(cluster)))
            }
        };
        let found = read.take(frame).map_err(wrong)?;
        self.frames += 1;
        Ok(match found {
            Frame::Header(mut meta) => {
                let stamp = Member { incarnation: self.saved_at_ms, ..Member::default() };
                meta.configuration.nodes.insert(NO_MEMBER, stamp);
                written.header(&meta)
            }
            Frame::Data => {
                // Its checksum depends on the header.
                let mut frame = frame.to_vec();
                written.data(&mut frame);
                frame
            }
            Frame::Footer => written.footer(),
        })
    }
}
