//! Where the list of members comes from: `--initial-cluster`, or `--initial-cluster-file`.

use std::ffi::OsString;
use std::net::{SocketAddr, ToSocketAddrs};

use raft::address;

use super::{ClusterState, EtcdArgs, wrong};
use crate::config::{ConfigError, read_text, units};

/// The two flags.
pub(super) const FLAGS: [&str; 2] = ["initial-cluster", "initial-cluster-file"];

/// Whether the command line has one of the two flags with an empty value, as from a variable of a script that is not set.
pub(crate) fn has_empty_list_flag(args: &[OsString]) -> bool {
    FLAGS.iter().any(|flag| is_given_empty(flag, args))
}

/// Whether the command line, as it was typed, gives this flag a list without an item.
pub(super) fn is_given_empty(flag: &str, args: &[OsString]) -> bool {
    let is_flag = |arg: &str| arg.starts_with('-') && arg.trim_start_matches('-') == flag;
    let args: Vec<&str> = args.iter().filter_map(|arg| arg.to_str()).collect();
    let is_empty_list = |arg: &str, value: &str| is_flag(arg) && units::items(value).next().is_none();
    args.iter().filter_map(|arg| arg.split_once('=')).any(|(arg, value)| is_empty_list(arg, value))
        || args.windows(2).any(|pair| is_empty_list(pair[0], pair[1]))
}

impl EtcdArgs {
    /// etcd has no `--initial-cluster-file`. So that flag of the `command_line` replaces the list of etcd's configuration file.
    pub(crate) fn take_list_file_of(&mut self, command_line: &Self) {
        if command_line.initial_cluster_file.is_some() {
            self.initial_cluster_file.clone_from(&command_line.initial_cluster_file);
            self.initial_cluster = None;
        }
    }

    /// Whether either flag is given.
    pub(crate) const fn has_list(&self) -> bool {
        self.initial_cluster.is_some() || self.initial_cluster_file.is_some()
    }

    /// Whether the list is in a file, which can change while the process runs.
    pub(crate) const fn has_list_file(&self) -> bool {
        self.initial_cluster_file.is_some()
    }

    /// Whether `--initial-cluster-state` says that the cluster exists.
    pub(crate) fn is_existing(&self) -> bool {
        self.initial_cluster_state == Some(ClusterState::Existing)
    }

    /// The name of the flag, for messages.
    pub(crate) const fn list_flag(&self) -> &'static str {
        if self.initial_cluster_file.is_some() { "initial-cluster-file" } else { "initial-cluster" }
    }

    /// The list, separated by commas. In the file, lines separate too, and there can be comments.
    pub(super) fn list_text(&self) -> Result<String, ConfigError> {
        if let Some((path, list)) = &self.restored_list
            && path.exists()
        {
            return Ok(list.clone());
        }
        let Some(path) = &self.initial_cluster_file else {
            let entries = self.initial_cluster.as_deref().unwrap_or_default().split(',');
            let enabled: Vec<&str> = entries.filter(|entry| !is_commented_out(entry)).collect();
            return Ok(enabled.join(","));
        };
        let text = read_text(path)?;
        let lines = text.lines().map(without_comment).map(without_disabled_entries).map(str::trim);
        let text = lines.collect::<Vec<_>>().join(",");
        if !text.contains('=') {
            return wrong(format!("--initial-cluster-file: {} lists no member as NAME=URL", path.display()));
        }
        Ok(text)
    }

    /// The peer URLs of a new member that is `listed` at some, and advertises others. As in etcd, one side may have a host's name
    /// and the other its address. Then the list counts, because the other members have only that.
    pub(super) fn own_urls<'a>(&self, listed: &'a str, advertised: &'a str) -> Result<&'a str, ConfigError> {
        if address::overlap(listed, advertised) {
            return Ok(advertised);
        }
        let mut failures = String::new();
        let mut resolved = |urls: &str| -> Vec<SocketAddr> {
            let resolve = |host| {
                let found = str::to_socket_addrs(host);
                found.map_err(|error| failures += &format!("; cannot resolve {host}: {error}")).ok()
            };
            address::split(urls).map(address::host_port).filter_map(resolve).flatten().collect()
        };
        let (ours, theirs) = (resolved(advertised), resolved(listed));
        if ours.iter().any(|address| theirs.contains(address)) {
            return Ok(listed);
        }
        let (flag, name) = (self.list_flag(), self.name());
        wrong(format!(
            "--{flag} has {name} at {listed}, but --initial-advertise-peer-urls says {advertised}{failures}"
        ))
    }
}

/// What begins a comment in the place of a name.
const COMMENT_SIGNS: [&str; 3] = ["#", ";", "//"];

pub(super) fn is_comment(entry: &str) -> bool {
    COMMENT_SIGNS.iter().any(|sign| entry.trim_start().starts_with(sign))
}

/// Whether an entry of the flag is `#NAME=URL`. In a YAML file, such a line inside a value becomes a part of it. Any other comment has no
/// known end there, and may be followed by a member, so it is refused.
pub(super) fn is_commented_out(entry: &str) -> bool {
    let rest = COMMENT_SIGNS.iter().find_map(|sign| entry.trim().strip_prefix(sign));
    rest.is_some_and(|rest| !rest.trim().contains(char::is_whitespace))
}

/// A `#` within a name is a part of it.
fn without_comment(line: &str) -> &str {
    let is_in_name = |at: usize| {
        let entry = line[..at].rsplit(',').next().unwrap_or_default();
        !entry.contains('=') && entry.ends_with(|c: char| !c.is_whitespace())
    };
    line.match_indices('#').find(|(at, _)| !is_in_name(*at)).map_or(line, |(at, _)| &line[..at])
}

/// Other formats begin a comment with `;` or `//`. Here they do so only in the place of a name: after a URL, a `;` may be meant
/// to separate two members, and the second must not get lost.
fn without_disabled_entries(line: &str) -> &str {
    let mut end = 0;
    for entry in line.split_inclusive(',') {
        if is_comment(entry) {
            break;
        }
        end += entry.len();
    }
    &line[..end]
}

#[cfg(test)]
mod tests {
    use super::super::tests::config;

    #[test]
    fn the_file_holds_the_same_as_the_flag() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("members");
        let with_file = |text: &str| {
            std::fs::write(&file, text).unwrap();
            config(&format!("--name b --initial-cluster-file {}", file.display()))
        };
        let expected = config("--name b --initial-cluster a=http://a:1,b=http://b:1").unwrap();
        for text in [
            "a=http://a:1,b=http://b:1\n",
            "# x=http://x:1\r\nb=http://b:1,\r\n\r\n  a=http://a:1",
            "a=http://a:1 \t# rack 1, x=http://x:1\nb=http://b:1# rack #2",
            "a=http://a:1,#x=http://x:1\n  # x\nb=http://b:1",
            ";x=http://x:1,y=http://y:1\na=http://a:1, ; z=http://z:1\n // w=http://w:1\nb=http://b:1",
        ] {
            assert_eq!(with_file(text).unwrap(), expected, "{text:?}");
        }
        assert_eq!(with_file("b=http://b:1\nc#1=http://c:1 # new").unwrap().members.len(), 2);
        for (text, expected) in [
            ("\n", "lists no member"),
            ("a=http://a:1\nc=", "\"c=\" is not NAME=URL"),
            ("b=http://b:1 ; a=http://a:1", "--initial-cluster-file"),
            ("b=http://b:1\na", "--initial-cluster-file: \"a\" is not NAME=URL"),
            ("a=http://a:1", "--initial-cluster-file lists a, but not --name b"),
        ] {
            assert!(with_file(text).is_err_and(|error| error.contains(expected)), "{:?}", with_file(text));
        }
    }

    #[test]
    fn an_entry_of_the_flag_can_be_commented_out() {
        let expected = config("--name b --initial-cluster a=http://a:1,b=http://b:1").unwrap();
        assert_eq!(
            config("--name b --initial-cluster a=http://a:1,#x=http://x:1,;y=http://y:1,b=http://b:1")
                .unwrap(),
            expected
        );
    }

    #[test]
    fn a_comment_in_the_flag_hides_no_member_after_it() {
        assert!(super::is_commented_out("\n# x=http://x:1\n"));
        assert!(!super::is_commented_out("# rack 2\nb=http://b:1"));
        assert!(!super::is_commented_out("#rack2 b=http://b:1"));
        let initial_cluster = Some("a=http://a:1,\n# rack 2\nb=http://b:1".to_owned());
        let error = super::EtcdArgs { initial_cluster, ..Default::default() }.listed().unwrap_err();
        assert!(error.to_string().contains("looks like a comment"), "{error}");
    }

    #[test]
    fn a_name_and_its_address_are_the_same_member() {
        let own = |listed: &str, advertised: &str| {
            let flags =
                format!("--name a --initial-cluster a={listed} --initial-advertise-peer-urls {advertised}");
            config(&flags).map(|config| config.members[&config.id].peer.clone())
        };
        let (name, address) = ("http://localhost:7", "http://127.0.0.1:7");
        assert_eq!([own(name, address), own(address, name)], [name, address].map(|it| Ok(it.to_owned())));
        for other in ["http://127.0.0.1:8", "http://127.0.0.2:7"] {
            assert!(own(name, other).unwrap_err().ends_with(&format!("says {other}")));
        }
    }
}
