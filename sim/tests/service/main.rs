//! A service outside of this repository (`crate/`) changes its type, in the simulator and on real processes, and runs for long.
//! `cargo xtask library` runs this, because it needs builds of its own and the source of the releases.
#![cfg(not(madsim))]
#![allow(clippy::disallowed_methods, reason = "real processes take real time")]

mod bank;
mod healing;
#[path = "../tutorial/outside.rs"]
mod outside;
mod released;

use std::path::Path;
use std::process::Command;
use std::thread::sleep;
use std::time::{Duration, Instant};

use outside::{Crate, Process};

/// Twice the 32 MiB between two snapshots, plus 64 MiB (docs/reference/library.md).
const LOG_BYTES_MAX: u64 = 128 << 20;

/// The program that uses release 0.1.0 of the library. The workspace builds the others (`programs/`).
const ON_0_1: &str = "ledger_0";

fn ledger() -> Crate {
    copy_of("crate", "ledger")
}

/// Makes a crate from the files in a folder beside this one.
fn copy_of(folder: &str, name: &'static str) -> Crate {
    let copy = Crate::new(name);
    for file in
        std::fs::read_dir(Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/service").join(folder)).unwrap()
    {
        let file = file.unwrap();
        let name = file.file_name().into_string().unwrap();
        copy.write(name.trim_end_matches(".in"), &std::fs::read_to_string(file.path()).unwrap());
    }
    copy
}

/// Builds the programs of the workspace, in one command so that they share their dependencies.
fn build_programs() {
    testkit::count("cargo commands of outside crates", 1);
    let arguments = ["build", "--locked", "-p", "raftkv-ledger", "-p", "raftkv-bank"];
    assert!(Command::new("cargo").args(arguments).status().unwrap().success());
}

/// Three members, and how many of their calls have succeeded.
struct Cluster {
    members: Vec<Process>,
    ledger: Crate,
    addresses: String,
    done: u64,
}

impl Cluster {
    fn start(program: &str, has_tls: bool) -> Self {
        let ledger = ledger();
        build_programs();
        if program == ON_0_1 {
            assert!(ledger.shell("cargo build --features released").0);
        }
        if has_tls {
            write_certificates(&ledger);
        }
        let addresses = [(); 3].map(|()| format!("127.0.0.1:{}", testkit::ports::free_port())).join(" ");
        let mut this = Self { members: Vec::new(), ledger, addresses, done: 0 };
        this.members = (0..3).map(|at| this.spawn(program, at)).collect();
        this.members.iter_mut().for_each(|member| assert_eq!(member.line(), "0"));
        this
    }

    fn spawn(&self, program: &str, at: usize) -> Process {
        let dir = if program == ON_0_1 { "$CARGO_TARGET_DIR/debug" } else { "$CARGO_TARGET_DIR/../debug" };
        self.ledger.spawn(&format!("\"{dir}/{program}\" {} {}", at + 1, self.addresses))
    }

    fn load(&mut self, at: usize) {
        assert_eq!(self.members[at].ask("load 1000000000 4"), "started");
    }

    /// Ends the load of a member. None of its calls may have failed.
    fn pause(&mut self, at: usize) {
        let done = self.members[at].ask("pause");
        self.done += done.parse::<u64>().ok().filter(|done| *done > 0).unwrap_or_else(|| panic!("{done}"));
    }

    /// Restarts a member with a program, while the others have load.
    fn restart(&mut self, at: usize, program: &str) {
        sleep(Duration::from_secs(1));
        self.pause(at);
        assert_eq!(self.members[at].ask("stop"), "shut down");
        self.members[at] = self.spawn(program, at);
        let first = self.members[at].line();
        assert!(first.parse::<u64>().is_ok(), "{first}");
        self.load(at);
    }

    /// Takes all members to version 2, one at a time. Member 2 goes back once.
    fn upgrade(&mut self, old: &str) {
        (0..3).for_each(|at| self.load(at));
        for (at, program) in [(0, "ledger_2"), (1, "ledger_2"), (1, old), (2, "ledger_2")] {
            self.restart(at, program);
            let refused = self.members[0].ask("fee");
            assert!(refused.starts_with("not done: the cluster is still at version 1"), "{refused}");
        }
        self.restart(1, "ledger_2");
        let deadline = Instant::now() + Duration::from_secs(30);
        while self.members[0].ask("fee") != "done" {
            assert!(Instant::now() < deadline, "the cluster does not switch");
            sleep(Duration::from_millis(50));
        }
        self.done += 1;
        sleep(Duration::from_secs(1));
        (0..3).for_each(|at| self.pause(at));
        self.assert_total();
        println!("{} calls during the upgrade, none failed", self.done);
    }

    /// Every member has applied each call once.
    fn assert_total(&mut self) {
        for member in &mut self.members {
            assert_eq!(member.ask("read"), self.done.to_string());
        }
    }

    fn log_bytes(&self, at: usize) -> u64 {
        let files = std::fs::read_dir(self.ledger.path(&format!("data/{}/logs", at + 1))).unwrap();
        files.filter_map(|file| Some(file.ok()?.metadata().ok()?.len())).sum()
    }
}

fn write_certificates(ledger: &Crate) {
    let [ca_key, key] = [(); 2].map(|()| rcgen::KeyPair::generate().unwrap());
    let mut ca = rcgen::CertificateParams::default();
    ca.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
    ledger.write("ca.pem", &ca.self_signed(&ca_key).unwrap().pem());
    let member = rcgen::CertificateParams::new(["127.0.0.1".to_owned()]).unwrap();
    ledger.write("member.pem", &member.signed_by(&key, &rcgen::Issuer::new(ca, ca_key)).unwrap().pem());
    ledger.write("member.key", &key.serialize_pem());
}

#[test]
fn three_processes_with_tls_are_upgraded_under_load() {
    let mut cluster = Cluster::start("ledger_1", true);
    cluster.upgrade("ledger_1");
    assert_eq!(cluster.members[2].ask("stop"), "shut down");
    let refused = cluster.spawn("ledger_1", 2).line();
    assert!(refused.contains("cannot go back"), "{refused}");

    let recover =
        format!("env RECOVER_WITHOUT_TLS=1 \"$CARGO_TARGET_DIR/../debug/ledger_2\" 3 {}", cluster.addresses);
    let refused = cluster.ledger.spawn(&recover).line();
    assert!(refused.contains("the recovery is refused"), "two members with TLS still work: {refused}");
}

#[test]
#[ignore = "full tier"]
fn a_cluster_of_0_1_is_upgraded_under_load() {
    Cluster::start(ON_0_1, false).upgrade(ON_0_1);
}

#[test]
#[ignore = "full tier"]
fn a_million_commands_leave_a_bounded_log() {
    let mut cluster = Cluster::start("ledger_1", false);
    let (began, mut largest) = (Instant::now(), 0);
    while cluster.done < 1_000_000 {
        assert_eq!(cluster.members[0].ask("load 10000 500"), "started");
        assert_eq!(cluster.members[0].ask("wait"), "10000");
        cluster.done += 10_000;
        largest = (0..3).map(|at| cluster.log_bytes(at)).fold(largest, u64::max);
        if cluster.done.is_multiple_of(100_000) {
            println!(
                "{} commands in {:.0?}; the largest log had {} MiB",
                cluster.done,
                began.elapsed(),
                largest >> 20
            );
        }
        assert!(largest <= LOG_BYTES_MAX, "a log has {largest} bytes");
    }
    cluster.assert_total();
    cluster.members.clear();
    let began = Instant::now();
    assert_eq!(cluster.spawn("ledger_1", 0).line(), "1000000");
    println!("a start after a kill took {:.1?}", began.elapsed());
}

#[test]
fn the_simulation_names_each_mistake() {
    let ledger = ledger();
    ledger.passes("cargo test");
    let right = include_str!("crate/v2.rs");
    let renamed = include_str!("crate/v1.rs").replace("balances", "totals").replace("//!", "//");
    for (wrong, causes) in [
        (
            right.replace("amount - fee", "amount.abs() - fee"),
            ["an old command has another effect now", "`balances."],
        ),
        (right.replace("old.last_note", "String::new()"), ["a field is lost", "ignores `last_note`"]),
        (
            right
                .replace("use super::v1;", &format!("mod v1 {{ {renamed} }}"))
                .replace("old.balances", "old.totals"),
            ["the old snapshot does not load", "missing field `totals`"],
        ),
    ] {
        ledger.write("v2.rs", &wrong);
        ledger.fails(
            "RAFTKV_SIM='run --seeds 0..100 --failures-max 1 --jobs 1 --no-pages' cargo test",
            &causes,
        );
    }
    bank::a_lost_payout_is_found(&ledger);
}
