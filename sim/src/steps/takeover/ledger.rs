//! What the clients have seen on both sides, and the rules about it.

use std::collections::BTreeMap;

use bytes::Bytes;
use etcd::proto::mvccpb::Event;

use crate::check::checker::{self, Verdict};
use crate::check::history::History;
use crate::explain::Site;
use crate::report::Failure;

pub(super) const ONE_HISTORY: &str = "one linearizable history spans all switches";
pub(super) const NO_GAP: &str = "no watch has a gap across a switch";
pub(super) const LEASES: &str = "no lease ends early across a switch";
pub(super) const WHOLE: &str = "a copy shows only states that its source had";

const CHECK_STEPS_MAX: u64 = 10_000_000;

/// The keys that a revision has changed, each with its new value or `None`.
type Changes = Vec<(Bytes, Option<Bytes>)>;

struct Lease {
    id: i64,
    /// Until when it was promised.
    until_ns: u64,
    /// When it was first seen to be gone.
    ended_ns: Option<u64>,
}

#[derive(Default)]
pub(super) struct Ledger {
    pub(super) history: History,
    /// When and where each call of the history was sent.
    pub(super) sent: Vec<(u64, String)>,
    /// Each revision that a watch has reported, or that a put has got.
    revisions: BTreeMap<i64, Changes>,
    /// The highest revision that somebody has asked to compact.
    pub(super) compacted: i64,
    /// The highest revision that a client has seen.
    pub(super) newest: i64,
    /// The leases, each by its first key.
    leases: BTreeMap<Bytes, Lease>,
    /// The revision that has created the key that is never deleted.
    pub(super) lasting_since: Option<i64>,
    /// Whether the operator has asked the clients to write only small values until a switch has succeeded.
    pub(super) wants_small_values: bool,
}

impl Ledger {
    fn add(&mut self, revision: i64, changes: Changes) -> Result<(), Failure> {
        self.newest = self.newest.max(revision);
        let known = self.revisions.entry(revision).or_insert_with(|| changes.clone());
        if *known != changes {
            return Err(Failure::new(
                ONE_HISTORY,
                format!(
                    "revision {revision} has other changes than before: {}",
                    crate::explain::difference(&changes, known)
                ),
            )
            .at(Site::everywhere().revision(revision.cast_unsigned())));
        }
        Ok(())
    }

    pub(super) fn put(&mut self, revision: i64, key: Bytes, value: Bytes) -> Result<(), Failure> {
        self.add(revision, vec![(key, Some(value))])
    }

    /// Records the events of a watch of all keys that has had everything before `next`, and advances that.
    pub(super) fn watched(&mut self, events: Vec<Event>, next: &mut i64, now_ns: u64) -> Result<(), Failure> {
        let pairs: Vec<_> = events.into_iter().filter_map(|event| event.kv).collect();
        for pairs in pairs.chunk_by(|a, b| a.mod_revision == b.mod_revision) {
            let revision = pairs[0].mod_revision;
            if revision != *next {
                return Err(Failure::new(
                    NO_GAP,
                    format!("a watch that waits for revision {next} gets revision {revision}"),
                ));
            }
            *next += 1;
            self.add(
                revision,
                pairs.iter().map(|kv| (kv.key.clone(), (kv.version > 0).then(|| kv.value.clone()))).collect(),
            )?;
            pairs.iter().filter(|kv| kv.version == 0).try_for_each(|kv| self.lease_ended(&kv.key, now_ns))?;
        }
        Ok(())
    }

    pub(super) fn promised(&mut self, key: &Bytes, id: i64, until_ns: u64) -> Result<(), Failure> {
        let lease = self.leases.entry(key.clone()).or_insert(Lease { id, until_ns, ended_ns: None });
        lease.until_ns = lease.until_ns.max(until_ns);
        lease.ended_ns.map_or(Ok(()), |ended_ns| self.lease_ended(key, ended_ns))
    }

    pub(super) fn lease_ended(&mut self, key: &Bytes, now_ns: u64) -> Result<(), Failure> {
        let Some(Lease { id, until_ns, ended_ns }) = self.leases.get_mut(key) else { return Ok(()) };
        match until_ns.checked_sub(*ended_ns.get_or_insert(now_ns)) {
            Some(early_ns @ 1..) => Err(Failure::new(
                LEASES,
                format!(
                    "the lease of {key:?} has ended {} ms early: its last grant or renewal promised it until {:.3} s",
                    early_ns / 1_000_000,
                    *until_ns as f64 / 1e9
                ),
            ).at(Site::everywhere().lease(id.cast_unsigned()))),
            _ => Ok(()),
        }
    }

    pub(super) fn check(&self) -> Result<(), Failure> {
        match checker::check(&self.history, CHECK_STEPS_MAX) {
            Verdict::Linearizable => Ok(()),
            Verdict::NotLinearizable(found) => {
                let mut text = found.text.trim().to_owned();
                let mut last_ns = 0;
                for call in found.calls {
                    let (at_ns, address) = &self.sent[call];
                    text += &format!("\n  #{call} was sent to {address} at {:.3} s", *at_ns as f64 / 1e9);
                    last_ns = last_ns.max(*at_ns);
                }
                Err(Failure::new(ONE_HISTORY, text).at(Site::everywhere().time(last_ns)))
            }
            Verdict::Undecided => {
                Err(Failure::new(ONE_HISTORY, format!("undecided after {CHECK_STEPS_MAX} steps")))
            }
        }
    }
}
