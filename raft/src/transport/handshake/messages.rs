//! The messages of the handshake and their encoding.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;

use bytes::{Bytes, BytesMut};
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};

use super::{Protocols, Refusal};
use crate::codec::{FrameError, FrameReader, decode_body, encode_frame};
use crate::core::{LogId, NodeId};
use crate::history::Outline;
use crate::identity::ClusterRecord;
use crate::snapshot::Origin;

/// "raftkvpr". Distinguishes peers of other versions from other programs.
pub(super) const MAGIC: u64 = u64::from_be_bytes(*b"raftkvpr");

/// The longest hello. Limits how much memory an unknown sender can use.
pub(crate) const HELLO_BYTES_MAX: u32 = 16 * 1024;

/// The longest answer: the record of a cluster with a thousand members. The limit is higher than for a hello, because
/// this node chose whom to ask.
pub(crate) const ANSWER_BYTES_MAX: u32 = 256 * 1024;

/// The start of a hello, the same in every version.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Preamble {
    pub(super) magic: u64,
    pub(super) protocol_min: u16,
    pub(super) protocol_max: u16,
}

/// The first message on a stream, from the node that connects.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Hello {
    /// The sender's cluster; `None` if it is in none.
    pub(crate) cluster: Option<u128>,
    /// The sender.
    pub(crate) member: NodeId,
    /// The sender's incarnation.
    pub(crate) incarnation: u64,
    /// The [addresses](crate::address) at which the sender can be reached, for nodes that do not know them yet.
    pub(crate) address: String,
    /// The member that the sender wants to reach.
    pub(crate) to: NodeId,
    /// The purpose of the stream.
    pub(crate) purpose: Purpose,
}

impl Hello {
    /// A hello that names neither a cluster, nor a disk, nor an address.
    pub(crate) const fn anonymous(member: NodeId, to: NodeId, purpose: Purpose) -> Self {
        Self { cluster: None, member, incarnation: 0, address: String::new(), to, purpose }
    }
}

/// The purpose of a stream.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Purpose {
    /// Raft messages.
    Messages,
    /// One snapshot.
    Snapshot,
    /// Asks whether there is a cluster yet. The stream ends with the answer.
    Formation {
        /// The members in the sender's configuration.
        listed: BTreeSet<NodeId>,
    },
    /// Asks whether the sender has been added to the cluster. The stream ends with the answer.
    Join,
    /// Asks which node this is. The stream ends with the answer.
    Probe,
    /// Requests to the program that runs the node.
    Requests,
    /// Bytes for the program that runs the node.
    Stream,
    /// Asks which member has the sender's address, because the sender does not know its own id. The stream ends with
    /// the answer.
    Find,
    /// Asks what a probe does not tell. The stream ends with the answer. Release 0.2.0 closes it without one.
    Look,
    /// Asks where the member with the sender's identity is. The stream ends with the answer. Releases up to 0.3.0 close it without one.
    Locate,
}

impl Purpose {
    pub(crate) const fn name(&self) -> &'static str {
        match self {
            Self::Messages => "messages",
            Self::Snapshot => "a snapshot",
            Self::Formation { .. } => "formation",
            Self::Join => "joining",
            Self::Probe => "a probe",
            Self::Requests => "requests",
            Self::Stream => "a stream",
            Self::Find => "a question about its id",
            Self::Look => "a question about its cluster",
            Self::Locate => "a question about its address",
        }
    }

    /// Whether it asks for the cluster's record.
    pub(super) const fn asks(&self) -> bool {
        matches!(self, Self::Formation { .. } | Self::Join)
    }
}

/// The answer to a hello.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Answer {
    /// The stream is accepted, with this protocol version.
    Accept { protocol: u16, cluster: u128, member: NodeId, incarnation: u64 },
    /// The stream is refused.
    Refuse(Refusal),
    /// This node is in no cluster. Contains its incarnation, the members in its configuration, the backup that it was
    /// restored from, and its context.
    Empty { incarnation: u64, listed: BTreeSet<NodeId>, origin: Option<Origin>, context: Bytes },
    /// The cluster's record.
    Formed(ClusterRecord),
    /// This node's identity.
    Probed(Probe),
    /// This node, and the member with the sender's address.
    Found { by: NodeId, member: Option<NodeId> },
    /// This node's record, whether it knows a leader, the last entry that a recovery from it would keep, and what it has committed.
    /// A member that runs names that entry only while it has no leader, and release 0.3.0 never does. A node without a cluster names
    /// an entry if it has a restored backup.
    Looked { record: Option<ClusterRecord>, has_leader: bool, last: Option<LogId>, outline: Outline },
    /// Where the sender's member is.
    Located(Location),
}

/// What a node knows about the place of a member.
///
/// `by` is the node's own id, if it knows that its addition is committed. An addition that a new leader has overwritten is in no other log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Location {
    /// It does not run in that member's cluster.
    Unknown,
    /// It is in the same cluster, and dials that one at these addresses.
    Elsewhere { by: Option<NodeId>, route: String },
    /// It is that member. The nonce is drawn at each start, so that a member knows its own answer.
    Here { has_leader: bool, nonce: u64 },
    /// It is in the same cluster, and its configuration lacks that one.
    NoMember { by: Option<NodeId>, is_removed: bool },
}

/// The identity of the node at some address.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Probe {
    /// Its id.
    pub member: NodeId,
    /// Its incarnation, which identifies its disk.
    pub incarnation: u64,
    /// Its cluster, if it is in one.
    pub cluster: Option<u128>,
    /// Whether it has never acknowledged anything: it is in no cluster and never had a log.
    pub empty: bool,
    /// Whether it waits to be added to a cluster. If it is in one: whether it is about to recover that.
    pub joining: bool,
    /// What it says about itself to the users of the library, such as its address for clients.
    pub context: Bytes,
}

/// Appends a hello as a frame, which offers these protocol versions.
pub(crate) fn encode_hello(
    hello: &Hello,
    offered: RangeInclusive<u16>,
    out: &mut BytesMut,
) -> Result<(), FrameError> {
    let preamble = Preamble { magic: MAGIC, protocol_min: *offered.start(), protocol_max: *offered.end() };
    encode_frame(&(preamble, hello), HELLO_BYTES_MAX, out)
}

/// The first frame of a stream.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum FirstFrame {
    /// A hello, and the newest protocol version that both support.
    Hello(Hello, u16),
    /// A node of an incompatible version.
    OtherVersion { min: u16, max: u16 },
}

/// Decodes the body of the first frame.
///
/// # Errors
/// It is not a hello.
pub(super) fn decode_hello(body: &[u8], accepted: RangeInclusive<u16>) -> Result<FirstFrame, FrameError> {
    let (preamble, rest) = postcard::take_from_bytes::<Preamble>(body).map_err(FrameError::Body)?;
    let Preamble { magic, protocol_min, protocol_max } = preamble;
    if magic != MAGIC {
        return Err(FrameError::Body(postcard::Error::DeserializeBadEncoding));
    }
    let protocol = protocol_max.min(*accepted.end());
    if protocol < protocol_min.max(*accepted.start()) {
        return Ok(FirstFrame::OtherVersion { min: protocol_min, max: protocol_max });
    }
    Ok(FirstFrame::Hello(decode_body(rest)?, protocol))
}

/// Waits for the hello; `None` if the other end closed the stream first.
///
/// # Errors
/// It is not a hello, or the stream broke.
pub(crate) async fn read_hello<R: AsyncRead + Unpin>(
    reader: &mut FrameReader<R>,
    accepted: &Protocols,
) -> Result<Option<FirstFrame>, FrameError> {
    match reader.read_body().await? {
        Some(body) => decode_hello(body, accepted.range()).map(Some),
        None => Ok(None),
    }
}

/// Sends the answer to a hello.
///
/// # Errors
/// The stream broke.
pub(crate) async fn write_answer<W: AsyncWrite + Unpin>(
    writer: &mut W,
    answer: &Answer,
) -> Result<(), FrameError> {
    let mut out = BytesMut::new();
    encode_frame(answer, ANSWER_BYTES_MAX, &mut out)?;
    writer.write_all(&out).await?;
    writer.flush().await?;
    Ok(())
}
