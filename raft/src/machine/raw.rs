//! A member without the type parameter: commands, responses and states are encoded or boxed.
//!
//! [`Node`](super::Node) is a thin layer over this, so a program compiles the node only once. The simulator uses it to run
//! two programs in one cluster. It is not a stable interface.

use std::borrow::Cow;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use tokio::sync::mpsc;

use super::calls::{Calls, timed_out, unless};
pub use super::encoding::{Misfit, UnknownFields};
use super::metrics::{CallCounters, Metrics};
use super::position::PositionFile;
pub use super::replica::RawObserver;
use super::replica::Replica;
use super::shared::Shared;
pub use super::state::AppliedCommand;
pub use super::versions::{ApplyError, Instance, Version, Versions};
use super::wire::Reply;
use super::{backup, switch};
use crate::blocking::run_on;
use crate::clock::{BoxFuture, timeout};
use crate::core::{LogId, Reason, RequestError, SplitMix64};
use crate::node::{Environment, NodeOptions, RaftHandle, StartError, start};
use crate::state_machine::StateMachineError;

/// How many requests of other members may wait for this node's task.
const REQUESTS_MAX: usize = 1024;

/// A running member. Clones refer to the same one.
#[derive(Clone)]
pub struct RawNode {
    pub(super) calls: Arc<Calls>,
    counters: Arc<CallCounters>,
    environment: Environment,
}

impl RawNode {
    /// Starts a member.
    #[must_use]
    pub fn start(
        versions: Arc<Versions>,
        mut options: NodeOptions,
        timeout: Duration,
        environment: Environment,
        observer: Option<Arc<dyn RawObserver>>,
    ) -> BoxFuture<'static, Result<Self, StartError>> {
        Box::pin(async move {
            let (sender, requests) = mpsc::channel(REQUESTS_MAX);
            options.requests = Some(sender);
            let clock = Arc::clone(&environment.clock);
            // The seed alone may be that of an earlier start, if the caller has set it. This process would then get the answers
            // to the calls of that one.
            let process = SplitMix64::derived(options.core.seed, clock.now().0).next_u64();
            let shared = Arc::new(Shared::new(versions));
            let (state, disk, dir) =
                (Arc::clone(&shared), Arc::clone(&environment.disk), options.data_dir.clone());
            let open = move || {
                let position = match PositionFile::open(disk.as_ref(), &dir) {
                    Ok(position) => Some(position),
                    Err(error) if error.kind() == io::ErrorKind::StorageFull => None,
                    Err(source) => {
                        return Err(StateMachineError {
                            context: "opening the file `applied`".to_owned(),
                            source,
                        });
                    }
                };
                Ok(Replica::new(state, observer, position))
            };
            let raft = start(options, environment.clone(), open).await?;
            let calls = Arc::new(Calls::new(raft, clock, process, shared, timeout));
            tokio::spawn(Arc::clone(&calls).serve(requests));
            if calls.shared.versions.newest().number() > 1 {
                tokio::spawn(switch::switch_when_ready(Arc::clone(&calls)));
            }
            Ok(Self { calls, counters: Arc::default(), environment })
        })
    }

    /// Applies a command of the program's newest version, and returns a response of that version.
    ///
    /// # Errors
    /// See [`Node::call`](super::Node::call).
    pub async fn call(&self, command: &[u8]) -> Result<Vec<u8>, RequestError> {
        let Calls { clock, timeout: within, .. } = &*self.calls;
        let (sent, began) = (AtomicBool::new(false), clock.now());
        let result = timeout(&**clock, *within, self.call_any_version(command, &sent)).await;
        let result = result.unwrap_or_else(|_| Err(unless(&sent, timed_out(*within))));
        self.counters.count(&result, clock.now().since(began));
        result
    }

    async fn call_any_version(&self, command: &[u8], sent: &AtomicBool) -> Result<Vec<u8>, RequestError> {
        let versions = &self.calls.shared.versions;
        // In the log, a command that cannot be read would stop all members.
        versions.newest().read_command(command).map_err(|misfit| Reason::Encoding(misfit.to_string()))?;
        loop {
            let (version, command) = match versions.newest().number() {
                newest if newest == self.calls.shared.version().unwrap_or(1) => {
                    (newest, Cow::Borrowed(command))
                }
                _ => Box::pin(self.translate(command)).await?,
            };
            if let Some(response) = self.calls.call(version, &command, sent).await? {
                let response = versions.upgrade_response(version, &response);
                return response.map_err(|error| RequestError::Unknown(Reason::Encoding(error)));
            }
            self.calls.catch_up().await?;
        }
    }

    /// The version of the state, and the command in it.
    async fn translate<'a>(&self, command: &'a [u8]) -> Result<(u32, Cow<'a, [u8]>), Reason> {
        let Calls { shared, .. } = &*self.calls;
        let (newest, mut is_current) = (shared.versions.newest().number(), false);
        loop {
            let version = match shared.version() {
                None if is_current && switch::begin(&self.calls).await? => Some(1),
                version => version,
            };
            match version.map(|version| (version, version < newest)) {
                Some((version, false)) => return Ok((version, command.into())),
                Some((version, true)) => match shared.versions.downgrade_command(command, version) {
                    Ok(old) => return Ok((version, old.into())),
                    Err(why) if is_current => {
                        return Err(Reason::Encoding(format!(
                            "the cluster is still at version {version}, which does not understand this command ({why}); \
                             call it again when all members run version {newest}"
                        )));
                    }
                    Err(_) => {}
                },
                None => {}
            }
            self.calls.catch_up().await?;
            is_current = true;
        }
    }

    /// Waits until this member has applied everything that was committed before the call.
    ///
    /// # Errors
    /// No majority confirmed that in time.
    pub async fn catch_up(&self) -> Result<(), Reason> {
        self.calls.catch_up().await
    }

    /// Reads the state in the program's newest version.
    pub fn read<T>(&self, read: impl FnOnce(LogId, &Instance) -> T) -> T {
        let live = self.calls.shared.live();
        read(live.state.applied.last, self.calls.shared.newest(&live))
    }

    /// Reads the state in its own version; `None` before the first command.
    pub fn read_unconverted<T>(&self, read: impl FnOnce(LogId, Option<&Instance>) -> T) -> T {
        let state = &self.calls.shared.live().state;
        read(state.applied.last, state.version().map(|_| &state.machine))
    }

    /// The node's consensus.
    #[must_use]
    pub fn raft(&self) -> &RaftHandle<Reply> {
        &self.calls.raft
    }

    pub(super) async fn metrics(&self) -> Option<Metrics> {
        Some(Metrics::new(&self.raft().status().await?, &self.calls.shared, &self.counters))
    }

    pub(super) async fn backup(&self, path: PathBuf) -> io::Result<LogId> {
        self.catch_up().await.map_err(io::Error::other)?;
        let applied = self.read_unconverted(|last, _| last.index);
        let file = self.raft().snapshot_from(applied).await.map_err(io::Error::other)?;
        let (raft, disk) = (self.raft().clone(), Arc::clone(&self.environment.disk));
        let save = move || backup::save(&disk, raft.snapshot_frames(&file)?, &path).map(|()| file.meta.last);
        let saved = run_on(&*self.environment.blocking.worker("snapshot"), save).await;
        saved.unwrap_or_else(|| Err(io::Error::other(Reason::Stopped)))
    }
}
