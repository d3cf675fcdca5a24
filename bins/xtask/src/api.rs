//! Checks that the public Rust items of the releases are intact. rustdoc describes them, and `.ci/api.py` compares.
//!
//! Descriptions are comparable only if one toolchain has made them. That of the newest release is checked in for CI's toolchain. Any
//! other is made from the git history, and stays in `target/released`.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use crate::releases::{self, Release, released, table};
use crate::shell::{Result, Run, command, fresh_dir, root};
use crate::tools;

const HIDDEN_TOO: &str = "--document-hidden-items";

/// JSON output is unstable. Only rustdoc gets the variable, because build scripts that see it rebuild the dependencies.
const RUSTDOC: &str = "#!/bin/sh\n\
    RUSTC_BOOTSTRAP=1 exec rustdoc \"$@\" -Z unstable-options --output-format json --cap-lints allow\n";

/// The newest release has passed this check itself, so its items include those of the older ones. Only the full tier repeats that.
pub(crate) fn check() -> Result {
    tools::python()?;
    let now = root().join("target/api.json.xz");
    describe(&root(), &now, HIDDEN_TOO)?;
    for release in releases::of_this_tier() {
        command("python3 .ci/api.py compare").arg(description(release)?).arg(&now).run()?;
        println!("the API of {} is intact", release.version);
    }
    Ok(())
}

fn description(release: &Release) -> Result<PathBuf> {
    let toolchain = command("rustc --version").read()?;
    let name =
        format!("api-{}-rust-{}.json.xz", release.version, toolchain.split(' ').nth(1).unwrap_or_default());
    let checked_in = root().join(".ci").join(&name);
    if checked_in.exists() {
        return Ok(checked_in);
    }
    let made = released(&name);
    if !made.exists() {
        // These two promised only their documented items.
        let flags = if [table::V0_1, table::V0_2].contains(release) { "" } else { HIDDEN_TOO };
        describe(&release.source()?, &made, flags)?;
    }
    Ok(made)
}

/// Writes the facts about the libraries of a workspace, and about the features of its packages.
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
    command("python3 .ci/api.py describe").args([&part, out]).run()?;
    Ok(fs::remove_dir_all(part)?)
}
