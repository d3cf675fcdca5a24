//! Backups of clusters with an unusual past.

use kv::command::KeyRange;
use raft::disk::RealDisk;

use super::*;
use crate::database::position;
use crate::database::writer::{Pages, Tree};
use crate::proto::authpb::permission::Type;

type Pairs = Vec<(Vec<u8>, Vec<u8>)>;

/// Opens a backup with these buckets, which must come in the order of their names.
fn open(buckets: &[(&'static str, Pairs)]) -> Import {
    let (mut pages, mut written) = (Pages::new(), Vec::new());
    for (name, pairs) in buckets {
        let mut tree = Tree::default();
        pairs.iter().for_each(|(key, value)| tree.push(&mut pages, key, value));
        written.push((*name, tree.end(&mut pages)));
    }
    let mut bytes = [pages.end(written).headers(), pages.written].concat();
    bytes.extend(Sha256::digest(bytes.clone()));
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, bytes).unwrap();
    Import::open(&(Arc::new(RealDisk) as SharedDisk), file.path()).unwrap()
}

#[test]
fn a_cluster_whose_revisions_were_raised_can_be_restored() {
    let a = mvccpb::KeyValue {
        key: "a".into(),
        value: "1".into(),
        create_revision: 2,
        mod_revision: 2,
        version: 1,
        lease: 0,
    };
    let keys = vec![(position(2, 0), a.encode_to_vec()), (position(1_000, 0), Vec::new())];
    let meta = vec![(COMPACTION_BEGUN.to_vec(), position(1_000, 0))];
    let found = open(&[(KEY, keys), (META, meta)]).inspect().unwrap();
    assert_eq!((found.revision, found.compacted, found.versions, found.keys), (1_000, 1_000, 1, 1));
}

#[test]
fn users_keep_the_rights_that_they_had_in_etcd() {
    let permission = |perm_type: Type, key: &'static str, end: &'static str| authpb::Permission {
        perm_type: perm_type.into(),
        key: key.into(),
        range_end: end.into(),
    };
    let permissions = vec![
        permission(Type::Read, "a", ""),
        permission(Type::Read, "a", "b"),
        permission(Type::Write, "a", "b"),
        permission(Type::Read, "d", "c"),
        permission(Type::Read, "", "\0"),
        permission(Type::Read, "e", ""),
    ];
    let role = Role { name: "r".into(), permissions };
    let user = User { name: "u".into(), password: "hash".into(), roles: vec!["r".into()], ..User::default() };
    let root = User { name: "root".into(), roles: vec!["root".into()], ..User::default() };
    let auth = open(&[
        (AUTH, vec![(ENABLED.to_vec(), vec![1])]),
        (AUTH_ROLES, vec![(b"r".to_vec(), role.encode_to_vec())]),
        (AUTH_USERS, vec![(b"root".to_vec(), root.encode_to_vec()), (b"u".to_vec(), user.encode_to_vec())]),
    ]);
    let auth = auth.auth().unwrap();
    let user = auth.caller("u").unwrap();
    let rights = auth.rights(&user).unwrap();
    let range = KeyRange::HalfOpen { start: "a".into(), end: "b".into() };
    assert_eq!((rights.read(&range), rights.write(&range)), (Ok(()), Ok(())));
    assert_eq!(rights.read(&KeyRange::Key("e".into())), Ok(()));
    assert!(rights.read(&KeyRange::Key("d".into())).is_err());
}

/// A JSON web token is valid until the revision of the users is above its own.
#[test]
fn users_keep_the_revision_that_they_had_in_etcd() {
    let root = User { name: "root".into(), roles: vec!["root".into()], ..User::default() };
    for is_enabled in [0, 1] {
        let settings = vec![
            (ENABLED.to_vec(), vec![is_enabled]),
            (AUTH_REVISION.to_vec(), 57_u64.to_be_bytes().to_vec()),
        ];
        let import = open(&[(AUTH, settings), (AUTH_USERS, vec![(b"root".to_vec(), root.encode_to_vec())])]);
        assert_eq!(import.auth().unwrap().reported_revision(), 57);
    }
}

#[test]
fn a_key_that_is_too_long_matters_only_while_it_exists() {
    let put = |key: &[u8], revision: i64| {
        let (key, create_revision) = (Bytes::copy_from_slice(key), revision);
        let kv = mvccpb::KeyValue {
            key,
            create_revision,
            mod_revision: revision,
            version: 1,
            ..Default::default()
        };
        (position(revision.cast_unsigned(), 0), kv.encode_to_vec())
    };
    let long = vec![b'x'; KEY_BYTES_MAX + 1];
    let deletion = ([position(4, 0), vec![DELETION]].concat(), put(&long, 4).1);
    let mut keys = vec![put(b"a", 2), put(&long, 3), deletion, put(b"b", 5), put(b"c", 6)];
    let found = open(&[(KEY, keys.clone())]).inspect().unwrap();
    assert_eq!((found.revision, found.compacted, found.keys), (6, 5, 3));
    keys.push(put(&long, 7));
    let error = open(&[(KEY, keys)]).inspect().unwrap_err().to_string();
    assert!(error.contains("a key has 16385 bytes") && error.contains("begins with \"xxx"), "{error}");
}
