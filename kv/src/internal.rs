//! What only the other crates of raftkv need. It is not offered to other programs, and can change in any release.

use std::sync::Arc;

use crate::auth::Auth;

/// Gives the users that were imported from etcd the revision that they have there.
pub fn set_reported_revision(auth: &mut Arc<Auth>, revision: u64) {
    if !raft::mutant!("users-recounted") {
        Arc::make_mut(auth).set_reported_revision(revision);
    }
}
