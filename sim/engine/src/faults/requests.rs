//! Counts membership changes and leadership transfers, by outcome.

use crate::app::admin::AdminError;
use crate::plan::Fault;

pub(super) type Ended = Result<String, AdminError>;

/// The requests so far.
#[derive(Default)]
pub(super) struct Requests {
    counts: parking_lot::Mutex<Counts>,
}

/// The number of requests by state and kind.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Counts {
    /// Membership changes that have not ended.
    pub(super) open: u32,
    pub(super) changes: u32,
    pub(super) transfers: u32,
    /// Membership changes whose outcome is unknown.
    pub(super) unknown: u32,
}

impl Requests {
    pub(super) fn counts(&self) -> Counts {
        *self.counts.lock()
    }

    pub(super) fn open(&self) -> u32 {
        self.counts.lock().open
    }

    pub(super) fn begin(&self, fault: &Fault) {
        self.counts.lock().open += changes_members(fault);
    }

    pub(super) fn end(&self, fault: &Fault, ended: &Ended) {
        let mut counts = self.counts.lock();
        counts.open -= changes_members(fault);
        match (ended, fault) {
            (Ok(_), Fault::Transfer { .. }) => counts.transfers += 1,
            (Ok(_), _) => counts.changes += 1,
            (Err(AdminError::Unknown(_)), _) => counts.unknown += changes_members(fault),
            (Err(_), _) => {}
        }
    }
}

/// 1 if the request can change the membership, otherwise 0.
fn changes_members(fault: &Fault) -> u32 {
    matches!(fault, Fault::Change { .. } | Fault::Replace { .. }).into()
}
