//! Connects to another member, and sends the hello.

use std::io;
use std::ops::RangeInclusive;

use bytes::BytesMut;
use tokio::io::{AsyncWriteExt, ReadHalf, WriteHalf};

use super::PeerOptions;
use super::handshake::{
    ANSWER_BYTES_MAX, Answer, Hello, PROTOCOL_MAX, PROTOCOL_MIN, Probe, Purpose, Refusal, encode_hello,
};
use crate::clock::{Clock, timeout};
use crate::codec::{FrameError, FrameReader};
use crate::core::NodeId;
use crate::net::{BoxStream, Net};

/// A stream after the other end has answered the hello.
pub(crate) struct Dialled {
    pub(crate) reader: FrameReader<ReadHalf<BoxStream>>,
    pub(crate) writer: WriteHalf<BoxStream>,
    pub(crate) answer: Answer,
}

/// Why a member could not be reached.
#[derive(Debug, thiserror::Error)]
pub(crate) enum DialError {
    #[error("no connection: {0}")]
    Connect(io::Error),
    #[error("no connection: no answer in time")]
    ConnectTimeout,
    #[error("connected, but there was no answer to the hello in time")]
    HandshakeTimeout,
    #[error("the connection was closed without an answer to the hello")]
    Closed,
    #[error("the answer to the hello is invalid: {0}")]
    Handshake(FrameError),
    #[error("refused: {}", .0.name())]
    Refused(Refusal),
    #[error("{0}")]
    Mismatch(String),
}

impl DialError {
    /// A constant name for each kind of error, to limit how often it is logged.
    pub(crate) const fn name(&self) -> &'static str {
        match self {
            Self::Connect(_) | Self::ConnectTimeout => "no connection",
            Self::HandshakeTimeout | Self::Closed | Self::Handshake(_) => "no handshake",
            Self::Refused(refusal) => refusal.name(),
            Self::Mismatch(_) => "mismatch",
        }
    }

    /// Whether the member did not answer: it may not run yet.
    pub(crate) const fn is_silence(&self) -> bool {
        !matches!(self, Self::Refused(_) | Self::Mismatch(_))
    }

    /// The full explanation for this node's log, in one line.
    pub(crate) fn explain(&self, from: NodeId, to: NodeId) -> String {
        match self {
            Self::Refused(refusal) => refusal.explain(from, to),
            other => other.to_string(),
        }
    }
}

/// Connects to `address`, sends `hello` and waits for the answer. A refusal is an error. The caller decides whether
/// another answer is the right one.
pub(crate) async fn dial(
    clock: &dyn Clock,
    net: &dyn Net,
    address: &str,
    hello: &Hello,
    options: &PeerOptions,
) -> Result<Dialled, DialError> {
    dial_offering(clock, net, address, hello, PROTOCOL_MIN..=PROTOCOL_MAX, options).await
}

/// Like [`dial`], but offers only these protocol versions.
pub(super) async fn dial_offering(
    clock: &dyn Clock,
    net: &dyn Net,
    address: &str,
    hello: &Hello,
    offered: RangeInclusive<u16>,
    options: &PeerOptions,
) -> Result<Dialled, DialError> {
    let stream = match timeout(clock, options.connect_timeout, net.connect(address)).await {
        Ok(Ok(stream)) => stream,
        Ok(Err(error)) => return Err(DialError::Connect(error)),
        Err(_) => return Err(DialError::ConnectTimeout),
    };
    match timeout(clock, options.handshake_timeout, greet(stream, hello, offered)).await {
        Ok(Ok(dialled)) => match dialled.answer {
            Answer::Refuse(refusal) => Err(DialError::Refused(refusal)),
            _ => Ok(dialled),
        },
        Ok(Err(error)) => Err(error),
        Err(_) => Err(DialError::HandshakeTimeout),
    }
}

/// Asks the node at `address` for its identity, before it is added as a member.
///
/// `from` is this node, for the other end's log. The caller decides whether the node can be added: its disk must be
/// empty, and it must not be in a cluster.
///
/// # Errors
/// No node answers there, or it is not `expected`. The message says what to do.
pub async fn probe(
    clock: &dyn Clock,
    net: &dyn Net,
    options: &PeerOptions,
    from: NodeId,
    address: &str,
    expected: NodeId,
) -> Result<Probe, String> {
    let hello = Hello {
        cluster: None,
        member: from,
        incarnation: 0,
        address: String::new(),
        to: expected,
        purpose: Purpose::Probe,
    };
    let dialled = match dial(clock, net, address, &hello, options).await {
        Ok(dialled) => dialled,
        Err(error) => {
            let reason = error.explain(from, expected);
            return Err(format!(
                "cannot reach {expected} at {address}: {reason}; start it, or correct the address"
            ));
        }
    };
    match dialled.answer {
        Answer::Probed(probe) if probe.member == expected => Ok(probe),
        Answer::Probed(Probe { member, .. }) => {
            Err(format!("{member} is at {address}, not {expected}: correct the id or the address"))
        }
        _ => Err(format!(
            "the program at {address} does not answer as a member: check the address and the version"
        )),
    }
}

/// The answer to [`find`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Found {
    /// The member that answered.
    pub by: NodeId,
    /// The member with the address in question, if there is one.
    pub member: Option<NodeId>,
}

/// Asks the member at `address` which member of its cluster has the address `own`. A node that was added by its address
/// learns its id in this way.
///
/// # Errors
/// No member answers there, or its cluster has not formed yet.
pub async fn find(
    clock: &dyn Clock,
    net: &dyn Net,
    options: &PeerOptions,
    address: &str,
    own: &str,
) -> Result<Found, String> {
    let unknown = NodeId(0);
    let hello = Hello {
        cluster: None,
        member: unknown,
        incarnation: 0,
        address: own.to_owned(),
        to: unknown,
        purpose: Purpose::Find,
    };
    match dial(clock, net, address, &hello, options).await {
        Ok(Dialled { answer: Answer::Found { by, member }, .. }) => Ok(Found { by, member }),
        Ok(_) => Err("the program there does not answer as a member".to_owned()),
        Err(DialError::Refused(Refusal::NotFormed)) => Err("it is in no cluster yet".to_owned()),
        Err(error) => Err(error.to_string()),
    }
}

async fn greet(stream: BoxStream, hello: &Hello, offered: RangeInclusive<u16>) -> Result<Dialled, DialError> {
    let (reader, mut writer) = tokio::io::split(stream);
    let mut reader = FrameReader::new(reader, ANSWER_BYTES_MAX);
    let mut out = BytesMut::new();
    encode_hello(hello, offered, &mut out).map_err(DialError::Handshake)?;
    let sent = async {
        writer.write_all(&out).await?;
        writer.flush().await
    };
    sent.await.map_err(|error| DialError::Handshake(error.into()))?;
    match reader.read::<Answer>().await {
        Ok(Some(answer)) => Ok(Dialled { reader, writer, answer }),
        Ok(None) => Err(DialError::Closed),
        Err(error) => Err(DialError::Handshake(error)),
    }
}
