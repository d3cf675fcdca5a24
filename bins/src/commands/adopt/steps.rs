//! Writes the files that move etcd behind the front and start raftkv, and says what to do with them.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use serde_json::json;

use super::plan::Plan;
use super::{SETTINGS_FILE, write as write_file};
use crate::config::{read_text, units};
use crate::etcd_settings::{EtcdSettings, Flags, Manifest, Origin, Unit, as_arguments, flags_in_file};
use crate::failure::Failure;
use crate::output::terminal::quoted;

/// Returns the steps. Each is a sentence, followed by its commands.
pub(super) fn write(etcd: &EtcdSettings, plan: &Plan, out: &Path) -> Result<Vec<String>, Failure> {
    let mut steps = Vec::new();
    // A configuration file replaces all flags, so the changes go there.
    let mut flags = as_arguments(&plan.changes);
    if let Some(path) = &etcd.config_file {
        flags.clear();
        steps.push(edit_config_file(path, &plan.changes, out)?);
    }
    match &etcd.origin {
        Origin::Process(pid) => steps.extend(for_process(*pid, etcd, plan, &flags, out)?),
        Origin::Unit(unit) => steps.extend(for_unit(unit, plan, &flags, out)?),
        Origin::Manifest(manifest) => steps.extend(for_manifest(manifest, plan, &flags, out)?),
    }
    steps.push(format!(
        "Check this machine. Go on with the next one only if this succeeds:\nraftkv adopt --check --out {}",
        word(out)
    ));
    steps.push(format!(
        "After the last machine, switch:\n{}\nraftkv cut --dry-run\nraftkv cut",
        environment(plan)
    ));
    Ok(steps)
}

fn word(path: &Path) -> String {
    quoted(&path.display().to_string())
}

/// What the operator's commands need to reach raftkv.
fn environment(plan: &Plan) -> String {
    let mut words = vec![format!("export RAFTKV_ENDPOINTS={}", quoted(&plan.endpoints.join(",")))];
    for (variable, flag) in
        [("CACERT", "source-cacert"), ("CERT", "source-cert"), ("KEY", "source-key"), ("USER", "source-user")]
    {
        words.extend(plan.settings.get(flag).map(|value| format!("RAFTKV_{variable}={}", quoted(value))));
    }
    words.join(" ")
}

/// The variables that stand for the flags that change. etcd refuses to start if it gets both.
fn replaced_variables(plan: &Plan) -> impl Iterator<Item = String> {
    plan.changes.keys().map(|flag| format!("ETCD_{}", flag.to_uppercase().replace('-', "_")))
}

fn edit_config_file(path: &Path, changes: &Flags, out: &Path) -> Result<String, Failure> {
    let old = read_text(path)?;
    let is_replaced = |line: &str| line.split_once(':').is_some_and(|(key, _)| changes.contains_key(key));
    let mut new: String =
        old.lines().filter(|line| !is_replaced(line)).map(|line| format!("{line}\n")).collect();
    let mut added = String::new();
    for (flag, value) in changes {
        // In the file, a time is a number of nanoseconds.
        let time = units::duration(value, units::SECOND).map(|time| time.as_nanos().to_string());
        added += &format!("{flag}: {}\n", time.unwrap_or_else(|_| json!(value).to_string()));
    }
    new += &added;
    let mut wanted = flags_in_file(path, &old)?;
    wanted.extend(flags_in_file(path, &added)?);
    if flags_in_file(path, &new).ok() != Some(wanted) {
        return Ok(format!("Set these in {}:\n{}", path.display(), added.trim_end()));
    }
    let edited = write_file(out, "etcd.conf.yml", &new)?;
    let kept = out.join("etcd.conf.yml.before");
    Ok(format!(
        "Change etcd's configuration file:\ncp {path} {}\ncp {} {path}",
        word(&kept),
        word(&edited),
        path = word(path)
    ))
}

fn for_process(
    pid: u32,
    etcd: &EtcdSettings,
    plan: &Plan,
    flags: &[String],
    out: &Path,
) -> Result<Vec<String>, Failure> {
    let replaced: Vec<String> = replaced_variables(plan).collect();
    let kept = etcd.launch.variables.iter().filter(|(name, _)| !replaced.contains(name));
    let variables = kept.map(|(name, value)| format!("{name}={value}"));
    // Of two equal flags, etcd takes the last.
    let words: Vec<String> =
        variables.chain(etcd.launch.command.iter().chain(flags).cloned()).map(|it| quoted(&it)).collect();
    let script = format!(
        "#!/bin/sh\ncd {} || exit\nexec env \\\n  {}\n",
        word(&etcd.launch.dir),
        words.join(" \\\n  ")
    );
    let script = write_file(out, "etcd.sh", &script)?;
    Ok(vec![
        format!(
            "Stop etcd (process {pid}), and start it at its new port, as the same user. Only you can read the script, so as root use \
             `runuser -u USER -- sh < SCRIPT`. If a unit or a manifest starts it, run `raftkv \
             adopt` with --unit or --manifest instead:\nsh {}",
            word(&script)
        ),
        format!(
            "Start raftkv at once, because etcd's clients wait for its front:\nraftkv serve --config-file {}",
            word(&out.join(SETTINGS_FILE))
        ),
    ])
}

fn for_unit(unit: &Unit, plan: &Plan, flags: &[String], out: &Path) -> Result<Vec<String>, Failure> {
    const INSTALLED: &str = "/etc/raftkv/raftkv.yaml";
    let user = unit.user.as_deref().unwrap_or("root");
    let drop_in = format!(
        "[Service]\n# As etcd's user, raftkv can read etcd's certificates, and compare its settings before the cut.\nUser={user}\nGroup={}\nSupplementaryGroups={}\n\
         ReadWritePaths=-{}\nExecStart=\nExecStart=/usr/bin/raftkv serve --config-file {INSTALLED} $RAFTKV_ARGS\n",
        unit.group.as_deref().unwrap_or_default(),
        unit.more_groups.join(" "),
        plan.data_dir.display()
    );
    let mut commands = vec![
        format!("install -d -m 700 -o {} {}", quoted(user), word(&plan.data_dir)),
        format!("install -D -m 644 {} {INSTALLED}", word(&out.join(SETTINGS_FILE))),
        format!(
            "install -D -m 644 {} /etc/systemd/system/raftkv.service.d/adopt.conf",
            word(&write_file(out, "raftkv.conf", &drop_in)?)
        ),
    ];
    if !flags.is_empty() {
        let unset: Vec<String> = replaced_variables(plan).collect();
        let drop_in = format!(
            "[Service]\nUnsetEnvironment={}\nExecStart=\nExecStart={} {}\n",
            unset.join(" "),
            unit.exec_start,
            flags.join(" ")
        );
        // Drop-ins apply in the order of their names.
        let installed = PathBuf::from(format!("/etc/systemd/system/{}.service.d/zz-raftkv.conf", unit.name));
        commands.push(format!(
            "install -D -m 644 {} {}",
            word(&write_file(out, "etcd.conf", &drop_in)?),
            word(&installed)
        ));
    }
    commands.push("systemctl daemon-reload".to_owned());
    let install = format!("Install raftkv's package, and then the settings:\n{}", commands.join("\n"));
    let restart = format!(
        "Move etcd, and put the front in its place:\nsystemctl restart --no-block {}\nsystemctl enable --now --no-block raftkv",
        quoted(&unit.name)
    );
    Ok([Some(install), check_credentials(unit, plan), Some(restart)].into_iter().flatten().collect())
}

/// A front that cannot read these files does not listen, and etcd has moved by then.
fn check_credentials(unit: &Unit, plan: &Plan) -> Option<String> {
    let flags = ["source-cacert", "source-cert", "source-key", "source-password-file"];
    let files: Vec<String> =
        flags.iter().filter_map(|flag| plan.settings.get(*flag)).map(|it| quoted(it)).collect();
    let properties = [
        format!("User={}", unit.user.as_deref().unwrap_or("root")),
        format!("Group={}", unit.group.as_deref().unwrap_or_default()),
        format!("SupplementaryGroups={}", unit.more_groups.join(" ")),
        "ProtectHome=yes".to_owned(),
        "PrivateTmp=yes".to_owned(),
    ];
    let properties = properties.map(|property| format!("-p {}", quoted(&property))).join(" ");
    (!files.is_empty()).then(|| {
        format!(
            "Check that the service can read its credentials. If not, put them into /etc/raftkv for its user, and begin again:\n\
             systemd-run --quiet --wait --pipe {properties} head --quiet --bytes=0 {}",
            files.join(" ")
        )
    })
}

fn for_manifest(
    manifest: &Manifest,
    plan: &Plan,
    flags: &[String],
    out: &Path,
) -> Result<Vec<String>, Failure> {
    let pod = write_file(out, "raftkv-pod.yaml", &pod(plan))?;
    let installed = manifest.path.with_file_name("raftkv.yaml");
    let mut steps = vec![format!(
        "Put raftkv's image on this machine, and its name in place of IMAGE in {}.",
        pod.display()
    )];
    let start = format!("cp {} {}", word(&pod), word(&installed));
    steps.push(match with_flags(&manifest.text, flags) {
        _ if flags.is_empty() => format!("Restart etcd's pod, and start raftkv's:\n{start}"),
        Some(text) => format!(
            "Move etcd, and put the front in its place. Do not run `kubeadm upgrade` until the move is over:\ncp {path} {}\ncp {} {path}\n{start}",
            word(&out.join("etcd.yaml.before")),
            word(&write_file(out, "etcd.yaml", &text)?),
            path = word(&manifest.path),
        ),
        None => format!(
            "Give etcd {} in {}, remove the variables {} there, and start raftkv at once:\n{start}",
            flags.join(" "),
            manifest.path.display(),
            replaced_variables(plan).collect::<Vec<_>>().join(" and ")
        ),
    });
    Ok(steps)
}

/// The manifest with these flags in place of the line for `--listen-client-urls`, if it has exactly one.
fn with_flags(manifest: &str, flags: &[String]) -> Option<String> {
    let is_replaced = |line: &&str| line.trim_start().starts_with("- --listen-client-urls=");
    let [line] = manifest.lines().filter(is_replaced).collect::<Vec<_>>()[..] else { return None };
    let indent = &line[..line.len() - line.trim_start().len()];
    let lines: Vec<String> = flags.iter().map(|flag| format!("{indent}- {flag}")).collect();
    Some(manifest.replacen(line, &lines.join("\n"), 1))
}

/// The directories of the certificates, keys and passwords that the settings name.
fn secret_dirs(settings: &Flags) -> BTreeSet<&Path> {
    let options = settings
        .iter()
        .filter(|(flag, _)| *flag != "data-dir")
        .flat_map(|(_, value)| value.split([',', '=']));
    options.filter(|value| value.starts_with('/')).filter_map(|file| Path::new(file).parent()).collect()
}

fn pod(plan: &Plan) -> String {
    let arguments: String =
        as_arguments(&plan.settings).iter().map(|flag| format!("    - {}\n", json!(flag))).collect();
    let data_dir = json!(plan.data_dir.display().to_string());
    let mut mounts = format!("    - {{ name: data, mountPath: {data_dir} }}\n");
    let mut volumes =
        format!("  - {{ name: data, hostPath: {{ path: {data_dir}, type: DirectoryOrCreate }} }}\n");
    for (dir, number) in secret_dirs(&plan.settings).into_iter().zip(1..) {
        let dir = json!(dir.display().to_string());
        mounts += &format!("    - {{ name: secrets-{number}, mountPath: {dir}, readOnly: true }}\n");
        volumes +=
            &format!("  - {{ name: secrets-{number}, hostPath: {{ path: {dir}, type: Directory }} }}\n");
    }
    format!(
        "apiVersion: v1
kind: Pod
metadata:
  name: raftkv
  namespace: kube-system
spec:
  hostNetwork: true
  priorityClassName: system-node-critical
  securityContext:
    runAsUser: 0
  containers:
  - name: raftkv
    image: IMAGE
    args:
    - serve
{arguments}    volumeMounts:
{mounts}  volumes:
{volumes}"
    )
}
