//! Finds what cannot be carried over from an etcd.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use etcd::internal::{Inspection, SourceStatus};
use futures_util::future::join_all;
use raft::blocking::{Blocking, RealBlocking};
use raft::clock::{RealClock, timeout};
use raft::disk::{Disk, RealDisk, SharedDisk};
use raft::net::{Net, RealNet};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::access::Access;
use super::plan::{Plan, release};
use crate::commands::status::size;
use crate::config::split_url;
use crate::etcd_settings::{EtcdSettings, as_served};
use crate::failure::Failure;
use crate::source;

/// A copy needs about this many times the size of etcd's database: for a snapshot of etcd, its store, and its own snapshot and log.
const COPIES: u64 = 3;
/// What it leaves free besides, for itself and for etcd.
const RESERVE_BYTES: u64 = 512 << 20;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Debug, thiserror::Error)]
pub(super) enum Obstacle {
    #[error(
        "etcd's clients connect at {0}, and a front takes only TCP; move them to a URL with http or https first"
    )]
    UnixSocket(String),
    #[error(
        "etcd listens for clients with and without TLS, and a front takes only one of the two; remove the other URLs first"
    )]
    MixedSchemes,
    #[error("clients of --listen-client-http-urls would pass by the front; remove that flag from etcd first")]
    SeparateHttpPort,
    #[error(
        "raftkv cannot verify the certificate that --auto-tls makes; give etcd one from an authority, or use `raftkv migrate`"
    )]
    AutoTls,
    #[error(
        "etcd advertises {0}, but does not listen at that port. If it is behind a front already, run `raftkv adopt --check`. \
         Otherwise the cut cannot tell that no client passes by the fronts; let etcd advertise its own addresses first"
    )]
    OtherPortAdvertised(String),
    #[error(
        "etcd runs with --force-new-cluster, so its restart in the move would remove all other members; restart it without that flag first"
    )]
    Forced,
    #[error(
        "etcd's member {0:?} does not answer at its address for peers, so etcd may lose its majority when a member restarts; start or remove it first"
    )]
    SilentMember(String),
    #[error(
        "etcd has the mark of an earlier cut, so it may lack writes, and a front would hold its clients. If that cluster of raftkv is gone for good, \
         run `etcdctl lease revoke {0:016x}` first"
    )]
    Marked(u64),
    #[error(
        "these settings have the name {set:?}, but the etcd that answers is {running:?}; restart it, or name its process with --pid"
    )]
    OtherName { set: String, running: String },
    #[error("etcd {0} is no release from 3.4 to 3.7")]
    Release(String),
    #[error("etcd has the alarm {0}; clear it first")]
    Alarm(&'static str),
    #[error("etcd's member {0:x} is a learner, or has not started; promote or remove it first")]
    UnfinishedMember(u64),
    #[error("{0}")]
    Settings(String),
    #[error("raftkv refuses a certificate that etcd takes: {0}")]
    Certificate(String),
    #[error("the port of {url} is not free ({error}); choose another --port-offset")]
    PortInUse { url: String, error: std::io::Error },
    #[error("{} has files already; choose another --data-dir", .0.display())]
    DataDirInUse(PathBuf),
    #[error("{} has {} free, and a copy of etcd's data needs {}", .dir.display(), size(*.free), size(*.needed))]
    LittleDisk { dir: PathBuf, free: u64, needed: u64 },
    #[error(
        "etcd has keys of its v2 API, which raftkv does not serve; move them to the v3 API, or delete them"
    )]
    V2Keys,
    #[error(
        "revision {revision} has {} of keys and values, and raftkv takes {} at most; delete or overwrite them, and compact etcd",
        size(*.bytes), size(*.limit)
    )]
    LargeRevision { revision: u64, bytes: u64, limit: u64 },
    #[error("{0}")]
    Data(String),
}

pub(super) fn in_settings(etcd: &EtcdSettings) -> Vec<Obstacle> {
    let listened = etcd.listen_client_urls();
    let (sockets, urls): (Vec<&str>, Vec<&str>) = listened.iter().partition(|url| url.starts_with("unix"));
    let mut obstacles: Vec<_> = sockets.into_iter().map(|url| Obstacle::UnixSocket(url.to_owned())).collect();
    let with_tls = urls.iter().filter(|url| url.starts_with("https")).count();
    obstacles.extend((with_tls > 0 && with_tls < urls.len()).then_some(Obstacle::MixedSchemes));
    obstacles.extend(etcd.get("listen-client-http-urls").map(|_| Obstacle::SeparateHttpPort));
    obstacles.extend(etcd.is_on("force-new-cluster").then_some(Obstacle::Forced));
    let makes_certificate = with_tls > 0 && etcd.is_on("auto-tls") && etcd.get("cert-file").is_none();
    obstacles.extend(makes_certificate.then_some(Obstacle::AutoTls));
    let port = |url: &str| url.rsplit(':').next().map(str::to_owned);
    let is_elsewhere = |advertised: &&str| urls.iter().all(|url| port(url) != port(advertised));
    let elsewhere = etcd.advertise_client_urls().into_iter().find(is_elsewhere);
    obstacles.extend(elsewhere.map(|url| Obstacle::OtherPortAdvertised(url.to_owned())));
    obstacles
}

/// Those in what etcd says about itself, and on this machine.
pub(super) fn in_plan(plan: &Plan, access: &Access) -> Vec<Obstacle> {
    let status = &access.status;
    let mut obstacles: Vec<_> = status.alarms.iter().copied().map(Obstacle::Alarm).collect();
    if !matches!(release(&status.version), Some([3, 4..=7, _])) {
        obstacles.push(Obstacle::Release(status.version.clone()));
    }
    let unfinished = status.members.iter().filter(|member| member.is_learner || member.name.is_empty());
    obstacles.extend(unfinished.map(|member| Obstacle::UnfinishedMember(member.id)));
    if obstacles.is_empty() {
        obstacles.extend(refused_settings(plan));
    }
    for url in plan.new_urls() {
        let bound = std::net::TcpListener::bind(split_url(url).1);
        obstacles.extend(bound.err().map(|error| Obstacle::PortInUse { url: url.to_owned(), error }));
    }
    if RealDisk
        .list(&plan.data_dir)
        .is_ok_and(|names| names.iter().any(|name| name != raft::datadir::LOST_AND_FOUND))
    {
        obstacles.push(Obstacle::DataDirInUse(plan.data_dir.clone()));
    }
    let dir = existing_ancestor(&plan.data_dir);
    let needed = COPIES * status.database_bytes + RESERVE_BYTES;
    if let Some(free) = RealDisk.free_bytes(dir).ok().filter(|free| *free < needed) {
        obstacles.push(Obstacle::LittleDisk { dir: dir.to_owned(), free, needed });
    }
    obstacles
}

/// Those that would make etcd's restart behind a front an outage.
pub(super) async fn in_cluster(etcd: &EtcdSettings, access: &Access) -> Result<Vec<Obstacle>, Failure> {
    let source = source::connect(&access.args)?;
    let mark = async { Inspection::of(&source).await?.mark().await }.await;
    let mark = mark.map_err(|problem| Failure::NotDone(problem.to_string()))?;
    let status = &access.status;
    let mut obstacles = silent_members(status).await;
    obstacles.extend(mark.map(Obstacle::Marked));
    // A unit or a manifest may have been changed since etcd has started.
    let set = etcd.get("name").unwrap_or_default();
    if let Some(own) = status.members.iter().find(|member| member.id == status.member && member.name != set) {
        obstacles.push(Obstacle::OtherName { set: set.to_owned(), running: own.name.clone() });
    }
    Ok(obstacles)
}

/// The other members that do not answer. Their ports for peers are those that this machine is sure to reach.
pub(super) async fn silent_members(status: &SourceStatus) -> Vec<Obstacle> {
    let mut silent = Vec::new();
    for member in status.members.iter().filter(|member| member.id != status.member) {
        let urls = member.peer_ur_ls.iter().filter(|url| url.starts_with("http"));
        let connects = |url| timeout(&RealClock, CONNECT_TIMEOUT, await_reaction(split_url(url).1));
        let connections = join_all(urls.map(|url| connects(url.as_str()))).await;
        if !connections.is_empty() && !connections.iter().any(|it| matches!(it, Ok(Ok(_)))) {
            silent.push(Obstacle::SilentMember(member.name.clone()));
        }
    }
    silent
}

/// The kernel accepts connections for a process that hangs. One that runs answers this request, or closes the connection if it wants TLS.
async fn await_reaction(address: &str) -> std::io::Result<()> {
    let mut stream = RealNet.connect(address).await?;
    stream.write_all(b"GET /version HTTP/1.0\r\n\r\n").await?;
    let _answer_or_reset = stream.read_u8().await;
    Ok(())
}

fn existing_ancestor(path: &Path) -> &Path {
    path.ancestors().find(|dir| dir.is_dir()).unwrap_or(path)
}

/// What `raftkv serve` would say to the settings.
fn refused_settings(plan: &Plan) -> Vec<Obstacle> {
    let config = match as_served(&plan.settings) {
        Ok((_, config)) => config,
        Err(error) => return vec![Obstacle::Settings(error.to_string())],
    };
    // A member makes a certificate of its own only when it starts.
    let given = [config.tls.clients, config.tls.peers]
        .into_iter()
        .flatten()
        .filter(|files| files.self_signed_years.is_none());
    let errors = given.filter_map(|files| raftkv_tls::Credentials::load(files.into()).err());
    errors.map(|error| Obstacle::Certificate(error.to_string())).collect()
}

#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
struct RevisionSize {
    bytes: u64,
    revision: u64,
}

/// Reads one snapshot of etcd, as the copy will.
pub(super) async fn in_data(plan: &Plan, access: &Access) -> Result<Vec<Obstacle>, Failure> {
    let mut obstacles = Vec::from_iter(source::has_v2_keys(&access.args).await.then_some(Obstacle::V2Keys));
    let scratch = crate::commands::migrate::scratch(&plan.data_dir)?;
    let path = scratch.path().join("snapshot.db");
    let disk: SharedDisk = Arc::new(RealDisk);
    eprintln!("reading a snapshot of etcd ({})", size(access.status.database_bytes));
    let source = source::connect(&access.args)?;
    source
        .save((&disk, &path), &*RealBlocking.worker("source"), |_, _| {})
        .await
        .map_err(Failure::NotDone)?;

    let limit = kv::internal::REQUEST_BYTES_CEILING;
    let found = etcd::database::visit(&disk, &path, |contents| {
        let mut largest = RevisionSize::default();
        let mut current = RevisionSize::default();
        for version in contents.versions {
            let kv = version?.kv;
            if current.revision != kv.mod_revision {
                current = RevisionSize { bytes: 0, revision: kv.mod_revision };
            }
            // Deletions have a short form.
            if kv.version > 0 {
                current.bytes += (kv.key.len() + kv.value.len()) as u64;
            }
            largest = largest.max(current);
        }
        Ok(largest)
    });
    match found.flatten() {
        Ok(RevisionSize { bytes, revision }) if bytes > limit => {
            obstacles.push(Obstacle::LargeRevision { revision, bytes, limit })
        }
        Ok(_) => {}
        Err(error) => obstacles.push(Obstacle::Data(error.to_string())),
    }
    Ok(obstacles)
}
