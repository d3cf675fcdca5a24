//! What happens between this member and the others.

use std::collections::BTreeMap;
use std::sync::{Arc, PoisonError, RwLock};

use prometheus::proto::MetricFamily;
use prometheus::{
    Histogram, HistogramOpts, HistogramVec, IntCounter, IntCounterVec, Opts, Registry, exponential_buckets,
};
use raft::core::NodeId;
use raft::transport::PeerEvent;

use crate::messages::header::member_id;

/// The labels that name another member.
const TO: &str = "To";
const FROM: &str = "From";

#[derive(Clone)]
pub(super) struct Peers {
    sent_bytes: IntCounterVec,
    received_bytes: IntCounterVec,
    failures: IntCounterVec,
    round_trips: HistogramVec,
    /// The metrics of each member that was seen. Finding them by their labels takes longer than counting.
    seen: Arc<RwLock<BTreeMap<NodeId, Peer>>>,
}

struct Peer {
    sent_bytes: IntCounter,
    received_bytes: IntCounter,
    failures: IntCounter,
    round_trips: Histogram,
}

impl Peer {
    fn record(&self, event: PeerEvent) {
        match event {
            PeerEvent::Sent(bytes) => self.sent_bytes.inc_by(bytes as u64),
            PeerEvent::Received(bytes) => self.received_bytes.inc_by(bytes as u64),
            PeerEvent::Dropped => self.failures.inc(),
            PeerEvent::Answered(took) => self.round_trips.observe(took.as_secs_f64()),
        }
    }
}

impl Peers {
    pub(super) fn new(registry: &Registry) -> prometheus::Result<Self> {
        let counter = |name: &str, help: &str, label| {
            let counter =
                IntCounterVec::new(Opts::new(format!("etcd_network_peer_{name}_total"), help), &[label])?;
            registry.register(Box::new(counter.clone())).map(|()| counter)
        };
        let round_trips = HistogramOpts::new(
            "etcd_network_peer_round_trip_time_seconds",
            "The time until a peer answers a ping, in seconds.",
        );
        // The buckets of etcd: 0.1 ms to 3 s.
        let round_trips = round_trips.buckets(exponential_buckets(0.0001, 2.0, 16)?);
        let round_trips = HistogramVec::new(round_trips, &[TO])?;
        registry.register(Box::new(round_trips.clone()))?;
        Ok(Self {
            sent_bytes: counter("sent_bytes", "The total number of bytes sent to peers.", TO)?,
            received_bytes: counter(
                "received_bytes",
                "The total number of bytes received from peers.",
                FROM,
            )?,
            failures: counter("sent_failures", "The total number of messages that peers did not get.", TO)?,
            round_trips,
            seen: Arc::default(),
        })
    }

    pub(super) fn record(&self, peer: NodeId, event: PeerEvent) {
        if let Some(peer) = self.seen.read().unwrap_or_else(PoisonError::into_inner).get(&peer) {
            return peer.record(event);
        }
        let label = &[peer.0.to_string()];
        let found = Peer {
            sent_bytes: self.sent_bytes.with_label_values(label),
            received_bytes: self.received_bytes.with_label_values(label),
            failures: self.failures.with_label_values(label),
            round_trips: self.round_trips.with_label_values(label),
        };
        found.record(event);
        self.seen.write().unwrap_or_else(PoisonError::into_inner).insert(peer, found);
    }
}

/// Replaces the numbers of members by the ids that etcd's API gives them.
pub(super) fn show_ids(families: &mut [MetricFamily], cluster: u128) {
    for metric in families.iter_mut().flat_map(|family| family.mut_metric()) {
        for label in metric.mut_label() {
            if [TO, FROM].contains(&label.name())
                && let Ok(member) = label.value().parse()
            {
                label.set_value(format!("{:x}", member_id(cluster, member)));
            }
        }
    }
}
