//! Looks for copies of damaged values, and decides when one is lost.
//!
//! The places are tried in this order: other value files, the other members, the log and the snapshots. A value is lost only if no
//! place here has it, and every other member has said the same of its own. See `docs/adr/0028-lost-values.md`.

use std::collections::{BTreeSet, VecDeque};
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::FutureExt;
use raft::clock::{self, Monotonic};
use raft::core::{Index, NodeId};
use tokio::sync::Notify;

use super::own_disk::{OwnDisk, UNREADABLE_PATIENCE};
use super::places::Place;
use super::requests::BATCH_VALUES_MAX;
use super::salvage::point_of;
use super::{requests, scrub, snapshot_scrub};
use crate::server::local::{Attached, Local, run_on};
use crate::state_machine::KvReader;
use crate::state_machine::repair::{Holding, WantedValue, wanted_values};
use crate::store::StoreError;
use crate::store::row::Position;
use crate::store::values::{Repair, Search, ValueDir, ValueFile};
use crate::version::ClusterVersion;
use crate::wire::ServerReason;

/// The pause between two attempts to repair.
const PAUSE: Duration = Duration::from_secs(1);
/// The same if all values that the store lacks are lost. A member that joins later may still have one.
const LOST_PAUSE: Duration = Duration::from_secs(10);
/// After this time, entries and watches do without a value where they can.
const PATIENCE: Duration = Duration::from_secs(3);
/// This much is looked for at a time. No more is repaired while as much waits in memory to be written.
const BATCH_BYTES: usize = 64 << 20;

/// Runs until the member stops. Verifies `bytes_per_second`, or with 0 only files that are suspected.
pub(crate) async fn run(local: Weak<Local>, dir: Arc<ValueDir>, bytes_per_second: u64) {
    let alarm = Arc::new(Notify::new());
    let snapshot_suspected = Notify::new();
    let notified = Arc::clone(&alarm);
    dir.alarm.get_or_init(|| Box::new(move || notified.notify_one()));

    let repairs = Repairs {
        searched: BTreeSet::new(),
        repaired_total: 0,
        reported: BTreeSet::new(),
        snapshot_suspected: &snapshot_suspected,
    };
    let scrubs = bytes_per_second > 0;
    let values = async {
        while !dir.is_used() {
            alarm.notified().await;
        }
        tokio::select! {
            biased;
            _ = repairs.run(&local, &alarm) => {}
            _ = scrub::run(&local, &dir, bytes_per_second) => {}
        }
    };
    // A snapshot may have to wait for a repair, so the repairs must not wait for a snapshot.
    tokio::select! {
        biased;
        () = values => {}
        () = renew_snapshots(&local, &snapshot_suspected) => {}
        _ = snapshot_scrub::run(&local, &dir.disk, bytes_per_second, &snapshot_suspected), if scrubs => {}
    }
}

/// After each repair or suspicion, has the newest snapshot replaced if it is damaged.
async fn renew_snapshots(local: &Weak<Local>, snapshot_suspected: &Notify) {
    loop {
        snapshot_suspected.notified().await;
        let node = |local: Arc<Local>| Some((local.node()?.raft.clone(), Arc::clone(&local.clock)));
        let Some((raft, clock)) = local.upgrade().and_then(node) else { return };
        // A request verifies the newest snapshot. But it can be answered with one that was committed in the meantime, and that
        // began before the repair. The second request verifies that one.
        if raft.snapshot_from(Index::ZERO).await.is_err() || raft.snapshot_from(Index::ZERO).await.is_err() {
            clock.sleep_until(clock.now() + PAUSE).await;
            snapshot_suspected.notify_one();
        }
    }
}

struct Repairs<'a> {
    /// The members that have not applied a value, and have searched their disks for it in vain.
    searched: BTreeSet<(NodeId, Position)>,
    /// The number of damaged values that had been found when the store last had no damage.
    repaired_total: u64,
    /// The lost values that were logged.
    reported: BTreeSet<Position>,
    /// Notified when the last damaged file is gone, because the snapshot may still link it. The scrub of the snapshot notifies it too.
    snapshot_suspected: &'a Notify,
}

impl Repairs<'_> {
    async fn run(mut self, local: &Weak<Local>, alarm: &Notify) -> Option<()> {
        loop {
            let local = local.upgrade()?;
            let (node, mut stopping) = (local.ready().ok()?, local.stopping());
            let pause = tokio::select! {
                biased;
                _ = stopping.wait_for(|is_stopping| *is_stopping) => return None,
                // It fails if the member stops, or if its store was discarded meanwhile.
                pause = self.round(&local, node) => pause.unwrap_or(Some(PAUSE)),
            };
            let clock = Arc::clone(&local.clock);
            drop(local);
            match pause {
                Some(pause) => clock::timeout(&*clock, pause, alarm.notified()).map(drop).await,
                None => alarm.notified().await,
            }
        }
    }

    /// Looks once for each value that the store lacks. Returns the pause until the next round, if one is needed.
    async fn round(&mut self, local: &Local, node: &Attached) -> Result<Option<Duration>, ServerReason> {
        let (dir, files) = node.reader.value_files();
        let damaged_total = || dir.damaged_total.load(Ordering::Relaxed);
        if dir.is_suspected.swap(false, Ordering::Relaxed) {
            for file in files.iter() {
                let (file, total) = (Arc::clone(file), damaged_total());
                let reader = node.reader.clone();
                run_on(&local.slow_worker, move || reader.verify_file(&file)).await?;
                // What has been found does not wait for the rest.
                if damaged_total() != total {
                    self.repair_all(local, node).await?;
                }
            }
        }
        drop(files);
        let total = damaged_total();
        self.repair_all(local, node).await?;
        let stats = node.reader.value_stats();
        set_unfit_to_lead(node, stats.damaged_values > 0);
        if stats.damaged_files > 0 {
            return Ok(Some(PAUSE));
        }
        self.searched.clear();
        read(local, node, release_remains).await?;
        if std::mem::replace(&mut self.repaired_total, total) != total {
            self.snapshot_suspected.notify_one();
        }
        Ok((stats.lost_values > 0).then_some(LOST_PAUSE))
    }

    async fn repair_all(&mut self, local: &Local, node: &Attached) -> Result<(), ServerReason> {
        let files = node.reader.value_files().1;
        let lacking: Vec<_> = files.iter().filter(|file| !file.lacking().is_empty()).cloned().collect();
        let mut lacking = lacking.into_iter().peekable();
        while lacking.peek().is_some()
            && files.iter().map(|it| it.repaired_bytes()).sum::<usize>() < BATCH_BYTES
        {
            let (mut batch, mut bytes) = (Vec::new(), 0);
            while let Some(file) = lacking.next_if(|_| bytes < BATCH_BYTES) {
                let wanted = read(local, node, move |reader| examine(reader, &file)).await?;
                bytes += wanted.iter().map(|value| value.row.stamp.value_bytes as usize).sum::<usize>();
                batch.extend(wanted);
            }
            if batch.iter().filter(|value| value.search.is_some()).count() > BATCH_VALUES_MAX {
                set_unfit_to_lead(node, true);
            }
            self.repair(local, node, batch).await?;
            node.reader.announce_repairs();
        }
        Ok(())
    }

    async fn repair(
        &mut self,
        local: &Local,
        node: &Attached,
        batch: Vec<WantedValue>,
    ) -> Result<(), ServerReason> {
        if batch.is_empty() {
            return Ok(());
        }
        raft::internal::task_step("repair/damage-examined").await;
        let mut left = search_value_files(local, node, batch).await?;
        let members = node.membership.borrow().configuration.members();
        let others: Vec<_> = members.into_iter().filter(|member| *member != local.options.id).collect();
        let mut elsewhere = BTreeSet::new();
        let mut unsure = Vec::new();
        for &member in &others {
            unsure.push(fetch(local, node, member, &mut left, &mut elsewhere).await);
        }
        raft::internal::task_step("repair/members-asked").await;
        if left.is_empty() {
            return Ok(());
        }
        left = search_log_and_snapshots(local, node, left).await?;
        for (member, unsure) in others.into_iter().zip(unsure) {
            self.request_disk_search(local, node, (member, &unsure), &mut left).await;
            elsewhere
                .extend(unsure.into_iter().filter(|position| !self.searched.contains(&(member, *position))));
        }
        let now = local.clock.now();
        let spare = raft::internal::spare_space(&node.raft);
        let free_bytes = spare.bytes().saturating_sub(spare.cleanup_bytes());
        let conclude_all = move |reader: &KvReader| {
            let dir = reader.value_files().0;
            left.retain(|value| {
                conclude(&dir, value, elsewhere.contains(&value.position()), now, free_bytes)
            });
            Ok(left)
        };
        let lost = read(local, node, conclude_all).await?;
        lost.iter()
            .filter(|it| self.reported.insert(it.position()))
            .for_each(|it| report_loss(&node.reader, it));
        Ok(())
    }

    /// Has a member search its whole disk for the values of which it is unsure, and removes those that it finds.
    async fn request_disk_search(
        &mut self,
        local: &Local,
        node: &Attached,
        (member, unsure): (NodeId, &BTreeSet<Position>),
        wanted: &mut Vec<WantedValue>,
    ) {
        let is_due = |value: &&WantedValue| {
            value.search.is_some()
                && unsure.contains(&value.position())
                && !self.searched.contains(&(member, value.position()))
        };
        let (due, mut found): (Vec<_>, _) = (wanted.iter().filter(is_due).collect(), BTreeSet::new());
        let mut rest = due.as_slice();
        while !rest.is_empty() {
            let values;
            (values, rest) = rest.split_at(requests::count_for_request(rest.iter().copied()));
            let waited =
                values.iter().map(|value| waited(value, local.clock.now())).min().unwrap_or_default();
            let Some(answers) = requests::search(local, node, member, values, waited).await else {
                break;
            };
            for (value, answer) in values.iter().zip(answers) {
                match answer {
                    Holding::Value(copy) if value.restore(&copy) => {
                        raft::sometimes!("values/found-on-a-member-that-is-behind");
                        found.insert(value.position());
                    }
                    Holding::Nothing => _ = self.searched.insert((member, value.position())),
                    _ => {}
                }
            }
        }
        wanted.retain(|value| !found.contains(&value.position()));
    }
}

/// Searches the quick places on this disk. Returns the values that are still wanted.
async fn search_value_files(
    local: &Local,
    node: &Attached,
    batch: Vec<WantedValue>,
) -> Result<Vec<WantedValue>, ServerReason> {
    let disk = OwnDisk::of(local, node).await?;
    let job = move |reader: &KvReader| {
        let dir = reader.value_files().0;
        // A lost store can have a value for which a snapshot has brought a hole.
        let is_due =
            |value: &WantedValue| value.search.map_or(dir.has_lost_store(), |it| !it.is_exhausted_here);
        let is_value_file = |place: Place| !place.is_slow() && place != Place::Remains;
        let mut left = search(batch, is_due, |wanted| disk.search(is_value_file, wanted, point_of(reader)));
        // A read that has failed may work again at any time, so this search is repeated for all values.
        disk.search(|place| place == Place::Remains, &mut left, point_of(reader));
        Ok(left)
    };
    read(local, node, job).await
}

/// Searches the slow places on this disk. Returns the values that are still wanted.
async fn search_log_and_snapshots(
    local: &Local,
    node: &Attached,
    batch: Vec<WantedValue>,
) -> Result<Vec<WantedValue>, ServerReason> {
    let disk = OwnDisk::of(local, node).await?;
    let now = local.clock.now();
    let job = move |reader: &KvReader| {
        let is_due = |value: &WantedValue| {
            value.search.is_some_and(|it| !it.is_exhausted_here && (it.since.is_none() || !value.may_be_here))
        };
        let mut left = search(batch, is_due, |wanted| disk.search(Place::is_slow, wanted, point_of(reader)));
        // A bad sector in a snapshot lasts until the next one, which cannot be written before the search ends.
        for value in &mut left {
            if value.unreadable.is_empty() && waited(value, now) >= UNREADABLE_PATIENCE {
                value.may_be_here = false;
            }
        }
        Ok(left)
    };
    read(local, node, job).await
}

/// How long ago the first attempt to find a value has failed.
fn waited(value: &WantedValue, now: Monotonic) -> Duration {
    value.search.and_then(|it| it.since).map_or(Duration::ZERO, |since| now.since(since))
}

fn report_loss(reader: &KvReader, value: &WantedValue) {
    let until_then = match reader.cluster_version() < ClusterVersion::V4 {
        true => {
            ". Until then this member writes no snapshot and no backup, unless you run `raftkv upgrade finish`"
        }
        false => "",
    };
    tracing::error!(
        key = %value.row.key.escape_ascii(),
        revision = value.position().revision,
        "a value is lost: no member has a copy. All other values are served. If it is the key's current one, write the key \
         again or delete it. This ends with a compaction beyond the revision{until_then}"
    );
}

/// Removes the files that were kept for values which the store does not lack any more. No file may be waiting to be rewritten.
fn release_remains(reader: &KvReader) -> Result<(), StoreError> {
    let (versions, _) = reader.versions();
    let files = versions.blocks.files();
    let is_lacking = |position| {
        files.find(position).is_some_and(|(file, slot)| match file.state(slot) {
            None | Some(Repair::Unneeded) => false,
            Some(_) => true,
        })
    };
    let released =
        versions.blocks.value_dir().remains.release(|it| it.revision <= versions.saved && !is_lacking(it));
    if let Err(error) = released {
        tracing::warn!(%error, "cannot remove a file that was kept for a damaged value");
    }
    Ok(())
}

/// The values that a file lacks. Verifies the rest of a file with new damage, and logs it.
fn examine(reader: &KvReader, file: &Arc<ValueFile>) -> Result<Vec<WantedValue>, StoreError> {
    if file.lacking().iter().any(|(_, repair)| matches!(repair, Repair::Wanted(Search { since: None, .. }))) {
        reader.verify_file(file);
    }
    let (versions, floor) = reader.versions();
    let wanted = wanted_values(&versions, floor, file)?;
    for value in wanted.iter().filter(|value| value.search.is_some_and(|it| it.since.is_none())) {
        if let Some(error) = file.process_error() {
            tracing::error!(%error, "values are not served until they can be read or a copy is found; check the owner of the file, and the limits of this process");
            break;
        }
        tracing::error!(
            key = %value.row.key.escape_ascii(), revision = value.position().revision, file = %file.path().display(),
            "a value is damaged; it is not served until a copy is found; check the disk"
        );
    }
    Ok(wanted)
}

/// Has `look` search for the values that are due. Returns all that are still wanted.
fn search(
    wanted: Vec<WantedValue>,
    is_due: impl Fn(&WantedValue) -> bool,
    look: impl FnOnce(&mut Vec<WantedValue>),
) -> Vec<WantedValue> {
    let (mut due, mut others): (Vec<_>, Vec<_>) = wanted.into_iter().partition(is_due);
    look(&mut due);
    others.append(&mut due);
    others
}

/// Has a member read the values, and removes those that it sends. Returns the positions of which it is unsure. If it does not answer,
/// adds the rest to `elsewhere`.
async fn fetch(
    local: &Local,
    node: &Attached,
    member: NodeId,
    wanted: &mut Vec<WantedValue>,
    elsewhere: &mut BTreeSet<Position>,
) -> BTreeSet<Position> {
    let mut unsure = BTreeSet::new();
    let mut rest = VecDeque::from(std::mem::take(wanted));
    let mut is_silent = false;
    // A failed batch is repeated value by value. So one value comes first, or a silent member would cost two timeouts.
    let mut count_max = 1;
    while !rest.is_empty() {
        let count = requests::count_for_request(rest.iter().take(count_max));
        count_max = raft::drawn!(BATCH_VALUES_MAX, 2);
        let batch: Vec<WantedValue> = rest.drain(..count).collect();
        let answers = if is_silent { Vec::new() } else { requests::read(local, node, member, &batch).await };
        is_silent = answers.len() < batch.len();
        let mut answers = answers.into_iter();
        for value in batch {
            match answers.next() {
                Some(Holding::Value(found)) if value.restore(&found) => continue,
                Some(Holding::Nothing) => {}
                Some(Holding::Unknown) => _ = unsure.insert(value.position()),
                None if raft::mutant!("silent-member-has-nothing") => {}
                _ => _ = elsewhere.insert(value.position()),
            }
            wanted.push(value);
        }
    }
    unsure
}

/// Keeps the leadership away from a member with damaged values, because the reads of all clients can end up at the leader.
///
/// A few values count only if the first attempt does not repair them, or each bad sector would cost two changes of the leader.
fn set_unfit_to_lead(node: &Attached, is_unfit: bool) {
    raft::internal::set_unfit_to_lead(&node.raft, is_unfit && !raft::mutant!("damaged-member-leads"));
}

/// Records that an attempt has found no copy of a value. Returns whether the value is lost. `free_bytes` is the disk
/// space beside the cleanup reserve. Blocks.
fn conclude(
    dir: &ValueDir,
    value: &WantedValue,
    may_be_elsewhere: bool,
    now: Monotonic,
    free_bytes: u64,
) -> bool {
    let Some(before) = value.search else { return true };
    let keep_remains = || match value.file.read(value.file.table.place(value.slot), &mut None) {
        Ok(record) if record.is_empty() => Ok(()),
        Ok(record) => dir.remains.keep_record(value.position(), &record, free_bytes),
        Err(_) if before.has_kept_unreadable => Ok(()),
        Err(error) => Err(error),
    };
    let mut is_exhausted_here = !value.may_be_here;
    if is_exhausted_here && !may_be_elsewhere {
        if keep_remains().is_ok() || raft::mutant!("unreadable-value-lost") {
            raft::sometimes!("values/lost");
            value.file.repair(value.slot, Repair::Lost);
            return true;
        }
        // Its file may have become unreadable since the search. Only a new search notes that, so that the file is kept aside.
        is_exhausted_here = raft::mutant!("unreadable-after-search");
    }
    let since = before.since.unwrap_or(now);
    let is_overdue = now.since(since) >= PATIENCE;
    if is_overdue && !before.is_overdue {
        tracing::error!(
            key = %value.row.key.escape_ascii(), revision = value.position().revision,
            "no member has sent this damaged value; a copy may be on one that does not answer, or in a file that cannot be read. \
             The node keeps looking, and its log grows meanwhile; start all members, and check the disks"
        );
    }
    let keeps_unreadable = waited(value, now) >= UNREADABLE_PATIENCE
        && !value.unreadable.is_empty()
        && !raft::mutant!("unreadable-for-ever")
        && dir.remains.keep_unreadable(value.position(), &value.unreadable).is_ok();
    let has_kept_unreadable = before.has_kept_unreadable || keeps_unreadable;
    let search = Search { since: Some(since), is_overdue, is_exhausted_here, has_kept_unreadable };
    value.file.repair(value.slot, Repair::Wanted(search));
    false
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
