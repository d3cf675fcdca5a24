//! The front stands at the source's address. It passes connections through to the source, holds them, or gives them to this member.
//!
//! Holding and serving are always safe, because the replicated state refuses what a member must not do. Passing is safe only while
//! no cut has succeeded. A cut needs the consent of each running front. One that has just started may have consented before, and its
//! member's state may be old or gone. So it passes nobody until a majority of its cluster confirms that it follows, or the source
//! confirms that it has no [mark](super::leases). The second way needs no member at all.

use std::convert::Infallible;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt;
use kv::follow::Phase;
use raft::clock::{self, BoxFuture};
use raft::net::{BoxStream, FilteredStream, Listener, Net, ReadFilter, Remote, SharedNet};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt, ReadBuf};
use tokio::sync::{Semaphore, mpsc, watch};
use tokio::task::JoinHandle;

use super::{Follower, Problem, Source, leases};

/// What a member sends to learn whose front stands at an address. No protocol of a client begins like this.
const PROBE: &[u8] = b"\0raftkv front?\n";

const PAUSE: Duration = Duration::from_millis(100);
/// How long a client may take for its first bytes.
const HEAD_TIMEOUT: Duration = Duration::from_secs(60);
/// How long the source may take to accept a connection, or to close it. That is longer than a cut may take.
const TARGET_TIMEOUT: Duration = Duration::from_secs(10);

/// Prepares a connection that this member serves, for example with TLS.
pub type Secure = Arc<dyn Fn(BoxStream, Remote) -> (BoxStream, Remote) + Send + Sync>;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Mode {
    Pass,
    Hold,
    Serve,
}

/// What a front has learned since its process started.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Knowledge {
    /// The latest turn that a member in this process has applied.
    turn: u64,
    phase: Phase,
    /// Whether the cluster has keys without ever having followed. A restore has then replaced it.
    has_own_keys: bool,
    /// At some time since the start, the source was the side that takes writes.
    is_cleared: bool,
    is_marked: bool,
    /// The turn of a switch after which the source takes writes.
    abandoned: u64,
    /// The cluster's id in etcd's API, and that of the member.
    member: (u64, u64),
}

impl Knowledge {
    /// Whether the front holds its clients although no switch is under way.
    fn is_unsure(&self) -> bool {
        self.mode() == Mode::Hold && matches!(self.phase, Phase::Own | Phase::Following | Phase::Stranded)
    }

    fn mode(&self) -> Mode {
        match self.phase {
            Phase::Cutting(_) if raft::mutant!("alarm-as-fence") => Mode::Pass,
            Phase::Cutting(_) | Phase::Returning if self.abandoned == self.turn => Mode::Pass,
            Phase::Cutting(_) | Phase::Returning => Mode::Hold,
            Phase::Mirroring | Phase::TookOver => Mode::Serve,
            Phase::Own | Phase::Following | Phase::Stranded
                if self.is_cleared || raft::mutant!("front-forgets") =>
            {
                Mode::Pass
            }
            Phase::Own if self.is_marked && self.has_own_keys => Mode::Serve,
            Phase::Own | Phase::Following | Phase::Stranded => Mode::Hold,
        }
    }
}

/// The front of one process. It outlives the nodes in it.
pub struct Front {
    source: Arc<Source>,
    net: SharedNet,
    target: String,
    knowledge: watch::Sender<Knowledge>,
    /// Each connection to the source has a receiver.
    passing: watch::Sender<()>,
    served: mpsc::Sender<(BoxStream, Remote)>,
    accepted: tokio::sync::Mutex<mpsc::Receiver<(BoxStream, Remote)>>,
}

impl Front {
    /// A front before `target`, the address of the source's first endpoint. `net` must not add TLS.
    #[must_use]
    pub fn new(source: Arc<Source>, net: SharedNet, target: String) -> Arc<Self> {
        let (served, accepted) = mpsc::channel(64);
        let (knowledge, passing) = (watch::Sender::default(), watch::Sender::new(()));
        Arc::new(Self { source, net, target, knowledge, passing, served, accepted: accepted.into() })
    }

    /// A network whose listener at `address` also yields the connections that the front gives to the member.
    #[must_use]
    pub fn feed(self: &Arc<Self>, net: SharedNet, address: String) -> SharedNet {
        Arc::new(Fed { front: Arc::clone(self), net, address })
    }

    /// Accepts connections for ever. Beyond `connections_max`, they wait in the system's queue.
    pub async fn run(
        self: Arc<Self>,
        mut listener: Box<dyn Listener>,
        secure: Secure,
        connections_max: usize,
    ) {
        let (front, room) =
            (Arc::clone(&self), Arc::new(Semaphore::new(connections_max.min(Semaphore::MAX_PERMITS))));
        raft::internal::spawn(async move { front.ask_source().await });
        while let Ok(permit) = Arc::clone(&room).acquire_owned().await {
            match listener.accept().await {
                Ok((stream, from)) => {
                    let connection = Arc::clone(&self).connect(stream, from, Arc::clone(&secure));
                    raft::internal::spawn(connection.map(move |_| drop(permit)));
                }
                Err(error) => {
                    tracing::warn!(%error, "the front cannot accept a connection");
                    clock::sleep(&*self.source.clock(), PAUSE).await;
                }
            }
        }
    }

    fn learn(&self, change: impl FnOnce(&mut Knowledge)) {
        self.knowledge.send_if_modified(|known| {
            let before = *known;
            change(known);
            match known.mode() {
                mode if mode == before.mode() => {}
                Mode::Pass => {
                    tracing::info!(to = self.target, "the front passes clients through to the source")
                }
                Mode::Hold => tracing::info!("the front holds clients"),
                Mode::Serve => tracing::info!("the front gives clients to this member"),
            }
            *known != before
        });
    }

    async fn ask_source(&self) {
        let (mut knowledge, mut told) = (self.knowledge.subscribe(), String::new());
        while knowledge.wait_for(Knowledge::is_unsure).await.is_ok() {
            let found = async { leases::find_mark(&self.source.session(0).await?).await }.await;
            self.learn(|it| {
                it.is_cleared |= matches!(found, Ok(None));
                it.is_marked |= matches!(found, Ok(Some(_)));
            });
            let why = match found {
                Ok(None) => continue,
                Ok(Some(_)) => "the source has the mark of a cut".to_owned(),
                Err(Problem(why)) => why,
            };
            if std::mem::replace(&mut told, why.clone()) != why {
                tracing::warn!(
                    "the front holds clients until it knows which side takes writes: {}",
                    why.escape_debug()
                );
            }
            clock::sleep(&*self.source.clock(), 2 * PAUSE).await;
        }
    }

    async fn connect(self: Arc<Self>, mut client: BoxStream, from: Remote, secure: Secure) -> io::Result<()> {
        let (clock, mut knowledge) = (self.source.clock(), self.knowledge.subscribe());
        let head = clock::timeout(&*clock, HEAD_TIMEOUT, read_head(&mut client))
            .await
            .map_err(|_| io::ErrorKind::TimedOut)??;
        if head.starts_with(PROBE) {
            let (cluster, member) = knowledge.borrow().member;
            client.write_all(format!("{cluster} {member}").as_bytes()).await?;
            return client.shutdown().await;
        }
        loop {
            let mode =
                knowledge.wait_for(|it| it.mode() != Mode::Hold).await.map_err(io::Error::other)?.mode();
            let mut ending = knowledge.clone();
            let ended = async move { drop(ending.wait_for(|it| it.mode() != mode).await) };
            if mode == Mode::Serve {
                let client = Box::new(FilteredStream::new(
                    client,
                    Served { head, ended: Box::pin(ended), has_ended: false },
                ));
                return self
                    .served
                    .send(secure(client, from))
                    .await
                    .map_err(|_| io::ErrorKind::BrokenPipe.into());
            }
            // First, so that a cut either waits for this connection or is seen by it.
            let _passing = self.passing.subscribe();
            if knowledge.borrow().mode() == Mode::Pass {
                return self.pass(client, &head, ended).await;
            }
        }
    }

    async fn pass(
        &self,
        mut client: BoxStream,
        head: &[u8],
        ended: impl Future<Output = ()>,
    ) -> io::Result<()> {
        let (clock, mut ended) = (self.source.clock(), std::pin::pin!(ended));
        let mut source = tokio::select! {
            biased;
            () = &mut ended => return Ok(()),
            source = clock::timeout(&*clock, TARGET_TIMEOUT, self.net.connect(&self.target)) => source.map_err(|_| io::ErrorKind::TimedOut)??,
        };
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
        drop(self.knowledge.subscribe().wait_for(|it| it.turn >= turn && it.abandoned != turn).await);
        if !raft::mutant!("alarm-as-fence") {
            self.passing.closed().await;
        }
    }

    pub(super) fn abandon(&self, turn: u64) {
        self.learn(|it| it.abandoned = turn);
    }

    /// Whether it holds its clients because it does not know which side takes writes.
    pub(super) fn is_unsure(&self) -> bool {
        self.knowledge.borrow().is_unsure()
    }

    /// What the operator may not expect of the front now.
    pub(super) fn problem(&self) -> Option<&'static str> {
        let known = *self.knowledge.borrow();
        match (known.mode(), known.phase) {
            (Mode::Pass, _) if known.has_own_keys => Some(
                "the fronts pass their clients to the source, whose writes this cluster does not get; to follow it, start this cluster \
                 with empty data directories",
            ),
            (Mode::Hold, Phase::Own | Phase::Stranded) => Some(
                "the leader's front holds its clients, and its log says why; if the source is gone for good, replace --front and \
                 --source by the front's URLs in --listen-client-urls",
            ),
            _ => None,
        }
    }

    /// How many clients are connected to the source.
    pub(super) fn passed(&self) -> usize {
        self.passing.receiver_count()
    }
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

/// Returns the first bytes of a connection again, and breaks it when the front stops serving.
struct Served {
    head: Bytes,
    ended: BoxFuture<'static, ()>,
    has_ended: bool,
}

impl ReadFilter for Served {
    fn poll_read(
        &mut self,
        stream: &mut BoxStream,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.has_ended = self.has_ended || self.ended.as_mut().poll(cx).is_ready();
        if self.has_ended {
            return Poll::Ready(Err(io::ErrorKind::ConnectionAborted.into()));
        }
        if self.head.is_empty() {
            return Pin::new(stream).poll_read(cx, buffer);
        }
        buffer.put_slice(&self.head.split_to(self.head.len().min(buffer.remaining())));
        Poll::Ready(Ok(()))
    }
}

/// See [`Front::feed`].
struct Fed {
    front: Arc<Front>,
    net: SharedNet,
    address: String,
}

impl Net for Fed {
    fn connect(&self, address: &str) -> BoxFuture<'static, io::Result<BoxStream>> {
        self.net.connect(address)
    }

    fn listen(&self, address: &str) -> BoxFuture<'static, io::Result<Box<dyn Listener>>> {
        let (own, front) = (self.net.listen(address), Arc::clone(&self.front));
        if address != self.address {
            return own;
        }
        Box::pin(async move { Ok(Box::new(Both { own: own.await?, front }) as Box<dyn Listener>) })
    }

    fn spawn_acceptor(&self, task: BoxFuture<'static, ()>) -> JoinHandle<()> {
        self.net.spawn_acceptor(task)
    }
}

struct Both {
    own: Box<dyn Listener>,
    front: Arc<Front>,
}

impl Listener for Both {
    fn accept(&mut self) -> BoxFuture<'_, io::Result<(BoxStream, Remote)>> {
        Box::pin(async {
            let mut accepted = self.front.accepted.lock().await;
            tokio::select! {
                biased;
                own = self.own.accept() => own,
                Some(served) = accepted.recv() => Ok(served),
            }
        })
    }

    fn local_address(&self) -> String {
        self.own.local_address()
    }
}

impl Follower {
    /// Tells the front each turn that this member applies.
    pub(super) async fn inform_front(&self) -> Infallible {
        let Some(front) = &self.setup.front else { return std::future::pending().await };
        let has_own_keys =
            |view: &kv::server::FollowView| view.state.phase == Phase::Own && view.revision > 1;
        let tell = |view: &kv::server::FollowView, is_confirmed: bool| {
            front.learn(|it| {
                // The turns of a recovered or restored cluster say nothing about those before.
                if ![0, self.cluster()].contains(&it.member.0) {
                    *it = Knowledge::default();
                }
                it.member = (self.cluster(), self.api.monitor().member_state().member);
                if view.state.turn >= it.turn {
                    (it.turn, it.phase, it.has_own_keys) =
                        (view.state.turn, view.state.phase, has_own_keys(view));
                    it.is_cleared |= is_confirmed && view.state.phase == Phase::Following;
                }
            });
        };
        let mut view = self.api.follow().until(|_| true).await;
        loop {
            tell(&view, false);
            let confirming = async {
                while view.state.phase == Phase::Following && !front.knowledge.borrow().is_cleared {
                    self.api.follow().confirmed().await.iter().for_each(|confirmed| tell(confirmed, true));
                    self.sleep(PAUSE).await;
                }
                std::future::pending().await
            };
            view = tokio::select! {
                biased;
                next = self.api.follow().until(|it| it.state.turn != view.state.turn || has_own_keys(it) != has_own_keys(&view)) => next,
                never = confirming => never,
            };
        }
    }

    /// The member whose front stands at a URL, if it is one of this cluster.
    pub(super) async fn front_at(&self, url: &str) -> Option<u64> {
        let asking = async {
            let (mut stream, mut answer) =
                (self.setup.net.connect(raft::address::host_port(url)).await?, String::new());
            stream.write_all(PROBE).await?;
            stream.take(64).read_to_string(&mut answer).await.map(|_| answer)
        };
        let answer = clock::timeout(&*self.clock, 10 * PAUSE, asking).await.ok()?.ok()?;
        answer.strip_prefix(&format!("{} ", self.cluster()))?.parse().ok()
    }
}
