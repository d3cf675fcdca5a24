//! The limits that depend on the node's memory.
//!
//! Full caches and queues of the usual size would get a node in a small container killed. So their defaults shrink with it.

use std::path::Path;

use rustix::process::{Resource, getrlimit};

use super::{ConfigError, Limits};

const MIB: u64 = 1 << 20;

/// The least memory that a node can be told to have.
const MEMORY_BYTES_MIN: u64 = 64 * MIB;

/// Below this limit on its address space, a node may be unable to start its threads.
const ADDRESS_SPACE_BYTES_MIN: u64 = 256 * MIB;

/// From this much memory on, a node gets the full defaults.
const FULL_SIZE: u64 = 2048 * MIB;

/// The memory that a connection takes besides its requests, with room for its buffers.
const CONNECTION_BYTES: u64 = 64 << 10;

/// The limits of a node on its memory. [`Limits`] explains those that can be set.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct MemoryLimits {
    pub(crate) bytes: u64,
    pub(crate) connections: usize,
    pub(crate) proposal_bytes: u64,
    pub(crate) uncommitted_bytes: u64,
    pub(crate) unapplied_bytes: u64,
    pub(crate) cache_bytes: u64,
    /// Recent changes for watches.
    pub(crate) watch_bytes: usize,
    /// Messages from all peers, and those for each one.
    pub(crate) peer_bytes: usize,
}

impl MemoryLimits {
    pub(super) fn check(&self) -> Result<(), String> {
        match self.bytes {
            MEMORY_BYTES_MIN.. => Ok(()),
            bytes => {
                Err(format!("limits.memory_bytes or --memory-bytes is {bytes}; it must be at least 64MiB"))
            }
        }
    }

    /// A warning if the limits that are set allow more than the node has.
    pub(crate) fn excess(&self) -> Option<String> {
        // The pool for requests is four times the limit on commands.
        let parts = [
            self.proposal_bytes.saturating_mul(4),
            self.uncommitted_bytes,
            self.unapplied_bytes,
            self.cache_bytes,
        ];
        let bytes = parts.into_iter().fold(0, u64::saturating_add);
        (bytes > self.bytes).then(|| {
            format!(
                "requests, the log and the cache may take {} MiB, but the node has {} MiB; raise --memory-bytes, or lower \
                 limits.request_bytes, proposal_bytes, uncommitted_bytes, unapplied_bytes or cache_bytes",
                bytes / MIB,
                self.bytes / MIB
            )
        })
    }

    /// The limits that are set, and the defaults of the others. `available_bytes` is the default for the node's memory.
    pub(crate) fn new(limits: &Limits, available_bytes: u64) -> Self {
        let bytes = limits.memory_bytes.unwrap_or(available_bytes.max(MEMORY_BYTES_MIN));
        let part = |of_full: u64| of_full * (bytes.min(FULL_SIZE) / MIB) / (FULL_SIZE / MIB);
        let queue = part(64 * MIB).max(limits.request_bytes.saturating_mul(4));
        let size = |number: u64| usize::try_from(number).unwrap_or(usize::MAX);
        Self {
            bytes,
            connections: size(limits.connections.unwrap_or(bytes / CONNECTION_BYTES)),
            proposal_bytes: limits.proposal_bytes.unwrap_or(queue),
            uncommitted_bytes: limits.uncommitted_bytes.unwrap_or(queue),
            unapplied_bytes: limits.unapplied_bytes.unwrap_or(queue),
            cache_bytes: limits.cache_bytes.unwrap_or(part(32 * MIB).max(4 * MIB)),
            watch_bytes: size(part(32 * MIB).max(4 * MIB)),
            // The entries that a follower has not acknowledged must fit, and the longest message.
            peer_bytes: size(part(64 * MIB).max(24 * MIB)),
        }
    }
}

/// The least of the machine's memory, the limits of the process's cgroups, and half of that on its address space. The other half is
/// for code, stacks, and what the allocator has reserved but not used.
pub(super) fn available_bytes() -> u64 {
    let address_space = address_space_bytes().map(|bytes| bytes / 2);
    limits_below(Path::new("/")).into_iter().chain(address_space).min().unwrap_or(u64::MAX)
}

/// The limit on data counts too: Linux applies it to all private mappings that can be written, so also to stacks and reserved memory.
pub(crate) fn address_space_bytes() -> Option<u64> {
    [Resource::As, Resource::Data].into_iter().filter_map(|resource| getrlimit(resource).current).min()
}

pub(crate) fn check_address_space() -> Result<(), ConfigError> {
    match address_space_bytes() {
        Some(bytes @ ..ADDRESS_SPACE_BYTES_MIN) => Err(ConfigError::Value(format!(
            "the address space is limited to {} MiB (`ulimit -v` or `-d`, LimitAS= or LimitDATA=), which is too little; give it {} MiB or more",
            bytes / MIB,
            ADDRESS_SPACE_BYTES_MIN / MIB
        ))),
        _ => Ok(()),
    }
}

fn limits_below(root: &Path) -> Vec<u64> {
    let read = |path: &Path| std::fs::read_to_string(root.join(path)).unwrap_or_default();
    let machine = read(Path::new("proc/meminfo"));
    let kib = machine
        .lines()
        .find_map(|line| line.strip_prefix("MemTotal:")?.strip_suffix("kB")?.trim().parse().ok());
    let mut limits = Vec::from_iter(kib.map(|kib: u64| kib << 10));
    // Each line is `NUMBER:CONTROLLERS:PATH`. Version 2 names no controllers. See cgroups(7).
    for line in read(Path::new("proc/self/cgroup")).lines() {
        let (mount, files, path): (_, &[_], _) = match line.splitn(3, ':').collect::<Vec<_>>()[..] {
            [_, "", path] => ("sys/fs/cgroup", &["memory.max", "memory.high"], path),
            [_, "memory", path] => ("sys/fs/cgroup/memory", &["memory.limit_in_bytes"], path),
            _ => continue,
        };
        // A container sees its own group at the root of the mount.
        for group in Path::new(path.trim_start_matches('/')).ancestors() {
            let limit =
                |file: &&str| read(&Path::new(mount).join(group).join(file)).trim().parse::<u64>().ok();
            limits.extend(files.iter().filter_map(limit));
        }
    }
    limits
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_small_node_gets_smaller_defaults_and_keeps_what_is_set() {
        let full = MemoryLimits::new(&Limits::default(), 64 << 30);
        assert_eq!((full.proposal_bytes, full.cache_bytes, full.peer_bytes), (64 * MIB, 32 * MIB, 64 << 20));
        let set = Limits { memory_bytes: Some(512 * MIB), cache_bytes: Some(100 * MIB), ..Limits::default() };
        let small = MemoryLimits::new(&set, 64 << 30);
        assert_eq!((small.bytes, small.proposal_bytes, small.cache_bytes), (512 * MIB, 16 * MIB, 100 * MIB));
        let large_requests = Limits { request_bytes: 8 * MIB, ..Limits::default() };
        assert_eq!(MemoryLimits::new(&large_requests, 0).unapplied_bytes, 32 * MIB);
        assert!(MemoryLimits::new(&large_requests, 0).excess().is_some_and(|it| it.contains("196 MiB")));
        assert_eq!((small.excess(), MemoryLimits::new(&Limits::default(), 0).excess()), (None, None));
    }

    #[test]
    fn the_limits_of_all_enclosing_cgroups_count() {
        let found = |files: &[(&str, &str)]| {
            let root = tempfile::tempdir().unwrap();
            for (path, text) in
                [("proc/meminfo", "MemTotal:        8000 kB\nMemFree: 1 kB\n")].iter().chain(files)
            {
                std::fs::create_dir_all(root.path().join(path).parent().unwrap()).unwrap();
                std::fs::write(root.path().join(path), text).unwrap();
            }
            limits_below(root.path()).into_iter().min()
        };
        assert_eq!(found(&[]), Some(8_192_000));
        let unit = [
            ("proc/self/cgroup", "0::/system.slice/raftkv.service\n"),
            ("sys/fs/cgroup/system.slice/raftkv.service/memory.max", "max\n"),
            ("sys/fs/cgroup/system.slice/memory.max", "5000\n"),
        ];
        assert_eq!(found(&unit), Some(5_000));
        assert_eq!(
            found(&[("proc/self/cgroup", "0::/\n"), ("sys/fs/cgroup/memory.max", "6000\n")]),
            Some(6_000)
        );
        let old = [
            ("proc/self/cgroup", "4:memory:/docker/abc\n"),
            ("sys/fs/cgroup/memory/memory.limit_in_bytes", "7000\n"),
        ];
        assert_eq!(found(&old), Some(7_000));
    }
}
