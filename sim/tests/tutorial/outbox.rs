//! A service whose leader sends payouts to a provider. With the feature `mistakes`, its worker is wrong. The test copies this file into the
//! tutorial's crate.

use std::collections::{BTreeMap, HashMap};
use std::time::{Duration, SystemTime};

use raft::clock::{RealClock, sleep};
use raft::machine::{Context, Machine, Node};
use raftkv_sim::machine::Outside;
use serde::{Deserialize, Serialize};

#[derive(Default, Clone, Serialize, Deserialize)]
struct Bank {
    /// The cents of each payout that the provider has not confirmed.
    outbox: BTreeMap<u64, u64>,
    paid: u64,
    /// When the next statement is due, and the dates of those so far.
    statement_due: Option<Duration>,
    statements: Vec<SystemTime>,
}

#[derive(Serialize, Deserialize)]
enum Command {
    #[serde(alias = "Send")]
    Pay(u64),
    Confirm(u64),
    Overdraw,
    Close,
}

const MONTH: Duration = Duration::from_secs(30 * 24 * 3_600);
/// The beginning of 2027.
const NEW_YEAR: Duration = Duration::from_secs(1_798_761_600);

impl Machine for Bank {
    type Command = Command;
    /// Some payouts that are open. In a response, the order of a hash map does no harm.
    type Response = Result<HashMap<u64, u64>, ()>;

    fn apply(&mut self, command: Command, context: &Context) -> Self::Response {
        match command {
            Command::Pay(cents) => {
                self.outbox.insert(context.index(), cents);
                self.paid += cents;
                self.statement_due.get_or_insert(context.time() + MONTH);
            }
            Command::Confirm(id) => drop(self.outbox.remove(&id)),
            Command::Overdraw | Command::Close => return Err(()),
        }
        Ok(self.outbox.iter().take(3).map(|(id, cents)| (*id, *cents)).collect())
    }

    fn next_deadline(&self) -> Option<Duration> {
        self.statement_due
    }

    fn on_deadline(&mut self, context: &Context) {
        self.statement_due = None;
        self.statements.push(context.calendar_time());
    }
}

/// The payouts that have arrived, by id.
type Provider = BTreeMap<u64, u64>;

async fn pay_out(node: &Node<Bank>, provider: &Outside<Provider>) {
    // When the run jumps ahead by days, this catches up with each tick. So a shorter period would take most of the run's time.
    let mut interval = tokio::time::interval(Duration::from_secs(2));
    loop {
        interval.tick().await;
        for (id, cents) in node.read_local(|_, bank| bank.outbox.clone()) {
            let sent = provider.call(move |arrived| arrived.insert(id, cents)).await;
            if sent.is_ok() || cfg!(feature = "mistakes") {
                // After an error, the payout stays in the outbox.
                let _ = node.call(Command::Confirm(id)).await;
            } else {
                sleep(&RealClock, Duration::from_millis(100)).await;
            }
        }
    }
}

raftkv_sim::test!(
    Bank,
    |random| if random.chance(900) { Command::Pay(random.range(1..100)) } else { Command::Overdraw },
    outside = Provider::new,
    tasks = async |node, provider| {
        tokio::spawn(async move { node.while_leading(|| pay_out(&node, &provider)).await });
    },
    finally = |bank, arrived| {
        assert_eq!(arrived.values().sum::<u64>(), bank.paid, "each payout was sent");
        assert!(bank.outbox.is_empty() && bank.statement_due.is_none());
        assert!(bank.statements.iter().all(|date| *date > SystemTime::UNIX_EPOCH + NEW_YEAR));
    },
);
