use std::cell::Cell;
use std::pin::pin;

use futures_util::FutureExt;

use super::*;
use crate::wire::ServerReason;

/// A node on which the pools for tiny and small answers have 16 MiB each.
fn memory() -> Arc<Memory> {
    let memory = Memory::new(0);
    memory.set_bytes(256 * MIB);
    memory
}

/// Takes as many answers of this size as a new connection may.
fn fill(memory: &Arc<Memory>, bytes: usize) -> Vec<Charge> {
    let account = Account::new(memory);
    std::iter::from_fn(|| account.try_reserve(Pool::of_answer(bytes), bytes)).collect()
}

#[test]
fn a_connection_gets_half_of_what_is_left_and_a_light_one_the_last_quarter() {
    let memory = memory();
    let heavy: Vec<_> = (0..20).map(|_| fill(&memory, SMALL_BYTES)).collect();
    assert_eq!(heavy.iter().map(Vec::len).take(7).collect::<Vec<_>>(), [4, 3, 2, 1, 1, 1, 0]);
    let light: Vec<_> = (0..1_000).flat_map(|_| fill(&memory, TINY_BYTES)).collect();
    assert!(memory.pools().all(|(pool, used, size)| pool != Pool::Tiny || used == size));
    drop((heavy, light));
    assert!(memory.pools().all(|(_, used, _)| used == 0));
}

#[test]
fn all_pools_together_take_two_thirds_of_the_memory() {
    for bytes in [192 * MIB, 1024 * MIB, 4096 * MIB] {
        // The limit on commands of a small node.
        let memory = Memory::new(6 * MIB);
        memory.set_bytes(bytes);
        let all: u64 = memory.pools().map(|(_, _, size)| size).sum();
        assert!(all <= bytes / 3 * 2, "{all} of {bytes}");
    }
}

#[test]
fn a_renewal_does_not_wait_behind_a_list_that_waits_for_other_connections() {
    let memory = memory();
    let (_all, account) = (Account::new(&memory).charge(Pool::Tiny, 1 << 30), Account::new(&memory));
    let mut list = pin!(account.reserve(Pool::Tiny, TINY_BYTES));
    assert!(list.as_mut().now_or_never().is_none());
    assert!(account.reserve(Pool::Tiny, 0).now_or_never().is_some());
}

#[test]
fn bytes_that_many_connections_send_count_once_for_the_pool() {
    let (memory, event) = (memory(), vec![0; 1 << 20]);
    let accounts: Vec<_> = (0..100).map(|_| Account::new(&memory)).collect();
    let mut charges: Vec<_> =
        accounts.iter().map(|account| account.charge_shared(Pool::Events, &event)).collect();
    while !charges.is_empty() {
        assert_eq!(memory.used.against(Pool::Events), MIB);
        drop(charges.swap_remove(0));
    }
    assert!(memory.used.against(Pool::Events) == 0 && memory.holders.lock().unwrap().is_empty());
}

#[test]
fn small_answers_do_not_wait_for_large_ones() {
    let account = Account::new(&memory());
    let _large = account.reserve(Pool::Large, 1 << 30).now_or_never().unwrap();
    assert!(account.try_reserve(Pool::Large, 2 << 20).is_none());
    for pool in [Pool::Tiny, Pool::Small, Pool::Reports, Pool::Events] {
        assert!(account.try_reserve(pool, TINY_BYTES).is_some(), "{pool:?}");
    }
}

#[test]
fn the_answers_of_a_connection_get_their_room_in_order() {
    let account = Account::new(&memory());
    let all = account.charge(Pool::Small, 16 << 20);
    let mut first = pin!(account.reserve(Pool::Small, 16 << 20));
    let mut given_up = Box::pin(account.reserve(Pool::Small, 1));
    let mut last = pin!(account.reserve(Pool::Small, 1));
    assert!(first.as_mut().now_or_never().is_none() && given_up.as_mut().now_or_never().is_none());
    assert!(last.as_mut().now_or_never().is_none());
    drop((all, given_up));
    assert!(account.try_reserve(Pool::Small, 1).is_none() && last.as_mut().now_or_never().is_none());
    let first = first.now_or_never().unwrap();
    assert!(last.as_mut().now_or_never().is_none());
    drop(first);
    assert!(last.now_or_never().is_some());
    assert_eq!(account.memory().waiting(), 0);
}

#[test]
fn only_its_own_kind_can_take_the_room_of_a_vital_request() {
    let memory = memory();
    let (full, new) = (Account::new(&memory), Account::new(&memory));
    let _all = (full.take(Pool::Requests, 1 << 30).unwrap(), full.charge(Pool::Tiny, 1 << 30));
    assert!(new.take(Pool::Requests, 1).is_err() && new.try_reserve(Pool::Tiny, 0).is_some());
    for account in [&full, &new, &full] {
        let vital = std::iter::from_fn(|| account.take_vital(Pool::Requests, 4096).ok());
        assert_eq!(Vec::from_iter(vital).len(), 16);
    }
}

#[test]
fn a_few_greedy_connections_leave_room_for_many_calls_of_another() {
    let memory = Memory::new(0);
    let fill = |_| {
        let account = Account::new(&memory);
        Vec::from_iter(std::iter::from_fn(|| account.take(Pool::Requests, 5 << 10).ok()))
    };
    let held: Vec<_> = (0..50).map(fill).collect();
    assert!(held[49].len() > 100, "{}", held[49].len());
}

/// Whether the client counts as stuck after this many checks, if it reads this much before each.
fn is_stuck(account: &Account, checks: u32, read_bytes: usize) -> bool {
    let left = Cell::new(checks);
    let sleep = |_| {
        account.note_sent(read_bytes);
        match left.replace(left.get().saturating_sub(1)) {
            0 => std::future::pending().boxed(),
            _ => std::future::ready(()).boxed(),
        }
    };
    account.until_stuck(sleep).now_or_never().is_some()
}

#[test]
fn a_silent_client_is_closed_after_a_minute_and_a_slow_one_only_while_others_wait() {
    let memory = memory();
    let [reader, watcher, other] = [(); 3].map(|()| Account::new(&memory));
    let _events = watcher.charge_unsent(Pool::Events, 500_000);
    let answer = reader.charge_unsent(Pool::Large, 100 << 20);
    assert!(!is_stuck(&reader, 30, 0) && is_stuck(&reader, 31, 0));
    assert!(!is_stuck(&reader, 100, 1));
    let mut waits = pin!(other.reserve(Pool::Large, 2 << 20));
    assert!(waits.as_mut().now_or_never().is_none());
    assert!(!is_stuck(&reader, 2, 0) && is_stuck(&reader, 3, 0));
    assert!(is_stuck(&reader, 6, 100_000) && !is_stuck(&reader, 100, 110_000));
    assert!(!is_stuck(&watcher, 100, 0), "it holds nothing that is awaited");
    drop(answer);
    assert!(!is_stuck(&reader, 100, 0));
}

#[test]
fn a_refusal_blames_those_who_hold_the_memory() {
    let memory = memory();
    let greedy = Account::new(&memory);
    let _all = greedy.charge(Pool::Watches, 1 << 30);
    for (account, expected) in [(&greedy, "this connection"), (&Account::new(&memory), "other connections")] {
        let refusal = account.take(Pool::Watches, 1);
        assert!(matches!(refusal, Err(ServerReason::Overloaded { what }) if what.contains(expected)));
    }
}
