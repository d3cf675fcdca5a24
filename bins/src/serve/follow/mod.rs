//! `--source` and `--front`: starts the front, and lets each node of this process follow the source.

mod comparison;
mod guest_disk;

use std::sync::Arc;

use etcd::follow::{Front, Secure, Setup, Source};
use raft::blocking::RealBlocking;
use raft::disk::{RealDisk, SharedDisk};
use raft::net::{Net, SharedNet};
use raftkv_tls::Credentials;

use super::StopRequest;
use crate::cli::{FollowArgs, ServeArgs};
use crate::config::{NodeConfig, Scheme};
use crate::failure::Failure;
use crate::net::NodeNet;
use crate::source::{self, parse_url};
use comparison::Comparison;
use guest_disk::GuestDisk;

/// The largest entry of a member with a source: the largest request that any member takes, and room for its encoding.
///
/// A revision of the source is one entry, and so are all its users and roles. Neither is a request, so `--max-request-bytes` is no limit.
pub(super) const ENTRY_BYTES_MAX: u64 = kv::internal::REQUEST_BYTES_CEILING + (128 << 10);

/// The disk of a member with these flags.
pub(super) fn disk(args: &FollowArgs) -> SharedDisk {
    if args.front_urls().is_empty() { Arc::new(RealDisk) } else { Arc::new(GuestDisk) }
}

/// `None` without a source. The front runs from here on, and `clients` then also has the connections that it gives to the member.
pub(super) async fn start(
    args: &ServeArgs,
    config: &NodeConfig,
    clients: &mut SharedNet,
    credentials: Option<Arc<Credentials>>,
) -> Result<Option<Setup>, Failure> {
    let front_urls = args.follow.front_urls();
    let first = match args.follow.source.urls().first() {
        Some(&first) => first,
        None if front_urls.is_empty() => return Ok(None),
        None => return Err(Failure::NotDone("--front needs a URL in --source".to_owned())),
    };
    if args.start.root_password_file.is_some() {
        let message =
            "a cluster gets its users from its source; give either --source or --root-password-file";
        return Err(Failure::NotDone(message.to_owned()));
    }
    let mut setup = Setup {
        source: source::connect(&args.follow.source)?,
        front: None,
        compare_tls: None,
        net: Arc::new(NodeNet::default()),
        disk: disk(&args.follow),
        data_dir: config.data_dir.clone(),
        blocking: Arc::new(RealBlocking),
    };
    let Some(addresses) = addresses(&front_urls, first, credentials.is_some())? else {
        return Ok(Some(setup));
    };
    let (scheme, target) = parse_url("--source", first)?;
    let credentials = credentials.filter(|_| scheme == Scheme::Https);
    let secure: Secure = Arc::new(move |stream, remote| match &credentials {
        Some(credentials) => (credentials.accept(stream, &remote), remote.encrypted()),
        None => (stream, remote),
    });
    let front =
        run_front(Arc::clone(&setup.source), target, &addresses, Arc::clone(&secure), &**clients).await?;
    etcd::internal::set_listen_urls(&front, front_urls.iter().map(|url| (*url).to_owned()).collect());
    let comparison = Arc::new(Comparison {
        args: args.follow.source.clone(),
        source: Arc::clone(&setup.source),
        front: Arc::clone(&front),
        target: target.to_owned(),
        addresses,
        secure: (scheme == Scheme::Https).then_some(secure),
        config: config.clone(),
        jwt: args.etcd.jwt_options().cloned().unwrap_or_default(),
    });
    setup.compare_tls = Some(Arc::new(move || {
        let comparison = Arc::clone(&comparison);
        Box::pin(async move { comparison.run().await.map_err(|difference| difference.to_string()) })
    }));
    *clients = front.feed(Arc::clone(clients), config.client_listen.clone());
    setup.front = Some(front);
    Ok(Some(setup))
}

/// Listens at `addresses`, on the threads of `clients`.
async fn run_front(
    source: Arc<Source>,
    target: &str,
    addresses: &str,
    secure: Secure,
    clients: &dyn Net,
) -> Result<Arc<Front>, Failure> {
    let net = Arc::new(NodeNet::default());
    let listener = net.listen(addresses).await.map_err(|error| {
        Failure::NotDone(format!(
            "the front cannot listen on {error}; first move the source to the address in --source"
        ))
    })?;
    let front = Front::new(source, net, target.to_owned());
    // A connection that is passed through takes two files.
    clients.spawn_acceptor(Box::pin(Arc::clone(&front).run(listener, secure, super::connections_max() / 3)));
    Ok(front)
}

/// A front for a process whose member cannot even begin to start. It only passes clients. `None` without `--front`.
pub(super) async fn start_front_alone(args: &FollowArgs) -> Result<Option<Arc<Front>>, Failure> {
    let Some(&first) = args.source.urls().first() else { return Ok(None) };
    let Some(addresses) = addresses(&args.front_urls(), first, true)? else { return Ok(None) };
    let (_, target) = parse_url("--source", first)?;
    let plain: Secure = Arc::new(|stream, remote| (stream, remote));
    run_front(source::connect(&args.source)?, target, &addresses, plain, &NodeNet::default()).await.map(Some)
}

/// The member has stopped, or has not started. While the source takes the writes, its clients must not notice that. So the process
/// goes on for the front, until it is told to stop or the source is outdated.
pub(super) async fn outlive_member(front: &Front, why: &str, stop: &mut StopRequest) {
    tracing::error!(
        "this member has stopped, and its front goes on as long as the source takes the writes. Restart this process when the cause \
         is gone: {why}"
    );
    super::systemd::notify_ready();
    tokio::select! {
        biased;
        () = stop.wait() => {}
        () = etcd::internal::outlive_member(front) => {}
    }
}

/// Where the front listens. The source and this member must both be able to serve its clients.
fn addresses(urls: &[&str], source: &str, has_certificate: bool) -> Result<Option<String>, Failure> {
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
