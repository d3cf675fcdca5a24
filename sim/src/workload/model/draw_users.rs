//! Draws requests about users and roles, and those of operators.

use etcd::proto::authpb::Permission;
use etcd::proto::authpb::permission::Type;

use super::commands::PASSWORDS;
use super::draw::Draw;
use super::message::{Needs, Password, Request, UsersChange, UsersQuery};
use super::users::ROOT;

/// The users and roles that a run tries to keep, besides `root`.
pub(super) const USERS: [&str; 2] = ["ann", "bob"];
const ROLES: [&str; 2] = ["left", "right"];

/// With an empty request, none of them changes anything.
const ADMIN_METHODS: [(&str, Needs); 11] = [
    ("/etcdserverpb.Cluster/MemberList", Needs::User),
    ("/etcdserverpb.Cluster/MemberAdd", Needs::Root),
    ("/etcdserverpb.Cluster/MemberRemove", Needs::Root),
    ("/etcdserverpb.Cluster/MemberUpdate", Needs::Root),
    ("/etcdserverpb.Cluster/MemberPromote", Needs::Root),
    ("/etcdserverpb.Maintenance/Status", Needs::User),
    ("/etcdserverpb.Maintenance/Alarm", Needs::User),
    ("/etcdserverpb.Maintenance/Defragment", Needs::RootOfMember),
    ("/etcdserverpb.Maintenance/HashKV", Needs::RootOfMember),
    ("/etcdserverpb.Maintenance/MoveLeader", Needs::Root),
    ("/etcdserverpb.Maintenance/Downgrade", Needs::Root),
];

impl Draw<'_> {
    fn user(&mut self) -> String {
        (*self.random.pick(&["ann", "ann", "ann", "bob", "bob", "bob", "eve", ROOT])).to_owned()
    }

    fn role(&mut self) -> String {
        (*self.random.pick(&["left", "left", "left", "right", "right", "right", "other", ROOT])).to_owned()
    }

    /// Most are sent as hashes, which costs no time.
    fn password(&mut self) -> Password {
        Password { text: self.random.pick::<&str>(&PASSWORDS), is_hashed: self.random.chance(800) }
    }

    fn permission(&mut self) -> Permission {
        let (key, range_end) = self.any_keys();
        let access = self.random.pick(&[Type::Read, Type::Write, Type::Readwrite, Type::Readwrite]);
        Permission { perm_type: (*access).into(), key, range_end }
    }

    /// Mostly with the right password.
    pub(super) fn login(&mut self, name: &str) -> Request {
        let right = self.state.users.users.get(name).and_then(|user| user.password);
        let other = *self.random.pick(&["old", "new", ""]);
        Request::Login {
            name: name.to_owned(),
            password: right.filter(|_| self.random.chance(850)).unwrap_or(other),
        }
    }

    /// A request whose answer depends on little but the caller's rights.
    pub(super) fn about_users(&mut self) -> Request {
        match self.random.below(26) {
            0 => Request::Query(
                self.random.pick(&[UsersQuery::Status, UsersQuery::Users, UsersQuery::Roles]).clone(),
            ),
            1..3 => Request::Query(UsersQuery::User { name: self.user() }),
            3..5 => Request::Query(UsersQuery::Role { name: self.role() }),
            5..9 => {
                let (method, needs) = *self.random.pick(&ADMIN_METHODS);
                Request::Admin { method, needs }
            }
            9 if self.profile.compacts => self.compact(),
            10 => Request::Alarm { member: 7, is_on: false },
            11 => Request::Change(self.change()),
            12 => {
                let name = self.user();
                self.login(&name)
            }
            13..20 => self.about_leases(),
            20..22 => Request::Delete(self.delete()),
            _ => Request::Watch(self.watch()),
        }
    }

    pub(super) fn change(&mut self) -> UsersChange {
        let (user, role) = (self.user(), self.role());
        match self.random.below(40) {
            0 => UsersChange::Enable,
            1 | 2 => UsersChange::Disable,
            3 | 4 => {
                let password = self.password();
                let password = self.random.chance(600).then_some(password);
                UsersChange::AddUser {
                    name: if self.random.chance(100) { String::new() } else { user },
                    password,
                }
            }
            5 | 6 => UsersChange::DeleteUser { name: user },
            7..11 if self.random.chance(100) => {
                UsersChange::ChangePassword { name: user, password: Password { text: "", is_hashed: false } }
            }
            7..11 => UsersChange::ChangePassword { name: user, password: self.password() },
            11..16 => UsersChange::GrantRole { user, role },
            16..21 => UsersChange::RevokeRole { user, role },
            21 | 22 => {
                UsersChange::AddRole { name: if self.random.chance(100) { String::new() } else { role } }
            }
            23 | 24 => UsersChange::DeleteRole { name: role },
            25..31 => UsersChange::GrantPermission { role, permission: self.permission() },
            choice => {
                let granted = self.state.users.roles.get(&role).filter(|all| !all.is_empty() && choice != 39);
                let (other, perm_type) = (self.permission(), self.random.range(0..3));
                let Permission { key, range_end, .. } =
                    granted.map_or(other, |all| self.random.pick(all).clone());
                match choice {
                    31..34 => UsersChange::GrantPermission {
                        role,
                        permission: Permission { perm_type, key, range_end },
                    },
                    _ => UsersChange::RevokePermission { role, key, range_end },
                }
            }
        }
    }

    /// The next step towards enabled authentication with users who have some rights, if one is left.
    pub(super) fn repair(&mut self) -> Option<UsersChange> {
        let users = &self.state.users;
        if let Some(name) = [ROOT].into_iter().chain(USERS).find(|name| !users.users.contains_key(*name)) {
            return Some(UsersChange::AddUser { name: name.to_owned(), password: Some(self.password()) });
        }
        if !users.users[ROOT].roles.contains(ROOT) {
            return Some(UsersChange::GrantRole { user: ROOT.to_owned(), role: ROOT.to_owned() });
        }
        for (user, role) in
            USERS.into_iter().zip(ROLES).map(|(user, role)| (user.to_owned(), role.to_owned()))
        {
            match users.roles.get(&role) {
                None => return Some(UsersChange::AddRole { name: role }),
                Some(granted) if granted.len() < 3 => {
                    return Some(UsersChange::GrantPermission { role, permission: self.permission() });
                }
                Some(_) if users.users[&user].roles.is_empty() => {
                    return Some(UsersChange::GrantRole { user, role });
                }
                Some(_) => {}
            }
        }
        users.enabled_at.is_none().then_some(UsersChange::Enable)
    }
}
