//! Keeps cluster time running between commands.

use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;

use raft::clock;
use raft::node::Leadership;
use tokio::sync::watch;

use crate::server::local::Local;
use crate::server::service::Service;
use crate::server::service::tokens::precision_ms;
use kv_client::quorum_check::NO_OP;

/// Starts cluster time at each election, not at the first command after it. Also counts the leaders.
pub(crate) async fn follow_leaders(local: Weak<Local>, mut leadership: watch::Receiver<Leadership>) {
    let mut last = None;
    while let Some(strong) = local.upgrade() {
        let leader = leadership.borrow().leader;
        if leader.is_some() && leader != last {
            last = leader;
            strong.leader_changes.fetch_add(1, Ordering::Relaxed);
        }
        // A member that was cut off can return to the same term. Its next loss of the leader is a new one.
        if let (Some(_), Some(node)) = (leader, strong.node()) {
            node.leaderless_term.store(u64::MAX, Ordering::Relaxed);
        }
        strong.stamp();
        drop(strong);
        if leadership.changed().await.is_err() {
            return;
        }
    }
}

/// Keeps cluster time close to the real time while this node leads and authentication is enabled, so that
/// tokens age.
pub(crate) async fn age_tokens(service: Weak<Service>) {
    while let Some(strong) = service.upgrade() {
        let pause_ms = precision_ms(strong.tokens.settings().token_ttl()) / 4;
        // A follower's stamp is 0.
        let cluster_time_ms = strong.local.stamp();
        if let Ok(node) = strong.local.ready()
            && node.reader.auth().is_enabled()
            && cluster_time_ms >= node.reader.cluster_time_ms().saturating_add(pause_ms)
        {
            // If it is lost, the next one advances the time.
            drop(strong.local.propose_at(cluster_time_ms, &NO_OP));
        }
        let sleep_ms = pause_ms.min(60_000);
        if let Ok(node) = strong.local.ready() {
            let should_advance =
                node.reader.auth().is_enabled() && node.raft.leadership().borrow().leader.is_some();
            strong
                .tokens
                .observe_time(node.reader.cluster_time_ms(), if should_advance { sleep_ms } else { 0 });
        }
        let clock = Arc::clone(&strong.local.clock);
        drop(strong);
        clock::sleep(&*clock, Duration::from_millis(sleep_ms)).await;
    }
}
