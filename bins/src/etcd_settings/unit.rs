//! Reads how a unit of systemd starts etcd.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Command;

use super::{Launch, SettingsError, is_etcd, read_file};

/// What an edit of the unit needs.
#[derive(Debug)]
pub(crate) struct Unit {
    /// Without `.service`.
    pub(crate) name: String,
    /// As it is written, with its variables.
    pub(crate) exec_start: String,
    pub(crate) user: Option<String>,
    pub(crate) group: Option<String>,
    pub(crate) more_groups: Vec<String>,
}

/// `unit` is a name, or a file.
pub(super) fn read(unit: &str) -> Result<(Launch, Unit), SettingsError> {
    let path = Path::new(unit);
    // The name `etcd` may also be that of the program in this directory.
    let is_file = path.is_file() && (unit.contains('/') || unit.ends_with(".service"));
    let text = if is_file { with_drop_ins(path)? } else { ask_systemd(unit)? };
    let name = path.file_name().and_then(|name| name.to_str()).unwrap_or(unit).trim_end_matches(".service");
    let settings = service_settings(&text);
    let last = |key: &str| values(&settings, key).pop().map(str::to_owned);
    let malformed =
        |reason: &str| SettingsError::Malformed { path: path.to_owned(), reason: reason.to_owned() };

    let mut variables = BTreeMap::new();
    for line in values(&settings, "Environment") {
        let words = shlex::split(&expand_specifiers(line, name))
            .ok_or_else(|| malformed("a quote in Environment is not closed"))?;
        variables.extend(words.iter().filter_map(|word| assignment(word)));
    }
    for file in values(&settings, "EnvironmentFile") {
        let file = expand_specifiers(file, name);
        if file.contains(['*', '?', '%']) {
            return Err(malformed("EnvironmentFile has a pattern; name etcd's process with --pid"));
        }
        // A dash makes it optional.
        if file.strip_prefix('-').is_none_or(|file| Path::new(file).exists()) {
            variables.extend(variables_in_file(&read_file(Path::new(file.trim_start_matches('-')))?));
        }
    }
    let exec_start = last("ExecStart").ok_or_else(|| malformed("it has no ExecStart"))?;
    let line = expand_specifiers(exec_start.trim_start_matches(['-', '+', '!']), name);
    let words = shlex::split(&line).ok_or_else(|| malformed("a quote in ExecStart is not closed"))?;
    let command: Vec<String> = words.iter().flat_map(|word| expand_variables(word, &variables)).collect();
    if !is_etcd(&command) {
        return Err(SettingsError::OtherProgram(
            format!("the unit {name}"),
            command.into_iter().next().unwrap_or_default(),
        ));
    }
    let dir =
        last("WorkingDirectory").map_or_else(|| "/".into(), |dir| PathBuf::from(dir.trim_start_matches('-')));
    let more_groups = values(&settings, "SupplementaryGroups").into_iter().map(str::to_owned).collect();
    let unit =
        Unit { name: name.to_owned(), exec_start, user: last("User"), group: last("Group"), more_groups };
    Ok((Launch { command, variables, dir }, unit))
}

/// The unit's file, followed by those that override it.
fn ask_systemd(name: &str) -> Result<String, SettingsError> {
    let failed = |reason: String| SettingsError::NoUnit { name: name.to_owned(), reason };
    let output = Command::new("systemctl")
        .args(["cat", "--", name])
        .output()
        .map_err(|error| failed(error.to_string()))?;
    if !output.status.success() {
        return Err(failed(String::from_utf8_lossy(&output.stderr).trim().to_owned()));
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

fn with_drop_ins(file: &Path) -> Result<String, SettingsError> {
    let entries = std::fs::read_dir(file.with_added_extension("d")).into_iter().flatten().flatten();
    let mut drop_ins: Vec<PathBuf> = entries.map(|entry| entry.path()).collect();
    drop_ins.retain(|path| path.extension().is_some_and(|extension| extension == "conf"));
    drop_ins.sort();
    let mut text = String::new();
    for path in [file.to_owned()].iter().chain(&drop_ins) {
        text += &String::from_utf8_lossy(&read_file(path)?);
        text.push('\n');
    }
    Ok(text)
}

/// The lines without comments. One that ends with a backslash continues in the next.
fn logical_lines(text: &str, joint: &str) -> Vec<String> {
    let lines: Vec<&str> = text.lines().map(str::trim).filter(|line| !line.starts_with(['#', ';'])).collect();
    lines.join("\n").replace("\\\n", joint).lines().map(str::to_owned).collect()
}

/// The keys and values in the sections `[Service]`, in their order.
fn service_settings(text: &str) -> Vec<(String, String)> {
    let mut is_service = false;
    let mut settings = Vec::new();
    for line in logical_lines(text, " ") {
        if line.starts_with('[') {
            is_service = line == "[Service]";
        } else if is_service {
            settings.extend(assignment(&line));
        }
    }
    settings
}

/// The values of a key. An empty one cancels those before it.
fn values<'a>(settings: &'a [(String, String)], key: &str) -> Vec<&'a str> {
    let all: Vec<&str> =
        settings.iter().filter(|(name, _)| name == key).map(|(_, value)| value.as_str()).collect();
    all.rsplit(|value| value.is_empty()).next().unwrap_or_default().to_vec()
}

fn assignment(text: &str) -> Option<(String, String)> {
    text.split_once('=').map(|(name, value)| (name.trim().to_owned(), value.trim().to_owned()))
}

fn variables_in_file(content: &[u8]) -> Vec<(String, String)> {
    let unquoted = |(name, value): (String, String)| {
        let inner = ['"', '\''].into_iter().find_map(|quote| value.strip_prefix(quote)?.strip_suffix(quote));
        (name, inner.unwrap_or(&value).to_owned())
    };
    logical_lines(&String::from_utf8_lossy(content), "")
        .iter()
        .filter_map(|line| assignment(line))
        .map(unquoted)
        .collect()
}

fn expand_specifiers(text: &str, unit: &str) -> String {
    let host = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
    let (prefix, instance) = unit.split_once('@').unwrap_or((unit, ""));
    let machine = std::fs::read_to_string("/etc/machine-id").unwrap_or_default();
    let full_name = format!("{unit}.service");
    let specifiers = [
        ("%H", host.trim()),
        ("%l", host.trim().split('.').next().unwrap_or_default()),
        ("%m", machine.trim()),
        ("%n", &full_name),
        ("%I", &instance.replace('-', "/")),
        ("%N", unit),
        ("%p", prefix),
        ("%i", instance),
        ("%S", "/var/lib"),
        ("%E", "/etc"),
    ];
    let expand = |part: &str| {
        specifiers.iter().fold(part.to_owned(), |text, (specifier, value)| text.replace(specifier, value))
    };
    text.split("%%").map(expand).collect::<Vec<_>>().join("%")
}

/// `$NAME` as a whole word gives any number of words. `${NAME}` stays within its word.
fn expand_variables(word: &str, variables: &BTreeMap<String, String>) -> Vec<String> {
    let value = |name: &str| variables.get(name).map_or("", String::as_str);
    if let Some(name) = word.strip_prefix('$').filter(|name| !name.starts_with('{')) {
        return shlex::split(value(name)).unwrap_or_default();
    }
    let mut parts = word.split("${");
    let mut expanded = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let (name, rest) = part.split_once('}').unwrap_or((part, ""));
        expanded += value(name);
        expanded += rest;
    }
    vec![expanded]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_unit_is_read_with_its_variables_and_drop_ins() {
        let dir = tempfile::tempdir().unwrap();
        let at = |name: &str| dir.path().join(name);
        let unit = format!(
            "[Unit]\nExecStart=no\n[Service]\nEnvironment=ETCD_NAME=%p \"ETCD_CORS=a b\"\nEnvironmentFile=-{0}/%p.env\n\
             EnvironmentFile=-{0}/missing\nUser=etcd\nExecStart=/bin/false\n",
            dir.path().display()
        );
        std::fs::write(at("etcd.service"), unit).unwrap();
        std::fs::write(at("etcd.env"), "# ETCD_NAME=old\nDAEMON_ARGS=\"--a 1 --b\"\r\nETCD_CORS='c'\n")
            .unwrap();
        std::fs::create_dir(at("etcd.service.d")).unwrap();
        let drop_in = "[Service]\nExecStart=\nExecStart=/usr/bin/etcd \\\n# --left-out \\\n  --name=${ETCD_NAME}-1 $DAEMON_ARGS\n";
        std::fs::write(at("etcd.service.d/own.conf"), drop_in).unwrap();

        let (launch, unit) = read(at("etcd.service").to_str().unwrap()).unwrap();
        assert_eq!(launch.command, ["/usr/bin/etcd", "--name=etcd-1", "--a", "1", "--b"]);
        assert_eq!(launch.variables["ETCD_CORS"], "c");
        assert_eq!((unit.name.as_str(), unit.user.as_deref()), ("etcd", Some("etcd")));
    }
}
