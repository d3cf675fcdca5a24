//! raftkv's own service beside etcd's: reports on [following](crate::follow) a source, and switches.

use kv::follow::{Fence, Step};
use kv::server::Api;
use tonic::{Request, Response, Status};

use crate::follow;
use crate::messages::error::known;
use crate::proto::raftkvpb::switch_request::Action;
use crate::proto::raftkvpb::{
    FenceRequest, FenceResponse, FollowReport, FollowReportRequest, SwitchRequest, SwitchResponse,
    follow_server,
};

pub(crate) struct Follow(pub(crate) Api);

#[tonic::async_trait]
impl follow_server::Follow for Follow {
    async fn report(&self, request: Request<FollowReportRequest>) -> Result<Response<FollowReport>, Status> {
        if request.get_ref().confirmed {
            self.0.follow().confirmed().await.map_err(Status::unavailable)?;
        }
        let mut response = Response::new(follow::report(&self.0).await);
        if let Some(succession) = self.0.follow().view().and_then(|view| follow::Succession::of(&view.state))
        {
            succession.write_to(response.metadata_mut());
        }
        Ok(response)
    }

    async fn switch(&self, request: Request<SwitchRequest>) -> Result<Response<SwitchResponse>, Status> {
        known::<Action>("action", request.get_ref().action)?;
        Ok(Response::new(follow::switch(&self.0, request.into_inner()).await))
    }

    async fn fence(&self, request: Request<FenceRequest>) -> Result<Response<FenceResponse>, Status> {
        let FenceRequest { by, turn, lift } = request.into_inner();
        if by == 0 {
            return Err(Status::invalid_argument("a fence needs the id of the standby"));
        }
        let (follow, fence) = (self.0.follow(), Fence { by, turn });
        let is_done = follow
            .submit(if lift { Step::Lift(fence) } else { Step::Fence(fence) })
            .await
            .map_err(Status::unavailable)?;
        let view = follow.confirmed().await.map_err(Status::unavailable)?;
        if !is_done || (!lift && view.state.fence != Some(fence)) {
            return Err(Status::failed_precondition(
                "the source follows another store, or another standby has closed it",
            ));
        }
        Ok(Response::new(FenceResponse { revision: view.revision }))
    }
}
