//! Finds the commit that the program is built from. Outside a git checkout, `RAFTKV_COMMIT` can name it.

use std::path::Path;
use std::process::Command;

fn git(args: &[&str]) -> Option<String> {
    let output = Command::new("git").args(args).output().ok().filter(|output| output.status.success())?;
    Some(String::from_utf8(output.stdout).ok()?.trim().to_owned())
}

fn checked_out() -> Option<String> {
    // A copy of the sources may lie inside the checkout of another project.
    git(&["ls-files", "--error-unmatch", "build.rs"])?;
    let branch = git(&["symbolic-ref", "--quiet", "HEAD"]);
    for name in ["HEAD", "logs/HEAD"].into_iter().chain(branch.as_deref()) {
        // A missing file would count as changed at every build.
        if let Some(path) = git(&["rev-parse", "--git-path", name]).filter(|path| Path::new(path).exists()) {
            println!("cargo:rerun-if-changed={path}");
        }
    }
    git(&["rev-parse", "--short=8", "HEAD"])
}

fn main() {
    println!("cargo:rerun-if-env-changed=RAFTKV_COMMIT");
    let commit = std::env::var("RAFTKV_COMMIT").ok().or_else(checked_out);
    println!("cargo:rustc-env=RAFTKV_COMMIT={}", commit.as_deref().unwrap_or("unknown"));
}
