//! The versions of the protocol between members.
//!
//! | protocol | release | messages |
//! |---|---|---|
//! | 1 | 0.1.0 | |
//! | 2 | 0.2.0 | the same as in 1. A hello can have several URLs, and a member says where it reaches the others |
//! | 3 | 0.3.0 | the same as in 2. A stream of messages begins with an outline of the committed entries |
//!
//! The protocols tell the releases apart. A cluster that writes entries which a release cannot decode requires a later protocol:
//! 0.1.0 would skip them, and 0.2.0 would acknowledge them and then stop.

use std::ops::RangeInclusive;
use std::sync::Arc;
use std::sync::atomic::{AtomicU16, Ordering};

/// The oldest protocol version that this program supports.
pub const PROTOCOL_MIN: u16 = 1;
/// The newest protocol version that this program supports.
pub const PROTOCOL_MAX: u16 = 3;

/// The protocol versions that a node offers to its peers and accepts from them. Clones share the range.
#[derive(Clone, Debug)]
pub struct Protocols {
    oldest: Arc<AtomicU16>,
    newest: u16,
}

impl Default for Protocols {
    /// All that this program supports.
    fn default() -> Self {
        Self::up_to(PROTOCOL_MAX)
    }
}

impl Protocols {
    /// Those that this program supports, up to `newest`.
    #[must_use]
    pub fn up_to(newest: u16) -> Self {
        Self { oldest: Arc::new(PROTOCOL_MIN.into()), newest: newest.clamp(PROTOCOL_MIN, PROTOCOL_MAX) }
    }

    /// From now on, handshakes fail with nodes that support only versions before `oldest`. Open streams stay open.
    pub fn require(&self, oldest: u16) {
        self.oldest.fetch_max(oldest, Ordering::Relaxed);
    }

    /// The versions that are offered and accepted now.
    #[must_use]
    pub fn range(&self) -> RangeInclusive<u16> {
        self.oldest.load(Ordering::Relaxed)..=self.newest
    }
}
