//! Builds test targets, and reads from cargo's messages what they consist of.

use std::path::{Path, PathBuf};

use crate::shell::{Result, Run, between, command};

/// The result of one call of the compiler.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Artifact {
    /// The directory of its package.
    pub(crate) package: PathBuf,
    pub(crate) target: String,
    /// `lib`, `bin`, `test`, `example`, `proc-macro` or `custom-build`.
    pub(crate) kind: String,
    /// The name of a library contains a hash of its features, its profile and all its dependencies.
    pub(crate) file: PathBuf,
    pub(crate) features: String,
    pub(crate) has_tests: bool,
    pub(crate) is_from_registry: bool,
}

impl Artifact {
    fn parse(message: &str) -> Option<Self> {
        let profile = between(message, r#""profile":{"#, '}')?;
        let manifest = Path::new(between(message, r#""manifest_path":""#, '"')?);
        Some(Self {
            package: manifest.parent()?.to_owned(),
            target: between(message, r#""name":""#, '"')?.to_owned(),
            kind: between(message, r#""kind":[""#, '"')?.to_owned(),
            file: between(message, r#""filenames":[""#, '"')?.into(),
            features: between(message, r#""features":["#, ']')?.replace('"', ""),
            has_tests: profile.contains(r#""test":true"#),
            is_from_registry: message.contains(r#""package_id":"registry+"#),
        })
    }

    pub(crate) fn is_for_simulator(&self) -> bool {
        self.file.ancestors().any(|dir| dir.ends_with("target/madsim"))
    }
}

/// Builds what `cargo test` would run with these arguments. Returns all artifacts, also those that were up to date.
pub(crate) fn build_tests(arguments: &str) -> Result<Vec<Artifact>> {
    let line = format!("cargo test --locked --no-run --message-format json-render-diagnostics {arguments}");
    // Cargo prints its errors by itself. `read` would bury them under all its messages.
    let (code, messages) = command(&line).attempt()?;
    if code != Some(0) {
        return Err("the tests do not build".into());
    }
    let artifacts = messages.lines().filter(|message| message.contains(r#""reason":"compiler-artifact""#));
    artifacts
        .map(|message| {
            Artifact::parse(message).ok_or_else(|| format!("cargo's format has changed: {message}").into())
        })
        .collect()
}
