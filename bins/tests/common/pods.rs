//! Servers that are known by their names.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::process::{Command, Output, Stdio};

use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair};
use serde_json::Value;

use super::{PATIENCE, Process, RAFTKV, free_ports, now, patient, raftkv, run, sleep_ms};

/// Five servers that are set up like the pods of a StatefulSet. Their names are `m0` to `m4`.
pub(crate) struct Pods {
    pub(crate) dir: tempfile::TempDir,
    /// For clients and for peers.
    pub(crate) ports: Vec<(u16, u16)>,
    pub(crate) processes: Vec<Option<Process>>,
    pub(crate) flags: Vec<&'static str>,
    /// What the next start runs.
    pub(crate) program: PathBuf,
}

impl Pods {
    /// Forms a cluster of three.
    pub(crate) fn started(flags: &[&'static str]) -> Self {
        Self::started_of(RAFTKV.into(), flags)
    }

    pub(crate) fn started_of(program: PathBuf, flags: &[&'static str]) -> Self {
        let ports = free_ports(10).chunks(2).map(|ports| (ports[0], ports[1])).collect();
        let (dir, processes) = (tempfile::tempdir().unwrap(), (0..5).map(|_| None).collect());
        let mut pods = Self { dir, ports, processes, flags: flags.to_vec(), program };
        pods.make_certificate("own");
        pods.list(3);
        (0..3).for_each(|pod| pods.start(pod, &[]));
        pods.wait_for_voters(3, &[]);
        pods
    }

    pub(crate) fn endpoints(&self) -> Vec<String> {
        self.ports.iter().map(|(port, _)| format!("127.0.0.1:{port}")).collect()
    }

    pub(crate) fn peer_url(&self, pod: usize) -> String {
        let has_tls = self.flags.iter().any(|flag| flag.starts_with("--peer-cert-file"));
        format!("{}://localhost:{}", if has_tls { "https" } else { "http" }, self.ports[pod].1)
    }

    /// Writes a new authority to `NAME.ca`, and a certificate of it for peers to `NAME.pem` and `NAME.key`.
    pub(crate) fn make_certificate(&self, name: &str) {
        let (authority_key, key) = (KeyPair::generate().unwrap(), KeyPair::generate().unwrap());
        let mut authority = CertificateParams::default();
        authority.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        authority.distinguished_name.push(DnType::CommonName, name);
        let trusted = authority.self_signed(&authority_key).unwrap().pem();
        let peer = CertificateParams::new(["localhost".to_owned()]).unwrap();
        let peer = peer.signed_by(&key, &Issuer::new(authority, authority_key)).unwrap().pem();
        for (kind, text) in [("ca", trusted), ("pem", peer), ("key", key.serialize_pem())] {
            std::fs::write(self.dir.path().join(format!("{name}.{kind}")), text).unwrap();
        }
    }

    pub(crate) fn volume(&self, pod: usize) -> PathBuf {
        self.dir.path().join(format!("m{pod}"))
    }

    /// Lists the first `count` pods.
    pub(crate) fn list(&self, count: usize) {
        let list: String = (0..count).map(|pod| format!("m{pod}={}\n", self.peer_url(pod))).collect();
        std::fs::write(self.dir.path().join("list.new"), list).unwrap();
        std::fs::rename(self.dir.path().join("list.new"), self.dir.path().join("list")).unwrap();
    }

    pub(crate) fn start(&mut self, pod: usize, more: &[&str]) {
        let log = self.dir.path().join(format!("m{pod}.log"));
        let log = std::fs::OpenOptions::new().create(true).append(true).open(log).unwrap();
        let client_url = format!("http://{}", self.endpoints()[pod]);
        let child = Command::new(&self.program)
            .current_dir(self.dir.path())
            .args(["serve", "--stop-with-stdin", "--initial-cluster-file=list"])
            .args([format!("--name=m{pod}"), format!("--data-dir=m{pod}")])
            .args([
                format!("--listen-client-urls={client_url}"),
                format!("--advertise-client-urls={client_url}"),
            ])
            .arg(format!("--listen-peer-urls={}", self.peer_url(pod)))
            .arg(format!("--initial-advertise-peer-urls={}", self.peer_url(pod)))
            .args(&self.flags)
            .args(more)
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(log)
            .spawn();
        self.processes[pod] = Some(Process { child: child.unwrap() });
    }

    pub(crate) fn wipe(&mut self, pod: usize) {
        self.processes[pod] = None;
        std::fs::remove_dir_all(self.volume(pod)).unwrap();
    }

    pub(crate) fn log(&self, pod: usize) -> String {
        std::fs::read_to_string(self.dir.path().join(format!("m{pod}.log"))).unwrap_or_default()
    }

    pub(crate) fn raftkv(&self, args: &[&str]) -> Output {
        raftkv(&[&patient(args), &["--endpoints", &self.endpoints().join(",")][..]].concat(), "")
    }

    pub(crate) fn members(&self) -> Vec<Value> {
        let list = self.raftkv(&["member", "list", "--json", "--timeout", "2"]).stdout;
        let list: Value = serde_json::from_slice(&list).unwrap_or_default();
        list["members"].as_array().cloned().unwrap_or_default()
    }

    pub(crate) fn member(&self, pod: usize) -> Value {
        let find = || self.members().into_iter().find(|member| member["name"] == format!("m{pod}"));
        self.wait("the member is listed", find)
    }

    pub(crate) fn wait<T>(&self, what: &str, mut look: impl FnMut() -> Option<T>) -> T {
        let began = now();
        loop {
            if let Some(found) = look() {
                return found;
            }
            let logs = || (0..5).map(|pod| format!("--- m{pod}\n{}", self.log(pod))).collect::<String>();
            let waited = now().since(began);
            assert!(waited < PATIENCE, "in time: {what}\n{:?}\n{}", self.members(), logs());
            run(sleep_ms(super::poll_pause_ms(waited).max(100)));
        }
    }

    /// Waits until the first `count` pods are the only members, all vote and answer, and none has the id of one in `gone`.
    pub(crate) fn wait_for_voters(&self, count: usize, gone: &[Value]) {
        let expected: BTreeSet<String> = (0..count).map(|pod| format!("m{pod}")).collect();
        self.wait(&format!("{count} voters without {gone:?}"), || {
            let members = self.members();
            let is_good = |it: &&Value| {
                it["role"] == "voter"
                    && it["answers"] == true
                    && gone.iter().all(|gone| gone["id"] != it["id"])
            };
            let names =
                members.iter().filter(is_good).filter_map(|it| it["name"].as_str().map(str::to_owned));
            (members.len() == count && names.collect::<BTreeSet<_>>() == expected).then_some(())
        });
    }

    /// Waits until a pod has refused to start. Returns its last line.
    pub(crate) fn refusal(&mut self, pod: usize) -> String {
        let mut process = self.processes[pod].take().unwrap();
        let status = self.wait("the pod exits", || process.child.try_wait().unwrap());
        assert_eq!(status.code(), Some(2), "{}", self.log(pod));
        self.log(pod).lines().last().unwrap().to_owned()
    }
}
