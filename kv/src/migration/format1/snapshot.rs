//! Reads the state in a snapshot or a backup.
//!
//! ```text
//! "rkvS"  format: u32 = 1
//! length: u32  metadata
//! count: u64  { id: u64  length: u32  session }*
//! { 1  length: u32  key  mod: u64  create: u64  version: u64  live: u8  [ length: u32  value ] }*
//! 0  rows: u64  crc32c: u32
//! ```
//!
//! Numbers are little-endian. Rows are sorted by key, and the newest version of a key comes first.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::io::{self, Read};

use bytes::Bytes;
use raft::core::LogId;
use serde::Deserialize;

use super::execute::{KEY_BYTES_MAX, is_valid_key};
use super::sessions::Session;
use super::{Version, command};

const BEGINNING: [u8; 8] = *b"rkvS\x01\0\0\0";

/// Reads the first bytes of a state, and returns whether it has this format. If so, [`Reader::open`] continues.
pub(in crate::migration) fn is_format_1(state: &mut dyn Read) -> io::Result<bool> {
    let mut beginning = [0; BEGINNING.len()];
    state.read_exact(&mut beginning)?;
    Ok(beginning == BEGINNING)
}

#[derive(Deserialize)]
struct Meta {
    term: u64,
    index: u64,
    /// Always false: the header of the file holds the configuration.
    _has_configuration: bool,
    cluster_time_ms: u64,
    revision: u64,
    compacted: u64,
    state_hash: u64,
}

/// The part before the rows.
pub(in crate::migration) struct Head {
    pub(in crate::migration) last: LogId,
    pub(in crate::migration) cluster_time_ms: u64,
    pub(in crate::migration) revision: u64,
    pub(in crate::migration) compacted: u64,
    pub(in crate::migration) state_hash: u64,
    pub(in crate::migration) sessions: BTreeMap<u64, Session>,
}

/// Reads and verifies the rows.
pub(in crate::migration) struct Reader<R> {
    from: R,
    crc: u32,
    rows: u64,
    last: Option<(Bytes, Reverse<u64>)>,
    revision: u64,
}

fn damaged(what: impl Into<String>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, what.into())
}

impl<R: Read> Reader<R> {
    /// Reads the head of a state at the entry `last`, after [`is_format_1`].
    pub(in crate::migration) fn open(from: R, last: LogId) -> io::Result<(Head, Self)> {
        let mut reader = Self { from, crc: crc32c::crc32c(&BEGINNING), rows: 0, last: None, revision: 0 };
        let meta = command::decode(&reader.sized(u32::MAX)?).filter(|it: &Meta| it.compacted <= it.revision);
        let Some(Meta { term, index, cluster_time_ms, revision, compacted, state_hash, .. }) = meta else {
            return Err(damaged("the state's metadata is malformed"));
        };
        let found = LogId::new(term, index);
        if found != last {
            return Err(damaged(format!("its header names entry {last}, but its state is at {found}")));
        }
        let mut sessions = BTreeMap::new();
        for _ in 0..reader.number()? {
            let (id, session) = (reader.number()?, Session::decode(&reader.sized(u32::MAX)?));
            sessions.insert(id, session.ok_or_else(|| damaged(format!("session {id} is malformed")))?);
        }
        reader.revision = revision;
        Ok((Head { last, cluster_time_ms, revision, compacted, state_hash, sessions }, reader))
    }

    /// The next key and version; `None` at the end, after the checksum was verified.
    pub(in crate::migration) fn next_row(&mut self) -> io::Result<Option<(Bytes, Version<Bytes>)>> {
        if !self.flag()? {
            return self.end().map(|()| None);
        }
        let key = self.sized(KEY_BYTES_MAX as u32)?;
        let (mod_revision, create_revision, version) = (self.number()?, self.number()?, self.number()?);
        let value = if self.flag()? { Some(self.sized(u32::MAX)?) } else { None };
        let position = Some((key.clone(), Reverse(mod_revision)));
        self.rows += 1;
        let is_valid = is_valid_key(&key)
            && (1..=self.revision).contains(&mod_revision)
            && create_revision.max(version) <= mod_revision
            && value.is_some() == (version > 0)
            && self.last < position;
        if !is_valid {
            return Err(damaged(format!("row {} is out of order or invalid", self.rows)));
        }
        self.last = position;
        Ok(Some((key, Version { mod_revision, create_revision, version, value })))
    }

    fn end(&mut self) -> io::Result<()> {
        let (rows, crc) = (self.number()?, self.crc);
        if rows != self.rows || u32::from_le_bytes(self.array()?) != crc {
            return Err(damaged("checksum mismatch"));
        }
        if self.from.read(&mut [0])? > 0 { Err(damaged("there is data after its end")) } else { Ok(()) }
    }

    fn array<const N: usize>(&mut self) -> io::Result<[u8; N]> {
        let mut bytes = [0; N];
        self.from.read_exact(&mut bytes)?;
        self.crc = crc32c::crc32c_append(self.crc, &bytes);
        Ok(bytes)
    }

    fn flag(&mut self) -> io::Result<bool> {
        match self.array()? {
            [flag @ (0 | 1)] => Ok(flag == 1),
            [other] => Err(damaged(format!("an unknown record kind {other} after {} rows", self.rows))),
        }
    }

    fn number(&mut self) -> io::Result<u64> {
        self.array().map(u64::from_le_bytes)
    }

    fn sized(&mut self, max: u32) -> io::Result<Bytes> {
        let length = u32::from_le_bytes(self.array()?);
        if length > max {
            return Err(damaged(format!("a record has {length} bytes; the limit is {max}")));
        }
        // A larger buffer grows as bytes arrive, so that a damaged length does not allocate memory.
        let mut bytes = Vec::with_capacity((length as usize).min(64 << 10));
        if (&mut self.from).take(length.into()).read_to_end(&mut bytes)? != length as usize {
            return Err(damaged("it ends early"));
        }
        self.crc = crc32c::crc32c_append(self.crc, &bytes);
        Ok(bytes.into())
    }
}
