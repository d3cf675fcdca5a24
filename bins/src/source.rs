//! Reaches the store that `--source` names.

use std::sync::Arc;
use std::time::Duration;

use etcd::follow::{Endpoint, Source};
use raft::clock::{RealClock, timeout};
use raft::net::Net;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::cli::SourceArgs;
use crate::config::{Scheme, check_address, read_password, split_url};
use crate::failure::Failure;
use crate::net::{Connector, NodeNet};
use crate::tls::TlsFiles;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// etcd closes a connection that is probed more often than every five seconds.
const PROBE_AFTER: Duration = Duration::from_secs(10);
/// Large enough for a snapshot between two sites.
const WINDOW_BYTES: u32 = 8 << 20;

/// The scheme and the address in a URL of a flag.
pub(crate) fn parse_url<'a>(flag: &str, url: &'a str) -> Result<(Scheme, &'a str), Failure> {
    let (Some(scheme), address) = split_url(url) else {
        return Err(Failure::NotDone(format!(
            "{flag} needs URLs that begin with http:// or https://, not {url:?}"
        )));
    };
    check_address(flag, address)?;
    Ok((scheme, address))
}

fn net(args: &SourceArgs) -> Result<NodeNet, Failure> {
    let files = TlsFiles {
        ca: args.source_cacert.clone(),
        cert: args.source_cert.clone(),
        key: args.source_key.clone(),
        ..TlsFiles::default()
    };
    let credentials = files.ca.is_some().then(|| raftkv_tls::Credentials::load(files.into())).transpose();
    Ok(NodeNet { credentials: credentials.map_err(|error| Failure::NotDone(error.to_string()))? })
}

/// Whether the first member of the source serves etcd's second API, and has keys there or does not show them.
pub(crate) async fn has_v2_keys(args: &SourceArgs) -> bool {
    let asking = async {
        let (_, address) = parse_url("--source", args.urls().first()?).ok()?;
        let mut stream = net(args).ok()?.connect(address).await.ok()?;
        stream
            .write_all(format!("GET /v2/keys HTTP/1.0\r\nHost: {address}\r\n\r\n").as_bytes())
            .await
            .ok()?;
        stream.flush().await.ok()?;
        let mut answer = Vec::new();
        // The start is enough, however the connection ends.
        let _ = stream.take(4 << 10).read_to_end(&mut answer).await;
        let answer = String::from_utf8_lossy(&answer);
        let status = answer.split(' ').nth(1)?;
        Some(status == "401" || (status == "200" && answer.contains("\"nodes\"")))
    };
    timeout(&RealClock, CONNECT_TIMEOUT, asking).await == Ok(Some(true))
}

pub(crate) fn connect(args: &SourceArgs) -> Result<Arc<Source>, Failure> {
    let urls = args.urls();
    if urls.is_empty() {
        return Err(Failure::NotDone("--source names no URL".to_owned()));
    }
    let net = net(args)?;
    net.credentials.iter().for_each(raftkv_tls::Credentials::follow);
    let endpoint = |url: &str| {
        let (scheme, address) = parse_url("--source", url)?;
        match (scheme, &net.credentials) {
            (Scheme::Https, None) => return Err(Failure::NotDone(format!("{url} needs --source-cacert"))),
            (Scheme::Http, Some(_)) => {
                return Err(Failure::NotDone(format!("{url} means no TLS, but --source-cacert asks for it")));
            }
            (Scheme::Http, None) if args.source_cert.is_some() => {
                return Err(Failure::NotDone(format!("{url} means no TLS, but --source-cert asks for it")));
            }
            _ => {}
        }
        // The connector adds TLS.
        let server = tonic::transport::Endpoint::from_shared(format!("http://{address}"));
        let server = server.map_err(|error| Failure::NotDone(format!("{url}: {error}")))?;
        let server = server
            .connect_timeout(CONNECT_TIMEOUT)
            .http2_keep_alive_interval(PROBE_AFTER)
            .keep_alive_timeout(PROBE_AFTER);
        let server =
            server.initial_stream_window_size(WINDOW_BYTES).initial_connection_window_size(4 * WINDOW_BYTES);
        Ok(Endpoint::new(url, server.connect_with_connector_lazy(Connector(net.clone(), address.to_owned()))))
    };
    let mut source =
        Source::new(urls.into_iter().map(endpoint).collect::<Result<_, _>>()?, Arc::new(RealClock));
    if let Some((name, file)) = args.source_user.clone().zip(args.source_password_file.clone()) {
        source = source.with_user(name, read_password(&file)?);
        etcd::internal::set_password_reader(&mut source, move || read_password(&file).ok());
    }
    Ok(Arc::new(source))
}
