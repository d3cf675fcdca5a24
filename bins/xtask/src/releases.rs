//! Unpacks and builds earlier releases from the git history, and tries the packages of this one.
//!
//! They share `target/` with the checkout, to reuse its compiled dependencies. So the versions of their packages must differ
//! from the checkout's. What is built from a release stays in `target/released`.

#[path = "../../../raft/testkit/src/releases.rs"]
#[allow(unreachable_pub, reason = "the tests use the same table")]
pub(crate) mod table;

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use crate::shell::{Result, Run, between, command, fresh_dir, root};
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
            if *self == table::NEWEST {
                share_dependencies(&part)?;
            }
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

/// Gives a release the checkout's versions of its dependencies, as far as they are compatible. With its own lock file, one update of
/// `libc` or `serde` would make CI compile all of them a second time. The older releases keep theirs, so the full tier and the
/// stored data of all releases still show if an update changes a format.
fn share_dependencies(release: &Path) -> Result {
    let path = release.join("Cargo.lock");
    fs::write(&path, merge_locks(&fs::read_to_string("Cargo.lock")?, &fs::read_to_string(&path)?))?;
    // The checkout has the default features of `serde_core`. Without them, tokio and gRPC would be compiled a second time too.
    // The release is built with `--workspace`, so any of its packages can ask for them.
    command("cargo add --quiet --package xtask serde_core@1").current_dir(release).run()?;
    // This adds the release's own packages, and keeps all versions.
    command("cargo update --quiet --workspace").current_dir(release).run()
}

/// The lock file `own`, with the dependencies of `other` that it lacks.
fn merge_locks(own: &str, other: &str) -> String {
    const PACKAGE: &str = "[[package]]\n";
    let present: BTreeSet<_> = own.split(PACKAGE).filter_map(compatible_range).collect();
    let mut merged = own.to_owned();
    for package in other.split(PACKAGE) {
        if package.contains("\nsource = ")
            && compatible_range(package).is_some_and(|it| !present.contains(&it))
        {
            merged += &format!("\n{PACKAGE}{package}");
        }
    }
    merged
}

/// The name of a locked package, and its version up to the first number that is not 0. Cargo takes one version of each such range.
fn compatible_range(package: &str) -> Option<(&str, &str)> {
    let version = between(package, "version = \"", '"')?;
    let zeros = version.len() - version.trim_start_matches(['0', '.']).len();
    let end = version[zeros..].find('.').map_or(version.len(), |length| zeros + length);
    Some((between(package, "name = \"", '"')?, &version[..end]))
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_release_keeps_only_the_versions_that_the_checkout_cannot_replace() {
        let lock = |versions: &[&str]| -> String {
            let package =
                |version| format!("[[package]]\nname = \"a\"\nversion = \"{version}\"\nsource = \"x\"\n");
            versions.iter().map(package).collect()
        };
        let merged = merge_locks(&lock(&["0.10.3", "1.2.0"]), &lock(&["0.9.1", "0.10.0", "1.1.3", "10.0.0"]));
        let versions: Vec<_> = merged.lines().filter_map(|line| between(line, "version = \"", '"')).collect();
        assert_eq!(versions, ["0.10.3", "1.2.0", "0.9.1", "10.0.0"]);
    }
}
