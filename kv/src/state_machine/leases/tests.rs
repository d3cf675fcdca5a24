//! Deadlines and checkpoints, with the time given by hand.

use super::*;
use crate::auth::Auth;
use crate::state_machine::meta::Meta;
use crate::state_machine::snapshot::{StateReader, StateWriter};
use crate::store::rows;
use crate::version::ClusterVersion;

const A: LeaseId = LeaseId(NonZeroU64::MIN);
const B: LeaseId = LeaseId(NonZeroU64::MAX);

/// Two leases, granted at 1,000, for 100 and 200 ms.
fn granted() -> Leases {
    let mut leases = Leases::default();
    leases.grant(A, 100, 1_000);
    leases.grant(B, 200, 1_000);
    leases
}

#[test]
fn a_lease_ends_unless_it_is_renewed_in_time() {
    let mut leases = granted();
    assert_eq!(leases.take_expired(1_099, 9), []);
    assert!(matches!(leases.keep_alive(A, 1_099), Renewed::Yes));
    assert_eq!((leases.left_ms(A, 1_100), leases.next_deadline()), (99, Some(1_199)));
    assert_eq!(leases.take_expired(1_199, 9), [], "the renewal may have come at the end of its millisecond");
    assert!(matches!(leases.keep_alive(A, 1_200), Renewed::TooLate), "it may be about to be revoked");
    assert_eq!(leases.take_expired(1_201, 1), [A]);
    assert_eq!(leases.take_expired(1_201, 9), [B]);
    assert_eq!(leases.next_deadline(), None);
    assert!(matches!(leases.keep_alive(A, 1_200), Renewed::TooLate));
    leases.revoke(A);
    assert!(matches!(leases.keep_alive(A, 1_200), Renewed::NoLease));
}

#[test]
fn a_thread_that_comes_late_shortens_no_lease() {
    let mut leases = granted();
    leases.lead(Term(2), 1_000);
    assert!(matches!(leases.keep_alive(A, 1_050), Renewed::Yes));
    assert!(matches!(leases.keep_alive(A, 1_010), Renewed::Yes));
    leases.lead(Term(1), 900);
    assert_eq!(leases.left_ms(A, 1_050), 100);
}

#[test]
fn a_lease_that_could_not_be_revoked_is_returned_again() {
    let mut leases = granted();
    assert_eq!(leases.take_expired(1_150, 9), [A]);
    leases.not_revoked(A, 1_150);
    assert!(matches!(leases.keep_alive(A, 1_150), Renewed::TooLate));
    assert_eq!(leases.take_expired(1_150, 9), [A]);
    leases.revoke(A);
    leases.not_revoked(A, 1_150);
    assert_eq!(leases.next_deadline(), Some(1_200));
}

#[test]
fn a_new_leader_gives_a_lease_without_a_checkpoint_its_full_time_again() {
    let mut leases = granted();
    assert_eq!(leases.take_expired(1_150, 9), [A]);
    leases.lead(Term(3), 5_000);
    assert!(leases.is_led_in(Term(3)));
    assert_eq!((leases.left_ms(A, 5_000), leases.left_ms(B, 5_000)), (100, 200));
    leases.lead(Term(3), 5_090);
    assert_eq!(leases.take_expired(5_101, 9), [A], "it begins to lead only once in a term");
    leases.lead(Term(5), 5_150);
    assert_eq!(leases.take_expired(5_250, 9), []);
    assert_eq!(leases.take_expired(5_351, 9), [A, B]);
}

#[test]
fn a_chosen_id_is_new_and_fits_a_signed_number() {
    let mut leases = granted();
    assert_eq!(leases.unused(0).get(), 2);
    assert_eq!(leases.unused(u64::MAX).get(), u64::MAX >> 1);
    leases.grant(LeaseId(NonZeroU64::MAX), 1, 1);
    leases.grant(leases.unused(u64::MAX), 1, 1);
    assert_eq!(leases.unused(u64::MAX).get(), 2);
}

const TTL_MS: u64 = 10_000;

/// A leader whose entries are applied at once.
struct Leader {
    leases: Leases,
    /// The cluster time of the last entry.
    applied_ms: u64,
    now_ms: u64,
    entries: usize,
    space: Space,
}

impl Leader {
    /// With one lease, granted at 0.
    fn new() -> Self {
        let mut leases = Leases::default();
        leases.lead(Term(1), 0);
        leases.grant(A, TTL_MS, 0);
        Self { leases, applied_ms: 0, now_ms: 0, entries: 0, space: Space::Ample }
    }

    fn commit(&mut self, proposal: Proposal) {
        let entry = CheckpointEntry::decode(&proposal.entry.encode()).unwrap();
        self.applied_ms = self.applied_ms.max(entry.cluster_time_ms);
        self.leases.apply(&entry, self.applied_ms, &mut Chain::default());
        self.leases.proposal_ended(proposal, Ok(()));
        self.entries += 1;
    }

    fn pass(&mut self, ms: u64) {
        for _ in 0..ms / 10 {
            self.now_ms += 10;
            if self.leases.next_proposal_ms(self.applied_ms, self.space).is_some_and(|at| at <= self.now_ms) {
                let proposal = self.leases.take_proposal(self.now_ms);
                self.commit(proposal);
            }
        }
    }

    /// The next leader knows only what is replicated.
    fn replace(&mut self) {
        let term = self.leases.term.next();
        self.leases = Leases::new(self.leases.stored(), &Index::default(), 0);
        self.now_ms = self.applied_ms;
        self.leases.lead(term, self.now_ms);
    }

    fn renew(&mut self) -> Renewed {
        self.leases.keep_alive(A, self.now_ms)
    }

    fn left_ms(&self) -> u64 {
        self.leases.left_ms(A, self.now_ms)
    }
}

#[test]
fn an_abandoned_lease_keeps_its_remaining_time() {
    let mut leader = Leader::new();
    leader.pass(4_000);
    leader.replace();
    assert!((6_000..=6_700).contains(&leader.left_ms()), "{}", leader.left_ms());

    let mut leader = Leader::new();
    assert!(matches!(leader.renew(), Renewed::Yes));
    leader.pass(7_000);
    leader.replace();
    assert!((3_000..=3_400).contains(&leader.left_ms()), "{}", leader.left_ms());
}

#[test]
fn an_abandoned_lease_takes_about_one_entry_a_second_while_space_is_low() {
    let mut leader = Leader { space: Space::Low, ..Leader::new() };
    leader.pass(TTL_MS);
    assert!(leader.entries <= 13, "{}", leader.entries);
    assert!(leader.now_ms - leader.applied_ms <= 1_000, "{}", leader.applied_ms);
}

#[test]
fn a_lease_ends_although_every_term_is_short() {
    for term_ms in [150, 1_000, 3_000] {
        let (mut leader, mut passed_ms) = (Leader::new(), 0);
        assert!(matches!(leader.renew(), Renewed::Yes));
        while leader.left_ms() > 0 {
            leader.replace();
            leader.pass(term_ms);
            passed_ms += term_ms;
            assert!(passed_ms <= 2 * TTL_MS, "terms of {term_ms} ms");
        }
        assert!(passed_ms >= TTL_MS, "{passed_ms} ms");
    }
}

#[test]
fn regular_renewals_take_one_entry_in_each_term() {
    let mut leader = Leader::new();
    for entries in [0, 2, 4] {
        for _ in 0..10 {
            leader.renew();
            leader.pass(TTL_MS / 2);
        }
        assert_eq!(leader.entries, entries, "one for all leases, and one that clears this checkpoint");
        leader.replace();
        leader.pass(10);
    }
}

#[test]
fn a_renewal_waits_for_a_checkpoint_that_is_under_way_and_holds_under_the_next_leader() {
    let mut leader = Leader::new();
    leader.now_ms = 5_000;
    let under_way = leader.leases.take_proposal(5_000);
    leader.now_ms = 6_000;
    assert!(matches!(leader.renew(), Renewed::Pending(_)));
    leader.commit(under_way);
    assert!(matches!(leader.renew(), Renewed::Pending(_)));
    leader.pass(10);
    assert!(matches!(leader.renew(), Renewed::Yes));
    leader.replace();
    assert_eq!(leader.left_ms(), TTL_MS);
}

#[test]
fn a_renewal_fails_if_its_entry_does() {
    let mut leader = Leader::new();
    leader.pass(2_000);
    let Renewed::Pending(renewal) = leader.renew() else { panic!("the lease has a checkpoint") };
    let proposal = leader.leases.take_proposal(2_000);
    leader.leases.proposal_ended(proposal, Err(RequestError::NotDone(Reason::Overloaded)));
    let replicated = std::pin::pin!(renewal.replicated());
    let outcome = replicated.poll(&mut std::task::Context::from_waker(std::task::Waker::noop()));
    assert_eq!(outcome, std::task::Poll::Ready(Err(Reason::Overloaded)));
    assert!(matches!(leader.renew(), Renewed::Pending(_)), "the checkpoint is still there");
}

#[test]
fn a_checkpoint_does_not_shorten_a_new_lease_with_the_same_id() {
    for idle_ms in [0, 1_000] {
        let mut leader = Leader::new();
        leader.pass(idle_ms);
        let under_way = leader.leases.take_proposal(5_000);
        assert_eq!(under_way.entry.set, [(A, TTL_MS)]);
        leader.leases.revoke(A);
        (leader.now_ms, leader.applied_ms) = (5_010, 5_010);
        leader.leases.grant(A, TTL_MS, 5_010);
        assert!(matches!(leader.renew(), Renewed::Pending(_)));
        leader.commit(under_way);
        leader.replace();
        assert_eq!(leader.left_ms(), TTL_MS);
    }
}

#[test]
fn all_new_leaders_together_give_one_grace_period() {
    let mut leader = Leader::new();
    leader.pass(TTL_MS - 100);
    leader.replace();
    assert_eq!(leader.left_ms(), 2_000, "the client gets time to find the new leader");
    leader.pass(1_500);
    leader.replace();
    assert!((500..=800).contains(&leader.left_ms()), "{}", leader.left_ms());
}

#[test]
fn the_entry_does_not_change() {
    let entry = CheckpointEntry { term: Term(7), cluster_time_ms: 300, cleared: vec![A], set: vec![(A, 5)] };
    let bytes = [3, 7, 0xAC, 2, 1, 1, 1, 1, 5];
    assert_eq!(entry.encode(), bytes[..]);
    assert_eq!(CheckpointEntry::decode(&bytes), Some(entry));
    assert!((0..bytes.len()).all(|cut| CheckpointEntry::decode(&bytes[..cut]).is_none()));
    assert_eq!(CheckpointEntry::decode(&[&bytes[..], &[0]].concat()), None);
}

#[test]
fn rows_and_snapshots_keep_checkpoints_in_bytes_that_do_not_change() {
    let stored = |checkpoint_ms| StoredLease { ttl_ms: 5, checkpoint_ms };
    let (key, value) = rows::lease_row(A, Some(stored(Some(9))));
    assert_eq!(value, Some([5_u64.to_be_bytes(), 9_u64.to_be_bytes()].concat()));
    assert_eq!(rows::parse_lease_row(&key, &value.unwrap()), Some((A, stored(Some(9)))));

    let leases = StoredLeases::from([(A, stored(Some(9))), (B, stored(None))]);
    let (meta, mut file) = (Meta { version: ClusterVersion::V3, ..Meta::default() }, Vec::new());
    let writer = StateWriter::begin(&mut file, &meta, &BTreeMap::new(), &leases, &Auth::default()).unwrap();
    writer.end(&mut file).unwrap();
    let table = [2, 1, 5, 9, u64::MAX, 5, 0].map(u64::to_le_bytes).concat();
    assert!(file.starts_with(b"rkvS\x06\0\0\0") && file.windows(table.len()).any(|bytes| bytes == table));
    assert_eq!(StateReader::open(&mut file.as_slice()).unwrap().0.leases, leases);
}
