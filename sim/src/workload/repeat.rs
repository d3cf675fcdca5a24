//! The operation that sends one request twice: a comparison and a write, in a session.
//!
//! The network delivers a second copy of a request if the answer to the first one was lost. Then the second answer must
//! be the first one (§6.3), even if the comparison would now have another result. To make that happen often, clients
//! switch a few keys on and off. The client library reports only one answer, so this operation bypasses it and keeps
//! both.
//!
//! Sometimes a later request of the session arrives between the two copies, and acknowledges all earlier ones.

use std::time::Duration;

use bytes::Bytes;
use kv::client::Client;
use kv::command::{
    Caller, Command, CommandBody, Compare, CompareTarget, Operation, OperationResult, Put, Relation,
    Response, SessionStamp, Txn, TxnOperation,
};
use raft::core::RequestError;

use super::record::{Ended, Outcome};
use super::view::KvView;
use crate::app::Views;
use crate::context::RunContext;
use crate::random::Random;
use crate::report::{Failure, Witness};

const MILLISECOND: u64 = 1_000_000;
/// How long the session lives after its last request.
const TTL: Duration = Duration::from_secs(5);
/// How often a copy is sent until a leader accepts it.
const ATTEMPTS_MAX: u32 = 20;

pub(super) async fn perform(
    context: &RunContext,
    client: &Client,
    views: &Views,
    number: u32,
    key: u16,
) -> Ended {
    let session = match client.session(TTL).await {
        Ok(session) => session,
        Err(error) => return (Outcome::Fail, error.to_string()),
    };
    let is_on = number.is_multiple_of(2);
    let request = |request, acked_below, on| {
        let stamp = SessionStamp { session: session.id(), request, acked_below };
        let operation = Operation::Txn(switch(key, on));
        CommandBody::Operate { stamp: Some(stamp), caller: Caller::Cluster, operation }
    };
    let send = async |body: CommandBody| {
        let growth = body.growth();
        // The store ignores a command's time if its own is later.
        let command = Command { cluster_time_ms: 0, body }.encode();
        for attempt in 0..ATTEMPTS_MAX {
            let node = (number + attempt) % u32::from(context.scenario.machines()) + 1;
            let Some(view) = views(node as u8) else { continue };
            let Ok(answer) = KvView::of(&*view).raft.propose_start(command.clone(), growth) else { continue };
            let answer = tokio::select! {
                biased;
                answer = answer => answer,
                // A member that is cut off and paused may never answer.
                () = context.time.sleep(context.scenario.workload.timeout_ns) => return None,
            };
            match answer {
                Ok(Ok(response)) => return Some(response),
                Ok(Err(RequestError::NotDone(_))) => context.time.sleep(10 * MILLISECOND).await,
                // Nobody knows whether it was done.
                Ok(Err(RequestError::Unknown(_))) | Err(_) => return None,
            }
        }
        None
    };
    let first = send(request(2, 1, is_on)).await;
    let mut random = Random::stream(context.seed, &format!("repeat {number}"));
    context.time.sleep(random.exponential(200 * MILLISECOND)).await;
    if random.chance(500) {
        send(request(3, 2, !is_on)).await;
    }
    let second = send(request(2, 1, is_on)).await;
    if let (Some(first @ Response::Done { .. }), Some(second @ Response::Done { .. })) = (&first, &second)
        && first != second
    {
        let text = format!("request #{number} was answered with {first:?}, and its copy with {second:?}");
        let failure = Failure::new("a repeated request gets the first answer", text);
        context.invariants.fail(failure.seen_in([Witness::Operation { number }]));
    }
    (Outcome::Ok, format!("{} and {}", show(first.as_ref()), show(second.as_ref())))
}

/// Switches a key on if it is off, or off if it is on.
fn switch(key: u16, on: bool) -> Txn {
    let key = Bytes::from(format!("switch{key}"));
    let put = |value: &'static str| {
        let value = Bytes::from_static(value.as_bytes());
        vec![TxnOperation::Put(Put { key: key.clone(), value, prev_kv: false, lease: None })]
    };
    let target = CompareTarget::Value(Bytes::from_static(b"on"));
    let is_on = Compare::of(key.clone(), Relation::Equal, target);
    match on {
        true => Txn { compares: vec![is_on], success: vec![], failure: put("on") },
        false => Txn { compares: vec![is_on], success: put("off"), failure: vec![] },
    }
}

fn show(response: Option<&Response>) -> String {
    match response {
        None => "no answer".to_owned(),
        Some(Response::Done { revision, result: OperationResult::Txn { succeeded, .. } }) => {
            format!("{succeeded} at revision {revision}")
        }
        Some(other) => format!("{other:?}"),
    }
}
