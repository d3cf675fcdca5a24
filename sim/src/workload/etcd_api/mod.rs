//! Clients of etcd's API, on any member.
//!
//! The seed decides which clients send their planned reads and writes to the KV service (`kv`), so the linearizability check
//! sees those. It also decides which planned operations start an *errand* in the background: a watch stream, a lease, a lock,
//! an election, a backup, an operator's questions, or a request that must be refused. An errand has the number of its operation,
//! and draws from that number's stream. So a plan that shrinks loses errands, and keeps the others as they were.
//!
//! Most answers say something about a revision. The errand states that as a claim, which the model verifies.

mod backups;
mod errand;
mod kv;
mod leases;
mod locks;
mod maintenance;
mod native;
mod refusals;
pub mod undo;
mod watches;

use std::sync::Arc;
use std::time::Duration;

use ::kv::server::AutoCompaction;
use madsim::task::JoinHandle;
use raft::clock::BoxFuture;

pub use self::backups::describe_users;
use self::errand::{Errand, MILLISECOND, SECOND, Shared};
pub use self::kv::KvChannel;
pub use self::maintenance::node_of;
use super::model::Model;
use crate::app::WorkloadSetup;
use crate::constants::draw;
use crate::context::RunContext;
use crate::random::Random;

/// How many of 1,000 runs have such clients.
const RUNS_PER_MILLE: u32 = 750;

/// How many errands run at the same time. Further ones are left out.
const ERRANDS_MAX: usize = 10;

/// The operation number of the errands at the end. It is higher than any number in a plan.
const LAST_NUMBER: u32 = 3_000_000;

/// The kinds of errands.
#[derive(Clone, Copy, Debug)]
pub enum Kind {
    Watch,
    Lease,
    Lock,
    Election,
    Backup,
    Maintenance,
    NativeMaintenance,
    Refusal,
    LargeRead,
    Undo,
    RangeStream,
    /// These two read all keys.
    WholeRange,
    WholeRangeStream,
    NativeBackup,
    EtcdBackup,
    Hashes,
    /// Waits for a lock, however long that takes.
    PatientLock,
}

/// The clients of one run. Clones share their state.
#[derive(Clone)]
pub struct EtcdClients {
    shared: Arc<Shared>,
    /// The kinds of errands in this run, each as often as its weight.
    kinds: Arc<[Kind]>,
}

/// Whether a run has clients of etcd's API.
pub fn is_used(context: &RunContext) -> bool {
    // Runs whose clocks drift too far are only meant to show stale reads.
    let is_safe = context.scenario.lease.is_none_or(|lease| !lease.exceeds_drift_max);
    context.has_etcd_api && is_safe && Random::stream(context.seed, "etcd clients").chance(RUNS_PER_MILLE)
}

/// How the nodes of a run compact their history.
pub fn auto_compaction(context: &RunContext) -> Option<AutoCompaction> {
    let mut random = Random::stream(context.seed, "auto compaction");
    let period = Duration::from_millis(*random.pick(&[500, 2_000]));
    let others =
        [AutoCompaction::Revisions(1), AutoCompaction::Revisions(20), AutoCompaction::Period(period / 5)];
    (is_used(context) && random.chance(300))
        .then(|| draw("auto_compaction", AutoCompaction::Period(period), &others))
}

impl EtcdClients {
    /// The clients of a run, if it has any.
    pub fn of(setup: &WorkloadSetup, model: &Model) -> Option<Self> {
        let mut random = Random::stream(setup.context.seed, "errands");
        let weights: [(Kind, &[usize]); 10] = [
            (Kind::Watch, &[2, 4, 8]),
            (Kind::Lease, &[0, 2, 4]),
            (Kind::Lock, &[0, 4, 10]),
            (Kind::Election, &[0, 4, 10]),
            (Kind::Backup, &[1, 3]),
            (Kind::Maintenance, &[0, 2, 4]),
            (Kind::NativeMaintenance, &[0, 2]),
            (Kind::Refusal, &[0, 2]),
            (Kind::LargeRead, &[0, 1]),
            (Kind::RangeStream, &[0, 0, 3]),
        ];
        let kinds = weights.into_iter().flat_map(|(kind, weights)| vec![kind; *random.pick(weights)]);
        let kinds =
            kinds.chain(vec![Kind::Undo; if undo::is_used(&setup.context) { 4 } else { 0 }]).collect();
        is_used(&setup.context).then(|| Self { shared: Arc::new(Shared::new(setup, model)), kinds })
    }

    /// The way of a client's planned operations, if it uses etcd's API for them.
    pub fn channel(&self, client: u16) -> Option<KvChannel> {
        let mut random = Random::stream(self.shared.setup.context.seed, &format!("etcd client {client}"));
        random.chance(400).then(|| KvChannel::new(&self.shared, client, random))
    }

    /// Starts the errand of a planned operation, if it has one.
    pub fn start_errand(&self, number: u32, client: u16) {
        let mut errand = Errand::new(&self.shared, number, client);
        let is_busy = self.shared.setup.context.scenario.workload.pause_ns < 40 * MILLISECOND;
        if !errand.random.chance(if is_busy { 60 } else { 120 }) || self.shared.errands() > ERRANDS_MAX {
            return;
        }
        let kind = *errand.random.pick(&self.kinds);
        Self::spawn(kind, errand);
    }

    /// Starts an errand that waits for its answers even while a race holds its request.
    /// It has no user. Its result is `None` if it has failed.
    pub fn start_patient_errand(&self, kind: Kind, number: u32, node: u8) -> Option<JoinHandle<Option<()>>> {
        let mut errand = Errand::new(&self.shared, number, 1);
        errand.node = node;
        errand.timeout_ns = 30 * SECOND;
        errand.is_anonymous = true;
        (self.shared.errands() <= ERRANDS_MAX).then(|| Self::spawn(kind, errand))
    }

    fn spawn(kind: Kind, mut errand: Errand) -> JoinHandle<Option<()>> {
        errand.note(&format!("begins an errand: {kind:?}"));
        let run: BoxFuture<'static, Option<()>> = match kind {
            Kind::Watch => Box::pin(watches::run(errand)),
            Kind::Lease => Box::pin(leases::run(errand)),
            Kind::Lock => Box::pin(locks::lock(errand)),
            Kind::Election => Box::pin(locks::election(errand)),
            Kind::Backup => Box::pin(backups::run(errand)),
            Kind::Maintenance => Box::pin(maintenance::run(errand)),
            Kind::NativeMaintenance => Box::pin(native::run(errand)),
            Kind::Refusal => Box::pin(refusals::run(errand)),
            Kind::LargeRead => Box::pin(kv::large_read(errand)),
            Kind::Undo => Box::pin(undo::run(errand)),
            Kind::RangeStream => {
                let prefix = *errand.random.pick(&["k", "k", "", "", "leased", "m/"]);
                Box::pin(kv::range_stream(errand, prefix))
            }
            Kind::NativeBackup => Box::pin(backups::patient(errand, false)),
            Kind::EtcdBackup => Box::pin(backups::patient(errand, true)),
            Kind::Hashes => Box::pin(async move { maintenance::hashes(&mut errand).await }),
            Kind::PatientLock => Box::pin(locks::patient_lock(errand)),
            Kind::WholeRange => Box::pin(kv::whole_range(errand)),
            Kind::WholeRangeStream => Box::pin(kv::range_stream(errand, "")),
        };
        tokio::spawn(run)
    }

    /// The steps after the faults. `members` are healed. Afterwards no lease is renewed.
    pub async fn last_steps(self, members: Vec<u8>) {
        let shared = &self.shared;
        let begin = |step: &'static str| shared.state.lock().step = step;
        begin("a write through etcd's API");
        shared.state.lock().members = members;
        let mut errand = Errand::new(shared, LAST_NUMBER, 1);
        errand.timeout_ns = 10 * SECOND;
        let revision = kv::last_write(&mut errand).await;
        begin("the end of all errands, and watch streams that report the last revision");
        shared.state.lock().last_revision = Some(revision);
        while shared.errands() > 1 {
            errand.sleep(20 * MILLISECOND).await;
        }
        if errand.random.chance(300) {
            begin("a lock");
            Box::pin(locks::abandoned_place(&mut errand)).await;
        }
        if errand.random.chance(150) {
            begin("an alarm");
            Box::pin(maintenance::alarm(&mut errand)).await;
        }
        if errand.random.chance(250) {
            begin("a member that gives it a backup");
            Box::pin(backups::restore_and_start(&mut errand)).await;
        }
        begin("the revocation of leases");
        while Box::pin(leases::revoke_long_ones(&mut errand)).await.is_none() {
            errand.move_on().await;
        }
    }

    /// What [`last_steps`](Self::last_steps) waits for: a reason without details, and the details.
    pub fn waits_for(&self) -> Option<(&'static str, String)> {
        let state = self.shared.state.lock();
        let streams = state.waiting.values().fold(String::new(), |text, line| text + "\n  " + line);
        // A report follows the first errand that is named.
        let details = if streams.is_empty() { format!(", in errand #{LAST_NUMBER}") } else { streams };
        Some(("a client of etcd's API gets no answer", format!("a client waits for {}{details}", state.step)))
    }
}
