//! Finds the user that sent a request, and checks whether the method allows that user.

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::Bytes;
use http::{Extensions, HeaderMap, HeaderValue, Request, header};
use kv::command::Caller;
use kv::server::Api;
use tonic::Status;

use crate::CertificateName;
use crate::error::{Error, status};

/// The name of a token in gRPC's metadata. JSON requests have it in the header `Authorization`.
const TOKEN: &str = "token";

fn token(headers: &HeaderMap) -> Option<&HeaderValue> {
    headers.get(TOKEN).or_else(|| headers.get(header::AUTHORIZATION))
}

/// Whether the [`caller`] is anonymous and [`check`] would let the request pass. The store may still refuse it.
pub(crate) fn needs_no_check<B>(request: &Request<B>) -> bool {
    token(request.headers()).is_none()
        && request.extensions().get::<CertificateName>().is_none()
        && needs(request.uri().path()) == Needs::Nothing
}

/// Finds the user that sent a request. This is the only place that decides it.
///
/// A client without a token is the user whose name is in its certificate.
pub(crate) async fn caller(
    api: &Api,
    headers: &HeaderMap,
    extensions: &Extensions,
) -> Result<Caller, Status> {
    Ok(match token(headers) {
        Some(token) => {
            // Some programs send it as most HTTP services want it.
            let token = token.as_bytes();
            let token = bytes(token.strip_prefix(b"Bearer ").unwrap_or(token));
            api.identify(&token).await.map_err(|error| status(&error))?
        }
        None => match extensions.get::<CertificateName>() {
            Some(CertificateName(name)) => api.user(name).await,
            None => Caller::Anonymous,
        },
    })
}

/// The token with this text. No valid token is empty, so that is the result for other texts.
pub(crate) fn bytes(text: impl AsRef<[u8]>) -> Bytes {
    URL_SAFE_NO_PAD.decode(text).unwrap_or_default().into()
}

/// The text of a token.
pub(crate) fn text(token: &[u8]) -> String {
    URL_SAFE_NO_PAD.encode(token)
}

/// The rights that a method needs while authentication is enabled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Needs {
    /// Nothing, or the store checks each key and each change.
    Nothing,
    /// Nothing yet: this member checks each watch by the users that it knows.
    KnownUsers,
    /// Any user.
    User,
    /// A user with the role `root`.
    Root,
    /// The same, for a request that this member can answer when the majority is lost.
    RootOfMember,
}

fn needs(path: &str) -> Needs {
    let path = path.trim_start_matches('/');
    match path.split_once('/').unwrap_or((path, "")) {
        ("etcdserverpb.KV" | "etcdserverpb.Auth", _) => Needs::Nothing,
        ("etcdserverpb.Watch", _) => Needs::KnownUsers,
        ("v3lockpb.Lock" | "v3electionpb.Election" | "grpc.health.v1.Health", _) => Needs::Nothing,
        ("etcdserverpb.Lease", _) => Needs::User,
        ("etcdserverpb.Cluster", "MemberList") => Needs::User,
        ("etcdserverpb.Maintenance", "Alarm" | "Status") => Needs::User,
        ("etcdserverpb.Maintenance", "Defragment" | "Hash" | "HashKV" | "Snapshot") => Needs::RootOfMember,
        ("raftkvpb.Upgrade", "Release") => Needs::Nothing,
        ("raftkvpb.Upgrade", "Finish") => Needs::RootOfMember,
        _ => Needs::Root,
    }
}

/// Refuses a request if its method needs another user.
pub(crate) async fn check(api: &Api, path: &str) -> Result<(), Status> {
    let users = match needs(path) {
        Needs::Nothing => return Ok(()),
        Needs::KnownUsers => return api.know_users().await.map_err(|error| status(&error)),
        Needs::User => return api.check(|_| Ok(())).await.map_err(|error| status(&error)),
        // The method may have to wait for the cluster. Authentication must not be enabled after the check and before that.
        Needs::Root => api.auth().await,
        Needs::RootOfMember => api.auth_of_member().await,
    };
    let users = users.map_err(|error| status(&error))?;
    let checked = users.rights(api.caller()).and_then(|rights| rights.root());
    checked.map_err(|error| Error::of_auth(error).into())
}
