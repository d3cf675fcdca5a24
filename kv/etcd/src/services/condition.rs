//! raftkv's own service beside etcd's: says whether this member has damaged values, or has noticed something else.

use kv::server::Api;
use raft::identity::ClusterId;
use tonic::{Request, Response, Status};

use crate::proto::raftkvpb::{Concern, ConditionRequest, ConditionResponse, condition_server};

pub(crate) struct Condition(pub(crate) Api);

#[tonic::async_trait]
impl condition_server::Condition for Condition {
    async fn report(&self, _: Request<ConditionRequest>) -> Result<Response<ConditionResponse>, Status> {
        let values = self.0.monitor().value_damage();
        let concerns = self.0.monitor().concerns().into_iter().map(|it| Concern {
            kind: it.kind.name().to_owned(),
            member: it.member.unwrap_or(0),
            text: it.text,
        });
        let cluster = Some(self.0.monitor().member_state().cluster).filter(|id| *id != 0);
        let placement = self.0.monitor().placement();
        Ok(Response::new(ConditionResponse {
            zone: placement.zone.unwrap_or_default(),
            leader_priority: placement.priority.into(),
            cluster: cluster.map(|id| ClusterId(id).to_string()).unwrap_or_default(),
            concerns: concerns.collect(),
            damaged_values: values.damaged,
            lost_values: values.lost,
            blocked: values.is_blocked,
            behind: self.0.monitor().is_behind(),
            backups_failing: self.0.monitor().backup_state().is_some_and(|backups| backups.is_failing),
        }))
    }
}
