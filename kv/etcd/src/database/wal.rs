//! Reads etcd's write-ahead log.
//!
//! A file is named `SEQUENCE-INDEX.wal`, after its first entry. It has frames: a length of 8 bytes in little endian, a [`Record`], and
//! padding to a multiple of 8 bytes, whose size is in the length's highest byte. Each record has the CRC-32C of all data up to its own.

use std::collections::BTreeMap;
use std::path::Path;

use bytes::Bytes;
use kv::backup::BackupError;
use prost::Message;
use prost::encoding::{DecodeContext, decode_key};
use raft::disk::{OpenMode, SharedDisk};

use super::reader::{damaged, unreadable};

const METADATA: i64 = 1;
const ENTRY: i64 = 2;
/// Has the checksum at the end of the file before.
const CHECKSUM: i64 = 4;
const SNAPSHOT: i64 = 5;

const SECTOR_BYTES: usize = 512;
/// How many entries of two logs are compared. One is too few: the first of each term is empty.
const COMPARED_ENTRIES: u64 = 64;

#[derive(Message)]
struct Record {
    #[prost(int64, tag = "1")]
    kind: i64,
    #[prost(uint32, tag = "2")]
    crc: u32,
    #[prost(bytes = "bytes", tag = "3")]
    data: Bytes,
}

#[derive(Message)]
struct Metadata {
    #[prost(uint64, tag = "1")]
    member: u64,
    #[prost(uint64, tag = "2")]
    cluster: u64,
}

#[derive(Message)]
struct Snapshot {
    #[prost(uint64, tag = "1")]
    index: u64,
}

/// An entry of etcd's Raft log.
#[derive(Message)]
pub(super) struct Entry {
    /// 0 unless it changes the members.
    #[prost(int32, tag = "1")]
    pub(super) kind: i32,
    #[prost(uint64, tag = "2")]
    term: u64,
    #[prost(uint64, tag = "3")]
    pub(super) index: u64,
    #[prost(bytes = "vec", tag = "4")]
    pub(super) data: Vec<u8>,
}

/// The end of a log.
#[derive(Default)]
pub(super) struct Tail {
    pub(super) cluster: u64,
    pub(super) member: u64,
    /// The term and the index of the last entry.
    pub(super) last: (u64, u64),
    /// The entries that the database lacks. The log may not know yet that they are committed.
    pub(super) entries: Vec<Entry>,
    /// The index up to which the member has taken a snapshot, or received one.
    snapshot: u64,
    crc: u32,
}

/// Reads the log in `dir`, whose entries up to `applied` are in the database.
pub(super) fn read(disk: &SharedDisk, dir: &Path, applied: u64) -> Result<Tail, BackupError> {
    let mut tail = Tail::default();
    let names = tail.add_files(disk, dir, applied, &mut |_| {})?;
    let is_whole = (applied + 1..).zip(&tail.entries).all(|(index, entry)| entry.index == index);
    let ends_early = tail.last.1.max(tail.snapshot) < applied;
    if names.is_empty() || !is_whole || ends_early || tail.snapshot > applied + tail.entries.len() as u64 {
        let why = format!(
            "the log does not continue the database, which ends with entry {applied}; start etcd once, and stop it. If a file of the log is lost, \
             `raftkv snapshot restore --skip-hash-check` takes the database alone"
        );
        return Err(damaged(dir, 0, &why));
    }
    Ok(tail)
}

/// Passes on the entries after `index`, a file at a time. The log may begin later.
pub(super) fn visit_after(
    disk: &SharedDisk,
    dir: &Path,
    index: u64,
    visit: &mut dyn FnMut(&Entry),
) -> Result<(), BackupError> {
    let mut pass_on = |entries: &mut Vec<Entry>| entries.drain(..).for_each(|entry| visit(&entry));
    Tail::default().add_files(disk, dir, index, &mut pass_on).map(drop)
}

/// Whether two logs have the same entries just before `committed`. `None` if they have no index there in common.
pub(super) fn have_same_history(
    disk: &SharedDisk,
    dirs: [&Path; 2],
    committed: u64,
) -> Result<Option<bool>, BackupError> {
    let [ours, theirs] = dirs.map(|dir| {
        let mut entries = BTreeMap::new();
        let mut keep = |entry: &Entry| {
            if entry.index <= committed {
                entries.insert(entry.index, (entry.term, crc32c::crc32c(&entry.data)));
            }
        };
        visit_after(disk, dir, committed.saturating_sub(COMPARED_ENTRIES), &mut keep).map(|()| entries)
    });
    let (ours, theirs) = (ours?, theirs?);
    let matches = ours.iter().filter_map(|(index, entry)| Some(theirs.get(index)? == entry));
    Ok(matches.reduce(|all, one| all && one))
}

pub(super) fn read_file(disk: &SharedDisk, path: &Path) -> Result<Bytes, BackupError> {
    let content = disk.open(path, OpenMode::Read).and_then(|file| {
        let mut content = vec![0; usize::try_from(file.len()?).map_err(std::io::Error::other)?];
        file.read_at(&mut content, 0).map(|_| content)
    });
    content.map(Bytes::from).map_err(|error| unreadable(path, error))
}

impl Tail {
    /// Reads the files that can have entries after `applied`, and calls `after_file` with the entries so far. Returns all names.
    fn add_files(
        &mut self,
        disk: &SharedDisk,
        dir: &Path,
        applied: u64,
        after_file: &mut dyn FnMut(&mut Vec<Entry>),
    ) -> Result<Vec<String>, BackupError> {
        let first_index =
            |name: &str| u64::from_str_radix(name.strip_suffix(".wal")?.split_once('-')?.1, 16).ok();
        let mut names = disk.list(dir).map_err(|error| unreadable(dir, error))?;
        names.retain(|name| first_index(name).is_some());
        names.sort();
        let first = names.iter().rposition(|name| first_index(name) <= Some(applied)).unwrap_or(0);
        for (number, name) in names.iter().enumerate().skip(first) {
            let path = dir.join(name);
            let added = self.add_file(&read_file(disk, &path)?, applied, number + 1 == names.len());
            added.map_err(|(at, why)| damaged(&path, at as u64, why))?;
            after_file(&mut self.entries);
        }
        Ok(names)
    }

    fn add_file(&mut self, file: &Bytes, applied: u64, is_last: bool) -> Result<(), (usize, &'static str)> {
        let mut at = 0;
        while let Some(head) = file
            .get(at..)
            .and_then(<[u8]>::first_chunk)
            .map(|head| u64::from_le_bytes(*head))
            .filter(|it| *it > 0)
        {
            let (start, padding) = (at + 8, if head >> 63 == 1 { (head >> 56) as usize & 7 } else { 0 });
            let end = usize::try_from(head & (u64::MAX >> 8))
                .map_or(usize::MAX, |bytes| start.saturating_add(bytes));
            if head.wrapping_add(padding as u64) % 8 != 0 {
                return Err((at, "a record of the log has a wrong length"));
            }
            let record = file.get(start..end).and_then(|bytes| Record::decode(file.slice_ref(bytes)).ok());
            match record.and_then(|record| self.add(record, applied)) {
                Some(()) => at = end + padding,
                None if first_record(&file[start..])
                    .and_then(|record| self.add(record, applied))
                    .is_some() =>
                {
                    return Err((at, "a record of the log has a wrong length"));
                }
                None if is_last && is_torn(file, start, end.saturating_add(padding)) => break,
                None => return Err((at, "a record of the log has a wrong checksum")),
            }
        }
        Ok(())
    }

    /// `None` if the record is damaged.
    fn add(&mut self, Record { kind, crc, data }: Record, applied: u64) -> Option<()> {
        let expected = match kind {
            CHECKSUM if self.crc == 0 => crc,
            _ => crc32c::crc32c_append(self.crc, &data),
        };
        self.crc = Some(crc).filter(|crc| *crc == expected)?;
        match kind {
            METADATA => {
                Metadata { member: self.member, cluster: self.cluster } = Metadata::decode(data).ok()?
            }
            SNAPSHOT => self.snapshot = self.snapshot.max(Snapshot::decode(data).ok()?.index),
            ENTRY => {
                let entry = Entry::decode(data).ok()?;
                // A later leader has replaced these.
                self.entries.truncate(self.entries.partition_point(|old| old.index < entry.index));
                self.last = (entry.term, entry.index);
                self.entries.extend(Some(entry).filter(|entry| entry.index > applied));
            }
            _ => {}
        }
        Some(())
    }
}

/// The record at the start of these bytes, by the lengths of its own fields.
fn first_record(mut bytes: &[u8]) -> Option<Record> {
    let mut record = Record::default();
    for field in 1..=3 {
        let mut rest = bytes;
        if let Some((_, kind)) = decode_key(&mut rest).ok().filter(|(found, _)| *found == field) {
            record.merge_field(field, kind, &mut rest, DecodeContext::default()).ok()?;
            bytes = rest;
        }
    }
    Some(record).filter(|record| record.kind != 0)
}

/// Whether a record was being written at a crash: the file ends within it, or one of its sectors is still empty.
fn is_torn(file: &[u8], start: usize, end: usize) -> bool {
    let Some(record) = file.get(start..end) else {
        return file.len() - start < 16 << 20 && end - start < 1 << 31;
    };
    let (first, rest) = record.split_at(record.len().min(SECTOR_BYTES - start % SECTOR_BYTES));
    std::iter::once(first).chain(rest.chunks(SECTOR_BYTES)).any(|part| part.iter().all(|byte| *byte == 0))
}

#[cfg(test)]
mod tests {
    use std::ops::RangeInclusive;
    use std::sync::Arc;

    use raft::disk::RealDisk;

    use super::*;

    fn log(indexes: RangeInclusive<u64>, data: &str) -> tempfile::TempDir {
        let dir = tempfile::tempdir().unwrap();
        let name = format!("{:016x}-{:016x}.wal", 0, indexes.start());
        let (mut file, mut crc) = (Vec::new(), 0);
        for index in indexes {
            let data = Entry { kind: 0, term: 2, index, data: data.into() }.encode_to_vec();
            crc = crc32c::crc32c_append(crc, &data);
            let record = Record { kind: ENTRY, crc, data: data.into() }.encode_to_vec();
            let padding = record.len().next_multiple_of(8) - record.len();
            file.extend((record.len() as u64 | (0x80 | padding as u64) << 56).to_le_bytes());
            file.extend(record.into_iter().chain(vec![0; padding]));
        }
        std::fs::write(dir.path().join(name), file).unwrap();
        dir
    }

    #[test]
    fn a_log_from_before_a_restore_has_another_history() {
        let disk: SharedDisk = Arc::new(RealDisk);
        let restored = log(1..=9, "new");
        for (other, expected) in
            [(log(1..=50, "new"), Some(true)), (log(1..=50, "old"), Some(false)), (log(40..=50, "old"), None)]
        {
            assert_eq!(have_same_history(&disk, [other.path(), restored.path()], 9).unwrap(), expected);
        }
    }
}
