//! Version 2 of the ledger.

mod serve;
mod tls;
mod v1;
mod v2;

#[tokio::main]
async fn main() {
    let deposit = |note| v2::Command::Deposit { account: 1, amount: 1, note, fee: 0 };
    let with_fee = || v2::Command::Deposit { account: 1, amount: 3, note: String::new(), fee: 2 };
    let total = |ledger: &v2::Ledger| ledger.accounts.values().map(|account| account.balance).sum();
    serve::serve(tls::start::<v2::Ledger>().await, deposit, Some(with_fee), total).await;
}
