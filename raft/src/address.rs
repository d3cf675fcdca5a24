//! The addresses of members, as text.
//!
//! A member can have several addresses, separated by commas. Each is `HOST:PORT`, or a URL such as `https://HOST:PORT`, whose
//! scheme says whether to use TLS. Release 0.1.0 understands only a single `HOST:PORT`: see [`plain`].
//!
//! An address is a hint. The [handshake](crate::transport::handshake) checks who answers there, so a wrong one costs only time.

/// The addresses in a list.
pub fn split(list: &str) -> impl Iterator<Item = &str> {
    list.split(',').map(str::trim).filter(|address| !address.is_empty())
}

/// One address without `http://` or `https://`. Other schemes remain.
#[must_use]
pub fn host_port(address: &str) -> &str {
    address.strip_prefix("http://").or_else(|| address.strip_prefix("https://")).unwrap_or(address)
}

/// One address as a URL. It gets `scheme` if it has none.
#[must_use]
pub fn url(address: &str, scheme: &str) -> String {
    if address.contains("://") { address.to_owned() } else { format!("{scheme}://{address}") }
}

/// The first `HOST:PORT` in a list, for programs that know neither lists nor URLs. If there is none, the first address.
#[must_use]
pub fn plain(list: &str) -> &str {
    let first = split(list).map(host_port).find(|address| !address.contains("://"));
    first.or_else(|| split(list).next()).unwrap_or_default()
}

/// Whether two lists have a `HOST:PORT` in common, with any scheme.
#[must_use]
pub fn overlap(list: &str, other: &str) -> bool {
    split(list).any(|address| split(other).any(|other| host_port(address) == host_port(other)))
}

/// One list with all addresses of `lists`, each once, in their order.
pub fn join<'a>(lists: impl IntoIterator<Item = &'a str>) -> String {
    let mut all = Vec::new();
    for address in lists.into_iter().flat_map(split) {
        if !all.contains(&address) {
            all.push(address);
        }
    }
    all.join(",")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn older_programs_get_the_first_host_and_port() {
        for (list, expected) in [
            ("a:1", "a:1"),
            ("https://[::1]:1,http://b:2", "[::1]:1"),
            ("unix:///run/socket,http://b:2", "b:2"),
            ("unix:///run/socket", "unix:///run/socket"),
            ("", ""),
        ] {
            assert_eq!(plain(list), expected);
        }
    }

    #[test]
    fn lists_overlap_whatever_their_schemes_and_order() {
        assert!(overlap("http://a:1,http://b:1", "c:1,https://b:1"));
        assert!(!overlap("http://a:1", "http://a:10") && !overlap("", ""));
        assert_eq!(join(["a:1,http://a:1", "", "b:1, a:1"]), "a:1,http://a:1,b:1");
    }
}
