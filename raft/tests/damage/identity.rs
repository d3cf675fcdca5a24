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
        let aside = dir.join("removed-1");
        std::fs::create_dir(&aside).unwrap();
        std::fs::rename(&path, aside.join(IDENTITY_FILE)).unwrap();
        std::fs::rename(member.logs(), aside.join("logs")).unwrap();
        assert_eq!(open().unwrap().cluster, None);
    }
}

#[test]
fn a_foreign_identity_does_not_replace_the_copy_that_the_log_confirms() {
    let member = Member::with(&entries(1, 1..=3));
    let dir = member.dir.path();
    let path = dir.join(IDENTITY_FILE);
    identity::store(&RealDisk, dir, &Identity { incarnation: 12, ..formed() }).unwrap();
    let foreign = std::fs::read(&path).unwrap();
    identity::store(&RealDisk, dir, &formed()).unwrap();
    std::fs::write(&path, foreign).unwrap();
    identity::open(&RealDisk, dir, OWNER.member, 1).unwrap();
    std::fs::remove_file(&path).unwrap();
    assert_eq!(identity::open(&RealDisk, dir, OWNER.member, 1).unwrap(), formed());
}

#[test]
fn the_copy_that_the_log_confirms_replaces_an_identity_without_a_cluster() {
    let member = Member::with(&entries(1, 1..=3));
    let dir = member.dir.path();
    let neighbour = tempfile::tempdir().unwrap();
    identity::open(&RealDisk, neighbour.path(), OWNER.member, 12).unwrap();
    identity::store(&RealDisk, dir, &formed()).unwrap();
    std::fs::copy(neighbour.path().join(IDENTITY_FILE), dir.join(IDENTITY_FILE)).unwrap();
    assert_eq!(identity::open(&RealDisk, dir, OWNER.member, 1).unwrap(), formed());
}

#[test]
fn the_copy_also_counts_before_the_first_log() {
    let (dir, recovered) = (tempfile::tempdir().unwrap(), Identity { log_created: false, ..formed() });
    identity::store(&RealDisk, dir.path(), &recovered).unwrap();
    flip(&dir.path().join(IDENTITY_FILE), 13);
    assert_eq!(identity::load(&RealDisk, dir.path()).unwrap(), Some(recovered));
}

#[test]
fn a_directory_with_only_a_witness_is_no_new_member() {
    for name in ["history", "history.copy", COPY_FILE] {
        let temporary = tempfile::tempdir().unwrap();
        let dir = temporary.path();
        if name == COPY_FILE {
            identity::store(&RealDisk, dir, &formed()).unwrap();
            std::fs::remove_file(dir.join(IDENTITY_FILE)).unwrap();
        } else {
            std::fs::write(dir.join(name), "whatever it has").unwrap();
        }
        let error = identity::open(&RealDisk, dir, OWNER.member, 1).unwrap_err().to_string();
        assert!(error.contains(&format!("the file {name} of a member that has run")), "{error}");
        assert_eq!(RealDisk.list(dir).unwrap(), [name]);
    }
}

#[test]
fn the_copy_of_a_member_that_never_had_a_log_is_no_witness() {
    let dir = tempfile::tempdir().unwrap();
    identity::open(&RealDisk, dir.path(), OWNER.member, 1).unwrap();
    std::fs::remove_file(dir.path().join(IDENTITY_FILE)).unwrap();
    identity::open(&RealDisk, dir.path(), OWNER.member, 2).unwrap();
}
