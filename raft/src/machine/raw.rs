//! A member without the type parameter: commands, responses and states are encoded or boxed.
//!
//! [`Node`](super::Node) is a thin layer over this, so a program compiles the node only once. The simulator uses it to run
//! two programs in one cluster. It is not a stable interface.

mod keyed;

use std::borrow::Cow;
use std::io;
use std::path::PathBuf;
use std::pin::pin;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use super::calls::{Calls, PAUSE, timed_out, unless};
pub use super::encoding::{Misfit, UnknownFields};
use super::healing::NAMING;
use super::keys::{KEY_BYTES_MAX, KeyError};
use super::life::Life;
pub use super::life::{Known, Parts, WallClock};
use super::metrics::{CallCounters, Metrics};
pub use super::recovery::{Kept, MachineDir, RawRecovery, Rebuilding};
pub use super::replica::RawObserver;
pub use super::state::AppliedCommand;
pub use super::versions::{ApplyError, Instance, Version, Versions};
use super::wire::Reply;
use super::{backup, switch};
use crate::blocking::run_on;
use crate::clock::{BoxFuture, sleep, timeout, unix_ms};
use crate::core::{LogId, Reason, RequestError, SplitMix64};
use crate::node::{Environment, RaftHandle, StopReason};
use crate::supervisor::{HealingError, role_obstacle};
use crate::why::{Report, with_names};

/// A running member. Clones refer to the same one.
#[derive(Clone)]
pub struct RawNode {
    life: Arc<Life>,
    counters: Arc<CallCounters>,
    environment: Environment,
    /// Held while a backup is being written.
    backup_turn: Arc<Mutex<()>>,
}

impl RawNode {
    /// Starts a member.
    pub fn start(known: Known, mut parts: Parts) -> BoxFuture<'static, Result<Self, HealingError>> {
        parts.environment.blocking = Arc::new(crate::blocking::LargeStacks(parts.environment.blocking));
        Box::pin(async move {
            let environment = parts.environment.clone();
            let life = Life::begin(known, parts).await?;
            Ok(Self { life, counters: Arc::default(), environment, backup_turn: Arc::default() })
        })
    }

    /// Those of the newest member.
    pub(super) fn calls(&self) -> &Arc<Calls> {
        self.life.calls()
    }

    /// The same, but if that has stopped and another one may follow it, waits for that as long as for a call.
    pub(super) async fn running(&self) -> &Arc<Calls> {
        let calls = self.calls();
        timeout(&*calls.clock, calls.timeout, self.life.running()).await.unwrap_or(calls)
    }

    /// Applies a command of the program's newest version, and returns a response of that version.
    ///
    /// # Errors
    /// See [`Node::call`](super::Node::call).
    pub async fn call(&self, command: &[u8]) -> Result<Vec<u8>, RequestError> {
        self.call_checked(self.check(command)).await
    }

    /// The same with an idempotency key.
    ///
    /// # Errors
    /// See [`Node::call_with_key`](super::Node::call_with_key).
    pub async fn call_with_key(&self, key: &str, command: &[u8]) -> Result<Vec<u8>, KeyError> {
        self.call_checked_with_key(key, self.check(command)).await
    }

    /// [`Machine::KEY_LIFETIME`](super::Machine::KEY_LIFETIME) of the program.
    #[must_use]
    pub fn key_lifetime(&self) -> Duration {
        Duration::from_millis(self.calls().shared.versions.key_limits.lifetime_ms)
    }

    /// In the log, a command that cannot be read would stop all members.
    fn check(&self, command: &[u8]) -> Result<Vec<u8>, Reason> {
        match self.calls().shared.versions.newest().read_command(command) {
            Ok(_) => Ok(command.to_vec()),
            Err(misfit) => Err(Reason::Encoding(misfit.to_string())),
        }
    }

    /// The same as [`call`](Self::call) for a command that is known to be readable, or the reason why it is not.
    pub(super) async fn call_checked(
        &self,
        command: Result<Vec<u8>, Reason>,
    ) -> Result<Vec<u8>, RequestError> {
        let sent = AtomicBool::new(false);
        let call = async {
            let command = command?;
            Self::call_any_version(self.life.running().await, &command, &sent).await
        };
        self.timed(&sent, pin!(call)).await
    }

    pub(super) async fn call_checked_with_key(
        &self,
        key: &str,
        command: Result<Vec<u8>, Reason>,
    ) -> Result<Vec<u8>, KeyError> {
        if key.is_empty() || key.len() > KEY_BYTES_MAX {
            return Err(KeyError::Invalid);
        }
        let sent = AtomicBool::new(false);
        let call = async {
            let command = command?;
            keyed::call(self.life.running().await, key, &command, &sent).await
        };
        self.timed(&sent, pin!(call)).await?
    }

    /// Runs a call within the timeout, and counts it.
    async fn timed<T>(
        &self,
        sent: &AtomicBool,
        call: impl Future<Output = Result<T, RequestError>>,
    ) -> Result<T, RequestError> {
        let Calls { clock, timeout: within, .. } = &**self.calls();
        let began = clock.now();
        let result = timeout(&**clock, *within, call).await;
        let result = result.unwrap_or_else(|_| Err(unless(sent, timed_out(*within))));
        self.counters.count(&result, clock.now().since(began));
        result
    }

    async fn call_any_version(
        calls: &Arc<Calls>,
        command: &[u8],
        sent: &AtomicBool,
    ) -> Result<Vec<u8>, RequestError> {
        loop {
            let (version, command) = Self::in_current_version(calls, command).await?;
            if let Some(response) = calls.call(version, &command, sent).await? {
                let response = calls.shared.versions.upgrade_response(version, &response);
                return response.map_err(|error| RequestError::Unknown(Reason::Encoding(error)));
            }
            calls.catch_up().await?;
        }
    }

    /// The version of the state, and the command in it.
    async fn in_current_version<'a>(
        calls: &Arc<Calls>,
        command: &'a [u8],
    ) -> Result<(u32, Cow<'a, [u8]>), Reason> {
        match calls.shared.versions.newest().number() {
            newest if newest == calls.shared.version().unwrap_or(1) => Ok((newest, Cow::Borrowed(command))),
            _ => Box::pin(Self::translate(calls, command)).await,
        }
    }

    async fn translate<'a>(calls: &Arc<Calls>, command: &'a [u8]) -> Result<(u32, Cow<'a, [u8]>), Reason> {
        let Calls { shared, .. } = &**calls;
        let (newest, mut is_current) = (shared.versions.newest().number(), false);
        loop {
            let version = match shared.version() {
                None if is_current && switch::begin(calls).await? => Some(1),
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
            calls.catch_up().await?;
            is_current = true;
        }
    }

    /// Waits until this member has applied everything that was committed before the call.
    ///
    /// # Errors
    /// No majority confirmed that in time.
    pub async fn catch_up(&self) -> Result<(), Reason> {
        self.running().await.catch_up().await
    }

    /// Reads the state in the program's newest version.
    pub fn read<T>(&self, read: impl FnOnce(LogId, &Instance) -> T) -> T {
        let live = self.calls().shared.live();
        read(live.state.applied.last, self.calls().shared.newest(&live))
    }

    /// The same, with the last entry as users see it.
    pub(super) fn read_visible<T>(&self, read: impl FnOnce(LogId, &Instance) -> T) -> T {
        let live = self.calls().shared.live();
        read(live.state.visible_id(live.state.applied.last), self.calls().shared.newest(&live))
    }

    /// Reads the state in its own version; `None` before the first command.
    pub fn read_unconverted<T>(&self, read: impl FnOnce(LogId, Option<&Instance>) -> T) -> T {
        let state = &self.calls().shared.live().state;
        read(state.applied.last, state.version().map(|_| &state.machine))
    }

    /// The node's consensus.
    #[must_use]
    pub fn raft(&self) -> &RaftHandle<Reply> {
        &self.calls().raft
    }

    /// See [`Node::while_leading`](super::Node::while_leading).
    pub async fn while_leading<F: Future<Output = ()>>(&self, mut work: impl FnMut() -> F) {
        loop {
            let calls = self.life.running().await;
            if calls.has_stopped() && self.life.has_ended() {
                return;
            }
            calls.while_leading(&mut work).await;
        }
    }

    /// See [`Node::ready`](super::Node::ready).
    ///
    /// # Errors
    /// The node has stopped.
    pub async fn ready(&self) -> Result<(), Reason> {
        while !self.life.has_ended() {
            let calls = self.life.running().await;
            let votes = || {
                let membership = calls.raft.membership().borrow().clone();
                role_obstacle(calls.raft.id(), Some(&membership)).is_none()
                    && calls.voter_target.obstacle(&membership.configuration).is_none()
            };
            // Catching up may bring another configuration.
            if votes() && calls.catch_up().await.is_ok() && votes() {
                return Ok(());
            }
            sleep(&*calls.clock, PAUSE).await;
        }
        Err(Reason::Stopped)
    }

    /// See [`Node::why`](super::Node::why). `unix_ms` is the current time.
    pub async fn why(&self, unix_ms: u64) -> Report {
        let (mut report, membership) =
            (self.raft().why(unix_ms).await, self.raft().membership().borrow().clone());
        let members = membership.configuration.nodes.iter();
        let names: Vec<_> = members.map(|(id, member)| (*id, (NAMING.read)(&member.context))).collect();
        for explanation in &mut report.explanations {
            for sentence in explanation.evidence.iter_mut().chain([&mut explanation.summary]) {
                *sentence = with_names(sentence, &names);
            }
        }
        report
    }

    /// Stops the node, and waits until it has stopped.
    pub async fn shutdown(&self) -> Arc<StopReason> {
        self.life.ask_to_stop();
        self.stopped().await
    }

    /// Waits until the node has stopped for good.
    pub async fn stopped(&self) -> Arc<StopReason> {
        self.life.ended().await
    }

    pub(super) fn healing_error(&self) -> Option<&HealingError> {
        self.life.failure.get()
    }

    pub(super) async fn metrics(&self) -> Option<Metrics> {
        Some(Metrics::new(&self.raft().status().await?, &self.calls().shared, &self.counters))
    }

    pub(super) async fn backup(&self, path: PathBuf) -> io::Result<LogId> {
        self.catch_up().await.map_err(io::Error::other)?;
        let applied = self.read_unconverted(|last, _| last.index);
        let file = self.raft().snapshot_from(applied).await.map_err(io::Error::other)?;
        let (raft, disk) = (self.raft().clone(), Arc::clone(&self.environment.disk));
        let partial = backup::Partial {
            owner: SplitMix64::derived(raft.cluster().unwrap_or(0) as u64, raft.id().0).next_u64(),
            began_seconds: unix_ms(self.calls().clock.calendar_time()) / 1_000,
            process: self.calls().process,
        };
        let turn = Arc::clone(&self.backup_turn);
        let save = move || {
            let _turn = turn.lock().unwrap_or_else(PoisonError::into_inner);
            backup::save(&disk, partial, raft.snapshot_frames(&file)?, &path).map(|()| file.meta.last)
        };
        let saved = run_on(&*self.environment.blocking.worker("snapshot"), save).await;
        let last = saved.unwrap_or_else(|| Err(io::Error::other(Reason::Stopped)))?;
        Ok(self.calls().shared.live().state.visible_id(last))
    }
}
