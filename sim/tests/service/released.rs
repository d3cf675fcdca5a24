//! The examples of release 0.2.0 and their simulations compile and run against this checkout, unchanged.

use std::path::Path;

use crate::outside::Crate;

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

/// `kind` is `bin` or `example`. Cargo builds only the former for the simulator too.
fn examples(kind: &str) -> Crate {
    let (examples, source) =
        (Crate::new("released"), Path::new(env!("CARGO_MANIFEST_DIR")).join("../target/released/3d5380fa"));
    examples.write("Cargo.toml", &MANIFEST.replace("[[bin]]", &format!("[[{kind}]]")));
    // Their ports may be in use.
    let ports = [7001, 7002, 7003, 7011, 7012, 7013, 7021, 7022, 7023]
        .map(|port| (format!(":{port}"), format!(":{}", testkit::ports::free_port())));
    for file in FILES {
        let text = std::fs::read_to_string(source.join(file)).unwrap();
        examples.write(file, &ports.iter().fold(text, |text, (old, new)| text.replace(old, new)));
    }
    assert!(examples.shell(&format!("cargo build --{kind}s")).0);
    examples
}

/// It has no short timeout, so it can run on a busy machine.
#[test]
fn the_examples_of_the_release_compile() {
    let (passed, text) = examples("bin")
        .shell("RAFTKV_SIM='run --seeds 0..1 --timeout 1800' cargo test --test released_queue");
    assert!(passed && text.contains("1 runs: 1 passed"));
}

#[test]
fn the_examples_of_the_release_work() {
    let examples = examples("example");
    for (example, greeting, [(command, response), (later, outcome)]) in [
        ("counter", "the counter is 0", [("5", "5"), ("6", "11")]),
        ("jobs", "0 jobs are waiting", [("add wash", "Added"), ("take", "wash")]),
        ("locks", "0 locks are held", [("acquire door", "done, token"), ("acquire door", "refused")]),
    ] {
        let start =
            |id| examples.spawn(&format!("\"$CARGO_TARGET_DIR/debug/examples/released_{example}\" {id}"));
        let mut nodes = [1, 2, 3].map(start);
        nodes.iter_mut().for_each(|node| assert_eq!(node.line(), greeting));
        let [mut first, mut second, _third] = nodes;
        assert!(first.ask(command).contains(response), "{example}");
        drop(first);
        assert!(second.ask(later).contains(outcome), "{example}");
    }

    let (passed, text) = examples.shell("cargo test --test released_queue");
    assert!(passed && text.contains("100 runs: 100 passed"));
}
