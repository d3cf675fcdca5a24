//! The fuzz target for the reader of backups.

use std::sync::{Arc, LazyLock};

use raft::disk::{RealDisk, SharedDisk};
use sha2::{Digest, Sha256};

use super::pages::{HEADER_BYTES, PAGE_HEAD_BYTES, fnv1a};

/// A backup that etcd has written, and the size of its pages.
const BACKUP: &[u8] = include_bytes!("../../tests/etcd-3.5.db");
const PAGE_BYTES: usize = 4096;

/// Changes a backup, and reads it. Each three bytes of the input name a position and its new value.
pub fn etcd_backups(changes: &[u8]) -> bool {
    /// Most of the file is empty. These positions are near content.
    static POSITIONS: LazyLock<Vec<usize>> = LazyLock::new(|| {
        let is_near_content = |at: &usize| BACKUP[at.saturating_sub(16)..=*at].iter().any(|byte| *byte != 0);
        (0..BACKUP.len() - super::CHECKSUM_BYTES).filter(is_near_content).collect()
    });
    let mut database = BACKUP[..BACKUP.len() - super::CHECKSUM_BYTES].to_vec();
    for &[high, low, value] in changes.as_chunks().0 {
        database[POSITIONS[usize::from(u16::from_be_bytes([high, low])) % POSITIONS.len()]] = value;
    }
    inspect_sealed(database).is_ok()
}

/// Reads a database after correcting its checksums, which would otherwise reject every change.
fn inspect_sealed(mut database: Vec<u8>) -> Result<kv::backup::Backup, kv::backup::BackupError> {
    for page in database.chunks_mut(PAGE_BYTES).take(2) {
        let (header, rest) = page[PAGE_HEAD_BYTES..].split_at_mut(HEADER_BYTES);
        rest[..8].copy_from_slice(&fnv1a(header).to_le_bytes());
    }
    let sum = Sha256::digest(&database);
    database.extend_from_slice(&sum[..]);
    let file = tempfile::NamedTempFile::new().expect("a temporary file");
    std::fs::write(&file, database).expect("space for a small file");
    super::inspect(&(Arc::new(RealDisk) as SharedDisk), file.path())
}

#[cfg(test)]
mod tests {
    use super::super::pages::{BRANCH, ELEMENT_BYTES, LEAF};
    use super::*;

    /// A database of `pages` pages, whose root bucket begins at page 2. Its headers say that it has `claimed` pages.
    fn database(pages: usize, claimed: u64) -> Vec<u8> {
        let mut database = BACKUP[..2 * PAGE_BYTES].to_vec();
        for header in database.chunks_mut(PAGE_BYTES) {
            header[PAGE_HEAD_BYTES + 16..][..8].copy_from_slice(&2_u64.to_le_bytes());
            header[PAGE_HEAD_BYTES + 40..][..8].copy_from_slice(&claimed.to_le_bytes());
        }
        database.resize(pages * PAGE_BYTES, 0);
        for (id, page) in database.chunks_mut(PAGE_BYTES).enumerate().skip(2) {
            page[0] = id as u8;
            page[8] = LEAF as u8;
        }
        database
    }

    #[test]
    fn a_page_cannot_be_larger_than_the_file() {
        let mut database = database(3, u64::MAX);
        database[2 * PAGE_BYTES + 12..][..4].fill(0xFF);
        assert!(inspect_sealed(database).unwrap_err().to_string().contains("the file ends early"));
    }

    #[test]
    fn pages_that_share_their_children_are_not_walked_for_ever() {
        let mut database = database(60, 60);
        for (id, page) in database.chunks_mut(PAGE_BYTES).enumerate().take(59).skip(2) {
            (page[8], page[10]) = (BRANCH as u8, 2);
            for element in 0..2 {
                page[PAGE_HEAD_BYTES + element * ELEMENT_BYTES + 8] = id as u8 + 1;
            }
        }
        assert!(inspect_sealed(database).unwrap_err().to_string().contains("more than once"));
    }
}
