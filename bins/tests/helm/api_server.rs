//! Installs, upgrades and rollbacks on a real `kube-apiserver`, which keeps its objects in raftkv.

use std::process::{Command, Output, Stdio};

use raft::net::{Net, RealNet};
use rcgen::KeyPair;
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::common::single::Single;
use crate::common::{Process, eventually, free_ports, run, sleep_ms, stdout};
use crate::{ADDITIONS, CHART, SECURE, environment, is_refused, items, released_chart, succeeds, text};

const STATEFUL_SET: &str = "/apis/apps/v1/namespaces/default/statefulsets/kv-raftkv";
const CONFIG_MAP: &str = "/api/v1/namespaces/default/configmaps/kv-raftkv-members";
const JOB: &str = "/apis/batch/v1/namespaces/default/jobs/kv-raftkv-rollback";

struct ApiServer {
    _process: Process,
    store: Single,
    address: String,
}

impl ApiServer {
    fn start() -> Self {
        let (store, port) = (Single::started(&[]), free_ports(1)[0]);
        let key = KeyPair::generate().unwrap();
        let files = [
            ("key", &*key.serialize_pem()),
            ("public", &key.public_key_pem()),
            ("tokens", "t,admin,1"),
            ("kubeconfig", ""),
        ];
        files.iter().for_each(|(name, text)| std::fs::write(store.path(name), text).unwrap());
        let mut server = Command::new("kube-apiserver");
        server.args([format!("--etcd-servers=http://{}", store.client), format!("--secure-port={port}")]);
        server.args([
            "--bind-address=127.0.0.1",
            "--advertise-address=127.0.0.1",
            "--endpoint-reconciler-type=none",
        ]);
        server.args([
            "--service-account-issuer=test",
            "--service-cluster-ip-range=10.0.0.0/24",
            "--cert-dir=.",
        ]);
        server.args(["--service-account-key-file=public", "--service-account-signing-key-file=key"]);
        server.args(["--token-auth-file=tokens", "--disable-admission-plugins=ServiceAccount"]);
        // It is on by default from 1.35 on.
        server.arg("--feature-gates=PodTopologyLabelsAdmission=true");
        let child = server.current_dir(store.dir.path()).stderr(Stdio::null()).spawn().unwrap();
        let server = Self { _process: Process { child }, store, address: format!("127.0.0.1:{port}") };
        for path in ["/readyz", "/api/v1/namespaces/default"] {
            run(eventually("the API server is up", || async {
                sleep_ms(200).await;
                server.request(&format!("GET {path}"), "").await.is_some()
            }));
        }
        server
    }

    /// Returns the body, if the request succeeds.
    async fn request(&self, method_and_path: &str, body: &str) -> Option<Value> {
        let mut files = raftkv_tls::TlsFiles::default();
        files.ca = Some(self.store.path("apiserver.crt").into());
        let stream = RealNet.connect(&self.address).await.ok()?;
        let mut stream =
            raftkv_tls::Credentials::load(files).ok()?.connect(stream, &self.address).await.ok()?;
        let format = if method_and_path.starts_with("PATCH") { "merge-patch+json" } else { "json" };
        let request = format!(
            "{method_and_path} HTTP/1.0\r\nAuthorization: Bearer t\r\nContent-Type: application/{format}\r\n\
             Content-Length: {}\r\n\r\n{body}",
            body.len()
        );
        stream.write_all(request.as_bytes()).await.ok()?;
        stream.flush().await.ok()?;
        let mut response = String::new();
        stream.read_to_string(&mut response).await.ok()?;
        let (head, body) = response.split_once("\r\n\r\n")?;
        head.split(' ').nth(1)?.starts_with('2').then(|| serde_json::from_str(body).unwrap_or_default())
    }

    fn get(&self, path: &str) -> Value {
        run(self.request(&format!("GET {path}"), "")).unwrap_or_else(|| panic!("there is no {path}"))
    }

    fn helm(&self, args: &[&str]) -> Command {
        let mut command = Command::new("helm");
        command.args(args).arg(format!("--kube-apiserver=https://{}", self.address));
        command.args([
            "--kubeconfig",
            &self.store.path("kubeconfig"),
            "--kube-token=t",
            "--namespace=default",
        ]);
        command.arg("--kube-insecure-skip-tls-verify");
        command
    }

    fn upgrade(&self, values: &[&str]) -> Output {
        self.helm(&["upgrade", "--install", "kv", CHART, "--history-max=0"]).args(values).output().unwrap()
    }

    /// Upgrades, and returns the new revision.
    fn revision(&self, values: &[&str]) -> String {
        let report = succeeds(&self.upgrade(values));
        report.lines().find_map(|line| line.strip_prefix("REVISION: ")).unwrap().to_owned()
    }

    /// Runs the job of the rollback as a process. Returns its output if it refuses.
    fn roll_back(&self, revision: &str) -> Result<(), String> {
        let child = self
            .helm(&["rollback", "kv", revision, "--history-max=0"])
            .stdout(Stdio::null())
            .spawn()
            .unwrap();
        let mut helm = Process { child };
        run(eventually("there is a new job", || async {
            let job = self.request(&format!("GET {JOB}"), "").await;
            job.is_some_and(|job| job["status"]["conditions"].is_null())
        }));
        let (job, config_map) = (self.get(JOB), self.get(CONFIG_MAP));
        let container = &job["spec"]["template"]["spec"]["containers"][0];
        let words: Vec<_> = items(&container["command"]).iter().map(text).collect();
        let check = Command::new(words[0])
            .args(&words[1..])
            .envs(environment(container, &config_map))
            .output()
            .unwrap();
        let (has_passed, time) = (check.status.success(), "2030-01-01T00:00:00Z");
        let conditions =
            if has_passed { ["SuccessCriteriaMet", "Complete"] } else { ["FailureTarget", "Failed"] };
        let conditions = conditions.map(|kind| json!({"type": kind, "status": "True"}));
        let status = json!({"status": {"startTime": time, "completionTime": has_passed.then_some(time), "conditions": conditions}});
        run(self.request(&format!("PATCH {JOB}/status"), &status.to_string())).expect("the status is valid");
        assert_eq!(helm.child.wait().unwrap().success(), has_passed);
        if has_passed { Ok(()) } else { Err(stdout(&check)) }
    }

    #[track_caller]
    fn refuses_rollback(&self, revision: &str, why: &str) {
        let state = || (self.get(STATEFUL_SET)["spec"].clone(), self.get(CONFIG_MAP)["data"].clone());
        let (before, refusal) = (state(), self.roll_back(revision).expect_err(why));
        assert!(refusal.contains(why), "{refusal}");
        assert_eq!(state(), before);
    }
}

#[test]
fn the_chart_of_0_3_is_upgraded() {
    let server = ApiServer::start();
    let dir = tempfile::tempdir().unwrap();
    let chart = released_chart(testkit::releases::V0_3, dir.path());
    succeeds(&server.helm(&["install", "kv", &chart, SECURE, ADDITIONS]).output().unwrap());
    succeeds(&server.upgrade(&["--reuse-values"]));
    let image = &server.get(STATEFUL_SET)["spec"]["template"]["spec"]["containers"][0]["image"];
    assert!(text(image).ends_with(env!("CARGO_PKG_VERSION")), "{image}");
}

#[test]
fn the_chart_of_0_2_is_upgraded_and_scaled() {
    let (server, dir) = (ApiServer::start(), tempfile::tempdir().unwrap());
    succeeds(
        &server
            .helm(&["install", "kv", &released_chart(testkit::releases::V0_2, dir.path()), SECURE])
            .output()
            .unwrap(),
    );
    let security = || server.get(STATEFUL_SET)["spec"]["template"]["spec"]["securityContext"].clone();
    let before = security();
    // With this flag, all values that are new are missing.
    succeeds(&server.upgrade(&["--reuse-values"]));
    assert_eq!(security(), before);
    let scale =
        |replicas| server.upgrade(&["--reuse-values", ADDITIONS, &format!("--set=replicaCount={replicas}")]);
    succeeds(&scale(5));
    is_refused(&scale(2), "scale to 3 first");
    succeeds(&scale(3));
    assert_eq!(security(), json!({"runAsNonRoot": true}));

    let node = json!({"metadata": {"name": "host", "labels": {"topology.kubernetes.io/zone": "north"}}});
    run(server.request("POST /api/v1/nodes", &node.to_string())).unwrap();
    let container = &server.get(STATEFUL_SET)["spec"]["template"]["spec"]["containers"][0];
    let pod = json!({"metadata": {"name": "probe"}, "spec": {"nodeName": "host", "containers": [{"name": "raftkv", "image": "raftkv"}]}});
    run(eventually("a pod gets the zone of its node", || async {
        let pod = server
            .request("POST /api/v1/namespaces/default/pods?dryRun=All", &pod.to_string())
            .await
            .unwrap();
        crate::from_labels(container, &pod["metadata"]["labels"]) == [("RAFTKV_ZONE", "north")]
    }));
    server.get("/apis/policy/v1/namespaces/default/poddisruptionbudgets/kv-raftkv");
    server.get("/apis/networking.k8s.io/v1/namespaces/default/networkpolicies/kv-raftkv");
}

#[test]
fn upgrades_and_rollbacks_that_could_cost_the_majority_are_refused() {
    let server = ApiServer::start();
    let (tls, prepare) = ("--set=tls.peers.secretName=p", "--set=tls.peers.prepareOnly=true");
    let one = server.revision(&["--set=replicaCount=1"]);
    let recovering = server.revision(&[&format!("--set=recover=kv-raftkv-0:{}", "a".repeat(32))]);
    let forced = server.revision(&["--set=extraArgs={--force-new-cluster}"]);
    let other_pods = server.revision(&["--set=podLabels.a=b"]);
    let three = server.revision(&["--reset-values"]);
    let five = server.revision(&["--set=replicaCount=5"]);
    server.refuses_rollback(&one, "1 of 5 members are no majority; scale to 3 first");
    server.refuses_rollback(&other_pods, "would restart members while only 3 of 5 run");
    // Helm leaves a refused rollback pending. This ends that, as the refusal says.
    is_refused(&server.upgrade(&["--reuse-values"]), "in progress");
    server.roll_back(&five).unwrap();
    server.roll_back(&three).unwrap();
    assert_eq!(server.get(STATEFUL_SET)["spec"]["replicas"], 3);
    server.refuses_rollback(&recovering, "asks for a recovery");
    server.refuses_rollback(&forced, "asks for a recovery");
    server.roll_back(&other_pods).unwrap();

    is_refused(&server.upgrade(&[tls]), "prepareOnly=true first");
    let old_pod = json!({"metadata": {"name": "kv-raftkv-0"}, "spec": {"containers": [{"name": "raftkv", "image": "raftkv"}]}});
    run(server.request("POST /api/v1/namespaces/default/pods", &old_pod.to_string())).unwrap();
    let prepared = server.revision(&[tls, prepare]);
    is_refused(&server.upgrade(&[tls]), "kv-raftkv-0 has no certificate for peers yet");
    run(server.request("DELETE /api/v1/namespaces/default/pods/kv-raftkv-0", "")).unwrap();
    succeeds(&server.upgrade(&[tls]));
    is_refused(&server.upgrade(&["--reset-values"]), "still uses TLS for peers");
    server.refuses_rollback(&three, "TLS for peers on or off in one step");
    server.roll_back(&prepared).unwrap();
}
