//! Authenticates the user of a command, for clusters with authentication.

use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::Bytes;
use etcd::proto::etcdserverpb::AuthenticateRequest;
use etcd::proto::etcdserverpb::auth_client::AuthClient;
use kv::client::{Client, ClientError, ClientReason};
use kv::command::AuthError;
use kv::wire::ServerReason;
use raft::clock::{Clock, RealClock, sleep};
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Request};

use crate::cli::{Command, GlobalArgs, User};
use crate::commands::{client, is_outage, net, process_seed};
use crate::failure::Failure;
use crate::net::Connector;
use crate::output::terminal;

/// The pause before a command authenticates again.
const PAUSE: Duration = Duration::from_millis(100);

/// A connection for gRPC clients. It is opened by the first request. `addresses` may be a member's list of URLs.
pub(crate) fn channel(global: &GlobalArgs, addresses: &str, timeout: Duration) -> Result<Channel, Failure> {
    let endpoint = raft::address::plain(addresses);
    // The connector adds TLS.
    let authority = crate::config::socket_path(endpoint).map_or(endpoint, |_| "localhost");
    let server = Endpoint::from_shared(format!("http://{authority}"));
    let server = server.map_err(|error| Failure::NotDone(format!("{endpoint}: {error}")))?;
    let connector = Connector(net(global)?, endpoint.to_owned());
    Ok(server.connect_timeout(timeout).timeout(timeout).connect_with_connector_lazy(connector))
}

/// A gRPC request of the command's user.
pub(crate) fn with_token<T>(global: &GlobalArgs, message: T) -> Request<T> {
    let mut request = Request::new(message);
    if !global.token.is_empty()
        && let Ok(token) = URL_SAFE_NO_PAD.encode(&global.token).parse()
    {
        request.metadata_mut().insert("token", token);
    }
    request
}

/// Whether a request was refused because the user's token has ended. A command that runs for long then needs
/// [`new_client`].
pub(crate) fn has_ended(error: &ClientError) -> bool {
    matches!(error.reason(), ClientReason::Server { reason: ServerReason::Auth(AuthError::InvalidToken), .. })
}

/// Creates a client with a new token. Waits while no node answers.
pub(crate) async fn new_client(global: &GlobalArgs) -> Result<Client, Failure> {
    tracing::warn!("the user's token has ended; authenticating again");
    loop {
        sleep(&RealClock, PAUSE).await;
        match log_in(global).await {
            Err(Failure::Client(error)) if is_outage(&error) => {}
            token => return client(&GlobalArgs { token: token?, ..global.clone() }, process_seed()),
        }
    }
}

/// Gets the password if `--user` has none: from `RAFTKV_PASSWORD`, the terminal, or stdin.
pub(crate) fn ask_for_password(global: &mut GlobalArgs, command: &Command) -> Result<(), Failure> {
    let Some(User { name, password: password @ None }) = &mut global.user else { return Ok(()) };
    let given = std::env::var("RAFTKV_PASSWORD").or_else(|_| terminal::password(name, command.reads_stdin()));
    *password = Some(given.map_err(|error| {
        Failure::NotDone(format!("cannot read the password of {name:?}: {error}; set RAFTKV_PASSWORD"))
    })?);
    Ok(())
}

/// Gets a token for the user of a command. It is empty without a user, or if the cluster needs none.
pub(crate) async fn log_in(global: &GlobalArgs) -> Result<Bytes, Failure> {
    let Some(User { name, password }) = &global.user else { return Ok(Bytes::new()) };
    let deadline = RealClock.now() + global.timeout;
    let mut last = ClientReason::NoEndpoints;
    for (endpoint, left) in global.endpoints.iter().zip((1..=global.endpoints.len() as u32).rev()) {
        // A node that does not answer must leave time for the others.
        let timeout = deadline.since(RealClock.now()) / left;
        let client = channel(global, endpoint, timeout)?;
        let request =
            AuthenticateRequest { name: name.clone(), password: password.clone().unwrap_or_default() };
        match AuthClient::new(client).authenticate(request).await {
            Ok(answer) => return Ok(etcd::token(&answer.into_inner().token)),
            // Authentication is disabled.
            Err(status) if status.code() == Code::FailedPrecondition => return Ok(Bytes::new()),
            Err(status) if status.code() == Code::InvalidArgument => {
                return Err(Failure::NotDone(format!("the user {name:?} or its password is wrong")));
            }
            Err(status) => {
                let reason = format!("cannot authenticate: {}", status.message());
                last = ClientReason::Unreachable { endpoint: endpoint.clone(), reason };
            }
        }
    }
    Err(ClientError::from(last).into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_channel_reaches_a_member_that_has_urls() {
        let member = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        member.set_nonblocking(true).unwrap();
        let urls = format!("http://{0},https://{0}", member.local_addr().unwrap());
        let channel = channel(&GlobalArgs::default(), &urls, Duration::from_millis(500)).unwrap();
        AuthClient::new(channel).authenticate(AuthenticateRequest::default()).await.unwrap_err();
        member.accept().expect("the client has connected");
    }
}
