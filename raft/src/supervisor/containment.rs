//! Reads the files of a stopped member: whether another cluster *contains* it, that is, has all of its writes, and how large its own cluster is.
//!
//! A member forgets at a restart how much of its log is committed. So each write in its log counts as acknowledged.

use std::path::Path;
use std::{fmt, io};

use super::decide::LoneWrites;
use crate::core::{Index, LogId, Payload};
use crate::disk::SharedDisk;
use crate::history::Outline;
use crate::recovery::{self, Recoverable, RecoveryError, Source, Survivor};
use crate::snapshot::open_backup;

/// How much of the log is in memory at a time.
const BATCH_BYTES: u64 = 1 << 20;

/// What shows whether another cluster has the same entries as a stopped member.
pub struct Fingerprints {
    /// Of the entries that the member knows to be committed.
    pub(super) outline: Outline,
    /// If it is the only voter: the entry from which on another cluster must show an equal checksum. See [`entry_to_confirm`].
    entry_to_confirm: Option<LogId>,
}

impl Fingerprints {
    /// Leaves out the entries after the last one that a recovery has `kept`. [`is_contained`] judges those.
    pub(super) fn without_later_than(self, kept: LogId) -> Self {
        Self { outline: self.outline.without_later_than(kept), ..self }
    }

    /// Whether a cluster with this outline has committed other entries.
    pub(super) fn contradicts(&self, other: &Outline) -> bool {
        self.outline.contradicts(other)
    }

    /// Whether this outline shows that its cluster has the writes that this member has taken as the only voter.
    ///
    /// A copy of the only voter's directory leads the same term as the original, and takes writes of its own. Outlines have only
    /// samples, and may miss that. So the only voter needs an equal checksum from its first write on.
    pub(super) fn lone_writes_in(&self, other: &Outline) -> LoneWrites {
        match self.entry_to_confirm {
            None => LoneWrites::NotCompared,
            Some(entry) if self.outline.agrees_since(entry, other) => LoneWrites::Confirmed,
            Some(_) if crate::mutant!("unconfirmed-fork-contained") => LoneWrites::Confirmed,
            Some(_) => LoneWrites::Unconfirmed,
        }
    }
}

/// The data directory of a stopped member, of whatever program. All methods may block, and fail if it cannot be read.
pub trait MemberDir: Send + Sync {
    /// The disk.
    fn shared_disk(&self) -> &SharedDisk;

    /// The directory.
    fn location(&self) -> &Path;

    /// See [`recovery::finish`].
    fn finish_recovery(&self) -> Result<bool, RecoveryError>;

    /// See [`is_contained`].
    fn is_contained(&self, kept: LogId) -> io::Result<bool>;

    /// See [`Fingerprints`]. As far as its log reaches, they have the samples of the `other` outline too.
    fn fingerprints(&self, other: &Outline) -> io::Result<Fingerprints>;

    /// The number of voters in the newest configuration of its log or snapshot.
    fn voters(&self) -> io::Result<usize>;
}

impl<D: Recoverable> MemberDir for D {
    fn shared_disk(&self) -> &SharedDisk {
        self.disk()
    }

    fn location(&self) -> &Path {
        self.path()
    }

    fn finish_recovery(&self) -> Result<bool, RecoveryError> {
        recovery::finish(self)
    }

    fn is_contained(&self, kept: LogId) -> io::Result<bool> {
        is_contained(self, kept).map_err(unreadable)
    }

    fn fingerprints(&self, other: &Outline) -> io::Result<Fingerprints> {
        let member = Survivor::read(self).map_err(unreadable)?;
        let mut outline = member.outline(member.last_committed());
        let entry_to_confirm = entry_to_confirm(&member, &outline).map_err(io::Error::other)?;
        outline.add_samples_of(other, |index| member.entry(index));
        Ok(Fingerprints { outline, entry_to_confirm })
    }

    fn voters(&self) -> io::Result<usize> {
        voters_of(&Survivor::read(self).map_err(unreadable)?).map_err(io::Error::other)
    }
}

/// A program's error need not be one that can leave its thread.
fn unreadable(error: impl fmt::Display) -> io::Error {
    io::Error::other(error.to_string())
}

/// Whether a recovery of this member's cluster that kept the entries up to `kept` has all of its writes. False in doubt. Blocks.
///
/// # Errors
/// The directory cannot be read.
pub fn is_contained<D: Recoverable>(dir: &D, kept: LogId) -> Result<bool, D::Error> {
    let member = Survivor::read(dir)?;
    let Some(log) = member.log.as_ref().filter(|log| log.fault().is_none()) else { return Ok(false) };
    if member.lost().is_some_and(|lost| lost > kept) {
        // The segments that were cut off its log, or its other files, may have the only copy of these entries.
        return Ok(false);
    }
    if let Some(ahead) = member.applied().filter(|entry| *entry > log.last()).max() {
        // Its state is ahead of its log. If no witness shows a loss, it has only crashed while it installed a snapshot of another member.
        let was_installing = member.lost().is_none() && !crate::mutant!("installing-member-halts");
        if !was_installing || ahead > kept {
            return Ok(false);
        }
    }
    if log.last() <= kept {
        // Ids compare by term, then by index. So the kept log could have had this member's vote, and has all that it has committed
        // (the election restriction, §3.6.1 of the Raft dissertation).
        return Ok(true);
    }
    // The old members may have elected a leader since, and that writes entries without any client. Up to an entry of the leader
    // that wrote `kept`, both logs are the same (Log Matching, §3.5).
    let mut indexes = (log.start().index.0..=kept.index.0).rev().map(Index);
    let Some(shared) = indexes.find(|index| log.term_at(*index) == Some(kept.term)) else { return Ok(false) };
    for entries in log.batches(shared, log.last().index, crate::drawn!(BATCH_BYTES)) {
        if entries.map_err(RecoveryError::from)?.iter().any(D::is_write) {
            return Ok(false);
        }
    }
    Ok(true)
}

/// The only voter's first write in the last term that has any. If the log has dropped the start of that term, the term's last sample in
/// the `outline` stands for it.
fn entry_to_confirm<D: Recoverable>(
    member: &Survivor<D>,
    outline: &Outline,
) -> Result<Option<LogId>, RecoveryError> {
    let Some(log) = &member.log else { return Ok(None) };
    if member.configuration_as_only_voter().is_none() {
        return Ok(None);
    }
    let mut first: Option<LogId> = None;
    for entries in log.batches(log.start().index, log.last().index, BATCH_BYTES) {
        for entry in entries? {
            let is_later_term = entry.term > first.unwrap_or(log.start()).term;
            if is_later_term && D::is_write(&entry) {
                first = Some(entry.log_id());
            }
        }
    }
    // The entries of a restored backup are not its own writes.
    let restored = member.record.origin.map_or(LogId::ZERO, |origin| origin.last);
    if first.is_none() && log.start() > restored && !crate::mutant!("long-fork-contained") {
        return Ok(Some(outline.last_sample_of(log.start().term).unwrap_or(log.start())));
    }
    Ok(first)
}

fn voters_of<D: Recoverable>(member: &Survivor<D>) -> Result<usize, RecoveryError> {
    let mut newest = Index::ZERO;
    let mut voters = member.record.members.len();
    for base in &member.bases {
        if let Source::Snapshot(path) = &base.source
            && base.last.index > newest
        {
            newest = base.last.index;
            voters = open_backup(member.dir.disk(), path)?.0.meta.configuration.voters.len();
        }
    }
    let Some(log) = &member.log else { return Ok(voters) };
    for entries in log.batches(log.start().index, log.last().index, crate::drawn!(BATCH_BYTES)) {
        for entry in entries?.into_iter().filter(|entry| entry.index > newest) {
            if let Payload::Configuration(configuration) = entry.payload {
                voters = configuration.voters.len();
            }
        }
    }
    Ok(voters)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::core::{Entry, Term};
    use crate::history::History;

    /// A log of one term. It has the samples of a stopped member, or only those of one that runs.
    fn outline(commands: &[&'static str], is_stopped: bool) -> Outline {
        let entry = |(index, command): (u64, &&'static str)| Entry {
            term: Term(1),
            index: Index(index),
            payload: Payload::Command((*command).into()),
        };
        let entries = Vec::from_iter((1..).zip(commands).map(entry));
        let history = History::default();
        history.extend(&entries);
        if is_stopped {
            history.add_close_samples(|index| entries.get(index.0 as usize - 1).cloned());
        }
        history.outline()
    }

    #[test]
    fn the_writes_of_the_only_voter_count_as_kept_only_with_an_equal_checksum() {
        let original = ["start", "start", "a", "b", "c", "d"];
        let copy = |commands: &[&'static str]| Fingerprints {
            outline: outline(commands, true),
            entry_to_confirm: Some(LogId::new(1, 3)),
        };
        let found = |commands, is_stopped| copy(commands).lone_writes_in(&outline(&original, is_stopped));
        assert_eq!(found(&["start", "start", "own"], false), LoneWrites::Unconfirmed);
        assert_eq!(found(&original[..3], true), LoneWrites::Confirmed);
        assert_eq!(found(&original[..5], false), LoneWrites::Confirmed);
    }

    #[test]
    fn a_recovery_from_a_later_term_lacks_the_entries_that_an_earlier_term_has_committed_beyond_it() {
        let kept = LogId::new(2, 3);
        let recovered = History::default();
        recovered.jump_to(kept);
        let long = History::default();
        long.jump_to(LogId::new(1, 100));
        let own = Fingerprints { outline: long.outline(), entry_to_confirm: None };
        assert!(own.without_later_than(kept).contradicts(&recovered.outline()));
    }
}
