//! Runs a member under the [`supervisor`], and tells its handles which member is the current one.
//!
//! With self-healing, a member that was removed or replaced by a recovery is followed by a new one in the same process. The new one has its
//! own [`Calls`], and takes over the readers of the state.

use std::io;
use std::path::PathBuf;
use std::pin::pin;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use tokio::sync::{Notify, mpsc};

use super::calls::{Calls, compare, format};
use super::healing::{Healing, NAMING};
use super::options::Options;
use super::position::PositionFile;
use super::recovery::MachineDir;
use super::replica::{RawObserver, Replica};
use super::shared::Shared;
use super::versions::Versions;
use super::wire::Reply;
use super::{backup, switch, timers};
use crate::clock::{BoxFuture, unix_ms};
use crate::core::SplitMix64;
use crate::identity::IdentityError;
use crate::internal::start_when_space_allows;
use crate::node::{Environment, NodeOptions, RaftHandle, StartError, StopReason};
use crate::state_machine::StateMachineError;
use crate::supervisor::decide::{BootstrapIntent, LeftOut, Naming};
use crate::supervisor::{
    self, Failure, HealingError, Intent, Leader, MemberDir, Members, PrepareError, Program, RestoreBackup,
    SelfHealing, StopCause, VoterTarget,
};

/// How many requests of other members may wait for this node's task.
const REQUESTS_MAX: usize = 1024;

/// A new leader warns if its clock is further behind the calendar time of the state.
const CALENDAR_AHEAD_MAX: Duration = Duration::from_secs(60);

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
    stop: Arc<Notify>,
    ended: OnceLock<Arc<StopReason>>,
    /// Why no other member has followed the last one.
    pub(super) failure: OnceLock<HealingError>,
    /// Notified when there is a new member, and at the end.
    news: Notify,
}

impl Life {
    pub(super) async fn begin(known: Known, parts: Parts) -> Result<Arc<Self>, HealingError> {
        let (service, intent) = Service::new(known, parts)?;
        let service = Arc::new(service);
        let mut supervised = Arc::clone(&service).supervise(intent);
        // Until the first member runs, this call drives the supervisor, so that dropping it ends the start. A task takes over then.
        let ended_early = tokio::select! {
            biased;
            ended = &mut supervised => Some(ended),
            () = service.has_started.notified() => None,
        };
        let Some(life) = service.life.get().cloned() else {
            let Some(Err(error)) = ended_early else {
                unreachable!("nobody can stop a member that has not started")
            };
            return Err(error);
        };
        let ending = Ending(Arc::clone(&life));
        crate::internal::spawn(async move {
            let ended = match ended_early {
                Some(ended) => ended,
                None => supervised.await,
            };
            let reason = ended.unwrap_or_else(|error| ending.0.fail(error));
            ending.0.calls().raft.journal().flush().await;
            ending.0.ended.get_or_init(|| reason);
        });
        Ok(life)
    }

    fn fail(&self, error: HealingError) -> Arc<StopReason> {
        tracing::error!("{error}");
        Arc::new(StopReason::Failed(self.failure.get_or_init(|| error).to_string()))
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
        self.stop.notify_one();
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

/// A user's type as the supervisor's program.
struct Service {
    options: Options,
    parts: Parts,
    shared: Arc<Shared>,
    dir: MachineDir,
    heals: bool,
    /// The file of [`Healing::restoring`].
    backup: Option<PathBuf>,
    /// Set when the first member runs.
    life: OnceLock<Arc<Life>>,
    has_started: Notify,
    stop: Arc<Notify>,
}

impl Service {
    fn new(known: Known, parts: Parts) -> Result<(Self, Intent), HealingError> {
        let (Known::ById(options) | Known::ByName(Healing { options, .. })) = &known;
        let mut options = options.clone();
        let id = options.raft.core.id;
        let disk = Arc::clone(&parts.environment.disk);
        let dir = MachineDir::new(disk, options.raft.data_dir.clone(), Arc::clone(&parts.versions));
        let backup = match &known {
            Known::ById(_) => None,
            Known::ByName(healing) => healing.backup.clone(),
        };
        let members = match known {
            Known::ById(_) => Members::ById,
            Known::ByName(Healing { mistake: Some(mistake), .. }) => return Err(mistake.into()),
            Known::ByName(Healing { name, list, founding, cluster, backup, .. }) => {
                options.raft.members.entry(id).or_default().context = (NAMING.write)(&name);
                let restore = backup.map(|path| restorer(path, dir.clone(), parts.wall_clock.clone()));
                let bootstrap = BootstrapIntent::Given(founding);
                Members::SelfHealing(SelfHealing { name, list, bootstrap, cluster, restore })
            }
        };
        let others = options.raft.members.iter().filter(|(other, _)| **other != id);
        let others = others.map(|(_, member)| member.address.clone()).collect();
        let service = Self {
            options,
            shared: Arc::new(Shared::new(Arc::clone(&parts.versions))),
            parts,
            dir,
            heals: matches!(members, Members::SelfHealing(_)),
            backup,
            life: OnceLock::new(),
            has_started: Notify::new(),
            stop: Arc::default(),
        };
        Ok((
            service,
            Intent { members, others, list_file: None, left_out: LeftOut::default(), recover: None },
        ))
    }

    fn supervise(
        self: Arc<Self>,
        intent: Intent,
    ) -> BoxFuture<'static, Result<Arc<StopReason>, HealingError>> {
        Box::pin(async move {
            let options = self.options.raft.clone();
            let ended =
                supervisor::run(intent, options, &self.parts.environment, &*self, self.stop.notified()).await;
            let path = self.dir.path.clone();
            ended.map_err(|failure| match failure {
                Failure::Supervisor(error) | Failure::Node(error) => error,
                Failure::Prepare(PrepareError::Recovery(source)) => {
                    StartError::DataDir { path, source }.into()
                }
                // The fault is in the path, not in the identity file below it.
                Failure::Prepare(PrepareError::Start(StartError::Identity(IdentityError::Io {
                    source,
                    ..
                }))) if source.kind() == io::ErrorKind::NotADirectory => {
                    StartError::DataDir { path, source }.into()
                }
                Failure::Prepare(PrepareError::Start(error)) => error.into(),
                Failure::Prepare(error) => StartError::Options(error.to_string()).into(),
            })
        })
    }
}

/// Runs until the node has stopped.
async fn raise_format_and_compare(calls: Arc<Calls>) {
    let lead = || async {
        let calendar_ms = calls.shared.live().state.calendar_ms;
        let ahead = Duration::from_millis(calendar_ms.saturating_sub(unix_ms(calls.clock.calendar_time())));
        if ahead > CALENDAR_AHEAD_MAX {
            tracing::warn!(
                "the cluster's calendar is {} s ahead of this leader's clock, and stands still until the clocks of a majority have caught up: check the clocks of all members",
                ahead.as_secs()
            );
        }
        format::raise(&calls).await;
        compare::lead(&calls).await;
    };
    calls.while_leading(lead).await;
}

fn restorer(path: PathBuf, dir: MachineDir, wall_clock: Option<WallClock>) -> RestoreBackup {
    Arc::new(move || {
        let unix_ms = wall_clock.as_ref().map_or(0, |now| now());
        backup::restore(&dir.disk, &dir.versions, &path, &dir.path, Some(unix_ms)).map(drop)
    })
}

impl Program for Service {
    type Node = Arc<Calls>;
    type Response = Reply;
    type Error = HealingError;

    const NAMING: Naming = NAMING;

    fn dir(&self) -> Arc<dyn MemberDir> {
        Arc::new(self.dir.clone())
    }

    fn backup_index(&self) -> Option<Arc<dyn Fn() -> u64 + Send + Sync>> {
        let path = self.backup.clone()?;
        let disk = Arc::clone(&self.dir.disk);
        Some(Arc::new(move || {
            match backup::last_index(&disk, &path) {
                Ok(index) => index,
                // The file need not exist while the cluster does.
                Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
                    tracing::info!("this member has no backup to offer: {error}");
                    0
                }
                // It may be the newest one. So no other member restores, and this one fails with the reason.
                Err(error) => {
                    tracing::warn!("this member's backup cannot be read, and counts as the newest: {error}");
                    u64::MAX
                }
            }
        }))
    }

    async fn start(
        &self,
        mut options: NodeOptions,
        target: Arc<VoterTarget>,
    ) -> Result<Arc<Calls>, HealingError> {
        let Parts { environment, observer, wall_clock, .. } = self.parts.clone();
        let (sender, requests) = mpsc::channel(REQUESTS_MAX);
        options.requests = Some(sender);
        let clock = Arc::clone(&environment.clock);
        // The seed alone may be that of an earlier start, if the caller has set it. This process would then get the answers
        // to the calls of that one.
        let process = SplitMix64::derived(options.core.seed, clock.now().0).next_u64();
        let shared = Arc::clone(&self.shared);
        let dir = self.dir.clone();
        let open = move || {
            let position = match PositionFile::open(&*dir.disk, &dir.path) {
                Ok(position) => Some(position),
                Err(error) if error.kind() == io::ErrorKind::StorageFull => None,
                Err(source) => {
                    return Err(StateMachineError {
                        context: "opening the file `applied`".to_owned(),
                        source,
                    });
                }
            };
            Ok(Replica::new(shared, observer, position).running_in(dir.disk, dir.path))
        };
        let raft = start_when_space_allows(options, environment.clone(), &target.election_hold, open).await?;
        if let Some(unix_ms) = wall_clock {
            let worker = environment.blocking.worker("journal");
            raft.journal().keep_in(environment.disk, self.dir.path.clone(), worker, unix_ms());
        }
        let calls = Arc::new(Calls::new(
            raft,
            clock,
            environment.blocking,
            process,
            Arc::clone(&self.shared),
            self.options.timeout,
            target,
        ));
        crate::internal::spawn(Arc::clone(&calls).serve(requests));
        crate::internal::spawn(timers::run(Arc::clone(&calls)));
        crate::internal::spawn(raise_format_and_compare(Arc::clone(&calls)));
        if calls.shared.versions.newest().number() > 1 {
            crate::internal::spawn(switch::switch_when_ready(Arc::clone(&calls)));
        }
        Ok(calls)
    }

    fn started(&self, calls: &Arc<Calls>) {
        if self.heals {
            let listed: Vec<&str> =
                self.options.raft.members.values().map(|it| it.address.as_str()).collect();
            crate::internal::spawn(calls.raft.search_for_members(listed.join(",")));
        }
        if let Some(life) = self.life.get() {
            let former = life.calls();
            calls.raft.set_priority(former.raft.priority_of(former.raft.id()));
            former.successor.get_or_init(|| Arc::clone(calls));
            return life.news.notify_waiters();
        }
        let life = Life {
            first: Arc::clone(calls),
            stop: Arc::clone(&self.stop),
            ended: OnceLock::new(),
            failure: OnceLock::new(),
            news: Notify::new(),
        };
        self.life.get_or_init(|| Arc::new(life));
        self.has_started.notify_one();
    }

    fn raft(calls: &Arc<Calls>) -> &RaftHandle<Reply> {
        &calls.raft
    }

    fn leader(calls: &Arc<Calls>) -> &dyn Leader {
        &**calls
    }

    async fn serve(&self, calls: &Arc<Calls>) -> Arc<StopReason> {
        calls.raft.stopped().await
    }

    async fn shut_down(&self, calls: Arc<Calls>, _: StopCause) -> Arc<StopReason> {
        calls.raft.shutdown().await
    }
}
