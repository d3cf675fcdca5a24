//! The state of all members, as one member can collect it with or without a leader.

use std::time::Duration;

use bytes::Bytes;
use raft::clock;
use raft::core::DEFAULT_PRIORITY;
use serde::{Deserialize, Serialize};

use super::parts::Monitor;
use super::{Concern, Service, ValueDamage};
use crate::version::ClusterVersion;
use crate::wire::{Member, NodeReport};

/// Asks a member for its [`MemberHealth`]. Its skipped fields follow in the answer, which release 0.2.0 neither reads nor sends.
pub(super) const QUESTION: &[u8] = b"health\x01";

/// How long a leader that answers no survey may take to send its status.
const STATUS_TIMEOUT: Duration = Duration::from_secs(1);

/// Returns the state of a member's scheduled backups.
pub(crate) type ReadBackupState = Box<dyn Fn() -> BackupState + Send + Sync>;

/// The scheduled backups of one member.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct BackupState {
    /// How often a backup is due.
    pub interval: Duration,
    /// The age of the newest backup, if there is one.
    pub age: Option<Duration>,
    /// Whether the last attempt to save one has failed. Only the member itself knows that.
    #[serde(skip)]
    pub is_failing: bool,
}

impl BackupState {
    /// See the fields.
    #[must_use]
    pub const fn new(interval: Duration, age: Option<Duration>) -> Self {
        Self { interval, age, is_failing: false }
    }
}

/// What a member says about itself.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub struct MemberHealth {
    /// Its status.
    pub report: NodeReport,
    /// `None` if it has no schedule.
    pub backups: Option<BackupState>,
    /// The damage in its values.
    #[serde(skip)]
    pub values: ValueDamage,
    /// What it has noticed.
    #[serde(skip)]
    pub concerns: Vec<Concern>,
    /// Its zone and its leader priority.
    #[serde(skip)]
    pub placement: Placement,
}

/// Where a member is, and whether it is wanted as the leader.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Placement {
    /// Its [zone](crate::server::Node::set_zone), which may contain any character.
    pub zone: Option<String>,
    /// Its [leader priority](raft::node::RaftHandle::set_priority).
    pub priority: u8,
}

impl Default for Placement {
    fn default() -> Self {
        Self { zone: None, priority: DEFAULT_PRIORITY }
    }
}

impl MemberHealth {
    fn decode(answer: &[u8]) -> Option<Self> {
        let (health, rest) = postcard::take_from_bytes::<Self>(answer).ok()?;
        // Release 0.2.0 sends none of these.
        let (values, rest) = postcard::take_from_bytes(rest).unwrap_or_default();
        let (concerns, rest) = postcard::take_from_bytes(rest).unwrap_or_default();
        Some(Self { values, concerns, placement: postcard::from_bytes(rest).unwrap_or_default(), ..health })
    }
}

impl Monitor<'_> {
    /// The state of this member's scheduled backups, if it has a schedule.
    #[must_use]
    pub fn backup_state(self) -> Option<BackupState> {
        self.service.backup_state.get().map(|read| read())
    }

    /// This member's zone and leader priority.
    #[must_use]
    pub fn placement(self) -> Placement {
        self.service.placement()
    }

    /// The members in this member's newest configuration. It asks no other member.
    #[must_use]
    pub fn known_members(self) -> Vec<Member> {
        self.service.members()
    }

    /// The members in this member's newest configuration, each with its health or the reason why that is unknown. Needs no
    /// leader, checks no rights, and takes at most 2 s.
    pub async fn overview(self) -> Vec<(Member, Result<MemberHealth, String>)> {
        let service = &self.service;
        let answers = service.survey(QUESTION).await;
        let mut overview = Vec::new();
        for member in service.members() {
            let mut health = match answers.iter().find(|(id, _)| *id == member.id) {
                Some((_, Ok(answer))) => {
                    MemberHealth::decode(answer).ok_or_else(|| "its answer cannot be decoded".to_owned())
                }
                Some((_, Err(reason))) => Err(reason.to_string()),
                None => Err("it was not asked".to_owned()),
            };
            // A leader of 0.1.0 answers no survey, but only it knows the progress of the others.
            if member.leader && health.is_err() && self.cluster().cluster_version() < Some(ClusterVersion::V3)
            {
                let status = clock::timeout(&*service.local.clock, STATUS_TIMEOUT, service.leader_status());
                if let Ok(Ok(report)) = status.await
                    && report.id == member.id.0
                {
                    health = Ok(MemberHealth {
                        report,
                        backups: None,
                        values: ValueDamage::default(),
                        concerns: Vec::new(),
                        placement: Placement::default(),
                    });
                }
            }
            overview.push((member, health));
        }
        overview
    }
}

impl Service {
    fn placement(&self) -> Placement {
        let priority =
            self.local.node().map_or(DEFAULT_PRIORITY, |node| node.raft.priority_of(node.raft.id()));
        Placement { zone: self.zone.get().cloned(), priority }
    }

    pub(super) async fn encoded_health(&self) -> Bytes {
        let backups = self.backup_state.get().map(|read| read());
        let (report, values, concerns) = (self.report().await, self.value_damage(), self.concerns());
        let health = MemberHealth { report, backups, values, concerns, placement: self.placement() };
        postcard::to_stdvec(&(&health, health.values, &health.concerns, &health.placement))
            .unwrap_or_default()
            .into()
    }
}
