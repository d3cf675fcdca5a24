//! Finds the user that sent a request, and checks whether the method allows that user.

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::Bytes;
use http::request::Parts;
use http::{HeaderMap, HeaderValue, Request, header};
use kv::auth::Rule;
use kv::command::{AuthError, Caller};
use kv::server::Api;
use tonic::Status;

use crate::CertificateName;
use crate::messages::error::{Error, status};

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

/// Finds the user that sent a request, and applies the [`Rule`] of its method. Returns the store as that user sees it. This is
/// the only place that decides it.
///
/// A client without a token is the user whose name is in its certificate.
pub(crate) async fn admit(api: &Api, request: &Parts) -> Result<Api, Status> {
    let rule = rule(request.uri.path()).ok_or_else(|| Status::unimplemented("unknown service or method"))?;
    let caller = match (token(&request.headers), request.extensions.get::<CertificateName>()) {
        // These must work whatever the client has sent, and while the member cannot judge it.
        _ if rule == Rule::Anyone => Caller::Anonymous,
        (Some(token), _) => {
            // Some programs send it as most HTTP services want it.
            let token = token.as_bytes();
            let token = bytes(token.strip_prefix(b"Bearer ").unwrap_or(token));
            api.identify_for(rule, &token).await.map_err(|error| status(&error))?
        }
        (None, Some(CertificateName(name))) => certified(api, name).await?,
        (None, None) => Caller::Anonymous,
    };
    let api = api.for_caller(caller);
    api.admit(rule).await.map_err(|error| status(&error))?;
    Ok(api)
}

/// The user with the name in a certificate. As in etcd, a name without a user is denied: a new token would not help.
async fn certified(api: &Api, name: &str) -> Result<Caller, Status> {
    match api.user(name).await {
        // This member may not know the newest users yet.
        Caller::Unknown => {
            let users = api.auth_of_member().await.map_err(|error| status(&error))?;
            let caller = if users.is_enabled() { users.caller(name) } else { Some(Caller::Anonymous) };
            caller.ok_or_else(|| Error::of_auth(AuthError::PermissionDenied).into())
        }
        caller => Ok(caller),
    }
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
