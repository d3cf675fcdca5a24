//! The limits that depend on the size of the disk.
//!
//! With the defaults for a usual server, a small file system would count as full from the start. So they shrink with it.

use std::path::Path;

use super::Limits;

const MIB: u64 = 1 << 20;

/// From this size on, a file system gets the full defaults.
const FULL_SIZE: u64 = 2560 * MIB;

/// The limits of a node on its disk. [`Limits`] explains them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct DiskLimits {
    pub(crate) segment_bytes: u64,
    pub(crate) checkpoint_bytes: u64,
    pub(crate) snapshot_log_bytes: u64,
    pub(crate) snapshot_entries: u64,
    pub(crate) keep_log_bytes: u64,
    pub(crate) free_low_bytes: u64,
    pub(crate) free_critical_bytes: u64,
    pub(crate) ballast_bytes: u64,
}

impl DiskLimits {
    /// The limits that are set, and the defaults of the others for a file system of this size. These defaults never
    /// contradict a limit that is set.
    pub(crate) fn new(limits: &Limits, file_system_bytes: u64) -> Self {
        let size = file_system_bytes.min(FULL_SIZE);
        let part = |of_full: u64| of_full * (size / MIB) / (FULL_SIZE / MIB);
        // A segment holds at least one request, and the ballast a segment.
        let segment_min = 2 * limits.request_bytes;
        let segment_bytes = limits.segment_bytes.unwrap_or(part(16 * MIB).max(segment_min));
        let low_min = segment_bytes.max(limits.free_critical_bytes.unwrap_or(0));
        // The last write that is admitted must not reach the critical limit. It can begin a segment, grow the file for the next
        // one, and add its value to the store. But a tiny disk must keep room for data.
        let last_write_bytes = segment_min + 2 * limits.request_bytes;
        let low_default = part(256 * MIB).max((part(128 * MIB) + last_write_bytes).min(size / 4));
        let free_low_bytes = limits.free_low_bytes.unwrap_or(low_default.max(low_min));
        Self {
            segment_bytes,
            checkpoint_bytes: limits.checkpoint_bytes.unwrap_or(part(8 * MIB).max(limits.request_bytes)),
            snapshot_log_bytes: limits.snapshot_log_bytes.unwrap_or(part(64 * MIB).max(MIB)),
            // A few large entries can fill a small disk.
            snapshot_entries: limits.snapshot_entries.unwrap_or(if size < FULL_SIZE { 1 } else { 10_000 }),
            keep_log_bytes: limits.keep_log_bytes.unwrap_or(part(16 * MIB)),
            free_low_bytes,
            free_critical_bytes: limits.free_critical_bytes.unwrap_or(part(128 * MIB).min(free_low_bytes)),
            ballast_bytes: limits.ballast_bytes.unwrap_or(part(32 * MIB).max(segment_min)),
        }
    }
}

/// The size of the file system that holds `dir`, or will hold it. If nobody knows, it counts as large.
pub(super) fn file_system_bytes(dir: &Path) -> u64 {
    let dir = std::path::absolute(dir).unwrap_or_default();
    let found = dir.ancestors().find_map(|dir| rustix::fs::statvfs(dir).ok());
    let bytes = found.map(|found| found.f_blocks.saturating_mul(found.f_frsize));
    bytes.filter(|bytes| *bytes > 0).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_small_disk_gets_smaller_limits() {
        let limits = Limits::default();
        let full = DiskLimits::new(&limits, u64::MAX);
        assert_eq!(full, DiskLimits::new(&limits, FULL_SIZE));
        assert_eq!((full.free_low_bytes, full.segment_bytes), (256 * MIB, 16 * MIB));
        let small = DiskLimits::new(&limits, 300 * MIB);
        assert_eq!((small.free_low_bytes, small.free_critical_bytes), (30 * MIB, 15 * MIB));
        let tiny = DiskLimits::new(&Limits::default(), 40 * MIB);
        assert_eq!((tiny.free_low_bytes, tiny.free_critical_bytes), (8 * MIB, 2 * MIB));
        assert!(small.segment_bytes < 4 * MIB && small.ballast_bytes < 4 * MIB, "{small:?}");
    }

    #[test]
    fn limits_that_are_set_stay() {
        let limits = Limits {
            segment_bytes: Some(64 * MIB),
            free_critical_bytes: Some(100 * MIB),
            ballast_bytes: Some(0),
            ..Limits::default()
        };
        let disk = DiskLimits::new(&limits, 300 * MIB);
        assert_eq!((disk.segment_bytes, disk.free_critical_bytes), (64 * MIB, 100 * MIB));
        assert_eq!(
            (disk.free_low_bytes, disk.ballast_bytes),
            (100 * MIB, 0),
            "the low mark is not below the other"
        );
        let off = Limits { free_low_bytes: Some(0), ..Limits::default() };
        assert_eq!(DiskLimits::new(&off, u64::MAX).free_critical_bytes, 0);
    }
}
