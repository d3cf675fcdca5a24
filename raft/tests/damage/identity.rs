//! The identity and its copy.

use raft::identity::{self, COPY_FILE, ClusterRecord, IDENTITY_FILE, Identity, IdentityError};

use super::*;

fn formed() -> Identity {
    let cluster = Some(ClusterRecord { cluster: OWNER.cluster, members: [].into(), origin: None });
    Identity { member: OWNER.member, incarnation: OWNER.incarnation, cluster, log_created: true }
}

#[test]
fn each_file_is_repaired_from_the_other() {
    let member = Member::with(&entries(1, 1..=3));
    let dir = member.dir.path();
    identity::store(&RealDisk, dir, &formed()).unwrap();
    let whole = std::fs::read(dir.join(IDENTITY_FILE)).unwrap();
    for (name, fault) in
        [IDENTITY_FILE, COPY_FILE].into_iter().flat_map(|name| (0..3).map(move |it| (name, it)))
    {
        let path = dir.join(name);
        match fault {
            0 => flip(&path, 13),
            1 => std::fs::remove_file(&path).unwrap(),
            _ => member.disk.fail([(path.clone(), 0)]),
        }
        assert_eq!(identity::damaged_files(&member.disk, dir).unwrap().len(), usize::from(fault != 1));
        assert_eq!(identity::open(&member.disk, dir, OWNER.member, 1).unwrap(), formed(), "{name}, {fault}");
        member.disk.heal();
        assert_eq!(std::fs::read(path).unwrap(), whole);
    }
}

// The previous release changes the identity, and leaves the copy as it is.
#[test]
fn a_stale_copy_is_never_used() {
    let other_disk = Identity { incarnation: 12, ..formed() };
    for stale in
        [other_disk, Identity { log_created: false, ..formed() }, Identity { cluster: None, ..formed() }]
    {
        let member = Member::with(&entries(1, 1..=3));
        let (dir, path) = (member.dir.path(), member.dir.path().join(IDENTITY_FILE));
        let open = || identity::open(&RealDisk, dir, OWNER.member, 1);
        identity::store(&RealDisk, dir, &formed()).unwrap();
        let whole = std::fs::read(&path).unwrap();
        identity::store(&RealDisk, dir, &stale).unwrap();
        flip(&path, 13);
        assert!(matches!(open(), Err(IdentityError::Damaged { .. })), "{stale:?}");
        std::fs::remove_file(&path).unwrap();
        assert!(matches!(open(), Err(IdentityError::Missing { .. })), "{stale:?}");
        std::fs::write(&path, &whole).unwrap();
        assert_eq!((open().unwrap(), std::fs::read(dir.join(COPY_FILE)).unwrap()), (formed(), whole));
        // Its files were set aside.
        std::fs::remove_file(&path).unwrap();
        std::fs::remove_dir_all(member.logs()).unwrap();
        assert_eq!(open().unwrap().cluster, None);
    }
}

#[test]
fn the_copy_also_counts_before_the_first_log() {
    let (dir, recovered) = (tempfile::tempdir().unwrap(), Identity { log_created: false, ..formed() });
    identity::store(&RealDisk, dir.path(), &recovered).unwrap();
    flip(&dir.path().join(IDENTITY_FILE), 13);
    assert_eq!(identity::load(&RealDisk, dir.path()).unwrap(), Some(recovered));
}
