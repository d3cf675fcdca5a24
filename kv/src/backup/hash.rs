//! etcd's hash of a history that is not in a store.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::error::BackupError;
use super::state::{State, Version};
use crate::command::Revision;
use crate::state_machine::etcd_hash::EtcdHash;
use crate::store::row::Position;

/// The number that `HashKV` gives for a state. `versions` passes all of them to a function, in order, and is called several times.
///
/// # Errors
/// Those of `versions`.
pub fn etcd_hash(
    state: &State,
    mut blank: Option<Revision>,
    versions: impl Fn(&mut dyn FnMut(&Version)) -> Result<(), BackupError>,
) -> Result<u32, BackupError> {
    let keys_at = |revision: Revision| {
        let mut keys = BTreeMap::<Bytes, Position>::new();
        versions(&mut |version| match keys.get_mut(&version.kv.key) {
            _ if version.kv.mod_revision > revision => {}
            _ if version.kv.version == 0 => _ = keys.remove(&version.kv.key),
            Some(position) => *position = version.position(),
            None => _ = keys.insert(Bytes::copy_from_slice(&version.kv.key), version.position()),
        })
        .map(|()| keys)
    };
    // Without a compaction, all versions count.
    let mut kept = if state.compacted == 0 { BTreeMap::new() } else { keys_at(state.revision)? };
    if state.compacted > 0 && kept.is_empty() && blank.is_none() {
        kept = keys_at(state.compacted)?;
    }
    let mut hash = EtcdHash::default();
    versions(&mut |version| {
        hash.add_blank(&mut blank, version.kv.mod_revision);
        if version.kv.mod_revision > state.compacted || kept.get(&version.kv.key) == Some(&version.position())
        {
            hash.add(version.row());
        }
    })?;
    hash.add_blank(&mut blank, state.revision);
    Ok(hash.crc)
}
