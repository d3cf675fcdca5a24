//! Errors with the codes and texts that etcd uses. Clients compare the texts.

use kv::client::{ClientError, ClientReason};
use kv::command::{AuthError, Refusal};
use kv::follow::{LOADING, NO_WRITES, NOT_CURRENT};
use kv::limits::LimitError;
use kv::wire::ServerReason;
use raft::core::Reason;
use tonic::{Code, Status};

/// An error of etcd's API.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Error(Code, &'static str);

impl Error {
    pub(crate) const KEY_EMPTY: Self = Self(Code::InvalidArgument, "key is not provided");
    pub(crate) const KEY_NOT_FOUND: Self = Self(Code::InvalidArgument, "key not found");
    pub(crate) const VALUE_PROVIDED: Self = Self(Code::InvalidArgument, "value is provided");
    pub(crate) const LEASE_PROVIDED: Self = Self(Code::InvalidArgument, "lease is provided");
    pub(crate) const TOO_MANY_OPERATIONS: Self =
        Self(Code::InvalidArgument, "too many operations in txn request");
    pub(crate) const DUPLICATE_KEY: Self = Self(Code::InvalidArgument, "duplicate key given in txn request");
    pub(crate) const INVALID_SORT: Self = Self(Code::InvalidArgument, "invalid sort option");
    pub(crate) const COMPACTED: Self = Self(Code::OutOfRange, "mvcc: required revision has been compacted");
    pub(crate) const FUTURE_REVISION: Self =
        Self(Code::OutOfRange, "mvcc: required revision is a future revision");
    pub(crate) const NO_SPACE: Self = Self(Code::ResourceExhausted, "mvcc: database space exceeded");
    pub(crate) const LEASE_NOT_FOUND: Self = Self(Code::NotFound, "requested lease not found");
    pub(crate) const LEASE_EXISTS: Self = Self(Code::FailedPrecondition, "lease already exists");
    pub(crate) const TTL_TOO_LARGE: Self = Self(Code::OutOfRange, "too large lease TTL");
    pub(crate) const REQUEST_TOO_LARGE: Self = Self(Code::InvalidArgument, "request is too large");
    pub(crate) const ANSWER_TOO_LARGE: Self =
        Self(Code::ResourceExhausted, "the transaction was done, but its answer is too large");
    pub(crate) const TOO_MANY_REQUESTS: Self = Self(Code::ResourceExhausted, "too many requests");
    pub(crate) const MEMBER_NOT_FOUND: Self = Self(Code::NotFound, "member not found");
    pub(crate) const BAD_URLS: Self = Self(Code::InvalidArgument, "given member URLs are invalid");
    pub(crate) const PEER_URL_EXISTS: Self = Self(Code::FailedPrecondition, "Peer URLs already exists");
    pub(crate) const NOT_LEARNER: Self = Self(Code::FailedPrecondition, "can only promote a learner member");
    pub(crate) const UNHEALTHY: Self = Self(Code::Unavailable, "unhealthy cluster");
    pub(crate) const LEARNER_NOT_READY: Self =
        Self(Code::FailedPrecondition, "can only promote a learner member which is in sync with leader");
    pub(crate) const NOT_LEADER: Self = Self(Code::FailedPrecondition, "not leader");
    pub(crate) const TOO_FEW_MEMBERS: Self =
        Self(Code::FailedPrecondition, "re-configuration failed due to not enough started members");
    pub(crate) const BAD_TRANSFEREE: Self = Self(Code::FailedPrecondition, "bad leader transferee");
    pub(crate) const NO_LEADER: Self = Self(Code::Unavailable, "no leader");
    pub(crate) const LEADER_CHANGED: Self = Self(Code::Unavailable, "leader changed");
    pub(crate) const TIMED_OUT: Self = Self(Code::Unavailable, "request timed out");
    const LEADER_FAILED: Self =
        Self(Code::Unavailable, "request timed out, possibly due to previous leader failure");
    pub(crate) const STOPPED: Self = Self(Code::Unavailable, "server stopped");

    pub(crate) const DOWNGRADE_TARGET: Self = Self(Code::InvalidArgument, "invalid downgrade target version");
    pub(crate) const DOWNGRADE_FORMAT: Self =
        Self(Code::InvalidArgument, "wrong downgrade target version format");
    pub(crate) const NO_DOWNGRADE: Self = Self(Code::FailedPrecondition, "no inflight downgrade job");

    pub(crate) const PERMISSION_NOT_GIVEN: Self = Self(Code::InvalidArgument, "permission not given");

    pub(crate) const fn of_auth(error: AuthError) -> Self {
        use Code::{FailedPrecondition, InvalidArgument, PermissionDenied, Unauthenticated};
        match error {
            AuthError::UserEmpty => Self(InvalidArgument, "user name is empty"),
            AuthError::InvalidToken | AuthError::Behind => Self(Unauthenticated, "invalid auth token"),
            AuthError::PermissionDenied => Self(PermissionDenied, "permission denied"),
            AuthError::WrongPassword => {
                Self(InvalidArgument, "authentication failed, invalid user ID or password")
            }
            AuthError::NotEnabled => Self(FailedPrecondition, "authentication is not enabled"),
            AuthError::RootUserNotFound => Self(FailedPrecondition, "root user does not exist"),
            AuthError::RootRoleNotGranted => Self(FailedPrecondition, "root user does not have root role"),
            AuthError::UserExists => Self(FailedPrecondition, "user name already exists"),
            AuthError::UserNotFound => Self(FailedPrecondition, "user name not found"),
            AuthError::RoleExists => Self(FailedPrecondition, "role name already exists"),
            AuthError::RoleNotFound => Self(FailedPrecondition, "role name not found"),
            AuthError::RoleEmpty => Self(InvalidArgument, "role name is empty"),
            AuthError::RoleNotGranted => Self(FailedPrecondition, "role is not granted to the user"),
            AuthError::PermissionNotGranted => {
                Self(FailedPrecondition, "permission is not granted to the role")
            }
            AuthError::InvalidChange => Self(InvalidArgument, "invalid auth management"),
        }
    }

    fn of_refusal(refusal: &Refusal) -> Self {
        match refusal {
            Refusal::RevisionCompacted { .. } | Refusal::AlreadyCompacted { .. } => Self::COMPACTED,
            Refusal::RevisionInFuture { .. } => Self::FUTURE_REVISION,
            Refusal::DuplicateKey { .. } => Self::DUPLICATE_KEY,
            Refusal::KeyNotFound { .. } => Self::KEY_NOT_FOUND,
            Refusal::LeaseNotFound { .. } => Self::LEASE_NOT_FOUND,
            Refusal::LeaseExists { .. } => Self::LEASE_EXISTS,
            Refusal::Unreadable { .. } => Self::REQUEST_TOO_LARGE,
            Refusal::Alarm => Self::NO_SPACE,
            Refusal::AnswerTooLarge => Self::ANSWER_TOO_LARGE,
            Refusal::Auth(error) => Self::of_auth(*error),
            // The request may have been done before its session ended.
            Refusal::SessionExpired { .. }
            | Refusal::ResponseForgotten { .. }
            | Refusal::SessionFull { .. } => Self::TIMED_OUT,
        }
    }

    fn of_limit(limit: &LimitError) -> Self {
        match limit {
            LimitError::KeyEmpty => Self::KEY_EMPTY,
            LimitError::TooManyOperations { .. } => Self::TOO_MANY_OPERATIONS,
            LimitError::KeyTooLong { .. }
            | LimitError::RequestTooLarge { .. }
            | LimitError::EncodedTooLarge { .. } => Self::REQUEST_TOO_LARGE,
        }
    }

    fn of_raft(reason: &Reason) -> Self {
        match reason {
            Reason::NotLeader { leader: None } => Self::NO_LEADER,
            Reason::NotLeader { leader: Some(_) } | Reason::LeadershipLost | Reason::Transferring { .. } => {
                Self::LEADER_CHANGED
            }
            Reason::Stopped => Self::STOPPED,
            Reason::Overloaded => Self::TOO_MANY_REQUESTS,
            Reason::TooLarge { .. } => Self::REQUEST_TOO_LARGE,
            Reason::NoSpace { .. } | Reason::NoSpaceForSnapshot { .. } => Self::NO_SPACE,
            Reason::NotMember(_) => Self::MEMBER_NOT_FOUND,
            Reason::AlreadyVoter(_) => Self::NOT_LEARNER,
            Reason::NotVoter(_) => Self::BAD_TRANSFEREE,
            Reason::NoVoters => Self::TOO_FEW_MEMBERS,
            _ => Self::TIMED_OUT,
        }
    }

    fn of(reason: &ClientReason) -> Self {
        match reason {
            ClientReason::Refused(refusal) => Self::of_refusal(refusal),
            ClientReason::Server { reason, .. } => match reason {
                ServerReason::Raft(reason) => Self::of_raft(reason),
                ServerReason::Limit(limit) => Self::of_limit(limit),
                ServerReason::Auth(error) => Self::of_auth(*error),
                ServerReason::Overloaded { .. } => Self::TOO_MANY_REQUESTS,
                // Only addresses of members can be invalid in requests of this API.
                ServerReason::Invalid(_) => Self::BAD_URLS,
                _ => Self::TIMED_OUT,
            },
            ClientReason::AnswerNotKept { .. } => Self::LEADER_FAILED,
            _ => Self::TIMED_OUT,
        }
    }
}

impl From<Error> for Status {
    fn from(Error(code, text): Error) -> Self {
        let code = if raft::mutant!("refusal-wrong-code") && code == Code::InvalidArgument {
            Code::OutOfRange
        } else {
            code
        };
        Self::new(code, format!("etcdserver: {text}"))
    }
}

/// Translates the error of a request.
///
/// Clients repeat a request after errors such as "leader changed". So one that may have been done always "timed out", whatever
/// its last attempt was told.
pub(crate) fn status(error: &ClientError) -> Status {
    if let ClientError::NotDone(ClientReason::Server { reason: ServerReason::AnswerTooLarge, .. }) = error {
        let why = "the answer does not fit into this member's memory; ask for fewer keys, or for their own order over gRPC, or write without prev_kv";
        return Status::resource_exhausted(format!("etcdserver: {why}"));
    }
    // etcd has no such errors. Clients take these as passing, and try another endpoint for a read.
    if let (ClientError::NotDone(_), Some(why)) = (error, error.reason().refused_because()) {
        let code = if [NOT_CURRENT, LOADING, NO_WRITES].contains(&why) {
            Code::Unavailable
        } else {
            Code::FailedPrecondition
        };
        return Status::new(code, format!("etcdserver: {why}"));
    }
    match (error, error.reason().damaged_value()) {
        (_, Some(lost)) if !lost.is_temporary() => return Status::data_loss(format!("etcdserver: {lost}")),
        (ClientError::NotDone(_), Some(damaged)) => {
            return Status::unavailable(format!("etcdserver: {damaged}"));
        }
        _ => {}
    }
    match (error, Error::of(error.reason())) {
        (ClientError::NotDone(_), error) => error,
        _ if raft::mutant!("unknown-as-refused") => Error::NO_LEADER,
        (_, error @ (Error::STOPPED | Error::ANSWER_TOO_LARGE | Error::LEADER_FAILED)) => error,
        (_, Error::LEADER_CHANGED | Error::NO_LEADER) => Error::LEADER_FAILED,
        _ => Error::TIMED_OUT,
    }
    .into()
}

/// Translates the reason why a watch is over a limit. etcd has no such limits, so the text names ours.
pub(crate) fn over_limit(reason: &ServerReason) -> Status {
    let code = if reason.is_temporary() { Code::ResourceExhausted } else { Code::InvalidArgument };
    Status::new(code, format!("etcdserver: {reason}"))
}

/// Reads the value of an enumeration. The generated accessors would take an unknown one for the first.
pub(crate) fn known<E: TryFrom<i32>>(field: &str, value: i32) -> Result<E, Status> {
    E::try_from(value)
        .map_err(|_| Status::invalid_argument(format!("etcdserver: unknown value {value} for {field}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_that_may_have_been_done_never_gets_an_error_that_invites_a_retry() {
        let server = |reason: Reason| ClientReason::Server { endpoint: "1".into(), reason: reason.into() };
        let text = |error: ClientError| status(&error).message().to_owned();
        for reason in [Reason::LeadershipLost, Reason::NotLeader { leader: None }, Reason::Overloaded] {
            assert!(
                text(ClientError::Unknown(server(reason.clone())))
                    .starts_with("etcdserver: request timed out")
            );
            assert!(!text(ClientError::NotDone(server(reason))).contains("timed out"));
        }
        let lost = ClientReason::AnswerNotKept { endpoint: "1".into() };
        assert!(text(ClientError::Unknown(lost)).starts_with("etcdserver: request timed out"));
    }
}
