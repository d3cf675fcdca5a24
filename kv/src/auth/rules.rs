//! Who may send which request while authentication is enabled.
//!
//! [`Rule::of`] is the only such table. JSON and WebSocket requests become calls of the gRPC method, so they have its rule. A
//! request without a row is refused, also while authentication is disabled.

/// Who may send a request. A user with the role `root` may send all.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Rule {
    /// Everyone, even without a user.
    Anyone,
    /// Any user.
    User,
    /// A user with permissions for the keys in the request. The store checks both, in the state that it reads or changes.
    Keys,
    /// Everyone may open the stream. Each watch on it needs the permission to read its keys, for as long as it runs.
    Watches,
    /// A user with permissions for the keys of the lease, lock or election.
    KeysBehind,
    /// A user who asks about itself or one of its roles.
    Own,
    /// Only the role `root`, by the newest users of the cluster.
    Root,
    /// Only the role `root`. If the majority is lost, the users that this member knows count, so that it can be backed up.
    RootOfMember,
}

impl Rule {
    /// The rule of a gRPC method, given as `package.Service/Method`, or of a request of the private protocol, given as
    /// `raftkv/Request`.
    #[must_use]
    pub fn of(method: &str) -> Option<Self> {
        Some(match method.split_once('/')? {
            ("etcdserverpb.KV", "Range" | "RangeStream" | "Put" | "DeleteRange" | "Txn") => Self::Keys,
            ("etcdserverpb.KV", "Compact") => Self::Root,

            ("etcdserverpb.Watch", "Watch") => Self::Watches,

            ("etcdserverpb.Lease", "LeaseGrant") => Self::User,
            ("etcdserverpb.Lease", "LeaseRevoke" | "LeaseKeepAlive") => Self::KeysBehind,
            ("etcdserverpb.Lease", "LeaseTimeToLive" | "LeaseLeases") => Self::KeysBehind,

            ("etcdserverpb.Cluster", "MemberList") => Self::User,
            ("etcdserverpb.Cluster", "MemberAdd" | "MemberRemove") => Self::Root,
            ("etcdserverpb.Cluster", "MemberUpdate" | "MemberPromote") => Self::Root,

            // To raise or to clear an alarm needs the role `root`.
            ("etcdserverpb.Maintenance", "Alarm" | "Status") => Self::User,
            ("etcdserverpb.Maintenance", "Defragment" | "Hash" | "HashKV" | "Snapshot") => Self::RootOfMember,
            ("etcdserverpb.Maintenance", "MoveLeader" | "Downgrade") => Self::Root,

            ("etcdserverpb.Auth", "Authenticate" | "AuthStatus") => Self::Anyone,
            ("etcdserverpb.Auth", "UserGet" | "RoleGet") => Self::Own,
            ("etcdserverpb.Auth", "AuthEnable" | "AuthDisable") => Self::Root,
            ("etcdserverpb.Auth", "UserAdd" | "UserList" | "UserDelete" | "UserChangePassword") => Self::Root,
            ("etcdserverpb.Auth", "UserGrantRole" | "UserRevokeRole") => Self::Root,
            ("etcdserverpb.Auth", "RoleAdd" | "RoleList" | "RoleDelete") => Self::Root,
            ("etcdserverpb.Auth", "RoleGrantPermission" | "RoleRevokePermission") => Self::Root,

            ("v3lockpb.Lock", "Lock" | "Unlock") => Self::KeysBehind,
            ("v3electionpb.Election", "Campaign" | "Proclaim" | "Resign") => Self::KeysBehind,
            ("v3electionpb.Election", "Leader" | "Observe") => Self::KeysBehind,

            ("grpc.health.v1.Health", "Check" | "Watch" | "List") => Self::Anyone,

            ("raftkvpb.History", "RevisionAt") => Self::Root,
            ("raftkvpb.Journal", "Records") => Self::RootOfMember,
            // Without a leader nobody can log in, and this says why there is none.
            ("raftkvpb.Peers", "List") => Self::Anyone,

            // Like the status, they name no key.
            ("raftkvpb.Condition", "Report") | ("raftkvpb.HealthReports", "Collect") => Self::Anyone,

            ("raftkvpb.Follow", "Report") | ("raftkvpb.Fronts", "Collect") => Self::Anyone,
            ("raftkvpb.Fronts", "CollectWithHosts") => Self::RootOfMember,
            ("raftkvpb.Follow", "Switch" | "Fence") => Self::Root,
            ("raftkvpb.Upgrade", "Release") => Self::Anyone,
            ("raftkvpb.Upgrade", "Finish") => Self::RootOfMember,

            // It shows keys and users, and must work without a majority.
            ("raftkvpb.Usage", "Top") => Self::RootOfMember,

            // The data of the page at `/ui`, which is plain HTTP.
            ("ui", "state") => Self::RootOfMember,

            // Clients need these to find the leader. Members may send all requests of this protocol.
            ("raftkv", "Status" | "LeaderStatus" | "Members") => Self::Anyone,
            ("raftkv", "Propose" | "Range" | "Lease" | "Watch") => Self::RootOfMember,
            ("raftkv", "Membership" | "ChangeMembers" | "AddMember" | "ExpectMember") => Self::RootOfMember,
            ("raftkv", "TransferLeader" | "BackupBegin" | "BackupRead" | "BackupEnd") => Self::RootOfMember,

            _ => return None,
        })
    }
}
