//! The configuration file of etcd, which is written in YAML. Its keys have the names of flags.

use std::collections::BTreeMap;

use clap::Command;
use yaml_rust2::Yaml;
use yaml_rust2::parser::{Event, EventReceiver, Parser};
use yaml_rust2::scanner::TScalarStyle;
use yaml_rust2::yaml::Hash;

/// The keys that only raftkv reads, beside those that it also takes from etcd's variables.
const OWN_KEYS: [&str; 13] = [
    "abandon",
    "backup-dir",
    "backup-interval",
    "backup-keep",
    "client-listen",
    "cluster-id",
    "guard-backups",
    "id",
    "member",
    "peer-listen",
    "recover",
    "restore",
    "root-password-file",
];

/// Builds the first document as etcd reads it. Unlike the library's loader, it lets the last of two equal keys win,
/// merges the keys of `<<`, and ignores the case of keys.
#[derive(Default)]
struct Loader {
    /// The lists and maps that have begun: the anchor of each, and its elements, or its keys and values in turn.
    open: Vec<(usize, Vec<Yaml>)>,
    anchors: BTreeMap<usize, Yaml>,
    document: Option<Yaml>,
}

impl EventReceiver for Loader {
    fn on_event(&mut self, event: Event) {
        let (anchor, node) = match event {
            Event::SequenceStart(anchor, _) | Event::MappingStart(anchor, _) => {
                return self.open.push((anchor, Vec::new()));
            }
            Event::SequenceEnd | Event::MappingEnd => {
                let Some((anchor, nodes)) = self.open.pop() else { return };
                (
                    anchor,
                    if event == Event::MappingEnd { Yaml::Hash(map(&nodes)) } else { Yaml::Array(nodes) },
                )
            }
            Event::Scalar(text, TScalarStyle::Plain, anchor, _) if text.eq_ignore_ascii_case("null") => {
                (anchor, Yaml::Null)
            }
            Event::Scalar(text, TScalarStyle::Plain, anchor, None) => (anchor, Yaml::from_str(&text)),
            Event::Scalar(text, _, anchor, _) => (anchor, Yaml::String(text)),
            Event::Alias(anchor) => (0, self.anchors.get(&anchor).cloned().unwrap_or(Yaml::BadValue)),
            _ => return,
        };
        if anchor > 0 {
            self.anchors.insert(anchor, node.clone());
        }
        match self.open.last_mut() {
            Some((_, nodes)) => nodes.push(node),
            None => self.document = Some(node),
        }
    }
}

fn map(keys_and_values: &[Yaml]) -> Hash {
    let mut map = Hash::new();
    for [key, value] in keys_and_values.as_chunks().0 {
        let key = self::value("", key).unwrap_or_default().to_ascii_lowercase();
        if key != "<<" {
            map.insert(Yaml::String(key), value.clone());
            continue;
        }
        let merged = value.as_vec().map_or(std::slice::from_ref(value), Vec::as_slice);
        for (key, value) in merged.iter().filter_map(Yaml::as_hash).flatten() {
            map.entry(key.clone()).or_insert_with(|| value.clone());
        }
    }
    map
}

/// The flag for a key in a section of the file.
fn flag_in(section: &str, key: &str) -> String {
    match (section, key) {
        ("client-transport-security", "allowed-cn" | "allowed-hostname") => format!("client-cert-{key}"),
        ("client-transport-security", "crl-file") => format!("client-{key}"),
        ("client-transport-security", _) => key.to_owned(),
        ("peer-transport-security", "allowed-cn" | "allowed-hostname") => format!("peer-cert-{key}"),
        ("peer-transport-security", _) => format!("peer-{key}"),
        ("socket-options", _) => format!("socket-{key}"),
        ("discovery-config", _) => format!("discovery-{}", key.trim_start_matches("discovery-")),
        _ => format!("{section}-{key}"),
    }
}

/// The value of a flag; empty if it is not set.
fn value(flag: &str, yaml: &Yaml) -> Result<String, String> {
    // In the file, times are numbers of nanoseconds.
    let times =
        ["watch-progress-notify-interval", "warning-apply-duration", "warning-unary-request-duration"];
    let unit = if times.iter().any(|time| flag.ends_with(time)) { "ns" } else { "" };
    match yaml {
        Yaml::Null => Ok(String::new()),
        // A block of text ends with a line break.
        Yaml::String(text) => Ok(text.trim_end_matches('\n').to_owned()),
        Yaml::Boolean(value) => Ok(value.to_string()),
        Yaml::Real(value) => Ok(format!("{value}{unit}")),
        Yaml::Integer(value) => Ok(format!("{value}{unit}")),
        Yaml::Array(items) => {
            let items: Result<Vec<_>, _> = items.iter().map(|item| value(flag, item)).collect();
            Ok(items?.join(","))
        }
        _ => Err(format!("{flag} has no value that a flag can have")),
    }
}

/// An allowed certificate name that its flag cannot carry.
#[derive(Debug, thiserror::Error)]
enum BadName {
    #[error("an empty name; give one, or leave the key out")]
    Empty,
    #[error(
        "a name with a comma, or with a space at an end; write several names as a list, and put such a name into \
         `allowed_names` or `allowed_hosts` in the file of --config"
    )]
    Separator,
    #[error("an entry that is not a text; put each name in quotes")]
    NoText,
}

/// A list of allowed certificate names becomes one flag, with commas between the names. That must not change who is allowed.
fn check_allowed_names(yaml: &Yaml) -> Result<(), BadName> {
    let names = match yaml {
        Yaml::Array(names) => names.as_slice(),
        // Up to etcd 3.5, the key has one name, and an empty one means no restriction.
        Yaml::Null => &[],
        Yaml::String(name) if name.is_empty() => &[],
        name => std::slice::from_ref(name),
    };
    for name in names {
        let Yaml::String(name) = name else { return Err(BadName::NoText) };
        if name.trim().is_empty() {
            return Err(BadName::Empty);
        }
        if name.contains(',') || name.trim() != name.trim_end_matches('\n') {
            return Err(BadName::Separator);
        }
    }
    Ok(())
}

/// A key whose value would be ignored, so that the member might form a cluster of its own.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Mistake {
    /// A template leaves that if its variable is not set.
    #[error(
        "the key `{0}` of the configuration file is empty; list the members, or leave the key out for a cluster of one"
    )]
    EmptyList(String),
    #[error("the key `{0}` of the configuration file has a map; give it the text of its flag, on one line")]
    Map(String),
    #[error("the key `{0}` of the configuration file must be true or false")]
    NoBoolean(String),
}

/// What a configuration file says.
#[derive(Debug, Default)]
pub(crate) struct FileFlags {
    /// The flags that mean the same. Keys without a value are left out.
    pub(crate) flags: Vec<String>,
    /// The keys that are no flags. etcd ignores them, so files keep those of older versions.
    pub(crate) unknown_keys: Vec<String>,
    /// It keeps a new member from starting. 0.3.0 accepted it, so a member that has run only warns.
    pub(crate) mistake: Option<Mistake>,
}

/// Reads the text of a configuration file. `serve` has the flags that it can set.
pub(crate) fn flags(text: &str, serve: &Command) -> Result<FileFlags, String> {
    let mut loader = Loader::default();
    // The library wants a space after a colon, and etcd also takes a tab.
    Parser::new_from_str(&text.replace(":\t", ": \t")).load(&mut loader, false).map_err(
        |error| match text.lines().position(|line| line.contains('\u{A0}')) {
            Some(at) => format!(
                "{error}; line {} has a no-break space, as text copied from web pages often does",
                at + 1
            ),
            None => error.to_string(),
        },
    )?;
    let mut file = FileFlags::default();
    let Some(document) = loader.document.filter(|document| !document.is_null()) else { return Ok(file) };
    let mut known = super::flags_of_etcd(serve);
    known.extend(OWN_KEYS.map(str::to_owned));
    let mut empty_list = None;
    let mut unusable = None;
    let mut map = None;
    let mut add = |key: String, flag: &str, yaml: &Yaml| {
        if flag.contains("-cert-allowed-") {
            check_allowed_names(yaml).map_err(|name| format!("the key `{key}` has {name}"))?;
        }
        let value = value(flag, yaml);
        if value.as_ref().is_ok_and(String::is_empty) {
            let is_as_in_sample_of_etcd = flag == "initial-cluster" && yaml.is_null();
            if super::list::FLAGS.contains(&flag) && !is_as_in_sample_of_etcd {
                empty_list = Some(Mistake::EmptyList(key));
            }
            return Ok(());
        }
        if flag == "join" {
            match value?.to_ascii_lowercase().as_str() {
                "true" | "yes" | "on" | "1" => file.flags.push("--join".to_owned()),
                "false" | "no" | "off" | "0" => {}
                _ => unusable = Some(Mistake::NoBoolean(key)),
            }
        } else if known.contains(flag) {
            file.flags.push(format!("--{flag}={}", value?));
        } else {
            file.unknown_keys.push(key);
        }
        Ok::<_, String>(())
    };
    for (key, yaml) in document.as_hash().ok_or("it must have lines like `name: infra0`")? {
        let key = key.as_str().unwrap_or_default();
        let Yaml::Hash(section) = yaml else {
            add(key.to_owned(), key, yaml)?;
            continue;
        };
        if known.contains(key) && (!section.is_empty() || super::list::FLAGS.contains(&key)) {
            map = Some(Mistake::Map(key.to_owned()));
        }
        for (inner, yaml) in section {
            let inner = inner.as_str().unwrap_or_default();
            add(format!("{key}.{inner}"), &flag_in(key, inner), yaml)?;
        }
    }
    file.mistake = map.or(unusable).or(empty_list);
    Ok(file)
}

#[cfg(test)]
mod tests {
    fn flags(text: &str) -> Result<Vec<String>, String> {
        super::flags(text, &crate::cli::serve_command()).map(|file| file.flags)
    }

    #[test]
    fn a_list_of_allowed_names_is_refused_if_its_flag_would_allow_others() {
        let allowing = |names| flags(&format!("peer-transport-security: {{allowed-cn: {names}}}"));
        assert_eq!(allowing("[a, 'b c']").unwrap(), ["--peer-cert-allowed-cn=a,b c"]);
        assert_eq!(allowing("[]").unwrap(), Vec::<String>::new());
        for (names, cause) in [
            ("['']", "an empty name"),
            ("['Doe, John']", "a comma"),
            ("'Doe, John'", "a comma"),
            ("[' a']", "a space"),
            ("[007]", "in quotes"),
        ] {
            let error = allowing(names).unwrap_err();
            assert!(
                error.contains("`peer-transport-security.allowed-cn`") && error.contains(cause),
                "{error}"
            );
        }
    }

    #[test]
    fn a_file_is_read_as_leniently_as_etcd_reads_it() {
        let text = "
files: &files {cert-file: c, key-file: k, old: {a: [{}]}}
name: first
Name:\tsecond
wal-dir: NULL
user: etcd
7: seven
peer-transport-security:
  key-file: own
  <<: *files
initial-cluster: >
  a=http://a:1,
  b=http://b:1
---
name: third
";
        let file = super::flags(text, &crate::cli::serve_command()).unwrap();
        let cluster = "--initial-cluster=a=http://a:1, b=http://b:1";
        assert_eq!(file.flags, ["--name=second", "--peer-cert-file=c", "--peer-key-file=own", cluster]);
        assert!(
            ["user", "7", "peer-transport-security.old"]
                .iter()
                .all(|key| file.unknown_keys.contains(&(*key).into()))
        );
        assert_eq!(flags("{\r\n\t\"name\": \"json\"\r\n}").unwrap(), ["--name=json"]);
    }

    #[test]
    fn keys_are_flags() {
        let text = "
name: infra0
data-dir:
snapshot-count: 10000
experimental-watch-progress-notify-interval: 5000000000
auto-compaction-retention: \"1\"
log-outputs: [stderr, /var/log/etcd]
client-transport-security:
  cert-file: /c   # a comment
  client-cert-auth: true
peer-transport-security:
  client-cert-auth: true
  allowed-cn:
  allowed-hostname: []
  auto-tls: false
";
        assert_eq!(
            flags(text).unwrap(),
            [
                "--name=infra0",
                "--snapshot-count=10000",
                "--experimental-watch-progress-notify-interval=5000000000ns",
                "--auto-compaction-retention=1",
                "--log-outputs=stderr,/var/log/etcd",
                "--cert-file=/c",
                "--client-cert-auth=true",
                "--peer-client-cert-auth=true",
                "--peer-auto-tls=false",
            ]
        );
        for join in ["true", "yes", "On", "1", "'true'"] {
            assert_eq!(flags(&format!("join: {join}")).unwrap(), ["--join"]);
        }
        for text in ["join: maybe", "initial-cluster: {}"] {
            assert!(super::flags(text, &crate::cli::serve_command()).unwrap().mistake.is_some(), "{text}");
        }
        assert_eq!(flags("# nothing\n").unwrap(), Vec::<String>::new());
        assert!(flags("name").unwrap_err().contains("it must have lines like"));
        assert!(flags("name: [").is_err());
        assert!(flags("name:\u{A0}a\ndata-dir: d").unwrap_err().contains("line 1 has a no-break space"));
    }
}
