//! Waiting proposals by *(term, index)*, and waiting reads by the index that must be applied.
//!
//! The node never proposes a command twice, so each proposal has one place in the log. If an entry with another term is
//! committed there, the proposal is definitely not done. If a snapshot replaces that part of the log, the outcome is
//! unknown (rule 14).

use std::collections::BTreeMap;

use crate::core::{Entry, Index, LogId, Reason, RequestError, Term};
use crate::node::handle::{ProposalWaiter, ReadWaiter};

/// The waiting proposals.
pub(crate) struct Proposals<R> {
    waiting: BTreeMap<(Index, Term), ProposalWaiter<R>>,
    /// The latest term in which an entry is known to be committed.
    term: Term,
}

impl<R> Proposals<R> {
    pub(crate) fn new() -> Self {
        Self { waiting: BTreeMap::new(), term: Term::default() }
    }

    pub(crate) fn insert(&mut self, id: LogId, waiter: ProposalWaiter<R>) {
        self.waiting.insert((id.index, id.term), waiter);
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }

    pub(crate) fn len(&self) -> usize {
        self.waiting.len()
    }

    /// Removes and returns the waiter of a committed entry. All others at or below its index, and all of earlier terms,
    /// are told that they were superseded.
    pub(crate) fn take(&mut self, entry: &Entry) -> Option<ProposalWaiter<R>> {
        if crate::mutant!("waiter-strand") {
            return self.waiting.remove(&(entry.index, entry.term));
        }
        let mut found = None;
        while let Some(first) = self.waiting.first_entry() {
            let (index, term) = *first.key();
            if index > entry.index {
                break;
            }
            let waiter = first.remove();
            if index == entry.index && term == entry.term {
                found = Some(waiter);
            } else {
                crate::sometimes!("proposal/superseded");
                // Fails only if the client has gone away.
                let _ = waiter.send(Err(RequestError::NotDone(Reason::LeadershipLost)));
            }
        }
        self.committed_in(entry.term);
        found
    }

    /// An entry of `term` is committed. Terms never decrease along the log, so no entry of an earlier term can be
    /// committed after it. Without this check, proposals of a former leader would wait until its successor's log
    /// reaches their index. In an idle cluster, that never happens.
    fn committed_in(&mut self, term: Term) {
        if term <= self.term {
            return;
        }
        self.term = term;
        for (_, waiter) in self.waiting.extract_if(.., |(_, proposed), _| *proposed < term) {
            crate::sometimes!("proposal/superseded-by-a-later-term");
            let _ = waiter.send(Err(RequestError::NotDone(Reason::LeadershipLost)));
        }
    }

    /// A snapshot replaced everything up to `through`, so the outcome of proposals there is unknown.
    pub(crate) fn forget_through(&mut self, through: LogId) {
        while let Some(first) = self.waiting.first_entry() {
            if first.key().0 > through.index {
                break;
            }
            crate::sometimes!("proposal/replaced-by-snapshot");
            let _ = first.remove().send(Err(RequestError::Unknown(Reason::LeadershipLost)));
        }
        self.committed_in(through.term);
    }

    /// This node cannot learn the outcome of its proposals in time.
    pub(crate) fn give_up(&mut self) {
        self.answer_all(&RequestError::Unknown(Reason::LeadershipLost));
    }

    /// The node stops.
    pub(crate) fn stop(&mut self) {
        self.answer_all(&RequestError::Unknown(Reason::Stopped));
    }

    fn answer_all(&mut self, error: &RequestError) {
        while let Some((_, waiter)) = self.waiting.pop_first() {
            let _ = waiter.send(Err(error.clone()));
        }
    }
}

/// The waiting reads.
///
/// All reads that arrive in one turn of the event loop share a context, and therefore a confirmation round.
pub(crate) struct Reads {
    next_context: u64,
    /// Reads that wait for their round, by context.
    confirming: BTreeMap<u64, Vec<ReadWaiter>>,
    /// Confirmed reads that wait until this index is applied.
    applying: BTreeMap<Index, Vec<ReadWaiter>>,
}

impl Reads {
    pub(crate) fn new() -> Self {
        Self { next_context: 1, confirming: BTreeMap::new(), applying: BTreeMap::new() }
    }

    /// Starts a round for `waiters`. Returns the context for the core.
    pub(crate) fn begin(&mut self, waiters: Vec<ReadWaiter>) -> u64 {
        let context = self.next_context;
        self.next_context += 1;
        self.confirming.insert(context, waiters);
        context
    }

    /// Answers reads that cannot start.
    pub(crate) fn refuse(waiters: Vec<ReadWaiter>, reason: &Reason) {
        for waiter in waiters {
            let _ = waiter.send(Err(reason.clone()));
        }
    }

    /// Refuses confirmed reads, because the state is about to be replaced, or the node has fallen behind. That may take long, so
    /// clients should ask another node.
    pub(crate) fn refuse_applying(&mut self) {
        for waiters in std::mem::take(&mut self.applying).into_values() {
            Self::refuse(waiters, &Reason::NotLeader { leader: None });
        }
    }

    /// The core refused the round or gave it up.
    pub(crate) fn fail(&mut self, context: u64, reason: &Reason) {
        for waiter in self.confirming.remove(&context).unwrap_or_default() {
            let _ = waiter.send(Err(reason.clone()));
        }
    }

    /// The round is confirmed. The reads are answered when `index` is applied.
    pub(crate) fn confirmed(&mut self, context: u64, index: Index, applied: Index) {
        let Some(waiters) = self.confirming.remove(&context) else { return };
        if index <= applied || crate::mutant!("read-unapplied") {
            for waiter in waiters {
                let _ = waiter.send(Ok(index));
            }
        } else {
            crate::sometimes!("reads/wait-for-apply");
            self.applying.entry(index).or_default().extend(waiters);
        }
    }

    /// Everything up to `applied` is applied.
    pub(crate) fn applied(&mut self, applied: Index) {
        while let Some(first) = self.applying.first_entry() {
            let index = *first.key();
            if index > applied {
                break;
            }
            for waiter in first.remove() {
                let _ = waiter.send(Ok(index));
            }
        }
    }

    /// The node stops.
    pub(crate) fn stop(&mut self) {
        let confirming = std::mem::take(&mut self.confirming);
        let applying = std::mem::take(&mut self.applying);
        for waiter in confirming.into_values().chain(applying.into_values()).flatten() {
            let _ = waiter.send(Err(Reason::Stopped));
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::oneshot;

    use super::*;
    use crate::core::Payload;

    fn entry(term: u64, index: u64) -> Entry {
        Entry { term: Term(term), index: Index(index), payload: Payload::Noop }
    }

    #[test]
    fn a_committed_entry_of_another_term_supersedes_the_proposal() {
        let mut proposals = Proposals::<u32>::new();
        let (mine, mut lost) = oneshot::channel();
        let (later, mut still) = oneshot::channel();
        proposals.insert(LogId::new(1, 5), mine);
        proposals.insert(LogId::new(2, 6), later);
        assert!(proposals.take(&entry(2, 5)).is_none());
        assert_eq!(lost.try_recv().unwrap(), Err(RequestError::NotDone(Reason::LeadershipLost)));
        assert!(still.try_recv().is_err(), "the proposal at 6 is not decided yet");
        let (again, mut kept) = oneshot::channel();
        proposals.insert(LogId::new(3, 6), again);
        let waiter = proposals.take(&entry(3, 6)).expect("the proposal of term 3 is committed");
        waiter.send(Ok(7)).unwrap();
        assert_eq!(kept.try_recv().unwrap(), Ok(7));
        assert_eq!(still.try_recv().unwrap(), Err(RequestError::NotDone(Reason::LeadershipLost)));
    }

    #[test]
    fn an_entry_of_a_later_term_supersedes_all_proposals_of_earlier_terms() {
        let mut proposals = Proposals::<u32>::new();
        let (waiter, mut lost) = oneshot::channel();
        proposals.insert(LogId::new(1, 9), waiter);
        let (waiter, mut also_lost) = oneshot::channel();
        proposals.insert(LogId::new(2, 10), waiter);
        assert!(proposals.take(&entry(1, 3)).is_none());
        assert!(lost.try_recv().is_err(), "it may still be committed");
        assert!(proposals.take(&entry(2, 4)).is_none());
        assert_eq!(lost.try_recv().unwrap(), Err(RequestError::NotDone(Reason::LeadershipLost)));
        assert!(also_lost.try_recv().is_err(), "it has the committed term");
        proposals.forget_through(LogId::new(3, 5));
        assert_eq!(also_lost.try_recv().unwrap(), Err(RequestError::NotDone(Reason::LeadershipLost)));
        assert!(proposals.is_empty());
    }

    #[test]
    fn a_snapshot_leaves_the_outcome_of_earlier_proposals_unknown() {
        let mut proposals = Proposals::<u32>::new();
        let (waiter, mut answer) = oneshot::channel();
        proposals.insert(LogId::new(1, 5), waiter);
        proposals.forget_through(LogId::new(1, 4));
        assert!(answer.try_recv().is_err());
        proposals.forget_through(LogId::new(1, 5));
        assert_eq!(answer.try_recv().unwrap(), Err(RequestError::Unknown(Reason::LeadershipLost)));
    }

    #[test]
    fn a_confirmed_read_waits_until_its_index_is_applied() {
        let mut reads = Reads::new();
        let (waiter, mut answer) = oneshot::channel();
        let context = reads.begin(vec![waiter]);
        reads.confirmed(context, Index(9), Index(8));
        assert!(answer.try_recv().is_err(), "index 9 is not applied yet");
        reads.applied(Index(8));
        assert!(answer.try_recv().is_err());
        reads.applied(Index(9));
        assert_eq!(answer.try_recv().unwrap(), Ok(Index(9)));
    }

    #[test]
    fn stopping_answers_all_waiters() {
        let mut proposals = Proposals::<u32>::new();
        let (waiter, mut proposal) = oneshot::channel();
        proposals.insert(LogId::new(1, 1), waiter);
        proposals.stop();
        assert_eq!(proposal.try_recv().unwrap(), Err(RequestError::Unknown(Reason::Stopped)));
        let mut reads = Reads::new();
        let (waiter, mut read) = oneshot::channel();
        reads.begin(vec![waiter]);
        reads.stop();
        assert_eq!(read.try_recv().unwrap(), Err(Reason::Stopped));
    }
}
