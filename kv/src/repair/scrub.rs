//! The background check of the value files.
//!
//! A *pass* reads the files that the store had when the pass began. If it took in later ones, it would never end while clients write
//! faster than it reads. So a pass takes the size of those files divided by the rate, whatever the load. The file `SCRUB` in the
//! store directory has its place, so that a member that restarts often still reaches every file:
//!
//! ```text
//! next revision: u64  next order: u64  last revision: u64  last order: u64  crc32c: u32
//! ```
//!
//! It is not synced. If it is lost or damaged, a new pass begins.

use std::io;
use std::path::PathBuf;
use std::sync::{Arc, Weak};
use std::time::Duration;

use raft::datadir;
use raft::disk::OpenMode;

use crate::server::local::{Local, run_on};
use crate::store::row::Position;
use crate::store::values::{FileList, ValueDir, ValueFile};

const LENGTH: usize = 4 * 8 + 4;
/// The shortest time from one step to the next.
const INTERVAL_MIN: Duration = Duration::from_secs(1);

/// [Samples](ValueFile::sample) each file at once. A pass may take hours to reach one that was replaced while the member was stopped.
async fn sample_files(local: &Weak<Local>) -> Option<()> {
    let files = local.upgrade()?.ready().ok()?.reader.value_files().1;
    for file in files.iter() {
        let file = Arc::clone(file);
        let local = local.upgrade()?;
        let reader = local.ready().ok()?.reader.clone();
        run_on(&local.slow_worker, move || file.sample(&mut reader.blocks().rows())).await.ok()?;
    }
    Some(())
}

/// Samples the files, and then verifies `bytes_per_second` until the member stops.
pub(super) async fn run(local: &Weak<Local>, dir: &Arc<ValueDir>, bytes_per_second: u64) -> Option<()> {
    sample_files(local).await?;
    if bytes_per_second == 0 {
        return std::future::pending().await;
    }
    let mut pass = None;
    loop {
        let (local, dir) = (local.upgrade()?, Arc::clone(dir));
        let reader = local.ready().ok()?.reader.clone();
        let clock = Arc::clone(&local.clock);
        let step = move || {
            let mut pass = pass.unwrap_or_else(|| Pass::load(&dir).unwrap_or_default());
            let before = pass;
            let bytes = pass.verify_next(&reader.value_files().1, bytes_per_second, &mut |file| {
                raft::internal::job_step("scrub/file-is-due");
                reader.verify_file(file)
            });
            if pass != before && !raft::mutant!("scrub-forgets") {
                // The next step tries again.
                let _ = pass.save(&dir);
            }
            (pass, bytes)
        };
        let begun = clock.now();
        let (next, bytes) = run_on(&local.slow_worker, step).await.ok()?;
        pass = Some(next);
        drop(local);
        clock
            .sleep_until(begun + Duration::from_millis(bytes * 1_000 / bytes_per_second).max(INTERVAL_MIN))
            .await;
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Pass {
    /// The file that reaches this position is verified next.
    from: Position,
    /// The last position of the pass.
    end: Position,
}

impl Pass {
    /// The next file of this pass.
    fn peek<'a>(&self, files: &'a FileList) -> Option<&'a Arc<ValueFile>> {
        files.reaching(self.from).filter(|file| file.table.first() <= self.end)
    }

    /// The next file to verify. After the last one, another pass begins.
    fn next<'a>(&mut self, files: &'a FileList) -> Option<&'a Arc<ValueFile>> {
        if self.peek(files).is_none() {
            *self = Self { from: Position::default(), end: files.last()?.table.last() };
        }
        let file = self.peek(files)?;
        let Position { revision, order } = file.table.last();
        self.from = Position { revision, order: order.saturating_add(1) };
        Some(file)
    }

    /// Verifies files until they have `bytes_min`, or the pass ends. Returns their size.
    fn verify_next(&mut self, files: &FileList, bytes_min: u64, verify: &mut dyn FnMut(&ValueFile)) -> u64 {
        let mut bytes = 0;
        while let Some(file) = self.next(files) {
            verify(file);
            bytes += file.table.bytes();
            if bytes >= bytes_min || self.peek(files).is_none() {
                break;
            }
        }
        bytes
    }

    fn path(dir: &ValueDir) -> PathBuf {
        dir.path.with_file_name(datadir::SCRUB)
    }

    fn load(dir: &ValueDir) -> Option<Self> {
        let mut bytes = [0; LENGTH];
        dir.disk.open(&Self::path(dir), OpenMode::Read).ok()?.read_at(&mut bytes, 0).ok()?;
        let number = |at: usize| bytes.as_chunks().0.get(at).copied().map_or(0, u64::from_le_bytes);
        let position = |at| Position { revision: number(at), order: number(at + 1) as u32 };
        Some(Self { from: position(0), end: position(2) }).filter(|found| found.encode() == bytes)
    }

    fn save(self, dir: &ValueDir) -> io::Result<()> {
        let path = Self::path(dir);
        let mode = if dir.disk.exists(&path)? { OpenMode::Write } else { OpenMode::CreateNew };
        dir.disk.open(&path, mode)?.write_at(&self.encode(), 0)
    }

    fn encode(self) -> Vec<u8> {
        let numbers = [self.from, self.end].map(|it| [it.revision, it.order.into()]);
        let body: Vec<u8> = numbers.into_iter().flatten().flat_map(u64::to_le_bytes).collect();
        [&body[..], &crc32c::crc32c(&body).to_le_bytes()].concat()
    }
}

#[cfg(test)]
mod tests {
    use raft::disk::RealDisk;

    use super::*;
    use crate::store::values::Content;

    /// Files of 6 bytes, of one revision.
    fn files(dir: &Arc<ValueDir>) -> Vec<Arc<ValueFile>> {
        let file = |order| {
            let mut content = Content::default();
            content.push(Position { revision: 1, order }, b"record");
            dir.file(None, content.table)
        };
        (0..20).map(file).collect()
    }

    #[test]
    fn the_check_returns_to_old_files_while_new_ones_come_faster() {
        let root = tempfile::tempdir().unwrap();
        let dir = ValueDir::open(Arc::new(RealDisk), root.path(), 1_000).unwrap();
        let (all, mut pass) = (files(&dir), Pass::default());
        let verified = (1..=6).map(|round| {
            let files = FileList::of(all[..2 * round].to_vec()).unwrap();
            pass.next(&files).unwrap().number
        });
        assert_eq!(verified.collect::<Vec<_>>(), [1, 2, 1, 2, 3, 4]);
    }

    #[test]
    fn small_files_are_verified_at_the_full_rate_and_a_damaged_place_is_ignored() {
        let root = tempfile::tempdir().unwrap();
        let dir = ValueDir::open(Arc::new(RealDisk), root.path(), 1_000).unwrap();
        let (files, mut pass) = (FileList::of(files(&dir)).unwrap(), Pass::default());
        let mut verified = Vec::new();
        assert_eq!(pass.verify_next(&files, 70, &mut |file| verified.push(file.number)), 72);
        assert_eq!(verified, Vec::from_iter(1..=12));
        pass.save(&dir).unwrap();
        assert_eq!(Pass::load(&dir), Some(pass));
        assert_eq!(pass.verify_next(&files, 70, &mut |_| {}), 48, "the pass ends");
        std::fs::write(Pass::path(&dir), [1; LENGTH]).unwrap();
        assert_eq!(Pass::load(&dir), None);
    }
}
