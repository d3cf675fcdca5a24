//! `--source` and `--front`: starts the front, and lets each node of this process follow the source.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use etcd::follow::{CompareTls, Front, Secure, Setup};
use raft::blocking::RealBlocking;
use raft::clock::{RealClock, timeout};
use raft::disk::RealDisk;
use raft::net::{BoxStream, Net, Remote, SharedNet};
use raftkv_tls::Credentials;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::cli::{ServeArgs, SourceArgs};
use crate::config::{NodeConfig, Scheme};
use crate::failure::Failure;
use crate::net::NodeNet;
use crate::source::{self, parse_url};
use crate::tls::TlsFiles;

/// The start of a connection with HTTP/2, and its settings. A server that accepts the client answers.
const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(2);

/// `None` without a source. The front runs from here on, and `clients` then also has the connections that it gives to the member.
pub(super) async fn start(
    args: &ServeArgs,
    config: &NodeConfig,
    (clients, credentials): (&mut SharedNet, Option<Arc<Credentials>>),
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
    let (source, net) = (source::connect(&args.follow.source)?, Arc::new(NodeNet::default()));
    let (disk, data_dir, blocking) = (Arc::new(RealDisk), config.data_dir.clone(), Arc::new(RealBlocking));
    let mut setup = Setup {
        source: Arc::clone(&source),
        front: None,
        compare_tls: None,
        net: net.clone(),
        disk,
        data_dir,
        blocking,
    };
    let Some(addresses) = addresses(&front_urls, first, credentials.is_some())? else {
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
    if scheme == Scheme::Https {
        setup.compare_tls = Some(compare_tls(&args.follow.source, (target, &addresses), Arc::clone(&secure)));
    }
    let front = Front::new(source, net, target.to_owned());
    // A connection that is passed through takes two files.
    clients.spawn_acceptor(Box::pin(Arc::clone(&front).run(listener, secure, super::connections_max() / 3)));
    *clients = front.feed(Arc::clone(clients), config.client_listen.clone());
    setup.front = Some(front);
    Ok(Some(setup))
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

/// Connects to the source and to this member under each name of the front, with the certificate for the source and without one.
fn compare_tls(args: &SourceArgs, (target, addresses): (&str, &str), secure: Secure) -> CompareTls {
    let anonymous = TlsFiles { ca: args.source_cacert.clone(), ..TlsFiles::default() };
    let named =
        TlsFiles { cert: args.source_cert.clone(), key: args.source_key.clone(), ..anonymous.clone() };
    let (target, names) = (target.to_owned(), format!("{addresses},{target}"));
    Arc::new(move || {
        let clients = [("without a certificate", anonymous.clone()), ("with --source-cert", named.clone())];
        let (target, names, secure) = (target.clone(), names.clone(), Arc::clone(&secure));
        Box::pin(async move {
            for (client, files) in clients {
                let credentials = Credentials::load(files.into()).map_err(|error| error.to_string())?;
                for name in names.split(',') {
                    let source = NodeNet::default()
                        .connect(&target)
                        .await
                        .map_err(|error| format!("{target}: {error}"))?;
                    let (near, far) = tokio::io::duplex(64 << 10);
                    let mut far = secure(Box::new(far), Remote::default()).0;
                    raft::internal::spawn(async move {
                        far.read_exact(&mut [0; PREFACE.len()]).await?;
                        far.write_all(b"!").await.and(far.flush().await)
                    });
                    let difference = match (
                        greet(&credentials, source, name).await,
                        greet(&credentials, Box::new(near), name).await,
                    ) {
                        (Err(why), _) | (_, Err(why)) if why.kind() == io::ErrorKind::TimedOut => {
                            return Err("a handshake of TLS has taken too long; try again".to_owned());
                        }
                        (Ok(()), Err(why)) => {
                            format!("can connect to the source, but not to this member ({why})")
                        }
                        (Err(why), Ok(())) => {
                            format!("can connect to this member, but not to the source ({why})")
                        }
                        _ => continue,
                    };
                    return Err(format!(
                        "a client of {name} {client} {difference}; give this member the source's --cert-file, --key-file and \
                         --trusted-ca-file. If the difference is wanted, add --skip-address-check"
                    ));
                }
            }
            Ok(())
        })
    })
}

async fn greet(credentials: &Credentials, stream: BoxStream, name: &str) -> io::Result<()> {
    let greeting = async {
        let mut stream = credentials.connect_http2(stream, name).await?;
        stream.write_all(PREFACE).await?;
        stream.flush().await?;
        stream.read_u8().await.map(drop)
    };
    timeout(&RealClock, HANDSHAKE_TIMEOUT, greeting).await.map_err(|_| io::ErrorKind::TimedOut)?
}
