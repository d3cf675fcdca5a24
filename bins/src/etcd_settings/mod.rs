//! Reads the settings of an etcd from its process, its unit or its manifest. etcd's API shows none of them.

mod manifest;
mod process;
mod unit;

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};

use crate::cli::{Effect, EtcdOriginArgs, ServeArgs, effects_of_flags, flags_of_file, serve_command};
use crate::config::{ConfigError, NodeConfig, read_text, units};
pub(crate) use manifest::Manifest;
pub(crate) use unit::Unit;

/// Flags by their names, without dashes.
pub(crate) type Flags = BTreeMap<String, String>;

/// Why etcd's settings cannot be read.
#[derive(Debug, thiserror::Error)]
pub(crate) enum SettingsError {
    #[error("cannot read {}: {source}", .path.display())]
    Read { path: PathBuf, source: io::Error },
    #[error("{}: {reason}", .path.display())]
    Malformed { path: PathBuf, reason: String },
    #[error("no etcd runs on this machine; name its unit with --unit, or its manifest with --manifest")]
    NoProcess,
    #[error("several processes of etcd run on this machine ({}); choose one with --pid", join(.0))]
    SeveralProcesses(Vec<u32>),
    #[error("{0} does not start etcd itself, but {1:?}; name etcd's process with --pid")]
    OtherProgram(String, String),
    #[error("`systemctl cat {name}` fails: {reason}")]
    NoUnit { name: String, reason: String },
    #[error("raftkv refuses etcd's settings: {0}")]
    Refused(String),
    #[error(transparent)]
    Config(#[from] ConfigError),
}

fn join(ids: &[u32]) -> String {
    ids.iter().map(u32::to_string).collect::<Vec<_>>().join(", ")
}

/// How etcd is started.
#[derive(Clone, Debug, Default)]
pub(crate) struct Launch {
    /// The program, and its arguments.
    pub(crate) command: Vec<String>,
    /// Those that begin with `ETCD_` are flags. Those of Go's runtime, such as `GOMEMLIMIT`, only go to etcd's next start.
    pub(crate) variables: BTreeMap<String, String>,
    /// The working directory.
    pub(crate) dir: PathBuf,
}

/// What starts etcd.
#[derive(Debug)]
pub(crate) enum Origin {
    Process(u32),
    Unit(Unit),
    Manifest(Manifest),
}

/// The settings of one member of etcd.
#[derive(Debug)]
pub(crate) struct EtcdSettings {
    pub(crate) origin: Origin,
    pub(crate) launch: Launch,
    /// Its `--config-file`, which replaces all flags and variables.
    pub(crate) config_file: Option<PathBuf>,
    /// All that are set, by any of the three ways. Paths are absolute, and those of this machine.
    pub(crate) flags: Flags,
    /// The keys in its file that raftkv does not know.
    unknown_keys: Vec<String>,
}

impl EtcdSettings {
    pub(crate) fn read(args: &EtcdOriginArgs) -> Result<Self, SettingsError> {
        let (launch, origin) = match args {
            EtcdOriginArgs { unit: Some(name), .. } => {
                unit::read(name).map(|(it, unit)| (it, Origin::Unit(unit)))?
            }
            EtcdOriginArgs { manifest: Some(path), .. } => {
                manifest::read(path).map(|(it, manifest)| (it, Origin::Manifest(manifest)))?
            }
            EtcdOriginArgs { pid, .. } => {
                let pid = pid.map_or_else(process::only_etcd, Ok)?;
                (process::read(pid)?, Origin::Process(pid))
            }
        };
        Self::resolve(launch, origin)
    }

    /// Those of the etcd on this machine that listens for clients at this address, if its process can be read.
    pub(crate) fn of_listener(address: &str) -> Option<Self> {
        let read = |pid| Self::resolve(process::read(pid).ok()?, Origin::Process(pid)).ok();
        let listens_at =
            |settings: &Self, end: &str| settings.listen_client_urls().iter().any(|url| url.ends_with(end));
        let port = &address[address.rfind(':')?..];
        let mut found: Vec<Self> = process::all_etcds().into_iter().filter_map(read).collect();
        found.retain(|settings| listens_at(settings, port));
        // Its host may be written in another way, so that counts only among several.
        if found.len() > 1 {
            found.retain(|settings| listens_at(settings, &format!("//{address}")));
        }
        found.pop().filter(|_| found.is_empty())
    }

    fn resolve(launch: Launch, origin: Origin) -> Result<Self, SettingsError> {
        let on_this_machine = |path: &str| {
            let path = launch.dir.join(path);
            if let Origin::Manifest(manifest) = &origin { manifest.on_host(&path) } else { path }
        };
        let mut flags = launch.flags();
        let config_file = flags.get("config-file").map(|path| on_this_machine(path));
        let mut unknown_keys = Vec::new();
        if let Some(path) = &config_file {
            (flags, unknown_keys) = parse_file(path, &read_text(path)?)?;
        }
        let name = flags.entry("name".to_owned()).or_insert_with(|| "default".to_owned()).clone();
        flags.entry("data-dir".to_owned()).or_insert_with(|| format!("{name}.etcd"));
        for (flag, value) in &mut flags {
            if flag.ends_with("-file") || flag.ends_with("-dir") {
                *value = on_this_machine(value).display().to_string();
            } else if flag == "auth-token" {
                let option = |option: &str| match option.split_once('=') {
                    Some((key @ ("pub-key" | "priv-key"), path)) => {
                        format!("{key}={}", on_this_machine(path).display())
                    }
                    _ => option.to_owned(),
                };
                *value = value.split(',').map(option).collect::<Vec<_>>().join(",");
            }
        }
        Ok(Self { origin, launch, config_file, flags, unknown_keys })
    }

    pub(crate) fn get(&self, flag: &str) -> Option<&str> {
        self.flags.get(flag).map(String::as_str)
    }

    pub(crate) fn path(&self, flag: &str) -> Option<PathBuf> {
        self.get(flag).map(PathBuf::from)
    }

    pub(crate) fn is_on(&self, flag: &str) -> bool {
        self.get(flag).is_some_and(|value| units::boolean(value) == Ok(true))
    }

    fn urls(&self, flag: &str, default: &'static str) -> Vec<&str> {
        units::items(self.get(flag).unwrap_or(default)).map(|url| url.trim_end_matches('/')).collect()
    }

    pub(crate) fn listen_client_urls(&self) -> Vec<&str> {
        self.urls("listen-client-urls", "http://localhost:2379")
    }

    pub(crate) fn advertise_client_urls(&self) -> Vec<&str> {
        self.urls("advertise-client-urls", "http://localhost:2379")
    }

    pub(crate) fn listen_peer_urls(&self) -> Vec<&str> {
        self.urls("listen-peer-urls", "http://localhost:2380")
    }

    /// The flags that mean the same to raftkv, without those that describe a past start or name etcd's own files.
    pub(crate) fn carried_over(&self) -> Flags {
        const LEFT_BEHIND: [&str; 5] =
            ["data-dir", "force-new-cluster", "initial-cluster", "initial-cluster-state", "log-outputs"];
        let effects = effects_of_flags();
        let mut flags = self.flags.clone();
        flags.retain(|flag, _| {
            effects.get(flag) == Some(&Effect::Same) && !LEFT_BEHIND.contains(&flag.as_str())
        });
        for (flag, urls) in [
            ("listen-client-urls", self.listen_client_urls()),
            ("advertise-client-urls", self.advertise_client_urls()),
            ("listen-peer-urls", self.listen_peer_urls()),
        ] {
            flags.insert(flag.to_owned(), urls.join(","));
        }
        flags
    }

    /// Says for each flag that has no effect in raftkv, or not all of it, why.
    pub(crate) fn without_effect(&self) -> Vec<String> {
        let effects = effects_of_flags();
        let explain = |flag: &String| match effects.get(flag) {
            Some(Effect::Same) => None,
            Some(Effect::None(reason)) => Some(format!("--{flag} is left out: {reason}")),
            None => Some(format!("--{flag} is left out: raftkv does not know it")),
        };
        let explain_key =
            |key: &String| format!("{key:?} in etcd's file is left out: raftkv does not know it");
        let mut notes: Vec<_> = self.flags.keys().filter_map(explain).collect();
        notes.extend(self.unknown_keys.iter().map(explain_key));
        let request_bytes = self.get("max-request-bytes").and_then(|bytes| bytes.parse::<u64>().ok());
        if request_bytes.is_some_and(|bytes| bytes > kv::internal::REQUEST_BYTES_CEILING) {
            let note =
                "etcd takes requests above 8 MiB, and raftkv does not; so a cut needs --accept-differences";
            notes.push(note.to_owned());
        }
        notes
    }
}

impl Launch {
    /// The flags and variables as etcd reads them.
    fn flags(&self) -> Flags {
        let known = effects_of_flags();
        let mut flags = Flags::new();
        for (variable, value) in &self.variables {
            let flag = variable.strip_prefix("ETCD_").map(|name| name.to_lowercase().replace('_', "-"));
            // etcd ignores other variables, such as `ETCD_VERSION`.
            flags.extend(flag.filter(|flag| known.contains_key(flag)).map(|flag| (flag, value.clone())));
        }
        flags.extend(parse_flags(self.command.get(1..).unwrap_or_default()));
        flags.retain(|_, value| !value.is_empty());
        flags
    }
}

/// Go takes one dash or two. etcd has no other arguments, so a word without a dash is the value of the flag before it.
fn parse_flags(words: &[String]) -> Flags {
    let mut flags = Flags::new();
    let mut words = words.iter().peekable();
    while let Some(word) = words.next() {
        let word = word.trim_start_matches('-');
        let (flag, value) = word.split_once('=').unwrap_or_else(|| {
            (word, words.next_if(|next| !next.starts_with('-')).map_or("true", String::as_str))
        });
        flags.insert(flag.to_owned(), value.to_owned());
    }
    flags
}

/// The flags in `text`, the content of a configuration file of etcd.
pub(crate) fn flags_in_file(path: &Path, text: &str) -> Result<Flags, SettingsError> {
    parse_file(path, text).map(|(flags, _)| flags)
}

/// The same, and the keys that are no flags.
fn parse_file(path: &Path, text: &str) -> Result<(Flags, Vec<String>), SettingsError> {
    let file = flags_of_file(text, &serve_command())
        .map_err(|reason| SettingsError::Malformed { path: path.to_owned(), reason })?;
    Ok((parse_flags(&file.flags), file.unknown_keys))
}

pub(crate) fn as_arguments(flags: &Flags) -> Vec<String> {
    flags.iter().map(|(flag, value)| format!("--{flag}={value}")).collect()
}

/// What `raftkv serve` makes of these flags, at its first start.
pub(crate) fn as_served(flags: &Flags) -> Result<(ServeArgs, NodeConfig), SettingsError> {
    let (args, _) = ServeArgs::of_flags(as_arguments(flags)).map_err(SettingsError::Refused)?;
    let config = args.node_config(None, None).map_err(|error| SettingsError::Refused(error.to_string()))?;
    Ok((args, config))
}

fn read_file(path: &Path) -> Result<Vec<u8>, SettingsError> {
    std::fs::read(path).map_err(|source| SettingsError::Read { path: path.to_owned(), source })
}

/// Whether a command starts etcd's server, and not one of its proxies or tools.
fn is_etcd(command: &[String]) -> bool {
    let program = command.first().map(Path::new).and_then(Path::file_name).and_then(|name| name.to_str());
    let is_server = program.is_some_and(|name| name == "etcd" || name.starts_with("etcd-"));
    is_server && command.get(1).is_none_or(|first| first.starts_with('-'))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn settings(command: &str, variables: &[(&str, &str)], dir: &Path) -> EtcdSettings {
        let launch = Launch {
            command: command.split(' ').map(str::to_owned).collect(),
            variables: variables
                .iter()
                .map(|(name, value)| ((*name).to_owned(), (*value).to_owned()))
                .collect(),
            dir: dir.to_owned(),
        };
        EtcdSettings::resolve(launch, Origin::Process(1)).unwrap()
    }

    #[test]
    fn flags_and_variables_are_read_as_etcd_reads_them() {
        let command = "etcd -name a --client-cert-auth --cert-file=pki/c --force-new-cluster --quota-backend-bytes 9 --new=1";
        let variables = [("ETCD_MAX_TXN_OPS", "500"), ("ETCD_VERSION", "3"), ("ETCD_CORS", "")];
        let found = settings(command, &variables, Path::new("/srv"));
        let carried = as_arguments(&found.carried_over());
        let carried: Vec<_> = carried.iter().filter(|flag| !flag.contains("-urls")).collect();
        assert_eq!(
            carried,
            ["--cert-file=/srv/pki/c", "--client-cert-auth=true", "--max-txn-ops=500", "--name=a"]
        );
        assert_eq!(found.get("data-dir"), Some("/srv/a.etcd"));
        assert_eq!(found.without_effect().len(), 2, "{:?}", found.without_effect());
    }

    #[test]
    fn a_limit_that_raftkv_lowers_is_named() {
        let notes = |bytes| {
            settings(&format!("etcd --max-request-bytes={bytes}"), &[], Path::new("/")).without_effect()
        };
        assert!(notes(8 << 20).is_empty());
        assert!(notes(10 << 20).concat().contains("above 8 MiB"));
    }

    #[test]
    fn a_configuration_file_replaces_all_flags_and_variables() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(
            dir.path().join("etcd.yml"),
            "name: b\nnew-limit: 1\nclient-transport-security:\n  crl-file: /crl\n",
        )
        .unwrap();
        let found =
            settings("etcd --config-file etcd.yml --max-txn-ops=9", &[("ETCD_NAME", "a")], dir.path());
        assert_eq!(
            ["name", "client-crl-file", "max-txn-ops"].map(|flag| found.get(flag)),
            [Some("b"), Some("/crl"), None]
        );
        assert!(found.without_effect().iter().any(|note| note.contains("new-limit")));
    }
}
