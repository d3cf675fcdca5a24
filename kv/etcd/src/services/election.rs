//! The Election service.

use bytes::Bytes;
use http::Response;
use kv::command::{
    Compare, CompareTarget, DeleteRange, KeyRange, KeyValue, OperationResult, Put, Relation, Revision, Txn,
    TxnOperation,
};
use kv::server::memory::Pool;
use kv::server::{Api, WatchPermit};
use tonic::Status;
use tonic::body::Body;

use super::grpc::{stream, unary};
use super::pool;
use super::wait_queue::{self, Waiter};
use crate::messages::convert;
use crate::messages::error::status;
use crate::messages::header::{self, signed};
use crate::proto::etcdserverpb::ResponseHeader;
use crate::proto::v3electionpb::{
    CampaignRequest, CampaignResponse, LeaderKey, LeaderRequest, LeaderResponse, ProclaimRequest,
    ProclaimResponse, ResignRequest, ResignResponse,
};

/// Campaigns for the lead, and reports who has it.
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
        let done = self.0.data().txn(Txn { compares, success: vec![step], failure: vec![] }).await;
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
    /// The key that was last reported, and the revision up to which its changes are known.
    reported: Option<(Bytes, Revision)>,
    _permit: WatchPermit,
}

impl Observer {
    /// The next leader, or the next value of the same one.
    async fn next(&mut self) -> Result<(KeyValue, Revision), Status> {
        loop {
            if let Some((leader, revision)) = self.reported.take() {
                let key = KeyRange::Key(leader);
                if let Some(pair) = wait_queue::next_change(&self.api, key, revision, false).await?
                    && pair.version > 0
                {
                    // Many observers share this pair. Each gets a copy when there is room for it.
                    drop(self.api.account().reserve(Pool::Small, pair.value.len()).await);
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

impl Election {
    pub(super) async fn campaign(self, request: CampaignRequest) -> Result<CampaignResponse, Status> {
        let CampaignRequest { name, lease, value } = request;
        let (place, revision) = Waiter::at_front(&self.0, &name, lease, value).await?;
        let leader = LeaderKey {
            name,
            key: place.key.clone(),
            rev: signed(place.revision),
            lease: convert::lease_number(Some(place.lease)),
        };
        let header = header::at(&self.0, revision);
        Ok(CampaignResponse { header: Some(header), leader: Some(leader) })
    }

    pub(super) async fn proclaim(self, request: ProclaimRequest) -> Result<ProclaimResponse, Status> {
        let ProclaimRequest { leader, value } = request;
        let header = Some(self.set_value(&leader_key(leader)?, value).await?);
        Ok(ProclaimResponse { header })
    }

    pub(super) async fn leader(self, request: LeaderRequest) -> Result<LeaderResponse, Status> {
        let (leader, revision) = wait_queue::first(&self.0, &request.name).await?;
        let leader = leader.ok_or_else(|| Status::unknown("election: no leader"))?;
        let header = Some(header::at(&self.0, revision));
        Ok(LeaderResponse { header, kv: Some(convert::pair(leader)) })
    }

    pub(super) fn observe(self, request: &LeaderRequest) -> Result<Response<Body>, Status> {
        let _permit = wait_queue::permit(&self.0, &request.name, 0)?;
        // The request's buffer can be much larger than the name.
        let name = Bytes::copy_from_slice(&request.name);
        let observer = Observer { api: self.0.clone(), name, reported: None, _permit };
        let leaders = futures_util::stream::try_unfold(observer, |mut observer| {
            pool::detach(async move {
                let (leader, revision) = observer.next().await?;
                observer.reported = Some((Bytes::copy_from_slice(&leader.key), revision));

                let header = Some(header::at(&observer.api, revision));
                let message = stream::frame(
                    &observer.api,
                    &LeaderResponse { header, kv: Some(convert::pair(leader)) },
                )?;
                Ok(Some((message, observer)))
            })
        });
        Ok(unary::response(stream::body_of(stream::guard(leaders, &self.0, false))))
    }

    pub(super) async fn resign(self, request: ResignRequest) -> Result<ResignResponse, Status> {
        let leader = leader_key(request.leader)?;
        let delete = DeleteRange { range: KeyRange::Key(leader.key.clone()), prev_kv: false };
        let (_, header) = self.as_leader(&leader, TxnOperation::DeleteRange(delete)).await?;
        Ok(ResignResponse { header: Some(header) })
    }
}
