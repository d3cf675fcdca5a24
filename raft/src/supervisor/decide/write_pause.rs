//! Whether a self-healing member takes writes while it is the only voter. `supervisor::growth` ends the pause.

use super::{Bootstrap, LocalState, Step, View};
use crate::mutant;

/// When the only voter of a cluster refuses writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum WritePause {
    /// It takes them.
    Never,
    /// It begins alone with a backup, and nobody has forced that. Its writes could be lost in two ways:
    ///
    /// - It is set to restore. If it lost its disk, it would restore the backup again, and nothing would show that writes are missing.
    /// - A restore has named only this member, and the others return with the old cluster.
    ///
    /// The file `RESTORED` tells the next start.
    Begins,
    /// It has begun alone earlier. It pauses if `RESTORED` is still there, or if it is still set to restore.
    Resumes { is_set_to_restore: bool },
}

/// The pause of a member that starts with `step`.
pub(crate) fn write_pause(policy: Bootstrap, view: &View, step: &Step) -> WritePause {
    match &view.own {
        // After a recovery, its disk has the only copy of all data anyway, and the others may never return.
        LocalState::Member(member) if member.parent.is_some() => WritePause::Never,
        LocalState::Member(member) if member.has_founded_alone && !mutant!("restart-ends-hold") => {
            WritePause::Resumes { is_set_to_restore: policy == Bootstrap::Restore }
        }
        // Nobody can join, and `bootstrap` has waited until this list was settled.
        LocalState::Backup if view.list.len() == 1 => WritePause::Never,
        LocalState::Backup
            if matches!(policy, Bootstrap::Restore | Bootstrap::AloneIfUnopposed)
                && *step == (Step::Form { is_alone: true }) =>
        {
            WritePause::Begins
        }
        _ => WritePause::Never,
    }
}
