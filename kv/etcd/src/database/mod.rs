//! Backups in the format of etcd's: `etcdctl snapshot save` writes one, and raftkv and etcd can both be restored from it.
//!
//! A backup is the file of etcd's database, followed by its SHA-256 sum. The database (bbolt) is a tree of sorted keys
//! with a few named *buckets*:
//!
//! | bucket | key | value |
//! |---|---|---|
//! | `key` | revision: i64, `_`, order: i64, `t` if it is a deletion | a version of a key |
//! | `lease` | id: i64 | a lease |
//! | `authUsers`, `authRoles` | name | a user or role |
//! | `auth` | name | whether authentication is enabled |
//! | `meta` | name | the position in the log, and the compaction |
//!
//! Numbers are big-endian here. Other values are the messages of etcd's API, and those below.
//!
//! Sessions, cluster time and the secret that signs tokens are left out: etcd does not have them. The buckets for etcd's
//! members stay empty, because restoring makes a new cluster.

use crate::proto::authpb;

mod export;
#[cfg(any(test, feature = "fuzz"))]
pub(crate) mod fuzz;
mod import;
mod logged;
#[doc(hidden)]
pub mod migrate;
mod pages;
mod reader;
mod second_api;
mod superseded;
mod wal;
mod writer;

pub(crate) use export::Export;
pub(crate) use import::{Import, Survey};
pub use import::{
    has_checksum, inspect, inspect_copy, is_database, restore, restore_copy, saved_at_ms, visit,
};
pub(crate) use pages::fnv1a as key_hash;
pub(crate) use superseded::keep_last_changes;

/// The size of the SHA-256 checksum at the end of a backup.
const CHECKSUM_BYTES: usize = 32;

const KEY: &str = "key";
const LEASE: &str = "lease";
const META: &str = "meta";
const AUTH: &str = "auth";
const AUTH_USERS: &str = "authUsers";
const AUTH_ROLES: &str = "authRoles";

/// In `auth`.
const ENABLED: &[u8] = b"authEnabled";
const AUTH_REVISION: &[u8] = b"authRevision";

/// In `meta`.
const INDEX: &[u8] = b"consistent_index";
const TERM: &[u8] = b"term";
const COMPACTION_BEGUN: &[u8] = b"scheduledCompactRev";
const COMPACTION_DONE: &[u8] = b"finishedCompactRev";
const STORAGE_VERSION: &[u8] = b"storageVersion";
/// Only raftkv writes this: the value of `INDEX`, then the time in milliseconds since the Unix epoch. An etcd that was restored
/// from the file keeps the pair, but the index then differs.
const SAVED_AT: &[u8] = b"raftkvSavedAt";

/// What follows the key of a deletion in `key`.
const DELETION: u8 = b't';
/// Between revision and order.
const SEPARATOR: u8 = b'_';

/// A lease.
#[derive(Clone, PartialEq, prost::Message)]
struct Lease {
    #[prost(int64, tag = "1")]
    id: i64,
    /// In seconds.
    #[prost(int64, tag = "2")]
    ttl: i64,
}

/// A user.
#[derive(Clone, PartialEq, prost::Message)]
struct User {
    #[prost(string, tag = "1")]
    name: String,
    /// The hash of the password; empty if the user has none.
    #[prost(string, tag = "2")]
    password: String,
    #[prost(string, repeated, tag = "3")]
    roles: Vec<String>,
    #[prost(message, optional, tag = "4")]
    options: Option<authpb::UserAddOptions>,
}

/// A role.
#[derive(Clone, PartialEq, prost::Message)]
struct Role {
    #[prost(string, tag = "1")]
    name: String,
    #[prost(message, repeated, tag = "2")]
    permissions: Vec<authpb::Permission>,
}

/// The key of a version in `key`, and the value of a compaction in `meta`.
fn position(revision: u64, order: u32) -> Vec<u8> {
    [&revision.to_be_bytes()[..], &[SEPARATOR], &u64::from(order).to_be_bytes()].concat()
}
