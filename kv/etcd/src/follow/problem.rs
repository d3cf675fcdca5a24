//! What can go wrong with the source.

use std::error::Error;
use std::path::PathBuf;

use kv::internal::AskError;
use tonic::{Code, Status};

/// Why a job cannot go on now. The text is for the operator, and anyone may read it, so it names no key.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Problem {
    /// The source no longer accepts the token. That is routine: the next session logs in again.
    #[error("the login at the source has just expired; try again")]
    LoginExpired,
    /// The source answers, but not to this caller.
    #[error(
        "the source at {endpoint} refuses: {reason}; give a user with the role `root` with --source-user and --source-password-file. \
         New flags need a restart, but a new password in that file does not"
    )]
    LoginRefused {
        /// The member of the source.
        endpoint: String,
        /// What it has answered.
        reason: String,
    },
    /// The source is down, or has no majority.
    #[error("the source at {endpoint} does not answer: {cause}")]
    Unreachable {
        /// The member of the source.
        endpoint: String,
        /// The error of the call.
        cause: String,
    },
    /// Another store answers at an address of the source.
    #[error(
        "{endpoint} is in cluster {found:x}, but the source is cluster {expected:x}; correct --source. If that store has \
        replaced the source, this cluster cannot follow it, and may have writes that it lacks"
    )]
    OtherCluster {
        /// That address.
        endpoint: String,
        /// The id of that store.
        found: u64,
        /// The id of the source.
        expected: u64,
    },
    /// Each member of the source has failed.
    #[error("{}", join(.0))]
    Everywhere(Vec<Self>),
    /// The source has a revision that this cluster cannot store. Trying again does not help, and burdens the source.
    #[error("cannot copy {0}")]
    Uncopyable(String),
    /// The source's snapshot does not fit on the disk.
    #[error("cannot save the source's snapshot in {}: it has {total_mib} MiB, but only {free_mib} MiB are free", path.display())]
    NoRoom {
        /// The file.
        path: PathBuf,
        /// Its size.
        total_mib: u64,
        /// The free space.
        free_mib: u64,
    },
    /// The source has other users than this cluster, so its newer keys must wait for those.
    #[error("the source's users have changed")]
    UsersChanged,
    /// An event was decided in an earlier turn.
    #[error("the phase has changed meanwhile")]
    TurnEnded,
    /// Another member of this cluster has failed.
    #[error(transparent)]
    Member(#[from] AskError),
    /// Any other cause. It is only reported.
    #[error("{0}")]
    Other(String),
}

fn join(problems: &[Problem]) -> String {
    let mut texts: Vec<String> = problems.iter().map(Problem::to_string).collect();
    texts.sort();
    texts.join("; ")
}

impl Problem {
    /// Whether the source runs, and wants a login that this member cannot give.
    #[must_use]
    pub fn is_login_refused(&self) -> bool {
        match self {
            Self::LoginRefused { .. } => true,
            Self::Everywhere(problems) => problems.iter().any(Self::is_login_refused),
            _ => false,
        }
    }

    /// Whether no member of the source answers.
    pub(super) fn is_unreachable(&self) -> bool {
        match self {
            Self::Unreachable { .. } => true,
            Self::Everywhere(problems) => problems.iter().all(Self::is_unreachable),
            _ => false,
        }
    }
}

impl From<String> for Problem {
    fn from(why: String) -> Self {
        Self::Other(why)
    }
}

impl From<&str> for Problem {
    fn from(why: &str) -> Self {
        Self::Other(why.to_owned())
    }
}

impl From<Status> for Problem {
    fn from(status: Status) -> Self {
        match Refusal::of(&status) {
            Some(Refusal::InvalidToken | Refusal::OutdatedToken | Refusal::NoUser) => Self::LoginExpired,
            _ => Self::Other(format!("a call to the source has failed: {}", cause(&status))),
        }
    }
}

/// The library's own message for a failed connection names no cause.
pub(super) fn cause(status: &Status) -> String {
    let last = std::iter::successors(status.source(), |error| (*error).source()).last();
    last.map_or_else(|| status.message().to_owned(), ToString::to_string)
}

/// The errors of etcd's API on which this crate acts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Refusal {
    InvalidToken,
    /// The users have changed since the token was issued.
    OutdatedToken,
    /// The request has neither a token nor a certificate that stands for a user.
    NoUser,
    WrongPassword,
    PermissionDenied,
    AuthenticationDisabled,
    /// The source is raftkv, and another store may have newer writes.
    NotCurrent,
    Compacted,
    LeaseExists,
    /// The request exceeds a limit.
    TooLarge,
    /// A transaction changes one key twice.
    DuplicateKey,
}

impl Refusal {
    /// etcd's API has no numbers for its errors. Their messages are part of the protocol, and this is the one place that reads them.
    const MESSAGES: [(&str, Self); 14] = [
        ("invalid auth token", Self::InvalidToken),
        ("revision of auth store is old", Self::OutdatedToken),
        ("revision in header is old", Self::OutdatedToken),
        ("user name is empty", Self::NoUser),
        ("authentication failed", Self::WrongPassword),
        ("permission denied", Self::PermissionDenied),
        ("authentication is not enabled", Self::AuthenticationDisabled),
        (kv::follow::NOT_CURRENT, Self::NotCurrent),
        ("has been compacted", Self::Compacted),
        ("lease already exists", Self::LeaseExists),
        ("too large", Self::TooLarge),
        ("too many operations", Self::TooLarge),
        ("larger than max", Self::TooLarge),
        ("duplicate key", Self::DuplicateKey),
    ];

    pub(super) fn of(status: &Status) -> Option<Self> {
        // Such an error comes from the connection, not from the source.
        if status.source().is_some() {
            return None;
        }
        let known = Self::MESSAGES.iter().find(|(message, _)| status.message().contains(message));
        known.map(|(_, refusal)| *refusal).or(match status.code() {
            Code::Unauthenticated => Some(Self::InvalidToken),
            Code::PermissionDenied => Some(Self::PermissionDenied),
            _ => None,
        })
    }

    /// Whether it is about who asks.
    pub(super) const fn concerns_login(self) -> bool {
        matches!(
            self,
            Self::InvalidToken
                | Self::OutdatedToken
                | Self::NoUser
                | Self::WrongPassword
                | Self::PermissionDenied
                | Self::AuthenticationDisabled
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_from_before_a_change_of_the_users_is_replaced_in_each_release_of_etcd() {
        let needs_login = |status| Refusal::of(&status).is_some_and(Refusal::concerns_login);
        assert!(needs_login(Status::unknown("auth: revision in header is old")));
        assert!(needs_login(Status::invalid_argument("etcdserver: revision of auth store is old")));
        assert!(!needs_login(Status::unavailable("etcdserver: no leader")));
    }
}
