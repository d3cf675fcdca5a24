//! The examples of the releases and their simulations compile and run against this checkout, unchanged.

use std::path::Path;

use testkit::releases::{self, Release};

use crate::outside::{Crate, Process};

const MANIFEST: &str = r#"[package]
name = "released"
edition = "2024"

[[bin]]
name = "released_counter"
path = "raft/examples/counter.rs"

[[bin]]
name = "released_jobs"
path = "raft/examples/jobs/main.rs"

[[bin]]
name = "released_locks"
path = "raft/examples/locks/main.rs"

[[test]]
name = "released_queue"
path = "sim/tests/jobs.rs"

[dependencies]
raft = { package = "raftkv-raft", path = "../raftkv/raft" }
serde = { version = "1", features = ["derive"] }
tokio = { version = "1", features = ["io-std", "io-util", "macros", "rt-multi-thread"] }

[dev-dependencies]
raftkv-sim = { package = "raftkv-sim-engine", path = "../raftkv/sim/engine" }
"#;

const FILES: [&str; 6] = [
    "raft/examples/counter.rs",
    "raft/examples/jobs/main.rs",
    "raft/examples/jobs/queue.rs",
    "raft/examples/locks/main.rs",
    "raft/examples/locks/service.rs",
    "sim/tests/jobs.rs",
];

/// They are programs of the crate, so cargo builds them for the simulator too.
fn examples(release: Release) -> Crate {
    let examples = Crate::new("released");
    let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("../target/released").join(release.commit);
    examples.write("Cargo.toml", MANIFEST);
    // Their ports may be in use.
    let ports = [7001, 7002, 7003, 7011, 7012, 7013, 7021, 7022, 7023]
        .map(|port| (format!(":{port}"), format!(":{}", testkit::ports::free_port())));
    for file in FILES {
        let text = std::fs::read_to_string(source.join(file)).unwrap();
        examples.write(file, &ports.iter().fold(text, |text, (old, new)| text.replace(old, new)));
    }
    assert!(examples.shell("cargo build").0);
    examples
}

#[test]
#[ignore = "full tier"]
fn the_examples_of_0_2_work() {
    run_examples(releases::V0_2, [("add wash", "Added"), ("take", "wash")]);
}

#[test]
fn the_examples_of_0_3_work() {
    run_examples(releases::V0_3, [("wash", "Added"), ("dry", "Added")]);
}

/// `jobs` has two lines for the job queue, each with a part of its answer.
fn run_examples(release: Release, jobs: [(&str, &str); 2]) {
    let examples = examples(release);
    for (example, greeting, [(command, response), (later, outcome)]) in [
        ("counter", "the counter is 0", [("5", "5"), ("6", "11")]),
        ("jobs", "0 jobs are waiting", jobs),
        ("locks", "0 locks are held", [("acquire door", "done, token"), ("acquire door", "refused")]),
    ] {
        let start = |id| examples.spawn(&format!("\"$CARGO_TARGET_DIR/debug/released_{example}\" {id}"));
        let mut nodes = [1, 2, 3].map(start);
        nodes.iter_mut().for_each(|node| assert_eq!(node.line(), greeting));
        let [mut first, mut second, _third] = nodes;
        assert!(ask(&mut first, command).contains(response), "{example}");
        drop(first);
        assert!(ask(&mut second, later).contains(outcome), "{example}");
    }

    examples.passes("cargo test --test released_queue");
}

/// The answer to a line. From 0.3.0 on, the leader of the job queue also reports its work in between.
fn ask(node: &mut Process, line: &str) -> String {
    let mut answer = node.ask(line);
    while ["working on ", "Ok(", "Err("].iter().any(|start| answer.starts_with(start)) {
        answer = node.line();
    }
    answer
}
