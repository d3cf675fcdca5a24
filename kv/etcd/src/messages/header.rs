//! The header of every response: ids, revision and term.

use kv::command::Revision;
use kv::server::{Api, MemberState};

use crate::proto::etcdserverpb::ResponseHeader;

/// The header of a response that was made at `revision`.
pub(crate) fn at(api: &Api, revision: Revision) -> ResponseHeader {
    let MemberState { cluster, member, term, .. } = api.monitor().member_state();
    ResponseHeader {
        cluster_id: cluster_id(cluster),
        member_id: member_id(cluster, member),
        revision: signed(revision),
        raft_term: term,
    }
}

/// The header of a response that does not depend on a revision.
pub(crate) fn now(api: &Api) -> ResponseHeader {
    at(api, api.monitor().member_state().revision)
}

/// Numbers are signed in etcd's API.
pub(crate) fn signed(number: u64) -> i64 {
    i64::try_from(number).unwrap_or(i64::MAX)
}

/// Turns a hash into an id. Ids in etcd are large random numbers. This one is also positive as a signed number.
fn large(number: u64) -> u64 {
    (number >> 2) | (1 << 62)
}

/// The cluster's id in etcd's API.
#[must_use]
pub fn cluster_id(cluster: u128) -> u64 {
    large((cluster >> 64) as u64 ^ cluster as u64)
}

/// A member's id in etcd's API. It differs between clusters, as programs expect.
pub(crate) fn member_id(cluster: u128, member: u64) -> u64 {
    member_id_in(cluster_id(cluster), member)
}

/// The id that etcd's API shows for a member, given the `cluster_id` in its headers and the member's id in raftkv.
#[must_use]
pub fn member_id_in(cluster_id: u64, member: u64) -> u64 {
    // SplitMix64's mixing function.
    let z = cluster_id.wrapping_add(member.wrapping_mul(0x9e37_79b9_7f4a_7c15));
    let z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    large(z ^ (z >> 31))
}
