//! The protocol between clients and servers.
//!
//! A connection begins with one [`ClientHello`] and one [`ServerHello`]. Then the client sends [`Request`]s and the
//! server [`Answer`]s, each in its own frame (see [`FrameStream`]). Requests on a connection run concurrently.
//! Answers arrive in any order and carry the id of their request.
//!
//! Each request has one of three [`Outcome`]s (rule 14): done, not done, or unknown. The client decides by the outcome
//! whether to send the request again.
//!
//! postcard writes no field names or types, so the types here must not change within a protocol version. To add a
//! kind of request or answer, append it to its enum and raise [`PROTOCOL_MAX`]. The hellos are the same in every
//! version.

mod membership;
mod outcome;
mod stream;

use bytes::Bytes;
use raft::core::{Change, Lease, NodeId, RoleName, Space};
use serde::{Deserialize, Serialize};

use crate::command::{CommandBody, LeaseId, Range, RangeResult, Refusal, Response, Revision};
use crate::watch::{WatchEvent, WatchRequest};

pub use membership::{Addresses, Contact, Member, MemberRole, Membership};
pub use outcome::{Outcome, ServerReason};
pub use stream::{FrameStream, WireError};

/// The first bytes of a [`ClientHello`]. They distinguish clients of this store from programs with another protocol.
pub const MAGIC: [u8; 8] = *b"raftkv/c";

/// The oldest protocol version that this build speaks.
pub const PROTOCOL_MIN: u16 = 1;

/// The newest protocol version that this build speaks.
pub const PROTOCOL_MAX: u16 = 1;

/// The maximum length of a frame in the handshake. It is small, so that an unknown client cannot make the server
/// wait for a large frame.
pub const HELLO_BYTES_MAX: u32 = 512;

/// The maximum length of an answer's frame, which is the maximum of the format: the answer to a command can be as large
/// as the data that it removes or reads. The limit for requests is much lower (see [`ServerHello::Welcome`]).
pub const FRAME_BYTES_MAX: u32 = u32::MAX;

/// The client's first message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClientHello {
    /// [`MAGIC`].
    pub magic: [u8; 8],
    /// The oldest protocol version that the client supports.
    pub protocol_min: u16,
    /// The newest protocol version that the client supports.
    pub protocol_max: u16,
}

impl ClientHello {
    /// The hello of a client of this build.
    pub const CURRENT: Self = Self { magic: MAGIC, protocol_min: PROTOCOL_MIN, protocol_max: PROTOCOL_MAX };
}

/// The server's answer to a [`ClientHello`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ServerHello {
    /// The client may send requests.
    Welcome {
        /// The protocol version to use: the newest that both support.
        protocol: u16,
        /// The id of the server's node.
        node: NodeId,
        /// The maximum encoded size of a [`RequestBody`] on this server.
        request_bytes_max: u64,
    },
    /// The server closes the connection.
    Refused {
        /// The reason, for the user.
        reason: String,
    },
}

impl ServerHello {
    /// Returns the answer to `hello` from the server of `node`, which takes requests of up to `request_bytes_max`
    /// bytes.
    #[must_use]
    pub fn answer(hello: &ClientHello, node: NodeId, request_bytes_max: u64) -> Self {
        if hello.magic != MAGIC {
            return Self::Refused {
                reason: "this is the client port of a raftkv server; connect with a raftkv client".into(),
            };
        }
        let (min, max) = (hello.protocol_min, hello.protocol_max);
        if min > max || max < PROTOCOL_MIN || min > PROTOCOL_MAX {
            return Self::Refused {
                reason: format!(
                    "the client supports protocol versions {min} to {max}, but this server supports {PROTOCOL_MIN} to \
                     {PROTOCOL_MAX}"
                ),
            };
        }
        Self::Welcome { protocol: max.min(PROTOCOL_MAX), node, request_bytes_max }
    }
}

/// The maximum size of the rest of a request's frame, besides its body.
pub const REQUEST_OVERHEAD_BYTES: u32 = 1024;

/// A request of a client.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Request {
    /// Chosen by the client. Must be unique among the running requests of a connection.
    pub id: u64,
    /// How long the client waits for the answer, in milliseconds. A server that is too busy to start the request in
    /// this time never starts it.
    pub timeout_ms: u32,
    /// Proves who sends the request. Needed while authentication is enabled, except for [`RequestBody::Status`],
    /// [`RequestBody::LeaderStatus`] and [`RequestBody::Members`].
    pub token: Bytes,
    /// The content of the request.
    pub body: RequestBody,
}

/// The content of a [`Request`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RequestBody {
    /// Replicates and applies a command. The server stamps the cluster time.
    Propose(CommandBody),
    /// Reads a page of a range.
    Range {
        /// The whole range.
        range: Range,
        /// The last key of the page before. The read continues after it, at the revision of the first page.
        after: Option<Bytes>,
        /// The consistency of the read.
        mode: ReadMode,
    },
    /// Renews leases or reports on them. Only the leader can.
    Lease(LeaseRequest),
    /// Waits for the next events of a watch. To get those after them, the client asks again, perhaps on another member.
    Watch {
        /// What to watch, with the first revision that the client has not seen.
        request: WatchRequest,
        /// The answer comes after this time even if there are no events.
        wait_ms: u32,
    },
    /// Reports the status of this node.
    Status,
    /// Reports the status of the leader. Only the leader knows the progress of the other members.
    LeaderStatus,
    /// Lists the members and their addresses, as far as this node knows them. Works even without a leader.
    Members,
    /// Reads the newest configuration. It includes every change that was acknowledged before the request.
    Membership,
    /// Makes several membership changes at once. The answer comes when the resulting configuration is committed and no
    /// longer joint.
    ChangeMembers {
        /// The changes.
        changes: Vec<Change>,
        /// If set, the request is refused unless the newest configuration has this index. Prevents a change that was
        /// based on an outdated configuration. If not set, the leader refuses a change that would leave no quorum.
        expected: Option<u64>,
    },
    /// Contacts the node at an address and adds it as a learner. The answer holds the new configuration.
    AddMember {
        /// The id of the new member. It must never have been used before.
        id: NodeId,
        /// The address at which other members reach it.
        peer: String,
        /// The address at which it serves clients.
        client: String,
        /// Whether the leader makes it a voter once it has caught up.
        joining: bool,
        /// As in [`ChangeMembers`](Self::ChangeMembers).
        expected: Option<u64>,
    },
    /// Transfers the leadership.
    TransferLeader {
        /// The new leader. If `None`, the current leader chooses.
        to: Option<NodeId>,
    },
    /// Begins a backup on this node. It includes everything that was acknowledged before the request.
    BackupBegin,
    /// Reads one frame of a backup.
    BackupRead {
        /// The number of the backup, from [`BackupBegun`].
        backup: u64,
        /// The number of the frame, from 0.
        frame: u64,
    },
    /// Ends a backup. A backup that is not read for a while ends by itself.
    BackupEnd {
        /// The number of the backup.
        backup: u64,
    },
    /// Adds a member that may not run yet, as a learner with the next free id. The leader contacts it until it answers.
    ExpectMember {
        /// The address at which other members reach it.
        peer: String,
        /// Whether the leader makes it a voter once it has caught up.
        joining: bool,
    },
}

/// A request about leases that does not change the replicated state.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum LeaseRequest {
    /// Gives a lease its full time to live again.
    KeepAlive {
        /// The lease.
        lease: LeaseId,
    },
    /// Reports on a lease.
    Show {
        /// The lease.
        lease: LeaseId,
        /// Whether to return its keys.
        with_keys: bool,
    },
    /// Lists all leases.
    List,
}

/// The consistency of a read.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum ReadMode {
    /// Linearizable, answered by the leader.
    #[default]
    Leader,
    /// Linearizable, answered by any member. The member gets the read index from the leader and waits until it has
    /// applied it (§6.4).
    Any,
    /// Possibly stale. Any node answers from its own state, without contacting others.
    Serializable,
}

/// The answer to one request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Answer {
    /// The id of the request.
    pub id: u64,
    /// The outcome of the request.
    pub outcome: Outcome,
    /// If another node may do the request: its client address, if known.
    pub leader: Option<String>,
}

/// The result of a request that was done.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Reply {
    /// The result of [`RequestBody::Propose`].
    Command(Response),
    /// The result of [`RequestBody::Range`]. `more` is set if pairs are left out because of the requested limit or the
    /// size of a page. Only the first page has the `count` of the whole range.
    Range(RangeResult),
    /// The result of [`RequestBody::Range`] and [`RequestBody::Watch`] if the revision is not readable.
    RangeRefused(Refusal),
    /// The result of [`RequestBody::Watch`].
    Events {
        /// The next events, in order, with all events of their revisions.
        events: Vec<WatchEvent>,
        /// There are no others up to this revision.
        through: Revision,
    },
    /// The result of [`LeaseRequest::KeepAlive`] and [`LeaseRequest::Show`]. `None` if the lease does not exist.
    Lease(Option<LeaseReport>),
    /// The result of [`LeaseRequest::List`].
    Leases(Vec<LeaseId>),
    /// The result of [`RequestBody::Status`] and [`RequestBody::LeaderStatus`].
    Status(Box<NodeReport>),
    /// The result of [`RequestBody::Members`].
    Members(Vec<Member>),
    /// The result of [`RequestBody::Membership`] and of membership changes: the newest configuration.
    Membership(Box<Membership>),
    /// The result of [`RequestBody::TransferLeader`]: the new leader.
    Leader(NodeId),
    /// The result of [`RequestBody::BackupBegin`].
    Backup(BackupBegun),
    /// The result of [`RequestBody::BackupRead`]: the bytes of the frame. Empty after the last frame.
    BackupFrame(Bytes),
    /// The result of [`RequestBody::BackupEnd`].
    BackupEnded,
}

/// A lease, as the leader sees it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeaseReport {
    /// How long the lease lives after it was granted or last renewed, in milliseconds.
    pub ttl_ms: u64,
    /// How long it still lives if it is not renewed, in milliseconds.
    pub left_ms: u64,
    /// Its keys in order, if requested.
    pub keys: Vec<Bytes>,
}

/// A backup that is ready to be read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupBegun {
    /// The number of the backup on this node.
    pub backup: u64,
    /// The index of the last log entry that it includes.
    pub index: u64,
    /// The term of that entry.
    pub term: u64,
    /// The size of the backup in bytes.
    pub bytes: u64,
    /// The number of frames.
    pub frames: u64,
}

/// The status of one node, as it reports it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeReport {
    /// The id of the node.
    pub id: u64,
    /// The version of raftkv.
    pub version: String,
    /// The Raft role.
    pub role: RoleName,
    /// The current term.
    pub term: u64,
    /// The leader of the term, if known.
    pub leader: Option<u64>,
    /// The commit index.
    pub commit: u64,
    /// The last applied index.
    pub applied: u64,
    /// The last index in the log.
    pub last: u64,
    /// If damage destroyed entries of the log that are not restored yet: the last index that it may have lost. Until
    /// then the node does not become a candidate.
    pub damaged: Option<u64>,
    /// The size of the log on disk, in bytes.
    pub log_bytes: u64,
    /// The number of log segments on disk.
    pub log_segments: u64,
    /// The last index in the newest snapshot; 0 if there is none.
    pub snapshot: u64,
    /// The size of the newest snapshot, in bytes.
    pub snapshot_bytes: u64,
    /// The last index that is durable in the store.
    pub checkpoint: u64,
    /// The newest revision of the store.
    pub revision: Revision,
    /// The oldest readable revision.
    pub compacted: Revision,
    /// The free space on the disk of the data directory in bytes, without the ballast file, at the last measurement.
    pub free_bytes: Option<u64>,
    /// Whether that free space is sufficient.
    pub space: Space,
    /// The size of the data directory in bytes, if known.
    pub disk_bytes: Option<u64>,
    /// The CPU time of the node's process in microseconds, if known.
    pub cpu_us: Option<u64>,
    /// The voters of the newest configuration. In a joint configuration, the voters of its new half.
    pub voters: Vec<u64>,
    /// The voters of the old half of a joint configuration; otherwise empty.
    pub voters_outgoing: Vec<u64>,
    /// The learners.
    pub learners: Vec<u64>,
    /// The learners that the leader makes voters once they have caught up.
    pub joining: Vec<u64>,
    /// The settings for lease reads, if they are enabled.
    pub lease: Option<Lease>,
    /// On a leader that is transferring the leadership: the next leader.
    pub transferring: Option<u64>,
    /// On a leader: the last index at which all members are known to have the same state.
    pub agreed: u64,
    /// The first index at which the node's state was found to differ from another node's.
    pub diverged: Option<u64>,
    /// On a leader: the progress of the other members.
    pub peers: Vec<PeerReport>,
}

/// The progress of a member, as seen by the leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PeerReport {
    /// The id of the member.
    pub id: u64,
    /// The highest index at which its log is known to match the leader's.
    pub matched: u64,
    /// The next index to send to it.
    pub next: u64,
    /// The number of ticks since its last answer.
    pub silent_ticks: u32,
    /// The free disk space that it last reported.
    pub space: Space,
    /// Whether it has answered within the last election timeout.
    pub answers: bool,
}

#[cfg(test)]
mod tests;
