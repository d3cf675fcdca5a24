//! The requests that a member sends to another, the replies, and the entries in the log.
//!
//! | format | release | entry |
//! |---|---|---|
//! | 1 | 0.1.0 | the cluster time in milliseconds, stamped by the leader; a [`Body`] |
//! | 2 | 0.2.0 | the same, and the format as one byte |
//! | 3 | 0.3.0 | only for timers: the time, 4 in place of the variant of a body, the version of the type, and the format |
//! | 4 | 0.4.0 | the time, 5 in place of the variant of a body, the calendar time in milliseconds since 1970, and a [`Content`] |
//!
//! 0.1.0 ignores that byte, and stops at a variant that it does not know. Those are written only for types with versions.
//! 0.2.0 stops at format 3, which is written only for types with deadlines. 0.3.0 stops at format 4, which is written only
//! [when all members read it](super::calls::format).

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::keys::KeyedCall;
use crate::core::{Index, NodeId, Reason};

/// Unlike format 1, it lets no member skip a field of a command or of the state.
const FORMAT_2: u8 = 2;
/// The format of timers, and of a state that has had one or was recovered.
pub(super) const FORMAT_3: u8 = 3;
/// The newest format.
pub(super) const FORMAT_4: u8 = 4;
/// These follow the variants of [`Body`].
const TIMER: u8 = 4;
const FORMAT_4_ENTRY: u8 = 5;

/// What a member asks another one to do, usually the leader.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) enum Request<'a> {
    /// Append this to the log, and answer when it is applied.
    #[serde(borrow)]
    Append(Body<'a>),
    /// Add a member.
    AddMember(NodeId, &'a str),
    /// Remove a member.
    RemoveMember(NodeId),
    /// Answer with the newest version of the type that the program has.
    Version,
    /// Answer with the newest format that the program reads.
    Format,
    /// Answer with the digest of the [sample](Content::Sample) at this entry.
    Digest(Index),
    /// Append this call to the log, and answer when it is applied.
    #[serde(borrow)]
    AppendKeyed(KeyedCall<'a>),
    /// Answer with the calendar time of this member's clock, in milliseconds since 1970.
    Calendar,
}

impl<'a> Request<'a> {
    /// The user's command, and the version that it is encoded for.
    pub(super) fn command(&self) -> Option<(u32, &'a [u8])> {
        match self {
            Self::Append(body) => body.command(),
            Self::AppendKeyed(call) => Some((call.version, call.command)),
            _ => None,
        }
    }
}

/// What an entry does.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) enum Body<'a> {
    /// Opens the session of a member's process.
    Open {
        member: NodeId,
        /// Distinguishes this process of the member from its earlier ones.
        process: u64,
    },
    /// Applies a command, if the state has version 1.
    Call {
        stamp: Stamp,
        #[serde(borrow)]
        command: &'a [u8],
    },
    /// Applies a command, if the state has this version.
    VersionedCall {
        version: u32,
        stamp: Stamp,
        #[serde(borrow)]
        command: &'a [u8],
    },
    /// Converts the state, if it still has the version `from`, and all members are among those that were `asked`.
    Switch { from: Option<u32>, to: u32, asked: Vec<NodeId> },
}

impl<'a> Body<'a> {
    pub(super) fn call(version: u32, stamp: Stamp, command: &'a [u8]) -> Self {
        if version == 1 {
            Self::Call { stamp, command }
        } else {
            Self::VersionedCall { version, stamp, command }
        }
    }

    fn command(&self) -> Option<(u32, &'a [u8])> {
        match *self {
            Self::Call { command, .. } => Some((1, command)),
            Self::VersionedCall { version, command, .. } => Some((version, command)),
            Self::Open { .. } | Self::Switch { .. } => None,
        }
    }
}

pub(super) fn pack_entry(time_ms: u64, body: &Body<'_>) -> Result<Bytes, Reason> {
    Ok(pack(&(time_ms, body, FORMAT_2))?.into())
}

pub(super) fn pack_timer(time_ms: u64, version: u32) -> Result<Bytes, Reason> {
    Ok(pack(&(time_ms, TIMER, version, FORMAT_3))?.into())
}

pub(super) fn pack_format_4(time_ms: u64, calendar_ms: u64, content: &Content<'_>) -> Result<Bytes, Reason> {
    Ok(pack(&(time_ms, FORMAT_4_ENTRY, calendar_ms, content))?.into())
}

/// What is in an entry.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Content<'a> {
    /// What a member has asked for.
    #[serde(borrow)]
    Body(Body<'a>),
    /// Advances the time, and calls the type if its deadline has come and the state has this version.
    Timer { version: u32 },
    /// Each member keeps its state as it is here, to [compare](super::calls::compare) it.
    Sample,
    /// A quorum has this digest for a sample. A member that has another one stops.
    Verdict { sample: Index, digest: u32 },
    /// A call with an idempotency key.
    #[serde(borrow)]
    Keyed(KeyedCall<'a>),
    /// Nothing. Like every entry in format 4, it raises the format of the state.
    Noop,
}

impl<'a> Content<'a> {
    /// The user's command, and the version that it is encoded for.
    pub(super) fn command(&self) -> Option<(u32, &'a [u8])> {
        match self {
            Self::Body(body) => body.command(),
            Self::Keyed(call) => Some((call.version, call.command)),
            _ => None,
        }
    }
}

/// An entry of any format.
pub(super) struct Unpacked<'a> {
    pub(super) time_ms: u64,
    /// 0 before format 4.
    pub(super) calendar_ms: u64,
    pub(super) content: Content<'a>,
    pub(super) format: u8,
}

/// Decodes an entry; `None` if a later release has written it.
pub(super) fn unpack_entry(entry: &[u8]) -> Option<Unpacked<'_>> {
    let (time_ms, rest) = postcard::take_from_bytes(entry).ok()?;
    let (calendar_ms, content, format) = match rest {
        [FORMAT_4_ENTRY, rest @ ..] => match postcard::take_from_bytes(rest).ok()? {
            ((calendar_ms, content), []) => (calendar_ms, content, FORMAT_4),
            _ => return None,
        },
        [TIMER, rest @ ..] => match postcard::take_from_bytes(rest).ok()? {
            (version, [FORMAT_3]) => (0, Content::Timer { version }, FORMAT_3),
            _ => return None,
        },
        _ => match postcard::take_from_bytes(rest).ok()? {
            (body, []) => (0, Content::Body(body), 1),
            (body, [FORMAT_2]) => (0, Content::Body(body), FORMAT_2),
            _ => return None,
        },
    };
    Some(Unpacked { time_ms, calendar_ms, content, format })
}

/// Identifies a call.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) struct Stamp {
    /// The member that calls.
    pub(super) member: NodeId,
    /// Its session: the position of the entry that opened it.
    pub(super) session: Index,
    /// The number of the call.
    pub(super) request: u64,
    /// All calls below this number have ended and are never sent again.
    pub(super) ended_below: u64,
}

/// The result of a request, for [`Node`](super::Node).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Reply {
    /// The entry was no command, or a command for another version than the state's. Or the membership was changed.
    Nothing,
    /// The session with this id is open.
    Opened(Index),
    /// The command was applied. Contains the encoded response; for a call with a key, a reply of its own.
    Done(Bytes),
    /// The command has no response, because that cannot be encoded or `apply` panicked.
    BadResponse(String),
    /// The command was not applied now, because its session has ended.
    SessionEnded,
    /// The command was not applied now, because it was applied before. The response is not known any more.
    AnswerLost,
}

/// Encodes a request or an entry. Their types are known, so their encoding needs no names of fields.
pub(super) fn pack(value: &impl Serialize) -> Result<Vec<u8>, Reason> {
    postcard::to_stdvec(value).map_err(|error| Reason::Encoding(error.to_string()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::core::RequestError;
    use testkit::golden_bytes::{check, check_before, check_with};

    #[test]
    fn the_requests_replies_and_entries_do_not_change() {
        check_before(
            "machine-2-requests",
            &["Format", "Digest", "AppendKeyed", "Calendar"],
            |request: Request<'_>| pack(&request).unwrap(),
        );
        check::<Request<'_>>("machine-4-requests");
        check::<crate::machine::keys::KeyedReply>("machine-4-replies");
        check_with("machine-4-entries", |(time_ms, calendar_ms, content)| {
            let entry = pack_format_4(time_ms, calendar_ms, &content).unwrap();
            assert!(
                postcard::take_from_bytes::<(u64, Body<'_>)>(&entry).is_err(),
                "earlier releases must stop"
            );
            entry.to_vec()
        });
        check::<Result<Reply, RequestError>>("machine-1-replies");
        check_with("machine-2-entries", |(time_ms, body)| pack_entry(time_ms, &body).unwrap().to_vec());
    }

    #[test]
    fn the_entry_of_a_timer_does_not_change() {
        let entry = pack_timer(300, 2).unwrap();
        assert_eq!(entry[..], [0xac, 0x02, 4, 2, 3]);
        let Unpacked { time_ms, content, format, .. } = unpack_entry(&entry).unwrap();
        assert!(matches!((time_ms, content, format), (300, Content::Timer { version: 2 }, 3)));
        assert!(postcard::take_from_bytes::<(u64, Body<'_>)>(&entry).is_err(), "0.2.0 must stop");
    }

    /// Format 2 only adds variants.
    #[test]
    fn format_1_keeps_its_meaning() {
        #[derive(Deserialize)]
        enum Body1<'a> {
            Open { member: NodeId, process: u64 },
            Call { stamp: Stamp, command: &'a [u8] },
        }
        #[derive(Deserialize)]
        enum Request1<'a> {
            Append(#[serde(borrow)] Body1<'a>),
            AddMember(NodeId, &'a str),
            RemoveMember(NodeId),
        }
        let body = |old| match old {
            Body1::Open { member, process } => Body::Open { member, process },
            Body1::Call { stamp, command } => Body::call(1, stamp, command),
        };
        check_with("machine-1-entries", |(time_ms, old): (u64, _)| {
            let entry = pack(&(time_ms, body(old))).unwrap();
            assert_eq!(unpack_entry(&entry).unwrap().format, 1);
            entry
        });
        check_with("machine-1-requests", |old| {
            let request = match old {
                Request1::Append(old) => Request::Append(body(old)),
                Request1::AddMember(id, address) => Request::AddMember(id, address),
                Request1::RemoveMember(id) => Request::RemoveMember(id),
            };
            pack(&request).unwrap()
        });
    }
}
