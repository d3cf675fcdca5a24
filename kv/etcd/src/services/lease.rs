//! The Lease service.

use futures_util::{Stream, StreamExt};
use http::Response;
use kv::command::{LeaseId, Operation, OperationResult};
use kv::server::Api;
use kv::wire::LeaseReport;
use prost::Message;
use tonic::Status;
use tonic::body::Body;

use super::grpc::requests::{self, RequestBody};
use super::grpc::stream;
use super::grpc::unary::{self, Call};
use super::kv::unexpected;
use super::pool;
use crate::messages::convert;
use crate::messages::error::{Error, status};
use crate::messages::header;
use crate::proto::etcdserverpb as pb;

/// The shortest time to live, in seconds. As in etcd, a request for less gets this.
const TTL_MIN: i64 = 2;

/// The longest time to live, in seconds.
const TTL_MAX: i64 = 9_000_000_000;

/// How many renewals of one stream are under way at the same time.
const RENEWALS_MAX: usize = 64;

/// Grants, renews and reports leases.
pub(crate) struct Lease(pub(crate) Api);

/// Whole seconds, as etcd rounds them.
fn seconds(ms: u64) -> i64 {
    header::signed(ms / 1_000)
}

async fn report(api: &Api, id: i64, keys: bool) -> Result<Option<LeaseReport>, Status> {
    let Some(lease) = convert::lease(id) else { return Ok(None) };
    api.data().lease(lease, keys).await.map_err(|error| status(&error))
}

async fn renew(api: Api, id: i64) -> Result<pb::LeaseKeepAliveResponse, Status> {
    // The header comes first: the lease may end after it was renewed, and clients may compare the revisions.
    let header = Some(header::now(&api));
    let report = match convert::lease(id) {
        Some(lease) => api.data().keep_lease_alive(lease).await.map_err(|error| status(&error))?,
        None => None,
    };
    Ok(pb::LeaseKeepAliveResponse { header, id, ttl: report.map_or(0, |report| seconds(report.ttl_ms)) })
}

/// Runs up to [`RENEWALS_MAX`] renewals at once, and returns their results in order. Further ones stay unread.
fn pipelined<T, F>(renewals: impl Stream<Item = F>) -> impl Stream<Item = Result<T, Status>>
where
    T: Send + 'static,
    F: Future<Output = Result<T, Status>> + Send + 'static,
{
    renewals.map(pool::detach).buffered(raft::drawn!(RENEWALS_MAX))
}

/// Answers the stream of renewals.
pub(super) fn keep_alive(
    Call { api, request, .. }: Call<impl RequestBody>,
) -> Result<Response<Body>, Status> {
    let (needs_leader, renewing) = (stream::needs_leader(request.headers()), api.clone());
    let permitted = requests::each::<pb::LeaseKeepAliveRequest>(&api, request)?.then(move |request| {
        let api = renewing.clone();
        async move { (api.quotas().renewal_permit().await, api, request) }
    });
    let renewals = permitted.map(|(permit, api, request)| async move {
        let _permit = permit;
        let renewed = renew(api, request?.id).await?;
        unary::with_prefix(&renewed, renewed.encoded_len())
    });
    Ok(unary::response(stream::body_of(stream::guard(pipelined(renewals), &api, needs_leader))))
}

impl Lease {
    pub(super) async fn lease_grant(
        self,
        request: pb::LeaseGrantRequest,
    ) -> Result<pb::LeaseGrantResponse, Status> {
        let pb::LeaseGrantRequest { ttl, id } = request;
        if ttl > TTL_MAX {
            return Err(Error::TTL_TOO_LARGE.into());
        }
        let ttl = ttl.max(TTL_MIN);
        let operation =
            Operation::GrantLease { lease: convert::lease(id), ttl_ms: convert::number(ttl) * 1_000 };
        let done = self.0.data().operate(operation).await.map_err(|error| status(&error))?;
        let OperationResult::LeaseGranted { lease } = done.result else { return Err(unexpected()) };
        let header = Some(header::at(&self.0, done.revision));
        let id = convert::lease_number(Some(lease));
        Ok(pb::LeaseGrantResponse { header, id, ttl, error: String::new() })
    }

    pub(super) async fn lease_revoke(
        self,
        request: pb::LeaseRevokeRequest,
    ) -> Result<pb::LeaseRevokeResponse, Status> {
        let lease = convert::lease(request.id).ok_or(Error::LEASE_NOT_FOUND)?;
        let done =
            self.0.data().operate(Operation::RevokeLease { lease }).await.map_err(|error| status(&error))?;
        Ok(pb::LeaseRevokeResponse { header: Some(header::at(&self.0, done.revision)) })
    }

    pub(super) async fn lease_time_to_live(
        self,
        request: pb::LeaseTimeToLiveRequest,
    ) -> Result<pb::LeaseTimeToLiveResponse, Status> {
        let pb::LeaseTimeToLiveRequest { id, keys } = request;
        let report = report(&self.0, id, keys).await?;
        let header = Some(header::now(&self.0));
        Ok(match report {
            Some(LeaseReport { ttl_ms, left_ms, keys }) => pb::LeaseTimeToLiveResponse {
                header,
                id,
                ttl: seconds(left_ms),
                // Rounded up, because a standby copies the lease from this answer.
                granted_ttl: header::signed(ttl_ms.div_ceil(1_000)),
                keys,
            },
            None => pb::LeaseTimeToLiveResponse { header, id, ttl: -1, ..Default::default() },
        })
    }

    pub(super) async fn lease_leases(
        self,
        _: pb::LeaseLeasesRequest,
    ) -> Result<pb::LeaseLeasesResponse, Status> {
        let leases = self.0.data().leases().await.map_err(|error| status(&error))?;
        let id = |lease: LeaseId| pb::LeaseStatus { id: convert::lease_number(Some(lease)) };
        let leases = leases.into_iter().map(id).collect();
        Ok(pb::LeaseLeasesResponse { header: Some(header::now(&self.0)), leases })
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::pin::pin;

    use futures_util::FutureExt;
    use futures_util::stream::iter;
    use tokio::sync::oneshot;

    use super::*;

    #[tokio::test]
    async fn a_stream_reads_a_further_renewal_only_when_one_of_64_is_answered() {
        let (mut finish, renewals): (Vec<_>, Vec<_>) = (0..100).map(|_| oneshot::channel::<usize>()).unzip();
        let read = Cell::new(0);
        let renewals = iter(renewals).inspect(|_| read.set(read.get() + 1));
        let mut answers = pin!(pipelined(renewals.map(|renewal| renewal.map(|id| Ok(id.unwrap())))));
        assert!(answers.next().now_or_never().is_none());
        assert_eq!(read.get(), 64);

        finish.remove(0).send(0).unwrap();
        assert_eq!(answers.next().await.unwrap().unwrap(), 0);
        assert!(answers.next().now_or_never().is_none());
        assert_eq!(read.get(), 65);

        for (index, finish) in finish.into_iter().enumerate().rev() {
            finish.send(index + 1).unwrap();
        }
        assert_eq!(answers.map(Result::unwrap).collect::<Vec<_>>().await, Vec::from_iter(1..100));
    }
}
