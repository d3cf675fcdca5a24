//! Backups in both formats. Each complete one is restored to an empty disk, and compared with the history up to its revision.

use std::collections::BTreeMap;
use std::error::Error;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use etcd::proto::etcdserverpb::SnapshotRequest;
use etcd::proto::etcdserverpb::maintenance_client::MaintenanceClient;
use kv::auth::Auth;
use kv::backup::{self, State};
use kv::client::ClientError;
use kv::command::{KeyRange, KeyValue, Range};
use kv::server::{Node, NodeSetup, ServerOptions};
use kv::state_machine::KvOptions;
use kv::store::{MemoryDisk, StoreKind};
use raft::blocking::{Blocking, Job, Worker};
use raft::core::{Config, Member, NodeId};
use raft::disk::{OpenMode, SharedDisk};
use raft::node::{Environment, NodeOptions};
use raft::snapshot::{NO_CLUSTER, SnapshotDir, restore_dir};
use tokio::sync::mpsc;
use tonic::{Code, Response};

use super::errand::{Errand, MILLISECOND, Process, SECOND};
use super::leases::{self, LONG_TTL};
use crate::env::clock::SimClock;
use crate::env::disk::SimDisk;
use crate::workload::client::connect;
use crate::workload::grpc;
use crate::workload::model::{Difference, Replay, same};

const RULE: &str = "a restored backup equals the state";

/// How many backups a run begins during its faults.
const BACKUPS_MAX: u32 = 2;

/// How long a client reads one.
const READ_NS_MAX: u64 = 4 * SECOND;

const FILE: &str = "/backup";
const DATA_DIR: &str = "/restored";

/// A disk with a restored data directory, and the state in it.
struct Restored {
    disk: SharedDisk,
    state: State,
}

pub(super) async fn run(mut errand: Errand) -> Option<()> {
    let is_wanted = {
        let mut state = errand.shared.state.lock();
        state.backups += 1;
        state.backups <= BACKUPS_MAX
    };
    is_wanted.then_some(())?;
    let pause_ns = *errand.random.pick(&[0, 0, 30 * MILLISECOND]);
    let patience_ns =
        if errand.random.chance(200) { errand.random.below(100 * MILLISECOND) } else { READ_NS_MAX };
    let is_etcd = errand.random.chance(600);
    Box::pin(back_up_as(&mut errand, is_etcd, pause_ns, patience_ns)).await.map(drop)
}

/// A healed member must hand out a backup in the end. Only a slow network, or a change of its process or its leader, excuses it.
async fn back_up_at_last(errand: &mut Errand, process: &Process) -> Option<Restored> {
    let is_etcd = errand.random.chance(600);
    loop {
        if let Some(restored) = Box::pin(back_up_as(errand, is_etcd, 0, READ_NS_MAX)).await {
            return Some(restored);
        }
        let network = &errand.context().scenario.network;
        if network.bandwidth > 0 || network.loss_per_mille > 0 || errand.steady(process).is_none() {
            return None;
        }
        errand.sleep(SECOND).await;
    }
}

/// A backup whose client waits while a race holds it.
pub(super) async fn patient(mut errand: Errand, is_etcd: bool) -> Option<()> {
    Box::pin(back_up_as(&mut errand, is_etcd, 0, 10 * READ_NS_MAX)).await.map(drop)
}

/// Reads a backup with a pause after each part, restores it, and claims that it is right.
async fn back_up_as(errand: &mut Errand, is_etcd: bool, pause_ns: u64, patience_ns: u64) -> Option<Restored> {
    let (oldest, process) = (errand.committed(), errand.process());
    errand.timeout_ns = READ_NS_MAX.max(patience_ns);
    let file = tokio::select! {
        biased;
        file = async { if is_etcd { read_etcd(errand, pause_ns).await } else { read_native(errand, pause_ns).await } } => file?,
        () = errand.sleep(patience_ns) => return None,
    };
    let format = if is_etcd { "etcd's format" } else { "the native format" };
    errand.note(&format!("has a backup of {} bytes in {format}", file.len()));
    let restored = restore(&file, is_etcd);
    let (restored, found) =
        restored.map_err(|error| errand.fail(RULE, &format!("a backup in {format}: {error}"))).ok()?;
    let state = &restored.state;
    // Without a majority, a member saves what it has.
    errand.require(RULE, state.revision >= oldest || errand.steady(&process).is_none(), || {
        format!("a backup in {format} ends at revision {}, but {oldest} was committed before", state.revision)
    });
    errand.claim(RULE, state.revision, |model| {
        let compared = compare(model, state, found);
        compared.map_err(|difference| {
            difference.of(format_args!("a backup in {format}, compacted at {}", state.compacted))
        })
    });
    Some(restored)
}

async fn read_etcd(errand: &Errand, pause_ns: u64) -> Option<Vec<u8>> {
    let mut client = MaintenanceClient::new(errand.channel());
    let reading = async {
        let (mut parts, mut file, mut remaining) =
            (client.snapshot(SnapshotRequest {}).await?.into_inner(), Vec::new(), None);
        while let Some(part) = parts.message().await? {
            let before = remaining.replace(part.remaining_bytes);
            errand.require(
                RULE,
                before.is_none_or(|before| before == part.remaining_bytes + part.blob.len() as u64),
                || {
                    format!(
                        "{before:?} bytes of a backup remain, then {} come, and {} remain",
                        part.blob.len(),
                        part.remaining_bytes
                    )
                },
            );
            file.extend(part.blob);
            errand.step("a part of a backup").await;
            errand.sleep(pause_ns).await;
        }
        errand.require(RULE, remaining == Some(0), || {
            format!("a backup ends while {remaining:?} bytes remain")
        });
        Ok(Response::new(file))
    };
    let read = grpc::within(errand.context(), errand.timeout_ns, Box::pin(reading)).await;
    // The member's disk may fail, or it may have no leader and writes that it has not applied.
    read.inspect_err(|status| {
        errand.failed(
            "Snapshot",
            if status.code() == Code::Internal { &[""] } else { &["run `raftkv recover`"] },
            status,
        )
    })
    .ok()
}

async fn read_native(errand: &Errand, pause_ns: u64) -> Option<Vec<u8>> {
    let client = connect(errand.context(), errand.client, vec![format!("n{}:client", errand.node)]);
    let note = |error: &ClientError| errand.note(&format!("the native backup fails: {error}"));
    let mut frames =
        Box::pin(client.backup(Duration::from_nanos(READ_NS_MAX))).await.inspect_err(note).ok()?;
    let mut file = Vec::new();
    while let Some(frame) = Box::pin(frames.next()).await.inspect_err(note).ok()? {
        file.extend(frame);
        errand.step("a frame of a backup").await;
        errand.sleep(pause_ns).await;
    }
    Some(file)
}

/// Restores a file as an operator does, and reads the versions in the result.
fn restore(file: &[u8], is_etcd: bool) -> Result<(Restored, Vec<KeyValue>), Box<dyn Error>> {
    let (disk, path, dir): (SharedDisk, _, _) =
        (Arc::new(SimDisk::new(0)), Path::new(FILE), Path::new(DATA_DIR));
    disk.open(path, OpenMode::CreateNew)?.write_at(file, 0)?;
    if etcd::database::is_database(&disk, path) != is_etcd {
        return Err("it is taken for the other format".into());
    }
    let (inspected, (summary, _)) = match is_etcd {
        true => (etcd::database::inspect(&disk, path)?, etcd::database::restore(&disk, path, dir, 0)?),
        false => (backup::inspect(&disk, path)?, backup::restore(&disk, path, dir, 0)?),
    };
    let snapshots = SnapshotDir::open(Arc::clone(&disk), &restore_dir(dir), NO_CLUSTER)?;
    let (state, versions) =
        backup::read(snapshots.reader(&snapshots.newest().ok_or("nothing is restored")?)?)?;
    let versions = versions.map(|version| Ok(version?.kv)).collect::<Result<Vec<_>, Box<dyn Error>>>()?;
    let newest: BTreeMap<_, _> = versions.iter().map(|version| (&version.key, version.version)).collect();
    let keys = newest.values().filter(|version| **version > 0).count();
    let counted = (state.revision, keys as u64, versions.len() as u64, state.leases.len() as u64);
    if inspected != summary || counted != (summary.revision, summary.keys, summary.versions, summary.leases) {
        return Err(
            format!("it is described as {inspected:?} and as {summary:?}, but has {counted:?}").into()
        );
    }
    Ok((Restored { disk, state }, versions))
}

/// A backup must have every change from its compaction on, and the pairs that existed then. It may have older versions.
fn compare(model: &Replay, state: &State, mut found: Vec<KeyValue>) -> Result<(), Difference> {
    model.check_backup(state)?;
    let all = KeyRange::Prefix("".into());
    let oldest =
        model.pairs(&all, state.compacted).into_iter().filter(|pair| pair.mod_revision < state.compacted);
    let changes = model.events(state.compacted..=state.revision).map(|event| event.kv);
    let mut expected: Vec<KeyValue> = oldest.chain(changes).collect();

    // Of the older versions, the last one of each key counts.
    let older = found.extract_if(.., |pair| pair.mod_revision < state.compacted);
    let mut older: BTreeMap<_, KeyValue> = older.map(|pair| (pair.key.clone(), pair)).collect();
    older.retain(|key, pair| {
        pair.version > 0 && !found.iter().any(|it| it.key == *key && it.mod_revision == state.compacted)
    });
    found.extend(older.into_values());
    for pairs in [&mut found, &mut expected] {
        pairs.sort_by(|a, b| (a.mod_revision, &a.key).cmp(&(b.mod_revision, &b.key)));
    }
    same(&found, &expected)
}

/// The users and roles, as a backup must keep them.
pub fn describe_users(auth: &Auth) -> String {
    let users = auth
        .users()
        .iter()
        .map(|(name, user)| (name, user.password().filter(|it| !it.is_empty()), user.roles()));
    format!("enabled: {}, {:?}, {:?}", auth.is_enabled(), users.collect::<Vec<_>>(), auth.roles())
}

/// Backs up the healed cluster, compares its leases and users too, and starts a cluster of one node from the backup.
pub(super) async fn restore_and_start(errand: &mut Errand) -> Option<()> {
    let (lease, process) = (leases::grant(errand, LONG_TTL).await?, errand.process());
    let before = errand.inspect(&process, |view| view.reader.auth())?;
    let Restored { disk, state } = Box::pin(back_up_at_last(errand, &process)).await?;
    if errand.steady(&process).is_some()
        && errand.inspect(&process, |view| view.reader.auth().revision()) == Some(before.revision())
    {
        let ttl_ms =
            state.leases.iter().find(|(id, _)| id.get() == lease.cast_unsigned()).map(|(_, ttl_ms)| *ttl_ms);
        errand.require(RULE, ttl_ms == Some(LONG_TTL.unsigned_abs() * 1_000), || {
            format!("lease {lease:x} has {ttl_ms:?} ms in a backup")
        });
        let (found, expected) = (describe_users(&state.auth), describe_users(&before));
        errand.require(RULE, found == expected, || {
            format!("a backup has the users {found} instead of {expected}")
        });
    }
    errand.shared.state.lock().step = "a node that starts from a backup";
    let node = Box::pin(start(errand, disk)).await;
    let node = node
        .map_err(|error| errand.fail(RULE, &format!("a node does not start from a backup: {error}")))
        .ok()?;
    while node.raft().read_index().await.is_err() {
        errand.sleep(20 * MILLISECOND).await;
    }
    for revision in [state.compacted.max(1), state.revision] {
        let all = KeyRange::Prefix("".into());
        let found = node.reader().range(&Range { revision: Some(revision), ..Range::of(all.clone()) });

        errand.claim(RULE, revision, |model| {
            same(&found.map_err(|error| error.to_string())?.kvs, &model.pairs(&all, revision))
                .map_err(|difference| difference.of("a node that has started from a backup"))
        });
    }
    Box::pin(node.shutdown()).await;
    Some(())
}

/// Starts a node on the client's machine. It has no faults, and is not a part of the simulated cluster.
async fn start(errand: &Errand, disk: SharedDisk) -> Result<Node, kv::server::NodeError> {
    let (context, id) = (errand.context(), NodeId(1));
    let [peer, client] = ["peer", "client"].map(|port| format!("c1:{port}"));
    let members = BTreeMap::from([(
        id,
        Member { incarnation: 0, address: peer.clone(), context: client.clone().into() },
    )]);
    let mut raft = NodeOptions::new(Config::new(id), DATA_DIR.into(), peer, members);
    (raft.wal.segment_bytes, raft.space.ballast_bytes) = (16 << 10, 0);
    let kv = KvOptions::new(Path::new(DATA_DIR).join("store"), StoreKind::Memory(MemoryDisk::default()));
    let server = ServerOptions::new(id, client.clone(), BTreeMap::from([(id, client)]));
    let clock = Arc::new(SimClock::new(context.time.clone(), 0, 0));
    let net = Arc::new(context.network.of_host(usize::from(context.scenario.machines())));
    Node::start(NodeSetup { raft, kv, server }, Environment { clock, net, disk, blocking: Arc::new(Tasks) })
        .await
}

/// Workers whose jobs take no time.
struct Tasks;

struct TaskWorker(mpsc::UnboundedSender<Job>);

impl Blocking for Tasks {
    fn worker(&self, _: &'static str) -> Arc<dyn Worker> {
        let (jobs, mut queue) = mpsc::unbounded_channel::<Job>();
        tokio::spawn(async move {
            while let Some(job) = queue.recv().await {
                job();
            }
        });
        Arc::new(TaskWorker(jobs))
    }
}

impl Worker for TaskWorker {
    fn submit(&self, job: Job) {
        // The task ends only with the run.
        let _ = self.0.send(job);
    }
}
