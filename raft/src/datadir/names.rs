//! The table of all names in a data directory.

/// What is lost without a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Content {
    /// It may have the last copy of an acknowledged write. Never delete it, unless its line says when.
    Data,
    /// It has no writes, but says whose they are, whether they are complete, or what the member must not do. Never delete it, unless
    /// its line or a message says when.
    Record,
    /// Only time, a reserve or an explanation is lost. It may be deleted while the member is stopped.
    Hint,
    /// The work that it belongs to begins again. It may be deleted while the member is stopped.
    Temporary,
}

/// A kind of file or folder.
#[derive(Clone, Copy, Debug)]
pub struct Entry {
    /// Its name, or the fixed part of that.
    pub name: &'static str,
    /// Its path in the data directory, with `{}` for the name.
    pub place: &'static str,
    /// The part of raftkv that writes and removes it.
    pub owner: &'static str,
    /// What is lost without it.
    pub content: Content,
    /// What it is for.
    pub purpose: &'static str,
}

/// Declares a constant for each name, and lists them all.
macro_rules! names {
    ($(#[doc = $purpose:literal] $constant:ident = $name:expr, $place:literal, $owner:literal, $content:ident;)*) => {
        $(#[doc = $purpose] pub const $constant: &str = $name;)*

        /// Everything that a data directory can contain.
        pub const ENTRIES: &[Entry] = &[
            $(Entry { name: $constant, place: $place, owner: $owner, content: Content::$content, purpose: $purpose }),*
        ];
    };
}

names! {
    /// The member id, the disk id (incarnation) and the cluster.
    IDENTITY = "identity", "{}", "identity", Record;
    /// A copy of `identity`.
    IDENTITY_COPY = "identity.copy", "{}", "identity", Record;
    /// The next identity.
    IDENTITY_STAGED = "identity.staged", "{}", "identity", Temporary;
    /// Fingerprints of the committed entries, which members compare.
    HISTORY = "history", "{}", "node", Record;
    /// A copy of `history`. Release 0.3.0 does not update it, so it counts only if `history` is unusable.
    HISTORY_COPY = "history.copy", "{}", "node", Record;
    /// The next fingerprints.
    HISTORY_STAGED = "history.tmp", "{}", "node", Temporary;
    /// Keeps a second process out.
    LOCK = crate::disk::LOCK_FILE, "{}", "node", Hint;
    /// Reserves disk space, so that a node can start after its disk was full.
    BALLAST = "ballast", "{}", "node", Hint;
    /// What this member has seen of elections and stalls, for `raftkv why`.
    JOURNAL = "journal", "{}", "node", Hint;
    /// How far a start of `raft::machine` can apply the log without a leader.
    APPLIED = "applied", "{}", "library", Record;

    /// The write-ahead log, with term and vote. A recovery removes everything in it.
    LOGS = "logs", "{}/", "log", Data;
    /// A segment of the log.
    SEGMENT_SUFFIX = ".wal", "logs/*{}", "log", Data;
    /// The manifest. It names both ends of the log, so that a missing segment or trailer is noticed.
    EXTENT_SUFFIX = ".extent", "logs/*{}", "log", Record;
    /// Says that no damage is known, so the next start need not read old segments.
    LOG_CLOSED = "CLOSED", "logs/{}", "log", Hint;
    /// A segment that was cut off after damage, until its entries are replaced.
    CUT_SUFFIX = ".cut", "logs/*{}", "log", Data;
    /// The next segment that is cut off.
    CUT_STAGED = "cut.tmp", "logs/{}", "log", Temporary;
    /// A segment that waits to be recycled.
    SPARE_SUFFIX = ".spare", "logs/*{}", "log", Hint;
    /// The next segment.
    SEGMENT_STAGED = "next.tmp", "logs/{}", "log", Temporary;

    /// The newest snapshot, and those that are still in use.
    SNAPSHOTS = "snapshots", "{}/", "snapshots", Data;
    /// A snapshot.
    SNAPSHOT_SUFFIX = ".snap", "snapshots/*{}", "snapshots", Data;
    /// A snapshot that is being written or received. Its name tells a start which links belong to it.
    SNAPSHOT_STAGED_SUFFIX = ".tmp", "snapshots/*{}", "snapshots", Record;
    /// A snapshot of a state that differs from the majority's. It is never loaded.
    SNAPSHOT_WRONG_SUFFIX = ".wrong", "snapshots/*{}", "snapshots", Data;
    /// Hard links to the value files in the snapshots.
    LINKS = "links", "snapshots/{}/", "snapshots", Data;

    /// The state machine's store. A recovery removes everything in it but `remains`.
    STORE = "store", "{}/", "store", Data;
    /// sled's files, with the keys and small values.
    ENGINE_PREFIX = "store.", "store/{}N/", "store", Data;
    /// Names the current `store.N`, and the last entry that is durable in it.
    CURRENT = "CURRENT", "store/{}", "store", Record;
    /// A copy of `CURRENT`, in its name.
    CURRENT_COPY_SUFFIX = ".current", "store/*{}", "store", Record;
    /// The next `CURRENT`.
    CURRENT_STAGED = "CURRENT.new", "store/{}", "store", Temporary;
    /// Why the store must not be used: it differs from that of a quorum, or sled cannot open it.
    CONDEMNED = "CONDEMNED", "store/{}", "store", Record;
    /// Keeps the files of a lost store until it is rebuilt.
    LOST = "LOST", "store/{}", "store", Record;
    /// The next `LOST`.
    LOST_STAGED = "LOST.new", "store/{}", "store", Temporary;
    /// Large values, compressed.
    VALUES = "values", "store/{}/", "store", Data;
    /// Copies of the value files' tables, for rebuilding a lost store, and fingerprints of some values.
    TABLES = "tables", "store/{}/", "store", Record;
    /// What is left of lost values.
    REMAINS = "remains", "store/{}/", "store", Data;
    /// The saved index, so that a start reads only the later blocks.
    INDEX = "INDEX", "store/{}", "store", Hint;
    /// The next saved index.
    INDEX_STAGED = "INDEX.new", "store/{}", "store", Temporary;
    /// How far the scrub of the value files has come.
    SCRUB = "SCRUB", "store/{}", "store", Hint;
    /// A start tests with it that sled's renames are durable.
    RENAME_PROBE_PREFIX = "rename-probe.", "store/{}*", "store", Temporary;

    /// The store in which a recovery rebuilds the state.
    RECOVERY_STORE = "recovery.tmp", "store/{}/", "recovery", Temporary;
    /// At which state of the store sled has panicked in a recovery, and why.
    RECOVERY_FAILED = "recovery.failed", "store/{}", "recovery", Hint;
    /// A restored or recovered state, until the first start. A start removes only `*.tmp` and the other names that raftkv uses. The whole folder moves into `removed-ID`, and is deleted with that.
    RESTORE = "restore", "{}/", "recovery", Data;
    /// The members that a restore has named.
    RESTORED_MEMBERS = "members", "restore/{}", "recovery", Record;
    /// The next `members`, while it is written.
    RESTORED_MEMBERS_STAGED = "members.tmp", "restore/{}", "recovery", Temporary;
    /// The members of the etcd that was migrated, as `NAME=URL` on each line. They count if the flags of the first start list only some of them.
    ETCD_MEMBERS = "etcd-members", "restore/{}", "recovery", Record;
    /// The other members' addresses before a recovery, one on each line. Its first start looks there for their majority.
    FORMER_PEERS = "former-peers", "restore/{}", "recovery", Record;
    /// The values of a backup in format 1, while they are sorted.
    RESTORED_VALUES = "values.tmp", "restore/{}", "recovery", Temporary;
    /// A new value file of a restored state, until its snapshot has it.
    RESTORED_FILE_PREFIX = "values-", "restore/{}N.tmp", "recovery", Temporary;
    /// The last start was asked to recover, so the next one ignores that request. It also counts refused starts, which may be repeated twice.
    FORCED = "FORCED", "{}", "supervisor", Record;
    /// The next `FORCED`.
    FORCED_STAGED = "FORCED.tmp", "{}", "supervisor", Temporary;

    /// Keeps the member stopped: after a split brain, after a recovery has fenced it, because this directory is a copy, or because its state in `raft::machine` differs from a majority's.
    CONFLICT = "CONFLICT", "{}", "supervisor", Record;
    /// The next `CONFLICT`.
    CONFLICT_STAGED = "CONFLICT.tmp", "{}", "supervisor", Temporary;
    /// An empty file. This member has begun alone with a backup. With self-healing, and unless it was forced, it takes no writes until a second one votes.
    RESTORED_ALONE = "RESTORED", "{}", "supervisor", Record;
    /// The quarantined files of a removed member. They may be deleted once its successor votes, or lacks the disk space to catch up, if no data is missing: release 0.2.0 moved them here without comparing the logs. A later quarantine in the same cluster replaces them, unless backups are among their snapshots. If the name is taken, it gets a suffix such as `.2`.
    QUARANTINE_PREFIX = "removed-", "{}ID/", "supervisor", Data;
    /// Quarantined files, until all of them are moved.
    QUARANTINE_BEGUN = "removed.new", "{}/", "supervisor", Data;
    /// A snapshot of the source, while the leader loads it.
    SOURCE_SNAPSHOT = "source.db.tmp", "{}", "following", Temporary;
    /// The certificates and keys of `--auto-tls` and `--peer-auto-tls`.
    FIXTURES = "fixtures", "{}/", "TLS", Record;

    /// The log in its new format, while it is written.
    UPGRADED_LOGS = "upgrade-logs.new", "{}/", "upgrade", Data;
    /// The log in its old format, once the new one is durable.
    REPLACED_LOGS = "upgrade-logs.old", "{}/", "upgrade", Data;
    /// The data directory of the node that agrees with the others on the end of format 1.
    MIGRATION = "upgrade-format-1", "{}/", "upgrade", Data;
    /// Where the old log ended when it was copied.
    MIGRATION_SOURCE = "SOURCE", "upgrade-format-1/{}", "upgrade", Record;
    /// The values of the old state.
    MIGRATION_VALUES = "values", "upgrade-format-1/{}", "upgrade", Temporary;
    /// The migrated log.
    MIGRATION_LOGS = "upgrade-format-1.logs", "{}/", "upgrade", Data;
    /// The migrated snapshot.
    MIGRATION_SNAPSHOTS = "upgrade-format-1.snapshots", "{}/", "upgrade", Data;
    /// `upgrade-format-1`, once the migrated log and snapshot are durable.
    MIGRATION_READY = "upgrade-format-1.ready", "{}/", "upgrade", Data;
    /// The log in format 1, until it is removed.
    MIGRATION_OLD_LOGS = "upgrade-format-1.old", "{}/", "upgrade", Data;
    /// `upgrade-format-1` after the switch, until it is removed.
    MIGRATION_DONE = "upgrade-format-1.done", "{}/", "upgrade", Record;
    /// The old `snapshots`, if it had files that are not the member's.
    MIGRATION_KEPT = "snapshots-format-1", "{}/", "upgrade", Data;
}

/// The folders with the writes of a member that has run. If one is not empty, there must be an identity too.
pub(crate) const DATA_FOLDERS: [&str; 3] = [LOGS, SNAPSHOTS, STORE];

/// What moves into quarantine with a removed member, in this order. The identity is last, so that no log is ever without one.
///
/// A power cut can bring back the backup in `restore`, with which the next member would try to bootstrap a cluster.
pub(crate) const QUARANTINED: [&str; 10] = [
    LOGS,
    SNAPSHOTS,
    STORE,
    RESTORE,
    RESTORED_ALONE,
    HISTORY,
    HISTORY_COPY,
    CONFLICT,
    IDENTITY_COPY,
    IDENTITY,
];

/// The folders that a recovery or a restore needs for itself. Their lines in [`ENTRIES`] say what stays in them.
pub const USED_BY_RECOVERY: [&str; 3] = [LOGS, STORE, RESTORE];

/// A folder that file systems put at a mount point. It is not raftkv's, and a directory with only this is empty.
pub const LOST_AND_FOUND: &str = "lost+found";
