//! Follows a *source*, another store with etcd's API, and takes over from it (docs/moving.md, docs/adr/0030).
//!
//! [`kv::follow`] has the replicated state: which side takes writes. Each member runs one task, whose jobs depend on that state:
//!
//! | file | job | who, and when |
//! |---|---|---|
//! | `copy`, `load` | proposes the source's revisions, from a watch or from a snapshot | the leader, while it follows |
//! | `upkeep` | begins to follow; copies compactions; compares hashes | the leader |
//! | `mirror` | replays this cluster's revisions into the source | the leader, on the way back |
//! | `leases` | copies leases in both directions; keeps those of the source alive | the leader; each member |
//! | `switch` | the cut, the return and the promotion | the leader, at the operator's command |
//! | `front` | passes clients through to the source, holds them, or serves them | each member |
//!
//! No job remembers anything that matters. A job that fails begins again, from the replicated state and from what the source
//! answers. So does that of a new leader.

mod copy;
mod front;
mod leases;
mod load;
mod mirror;
mod report;
mod source;
mod switch;
mod upkeep;

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::{Buf, BufMut, Bytes};
use kv::command::{Caller, Revision};
use kv::follow::{Event, Phase, Step, Via};
use kv::internal::health::{Health, Obstacle};
use kv::server::{Agent, Api, FollowView, MakeFrontEnd};
use prost::Message;
use raft::blocking::{SharedBlocking, Worker};
use raft::clock::{self, BoxFuture, Monotonic, SharedClock};
use raft::core::NodeId;
use raft::disk::SharedDisk;
use raft::net::SharedNet;
use tokio::sync::watch;

use crate::proto::raftkvpb::SwitchRequest;
pub use front::{Front, Secure};
pub(crate) use report::report;
pub use source::{Endpoint, Source};
use source::{Problem, Session};
pub(crate) use switch::switch;

/// The first and the longest pause before a job begins again.
const BACKOFF_MIN: Duration = Duration::from_millis(20);
const BACKOFF_MAX: Duration = Duration::from_secs(1);

/// Says what differs.
pub type CompareTls = Arc<dyn Fn() -> BoxFuture<'static, Result<(), String>> + Send + Sync>;

/// What a member needs to follow a source.
#[derive(Clone)]
pub struct Setup {
    /// The source.
    pub source: Arc<Source>,
    /// The member's front, if it stands at an address of the source.
    pub front: Option<Arc<Front>>,
    /// Checks that the front's clients would get the same TLS from this member as from the source.
    pub compare_tls: Option<CompareTls>,
    /// Reaches the fronts of the other members, without TLS.
    pub net: SharedNet,
    /// The member's disk.
    pub disk: SharedDisk,
    /// Its data directory, where a snapshot of the source is kept while it is loaded.
    pub data_dir: PathBuf,
    /// Its threads.
    pub blocking: SharedBlocking,
}

impl Setup {
    /// Makes each node that gets the front end follow the source.
    #[must_use]
    pub fn add_to(self, make: MakeFrontEnd) -> MakeFrontEnd {
        Arc::new(move |api| {
            let follower = Arc::new(Follower::new(&api, self.clone()));
            api.follow().set_agent(Arc::<Follower>::downgrade(&follower));
            let weak = Arc::downgrade(&follower);
            let add_obstacles = move |health: &mut Health| {
                if let Some(follower) = weak.upgrade() {
                    follower.add_obstacles(health);
                }
            };
            kv::internal::set_follower_health(&api, Box::new(add_obstacles));
            raft::internal::spawn(async move {
                tokio::select! {
                    biased;
                    () = follower.api.stopping() => {}
                    never = Box::pin(follower.run()) => match never {},
                }
            });
            make(api)
        })
    }
}

/// The task of one node.
struct Follower {
    /// Acts for the cluster.
    api: Api,
    setup: Setup,
    clock: SharedClock,
    worker: Arc<dyn Worker>,
    notes: Mutex<Notes>,
    /// Set while the source's users need to be copied again, or a watch cannot carry its next revisions.
    wants_snapshot: watch::Sender<bool>,
    /// The source's revision on the way back; 0 while it is not known.
    mirrored: watch::Sender<Revision>,
    renewals: Mutex<leases::Renewals>,
    /// Held while the source's leases are changed.
    granted: tokio::sync::Mutex<leases::Granted>,
    /// Held while this member carries out a switch.
    switching: tokio::sync::Mutex<()>,
    /// The turn of a switch to which this member does not consent any more. Held while it decides or consents.
    abandoned: tokio::sync::Mutex<u64>,
}

/// What a leader has seen in its term.
#[derive(Default)]
struct Notes {
    /// The source's revision, and when it was that.
    contact: Option<(Revision, Monotonic)>,
    /// The revision at which the hashes were compared, whether they were equal, and when.
    hashes: Option<(Revision, bool, Monotonic)>,
    /// How long the source took for its last hash.
    hashing: Duration,
    /// How many watches in a row were given up because their events were overdue.
    stalled_watches: u32,
    /// When the users were copied.
    users_copied: Option<Monotonic>,
    /// What a long job is doing.
    activity: Option<String>,
    /// What a switch is doing.
    step: &'static str,
    /// Why each job has failed last, unless it has worked since.
    problems: BTreeMap<&'static str, String>,
}

/// A message to the follower of a member: one of these bytes, then its argument.
const REPORT: u8 = 1;
const SWITCH: u8 = 2;
const PREPARE: u8 = 3;
const DRAIN: u8 = 4;
const COMPARE_TLS: u8 = 5;

fn message(kind: u8, number: u64) -> Bytes {
    let mut message = vec![kind];
    message.put_u64(number);
    message.into()
}

/// Whether the leader copies from the source.
fn copies(view: &FollowView) -> bool {
    matches!(view.state.phase, Phase::Following | Phase::Cutting(_))
}

/// Whether the way back is open.
fn mirrors(view: &FollowView) -> bool {
    matches!(view.state.phase, Phase::Mirroring | Phase::Returning)
}

fn is_switching(view: &FollowView) -> bool {
    matches!(view.state.phase, Phase::Cutting(_) | Phase::Returning)
}

impl Follower {
    fn new(api: &Api, setup: Setup) -> Self {
        Self {
            api: api.for_caller(Caller::Cluster),
            clock: setup.source.clock(),
            worker: setup.blocking.worker("source"),
            setup,
            notes: Mutex::default(),
            wants_snapshot: watch::Sender::new(false),
            mirrored: watch::Sender::new(0),
            renewals: Mutex::default(),
            granted: tokio::sync::Mutex::default(),
            switching: tokio::sync::Mutex::new(()),
            abandoned: tokio::sync::Mutex::new(0),
        }
    }

    async fn run(&self) -> Infallible {
        let leads =
            |when: fn(&FollowView) -> bool| move |view: &FollowView| view.leads.filter(|_| when(view));
        let is_idle = |view: &FollowView| matches!(view.state.phase, Phase::Own | Phase::TookOver);

        let hides_source =
            |view: &FollowView| mirrors(view) || view.state.phase == Phase::Cutting(Via::Fronts);
        let needs_source =
            |view: &FollowView| !view.state.takes_writes() || mirrors(view) || view.revision <= 1;
        let has_left_source =
            |view: &FollowView| self.setup.front.is_some() && view.state.phase == Phase::TookOver;
        let follows = |view: &FollowView| {
            view.leads.filter(|_| view.state.phase == Phase::Following).zip(Some(view.state.turn))
        };
        let jobs: [BoxFuture<'_, Infallible>; 13] = [
            Box::pin(self.forget_earlier_terms()),
            Box::pin(self.inform_front()),
            Box::pin(self.outlast_switches()),
            Box::pin(self.job(
                upkeep::BEGIN,
                move |view| leads(is_idle)(view).zip(Some(view.state.fence)),
                || self.begin(),
            )),
            Box::pin(self.job(copy::JOB, leads(copies), || self.copy())),
            Box::pin(self.job(upkeep::POLL, follows, || self.poll())),
            Box::pin(
                self.job(upkeep::COMPARE, leads(|view| copies(view) || mirrors(view)), || self.compare()),
            ),
            Box::pin(self.job("hand over", leads(|view| copies(view) || mirrors(view)), || self.hand_over())),
            Box::pin(self.job(
                "take over",
                move |view| (view.leads.is_none() && needs_source(view)).then_some(()),
                || self.replace_idle_leader(),
            )),
            Box::pin(self.job(
                "mark",
                move |view| has_left_source(view).then_some(()),
                || self.mark_outdated(),
            )),
            Box::pin(self.job(mirror::JOB, leads(mirrors), || self.mirror())),
            Box::pin(self.job(
                leases::JOB,
                move |view| hides_source(view).then_some(()),
                || self.keep_alive(),
            )),
            Box::pin(self.job(
                "call off",
                move |view| leads(is_switching)(view).zip(Some(view.state.turn)),
                || self.call_off_orphan(),
            )),
        ];
        futures_util::future::select_all(jobs).await.0
    }

    /// Runs `work` while `key` returns something, and again whenever that changes. After a failure, it begins again.
    async fn job<K: PartialEq, F: Future<Output = Result<(), Problem>>>(
        &self,
        name: &'static str,
        key: impl Fn(&FollowView) -> Option<K>,
        work: impl Fn() -> F,
    ) -> Infallible {
        loop {
            let now = key(&self.api.follow().until(|view| key(view).is_some()).await);
            let working = async {
                let mut backoff = BACKOFF_MIN;
                // After a start, the state can be from any earlier turn.
                while self.api.follow().confirmed().await.map(|view| key(&view) == now) != Ok(true) {
                    self.sleep(BACKOFF_MIN).await;
                }
                loop {
                    let began = self.clock.now();
                    let Err(Problem(why)) = work().await else { return std::future::pending().await };
                    // Tokens expire, and the next session logs in again.
                    let is_routine = why == source::TOKEN_EXPIRED;
                    if !is_routine {
                        self.note_problem(name, why);
                    }
                    backoff = if is_routine || self.since(began) > 10 * BACKOFF_MAX {
                        BACKOFF_MIN
                    } else {
                        (2 * backoff).min(BACKOFF_MAX)
                    };
                    self.sleep(backoff).await;
                }
            };
            tokio::select! {
                biased;
                _ = self.api.follow().until(|view| key(view) != now) => {}
                () = working => {}
            }
            self.note_success(name);
        }
    }

    async fn forget_earlier_terms(&self) -> Infallible {
        self.remove_snapshot().await;
        loop {
            let term = self.api.follow().until(|view| view.leads.is_some()).await.leads;
            // The end of following can interrupt the loading of a snapshot.
            let is_interrupted = |view: &FollowView| !copies(view) && self.notes().activity.is_some();
            if self.api.follow().until(|view| view.leads != term || is_interrupted(view)).await.leads == term
            {
                self.notes().activity = None;
            } else {
                *self.notes() = Notes::default();
            }
            self.remove_snapshot().await;
        }
    }

    fn notes(&self) -> MutexGuard<'_, Notes> {
        self.notes.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn add_obstacles(&self, health: &mut Health) {
        health.add_if(self.setup.front.as_ref().is_some_and(|front| front.is_unsure()), Obstacle::FrontHolds);
        health.add_if(!self.notes().problems.is_empty(), Obstacle::SourceFailing);
    }

    fn note_problem(&self, job: &'static str, why: String) {
        if self.notes().problems.insert(job, why.clone()).as_ref() != Some(&why) {
            tracing::warn!(job, "{}", why.escape_debug());
        }
    }

    fn note_success(&self, job: &'static str) {
        self.notes().problems.remove(job);
    }

    fn note_contact(&self, revision: Revision) {
        self.notes().contact = Some((revision, self.clock.now()));
    }

    fn view(&self) -> FollowView {
        self.api.follow().view().unwrap_or_default()
    }

    /// This cluster's id in etcd's API.
    fn cluster(&self) -> u64 {
        crate::cluster_id(self.api.monitor().member_state().cluster)
    }

    /// A member of the source that has a majority.
    async fn session(&self) -> Result<Session, Problem> {
        self.setup.source.session(self.view().state.source).await
    }

    /// Proposes an event, and fails if it has no effect.
    async fn decide(&self, turn: u64, event: Event) -> Result<(), Problem> {
        let is_done = self.api.follow().propose(&Step::InTurn(turn, event)).await?;
        is_done.then_some(()).ok_or_else(|| "the phase has changed meanwhile".into())
    }

    async fn ask(&self, member: NodeId, kind: u8, number: u64) -> Result<Bytes, Problem> {
        Ok(self.api.follow().ask(Some(member), message(kind, number)).await?)
    }

    async fn sleep(&self, duration: Duration) {
        clock::sleep(&*self.clock, duration).await;
    }

    fn since(&self, earlier: Monotonic) -> Duration {
        self.clock.now().since(earlier)
    }

    async fn on_worker<T: Send + 'static>(
        &self,
        job: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, Problem> {
        raft::blocking::run_on(&*self.worker, job).await.ok_or_else(|| "this member stops".into())
    }
}

impl Agent for Follower {
    fn answer(self: Arc<Self>, mut message: Bytes) -> BoxFuture<'static, Result<Bytes, String>> {
        Box::pin(async move {
            let unknown = || "the members run different releases".to_owned();
            let answer = match message.try_get_u8().map_err(|_| unknown())? {
                REPORT => Ok(self.report().encode_to_vec()),
                SWITCH => {
                    let request = SwitchRequest::decode(message).map_err(|_| unknown())?;
                    // A switch goes on if the operator's command is interrupted.
                    let switched =
                        raft::internal::spawn(async move { Box::pin(self.switch(request)).await }).await;
                    Ok(switched.map_err(|error| error.to_string())?.encode_to_vec())
                }
                PREPARE => self.prepare(message.try_get_u64() == Ok(1)).await.map(|()| Vec::new()),
                DRAIN => self.drain(message.try_get_u64().map_err(|_| unknown())?).await.map(|()| Vec::new()),
                COMPARE_TLS => match &self.setup.compare_tls {
                    Some(compare) => compare().await.map(|()| Vec::new()).map_err(Problem),
                    None => Ok(Vec::new()),
                },
                _ => return Err(unknown()),
            };
            answer.map(Bytes::from).map_err(|Problem(why)| why)
        })
    }

    fn source_revision(self: Arc<Self>) -> BoxFuture<'static, Revision> {
        Box::pin(async move {
            loop {
                match self.session().await {
                    Ok(session) if session.is_current => return session.revision,
                    _ => self.sleep(5 * BACKOFF_MIN).await,
                }
            }
        })
    }

    fn mirrored(self: Arc<Self>, revision: Revision) -> BoxFuture<'static, ()> {
        Box::pin(
            async move { drop(self.mirrored.subscribe().wait_for(|mirrored| *mirrored >= revision).await) },
        )
    }
}
