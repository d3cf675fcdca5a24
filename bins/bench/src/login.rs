//! Sends gRPC requests as the host's user. A run may last longer than a token.

use std::cell::{Cell, RefCell};

use etcd::proto::etcdserverpb::AuthenticateRequest;
use etcd::proto::etcdserverpb::auth_client::AuthClient;
use tokio::sync::Mutex;
use tonic::metadata::AsciiMetadataValue;
use tonic::transport::Channel;
use tonic::{Code, Request, Response, Status};

use crate::Host;

/// The token that all clients share.
#[derive(Default)]
pub(crate) struct Login {
    /// `None` for anonymous requests.
    user: Option<AuthenticateRequest>,
    /// `None` before the first login, and if authentication is disabled.
    token: RefCell<Option<AsciiMetadataValue>>,
    /// The number of logins so far.
    generation: Cell<u64>,
    /// Only one client logs in: the server hashes the password each time.
    renewal: Mutex<()>,
}

impl Login {
    pub(crate) fn new(host: &dyn Host) -> Self {
        let request = |(name, password): (&str, &str)| AuthenticateRequest {
            name: name.into(),
            password: password.into(),
        };
        Self { user: host.user().map(request), ..Self::default() }
    }

    /// Sends `message` with the token. If that has expired, logs in and sends it again.
    pub(crate) async fn call<M: Clone, T>(
        &self,
        channel: &Channel,
        message: M,
        send: impl AsyncFn(&Channel, Request<M>) -> Result<Response<T>, Status>,
    ) -> Result<T, Status> {
        if let Some(user) = &self.user {
            if self.generation.get() == 0 {
                self.renew(channel, user, 0).await?;
            }
            let generation = self.generation.get();
            match send(channel, self.request(message.clone())).await {
                Err(status) if status.code() == Code::Unauthenticated => {
                    self.renew(channel, user, generation).await?
                }
                result => return result.map(Response::into_inner),
            }
        }
        send(channel, self.request(message)).await.map(Response::into_inner)
    }

    fn request<M>(&self, message: M) -> Request<M> {
        let mut request = Request::new(message);
        if let Some(token) = self.token.borrow().clone() {
            request.metadata_mut().insert("token", token);
        }
        request
    }

    /// Replaces the token of the generation `expired`, unless another client has done so.
    async fn renew(&self, channel: &Channel, user: &AuthenticateRequest, expired: u64) -> Result<(), Status> {
        let _renewal = self.renewal.lock().await;
        if self.generation.get() == expired {
            let token = match Box::pin(AuthClient::new(channel.clone()).authenticate(user.clone())).await {
                Ok(response) => Some(response.into_inner().token.parse()),
                // Authentication is disabled.
                Err(status) if status.code() == Code::FailedPrecondition => None,
                Err(status) => return Err(status),
            };
            self.token.replace(token.transpose().map_err(|_| Status::internal("the token is not ASCII"))?);
            self.generation.set(expired + 1);
        }
        Ok(())
    }
}
