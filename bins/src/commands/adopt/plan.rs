//! Derives raftkv's settings from etcd's, and the changes that move etcd behind the front.
//!
//! With the default offset, a member of etcd at the ports 2379 and 2380 gives these:
//!
//! | port | who listens |
//! |---|---|
//! | 2379 | the front |
//! | 2380 | etcd, for its peers, as before |
//! | 12379 | etcd, for the front |
//! | 22379, 22380 | raftkv, for commands and for its peers |

use std::path::{Path, PathBuf};

use etcd::proto::etcdserverpb::Member;
use raft::net::Net;
use raftkv_tls::Credentials;

use super::access::Access;
use crate::etcd_settings::{EtcdSettings, Flags};
use crate::failure::Failure;
use crate::net::NodeNet;
use crate::source::parse_url;
use crate::tls::TlsFiles;

const PROGRESS_FLAG: &str = "watch-progress-notify-interval";
const OLD_PROGRESS_FLAG: &str = "experimental-watch-progress-notify-interval";
/// With etcd's default of ten minutes, a watch of quiet keys resumes from a revision that is usually compacted.
const PROGRESS_INTERVAL: &str = "5s";

pub(super) struct Plan {
    /// raftkv's flags.
    pub(super) settings: Flags,
    /// The flags of etcd that change.
    pub(super) changes: Flags,
    pub(super) data_dir: PathBuf,
    /// Where the operator's commands reach the members of raftkv.
    pub(super) endpoints: Vec<String>,
    pub(super) notes: Vec<String>,
}

impl Plan {
    pub(super) async fn new(
        etcd: &EtcdSettings,
        access: &Access,
        data_dir: &Path,
        offset: u16,
    ) -> Result<Self, Failure> {
        let members = &access.status.members;
        let own = members.iter().find(|member| member.id == access.status.member);
        let own = own.ok_or_else(|| Failure::NotDone("etcd is no member of its cluster".to_owned()))?;
        let own_ports = |urls: &[&str]| shifted(urls, 2 * offset).map(|urls| urls.join(","));
        let mut plan = Self {
            settings: etcd.carried_over(),
            changes: Flags::new(),
            data_dir: data_dir.to_owned(),
            endpoints: Vec::new(),
            notes: Vec::new(),
        };
        let mut cluster = Vec::new();
        for Member { name, peer_ur_ls, client_ur_ls, .. } in members {
            cluster.extend(shifted(peer_ur_ls, 2 * offset)?.iter().map(|url| format!("{name}={url}")));
            plan.endpoints.extend(shifted(client_ur_ls, 2 * offset)?.into_iter().take(1));
        }
        cluster.sort();
        let (listen, source) = hidden_urls(etcd, access, offset).await?;
        plan.settings.extend(
            [
                ("name", own.name.clone()),
                ("data-dir", data_dir.display().to_string()),
                ("initial-cluster", cluster.join(",")),
                ("initial-advertise-peer-urls", shifted(&own.peer_ur_ls, 2 * offset)?.join(",")),
                ("listen-peer-urls", own_ports(&etcd.listen_peer_urls())?),
                ("listen-client-urls", own_ports(&etcd.listen_client_urls())?),
                ("advertise-client-urls", own_ports(&etcd.advertise_client_urls())?),
                ("front", etcd.listen_client_urls().join(",")),
                ("source", source),
            ]
            .map(|(flag, value)| (flag.to_owned(), value)),
        );
        plan.add_credentials(access);
        if let Some(urls) = plan.settings.remove("listen-metrics-urls") {
            plan.notes.push(format!(
                "--listen-metrics-urls stays with etcd; give raftkv {urls} when etcd has stopped"
            ));
        }
        if !listen.contains("//127.0.0.1:") {
            plan.notes.push(format!(
                "etcd's certificate is not valid for 127.0.0.1, so etcd moves to {listen}; keep clients away from that port"
            ));
        }
        plan.changes.insert("listen-client-urls".to_owned(), listen);
        if etcd.get("advertise-client-urls").is_none() {
            // etcd refuses the one flag without the other.
            plan.changes.insert("advertise-client-urls".to_owned(), etcd.advertise_client_urls().join(","));
        }
        plan.add_progress_interval(etcd, &access.status.version);
        Ok(plan)
    }

    fn add_credentials(&mut self, access: &Access) {
        let args = &access.args;
        for (flag, path) in [
            ("source-cacert", &args.source_cacert),
            ("source-cert", &args.source_cert),
            ("source-key", &args.source_key),
            ("source-password-file", &args.source_password_file),
        ] {
            self.settings.extend(path.as_ref().map(|path| (flag.to_owned(), path.display().to_string())));
        }
        self.settings.extend(args.source_user.clone().map(|user| ("source-user".to_owned(), user)));
    }

    fn add_progress_interval(&mut self, etcd: &EtcdSettings, version: &str) {
        if etcd.get(PROGRESS_FLAG).or(etcd.get(OLD_PROGRESS_FLAG)).is_some() {
            return;
        }
        self.settings.insert(PROGRESS_FLAG.to_owned(), PROGRESS_INTERVAL.to_owned());
        let flag = match release(version) {
            Some([3, 4, ..11]) => return,
            Some([3, 4 | 5, _]) => OLD_PROGRESS_FLAG,
            _ => PROGRESS_FLAG,
        };
        self.changes.insert(flag.to_owned(), PROGRESS_INTERVAL.to_owned());
    }

    /// The URLs at which nobody may listen yet.
    pub(super) fn new_urls(&self) -> impl Iterator<Item = &str> {
        let lists = [
            self.changes.get("listen-client-urls"),
            self.settings.get("listen-client-urls"),
            self.settings.get("listen-peer-urls"),
        ];
        lists.into_iter().flatten().flat_map(|urls| urls.split(','))
    }
}

/// The three numbers in a version such as `3.6.0-rc.1`.
pub(super) fn release(version: &str) -> Option<[u32; 3]> {
    let mut numbers = version.split(['.', '-']).map(str::parse);
    Some([numbers.next()?.ok()?, numbers.next()?.ok()?, numbers.next()?.ok()?])
}

/// A URL without its port, and the port.
fn split_port(url: &str) -> Result<(&str, u16), Failure> {
    let split = url
        .trim_end_matches('/')
        .rsplit_once(':')
        .and_then(|(start, port)| Some((start, port.parse().ok()?)));
    split.ok_or_else(|| Failure::NotDone(format!("etcd's URL {url:?} has no port")))
}

/// The same URLs with higher ports.
fn shifted(urls: &[impl AsRef<str>], by: u16) -> Result<Vec<String>, Failure> {
    let shift = |url: &str| {
        let (start, port) = split_port(url)?;
        let too_high = || {
            Failure::NotDone(format!("there is no port {by} above {port}; choose a smaller --port-offset"))
        };
        Ok(format!("{start}:{}", port.checked_add(by).ok_or_else(too_high)?))
    };
    urls.iter().map(|url| shift(url.as_ref())).collect()
}

/// Where etcd listens behind the front, and the URL by which raftkv reaches it there. That needs a name in etcd's certificate.
async fn hidden_urls(etcd: &EtcdSettings, access: &Access, offset: u16) -> Result<(String, String), Failure> {
    let reached = access.args.urls().first().copied().unwrap_or_default();
    let listened = shifted(&etcd.listen_client_urls(), offset)?;
    let first = listened.first().map_or("", String::as_str);
    let (_, port) = split_port(first)?;
    if !reached.starts_with("https") {
        let url = format!("http://127.0.0.1:{port}");
        return Ok((url.clone(), url));
    }
    for name in ["127.0.0.1", "localhost"] {
        if is_valid_name(access, reached, name).await {
            return Ok((format!("https://127.0.0.1:{port}"), format!("https://{name}:{port}")));
        }
    }
    Ok((listened.join(","), format!("{}:{port}", split_port(reached)?.0)))
}

/// Whether the certificate of the etcd at `url` is valid for this name.
async fn is_valid_name(access: &Access, url: &str, name: &str) -> bool {
    let args = &access.args;
    let files = TlsFiles {
        ca: args.source_cacert.clone(),
        cert: args.source_cert.clone(),
        key: args.source_key.clone(),
        ..TlsFiles::default()
    };
    let (Ok(credentials), Ok((_, address))) = (Credentials::load(files.into()), parse_url("etcd", url))
    else {
        return false;
    };
    let Ok(stream) = NodeNet::default().connect(address).await else { return false };
    credentials.connect_http2(stream, &format!("{name}:0")).await.is_ok()
}
