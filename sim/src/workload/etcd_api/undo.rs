//! An operator puts a prefix back while another client writes to it and a lease of its keys may end, and asks for the revision of a time.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use etcd::proto::raftkvpb::RevisionAtRequest;
use etcd::proto::raftkvpb::history_client::HistoryClient;
use kv::client::{Client, ClientError, Consistency, Done, Writer};
use kv::command::{DeleteRange, KeyRange, KeyValue, Operation, Put, Range, Revision, Txn, TxnOperation};
use kv::undo::{self, Outcome};
use parking_lot::Mutex;

use super::errand::{Errand, MILLISECOND};
use crate::context::RunContext;
use crate::random::Random;
use crate::workload::client::connect;
use crate::workload::model::show_pair;

/// Whether the nodes of a run record times, and its clients undo.
pub fn is_used(context: &RunContext) -> bool {
    context.has_etcd_api && Random::stream(context.seed, "undo").chance(150)
}

pub(super) async fn run(mut errand: Errand) -> Option<()> {
    let client = connect(errand.context(), errand.client, vec![format!("n{}:client", errand.node)]);
    let prefix = format!("undo{}/", errand.number);
    let key = |name: &str| format!("{prefix}{name}");
    let put = |name: &str, value: &'static str| TxnOperation::Put(Put::new(key(name), value));
    let delete = |name: &str| {
        TxnOperation::DeleteRange(DeleteRange { range: KeyRange::Key(key(name).into()), prev_kv: false })
    };
    let lease =
        client.grant_lease(None, Duration::from_millis(errand.random.between(100, 1_000))).await.ok()?;
    let leased = TxnOperation::Put(Put { lease: Some(lease), ..Put::new(key("g"), "old") });
    let old = write(
        &client,
        ["a", "b", "c", "d", "h"].map(|name| put(name, "old")).into_iter().chain([leased]).collect(),
    )
    .await?;
    errand.pause(200 * MILLISECOND).await;
    let between_ms = errand.now_ns() / MILLISECOND;
    errand.sleep(MILLISECOND).await;
    let mistake = vec![
        put("a", "bad"),
        delete("b"),
        put("c", "bad"),
        delete("d"),
        put("e", "bad"),
        put("f", "bad"),
        delete("g"),
        delete("h"),
    ];
    let mistake = write(&client, mistake).await?;

    let (current, target) =
        (read(&client, &prefix, Some(mistake)).await?, read(&client, &prefix, Some(old)).await?);
    let mut changes = undo::plan(current, target, &client.leases().await.ok()?.into_iter().collect());
    write(&client, ["d", "e", "h"].map(|name| put(name, "other")).into()).await?;
    write(&client, vec![delete("h")]).await?;
    errand.step("an undo is applied").await;
    let seen = (KeyRange::Prefix(prefix.clone().into()), mistake);
    let overtaken =
        Overtaken { client: &client, first: Mutex::new(Some(put("c", "other"))), is_done: false.into() };
    let mut is_complete = false;
    // The same plan continues after a failure, and a change whose answer was lost counts as done.
    for _ in 0..2 {
        let applying = undo::apply_since((&client, &overtaken), seen.clone(), &mut changes, |_| {});
        is_complete = is_complete || Box::pin(applying).await.is_ok();
    }
    let found = read(&client, &prefix, None).await?;
    let value = |name: &str| found.iter().find(|pair| pair.key == key(name)).map(|pair| &pair.value[..]);
    let left = found.iter().map(|pair| format!("\n  {}", show_pair(Some(pair)))).collect::<String>();
    let is_overtaken = overtaken.is_done.load(Ordering::Relaxed);
    let others = if is_overtaken { &["c", "d", "e"][..] } else { &["d", "e"] };
    let is_kept = others.iter().all(|name| value(name) == Some(b"other")) && value("h").is_none();
    errand.require("undo keeps what others write meanwhile", is_kept, || {
        format!("{others:?} were written meanwhile, and h came and went, but it leaves {left}")
    });
    // A lock must not come back without its lease, nor stay away while that lives.
    let is_leased = match found.iter().find(|pair| pair.key == key("g")) {
        Some(pair) => pair.lease == Some(lease),
        None => !errand.shared.model.now().has_lease(lease),
    };
    let done = changes.iter().take(6).map(|change| change.outcome == Outcome::Done);
    let is_back = [value("a"), value("b"), value("f")] == [Some(&b"old"[..]), Some(b"old"), None]
        && is_leased
        && done.eq([true, true, false, false, false, true]);
    errand.require("undo puts the keys back", is_back || !is_complete || !is_overtaken, || {
        let outcomes: Vec<_> = changes.iter().map(|change| change.outcome).collect();
format!("a and b should be old, f gone, and g have lease {lease} while that lives. After {outcomes:?} there are{left}")
    });
    ask_for_time(errand, between_ms, mistake).await
}

/// The revision `mistake` was requested after `between_ms`.
async fn ask_for_time(mut errand: Errand, between_ms: u64, mistake: Revision) -> Option<()> {
    errand.pause(300 * MILLISECOND).await;
    let mut history = HistoryClient::new(errand.channel());
    let asked = history.revision_at(RevisionAtRequest { unix_ms: between_ms });
    let revision = errand.try_call("RevisionAt", &["`raftkv upgrade finish`"], asked).await.ok()?.revision;
    errand.require("the revision of a time existed at that time", revision < mistake, || {
        format!("{between_ms} ms is said to have revision {revision}, but {mistake} was requested later")
    });
    Some(())
}

/// A writer before whose first request another client writes. Only the guards of the transaction notice that.
struct Overtaken<'a> {
    client: &'a Client,
    first: Mutex<Option<TxnOperation>>,
    is_done: AtomicBool,
}

impl Writer for Overtaken<'_> {
    async fn operate(&self, operation: Operation) -> Result<Done, ClientError> {
        let first = self.first.lock().take();
        if let Some(first) = first {
            self.is_done.store(write(self.client, vec![first]).await.is_some(), Ordering::Relaxed);
        }
        self.client.operate(operation).await
    }
}

async fn write(client: &Client, success: Vec<TxnOperation>) -> Option<Revision> {
    Some(
        Box::pin(client.txn(Txn { compares: Vec::new(), success, failure: Vec::new() })).await.ok()?.revision,
    )
}

async fn read(client: &Client, prefix: &str, revision: Option<Revision>) -> Option<Vec<KeyValue>> {
    let range = Range { revision, ..Range::of(KeyRange::Prefix(prefix.to_owned().into())) };
    Some(Box::pin(client.range(range, Consistency::Linearizable)).await.ok()?.kvs)
}
