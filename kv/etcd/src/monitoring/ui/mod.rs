//! The page at `/ui`, which shows the whole cluster at a glance and changes nothing.
//!
//! The files in `page/` are built into the binary and hold no data, so everyone may load them. The script polls `/ui/state`,
//! which needs the role `root`. If this member is gone or cut off, the script polls the other members, which are the only other
//! origins that the Content-Security-Policy allows.

mod state;

use std::time::Duration;

use bytes::Bytes;
use http::{HeaderValue, Method, Request, Response, StatusCode, header};
use kv::server::Api;
use raft::address;
use raft::clock::{Clock, Monotonic, RealClock};
use tokio::sync::Mutex;
use tonic::Code;
use tonic::body::Body;

use crate::gateway::text;
use crate::services::access;

const JAVASCRIPT: &str = "text/javascript; charset=utf-8";

/// Path, media type and content.
const FILES: [(&str, &str, &str); 7] = [
    ("/ui", "text/html; charset=utf-8", include_str!("page/page.html")),
    ("/ui/page.css", "text/css; charset=utf-8", include_str!("page/page.css")),
    ("/ui/page.js", JAVASCRIPT, include_str!("page/page.js")),
    ("/ui/charts.js", JAVASCRIPT, include_str!("page/charts.js")),
    ("/ui/text.js", JAVASCRIPT, include_str!("page/text.js")),
    ("/ui/verdict.js", JAVASCRIPT, include_str!("page/verdict.js")),
    ("/ui/view.js", JAVASCRIPT, include_str!("page/view.js")),
];

/// With Trusted Types and no policy for them, the browser refuses every attempt to turn a string into markup.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src data:; base-uri 'none'; \
                      form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'; \
                      trusted-types 'none'; connect-src 'self'";

/// All viewers share one state for this long, so that their number does not add to the work of the cluster.
const STATE_AGE_MAX: Duration = Duration::from_millis(500);

pub(super) struct Ui {
    api: Api,
    /// The scheme of client addresses that have none.
    scheme: &'static str,
    /// The newest state as JSON, and when it was complete.
    cached: Mutex<Option<(Monotonic, Bytes)>>,
}

impl Ui {
    pub(super) fn new(api: Api, scheme: &'static str) -> Self {
        Self { api, scheme, cached: Mutex::default() }
    }

    pub(super) fn owns(path: &str) -> bool {
        path == "/ui" || path.starts_with("/ui/")
    }

    pub(super) async fn answer(&self, request: &Request<()>) -> Response<Body> {
        if request.method() != Method::GET && request.method() != Method::HEAD {
            return text(StatusCode::METHOD_NOT_ALLOWED, "Method Not Allowed\n");
        }
        let path = request.uri().path();
        let (status, kind, body) = match FILES.iter().find(|(known, ..)| *known == path) {
            Some((_, kind, content)) => (StatusCode::OK, *kind, Bytes::from_static(content.as_bytes())),
            None if path == "/ui/state" => {
                let (status, json) = self.state(request).await;
                (status, "application/json", json)
            }
            None if path == "/ui/" => {
                let mut response = text(StatusCode::PERMANENT_REDIRECT, "");
                response.headers_mut().insert(header::LOCATION, HeaderValue::from_static("../ui"));
                return response;
            }
            None => return text(StatusCode::NOT_FOUND, "404 page not found\n"),
        };
        let mut response = text(status, body);
        let headers = response.headers_mut();
        headers.insert(header::CONTENT_TYPE, HeaderValue::from_static(kind));
        headers.insert(header::CONTENT_SECURITY_POLICY, self.policy());
        headers.insert(header::X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
        headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
        response
    }

    fn policy(&self) -> HeaderValue {
        let members = self.api.monitor().known_members().into_iter();
        let origins =
            members.flat_map(|member| origins(&self.api.cluster().client_urls(member.id), self.scheme));
        let policy = origins.fold(POLICY.to_owned(), |policy, origin| policy + " " + &origin);
        HeaderValue::try_from(policy).unwrap_or(HeaderValue::from_static(POLICY))
    }

    async fn state(&self, request: &Request<()>) -> (StatusCode, Bytes) {
        // The check of the user would wait for the start, and then report only a timeout.
        if self.api.cluster().cluster_version().is_none() {
            let message = "It opens its data, or waits for the other members to form a cluster.";
            return (
                StatusCode::SERVICE_UNAVAILABLE,
                state::refusal(&self.api, message).await.to_string().into(),
            );
        }
        let (parts, ()) = request.clone().into_parts();
        if let Err(refusal) = access::admit(&self.api, &parts).await {
            let status = match refusal.code() {
                // etcd's code for a request without a user is `InvalidArgument`.
                Code::Unauthenticated | Code::InvalidArgument => StatusCode::UNAUTHORIZED,
                Code::PermissionDenied => StatusCode::FORBIDDEN,
                _ => StatusCode::SERVICE_UNAVAILABLE,
            };
            return (status, state::refusal(&self.api, refusal.message()).await.to_string().into());
        }
        let mut cached = self.cached.lock().await;
        if let Some((at, json)) = &*cached
            && RealClock.now().since(*at) < STATE_AGE_MAX
        {
            return (StatusCode::OK, json.clone());
        }
        let json = Bytes::from(Box::pin(state::collect(&self.api, self.scheme)).await.to_string());
        *cached = Some((RealClock.now(), json.clone()));
        (StatusCode::OK, json)
    }
}

/// Those of a member's client URLs that a Content-Security-Policy can name. Other characters could add a directive to it.
fn origins(urls: &str, scheme: &str) -> Vec<String> {
    let is_plain = |url: &String| {
        let host = address::host_port(url);
        !host.is_empty() && host.bytes().all(|byte| byte.is_ascii_alphanumeric() || b".-:".contains(&byte))
    };
    address::split(urls).map(|url| address::url(url, scheme)).filter(is_plain).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_cannot_widen_the_policy() {
        let urls = "a.example:1,http://10.0.0.1:2,unix://socket,*:3,b:4; script-src *,http://";
        assert_eq!(origins(urls, "https"), ["https://a.example:1", "http://10.0.0.1:2"]);
    }
}
