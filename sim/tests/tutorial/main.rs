//! Follows `docs/start/replicate-a-type.md`, word for word: makes a crate outside of this repository, runs three nodes,
//! simulates them, and repeats and shrinks a failure. Then checks that the simulator explains other mistakes (`planted.rs`,
//! `outbox.rs`), and follows `docs/operating/service-change-type.md`.
#![cfg(not(madsim))]

mod outside;

use outside::{Crate, Process};

const TUTORIAL: &str = concat!(
    include_str!("../../../docs/start/replicate-a-type.md"),
    include_str!("../../../docs/operating/service-change-type.md")
);
/// The first seed often fails, and a run beside it would be wasted.
const FIRST_FAILURE: &str = "RAFTKV_SIM='run --seeds 0..100 --failures-max 1 --jobs 1 --no-pages'";
const PLANTED: &str = include_str!("planted.rs");
const OUTBOX: &str = include_str!("outbox.rs");

/// The code blocks of the tutorial, each with the file that was last named before it.
fn blocks() -> Vec<(&'static str, String)> {
    let (mut blocks, mut file) = (Vec::new(), "");
    for (number, part) in TUTORIAL.split("\n```").enumerate() {
        if number % 2 == 1 {
            let (_, code) = part.split_once('\n').unwrap();
            blocks.push((file, format!("{code}\n")));
            continue;
        }
        let words = part.split('`').skip(1).step_by(2);
        file = words.filter(|word| word.ends_with(".rs") || word.ends_with(".toml")).last().unwrap_or(file);
    }
    blocks
}

/// The block of this file that contains `text`.
fn block(file: &str, text: &str) -> String {
    let mut found = blocks().into_iter().filter(|(name, code)| *name == file && code.contains(text));
    let (_, code) =
        found.next().unwrap_or_else(|| panic!("the tutorial has no block for {file} with {text}"));
    code
}

/// A command in the tutorial that begins like this.
fn command(start: &str) -> &'static str {
    let mut lines = TUTORIAL.lines().filter_map(|line| line.strip_prefix("$ "));
    lines
        .find(|line| line.starts_with(start))
        .unwrap_or_else(|| panic!("the tutorial has no command {start}"))
}

/// Makes the crate of the tutorial.
fn counter() -> Crate {
    let counter = Crate::new(command("cargo new").trim_start_matches("cargo new "));
    let manifest = std::fs::read_to_string(counter.path("Cargo.toml")).unwrap();
    counter.write("Cargo.toml", &manifest.replace("[dependencies]\n", &block("Cargo.toml", "raft")));
    for file in ["src/lib.rs", "tests/simulation.rs"] {
        counter.write(file, &block(file, "use "));
    }
    counter
}

/// Writes `src/main.rs` from the block that contains `text`. The ports of the tutorial may be in use.
fn write_main(tutorial: &Crate, text: &str, ports: [u16; 3]) {
    let with_port =
        |main: String, (id, port)| main.replace(&format!("127.0.0.1:700{id}"), &format!("127.0.0.1:{port}"));
    tutorial.write("src/main.rs", &(1..).zip(ports).fold(block("src/main.rs", text), with_port));
}

fn start(tutorial: &Crate, id: usize) -> Process {
    tutorial.spawn(&format!("cargo run --quiet {id}"))
}

/// Three nodes on loopback survive the death of one, which returns later.
fn run_three_nodes(tutorial: &Crate, ports: [u16; 3]) {
    write_main(tutorial, "use ", ports);
    assert!(tutorial.shell("cargo build").0);

    let mut nodes = [1, 2, 3].map(|id| start(tutorial, id));
    for node in &mut nodes {
        assert_eq!(node.line(), "the counter is 0");
    }
    assert_eq!(nodes[0].ask("5"), "5");
    let [first, mut second, mut third] = nodes;
    drop(first);
    assert_eq!(second.ask("6"), "11");
    assert_eq!(third.ask("7"), "18");
    assert_eq!(start(tutorial, 1).line(), "the counter is 18");
}

/// The bug of the tutorial: a field that is not in the snapshot. Uses all commands for a failing run.
fn find_the_forgotten_field(tutorial: &Crate) {
    tutorial.write("src/lib.rs", &block("src/lib.rs", "#[serde(skip)]"));
    let cause = "a field is missing in the snapshot";
    let (seed, replay) =
        tutorial.fails(command("cargo test --test simulation"), &[cause, "#[serde(skip)]", ".html"]);
    let page = tutorial.target.with_file_name("sim-failures").join(format!("{seed}.html"));
    assert!(std::fs::read_to_string(page).unwrap().contains(cause));

    let typed = |start, options: &str| command(start).replace(" 27", &format!(" {seed}{options}"));
    for line in [replay, typed("RAFTKV_SIM='replay 27 --why'", "")] {
        let (passed, text) = tutorial.shell(&line);
        assert!(!passed && text.contains(cause), "{line}");
    }
    // A smaller plan needs many runs.
    let (_, text) = tutorial.shell(&typed("RAFTKV_SIM='shrink 27'", " --runs-max 15"));
    assert!(text.contains("shrunk in") && text.contains(cause));
    let (_, text) = tutorial.shell(&command("RAFTKV_SIM='run --count 1000'").replace("1000", "2"));
    assert!(text.contains("new seeds: --seeds"));

    let corrected = block("src/lib.rs", "#[serde(skip)]").replace("    #[serde(skip)]\n", "");
    tutorial.write("src/lib.rs", &corrected);
    let text = tutorial.passes(command("cargo test --test simulation"));
    // The other two single runs are the harsh one, and the one with an operator.
    assert_eq!(text.matches("\n1 runs: 1 passed").count(), 3, "the plan from `shrink` was not run");
}

/// A correct service with tasks and a far timer passes, and the summary says what its runs have not reached.
fn simulate_tasks(tutorial: &Crate) {
    let manifest = std::fs::read_to_string(tutorial.path("Cargo.toml")).unwrap();
    tutorial.write("Cargo.toml", &format!("{manifest}\n[features]\nmistakes = []\n"));
    tutorial.write("tests/outbox.rs", OUTBOX);
    let text = tutorial.passes("cargo test --test outbox");
    let missed: Vec<_> = text.lines().filter_map(|line| line.strip_prefix("    not reached: ")).collect();
    assert_eq!(missed, ["`Close` never ran", "`Overdraw` never succeeded"]);
    for word in ["warning", "error", "panicked", "wrong", "unknown", "not done", "beyond repair"] {
        assert!(!text.contains(word), "a passing run says: {word}");
    }
}

/// Each test of `planted.rs` fails, and names its cause. The worker of the outbox is wrong only if the feature reaches the simulator.
fn explain_planted_mistakes(tutorial: &Crate) {
    tutorial.write("tests/planted.rs", PLANTED);
    let cargo = "cargo test --features mistakes --test planted";
    let (_, text) = tutorial.shell(&format!("{FIRST_FAILURE} {cargo} -- --test-threads 1"));
    let mistakes: [(&str, &[&str]); _] = [
        ("changed_command", &["must come back as it was", "a command would be refused"]),
        ("changed_response", &["must come back as it was", "a caller gets no response", "Return"]),
        ("changed_state", &["must come back as it was", "the state gets no snapshot", "last"]),
        ("crash", &["the test's final check", "a job was forgotten"]),
        ("late_request", &["the outside service's own check", "it was overtaken"]),
        ("new_year", &["the old year has ended"]),
        ("clock", &["`apply` reads a clock", "Use `context.time()`", "`last_day` of the state is "]),
        ("far_timer", &["a hold was not refunded", "`on_deadline` at ", "`expiries` of the state is "]),
        ("hash_map", &["the state contains a HashMap", "Use BTreeMap"]),
        ("outbox", &["the test's final check", "each payout was sent"]),
        (
            "panic",
            &["`apply` panicked at tests/planted.rs:", "the account is overdrawn", "command:         -13"],
        ),
        ("random_number", &["`apply` uses random numbers", "use `context.random()`"]),
        ("sleeping_task", &["a task on n", "the nightly job has a bug"]),
        ("socket", &["a task on n", "have no sockets, files or threads"]),
        ("thread", &["a task on n", "have no sockets, files or threads"]),
    ];
    for (module, causes) in mistakes {
        let replay = format!("{cargo} {module}::simulation\n");
        let failure = text.split("FAILED ").find(|failure| failure.contains(&replay));
        let failure = failure.unwrap_or_else(|| panic!("the simulation missed the mistake in `{module}`"));
        for cause in causes {
            assert!(failure.contains(cause), "the message for `{module}` does not say: {cause}");
        }
    }
}

/// The second page: simulates a change of the type and its mistakes, and then makes it on the nodes of the first page.
fn change_the_type(tutorial: &Crate, ports: [u16; 3]) {
    tutorial.write("src/lib.rs", &block("src/lib.rs", "use "));
    for start in ["cargo build &&", "mv src/lib.rs"] {
        assert!(tutorial.shell(&command(start).replace("target/", "\"$CARGO_TARGET_DIR\"/")).0);
    }
    let right = block("src/lib.rs", "Previous");
    tutorial.write("src/lib.rs", &right);
    write_main(tutorial, "Command::Set", ports);
    tutorial.write("tests/upgrade.rs", &block("tests/upgrade.rs", "upgrade_test!"));
    tutorial.passes(command("cargo test --test upgrade"));

    let declaration = &right[right.find("    const VERSION").unwrap()..right.find("    fn apply").unwrap()];
    for (part, wrong, causes) in [
        (
            "self.value += add",
            "self.value += add.abs()",
            ["an old command has another effect now", "`value` differs"],
        ),
        (
            "Self { value: old.value, peak: old.value }",
            "Self::default()",
            ["a field is lost", "ignores `value`"],
        ),
        (declaration, "", ["the old snapshot does not load", "missing field `peak`"]),
    ] {
        assert!(right.contains(part) && causes.iter().chain([&wrong]).all(|text| TUTORIAL.contains(text)));
        tutorial.write("src/lib.rs", &right.replace(part, wrong));
        tutorial.fails(&format!("{FIRST_FAILURE} cargo test --test upgrade"), &causes);
    }
    tutorial.write("src/lib.rs", &right);
    assert!(tutorial.shell("cargo build").0);

    let mut nodes = Vec::from([1, 2, 3].map(|id| tutorial.spawn(&format!("./counter-v1 {id}"))));
    nodes.iter_mut().for_each(|node| assert_eq!(node.line(), "the counter is 18"));
    for id in 1..=3 {
        nodes.remove(0);
        nodes.push(start(tutorial, id));
        assert_eq!(nodes[2].line(), format!("the counter is {0}, and its peak {0}", 17 + id));
        if id < 3 {
            assert_eq!(nodes[2].ask("1"), (18 + id).to_string());
            let refused = nodes[2].ask("=0");
            assert!(refused.starts_with("not done") && TUTORIAL.contains(&refused[..50]), "{refused}");
        }
    }
    assert!((0..10_000).any(|_| nodes[2].ask("=0") == "0"), "the cluster does not switch");
    nodes.remove(0);
    assert_eq!(start(tutorial, 1).line(), "the counter is 0, and its peak 20");
}

#[test]
fn the_tutorial_works_and_mistakes_are_explained() {
    let (tutorial, ports) = (counter(), [(); 3].map(|()| testkit::ports::free_port()));
    run_three_nodes(&tutorial, ports);

    tutorial.passes(command("cargo test"));

    find_the_forgotten_field(&tutorial);

    tutorial.write("tests/register.rs", &block("tests/register.rs", "an update was lost"));
    let causes = ["an update was lost", "The client chose this command when it had read"];
    let (_, replay) = tutorial.fails(&format!("{FIRST_FAILURE} cargo test --test register"), &causes);
    assert!(replay.ends_with("cargo test --test register"), "{replay}");

    simulate_tasks(&tutorial);
    explain_planted_mistakes(&tutorial);

    change_the_type(&tutorial, ports);
}

/// The other tests make only a few runs, with a simulator that is not optimised.
#[test]
#[ignore = "full tier"]
fn the_tutorial_passes_all_runs_that_a_reader_gets() {
    let (passed, text) = counter().shell("env -u RAFTKV_SIM_SEEDS cargo test --test simulation");
    assert!(passed && text.contains("100 runs: 100 passed, 0 failed"));
}
