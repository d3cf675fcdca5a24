//! Follows a *source*, another store with etcd's API, and takes over from it (docs/concepts/cutover.md, docs/adr/0030-following.md).
//!
//! [`kv::follow`] has the replicated state: which side takes writes. Each member runs one task, whose jobs depend on that state:
//!
//! | file | job | who, and when |
//! |---|---|---|
//! | `copy`, `load` | proposes the source's revisions, from a watch or from a snapshot | the leader, while it follows |
//! | `upkeep` | begins to follow; copies compactions | the leader |
//! | `identity` | tells the source and its successor from other stores | each member |
//! | `users` | copies the users | the leader |
//! | `open_copy` | refuses strangers as soon as the source does | each member, while there is no authentication |
//! | `hashes` | compares the two histories | the leader |
//! | `mirror`, `transactions` | replays this cluster's revisions into the source | the leader, on the way back |
//! | `leases` | copies leases in both directions; keeps those of the source alive | the leader; each member |
//! | `cutover` | the cut, the return and the promotion | the leader, at the operator's command |
//! | `front` | passes clients through to the source, holds them, or serves them | each member |
//! | `old_source` | keeps the source marked, and reports writes to it | each member; the leader, afterwards |
//!
//! No job remembers anything that matters. Each is a loop that compares what should be with what is. A job that fails begins again,
//! from the replicated state and from what the source answers. So does that of a new leader.

pub(crate) mod copy;
mod cutover;
mod front;
mod hashes;
mod identity;
pub(crate) mod inspection;
mod jobs;
pub(crate) mod leases;
mod load;
mod message;
mod mirror;
mod old_source;
mod open_copy;
pub(crate) mod problem;
mod report;
mod source;
mod transactions;
mod upkeep;
mod users;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use kv::command::{Caller, Revision};
use kv::follow::{Event, Phase, Step};
use kv::internal::health::{Health, Obstacle};
use kv::server::{Agent, Api, FollowView, MakeFrontEnd};
use prost::Message as _;
use raft::blocking::{SharedBlocking, Worker};
use raft::clock::{self, BoxFuture, Monotonic, SharedClock};
use raft::core::NodeId;
use raft::disk::SharedDisk;
use raft::net::SharedNet;
use tokio::sync::watch;

pub(crate) use cutover::switch;
pub(crate) use front::front_reports;
pub use front::{Front, Secure};
pub(crate) use identity::Succession;
use message::Message;
use problem::Problem;
pub(crate) use report::report;
use source::Session;
pub use source::{Endpoint, Source};
pub(crate) use users::accepts_login;

/// How long a linearizable read waits before it asks the source again.
const READ_PAUSE: Duration = Duration::from_millis(100);

/// Says what differs.
pub type CompareTls = Arc<dyn Fn() -> BoxFuture<'static, Result<(), String>> + Send + Sync>;

/// What a member needs to follow a source.
#[derive(Clone)]
pub struct Setup {
    /// The source.
    pub source: Arc<Source>,
    /// The member's front, if it stands at an address of the source.
    pub front: Option<Arc<Front>>,
    /// Checks that this member would treat the front's clients as the source does: with the same TLS, rights and limits.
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
    /// Set while the source has no mark, and no majority confirms that it should have one. Its leases are then left to expire.
    may_have_missed_return: AtomicBool,
    /// Held while the source's leases are changed.
    granted: tokio::sync::Mutex<leases::Granted>,
    /// Held while a snapshot of the source is on the disk.
    snapshot_file: tokio::sync::Mutex<()>,
    /// Held while this cluster's users are replaced.
    copying_users: tokio::sync::Mutex<()>,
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
    passwords: users::Passwords,
    /// Until when the source is not asked for another snapshot.
    rest_ends: Option<Monotonic>,
    /// Whether the last attempt to load a snapshot has failed.
    has_load_failed: bool,
    /// What the job that has a snapshot is doing.
    activity: Option<String>,
    /// Why each job has failed last, unless it has worked since.
    problems: BTreeMap<&'static str, Failure>,
    /// Says that the source takes writes although this cluster has left it.
    split_brain: Option<String>,
}

/// The last problem of a job.
#[derive(PartialEq, Eq)]
struct Failure {
    text: String,
    /// Whether the next attempt will probably fail in the same way.
    is_lasting: bool,
}

/// Whether the leader copies from the source.
fn copies(view: &FollowView) -> bool {
    matches!(view.state.phase, Phase::Following | Phase::Cutting(_))
}

/// Whether the way back is open.
fn mirrors(view: &FollowView) -> bool {
    matches!(view.state.phase, Phase::Mirroring | Phase::Returning)
}

/// Whether the cluster has keys without ever having followed, as after a restore.
fn has_own_keys(view: &FollowView) -> bool {
    view.state.phase == Phase::Own && view.revision > 1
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
            may_have_missed_return: AtomicBool::new(false),
            granted: tokio::sync::Mutex::default(),
            snapshot_file: tokio::sync::Mutex::new(()),
            copying_users: tokio::sync::Mutex::new(()),
            switching: tokio::sync::Mutex::new(()),
            abandoned: tokio::sync::Mutex::new(0),
        }
    }

    fn notes(&self) -> MutexGuard<'_, Notes> {
        self.notes.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn add_obstacles(&self, health: &mut Health) {
        health.add_if(self.setup.front.as_ref().is_some_and(|front| front.is_unsure()), Obstacle::FrontHolds);
        health.add_if(!self.notes().problems.is_empty(), Obstacle::SourceFailing);
    }

    fn note_problem(&self, job: &'static str, problem: &Problem) {
        let failure =
            Failure { text: problem.to_string(), is_lasting: matches!(problem, Problem::Uncopyable(_)) };
        let mut notes = self.notes();
        if notes.problems.get(job) != Some(&failure) {
            tracing::warn!(job, "{}", failure.text.escape_debug());
            notes.problems.insert(job, failure);
        }
    }

    /// A job has reached the source again, and begins long work.
    fn note_new_attempt(&self, job: &'static str) {
        self.notes().problems.retain(|failed, failure| *failed != job || failure.is_lasting);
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

    /// Proposes an event, and fails if it has no effect.
    async fn decide(&self, turn: u64, event: Event) -> Result<(), Problem> {
        let is_done = self.api.follow().propose(&Step::InTurn(turn, event)).await?;
        if is_done { Ok(()) } else { Err(Problem::TurnEnded) }
    }

    async fn ask(&self, member: NodeId, message: Message) -> Result<Bytes, Problem> {
        Ok(kv::internal::ask_agent(&self.api, kv::internal::Recipient::Member(member), message.encode())
            .await?)
    }

    fn own_id(&self) -> NodeId {
        NodeId(self.api.monitor().member_state().member)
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

    async fn answer_message(self: Arc<Self>, message: Message) -> Result<Vec<u8>, Problem> {
        match message {
            Message::Report => return Ok(self.report().encode_to_vec()),
            Message::FrontReport => {
                return Ok(self.front_report().await.map(|it| it.encode_to_vec()).unwrap_or_default());
            }
            Message::Switch(request) => {
                // A switch goes on if the operator's command is interrupted.
                let switching = raft::internal::spawn(async move { Box::pin(self.switch(request)).await });
                return Ok(switching.await.map_err(|error| error.to_string())?.encode_to_vec());
            }
            Message::CheckLogin(login) => {
                return Ok(Vec::from_iter(self.setup.source.accepts_password(login).await.map(u8::from)));
            }
            Message::CopyUsers => _ = self.wants_snapshot.send_replace(true),
            Message::RefuseStrangers => self.refuse_strangers().await?,
            Message::Prepare { renews_leases } => self.prepare(renews_leases).await?,
            Message::CheckUrls(urls) => {
                return Ok(self
                    .check_urls(&urls)
                    .await?
                    .map(|id| id.to_be_bytes().to_vec())
                    .unwrap_or_default());
            }
            Message::Drain { turn } => self.drain(turn).await?,
            Message::CompareSettings => {
                if let Some(compare) = &self.setup.compare_tls {
                    compare().await?;
                }
            }
        }
        Ok(Vec::new())
    }
}

impl Agent for Follower {
    fn answer(self: Arc<Self>, message: Bytes) -> BoxFuture<'static, Result<Bytes, String>> {
        Box::pin(async move {
            let message = Message::decode(message).ok_or("the members run different releases")?;
            self.answer_message(message).await.map(Bytes::from).map_err(|problem| problem.to_string())
        })
    }

    fn source_revision(self: Arc<Self>) -> BoxFuture<'static, Revision> {
        Box::pin(async move {
            loop {
                match self.session().await {
                    Ok(session) if session.is_current => return session.revision,
                    Ok(session) => self.setup.source.leave_if_not_current(&session),
                    Err(_) => {}
                }
                self.sleep(READ_PAUSE).await;
            }
        })
    }

    fn mirrored(self: Arc<Self>, revision: Revision) -> BoxFuture<'static, ()> {
        Box::pin(async move { self.until_mirrored(revision).await })
    }
}
