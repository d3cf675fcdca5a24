//! The format of the state in a snapshot.
//!
//! ```text
//! "rkvS"  format: u32
//! length: u32  metadata                       applied position, revisions, cluster time, hash
//! count: u64  { id: u64  length: u32  session }*
//! count: u64  { id: u64  time to live: u64 }*       leases; from format 6 on each with its checkpoint: u64, or 0
//! length: u32  users and roles
//! { 1  first revision: u64  first order: u32  length: u32  block
//! | 2  length: u32  table  value file }*             only in formats 7 and 9
//! 0  blocks: u64  crc32c: u32
//! ```
//!
//! Numbers are little-endian. The [blocks](crate::store::block) hold the versions in the order in which they were
//! written, and only the readable ones: those from the compaction revision on, and the newest one before it of each key
//! that exists there. So equal states give equal bytes, no matter how much compacted history each store has removed.
//!
//! That does not hold for formats 7 and 9, which a node writes if it has [value files](crate::store::values). It links them, with the
//! compacted values that they still have. Each comes before the rows that it covers. It has its own checksum, so the one at the
//! end leaves it out.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind, Read, Write};
use std::ops::{ControlFlow, RangeInclusive};
use std::sync::Arc;

use bytes::Bytes;
use raft::snapshot::SnapshotWriter;
use raft::state_machine::{SnapshotJob, StateMachineError};

use super::leases::StoredLeases;
use super::meta::{Chain, Meta};
use super::sessions::Session;
use super::view::{Pinned, Published};
use crate::auth::Auth;
use crate::command::{LeaseId, Revision, SessionId};
use crate::limits::KEY_BYTES_MAX;
use crate::store::block::{Block, BlockBuilder};
use crate::store::blocks::ValueReader;
use crate::store::row::{Position, RowRef};
use crate::store::rows::StoredLease;
use crate::store::values::{Content, FileList, Table, ValueFile};
use crate::store::versions::Versions;
use crate::store::{StoreError, rows};
use crate::version::{ClusterVersion, WrittenEarlier, written_later};

const MAGIC: &[u8; 4] = b"rkvS";
/// The format at cluster version 2.
const FORMAT: u32 = 4;
/// The format at cluster version 3. Only the metadata differs.
const FORMAT_WITH_VERSION: u32 = 5;
/// The format at cluster version 3, while a lease has a checkpoint.
const FORMAT_WITH_CHECKPOINTS: u32 = 6;
/// The format at cluster version 3, with value files.
const FORMAT_WITH_FILES: u32 = 7;
/// The formats from cluster version 4 on, laid out like 6 and 7. Release 0.2.0 looks only at this number before it changes files.
const FORMAT_V4: u32 = 8;
const FORMAT_V4_WITH_FILES: u32 = 9;
const BLOCK: u8 = 1;
const FILE: u8 = 2;
const END: u8 = 0;
/// The same on every node, whatever the size of the blocks in its store. Such a block fits into one row of sled.
const BLOCK_BYTES_MAX: usize = (6 << 10) - rows::BLOCK_KEY_BYTES;
const LINKS_PER_STEP: usize = 4;
const BUFFER_BYTES: usize = 64 << 10;
/// The maximum size of the metadata, and of one session. Protects against allocating a damaged length.
const HEAD_BYTES_MAX: u32 = 64 << 20;

/// Returns a hash over every readable version, every lease, and all users and roles.
pub(crate) fn audit(versions: &Versions, published: &Published) -> Result<u64, StoreError> {
    let mut auth = Chain::default();
    auth.bytes(&published.auth.encode());
    Ok(hash(versions, published.compacted, published.revision)? ^ published.leases ^ auth.0)
}

/// Returns a hash over every version that can be read from revision `compacted` up to `revision`.
pub(crate) fn hash(versions: &Versions, compacted: Revision, revision: Revision) -> Result<u64, StoreError> {
    let mut hash = Chain::default();
    hash.word(compacted);
    hash.word(revision);
    let mut values = ValueReader::new(&versions.blocks);
    let visited = versions.visit_rows(&mut Position::default(), revision, |row| {
        if versions.index.is_readable(row.key, &row.stamp, compacted) {
            values.with_value(row, |row| hash.row(row))?;
        }
        Ok(ControlFlow::Continue(()))
    });
    visited.map(|_| hash.0)
}

/// The state at one log entry, from which a snapshot is written.
pub(crate) struct SnapshotOfState {
    pub(crate) meta: Meta,
    pub(crate) sessions: BTreeMap<SessionId, Arc<Session>>,
    pub(crate) leases: StoredLeases,
    pub(crate) auth: Arc<Auth>,
    pub(crate) pinned: Pinned,
    /// The value files to link. The cleanup may replace those of the store meanwhile.
    pub(crate) files: FileList,
    pub(crate) step_bytes: usize,
    /// The stream, and the position of the last row that was written to it or left out.
    pub(crate) begun: Option<(StateWriter, Position)>,
}

impl SnapshotJob for SnapshotOfState {
    fn step(&mut self, out: &mut dyn Write) -> Result<ControlFlow<()>, StateMachineError> {
        let files = FileList::default();
        Ok(self.write(out, &files, |_, _| Ok(()))?)
    }

    fn step_linking(&mut self, out: &mut SnapshotWriter) -> Result<ControlFlow<()>, StateMachineError> {
        let files = self.files.clone();
        if self.begun.is_none() {
            expect_no_damage(&files)?;
        }
        let blocks = Arc::clone(&self.pinned.versions.blocks);
        let next = self.write(out, &files, |out, file| {
            let Err(error) = out.link(&file.path(), file.table.bytes(), file.table.crc()) else {
                return Ok(());
            };
            if error.is_damage() {
                file.verify(&mut blocks.rows());
                file.suspect_others();
            }
            Err(StoreError::io("write a snapshot", error.into()))
        })?;
        // A file may have been damaged since it was linked. Its repair makes a new file, which this snapshot does not have.
        if next.is_break() {
            expect_no_damage(&files)?;
        }
        Ok(next)
    }
}

/// Makes the node try again later if one of the files is known to be damaged.
fn expect_no_damage(files: &FileList) -> Result<(), StoreError> {
    let is_damaged = |file: &&Arc<ValueFile>| file.is_damaged() && !raft::mutant!("snap-before-repair");
    let Some(file) = files.iter().find(is_damaged) else { return Ok(()) };
    let cause =
        io::Error::new(ErrorKind::WouldBlock, format!("{} has a damaged value", file.path().display()));
    Err(StoreError::io("write a snapshot", cause))
}

impl SnapshotOfState {
    /// Writes the next part of the state. `link` adds one of `files` to it. Other values are written into their rows.
    fn write<W: Write + ?Sized>(
        &mut self,
        mut out: &mut W,
        files: &FileList,
        link: impl Fn(&mut W, &ValueFile) -> Result<(), StoreError>,
    ) -> Result<ControlFlow<()>, StoreError> {
        let (mut stream, mut at) = match self.begun.take() {
            Some(begun) => begun,
            None => {
                let nothing = BTreeMap::new();
                let sessions = if raft::mutant!("snap-sessions") { &nothing } else { &self.sessions };
                if raft::mutant!("snap-version") {
                    self.meta.version = ClusterVersion::OLDEST;
                }
                let head = (&self.meta, sessions, &self.leases, &*self.auth);
                let begun = StateWriter::begin_with(&mut out, head, !files.is_empty())?;
                (begun, Position::default())
            }
        };
        let (versions, compacted) = (&self.pinned.versions, self.meta.compacted);
        let (mut bytes, mut values) = (0, ValueReader::new(&versions.blocks));
        let visited = versions.visit_rows(&mut at, self.meta.revision, |row| {
            if versions.index.is_readable(row.key, &row.stamp, compacted) {
                let position = row.stamp.position();
                let file = files.covering(position, position);
                if let Some(file) = file.filter(|file| stream.file.replace(file.number) != Some(file.number))
                {
                    stream.announce_file(&mut out, &file.table)?;
                    link(out, file)?;
                    bytes += self.step_bytes / raft::drawn!(LINKS_PER_STEP);
                }
                if file.is_some_and(|file| file.table.find(position).is_some()) {
                    stream.row(&mut out, RowRef { value: &row.checksum(), ..row })?;
                } else {
                    bytes += row.stamp.value_bytes as usize - row.value.len();
                    values.with_value(row, |row| stream.row(&mut out, row))??;
                }
            }
            bytes += row.key.len() + row.value.len();
            Ok(if bytes < self.step_bytes { ControlFlow::Continue(()) } else { ControlFlow::Break(()) })
        })?;
        if visited.is_continue() {
            stream.end(&mut out)?;
            return Ok(ControlFlow::Break(()));
        }
        self.begun = Some((stream, at));
        Ok(ControlFlow::Continue(()))
    }
}

/// Writes the state to a stream. Call [`begin`](Self::begin), then [`row`](Self::row) for each row, then
/// [`end`](Self::end), always with the same `out`.
pub(crate) struct StateWriter {
    /// Collects bytes, so that they are written in large pieces.
    buffer: Vec<u8>,
    crc: u32,
    builder: BlockBuilder,
    blocks: u64,
    /// The number of the last value file.
    file: Option<u64>,
}

impl StateWriter {
    pub(crate) fn begin(
        out: &mut dyn Write,
        meta: &Meta,
        sessions: &BTreeMap<SessionId, Arc<Session>>,
        leases: &StoredLeases,
        auth: &Auth,
    ) -> Result<Self, StoreError> {
        Self::begin_with(out, (meta, sessions, leases, auth), false)
    }

    pub(crate) fn begin_with(
        out: &mut dyn Write,
        (meta, sessions, leases, auth): (&Meta, &BTreeMap<SessionId, Arc<Session>>, &StoredLeases, &Auth),
        has_files: bool,
    ) -> Result<Self, StoreError> {
        let (buffer, builder) = (Vec::with_capacity(2 * BUFFER_BYTES), BlockBuilder::new(BLOCK_BYTES_MAX));
        let mut stream = Self { buffer, crc: 0, builder, blocks: 0, file: None };
        stream.put(out, MAGIC)?;
        let format = match leases.values().any(|lease| lease.checkpoint_ms.is_some()) {
            _ if has_files && meta.version >= ClusterVersion::V4 => FORMAT_V4_WITH_FILES,
            _ if has_files => FORMAT_WITH_FILES,
            true if meta.version < ClusterVersion::V4 => FORMAT_WITH_CHECKPOINTS,
            _ => *formats_at(meta.version).start(),
        };
        stream.put(out, &format.to_le_bytes())?;
        // The header of the snapshot file holds the configuration. Leaving it out here makes the states of two nodes
        // equal, whether they got the configuration from an entry, from a snapshot, or when the cluster formed.
        stream.put_sized(out, &Meta { configuration: None, ..meta.clone() }.encode())?;
        stream.put(out, &(sessions.len() as u64).to_le_bytes())?;
        for (id, session) in sessions {
            stream.put(out, &id.0.to_le_bytes())?;
            stream.put_sized(out, &session.encode())?;
        }
        stream.put(out, &(leases.len() as u64).to_le_bytes())?;
        for (id, lease) in leases {
            stream.put(out, &id.get().to_le_bytes())?;
            stream.put(out, &lease.ttl_ms.to_le_bytes())?;
            if format >= FORMAT_WITH_CHECKPOINTS {
                let checkpoint_ms = lease.checkpoint_ms.filter(|_| !raft::mutant!("ttl-snapshot"));
                stream.put(out, &checkpoint_ms.unwrap_or(0).to_le_bytes())?;
            }
        }
        stream.put_sized(out, &auth.encode())?;
        Ok(stream)
    }

    /// Writes the next row. Rows must come in order.
    pub(crate) fn row(&mut self, out: &mut dyn Write, row: RowRef<'_>) -> Result<(), StoreError> {
        self.builder.push(row).map_or(Ok(()), |full| self.block(out, &full))
    }

    /// Writes all that comes before the content of a value file.
    pub(crate) fn announce_file(&mut self, out: &mut dyn Write, table: &Table) -> Result<(), StoreError> {
        if let Some(last) = self.builder.finish() {
            self.block(out, &last)?;
        }
        self.put(out, &[FILE])?;
        self.put_sized(out, &table.encode())?;
        self.pass_on(out)
    }

    fn block(&mut self, out: &mut dyn Write, block: &Block) -> Result<(), StoreError> {
        self.blocks += 1;
        self.put(out, &[BLOCK])?;
        self.put(out, &block.first.revision.to_le_bytes())?;
        self.put(out, &block.first.order.to_le_bytes())?;
        self.put_sized(out, &block.bytes)
    }

    pub(crate) fn end(mut self, out: &mut dyn Write) -> Result<(), StoreError> {
        if let Some(last) = self.builder.finish() {
            self.block(out, &last)?;
        }
        self.put(out, &[END])?;
        self.put(out, &self.blocks.to_le_bytes())?;
        self.pass_on(out)?;
        let crc = self.crc;
        self.put(out, &crc.to_le_bytes())?;
        self.pass_on(out)
    }

    fn put(&mut self, out: &mut dyn Write, bytes: &[u8]) -> Result<(), StoreError> {
        self.buffer.extend_from_slice(bytes);
        if self.buffer.len() >= raft::drawn!(BUFFER_BYTES, 40) { self.pass_on(out) } else { Ok(()) }
    }

    fn put_sized(&mut self, out: &mut dyn Write, bytes: &[u8]) -> Result<(), StoreError> {
        let Ok(length) = u32::try_from(bytes.len()) else {
            panic!("a snapshot record of {} bytes is too large", bytes.len())
        };
        self.put(out, &length.to_le_bytes())?;
        self.put(out, bytes)
    }

    fn pass_on(&mut self, out: &mut dyn Write) -> Result<(), StoreError> {
        self.crc = crc32c::crc32c_append(self.crc, &self.buffer);
        out.write_all(&self.buffer).map_err(|e| StoreError::io("write a snapshot", e))?;
        self.buffer.clear();
        Ok(())
    }
}

/// Reads the state from a stream, and verifies it. Call [`open`](Self::open), then [`next_part`](Self::next_part)
/// until it returns `None`, always with the same `from`.
pub(crate) struct StateReader {
    crc: u32,
    blocks: u64,
    last: Position,
    revision: Revision,
    has_files: bool,
    /// The last value file.
    file: Content,
    /// Whether a value file with the wrong checksum is passed on. Each of its records is verified when it is read.
    pub(crate) accepts_damaged_files: bool,
    /// Whether there was such a file.
    pub(crate) has_damaged_files: bool,
}

/// What follows the [`Head`].
pub(crate) enum Part<'a> {
    Block(Block),
    /// It has the separated values of the next blocks.
    File(&'a Content),
}

/// The part of the stream before the rows.
pub(crate) struct Head {
    pub(crate) meta: Meta,
    pub(crate) sessions: BTreeMap<SessionId, Arc<Session>>,
    pub(crate) leases: StoredLeases,
    pub(crate) auth: Arc<Auth>,
}

fn damaged(what: impl Into<String>) -> StoreError {
    StoreError::corrupt("read a snapshot", what)
}

fn formats_at(version: ClusterVersion) -> RangeInclusive<u32> {
    match version {
        ClusterVersion::V2 => FORMAT..=FORMAT,
        ClusterVersion::V3 => FORMAT_WITH_VERSION..=FORMAT_WITH_FILES,
        _ => FORMAT_V4..=FORMAT_V4_WITH_FILES,
    }
}

/// Reads the start of a state, and returns its format. Refuses one that a release with the version `supported` does not write.
pub(super) fn read_format(from: &mut dyn Read, supported: ClusterVersion) -> Result<u32, StoreError> {
    let (mut magic, mut format) = ([0; 4], [0; 4]);
    from.read_exact(&mut magic).map_err(|e| StoreError::io("read a snapshot", e))?;
    if magic != *MAGIC {
        return Err(damaged("it does not hold the state of a key-value store"));
    }
    from.read_exact(&mut format).map_err(|e| StoreError::io("read a snapshot", e))?;
    let format = u32::from_le_bytes(format);
    if (FORMAT..=*formats_at(supported).end()).contains(&format) {
        return Ok(format);
    }
    let what = format!("its state has format {format}");
    Err(if format < FORMAT {
        StoreError::unknown_format("read a snapshot", WrittenEarlier(what))
    } else {
        StoreError::unknown_format("read a snapshot", written_later(what))
    })
}

impl StateReader {
    /// Reads the part before the rows.
    pub(crate) fn open(from: &mut dyn Read) -> Result<(Head, Self), StoreError> {
        Self::open_up_to(ClusterVersion::NEWEST, from)
    }

    /// Does the same, but refuses the state of a later cluster version than `supported`.
    pub(super) fn open_up_to(
        supported: ClusterVersion,
        from: &mut dyn Read,
    ) -> Result<(Head, Self), StoreError> {
        let format = read_format(from, supported)?;
        let crc = crc32c::crc32c_append(crc32c::crc32c(MAGIC), &format.to_le_bytes());
        let mut input = Self {
            crc,
            blocks: 0,
            last: Position::default(),
            revision: 0,
            has_files: matches!(format, FORMAT_WITH_FILES | FORMAT_V4_WITH_FILES),
            file: Content::default(),
            accepts_damaged_files: false,
            has_damaged_files: false,
        };
        let meta = Meta::decode(&input.sized(from, HEAD_BYTES_MAX)?, supported, "read a snapshot")?;
        if !formats_at(meta.version).contains(&format) {
            return Err(damaged(format!(
                "format {format} does not belong to cluster version {}",
                meta.version
            )));
        }
        let mut sessions = BTreeMap::new();
        for _ in 0..u64::from_le_bytes(input.array(from)?) {
            let id = SessionId(u64::from_le_bytes(input.array(from)?));
            let session = Session::decode(&input.sized(from, HEAD_BYTES_MAX)?).map_err(damaged)?;
            if sessions.last_key_value().is_some_and(|(last, _)| *last >= id) {
                return Err(damaged(format!("session {} is out of order", id.0)));
            }
            sessions.insert(id, Arc::new(session));
        }
        let mut leases = StoredLeases::new();
        for _ in 0..input.number(from)? {
            let id = LeaseId::new(input.number(from)?);
            let Some(id) = id.filter(|id| leases.last_key_value().is_none_or(|(last, _)| last < id)) else {
                return Err(damaged("a lease is out of order"));
            };
            let ttl_ms = input.number(from)?;
            let checkpoint_ms = if format >= FORMAT_WITH_CHECKPOINTS { input.number(from)? } else { 0 };
            leases.insert(
                id,
                StoredLease { ttl_ms, checkpoint_ms: (checkpoint_ms > 0).then_some(checkpoint_ms) },
            );
        }
        // There can be any number of users and roles.
        let auth = Auth::decode(&input.sized(from, u32::MAX)?).map_err(damaged)?;
        input.revision = meta.revision;
        Ok((Head { meta, sessions, leases, auth: Arc::new(auth) }, input))
    }

    /// Returns the next part, and passes its rows to `visit`. Returns `None` at the end of the stream, after verifying its
    /// length and checksum.
    pub(crate) fn next_part(
        &mut self,
        from: &mut dyn Read,
        visit: impl FnMut(RowRef<'_>),
    ) -> Result<Option<Part<'_>>, StoreError> {
        match self.array::<1>(from)? {
            [BLOCK] => self.block(from, visit).map(|block| Some(Part::Block(block))),
            [FILE] if self.has_files => self.file(from).map(|file| Some(Part::File(file))),
            [END] => self.end(from).map(|()| None),
            [other] => Err(damaged(format!("an unknown record kind {other} after {} blocks", self.blocks))),
        }
    }

    /// Whether the state has a format with value files.
    pub(super) const fn has_files(&self) -> bool {
        self.has_files
    }

    /// The last value file.
    pub(super) const fn last_file(&self) -> &Content {
        &self.file
    }

    /// Whether `bytes` begin with a whole block or file, or with something that [`next_part`](Self::next_part) refuses.
    pub(super) fn has_next_part(bytes: &[u8]) -> bool {
        fn sized(bytes: &[u8]) -> Option<(&[u8], &[u8])> {
            let (length, rest) = bytes.split_first_chunk()?;
            rest.split_at_checked(u32::from_le_bytes(*length) as usize)
        }
        match bytes.split_first() {
            None | Some((&END, _)) => false,
            Some((&BLOCK, rest)) => rest.get(size_of::<u64>() + size_of::<u32>()..).and_then(sized).is_some(),
            Some((&FILE, rest)) => sized(rest).is_some_and(|(table, records)| {
                !Table::decode(table).is_ok_and(|table| table.bytes() > records.len() as u64)
            }),
            Some(_) => true,
        }
    }

    /// The value of a row in the last block. `None` if it is lost or damaged.
    pub(crate) fn value(&self, block: &Block, row: RowRef<'_>) -> Option<Bytes> {
        if !row.is_separated() {
            return Some(block.bytes.slice_ref(row.value));
        }
        let value = self.file.value(row.stamp.position(), row.stamp.value_bytes)?;
        // A file that does not have its checksum may be another one, with intact records.
        (!self.has_damaged_files || row.is_like(&value) || raft::mutant!("foreign-link-read"))
            .then_some(value)
    }

    fn file(&mut self, from: &mut dyn Read) -> Result<&Content, StoreError> {
        let table = Table::decode(&self.sized(from, HEAD_BYTES_MAX)?)?;
        if table.first() <= self.last.max(self.file.table.last()) || table.last().revision > self.revision {
            return Err(damaged(format!("the value file after block {} is out of order", self.blocks)));
        }
        self.file.records.clear();
        let read = from.take(table.bytes()).read_to_end(&mut self.file.records);
        read.map_err(|e| StoreError::io("read a snapshot", e))?;
        self.file.table = table;
        self.has_damaged_files |= !self.file.is_intact();
        if self.has_damaged_files && !self.accepts_damaged_files {
            return Err(damaged(format!("checksum mismatch in the value file after block {}", self.blocks)));
        }
        Ok(&self.file)
    }

    fn block(&mut self, from: &mut dyn Read, visit: impl FnMut(RowRef<'_>)) -> Result<Block, StoreError> {
        let first = Position { revision: self.number(from)?, order: u32::from_le_bytes(self.array(from)?) };
        let bytes = self.sized(from, u32::MAX)?;
        self.blocks += 1;
        let invalid = || damaged(format!("block {} is out of order or invalid", self.blocks));
        let is_in_order = |block: &Block| block.first > self.last && block.last.revision <= self.revision;
        let block = Block::parse(first, bytes.into()).filter(is_in_order).ok_or_else(invalid)?;
        let has_value =
            |row: &RowRef<'_>| !row.is_separated() || self.file.table.find(row.stamp.position()).is_some();
        let fits = |row: &RowRef<'_>| (1..=KEY_BYTES_MAX).contains(&row.key.len()) && has_value(row);
        let rows = block.rows().filter(|rows| rows.iter().all(fits)).ok_or_else(invalid)?;
        rows.into_iter().for_each(visit);
        self.last = block.last;
        Ok(block)
    }

    fn end(&mut self, from: &mut dyn Read) -> Result<(), StoreError> {
        let blocks = self.number(from)?;
        if blocks != self.blocks {
            return Err(damaged(format!("it has {} blocks instead of {blocks}", self.blocks)));
        }
        let expected = self.crc;
        let crc = u32::from_le_bytes(self.array(from)?);
        if crc != expected {
            return Err(damaged(format!("its checksum is {expected:08x} instead of {crc:08x}")));
        }
        let more = from.read(&mut [0]).map_err(|e| StoreError::io("read a snapshot", e))?;
        if more > 0 { Err(damaged("there is data after its end")) } else { Ok(()) }
    }

    fn array<const N: usize>(&mut self, from: &mut dyn Read) -> Result<[u8; N], StoreError> {
        let mut bytes = [0; N];
        from.read_exact(&mut bytes).map_err(|e| StoreError::io("read a snapshot", e))?;
        self.crc = crc32c::crc32c_append(self.crc, &bytes);
        Ok(bytes)
    }

    fn number(&mut self, from: &mut dyn Read) -> Result<u64, StoreError> {
        self.array(from).map(u64::from_le_bytes)
    }

    fn sized(&mut self, from: &mut dyn Read, max: u32) -> Result<Vec<u8>, StoreError> {
        let length = u32::from_le_bytes(self.array(from)?);
        if length > max {
            return Err(damaged(format!("a record has {length} bytes; the limit is {max}")));
        }
        // A larger buffer grows as bytes arrive, so that a damaged length does not allocate memory.
        let mut bytes = Vec::with_capacity((length as usize).min(BUFFER_BYTES));
        let read = from.take(u64::from(length)).read_to_end(&mut bytes);
        let read = read.map_err(|e| StoreError::io("read a snapshot", e))?;
        if read as u64 != u64::from(length) {
            return Err(damaged("it ends early"));
        }
        self.crc = crc32c::crc32c_append(self.crc, &bytes);
        Ok(bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::row::Stamp;

    /// The store keeps a snapshot's blocks as they are. The next checkpoint would overlap such a block.
    #[test]
    fn a_block_must_not_reach_beyond_the_state() {
        for (last, is_valid) in [(5, true), (6, false)] {
            let mut builder = BlockBuilder::new(BLOCK_BYTES_MAX);
            let stamp = Stamp::deletion(Position { revision: 2, order: 0 });
            builder.push(RowRef { key: b"k", stamp, value: b"" });
            let block = builder.finish().unwrap();
            let mut bytes = block.bytes.to_vec();
            // The lowest byte of the last revision in the header.
            bytes[4] = last;
            let (mut file, meta) = (Vec::new(), Meta { revision: 5, ..Meta::default() });
            let mut writer = StateWriter::begin(
                &mut file,
                &meta,
                &BTreeMap::new(),
                &StoredLeases::new(),
                &Auth::default(),
            )
            .unwrap();
            writer.block(&mut file, &Block { bytes: bytes.into(), ..block }).unwrap();
            writer.end(&mut file).unwrap();
            let from = &mut file.as_slice();
            let (_, mut reader) = StateReader::open(from).unwrap();
            assert_eq!(reader.next_part(from, |_| {}).is_ok(), is_valid, "up to revision {last}");
        }
    }
}
