//! The frames on a stream of messages.

use serde::{Deserialize, Serialize};

use crate::core::Message;
use crate::history::Mark;

/// A frame on a stream of messages, for sending.
#[derive(Debug, Serialize)]
pub(super) enum Outgoing<'a> {
    Message(&'a Message),
    Ping,
    History(&'a [Mark]),
}

/// The same, for receiving.
#[derive(Debug, Deserialize)]
#[allow(
    clippy::large_enum_variant,
    reason = "nearly all are messages, and a box would be an allocation for each"
)]
pub(super) enum Frame {
    Message(Message),
    /// The receiver answers with a [`Pong`].
    Ping,
    /// From protocol 3 on: the sender's [outline](crate::history). It comes first, and again when it has changed.
    History(Vec<Mark>),
}

/// The answer to a ping, and after the handshake the only frame against the direction of the stream. Also sent without
/// a ping while a long frame is arriving.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Pong {
    Pong,
}
