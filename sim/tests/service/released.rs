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

#[test]
fn the_examples_of_the_release_work() {
    let (examples, source) =
        (Crate::new("released"), Path::new(env!("CARGO_MANIFEST_DIR")).join("../target/released/3d5380fa"));
    examples.write("Cargo.toml", MANIFEST);
    // Their ports may be in use.
    let ports =
        [7011, 7012, 7013].map(|port| (format!(":{port}"), format!(":{}", testkit::ports::free_port())));
    for file in FILES {
        let text = std::fs::read_to_string(source.join(file)).unwrap();
        examples.write(file, &ports.iter().fold(text, |text, (old, new)| text.replace(old, new)));
    }
    assert!(examples.shell("cargo build").0);
    let mut nodes =
        [1, 2, 3].map(|id| examples.spawn(&format!("\"$CARGO_TARGET_DIR/debug/released_jobs\" {id}")));
    nodes.iter_mut().for_each(|node| assert_eq!(node.line(), "0 jobs are waiting"));
    assert_eq!(nodes[0].ask("add wash"), "Added");
    let [first, mut second, _third] = nodes;
    drop(first);
    assert!(second.ask("take").contains("wash"));

    let (passed, text) = examples.shell("RAFTKV_SIM='run --seeds 0..10' cargo test --test released_queue");
    assert!(passed && text.contains("10 runs: 10 passed"));
}
