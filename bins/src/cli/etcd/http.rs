//! etcd's options for what is served over HTTP besides gRPC.

use clap::Args;
use etcd::HttpOptions;

use crate::config::units;

#[derive(Clone, Debug, Default, Args)]
pub(super) struct HttpArgs {
    /// Where only JSON, metrics and health are served, besides the address for clients
    #[arg(long, value_name = "URL")]
    pub(super) listen_client_http_urls: Option<String>,
    /// Serve the API as JSON and over WebSocket, too [default: true]
    #[arg(long, value_parser = units::boolean, num_args = 0..=1, default_missing_value = "true", value_name = "BOOL")]
    enable_grpc_gateway: Option<bool>,
    /// The origins whose web pages may read answers [default: *]
    #[arg(long, value_parser = origins, value_name = "URL,..")]
    cors: Option<Allowed>,
    /// The hosts that HTTP requests without TLS may name [default: *]
    #[arg(long, value_parser = hosts, value_name = "HOST,..")]
    host_whitelist: Option<Allowed>,
}

/// A list that is empty if everything is allowed.
#[derive(Clone, Debug, Default)]
struct Allowed(Vec<String>);

fn allowed(text: &str, item: impl Fn(&str) -> Result<String, String>) -> Result<Allowed, String> {
    let items = units::items(text);
    if items.clone().any(|item| item == "*") {
        return Ok(Allowed::default());
    }
    items.map(item).collect::<Result<_, _>>().map(Allowed)
}

/// Writes each origin as browsers send it: without a path, and without the scheme's default port.
fn origins(text: &str) -> Result<Allowed, String> {
    allowed(text, |url| {
        let origin = url.trim_end_matches('/').to_ascii_lowercase();
        let default_port = match origin.split_once("://") {
            Some(("http", host)) if !host.contains('/') => ":80",
            Some(("https", host)) if !host.contains('/') => ":443",
            _ => return Err(format!("{url:?} is not an origin such as https://example.com")),
        };
        Ok(origin.strip_suffix(default_port).unwrap_or(&origin).to_owned())
    })
}

/// Ports are dropped: only the host of a request is compared.
fn hosts(text: &str) -> Result<Allowed, String> {
    allowed(text, |item| {
        // An IPv6 address has several colons.
        let with_port = item.rsplit_once(':').filter(|(host, _)| !host.contains(':') || host.ends_with(']'));
        let (host, port) = with_port.unwrap_or((item, "0"));
        if host.is_empty() || item.contains('/') || port.parse::<u16>().is_err() {
            return Err(format!("{item:?} must be a name or an IP address, without a scheme"));
        }
        Ok(host.to_owned())
    })
}

impl HttpArgs {
    pub(super) fn options(&self) -> HttpOptions {
        let mut options = HttpOptions::default();
        options.gateway = self.enable_grpc_gateway != Some(false);
        options.origins = self.cors.clone().unwrap_or_default().0;
        options.hosts = self.host_whitelist.clone().unwrap_or_default().0;
        options
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn origins_are_written_as_browsers_send_them() {
        let listed = origins("HTTPS://A.example:443/, http://b:8080,").unwrap().0;
        assert_eq!(listed, ["https://a.example", "http://b:8080"]);
        assert!(origins("http://a,*").unwrap().0.is_empty());
        for wrong in ["a.example", "http://a/page"] {
            assert!(origins(wrong).unwrap_err().contains("is not an origin"));
        }
    }

    #[test]
    fn hosts_have_no_port() {
        assert_eq!(hosts("a, ::1,[::1]").unwrap().0, ["a", "::1", "[::1]"]);
        assert_eq!(hosts("a:2379,[::1]:2379").unwrap().0, ["a", "[::1]"]);
        for wrong in ["a:port", "http://a", ":2379"] {
            assert!(hosts(wrong).unwrap_err().contains("without a scheme"));
        }
    }
}
