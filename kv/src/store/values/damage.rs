//! The states of a damaged record, from its discovery to its repair or loss. The reasons are in `docs/adr/0028-lost-values.md`.

use bytes::Bytes;
use raft::clock::Monotonic;

use crate::command::Revision;

/// What became of a damaged record.
#[derive(Clone, Debug)]
pub(crate) enum Repair {
    /// A copy is being looked for.
    Wanted(Search),
    /// No member has a copy. The file is rewritten with a [hole](super::record::HOLE) in its place.
    Lost,
    /// Nobody can read this version any more.
    Unneeded,
    /// A good record, until the file is rewritten with it.
    Done(Bytes),
}

/// How far the search for a copy has come.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Search {
    /// When its first attempt failed.
    pub(crate) since: Option<Monotonic>,
    /// Whether it has failed for so long that nothing should wait for it.
    pub(crate) is_overdue: bool,
    /// Whether all places on this member's disk could be read, and have no copy.
    pub(crate) is_exhausted_here: bool,
    /// Whether the files that cannot be read are [kept](super::Remains), so that the search need not wait for them.
    pub(crate) has_kept_unreadable: bool,
}

/// Whether a damaged value will come back.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Outlook {
    /// Probably in a moment.
    Sought,
    /// No copy was found. One may be on a member that does not answer, or in a file that cannot be read.
    Missing,
    /// Every member has said that it has no copy.
    Lost,
}

impl Repair {
    /// `None` if nobody lacks the value.
    pub(crate) const fn outlook(&self) -> Option<Outlook> {
        match self {
            Self::Wanted(Search { is_overdue: false, .. }) => Some(Outlook::Sought),
            Self::Wanted(_) => Some(Outlook::Missing),
            Self::Lost => Some(Outlook::Lost),
            Self::Unneeded | Self::Done(_) => None,
        }
    }
}

/// The cause of a read that found a damaged record. Other values can still be read.
#[derive(Clone, Copy, Debug, thiserror::Error)]
#[error("the value of revision {revision} is damaged, {}", match .outlook {
    Outlook::Sought => "and not repaired yet",
    Outlook::Missing => "and no member has sent a copy",
    Outlook::Lost => "and no member has a copy",
})]
pub(crate) struct DamagedValue {
    pub(crate) revision: Revision,
    pub(crate) outlook: Outlook,
}
