//! Verifies the value files in the background, and fetches damaged values from the snapshot's links or the other members.
//!
//! Any member that has a version can send it, without a quorum: the value at a position never changes, and the row has its
//! checksum.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use raft::clock;
use raft::core::{Index, NodeId};
use raft::transport::PeerRequest;
use tokio::sync::Notify;

use crate::server::local::{Attached, Local, run_on};
use crate::state_machine::{KvReader, LostValue};
use crate::store::StoreError;
use crate::store::row::Position;
use crate::store::values::{FileList, ValueDir, ValueFile};
use crate::wire::ServerReason;

/// The first bytes of a request for a value. The last one is its format. The revision, the order and the key follow. The answer
/// is the value, or empty.
pub(crate) const MAGIC: &[u8] = b"raftkv/value\x01";

/// How long a member may take to answer.
const CALL_TIMEOUT: Duration = Duration::from_secs(3);
/// The shortest pause between two files, and between two attempts to repair.
const PAUSE_MIN: Duration = Duration::from_secs(1);
/// No further file is repaired while this much waits in memory to be written.
const REPAIRED_BYTES_MAX: usize = 64 << 20;

/// Runs until the member stops. Verifies `bytes_per_second`, or with 0 only files that are suspected. `links` is the folder in
/// which the snapshots link value files.
pub(crate) async fn run(local: Weak<Local>, dir: Arc<ValueDir>, links: PathBuf, bytes_per_second: u64) {
    let repaired = Notify::new();
    let scrub = Scrub {
        bytes_per_second,
        links,
        pass: Pass::default(),
        repaired_total: 0,
        reported: BTreeSet::new(),
        repaired: &repaired,
    };
    // A snapshot may have to wait for a repair, so the repairs must not wait for a snapshot.
    tokio::select! {
        biased;
        () = scrub.run(&local, &dir) => {}
        () = renew_snapshots(&local, &repaired) => {}
    }
}

/// After each repair, has the newest snapshot replaced if it links a damaged file.
async fn renew_snapshots(local: &Weak<Local>, repaired: &Notify) {
    loop {
        repaired.notified().await;
        let node = |local: Arc<Local>| Some((local.node()?.raft.clone(), Arc::clone(&local.clock)));
        let Some((raft, clock)) = local.upgrade().and_then(node) else { return };
        // A request verifies the newest snapshot. But it can be answered with one that was committed in the meantime, and that
        // began before the repair. The second request verifies that one.
        if raft.snapshot_from(Index::ZERO).await.is_err() || raft.snapshot_from(Index::ZERO).await.is_err() {
            clock.sleep_until(clock.now() + PAUSE_MIN).await;
            repaired.notify_one();
        }
    }
}

/// One pass over the files that a store had when the pass began. If it took in later ones, it would never end while clients write
/// faster than it reads.
#[derive(Default)]
struct Pass {
    /// The file that reaches this position is verified next.
    from: Position,
    /// The last position of the pass.
    end: Position,
}

impl Pass {
    /// The next file to verify. After the last one, another pass begins.
    fn next<'a>(&mut self, files: &'a FileList) -> Option<&'a Arc<ValueFile>> {
        let file = match files.reaching(self.from).filter(|file| file.table.first() <= self.end) {
            Some(file) => file,
            None => {
                self.end = files.last()?.table.last();
                files.first()?
            }
        };
        let Position { revision, order } = file.table.last();
        self.from = Position { revision, order: order.saturating_add(1) };
        Some(file)
    }
}

struct Scrub<'a> {
    bytes_per_second: u64,
    links: PathBuf,
    pass: Pass,
    /// The number of damaged values that had been found when the store last had no damage.
    repaired_total: u64,
    /// The numbers of the files whose missing values were logged.
    reported: BTreeSet<u64>,
    /// Notified when the last damaged file is gone.
    repaired: &'a Notify,
}

impl Scrub<'_> {
    async fn run(mut self, local: &Weak<Local>, dir: &ValueDir) {
        let alarm = Arc::new(Notify::new());
        let notified = Arc::clone(&alarm);
        dir.alarm.get_or_init(|| Box::new(move || notified.notify_one()));
        while !dir.is_used() {
            alarm.notified().await;
        }
        while let Some(local) = local.upgrade() {
            let (Ok(node), mut stopping) = (local.ready(), local.stopping()) else { return };
            let pause = tokio::select! {
                biased;
                _ = stopping.wait_for(|is_stopping| *is_stopping) => return,
                pause = self.round(&local, node) => pause,
            };
            let (Ok(pause), clock) = (pause, Arc::clone(&local.clock)) else { return };
            drop(local);
            let _ = clock::timeout(&*clock, pause.max(PAUSE_MIN), alarm.notified()).await;
        }
    }

    /// Verifies the next file, repairs what is known to be damaged, and returns the pause until the next round.
    async fn round(&mut self, local: &Local, node: &Attached) -> Result<Duration, ServerReason> {
        let (dir, files) = node.reader.value_files();
        if dir.is_suspected.swap(false, Ordering::Relaxed) {
            let mut total = 0;
            for file in files.iter() {
                let file = Arc::clone(file);
                read(local, node, move |_| file.verify()).await?;
                // What has been found does not wait for the rest.
                if std::mem::replace(&mut total, dir.damaged_total.load(Ordering::Relaxed)) != total {
                    self.repair_all(local, node).await?;
                }
            }
        }
        let mut pause = Duration::ZERO;
        if let Some(file) = self.pass.next(&files).filter(|_| self.bytes_per_second > 0) {
            pause = Duration::from_millis(file.table.bytes() * 1_000 / self.bytes_per_second);
            let file = Arc::clone(file);
            read(local, node, move |_| file.verify()).await?;
        }
        drop(files);
        let total = dir.damaged_total.load(Ordering::Relaxed);
        if self.repair_all(local, node).await? {
            return Ok(Duration::ZERO);
        }
        if std::mem::replace(&mut self.repaired_total, total) != total {
            self.reported.clear();
            self.repaired.notify_one();
        }
        Ok(pause)
    }

    /// Tries once to repair each damaged file. Returns whether there is one.
    async fn repair_all(&mut self, local: &Local, node: &Attached) -> Result<bool, ServerReason> {
        let damaged: Vec<_> =
            node.reader.value_files().1.iter().filter(|file| file.is_damaged()).cloned().collect();
        for file in &damaged {
            let waiting_bytes: usize = damaged.iter().map(|file| file.repaired_bytes()).sum();
            if file.wanted().is_empty() || waiting_bytes >= REPAIRED_BYTES_MAX {
                continue;
            }
            let (links, wanted) = (self.links.clone(), Arc::clone(file));
            let from_links =
                move |reader: &KvReader| Ok(reader.restore_from_links(reader.lost_values(&wanted)?, &links));
            let lost = fetch(local, node, read(local, node, from_links).await?).await;
            if !lost.is_empty() && self.reported.insert(file.number) {
                lost.iter().for_each(report);
            }
        }
        Ok(!damaged.is_empty())
    }
}

fn report(value: &LostValue) {
    tracing::error!(
        key = %value.key.escape_ascii(), revision = value.position.revision,
        "no member has sent this damaged value; the node keeps asking, and its log grows meanwhile. If no copy is left, compact \
         beyond this revision. If it is the key's current value, first overwrite or delete the key, without prev_kv or a comparison"
    );
}

/// Runs a job that reads the store.
async fn read<T: Send + 'static>(
    local: &Local,
    node: &Attached,
    job: impl FnOnce(&KvReader) -> Result<T, StoreError> + Send + 'static,
) -> Result<T, ServerReason> {
    let reader = node.reader.clone();
    run_on(&local.slow_worker, move || job(&reader)).await?.map_err(|error| local.fail(&error))
}

/// Asks one member after the other for damaged values. Returns those that none has sent.
async fn fetch(local: &Local, node: &Attached, mut lost: Vec<LostValue>) -> Vec<LostValue> {
    let members = node.membership.borrow().configuration.members();
    for member in members.into_iter().filter(|member| *member != local.options.id) {
        let (mut left, mut answers) = (Vec::new(), true);
        for value in lost {
            let answer = if answers { ask(local, node, member, &value).await } else { None };
            answers = answer.is_some();
            if !answer.is_some_and(|answer| node.reader.restore(&value, &answer)) {
                left.push(value);
            }
        }
        lost = left;
    }
    lost
}

async fn ask(local: &Local, node: &Attached, member: NodeId, value: &LostValue) -> Option<Bytes> {
    let Position { revision, order } = value.position;
    let request = [MAGIC, &revision.to_le_bytes(), &order.to_le_bytes(), &value.key].concat();
    clock::timeout(&*local.clock, CALL_TIMEOUT, node.raft.ask(member, request.into())).await.ok()?.ok()
}

/// Answers a request that begins with [`MAGIC`].
pub(crate) async fn answer(local: Arc<Local>, request: PeerRequest) {
    let value = async {
        let (revision, rest) = request.request.strip_prefix(MAGIC)?.split_first_chunk()?;
        let (order, key) = rest.split_first_chunk()?;
        let position =
            Position { revision: u64::from_le_bytes(*revision), order: u32::from_le_bytes(*order) };
        let key = key.to_vec();
        read(&local, local.ready().ok()?, move |reader| reader.value_at(&key, position)).await.ok()?
    };
    let value = value.await;
    request.answer(value.unwrap_or_default());
}

#[cfg(test)]
mod tests {
    use raft::disk::RealDisk;

    use super::*;
    use crate::store::values::Content;

    #[test]
    fn the_check_returns_to_old_files_while_new_ones_come_faster() {
        let root = tempfile::tempdir().unwrap();
        let dir = ValueDir::open(Arc::new(RealDisk), root.path(), 1_000).unwrap();
        // One revision can fill several files.
        let file = |order| {
            let mut content = Content::default();
            content.push(Position { revision: 1, order }, b"record");
            dir.file(None, content.table)
        };
        let (all, mut pass): (Vec<_>, _) = ((0..20).map(file).collect(), Pass::default());
        let verified = (1..=6).map(|round| {
            let files = FileList::of(all[..2 * round].to_vec()).unwrap();
            pass.next(&files).unwrap().number
        });
        assert_eq!(verified.collect::<Vec<_>>(), [1, 2, 1, 2, 3, 4]);
    }
}
