//! The addresses of members, and those to listen on.

use std::str::FromStr;

use super::ConfigError;
use crate::config::units;

/// A member's addresses.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Addresses {
    pub(crate) peer: String,
    /// Empty if it is unknown.
    pub(crate) client: String,
}

/// An address to listen on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ListenAddress<'a> {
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

/// The address of a member, without `http://`.
pub(super) fn member_address(what: &str, text: &str) -> Result<String, ConfigError> {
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
        if address.contains("://") {
            return Err(format!("{item:?} is not a URL with http or https"));
        }
        let (is_plain, needs_tls) = (scheme == Some(Scheme::Http), scheme == Some(Scheme::Https));
        if !is_address(address) {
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
