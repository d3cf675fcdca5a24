//! Calls with idempotency keys, and their repetitions.
//!
//! Every fourth operation has its number as a key. The member that gets it also repeats an earlier such call, which another member or
//! an earlier process has usually answered. A repetition that is applied again breaks the rule "exactly once" of the `workload`.

use std::time::Duration;

use parking_lot::Mutex;
use raft::core::{Reason, RequestError};
use raft::machine::KeyError;
use raft::machine::raw::RawNode;

use super::log::LAST_NUMBERS;
use super::program::{Program, Side};
use crate::check::invariants::Invariants;
use crate::random::Random;
use crate::report::Failure;

const RULE: &str = "a key stands for one command and one response";

/// The faults of a run take less cluster time than this. If `KEY_LIFETIME` is shorter, a key could expire during a run, so the run uses no keys.
const LIFETIME_MIN: Duration = Duration::from_secs(10 * 60);

/// A call with a key that has succeeded, or whose outcome is unknown.
#[derive(Clone)]
struct Earlier {
    number: u32,
    side: Side,
    /// Followed by the number.
    command: Vec<u8>,
    response: Option<Vec<u8>>,
}

/// The calls with keys in one run.
pub(super) struct Keys {
    seed: u64,
    invariants: Invariants,
    earlier: Mutex<Vec<Earlier>>,
}

impl Keys {
    pub(super) fn new(seed: u64, invariants: Invariants) -> Self {
        Self { seed, invariants, earlier: Mutex::default() }
    }

    /// Calls the command of an operation, with a key if it has one.
    pub(super) async fn call(
        &self,
        node: &RawNode,
        program: &Program,
        side: Side,
        number: u32,
        command: Vec<u8>,
    ) -> Result<Vec<u8>, RequestError> {
        // The end of a run jumps beyond any lifetime.
        if !number.is_multiple_of(4) || number >= LAST_NUMBERS || node.key_lifetime() < LIFETIME_MIN {
            return node.call(&command).await;
        }
        if let Some(earlier) = self.pick(side, number) {
            let node = node.clone();
            let invariants = self.invariants.clone();
            let other = command.clone();
            let is_same = program.is_same_response;
            tokio::spawn(async move {
                let result =
                    repeat(&node, &earlier, number.is_multiple_of(8).then_some(&other), is_same).await;
                invariants.check(|_| result);
            });
        }
        let result = node.call_with_key(&number.to_string(), &command).await.map_err(|error| match error {
            KeyError::Request(error) => error,
            KeyError::NoResponse(why) => RequestError::Unknown(Reason::Encoding(why)),
            KeyError::Full => RequestError::Unknown(Reason::Overloaded),
            error => {
                self.invariants
                    .fail(Failure::new(RULE, format!("the first call of #{number} failed: {error}")));
                RequestError::Unknown(Reason::ResponseLost)
            }
        });
        if !matches!(result, Err(RequestError::NotDone(_))) {
            self.earlier.lock().push(Earlier { number, side, command, response: result.clone().ok() });
        }
        result
    }

    /// An earlier call that this program can repeat.
    fn pick(&self, side: Side, number: u32) -> Option<Earlier> {
        let earlier = self.earlier.lock();
        let own: Vec<&Earlier> = earlier.iter().filter(|call| call.side == side).collect();
        if own.is_empty() {
            return None;
        }
        Some((*Random::stream(self.seed, &format!("repetition {number}")).pick(&own)).clone())
    }
}

/// Repeats a call, and then tries its key with another command.
async fn repeat(
    node: &RawNode,
    earlier: &Earlier,
    other: Option<&Vec<u8>>,
    is_same_response: fn(&[u8], &[u8]) -> bool,
) -> Result<(), Failure> {
    let key = earlier.number.to_string();
    let fail = |text| Err(Failure::new(RULE, text));
    match node.call_with_key(&key, &earlier.command).await {
        Ok(response) if earlier.response.as_ref().is_none_or(|first| is_same_response(first, &response)) => {}
        Ok(_) => return fail(format!("a repetition of #{key} got another response")),
        Err(KeyError::Reused | KeyError::OtherVersion { .. }) => {
            return fail(format!("a repetition of #{key} counts as another command"));
        }
        Err(_) => return Ok(()),
    }
    let Some(other) = other.filter(|other| content(other) != content(&earlier.command)) else {
        return Ok(());
    };
    match node.call_with_key(&key, other).await {
        Ok(_) => fail(format!("another command got a response with the key of #{key}")),
        Err(_) => Ok(()),
    }
}

/// The bytes of a command without its number, sorted. Two commands that differ only in the order of a set are the same.
fn content(numbered: &[u8]) -> Vec<u8> {
    let mut bytes = numbered[..numbered.len() - size_of::<u32>()].to_vec();
    bytes.sort_unstable();
    bytes
}
