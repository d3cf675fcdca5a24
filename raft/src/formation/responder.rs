//! Answers at a member's address while no node runs there.

use std::io;
use std::sync::{Arc, Mutex, PoisonError};

use bytes::Bytes;

use super::Prober;
use crate::core::LogId;
use crate::identity::Identity;
use crate::transport::handshake::AcceptedNodes;
use crate::transport::incoming_handshakes::IncomingHandshakes;
use crate::transport::support::Tasks;

/// Tells those who [look](Prober::look) which disk is here, and refuses all others, until it is dropped. If the disk is that of a
/// member, it says that this is about to recover its cluster.
pub struct ProbeResponder {
    handshakes: Arc<IncomingHandshakes>,
    last: Arc<Mutex<Option<LogId>>>,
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
        let mut listener = prober.net.listen(address).await?;
        let clock = Arc::clone(&prober.clock);
        let handshakes = Arc::new(IncomingHandshakes::new(clock, identity, context, &prober.options));
        let (last, mut task) = (Arc::new(Mutex::new(None)), Tasks::default());
        let shared = (Arc::clone(&handshakes), Arc::clone(&last));
        task.spawn(async move {
            let mut tasks = Tasks::default();
            loop {
                let connection = shared.0.next(listener.as_mut()).await;
                let (handshakes, last) = shared.clone();
                tasks.spawn(async move {
                    let last = *last.lock().unwrap_or_else(PoisonError::into_inner);
                    handshakes.complete(connection, |_| AcceptedNodes::Listening { last }).await;
                });
            }
        });
        Ok(Self { handshakes, last, _task: task })
    }

    /// Tells the others the last entry that the recovery would keep.
    pub fn claim(&self, last: LogId) {
        *self.last.lock().unwrap_or_else(PoisonError::into_inner) = Some(last);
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
