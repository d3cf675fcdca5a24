//! What a calm cluster of the store must do [promptly](crate::simulation::Simulation::promptly): wake up a watcher, end a lease,
//! compact its history, and change its leader.

use std::collections::BTreeSet;
use std::time::Duration;

use kv::client::{Client, ClientError, Writer};
use kv::command::KeyRange;
use kv::server::AutoCompaction;
use kv::watch::WatchRequest;
use raft::core::NodeId;

use super::StoreSteps;
use crate::explain::Site;
use crate::report::Failure;
use crate::simulation::{HEAL_NS_MAX, MILLISECOND, WATCH_NS};
use crate::workload::client::connect;
use crate::workload::etcd_api::auto_compaction;
use crate::workload::view::KvView;

const LEASE_TTL: Duration = Duration::from_millis(300);
/// The leader looks for expired leases every 100 ms, and its clock can be a tenth slow.
const LEASE_END_NS_MAX: u64 = 450 * MILLISECOND;

const KEY: &str = "calm";

impl StoreSteps<'_> {
    pub(super) async fn calm(&self, all: &BTreeSet<u8>) -> Result<(), Failure> {
        let Some(leader) = self.cluster.leader() else { return Ok(()) };
        let client = connect(&self.context, 1, vec![format!("n{leader}:client")]);
        for &node in all {
            let Some(view) = self.cluster.view(node) else { continue };
            let mut watcher = KvView::of(&*view).watches.watch(&WatchRequest::new(KeyRange::Key(KEY.into())));
            self.succeeds("a put", || client.put(KEY, "")).await?;
            let reported = async {
                loop {
                    match watcher.next().await {
                        Ok(batch) if batch.events().any(|event| event.kv.key == KEY) => break,
                        Ok(_) => {}
                        // A watch that has failed reports nothing.
                        Err(_) => std::future::pending().await,
                    }
                }
            };
            self.promptly(node, "a watch reports a put", 0, reported).await?;
        }
        let lease = self.succeeds("the grant of a lease", || client.grant_lease(None, LEASE_TTL)).await?;
        let ended = async {
            while !client.leases().await.is_ok_and(|leases| !leases.contains(&lease)) {
                self.context.time.sleep(WATCH_NS).await;
            }
        };
        self.promptly(leader, &format!("the lease {lease} of {LEASE_TTL:?} ends"), LEASE_END_NS_MAX, ended)
            .await
            .map_err(|failure| failure.at(Site::on(leader).lease(lease.get())))?;
        self.history_is_compacted(leader).await?;
        self.leadership_is_transferred(&client, all).await
    }

    /// Repeats a call until it succeeds. A client's own timeout can be shorter than a calm cluster needs.
    async fn succeeds<T, Call: Future<Output = Result<T, ClientError>>>(
        &self,
        what: &str,
        call: impl Fn() -> Call,
    ) -> Result<T, Failure> {
        let repeated = async {
            loop {
                match call().await {
                    Ok(answer) => return answer,
                    Err(error) => self.context.log("calm", || format!("{what} fails: {error}")),
                }
                self.context.time.sleep(WATCH_NS).await;
            }
        };
        match self.answer(HEAL_NS_MAX, repeated).await {
            Some(answer) => Ok(answer),
            None => Err(self.stuck(&format!("{what} succeeds in a calm cluster"), HEAL_NS_MAX).await),
        }
    }

    async fn leadership_is_transferred(&self, client: &Client, all: &BTreeSet<u8>) -> Result<(), Failure> {
        let Some(leader) = self.cluster.leader() else { return Ok(()) };
        let Some(&successor) = all.iter().find(|node| **node != leader) else { return Ok(()) };
        let mut last_error = None;
        let transferred = async {
            while let Err(error) = client.transfer_leader(Some(NodeId(successor.into()))).await {
                self.context
                    .log("transfer", || format!("the leadership transfer to n{successor} fails: {error}"));
                last_error = Some(error);
                self.context.time.sleep(WATCH_NS).await;
            }
            // The answer alone does not show that anything has happened.
            while self.cluster.leader() != Some(successor) {
                self.context.time.sleep(WATCH_NS).await;
            }
        };
        let mut result =
            self.promptly(leader, &format!("n{successor} gets the leadership"), 0, transferred).await;
        if let (Err(failure), Some(error)) = (&mut result, last_error) {
            failure.detail +=
                &format!("\n  no fault is active, but the last request for that ended with: {error}");
        }
        result?;
        self.transfer_until_it_leads(client, successor).await
    }

    /// An election excuses a late transfer, and each transfer causes one. So this finds those that elect the wrong member.
    async fn transfer_until_it_leads(&self, client: &Client, successor: u8) -> Result<(), Failure> {
        let transferred = async {
            while self.cluster.leader() != Some(successor) {
                let _ = client.transfer_leader(Some(NodeId(successor.into()))).await;
                self.context.time.sleep(WATCH_NS).await;
            }
        };
        match self.answer(HEAL_NS_MAX, transferred).await {
            Some(()) => Ok(()),
            None => Err(self.stuck(&format!("n{successor} gets the leadership"), HEAL_NS_MAX).await),
        }
    }

    /// The leader measures the period in steps of a tenth, and its clock can be a tenth slow.
    async fn history_is_compacted(&self, leader: u8) -> Result<(), Failure> {
        let Some(AutoCompaction::Period(period)) = auto_compaction(&self.context) else { return Ok(()) };
        let revision = self.model.now().revision();
        let compacted = async {
            while self.model.now().compacted() < revision {
                self.context.time.sleep(WATCH_NS).await;
            }
        };
        let what = format!("the automatic compaction, which keeps {period:?}, reaches revision {revision}");
        self.promptly(leader, &what, period.as_nanos() as u64 * 3 / 2, compacted).await
    }
}
