//! Unpacks and builds earlier releases from the git history, and tries the packages of this one.
//!
//! They share `target/` with the checkout, to reuse its compiled dependencies. So the versions of their packages must differ
//! from the checkout's. What is built from a release stays in `target/released`.

#[path = "../../../raft/testkit/src/releases.rs"]
#[allow(unreachable_pub, reason = "the tests use the same table")]
pub(crate) mod table;

use std::fs;
use std::path::PathBuf;

use crate::shell::{Result, Run, command, fresh_dir, root};
use crate::tier::Tier;
use crate::tools;
pub(crate) use table::Release;

/// CI takes the newest release, and the full tier the older ones from 0.1.0 on.
pub(crate) fn of_this_tier() -> &'static [Release] {
    let [_early, older @ .., _newest] = &table::ALL;
    if Tier::of_this_task() == Tier::Full { older } else { &[table::NEWEST] }
}

pub(crate) fn released(name: &str) -> PathBuf {
    root().join("target/released").join(name)
}

impl Release {
    /// Unpacks the source, unless it is there.
    pub(crate) fn source(&self) -> Result<PathBuf> {
        let (commit, source) = (self.commit, released(self.commit));
        if !source.exists() {
            let part = fresh_dir(source.with_extension("part"))?;
            let archive = part.with_extension("tar");
            let archived = command("git archive --output").arg(&archive).arg(commit).run();
            archived.map_err(|_| format!("commit {commit} is missing; run: git fetch --unshallow"))?;
            command("tar -xf").arg(&archive).current_dir(&part).run()?;
            fs::remove_file(archive)?;
            // With other profiles than the checkout's, the dependencies would be compiled again.
            let manifest = fs::read_to_string(part.join("Cargo.toml"))?;
            let own = fs::read_to_string("Cargo.toml")?;
            let profiles = |text: &str| text.find("\n[profile.dev]").ok_or("a manifest has no [profile.dev]");
            fs::write(
                part.join("Cargo.toml"),
                [&manifest[..profiles(&manifest)?], &own[profiles(&own)?..]].concat(),
            )?;
            fs::rename(part, &source)?;
        }
        Ok(source)
    }

    fn program(&self) -> PathBuf {
        released(&format!("raftkv-{}", self.commit))
    }

    fn build(&self) -> Result {
        let program = self.program();
        if !program.exists() {
            // With these targets, the dependencies have the same features as for the checkout's tests.
            let mut build = command(match *self {
                table::V0_1 | table::V0_2 => "cargo test --locked --no-run --test local",
                _ => "cargo build --locked --workspace --bin raftkv",
            });
            build.arg("--target-dir").arg(root().join("target")).current_dir(self.source()?);
            build.env("RAFTKV_COMMIT", self.commit).env("CARGO_INCREMENTAL", "0").run()?;
            fs::rename("target/debug/raftkv", program)?;
        }
        Ok(())
    }
}

pub(crate) fn unpack() -> Result {
    table::ALL[1..].iter().try_for_each(|release| release.source().map(drop))
}

pub(crate) fn build() -> Result {
    // Later steps that run side by side need the sources, even if the programs come from a cache.
    unpack()?;
    of_this_tier().iter().try_for_each(Release::build)
}

/// The script lists the ways to install. The Debian package upgrades a member of the newest release.
pub(crate) fn try_packages(ways: &[String]) -> Result {
    tools::packaging()?;
    table::NEWEST.build()?;
    command("bins/packaging/test").args(ways).env("EARLIER_RAFTKV", table::NEWEST.program()).run()
}
