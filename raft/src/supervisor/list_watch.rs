//! Notices that the list file changes while a member without self-healing waits to form a cluster.
//!
//! Its founders are those of the list at its start. If that was half-written or wrong, the member would wait for ever, or form too small a
//! cluster. So it ends, and its next start reads the list again.

use std::sync::Arc;
use std::time::Duration;

use super::Supervisor;
use super::decide::List;
use super::intent::ReadMemberList;
use crate::blocking::run_on;
use crate::clock;

/// The time between two readings.
const PAUSE: Duration = Duration::from_millis(500);

/// `None` if the file cannot be read.
pub(super) async fn read_now(supervisor: &Supervisor, read: &ReadMemberList) -> Option<List> {
    let read = Arc::clone(read);
    run_on(&*supervisor.worker, move || read()).await?.ok()
}

#[derive(Clone)]
pub(super) struct ListWatch {
    read: ReadMemberList,
    first: Option<List>,
    /// What the last reading has found. `None` if the file could not be read.
    pub(super) last: Option<List>,
}

impl ListWatch {
    pub(super) async fn begin(supervisor: &Supervisor, read: ReadMemberList) -> Self {
        let mut watch = Self { read, first: None, last: None };
        watch.has_changed(supervisor).await;
        watch.first.clone_from(&watch.last);
        watch
    }

    /// Reads the file again. It may be read while it is written, so another list counts when it was read twice.
    pub(super) async fn has_changed(&mut self, supervisor: &Supervisor) -> bool {
        let list = read_now(supervisor, &self.read).await;
        let is_settled = list.is_some() && list == self.last;
        self.last = list;
        is_settled && self.last != self.first && !crate::mutant!("founder-ignores-list")
    }

    /// Never completes once the member is in a cluster.
    pub(super) async fn until_changed(mut self, supervisor: &Supervisor) {
        loop {
            clock::sleep(&*supervisor.clock, PAUSE).await;
            let has_changed = self.has_changed(supervisor).await;
            if matches!(supervisor.identity().await, Ok(Some(identity)) if identity.cluster.is_some()) {
                return std::future::pending().await;
            }
            if has_changed {
                return;
            }
        }
    }
}
