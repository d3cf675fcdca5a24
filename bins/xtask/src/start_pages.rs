//! Runs the commands of two Start pages of the manual, and expects what they show. `sim/tests/tutorial` follows the third.

use std::fs;

use crate::shell::{self, Result, Run, between, command, fresh_dir, root};
use crate::tools;
use crate::transcript::{self, Step};

/// The commands run in one shell, because they start and stop jobs. It has a network of its own, so the page's ports are free.
pub(crate) fn replace_etcd() -> Result {
    const END: &str = "=== the command has succeeded\n";
    let steps = transcript::steps(&fs::read_to_string("docs/start/replace-etcd.md")?);
    if !steps.iter().any(|step| step.command.starts_with("raftkv cut back")) {
        return Err("the page does not come back to etcd".into());
    }
    let script: String = steps.iter().map(|step| format!("{}\nprintf '{END}'\n", step.command)).collect();
    tools::iproute()?;
    let raftkv = shell::raftkv()?;
    let dir = fresh_dir("target/replace-etcd")?;
    fs::write(dir.join("commands"), format!("ip link set lo up\n{script}wait\n"))?;

    let mut bash =
        command("timeout --signal KILL 300 unshare --map-root-user --net --pid --kill-child --mount-proc");
    bash.args(["bash", "-e", "commands"]).current_dir(&dir).env_remove("RAFTKV_ENDPOINTS");
    let programs = [raftkv.with_file_name(""), tools::etcd()?];
    let path = std::env::var_os("PATH").unwrap_or_default();
    bash.env("PATH", std::env::join_paths(programs.into_iter().chain(std::env::split_paths(&path)))?);
    // A reader gives etcd some seconds to start.
    bash.env("ETCDCTL_DIAL_TIMEOUT", "60s").env("ETCDCTL_COMMAND_TIMEOUT", "60s");
    let (code, output) = bash.attempt()?;

    let mut rest = output.as_str();
    for step in &steps {
        let failed = || format!("`{}` has failed; the logs are in {}\n{rest}", step.command, dir.display());
        let (printed, later) = rest.split_once(END).ok_or_else(failed)?;
        step.expect(printed)?;
        rest = later;
    }
    if code != Some(0) {
        return Err("the page leaves a job running".into());
    }
    Ok(fs::remove_dir_all(dir)?)
}

/// Returns the seed that the search has found. Like a reader, it uses that one in place of the page's.
pub(crate) fn catch_a_bug() -> Result<u64> {
    let page = fs::read_to_string("docs/start/catch-a-bug.md")?;
    let shown_seed = failed_seed(&page).ok_or("the page shows no failed seed")?;
    let steps = transcript::steps(&page);
    let search = run_simulator(steps.first().ok_or("the page has no command")?)?;
    let seed = failed_seed(&search).ok_or_else(|| format!("no run broke election safety:\n{search}"))?;

    // The end of `--seeds A..B` is the next seed.
    let page = page.replace(&format!("..{}", shown_seed + 1), "..END");
    let page = page.replace(&shown_seed.to_string(), &seed.to_string());
    let page = page.replace("..END", &format!("..{}", seed + 1));
    let steps = transcript::steps(&page);
    steps[0].expect(&search)?;
    for step in &steps[1..] {
        step.expect(&run_simulator(step)?)?;
    }
    let html = format!("target/sim-failures/{seed}.html");
    if !(page.contains(&html) && search.contains(&html) && root().join(&html).is_file()) {
        return Err(format!("the page and the search must both name {html}").into());
    }
    Ok(seed)
}

/// The lowest seed that has had two leaders in one term.
fn failed_seed(text: &str) -> Option<u64> {
    let failures = text.lines().filter(|line| line.contains(": election safety:"));
    failures.filter_map(|line| between(line, "FAILED ", ':')?.parse().ok()).min()
}

/// Returns the standard output. The exit code must be 1 if the page shows a failed run, and otherwise 0.
fn run_simulator(step: &Step) -> Result<String> {
    let (code, output) = command("sh -c").arg(&step.command).attempt()?;
    if code != Some(step.shown.contains("FAILED").into()) {
        return Err(format!("`{}` exits with {code:?}:\n{output}", step.command).into());
    }
    Ok(output)
}
