//! The requests that the model knows, and their answers. Those about keys are etcd's own messages.

use std::borrow::Cow;
use std::fmt::{self, Write};

use bytes::Bytes;
use etcd::proto::authpb::Permission;
use etcd::proto::etcdserverpb as pb;
use etcd::proto::etcdserverpb::request_op::Request as Step;
use etcd::proto::mvccpb::Event;
use tonic::{Code, Status};

use crate::workload::grpc;
use crate::workload::record::Outcome;

/// The keys of the clients begin with this.
pub(super) const PREFIX: &str = "m/";
/// Their leases, in order.
pub(super) const LEASES: [i64; 4] = [-1, 1, 2, 3];

/// The steps of both branches.
pub(super) fn steps(txn: &pb::TxnRequest) -> impl Iterator<Item = &Step> {
    txn.success.iter().chain(&txn.failure).filter_map(|step| step.request.as_ref())
}

/// Longer descriptions of a message are cut off.
const TEXT_BYTES_MAX: usize = 300;

#[derive(Clone, Debug)]
pub(super) enum Request {
    Range(pb::RangeRequest),
    Put(pb::PutRequest),
    Delete(pb::DeleteRangeRequest),
    Txn(pb::TxnRequest),
    Compact {
        revision: i64,
    },
    Grant {
        lease: i64,
        ttl: i64,
    },
    Revoke {
        lease: i64,
    },
    KeepAlive {
        lease: i64,
    },
    TimeToLive {
        lease: i64,
        keys: bool,
    },
    Leases,
    Alarm {
        member: u64,
        is_on: bool,
    },
    Watch(pb::WatchCreateRequest),
    Login {
        name: String,
        password: &'static str,
    },
    Change(UsersChange),
    Query(UsersQuery),
    /// An empty request to a method for operators. The model only knows who may call it.
    Admin {
        method: &'static str,
        needs: Needs,
    },
}

#[derive(Clone, Debug)]
pub(super) enum UsersChange {
    Enable,
    Disable,
    AddUser { name: String, password: Option<Password> },
    DeleteUser { name: String },
    ChangePassword { name: String, password: Password },
    GrantRole { user: String, role: String },
    RevokeRole { user: String, role: String },
    AddRole { name: String },
    DeleteRole { name: String },
    GrantPermission { role: String, permission: Permission },
    RevokePermission { role: String, key: Bytes, range_end: Bytes },
}

#[derive(Clone, Debug)]
pub(super) enum UsersQuery {
    Status,
    Users,
    Roles,
    User { name: String },
    Role { name: String },
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Password {
    /// No login matches the empty one.
    pub(super) text: &'static str,
    /// Whether the client sends the hash.
    pub(super) is_hashed: bool,
}

/// Who may call a method for operators.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Needs {
    User,
    Root,
    /// The role `root`, as far as the member knows.
    RootOfMember,
}

/// A response without its header.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum Response {
    Empty,
    Range(pb::RangeResponse),
    Put(pb::PutResponse),
    Delete(pb::DeleteRangeResponse),
    Txn(pb::TxnResponse),
    /// `ttl` is the granted time, or 0 if there is no such lease.
    Lease {
        lease: i64,
        ttl: i64,
        keys: Vec<Bytes>,
    },
    Leases(Vec<i64>),
    Alarms(Vec<u64>),
    Status {
        is_enabled: bool,
        revision: u64,
    },
    Names(Vec<String>),
    Permissions(Vec<Permission>),
    Token(String),
    /// What a watch has reported, and the refusal that has ended it.
    Events(Vec<Event>, Option<Error>),
}

/// A response, and the revision in its header if it has one.
pub(super) type Answer = Result<(Response, Option<i64>), Error>;

/// A gRPC status.
#[derive(Clone)]
pub(super) struct Error {
    pub(super) code: Code,
    /// Without the prefix `etcdserver: `.
    pub(super) text: Cow<'static, str>,
    /// The member's own words, if the model knows only their kind. They are for reports, and are not compared.
    original: Option<String>,
}

impl PartialEq for Error {
    fn eq(&self, other: &Self) -> bool {
        self.code == other.code && self.text == other.text
    }
}

impl Eq for Error {}

impl fmt::Debug for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.original {
            Some(original) => write!(f, "{original:?}, which means \"{}\"", self.text),
            None => write!(f, "{:?} {:?}", self.code, self.text),
        }
    }
}

impl Error {
    pub(super) const NO_USER: Self = Self::invalid("user name is empty");
    pub(super) const INVALID_TOKEN: Self = Self::new(Code::Unauthenticated, "invalid auth token");
    pub(super) const DENIED: Self = Self::new(Code::PermissionDenied, "permission denied");
    pub(super) const KEY_NOT_FOUND: Self = Self::invalid("key not found");
    pub(super) const COMPACTED: Self =
        Self::new(Code::OutOfRange, "mvcc: required revision has been compacted");
    pub(super) const FUTURE: Self =
        Self::new(Code::OutOfRange, "mvcc: required revision is a future revision");
    pub(super) const LEASE_NOT_FOUND: Self = Self::new(Code::NotFound, "requested lease not found");
    pub(super) const NO_SPACE: Self = Self::new(Code::ResourceExhausted, "mvcc: database space exceeded");
    /// All errors that a fault can cause in any state are one of these two.
    pub(super) const NOT_DONE: Self = Self::new(Code::Unavailable, "not done");
    pub(super) const UNKNOWN: Self = Self::new(Code::Unavailable, "the outcome is unknown");

    pub(super) const fn new(code: Code, text: &'static str) -> Self {
        Self { code, text: Cow::Borrowed(text), original: None }
    }

    pub(super) fn with_text(code: Code, text: String) -> Self {
        Self { code, text: Cow::Owned(text), original: None }
    }

    /// This kind of error, as a member has worded it.
    pub(super) fn worded(self, original: &dyn fmt::Display) -> Self {
        Self { original: Some(original.to_string()), ..self }
    }

    pub(super) const fn invalid(text: &'static str) -> Self {
        Self::new(Code::InvalidArgument, text)
    }

    pub(super) const fn precondition(text: &'static str) -> Self {
        Self::new(Code::FailedPrecondition, text)
    }

    /// Whether the caller lacks a right, or is no user.
    pub(super) fn is_denial(&self) -> bool {
        [Self::NO_USER, Self::INVALID_TOKEN, Self::DENIED].contains(self)
    }
}

impl From<Status> for Error {
    fn from(status: Status) -> Self {
        match status.code() {
            Code::Unavailable | Code::DeadlineExceeded | Code::Cancelled | Code::ResourceExhausted => {
                let kind =
                    if grpc::outcome(&status) == Outcome::Fail { Self::NOT_DONE } else { Self::UNKNOWN };
                kind.worded(&status.message())
            }
            code => Self::with_text(code, status.message().trim_start_matches("etcdserver: ").to_owned()),
        }
    }
}

impl Request {
    /// Whether the member ignores the caller's credentials.
    pub(super) const fn needs_no_user(&self) -> bool {
        matches!(self, Self::Login { .. } | Self::Query(UsersQuery::Status))
    }

    /// The first key that it names.
    pub(super) fn first_key(&self) -> Option<&Bytes> {
        fn of_txn(txn: &pb::TxnRequest) -> Option<&Bytes> {
            steps(txn).find_map(|step| match step {
                Step::RequestRange(pb::RangeRequest { key, .. })
                | Step::RequestPut(pb::PutRequest { key, .. })
                | Step::RequestDeleteRange(pb::DeleteRangeRequest { key, .. }) => Some(key),
                Step::RequestTxn(txn) => of_txn(txn),
            })
        }
        match self {
            Self::Range(pb::RangeRequest { key, .. })
            | Self::Put(pb::PutRequest { key, .. })
            | Self::Delete(pb::DeleteRangeRequest { key, .. })
            | Self::Watch(pb::WatchCreateRequest { key, .. }) => Some(key),
            Self::Txn(txn) => of_txn(txn),
            _ => None,
        }
    }

    /// Whether a member may answer it from its own state, however old that is.
    pub(super) fn is_serializable(&self) -> bool {
        match self {
            Self::Range(range) => range.serializable,
            Self::Txn(txn) => {
                let is_serializable = |step: &pb::RequestOp| matches!(&step.request, Some(Step::RequestRange(range)) if range.serializable);
                let steps = || txn.success.iter().chain(&txn.failure);
                steps().next().is_some() && steps().all(is_serializable)
            }
            _ => false,
        }
    }

    /// Whether its header has exactly the revision at which it took effect. Otherwise it has the member's newest.
    pub(super) const fn has_exact_header(&self) -> bool {
        match self {
            Self::Range(range) => range.revision <= 0,
            Self::Put(_) | Self::Delete(_) | Self::Txn(_) | Self::Compact { .. } => true,
            Self::Grant { .. } | Self::Revoke { .. } | Self::Change(_) => true,
            _ => false,
        }
    }
}

/// Takes text until it is full.
struct Bounded(String);

impl Write for Bounded {
    fn write_str(&mut self, text: &str) -> fmt::Result {
        self.0.push_str(text);
        if self.0.len() > TEXT_BYTES_MAX { Err(fmt::Error) } else { Ok(()) }
    }
}

/// Describes a message in one line, without the fields that have their default value.
pub(super) fn show(message: &impl fmt::Debug) -> String {
    let mut full = Bounded(String::new());
    let is_cut = write!(full, "{message:?}").is_err();
    let is_default = |word: &str| ["0", "false", "None", "[]", "b\"\""].contains(&word.trim_end_matches(','));
    let (mut words, mut kept) = (full.0.split(' ').peekable(), Vec::new());
    while let Some(word) = words.next() {
        if !word.ends_with(':') || words.next_if(|value| is_default(value)).is_none() {
            kept.push(word);
        }
    }
    kept.join(" ").replace(", }", " }") + if is_cut { "…" } else { "" }
}
