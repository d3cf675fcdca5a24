//! The outcome of a request, as the client sees it.

use raft::core::{Reason, RequestError};

use crate::command::{OperationResult, Refusal, Response, Revision};
use crate::wire::ServerReason;

/// The result of a command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Done {
    /// The store's revision after the command.
    pub revision: Revision,
    /// The command's result.
    pub result: OperationResult,
}

/// Why a request has no result: it was *not done*, or its outcome is *unknown*.
pub type ClientError = RequestError<ClientReason>;

/// The cause of a failed request or attempt.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ClientReason {
    /// The replicated store refused the request, so it changed nothing.
    #[error("{0}")]
    Refused(Refusal),
    /// A node did not do the request, or does not know whether it was done.
    #[error("{endpoint}: {reason}")]
    Server {
        /// The node.
        endpoint: String,
        /// The reason that the node gave.
        reason: ServerReason,
    },
    /// The request was not sent.
    #[error("{endpoint}: {reason}")]
    Unreachable {
        /// The node.
        endpoint: String,
        /// The cause.
        reason: String,
    },
    /// The request was sent, but no answer came.
    #[error("{endpoint}: {reason}")]
    NoAnswer {
        /// The node.
        endpoint: String,
        /// The cause.
        reason: String,
    },
    /// The request timed out.
    #[error("no result within {after_ms} ms{}", match .last { Some(last) => format!("; last: {last}"), None => String::new() })]
    TimedOut {
        /// How long the client tried, in milliseconds.
        after_ms: u64,
        /// The cause of the last failed attempt.
        last: Option<Box<ClientReason>>,
    },
    /// A node's answer does not match the request.
    #[error("{endpoint}: the answer does not match the request")]
    WrongAnswer {
        /// The node.
        endpoint: String,
    },
    /// The request was applied, but the node no longer has its answer, because it was too large to keep for a retry.
    #[error("{endpoint}: the request was done, but its answer was lost")]
    AnswerNotKept {
        /// The node.
        endpoint: String,
    },
    /// The client has no endpoints.
    #[error("no endpoints were given")]
    NoEndpoints,
}

impl ClientReason {
    /// Raft's reason, if a node gave one.
    #[must_use]
    pub const fn raft(&self) -> Option<&Reason> {
        match self {
            Self::Server { reason: ServerReason::Raft(reason), .. } => Some(reason),
            _ => None,
        }
    }

    /// The explanation, if the cluster's state forbids the request: for example a write while it follows another store.
    #[must_use]
    pub fn refused_because(&self) -> Option<&str> {
        match self {
            Self::Refused(Refusal::Unreadable { reason: text })
            | Self::Server { reason: ServerReason::Invalid(text), .. } => {
                text.strip_prefix(crate::command::REFUSED)
            }
            _ => None,
        }
    }

    /// The node's reason, if the request or its last attempt needed a damaged value.
    #[must_use]
    pub fn damaged_value(&self) -> Option<&ServerReason> {
        match self {
            Self::Server { reason, .. } if reason.is_damaged_value() => Some(reason),
            Self::TimedOut { last, .. } => last.as_ref()?.damaged_value(),
            _ => None,
        }
    }
}

/// The error for an answer that does not match the request.
pub(super) fn wrong_answer(endpoint: &str) -> ClientError {
    ClientReason::WrongAnswer { endpoint: endpoint.to_owned() }.into()
}

/// Converts the response to an operation.
pub(super) fn done(response: Response) -> Result<Done, ClientError> {
    match response {
        Response::Done { revision, result } => Ok(Done { revision, result }),
        // Its changes were made.
        Response::Refused(refusal @ Refusal::AnswerTooLarge) => {
            Err(ClientError::Unknown(ClientReason::Refused(refusal)))
        }
        Response::Refused(refusal) => Err(ClientReason::Refused(refusal).into()),
        Response::Session | Response::SessionOpened { .. } => Err(wrong_answer("the leader")),
    }
}
