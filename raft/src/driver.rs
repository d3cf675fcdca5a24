//! [`node`](crate::node) under the name that it had in the release fc3e643.

pub use crate::node::{
    Leadership, Membership, NodeOptions, NodeStatus, Observer, RaftHandle, SpaceOptions, StartError,
    StopReason, start,
};

/// Use [`Environment`](crate::node::Environment).
#[deprecated(since = "0.2.0", note = "renamed to `node::Environment`")]
pub type Seams = crate::node::Environment;
