//! What is served over HTTP besides gRPC, where, and to which web pages.

use http::uri::Authority;
use http::{HeaderMap, HeaderValue, Request, header};

/// Restricts the JSON gateway and the pages for operators. By default nothing is restricted, as in etcd.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct HttpOptions {
    /// Whether the API is served as JSON and over WebSocket.
    pub gateway: bool,
    /// The origins whose web pages may read responses (CORS), such as `https://example.com`. All if this is empty.
    pub origins: Vec<String>,
    /// The hosts that requests without TLS may name, which prevents DNS rebinding. All if this is empty. The address
    /// for metrics answers for all hosts.
    pub hosts: Vec<String>,
    /// The [listen addresses](raft::net::Remote::listen_address) that serve neither gRPC nor the store's own protocol.
    pub http_only: Vec<String>,
}

impl Default for HttpOptions {
    fn default() -> Self {
        Self { gateway: true, origins: Vec::new(), hosts: Vec::new(), http_only: Vec::new() }
    }
}

impl HttpOptions {
    pub(crate) fn allows_host<B>(&self, request: &Request<B>) -> bool {
        if self.hosts.is_empty() {
            return true;
        }
        // HTTP/2 has `:authority` in place of the header. It wins if a request has both (RFC 9113, section 8.3.1).
        let in_header = || Authority::try_from(request.headers().get(header::HOST)?.as_bytes()).ok();
        let named = request.uri().authority().cloned().or_else(in_header);
        named.is_some_and(|named| {
            let named = named.host().trim_matches(['[', ']']);
            self.hosts.iter().any(|host| host.trim_matches(['[', ']']).eq_ignore_ascii_case(named))
        })
    }

    /// Whether the operator has named this origin.
    pub(crate) fn lists_origin(&self, origin: &HeaderValue) -> bool {
        self.origins.iter().any(|listed| listed.as_bytes().eq_ignore_ascii_case(origin.as_bytes()))
    }

    /// Adds the CORS headers to the response to a request from `origin`.
    pub(crate) fn add_cors(&self, origin: Option<HeaderValue>, response: &mut HeaderMap) {
        let allowed = if self.origins.is_empty() {
            Some(HeaderValue::from_static("*"))
        } else {
            response.insert(header::VARY, HeaderValue::from_static("origin"));
            origin.filter(|origin| self.lists_origin(origin))
        };
        let Some(allowed) = allowed else { return };
        response.insert(header::ACCESS_CONTROL_ALLOW_ORIGIN, allowed);
        for (name, value) in [
            (header::ACCESS_CONTROL_ALLOW_METHODS, "POST, GET, OPTIONS, PUT, DELETE"),
            (header::ACCESS_CONTROL_ALLOW_HEADERS, "accept, content-type, authorization"),
        ] {
            response.insert(name, HeaderValue::from_static(value));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_authority_of_http_2_names_the_host() {
        let options = HttpOptions { hosts: vec!["listed".to_owned()], ..HttpOptions::default() };
        assert!(options.allows_host(&Request::get("http://listed:2379/version").body(()).unwrap()));
        let other = Request::get("http://other/version").header(header::HOST, "listed");
        assert!(!options.allows_host(&other.body(()).unwrap()));
    }
}
