//! The identity file: which member of which cluster a data directory belongs to.
//!
//! `<data-dir>/identity` is written at the first start, before anything else in the directory, and again when the
//! cluster is formed. It contains the member's id, its *incarnation* and, later, the cluster's record.
//!
//! The incarnation is a random number that identifies the disk, and with it the votes and acknowledged entries on it. A
//! wiped or replaced disk gets a new incarnation, and the cluster refuses it under the old id. Otherwise a voter that
//! forgot its vote could vote twice, and one that forgot its entries could help elect a leader without them (rule 15).
//!
//! The file is replaced atomically: written under another name, synced, renamed, and the directory synced. A CRC32C
//! covers all of it. Damage is an error. Treating it as missing would turn a flipped bit into a wiped disk.
//!
//! `identity.copy` has the same bytes, and each start repairs either file from the other. Release 0.2.0 ignores the copy, so it may
//! be out of date. An intact `identity` therefore always wins, and the copy counts only if the rest of the directory confirms it.
//!
//! ```text
//! "raftkvid"   8 bytes
//! u32 LE       format version, 1
//! body         postcard
//! u32 LE       CRC32C of everything before it; the last field in every format version
//! ```

#![cfg_attr(not(test), warn(clippy::unwrap_used, clippy::expect_used, clippy::indexing_slicing))]

use std::collections::BTreeMap;
use std::fmt;
use std::io;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use crate::core::{Configuration, Member, NodeId, SplitMix64};
use crate::datadir;
use crate::disk::{Disk, OpenMode, is_damage, read_despite_damage};
use crate::history::{HISTORY_COPY_FILE, HISTORY_FILE};
use crate::snapshot::Origin;
use crate::wal::{self, WalIdentity};

/// The file's name in the data directory.
pub const IDENTITY_FILE: &str = datadir::IDENTITY;

/// The name of its copy.
pub const COPY_FILE: &str = datadir::IDENTITY_COPY;

const MAGIC: &[u8; 8] = b"raftkvid";
const FORMAT: u32 = 1;

/// Much more than a record with thousands of members needs.
const FILE_BYTES_MAX: u64 = 1 << 20;

/// Identifies a cluster: its id, and the members that formed it. One node creates it, all members store the same one,
/// and it never changes. Later membership changes are in the log. New members get this record too, because every node's
/// configuration starts from it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterRecord {
    /// The cluster's id.
    pub cluster: u128,
    /// The members that formed the cluster, with their disks, addresses and contexts at that time.
    pub members: BTreeMap<NodeId, Member>,
    /// The backup that the cluster was restored from, if any. All of `members` had it on their disks.
    pub origin: Option<Origin>,
}

impl ClusterRecord {
    /// The cluster's first configuration.
    #[must_use]
    pub fn configuration(&self) -> Configuration {
        Configuration {
            nodes: self.members.clone(),
            ..Configuration::of_voters(self.members.keys().copied())
        }
    }

    /// Whether release 0.4.0 or a later one has initialised the disks of all founders.
    pub(crate) fn is_formed_by_0_4(&self) -> bool {
        self.members.values().all(|founder| is_from_0_4(founder.incarnation))
    }
}

/// The identity of this node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Identity {
    /// This member.
    pub member: NodeId,
    /// Identifies this member's disk.
    pub incarnation: u64,
    /// The cluster; `None` until it is formed. A node without it never votes.
    pub cluster: Option<ClusterRecord>,
    /// Whether the log was created. If it is missing after that, it was lost. The node sets this, durably, before it
    /// writes any vote or entry.
    pub log_created: bool,
}

/// A cluster id, formatted for messages.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct ClusterId(pub u128);

impl fmt::Display for ClusterId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", self.0)
    }
}

/// The identity cannot be used. Each message says what to do.
#[derive(Debug, thiserror::Error)]
pub enum IdentityError {
    /// The disk failed.
    #[error("identity file {}: {source}", path.display())]
    Io {
        /// The file, or its directory.
        path: PathBuf,
        /// The cause.
        #[source]
        source: io::Error,
    },
    /// The content of the file is damaged.
    #[error(
        "identity file {} is damaged ({what}), and has no usable copy: restore it from a backup of this directory; if there \
         is none, keep the directory, remove the member from the cluster and add a new one with another directory",
        path.display()
    )]
    Damaged {
        /// The file.
        path: PathBuf,
        /// What is wrong with it.
        what: &'static str,
    },
    /// Another version of this program wrote the file.
    #[error("identity file {} {}", path.display(), crate::release::unknown_format(*found, FORMAT))]
    Format {
        /// The file.
        path: PathBuf,
        /// The version in it.
        found: u32,
    },
    /// The directory contains data, or a file of a member that has run, but no identity.
    #[error("{} {}", dir.display(), without_identity(directory))]
    Missing {
        /// The data directory.
        dir: PathBuf,
        /// What it contains.
        directory: &'static str,
    },
    /// The directory belongs to another member.
    #[error(
        "data directory {} belongs to member {found}, but this node is configured as {expected}: correct the id, or \
         give each node its own directory",
        dir.display()
    )]
    OtherMember {
        /// The data directory.
        dir: PathBuf,
        /// The member in the identity file.
        found: NodeId,
        /// This node's configured id.
        expected: NodeId,
    },
    /// The directory belongs to another cluster.
    #[error(
        "data directory {} belongs to cluster {}, not to {}: use the data directory of this cluster's member, or an \
         empty one",
        dir.display(), ClusterId(*found), ClusterId(*expected)
    )]
    OtherCluster {
        /// The data directory.
        dir: PathBuf,
        /// The cluster it belongs to.
        found: u128,
        /// The cluster that was expected.
        expected: u128,
    },
}

fn without_identity(name: &str) -> String {
    let advice = "or use an empty directory for a new node";
    if datadir::DATA_FOLDERS.contains(&name) {
        format!("contains {name}/ but no identity file: restore {IDENTITY_FILE} from a backup, {advice}")
    } else {
        format!(
            "contains the file {name} of a member that has run, but no identity file and no data: put its other files back, {advice}"
        )
    }
}

/// The last three bytes of each incarnation that release 0.4.0 or a later one draws. Earlier releases draw all bits.
///
/// The record of a cluster cannot get a new field, and has each founder's incarnation. So this tag lets every member know for good
/// which founders were new, without reaching them again.
const RELEASE_TAG: u64 = u64::from_be_bytes(*b"\0\0\0\0\0r04");
const RELEASE_TAG_MASK: u64 = 0xff_ffff;

/// The incarnation of an empty disk. `seed` must be random.
pub(crate) fn new_incarnation(seed: u64) -> u64 {
    (SplitMix64::new(seed).next_u64() & !RELEASE_TAG_MASK) | RELEASE_TAG
}

/// Whether release 0.4.0 or a later one has initialised this disk. One in 16 million older disks is mistaken for that.
pub(crate) const fn is_from_0_4(incarnation: u64) -> bool {
    incarnation & RELEASE_TAG_MASK == RELEASE_TAG
}

/// Reads the identity in `dir`, or creates a new one, durably. Repairs its two files. Creates the directory if necessary. The caller must lock
/// it if others could use it at the same time.
///
/// New incarnations are derived from `seed`, which must be different at every start. Otherwise a wiped disk would get
/// the incarnation of the old one.
///
/// # Errors
/// The directory belongs to another member, contains data without an identity, or the file cannot be read.
pub fn open(disk: &dyn Disk, dir: &Path, member: NodeId, seed: u64) -> Result<Identity, IdentityError> {
    disk.create_dir_all(dir).map_err(|source| IdentityError::Io { path: dir.to_owned(), source })?;
    if let Some(identity) = load(disk, dir)? {
        if identity.member != member {
            return Err(IdentityError::OtherMember {
                dir: dir.to_owned(),
                found: identity.member,
                expected: member,
            });
        }
        repair(disk, dir, &identity)?;
        // After a crash, a renamed file may be visible but not durable yet. From here on, other code relies on it.
        sync_dir(disk, dir)?;
        return Ok(identity);
    }
    refuse_orphans(disk, dir)?;
    sync_ancestors(disk, dir)?;
    let identity = Identity { member, incarnation: new_incarnation(seed), cluster: None, log_created: false };
    store(disk, dir, &identity)?;
    Ok(identity)
}

/// Reads the identity in `dir`, if necessary from its copy; `None` if there is none. Changes nothing.
///
/// # Errors
/// The file is damaged and has no usable copy, or the disk failed.
pub fn load(disk: &dyn Disk, dir: &Path) -> Result<Option<Identity>, IdentityError> {
    let first = read(disk, dir.join(IDENTITY_FILE));
    // A file from before any cluster may be an old one, or a neighbour's. The log shows whether the copy knows better.
    let is_unformed = matches!(&first, Ok(Some(identity)) if identity.cluster.is_none())
        && !crate::mutant!("unformed-identity-trusted");
    if !is_unformed && !matches!(first, Ok(None) | Err(IdentityError::Damaged { .. })) {
        return first;
    }
    match read(disk, dir.join(COPY_FILE)) {
        Ok(Some(copy)) if is_current(disk, dir, &copy, first.is_err())? => Ok(Some(copy)),
        Err(error @ IdentityError::Io { .. }) => Err(error),
        _ => first,
    }
}

/// Whether the directory confirms a copy. `is_damaged`: the first file exists.
fn is_current(disk: &dyn Disk, dir: &Path, copy: &Identity, is_damaged: bool) -> Result<bool, IdentityError> {
    if crate::mutant!("identity-copy-trusted") {
        return Ok(true);
    }
    let Some(record) = copy.cluster.as_ref().filter(|_| copy.log_created) else {
        // Without any data, nothing has happened since. A file that is gone may have been given up.
        return Ok(is_damaged && first_data(disk, dir)?.is_none());
    };
    // An identity never changes once its log exists.
    let owner = WalIdentity { cluster: record.cluster, member: copy.member, incarnation: copy.incarnation };
    let path = dir.join(datadir::LOGS);
    wal::belongs_to(disk, &path, owner)
        .map_err(|error| IdentityError::Io { path, source: io::Error::other(error) })
}

/// The identity files in `dir` that are damaged, each with what is wrong. A copy may be missing: release 0.2.0 writes none.
///
/// # Errors
/// The disk failed.
pub fn damaged_files(disk: &dyn Disk, dir: &Path) -> Result<Vec<(PathBuf, &'static str)>, IdentityError> {
    let damage = |name| match read(disk, dir.join(name)) {
        Err(IdentityError::Damaged { path, what }) => Some(Ok((path, what))),
        read => read.err().map(Err),
    };
    [IDENTITY_FILE, COPY_FILE].into_iter().filter_map(damage).collect()
}

/// Writes the files again that do not have this identity.
fn repair(disk: &dyn Disk, dir: &Path, identity: &Identity) -> Result<(), IdentityError> {
    // An interrupted recovery has written the new identity, and has not replaced the log yet.
    let is_recovering =
        !identity.log_created && identity.cluster.as_ref().is_some_and(|it| it.origin.is_some());
    for name in [IDENTITY_FILE, COPY_FILE] {
        match read(disk, dir.join(name)) {
            Ok(Some(found)) if found == *identity => continue,
            // The first file comes from elsewhere. The log will refuse this start, and only the copy can repair that.
            Ok(Some(copy)) if !is_recovering && copy.log_created && is_current(disk, dir, &copy, false)? => {
                tracing::error!(
                    dir = %dir.display(),
                    "the log belongs to {COPY_FILE}, and not to {IDENTITY_FILE}; move {IDENTITY_FILE} away, and start again"
                );
                continue;
            }
            Ok(_) if name == COPY_FILE => {}
            Err(error @ IdentityError::Io { .. }) => return Err(error),
            _ => {
                let file = dir.join(name);
                tracing::error!(file = %file.display(), "replacing a damaged, missing or outdated identity file; check the disk");
            }
        }
        match write(disk, dir, name, identity) {
            // A node must start on a full disk.
            Err(IdentityError::Io { source, .. }) if source.kind() == io::ErrorKind::StorageFull => {}
            written => written?,
        }
    }
    Ok(())
}

/// Whether the identity file is intact, and equal to its copy.
pub(crate) fn is_copy_spare(disk: &dyn Disk, dir: &Path) -> bool {
    let [first, copy] = [IDENTITY_FILE, COPY_FILE].map(|name| read(disk, dir.join(name)).ok().flatten());
    first.is_some() && first == copy
}

fn read(disk: &dyn Disk, path: PathBuf) -> Result<Option<Identity>, IdentityError> {
    let io = |source| match is_damage(&source) {
        true => IdentityError::Damaged { path: path.clone(), what: "it cannot be opened" },
        false => IdentityError::Io { path: path.clone(), source },
    };
    if !disk.exists(&path).map_err(io)? {
        return Ok(None);
    }
    let file = disk.open(&path, OpenMode::Read).map_err(io)?;
    let len = file.len().map_err(io)?;
    if len > FILE_BYTES_MAX {
        return Err(IdentityError::Damaged { path, what: "it is too long" });
    }
    let mut content = vec![0; usize::try_from(len).unwrap_or(usize::MAX)];
    let read = read_despite_damage(&*file, &mut content, 0).map_err(io)?;
    if read.bytes != content.len() || !read.unreadable.is_empty() {
        return Err(IdentityError::Damaged { path, what: "it cannot be read completely" });
    }
    decode(&path, &content).map(Some)
}

/// Replaces the identity in `dir`, durably. After an error either version may be there, and the caller must stop
/// (rule 2).
///
/// # Errors
/// The disk failed.
pub fn store(disk: &dyn Disk, dir: &Path, identity: &Identity) -> Result<(), IdentityError> {
    [IDENTITY_FILE, COPY_FILE].into_iter().try_for_each(|name| write(disk, dir, name, identity))
}

/// Stores the identity of a node that has waited for its cluster. A volume may have been mounted over its empty directory meanwhile, or
/// files were copied there. Their identity must stay, because no command reads a log without it.
pub(crate) fn store_after_waiting(
    disk: &dyn Disk,
    dir: &Path,
    identity: &Identity,
) -> Result<(), IdentityError> {
    if has_identity_of_member(disk, dir) {
        let source = io::Error::other(
            "a member's files have appeared here while this node waited; start it again to use them",
        );
        return Err(IdentityError::Io { path: dir.join(IDENTITY_FILE), source });
    }
    store(disk, dir, identity)
}

/// Whether `dir` has the identity of a member with data: it has run, or was recovered.
pub(crate) fn has_identity_of_member(disk: &dyn Disk, dir: &Path) -> bool {
    let Ok(Some(found)) = read(disk, dir.join(IDENTITY_FILE)) else { return false };
    let has_first_state = found.cluster.is_some_and(|record| record.origin.is_some());
    (found.log_created || has_first_state) && !crate::mutant!("late-volume-overwritten")
}

fn write(disk: &dyn Disk, dir: &Path, name: &str, identity: &Identity) -> Result<(), IdentityError> {
    datadir::replace(disk, dir, datadir::IDENTITY_STAGED, &[name], &encode(identity))
        .map_err(|source| IdentityError::Io { path: dir.join(name), source })
}

impl Identity {
    /// Checks that this node is a member of `cluster`, or of none yet.
    ///
    /// # Errors
    /// It is a member of another cluster. `dir` is used in the message.
    pub fn expect_cluster(&self, dir: &Path, cluster: u128) -> Result<(), IdentityError> {
        match &self.cluster {
            Some(record) if record.cluster != cluster => Err(IdentityError::OtherCluster {
                dir: dir.to_owned(),
                found: record.cluster,
                expected: cluster,
            }),
            _ => Ok(()),
        }
    }
}

fn encode(identity: &Identity) -> Vec<u8> {
    let mut content = Vec::with_capacity(256);
    content.extend_from_slice(MAGIC);
    content.extend_from_slice(&FORMAT.to_le_bytes());
    let Ok(mut content) = postcard::to_extend(identity, content) else {
        panic!("cannot encode the identity {identity:?}");
    };
    let crc = crc32c::crc32c(&content);
    content.extend_from_slice(&crc.to_le_bytes());
    content
}

fn decode(path: &Path, content: &[u8]) -> Result<Identity, IdentityError> {
    let damaged = |what| IdentityError::Damaged { path: path.to_owned(), what };
    let Some((covered, crc)) = content.split_last_chunk::<4>() else {
        return Err(damaged("it is too short"));
    };
    if crc32c::crc32c(covered) != u32::from_le_bytes(*crc) {
        return Err(damaged("its checksum is wrong"));
    }
    let Some(rest) = covered.strip_prefix(MAGIC) else {
        return Err(damaged("it is not an identity file"));
    };
    let Some((format, body)) = rest.split_first_chunk::<4>() else {
        return Err(damaged("it is too short"));
    };
    let found = u32::from_le_bytes(*format);
    if found != FORMAT {
        return Err(IdentityError::Format { path: path.to_owned(), found });
    }
    match postcard::take_from_bytes(body) {
        Ok((identity, [])) => Ok(identity),
        _ => Err(damaged("its content cannot be decoded")),
    }
}

/// Makes the names of `dir` and its parents durable. Otherwise a crash could remove the directory with its content.
///
/// Every start without an identity does this, not only the one that created the directory: that one may have crashed
/// right after. Parents that this user cannot read are skipped.
fn sync_ancestors(disk: &dyn Disk, dir: &Path) -> Result<(), IdentityError> {
    for ancestor in dir.ancestors().skip(1) {
        let ancestor = if ancestor.as_os_str().is_empty() { Path::new(".") } else { ancestor };
        match disk.sync_dir(ancestor) {
            Err(e) if !matches!(e.kind(), io::ErrorKind::PermissionDenied | io::ErrorKind::NotFound) => {
                return Err(IdentityError::Io { path: ancestor.to_owned(), source: e });
            }
            _ => {}
        }
    }
    Ok(())
}

fn sync_dir(disk: &dyn Disk, dir: &Path) -> Result<(), IdentityError> {
    disk.sync_dir(dir).map_err(|source| IdentityError::Io { path: dir.to_owned(), source })
}

/// Refuses a directory that a member has used, after [`load`] has found no identity. Lost files must not turn a member into a new one.
///
/// # Errors
/// [`IdentityError::Missing`], or the disk failed.
pub fn refuse_orphans(disk: &dyn Disk, dir: &Path) -> Result<(), IdentityError> {
    let found = match first_data(disk, dir)? {
        None if !crate::mutant!("lone-witness-ignored") => first_witness(disk, dir)?,
        data => data,
    };
    found.map_or(Ok(()), |directory| Err(IdentityError::Missing { dir: dir.to_owned(), directory }))
}

/// The first file in `dir` that has no data, but shows that a member has run there.
fn first_witness(disk: &dyn Disk, dir: &Path) -> Result<Option<&'static str>, IdentityError> {
    let io = |source| IdentityError::Io { path: dir.to_owned(), source };
    let mut found = None;
    for name in [HISTORY_COPY_FILE, HISTORY_FILE] {
        if disk.exists(&dir.join(name)).map_err(io)? {
            found = Some(name);
        }
    }
    if found.is_none() {
        found = match read(disk, dir.join(COPY_FILE)) {
            // Before its log exists, a member has promised nothing. A refused first start may leave such a copy.
            Ok(copy) => copy.is_some_and(|copy| copy.log_created).then_some(COPY_FILE),
            Err(IdentityError::Damaged { .. }) => Some(COPY_FILE),
            Err(error) => return Err(error),
        };
    }
    // An earlier release that sets a member's files aside leaves those behind that it does not know.
    if found.is_some()
        && datadir::has_quarantine(disk, dir).map_err(io)?
        && !crate::mutant!("leftover-a-witness")
    {
        return Ok(None);
    }
    Ok(found)
}

/// The first directory in `dir` that has data.
fn first_data(disk: &dyn Disk, dir: &Path) -> Result<Option<&'static str>, IdentityError> {
    for directory in datadir::DATA_FOLDERS {
        let path = dir.join(directory);
        let io = |source| IdentityError::Io { path: path.clone(), source };
        if disk.exists(&path).map_err(io)? && !datadir::is_empty(disk, &path).map_err(io)? {
            return Ok(Some(directory));
        }
    }
    Ok(None)
}

#[cfg(all(test, not(madsim)))]
mod tests {
    use super::*;
    use crate::transport::testing::{CrashDisk, Unsynced};

    const DIR: &str = "/var/raftkv/n2";

    fn dir() -> &'static Path {
        Path::new(DIR)
    }

    fn file() -> PathBuf {
        dir().join(IDENTITY_FILE)
    }

    fn record() -> ClusterRecord {
        let member = |id: u64| Member {
            incarnation: 11 * id,
            address: format!("n{id}:9"),
            context: bytes::Bytes::from(vec![id as u8]),
        };
        let members = [1, 2].map(|id| (NodeId(id), member(id))).into();
        ClusterRecord { cluster: 0x0123_4567_89ab_cdef, members, origin: None }
    }

    fn formed() -> Identity {
        Identity { member: NodeId(2), incarnation: 22, cluster: Some(record()), log_created: true }
    }

    #[test]
    fn the_first_start_creates_an_incarnation_that_later_starts_keep() {
        let disk = CrashDisk::default();
        let first = open(&disk, dir(), NodeId(2), 1).unwrap();
        assert_eq!((first.member, &first.cluster, first.log_created), (NodeId(2), &None, false));
        for unsynced in [Unsynced::Lost, Unsynced::Kept] {
            assert_eq!(open(&disk.crash(unsynced), dir(), NodeId(2), 99).unwrap(), first);
        }
        let wiped = open(&CrashDisk::default(), dir(), NodeId(2), 2).unwrap();
        assert_ne!(wiped.incarnation, first.incarnation);
    }

    #[test]
    fn a_waiting_node_keeps_the_identity_of_a_volume_that_is_mounted_late() {
        let disk = CrashDisk::default();
        let admitted = Identity { cluster: Some(record()), ..open(&disk, dir(), NodeId(2), 1).unwrap() };
        store(&disk, dir(), &formed()).unwrap();
        let error = store_after_waiting(&disk, dir(), &admitted).unwrap_err();
        assert!(error.to_string().contains("start it again"), "{error}");
        assert_eq!(load(&disk, dir()).unwrap(), Some(formed()));
    }

    #[test]
    fn a_crash_at_any_disk_call_leaves_the_old_or_the_new_identity() {
        for unsynced in [Unsynced::Lost, Unsynced::Kept] {
            for calls in 0.. {
                let disk = CrashDisk::default();
                let before = open(&disk, dir(), NodeId(2), 1).unwrap();
                let after = Identity { cluster: Some(record()), ..before.clone() };
                disk.fail_after(calls);
                let stored = store(&disk, dir(), &after);
                let found = load(&disk.crash(unsynced), dir()).unwrap().unwrap();
                if stored.is_ok() {
                    assert_eq!(found, after, "stored, so it is durable");
                    break;
                }
                assert!(found == before || found == after, "{calls}: {found:?}");
                // It can also be written again over any leftovers.
                let disk = disk.crash(unsynced);
                store(&disk, dir(), &after).unwrap();
                assert_eq!(load(&disk.crash(Unsynced::Lost), dir()).unwrap(), Some(after));
            }
        }
    }

    #[test]
    fn a_crash_during_the_first_start_leaves_no_identity_or_a_complete_one() {
        for unsynced in [Unsynced::Lost, Unsynced::Kept] {
            for calls in 0.. {
                let disk = CrashDisk::default();
                disk.fail_after(calls);
                let first = open(&disk, dir(), NodeId(2), 1);
                let disk = disk.crash(unsynced);
                let second = open(&disk, dir(), NodeId(2), 2).unwrap();
                if let Ok(first) = first {
                    assert_eq!(second, first, "a returned identity is durable");
                    break;
                }
                assert_eq!(open(&disk.crash(Unsynced::Lost), dir(), NodeId(2), 3).unwrap(), second);
            }
        }
    }

    #[test]
    fn every_flipped_byte_and_truncation_is_reported_as_damage() {
        let good = encode(&formed());
        assert_eq!(decode(&file(), &good).unwrap(), formed());
        let check = |bytes: &[u8], what: String| {
            let disk = CrashDisk::default();
            disk.plant(&file(), bytes);
            let error = open(&disk, dir(), NodeId(2), 1).unwrap_err();
            assert!(matches!(error, IdentityError::Damaged { .. }), "{what}: {error}");
            let line = error.to_string();
            assert!(line.contains("/var/raftkv/n2/identity") && line.contains("restore it"), "{line}");
            assert_eq!(disk.bytes(&file()).unwrap(), bytes, "{what}: the evidence is left alone");
        };
        for at in 0..good.len() {
            let mut bad = good.clone();
            bad[at] ^= 0xff;
            check(&bad, format!("byte {at}"));
            check(&good[..at], format!("cut at {at}"));
        }
        check(&[good.as_slice(), &[0]].concat(), "one byte more".to_owned());
        check(&vec![0; (FILE_BYTES_MAX + 1) as usize], "a giant".to_owned());
    }

    #[test]
    fn the_current_format_is_readable() {
        // Format 1.
        let hex = "726166746b76696401000000021601ef9bafcdf8acd1910102010b046e313a3901010216046e323a3901020001acb391b7";
        let bytes: Vec<u8> =
            (0..hex.len()).step_by(2).map(|i| u8::from_str_radix(&hex[i..i + 2], 16).unwrap()).collect();
        let now: String = encode(&formed()).iter().map(|b| format!("{b:02x}")).collect();
        assert_eq!(now, hex, "the format changed without a new version");
        assert_eq!(decode(&file(), &bytes).unwrap(), formed());
    }

    #[test]
    fn the_identity_of_a_restored_member_does_not_change() {
        testkit::golden_bytes::check_with("identity-1", |identity| encode(&identity));
    }

    #[test]
    fn a_newer_format_is_not_reported_as_damage() {
        let mut bytes = encode(&formed());
        bytes.truncate(bytes.len() - 4);
        bytes[8] = 2;
        bytes.extend_from_slice(b"what we cannot know");
        let crc = crc32c::crc32c(&bytes);
        bytes.extend_from_slice(&crc.to_le_bytes());
        let error = decode(&file(), &bytes).unwrap_err();
        assert!(matches!(error, IdentityError::Format { found: 2, .. }), "{error}");
    }

    #[test]
    fn the_first_configuration_has_all_incarnations_and_addresses() {
        let configuration = record().configuration();
        assert_eq!(configuration.voters, [NodeId(1), NodeId(2)].into());
        assert_eq!(configuration.nodes, record().members);
        let bare = Configuration { nodes: BTreeMap::new(), ..configuration };
        assert_eq!(bare, Configuration::of_voters([NodeId(1), NodeId(2)]), "nothing else is set");
    }

    #[test]
    fn the_directory_of_another_member_is_refused() {
        let disk = CrashDisk::default();
        open(&disk, dir(), NodeId(2), 1).unwrap();
        let line = open(&disk, dir(), NodeId(3), 1).unwrap_err().to_string();
        assert!(line.contains("n2") && line.contains("n3") && line.contains(DIR), "{line}");
    }

    #[test]
    fn the_directory_of_another_cluster_is_refused() {
        assert!(formed().expect_cluster(dir(), record().cluster).is_ok());
        assert!(Identity { cluster: None, ..formed() }.expect_cluster(dir(), 9).is_ok());
        let line = formed().expect_cluster(dir(), 9).unwrap_err().to_string();
        assert!(line.contains("00000000000000000123456789abcdef") && line.contains(DIR), "{line}");
    }

    #[test]
    fn a_directory_with_data_but_no_identity_is_refused() {
        for directory in datadir::DATA_FOLDERS {
            let disk = CrashDisk::default();
            disk.plant(&dir().join(directory).join(datadir::LOST_AND_FOUND), b"");
            refuse_orphans(&disk, dir()).unwrap();
            disk.plant(&dir().join(directory).join("something"), b"data");
            let error = open(&disk, dir(), NodeId(2), 1).unwrap_err();
            assert!(
                matches!(&error, IdentityError::Missing { directory: found, .. } if *found == directory),
                "{error}"
            );
        }
    }
}
