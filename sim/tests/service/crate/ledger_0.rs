//! Version 1 of the ledger, on release 0.1.0 of the library.

extern crate released_raft as raft;

mod serve;
mod v1;

#[tokio::main]
async fn main() {
    let node = raft::machine::Node::<v1::Ledger>::start(serve::options()).await.unwrap();
    let deposit = |note| v1::Command::Deposit { account: 1, amount: 1, note };
    serve::serve(node, deposit, None, |ledger| ledger.balances.values().sum()).await;
}
