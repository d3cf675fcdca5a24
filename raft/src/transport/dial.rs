//! Connects to another member, and sends the hello.

use std::future::poll_fn;
use std::io;
use std::ops::RangeInclusive;
use std::task::Poll;
use std::time::Duration;

use bytes::BytesMut;
use tokio::io::{AsyncWriteExt, ReadHalf, WriteHalf};

use super::PeerOptions;
use super::handshake::{
    ANSWER_BYTES_MAX, Answer, Hello, PROTOCOL_MAX, PROTOCOL_MIN, Probe, Purpose, Refusal, encode_hello,
};
use crate::address;
use crate::clock::{BoxFuture, Clock, timeout};
use crate::codec::{FrameError, FrameReader};
use crate::core::NodeId;
use crate::net::{BoxStream, Net};

/// How long an attempt to connect runs alone, before the next address is tried beside it (RFC 8305, section 5).
const ATTEMPT_DELAY: Duration = Duration::from_millis(100);

/// A stream after the other end has answered the hello.
pub(crate) struct Dialled {
    pub(crate) reader: FrameReader<ReadHalf<BoxStream>>,
    pub(crate) writer: WriteHalf<BoxStream>,
    pub(crate) answer: Answer,
    /// The address that has answered.
    pub(crate) address: String,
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

    /// Whether nothing answers at the address. Otherwise something does, but not as expected.
    pub(crate) fn is_absence(&self) -> bool {
        match self {
            Self::Connect(error) => error.kind() != io::ErrorKind::InvalidData,
            Self::ConnectTimeout | Self::HandshakeTimeout => true,
            Self::Closed | Self::Handshake(_) | Self::Refused(_) | Self::Mismatch(_) => false,
        }
    }

    /// Whether a member may run at the address, and only does not talk to this node. Usually their TLS settings differ.
    ///
    /// A plain connection that is just closed does not count, because a proxy does that for a member that is dead.
    pub(crate) fn is_rejection(&self) -> bool {
        match self {
            Self::Connect(error) | Self::Handshake(FrameError::Io(error)) => {
                error.kind() == io::ErrorKind::InvalidData
            }
            // A TLS server answers plain bytes with an alert, which is shorter than the header of a frame.
            Self::Handshake(FrameError::Cut) | Self::Refused(_) => true,
            _ => false,
        }
    }

    /// The full explanation for this node's log, in one line.
    pub(crate) fn explain(&self, from: NodeId, to: NodeId) -> String {
        match self {
            Self::Refused(refusal) => refusal.explain(from, to),
            Self::Closed | Self::Handshake(_) => {
                format!("{self}; check that this is its port for members, and that both or neither use TLS")
            }
            other => other.to_string(),
        }
    }
}

/// Connects to `address`, sends `hello` and waits for the answer. A refusal is an error. The caller decides whether
/// another answer is the right one.
///
/// If `address` is a [list](crate::address), the first that leads to `hello.to` is used.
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
    let mut waiting = address::split(address).peekable();
    let (mut attempts, mut best) = (Vec::<BoxFuture<'_, _>>::new(), None);
    while waiting.peek().is_some() || !attempts.is_empty() {
        if let Some(address) = waiting.next() {
            attempts.push(Box::pin(async move {
                let connected = timeout(clock, options.connect_timeout, net.connect_url(address)).await;
                (
                    address,
                    connected.map_or(Err(DialError::ConnectTimeout), |it| it.map_err(DialError::Connect)),
                )
            }));
        }
        let ended = match waiting.peek() {
            Some(_) => timeout(clock, ATTEMPT_DELAY, first_of(&mut attempts)).await,
            None => Ok(first_of(&mut attempts).await),
        };
        // Only one hello is under way at a time, because a member closes a stream when it accepts the next one.
        let result = match ended {
            Ok((address, Ok(stream))) => {
                let greeted = greet(stream, address, hello, offered.clone());
                timeout(clock, options.handshake_timeout, greeted)
                    .await
                    .unwrap_or(Err(DialError::HandshakeTimeout))
            }
            Ok((_, Err(error))) => Err(error),
            Err(_) => continue,
        };
        match Answerer::of(&result, hello.to) {
            Answerer::Member => return result,
            by if best.as_ref().is_none_or(|(best, _)| by > *best) => best = Some((by, result)),
            _ => {}
        }
    }
    let no_address = || Err(DialError::Connect(io::Error::new(io::ErrorKind::NotFound, "it has no address")));
    best.map_or_else(no_address, |(_, result)| result)
}

/// Waits for the first attempt that ends, and removes it. Can be cancelled.
async fn first_of<T>(attempts: &mut Vec<BoxFuture<'_, T>>) -> T {
    let (index, result) = poll_fn(|cx| {
        let mut polled =
            attempts.iter_mut().enumerate().map(|(i, it)| it.as_mut().poll(cx).map(|it| (i, it)));
        polled.find(Poll::is_ready).unwrap_or(Poll::Pending)
    })
    .await;
    drop(attempts.remove(index));
    result
}

/// Who has answered at an address. If all addresses fail, the greatest explains most.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Answerer {
    Nobody,
    /// Another program, or a proxy that closes the connection.
    Stranger,
    /// A node that rejects the handshake.
    Rejecting,
    /// Another node than the one that was asked for. To a probe by address, which asks for none, this is the answer.
    OtherNode,
    /// The member that was asked for. Its answer is final.
    Member,
}

impl Answerer {
    fn of(result: &Result<Dialled, DialError>, to: NodeId) -> Self {
        match result {
            Ok(Dialled { answer: Answer::Probed(probe), .. }) if probe.member != to => Self::OtherNode,
            Ok(_)
            | Err(DialError::Refused(
                Refusal::Removed | Refusal::WrongIncarnation { .. } | Refusal::UnknownMember,
            )) => Self::Member,
            Err(error) if error.is_absence() => Self::Nobody,
            Err(error) if error.is_rejection() => Self::Rejecting,
            Err(_) => Self::Stranger,
        }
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
    let hello = Hello::anonymous(from, expected, Purpose::Probe);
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

/// Asks the member at `address` which member of its cluster has an address in `own`. A node that was added by its address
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
    let mut found = Err("this node has no address".to_owned());
    for own in address::split(own).map(address::host_port) {
        let hello =
            Hello { address: own.to_owned(), ..Hello::anonymous(NodeId(0), NodeId(0), Purpose::Find) };
        found = match dial(clock, net, address, &hello, options).await {
            Ok(Dialled { answer: Answer::Found { by, member }, .. }) => {
                Ok(Found { by, member: member.max(found.ok().and_then(|before: Found| before.member)) })
            }
            Ok(_) => return Err("the program there does not answer as a member".to_owned()),
            Err(DialError::Refused(Refusal::NotFormed)) => {
                return Err("it is in no cluster yet, or has not started".to_owned());
            }
            Err(error) => return Err(error.to_string()),
        };
    }
    found
}

async fn greet(
    stream: BoxStream,
    address: &str,
    hello: &Hello,
    offered: RangeInclusive<u16>,
) -> Result<Dialled, DialError> {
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
        Ok(Some(Answer::Refuse(refusal))) => Err(DialError::Refused(refusal)),
        Ok(Some(answer)) => Ok(Dialled { reader, writer, answer, address: address.to_owned() }),
        Ok(None) => Err(DialError::Closed),
        Err(error) => Err(DialError::Handshake(error)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stale_first_address_hides_no_node_at_the_second() {
        let errors = [DialError::ConnectTimeout, DialError::Closed, DialError::Handshake(FrameError::Cut)];
        let [silent, closed, alert] = errors.map(|error| Answerer::of(&Err(error), NodeId(0)));
        assert!(silent < closed && closed < alert && alert < Answerer::OtherNode);
    }
}
