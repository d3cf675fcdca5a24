//! The Maintenance service: status, hashes and the leader.

use std::collections::BTreeSet;
use std::sync::Arc;

use futures_util::stream::BoxStream;
use kv::auth::Rule;
use kv::client::Consistency;
use kv::command::{Operation, OperationResult};
use kv::server::Api;
use kv::wire::NodeReport;
use raft::core::{NodeId, Space};
use tonic::{Request, Response, Status};

use super::backup;
use super::resources::Resources;
use crate::messages::convert;
use crate::messages::error::{Error, known, status};
use crate::messages::header::{self, member_id, signed};
use crate::proto::etcdserverpb::alarm_request::AlarmAction;
use crate::proto::etcdserverpb::downgrade_request::DowngradeAction;
use crate::proto::etcdserverpb::{self as pb, maintenance_server};
use crate::{ETCD_VERSION, STORAGE_VERSION};

/// What etcd reports as the revision of the last compaction before the first.
const NOT_COMPACTED: i64 = -1;

/// Reports on this member, and serves backups.
#[derive(Clone)]
pub(crate) struct Maintenance(pub(crate) Api, pub(crate) Arc<Resources>);

impl Maintenance {
    fn header(&self) -> Option<pb::ResponseHeader> {
        Some(header::now(&self.0))
    }

    /// Raises or clears an alarm. Returns whether there was one before.
    async fn set_alarm(&self, member: u64, is_on: bool) -> Result<bool, Status> {
        // 0 stands for the whole cluster.
        if is_on && member != 0 {
            self.member(member).await?.ok_or(Error::MEMBER_NOT_FOUND)?;
        }
        let done = self.0.data().operate(Operation::SetAlarm { member, is_on }).await;
        let done = done.map_err(|error| status(&error))?;
        Ok(done.result == OperationResult::AlarmSet { was_on: true })
    }

    /// The member with an id of etcd's API.
    async fn member(&self, id: u64) -> Result<Option<NodeId>, Status> {
        let members =
            self.0.cluster().members(Consistency::Linearizable).await.map_err(|error| status(&error))?;
        let cluster = self.0.monitor().member_state().cluster;
        Ok(members.into_iter().map(|member| member.id).find(|member| member_id(cluster, member.0) == id))
    }

    /// A hash of all keys and their history up to a revision, or up to the newest.
    async fn hash_at(&self, revision: i64) -> Result<pb::HashKvResponse, Status> {
        let revision = Some(convert::number(revision)).filter(|revision| *revision > 0);
        let revision = if raft::mutant!("hash-newest") { None } else { revision };
        let hash = self.0.data().hash(revision).await.map_err(|error| status(&error))?;
        Ok(pb::HashKvResponse {
            header: self.header(),
            hash: u32::try_from(hash.hash & u64::from(u32::MAX)).unwrap_or_default(),
            compact_revision: if hash.compacted == 0 { NOT_COMPACTED } else { signed(hash.compacted) },
            hash_revision: signed(hash.revision),
        })
    }
}

/// The members with an alarm, which a client has raised or a full disk.
pub(crate) async fn alarmed(api: &Api) -> Result<Vec<u64>, Status> {
    let mut members = api.monitor().alarms().await.map_err(|error| status(&error))?;
    let leader = api.monitor().leader_status().await.map_err(|error| status(&error))?;
    let cluster = api.monitor().member_state().cluster;
    members.extend(full_members(cluster, &leader));
    let silent = kv::internal::full_silent_members(api, &leader).await;
    members.extend(silent.into_iter().map(|id| member_id(cluster, id.0)));
    Ok(members.into_iter().collect())
}

/// The same as far as this member knows, whose report is `own`. It asks no other member.
pub(crate) fn known_alarms(api: &Api, own: &NodeReport) -> BTreeSet<u64> {
    let mut members = api.monitor().known_alarms();
    members.extend(full_members(api.monitor().member_state().cluster, own));
    members
}

/// The members whose disks are nearly full, as the member that wrote the report knows them. A leader knows all that answer it.
fn full_members(cluster: u128, report: &NodeReport) -> impl Iterator<Item = u64> {
    let own = (report.id, report.space);
    let members = std::iter::once(own).chain(report.peers.iter().map(|peer| (peer.id, peer.space)));
    members.filter(|(_, space)| *space != Space::Ample).map(move |(id, _)| member_id(cluster, id))
}

#[tonic::async_trait]
impl maintenance_server::Maintenance for Maintenance {
    async fn alarm(&self, request: Request<pb::AlarmRequest>) -> Result<Response<pb::AlarmResponse>, Status> {
        let pb::AlarmRequest { action, member_id: member, alarm } = request.into_inner();
        let (action, alarm) = (known("action", action)?, known("alarm", alarm)?);
        if action != AlarmAction::Get {
            self.0.access().admit(Rule::Root).await.map_err(|error| status(&error))?;
        }
        let members = match (action, alarm) {
            (AlarmAction::Get, pb::AlarmType::None | pb::AlarmType::Nospace) => {
                let members = alarmed(&self.0).await?;
                // `etcdctl endpoint health` ends with this call, and runbooks then replace the next disk. etcd's learners refuse it too.
                // An alarm fails that command anyway, and must stay visible so that it can be cleared.
                if members.is_empty()
                    && let Some(why) = kv::internal::replacement_obstacle(&self.0)
                {
                    return Err(Status::unavailable(format!("not ready: {why}")));
                }
                members
            }
            (AlarmAction::Activate, pb::AlarmType::Nospace) => {
                self.set_alarm(member, true).await?;
                vec![member]
            }
            // An alarm about a full disk ends with its cause, not here.
            (AlarmAction::Deactivate, pb::AlarmType::Nospace) if self.set_alarm(member, false).await? => {
                vec![member]
            }
            (AlarmAction::Activate, _) => {
                return Err(Status::unimplemented("only the alarm NOSPACE can be raised"));
            }
            _ => vec![],
        };
        let alarm = pb::AlarmType::Nospace.into();
        let alarms = members.into_iter().map(|member_id| pb::AlarmMember { member_id, alarm }).collect();
        Ok(Response::new(pb::AlarmResponse { header: self.header(), alarms }))
    }

    async fn status(&self, _: Request<pb::StatusRequest>) -> Result<Response<pb::StatusResponse>, Status> {
        // Only what this member knows, so that a member that is cut off answers at once.
        let report = self.0.monitor().status().await;
        let mut errors = Vec::new();
        if report.leader.is_none() {
            errors.push("etcdserver: no leader".to_owned());
        }
        if !raft::mutant!("alarm-unreported") {
            let alarmed = known_alarms(&self.0, &report).into_iter();
            errors.extend(alarmed.map(|member| format!("memberID:{member} alarm:NOSPACE ")));
        }
        let cluster = self.0.monitor().member_state().cluster;
        // Some clients divide by it.
        let bytes = signed(report.disk_bytes.unwrap_or_default().max(1));
        Ok(Response::new(pb::StatusResponse {
            header: self.header(),
            version: ETCD_VERSION.to_owned(),
            db_size: bytes,
            leader: report.leader.map_or(0, |leader| member_id(cluster, leader)),
            raft_index: report.commit,
            raft_term: report.term + u64::from(raft::mutant!("status-term-ahead")),
            raft_applied_index: report.applied,
            errors,
            db_size_in_use: bytes,
            is_learner: report.learners.contains(&report.id),
            storage_version: STORAGE_VERSION.to_owned(),
            db_size_quota: signed(self.0.monitor().quota_bytes(&report)).max(bytes),
            downgrade_info: Some(pb::DowngradeInfo::default()),
        }))
    }

    async fn defragment(
        &self,
        _: Request<pb::DefragmentRequest>,
    ) -> Result<Response<pb::DefragmentResponse>, Status> {
        // The store frees unused space by itself: see `kv::state_machine::cleanup`. This is etcd's only response without a
        // header.
        Ok(Response::new(pb::DefragmentResponse { header: None }))
    }

    async fn hash(&self, _: Request<pb::HashRequest>) -> Result<Response<pb::HashResponse>, Status> {
        let pb::HashKvResponse { header, hash, .. } = self.hash_at(0).await?;
        Ok(Response::new(pb::HashResponse { header, hash }))
    }

    async fn hash_kv(
        &self,
        request: Request<pb::HashKvRequest>,
    ) -> Result<Response<pb::HashKvResponse>, Status> {
        Ok(Response::new(self.hash_at(request.into_inner().revision).await?))
    }

    type SnapshotStream = BoxStream<'static, Result<pb::SnapshotResponse, Status>>;

    async fn snapshot(
        &self,
        _: Request<pb::SnapshotRequest>,
    ) -> Result<Response<Self::SnapshotStream>, Status> {
        Ok(Response::new(backup::stream(&self.0, &self.1).await?))
    }

    async fn move_leader(
        &self,
        request: Request<pb::MoveLeaderRequest>,
    ) -> Result<Response<pb::MoveLeaderResponse>, Status> {
        let here = self.0.monitor().member_state();
        if here.leader != Some(here.member) {
            return Err(Error::NOT_LEADER.into());
        }
        let target = self.member(request.into_inner().target_id).await?.ok_or(Error::BAD_TRANSFEREE)?;
        // As in etcd, the request can be repeated. Another member may win the election.
        let leads = self.0.monitor().member_state().leader == Some(target.0);
        if !leads
            && self.0.cluster().transfer_leader(Some(target)).await.map_err(|error| status(&error))? != target
        {
            return Err(Error::LEADER_CHANGED.into());
        }
        Ok(Response::new(pb::MoveLeaderResponse { header: self.header() }))
    }

    async fn downgrade(
        &self,
        request: Request<pb::DowngradeRequest>,
    ) -> Result<Response<pb::DowngradeResponse>, Status> {
        // No older version of etcd can run on these files, so no version is a valid target.
        let pb::DowngradeRequest { action, version } = request.into_inner();
        let numbers: Option<Vec<u64>> = version.split('.').map(|number| number.parse().ok()).collect();
        let error = match (known("action", action)?, numbers.as_deref()) {
            (DowngradeAction::Cancel, _) => Error::NO_DOWNGRADE,
            (_, Some([_, _] | [_, _, _])) => Error::DOWNGRADE_TARGET,
            _ => Error::DOWNGRADE_FORMAT,
        };
        Err(error.into())
    }
}
