//! What one member tells another about its load.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::names::{parent_of_connection, parent_of_prefix};
use super::recent::Sum;
use super::tally::{Latencies, Table, Tally};
use super::{Usage, lock};

/// The most prefixes in a report, and the same for connections. So it has less than 512 KiB.
const NAMES_MAX: usize = 1024;

/// Requests and bytes in a report are rates per this many seconds, so that they can be added.
pub(super) const RATE_SECONDS: u64 = 1000;

/// Members send this to each other, so a change needs a new [`QUESTION`](Self::QUESTION).
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Report {
    pub(super) total: Tally,
    pub(super) prefixes: Table,
    pub(super) connections: Table,
    /// By second, from the newest to the oldest.
    pub(super) history: Vec<Latencies>,
}

impl Report {
    /// Asks a member for its report. The last byte is the format.
    pub(crate) const QUESTION: &[u8] = b"usage\x01";

    pub(crate) fn encode(&self) -> Bytes {
        match postcard::to_extend(self, Vec::new()) {
            Ok(bytes) => bytes.into(),
            Err(error) => panic!("a report about the load cannot be encoded: {error}"),
        }
    }

    pub(crate) fn decode(bytes: &[u8]) -> Result<Self, String> {
        postcard::from_bytes(bytes).map_err(|_| "its answer cannot be decoded".to_owned())
    }
}

impl Usage {
    /// The load of this member.
    pub(crate) fn report(&self) -> Report {
        let now = self.clock.now();
        let Sum { span, mut total, mut prefixes, mut connections } = self.recent.sum(now);
        {
            let watchers = lock(&self.watchers);
            total.watchers = watchers.total;
            watchers.prefixes.add_to(&mut prefixes);
            watchers.connections.add_to(&mut connections);
        }
        prefixes.shrink(NAMES_MAX, parent_of_prefix);
        connections.shrink(NAMES_MAX, parent_of_connection);
        for tally in prefixes.0.values_mut().chain(connections.0.values_mut()).chain([&mut total]) {
            for count in [&mut tally.reads, &mut tally.writes, &mut tally.bytes_in, &mut tally.bytes_out] {
                *count = (*count as f64 * RATE_SECONDS as f64 / span.as_secs_f64()) as u64;
            }
        }
        Report { total, prefixes, connections, history: self.recent.history(now) }
    }
}
