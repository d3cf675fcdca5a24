//! Asks members a question whose answer is a number.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use super::Calls;
use crate::clock::{sleep, timeout};
use crate::core::{NodeId, Reason, RequestError};
use crate::machine::encoding::decode;
use crate::machine::wire::{Reply, Request};

/// The pause between two surveys.
pub(in crate::machine) const SURVEY_PAUSE: Duration = Duration::from_millis(200);

/// The answer of each member; `None` for one that gives none.
pub(super) type Survey = BTreeMap<NodeId, Option<u32>>;

/// The newest version that a member's program has; `None` if it does not answer in time.
pub(in crate::machine) async fn version_of(calls: &Calls, member: NodeId, within: Duration) -> Option<u32> {
    ask_number(calls, member, within, Request::Version).await
}

async fn ask_number(calls: &Calls, member: NodeId, within: Duration, question: Request<'_>) -> Option<u32> {
    // The transport gives up a stream on which no answer arrives for some seconds, and reports that as `LeadershipLost`. A digest can take
    // longer, and these questions are idempotent.
    let asking = async {
        loop {
            match calls.attempt(member, question.clone()).await {
                Err(RequestError::Unknown(Reason::LeadershipLost))
                    if !crate::mutant!("slow-digest-dropped") =>
                {
                    sleep(&*calls.clock, SURVEY_PAUSE).await;
                }
                answer => return answer,
            }
        }
    };
    match timeout(&*calls.clock, within, asking).await.ok()? {
        Ok(Reply::Done(number)) => decode(&number).ok(),
        // Its release is older than the question, so it has version 1 and an old format. Nobody asks it for a digest: that needs format 4.
        Err(RequestError::NotDone(Reason::Encoding(_))) => Some(1),
        _ => None,
    }
}

/// Asks all members at once for a number, such as their newest version.
pub(in crate::machine) async fn survey(
    calls: &Arc<Calls>,
    within: Duration,
    question: impl Fn() -> Request<'static>,
) -> Survey {
    let members = calls.raft.membership().borrow().configuration.members();
    let ask = |member| {
        let calls = Arc::clone(calls);
        let question = question();
        (member, crate::internal::spawn(async move { ask_number(&calls, member, within, question).await }))
    };
    let mut survey = Survey::new();
    for (member, answer) in members.into_iter().map(ask).collect::<Vec<_>>() {
        survey.insert(member, answer.await.ok().flatten());
    }
    survey
}
