//! Proposes the [times of revisions](crate::timeline).

use std::sync::{Arc, Weak};
use std::time::Duration;

use raft::clock;
use raft::core::Growth;

use crate::server::local::Local;
use crate::timeline::Mark;
use crate::version::ClusterVersion;

const PAUSE: Duration = Duration::from_millis(250);

/// Marks new revisions while this node leads.
pub(crate) async fn run(local: Weak<Local>) {
    while let Some(strong) = local.upgrade() {
        if let Ok(node) = strong.leading()
            && let Some(unix_ms) = strong.wall_clock.get()
            && node.reader.cluster_version() >= ClusterVersion::V3
            && let revision = node.reader.revision()
            && node.reader.timeline().lacks(revision)
            // Deletions on a full disk need their time too.
            && let Ok(done) = node.raft.propose_start(Mark { revision, unix_ms: unix_ms() }.encode(), Growth::Frees)
        {
            raft::sometimes!("timeline/mark-proposed");
            // If it is lost, the next one covers its revisions.
            drop(done.await);
        }
        let clock = Arc::clone(&strong.clock);
        drop(strong);
        clock::sleep(&*clock, PAUSE).await;
    }
}
