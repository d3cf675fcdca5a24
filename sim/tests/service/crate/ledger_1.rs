//! Version 1 of the ledger.

mod serve;
mod tls;
mod v1;

#[tokio::main]
async fn main() {
    let deposit = |note| v1::Command::Deposit { account: 1, amount: 1, note };
    serve::serve(tls::start::<v1::Ledger>().await, deposit, None, |ledger| ledger.balances.values().sum())
        .await;
}
