//! What the followers of two members tell each other.

use bytes::{Buf, BufMut, Bytes};
use prost::Message as _;

use crate::proto::etcdserverpb::AuthenticateRequest;
use crate::proto::raftkvpb::SwitchRequest;

/// A request to the follower of a member.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum Message {
    /// The answer is a `FollowReport`.
    Report,
    /// An operator's command, for the leader. The answer is a `SwitchResponse`.
    Switch(SwitchRequest),
    /// Asks whether the member could take its part in a switch.
    Prepare { renews_leases: bool },
    /// Asks the member to close its connections to the source, and so to consent to the switch of this turn.
    Drain { turn: u64 },
    /// Asks whether the member would treat the clients of its front as the source does.
    CompareSettings,
    /// The answer is a `FrontReport`, or empty without a front. Release 0.3.0 refuses it.
    FrontReport,
    /// Asks whether the source accepts this login. The answer is 1 or 0, or empty if the source is silent.
    CheckLogin(AuthenticateRequest),
    /// The leader copies the source's users again. Release 0.3.0 refuses it.
    CopyUsers,
    /// Tells the leader that the source has enabled authentication. Release 0.3.0 refuses it.
    RefuseStrangers,
    /// Asks whether a front of this cluster answers at each of these URLs, from the member's machine. The answer is the id of the source's
    /// member behind its own front, in eight bytes, or empty without a front. Release 0.3.0 refuses it.
    CheckUrls(Vec<String>),
}

/// The first byte of each message.
const REPORT: u8 = 1;
const SWITCH: u8 = 2;
const PREPARE: u8 = 3;
const DRAIN: u8 = 4;
const COMPARE_SETTINGS: u8 = 5;
const FRONT_REPORT: u8 = 6;
const CHECK_LOGIN: u8 = 7;
const COPY_USERS: u8 = 8;
const CHECK_URLS: u8 = 9;
const REFUSE_STRANGERS: u8 = 10;

impl Message {
    pub(super) fn encode(&self) -> Bytes {
        let (kind, number) = match *self {
            Self::CheckLogin(ref login) => return [vec![CHECK_LOGIN], login.encode_to_vec()].concat().into(),
            Self::Switch(request) => return [vec![SWITCH], request.encode_to_vec()].concat().into(),
            Self::CheckUrls(ref urls) => return [&[CHECK_URLS], urls.join(",").as_bytes()].concat().into(),
            Self::Report => (REPORT, 0),
            Self::CopyUsers => (COPY_USERS, 0),
            Self::RefuseStrangers => (REFUSE_STRANGERS, 0),
            Self::Prepare { renews_leases } => (PREPARE, renews_leases.into()),
            Self::Drain { turn } => (DRAIN, turn),
            Self::CompareSettings => (COMPARE_SETTINGS, 0),
            Self::FrontReport => (FRONT_REPORT, 0),
        };
        let mut bytes = vec![kind];
        bytes.put_u64(number);
        bytes.into()
    }

    /// `None` if it is from a later release.
    pub(super) fn decode(mut bytes: Bytes) -> Option<Self> {
        Some(match bytes.try_get_u8().ok()? {
            REPORT => Self::Report,
            SWITCH => Self::Switch(SwitchRequest::decode(bytes).ok()?),
            PREPARE => Self::Prepare { renews_leases: bytes.try_get_u64().ok()? == 1 },
            DRAIN => Self::Drain { turn: bytes.try_get_u64().ok()? },
            COMPARE_SETTINGS => Self::CompareSettings,
            FRONT_REPORT => Self::FrontReport,
            COPY_USERS => Self::CopyUsers,
            REFUSE_STRANGERS => Self::RefuseStrangers,
            CHECK_URLS => Self::CheckUrls(
                str::from_utf8(&bytes).ok()?.split_terminator(',').map(str::to_owned).collect(),
            ),
            CHECK_LOGIN => Self::CheckLogin(AuthenticateRequest::decode(bytes).ok()?),
            _ => return None,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_have_the_bytes_of_the_last_release() {
        let switch = SwitchRequest { turn: 7, ..SwitchRequest::default() };
        for (message, bytes) in [
            (Message::Report, &b"\x01\0\0\0\0\0\0\0\0"[..]),
            (Message::Switch(switch), b"\x02\x10\x07"),
            (Message::Prepare { renews_leases: true }, b"\x03\0\0\0\0\0\0\0\x01"),
            (Message::Drain { turn: 258 }, b"\x04\0\0\0\0\0\0\x01\x02"),
            (Message::CompareSettings, b"\x05\0\0\0\0\0\0\0\0"),
        ] {
            assert_eq!(message.encode(), bytes);
            assert_eq!(Message::decode(Bytes::from_static(bytes)), Some(message));
        }
    }
}
