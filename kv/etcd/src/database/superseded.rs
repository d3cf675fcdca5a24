//! etcd can change one key twice in a revision: by nested transactions, or by deleting all keys and putting one. raftkv has one
//! version of a key in each revision, so it keeps the last change. Reads give the same answers, and a watch lacks the earlier event.

use std::collections::BTreeSet;

use bytes::Bytes;
use kv::backup::{BackupError, Version};

/// Removes the changes of one revision whose key a later one changes again.
pub(crate) fn keep_last_changes<T>(changes: &mut Vec<T>, key: impl Fn(&T) -> Option<&Bytes>) {
    if changes.len() < 2 || raft::mutant!("superseded-kept") {
        return;
    }
    let mut later = BTreeSet::new();
    let is_last = |change| key(change).is_none_or(|key| later.insert(key));
    let mut are_last: Vec<bool> = changes.iter().rev().map(is_last).collect();
    changes.retain(|_| are_last.pop() == Some(true));
}

/// Does that for all revisions. It holds one of them in memory.
pub(super) fn last_changes(
    versions: impl Iterator<Item = Result<Version, BackupError>>,
) -> impl Iterator<Item = Result<Version, BackupError>> {
    let mut versions = versions.peekable();
    let revisions = std::iter::from_fn(move || {
        let first = versions.next()?;
        let number = first.as_ref().ok().map(|first| first.kv.mod_revision);
        let is_same =
            |next: &Result<Version, _>| next.as_ref().is_ok_and(|it| Some(it.kv.mod_revision) == number);
        let mut revision = vec![first];
        revision.extend(std::iter::from_fn(|| versions.next_if(is_same)));
        keep_last_changes(&mut revision, |version| version.as_ref().ok().map(|it| &it.kv.key));
        Some(revision)
    });
    revisions.flatten()
}

#[cfg(test)]
mod tests {
    use kv::command::KeyValue;

    use super::*;

    #[test]
    fn only_the_last_change_of_a_key_in_each_revision_stays_with_its_order() {
        let version = |(mod_revision, order, key): (u64, u32, &'static str)| {
            let (key, value) = (key.into(), Bytes::new());
            Ok(Version {
                order,
                kv: KeyValue { key, value, create_revision: 0, mod_revision, version: 0, lease: None },
            })
        };
        let all = [(2, 0, "a"), (3, 0, "a"), (3, 1, "b"), (3, 2, "a"), (4, 0, "a")].map(version);
        let kept =
            last_changes(all.into_iter()).map(|it| it.map(|it| (it.kv.mod_revision, it.order)).unwrap());
        assert_eq!(Vec::from_iter(kept), [(2, 0), (3, 1), (3, 2), (4, 0)]);
    }
}
