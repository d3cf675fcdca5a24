//! Finds or installs the programs that the steps need. Those from conda-forge and npm go to `target/tools`.

use std::fs::{self, File};
use std::path::PathBuf;
use std::process::Command;

use crate::shell::{Result, Run, command, root};

pub(crate) fn install_all() -> Result {
    let results = [
        browser(),
        python(),
        maven(),
        iproute(),
        node_modules().map(drop),
        kubernetes().map(drop),
        etcd().map(drop),
        go_modules(),
    ];
    let errors: Vec<_> = results.into_iter().filter_map(|it| Some(it.err()?.to_string())).collect();
    if errors.is_empty() { Ok(()) } else { Err(errors.join("\n").into()) }
}

pub(crate) fn browser() -> Result {
    debian("chromedriver", "chromium chromium-driver")
}

pub(crate) fn python() -> Result {
    // Debian has virtual environments in a package of their own.
    if command("python3 -m ensurepip --version").read().is_ok() {
        return Ok(());
    }
    apt_install("Python 3 with venv", "python3 python3-venv")
}

pub(crate) fn maven() -> Result {
    debian("mvn", "maven default-jdk-headless")
}

pub(crate) fn iproute() -> Result {
    debian("ip", "iproute2")
}

/// What builds the Debian package and checks its unit.
pub(crate) fn packaging() -> Result {
    iproute()?;
    debian("dpkg-shlibdeps", "dpkg-dev")?;
    debian("systemd-analyze", "systemd")
}

/// The directory with Node.js, and the linters for shell and Python.
pub(crate) fn linters() -> Result<PathBuf> {
    conda("linters", "shellcheck=0.11.0 ruff=0.16.9 mypy=2.3.0 nodejs=26.10.0")
}

/// The `node_modules` with the linter and the type checker for JavaScript.
pub(crate) fn node_modules() -> Result<PathBuf> {
    let (node, prefix) = (linters()?, root().join("target/tools/javascript"));
    let _lock = lock()?;
    let mut install = command("npm install --loglevel error --no-audit --no-fund --ignore-scripts --prefix");
    install.arg(&prefix).args(["eslint@10.17.0", "@eslint/js@10.0.1", "typescript@7.1.2"]);
    install.path_from(&node).run()?;
    Ok(prefix.join("node_modules"))
}

/// The directory with `helm`, `kube-apiserver` and `kubeadm`.
pub(crate) fn kubernetes() -> Result<PathBuf> {
    match (find("helm"), find("kube-apiserver"), find("kubeadm")) {
        (Some(dir), Some(_), Some(_)) => Ok(dir),
        _ => conda("kubernetes", "kubernetes-helm=4.2.0 kubernetes-server=1.34.3"),
    }
}

/// The directory with the oldest etcd that raftkv follows.
pub(crate) fn etcd() -> Result<PathBuf> {
    conda("etcd", "etcd=3.4.16")
}

fn go_modules() -> Result {
    go("go -C bins/tests/clients/go mod download")?.run()?;
    go("go -C bins/tests/robustness mod download")?.run()?;
    go("bins/tests/etcd-e2e/build target/etcd-e2e download")?.run()
}

/// A command that finds `go` and `gofmt`. Go downloads the modules by itself.
pub(crate) fn go(line: &str) -> Result<Command> {
    // An older Go fetches the release that `go.mod` asks for.
    let dir = find("go").map_or_else(|| conda("go", "go-nocgo=1.26.3"), Ok)?;
    let mut command = command(line);
    command.path_from(&dir).env("CGO_ENABLED", "0");
    // The suites take far longer to compile than to run. So there is no inlining and no debug information, and the compiler
    // uses one thread for a package, and collects its garbage less often.
    command.env("GOFLAGS", "'-gcflags=all=-l -dwarf=false -c=1' -ldflags=-w").env("GOGC", "400");
    Ok(command)
}

/// The directory in `PATH` that has this program.
pub(crate) fn find(program: &str) -> Option<PathBuf> {
    std::env::split_paths(&std::env::var_os("PATH")?).find(|dir| dir.join(program).is_file())
}

/// Steps that run side by side install one at a time.
fn lock() -> Result<File> {
    fs::create_dir_all("target/tools")?;
    let file = File::create("target/tools/lock")?;
    file.lock()?;
    Ok(file)
}

fn debian(program: &str, packages: &str) -> Result {
    if find(program).is_some() { Ok(()) } else { apt_install(program, packages) }
}

fn apt_install(program: &str, packages: &str) -> Result {
    let (_lock, install) = (lock()?, format!("apt-get install --yes --no-install-recommends {packages}"));
    if find("apt-get").is_none() || command("id -u").read()?.trim() != "0" {
        return Err(format!("{program} is missing; on Debian, run as root: {install}").into());
    }
    command("apt-get update").read()?;
    command(&install).env("DEBIAN_FRONTEND", "noninteractive").read().map(drop)
}

/// Installs these packages unless they are there, and returns the directory with their programs.
pub(crate) fn conda(name: &str, packages: &str) -> Result<PathBuf> {
    let (_lock, prefix) = (lock()?, root().join("target/tools").join(name));
    let installed = prefix.join("installed");
    if fs::read_to_string(&installed).ok().as_deref() != Some(packages) {
        find("micromamba").ok_or_else(|| format!("install micromamba, which is needed for {packages}"))?;
        if prefix.exists() {
            fs::remove_dir_all(&prefix)?;
        }
        let create =
            format!("micromamba create --yes --quiet --override-channels --channel conda-forge {packages}");
        command(&create).arg("--prefix").arg(&prefix).run()?;
        fs::write(installed, packages)?;
    }
    Ok(prefix.join("bin"))
}
