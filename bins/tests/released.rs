//! The commands, flags and configuration keys of all releases are still accepted.
//!
//! `testdata/released/*.commands` holds every command of a release with every flag, also hidden ones, and every named value.
//! `*.toml` holds every key. The release's own binary accepts both.

use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Command, Stdio};

use testkit::releases;

use crate::common::{Cluster, Process, RAFTKV, code, free_ports, raftkv, stderr, stdout};

fn released(name: &str) -> String {
    std::fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join("testdata/released").join(name))
        .unwrap()
}

/// Parses a command line without running it. The parser reaches `--help` only if it accepts everything before.
fn parse(line: &str) -> Result<(), String> {
    let output = raftkv(&line.split(' ').chain(["--help"]).collect::<Vec<_>>(), "");
    if code(&output) == 0 { Ok(()) } else { Err(format!("raftkv {line}\n{}", stderr(&output))) }
}

#[test]
fn every_command_and_flag_is_accepted() {
    let lines = releases::ALL.map(|release| released(&format!("{}.commands", release.commit))).concat();
    let refused: Vec<String> = lines.lines().filter_map(|line| parse(line).err()).collect();
    assert!(refused.is_empty(), "a release accepts these:\n{}", refused.join("\n"));
    for wrong in ["lease maybe", "get k --unknown", "get k --timeout=soon", "serve --unknown=1"] {
        assert!(parse(wrong).is_err(), "{wrong}");
    }
}

/// Runs a node with this configuration until it serves or ends. Returns its log.
fn serve(config: &str) -> String {
    let (dir, mut config) = (tempfile::tempdir().unwrap(), config.to_owned());
    for (name, port) in ["PEER", "CLIENT", "METRICS"].into_iter().zip(free_ports(3)) {
        config = config.replace(name, &port.to_string());
    }
    std::fs::write(dir.path().join("node.toml"), config).unwrap();
    let mut command = Command::new(RAFTKV);
    command
        .args(["serve", "--stop-with-stdin", "--config", "node.toml"])
        .current_dir(dir.path())
        .env_remove("RUST_LOG");
    let mut node = Process { child: command.stdin(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap() };
    let mut log = String::new();
    let mut lines = BufReader::new(node.child.stderr.take().unwrap());
    while !log.contains("\"running\"") && lines.read_line(&mut log).unwrap() > 0 {}
    log
}

#[test]
fn every_configuration_key_is_accepted() {
    for config in releases::ALL.map(|release| released(&format!("{}.toml", release.commit))) {
        let (without_tls, tls) = config.split_once("[tls.").unwrap_or((&config, ""));
        let log = serve(without_tls);
        assert!(log.contains("\"running\""), "{log}");
        if !tls.is_empty() {
            let log = serve(&config);
            assert!(
                log.contains("missing") && log.contains("No such file"),
                "only the files are wrong: {log}"
            );
        }
    }
}

#[test]
fn the_command_lines_of_the_early_0_1_do_what_they_did() {
    let cluster = Cluster::started();
    let on = cluster.json(&["lease", "on", "--duration-ms", "300", "--drift-ppm", "50"]);
    assert_eq!(on, serde_json::json!({ "lease": { "duration_ms": 300, "drift_ppm": 50 } }));
    assert_eq!(cluster.json(&["lease", "show"]), on);
    assert_eq!(stdout(&cluster.raftkv(&["lease", "off"])), "off\n");
    let file = cluster.dir.path().join("backup.snap");
    cluster.json(&["snapshot", "save", file.to_str().unwrap(), "--patience", "60"]);
    assert!(file.exists());
}
