//! Tracks the progress of one follower, and decides when the leader may send to it.
//!
//! The dissertation gives a leader `next_index` and `match_index` for each follower (§3.5) and allows pipelining
//! (§10.2.1). As in etcd's raft, a follower is in one of three states. *Probe*: one append at a time, until the leader
//! knows where the logs match. *Replicate*: many appends in flight, within a window. *Snapshot*: no appends until the
//! transfer has ended. The answers to regular heartbeats reveal lost appends, so there is no timer per message.
//!
//! Late and duplicated answers are harmless: `matched` only grows, and a rejection counts only if it answers the last
//! request (rule 6). This module sends nothing: [`replication`](super::replication) does.

use std::collections::VecDeque;

use super::latency::Latency;
use super::types::{Index, LogId, Space};

/// The unacknowledged appends to one follower.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Inflights {
    /// The last index of each message and its size. Invariant: indexes ascend.
    messages: VecDeque<(Index, u64)>,
    /// Invariant: the sum of the sizes.
    bytes: u64,
    messages_max: usize,
    bytes_max: u64,
}

impl Inflights {
    pub(super) fn new(messages_max: usize, bytes_max: u64) -> Self {
        Self { messages: VecDeque::new(), bytes: 0, messages_max, bytes_max }
    }

    /// Whether the window is full. The last message may exceed the byte limit. Otherwise a message larger than the
    /// window could never be sent.
    pub(super) fn is_full(&self) -> bool {
        self.messages.len() >= self.messages_max || self.bytes >= self.bytes_max
    }

    fn add(&mut self, last: Index, bytes: u64) {
        assert!(!self.is_full(), "{} messages, {} bytes already in flight", self.messages.len(), self.bytes);
        self.messages.push_back((last, bytes));
        self.bytes += bytes;
    }

    /// Removes every message that ends at or below `matched`.
    fn free(&mut self, matched: Index) {
        while let Some((_, bytes)) = self.messages.pop_front_if(|(last, _)| *last <= matched) {
            self.bytes -= bytes;
        }
    }

    fn clear(&mut self) {
        self.messages.clear();
        self.bytes = 0;
    }

    pub(super) fn len(&self) -> usize {
        self.messages.len()
    }

    pub(super) fn bytes(&self) -> u64 {
        self.bytes
    }
}

/// How a leader supplies a follower.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub enum ProgressState {
    /// One append at a time, to find where the logs match.
    Probe,
    /// Many appends in flight.
    Replicate,
    /// A snapshot is being sent, and no appends.
    Snapshot,
}

/// The progress of one follower, as far as the leader knows.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Progress {
    /// The follower durably has the leader's log up to here. Invariant: `matched < next`. Decreases only when the
    /// follower says that it lost entries to damage.
    pub(super) matched: Index,
    /// The next entry to send. Invariant: `next <= last + 1`.
    pub(super) next: Index,
    pub(super) state: ProgressState,
    /// Empty unless in `Replicate`.
    pub(super) inflights: Inflights,
    /// Entries after this one are being read from disk for this follower.
    reading: Option<Index>,
    /// An append is needed, even without entries or space in the window.
    append_due: bool,
    /// The round of the regular heartbeat whose answer shows whether appends were lost. Later ones may already be on their
    /// way.
    open_round: Option<u64>,
    /// Ticks since the follower last answered. Used by check-quorum.
    pub(super) silent_ticks: u32,
    /// The latest round that it has answered.
    pub(super) acked_round: u64,
    /// The latest round that it answered with the promise of a lease. Invariant: `leased_round <= acked_round`.
    pub(super) leased_round: u64,
    /// The greatest commit index sent to the follower, limited to the last entry that it had then.
    sent_commit: Index,
    /// How much disk space the follower last reported. [`Space::Ample`] until it has reported any.
    pub(super) space: Space,
    /// The follower last reported that its state machine is too far behind to serve clients.
    pub(super) state_behind: bool,
    pub(super) latency: Latency,
    /// For how many ticks it has been fit to lead (`priority`).
    pub(super) fit_ticks: u32,
}

impl Progress {
    /// A follower about which nothing is known. The leader first asks about the entry before `next`.
    pub(super) fn new(next: Index, inflights: Inflights) -> Self {
        Self {
            matched: Index::ZERO,
            next,
            state: ProgressState::Probe,
            inflights,
            reading: None,
            append_due: true,
            open_round: None,
            silent_ticks: 0,
            acked_round: 0,
            leased_round: 0,
            sent_commit: Index::ZERO,
            space: Space::Ample,
            state_behind: false,
            latency: Latency::default(),
            fit_ticks: 0,
        }
    }

    /// Whether to send an append now, if the log ends at `last`.
    pub(super) fn wants_append(&self, last: Index) -> bool {
        match self.state {
            ProgressState::Probe => self.append_due,
            ProgressState::Replicate => self.append_due || (self.can_send(last) && self.reading.is_none()),
            ProgressState::Snapshot => false,
        }
    }

    /// Whether an append that is sent now may contain entries.
    pub(super) fn may_carry_entries(&self) -> bool {
        self.state == ProgressState::Probe || (!self.inflights.is_full() && self.reading.is_none())
    }

    /// Starts reading the follower's next entries from disk. Returns false if they are not known yet, or the window is
    /// full.
    pub(super) fn begin_reading(&mut self) -> bool {
        let may_begin = self.state == ProgressState::Replicate && self.may_carry_entries();
        if may_begin {
            self.reading = Some(self.next.prev());
        }
        may_begin
    }

    /// The entries after `after` were read. Returns whether the follower still needs them next.
    pub(super) fn ended_reading(&mut self, after: Index) -> bool {
        let is_expected = self.reading == Some(after);
        if is_expected {
            self.reading = None;
        }
        is_expected && self.state == ProgressState::Replicate && self.next == after.next()
    }

    /// Whether an append is needed for another reason than new entries.
    pub(super) fn is_append_due(&self) -> bool {
        self.append_due
    }

    fn can_send(&self, last: Index) -> bool {
        self.next <= last && !self.inflights.is_full()
    }

    /// An append was sent. `last` is its last entry, or `prev` if it has none.
    pub(super) fn sent_append(&mut self, last: Index, bytes: u64, commit: Index) {
        self.append_due = false;
        self.sent_commit = self.sent_commit.max(commit.min(last));
        if last > self.matched {
            self.latency.awaits(last);
        }
        if self.state == ProgressState::Replicate && last >= self.next {
            self.inflights.add(last, bytes);
            self.next = last.next();
        }
    }

    /// A heartbeat with this commit index was sent.
    pub(super) fn sent_commit(&mut self, commit: Index) {
        self.sent_commit = self.sent_commit.max(commit);
    }

    /// The regular heartbeat of `round` was sent. Its answer also reveals lost appends.
    pub(super) fn sent_regular_heartbeat(&mut self, round: u64) {
        self.open_round.get_or_insert(round);
    }

    /// Counts a tick. Sends the commit index if the follower could commit more and no other message contained that
    /// index.
    pub(super) fn tick(&mut self, commit: Index) {
        self.silent_ticks = self.silent_ticks.saturating_add(1);
        // Entries that were sent while another one was timed.
        if self.next.prev() > self.matched {
            self.latency.awaits(self.next.prev());
        }
        self.latency.tick();
        self.append_due |= self.lacks_commit(commit);
    }

    /// Whether the follower could commit more than it was told.
    pub(super) fn lacks_commit(&self, commit: Index) -> bool {
        self.state == ProgressState::Replicate && self.sent_commit < commit.min(self.matched)
    }

    /// The follower answered.
    pub(super) fn heard(&mut self) {
        self.silent_ticks = 0;
    }

    /// The follower has everything up to `matched`. Returns whether that is new.
    ///
    /// `reachable` is the compaction point: a follower that has reached it needs no snapshot.
    pub(super) fn accepted(&mut self, matched: Index, reachable: Index) -> bool {
        self.latency.acknowledged(matched);
        let is_new = matched > self.matched;
        let settles_probe = self.state == ProgressState::Probe && matched >= self.matched;
        let settles_snapshot = self.state == ProgressState::Snapshot && matched >= reachable;
        if is_new || crate::mutant!("index-regress") {
            self.matched = matched;
            self.next = self.next.max(matched.next());
            self.inflights.free(matched);
        }
        if settles_probe || settles_snapshot {
            self.state = ProgressState::Replicate;
            self.next = self.matched.next();
            self.append_due = false;
        }
        is_new
    }

    /// The follower does not have the request's `prev`, which was at `prev_index`. `meet` is the last entry of the
    /// leader's log at which the two logs could match.
    ///
    /// Ignored unless it answers the last request.
    pub(super) fn rejected(&mut self, prev_index: Index, meet: LogId) {
        if prev_index <= self.matched || prev_index >= self.next {
            return;
        }
        match self.state {
            ProgressState::Replicate => self.become_probe(),
            ProgressState::Probe if prev_index == self.next.prev() => {
                self.next = meet.index.next().min(prev_index).max(self.matched.next());
                self.append_due = true;
            }
            ProgressState::Probe | ProgressState::Snapshot => {}
        }
    }

    /// Records the disk space from the answer to the heartbeat of `round`. Late answers to older rounds are ignored.
    pub(super) fn reported_space(&mut self, round: u64, space: Space) {
        if round > 0 && round >= self.acked_round {
            self.space = if crate::mutant!("nospace-sticky") { space.max(self.space) } else { space };
        }
    }

    /// The follower lost entries that it had acknowledged. The logs match at most up to `meet`. The rejection that
    /// follows finds where.
    ///
    /// If this arrives late, after the follower was repaired, it only costs one more request: underestimating `matched`
    /// is harmless.
    pub(super) fn forget(&mut self, prev_index: Index, meet: Index) {
        if prev_index < self.next && self.state != ProgressState::Snapshot {
            self.matched = self.matched.min(meet);
        }
    }

    /// The follower says that it lost entries. Asks how far its log matches, even if there is nothing to send.
    pub(super) fn ask(&mut self) {
        self.append_due |= self.state == ProgressState::Replicate;
    }

    /// A heartbeat was answered. The first answer to a regular one triggers a check for lost appends.
    pub(super) fn answered_heartbeat(&mut self, round: u64, last: Index) {
        self.acked_round = self.acked_round.max(round);
        if self.open_round.is_none_or(|open| round < open) {
            return;
        }
        self.open_round = None;
        match self.state {
            ProgressState::Probe => self.append_due = true,
            ProgressState::Replicate => self.append_due |= self.matched < last,
            ProgressState::Snapshot => {}
        }
    }

    /// Messages may have been lost. Probes are repeated anyway, and a snapshot transfer reports its own end.
    pub(super) fn lost(&mut self) {
        if self.state == ProgressState::Replicate {
            self.become_probe();
        }
    }

    /// Starts again after the last entry that is known to have arrived.
    fn become_probe(&mut self) {
        self.state = ProgressState::Probe;
        self.reading = None;
        self.inflights.clear();
        self.next = self.matched.next();
        self.append_due = true;
    }

    /// The follower needs a snapshot before further appends.
    pub(super) fn become_snapshot(&mut self) {
        self.state = ProgressState::Snapshot;
        self.reading = None;
        self.inflights.clear();
        self.append_due = false;
    }

    /// The snapshot transfer has ended. Continues after `delivered`, or where the follower was before. The next append
    /// waits for the acknowledgement of the snapshot or the answer to a heartbeat. Otherwise a failing transfer would
    /// be repeated at once, forever.
    pub(super) fn snapshot_ended(&mut self, delivered: Option<Index>) {
        let is_given_up = delivered.is_none() && crate::mutant!("snapshot-given-up");
        if self.state != ProgressState::Snapshot || is_given_up {
            return;
        }
        if crate::mutant!("match-delivered") {
            self.matched = self.matched.max(delivered.unwrap_or_default());
        }
        self.become_probe();
        self.next = self.next.max(delivered.map_or(Index::ZERO, Index::next));
        self.append_due = false;
    }

    /// Whether the follower has everything up to `index` and was told that it is committed.
    pub(super) fn knows_committed(&self, index: Index) -> bool {
        self.matched >= index && self.sent_commit >= index
    }

    /// Sends nothing more until a heartbeat is answered.
    pub(super) fn pause(&mut self) {
        self.lost();
        self.append_due = false;
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const MESSAGES_MAX: usize = 3;
    const BYTES_MAX: u64 = 100;

    #[derive(Clone, Debug)]
    enum Step {
        /// The log grows.
        Grow(u64),
        /// Send an append if one is wanted, with up to this many entries of 30 bytes.
        Send(u64),
        /// The append at this position in the queue arrives, and so does the answer.
        Arrive(usize),
        /// An acknowledgement comes late.
        Late(u64),
        Lost,
        Heartbeat,
        Snapshot(bool),
    }

    fn step() -> impl Strategy<Value = Step> {
        prop_oneof![
            4 => (1u64..4).prop_map(Step::Grow),
            8 => (0u64..3).prop_map(Step::Send),
            8 => (0usize..3).prop_map(Step::Arrive),
            2 => (0u64..10).prop_map(Step::Late),
            1 => Just(Step::Lost),
            2 => Just(Step::Heartbeat),
            1 => any::<bool>().prop_map(Step::Snapshot),
        ]
    }

    /// A simple model that remembers what the follower has, and every unanswered append in order.
    struct Model {
        last: u64,
        /// The end of the follower's log, which equals the leader's up to here.
        held: u64,
        acknowledged: u64,
        /// `prev` and last index of unanswered appends.
        sent: Vec<(u64, u64)>,
        /// Last index and bytes of the appends in the window.
        window: Vec<(u64, u64)>,
    }

    fn run(step: Step, progress: &mut Progress, model: &mut Model) {
        let last = Index(model.last);
        match step {
            Step::Grow(by) => model.last += by,
            Step::Send(count) if progress.wants_append(last) => {
                let prev = progress.next.0 - 1;
                let count = if progress.may_carry_entries() { count.min(model.last - prev) } else { 0 };
                let is_replicating = progress.state == ProgressState::Replicate;
                progress.sent_append(Index(prev + count), 30 * count, Index::ZERO);
                if is_replicating && count > 0 {
                    model.window.push((prev + count, 30 * count));
                }
                model.sent.push((prev, prev + count));
            }
            Step::Arrive(at) if at < model.sent.len() => {
                let (prev, end) = model.sent.remove(at);
                if prev <= model.held {
                    model.held = model.held.max(end);
                    accept(end, progress, model);
                } else {
                    let was_replicating = progress.state == ProgressState::Replicate;
                    progress.rejected(Index(prev), LogId::new(1, model.held));
                    if was_replicating && progress.state == ProgressState::Probe {
                        model.window.clear();
                    }
                }
            }
            Step::Late(back) => {
                let matched = model.acknowledged.saturating_sub(back);
                accept(matched, progress, model);
            }
            Step::Lost => {
                model.sent.clear();
                model.window.clear();
                progress.lost();
            }
            Step::Heartbeat => {
                progress.sent_regular_heartbeat(1);
                progress.answered_heartbeat(1, last);
            }
            Step::Snapshot(is_delivered) => {
                progress.become_snapshot();
                model.window.clear();
                assert!(!progress.wants_append(last), "no append during a snapshot transfer");
                if is_delivered {
                    model.held = model.held.max(model.last);
                }
                progress.snapshot_ended(is_delivered.then_some(last));
                assert!(!progress.wants_append(last), "the next append waits for an answer");
            }
            Step::Send(_) | Step::Arrive(_) => {}
        }
    }

    fn accept(matched: u64, progress: &mut Progress, model: &mut Model) {
        let is_new = progress.accepted(Index(matched), Index::ZERO);
        assert_eq!(is_new, matched > model.acknowledged);
        if is_new {
            model.acknowledged = matched;
        }
        model.window.retain(|(last, _)| *last > model.acknowledged);
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(256))]

        #[test]
        fn behaves_like_the_model(steps in prop::collection::vec(step(), 0..120), behind in 0u64..9) {
            let mut progress = Progress::new(Index(10), Inflights::new(MESSAGES_MAX, BYTES_MAX));
            let mut model =
                Model { last: 9, held: 9 - behind, acknowledged: 0, sent: Vec::new(), window: Vec::new() };
            for step in steps {
                run(step, &mut progress, &mut model);
                prop_assert_eq!(progress.matched.0, model.acknowledged);
                prop_assert!(progress.matched.0 <= model.held, "matched is beyond the follower's log");
                prop_assert!(progress.matched < progress.next && progress.next.0 <= model.last + 1);
                prop_assert_eq!(progress.inflights.len(), model.window.len());
                prop_assert_eq!(progress.inflights.bytes(), model.window.iter().map(|(_, b)| b).sum::<u64>());
                prop_assert!(progress.inflights.len() <= MESSAGES_MAX);
            }
            // Once messages arrive, everything is acknowledged in the end (rule 15).
            for _ in 0..400 {
                run(Step::Heartbeat, &mut progress, &mut model);
                run(Step::Send(2), &mut progress, &mut model);
                run(Step::Arrive(0), &mut progress, &mut model);
            }
            prop_assert_eq!(progress.matched.0, model.last);
        }
    }

    #[test]
    fn a_heartbeat_response_resumes_a_probe_once() {
        let mut progress = Progress::new(Index(2), Inflights::new(1, 1));
        progress.sent_append(Index(1), 0, Index::ZERO);
        progress.sent_regular_heartbeat(1);
        assert!(!progress.wants_append(Index(1)));
        progress.answered_heartbeat(1, Index(1));
        assert!(progress.wants_append(Index(1)));
        progress.sent_append(Index(1), 0, Index::ZERO);
        progress.answered_heartbeat(1, Index(1));
        progress.answered_heartbeat(2, Index(1));
        assert!(!progress.wants_append(Index(1)), "reading rounds do not repeat probes");
    }

    /// A follower that was asked about the entry before `next` and has not answered.
    fn probing(next: u64, matched: u64) -> Progress {
        let mut progress = Progress::new(Index(next), Inflights::new(1, 1));
        progress.matched = Index(matched);
        progress.sent_append(Index(next - 1), 0, Index::ZERO);
        progress
    }

    #[test]
    fn a_late_heartbeat_response_does_not_resume_a_probe() {
        let mut progress = probing(2, 0);
        progress.sent_regular_heartbeat(5);
        progress.answered_heartbeat(4, Index(1));
        assert!(!progress.wants_append(Index(1)), "the regular round 5 is not answered yet");
        progress.answered_heartbeat(6, Index(1));
        assert!(progress.wants_append(Index(1)), "a later round answers for it");
    }

    #[test]
    fn a_lost_probe_is_repeated_even_if_answers_take_longer_than_the_heartbeat_interval() {
        let mut progress = probing(2, 0);
        progress.sent_regular_heartbeat(5);
        progress.sent_regular_heartbeat(6);
        progress.answered_heartbeat(5, Index(1));
        assert!(progress.wants_append(Index(1)));
    }

    #[test]
    fn a_late_rejection_is_ignored() {
        for stale in [3, 4, 8, 10, 11] {
            let mut progress = probing(10, 4);
            let before = progress.clone();
            progress.rejected(Index(stale), LogId::new(1, 1));
            assert_eq!(progress, before, "the open request is about 9, not {stale}");
        }
        for stale in [3, 4, 10, 11] {
            let mut progress = probing(10, 4);
            progress.state = ProgressState::Replicate;
            progress.rejected(Index(stale), LogId::new(1, 1));
            assert_eq!(progress.state, ProgressState::Replicate, "4 is matched and 10 was not sent; {stale}");
        }
        let mut progress = probing(10, 4);
        progress.rejected(Index(9), LogId::new(1, 6));
        assert_eq!((progress.next, progress.wants_append(Index(20))), (Index(7), true));
    }

    #[test]
    fn a_follower_that_reaches_the_log_needs_no_snapshot() {
        let mut progress = probing(3, 0);
        progress.become_snapshot();
        progress.accepted(Index(7), Index(8));
        assert_eq!(progress.state, ProgressState::Snapshot, "the log starts after 8");
        progress.accepted(Index(8), Index(8));
        assert_eq!((progress.state, progress.next), (ProgressState::Replicate, Index(9)));
    }
}
