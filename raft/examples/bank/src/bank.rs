//! The replicated state: accounts, holds that expire, and an outbox of payouts.

use std::collections::BTreeMap;
use std::time::{Duration, UNIX_EPOCH};

use raft::machine::{Context, Machine};
use serde::{Deserialize, Serialize};

/// How much an account may put on hold between two midnights, in UTC.
pub(crate) const DAILY_CENTS_MAX: u64 = 100_000;

/// The position of a request in the log. It also names the hold or the payout that the request has created.
pub(crate) type BookingId = u64;

#[derive(Default, Clone, Serialize, Deserialize)]
pub(crate) struct Bank {
    pub(crate) accounts: BTreeMap<String, Account>,
    pub(crate) holds: BTreeMap<BookingId, Hold>,
    /// The cents of each payout that the payment provider has not confirmed yet.
    pub(crate) outbox: BTreeMap<BookingId, u64>,
    /// All cents that have ever come in. No other sum is larger, so none can overflow.
    pub(crate) deposited: u64,
    /// All cents that have ever gone into the outbox.
    pub(crate) paid_out: u64,
}

#[derive(Default, Clone, Serialize, Deserialize)]
pub(crate) struct Account {
    pub(crate) cents: u64,
    /// The day of the last hold, counted from 1970, and the sum of that day's holds.
    day: u64,
    held_that_day: u64,
}

/// Money that has left an account, and returns to it unless it is paid out in time.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Hold {
    account: String,
    pub(crate) cents: u64,
    expires: Duration,
}

/// What a client can ask for.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Request {
    Deposit { account: String, cents: u64 },
    Transfer { from: String, to: String, cents: u64 },
    Hold { account: String, cents: u64, seconds: u32 },
    PayOut { hold: BookingId },
}

#[derive(Serialize, Deserialize)]
pub(crate) enum Command {
    Request(Request),
    /// The provider has this payout.
    Confirm(BookingId),
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Refusal {
    TooLarge,
    NoFunds,
    DailyLimit,
    NoSuchHold,
}

impl Bank {
    fn credit(&mut self, account: String, cents: u64) {
        self.accounts.entry(account).or_default().cents += cents;
    }

    /// The account, if it has this much.
    fn covering(&mut self, account: &str, cents: u64) -> Result<&mut Account, Refusal> {
        self.accounts.get_mut(account).filter(|account| account.cents >= cents).ok_or(Refusal::NoFunds)
    }

    /// A refused request changes nothing.
    fn book(&mut self, request: Request, context: &Context) -> Result<(), Refusal> {
        match request {
            Request::Deposit { account, cents } => {
                self.deposited = self.deposited.checked_add(cents).ok_or(Refusal::TooLarge)?;
                self.credit(account, cents);
            }
            Request::Transfer { from, to, cents } => {
                self.covering(&from, cents)?.cents -= cents;
                self.credit(to, cents);
            }
            Request::Hold { account, cents, seconds } => {
                self.covering(&account, cents)?.hold(cents, context)?;
                let expires = context.time() + Duration::from_secs(seconds.into());
                self.holds.insert(context.index(), Hold { account, cents, expires });
            }
            Request::PayOut { hold } => {
                // A command can come between a deadline and its timer.
                let open = self.holds.get(&hold).filter(|hold| hold.expires > context.time());
                let cents = open.ok_or(Refusal::NoSuchHold)?.cents;
                self.holds.remove(&hold);
                self.paid_out += cents;
                self.outbox.insert(context.index(), cents);
            }
        }
        Ok(())
    }
}

impl Account {
    fn hold(&mut self, cents: u64, context: &Context) -> Result<(), Refusal> {
        let today = context.calendar_time().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs() / 86_400;
        let held_today = if self.day == today { self.held_that_day } else { 0 };
        if cents > DAILY_CENTS_MAX - held_today {
            return Err(Refusal::DailyLimit);
        }
        *self = Self { cents: self.cents - cents, day: today, held_that_day: held_today + cents };
        Ok(())
    }
}

impl Machine for Bank {
    type Command = Command;
    type Response = Result<BookingId, Refusal>;

    fn apply(&mut self, command: Command, context: &Context) -> Self::Response {
        match command {
            Command::Request(request) => self.book(request, context)?,
            Command::Confirm(payout) => drop(self.outbox.remove(&payout)),
        }
        Ok(context.index())
    }

    fn next_deadline(&self) -> Option<Duration> {
        self.holds.values().map(|hold| hold.expires).min()
    }

    fn on_deadline(&mut self, context: &Context) {
        let expired: Vec<_> = self.holds.extract_if(.., |_, hold| hold.expires <= context.time()).collect();
        for (_, hold) in expired {
            self.credit(hold.account, hold.cents);
        }
    }
}
