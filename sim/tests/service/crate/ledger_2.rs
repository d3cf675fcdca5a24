//! Version 2 of the ledger.

mod serve;
mod tls;
mod v1;
mod v2;

#[tokio::main]
async fn main() {
    // As an operator who forgets the certificates.
    if std::env::var_os("RECOVER_WITHOUT_TLS").is_some() {
        let recovery = raft::machine::Node::<v2::Ledger>::recover(&serve::options()).await.unwrap();
        return println!("{:?}", recovery.apply().await.map_err(|error| error.to_string()));
    }
    let deposit = |note| v2::Command::Deposit { account: 1, amount: 1, note, fee: 0 };
    let with_fee = || v2::Command::Deposit { account: 1, amount: 3, note: String::new(), fee: 2 };
    let total = |ledger: &v2::Ledger| ledger.accounts.values().map(|account| account.balance).sum();
    serve::serve(tls::start::<v2::Ledger>().await, deposit, Some(with_fee), total).await;
}
