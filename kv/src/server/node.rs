//! A whole node: starts and stops storage, consensus, state machine and server in order.

use std::io;
use std::path::Path;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use futures_util::FutureExt;
use raft::datadir;
use raft::disk::SharedDisk;
use raft::identity::Identity;
use raft::internal::VoterTarget;
use raft::node::{Environment, NodeOptions, RaftHandle, StartError, StopReason};
use raft::snapshot::{self, restore_dir};
use raft::state_machine::{StateMachine, StateMachineError};

use tokio::sync::mpsc;

use crate::client::Consistency;
use crate::command::{Caller, Response};
use crate::migration;
use crate::state_machine::mark::check_formats;
use crate::state_machine::{KvOptions, KvReader, KvStateMachine};
use crate::version::ClusterVersion;
use crate::watch::WatchHub;
use crate::wire::Contact;

use super::service::upgrade;
use super::tasks::{rights_gate, time_marks};
use super::{Api, ENCODING_BYTES, Server, ServerOptions, UpgradeError};

/// How many streams of other members may wait to be served.
const STREAMS_WAITING_MAX: usize = 16;
/// The same for their calls.
const CALLS_WAITING_MAX: usize = 16;
/// The pause before [`Node::ready`] looks again.
const READY_PAUSE: Duration = Duration::from_millis(50);

/// The options of a [`Node`].
#[derive(Clone)]
pub struct NodeSetup {
    /// Consensus, log and peers. [`Node::start`] raises the limit on commands if the server's request limit needs it.
    pub raft: NodeOptions,
    /// The state machine.
    pub kv: KvOptions,
    /// The server for clients.
    pub server: ServerOptions,
}

/// Why a node did not start. The message is one line for the operator.
#[derive(Debug, thiserror::Error)]
pub enum NodeError {
    /// The node cannot listen on the client address.
    #[error("cannot listen for clients on {address}: {source}; choose another port, or stop what uses it")]
    Listen {
        /// The address.
        address: String,
        /// The cause.
        source: io::Error,
    },
    /// Consensus or storage did not start.
    #[error(transparent)]
    Start(#[from] StartError),
}

/// A running node. Dropping it closes only the server. Call [`shutdown`](Self::shutdown) to stop the whole node.
pub struct Node {
    raft: RaftHandle<Response>,
    reader: KvReader,
    watches: WatchHub,
    lost_store: Option<String>,
    pub(super) server: Server,
}

impl Node {
    /// Starts a node. It listens for clients at once, and returns when the node is running. The first start waits until
    /// the cluster has formed. The first start on data of fc3e643 upgrades it, and waits for a majority of the members to
    /// do the same. Drop the future to cancel.
    ///
    /// # Errors
    /// See [`NodeError`].
    pub async fn start(setup: NodeSetup, environment: Environment) -> Result<Self, NodeError> {
        Self::start_up_to(ClusterVersion::NEWEST, setup, environment).await
    }

    /// Like [`start`](Self::start), but the node behaves as a release that supports only cluster versions up to `supported`.
    /// This is for testing upgrades.
    ///
    /// # Errors
    /// See [`NodeError`].
    pub async fn start_up_to(
        supported: ClusterVersion,
        setup: NodeSetup,
        environment: Environment,
    ) -> Result<Self, NodeError> {
        Self::start_with(supported, setup, environment, Arc::default()).await
    }

    pub(super) async fn start_with(
        supported: ClusterVersion,
        setup: NodeSetup,
        environment: Environment,
        voter_target: Arc<VoterTarget>,
    ) -> Result<Self, NodeError> {
        let NodeSetup { raft: mut options, kv, mut server } = setup;
        assert!(options.core.id == server.id, "server of {}, node {}", server.id, options.core.id);
        let command_bytes = server.requests.request_bytes_max + 2 * ENCODING_BYTES;
        options.command_bytes_max = options.command_bytes_max.max(command_bytes as u64);

        server.silent_ticks_max = options.core.election_timeout_ticks;
        let election_timeout = options.tick.saturating_mul(options.core.election_timeout_ticks);
        server.peers = options.addresses();
        let own = options.members.get(&server.id).filter(|_| !options.overrides).map(Contact::of);

        let beginning = check_data_dir(&environment.disk, &options, &kv, supported)?;
        let address = server.listen.clone();
        let server = Server::listen(server, &environment)
            .await
            .map_err(|source| NodeError::Listen { address, source })?;
        server.service.voter_target.get_or_init(|| Arc::clone(&voter_target));
        server.service.local.is_joiner.get_or_init(|| beginning == Beginning::Joins);
        server.service.local.listed.get_or_init(|| options.members.clone());
        server.service.local.free_low_bytes.get_or_init(|| options.space.low_bytes);
        options.observer = Some(server.service.usage.pipeline.observer(options.observer.take()));
        let opened = Arc::new(Mutex::new(None));
        let (slot, disk) = (Arc::clone(&opened), Arc::clone(&environment.disk));
        let migrated = kv.clone();
        let data_dir = options.data_dir.clone();
        server.service.local.snapshots.get_or_init(|| data_dir.join(datadir::SNAPSHOTS));
        let scrub_bytes_per_second = options.scrub_bytes_per_second;
        let open = move || {
            let mut slot = slot.lock().unwrap_or_else(PoisonError::into_inner);
            open_state_machine(supported, &disk, &data_dir, kv, &mut slot)
        };
        // Only front ends pass requests on to other members.
        let streams = server.has_front_end().then(|| {
            let (member_streams, streams) = mpsc::channel(STREAMS_WAITING_MAX);
            options.member_streams = Some(member_streams);
            streams
        });
        let (calls_in, calls) = mpsc::channel(CALLS_WAITING_MAX);
        let other_requests = options.requests.replace(calls_in);
        let raft =
            migration::start(options, environment, &voter_target.election_hold, migrated, open).await?;
        let Some(OpenedStore { reader, lost_store, had_joined }) =
            opened.lock().unwrap_or_else(PoisonError::into_inner).take()
        else {
            panic!("the node is running, but its state machine was never opened")
        };
        let watches = server.attach_with(raft.clone(), reader.clone(), election_timeout, had_joined);
        if let Some(streams) = streams {
            server.serve_members(streams, own);
        }
        let answers = upgrade::answer_calls(Arc::downgrade(&server.service), calls, other_requests);
        let local = Arc::downgrade(&server.service.local);
        let repairs = crate::repair::task::run(local, reader.value_files().0, scrub_bytes_per_second);
        raft::internal::spawn(async {
            // Both end with the node, which closes the calls.
            tokio::select! {
                biased;
                () = answers => {}
                () = repairs.then(|()| std::future::pending()) => {}
            }
        });
        if beginning == Beginning::Founds {
            raft::internal::spawn(upgrade::begin_at_newest(Arc::clone(&server.service)));
        }
        Ok(Self { raft, reader, watches, lost_store, server })
    }

    /// Raises the [cluster version](crate::version) to the newest that this release supports, and returns it. Afterwards no
    /// member can go back to an older release. Works on any member, and does nothing if the cluster has that version.
    ///
    /// # Errors
    /// See [`UpgradeError`].
    pub fn finish_upgrade(&self) -> impl Future<Output = Result<ClusterVersion, UpgradeError>> + use<> {
        let service = Arc::clone(&self.server.service);
        async move { service.finish_upgrade(&Caller::Cluster).await }
    }

    /// The budget for the memory that clients make this node hold.
    #[must_use]
    pub fn memory(&self) -> &Arc<super::memory::Memory> {
        &self.server.service.memory
    }

    /// Tells the node about the backups that its program saves, for [`Monitor::overview`](super::Monitor::overview). Only the first call
    /// counts.
    pub fn set_backup_state(&self, read: impl Fn() -> super::BackupState + Send + Sync + 'static) {
        let _ = self.server.service.backup_state.set(Box::new(read));
    }

    /// Names the zone of this member: the members that may fail together, such as those of one site. It only informs operators. Only the first
    /// call counts. [`RaftHandle::set_priority`] decides where the leader is.
    pub fn set_zone(&self, zone: String) {
        let _ = self.server.service.zone.set(zone);
    }

    /// Gives the node a wall clock, in milliseconds since 1970. With it, revisions get an [approximate time](crate::timeline)
    /// while this node leads. Only the first call counts.
    pub fn set_wall_clock(&self, unix_ms: impl Fn() -> u64 + Send + Sync + 'static) {
        let local = &self.server.service.local;
        if local.wall_clock.set(Box::new(unix_ms)).is_ok() {
            raft::internal::spawn(time_marks::run(Arc::downgrade(local)));
        }
    }

    /// Completes when this member votes, no change of the voters is under way, and it has applied all that its cluster had committed a moment ago.
    /// With self-healing, it also waits until three members vote, or all listed ones if those are fewer. A member that has moved first
    /// tries to record its new address.
    pub async fn ready(&self) {
        self.caught_up(|api| api.monitor().role_obstacle().is_none()).await;
    }

    /// Like [`ready`](Self::ready), but a learner that waits for an operator's promotion need not vote, and the other listed members
    /// need not have joined. The operator may be waiting for this start before the promotion, or before starting them.
    pub async fn started(&self) {
        let has_role = |api: &Api| {
            let votes_or_waits = api.service.vote_obstacle().is_none() || api.service.awaits_promotion();
            votes_or_waits && api.service.move_obstacle().is_none()
        };
        self.caught_up(has_role).await;
    }

    async fn caught_up(&self, has_role: fn(&Api) -> bool) {
        let (service, api) = (&self.server.service, Api::new(&self.server.service));
        while !has_role(&api) || service.confirm(Consistency::Linearizable, READY_PAUSE).await.is_err() {
            api.sleep(READY_PAUSE).await;
        }
    }

    /// Why the store could not be used at the start, if it was lost. The node rebuilds it, but somebody should check the disk.
    #[must_use]
    pub fn lost_store(&self) -> Option<&str> {
        self.lost_store.as_deref()
    }

    /// The handle to the node's consensus.
    #[must_use]
    pub fn raft(&self) -> &RaftHandle<Response> {
        &self.raft
    }

    /// Reads the node's state directly, without consensus.
    #[must_use]
    pub fn reader(&self) -> &KvReader {
        &self.reader
    }

    /// The address on which the node listens for clients.
    #[must_use]
    pub fn client_address(&self) -> &str {
        self.server.address()
    }

    /// The watches on this node.
    #[must_use]
    pub fn watches(&self) -> &WatchHub {
        &self.watches
    }

    /// Waits until the node stops by itself, and returns the reason. A failed read of the store stops it (rule 2).
    pub async fn stopped(&self) -> Arc<StopReason> {
        tokio::select! {
            biased;
            reason = self.raft.stopped() => reason,
            reason = self.server.failed() => {
                self.raft.journal().note_failure(&reason);
                self.raft.shutdown().await;
                Arc::new(StopReason::Failed(format!("{reason}; the node stops: check the disk and start it again")))
            }
        }
    }

    /// Stops the node. It transfers the leadership, refuses new requests, waits for running requests for a bounded
    /// time, and closes the log.
    pub async fn shutdown(self) -> Arc<StopReason> {
        self.raft.journal().note_shutdown();
        // Transfer first, so that refused clients find a new leader. The node stops even if the transfer fails, or if
        // it is not the leader.
        let local = &self.server.service.local;
        let patience = local.node().map_or(Duration::ZERO, |node| node.election_timeout.saturating_mul(2));
        let _ = raft::clock::timeout(&*local.clock, patience, self.raft.transfer_leadership(None)).await;
        self.server.shutdown().await;
        self.raft.shutdown().await
    }
}

/// What a start learns when it opens the state machine.
struct OpenedStore {
    reader: KvReader,
    /// Why the store was lost, if it was.
    lost_store: Option<String>,
    had_joined: bool,
}

/// Opens the state machine, and fills `slot`. A start that is repeated finds its last attempt there, whose store must be closed first.
fn open_state_machine(
    supported: ClusterVersion,
    disk: &SharedDisk,
    data_dir: &Path,
    options: KvOptions,
    slot: &mut Option<OpenedStore>,
) -> Result<KvStateMachine, StateMachineError> {
    let lost_before = slot.take().and_then(|opened| opened.lost_store);
    let (mut machine, reader) = KvStateMachine::open_up_to(supported, Arc::clone(disk), options)?;
    let identity = raft::identity::load(&**disk, data_dir).ok().flatten();
    let had_joined = identity.as_ref().is_some_and(|identity| had_joined(&machine, identity));
    if let Some(record) = identity.and_then(|identity| identity.cluster) {
        machine.default_to_configuration(record.configuration());
    }
    machine.expect_repairs();
    let lost_store = machine.lost().map(str::to_owned).or(lost_before);
    *slot = Some(OpenedStore { reader, lost_store, had_joined });
    Ok(machine)
}

/// Whether the member has formed its cluster, or its state is from after it joined.
fn had_joined(machine: &KvStateMachine, identity: &Identity) -> bool {
    let id = identity.member;
    identity.cluster.as_ref().is_some_and(|record| record.members.contains_key(&id))
        || machine.applied().configuration.is_some_and(|applied| rights_gate::has_joined(&applied, id))
}

/// How a node comes by its cluster.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Beginning {
    /// It forms a new cluster from nothing.
    Founds,
    /// It has no log, and waits to be added.
    Joins,
    /// It has a log, or a restored or recovered state. That has its version already, and a recovery must not close the way back.
    Continues,
}

/// Refuses a data directory that a newer release wrote, before any file changes.
/// This blocks for a few small reads, while nothing else of the node runs.
fn check_data_dir(
    disk: &SharedDisk,
    options: &NodeOptions,
    kv: &KvOptions,
    supported: ClusterVersion,
) -> Result<Beginning, StartError> {
    let dir = &options.data_dir;
    for snapshots in [dir.join(datadir::SNAPSHOTS), restore_dir(dir)] {
        check_formats(disk, &kv.dir, &snapshots, supported)
            .map_err(|error| StartError::StateMachine(error.into()))?;
    }
    let has_log = migration::has_log(disk, dir);
    let has_log = has_log.map_err(|source| StartError::DataDir { path: dir.clone(), source })?;
    // The start reports a directory that cannot be listed.
    let has_state = snapshot::files(disk, &restore_dir(dir)).is_ok_and(|files| !files.is_empty());
    Ok(if has_log {
        Beginning::Continues
    } else if options.join {
        Beginning::Joins
    } else if has_state && !raft::mutant!("recover-raises-version") {
        Beginning::Continues
    } else {
        Beginning::Founds
    })
}
