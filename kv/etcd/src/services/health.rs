//! The health check that all gRPC services share.

use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::{self, BoxStream};
use kv::client::Consistency;
use kv::command::{KeyRange, Range};
use kv::internal::own_health;
use kv::server::Api;
use tonic::{Request, Response, Status};

use crate::messages::error::over_limit;
use crate::proto::grpc::health::v1::health_check_response::ServingStatus;
use crate::proto::grpc::health::v1::{
    HealthCheckRequest, HealthCheckResponse, HealthListRequest, HealthListResponse, health_list_response,
    health_server,
};

/// How often a watched status is checked.
const WATCH_INTERVAL: Duration = Duration::from_secs(1);

/// The key that a check reads. It need not exist.
const KEY: &str = "health";

/// The service. Its requests need no user.
pub(crate) struct Health(pub(crate) Api);

/// Whether this member can answer a read, maybe with old data. One that has no leader serves too: if it was restarted for
/// that, it would only need more time.
async fn status(api: &Api) -> ServingStatus {
    if own_health(api).why_not_serving().is_some() {
        return ServingStatus::NotServing;
    }
    let range = Range { count_only: true, ..Range::of(KeyRange::Key(KEY.into())) };
    match api.data().range(range, Consistency::Serializable).await {
        Ok(_) => ServingStatus::Serving,
        Err(_) => ServingStatus::NotServing,
    }
}

const fn response(status: ServingStatus) -> HealthCheckResponse {
    HealthCheckResponse { status: status as i32 }
}

/// The store for health checks. They need no user, and no memory that clients can take.
pub(crate) fn for_checks(api: &Api) -> Api {
    api.for_caller(kv::command::Caller::Cluster).on_connection(api.quotas().separate_quota(1 << 30))
}

impl Health {
    /// Lists the only status there is: that of the whole server.
    pub(crate) async fn list(self, _: HealthListRequest) -> Result<HealthListResponse, Status> {
        let value = Some(response(status(&self.0).await));
        Ok(HealthListResponse { statuses: vec![health_list_response::Entry { key: String::new(), value }] })
    }
}

#[tonic::async_trait]
impl health_server::Health for Health {
    async fn check(
        &self,
        request: Request<HealthCheckRequest>,
    ) -> Result<Response<HealthCheckResponse>, Status> {
        // As in etcd, only the whole server has a status.
        if !request.get_ref().service.is_empty() {
            return Err(Status::not_found("unknown service"));
        }
        Ok(Response::new(response(status(&self.0).await)))
    }

    type WatchStream = BoxStream<'static, Result<HealthCheckResponse, Status>>;

    async fn watch(
        &self,
        request: Request<HealthCheckRequest>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        if !request.get_ref().service.is_empty() {
            let unknown = stream::iter([Ok(response(ServingStatus::ServiceUnknown))]);
            return Ok(Response::new(unknown.chain(stream::pending()).boxed()));
        }
        let permit = self
            .0
            .quotas()
            .watch_permit(&KeyRange::Key(KEY.into()), 0)
            .map_err(|reason| over_limit(&reason))?;
        let changes = stream::unfold((self.0.clone(), None, permit), async |(api, last, permit)| {
            loop {
                let now = status(&api).await;
                if Some(now) != last {
                    return Some((Ok(response(now)), (api, Some(now), permit)));
                }
                tokio::select! {
                    biased;
                    () = api.stopping() => return None,
                    () = api.sleep(WATCH_INTERVAL) => {}
                }
            }
        });
        Ok(Response::new(changes.boxed()))
    }
}
