//! Checks against earlier releases, which are built from the git history.
//!
//! They share `target/` with the checkout, to reuse its compiled dependencies. So the versions of their packages must differ
//! from the checkout's. What is built from a release stays in `target/released`.

use std::fs;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use crate::shell::{Result, Run, command, fresh_dir, root};
use crate::tools;

struct Release {
    version: &'static str,
    commit: &'static str,
}

const RELEASES: [Release; 2] =
    [Release { version: "0.1.0", commit: "38be29ae" }, Release { version: "0.2.0", commit: "3d5380fa" }];

/// JSON output is unstable. Only rustdoc gets the variable, because build scripts that see it rebuild the dependencies.
const RUSTDOC: &str = "#!/bin/sh\n\
    RUSTC_BOOTSTRAP=1 exec rustdoc \"$@\" -Z unstable-options --output-format json --cap-lints allow\n";

fn released(name: &str) -> PathBuf {
    root().join("target/released").join(name)
}

impl Release {
    /// Unpacks the source, unless it is there.
    fn source(&self) -> Result<PathBuf> {
        let (commit, source) = (self.commit, released(self.commit));
        if !source.exists() {
            let part = fresh_dir(source.with_extension("part"))?;
            let archive = part.with_extension("tar");
            let archived = command("git archive --output").arg(&archive).arg(commit).run();
            archived.map_err(|_| format!("commit {commit} is missing; run: git fetch --unshallow"))?;
            command("tar -xf").arg(&archive).current_dir(&part).run()?;
            fs::remove_file(archive)?;
            fs::rename(part, &source)?;
        }
        Ok(source)
    }

    fn build(&self) -> Result {
        let program = released(&format!("raftkv-{}", self.commit));
        if !program.exists() {
            // With the tests, the dependencies have the same features as for the checkout's tests.
            let mut build =
                command("cargo test --locked --no-run --test local --config profile.dev.debug=false");
            // The checkout optimises crc32fast. With another setting, sled would be compiled again.
            build.args(["--config", "profile.dev.package.crc32fast.opt-level=2"]);
            build.arg("--target-dir").arg(root().join("target")).current_dir(self.source()?);
            build.env("RAFTKV_COMMIT", self.commit).env("CARGO_INCREMENTAL", "0").run()?;
            fs::rename("target/debug/raftkv", program)?;
        }
        Ok(())
    }
}

pub(crate) fn unpack() -> Result {
    RELEASES.iter().try_for_each(|release| release.source().map(drop))
}

pub(crate) fn build() -> Result {
    // Later steps that run side by side need the sources, even if the programs come from a cache.
    unpack()?;
    RELEASES.iter().try_for_each(Release::build)
}

pub(crate) fn upgrade(filter: &[String]) -> Result {
    build()?;
    let mut test = command("cargo test --locked --test rolling_upgrade -- --test-threads 1 --nocapture");
    test.args(filter).env("RAFTKV_RELEASES", released("")).run()
}

/// Upgrades a service in the simulator, on real processes with TLS, and from 0.1.0. Then applies a million commands.
pub(crate) fn service(filter: &[String]) -> Result {
    unpack()?;
    command("cargo test --locked --test service -- --test-threads 1 --nocapture").args(filter).run()
}

/// The same toolchain describes both sides, and `.ci/api.py` compares them.
pub(crate) fn api() -> Result {
    tools::python()?;
    let mut toolchain = DefaultHasher::new();
    command("rustc --version").read()?.hash(&mut toolchain);
    let now = root().join("target/api");
    // A released item may be hidden from the docs, as long as programs can use it.
    describe(&root(), &now, "--document-hidden-items")?;
    for release in RELEASES {
        let old = released(&format!("api-{}-{:x}", release.commit, toolchain.finish()));
        if !old.exists() {
            describe(&release.source()?, &old, "")?;
        }
        command("python3 .ci/api.py").args([&old, &now]).run()?;
        println!("the API of {} is intact", release.version);
    }
    Ok(())
}

/// Writes the JSON of each library of a workspace, and its packages with their features.
fn describe(workspace: &Path, out: &Path, flags: &str) -> Result {
    let (target, part) = (root().join("target"), fresh_dir(out.with_extension("part"))?);
    let rustdoc = target.join("rustdoc-json");
    fs::write(&rustdoc, RUSTDOC)?;
    fs::set_permissions(&rustdoc, fs::Permissions::from_mode(0o755))?;
    let descriptions = || {
        let files = fs::read_dir(target.join("doc")).into_iter().flatten().flatten();
        files.filter(|file| file.path().extension() == Some("json".as_ref()))
    };
    descriptions().try_for_each(|file| fs::remove_file(file.path()))?;
    let mut doc = command("cargo doc --quiet --locked --workspace --lib --no-deps --target-dir");
    doc.arg(&target).current_dir(workspace).env("RUSTDOC", rustdoc).env("RUSTDOCFLAGS", flags).run()?;
    descriptions().try_for_each(|file| fs::rename(file.path(), part.join(file.file_name())))?;
    let packages =
        command("cargo metadata --locked --no-deps --format-version 1").current_dir(workspace).read()?;
    fs::write(part.join("packages.metadata"), packages)?;
    Ok(fs::rename(part, fresh_dir(out)?)?)
}
