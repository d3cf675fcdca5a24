//! The leader's side of replication.
//!
//! A proposal only appends to the log. When a Ready is taken, the leader decides what to send to each follower:
//! everything proposed since the last one, in as few AppendEntries as the limits allow. It does not wait for its own
//! disk (§10.2.1). The commit index follows from the answers: it is the highest index that a quorum durably has, if its
//! entry has the leader's own term (§3.6.2).
//!
//! | rule | script in `testdata/replication/` |
//! |---|---|
//! | entries are batched, without gaps (§3.5) | `batching` |
//! | a commit is announced once, without an answer | `announced_commit` |
//! | appends in flight within a window, while the leader writes too (§10.2.1) | `pipeline`, `commit_without_the_leaders_disk` |
//! | back-off by terms (§3.5) | `backtracking` |
//! | entries that have left memory are read from disk | `leader_reads_old_entries_from_disk` |
//! | lost appends are sent again (§3.5) | `lost_append`, `lost_messages_are_reported`, `reordered_appends` |
//! | commit by counting only in the leader's own term (§3.6.2) | `commit_only_own_term` |
//! | limits on log, uncommitted and unapplied entries | `log_in_memory_is_full`, `too_many_uncommitted_entries`, `too_many_unapplied_entries` |

use std::collections::BTreeMap;

use bytes::Bytes;

use super::Raft;
use super::message::{MessageBody, NO_ROUND};
use super::outcome::Reason;
use super::progress::Progress;
use super::quorum;
use super::ready::{LogRead, LogReader};
use super::role::{Leader, Role};
use super::shared::Shared;
use super::space::SpaceCheck;
use super::types::{Entry, Index, LogId, NodeId, Payload, Space};

impl Raft {
    /// Starts leading, with a no-op as the first entry. It commits what earlier terms left (§3.6.2), and tells the
    /// leader what is committed (§6.4). `vote_ticks` is how long it has waited for the votes of the others.
    pub(super) fn become_leader(&mut self, vote_ticks: u32) {
        let next = self.shared.log.last_index().next();
        let mut leader = Leader::new(BTreeMap::new(), next);
        leader.grace_ticks = vote_ticks.saturating_mul(2);
        // A former leader may have stopped sending to removed members that do not know it yet. The members tell them.
        leader.follow_configuration(&self.shared, next);
        let term = self.shared.term();
        self.enter(term, Role::Leader(leader));
        self.shared.append(Entry { term, index: next, payload: Payload::Noop });
    }

    pub(super) fn tick_leader(&mut self) {
        let Role::Leader(leader) = &mut self.role else { return };
        leader.ticks_since_heartbeat += 1;
        let is_heartbeat_due = leader.ticks_since_heartbeat >= self.shared.config.heartbeat_ticks;
        if is_heartbeat_due {
            leader.ticks_since_heartbeat = 0;
            leader.begin_round(&mut self.shared, true);
        }
        for progress in leader.progress.values_mut() {
            progress.tick(self.shared.commit);
        }
        self.advance_reads();
        self.tick_leaving();
        self.tick_catching_up();
        self.tick_transfer(is_heartbeat_due);
        self.tick_stall();
        self.tick_state_behind();
        self.tick_space();
        self.check_quorum();
    }

    /// Appends a command.
    ///
    /// Four limits can refuse a proposal: on the whole log in memory, on uncommitted entries (slow or absent
    /// followers), on committed but unapplied entries (a slow state machine), and on the disk space of a quorum
    /// (`space`). The first three are distances between positions in the log, so there is no quota that could leak
    /// (cockroach#27774).
    pub(super) fn on_propose(&mut self, command: Bytes, space: SpaceCheck) -> Result<LogId, Reason> {
        let Role::Leader(leader) = &self.role else {
            return Err(Reason::NotLeader { leader: self.leader() });
        };
        if let Some(transfer) = leader.transfer {
            return Err(Reason::Transferring { to: transfer.to });
        }
        if let SpaceCheck::For(growth) = space
            && !self.has_quorum_space(leader, growth)
        {
            return Err(Reason::NoSpace { growth, full: self.without_space(growth) });
        }
        let id = LogId { term: self.shared.term(), index: self.shared.log.last_index().next() };
        let entry = Entry { term: id.term, index: id.index, payload: Payload::Command(command) };
        if !self.shared.fits_limits(&entry) {
            crate::sometimes!("replication/proposal-refused-as-overloaded");
            return Err(Reason::Overloaded);
        }
        self.shared.append(entry);
        Ok(id)
    }

    /// Sends the commit index to the followers with the next Ready, if the whole log is committed. Call this after all
    /// waiting proposals were made.
    ///
    /// Otherwise followers learn it with the next entries, or at the next tick. That saves messages, but the clients of a
    /// follower see a change only when the follower has applied it.
    ///
    /// At a low load this follows each write. So it is a heartbeat without a round, which needs no answer.
    pub fn announce_commit(&mut self) {
        let Role::Leader(leader) = &mut self.role else { return };
        let commit = self.shared.commit;
        if commit < self.shared.log.last_index() {
            return;
        }
        for (&peer, progress) in &mut leader.progress {
            if progress.lacks_commit(commit) {
                send_heartbeat(&mut self.shared, peer, progress, NO_ROUND, false);
            }
        }
    }

    /// Whether there is anything to send to a follower.
    pub(super) fn wants_flush(&self) -> bool {
        let Role::Leader(leader) = &self.role else { return false };
        let last = self.shared.log.last_index();
        leader.wants_round() || leader.progress.values().any(|progress| progress.wants_append(last))
    }

    /// Sends everything that can be sent now.
    pub(super) fn flush(&mut self) {
        self.send_read_index();
        let Role::Leader(leader) = &mut self.role else { return };
        if leader.wants_round() {
            crate::sometimes!("reads/round-between-heartbeats");
            leader.begin_round(&mut self.shared, false);
        }
        for (&peer, progress) in &mut leader.progress {
            send_appends(&mut self.shared, peer, progress);
        }
        self.advance_reads();
    }

    /// The follower durably has everything up to `matched`.
    pub(super) fn on_append_accepted(&mut self, from: NodeId, matched: Index) {
        let reachable = self.shared.log.prev().index;
        let Some(progress) = self.progress_of(from) else { return };
        progress.heard();
        if progress.accepted(matched, reachable) {
            self.advance_commit();
            self.advance_transfer();
        }
        self.heard_from_leaving(from);
    }

    /// The logs do not match at `prev_index`: goes back by one conflicting term at a time (§3.5).
    ///
    /// The follower's hint limits where they can match from its side, and the leader's log from this side. Shown in
    /// `testdata/replication/backtracking.txt`.
    pub(super) fn on_append_rejected(&mut self, from: NodeId, prev_index: Index, hint: LogId, damaged: bool) {
        let bound = LogId { index: hint.index.min(prev_index), ..hint };
        let meet = if crate::mutant!("probe-stuck") {
            self.shared.log.last_within(bound).max(self.shared.log.prev())
        } else {
            self.shared.log.last_within(bound)
        };
        let Some(progress) = self.progress_of(from) else { return };
        progress.heard();
        if damaged {
            progress.forget(prev_index, meet.index);
        }
        progress.rejected(prev_index, meet);
    }

    pub(super) fn on_heartbeat_response(
        &mut self,
        from: NodeId,
        round: u64,
        leased: bool,
        space: Space,
        damaged: bool,
    ) {
        let Role::Leader(leader) = &mut self.role else { return };
        let Some(progress) = leader.progress.get_mut(&from) else { return };
        progress.heard();
        progress.reported_space(round, space);
        progress.answered_heartbeat(round, self.shared.log.last_index());
        if damaged {
            progress.ask();
        }
        if leased {
            self.on_lease_promised(from, round);
        }
        self.advance_reads();
        self.heard_from_leaving(from);
    }

    /// Sends entries that were read from disk to the follower that needed them. If it no longer needs them, or the log
    /// no longer has them, the next Ready decides what to send instead.
    pub(super) fn on_log_read(&mut self, peer: NodeId, read: &LogRead, entries: Vec<Entry>) {
        if read.term != self.shared.term() {
            return;
        }
        let Role::Leader(leader) = &mut self.role else { return };
        let Some(progress) = leader.progress.get_mut(&peer) else { return };
        if progress.ended_reading(read.after.index) && !entries.is_empty() {
            send_append(&mut self.shared, peer, progress, read.after, entries);
        }
    }

    pub(super) fn on_unreachable(&mut self, peer: NodeId) {
        let Some(progress) = self.progress_of(peer) else { return };
        progress.lost();
    }

    /// The entry at each follower's match index, if this node leads and its log still has that entry.
    pub fn matched_entries(&self) -> impl Iterator<Item = (NodeId, LogId)> + '_ {
        let progress = if let Role::Leader(leader) = &self.role { Some(&leader.progress) } else { None };
        let entry =
            |(peer, progress): (&NodeId, &Progress)| Some((*peer, self.shared.log.id_at(progress.matched)?));
        progress.into_iter().flatten().filter_map(entry)
    }

    pub(super) fn progress_of(&mut self, peer: NodeId) -> Option<&mut Progress> {
        match &mut self.role {
            Role::Leader(leader) => leader.progress.get_mut(&peer),
            _ => None,
        }
    }

    /// Advances the commit index to the highest index that a quorum durably has.
    ///
    /// Counting copies is safe only for entries of the leader's own term; older entries are committed with them
    /// (§3.6.2, rule 7). The leader's own disk counts like any other, and only if the leader is a voter. Shown in
    /// `testdata/replication/commit_only_own_term.txt` and `commit_without_the_leaders_disk.txt`.
    pub(super) fn advance_commit(&mut self) {
        let Role::Leader(leader) = &self.role else { return };
        if self.shared.commit == self.shared.log.last_index() {
            return;
        }
        let id = self.shared.id();
        let durable = self.shared.log.durable();
        let current = self.shared.configurations.current();
        let is_overcounted = crate::mutant!("self-in-quorum") && !self.shared.is_voter();
        let held = |peer: NodeId| {
            if peer == id || (is_overcounted && current.voters.last() == Some(&peer)) {
                return durable;
            }
            leader.progress.get(&peer).map_or(Index::ZERO, |progress| progress.matched)
        };
        let Some(index) = quorum::reached(current, held) else { return };
        let is_own = self.shared.log.term_at(index) == Some(self.shared.term()) || crate::mutant!("fig8");
        if index > self.shared.commit && is_own {
            self.shared.commit_to(index);
            self.advance_reads();
            self.advance_membership();
        }
    }
}

impl Leader {
    /// Sends a heartbeat to all followers. It shows that the leader is alive, carries the commit index, and confirms
    /// reads.
    pub(super) fn begin_round(&mut self, shared: &mut Shared, regular: bool) {
        self.reads.round += 1;
        let round = self.reads.round;
        let lease_from = self.begin_lease_round(shared, round);
        for (&peer, progress) in &mut self.progress {
            if regular {
                progress.sent_regular_heartbeat(round);
            }
            let lease =
                lease_from.is_some_and(|index| progress.matched >= index || crate::mutant!("lease-length"));
            send_heartbeat(shared, peer, progress, round, lease);
        }
    }
}

fn send_heartbeat(shared: &mut Shared, peer: NodeId, progress: &mut Progress, round: u64, lease: bool) {
    // Send the commit index only as far as the follower's log is known to match. The rest may differ.
    let commit = shared.commit.min(progress.matched);
    progress.sent_commit(commit);
    let matched = shared.log.id_at(progress.matched).unwrap_or(LogId::ZERO);
    shared.send(peer, MessageBody::Heartbeat { commit: commit.min(matched.index), matched, round, lease });
}

/// Sends one follower as much as its window allows.
fn send_appends(shared: &mut Shared, peer: NodeId, progress: &mut Progress) {
    while progress.wants_append(shared.log.last_index()) {
        let is_on_disk = progress.next <= shared.log.released();
        let prev = shared.log.id_at(progress.next.prev());
        let Some(prev) = prev.filter(|_| !is_on_disk || !crate::mutant!("log-unread")) else {
            crate::sometimes!("replication/follower-needs-snapshot");
            send_snapshot(shared, peer, progress);
            return;
        };
        if is_on_disk && progress.begin_reading() {
            crate::sometimes!("replication/reads-log-from-disk");
            let (reader, term, bytes_max) =
                (LogReader::Follower(peer), shared.term(), shared.config.append_bytes_max);
            let through = shared.log.released();
            shared.outbox.log_reads.push(LogRead { reader, term, after: prev, through, bytes_max });
            if !progress.is_append_due() {
                return;
            }
        }
        // A probe whose entries are not in memory only finds where the logs match.
        let entries = if progress.may_carry_entries() && !is_on_disk {
            shared.log.pack(progress.next, shared.config.append_bytes_max)
        } else {
            Vec::new()
        };
        send_append(shared, peer, progress, prev, entries);
    }
}

fn send_append(shared: &mut Shared, peer: NodeId, progress: &mut Progress, prev: LogId, entries: Vec<Entry>) {
    let bytes = entries.iter().map(Entry::size_bytes).sum();
    let last = entries.last().map_or(prev.index, |entry| entry.index);
    let commit = shared.commit;
    progress.sent_append(last, bytes, commit);
    shared.send(peer, MessageBody::AppendEntries { prev, entries, commit });
}

/// The log no longer reaches back to the follower, so it needs a snapshot first (§5.3). If the follower has been
/// silent, the leader first waits for the answer to a heartbeat, and then gets here again.
fn send_snapshot(shared: &mut Shared, peer: NodeId, progress: &mut Progress) {
    if crate::mutant!("probe-stuck") || progress.silent_ticks >= shared.config.election_timeout_ticks {
        progress.pause();
        return;
    }
    progress.become_snapshot();
    shared.outbox.send_snapshots.push(peer);
}
