//! The Helm chart: a real `kube-apiserver` takes it, and its pods run as local processes. `cargo xtask helm` installs the programs.

mod api_server;
#[path = "../common/mod.rs"]
mod common;
mod disasters;
mod pods;
mod running;
mod systemd;
mod values;

use std::path::Path;
use std::process::{Command, Output};

use common::{stderr, stdout};
use serde_json::Value;
use testkit::releases::Release;
use yaml_rust2::{Yaml, YamlLoader};

const CHART: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/packaging/helm");

/// TLS and backups, which 0.2.0 has too.
const SECURE: &str =
    "--set=tls.clients.secretName=c,tls.peers.secretName=p,backups.enabled=true,backups.interval=2s";

/// A value for everything that is new in 0.3.0, except those for disasters and for the Prometheus operator.
const ADDITIONS: &str = concat!("--values=", env!("CARGO_MANIFEST_DIR"), "/tests/helm/additions.yaml");

fn helm(args: &[&str]) -> Output {
    Command::new("helm").args(args).output().expect("helm is installed")
}

fn succeeds(output: &Output) -> String {
    assert!(output.status.success(), "{}{}", stdout(output), stderr(output));
    stdout(output)
}

#[track_caller]
fn is_refused(output: &Output, why: &str) {
    assert!(!output.status.success() && stderr(output).contains(why), "{why}: {}", stderr(output));
}

/// Unpacks the chart of a release into `dir`, and returns its path.
fn released_chart(release: Release, dir: &Path) -> String {
    let unpack = &format!("git archive {}:bins/packaging/helm | tar -x -C \"$0\"", release.commit);
    let root = concat!(env!("CARGO_MANIFEST_DIR"), "/..");
    succeeds(&Command::new("sh").args(["-c", unpack]).arg(dir).current_dir(root).output().unwrap());
    dir.display().to_string()
}

/// The objects of the release `kv` in the namespace `test`, without hooks.
#[derive(Debug, Default, PartialEq)]
struct Objects(Vec<Value>);

impl Objects {
    fn render(chart: &str, values: &[&str]) -> Self {
        let text =
            succeeds(&helm(&[&["template", "kv", chart, "--namespace=test", "--no-hooks"], values].concat()));
        Self(YamlLoader::load_from_str(&text).unwrap().iter().map(to_json).collect())
    }

    fn get(&self, kind: &str) -> &Value {
        self.0.iter().find(|object| object["kind"] == kind).unwrap_or(&Value::Null)
    }

    fn pod(&self) -> &Value {
        &self.get("StatefulSet")["spec"]["template"]
    }

    fn container(&self) -> &Value {
        &self.pod()["spec"]["containers"][0]
    }
}

fn to_json(yaml: &Yaml) -> Value {
    match yaml {
        Yaml::Hash(map) => map.iter().map(|(key, value)| (key.as_str().unwrap(), to_json(value))).collect(),
        Yaml::Array(items) => items.iter().map(to_json).collect(),
        Yaml::String(text) => text.as_str().into(),
        Yaml::Integer(number) => (*number).into(),
        Yaml::Boolean(truth) => (*truth).into(),
        Yaml::Null => Value::Null,
        other => panic!("{other:?}"),
    }
}

fn items(list: &Value) -> &[Value] {
    list.as_array().map_or(&[], Vec::as_slice)
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_else(|| panic!("{value} is no string"))
}

/// The variables that a kubelet takes from the labels of a pod.
fn from_labels<'a>(container: &'a Value, labels: &'a Value) -> Vec<(&'a str, &'a str)> {
    let variable = |variable: &'a Value| {
        let path = variable["valueFrom"]["fieldRef"]["fieldPath"].as_str()?;
        let label = path.strip_prefix("metadata.labels['")?.strip_suffix("']")?;
        Some((text(&variable["name"]), labels[label].as_str().unwrap_or_default()))
    };
    items(&container["env"]).iter().filter_map(variable).collect()
}

/// The variables that a kubelet gives a container, except those from fields of the pod.
fn environment<'a>(container: &'a Value, config_map: &'a Value) -> Vec<(&'a str, &'a str)> {
    let variable = |variable: &'a Value| {
        let from = &variable["valueFrom"]["configMapKeyRef"];
        let value = if from.is_null() {
            // The API server leaves out an empty value.
            variable["valueFrom"].is_null().then(|| variable["value"].as_str().unwrap_or_default())
        } else {
            assert_eq!(from["name"], config_map["metadata"]["name"]);
            let value = config_map["data"][text(&from["key"])].as_str();
            assert!(value.is_some() || from["optional"] == true, "{from}");
            value
        };
        Some((text(&variable["name"]), value?))
    };
    items(&container["env"]).iter().filter_map(variable).collect()
}
