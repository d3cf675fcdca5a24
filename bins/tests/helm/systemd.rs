//! Runs the command of the systemd unit with the files of the Debian package, in a directory that stands for the root.

use std::process::{Command, Stdio};

use crate::common::{Process, RAFTKV, eventually, free_ports, run};
use crate::succeeds;

const UNIT: &str = include_str!("../../packaging/raftkv.service");

fn setting(key: &str) -> &str {
    let value = UNIT.lines().find_map(|line| line.strip_prefix(key)?.strip_prefix('='));
    value.unwrap_or_else(|| panic!("the unit lacks {key}")).trim_start_matches('-')
}

#[test]
fn the_unit_takes_flags_from_its_environment_file_and_has_a_directory_for_backups() {
    let (dir, ports) = (tempfile::tempdir().unwrap(), free_ports(2));
    let root = dir.path().to_str().unwrap();
    let rooted =
        |text: &str| text.replace("/etc/", &format!("{root}/etc/")).replace("/var/", &format!("{root}/var/"));
    let config = include_str!("../../packaging/raftkv.toml").replace("# backup_dir", "backup_dir");
    assert!(config.contains(&format!("backup_dir = {:?}", setting("ReadWritePaths"))));
    let config = config.replace("23800", &ports[0].to_string()).replace("23801", &ports[1].to_string());
    let user = format!(
        "raftkv:x:{}:{}::/:\n",
        rustix::process::getuid().as_raw(),
        rustix::process::getgid().as_raw()
    );
    for (path, text) in [
        ("/etc/raftkv/raftkv.toml", rooted(&config)),
        ("/etc/passwd", user),
        (setting("EnvironmentFile"), "RAFTKV_ARGS=\"--backup-interval 1s --stop-with-stdin\"\n".to_owned()),
    ] {
        let path = std::path::PathBuf::from(rooted(path));
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(path, text).unwrap();
    }
    let postinst = concat!(env!("CARGO_MANIFEST_DIR"), "/packaging/debian/postinst");
    succeeds(&Command::new("sh").args([postinst, "configure"]).env("DPKG_ROOT", root).output().unwrap());
    let files = || std::fs::read_dir(rooted(setting("ReadWritePaths"))).expect("the package creates it");
    assert_eq!(files().count(), 0);

    // The shell splits `$RAFTKV_ARGS` as systemd does.
    let start = rooted(setting("ExecStart")).replace("/usr/bin/raftkv", RAFTKV);
    let script = format!(". {} && exec {start}", rooted(setting("EnvironmentFile")));
    let mut command = Command::new("sh");
    command.args(["-c", &script]).stdin(Stdio::piped()).stderr(Stdio::null());
    let _member = Process { child: command.spawn().unwrap() };
    run(eventually("there are two backups", || async {
        files().flatten().filter(|file| file.path().extension() == Some("snap".as_ref())).count() >= 2
    }));
}
