//! The outcome of a request, as the server reports it to the client.

use raft::core::{Reason, RequestError};
use serde::{Deserialize, Serialize};

use super::Reply;
use crate::command::{AuthError, LeaseId, REFUSED};
use crate::limits::LimitError;

/// Done, not done, or unknown (rule 14). If the store refuses a request, for example because it names a compacted
/// revision, the refusal is part of the [`Reply`].
pub type Outcome = Result<Reply, RequestError<ServerReason>>;

/// Begins the text of a reason that is about a damaged value. The protocol has no variant for that, and older clients must still
/// know whether to try again.
const DAMAGED: &str = "damaged value: ";

/// Why a request was not done, or why its outcome is unknown.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
pub enum ServerReason {
    /// Raft's own reason.
    #[error(transparent)]
    Raft(#[from] Reason),
    /// The request exceeds a limit on its size.
    #[error(transparent)]
    Limit(#[from] LimitError),
    /// The sender may not send this request.
    #[error("{0}")]
    Auth(AuthError),
    /// Too many requests are running on this server.
    #[error("{}{what}; try again later", if .what.starts_with(DAMAGED) { "" } else { "overloaded: " })]
    Overloaded {
        /// The limit that was reached.
        what: String,
    },
    /// The request is invalid.
    #[error("{}{}", if .0.starts_with(REFUSED) { "" } else { "invalid request: " }, .0)]
    Invalid(String),
    /// The time of the lease is over, and it is being revoked.
    #[error("lease {lease} is about to end")]
    LeaseEnding {
        /// The lease.
        lease: LeaseId,
    },
    /// The newest configuration is not the one that the request expects.
    #[error("the membership has changed in the meantime; check the list of members, then try again")]
    MembershipChanged {
        /// The index of the newest configuration.
        index: u64,
    },
    /// The server cannot read its backup file.
    #[error("the backup cannot be read: {0}")]
    BackupUnreadable(String),
    /// The answer does not fit into a frame. The request was done.
    #[error("the request was done, but its answer is too large to send")]
    AnswerTooLarge,
}

impl ServerReason {
    /// A refusal for the state that the cluster is in.
    #[doc(hidden)]
    #[must_use]
    pub fn refused(why: &str) -> Self {
        Self::Invalid(format!("{REFUSED}{why}"))
    }

    /// The request needs a damaged value. It is [temporary](Self::is_temporary) if the value may still be repaired.
    #[must_use]
    pub fn damaged_value(what: impl std::fmt::Display, is_temporary: bool) -> Self {
        let what = format!("{DAMAGED}{what}");
        if is_temporary { Self::Overloaded { what } } else { Reason::Encoding(what).into() }
    }

    /// Whether this is a reason of [`damaged_value`](Self::damaged_value).
    #[must_use]
    pub fn is_damaged_value(&self) -> bool {
        matches!(self, Self::Overloaded { what } | Self::Raft(Reason::Encoding(what)) if what.starts_with(DAMAGED))
    }

    /// Whether a retry may succeed, soon or on another node, without a change to the request or the cluster.
    #[must_use]
    pub const fn is_temporary(&self) -> bool {
        match self {
            Self::Raft(reason) => reason.is_temporary(),
            Self::Overloaded { .. } | Self::LeaseEnding { .. } | Self::Auth(AuthError::Behind) => true,
            Self::Limit(_)
            | Self::Auth(_)
            | Self::Invalid(_)
            | Self::MembershipChanged { .. }
            | Self::BackupUnreadable(_)
            | Self::AnswerTooLarge => false,
        }
    }
}
