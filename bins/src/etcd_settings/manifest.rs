//! Reads how the manifest of a static pod starts etcd.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use yaml_rust2::{Yaml, YamlLoader};

use super::{Launch, SettingsError, is_etcd};
use crate::config::read_text;

/// What an edit of the manifest needs.
#[derive(Debug)]
pub(crate) struct Manifest {
    pub(crate) path: PathBuf,
    pub(crate) text: String,
    /// The directory of this machine for each one that the container has from it.
    mounts: BTreeMap<PathBuf, PathBuf>,
}

impl Manifest {
    /// Where this machine has a file of the container.
    pub(super) fn on_host(&self, path: &Path) -> PathBuf {
        let mounted =
            |(inside, outside): (&PathBuf, &PathBuf)| Some(outside.join(path.strip_prefix(inside).ok()?));
        // The longest prefix comes last. `components` drops the slash that an empty rest leaves.
        self.mounts
            .iter()
            .rev()
            .find_map(mounted)
            .map_or_else(|| path.to_owned(), |it| it.components().collect())
    }
}

pub(super) fn read(path: &Path) -> Result<(Launch, Manifest), SettingsError> {
    let text = read_text(path)?;
    let (launch, mounts) =
        parse(&text).map_err(|reason| SettingsError::Malformed { path: path.to_owned(), reason })?;
    Ok((launch, Manifest { path: path.to_owned(), text, mounts }))
}

fn items(list: &Yaml) -> impl Iterator<Item = &Yaml> {
    list.as_vec().into_iter().flatten()
}

fn text(scalar: &Yaml) -> Option<String> {
    match scalar {
        Yaml::String(text) | Yaml::Real(text) => Some(text.clone()),
        Yaml::Integer(number) => Some(number.to_string()),
        Yaml::Boolean(value) => Some(value.to_string()),
        _ => None,
    }
}

fn parse(manifest: &str) -> Result<(Launch, BTreeMap<PathBuf, PathBuf>), String> {
    let documents = YamlLoader::load_from_str(manifest).map_err(|error| error.to_string())?;
    let pod = documents.first().map_or(&Yaml::BadValue, |pod| &pod["spec"]);
    let command_of = |container: &Yaml| -> Vec<String> {
        items(&container["command"]).chain(items(&container["args"])).filter_map(text).collect()
    };
    let container = items(&pod["containers"]).find(|container| is_etcd(&command_of(container)));
    let container =
        container.ok_or("no container has etcd itself as its command; name etcd's process with --pid")?;
    if pod["hostNetwork"].as_bool() != Some(true) {
        return Err("the pod does not use the host's network, so no front can take its address".to_owned());
    }
    let mut variables = BTreeMap::new();
    for variable in items(&container["env"]) {
        let name = text(&variable["name"]).unwrap_or_default();
        match text(&variable["value"]) {
            Some(value) => _ = variables.insert(name, value),
            None if name.starts_with("ETCD_") => {
                return Err(format!("{name} has no fixed value; name etcd's process with --pid"));
            }
            None => {}
        }
    }
    let command = command_of(container);
    if let Some(word) = command.iter().chain(variables.values()).find(|word| word.contains("$(")) {
        return Err(format!("{word:?} has no fixed value; name etcd's process with --pid"));
    }
    let mount = |mount: &Yaml| {
        let volume = items(&pod["volumes"]).find(|volume| volume["name"] == mount["name"])?;
        Some((text(&mount["mountPath"])?.into(), text(&volume["hostPath"]["path"])?.into()))
    };
    let dir = text(&container["workingDir"]).unwrap_or_else(|| "/".to_owned()).into();
    Ok((Launch { command, variables, dir }, items(&container["volumeMounts"]).filter_map(mount).collect()))
}

#[cfg(test)]
mod tests {
    use super::*;

    const POD: &str = "
spec:
  hostNetwork: true
  containers:
  - command: [backup]
  - command: [/usr/local/bin/etcd, --name=a]
    args: [--snapshot-count, 9]
    env: [{ name: ETCD_CORS, value: b }]
    volumeMounts: [{ name: certs, mountPath: /pki }]
  volumes: [{ name: certs, hostPath: { path: /etc/etcd } }]
";

    #[test]
    fn a_manifest_gives_the_command_and_the_paths_on_this_machine() {
        let (launch, mounts) = parse(POD).unwrap();
        assert_eq!(launch.command, ["/usr/local/bin/etcd", "--name=a", "--snapshot-count", "9"]);
        assert_eq!(launch.variables["ETCD_CORS"], "b");
        let manifest = Manifest { path: PathBuf::new(), text: String::new(), mounts };
        assert_eq!(manifest.on_host(Path::new("/pki/ca.crt")), Path::new("/etc/etcd/ca.crt"));
        assert!(parse(&POD.replace("--name=a", "--name=$(HOST)")).unwrap_err().contains("no fixed value"));
    }
}
