//! `--source` and `--front`: starts the front, and lets each node of this process follow the source.

use std::sync::Arc;

use etcd::follow::{Front, Secure, Setup};
use raft::blocking::RealBlocking;
use raft::disk::RealDisk;
use raft::net::{Net, SharedNet};
use raftkv_tls::Credentials;

use crate::cli::ServeArgs;
use crate::config::{NodeConfig, Scheme};
use crate::failure::Failure;
use crate::net::NodeNet;
use crate::source::{self, parse_url};

/// `None` without a source. The front runs from here on, and `clients` then also has the connections that it gives to the member.
pub(super) async fn start(
    args: &ServeArgs,
    config: &NodeConfig,
    (clients, credentials): (&mut SharedNet, Option<Arc<Credentials>>),
) -> Result<Option<Setup>, Failure> {
    let Some(first) = args.follow.source.source.first() else { return Ok(None) };
    if args.start.root_password_file.is_some() {
        let message =
            "a cluster gets its users from its source; give either --source or --root-password-file";
        return Err(Failure::NotDone(message.to_owned()));
    }
    let (source, net) = (source::connect(&args.follow.source)?, Arc::new(NodeNet::default()));
    let (disk, data_dir, blocking) = (Arc::new(RealDisk), config.data_dir.clone(), Arc::new(RealBlocking));
    let mut setup =
        Setup { source: Arc::clone(&source), front: None, net: net.clone(), disk, data_dir, blocking };
    let Some(addresses) = addresses(&args.follow.front, first, credentials.is_some())? else {
        return Ok(Some(setup));
    };
    let (scheme, target) = parse_url("--source", first)?;
    let listener = net.listen(&addresses).await.map_err(|error| {
        Failure::NotDone(format!(
            "the front cannot listen on {error}; first move the source to the address in --source"
        ))
    })?;
    let credentials = credentials.filter(|_| scheme == Scheme::Https);
    let secure: Secure = Arc::new(move |stream, remote| match &credentials {
        Some(credentials) => (credentials.accept(stream, &remote), remote.encrypted()),
        None => (stream, remote),
    });
    let front = Front::new(source, net, target.to_owned());
    // A connection that is passed through takes two files.
    clients.spawn_acceptor(Box::pin(Arc::clone(&front).run(listener, secure, super::connections_max() / 3)));
    *clients = front.feed(Arc::clone(clients), config.client_listen.clone());
    setup.front = Some(front);
    Ok(Some(setup))
}

/// Where the front listens. The source and this member must both be able to serve its clients.
fn addresses(urls: &[String], source: &str, has_certificate: bool) -> Result<Option<String>, Failure> {
    let ((wanted, target), mut addresses) = (parse_url("--source", source)?, Vec::new());
    for url in urls {
        let (scheme, address) = parse_url("--front", url)?;
        let is_everywhere = ["0.0.0.0:", "[::]:"].iter().any(|all| address.starts_with(all));
        let is_local = ["127.", "localhost:", "[::1]:"].iter().any(|own| target.starts_with(own));
        let why = if scheme != wanted {
            format!("TLS passes through the front, so {url} needs the scheme of {source}")
        } else if scheme == Scheme::Https && !has_certificate {
            format!("after a cut, this member serves {url}; give it the source's --cert-file and --key-file")
        } else if address == target
            || (is_everywhere && is_local && address.rsplit(':').next() == target.rsplit(':').next())
        {
            format!("the front at {url} would pass its clients to itself; move the source to another port")
        } else {
            addresses.push(address);
            continue;
        };
        return Err(Failure::NotDone(why));
    }
    Ok((!addresses.is_empty()).then(|| addresses.join(",")))
}
