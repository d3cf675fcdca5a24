//! What a member has noticed that needs a person, although no request fails for it.

use std::sync::PoisonError;

use serde::{Deserialize, Serialize};

use super::Service;
use super::parts::Monitor;

/// The kind of a [`Concern`]. Members exchange these by their position.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum ConcernKind {
    /// Another cluster answers at the address of a member, or at a listed one.
    SecondCluster,
    /// A node without the data of a member answers at its address.
    EmptyMember,
    /// The operator's list and the members differ, or the list cannot be read.
    ListDiffers,
    /// The data directory has the files of an earlier member.
    DataSetAside,
    /// The last scheduled backup has failed.
    BackupsFailing,
}

impl ConcernKind {
    /// All kinds.
    pub const ALL: &[Self] = &[
        Self::SecondCluster,
        Self::EmptyMember,
        Self::ListDiffers,
        Self::DataSetAside,
        Self::BackupsFailing,
    ];

    /// Its name in metrics and in JSON.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::SecondCluster => "second_cluster",
            Self::EmptyMember => "empty_member",
            Self::ListDiffers => "list_differs",
            Self::DataSetAside => "data_set_aside",
            Self::BackupsFailing => "backups_failing",
        }
    }
}

/// Something that an operator should know.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Concern {
    /// Its kind.
    pub kind: ConcernKind,
    /// The member at whose address it was found, if there is one.
    pub member: Option<u64>,
    /// What is wrong and what to do. It follows the name of the member that reports it, and may contain any character.
    pub text: String,
}

impl Monitor<'_> {
    /// What this member has noticed. Except for backups, that needs a [`Lookout`](crate::server::Lookout).
    #[must_use]
    pub fn concerns(self) -> Vec<Concern> {
        self.service.concerns()
    }
}

impl Service {
    pub(super) fn concerns(&self) -> Vec<Concern> {
        let mut concerns = self.concerns.lock().unwrap_or_else(PoisonError::into_inner).clone();
        if self.backup_state.get().is_some_and(|read| read().is_failing) {
            let text = "cannot save its scheduled backups; its log says why".to_owned();
            concerns.push(Concern { kind: ConcernKind::BackupsFailing, member: None, text });
        }
        concerns
    }
}
