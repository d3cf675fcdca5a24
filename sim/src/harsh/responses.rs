//! Large responses, which sessions keep on the disks of all members.

use std::time::Duration;

use kv::client::Writer;
use kv::command::{KeyRange, Range, Txn, TxnOperation};
use kv::internal::kept_response_bytes;

use super::HarshSteps;
use super::deletes::ROOM;
use crate::random::Random;
use crate::report::Failure;
use crate::simulation::SECOND;

/// No session expires during a step.
const SESSION_TTL: Duration = Duration::from_secs(3_600);

/// A read that goes through the log, so that the session keeps its response.
fn read_in_txn(prefix: &'static str) -> Txn {
    let success = vec![TxnOperation::Range(Range::of(KeyRange::Prefix(prefix.into())))];
    Txn { compares: Vec::new(), success, failure: Vec::new() }
}

impl HarshSteps<'_> {
    /// Asks for all keys again and again, while the leader loses its office and regains it for its larger disk. Any of it may be refused.
    pub(super) async fn large_responses_during_election(&self, prefix: &'static str) -> Result<(), Failure> {
        let Some(leader) = self.cluster.leader() else { return Ok(()) };
        if !Random::stream(self.context.seed, "responses during an election").chance(500) {
            return Ok(());
        }
        let client = self.workload.client(1);
        let Ok(session) = client.session(SESSION_TTL).await else { return Ok(()) };
        let time = &self.context.time;
        let timeout_ns = self.context.scenario.raft.election_timeout_ns();
        self.note(&format!("n{leader} is paused, and then a session asks for large responses"));
        self.cluster.machine(leader).pause();
        self.watch_until(time.now_ns() + 4 * timeout_ns).await?;
        self.cluster.machine(leader).resume();
        let end_ns = time.now_ns() + 8 * timeout_ns;
        while time.now_ns() < end_ns && session.txn(read_in_txn(prefix)).await.is_err() {
            time.sleep(timeout_ns / 50).await;
        }
        // The client is killed, so nothing acknowledges a response before a checkpoint has it.
        drop(session);
        self.watch_until(time.now_ns() + 6 * SECOND).await
    }

    /// A large response adds to the cleanup reserve. That must end although its session sends no further request.
    pub(super) async fn idle_session_frees_responses(&self) -> Result<(), Failure> {
        const PREFIX: &str = "returned/";
        const KEYS: usize = 24;
        const VALUE_BYTES: usize = 900;
        let client = self.workload.client(1);
        self.watch_until(self.context.time.now_ns() + 2 * SECOND).await?;
        for number in 0..KEYS {
            let _ = client.put(format!("{PREFIX}{number}"), vec![7; VALUE_BYTES]).await;
        }
        let Ok(session) = client.session(SESSION_TTL).await else { return Ok(()) };
        let Some(node) = self.cluster.leader() else { return Ok(()) };
        let reserve = || self.reader(node).as_ref().map_or(0, kept_response_bytes);
        // The reserve for a response is several times its size.
        let bytes_max = reserve() + 2 * (KEYS * VALUE_BYTES) as u64;
        let outcome = session.txn(read_in_txn(PREFIX)).await;
        self.note(&format!(
            "a session asks for a large response, and is idle afterwards: {:?}",
            outcome.as_ref().map(drop)
        ));
        if outcome.is_err() {
            // A response that has not arrived stays until the next keep-alive.
            return Ok(());
        }
        self.watch_until(self.context.time.now_ns() + 2 * SECOND).await?;
        let is_too_large = || {
            let bytes = reserve();
            (bytes > bytes_max).then(|| {
                format!("n{node} reserves at most {bytes_max} bytes for responses; it reserves {bytes}")
            })
        };
        self.until_right(ROOM, is_too_large).await
    }
}
