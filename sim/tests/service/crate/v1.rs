//! Version 1 of a ledger. It uses nothing that release 0.1.0 lacks.

use std::collections::BTreeMap;

use raft::machine::{Context, Machine};
use serde::{Deserialize, Serialize};

#[derive(Default, Clone, Serialize, Deserialize)]
pub(crate) struct Ledger {
    pub(crate) balances: BTreeMap<u8, i64>,
    pub(crate) last_note: String,
}

#[derive(Serialize, Deserialize)]
pub(crate) enum Command {
    Deposit { account: u8, amount: i64, note: String },
}

impl Machine for Ledger {
    type Command = Command;
    type Response = i64;

    fn apply(&mut self, Command::Deposit { account, amount, note }: Command, _: &Context) -> i64 {
        let balance = self.balances.entry(account).or_default();
        *balance += amount;
        self.last_note = note;
        *balance
    }
}
