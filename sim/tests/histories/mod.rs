//! Small histories, each named after the behaviour that it shows, and the verdicts of `raftkv-sim check`.
//!
//! The files in `testdata/histories/not_linearizable` are next to their expected counterexamples. After an intended
//! change, update those with `RAFTKV_UPDATE=1 cargo test -p raftkv-sim --test parts histories::`.

mod brute_force;
mod format;
mod generate;
mod recorder;
mod witness;

use std::fs;
use std::io::{BufReader, Write};
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};

use raftkv_sim::checker::{self, Verdict};
use raftkv_sim::history::History;

const STEPS_MAX: u64 = 1_000_000;

fn histories(kind: &str) -> Vec<PathBuf> {
    let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("testdata/histories").join(kind);
    let mut files: Vec<PathBuf> =
        fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path()).collect();
    files.retain(|file| file.extension().is_some_and(|extension| extension == "jsonl"));
    files.sort();
    assert!(!files.is_empty());
    files
}

fn read(file: &Path) -> History {
    History::read(BufReader::new(fs::File::open(file).unwrap()))
        .unwrap_or_else(|error| panic!("{}: {error}", file.display()))
}

#[test]
fn linearizable_histories_pass() {
    for file in histories("linearizable") {
        let verdict = checker::check(&read(&file), STEPS_MAX);
        assert!(matches!(verdict, Verdict::Linearizable), "{}: {verdict:?}", file.display());
    }
}

#[test]
fn other_histories_fail_with_the_expected_counterexample() {
    for file in histories("not_linearizable") {
        let Verdict::NotLinearizable(counterexample) = checker::check(&read(&file), STEPS_MAX) else {
            panic!("{}: passes", file.display());
        };
        let expected_file = file.with_extension("txt");
        let found = counterexample.text;
        if std::env::var_os("RAFTKV_UPDATE").is_some() {
            fs::write(&expected_file, &found).unwrap();
        }
        let expected = fs::read_to_string(&expected_file).unwrap_or_default();
        assert_eq!(found, expected, "{}", expected_file.display());
    }
}

#[test]
fn histories_survive_reading_and_writing() {
    for file in histories("linearizable").into_iter().chain(histories("not_linearizable")) {
        let mut written = Vec::new();
        read(&file).write(&mut written).unwrap();
        let mut again = Vec::new();
        History::read(&written[..]).unwrap().write(&mut again).unwrap();
        assert_eq!(written, again, "{}", file.display());
        let lines = |bytes: &[u8]| -> Vec<serde_json::Value> {
            serde_json::Deserializer::from_slice(bytes).into_iter().map(Result::unwrap).collect()
        };
        assert_eq!(lines(&written), lines(&fs::read(&file).unwrap()), "{}", file.display());
    }
}

fn check(arguments: &[&str], input: &str) -> Output {
    let mut child = Command::new(env!("CARGO_BIN_EXE_raftkv-sim"))
        .arg("check")
        .args(arguments)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    // A command that does not read its input may have ended already.
    let _ = child.stdin.take().unwrap().write_all(input.as_bytes());
    child.wait_with_output().unwrap()
}

fn golden(kind: &str, name: &str) -> String {
    let file = Path::new(env!("CARGO_MANIFEST_DIR")).join("testdata/histories").join(kind).join(name);
    file.to_str().unwrap().to_owned()
}

#[test]
fn the_exit_code_is_that_of_the_worst_file() {
    let good = golden("linearizable", "empty.jsonl");
    let bad = golden("not_linearizable", "stale_read.jsonl");
    let missing = golden("linearizable", "no_such_file.jsonl");
    let code = |arguments: &[&str]| check(arguments, "").status.code().unwrap();
    assert_eq!(code(&[&good]), 0);
    assert_eq!(code(&[&good, &bad]), 1);
    assert_eq!(code(&[&bad, &missing, &good]), 2);
    // Without any steps, nothing can be decided, and an undecided file does not pass.
    assert_eq!(code(&[&bad, "--steps", "0"]), 3);
    assert_eq!(code(&[&bad, &missing, "--steps", "0"]), 2);
    assert_eq!(code(&[]), 2);
}

#[test]
fn errors_name_the_file_the_line_and_the_problem() {
    let fine = r#"{"process":1,"type":"invoke","f":"get","key":"x"}"#;
    let output = check(&["-"], &format!("{fine}\n\n{{\"process\":1,\"type\":\"done\"}}\n"));
    assert_eq!(output.status.code(), Some(2));
    let error = String::from_utf8(output.stderr).unwrap();
    assert!(error.starts_with("-: line 3: \"type\" must be invoke"), "{error}");
    assert!(output.stdout.is_empty());
}
