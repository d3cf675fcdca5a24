//! Asks the other members before a recovery, and carries out one that a start is asked for.
//!
//! In etcd, every start with `--force-new-cluster` throws out all other members, so a flag that is left on breaks the cluster up again at
//! the next restart. Here a request acts once: a marker file says that the last start had one, and a start without it removes the marker.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use raft::blocking::{Worker, run_on};
use raft::clock::{self, Clock};
use raft::disk::remove::{self, Replacement};
use raft::disk::{Disk, OpenMode};
use raft::formation::{NO_ID, ProbeResponder, Prober};
use raft::healing::BEGINS_ALONE;
use raft::identity::{self, ClusterId, Identity};
use raft::node::Environment;
use raft::supervisor::Preflight;
use raft::supervisor::decide::{Bootstrap, LifeCycle, List, LocalState, Objection, StartOptions, Step, View};
use raft::transport::PeerOptions;

use crate::recovery::{self, DataDir, Plan, REQUEST_FILE, Recovery, RecoveryError};

const MARKER_TEXT: &str = "The last start was asked to recover, so the next one ignores that.\n";

/// The marker has this line for each forced start that was refused, until there are [`REFUSALS_MAX`].
const REFUSED_TEXT: &str = "A forced start was refused.\n";

/// A person repeats a refused start after stopping the others. A supervisor repeats it until they happen to be silent.
const REFUSALS_MAX: usize = 3;

/// The time between two rounds of questions.
const PAUSE: Duration = Duration::from_millis(250);

const PANICKED: &str = "the thread `recovery` has panicked";

const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);

/// How a start is asked to recover.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum RecoveryRequest {
    /// A refusal ends the start, unless other members have the request too.
    Forced,
    /// Only if the member is still in this cluster. After a refusal it starts as usual, and ignores the request from then on: the next
    /// start may be after a power cut, when the others are only late.
    Of(u128),
}

/// Prepares a data directory for a start.
pub struct StartRecovery {
    /// The directory.
    pub dir: DataDir,
    /// Where the member listens for peers.
    pub listen: String,
    /// Where other members may be, beside the addresses that it has stored.
    pub addresses: Vec<String>,
    /// Timeouts for them.
    pub peer: PeerOptions,
    /// The member's clock, network and workers.
    pub environment: Environment,
    /// Must be random.
    pub seed: u64,
}

/// A refusal, and whether the member starts as usual although it is forced.
type Refusal = (String, bool);

impl StartRecovery {
    /// Completes an interrupted recovery, and follows the request. `show` gets the plan before it is applied. Returns whether the
    /// member is about to start for the first time as the only one of a new cluster.
    ///
    /// # Errors
    /// The recovery is refused, or has failed. The message is one line for the operator.
    pub async fn run(&self, request: Option<RecoveryRequest>, show: impl Fn(&Plan)) -> Result<bool, String> {
        let worker = self.environment.blocking.worker("recovery");
        let read = self.on_disk(&*worker, |dir| {
            let (disk, path) = dir.place();
            let is_recovered = recovery::finish(dir).map_err(|error| error.to_string())?;
            let identity = identity::load(disk, path).map_err(|error| error.to_string())?;
            Ok((is_recovered, identity, marker(disk, path).map_err(|error| at(path, &error))?))
        });
        let (mut is_recovered, identity, marked) = read.await?;
        let member = identity.filter(|identity| identity.log_created);
        let cluster = member.as_ref().and_then(|identity| Some(identity.cluster.as_ref()?.cluster));
        let request = request.filter(|request| match *request {
            // A member without data only records the request. It may join that cluster, and the request is then older than its disk.
            RecoveryRequest::Of(named) if let Some(own) = cluster.filter(|own| *own != named) => {
                let (named, own) = (ClusterId(named), ClusterId(own));
                tracing::warn!("--recover does nothing, because this member is in cluster {own}, not {named}; correct or remove it");
                false
            }
            _ => true,
        });
        // A request for another cluster is a new one.
        let mark = request.map(|request| match request {
            RecoveryRequest::Forced => MARKER_TEXT.to_owned(),
            RecoveryRequest::Of(cluster) => format!("{MARKER_TEXT}{}\n", ClusterId(cluster)),
        });
        let refusals = marked.as_ref().map_or(0, |text| text.matches(REFUSED_TEXT).count());
        let is_used_up = refusals == 0 || (refusals >= REFUSALS_MAX && !raft::mutant!("refusal-stays-armed"));
        let was_requested =
            marked.is_some() && (marked == mark || (request == Some(RecoveryRequest::Forced) && is_used_up));
        let flag = if request == Some(RecoveryRequest::Forced) { "--force-new-cluster" } else { "--recover" };
        match member.filter(|_| request.is_some()) {
            None => {}
            Some(_) if was_requested && !raft::mutant!("force-repeats") => tracing::warn!(
                "{flag} is ignored, because the last start had it too; remove it. To recover again, start once without it, or run \
                 `raftkv recover`"
            ),
            Some(identity) => match Box::pin(self.recover(&*worker, identity, show)).await? {
                Ok(()) => is_recovered = true,
                Err((why, false)) if request == Some(RecoveryRequest::Forced) => {
                    self.mark(&*worker, Some(REFUSED_TEXT.repeat(refusals + 1))).await?;
                    return Err(format!("{flag} is refused: {why}"));
                }
                Err((why, _)) => tracing::warn!("{flag} is refused, and this member starts as usual: {why}"),
            },
        }
        if marked != mark && !was_requested {
            self.mark(&*worker, mark).await?;
        }
        Ok(is_recovered)
    }

    async fn mark(&self, worker: &dyn Worker, text: Option<String>) -> Result<(), String> {
        let set = move |dir: &DataDir| {
            let (disk, path) = dir.place();
            set_marker(disk, path, text.as_deref()).map_err(|error| at(path, &error))
        };
        self.on_disk(worker, set).await
    }

    /// Whether a member with a restored backup, which is told to begin alone, may do so: no other member is told the same, and no
    /// cluster works at their addresses. Otherwise it starts as usual.
    ///
    /// # Errors
    /// It cannot listen.
    pub async fn may_begin_alone(&self) -> Result<bool, String> {
        if self.addresses.is_empty() {
            return Ok(true);
        }
        let (prober, clock) = (self.prober(), &*self.environment.clock);
        let own = Bytes::from([BEGINS_ALONE, &self.seed.to_be_bytes()].concat());
        let empty = Identity { member: NO_ID, incarnation: 0, cluster: None, log_created: false };
        let responder = self.responder(&prober, empty, own.clone()).await?;
        let mut wishes = StartOptions::new(String::new());
        wishes.founding = Bootstrap::Alone;
        let list: List =
            self.addresses.iter().chain([&wishes.name]).map(|it| (it.clone(), it.clone())).collect();
        let mut life_cycle = LifeCycle::new(wishes);
        let is_alone = loop {
            let mut view = View::new(LocalState::Backup, list.clone(), Vec::new());
            let answers = join_all(self.addresses.iter().map(|address| prober.look(address, None))).await;
            for (mut peer, context) in answers.into_iter().flatten() {
                peer.is_recovering |= context.starts_with(BEGINS_ALONE) && context != own;
                view.sights.push(peer);
            }
            if let Step::Form { is_alone } = life_cycle.step(&view) {
                break is_alone;
            }
            clock::sleep(clock, PAUSE).await;
        };
        // The port is closed meanwhile.
        drop(responder);
        clock::sleep(clock, PAUSE / 10).await;
        Ok(is_alone)
    }

    fn prober(&self) -> Prober {
        let Environment { clock, net, .. } = &self.environment;
        Prober::new(Arc::clone(clock), Arc::clone(net), self.peer.clone())
    }

    async fn responder(
        &self,
        prober: &Prober,
        identity: Identity,
        context: Bytes,
    ) -> Result<ProbeResponder, String> {
        let begun = ProbeResponder::begin(prober, &self.listen, identity, context).await;
        begun.map_err(|error| format!("cannot listen for peers on {}: {error}", self.listen))
    }

    /// Recovers from this directory alone, unless that needs a decision of the operator.
    async fn recover(
        &self,
        worker: &dyn Worker,
        identity: Identity,
        show: impl Fn(&Plan),
    ) -> Result<Result<(), Refusal>, String> {
        let (prober, clock) = (self.prober(), &self.environment.clock);
        let responder = self.responder(&prober, identity, Bytes::new()).await?;
        let (mut progress, seed) = (self.progress(), self.seed);
        let prepare = move |dir: &DataDir| {
            Recovery::prepare(std::slice::from_ref(dir), &mut progress).map_err(|error| with_advice(&error))
        };
        let recovery = self.on_disk(worker, prepare).await?;
        let (plan, dir) = (recovery.plan(), self.dir.place().1.display());
        responder.claim(plan.last.entry);
        let refusal = if plan.has_loss() {
            Some((
                format!(
                    "values or entries are lost to damage; `raftkv recover {dir}` shows what can be kept"
                ),
                false,
            ))
        } else {
            tracing::info!(
                "asking the other members before a recovery; silent addresses can take half a minute"
            );
            let refusal = preflight(plan).also_at(&self.addresses).run(&**clock, &prober).await;
            refusal.map(|(objection, is_shared)| {
                let advice = match objection {
                    Objection::Majority { .. } | Objection::Led { .. } => format!("remove the flag, or stop the others first. After {REFUSALS_MAX} refusals it is ignored"),
                    _ => format!(
                        "remove the flag. Without self-healing, move the files in {dir} elsewhere, and add this node to the recovered \
                         cluster. Keep them: they may have writes that the recovery lacks"
                    ),
                };
                (format!("{objection}; {advice}"), is_shared)
            })
        };
        let mut progress = self.progress();
        if refusal.is_some() {
            self.on_disk(worker, move |_| {
                drop(recovery);
                Ok(())
            })
            .await?;
        } else {
            show(plan);
            let apply =
                move |_: &DataDir| recovery.apply(seed, &mut progress).map_err(|error| with_advice(&error));
            let cluster = ClusterId(self.on_disk(worker, apply).await?);
            tracing::warn!(%cluster, "this member is now the only one of a new cluster; remove --force-new-cluster or --recover");
        }
        // The port is closed meanwhile.
        drop(responder);
        clock::sleep(&**clock, PAUSE / 10).await;
        Ok(refusal.map_or(Ok(()), Err))
    }

    fn progress(&self) -> impl FnMut(std::fmt::Arguments<'_>) + Send + use<> {
        let clock = Arc::clone(&self.environment.clock);
        let mut next = clock.now() + PROGRESS_INTERVAL;
        move |step| {
            if clock.now() >= next {
                next = clock.now() + PROGRESS_INTERVAL;
                tracing::info!("recovering: {step}");
            }
        }
    }

    async fn on_disk<T: Send + 'static>(
        &self,
        worker: &dyn Worker,
        job: impl FnOnce(&DataDir) -> Result<T, String> + Send + 'static,
    ) -> Result<T, String> {
        let dir = self.dir.clone();
        run_on(worker, move || job(&dir)).await.unwrap_or_else(|| Err(PANICKED.to_owned()))
    }
}

/// Asks the members that are not among the survivors whether anything speaks against this plan.
pub async fn objection(plan: &Plan, clock: &dyn Clock, prober: &Prober) -> Option<Objection> {
    preflight(plan).at_once().run(clock, prober).await.map(|(objection, _)| objection)
}

fn with_advice(error: &RecoveryError) -> String {
    let advice = if error.is_lack_of_space() {
        "; make space, or run `raftkv recover` with a --temp-dir on another disk"
    } else {
        ""
    };
    format!("{error}{advice}")
}

fn preflight(plan: &Plan) -> Preflight {
    let survivors = plan.survivors.iter().map(|survivor| survivor.member).collect();
    Preflight::new(plan.cluster, survivors, plan.last.entry, &plan.configuration)
}

fn marker(disk: &dyn Disk, dir: &Path) -> io::Result<Option<String>> {
    let path = dir.join(REQUEST_FILE);
    if !disk.exists(&path)? {
        return Ok(None);
    }
    let file = disk.open(&path, OpenMode::Read)?;
    let mut bytes = vec![0; file.len()?.min(1 << 10) as usize];
    file.read_at(&mut bytes, 0)?;
    Ok(Some(String::from_utf8_lossy(&bytes).into_owned()))
}

fn set_marker(disk: &dyn Disk, dir: &Path, text: Option<&str>) -> io::Result<()> {
    disk.create_dir_all(dir)?;
    remove::file(disk, &dir.join(REQUEST_FILE), Replacement::NoData)?;
    if let Some(text) = text {
        let file = disk.open(&dir.join(REQUEST_FILE), OpenMode::CreateNew)?;
        file.write_at(text.as_bytes(), 0)?;
        file.sync_data()?;
    }
    disk.sync_dir(dir)
}

fn at(dir: &Path, error: &io::Error) -> String {
    format!("{}: {error}", dir.join(REQUEST_FILE).display())
}
