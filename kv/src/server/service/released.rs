//! The methods that [`Api`] had in 0.2.0. Each is now in one of its parts.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use raft::core::{Change, NodeId};
use raft::net::Remote;
use raft::why::{Record, Report};

use super::{
    Api, ConnectionQuota, Counts, MemberChangeError, MemberHealth, MemberState, Proof, RangePages,
    RangeParts, RequestPermit, SavedState, UpgradeError, WatchPermit,
};
use crate::auth::{Auth, AuthSettings, Rights, Rule};
use crate::client::Done;
use crate::client::{ClientError, Consistency};
use crate::command::{AuthError, Caller, KeyRange, LeaseId, Operation, Range, RangeResult, Revision, Txn};
use crate::server::memory::Unread;
use crate::server::usage::{SlowThresholds, Top, TopOptions, Totals, WatchMeter};
use crate::state_machine::HistoryHash;
use crate::state_machine::pinned_range::EncodedBytes;
use crate::timeline::Timeline;
use crate::version::{ClusterVersion, VersionTooLow};
use crate::watch::{PastReads, WatchHub};
use crate::wire::{LeaseReport, Member, Membership, NodeReport, ServerReason};
use raft::transport::PeerState;

macro_rules! forward {
    ($part:ident async: $(fn $name:ident($($argument:ident: $type:ty),*) $(-> $result:ty)?;)*) => {
        #[doc(hidden)]
        impl Api {
            $(pub async fn $name(&self, $($argument: $type),*) $(-> $result)? { self.$part().$name($($argument),*).await })*
        }
    };
    ($part:ident: $(fn $name:ident($($argument:ident: $type:ty),*) $(-> $result:ty)?;)*) => {
        #[doc(hidden)]
        impl Api {
            $(pub fn $name(&self, $($argument: $type),*) $(-> $result)? { self.$part().$name($($argument),*) })*
        }
    };
}

forward! {
    data:
    fn watches() -> Option<&WatchHub>;
}

forward! {
    data async:
    fn save() -> Result<SavedState, ClientError>;
    fn keep_lease_alive(lease: LeaseId) -> Result<Option<LeaseReport>, ClientError>;
    fn lease(lease: LeaseId, with_keys: bool) -> Result<Option<LeaseReport>, ClientError>;
    fn leases() -> Result<Vec<LeaseId>, ClientError>;
    fn range_pages(range: Range, consistency: Consistency, page_bytes: usize) -> Result<(RangeResult, Option<RangePages>), ClientError>;
    fn range_in_parts(range: Range, consistency: Consistency, part_bytes: usize, encoded_bytes: EncodedBytes) -> Result<(RangeResult, Option<RangeParts>), ClientError>;
    fn range(range: Range, consistency: Consistency) -> Result<RangeResult, ClientError>;
    fn txn(txn: Txn) -> Result<Done, ClientError>;
    fn txn_with(txn: Txn, consistency: Consistency) -> Result<Done, ClientError>;
    fn hash(revision: Option<Revision>) -> Result<HistoryHash, ClientError>;
    fn operate(operation: Operation) -> Result<Done, ClientError>;
    fn operate_until_known(operation: Operation) -> Result<Done, ClientError>;
}

forward! {
    access:
    fn auth_settings() -> AuthSettings;
    fn set_auth_settings(settings: AuthSettings);
    fn users_revision() -> u64;
    fn check_here(check: impl Fn(Rights<'_>) -> Result<(), AuthError>) -> Result<(), AuthError>;
}

forward! {
    access async:
    fn token(caller: Caller) -> Result<Bytes, ClientError>;
    fn auth() -> Result<Arc<Auth>, ClientError>;
    fn auth_of_member() -> Result<Arc<Auth>, ClientError>;
    fn know_users() -> Result<(), ClientError>;
    fn admit(rule: Rule) -> Result<(), ClientError>;
    fn users_change(revision: u64);
    fn until_refused(check: impl Fn(Rights<'_>) -> Result<(), AuthError> + Send + Sync) -> AuthError;
    fn check(check: impl Fn(Rights<'_>) -> Result<(), AuthError> + Send + Sync) -> Result<(), ClientError>;
}

forward! {
    cluster:
    fn client_urls(id: NodeId) -> String;
    fn cluster_version() -> Option<ClusterVersion>;
}

forward! {
    cluster async:
    fn peer_address(urls: &str, uses_tls: bool) -> Result<String, VersionTooLow>;
    fn move_member(id: NodeId, address: &str) -> Result<(), ClientError>;
    fn peer_states() -> Vec<PeerState>;
    fn members(consistency: Consistency) -> Result<Vec<Member>, ClientError>;
    fn membership() -> Result<Membership, ClientError>;
    fn expect_member(peer: String, joining: bool) -> Result<Membership, ClientError>;
    fn transfer_leader(to: Option<NodeId>) -> Result<NodeId, ClientError>;
    fn change_members(changes: Vec<Change>) -> Result<Membership, MemberChangeError>;
    fn finish_upgrade() -> Result<ClusterVersion, UpgradeError>;
}

forward! {
    monitor:
    fn known_members() -> Vec<Member>;
    fn unix_ms() -> Option<u64>;
    fn is_voter() -> bool;
    fn known_alarms() -> BTreeSet<u64>;
    fn counts() -> Counts;
    fn member_state() -> MemberState;
    fn set_slow_thresholds(thresholds: SlowThresholds);
    fn watch_meter(range: &KeyRange) -> WatchMeter;
    fn journal() -> Option<Record>;
}

forward! {
    monitor async:
    fn overview() -> Vec<(Member, Result<MemberHealth, String>)>;
    fn alarms() -> Result<BTreeSet<u64>, ClientError>;
    fn timeline() -> Result<Timeline, ClientError>;
    fn status() -> NodeReport;
    fn leader_status() -> Result<NodeReport, ClientError>;
    fn has_leader() -> bool;
    fn without_leader();
    fn top(options: TopOptions) -> Top;
    fn totals() -> Totals;
    fn journals() -> Vec<Record>;
    fn why() -> Report;
}

forward! {
    quotas:
    fn connection_quota() -> ConnectionQuota;
    fn connection_quota_of(client: &Remote) -> ConnectionQuota;
    fn watch_permit(range: &KeyRange, more_bytes: usize) -> Result<WatchPermit, ServerReason>;
    fn past_reads() -> PastReads;
    fn unread() -> &Unread;
    fn request_bytes_max() -> usize;
    fn txn_operations_max() -> usize;
}

forward! {
    quotas async:
    fn renewal_permit() -> RequestPermit;
    fn login_permit() -> RequestPermit;
}

#[doc(hidden)]
impl Api {
    pub async fn identify(&self, token: &[u8]) -> Result<Caller, ClientError> {
        self.caller_of(Rule::Keys, Proof::Token(token)).await
    }

    pub async fn user(&self, name: &str) -> Caller {
        self.caller_of(Rule::Keys, Proof::Certificate(name)).await.unwrap_or(Caller::Unknown)
    }
}
