//! Generates the reference of metrics from a running member, and compares it with `docs/reference/metrics.md`.

use std::collections::BTreeSet;
use std::fmt::Write;
use std::path::Path;

use crate::common::single::http;
use crate::common::{Cluster, eventually, run};

const HEAD: &str = "# Metrics\n\n<!-- Generated from the code: RAFTKV_UPDATE=1 cargo test --test processes metrics:: -->\n\n\
    Every member serves these at `/metrics`. [Monitoring](../operating/monitor.md#metrics) says where, and how they\n\
    compare with etcd's. Those of backups exist only with `--backup-dir`, and those of requests and peers\n\
    from their first use.\n\n\
    | metric | type | labels | meaning |\n|---|---|---|---|\n";

/// The table's row for one metric in Prometheus' text format, without its leading `# HELP`.
fn row(family: &str) -> String {
    let mut lines = family.lines();
    let (name, help) = lines.next().unwrap().split_once(' ').unwrap();
    let kind = lines.next().unwrap().rsplit(' ').next().unwrap();
    let pairs = lines.filter_map(|sample| sample.split_once('{')).flat_map(|(_, rest)| rest.split("\","));
    let labels = pairs.filter_map(|pair| Some(pair.split_once('=')?.0)).filter(|label| *label != "le");
    let labels: BTreeSet<String> = labels.map(|label| format!("`{label}`")).collect();
    format!("| `{name}` | {kind} | {} | {help} |", Vec::from_iter(labels).join(", "))
}

#[test]
fn the_reference_lists_every_metric() {
    let mut cluster = Cluster::configured();
    let config = std::fs::read_to_string(cluster.config(1)).unwrap();
    let backups = cluster.dir.path().join("backups");
    std::fs::write(cluster.config(1), format!("backup_dir = {backups:?}\n{config}")).unwrap();
    cluster.start_all();
    cluster.wait_for_leader();
    let ask = |request, body| http(&cluster.endpoints[0], request, "", body);
    run(eventually("the metrics of requests, peers and backups appear", || async {
        let is_put = ask("POST /v3/kv/put", r#"{"key": "YQ=="}"#).status == 200;
        let served = ask("GET /metrics", "").body;
        let late = ["grpc_server_handling", "etcd_network_peer_round_trip", "raftkv_backup_age"];
        is_put && late.iter().all(|name| served.contains(name))
    }));
    let rows: BTreeSet<String> = ask("GET /metrics", "").body.split("# HELP ").skip(1).map(row).collect();
    let mut page = HEAD.to_owned();
    rows.iter().for_each(|row| writeln!(page, "{row}").unwrap());

    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/reference/metrics.md");
    if std::env::var_os("RAFTKV_UPDATE").is_some() {
        std::fs::write(&path, &page).unwrap();
    }
    let advice = "docs/reference/metrics.md is out of date; run: RAFTKV_UPDATE=1 cargo test --test processes metrics::";
    assert_eq!(std::fs::read_to_string(path).unwrap(), page, "{advice}");
}
