//! Reads how a process was started, from `/proc`.

use std::path::PathBuf;

use super::{Launch, SettingsError, is_etcd, read_file};

/// The texts in a file of `/proc`, each of which ends with a zero byte.
fn texts(pid: u32, name: &str) -> Result<Vec<String>, SettingsError> {
    let content = read_file(&PathBuf::from(format!("/proc/{pid}/{name}")))?;
    Ok(String::from_utf8_lossy(&content).split_terminator('\0').map(str::to_owned).collect())
}

/// Only the process's own user and root may read its variables.
pub(super) fn read(pid: u32) -> Result<Launch, SettingsError> {
    let mut command = texts(pid, "cmdline")?;
    if !is_etcd(&command) {
        return Err(SettingsError::OtherProgram(
            format!("process {pid}"),
            command.into_iter().next().unwrap_or_default(),
        ));
    }
    // The operator's `PATH` may lead to another etcd.
    if let Some(name) = command.first_mut().filter(|name| !name.contains('/'))
        && let Ok(program) = std::fs::canonicalize(format!("/proc/{pid}/exe"))
    {
        *name = program.display().to_string();
    }
    let variables = texts(pid, "environ")?;
    let prefixes = ["ETCD_", "GOMAXPROCS=", "GOGC=", "GOMEMLIMIT=", "GODEBUG=", "GOTRACEBACK="];
    let is_setting = |variable: &&String| prefixes.iter().any(|prefix| variable.starts_with(prefix));
    let variables = variables.iter().filter(is_setting).filter_map(|it| it.split_once('='));
    let variables = variables.map(|(name, value)| (name.to_owned(), value.to_owned())).collect();
    let path = PathBuf::from(format!("/proc/{pid}/cwd"));
    let dir = std::fs::read_link(&path).map_err(|source| SettingsError::Read { path, source })?;
    Ok(Launch { command, variables, dir })
}

pub(super) fn all_etcds() -> Vec<u32> {
    let entries = std::fs::read_dir("/proc").into_iter().flatten().flatten();
    let pids = entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
    pids.filter(|pid| texts(*pid, "cmdline").is_ok_and(|command| is_etcd(&command))).collect()
}

pub(super) fn only_etcd() -> Result<u32, SettingsError> {
    match all_etcds()[..] {
        [] => Err(SettingsError::NoProcess),
        [pid] => Ok(pid),
        ref several => Err(SettingsError::SeveralProcesses(several.to_vec())),
    }
}
