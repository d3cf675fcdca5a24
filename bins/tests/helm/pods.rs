//! Does what Kubernetes does with the rendered chart. Each pod has a directory, and a loopback address instead of its name.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, LazyLock, Mutex, MutexGuard, PoisonError};
use std::thread::JoinHandle;

use rcgen::{BasicConstraints, CertificateParams, IsCa, Issuer, KeyPair};
use serde_json::Value;

use crate::common::single::http;
use crate::common::{Process, RAFTKV, eventually, patient, raftkv, run};
use crate::{CHART, Objects, environment, items, succeeds, text};

pub(crate) struct Pods {
    pub(crate) running: BTreeMap<usize, Process>,
    pub(crate) client: Client,
    dir: tempfile::TempDir,
    objects: Objects,
    _addresses: MutexGuard<'static, ()>,
}

pub(crate) fn ip(pod: usize) -> String {
    // No other test process has this port, so none has these addresses.
    static RESERVED: LazyLock<u16> = LazyLock::new(testkit::ports::free_port);
    let [high, low] = RESERVED.to_be_bytes();
    format!("127.{high}.{low}.{}", pod + 1)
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
    /// There are certificates in the secrets `c` and `p`, and the password `sesame` under `secret` in `login`.
    pub(crate) fn new() -> Self {
        static ADDRESSES: Mutex<()> = Mutex::new(());
        let _addresses = ADDRESSES.lock().unwrap_or_else(PoisonError::into_inner);
        let dir = tempfile::tempdir().unwrap();
        let [ca_key, key] = [(); 2].map(|()| KeyPair::generate().unwrap());
        let mut ca = CertificateParams::default();
        ca.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let authority = ca.self_signed(&ca_key).unwrap().pem();
        let member = CertificateParams::new((0..5).map(ip).collect::<Vec<_>>()).unwrap();
        let member = member.signed_by(&key, &Issuer::new(ca, ca_key)).unwrap().pem();
        for (file, text) in [("ca.crt", authority), ("tls.crt", member), ("tls.key", key.serialize_pem())] {
            ["c", "p"].iter().for_each(|secret| write(&dir.path().join(secret).join(file), &text));
        }
        write(&dir.path().join("login/secret"), "sesame\n");
        let client = Client { certificates: dir.path().join("c"), user: None };
        Self { running: BTreeMap::new(), client, dir, objects: Objects::default(), _addresses }
    }

    pub(crate) fn installed(values: &[&str]) -> Self {
        let mut pods = Self::new();
        pods.upgrade(values);
        pods.settle();
        pods
    }

    /// Applies values that must restart no pod. Stops and starts pods to match their number.
    pub(crate) fn upgrade(&mut self, values: &[&str]) {
        let before = self.apply(values);
        assert!(
            self.running.is_empty() || self.objects.pod() == before.pod(),
            "{values:?} restarts the pods"
        );
        let replicas = self.objects.get("StatefulSet")["spec"]["replicas"].as_u64().unwrap() as usize;
        self.running.range(replicas..).for_each(|(_, process)| process.terminate());
        self.running.split_off(&replicas).values_mut().for_each(|it| drop(it.child.wait()));
        (self.running.len()..replicas).for_each(|pod| self.start(pod));
    }

    /// Applies values that restart the pods: from the last to the first, each as soon as the one before is ready.
    pub(crate) fn roll(&mut self, values: &[&str]) {
        assert_ne!(self.apply(values).pod(), self.objects.pod());
        for pod in (0..self.running.len()).rev() {
            self.restart(pod);
            run(eventually("the new pod is ready", || async { self.is_ready(pod) }));
        }
    }

    /// Returns the objects from before.
    pub(crate) fn apply(&mut self, values: &[&str]) -> Objects {
        let objects = Objects::render(CHART, values);
        for (key, value) in objects.get("ConfigMap")["data"].as_object().unwrap() {
            write(&self.dir.path().join("kv-raftkv-members").join(key), &resolved(text(value)));
        }
        std::mem::replace(&mut self.objects, objects)
    }

    /// The directory that a pod sees as the volume with this name.
    pub(crate) fn volume(&self, pod: usize, name: &str) -> PathBuf {
        let volumes = items(&self.objects.pod()["spec"]["volumes"]);
        let Some(volume) = volumes.iter().find(|volume| volume["name"] == name) else {
            let claims = items(&self.objects.get("StatefulSet")["spec"]["volumeClaimTemplates"]);
            assert!(claims.iter().any(|claim| claim["metadata"]["name"] == name), "no volume {name}");
            let dir = self.dir.path().join(format!("{name}-{pod}"));
            std::fs::create_dir_all(dir.join("lost+found")).unwrap();
            return dir;
        };
        let sources = ["/configMap/name", "/secret/secretName", "/persistentVolumeClaim/claimName"];
        let dir =
            self.dir.path().join(text(sources.iter().find_map(|source| volume.pointer(source)).unwrap()));
        std::fs::create_dir_all(&dir).unwrap();
        for item in items(&volume["secret"]["items"]) {
            write(
                &dir.join(text(&item["path"])),
                &std::fs::read_to_string(dir.join(text(&item["key"]))).unwrap(),
            );
        }
        dir
    }

    /// Turns the names and paths in an argument or a variable into those of this machine.
    fn localized(&self, pod: usize, value: &str) -> String {
        let value =
            resolved(&value.replace("$(POD_NAME)", &format!("kv-raftkv-{pod}"))).replace("0.0.0.0", &ip(pod));
        let Some((before, path)) =
            value.find('/').filter(|_| !value.contains("://")).map(|at| value.split_at(at))
        else {
            return value;
        };
        let mounted = items(&self.objects.container()["volumeMounts"]).iter().find_map(|mount| {
            let rest = path.strip_prefix(text(&mount["mountPath"]))?;
            Some(format!("{before}{}{rest}", self.volume(pod, text(&mount["name"])).display()))
        });
        mounted.unwrap_or_else(|| panic!("{path} is on no volume"))
    }

    pub(crate) fn start(&mut self, pod: usize) {
        let container = self.objects.container();
        let mut command = Command::new(RAFTKV);
        command.args(items(&container["args"]).iter().map(|arg| self.localized(pod, text(arg))));
        for (name, value) in environment(container, self.objects.get("ConfigMap")) {
            command.env(name, self.localized(pod, value));
        }
        let labels = serde_json::json!({"topology.kubernetes.io/zone": format!("zone-{}", pod % 3)});
        command.envs(crate::from_labels(container, &labels));
        let path = self.dir.path().join(format!("log-{pod}"));
        let _ = std::fs::rename(&path, path.with_extension("previous"));
        command.env_remove("RUST_LOG").arg("--stop-with-stdin").stdin(Stdio::piped());
        command.stderr(std::fs::File::create(path).unwrap());
        self.running.insert(pod, Process { child: command.spawn().unwrap() });
    }

    /// `kubectl delete pod`.
    pub(crate) fn restart(&mut self, pod: usize) {
        if let Some(mut process) = self.running.remove(&pod)
            && process.child.try_wait().unwrap().is_none()
        {
            process.terminate();
            process.child.wait().unwrap();
        }
        self.start(pod);
    }

    /// Kills these pods, deletes their data, and starts them again.
    pub(crate) fn lose_volumes(&mut self, pods: &[usize]) {
        pods.iter().for_each(|pod| drop(self.running.remove(pod)));
        pods.iter().for_each(|pod| std::fs::remove_dir_all(self.volume(*pod, "data")).unwrap());
        pods.iter().for_each(|pod| self.start(*pod));
    }

    /// The log since the last start.
    pub(crate) fn log(&self, pod: usize) -> String {
        std::fs::read_to_string(self.dir.path().join(format!("log-{pod}"))).unwrap_or_default()
    }

    /// Waits until the log has `words`, and returns the next word in their line.
    pub(crate) fn wait_for_log(&self, pod: usize, words: &str) -> String {
        let next = || {
            let log = self.log(pod);
            let (line, _) = log.split_once(words)?.1.split_once('\n')?;
            Some(line.split(' ').next()?.to_owned())
        };
        run(eventually(&format!("pod {pod} logs {words:?}"), || async { next().is_some() }));
        next().unwrap()
    }

    pub(crate) fn page(&self, pod: usize, path: &str) -> Option<String> {
        let response = http(&format!("{}:2381", ip(pod)), &format!("GET {path}"), "", "");
        (response.status == 200).then_some(response.body)
    }

    pub(crate) fn is_ready(&self, pod: usize) -> bool {
        let passes =
            |probe| self.page(pod, text(&self.objects.container()[probe]["httpGet"]["path"])).is_some();
        passes("livenessProbe") && passes("readinessProbe")
    }

    /// Waits until the running pods are ready, and are all members. Restarts those that exit.
    pub(crate) fn settle(&mut self) {
        run(eventually("the pods are ready, and are the members", || {
            for pod in 0..self.running.len() {
                if let Some(status) = self.running.get_mut(&pod).unwrap().child.try_wait().unwrap() {
                    println!("pod {pod} is restarted after {status}");
                    self.start(pod);
                }
            }
            let members = || {
                let list = self.client.json(&["member", "list", "--timeout", "5"]);
                (list["joint"] == false).then(|| items(&list["members"]).len())
            };
            std::future::ready(
                self.running.keys().all(|pod| self.is_ready(*pod)) && members() == Some(self.running.len()),
            )
        }));
    }
}

impl Drop for Pods {
    fn drop(&mut self) {
        for pod in (0..5).filter(|_| std::thread::panicking()) {
            let previous = std::fs::read_to_string(self.dir.path().join(format!("log-{pod}.previous")));
            println!("pod {pod}:\n{}{}", previous.unwrap_or_default(), self.log(pod));
        }
    }
}

/// Runs client commands with TLS, against the first three pods unless a command names its endpoints.
#[derive(Clone)]
pub(crate) struct Client {
    certificates: PathBuf,
    pub(crate) user: Option<&'static str>,
}

impl Client {
    pub(crate) fn run(&self, args: &[&str]) -> Output {
        let files = [("cacert", "ca.crt"), ("cert", "tls.crt"), ("key", "tls.key")];
        let mut global =
            files.map(|(flag, file)| format!("--{flag}={}/{file}", self.certificates.display())).to_vec();
        global.extend(self.user.map(|user| format!("--user={user}")));
        if !args.contains(&"--endpoints") {
            global.push(format!("--endpoints={}:2379,{}:2379,{}:2379", ip(0), ip(1), ip(2)));
        }
        raftkv(&[patient(args), global.iter().map(String::as_str).collect()].concat(), "")
    }

    pub(crate) fn json(&self, args: &[&str]) -> Value {
        serde_json::from_slice(&self.run(&[args, &["--json"]].concat()).stdout).unwrap()
    }

    pub(crate) fn put(&self, key: &str, value: &str) {
        run(eventually("a key is written", || async { self.run(&["put", key, value]).status.success() }));
    }

    pub(crate) fn keys(&self) -> Vec<String> {
        succeeds(&self.run(&["range", "--keys-only"])).lines().map(str::to_owned).collect()
    }
}

/// Writes new keys until it is dropped.
pub(crate) struct Writer {
    client: Client,
    written: Arc<AtomicUsize>,
    is_over: Arc<AtomicBool>,
    thread: Option<JoinHandle<Vec<String>>>,
}

impl Writer {
    #[expect(clippy::disallowed_methods, reason = "a client writes while the test waits for processes")]
    pub(crate) fn start(client: &Client) -> Self {
        let (written, is_over) = (Arc::new(AtomicUsize::new(0)), Arc::new(AtomicBool::new(false)));
        let thread = std::thread::spawn({
            let (client, written, is_over) = (client.clone(), written.clone(), is_over.clone());
            move || {
                let keys = (0..).map(|n| format!("key{n}")).take_while(|_| !is_over.load(Ordering::Relaxed));
                let acknowledged =
                    keys.filter(|key| client.run(&["put", key, "v", "--timeout", "5"]).status.success());
                acknowledged.inspect(|_| _ = written.fetch_add(1, Ordering::Relaxed)).collect()
            }
        });
        Self { client: client.clone(), written, is_over, thread: Some(thread) }
    }

    pub(crate) fn expect_progress(&self) {
        let before = self.written.load(Ordering::Relaxed);
        run(eventually("a write is acknowledged", || async {
            self.written.load(Ordering::Relaxed) > before
        }));
    }

    pub(crate) fn expect_nothing_lost(mut self) {
        self.expect_progress();
        self.is_over.store(true, Ordering::Relaxed);
        let (acknowledged, found) = (self.thread.take().unwrap().join().unwrap(), self.client.keys());
        assert_eq!(acknowledged.iter().find(|key| !found.contains(key)), None);
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        self.is_over.store(true, Ordering::Relaxed);
        let _ = self.thread.take().map(JoinHandle::join);
    }
}
