//! Simulates the upgrade of the ledger.

mod v1;
mod v2;

raftkv_sim::upgrade_test!(
    v1::Ledger => v2::Ledger,
    |random| {
        let (account, amount) = (random.below(4) as u8, random.range(-9..10));
        v1::Command::Deposit { account, amount, note: format!("note {}", random.below(10)) }
    },
    |random| match (random.below(4) as u8, random.below(3)) {
        (account, 0) if random.chance(500) => v2::Command::Close(account),
        (account, 0) => v2::Command::Limit(account, *random.pick(&[None, Some(None), Some(Some(9))])),
        (account, _) => v2::Command::Deposit { account, amount: 5, note: String::new(), fee: random.range(0..2) },
    },
    check = |step| assert!(step.response.peak >= step.response.balance),
);
