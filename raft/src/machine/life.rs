//! Starts a member, and looks after it until it has stopped for good.
//!
//! With self-healing, a member that was removed or replaced by a recovery is followed by a new one in the same process. The new one has its
//! own [`Calls`], and takes over the readers of the state.

use std::io;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use tokio::sync::{Notify, mpsc};

use super::calls::Calls;
use super::healing::{Healing, NAMING};
use super::options::Options;
use super::position::PositionFile;
use super::recovery::MachineDir;
use super::replica::{RawObserver, Replica};
use super::shared::Shared;
use super::versions::Versions;
use super::{backup, switch, timers};
use crate::blocking::run_on;
use crate::core::SplitMix64;
use crate::identity;
use crate::internal::start_when_space_allows;
use crate::node::{Environment, NodeOptions, StartError, StopReason};
use crate::recovery;
use crate::state_machine::StateMachineError;
use crate::supervisor::{Guard, Healer, HealingError};

/// How many requests of other members may wait for this node's task.
const REQUESTS_MAX: usize = 1024;

/// Tells the milliseconds since 1970.
pub type WallClock = Arc<dyn Fn() -> u64 + Send + Sync>;

/// How a member is known.
pub enum Known {
    /// By a fixed id.
    ById(Options),
    /// By its name, with self-healing.
    ByName(Healing),
}

/// What a member needs beside its options.
#[derive(Clone)]
pub struct Parts {
    /// The user's type.
    pub versions: Arc<Versions>,
    /// Clock, network, disk and threads.
    pub environment: Environment,
    /// Sees each change of the state.
    pub observer: Option<Arc<dyn RawObserver>>,
    /// With one, the member keeps its journal in its data directory.
    pub wall_clock: Option<WallClock>,
}

/// The members that one call of `start` runs, one after the other.
pub(super) struct Life {
    first: Arc<Calls>,
    is_asked_to_stop: AtomicBool,
    ended: OnceLock<Arc<StopReason>>,
    /// Why no other member has followed the last one.
    pub(super) failure: OnceLock<HealingError>,
    /// Notified when there is a new member, at a request to stop, and at the end.
    news: Notify,
}

impl Life {
    pub(super) async fn begin(known: Known, parts: Parts) -> Result<Arc<Self>, HealingError> {
        let starter = Starter::new(known, parts).await?;
        let first = starter.start().await?;
        let life = Arc::new(Self {
            first,
            is_asked_to_stop: AtomicBool::new(false),
            ended: OnceLock::new(),
            failure: OnceLock::new(),
            news: Notify::new(),
        });
        let ending = Ending(Arc::clone(&life));
        crate::internal::spawn(async move {
            let reason = Box::pin(starter.keep(&ending.0)).await;
            ending.0.calls().raft.journal().flush().await;
            ending.0.ended.get_or_init(|| reason);
        });
        Ok(life)
    }

    /// The newest member.
    pub(super) fn calls(&self) -> &Arc<Calls> {
        std::iter::successors(Some(&self.first), |calls| calls.successor.get()).last().unwrap_or(&self.first)
    }

    /// The same, once it runs or no other will follow it.
    pub(super) async fn running(&self) -> &Arc<Calls> {
        self.until(|| Some(self.calls()).filter(|calls| !calls.has_stopped() || self.has_ended())).await
    }

    pub(super) fn has_ended(&self) -> bool {
        self.ended.get().is_some()
    }

    pub(super) async fn ended(&self) -> Arc<StopReason> {
        self.until(|| self.ended.get().cloned()).await
    }

    pub(super) fn ask_to_stop(&self) {
        self.is_asked_to_stop.store(true, Ordering::Release);
        self.news.notify_waiters();
    }

    async fn asked_to_stop(&self) {
        self.until(|| self.is_asked_to_stop.load(Ordering::Acquire).then_some(())).await;
    }

    async fn until<T>(&self, found: impl Fn() -> Option<T>) -> T {
        loop {
            if let Some(found) = found() {
                return found;
            }
            let mut news = pin!(self.news.notified());
            // From here on no notification is missed.
            news.as_mut().enable();
            if found().is_none() {
                news.await;
            }
        }
    }
}

/// Ends a life when dropped, also together with its runtime.
struct Ending(Arc<Life>);

impl Drop for Ending {
    fn drop(&mut self) {
        self.0.ended.get_or_init(|| Arc::new(StopReason::Failed("the node's task is gone".to_owned())));
        self.0.first.shared.end_feeds();
        self.0.news.notify_waiters();
    }
}

enum Keeper {
    Healer(Healer<MachineDir>),
    Guard(Guard<MachineDir>),
}

struct Starter {
    options: Options,
    parts: Parts,
    shared: Arc<Shared>,
    keeper: Keeper,
}

impl Starter {
    async fn new(known: Known, parts: Parts) -> Result<Self, HealingError> {
        let Parts { versions, environment, .. } = &parts;
        let (Known::ById(options) | Known::ByName(Healing { options, .. })) = &known;
        let (mut options, id) = (options.clone(), options.raft.core.id);
        let dir = MachineDir::new(
            Arc::clone(&environment.disk),
            options.raft.data_dir.clone(),
            Arc::clone(versions),
        );
        if let Known::ByName(Healing { mistake: Some(mistake), .. }) = known {
            return Err(mistake.into());
        }
        // The only member of a recovered cluster founds it, even if it had joined the old one.
        options.raft.join &= !finish_recovery(&dir, environment).await?;
        let keeper = match known {
            Known::ById(_) => {
                let others = options.raft.members.iter().filter(|(other, _)| **other != id);
                let others: Vec<String> = others.map(|(_, member)| member.address.clone()).collect();
                Keeper::Guard(Guard::new(&others, NAMING, dir, &options.raft, environment))
            }
            Known::ByName(Healing { name, list, founding, cluster, backup, .. }) => {
                options.raft.members.entry(id).or_default().context = (NAMING.write)(&name);
                let mut healer = Healer::new(name, NAMING, list, dir.clone(), &options.raft, environment)
                    .founding(founding, cluster);
                if let Some(path) = backup {
                    let wall_clock = parts.wall_clock.clone();
                    healer = healer.restoring(Arc::new(move || {
                        let unix_ms = wall_clock.as_ref().map_or(0, |now| now());
                        backup::restore(&dir.disk, &dir.versions, &path, &dir.path, Some(unix_ms)).map(drop)
                    }));
                }
                Keeper::Healer(healer)
            }
        };
        Ok(Self { options, shared: Arc::new(Shared::new(Arc::clone(versions))), parts, keeper })
    }

    async fn start(&self) -> Result<Arc<Calls>, HealingError> {
        match &self.keeper {
            Keeper::Guard(guard) => {
                Box::pin(guard.check()).await?;
                Box::pin(self.start_node(self.options.raft.clone())).await
            }
            Keeper::Healer(healer) => {
                let calls =
                    Box::pin(healer.start(&self.options.raft, |options| self.start_node(options))).await?;
                let listed: Vec<&str> =
                    self.options.raft.members.values().map(|it| it.address.as_str()).collect();
                crate::internal::spawn(calls.raft.search_for_members(listed.join(",")));
                Ok(calls)
            }
        }
    }

    async fn start_node(&self, mut options: NodeOptions) -> Result<Arc<Calls>, HealingError> {
        let Parts { environment, observer, wall_clock, .. } = self.parts.clone();
        let (sender, requests) = mpsc::channel(REQUESTS_MAX);
        options.requests = Some(sender);
        let clock = Arc::clone(&environment.clock);
        // The seed alone may be that of an earlier start, if the caller has set it. This process would then get the answers
        // to the calls of that one.
        let process = SplitMix64::derived(options.core.seed, clock.now().0).next_u64();
        let (state, disk, dir) =
            (Arc::clone(&self.shared), Arc::clone(&environment.disk), options.data_dir.clone());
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
        let raft = start_when_space_allows(options, environment.clone(), open).await?;
        if let Some(unix_ms) = wall_clock {
            let (dir, worker) = (self.options.raft.data_dir.clone(), environment.blocking.worker("journal"));
            raft.journal().keep_in(environment.disk, dir, worker, unix_ms());
        }
        let target = match &self.keeper {
            Keeper::Healer(healer) => crate::internal::voter_target(healer),
            Keeper::Guard(_) => Arc::default(),
        };
        let calls = Arc::new(Calls::new(
            raft,
            clock,
            process,
            Arc::clone(&self.shared),
            self.options.timeout,
            target,
        ));
        crate::internal::spawn(Arc::clone(&calls).serve(requests));
        crate::internal::spawn(timers::run(Arc::clone(&calls)));
        if calls.shared.versions.newest().number() > 1 {
            crate::internal::spawn(switch::switch_when_ready(Arc::clone(&calls)));
        }
        Ok(calls)
    }

    /// Returns when a member has stopped, and no other follows it.
    async fn keep(&self, life: &Life) -> Arc<StopReason> {
        let failed = |error: HealingError| {
            tracing::error!("{error}");
            Arc::new(StopReason::Failed(life.failure.get_or_init(|| error).to_string()))
        };
        loop {
            let (calls, raft) = (life.calls(), &life.calls().raft);
            let stopped = async {
                tokio::select! {
                    biased;
                    reason = raft.stopped() => reason,
                    () = life.asked_to_stop() => raft.shutdown().await,
                }
            };
            let reason = match &self.keeper {
                Keeper::Healer(healer) => healer.run(raft, &**calls, stopped).await,
                Keeper::Guard(guard) => guard.run(raft, stopped).await,
            };
            let goes_on = match &self.keeper {
                _ if *reason != StopReason::Removed => Ok(false),
                Keeper::Healer(healer) => healer.set_aside(raft.clone(), raft.shutdown()).await,
                Keeper::Guard(guard) => {
                    guard.confirm_removal(raft.clone(), raft.shutdown()).await.map(|()| false)
                }
            };
            let started = match goes_on {
                Ok(false) => return reason,
                Err(error) => return failed(error),
                Ok(true) => tokio::select! {
                    biased;
                    () = life.asked_to_stop() => return Arc::new(StopReason::Shutdown),
                    started = self.start() => started,
                },
            };
            let next = match started {
                Ok(next) => calls.successor.get_or_init(|| next),
                Err(error) => return failed(error),
            };
            next.raft.set_priority(raft.priority_of(raft.id()));
            life.news.notify_waiters();
        }
    }
}

/// Completes a recovery that was interrupted. Returns whether the member is about to start for the first time after one.
async fn finish_recovery(dir: &MachineDir, environment: &Environment) -> Result<bool, StartError> {
    let (path, dir) = (dir.path.clone(), dir.clone());
    // The node reports a damaged identity, or repairs it.
    let finish = move || match identity::load(&*dir.disk, &dir.path) {
        Ok(Some(identity)) if recovery::is_unstarted(&identity) => recovery::finish(&dir),
        _ => Ok(false),
    };
    let finished = run_on(&*environment.blocking.worker("recovery"), finish).await;
    let finished = finished.unwrap_or(Err(recovery::RecoveryError::Panicked));
    finished.map_err(|error| StartError::DataDir { path, source: io::Error::other(error) })
}
