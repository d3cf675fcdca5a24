//! The names under which load is counted: prefixes of keys, and clients. Each name but the shortest has a parent.

use std::fmt;

use crate::command::KeyRange;

/// The most segments that a prefix has. `/registry/pods/` has two.
pub const DEPTH_MAX: usize = 5;

/// Longer names are cut.
pub(super) const NAME_BYTES_MAX: usize = 111;

/// Longer names of clients are cut, so that an IPv6 address fits behind them.
const CLIENT_BYTES_MAX: usize = 62;

/// Stands between a client and the address of its connection. No text has this byte.
const BEFORE_ADDRESS: u8 = 0xFF;

/// The name that a name is folded into when its table is full. It is always shorter.
pub(super) type Parent = fn(&[u8]) -> Option<&[u8]>;

/// Some bytes that need no allocation.
#[derive(Clone, Copy)]
pub(super) struct Name {
    length: u8,
    bytes: [u8; NAME_BYTES_MAX],
}

impl Name {
    pub(super) const EMPTY: Self = Self { length: 0, bytes: [0; NAME_BYTES_MAX] };

    pub(super) fn new(bytes: &[u8]) -> Self {
        Self::EMPTY.and(bytes)
    }

    fn and(mut self, more: &[u8]) -> Self {
        let (start, more) = (usize::from(self.length), cut(more, NAME_BYTES_MAX - usize::from(self.length)));
        self.bytes[start..start + more.len()].copy_from_slice(more);
        self.length += more.len() as u8;
        self
    }

    pub(super) fn get(&self) -> &[u8] {
        &self.bytes[..usize::from(self.length)]
    }
}

fn cut(bytes: &[u8], length_max: usize) -> &[u8] {
    &bytes[..bytes.len().min(length_max)]
}

/// Where the segments of a key end. A separator at its start ends none.
fn segment_ends(key: &[u8]) -> impl DoubleEndedIterator<Item = usize> {
    key.iter().enumerate().skip(1).filter(|(_, byte)| matches!(byte, b'/' | b':')).map(|(at, _)| at + 1)
}

/// The first `depth` segments of a key. A key without segments is cut before its first number: `user17` counts as `user`.
pub(super) fn prefix(key: &[u8], depth: usize) -> &[u8] {
    let key = cut(key, NAME_BYTES_MAX);
    let before_number = || key.iter().skip(1).position(u8::is_ascii_digit).map(|at| at + 1);
    cut(key, segment_ends(key).take(depth).last().or_else(before_number).unwrap_or(key.len()))
}

pub(super) fn parent_of_prefix(prefix: &[u8]) -> Option<&[u8]> {
    segment_ends(prefix).nth_back(1).map(|end| cut(prefix, end))
}

/// The bytes that all keys of a range begin with.
pub(super) fn common_start(range: &KeyRange) -> &[u8] {
    match range {
        KeyRange::Key(key) | KeyRange::Prefix(key) => key,
        KeyRange::From(_) => &[],
        KeyRange::HalfOpen { start, end } => {
            let common = start.iter().zip(end.iter()).take_while(|(a, b)| a == b).count();
            // etcd's clients ask for the prefix `a/` with the end `a0`.
            let ends_prefix = matches!(
                (start.get(common), &end[common..]),
                (Some(byte), [next]) if byte.checked_add(1) == Some(*next)
            );
            cut(start, common + usize::from(ends_prefix))
        }
    }
}

/// How a client is known.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum ClientKind {
    /// By the name of its user.
    User,
    /// By the common name in its certificate, if it is no user.
    Certificate,
    /// By its host, if it has neither.
    #[default]
    Address,
}

impl fmt::Display for ClientKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::User => "user",
            Self::Certificate => "certificate",
            Self::Address => "address",
        })
    }
}

/// The name of a client's connection from `address`. Its parent is the client.
pub(super) fn connection(kind: ClientKind, client: &str, address: &str) -> Name {
    let client = Name::new(&[kind as u8]).and(cut(client.as_bytes(), CLIENT_BYTES_MAX));
    client.and(&[BEFORE_ADDRESS]).and(address.as_bytes())
}

pub(super) fn parent_of_connection(name: &[u8]) -> Option<&[u8]> {
    name.iter().position(|byte| *byte == BEFORE_ADDRESS).map(|at| cut(name, at))
}

/// The kind, the client and the address in the name of a connection. That of a client has no address.
pub(super) fn parts_of_connection(name: &[u8]) -> (ClientKind, String, String) {
    let mut kinds = [ClientKind::User, ClientKind::Certificate].into_iter();
    let kind = kinds.find(|kind| name.first() == Some(&(*kind as u8))).unwrap_or_default();
    let mut parts = name.get(1..).unwrap_or_default().split(|byte| *byte == BEFORE_ADDRESS);
    let mut next = || String::from_utf8_lossy(parts.next().unwrap_or_default()).into_owned();
    (kind, next(), next())
}

/// An address without its port.
pub(super) fn host(address: &str) -> &str {
    address.rsplit_once(':').filter(|(_, port)| port.parse::<u16>().is_ok()).map_or(address, |(host, _)| host)
}
