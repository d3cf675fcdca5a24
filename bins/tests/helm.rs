//! The Helm chart: a real `kube-apiserver` takes it, and its pods run as local processes. `cargo xtask helm` installs the programs.

mod common;

use std::collections::BTreeMap;
use std::path::Path;
use std::process::{Command, Output, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};

use common::single::{Single, http};
use common::{Process, RAFTKV, eventually, free_ports, raftkv, run, sleep_ms, stderr, stdout};
use rcgen::{BasicConstraints, CertificateParams, IsCa, Issuer, KeyPair};
use serde_json::Value;
use yaml_rust2::{Yaml, YamlLoader};

const CHART: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/packaging/helm");
const EVERYTHING: &str =
    "--set=tls.clients.secretName=c,tls.peers.secretName=p,backups.enabled=true,backups.interval=2s";

fn helm(args: &[&str]) -> Output {
    Command::new("helm").args(args).output().expect("helm is installed")
}

fn succeeds(output: &Output) -> String {
    assert!(output.status.success(), "{}{}", stdout(output), stderr(output));
    stdout(output)
}

#[test]
fn the_chart_passes_lint_and_refuses_unknown_values() {
    for values in ["--set=replicaCount=1", "--set=metrics.podMonitor=true", EVERYTHING] {
        succeeds(&helm(&["lint", "--strict", CHART, values]));
    }
    assert!(stderr(&helm(&["template", CHART, "--set=replicas=5"])).contains("replicas"));
}

/// The API server keeps its objects in raftkv.
#[test]
fn an_api_server_takes_the_chart_and_its_scaling() {
    let (store, port) = (Single::started(&[]), free_ports(1)[0]);
    let key = KeyPair::generate().unwrap();
    let files =
        [("key", key.serialize_pem()), ("public", key.public_key_pem()), ("tokens", "t,admin,1".to_owned())];
    files.iter().for_each(|(name, text)| std::fs::write(store.path(name), text).unwrap());
    let mut server = Command::new("kube-apiserver");
    server.args([format!("--etcd-servers=http://{}", store.client), format!("--secure-port={port}")]);
    server.args([
        "--bind-address=127.0.0.1",
        "--advertise-address=127.0.0.1",
        "--endpoint-reconciler-type=none",
    ]);
    server.args(["--service-account-issuer=test", "--service-cluster-ip-range=10.0.0.0/24", "--cert-dir=."]);
    server.args(["--service-account-key-file=public", "--service-account-signing-key-file=key"]);
    server.arg("--token-auth-file=tokens").current_dir(store.dir.path());
    let _server = Process { child: server.stderr(Stdio::null()).spawn().unwrap() };
    let (url, config) = (format!("--kube-apiserver=https://127.0.0.1:{port}"), store.path("kubeconfig"));
    std::fs::write(&config, "").unwrap();
    let scale = |replicas: u32| {
        let access = [&url, "--kubeconfig", &config, "--kube-token=t", "--kube-insecure-skip-tls-verify"];
        let replicas = format!("--set=replicaCount={replicas}");
        helm(&[&["upgrade", "--install", "kv", CHART, EVERYTHING, &replicas][..], &access].concat())
    };
    let stored = |key: &str| raftkv(&["get", key, "--endpoints", &store.client], "").status.success();
    run(eventually("the API server is up", || async {
        sleep_ms(500).await;
        stored("/registry/namespaces/default") && scale(3).status.success()
    }));
    succeeds(&scale(5));
    assert!(stderr(&scale(2)).contains("scale to 3 first"));
    succeeds(&scale(3));
    assert!(stored("/registry/statefulsets/default/kv-raftkv"));
    assert!(stored("/registry/poddisruptionbudgets/default/kv-raftkv"));
}

/// Does what Kubernetes does with the rendered chart. Each pod has a directory, and a loopback address instead of its name.
struct Pods {
    dir: tempfile::TempDir,
    container: Yaml,
    extra_args: &'static [&'static str],
    running: BTreeMap<usize, Process>,
    _addresses: MutexGuard<'static, ()>,
}

fn ip(pod: usize) -> String {
    let [.., high, low] = std::process::id().to_be_bytes();
    format!("127.{}.{low}.{}", high | 1, pod + 1)
}

fn resolved(text: &str) -> String {
    let host = |pod| format!("kv-raftkv-{pod}.kv-raftkv-peers.test.svc.cluster.local");
    (0..5).fold(text.to_owned(), |text, pod| text.replace(&host(pod), &ip(pod)))
}

fn write(path: &Path, text: &str) {
    std::fs::create_dir_all(path.parent().unwrap()).unwrap();
    std::fs::write(path.with_extension("new"), text).unwrap();
    std::fs::rename(path.with_extension("new"), path).unwrap();
}

impl Pods {
    fn new() -> Self {
        static ADDRESSES: Mutex<()> = Mutex::new(());
        let addresses = ADDRESSES.lock().unwrap_or_else(PoisonError::into_inner);
        let dir = tempfile::tempdir().unwrap();
        let [ca_key, key] = [(); 2].map(|()| KeyPair::generate().unwrap());
        let mut ca = CertificateParams::default();
        ca.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let authority = ca.self_signed(&ca_key).unwrap().pem();
        let member = CertificateParams::new((0..5).map(ip).collect::<Vec<_>>()).unwrap();
        let member = member.signed_by(&key, &Issuer::new(ca, ca_key)).unwrap().pem();
        for (file, text) in [("ca.crt", authority), ("tls.crt", member), ("tls.key", key.serialize_pem())] {
            ["clients", "peers"].iter().for_each(|side| write(&dir.path().join(side).join(file), &text));
        }
        Self { dir, container: Yaml::Null, extra_args: &[], running: BTreeMap::new(), _addresses: addresses }
    }

    fn scale(&mut self, replicas: usize) {
        let count = format!("--set=replicaCount={replicas}");
        let objects = succeeds(&helm(&["template", "kv", CHART, "--namespace=test", EVERYTHING, &count]));
        let objects = YamlLoader::load_from_str(&objects).unwrap();
        let find = |kind| objects.iter().find(|object| object["kind"].as_str() == Some(kind)).unwrap();
        let members = resolved(find("ConfigMap")["data"]["initial-cluster"].as_str().unwrap());
        write(&self.dir.path().join("members/initial-cluster"), &members);
        let container = find("StatefulSet")["spec"]["template"]["spec"]["containers"][0].clone();
        assert!(self.running.is_empty() || container == self.container, "scaling restarts the pods");
        self.container = container;
        self.running.range(replicas..).for_each(|(_, process)| process.terminate());
        self.running.split_off(&replicas).values_mut().for_each(|it| drop(it.child.wait()));
        (self.running.len()..replicas).for_each(|pod| self.start(pod));
        self.settle();
    }

    fn start(&mut self, pod: usize) {
        let (shared, own) = (self.dir.path().display(), self.dir.path().join(pod.to_string()));
        for volume in ["lib", "backups"] {
            std::fs::create_dir_all(own.join(volume).join("raftkv/lost+found")).unwrap();
        }
        let args = self.container["args"].as_vec().unwrap().iter().map(|arg| {
            let arg = resolved(&arg.as_str().unwrap().replace("$(POD_NAME)", &format!("kv-raftkv-{pod}")));
            let arg = arg.replace("0.0.0.0", &ip(pod)).replace("=/var", &format!("={}", own.display()));
            arg.replace("=/etc/raftkv", &format!("={shared}"))
        });
        let log = std::fs::File::options().create(true).append(true).open(own.join("log")).unwrap();
        let mut command = Command::new(RAFTKV);
        command.args(args).args(self.extra_args).arg("--stop-with-stdin").stdin(Stdio::piped()).stderr(log);
        self.running.insert(pod, Process { child: command.spawn().unwrap() });
    }

    fn probe(&self, pod: usize, probe: &str) -> bool {
        let path = self.container[probe]["httpGet"]["path"].as_str().unwrap();
        http(&format!("{}:2381", ip(pod)), &format!("GET {path}"), "", "").status == 200
    }

    /// Waits until the running pods are ready, and are all members. Restarts those that exit.
    fn settle(&mut self) {
        let dir = self.dir.path().to_owned();
        run(eventually("the pods are ready, and are the members", || {
            for pod in 0..self.running.len() {
                if let Some(status) = self.running.get_mut(&pod).unwrap().child.try_wait().unwrap() {
                    println!("pod {pod} is restarted after {status}");
                    self.start(pod);
                }
            }
            let is_ready =
                |pod: &usize| self.probe(*pod, "livenessProbe") && self.probe(*pod, "readinessProbe");
            let members = || client(&dir, &["member", "list"])["members"].as_array().map(Vec::len);
            std::future::ready(self.running.keys().all(is_ready) && members() == Some(self.running.len()))
        }));
    }
}

impl Drop for Pods {
    fn drop(&mut self) {
        for pod in (0..5).filter(|_| std::thread::panicking()) {
            println!(
                "pod {pod}:\n{}",
                std::fs::read_to_string(self.dir.path().join(format!("{pod}/log"))).unwrap_or_default()
            );
        }
    }
}

fn client(dir: &Path, args: &[&str]) -> Value {
    let endpoints = (0..3).map(|pod| format!("{}:2379", ip(pod))).collect::<Vec<_>>().join(",");
    let files = [("cacert", "ca.crt"), ("cert", "tls.crt"), ("key", "tls.key")];
    let files = files.map(|(flag, file)| format!("--{flag}={}/clients/{file}", dir.display()));
    let global = [&files[0], &files[1], &files[2], "--json", "--endpoints", &endpoints];
    let global = if args.contains(&"--endpoints") { &global[..4] } else { &global[..] };
    serde_json::from_slice(&raftkv(&[args, global].concat(), "").stdout).unwrap()
}

#[test]
#[expect(clippy::disallowed_methods, reason = "a client writes while the test waits for processes")]
fn pods_survive_deleted_volumes_and_scaling_without_a_command() {
    let mut pods = Pods::new();
    pods.scale(3);
    let (dir, is_over) = (pods.dir.path().to_owned(), std::sync::Arc::new(AtomicBool::new(false)));
    let writer = std::thread::spawn({
        let (dir, is_over) = (dir.clone(), is_over.clone());
        move || {
            let keys = (0..).map(|n| format!("key{n}")).take_while(|_| !is_over.load(Ordering::Relaxed));
            keys.filter(|key| client(&dir, &["put", key, "v"])["revision"].is_u64()).collect::<Vec<_>>()
        }
    });
    for pod in 0..3 {
        pods.running.remove(&pod);
        std::fs::remove_dir_all(dir.join(format!("{pod}/lib"))).unwrap();
        pods.start(pod);
        pods.settle();
    }
    // The second time, pods 3 and 4 find the volumes of removed members.
    [5, 3, 5].into_iter().for_each(|replicas| pods.scale(replicas));
    is_over.store(true, Ordering::Relaxed);
    let (acknowledged, found) = (writer.join().unwrap(), client(&dir, &["range", "--keys-only"]).to_string());
    assert!(!acknowledged.is_empty() && acknowledged.iter().all(|key| found.contains(&format!("\"{key}\""))));
    run(eventually("a backup is reported", || async {
        let metrics = http(&format!("{}:2381", ip(0)), "GET /metrics", "", "").body;
        let files = std::fs::read_dir(dir.join("0/backups/raftkv")).unwrap().count();
        files > 1 && metrics.contains("\nraftkv_backup_age_seconds ")
    }));
}

/// The procedure of docs/kubernetes.md. One of the lost volumes returns.
#[test]
fn pods_recover_from_a_lost_majority() {
    let mut pods = Pods::new();
    pods.scale(3);
    let dir = pods.dir.path().to_owned();
    assert!(client(&dir, &["put", "key", "kept"])["revision"].is_u64());
    let own = ["get", "key", "--serializable", "--endpoints", &format!("{}:2379", ip(1))];
    run(eventually("the survivor has the key", || async { client(&dir, &own)["value"] == "kept" }));
    pods.running.clear();
    std::fs::remove_dir_all(dir.join("0/lib")).unwrap();
    pods.extra_args = &["--force-new-cluster"];
    (0..2).for_each(|pod| pods.start(pod));
    run(eventually("the survivor is ready", || async { pods.probe(1, "readinessProbe") }));
    pods.running.clear();
    pods.extra_args = &[];
    pods.scale(3);
    assert_eq!(client(&dir, &["get", "key"])["value"], "kept");
}
