//! [`supervisor::decide`](crate::supervisor::decide) under the names that it had in release 0.3.0.

pub use crate::datadir::{CONFLICT as HOLD_FILE, HaltMarker as Hold};
pub use crate::history::{HISTORY_FILE, Outline};
pub use crate::supervisor::decide::{
    Bootstrap as Founding, Cause, Conflict, LifeCycle, List, LocalState as Own, MemberState as Standing,
    Naming, Objection, Parent, Phase, ProbedPeer as Sight, RecoveryClaim as Claim, Situation,
    StartOptions as Wishes, Step, View, Waiting,
};
