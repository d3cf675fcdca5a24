use super::*;
use crate::command::Access;
use crate::version::ClusterVersion;

pub(crate) const HERE: Audience = Audience { cluster: 1, version: ClusterVersion::V3 };

/// With the users `root` and `alice`, and authentication enabled.
pub(crate) fn enabled() -> Arc<Auth> {
    let mut auth = Arc::new(Auth::default());
    let add = |name: &str| AuthChange::AddUser { name: name.into(), password: Some("hash".into()) };
    let changes = [
        add(ROOT),
        add("alice"),
        AuthChange::GrantRole { user: ROOT.into(), role: ROOT.into() },
        AuthChange::Enable { secret: Bytes::from_static(b"secret") },
    ];
    changes.into_iter().for_each(|change| auth.change(change).unwrap());
    auth
}

fn half_open(start: &'static str, end: &'static str) -> KeyRange {
    KeyRange::HalfOpen { start: start.into(), end: end.into() }
}

fn grant(role: &str, range: KeyRange, access: Access) -> AuthChange {
    AuthChange::GrantPermission { role: role.into(), permission: Permission { range, access } }
}

#[test]
fn a_token_proves_its_caller_until_something_is_changed() {
    let auth = enabled();
    let alice = auth.caller("alice").unwrap();
    let token = auth.sign(alice.clone(), 7, HERE);
    let claims = auth.verify(&token, HERE).unwrap();
    assert_eq!((claims.caller, claims.signed_ms), (alice, 7));
    for at in 0..token.len() {
        let mut forged = token.to_vec();
        forged[at] ^= 1;
        assert!(auth.verify(&forged, HERE).is_err(), "byte {at}");
        assert!(auth.verify(&token[..at], HERE).is_err(), "cut at {at}");
    }
    // Enabling authentication again makes a new secret.
    let mut later = auth.clone();
    later.change(AuthChange::Disable).unwrap();
    for ignored in [&token[..], &token[1..], b"short"] {
        assert_eq!(later.verify(ignored, HERE), Err(AuthError::NotEnabled));
    }
    later.change(AuthChange::Enable { secret: Bytes::from_static(b"other") }).unwrap();
    assert_eq!(later.verify(&token, HERE), Err(AuthError::InvalidToken));
    let mut copy = Auth::clone(&auth);
    copy.renew_secret();
    assert_eq!(copy.verify(&token, HERE), Err(AuthError::InvalidToken), "tokens of the original");
    assert_eq!(
        auth.verify(&copy.sign(Caller::Cluster, 7, HERE), HERE),
        Err(AuthError::InvalidToken),
        "tokens of a restored copy"
    );
    // A member that has not applied the last changes cannot say that a new token is invalid.
    let new = later.sign(Caller::Cluster, 7, HERE);
    assert_eq!(auth.verify(&new, HERE), Err(AuthError::Behind));
    assert_eq!(Auth::default().verify(&new, HERE), Err(AuthError::Behind));
}

#[test]
fn a_token_belongs_to_one_cluster_once_its_version_is_raised() {
    let auth = enabled();
    let (before, sibling) =
        (Audience { version: ClusterVersion::V2, ..HERE }, Audience { cluster: 2, ..HERE });
    let (old, new) = (auth.sign(Caller::Cluster, 7, before), auth.sign(Caller::Cluster, 7, HERE));
    let accepts = |token: &[u8]| [before, HERE, sibling].map(|audience| auth.verify(token, audience).is_ok());
    assert_eq!((accepts(&old), accepts(&new)), ([true, false, false], [true, true, false]));
    // Members of the release before check exactly this.
    let (claims, signature) = old.split_at(old.len() - 32);
    let signer = <hmac::Hmac<sha2::Sha256> as hmac::KeyInit>::new_from_slice(b"secret").unwrap();
    assert!(hmac::Mac::verify_slice(hmac::Mac::chain_update(signer, claims), signature).is_ok());
}

#[test]
fn a_new_password_ends_the_rights_of_the_old_one() {
    let mut auth = enabled();
    let old = auth.caller("alice").unwrap();
    assert!(auth.rights(&old).is_ok());
    // A change of somebody else does not matter.
    auth.change(AuthChange::AddUser { name: "bob".into(), password: None }).unwrap();
    assert!(auth.rights(&old).is_ok());
    let mut changed = auth.clone();
    let password = "new".to_owned();
    changed.change(AuthChange::ChangePassword { name: "alice".into(), password }).unwrap();
    assert_eq!(changed.rights(&old).err(), Some(AuthError::InvalidToken));
    // The same name may belong to somebody else later.
    auth.change(AuthChange::DeleteUser { name: "alice".into() }).unwrap();
    auth.change(AuthChange::AddUser { name: "alice".into(), password: None }).unwrap();
    assert_eq!(auth.rights(&old).err(), Some(AuthError::InvalidToken));
}

#[test]
fn permissions_together_must_cover_the_whole_range() {
    let mut auth = enabled();
    let changes = [
        AuthChange::AddRole { name: "one".into() },
        AuthChange::AddRole { name: "two".into() },
        grant("one", half_open("b", "d"), Access::Read),
        grant("two", half_open("d", "f"), Access::ReadWrite),
        grant("two", KeyRange::Key("x".into()), Access::Write),
        AuthChange::GrantRole { user: "alice".into(), role: "one".into() },
        AuthChange::GrantRole { user: "alice".into(), role: "two".into() },
    ];
    changes.into_iter().for_each(|change| auth.change(change).unwrap());
    let alice = auth.caller("alice").unwrap();
    let rights = auth.rights(&alice).unwrap();
    let key = |key: &'static str| KeyRange::Key(key.into());
    let cases = [
        (key("b"), true, false),
        (key("d"), true, true),
        (key("f"), false, false),
        (key("x"), false, true),
        (half_open("b", "f"), true, false),
        (half_open("b", "f\0"), false, false),
        (half_open("a", "c"), false, false),
        (half_open("d", "e"), true, true),
        (KeyRange::From("d".into()), false, false),
        (KeyRange::Prefix("d".into()), true, true),
        (KeyRange::Prefix(Bytes::new()), false, false),
    ];
    for (range, read, write) in cases {
        assert_eq!((rights.read(&range).is_ok(), rights.write(&range).is_ok()), (read, write), "{range:?}");
    }
    assert_eq!(rights.root(), Err(AuthError::PermissionDenied));
}

#[test]
fn refused_changes_change_nothing() {
    let text = |name: &str| name.to_owned();
    let (alice, root, no) = (|| text("alice"), || text(ROOT), || text("nobody"));
    let read = |range| Permission { range, access: Access::Read };
    let mut auth = enabled();
    auth.change(AuthChange::AddRole { name: text("r") }).unwrap();
    let cases = [
        (AuthChange::AddUser { name: alice(), password: None }, AuthError::UserExists),
        (AuthChange::AddUser { name: text(""), password: None }, AuthError::UserEmpty),
        (AuthChange::DeleteUser { name: no() }, AuthError::UserNotFound),
        (AuthChange::DeleteUser { name: root() }, AuthError::InvalidChange),
        (AuthChange::ChangePassword { name: no(), password: text("") }, AuthError::UserNotFound),
        (AuthChange::GrantRole { user: alice(), role: no() }, AuthError::RoleNotFound),
        (AuthChange::GrantRole { user: no(), role: text("r") }, AuthError::UserNotFound),
        (AuthChange::RevokeRole { user: alice(), role: text("r") }, AuthError::RoleNotGranted),
        (AuthChange::RevokeRole { user: root(), role: root() }, AuthError::InvalidChange),
        (AuthChange::AddRole { name: text("r") }, AuthError::RoleExists),
        (AuthChange::AddRole { name: text("") }, AuthError::RoleEmpty),
        (AuthChange::DeleteRole { name: no() }, AuthError::RoleNotFound),
        (AuthChange::DeleteRole { name: root() }, AuthError::InvalidChange),
        (grant("nobody", KeyRange::Key("k".into()), Access::Read), AuthError::RoleNotFound),
        (grant("r", half_open("b", "a"), Access::Read), AuthError::InvalidChange),
        (
            AuthChange::RevokePermission { role: text("r"), range: KeyRange::Key("k".into()) },
            AuthError::PermissionNotGranted,
        ),
    ];
    for (change, error) in cases {
        let before = auth.clone();
        assert_eq!(auth.change(change.clone()), Err(error), "{change:?}");
        assert_eq!(auth, before);
    }
    // A second permission for the same range replaces the first one.
    auth.change(grant("r", KeyRange::Key("k".into()), Access::Write)).unwrap();
    auth.change(grant("r", KeyRange::Key("k".into()), Access::Read)).unwrap();
    assert_eq!(auth.roles()["r"].permissions(), [read(KeyRange::Key("k".into()))]);
    assert_eq!(Auth::decode(&auth.encode()).as_ref(), Ok(&*auth));
}

#[test]
fn authentication_needs_somebody_who_can_disable_it() {
    let mut auth = Arc::new(Auth::default());
    let enable = || AuthChange::Enable { secret: Bytes::from_static(b"secret") };
    assert_eq!(auth.change(enable()), Err(AuthError::RootUserNotFound));
    auth.change(AuthChange::AddUser { name: ROOT.into(), password: None }).unwrap();
    assert_eq!(auth.change(enable()), Err(AuthError::RootRoleNotGranted));
    auth.change(AuthChange::GrantRole { user: ROOT.into(), role: ROOT.into() }).unwrap();
    auth.change(enable()).unwrap();
    let revision = auth.revision();
    auth.change(enable()).unwrap();
    assert_eq!((auth.is_enabled(), auth.revision()), (true, revision), "it was enabled already");
}
