//! Checks that the tests of one crate use the dependencies that `cargo test` has compiled.
//!
//! Cargo unifies features only among the packages that a command selects. `raft/testkit` makes up for that: every crate's
//! tests depend on it, and it asks for the features of the whole workspace.

use std::collections::BTreeSet;

use crate::cargo::{Artifact, build_tests};
use crate::shell::{Result, Run, command};

/// The libraries and build scripts that these tests need.
fn build(selection: &str) -> Result<BTreeSet<Artifact>> {
    let is_dependency = |it: &Artifact| !it.has_tests && !["bin", "example"].contains(&it.kind.as_str());
    Ok(build_tests(selection)?.into_iter().filter(is_dependency).collect())
}

/// It compares artifacts and does not ask what was compiled, so that a second run fails like the first.
pub(crate) fn run() -> Result {
    let shared = build("")?;
    if shared.len() < 100 {
        return Err(
            format!("only {} artifacts; has the format of cargo's messages changed?", shared.len()).into()
        );
    }
    let members = command("cargo tree --locked --depth 0 --prefix none").read()?;
    let mut again = Vec::new();
    for member in members.lines().filter_map(|line| line.split_whitespace().next()) {
        for Artifact { package, features, .. } in build(&format!("-p {member}"))?.difference(&shared) {
            let usual: Vec<_> =
                shared.iter().filter(|it| it.package == *package).map(|it| &it.features).collect();
            let package = package.file_name().unwrap_or_default().display();
            again.push(if usual.contains(&features) {
                format!("-p {member}: {package}, because of a dependency")
            } else {
                format!("-p {member}: {package} with [{features}] instead of {usual:?}")
            });
        }
    }
    if again.is_empty() {
        return Ok(());
    }
    Err(format!("compiled again:\n{}\nadd the missing features to raft/testkit/Cargo.toml", again.join("\n"))
        .into())
}
