//! The Election service.

use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::stream::{self, BoxStream};
use kv::command::{
    Compare, CompareTarget, DeleteRange, KeyRange, KeyValue, OperationResult, Put, Relation, Revision, Txn,
    TxnOperation,
};
use kv::server::{Api, WatchPermit};
use tonic::{Request, Response, Status};

use super::grpc::response_budget::Paced;
use super::pool;
use super::wait_queue::{self, Waiter};
use crate::messages::convert;
use crate::messages::error::status;
use crate::messages::header::{self, signed};
use crate::proto::etcdserverpb::ResponseHeader;
use crate::proto::v3electionpb::{
    CampaignRequest, CampaignResponse, LeaderKey, LeaderRequest, LeaderResponse, ProclaimRequest,
    ProclaimResponse, ResignRequest, ResignResponse, election_server,
};

/// Campaigns for the lead, and reports who has it.
#[derive(Clone)]
pub(crate) struct Election(pub(crate) Api);

fn leader_key(leader: Option<LeaderKey>) -> Result<LeaderKey, Status> {
    leader.ok_or_else(|| Status::unknown("\"leader\" field must be provided"))
}

impl Election {
    /// Runs a step if `leader` still leads. Returns whether it does.
    async fn as_leader(
        &self,
        leader: &LeaderKey,
        step: TxnOperation,
    ) -> Result<(bool, ResponseHeader), Status> {
        let created = CompareTarget::CreateRevision(leader.rev.cast_unsigned());
        let leads = Compare::of(leader.key.clone(), Relation::Equal, created);
        let compares = if raft::mutant!("proclaim-unchecked") { vec![] } else { vec![leads] };
        let done = self.0.txn(Txn { compares, success: vec![step], failure: vec![] }).await;
        let done = done.map_err(|error| status(&error))?;
        let leads = matches!(done.result, OperationResult::Txn { succeeded: true, .. });
        Ok((leads, header::at(&self.0, done.revision)))
    }

    async fn set_value(&self, leader: &LeaderKey, value: Bytes) -> Result<ResponseHeader, Status> {
        let put = Put { key: leader.key.clone(), value, prev_kv: false, lease: convert::lease(leader.lease) };
        match self.as_leader(leader, TxnOperation::Put(put)).await? {
            (true, header) => Ok(header),
            (false, _) => Err(Status::unknown("election: not leader")),
        }
    }
}

/// Follows the leaders of an election.
struct Observer {
    api: Api,
    name: Bytes,
    /// The pair that was last reported, and the revision up to which its changes are known.
    reported: Option<(KeyValue, Revision)>,
    _permit: WatchPermit,
}

impl Observer {
    /// The next leader, or the next value of the same one.
    async fn next(&mut self) -> Result<(KeyValue, Revision), Status> {
        loop {
            if let Some((leader, revision)) = self.reported.take() {
                let key = KeyRange::Key(leader.key);
                if let Some(pair) = wait_queue::next_change(&self.api, key, revision, false).await?
                    && pair.version > 0
                {
                    let revision = pair.mod_revision;
                    return Ok((pair, revision));
                }
            }
            match wait_queue::first(&self.api, &self.name).await? {
                (Some(leader), revision) => return Ok((leader, revision)),
                (None, revision) => {
                    let all = KeyRange::Prefix([&self.name[..], b"/"].concat().into());
                    wait_queue::next_change(&self.api, all, revision, false).await?;
                }
            }
        }
    }
}

#[tonic::async_trait]
impl election_server::Election for Election {
    async fn campaign(
        &self,
        request: Request<CampaignRequest>,
    ) -> Result<Response<CampaignResponse>, Status> {
        let CampaignRequest { name, lease, value } = request.into_inner();
        let (place, revision) = Waiter::at_front(&self.0, &name, lease, value).await?;
        let leader = LeaderKey {
            name,
            key: place.key.clone(),
            rev: signed(place.revision),
            lease: convert::lease_number(Some(place.lease)),
        };
        let header = header::at(&self.0, revision);
        Ok(Response::new(CampaignResponse { header: Some(header), leader: Some(leader) }))
    }

    async fn proclaim(
        &self,
        request: Request<ProclaimRequest>,
    ) -> Result<Response<ProclaimResponse>, Status> {
        let ProclaimRequest { leader, value } = request.into_inner();
        let header = Some(self.set_value(&leader_key(leader)?, value).await?);
        Ok(Response::new(ProclaimResponse { header }))
    }

    async fn leader(&self, request: Request<LeaderRequest>) -> Result<Response<LeaderResponse>, Status> {
        let (leader, revision) = wait_queue::first(&self.0, &request.into_inner().name).await?;
        let leader = leader.ok_or_else(|| Status::unknown("election: no leader"))?;
        let header = Some(header::at(&self.0, revision));
        Ok(Response::new(LeaderResponse { header, kv: Some(convert::pair(leader)) }))
    }

    type ObserveStream = BoxStream<'static, Result<LeaderResponse, Status>>;

    async fn observe(
        &self,
        request: Request<LeaderRequest>,
    ) -> Result<Response<Self::ObserveStream>, Status> {
        let name = request.into_inner().name;
        let _permit = wait_queue::permit(&self.0, &name, 0)?;
        let observer = Observer { api: self.0.clone(), name, reported: None, _permit };
        let leaders = stream::try_unfold(observer, |mut observer| {
            pool::detach(async move {
                let (leader, revision) = observer.next().await?;
                observer.reported = Some((leader.clone(), revision));
                let header = Some(header::at(&observer.api, revision));
                Ok(Some((LeaderResponse { header, kv: Some(convert::pair(leader)) }, observer)))
            })
        });
        let mut response =
            Response::new(crate::services::grpc::stream::guard(leaders.boxed(), &self.0, false));
        response.extensions_mut().insert(Paced);
        Ok(response)
    }

    async fn resign(&self, request: Request<ResignRequest>) -> Result<Response<ResignResponse>, Status> {
        let leader = leader_key(request.into_inner().leader)?;
        let delete = DeleteRange { range: KeyRange::Key(leader.key.clone()), prev_kv: false };
        let (_, header) = self.as_leader(&leader, TxnOperation::DeleteRange(delete)).await?;
        Ok(Response::new(ResignResponse { header: Some(header) }))
    }
}
