//! The addresses of members, and those to listen on.

use std::collections::BTreeSet;
use std::str::FromStr;

use raft::address;

use super::{ConfigError, NodeConfig};
use crate::config::units;

/// A member's addresses. Both can be [lists of URLs](raft::address).
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Addresses {
    pub(crate) peer: String,
    /// Empty if it is unknown.
    pub(crate) client: String,
}

impl Addresses {
    /// Checks those of member `id`, and returns their hosts and ports. Only a member that is listed `by_name` has URLs for
    /// clients, and its addresses may be unknown.
    pub(super) fn check(&mut self, id: u64, by_name: bool) -> Result<Vec<String>, ConfigError> {
        if !by_name {
            self.peer =
                url_list(&format!("the peer address of member {id}"), &self.peer, Forms::UrlOrAddress)?;
            self.client = member_address(&format!("the client address of member {id}"), &self.client)?;
        }
        let places =
            |list| address::split(list).map(address::host_port).map(str::to_owned).collect::<BTreeSet<_>>();
        Ok(places(&self.peer).into_iter().chain(places(&self.client)).collect())
    }
}

/// An address to listen on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ListenAddress<'a> {
    /// `HOST:PORT`, or the whole URL of a Unix socket.
    pub(crate) address: &'a str,
    /// Never use TLS.
    pub(crate) is_plain: bool,
    /// Never listen without TLS.
    pub(crate) needs_tls: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Scheme {
    Http,
    Https,
}

/// Splits `http://HOST:PORT/` into its scheme and address. An unknown scheme remains a part of the address.
pub(crate) fn split_url(text: &str) -> (Option<Scheme>, &str) {
    let text = text.trim().trim_end_matches('/');
    match text.split_once("://") {
        Some((scheme, address)) if scheme.eq_ignore_ascii_case("http") => (Some(Scheme::Http), address),
        Some((scheme, address)) if scheme.eq_ignore_ascii_case("https") => (Some(Scheme::Https), address),
        _ => (None, text),
    }
}

/// The file of a URL such as `unix:///run/raftkv.sock`. As in etcd, `unixs` means TLS, and the path can be relative.
pub(crate) fn socket_path(url: &str) -> Option<&str> {
    url.strip_prefix("unix://").or_else(|| url.strip_prefix("unixs://")).filter(|path| !path.is_empty())
}

/// What a list of a member's addresses can have besides URLs with http and https.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Forms {
    Url,
    UrlOrAddress,
    UrlOrSocket,
}

/// Reads the addresses at which others reach a member, separated by commas.
pub(crate) fn url_list(what: &str, text: &str, forms: Forms) -> Result<String, ConfigError> {
    let mut urls = Vec::new();
    for item in units::items(text) {
        let (scheme, address) = split_url(item);
        let prefix = match scheme {
            Some(Scheme::Http) => "http://",
            Some(Scheme::Https) => "https://",
            None if forms == Forms::UrlOrAddress => "",
            None if forms == Forms::UrlOrSocket
                && socket_path(address).is_some()
                && !address.contains(' ') =>
            {
                urls.push(address.to_owned());
                continue;
            }
            None => {
                return Err(ConfigError::Value(format!(
                    "{what}: {item:?} is not a URL such as http://10.0.0.1:2380"
                )));
            }
        };
        check_address(what, address)?;
        urls.push(format!("{prefix}{address}"));
    }
    if urls.is_empty() {
        check_address(what, text)?;
    }
    Ok(address::join(urls.iter().map(String::as_str)))
}

/// The address of a member, without `http://`.
fn member_address(what: &str, text: &str) -> Result<String, ConfigError> {
    let (scheme, address) = split_url(text);
    if scheme == Some(Scheme::Https) {
        let message = format!(
            "{what} is {text:?}; leave out https://, because the settings for certificates turn on TLS"
        );
        return Err(ConfigError::Value(message));
    }
    check_address(what, address).map(|()| address.to_owned())
}

/// Reads one or more addresses to listen on, separated by commas. Each is `HOST:PORT`, or a URL such as
/// `http://HOST:PORT`, which also says whether to use TLS.
pub(crate) fn listen_addresses(text: &str) -> Result<Vec<ListenAddress<'_>>, String> {
    let mut addresses = Vec::new();
    for item in units::items(text) {
        let (scheme, address) = split_url(item);
        let is_socket = socket_path(address).is_some();
        if address.contains("://") && !is_socket {
            return Err(format!(
                "{item:?} is not a URL with http or https, or with unix or unixs and a path"
            ));
        }
        let is_plain = scheme == Some(Scheme::Http) || address.starts_with("unix://");
        let needs_tls = scheme == Some(Scheme::Https) || address.starts_with("unixs://");
        if !is_address(address) && !is_socket {
            return Err(format!("{item:?} is neither HOST:PORT nor a URL with a port"));
        }
        let address = ListenAddress { address, is_plain, needs_tls };
        // Scripts may name the same address twice, as etcd allows.
        if !addresses.contains(&address) {
            addresses.push(address);
        }
    }
    if addresses.is_empty() { Err("there is no address".to_owned()) } else { Ok(addresses) }
}

impl NodeConfig {
    fn peer_listeners(&self) -> Vec<ListenAddress<'_>> {
        listen_addresses(&self.peer_listen).unwrap_or_default()
    }

    /// Whether this member accepts TLS from its peers.
    pub(crate) fn accepts_peer_tls(&self) -> bool {
        self.tls.peers.is_some() && self.peer_listeners().iter().any(|it| !it.is_plain)
    }

    fn accepts_plain_peers(&self) -> bool {
        self.tls.peers.is_none() || self.peer_listeners().iter().any(|it| it.is_plain)
    }

    /// Whether the address of a peer means TLS if it has no scheme. Such a peer is expected to do as this member does.
    pub(crate) fn peers_use_tls(&self) -> bool {
        let has_url =
            self.name.is_some() || self.members.get(&self.id).is_some_and(|own| own.peer.contains("://"));
        self.accepts_peer_tls() || (self.tls.peers.is_some() && !has_url)
    }

    /// The scheme of another member's address for clients, if it has none.
    pub(crate) fn client_scheme(&self) -> &'static str {
        let own = self.members.get(&self.id).map_or("", |own| &own.client);
        let first = address::split(own).find(|url| socket_path(url).is_none()).unwrap_or_default();
        if self.tls.clients.is_some() && !first.starts_with("http://") { "https" } else { "http" }
    }

    /// Refuses addresses that cannot work, and settles where this member must use TLS.
    pub(super) fn settle_addresses(&mut self) -> Result<(), ConfigError> {
        let wrong = |message: String| Err(ConfigError::Value(message));
        if let Some(socket) = self.peer_listeners().iter().find(|it| socket_path(it.address).is_some()) {
            return wrong(format!(
                "peer_listen: {} is a Unix socket, which only clients can use",
                socket.address
            ));
        }
        let clients = listen_addresses(&self.client_listen).unwrap_or_default();
        let is_shared = |only: &&String| clients.iter().filter(|it| it.address == **only).count() > 1;
        if let Some(only) = self.http.http_only.iter().find(is_shared) {
            return wrong(format!(
                "--listen-client-http-urls: {only} is listed with two schemes; use another port"
            ));
        }
        let (accepts_tls, accepts_plain) = (self.accepts_peer_tls(), self.accepts_plain_peers());
        let is_served = |url: &str| if url.starts_with("https://") { accepts_tls } else { accepts_plain };
        let own = self.members.get(&self.id).map_or("", |own| &own.peer);
        let has_urls = address::split(own).all(|it| it.contains("://"));
        if !own.is_empty() && has_urls && !address::split(own).any(is_served) {
            if self.name.is_none() {
                let listen = &self.peer_listen;
                return wrong(format!(
                    "this member's peer address is {own}, but peer_listen ({listen}) does not serve that scheme; an address \
                     without one uses TLS if tls.peers is set"
                ));
            }
            // 0.1.0 ignores the schemes of advertised URLs, so its flags may have the wrong ones.
            for list in self.members.values_mut().map(|member| &mut member.peer).chain([&mut self.seeds]) {
                *list = address::join(address::split(list).map(address::host_port));
            }
        }
        // Flags from before a move to TLS must not lead to connections without it.
        self.seeds = address::join(
            address::split(&self.seeds).filter(|it| accepts_plain || !it.starts_with("http://")),
        );
        Ok(())
    }
}

/// `ID=PEER,CLIENT`: a member on the command line.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct MemberFlag {
    pub(crate) id: u64,
    pub(crate) addresses: Addresses,
}

impl FromStr for MemberFlag {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let form = "a member is given as ID=PEER_ADDRESS,CLIENT_ADDRESS";
        let (id, addresses) = text.split_once('=').ok_or(form)?;
        let (peer, client) = addresses.split_once(',').ok_or(form)?;
        let id = id.trim().parse().map_err(|_| format!("{form}, and {id:?} is not a number"))?;
        let address = |what, text| member_address(what, text).map_err(|error| error.to_string());
        let (peer, client) = (address("the peer address", peer)?, address("the client address", client)?);
        Ok(Self { id, addresses: Addresses { peer, client } })
    }
}

fn is_address(address: &str) -> bool {
    let parts = address.rsplit_once(':');
    // A URL is not an address.
    parts.is_some_and(|(host, port)| !host.is_empty() && !host.contains('/') && port.parse::<u16>().is_ok())
}

pub(crate) fn check_address(what: &str, address: &str) -> Result<(), ConfigError> {
    if is_address(address) {
        Ok(())
    } else {
        Err(ConfigError::Value(format!("{what} is {address:?}; it must be HOST:PORT")))
    }
}
