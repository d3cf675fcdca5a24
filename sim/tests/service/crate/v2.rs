//! Version 2 of the ledger, with another state, a new field in a command, new commands and another response.

use std::collections::BTreeMap;

use raft::machine::{Context, Machine, Previous};
use serde::{Deserialize, Serialize};

use super::v1;

#[derive(Default, Clone, Serialize, Deserialize)]
pub(crate) struct Ledger {
    pub(crate) accounts: BTreeMap<u8, Account>,
    pub(crate) last_note: String,
}

#[derive(Default, Clone, Serialize, Deserialize)]
pub(crate) struct Account {
    pub(crate) balance: i64,
    pub(crate) peak: i64,
    /// `None` until it is decided, and `Some(None)` for no limit.
    pub(crate) limit: Option<Option<i64>>,
}

#[derive(Serialize, Deserialize)]
pub(crate) enum Command {
    Deposit {
        account: u8,
        amount: i64,
        note: String,
        #[serde(default)]
        fee: i64,
    },
    Close(u8),
    Limit(u8, Option<Option<i64>>),
}

impl Machine for Ledger {
    type Command = Command;
    type Response = Account;
    const VERSION: u32 = 2;

    fn previous() -> Option<Previous<Self>> {
        fn account(balance: i64) -> Account {
            Account { balance, peak: balance, limit: None }
        }
        let state = |old: v1::Ledger| Self {
            accounts: old.balances.into_iter().map(|(id, balance)| (id, account(balance))).collect(),
            last_note: old.last_note,
        };
        Some(Previous::new(state, account))
    }

    fn apply(&mut self, command: Command, _: &Context) -> Account {
        match command {
            Command::Deposit { account, amount, note, fee } => {
                let account = self.accounts.entry(account).or_default();
                account.balance += amount - fee;
                account.peak = account.peak.max(account.balance);
                self.last_note = note;
                account.clone()
            }
            Command::Close(account) => self.accounts.remove(&account).unwrap_or_default(),
            Command::Limit(account, limit) => {
                let account = self.accounts.entry(account).or_default();
                account.limit = limit;
                account.clone()
            }
        }
    }
}
