//! What the chart renders.

use serde_json::{Value, json};

use crate::common::single::{Single, http};
use crate::{ADDITIONS, CHART, Objects, SECURE, helm, is_refused, items, released_chart, succeeds, text};

const OPERATOR: &str =
    "--set=metrics.podMonitor=true,metrics.prometheusRule=true,metrics.labels.release=prom";

#[test]
fn the_chart_passes_lint_and_refuses_wrong_values() {
    for values in ["--set=replicaCount=1", OPERATOR, SECURE, ADDITIONS] {
        succeeds(&helm(&["lint", "--strict", CHART, values]));
    }
    let recover = format!("recover=kv-raftkv-0:{}", "a".repeat(32));
    for (values, why) in [
        ("replicas=5", "replicas"),
        ("networkPolicy.enable=true", "enable"),
        ("restore=backup.snap", "restore"),
        ("restore=kv-raftkv-3:/backup.snap", "the name of a pod: kv-raftkv-0, kv-raftkv-1, kv-raftkv-2"),
        ("recover=kv-raftkv-0:yes", "recover"),
        (&format!("{recover},restore=kv-raftkv-0:/backup.snap"), "only one of"),
        ("backups.abandon={all}", "abandon"),
        ("leaderPriority.a=256", "leaderPriority"),
        ("backups.enabled=true,backups.interval=often", "must be a duration"),
        ("rootPassword.secretName=s,image.tag=0.2.0", "0.3.0 or later"),
        ("tls.peers.prepareOnly=true", "needs tls.peers.secretName"),
        (r"podLabels.app\.kubernetes\.io/name=other", "podLabels"),
        ("extraVolumeMounts[0].name=a", "mountPath"),
    ] {
        is_refused(&helm(&["template", "kv", CHART, "--set", values]), why);
    }
    is_refused(&helm(&["template", "1kv", CHART, "--kube-version=1.34.0"]), "must begin with a letter");
    let with_dot = helm(&["template", "kv.prod", CHART]);
    assert!(String::from_utf8_lossy(&with_dot.stdout).contains("name: kv-prod-raftkv-peers"));
}

#[test]
fn the_values_of_0_3_render_the_same_objects() {
    let dir = tempfile::tempdir().unwrap();
    let released = released_chart(testkit::releases::V0_3, dir.path());
    for values in [&[][..], &[SECURE, ADDITIONS, OPERATOR]] {
        let [old, new] = [released.as_str(), CHART].map(|chart| {
            let mut objects = Objects::render(chart, &[values, &["--set=image.tag=0.3.0"]].concat());
            for object in &mut objects.0 {
                object["metadata"]["labels"]["app.kubernetes.io/version"].take();
            }
            objects
        });
        assert_eq!(old, new, "{values:?}");
    }
}

#[test]
fn the_values_of_0_2_render_the_same_objects() {
    let dir = tempfile::tempdir().unwrap();
    let released = released_chart(testkit::releases::V0_2, dir.path());
    let others = "--set=replicaCount=5,backups.existingClaim=b,metrics.podMonitor=true,extraArgs={--force-new-cluster},\
                  priorityClassName=high,nodeSelector.disk=ssd,podAnnotations.a=b,storage.className=fast";
    for values in [&[][..], &[SECURE], &[SECURE, others]] {
        let [old, new] = [released.as_str(), CHART].map(|chart| {
            let mut objects = Objects::render(chart, &[values, &["--set=image.tag=0.2.0"]].concat());
            for object in &mut objects.0 {
                object["metadata"]["labels"]["app.kubernetes.io/version"].take();
                // That release ignores the new variables, and the keys that they come from.
                if let Some(Value::Array(env)) = object.pointer_mut("/spec/template/spec/containers/0/env") {
                    env.retain(|variable| !text(&variable["name"]).starts_with("RAFTKV_"));
                }
                if let Some(Value::Object(data)) = object.get_mut("data") {
                    data.retain(|key, _| key == "initial-cluster");
                }
            }
            objects
        });
        assert_eq!(old, new, "{values:?}");
    }
}

#[test]
fn the_additions_reach_their_objects() {
    let objects = Objects::render(CHART, &[ADDITIONS, SECURE, OPERATOR]);
    assert!(objects.0.iter().all(|object| object["metadata"]["labels"]["team"] == "storage"));
    for kind in ["PodMonitor", "PrometheusRule"] {
        assert_eq!(objects.get(kind)["metadata"]["labels"]["release"], "prom");
    }
    let (pod, members) = (objects.pod(), &objects.get("StatefulSet")["spec"]["selector"]);
    assert_eq!([&pod["metadata"]["labels"]["team"], &pod["metadata"]["labels"]["tier"]], ["storage", "data"]);
    assert_eq!(pod["spec"]["topologySpreadConstraints"][0]["labelSelector"], *members);
    assert_eq!(pod["spec"]["securityContext"], json!({"runAsNonRoot": true}));
    assert_eq!(objects.container()["securityContext"], json!({"runAsUser": 1234}));
    assert_eq!(objects.container()["envFrom"][0]["configMapRef"]["name"], "settings");
    let policy = json!({"podSelector": members, "policyTypes": ["Ingress"], "ingress": [
        {"ports": [{"port": 2379}, {"port": 2380}], "from": [{"podSelector": members}]},
        {"ports": [{"port": 2379}], "from": [{"podSelector": {"matchLabels": {"role": "client"}}}]},
        {"ports": [{"port": 2381}]},
    ]});
    assert_eq!(objects.get("NetworkPolicy")["spec"], policy);
}

#[test]
fn the_alerts_use_metrics_that_a_member_serves() {
    let mut node = Single::new();
    node.start(&["--backup-dir", &node.path("backups")]);
    assert_eq!(node.post("kv/put", "", r#"{"key": "YQ=="}"#).status, 200);
    let served = http(&node.metrics, "GET /metrics", "", "").body;
    let objects = Objects::render(CHART, &[SECURE, OPERATOR]);
    let rules = items(&objects.get("PrometheusRule")["spec"]["groups"][0]["rules"]);
    for alert in ["RaftkvBackupsFail", "RaftkvConcern"] {
        assert!(rules.iter().any(|rule| rule["alert"] == alert), "{alert}");
    }
    for rule in rules {
        let expression = text(&rule["expr"]).replace(r#"{namespace="test",pod=~"kv-raftkv-[0-9]+"}"#, "@");
        let words = expression.split(|c: char| !c.is_alphanumeric() && !"_@".contains(c));
        let metrics: Vec<_> =
            words.filter(|word| word.contains(['_', '@']) && *word != "histogram_quantile").collect();
        assert!(!metrics.is_empty(), "{rule}");
        for metric in metrics {
            let name =
                metric.strip_suffix('@').unwrap_or_else(|| panic!("{metric} is not limited to the release"));
            assert!(
                served.lines().any(|line| line.split([' ', '{']).next() == Some(name)),
                "{name}\n{served}"
            );
        }
    }
}
