//! Stores a snapshot from another member without the values that are on this disk already.
//!
//! The old store stays until the new one is durable, and a disk seldom has room for two. But the value at a position is the same on
//! all members, although they divide the values into files differently. So the [state](super::snapshot) is rewritten while it
//! arrives. Where an intact local file covers a row, the snapshot links that file. The other values go into new files. The new
//! store [links](super::install) all of them in turn.
//!
//! The files that an earlier member has set aside in the data directory count as local too.
//!
//! No value is removed or changed here. Each value of a local file that the snapshot uses is compared with the received one, because
//! the file may come from a wrong state.

use std::collections::{BTreeMap, VecDeque};
use std::io::{self, Write};
use std::ops::Bound;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use raft::healing::is_set_aside;
use raft::snapshot::{Import, SnapshotWriter};

use super::options::STEP_BYTES;
use super::snapshot::{Head, Part, StateReader, StateWriter};
use crate::command::Revision;
use crate::store::StoreError;
use crate::store::block::Block;
use crate::store::row::{Position, RowRef, value_checksum};
use crate::store::values::{Content, Table, ValueDir};
use crate::version::ClusterVersion;

/// A snapshot that is being received.
pub(super) struct SnapshotImport {
    supported: ClusterVersion,
    local: LocalFiles,
    /// What has arrived of the next part.
    pending: Vec<u8>,
    stage: Stage,
}

enum Stage {
    /// Waits for the part before the rows. It is parsed again when this much has arrived.
    Head {
        bytes_min: usize,
    },
    /// The state has no value files, or is one that the load will refuse.
    Copy,
    Rows(Box<Rows>),
}

impl SnapshotImport {
    pub(super) fn new(dir: &Arc<ValueDir>, supported: ClusterVersion) -> Self {
        Self {
            supported,
            local: LocalFiles::find(dir),
            pending: Vec::new(),
            stage: Stage::Head { bytes_min: 0 },
        }
    }

    /// Passes on all whole parts. `is_complete`: nothing more will arrive.
    fn advance(&mut self, out: &mut SnapshotWriter, is_complete: bool) -> Result<(), StoreError> {
        if matches!(self.stage, Stage::Head { bytes_min } if is_complete || self.pending.len() >= bytes_min) {
            self.stage = self.read_head(out, is_complete)?;
        }
        let mut rest = self.pending.as_slice();
        match &mut self.stage {
            Stage::Head { .. } => {}
            Stage::Copy => {
                self.local.files.clear();
                out.write_all(std::mem::take(&mut rest)).map_err(failed)?;
            }
            Stage::Rows(rows) => {
                while StateReader::has_next_part(rest) {
                    if let Some(Part::Block(block)) = rows.input.next_part(&mut rest, |_| {})? {
                        rows.write(&block, &mut self.local, out)?;
                    }
                }
            }
        }
        self.pending.drain(..self.pending.len() - rest.len());
        Ok(())
    }

    fn read_head(&mut self, out: &mut SnapshotWriter, is_complete: bool) -> Result<Stage, StoreError> {
        let mut rest = self.pending.as_slice();
        let (Head { meta, sessions, leases, auth }, input) =
            match StateReader::open_up_to(self.supported, &mut rest) {
                Ok((head, input)) if input.has_files() => (head, input),
                Err(_) if rest.is_empty() && !is_complete => {
                    return Ok(Stage::Head { bytes_min: 2 * self.pending.len() });
                }
                _ => return Ok(Stage::Copy),
            };
        self.pending.drain(..self.pending.len() - rest.len());
        let output = StateWriter::begin_with(out, (&meta, &sessions, &leases, &auth), true)?;
        let (revision, file) = (meta.revision, Content::default());
        Ok(Stage::Rows(Box::new(Rows { input, output, revision, file, reused: None })))
    }

    fn end(&mut self, out: &mut SnapshotWriter) -> Result<(), StoreError> {
        self.advance(out, true)?;
        let Stage::Rows(mut rows) = std::mem::replace(&mut self.stage, Stage::Copy) else { return Ok(()) };
        // No whole part is left, so this verifies the end, or fails.
        rows.input.next_part(&mut std::mem::take(&mut self.pending).as_slice(), |_| {})?;
        rows.output.end(out)
    }
}

impl Import for SnapshotImport {
    fn write(&mut self, state: &[u8], out: &mut SnapshotWriter) -> io::Result<()> {
        self.pending.extend_from_slice(state);
        self.advance(out, false).map_err(|error| error.source)
    }

    fn finish(&mut self, out: &mut SnapshotWriter) -> io::Result<()> {
        self.end(out).map_err(|error| error.source)
    }

    fn unwritten_bytes(&self, unread_bytes: u64) -> u64 {
        let reused_bytes = match &self.stage {
            Stage::Rows(rows) if rows.reused.is_some() => rows.file.table.bytes(),
            _ => 0,
        };
        let reusable_bytes: u64 = self.local.files.iter().map(|(_, table)| table.bytes()).sum();
        unread_bytes.saturating_add(self.pending.len() as u64).saturating_sub(reusable_bytes + reused_bytes)
    }
}

fn failed(error: impl Into<io::Error>) -> StoreError {
    StoreError::io("write a snapshot", error.into())
}

/// A value file on this disk.
struct LocalFile {
    dir: Arc<ValueDir>,
    number: u64,
}

/// The value files on this disk that the rows have not reached yet: those of the current store, of lost ones, and of those that
/// were set aside.
struct LocalFiles {
    own: Arc<ValueDir>,
    /// In the order of their positions. They do not overlap.
    files: VecDeque<(LocalFile, Table)>,
}

impl LocalFiles {
    /// Of two files that overlap, the newer one is taken.
    fn find(own: &Arc<ValueDir>) -> Self {
        let mut files: BTreeMap<Position, (LocalFile, Table)> = BTreeMap::new();
        for dir in std::iter::once(Arc::clone(own)).chain(set_aside_beside(own)) {
            for number in dir.table_copies.numbers().into_iter().rev() {
                let Some(table) = dir.table_copies.read(number) else { continue };
                // The sender may have a value that is lost here.
                if !table.holes().is_empty() || raft::mutant!("values-not-reused") {
                    continue;
                }
                let before = files.range(..=table.last()).next_back();
                if before.is_none_or(|(_, (_, other))| other.last() < table.first()) {
                    files.insert(table.first(), (LocalFile { dir: Arc::clone(&dir), number }, table));
                }
            }
        }
        Self { own: Arc::clone(own), files: files.into_values().collect() }
    }

    /// Takes the file that covers a position, if it is intact and ends within a state of this revision.
    fn take(&mut self, position: Position, revision: Revision) -> Option<(LocalFile, Content)> {
        let reached = std::iter::from_fn(|| self.files.pop_front_if(|(_, table)| table.first() <= position));
        let is_usable =
            |(_, table): &(LocalFile, Table)| position <= table.last() && table.last().revision <= revision;
        let (file, table) = reached.last().filter(is_usable)?;
        let content = file.dir.read_whole(file.number, table)?;
        Some((file, content))
    }

    /// Where the next file begins.
    fn next(&self) -> Bound<Position> {
        self.files.front().map_or(Bound::Unbounded, |(_, table)| Bound::Excluded(table.first()))
    }

    /// A file has a wrong value, and the later ones in its folder come from the same state. The next transfer does without them.
    fn distrust(&self, wrong: &LocalFile) -> StoreError {
        raft::sometimes!("snapshot/local-value-differs");
        if Arc::ptr_eq(&wrong.dir, &self.own) {
            let later =
                self.files.iter().map(|(file, _)| file).filter(|file| Arc::ptr_eq(&file.dir, &self.own));
            for file in later.chain([wrong]) {
                if let Err(error) = file.dir.table_copies.remove(file.number) {
                    return failed(error);
                }
            }
        } else {
            // Files that were set aside stay as they are, and may be read-only.
            self.own.distrusts_set_aside.store(true, Ordering::Relaxed);
        }
        let what = format!("{} has another value than the sender", wrong.dir.path_of(wrong.number).display());
        StoreError::corrupt("write a snapshot", what)
    }
}

/// The value folders of the stores that were set aside in the same data directory. One that cannot be read is left out.
fn set_aside_beside(own: &ValueDir) -> Vec<Arc<ValueDir>> {
    if own.distrusts_set_aside.load(Ordering::Relaxed) {
        return Vec::new();
    }
    let (Some(data_dir), Some(store_name)) = (own.store_dir().parent(), own.store_dir().file_name()) else {
        return Vec::new();
    };
    let names = own.disk.list(data_dir).unwrap_or_default();
    let folders = names.iter().filter(|name| is_set_aside(name) && !raft::mutant!("set-aside-not-reused"));
    let open =
        |name| ValueDir::open(own.disk.clone(), &data_dir.join(name).join(store_name), STEP_BYTES).ok();
    folders.filter_map(open).collect()
}

/// Rewrites the rows and value files of a state.
struct Rows {
    input: StateReader,
    output: StateWriter,
    revision: Revision,
    /// The last value file in the output, and where it is if it is a local one.
    file: Content,
    reused: Option<LocalFile>,
}

impl Rows {
    fn write(
        &mut self,
        block: &Block,
        local: &mut LocalFiles,
        out: &mut SnapshotWriter,
    ) -> Result<(), StoreError> {
        for row in block.rows().unwrap_or_default() {
            let position = row.stamp.position();
            if self.file.table.last() < position {
                self.begin_file(row, local, out)?;
            }
            let is_in_file = self.file.table.find(position).is_some();
            if !is_in_file && let Some(value) = self.input.value(block, row) {
                self.output.row(out, RowRef { value: &value, ..row })?;
                continue;
            }
            if let Some(reused) = &self.reused
                && !raft::mutant!("reused-unchecked")
            {
                // If the sender has lost the value, this is its last copy.
                let is_right = |own: Bytes| match self.input.value(block, row) {
                    Some(sent) => own == sent,
                    None => value_checksum(&own) == row.checksum(),
                };
                if !self.file.value(position, row.stamp.value_bytes).is_some_and(is_right) {
                    return Err(local.distrust(reused));
                }
            }
            self.output.row(out, RowRef { value: &row.checksum(), ..row })?;
        }
        Ok(())
    }

    /// Adds the file that covers a row: a local one, or the received values up to the next local one.
    fn begin_file(
        &mut self,
        row: RowRef<'_>,
        local: &mut LocalFiles,
        out: &mut SnapshotWriter,
    ) -> Result<(), StoreError> {
        let position = row.stamp.position();
        (self.reused, self.file) = match local.take(position, self.revision) {
            Some((reused, file)) => (Some(reused), file),
            None if row.is_separated() => {
                (None, self.input.last_file().part((Bound::Included(position), local.next())))
            }
            None => return Ok(()),
        };
        let Content { table, records, .. } = &self.file;
        self.output.announce_file(out, table)?;
        match &self.reused {
            Some(LocalFile { dir, number }) => {
                raft::sometimes!("snapshot/local-file-reused");
                out.link(&dir.path_of(*number), table.bytes(), table.crc()).map_err(failed)
            }
            None => out.write_file(records).map_err(failed),
        }
    }
}
