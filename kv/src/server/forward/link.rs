//! The connection to the leader, through its port for peers.
//!
//! A connection belongs to one leader and term. It can also die silently while the leader lives, for example in a firewall. So
//! a watchdog pings the leader, and closes a connection that has been silent for longer than the leader itself could be. On a
//! slow network, it also allows the time that connecting has taken.

use std::pin::pin;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use bytes::Bytes;
use raft::clock::{self, SharedClock};
use raft::node::Leadership;
use tokio::sync::{oneshot, watch};

use crate::client::internal::{Connection, Lost};
use crate::client::{ClientError, ClientReason};
use crate::server::local::Attached;
use crate::wire::RequestBody;

use super::{Attempt, Leader, Request};

/// The watchdog looks twice per election timeout, but not more often than this.
const CHECK_MIN: Duration = Duration::from_millis(250);

/// It closes a connection so many silent checks after its ping. A follower notices a silent leader within four.
/// Silence before the ping does not count, because the connection may just be idle.
const SILENT_CHECKS_MAX: u32 = 6;

/// How often that number may double for one leader. On a slow network, a large request delays the ping.
const DOUBLINGS_MAX: u32 = 3;

/// Holds the link to the current leader. That to a former one stays open while requests wait on it.
#[derive(Default)]
pub(super) struct Links(Mutex<Option<Arc<Link>>>);

struct Link {
    leader: Leader,
    connection: Connection,
    /// How many connections to this leader the watchdog has closed.
    stalls: AtomicU32,
}

impl Links {
    fn current(&self) -> MutexGuard<'_, Option<Arc<Link>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// With the planted bug, a link is used until it breaks, whoever leads.
    pub(super) fn is_stale(&self) -> bool {
        raft::mutant!("forward-stale")
            && self.current().as_ref().is_some_and(|link| !link.connection.is_closed())
    }

    pub(super) fn close(&self) {
        self.current().take();
    }

    /// Sends a request to `leader`, with this member's token.
    pub(super) fn send(
        &self,
        (clock, node): (&SharedClock, &Attached),
        leader: Leader,
        request: &Request<'_>,
        timeout: Duration,
    ) -> Attempt {
        let (body, compressed) = (Arc::clone(&request.body), request.compressed.encoded().clone());
        let (connection, token) = (self.connection(clock, node, leader), node.member_token());
        let timeout_ms = u32::try_from(timeout.as_millis()).unwrap_or(u32::MAX);
        Box::pin(async move {
            let endpoint = || format!("member {}", leader.id.0);
            match connection.forward(body, compressed, timeout_ms, token).await {
                Ok(answer) => answer.outcome.map_err(|error| {
                    error.map(|reason| ClientReason::Server { endpoint: endpoint(), reason })
                }),
                Err(Lost { sent: false, reason }) => {
                    Err(ClientError::NotDone(ClientReason::Unreachable { endpoint: endpoint(), reason }))
                }
                Err(Lost { sent: true, reason }) => {
                    Err(ClientError::Unknown(ClientReason::NoAnswer { endpoint: endpoint(), reason }))
                }
            }
        })
    }

    /// The connection to `leader`. Opens it if necessary.
    pub(super) fn connection(&self, clock: &SharedClock, node: &Attached, leader: Leader) -> Connection {
        let is_stale = self.is_stale();
        let mut current = self.current();
        let stalls = match current.as_ref().filter(|link| link.leader == leader || is_stale) {
            Some(link) if !link.connection.is_closed() => return link.connection.clone(),
            Some(link) => link.stalls.load(Ordering::Relaxed),
            None => 0,
        };
        let raft = node.raft.clone();
        let (connected, connecting) = oneshot::channel();
        let (connection, run) = Connection::start(async move {
            let stream = raft.connect(leader.id).await;
            let _ = connected.send(());
            stream
        });
        let link = Arc::new(Link { leader, connection: connection.clone(), stalls: stalls.into() });
        let watchdog = Watchdog {
            link: Arc::downgrade(&link),
            clock: Arc::clone(clock),
            leadership: node.leadership.clone(),
            interval: (node.election_timeout / 2).max(CHECK_MIN),
            checks_max: SILENT_CHECKS_MAX << stalls.min(DOUBLINGS_MAX),
        };
        *current = Some(link);
        raft::internal::spawn(async move {
            let mut run = Box::pin(run);
            tokio::select! {
                biased;
                () = &mut run => {}
                is_stalled = watchdog.run(connecting) => if !is_stalled { run.await },
            }
        });
        connection
    }
}

struct Watchdog {
    link: Weak<Link>,
    clock: SharedClock,
    leadership: watch::Receiver<Leadership>,
    interval: Duration,
    checks_max: u32,
}

impl Watchdog {
    /// Returns true if the connection has stalled, and false when the link is replaced. It counts checks and not time, so that
    /// a pause of this process does not count.
    async fn run(mut self, mut connecting: oneshot::Receiver<()>) -> bool {
        // Connecting has its own timeouts.
        while clock::timeout(&*self.clock, self.interval, &mut connecting).await.is_err() {
            self.checks_max += 1;
        }
        let mut silent = 0;
        while let Some((leader, connection)) =
            self.link.upgrade().map(|it| (it.leader, it.connection.clone()))
        {
            let reads = connection.reads();
            let mut check = pin!(clock::sleep(&*self.clock, self.interval));
            if silent == 1 {
                // The leader answers this from memory. Its arrival counts, even if it is late.
                let ping = connection.request(Arc::new(RequestBody::Members), u32::MAX, Bytes::new());
                tokio::select! {
                    biased;
                    () = &mut check => {}
                    _ = ping => check.await,
                }
            } else {
                check.await;
            }
            // Without the leader's heartbeats, silence says nothing about the connection.
            let hears_leader = Leader::of(&self.leadership.borrow()) == Some(leader);
            silent = if connection.reads() == reads && hears_leader { silent + 1 } else { 0 };
            if silent > self.checks_max || (silent > 0 && raft::mutant!("forward-impatient")) {
                let Some(link) = self.link.upgrade() else { break };
                raft::sometimes!("forward/stalled");
                tracing::warn!(
                    leader = leader.id.0,
                    "the connection to the leader has stalled; opening another"
                );
                link.stalls.fetch_add(1, Ordering::Relaxed);
                return true;
            }
        }
        false
    }
}
