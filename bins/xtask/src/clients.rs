//! Tests with etcd's own code: its clients (`bins/tests/clients`), its end-to-end tests (`bins/tests/etcd-e2e`) and
//! its robustness suite (`bins/tests/robustness`), which also has the move from a real etcd.
//!
//! `RAFTKV` names another program to test than the checkout's.

use std::ops::Range;
use std::path::PathBuf;

use crate::shell::{self, Result, Run, fresh_dir, program, root};
use crate::tier::Tier;
use crate::tools::{self, go};

/// These rounds have each fault, both kinds of cluster and of threads, and one has TLS and users.
const ROUNDS_IN_CI: Range<usize> = 0..2;
const FURTHER_ROUNDS: Range<usize> = 2..8;
/// How often a round is tried while it stays undecided.
const ATTEMPTS_MAX: usize = 3;

/// A few tests of each of the three end-to-end suites.
const E2E_IN_CI: &str = "^Test(KVPut|LeaseGrantRevoke|CtlV3Lock|CtlV3Snapshot|CurlV3KVBasicOperation)$";

// The exit codes of the harness.
const PASSED: i32 = 0;
const FAILED: i32 = 1;
const UNDECIDED: i32 = 3;

/// Ways to spoil a history, and the failures that they must cause.
const DOCTORS: [(&str, &str); 3] =
    [("read", "FAIL: linearization"), ("event", "FAIL: watch"), ("expiry", " early, at revision ")];

fn raftkv() -> Result<PathBuf> {
    std::env::var_os("RAFTKV").map_or_else(shell::raftkv, |path| Ok(std::fs::canonicalize(path)?))
}

pub(crate) fn lint_and_build() -> Result {
    let unformatted = go("gofmt -l bins/tests")?.read()?;
    if !unformatted.is_empty() {
        return Err(format!("run `gofmt -w` on:\n{unformatted}").into());
    }
    go("go -C bins/tests/clients/go vet ./... go.etcd.io/etcd/server/v3/embed")?.run()?;
    go("go -C bins/tests/robustness vet ./...")?.run()?;
    go("go -C bins/tests/robustness test -vet off ./takeover")?.run()?;
    // The steps with real timeouts then find everything in Go's cache.
    go("go -C bins/tests/clients/go test -vet off -c -o /dev/null k8s.io/apiserver/pkg/storage/etcd3")?
        .run()?;
    go("bins/tests/etcd-e2e/build target/etcd-e2e")?.run()
}

pub(crate) fn suites(names: &[String]) -> Result {
    let mut suites = go("bash bins/tests/clients/run")?;
    if names.is_empty() {
        tools::maven()?;
        suites.args(["go", "python", "java", "kubernetes_short"]);
    }
    suites.args(names).env("RAFTKV", raftkv()?).run()
}

/// Fails if a result differs from `bins/tests/etcd-e2e/expected-failures`.
pub(crate) fn etcd_e2e(arguments: &[String]) -> Result {
    tools::iproute()?;
    let mut run = go("bash bins/tests/etcd-e2e/run")?;
    if arguments.is_empty() {
        run.args(["all", E2E_IN_CI]);
    }
    run.args(arguments).env("RAFTKV", raftkv()?).run()
}

/// Follows `docs/operating/move-from-etcd.md` with a unit, a manifest and `raftkv migrate`, and runs a few seeds of the
/// differential test. CI takes etcd 3.4, which needs no build. With `full`, etcd 3.7 follows, a release build moves 1 GB, and
/// each etcd gets 100 seeds.
pub(crate) fn takeover(arguments: &[String]) -> Result {
    let (dir, programs) = (fresh_dir("target/takeover")?, root().join("target/takeover-programs"));
    std::fs::create_dir_all(&programs)?;
    go("go -C bins/tests/robustness build -o")?
        .arg(&programs)
        .args(["./takeover", "./differential"])
        .run()?;
    let (old, new) = (tools::etcd()?.join("etcd"), root().join("target/etcd/etcd"));
    let mut runs = vec![
        ("takeover", &old, "-migrate"),
        ("takeover", &old, "-setup=systemd -users -cuts=0"),
        ("takeover", &old, "-setup=kubeadm"),
        // Together, these seeds have each way to move. `-list` shows what they draw.
        ("differential", &old, "-self-test -seed=12,24,28,35,41,66,89,110,131,185"),
    ];
    let mut raftkv = raftkv()?;
    match arguments {
        [] => {}
        [full] if full == "full" => {
            // This etcd is measured, so it gets Go's usual optimisations.
            go("bins/performance/build-etcd")?.env_remove("GOFLAGS").run()?;
            if std::env::var_os("RAFTKV").is_none() {
                shell::command("cargo build --locked --release -p raftkv").run()?;
                raftkv = root().join("target/release/raftkv");
            }
            runs.extend([
                ("takeover", &new, "-migrate"),
                ("takeover", &new, "-setup=systemd -users"),
                ("takeover", &new, "-megabytes=1000 -cuts=10 -write-gap=5ms -burst=32"),
                ("differential", &old, "-seed=1 -count=100"),
                ("differential", &new, "-seed=101 -count=100"),
            ]);
        }
        _ => return Err("the only argument is `full`".into()),
    }
    for (name, etcd, flags) in runs {
        let harness = programs.join(name);
        let mut run = program(&harness);
        run.path_from(&tools::kubernetes()?).env("TMPDIR", &dir);
        run.arg("-raftkv").arg(&raftkv).arg("-etcd").arg(etcd).args(flags.split(' ')).run()?;
    }
    Ok(std::fs::remove_dir_all(dir)?)
}

/// The flags of a round. The lists have different lengths, so that their values meet in ever new combinations.
fn round(number: usize) -> String {
    let pick = |values: &[&'static str]| values[number % values.len()];
    let faults = pick(&[
        "kill,partition,replace,transfer,term",
        "wipe,killall,freeze,storm,wipestorm",
        "term,replace,partition,killall",
        "wipestorm,kill,transfer,freeze",
    ]);
    format!(
        "-faults={faults} -secure={} -traffic={} -values={} -threads={} -compact={}",
        pick(&["false", "true", "true", "false", "true", "false", "false", "true"]),
        pick(&["leases", "kubernetes", "put", "churn", "delete"]),
        pick(&["mixed", "large", "small"]),
        pick(&["4", "0", "4", "4", "4", "4", "0", "4", "4", "0", "4"]),
        pick(&["200ms", "2s", "200ms", "200ms", "0", "2s", "200ms"]),
    )
}

/// Without arguments, runs the rounds of CI, and shows that the checks can fail. `PORT` is the first of 30 ports.
pub(crate) fn robustness(arguments: &[String]) -> Result {
    let rounds = match (arguments.first(), Tier::of_this_task()) {
        (Some(count), _) => 0..count.parse().map_err(|_| "ROUNDS come first")?,
        (None, Tier::Full) => FURTHER_ROUNDS,
        (None, _) => ROUNDS_IN_CI,
    };
    let (dir, raftkv) = (fresh_dir("target/robustness")?, raftkv()?);
    let harness = root().join("target/robustness-harness");
    go("go -C bins/tests/robustness build -o")?.arg(&harness).run()?;
    let port = std::env::var("PORT").unwrap_or("21000".to_owned());
    let play = |flags: &str| {
        let mut harness = program(&harness);
        harness.args(["-port", &port, "-raftkv"]).arg(&raftkv).env("TMPDIR", &dir);
        harness.args(flags.split(' ')).args(arguments.iter().skip(1));
        decide(|| harness.attempt())
    };
    for number in rounds {
        if play(&round(number))?.0 != Some(PASSED) {
            return Err(format!("round {number} has failed").into());
        }
    }
    if arguments.is_empty() && Tier::of_this_task() == Tier::Ci {
        for (doctor, failure) in DOCTORS {
            let (code, verdict) = play(&format!("-faults=transfer -doctor={doctor}"))?;
            if code != Some(FAILED) || !verdict.contains(failure) {
                return Err(format!("`-doctor={doctor}` must fail with {failure:?}").into());
            }
            println!("this round had to fail");
        }
    }
    Ok(std::fs::remove_dir_all(dir)?)
}

/// Repeats a round until it has a verdict. An undecided round proves nothing either way.
fn decide(mut play: impl FnMut() -> Result<(Option<i32>, String)>) -> Result<(Option<i32>, String)> {
    for _ in 0..ATTEMPTS_MAX {
        let (code, verdict) = play()?;
        print!("{verdict}");
        if code != Some(UNDECIDED) {
            return Ok((code, verdict));
        }
    }
    Err(format!("a round was undecided {ATTEMPTS_MAX} times").into())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn decided(codes: &[i32]) -> Option<i32> {
        let mut codes = codes.iter();
        decide(|| Ok((codes.next().copied(), String::new()))).ok()?.0
    }

    #[test]
    fn only_an_undecided_round_is_repeated_and_it_is_never_a_pass() {
        assert_eq!(decided(&[UNDECIDED, UNDECIDED, PASSED]), Some(PASSED));
        assert_eq!(decided(&[UNDECIDED, FAILED, PASSED]), Some(FAILED));
        assert_eq!(decided(&[UNDECIDED, UNDECIDED, UNDECIDED, PASSED]), None);
    }
}
