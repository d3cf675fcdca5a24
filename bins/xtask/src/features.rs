//! Checks that the tests of one crate use the dependencies that `cargo test` has compiled.
//!
//! Cargo unifies features only among the packages that a command selects. `raft/testkit` makes up for that: every crate's
//! tests depend on it, and it asks for the features of the whole workspace.

use std::collections::BTreeSet;

use crate::shell::{Result, Run, between, command};

/// A library or build script, as cargo reports it.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Artifact {
    package: String,
    features: String,
    /// Their names contain a hash of the features, the profile and all dependencies.
    files: String,
}

fn parse(message: &str) -> Option<Artifact> {
    message.contains(r#""executable":null"#).then_some(Artifact {
        package: between(message, r#""package_id":""#, '"')?
            .rsplit('/')
            .next()?
            .replace("crates.io-index#", ""),
        features: between(message, r#""features":["#, ']')?.replace('"', ""),
        files: between(message, r#""filenames":["#, ']')?.to_owned(),
    })
}

fn build(selection: &str) -> Result<BTreeSet<Artifact>> {
    let line = format!("cargo test --locked --no-run --message-format json-render-diagnostics {selection}");
    Ok(command(&line).read()?.lines().filter_map(parse).collect())
}

/// It compares artifacts and does not ask what was compiled, so that a second run fails like the first.
pub(crate) fn run() -> Result {
    let shared = build("")?;
    if shared.len() < 100 {
        return Err(
            format!("only {} artifacts; has the format of cargo's messages changed?", shared.len()).into()
        );
    }
    let members = command("cargo tree --locked --workspace --depth 0 --prefix none").read()?;
    let mut again = Vec::new();
    for member in members.lines().filter_map(|line| line.split_whitespace().next()) {
        for Artifact { package, features, .. } in build(&format!("-p {member}"))?.difference(&shared) {
            let usual: Vec<_> =
                shared.iter().filter(|it| it.package == *package).map(|it| &it.features).collect();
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
