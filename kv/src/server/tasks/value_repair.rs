//! Verifies the value files in the background, and fetches damaged values from the other members.
//!
//! Any member that has a version can send it, without a quorum: the value at a position never changes, and the row has its
//! checksum.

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
use crate::store::values::{ValueDir, ValueFile};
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

/// Runs until the member stops. Verifies `bytes_per_second`, or with 0 only files that are suspected.
pub(crate) async fn run(local: Weak<Local>, dir: Arc<ValueDir>, bytes_per_second: u64) {
    let mut scrub = Scrub { bytes_per_second, next: Position::default(), had_damage: false };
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
            pause = scrub.round(&local, node) => pause,
        };
        let (Ok(pause), clock) = (pause, Arc::clone(&local.clock)) else { return };
        drop(local);
        let _ = clock::timeout(&*clock, pause.max(PAUSE_MIN), alarm.notified()).await;
    }
}

struct Scrub {
    bytes_per_second: u64,
    /// The file that reaches this position is verified next.
    next: Position,
    had_damage: bool,
}

impl Scrub {
    /// Verifies the next file, repairs what is known to be damaged, and returns the pause until the next round.
    async fn round(&mut self, local: &Local, node: &Attached) -> Result<Duration, ServerReason> {
        let (dir, files) = node.reader.value_files();
        if dir.is_suspected.swap(false, Ordering::Relaxed) {
            for file in files.iter() {
                let file = Arc::clone(file);
                read(local, node, move |_| file.verify()).await?;
            }
        }
        let mut pause = Duration::ZERO;
        if let Some(file) = files.reaching(self.next).or(files.first()).filter(|_| self.bytes_per_second > 0)
        {
            self.next = Position::end_of(file.table.last().revision);
            pause = Duration::from_millis(file.table.bytes() * 1_000 / self.bytes_per_second);
            let file = Arc::clone(file);
            read(local, node, move |_| file.verify()).await?;
        }
        let damaged: Vec<_> = files.iter().filter(|file| file.is_damaged()).cloned().collect();
        drop(files);
        for file in &damaged {
            let waiting_bytes: usize = damaged.iter().map(|file| file.repaired_bytes()).sum();
            if !file.wanted().is_empty() && waiting_bytes < REPAIRED_BYTES_MAX {
                repair(local, node, Arc::clone(file)).await?;
            }
        }
        if std::mem::replace(&mut self.had_damage, !damaged.is_empty()) && damaged.is_empty() {
            // This verifies the newest snapshot, and replaces it if it links a damaged file.
            let _ = node.raft.snapshot_from(Index::ZERO).await;
        }
        Ok(if damaged.is_empty() { pause } else { Duration::ZERO })
    }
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

/// Asks one member after the other for the damaged values of a file.
async fn repair(local: &Local, node: &Attached, file: Arc<ValueFile>) -> Result<(), ServerReason> {
    let mut lost = read(local, node, move |reader| reader.lost_values(&file)).await?;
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
    Ok(())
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
