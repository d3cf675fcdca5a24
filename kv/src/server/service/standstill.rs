//! Lets tokens expire while cluster time stands still under a leader, because the disks are too full for any entry.
//!
//! Reads go on then, so each member measures the standstill with its own clock. The members do not agree on when it began. So a token
//! that was signed during it ages from the moment at which this member first sees it.

use std::collections::BTreeMap;

use bytes::Bytes;

use crate::auth::TokenTtl;

/// A shorter standstill ends no token. It may only be a member that catches up.
const PATIENCE_MS: u64 = 10_000;

/// No token is remembered before a standstill has this length. An idle cluster often has short ones.
const ONSET_MS: u64 = 1_000;

/// The maximum number of tokens that are remembered.
const TOKENS_MAX: usize = 100_000;

#[derive(Default)]
pub(super) struct Standstill {
    cluster_time_ms: u64,
    /// For how long cluster time has had that value under a leader.
    length_ms: u64,
    /// The `length_ms` from which each token ages.
    ages_from_ms: BTreeMap<Bytes, u64>,
}

impl Standstill {
    /// `led_ms` is the interval between two calls, or 0 without a leader.
    pub(super) fn observe(&mut self, cluster_time_ms: u64, led_ms: u64) {
        if cluster_time_ms == self.cluster_time_ms {
            self.length_ms += led_ms;
        } else {
            *self = Self { cluster_time_ms, ..Self::default() };
        }
    }

    /// The time for a new token. Tokens of one user and time are equal, so a new login would get its expired token again. Therefore each
    /// second of the standstill adds a millisecond. That also tells [`renew`](Self::renew) which tokens were signed during it.
    pub(super) fn signing_time_ms(&self, cluster_time_ms: u64) -> u64 {
        cluster_time_ms.max(self.cluster_time_ms + self.length_ms / 1_000)
    }

    /// Uses a token, unless it has expired during the standstill.
    pub(super) fn renew(&mut self, token: &[u8], signed_ms: u64, ttl: TokenTtl) -> bool {
        if self.length_ms < ONSET_MS || raft::mutant!("standstill-keeps-tokens") {
            return true;
        }
        let known_ms = self.ages_from_ms.get(token).copied();
        let has_room = self.ages_from_ms.len() < TOKENS_MAX;
        let from_ms = known_ms.unwrap_or(match signed_ms.saturating_sub(self.cluster_time_ms) {
            0 => ONSET_MS,
            _ if has_room => self.length_ms,
            // That is too early if its signer has noticed the standstill later than this member.
            seconds => seconds.saturating_mul(1_000).min(self.length_ms),
        });
        if self.length_ms - from_ms > ttl.ms().max(PATIENCE_MS) {
            return false;
        }
        if known_ms.is_some() || has_room {
            let from_ms = if matches!(ttl, TokenTtl::Fixed(_)) { from_ms } else { self.length_ms };
            self.ages_from_ms.insert(Bytes::copy_from_slice(token), from_ms);
        }
        true
    }
}
