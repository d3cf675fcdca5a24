//! Simulates the bank of `raft/examples/bank`, with its outbox and a payment provider that loses requests and answers.

#[path = "../../raft/examples/bank/src/bank.rs"]
mod bank;
#[path = "../../raft/examples/bank/src/outbox.rs"]
mod outbox;

use std::collections::BTreeMap;

use bank::{Bank, BookingId, Command, DAILY_CENTS_MAX, Request};
use raftkv_sim::random::Random;

/// The cents of each payout that has arrived.
type Provider = BTreeMap<BookingId, u64>;

fn draw(random: &mut Random, bank: &Bank) -> Request {
    let [account, to] = [(); 2].map(|()| random.pick(&["ada", "bob"]).to_string());
    let cents = random.range(0..DAILY_CENTS_MAX / 4);
    match random.below(6) {
        0 => Request::Deposit { account, cents: 4 * cents },
        1 => Request::Transfer { from: account, to, cents },
        2 | 3 => Request::Hold { account, cents, seconds: *random.pick(&[1, 900]) },
        _ => Request::PayOut { hold: bank.holds.keys().next_back().copied().unwrap_or(0) },
    }
}

fn assert_balanced(bank: &Bank) {
    let in_accounts: u64 = bank.accounts.values().map(|account| account.cents).sum();
    let on_hold: u64 = bank.holds.values().map(|hold| hold.cents).sum();
    assert_eq!(in_accounts + on_hold + bank.paid_out, bank.deposited, "money has appeared or vanished");
}

raftkv_sim::test!(
    Bank,
    |random, bank| Command::Request(draw(random, bank)),
    |step| assert_balanced(step.after),
    timer = |timer| assert_balanced(timer.after),
    outside = Provider::new,
    tasks = async |node, provider| {
        let provider = &provider;
        let send = |payout, cents| async move {
            provider.call(move |arrived: &mut Provider| arrived.insert(payout, cents)).await.is_ok()
        };
        outbox::run(&node, send).await;
    },
    finally = |bank, arrived| {
        assert_eq!(arrived.values().sum::<u64>(), bank.paid_out, "each payout was sent");
        assert!(bank.outbox.is_empty() && bank.holds.is_empty());
    },
);
