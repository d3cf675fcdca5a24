//! Measures the bare disk: `fdatasync` after a small write into a preallocated file.

use std::fs::OpenOptions;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;

use raft::clock::{Clock, RealClock};

use super::histogram::Histogram;

const FILE_BYTES: u64 = 4 << 20;
const WRITE_BYTES: u64 = 512;

/// Times `count` durable writes to a temporary file in `dir`.
pub(crate) fn measure(dir: &Path, count: u64) -> io::Result<Histogram> {
    let path = dir.join(format!(".raftkv-fdatasync-{}", std::process::id()));
    let measured = measure_file(&path, count);
    // A leftover file does no harm.
    let _ = std::fs::remove_file(&path);
    measured
}

fn measure_file(path: &Path, count: u64) -> io::Result<Histogram> {
    let file = OpenOptions::new().write(true).create(true).truncate(true).open(path)?;
    file.write_all_at(&vec![0; FILE_BYTES as usize], 0)?;
    file.sync_all()?;
    let mut histogram = Histogram::new();
    for n in 0..count {
        let begun = RealClock.now();
        file.write_all_at(&[n as u8; WRITE_BYTES as usize], (n * WRITE_BYTES) % FILE_BYTES)?;
        file.sync_data()?;
        histogram.add(RealClock.now().since(begun));
    }
    Ok(histogram)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counts_every_write_and_removes_the_file() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(measure(dir.path(), 5).unwrap().count(), 5);
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0);
        assert!(measure(&dir.path().join("nowhere"), 1).is_err());
    }
}
