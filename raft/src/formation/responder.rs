//! Answers at a member's address while no node runs there.

use std::io;
use std::sync::{Arc, Mutex, PoisonError};

use bytes::Bytes;

use super::Prober;
use crate::clock::{self, Clock};
use crate::core::LogId;
use crate::identity::Identity;
use crate::supervisor::CLOSE_PAUSE;
use crate::transport::handshake::AcceptedNodes;
use crate::transport::incoming_handshakes::IncomingHandshakes;
use crate::transport::support::Tasks;

/// Tells those who [look](Prober::look) which disk is here, and refuses all others, until it is dropped. If the disk is that of a
/// member, it says that this is about to recover its cluster.
pub struct ProbeResponder {
    address: String,
    handshakes: Arc<IncomingHandshakes>,
    accepted: Arc<Mutex<AcceptedNodes>>,
    _task: Tasks,
}

impl ProbeResponder {
    /// Listens at `address`, with the network and the timeouts of `prober`.
    ///
    /// # Errors
    /// The address cannot be used.
    pub async fn begin(
        prober: &Prober,
        address: &str,
        identity: Identity,
        context: Bytes,
    ) -> io::Result<Self> {
        Self::listen(prober, address, identity, context, AcceptedNodes::Listening { last: None }).await
    }

    async fn listen(
        prober: &Prober,
        address: &str,
        identity: Identity,
        context: Bytes,
        accepted: AcceptedNodes,
    ) -> io::Result<Self> {
        let mut listener = prober.net.listen(address).await?;
        let clock = Arc::clone(&prober.clock);
        let handshakes = Arc::new(IncomingHandshakes::new(clock, identity, context, &prober.options));
        let accepted = Arc::new(Mutex::new(accepted));
        let shared = (Arc::clone(&handshakes), Arc::clone(&accepted));
        let mut task = Tasks::default();
        task.spawn(async move {
            let mut tasks = Tasks::default();
            loop {
                let connection = shared.0.next(listener.as_mut()).await;
                let (handshakes, accepted) = shared.clone();
                tasks.spawn(async move {
                    let accepted = accepted.lock().unwrap_or_else(PoisonError::into_inner).clone();
                    handshakes.complete(connection, |_| accepted.clone()).await;
                });
            }
        });
        Ok(Self { address: address.to_owned(), handshakes, accepted, _task: task })
    }

    /// Where it listens.
    pub(crate) fn address(&self) -> &str {
        &self.address
    }

    /// Answers from now on that this node, which is in no cluster, has a restored backup.
    pub(crate) fn announce_backup(&self) {
        // The released answer has no field for this. Without a cluster, only the presence of an entry counts.
        const ANY_ENTRY: LogId = LogId::ZERO;
        self.claim(ANY_ENTRY);
    }

    /// Answers for a member whose start waits for disk space. A recovery must not take it for lost. `None` if the address is in use:
    /// the start reports that.
    pub(crate) async fn while_disk_is_full(
        prober: &Prober,
        address: &str,
        identity: Identity,
        context: Bytes,
    ) -> Option<Self> {
        if !identity.log_created || crate::mutant!("full-start-silent") {
            return None;
        }
        Self::listen(prober, address, identity, context, AcceptedNodes::WaitingForSpace).await.ok()
    }

    /// Returns when a node can listen at the address.
    pub(crate) async fn close(self, clock: &dyn Clock) {
        drop(self);
        clock::sleep(clock, CLOSE_PAUSE).await;
    }

    /// Tells the others the last entry that the recovery would keep.
    pub fn claim(&self, last: LogId) {
        *self.accepted.lock().unwrap_or_else(PoisonError::into_inner) =
            AcceptedNodes::Listening { last: Some(last) };
    }

    /// What the others are told about this node.
    pub(crate) fn context(&self) -> Bytes {
        self.handshakes.context()
    }

    /// Changes what the others are told about this node.
    pub(crate) fn set_context(&self, context: Bytes) {
        self.handshakes.set_context(context);
    }

    /// Whether a member of any cluster has tried to reach a member here.
    #[must_use]
    pub fn is_called(&self) -> bool {
        self.handshakes.is_called()
    }
}
