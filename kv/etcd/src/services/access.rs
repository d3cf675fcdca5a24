//! Takes the method and the credentials from a request, for the service to judge.

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::Bytes;
use http::request::Parts;
use http::{HeaderMap, HeaderValue, Request, header};
use kv::auth::Rule;
use kv::server::{Api, Proof};
use tonic::Status;

use crate::CertificateName;
use crate::messages::error::status;

/// The name of a token in gRPC's metadata. JSON requests have it in the header `Authorization`.
const TOKEN: &str = "token";

fn token(headers: &HeaderMap) -> Option<&HeaderValue> {
    headers.get(TOKEN).or_else(|| headers.get(header::AUTHORIZATION))
}

fn rule(path: &str) -> Option<Rule> {
    Rule::of(path.strip_prefix('/')?)
}

/// Whether the caller is anonymous and [`admit`] would let the request pass. The store may still refuse it.
pub(crate) fn needs_no_check<B>(request: &Request<B>) -> bool {
    token(request.headers()).is_none()
        && request.extensions().get::<CertificateName>().is_none()
        && rule(request.uri().path()) == Some(Rule::Keys)
}

/// Returns the store as the sender of a request sees it, if the method admits that caller.
pub(crate) async fn admit(api: &Api, request: &Parts) -> Result<Api, Status> {
    let rule = rule(request.uri.path()).ok_or_else(|| Status::unimplemented("unknown service or method"))?;
    // Some programs send it as most HTTP services want it.
    let token = token(&request.headers).map(HeaderValue::as_bytes);
    let token = token.map(|token| bytes(token.strip_prefix(b"Bearer ").unwrap_or(token)));
    let proof = match (&token, request.extensions.get::<CertificateName>()) {
        (Some(token), _) => Proof::Token(token),
        (None, Some(CertificateName(name))) => Proof::Certificate(name),
        (None, None) => Proof::None,
    };
    let admitted = api.access().enter(rule, proof).await.map_err(|error| status(&error))?;
    let method_of_cluster = request.uri.path().strip_prefix("/etcdserverpb.Cluster/");
    if method_of_cluster.is_some_and(|method| method != "MemberList") {
        kv::internal::expect_users_of_source(api).map_err(|error| status(&error))?;
    }
    Ok(admitted)
}

/// The token with this text. A JSON web token stays as it is. No valid token is empty, so that is the result for other texts.
pub(crate) fn bytes(text: impl AsRef<[u8]>) -> Bytes {
    if text.as_ref().contains(&b'.') {
        return Bytes::copy_from_slice(text.as_ref());
    }
    URL_SAFE_NO_PAD.decode(text).unwrap_or_default().into()
}

/// The text of a token.
pub(crate) fn text(token: &[u8]) -> String {
    URL_SAFE_NO_PAD.encode(token)
}
