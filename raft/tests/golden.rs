//! Runs the scripts in `testdata/`. Each one describes a behaviour of the core and shows it.
//!
//! A script is a list of blocks. A block consists of comments, commands, a line `---`, and the expected output.
//! `Script::run` documents the commands. The test fails if the output differs. `RAFTKV_UPDATE=1 cargo test -p
//! raftkv-raft --test consensus golden::` updates the expected output. Review the changes before you commit them.
//! `RAFTKV_SCRIPT=election/check_quorum.txt` runs only that script.

mod script;
mod show;

use std::fs;
use std::path::{Path, PathBuf};

use script::Script;

/// Runs the commands of one file. Returns the file with the actual output.
fn run(text: &str) -> String {
    let mut script = Script::default();
    let mut actual = String::new();
    let mut lines = text.lines().peekable();
    while lines.peek().is_some() {
        let mut output = String::new();
        let mut is_block = false;
        for line in lines.by_ref() {
            if line == "---" {
                is_block = true;
                break;
            }
            actual += line;
            actual += "\n";
            let command = line.split('#').next().unwrap_or_default().trim();
            if !command.is_empty() {
                output += &script.run(command);
            }
        }
        if !is_block {
            assert!(output.is_empty(), "the last block has no `---`");
            break;
        }
        // Skip the expected output, which ends with an empty line.
        for line in lines.by_ref() {
            if line.is_empty() {
                break;
            }
        }
        actual += "---\n";
        actual += if output.is_empty() { "nothing\n" } else { &output };
        actual += "\n";
    }
    format!("{}\n", actual.trim_end())
}

/// All files below `dir` with this extension.
fn files(dir: &Path, extension: &str) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for entry in fs::read_dir(dir).expect("the directory can be read") {
        let path = entry.expect("the directory can be read").path();
        if path.is_dir() {
            found.extend(files(&path, extension));
        } else if path.extension().is_some_and(|found| found == extension) {
            found.push(path);
        }
    }
    found.sort();
    found
}

#[test]
fn the_output_of_each_script_is_as_expected() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("testdata");
    let is_update = std::env::var_os("RAFTKV_UPDATE").is_some();
    let mut scripts = match std::env::var_os("RAFTKV_SCRIPT") {
        Some(script) => vec![root.join(script)],
        None => files(&root, "txt"),
    };
    scripts.retain(|path| !path.starts_with(root.join("formats")));
    let mut wrong = Vec::new();
    for path in scripts {
        let name = path.strip_prefix(&root).unwrap_or(&path).display().to_string();
        println!("{name}");
        let expected = fs::read_to_string(&path).expect("a script can be read");
        let actual = run(&expected);
        if expected == actual {
            continue;
        }
        if is_update {
            fs::write(&path, actual).expect("a script can be written");
            continue;
        }
        let at =
            expected.lines().zip(actual.lines()).take_while(|(expected, actual)| expected == actual).count();
        let line = |text: &str| text.lines().nth(at).unwrap_or("(the end)").to_owned();
        wrong.push(format!("{name}:{}: expected `{}`, but got `{}`", at + 1, line(&expected), line(&actual)));
    }
    assert!(wrong.is_empty(), "the output has changed (RAFTKV_UPDATE=1 updates it):\n{}", wrong.join("\n"));
}

/// The comments of the core cite scripts. All of them must exist.
#[test]
fn cited_scripts_exist() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let mut named = 0;
    for entry in fs::read_dir(root.join("src/core")).expect("the core can be read") {
        let path = entry.expect("the core can be read").path();
        if path.is_dir() {
            continue;
        }
        let source = fs::read_to_string(&path).expect("source can be read");
        for (at, _) in source.match_indices("testdata/") {
            let script =
                source[at..].split(|c: char| c == '`' || c.is_whitespace()).next().unwrap_or_default();
            assert!(root.join(script).exists(), "{} cites {script}, which does not exist", path.display());
            named += 1;
        }
    }
    assert!(named > 5, "only {named} scripts are cited");
}
