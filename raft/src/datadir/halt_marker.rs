//! The *halt marker*, the file `CONFLICT`. After a split brain, it keeps a member stopped until a person has chosen between two histories.
//!
//! ```text
//! conflict 1 INCARNATION
//! ADDRESS ADDRESS
//! REASON
//! ```
//!
//! It counts only for the disk with this incarnation. So it ends with a recovery, or when the member's files are moved away.

use std::io::{self, ErrorKind};
use std::path::Path;

use crate::datadir::remove::{self, Replacement};
use crate::datadir::{self, CONFLICT};
use crate::disk::{Disk, OpenMode};

/// How much of the file is read.
const BYTES_MAX: u64 = 64 << 10;

/// Why a member stays stopped.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HaltMarker {
    /// Where the other side has answered. With self-healing, the halt ends when all of these nodes have given up their data.
    /// Without any, it does not end.
    pub addresses: Vec<String>,
    /// The conflict, in one line.
    pub reason: String,
}

impl HaltMarker {
    /// A marker that only a person ends, whoever answers.
    pub(crate) const fn for_good(reason: String) -> Self {
        Self { addresses: Vec::new(), reason }
    }

    /// Reads the marker of the member with this incarnation. A damaged file halts the member for good.
    ///
    /// # Errors
    /// The disk failed.
    pub fn load(disk: &dyn Disk, dir: &Path, incarnation: u64) -> io::Result<Option<Self>> {
        let file = match disk.open(&dir.join(CONFLICT), OpenMode::Read) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            file => file?,
        };
        let mut bytes = vec![0; file.len()?.min(BYTES_MAX) as usize];
        file.read_at(&mut bytes, 0)?;
        let text = String::from_utf8_lossy(&bytes);
        let parse = || {
            let mut lines = text.strip_prefix("conflict 1 ")?.lines();
            let owner = u64::from_str_radix(lines.next()?, 16).ok()?;
            let addresses = lines.next()?.split_whitespace().map(str::to_owned).collect();
            Some(
                (owner == incarnation || crate::mutant!("hold-outlives-recovery"))
                    .then_some(Self { addresses, reason: lines.next()?.to_owned() }),
            )
        };
        let damaged = || {
            Some(Self::for_good(format!(
                "the file {CONFLICT} is damaged, or did not fit on the disk; to go on with this side, stop the other one, and then delete the file or recover"
            )))
        };
        Ok(parse().unwrap_or_else(damaged))
    }

    /// Writes the file, durably.
    ///
    /// # Errors
    /// The disk failed or is full. A full one gets a file without the text, which halts the member too.
    pub fn store(&self, disk: &dyn Disk, dir: &Path, incarnation: u64) -> io::Result<()> {
        let text = format!("conflict 1 {incarnation:016x}\n{}\n{}\n", self.addresses.join(" "), self.reason);
        let write = || datadir::replace(disk, dir, datadir::CONFLICT_STAGED, &[CONFLICT], text.as_bytes());
        let stored = datadir::using_ballast(disk, dir, write);
        if stored.as_ref().is_err_and(|error| datadir::is_disk_full(error))
            && Self::load(disk, dir, incarnation)?.is_none()
            && !crate::mutant!("full-disk-forgets-halt")
        {
            store_placeholder(disk, dir)?;
        }
        stored
    }

    /// Removes the file, durably.
    ///
    /// # Errors
    /// The disk failed.
    pub fn end(disk: &dyn Disk, dir: &Path) -> io::Result<()> {
        remove::file(disk, &dir.join(CONFLICT), Replacement::NoData)?;
        disk.sync_dir(dir)
    }

    /// The message of a member that stops or does not start.
    #[must_use]
    pub fn explain(&self, dir: &Path) -> String {
        format!(
            "this member stops with its data in place, which may be the only copy of acknowledged writes: {}. For a key-value store, run `raftkv conflict {}` \
             with the endpoints of the other side: it shows what each side has, and how to go on with either. For a service, \
             move these files away to go on with the other side, or stop that side and call `Node::recover` here",
            self.reason,
            dir.display()
        )
    }
}

/// An empty file needs no space, but an inode. Without one, the copy of the identity takes the name, if it is spare. The next
/// start writes that copy again.
fn store_placeholder(disk: &dyn Disk, dir: &Path) -> io::Result<()> {
    match datadir::replace(disk, dir, datadir::CONFLICT_STAGED, &[CONFLICT], &[]) {
        Err(error) if datadir::is_disk_full(&error) && crate::identity::is_copy_spare(disk, dir) => {
            disk.rename(&dir.join(datadir::IDENTITY_COPY), &dir.join(CONFLICT)).map_err(|_| error)?;
            disk.sync_dir(dir)
        }
        stored => stored,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::RealDisk;

    #[test]
    fn a_hold_counts_for_its_disk_and_a_damaged_one_for_all() {
        let temporary = tempfile::tempdir().unwrap();
        let (dir, load) = (temporary.path(), |incarnation| {
            HaltMarker::load(&RealDisk, temporary.path(), incarnation).unwrap()
        });
        for addresses in [vec![], vec!["http://a:1,http://b:1".to_owned(), "c:1".to_owned()]] {
            let hold = HaltMarker { addresses, reason: "some reason".to_owned() };
            hold.store(&RealDisk, dir, 7).unwrap();
            assert_eq!((load(7), load(8)), (Some(hold), None));
        }
        let stored = "conflict 1 0000000000000007\nhttp://a:1,http://b:1 c:1\nsome reason\n";
        assert_eq!(
            std::fs::read_to_string(dir.join(CONFLICT)).unwrap(),
            stored,
            "the format does not change"
        );
        std::fs::write(dir.join(CONFLICT), "conflict 1 7").unwrap();
        assert_eq!(load(8).unwrap().addresses, [""; 0]);
        HaltMarker::end(&RealDisk, dir).unwrap();
        assert_eq!(load(7), None);
    }
}
