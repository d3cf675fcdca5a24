//! The leader's work: it sends the payouts in the outbox to the payment provider.
//!
//! A payout leaves the outbox only after the provider has answered. A leader can fail between the two, and two leaders can overlap, so a
//! payout is sent at least once. The provider ignores an id that it knows.

use std::time::Duration;

use raft::clock::{RealClock, sleep};
use raft::machine::Node;

use super::bank::{Bank, BookingId, Command};

const PAUSE: Duration = Duration::from_millis(200);

/// Runs until the node has stopped. `send` gives the provider the id and the cents of a payout, and returns whether it has answered.
pub(crate) async fn run<F: Future<Output = bool>>(node: &Node<Bank>, send: impl Fn(BookingId, u64) -> F) {
    let work = || async {
        loop {
            for (payout, cents) in node.read_local(|_, bank| bank.outbox.clone()) {
                let has_arrived = send(payout, cents).await;
                if has_arrived {
                    // After an error the payout stays in the outbox, and is sent again.
                    let _ = node.call(Command::Confirm(payout)).await;
                }
            }
            sleep(&RealClock, PAUSE).await;
        }
    };
    node.while_leading(work).await;
}
