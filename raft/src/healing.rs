//! The parts of the [`supervisor`](crate::supervisor) that release 0.3.0 offered.

pub use crate::datadir::is_quarantine as is_set_aside;
pub use crate::supervisor::{
    BEGINS_ALONE, Guard, Healer, HealingError, Leader, ListError, ReadMemberList, RestoreBackup,
    StartFailure, next_id, role_obstacle,
};
