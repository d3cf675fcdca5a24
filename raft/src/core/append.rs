//! The follower's side of replication.
//!
//! A follower relies only on what a message proves (rule 5). If the follower has the entry `prev`, both logs are equal
//! up to it (Log Matching, §3.5), and the message contains the leader's next entries. So the follower truncates its log
//! only at an entry that differs, and acknowledges and commits at most up to the message's last entry.
//!
//! Shown in `testdata/replication/late_append.txt`, `reordered_appends.txt`, `prev_is_compacted.txt` and
//! `ack_waits_for_disk.txt`, and in `tests/core_api.rs`.

use super::Raft;
use super::message::{MessageBody, NO_ROUND};
use super::types::{Entry, Index, LogId, NodeId};

impl Raft {
    /// The first entry that a leader names and that differs from a committed one here. Raft rules that out, unless a member has lost what
    /// it had promised, as when its disk is put back to an earlier state. Such a message must not be [handled](Self::step).
    #[cfg(feature = "node")]
    pub(crate) fn contradiction(&self, message: &super::Message) -> Option<LogId> {
        let log = &self.shared.log;
        // The terms of compacted entries are unknown, but no higher than that of the last one.
        let differs =
            |id: &LogId| log.term_at(id.index).map_or(id.term > log.prev().term, |term| term != id.term);
        let (first, entries) = match &message.body {
            _ if message.term < self.hard_state().term || message.to != self.shared.id() => return None,
            MessageBody::AppendEntries { prev, entries, .. } => (*prev, &entries[..]),
            MessageBody::InstallSnapshot { meta } => (meta.last, &[][..]),
            _ => return None,
        };
        let named = [first].into_iter().chain(entries.iter().map(Entry::log_id));
        named
            .take_while(|id| id.index <= self.shared.commit)
            .find(differs)
            .filter(|_| !crate::mutant!("conflict-unnoticed"))
    }

    /// Appends the leader's entries, or answers where the logs could match (`testdata/replication/backtracking.txt`).
    pub(super) fn on_append_entries(
        &mut self,
        from: NodeId,
        prev: LogId,
        entries: Vec<Entry>,
        commit: Index,
    ) {
        let reaches = Index(prev.index.0 + entries.len() as u64);
        // The leader has all entries that are committed here (Leader Completeness, §3.6.3), including compacted ones,
        // which cannot be compared.
        let is_known = prev.index <= self.shared.commit && !crate::mutant!("prev-compacted");
        if !is_known && !self.shared.log.matches(prev) {
            crate::sometimes!("replication/append-refused");
            assert!(
                prev.index > self.shared.commit,
                "refusing an append after {prev}, though {} is committed here",
                self.shared.commit
            );
            let hint = self.shared.log.last_within(prev);
            let damaged = self.is_damaged();
            let rejected = MessageBody::AppendRejected { prev_index: prev.index, hint, damaged };
            self.shared.respond(from, rejected);
            return;
        }
        if crate::mutant!("eager-trunc") && prev.index < self.shared.log.last_index() {
            self.shared.truncate(prev.index.next());
        }
        self.take_entries(entries);
        self.shared.promise(from, MessageBody::AppendAccepted { matched: reaches });
        let proven = if crate::mutant!("commit-own-end") { self.shared.log.last_index() } else { reaches };
        self.shared.commit_to(commit.min(proven));
    }

    /// Appends new entries. Truncates the log first if an entry differs.
    fn take_entries(&mut self, entries: Vec<Entry>) {
        let commit = self.shared.commit;
        let prev = self.shared.log.prev().index;
        for entry in entries {
            match self.shared.log.term_at(entry.index) {
                None if entry.index < prev => {
                    crate::sometimes!("replication/append-overlaps-snapshot");
                    continue;
                }
                Some(term) if term == entry.term => continue,
                Some(term) => {
                    let LogId { term: sent, index } = entry.log_id();
                    assert!(
                        index > commit,
                        "the leader's entry {index} is of term {sent}, here it is of term {term} and committed"
                    );
                    crate::sometimes!("replication/conflict-truncated");
                    self.shared.truncate(index);
                }
                None => {}
            }
            self.shared.append(entry);
        }
    }

    /// Handles the leader's heartbeat. Promises a lease if the leader asks for it and this node can (§6.4.1).
    pub(super) fn on_heartbeat(
        &mut self,
        from: NodeId,
        (commit, matched): (Index, LogId),
        round: u64,
        lease: bool,
    ) {
        self.notice_loss(matched);
        self.shared.commit_to(self.believed_commit(commit, matched));
        if round == NO_ROUND {
            return;
        }
        let (space, damaged) = (self.shared.space, self.is_damaged());
        let leased = lease && !damaged && self.promise_lease();
        let state_behind =
            self.shared.is_state_behind() || self.declines_handover_from(from) || self.declines_promotion();
        let answer = MessageBody::HeartbeatResponse { round, leased, space, damaged, state_behind };
        self.shared.respond(from, answer);
    }
}

#[cfg(all(test, feature = "node"))]
mod tests {
    use super::*;
    use crate::core::{Boot, Config, Configuration, HardState, Message, Payload, SnapshotMeta, Term};

    #[test]
    fn a_leader_that_names_another_committed_entry_is_a_contradiction() {
        let configuration = Configuration::of_voters([NodeId(1), NodeId(2), NodeId(3)]);
        let entry = |index| Entry { term: Term(2), index: Index(index), payload: Payload::Noop };
        let boot = Boot {
            hard_state: HardState { term: Term(2), voted_for: None },
            entries: (1..=5).map(entry).collect(),
            applied: LogId::new(2, 3),
            ..Boot::new(configuration.clone())
        };
        let raft = Raft::new(Config::new(NodeId(1)), boot).unwrap();
        let contradiction = |term, last| {
            let body = MessageBody::InstallSnapshot {
                meta: SnapshotMeta { last, configuration: configuration.clone() },
            };
            raft.contradiction(&Message { from: NodeId(2), to: NodeId(1), term: Term(term), body })
        };
        assert_eq!(contradiction(3, LogId::new(3, 3)), Some(LogId::new(3, 3)));
        assert_eq!(contradiction(3, LogId::new(2, 3)), None, "the same entry");
        assert_eq!(contradiction(3, LogId::new(3, 4)), None, "it is not committed here");
        assert_eq!(contradiction(1, LogId::new(1, 3)), None, "a deposed leader");
    }
}
