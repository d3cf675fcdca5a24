//! Asks the source about itself. etcd's API shows none of its settings, so some are found by a request that is just too large.

use bytes::Bytes;
use kv::command::LeaseId;

use super::problem::Refusal;
use super::source::probe;
use super::{Problem, Session, Source, leases};
use crate::messages::convert::number;
use crate::proto::etcdserverpb::alarm_request::AlarmAction;
use crate::proto::etcdserverpb::cluster_client::ClusterClient;
use crate::proto::etcdserverpb::maintenance_client::MaintenanceClient;
use crate::proto::etcdserverpb::{self as pb, request_op};

/// etcd receives messages that exceed its `--max-request-bytes` by this much, and checks only writes exactly.
const GRPC_OVERHEAD_BYTES: usize = 512 << 10;

/// The first member of a source. Nothing that it is asked changes it.
pub struct Inspection(Session);

/// What the source says about itself.
#[derive(Clone, Debug)]
pub struct SourceStatus {
    /// Its release, such as `3.5.21`.
    pub version: String,
    /// The size of its database, and so of a snapshot.
    pub database_bytes: u64,
    /// The id of the member that has answered.
    pub member: u64,
    /// All members.
    pub members: Vec<pb::Member>,
    /// The names of its alarms.
    pub alarms: Vec<&'static str>,
}

impl Inspection {
    /// Reaches the source, and logs in if that is needed.
    ///
    /// # Errors
    /// It does not answer, or refuses the login.
    pub async fn of(source: &Source) -> Result<Self, Problem> {
        source.session_at(0, 0).await.map(Self)
    }

    /// # Errors
    /// The source does not answer, or the user lacks the role `root`.
    pub async fn status(&self) -> Result<SourceStatus, Problem> {
        let mut client = MaintenanceClient::new(self.0.endpoint.clone());
        let status = self.0.call(client.status(pb::StatusRequest {})).await?;
        Ok(SourceStatus {
            version: status.version,
            database_bytes: number(status.db_size),
            member: status.header.unwrap_or_default().member_id,
            members: self.0.members().await?,
            alarms: self.0.alarms().await?.iter().map(pb::AlarmType::as_str_name).collect(),
        })
    }

    /// The mark of an earlier cut, if the source has one.
    ///
    /// # Errors
    /// The source does not answer.
    pub async fn mark(&self) -> Result<Option<u64>, Problem> {
        Ok(leases::find_mark(&self.0).await?.map(LeaseId::get))
    }

    /// Whether the source takes transactions with more operations than these.
    ///
    /// # Errors
    /// The source does not answer.
    pub async fn exceeds_operations(&self, operations_max: usize) -> Result<bool, Problem> {
        let read = pb::RequestOp { request: Some(request_op::Request::RequestRange(probe(0, true))) };
        // The branch does not run.
        let txn = pb::TxnRequest { failure: vec![read; operations_max + 1], ..Default::default() };
        is_accepted(self.0.call(self.0.kv().txn(txn)).await.map(drop))
    }

    /// Whether the source's `--max-request-bytes` is above this.
    ///
    /// # Errors
    /// The source does not answer.
    pub async fn exceeds_request_bytes(&self, bytes_max: usize) -> Result<bool, Problem> {
        let key = Bytes::from(vec![0; bytes_max + GRPC_OVERHEAD_BYTES]);
        is_accepted(
            self.0.call(self.0.kv().range(pb::RangeRequest { key, ..probe(0, true) })).await.map(drop),
        )
    }

    /// Whether the name in a client's certificate counts as a user. `None` while authentication is disabled.
    ///
    /// # Errors
    /// The source does not answer.
    pub async fn takes_certificates_for_users(&self) -> Result<Option<bool>, Problem> {
        if !self.0.users().await?.is_enabled() {
            return Ok(None);
        }
        Ok(Some(self.0.read_without_token().await? != Some(Refusal::NoUser)))
    }
}

fn is_accepted(answer: Result<(), tonic::Status>) -> Result<bool, Problem> {
    match answer {
        Ok(()) => Ok(true),
        Err(status) if Refusal::of(&status) == Some(Refusal::TooLarge) => Ok(false),
        Err(status) => Err(status.into()),
    }
}

impl Session {
    pub(super) async fn members(&self) -> Result<Vec<pb::Member>, Problem> {
        let mut client = ClusterClient::new(self.endpoint.clone());
        Ok(self.call(client.member_list(pb::MemberListRequest::default())).await?.members)
    }

    pub(super) async fn alarms(&self) -> Result<Vec<pb::AlarmType>, Problem> {
        Ok(self.alarm(AlarmAction::Get).await?.iter().map(pb::AlarmMember::alarm).collect())
    }

    pub(super) async fn alarm(&self, action: AlarmAction) -> Result<Vec<pb::AlarmMember>, Problem> {
        let alarm = if action == AlarmAction::Get { pb::AlarmType::None } else { pb::AlarmType::Nospace };
        let request = pb::AlarmRequest { action: action.into(), member_id: 0, alarm: alarm.into() };
        Ok(self.call(MaintenanceClient::new(self.endpoint.clone()).alarm(request)).await?.alarms)
    }
}
