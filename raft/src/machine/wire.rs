//! The requests that a member sends to the leader, and the replies.

use std::any::type_name;

use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::core::{Index, NodeId, Reason};

/// What a member asks the leader to do.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Request<'a> {
    /// Append this to the log, and answer when it is applied.
    #[serde(borrow)]
    Append(Body<'a>),
    /// Add a member.
    AddMember(NodeId, &'a str),
    /// Remove a member.
    RemoveMember(NodeId),
}

/// An entry in the log is the cluster time in milliseconds, stamped by the leader, and then this.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Body<'a> {
    /// Opens the session of a member's process.
    Open {
        member: NodeId,
        /// Distinguishes this process of the member from its earlier ones.
        process: u64,
    },
    /// Applies a command.
    Call {
        stamp: Stamp,
        #[serde(borrow)]
        command: &'a [u8],
    },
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
    /// The entry was no command, or the membership was changed.
    Nothing,
    /// The session with this id is open.
    Opened(Index),
    /// The command was applied. Contains the encoded response.
    Done(Bytes),
    /// The command was applied, but its response cannot be encoded.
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

/// Encodes a state, command or response, as it is stored and sent.
///
/// # Errors
/// The type refuses to be encoded.
pub fn encode<T: Serialize>(value: &T) -> Result<Vec<u8>, String> {
    rmp_serde::to_vec_named(value).map_err(|error| format!("cannot encode a {}: {error}", type_name::<T>()))
}

/// Decodes a state, command or response, for example for an [`Observer`](super::Observer).
///
/// # Errors
/// The bytes are of another type. The message says how to fix it.
pub fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, String> {
    rmp_serde::from_slice(bytes).map_err(|error| unreadable::<T>(&error))
}

/// Says why stored bytes are no `T`, and how to fix it.
pub(super) fn unreadable<T>(error: &rmp_serde::decode::Error) -> String {
    format!(
        "cannot read a {}: {error}. If the type has changed, make it read the old data, for example with \
         `#[serde(default)]` for a new field. If other members run a newer program, update this one.",
        type_name::<T>()
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::core::RequestError;

    #[derive(Serialize)]
    enum Old {
        Add { name: String },
    }

    #[derive(Debug, PartialEq, Deserialize)]
    enum New {
        Remove,
        Add {
            #[serde(default)]
            priority: u8,
            name: String,
        },
    }

    #[derive(Debug, Deserialize)]
    enum Incompatible {
        Add { _priority: u8 },
    }

    #[test]
    fn the_requests_replies_and_entries_do_not_change() {
        crate::golden_bytes::check::<Request<'_>>("machine-1-requests");
        crate::golden_bytes::check::<Result<Reply, RequestError>>("machine-1-replies");
        crate::golden_bytes::check::<(u64, Body<'_>)>("machine-1-entries");
    }

    #[test]
    fn a_type_can_get_new_variants_and_fields() {
        let stored = encode(&Old::Add { name: "a".to_owned() }).unwrap();
        assert_eq!(decode::<New>(&stored).unwrap(), New::Add { priority: 0, name: "a".to_owned() });
        let error = decode::<Incompatible>(&stored).unwrap_err();
        assert!(error.contains("missing field") && error.contains("#[serde(default)]"), "{error}");
    }
}
