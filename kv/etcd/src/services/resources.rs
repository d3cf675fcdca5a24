//! What the services of one member get from its environment.

use std::io;
use std::sync::Arc;

use raft::blocking::{RealBlocking, SharedBlocking};
use tokio::sync::Semaphore;
use tonic::Status;

use super::pool::Pool;
use crate::Options;

/// How many jobs of each kind run at the same time. Others wait.
const JOBS_MAX: usize = 2;

/// The number of backups that are sent at the same time. Others wait.
const BACKUPS_MAX: usize = 4;

/// Fills a buffer with random bytes, for salts and for the secret that signs tokens.
pub type Entropy = Arc<dyn Fn(&mut [u8]) -> io::Result<()> + Send + Sync>;

/// The options of [`Services`](super::Services). The default has real threads and the operating system's entropy.
#[derive(Clone)]
#[non_exhaustive]
pub struct ServiceOptions {
    /// What an operator can choose.
    pub options: Options,
    /// When responses count as large.
    pub sizes: Sizes,
    /// Creates the workers that hash passwords, encode large responses and read backups.
    pub blocking: SharedBlocking,
    /// Must be unpredictable, except in tests.
    pub entropy: Entropy,
}

impl Default for ServiceOptions {
    fn default() -> Self {
        let entropy = |bytes: &mut [u8]| {
            let filled = getrandom::fill(bytes);
            filled.map_err(|_| io::Error::other("the operating system has no random numbers"))
        };
        Self {
            options: Options::default(),
            sizes: Sizes::default(),
            blocking: Arc::new(RealBlocking),
            entropy: Arc::new(entropy),
        }
    }
}

/// When responses count as large. Tests lower these, so that small stores take the paths of large ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Sizes {
    /// A watch's response is divided at this size if the client allows it. Clients of etcd accept 2 MiB by default.
    pub fragment_bytes: usize,
    /// More events than this are encoded on a worker, so that other requests do not wait for it.
    pub inline_events_max: usize,
    /// The same for the bytes of a response of the KV service.
    pub inline_bytes_max: usize,
    /// A backup is sent in messages of about this size.
    pub backup_part_bytes: usize,
    /// The same for a range stream, and for the parts of a larger response to a range.
    pub range_page_bytes: usize,
}

impl Default for Sizes {
    fn default() -> Self {
        Self {
            fragment_bytes: 3 << 19,
            inline_events_max: 1024,
            inline_bytes_max: 256 << 10,
            backup_part_bytes: 256 << 10,
            range_page_bytes: 1 << 20,
        }
    }
}

/// What all calls of a member share.
pub(crate) struct Resources {
    pub(super) options: Options,
    pub(super) sizes: Sizes,
    entropy: Entropy,
    pub(super) responses: Pool,
    pub(super) events: Pool,
    pub(super) passwords: Pool,
    pub(super) backups: Pool,
    pub(super) open_backups: Arc<Semaphore>,
}

impl Resources {
    pub(super) fn new(ServiceOptions { options, sizes, blocking, entropy }: ServiceOptions) -> Self {
        let pool = |name, workers| Pool::new(Arc::clone(&blocking), name, workers);
        Self {
            options,
            sizes,
            entropy,
            responses: pool("responses", JOBS_MAX),
            events: pool("events", JOBS_MAX),
            passwords: pool("passwords", JOBS_MAX),
            backups: pool("backups", raft::drawn!(BACKUPS_MAX)),
            open_backups: Arc::new(Semaphore::new(raft::drawn!(BACKUPS_MAX))),
        }
    }

    pub(super) fn random<const BYTES: usize>(&self) -> Result<[u8; BYTES], Status> {
        let mut bytes = [0; BYTES];
        (self.entropy)(&mut bytes).map_err(|error| Status::internal(error.to_string()))?;
        Ok(bytes)
    }
}
