//! Works on a cluster after its [recovery](super::recovery).
//!
//! Its first state is unusual: a snapshot, a log without entries, and a gap in the revisions. A fault in that state may show only after
//! the next compaction, restart, new member or recovery. So a run does some of these, and compares the keys after each.

use std::collections::BTreeMap;

use bytes::Bytes;
use kv::command::{
    Caller, Command, CommandBody, KeyRange, KeyValue, Operation, Put, Range, Refusal, Response,
};
use kv::server::Node;
use raft::core::{Member, NodeId};

use super::StoreSteps;
use crate::app::apart::{self, NEWCOMER, Remains};
use crate::env::network::Network;
use crate::explain::{Site, difference};
use crate::random::Random;
use crate::report::Failure;
use crate::simulation::{HEAL_NS_MAX, SECOND, WATCH_NS};
use crate::workload::etcd_api::describe_users;
use crate::workload::model::same;

const RULE: &str = "a recovered cluster goes on";

/// Higher than the id of any machine.
const NEWCOMER_ID: NodeId = NodeId(100);

const CHORES: usize = 4;
/// An idle member writes a checkpoint and cleans up within this time.
const IDLE_NS: u64 = 6 * SECOND;

#[derive(Clone, Copy, Debug)]
enum Chore {
    Write,
    Compact,
    Idle,
    Restart,
    Join,
    Recover,
}

/// The keys without a lease, with their values and revisions. The others may go at any time.
type Keys = BTreeMap<Bytes, KeyValue>;

fn failure(text: impl Into<String>) -> Failure {
    Failure::new(RULE, text)
}

fn keys_of(node: &Node) -> Result<Keys, Failure> {
    let all = node.reader().range(&Range::of(KeyRange::Prefix("".into())));
    let all = all.map_err(|error| failure(format!("its keys cannot be read: {error}")))?;
    Ok(all.kvs.into_iter().filter(|pair| pair.lease.is_none()).map(|pair| (pair.key.clone(), pair)).collect())
}

struct Recovered<'a> {
    steps: &'a StoreSteps<'a>,
    machine: &'a mut Remains,
    network: &'a Network,
    random: Random,
    keys: Keys,
    users: String,
    has_newcomer: bool,
}

impl StoreSteps<'_> {
    /// `node` runs on `machine`, and has just been checked.
    pub(super) async fn work_on_recovered(
        &self,
        mut node: Node,
        machine: &mut Remains,
        network: &Network,
    ) -> Result<(), Failure> {
        let random = Random::stream(self.context.seed, "a recovered cluster");
        let keys = keys_of(&node)?;
        let mut recovered = Recovered {
            steps: self,
            machine,
            network,
            random,
            keys,
            users: describe_users(&node.reader().auth()),
            has_newcomer: false,
        };
        for _ in 0..CHORES {
            use Chore::{Compact, Idle, Join, Recover, Restart, Write};
            let chore = *recovered.random.pick(&[Write, Write, Compact, Idle, Restart, Join, Recover]);
            self.note(&format!("the recovered cluster goes on: {chore:?}"));
            let done = self.answer(HEAL_NS_MAX, Box::pin(recovered.carry_out(chore, node))).await;
            node = done.ok_or_else(|| failure(format!("{chore:?} does not end")))??;
        }
        Ok(())
    }
}

impl Recovered<'_> {
    /// Returns the node that runs afterwards.
    async fn carry_out(&mut self, chore: Chore, mut node: Node) -> Result<Node, Failure> {
        match chore {
            Chore::Write => self.write(&node).await?,
            Chore::Compact => self.compact(&node).await?,
            Chore::Idle => self.steps.context.time.sleep(IDLE_NS).await,
            Chore::Join if self.has_newcomer => {}
            Chore::Join => self.join(&node).await?,
            Chore::Restart | Chore::Recover => {
                let revision = node.reader().revision();
                node.shutdown().await;
                // No process ends here, so a read that is still queued keeps sled's lock. A start cannot wait for it in virtual time.
                self.steps.context.time.sleep(SECOND).await;
                if matches!(chore, Chore::Recover) {
                    self.recover()?;
                }
                let started = apart::start(&self.steps.context, self.machine, self.network).await;
                node = started.map_err(|error| failure(format!("it does not start again: {error}")))?;
                self.catch_up(&node).await;
                if node.reader().revision() < revision {
                    return Err(failure(format!(
                        "its revision was {revision}, and is {}",
                        node.reader().revision()
                    )));
                }
            }
        }
        self.compare(&node, &format!("the cluster after {chore:?}"))?;
        Ok(node)
    }

    fn compare(&self, node: &Node, who: &str) -> Result<(), Failure> {
        let users = describe_users(&node.reader().auth());
        if users != self.users {
            return Err(failure(format!("{who} has other users: {}", difference(&users, &self.users))));
        }
        let found = keys_of(node)?;
        let pairs = |keys: &Keys| Vec::from_iter(keys.values().cloned());
        same(&pairs(&found), &pairs(&self.keys)).map_err(|it| it.of(who).failure(RULE, Site::everywhere()))
    }

    async fn catch_up(&self, node: &Node) {
        while node.raft().read_index().await.is_err() {
            self.steps.context.time.sleep(WATCH_NS).await;
        }
    }

    /// Repeats an idempotent operation until it is applied.
    async fn operate(&self, node: &Node, operation: Operation) -> Response {
        // The recovered state may have users.
        let body = CommandBody::Operate { stamp: None, caller: Caller::Cluster, operation };
        let command = Command { cluster_time_ms: 0, body }.encode();
        loop {
            match node.raft().propose(command.clone()).await {
                Ok(response) => return response,
                Err(_) => self.steps.context.time.sleep(WATCH_NS).await,
            }
        }
    }

    async fn write(&mut self, node: &Node) -> Result<(), Failure> {
        for number in 0..self.random.between(1, 12) {
            let key = Bytes::from(format!("recovered/{}", number % 3));
            let value: Bytes =
                (0..*self.random.pick(&[8, 600])).map(|_| self.random.below(256) as u8).collect();
            match self.operate(node, Operation::Put(Put::new(key.clone(), value.clone()))).await {
                Response::Done { .. } => self.note_put(node, key, &value)?,
                // The alarm has come with the recovered state.
                Response::Refused(Refusal::Alarm) if !node.reader().alarms().is_empty() => {}
                other => return Err(failure(format!("a put gets the response {other:?}"))),
            }
        }
        Ok(())
    }

    /// A put may have been repeated, so only the node knows its revision and version.
    fn note_put(&mut self, node: &Node, key: Bytes, value: &Bytes) -> Result<(), Failure> {
        match keys_of(node)?.remove(&key) {
            Some(pair) if pair.value == value => _ = self.keys.insert(key, pair),
            _ => return Err(failure(format!("{key:?} lacks the value that was just put"))),
        }
        Ok(())
    }

    async fn compact(&self, node: &Node) -> Result<(), Failure> {
        let revision = node.reader().revision();
        let response = self.operate(node, Operation::Compact { revision }).await;
        if node.reader().compacted() < revision {
            return Err(failure(format!("the history is not compacted up to {revision}: {response:?}")));
        }
        Ok(())
    }

    fn recover(&mut self) -> Result<(), Failure> {
        let failed = |error| failure(format!("the next recovery fails: {error}"));
        let mut recovery = self.steps.prepare(std::slice::from_ref(self.machine)).map_err(failed)?;
        recovery.accept_loss();
        recovery.apply(self.random.next_u64(), &mut |_| {}).map(drop).map_err(failed)
    }

    /// Adds a learner with an empty disk, which must get all keys.
    async fn join(&mut self, node: &Node) -> Result<(), Failure> {
        self.has_newcomer = true;
        let address = format!("{NEWCOMER}:peer");
        let mut options = self.machine.options.clone();
        options.members.retain(|id, _| *id == node.raft().id());
        options.members.insert(NEWCOMER_ID, Member::at(address.clone()));
        options.core.id = NEWCOMER_ID;
        options.listen = address.clone();
        options.join = true;
        let newcomer = apart::empty_machine(options, self.random.next_u64());
        let add = async {
            let is_member = || node.raft().membership().borrow().configuration.contains(NEWCOMER_ID);
            while !is_member() {
                let _ = node.raft().add_member(NEWCOMER_ID, address.clone(), Bytes::new(), false).await;
                self.steps.context.time.sleep(WATCH_NS).await;
            }
        };
        let (started, ()) =
            futures_util::future::join(apart::start(&self.steps.context, &newcomer, self.network), add).await;
        let joined = started.map_err(|error| failure(format!("a new member does not start: {error}")))?;
        self.catch_up(&joined).await;
        self.compare(&joined, "a new member")?;
        joined.shutdown().await;
        Ok(())
    }
}
