//! Records each put and its outcome, and the gaps between acknowledgements.

use std::time::Duration;

use bytes::Bytes;
use kv::client::ClientError;
use kv::command::{KeyValue, Revision};
use raft::clock::Monotonic;
use raft::core::SplitMix64;

use crate::{key, random_bytes};

/// The puts of one key. They are numbered from 1, and the number is part of the value.
#[derive(Clone, Copy, Debug, Default)]
struct Known {
    /// The last put sent.
    sent: u32,
    /// Acknowledged puts.
    acknowledged: u32,
    /// Puts of unknown outcome.
    unknown: u32,
    /// The last acknowledged put.
    last: u32,
    /// The revision of that put.
    revision: Revision,
}

/// The longest time without an acknowledgement.
#[derive(Clone, Copy, Debug)]
struct Gap {
    last: Monotonic,
    longest: Duration,
}

impl Gap {
    fn new(now: Monotonic) -> Self {
        Self { last: now, longest: Duration::ZERO }
    }

    fn acknowledged(&mut self, now: Monotonic) {
        self.longest = self.longest(now);
        self.last = now;
    }

    /// Includes the gap that is still open at `now`.
    fn longest(&self, now: Monotonic) -> Duration {
        self.longest.max(now.since(self.last))
    }
}

/// All puts, and the times between their acknowledgements.
#[derive(Debug)]
pub(super) struct Ledger {
    keys: Vec<Known>,
    value_size: usize,
    /// Keys that have an acknowledged put.
    pub(super) written: u64,
    pub(super) acknowledged: u64,
    pub(super) unknown: u64,
    pub(super) not_done: u64,
    overall: Gap,
    /// Since the follower returned.
    returned: Option<Gap>,
    leader_killed: Option<Monotonic>,
    /// The time from then until a put that began later was acknowledged.
    pub(super) resumed: Option<Duration>,
}

impl Ledger {
    pub(super) fn new(keys: u64, value_size: u32, now: Monotonic) -> Self {
        Self {
            keys: vec![Known::default(); keys as usize],
            value_size: value_size as usize,
            written: 0,
            acknowledged: 0,
            unknown: 0,
            not_done: 0,
            overall: Gap::new(now),
            returned: None,
            leader_killed: None,
            resumed: None,
        }
    }

    pub(super) fn keys(&self) -> u64 {
        self.keys.len() as u64
    }

    /// The next put of a key: its number and value.
    pub(super) fn send(&mut self, number: u64) -> (u32, Bytes) {
        let known = &mut self.keys[number as usize];
        known.sent += 1;
        let put = known.sent;
        (put, self.value(number, put))
    }

    /// The value of a put.
    fn value(&self, number: u64, put: u32) -> Bytes {
        let mut value = format!("{number}/{put}/").into_bytes();
        let fill_bytes = self.value_size.saturating_sub(value.len());
        value.extend(random_bytes(&mut SplitMix64::derived(number, put.into()), fill_bytes));
        value.into()
    }

    /// Records the outcome of a put that was sent at `begun`.
    pub(super) fn ended(
        &mut self,
        (number, put): (u64, u32),
        (begun, now): (Monotonic, Monotonic),
        outcome: &Result<Revision, ClientError>,
    ) {
        let known = &mut self.keys[number as usize];
        match outcome {
            Ok(revision) => {
                known.acknowledged += 1;
                (known.last, known.revision) = (put, *revision);
                self.written += u64::from(known.acknowledged == 1);
                self.acknowledged += 1;
                self.overall.acknowledged(now);
                if let Some(gap) = &mut self.returned {
                    gap.acknowledged(now);
                }
                if let Some(killed) = self.leader_killed.filter(|killed| begun > *killed) {
                    self.resumed.get_or_insert(now.since(killed));
                }
            }
            Err(ClientError::Unknown(_)) => {
                known.unknown += 1;
                self.unknown += 1;
            }
            Err(ClientError::NotDone(_)) => self.not_done += 1,
        }
    }

    pub(super) fn follower_returned(&mut self, now: Monotonic) {
        self.returned = Some(Gap::new(now));
    }

    pub(super) fn leader_killed(&mut self, now: Monotonic) {
        self.leader_killed = Some(now);
    }

    /// The longest gap between acknowledgements until now, and the longest since the follower returned.
    pub(super) fn gaps(&self, now: Monotonic) -> (Duration, Duration) {
        let since_return = self.returned.map_or(Duration::ZERO, |gap| gap.longest(now));
        (self.overall.longest(now), since_return)
    }

    /// Compares a node's value of a key with the recorded puts. Returns a description of any difference.
    pub(super) fn check(&self, number: u64, found: Option<&KeyValue>) -> Result<(), String> {
        let known = self.keys[number as usize];
        let wrong = |what: String| Err(format!("{}: {what}", String::from_utf8_lossy(&key(number))));
        let Some(found) = found else {
            let is_lost = known.acknowledged > 0;
            return if is_lost {
                wrong("its puts were acknowledged, but it does not exist".into())
            } else {
                Ok(())
            };
        };
        if found.mod_revision < known.revision {
            return wrong(format!(
                "the put of revision {} was acknowledged, but is lost: the newest revision is {}",
                known.revision, found.mod_revision
            ));
        }
        let (fewest, most) = (u64::from(known.acknowledged), u64::from(known.acknowledged + known.unknown));
        if !(fewest..=most).contains(&found.version) {
            return wrong(format!("it was put {} times instead of {fewest} to {most} times", found.version));
        }
        if found.mod_revision == known.revision {
            let is_right = found.value == self.value(number, known.last);
            return if is_right { Ok(()) } else { wrong("its value is not the one that was put".into()) };
        }
        // A later put of unknown outcome was done.
        let is_known = (1..=known.sent).rev().any(|put| found.value == self.value(number, put));
        if known.unknown > 0 && is_known { Ok(()) } else { wrong("it has a value that was never put".into()) }
    }
}

#[cfg(test)]
mod tests {
    use kv::client::ClientReason;

    use super::*;

    fn at(ms: u64) -> Monotonic {
        Monotonic(ms * 1_000_000)
    }

    fn found(ledger: &Ledger, put: u32, version: u64, mod_revision: u64) -> KeyValue {
        KeyValue {
            key: key(1),
            value: ledger.value(1, put),
            create_revision: 1,
            mod_revision,
            version,
            lease: None,
        }
    }

    fn unknown() -> Result<Revision, ClientError> {
        Err(ClientError::Unknown(ClientReason::TimedOut { after_ms: 5000, last: None }))
    }

    #[test]
    fn detects_lost_duplicated_and_unexpected_puts() {
        let mut ledger = Ledger::new(2, 64, at(0));
        assert_eq!(ledger.check(1, None), Ok(()), "nothing was put");
        for revision in [5, 7] {
            let (put, value) = ledger.send(1);
            assert_eq!(value.len(), 64);
            ledger.ended((1, put), (at(0), at(1)), &Ok(revision));
        }
        assert_eq!(ledger.check(1, Some(&found(&ledger, 2, 2, 7))), Ok(()));
        let wrong = |found: Option<KeyValue>| ledger.check(1, found.as_ref()).unwrap_err();
        assert!(wrong(None).contains("does not exist"));
        assert!(wrong(Some(found(&ledger, 1, 1, 5))).contains("is lost"));
        assert!(wrong(Some(found(&ledger, 2, 3, 7))).contains("3 times"));
        assert!(wrong(Some(found(&ledger, 1, 2, 7))).contains("not the one that was put"));
        assert!(wrong(Some(found(&ledger, 2, 2, 8))).contains("never put"));
    }

    #[test]
    fn a_put_with_unknown_outcome_may_or_may_not_exist() {
        let mut ledger = Ledger::new(2, 64, at(0));
        let (first, _) = ledger.send(1);
        ledger.ended((1, first), (at(0), at(1)), &Ok(5));
        let (second, _) = ledger.send(1);
        ledger.ended((1, second), (at(1), at(2)), &unknown());
        assert_eq!(ledger.check(1, Some(&found(&ledger, first, 1, 5))), Ok(()));
        assert_eq!(ledger.check(1, Some(&found(&ledger, second, 2, 6))), Ok(()));
        assert!(ledger.check(1, Some(&found(&ledger, 3, 2, 6))).is_err(), "there was no third put");
        assert_eq!((ledger.written, ledger.acknowledged, ledger.unknown), (1, 1, 1));
    }

    #[test]
    fn the_longest_gap_includes_the_current_one() {
        let mut ledger = Ledger::new(1, 64, at(0));
        let put = |ledger: &mut Ledger, begun, now, outcome| {
            let (put, _) = ledger.send(0);
            ledger.ended((0, put), (at(begun), at(now)), &outcome);
        };
        put(&mut ledger, 0, 40, Ok(1));
        ledger.follower_returned(at(50));
        put(&mut ledger, 40, 60, Ok(2));
        assert_eq!(ledger.gaps(at(65)), (Duration::from_millis(40), Duration::from_millis(10)));
        ledger.leader_killed(at(70));
        put(&mut ledger, 69, 71, Ok(3));
        assert_eq!(ledger.resumed, None, "it was under way already");
        put(&mut ledger, 72, 80, unknown());
        put(&mut ledger, 80, 100, Ok(4));
        put(&mut ledger, 100, 110, Ok(5));
        assert_eq!(ledger.resumed, Some(Duration::from_millis(30)));
        assert_eq!(ledger.gaps(at(200)), (Duration::from_millis(90), Duration::from_millis(90)));
    }
}
