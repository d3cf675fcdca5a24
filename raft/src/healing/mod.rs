//! The parts of the [`supervisor`](crate::supervisor) that release 0.3.0 offered, for a program that writes its own loop.

mod guard;
pub(crate) mod healer;

pub use crate::datadir::is_quarantine as is_set_aside;
pub use crate::supervisor::announcement::BEGINS_ALONE;
pub use crate::supervisor::{
    HealingError, Leader, ListError, ReadMemberList, RestoreBackup, StartFailure, next_id, role_obstacle,
};
pub use guard::Guard;
pub use healer::Healer;
