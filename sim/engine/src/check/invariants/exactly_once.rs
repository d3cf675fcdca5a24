//! Exactly once (§6.3): each write of a client appears in the store's history at most once, however often it was sent.
//!
//! Every write has a unique value. The rule also holds without a session, because the client library does not resend a
//! write without a session if it may already have been done.

use std::collections::BTreeMap;

use crate::report::{Failure, Witness};

/// The place at which each written value was found.
#[derive(Default)]
pub struct ExactlyOnce {
    found: BTreeMap<u32, (u64, String)>,
}

impl ExactlyOnce {
    /// Records that the value of operation `number` was written at `revision` of `key`.
    ///
    /// # Errors
    /// The value was already found elsewhere.
    pub fn found(&mut self, number: u32, revision: u64, key: &str) -> Result<(), Failure> {
        let first = self.found.entry(number).or_insert_with(|| (revision, key.to_owned()));
        if first.0 == revision && first.1 == key {
            return Ok(());
        }
        let text = format!(
            "operation #{number} was done at revision {} of {} and again at revision {revision} of {key}",
            first.0, first.1
        );
        Err(Failure::new("exactly once", text).seen_in([Witness::Operation { number }]))
    }

    /// The revision at which the value of operation `number` was found, if any.
    pub fn revision_of(&self, number: u32) -> Option<u64> {
        self.found.get(&number).map(|(revision, _)| *revision)
    }
}
