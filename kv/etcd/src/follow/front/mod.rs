//! The *front* stands at the source's address. It passes connections through to the source, holds them, or gives them to this member.
//!
//! Until the cut, the source is production. So the front belongs to the process, and outlives all that happens to the member.
//!
//! | file | job |
//! |---|---|
//! | `gate` | decides between passing, holding and serving; no I/O |
//! | this one | moves the connections |
//! | `feed` | gives connections to the member |
//! | `clients` | counts which clients come back after a cutover |
//! | `member` | the member's part |

mod clients;
mod feed;
mod gate;
mod member;

use std::io;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt;
use raft::clock::{self, Monotonic};
use raft::net::{BoxStream, FilteredStream, Listener, Remote, SharedNet};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::{Semaphore, mpsc, watch};

use super::{Source, leases};
use crate::proto::raftkvpb::FrontReport;
use crate::proto::raftkvpb::front_report::Mode;
use clients::Clients;
use feed::{Fed, Handshake, Served};
use gate::{Clearance, Gate, News};
pub(super) use member::AtAddress;
pub(crate) use member::front_reports;

/// What a member sends to learn whose front stands at an address. No protocol of a client begins like this.
const PROBE: &[u8] = b"\0raftkv front?\n";

const PAUSE: Duration = Duration::from_millis(100);
/// How often a front that passes clients without its cluster's confirmation looks for a mark.
const MARK_PAUSE: Duration = Duration::from_secs(2);
/// How long a front without a member waits for the first answer of the source.
const CLEARANCE_TIMEOUT: Duration = Duration::from_secs(60);
/// After a return, or a cut that was called off, the cluster revokes its mark within this time. That includes an election.
const MARK_PATIENCE: Duration = Duration::from_secs(10);
/// How long a client may take for its first bytes.
const HEAD_TIMEOUT: Duration = Duration::from_secs(60);
/// How long the source may take to accept a connection, or to close it. That is longer than a cut may take.
const TARGET_TIMEOUT: Duration = Duration::from_secs(10);
/// For how long a front reports that it has had no room for a client.
const FULL_REPORTED_FOR: Duration = Duration::from_secs(60);

/// Prepares a connection that this member serves, for example with TLS.
pub type Secure = Arc<dyn Fn(BoxStream, Remote) -> (BoxStream, Remote) + Send + Sync>;

/// The front of one process. It outlives the nodes in it.
pub struct Front {
    source: Arc<Source>,
    net: SharedNet,
    target: String,
    gate: watch::Sender<Gate>,
    /// Each connection to the source has a receiver.
    passing: watch::Sender<()>,
    served: mpsc::Sender<(BoxStream, Remote)>,
    accepted: tokio::sync::Mutex<mpsc::Receiver<(BoxStream, Remote)>>,
    clients: Mutex<Clients>,
    notes: Mutex<Notes>,
}

/// The advice of a front that holds its clients because its source has a mark.
const IF_MARKED: &str = "The cluster that has made that cut may have newer keys, so start its members. If it is gone for good, and the \
                         source's keys are enough, revoke the source's lease whose id begins with 726b76";

/// The same if its source does not answer.
const IF_SILENT: &str = "If the source is gone for good, replace --front and --source by the front's URLs in --listen-client-urls";

/// What a front has to tell the operator.
#[derive(Default)]
struct Notes {
    /// Why it has no clearance.
    why_unsure: String,
    /// When it last began to close clients for lack of room, and its limit.
    full: Option<(Monotonic, usize)>,
    /// Why its last connection to the source has failed.
    unreachable: Option<String>,
    /// The URLs that the source advertised for it at the last cut.
    urls: Vec<String>,
    /// Those of `--front`.
    listen_urls: Vec<String>,
    has_read_settings: bool,
}

impl Front {
    /// A front before `target`, the address of the source's first endpoint. `net` must not add TLS.
    #[must_use]
    pub fn new(source: Arc<Source>, net: SharedNet, target: String) -> Arc<Self> {
        let (served, accepted) = mpsc::channel(64);
        Arc::new(Self {
            source,
            net,
            target,
            gate: watch::Sender::default(),
            passing: watch::Sender::new(()),
            served,
            accepted: accepted.into(),
            clients: Mutex::default(),
            notes: Mutex::default(),
        })
    }

    /// A network whose listener at `address` also yields the connections that the front gives to the member.
    #[must_use]
    pub fn feed(self: &Arc<Self>, net: SharedNet, address: String) -> SharedNet {
        Arc::new(Fed { front: Arc::clone(self), net, address })
    }

    /// Accepts connections for ever. Beyond `connections_max`, it closes them at once, so that their clients try another address.
    pub async fn run(
        self: Arc<Self>,
        mut listener: Box<dyn Listener>,
        secure: Secure,
        connections_max: usize,
    ) {
        let room = Arc::new(Semaphore::new(connections_max.min(Semaphore::MAX_PERMITS)));
        raft::internal::spawn(Arc::clone(&self).look_for_mark());
        loop {
            match listener.accept().await {
                Ok((stream, from)) => match Arc::clone(&room).try_acquire_owned() {
                    Ok(permit) => {
                        let connection = Arc::clone(&self).connect(stream, from, Arc::clone(&secure));
                        raft::internal::spawn(connection.map(move |_| drop(permit)));
                    }
                    Err(_) => self.note_full(connections_max),
                },
                Err(error) => {
                    tracing::warn!(%error, "the front cannot accept a connection");
                    clock::sleep(&*self.source.clock(), PAUSE).await;
                }
            }
        }
    }

    /// The member has stopped. Goes on passing clients, and completes when the source no longer takes the writes.
    ///
    /// It also completes if the source does not answer. The front then serves nobody, and a restart may help the member.
    pub(crate) async fn outlive_member(&self) {
        if raft::mutant!("front-ends-with-member") {
            return;
        }
        let has_served = self.gate().mode() == Mode::Serving;
        self.learn(News::MemberEnded);
        let clock = self.source.clock();
        let knows = self.until_clearance(|clearance| clearance != Clearance::Unknown);
        if has_served || clock::timeout(&*clock, CLEARANCE_TIMEOUT, knows).await.is_err() {
            return;
        }
        loop {
            self.until_clearance(|clearance| clearance == Clearance::Denied).await;
            let is_revoked = self.until_clearance(|clearance| clearance != Clearance::Denied);
            if raft::mutant!("front-ends-at-old-mark")
                || clock::timeout(&*clock, MARK_PATIENCE, is_revoked).await.is_err()
            {
                return;
            }
        }
    }

    async fn until_clearance(&self, is_wanted: impl Fn(Clearance) -> bool) {
        // The front has the sender, so the wait cannot fail.
        let _ = self.gate.subscribe().wait_for(|gate| is_wanted(gate.clearance)).await;
    }

    fn gate(&self) -> Gate {
        *self.gate.borrow()
    }

    fn clients(&self) -> MutexGuard<'_, Clients> {
        self.clients.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn notes(&self) -> MutexGuard<'_, Notes> {
        self.notes.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn learn(&self, news: News) {
        self.gate.send_if_modified(|gate| {
            let before = *gate;
            gate.learn(news);
            if gate.mode() != before.mode() {
                match gate.mode() {
                    Mode::Passing => {
                        tracing::info!(to = self.target, "the front passes clients through to the source")
                    }
                    Mode::Holding => tracing::info!("the front holds clients"),
                    Mode::Serving => tracing::info!("the front gives clients to this member"),
                }
                // The connections are about to be closed.
                if before.mode() != Mode::Holding {
                    *self.clients() = Clients::default();
                }
            }
            *gate != before
        });
    }

    async fn look_for_mark(self: Arc<Self>) {
        let mut gate = self.gate.subscribe();
        while gate.wait_for(Gate::depends_on_mark).await.is_ok() {
            let found = async { leases::find_mark(&self.source.session(0).await?).await }.await;
            let why_unsure = match found {
                Ok(None) => {
                    self.learn(News::SourceHasNoMark);
                    String::new()
                }
                Ok(Some(_)) => {
                    self.learn(News::SourceHasMark);
                    "the source has the mark of a cut".to_owned()
                }
                Err(problem) => problem.to_string(),
            };
            let is_unsure = self.is_unsure();
            if std::mem::replace(&mut self.notes().why_unsure, why_unsure.clone()) != why_unsure && is_unsure
            {
                tracing::warn!(
                    "the front holds clients until it knows which side takes writes: {}",
                    why_unsure.escape_debug()
                );
            }
            clock::sleep(&*self.source.clock(), if is_unsure { 2 * PAUSE } else { MARK_PAUSE }).await;
        }
    }

    async fn connect(self: Arc<Self>, mut client: BoxStream, from: Remote, secure: Secure) -> io::Result<()> {
        let head = clock::timeout(&*self.source.clock(), HEAD_TIMEOUT, read_head(&mut client))
            .await
            .map_err(|_| io::ErrorKind::TimedOut)??;
        if head.starts_with(PROBE) {
            let applied = self.gate().applied;
            client.write_all(format!("{} {}", applied.cluster, applied.member).as_bytes()).await?;
            return client.shutdown().await;
        }
        let mut gate = self.gate.subscribe();
        loop {
            let mode = gate.wait_for(|it| it.mode() != Mode::Holding).await.map_err(io::Error::other)?.mode();
            let ended = Arc::clone(&self).mode_ends(mode, gate.clone(), from.clone());
            if mode == Mode::Serving {
                let client =
                    Box::new(FilteredStream::new(client, Served { head, ended: Some(Box::pin(ended)) }));
                let (client, from) = secure(client, from);
                let handshake = Handshake(Some((Arc::clone(&self), from.clone())));
                let client = Box::new(FilteredStream::new(client, handshake));
                return self.served.send((client, from)).await.map_err(|_| io::ErrorKind::BrokenPipe.into());
            }
            // First, so that a cut either waits for this connection or is seen by it.
            let _passing = self.passing.subscribe();
            if gate.borrow().mode() == Mode::Passing {
                self.clients().accepted(&from);
                return self.pass(client, &head, ended).await;
            }
        }
    }

    /// Completes when the connection of a client must be closed.
    async fn mode_ends(self: Arc<Self>, mode: Mode, mut gate: watch::Receiver<Gate>, client: Remote) {
        let _ = gate.wait_for(|gate| gate.mode() != mode).await;
        self.clients().closed(&client);
    }

    async fn pass(
        &self,
        mut client: BoxStream,
        head: &[u8],
        ended: impl Future<Output = ()>,
    ) -> io::Result<()> {
        let clock = self.source.clock();
        let mut ended = std::pin::pin!(ended);
        let connected = tokio::select! {
            biased;
            () = &mut ended => return Ok(()),
            source = clock::timeout(&*clock, TARGET_TIMEOUT, self.net.connect(&self.target)) => source,
        };
        let connected = connected.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()));
        self.notes().unreachable = connected.as_ref().err().map(ToString::to_string);
        let mut source = connected?;
        let copying = async {
            source.write_all(head).await?;
            tokio::io::copy_bidirectional(&mut client, &mut source).await
        };
        tokio::select! {
            biased;
            () = ended => {}
            _ = copying => {}
        }
        drop(client);
        // The source closes its end when it has read all requests, and has cancelled those that it has not begun.
        let closing = async {
            source.shutdown().await?;
            tokio::io::copy(&mut source, &mut tokio::io::sink()).await
        };
        let _ = clock::timeout(&*clock, TARGET_TIMEOUT, closing).await;
        Ok(())
    }

    /// Completes when the front knows of a turn that holds clients, and no connection to the source is left.
    pub(super) async fn drained(&self, turn: u64) {
        let holds = |gate: &Gate| gate.applied.turn >= turn && !gate.has_abandoned(turn);
        let _ = self.gate.subscribe().wait_for(holds).await;
        if !raft::mutant!("alarm-as-fence") {
            self.passing.closed().await;
        }
    }

    pub(super) fn abandon(&self, turn: u64) {
        self.learn(News::Abandoned { turn });
    }

    /// Whether it holds its clients because it does not know which side takes writes.
    pub(super) fn is_unsure(&self) -> bool {
        self.gate().is_unsure()
    }

    pub(super) fn serves(&self) -> bool {
        self.gate().mode() == Mode::Serving
    }

    /// Whether its clients write to a source that this cluster does not follow.
    pub(super) fn bypasses_cluster(&self) -> bool {
        let gate = self.gate();
        gate.mode() == Mode::Passing && gate.applied.has_own_keys
    }

    /// How many clients are connected to the source.
    pub(super) fn passed(&self) -> usize {
        self.passing.receiver_count()
    }

    /// The replicated state forgets the URLs with the end of the way back, and the front serves them for longer.
    fn remember_urls(&self, urls: Vec<String>) {
        if !urls.is_empty() {
            self.notes().urls = urls;
        }
    }

    pub(crate) fn set_listen_urls(&self, urls: Vec<String>) {
        self.notes().listen_urls = urls;
    }

    pub(crate) fn note_settings_read(&self, has_read: bool) {
        self.notes().has_read_settings = has_read;
    }

    fn note_full(&self, connections_max: usize) {
        let now = self.source.clock().now();
        let mut notes = self.notes();
        if notes.full.is_none_or(|(at, _)| now.since(at) >= FULL_REPORTED_FOR) {
            tracing::warn!("the front {}", full(connections_max));
            notes.full = Some((now, connections_max));
        }
    }

    fn report(&self) -> FrontReport {
        let gate = self.gate();
        let now = self.source.clock().now();
        let hosts = self.clients().report();
        let notes = self.notes();
        let mut problems = Vec::new();
        if gate.is_unsure() {
            let advice = if gate.clearance == Clearance::Denied { IF_MARKED } else { IF_SILENT };
            problems.push(format!("does not know which side takes writes: {}. {advice}", notes.why_unsure));
        }
        if let Some((_, connections_max)) = notes.full.filter(|(at, _)| now.since(*at) < FULL_REPORTED_FOR) {
            problems.push(full(connections_max));
        }
        if let Some(error) = notes.unreachable.as_ref().filter(|_| gate.mode() == Mode::Passing) {
            problems.push(format!("could not connect its last client to {}: {error}", self.target));
        }
        FrontReport {
            member: gate.applied.member,
            mode: gate.mode().into(),
            passed: self.passed() as u64,
            problems,
            urls: notes.urls.clone(),
            hosts,
            has_read_settings: notes.has_read_settings,
        }
    }
}

fn full(connections_max: usize) -> String {
    format!(
        "closes clients beyond {connections_max} connections; raise the limit on open files (`ulimit -Hn`, or LimitNOFILE)"
    )
}

/// The first bytes, or enough of them to tell a probe.
async fn read_head(client: &mut BoxStream) -> io::Result<Bytes> {
    let mut head = Vec::with_capacity(PROBE.len());
    while head.len() < PROBE.len() && PROBE.starts_with(&head) {
        if client.read_buf(&mut head).await? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
    }
    Ok(head.into())
}
