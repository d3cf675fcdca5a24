//! Looks for copies of damaged values in the other files of a data directory.
//!
//! Each search restores what it finds and removes it from the list. If it cannot read a place, it marks the values that
//! [may be there](WantedValue::may_be_here).

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, ErrorKind};

use std::path::{Path, PathBuf};

use bytes::Bytes;
use raft::core::{Entry, Index, Payload};
use raft::disk::{Disk, File, OpenMode, SharedDisk};

use crate::command::{Command, CommandBody, Operation, Put, Revision, Txn, TxnOperation, Update};
use crate::follow::{Changes, Step};
use crate::state_machine::KvReader;
use crate::state_machine::compressed::command_of;
use crate::state_machine::repair::WantedValue;
use crate::store::values::{self, FileList, Place, Remains, Table, TableCopies};

/// An entry, and the revision after it. That is 0 if an entry may have several revisions.
pub(super) type Point = (Index, Revision);

/// The point of a member's state. In this order, the entry is not earlier than the revision.
pub(super) fn point_of(reader: &KvReader) -> Point {
    let revision = if reader.has_single_steps() { reader.revision() } else { 0 };
    (reader.applied().index, revision)
}

/// Tries each file in `folders` that may have had the same content as the value's own, which is one of `files`. One has the value if
/// the store has lost only its name of the file, if a snapshot's link is a copy, or if a read that failed works now.
pub(crate) fn from_files(
    wanted: &mut Vec<WantedValue>,
    disk: &dyn Disk,
    files: &FileList,
    folders: &[PathBuf],
) {
    if wanted.is_empty() {
        return;
    }
    let mut by_length = BTreeMap::new();
    let listed: Vec<_> = folders.iter().map(|folder| add_lengths(disk, folder, &mut by_length)).collect();
    // These are truncated, or belong to an earlier store.
    let lengths: BTreeSet<u64> = files.iter().map(|file| file.table.bytes()).collect();
    let strays = by_length.iter().filter(|(length, _)| !lengths.contains(length));
    let strays: Vec<&PathBuf> = strays.flat_map(|(_, paths)| paths).collect();
    wanted.retain_mut(|value| {
        let own = value.file.path();
        let alike = by_length.get(&value.file.table.bytes()).into_iter().flatten();
        value.may_be_here |= listed.iter().any(Result::is_err);
        let bytes = value.file.table.place(value.slot);
        let mut paths = [&own].into_iter().chain(alike).chain(strays.iter().copied());
        let found =
            paths.find(|path| try_place(disk, Place { path: (*path).clone(), bytes: bytes.clone() }, value));
        if let Some(path) = found {
            value.file.note_twin(path, &value.file.table);
        }
        found.is_none()
    });
}

/// Tries the value files of a store directory with the copies of their tables. They have a value at another place than its own file,
/// if the cleanup has rewritten one of the two. They may belong to a lost store. A file that has lost its name may still have one in
/// the folder `links`, also if no snapshot can be read any more.
pub(crate) fn from_tables(wanted: &mut Vec<WantedValue>, disk: &SharedDisk, store_dir: &Path, links: &Path) {
    if wanted.is_empty() {
        return;
    }
    let (copies, mut by_length) = (TableCopies::new(disk.clone(), store_dir), BTreeMap::new());
    if add_lengths(&**disk, links, &mut by_length).is_err() {
        wanted.iter_mut().for_each(|value| value.may_be_here = true);
    }
    for number in copies.numbers() {
        if wanted.is_empty() {
            return;
        }
        let Some(table) = copies.read(number) else { continue };
        let path = store_dir.join(values::FOLDER).join(values::name(number));
        let alike = by_length.get(&table.bytes()).filter(|_| !raft::mutant!("link-without-snapshot"));
        let paths = || [&path].into_iter().chain(alike.into_iter().flatten());
        wanted.retain_mut(|value| !paths().any(|path| from_table(value, &**disk, &table, path)));
    }
}

/// Tries the value file with this table. Returns whether the value is restored.
pub(crate) fn from_table(value: &mut WantedValue, disk: &dyn Disk, table: &Table, path: &Path) -> bool {
    let place = |slot| Place { path: path.to_owned(), bytes: table.place(slot) };
    let is_restored = table.find(value.position()).is_some_and(|slot| try_place(disk, place(slot), value));
    if is_restored {
        value.file.note_twin(path, table);
    }
    is_restored
}

/// Tries the files that were kept in a store directory because they could not be read.
pub(crate) fn from_remains(wanted: &mut Vec<WantedValue>, disk: &SharedDisk, store_dir: &Path) {
    for (position, place) in Remains::new(disk.clone(), store_dir).unreadable() {
        wanted.retain(|value| {
            value.position() != position || !restore_from(&**disk, &place, value).unwrap_or(false)
        });
    }
}

/// Restores the value from a place, or notes that this cannot be read. Returns whether it is restored.
fn try_place(disk: &dyn Disk, place: Place, value: &mut WantedValue) -> bool {
    let restored = restore_from(disk, &place, value);
    let is_kept =
        value.search.is_some_and(|it| it.has_kept_unreadable) || raft::mutant!("unreadable-value-lost");
    if restored.is_err() && !is_kept && !value.unreadable.contains(&place) {
        value.may_be_here = true;
        value.unreadable.push(place);
    }
    restored.unwrap_or(false)
}

/// Adds all files in a folder. Fails if one is left out.
fn add_lengths(
    disk: &dyn Disk,
    folder: &Path,
    by_length: &mut BTreeMap<u64, Vec<PathBuf>>,
) -> io::Result<()> {
    let names = if disk.exists(folder)? { disk.list(folder)? } else { Vec::new() };
    let add = |name: &String| {
        let path = folder.join(name);
        if let Some(file) = open(disk, &path)? {
            by_length.entry(file.len()?).or_default().push(path);
        }
        Ok(())
    };
    names.iter().map(add).fold(Ok(()), Result::and)
}

fn open(disk: &dyn Disk, path: &Path) -> io::Result<Option<Box<dyn File>>> {
    match disk.open(path, OpenMode::Read) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        file => file.map(Some),
    }
}

/// Restores the value if its record is in this place. Returns whether it is.
fn restore_from(disk: &dyn Disk, place: &Place, value: &WantedValue) -> io::Result<bool> {
    let Some(file) = open(disk, &place.path)? else { return Ok(false) };
    let mut bytes = vec![0; place.bytes.len().min(file.len()? as usize)];
    file.read_at(&mut bytes, place.bytes.start as u64)?;
    Ok(value.restore_record(bytes.into()))
}

/// Looks through a log for the puts that wrote the values. `state` is any later entry, with the revision after it, or with 0 if
/// an entry may have several revisions.
///
/// An entry does not say which revision it made. So a put counts if it has the value's key, length and checksum, and comes early
/// enough. If several different ones do, or the value ends with its own checksum, none is taken.
pub(crate) fn from_log<E>(
    wanted: &mut Vec<WantedValue>,
    (index, revision): (Index, Revision),
    batches: impl Iterator<Item = Result<Vec<Entry>, E>>,
) {
    // Each entry raises the revision by one at most.
    let latest =
        |value: &WantedValue| index.0.saturating_sub(revision.saturating_sub(value.position().revision));
    let Some(end) = wanted.iter().map(latest).max().filter(|_| !raft::mutant!("log-not-searched")) else {
        return;
    };
    let mut by_key: BTreeMap<&[u8], Vec<&WantedValue>> = BTreeMap::new();
    wanted.iter().for_each(|value| by_key.entry(&value.row.key).or_default().push(value));
    let (mut found, mut is_whole) = (BTreeMap::<_, BTreeSet<Bytes>>::new(), true);
    for entries in batches {
        let Ok(entries) = entries else {
            is_whole = false;
            break;
        };
        for entry in &entries {
            for put in puts(entry) {
                let of_key = by_key.get(&*put.key).into_iter().flatten();
                for value in of_key.filter(|it| entry.index.0 <= latest(it) && it.row.is_like(&put.value)) {
                    found.entry(value.position()).or_default().insert(Bytes::copy_from_slice(&put.value));
                }
            }
        }
        if entries.last().is_none_or(|last| last.index.0 >= end) {
            break;
        }
    }
    wanted.retain_mut(|value| {
        value.may_be_here |= !is_whole;
        let only = found.get(&value.position()).filter(|all| all.len() == 1).and_then(BTreeSet::first);
        !only.is_some_and(|only| value.has_telling_checksum() && value.restore(only))
    });
}

/// All puts that an entry may have carried out.
fn puts(entry: &Entry) -> Vec<Put> {
    let Payload::Command(payload) = &entry.payload else { return Vec::new() };
    if let Some(Step::Copy(batch)) = Step::decode(payload) {
        return batch
            .revisions
            .iter()
            .flat_map(Changes::puts)
            .map(|kv| Put::new(kv.key.clone(), kv.value.clone()))
            .collect();
    }
    let Some(Command { body: CommandBody::Operate { operation, .. }, .. }) = command_of(payload) else {
        return Vec::new();
    };
    match operation {
        Operation::Put(put) | Operation::Update(Update { put, .. }) => vec![put],
        Operation::Txn(txn) => puts_of(txn),
        _ => Vec::new(),
    }
}

fn puts_of(txn: Txn) -> Vec<Put> {
    let of_step = |step| match step {
        TxnOperation::Put(put) | TxnOperation::Update(Update { put, .. }) => vec![put],
        TxnOperation::Txn(txn) => puts_of(*txn),
        TxnOperation::DeleteRange(_) | TxnOperation::Range(_) => Vec::new(),
    };
    txn.success.into_iter().chain(txn.failure).flat_map(of_step).collect()
}
