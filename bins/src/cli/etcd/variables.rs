//! Which environment variables a server takes, and why it ignores the others.

use std::collections::BTreeSet;
use std::ffi::OsString;

use clap::{Arg, Command};

/// The flag for a variable's name without its prefix.
pub(super) fn flag_name(name: &str) -> String {
    name.to_lowercase().replace('_', "-")
}

/// Whether a variable with the prefix `ETCD_` sets this flag.
pub(super) fn is_taken_from_etcd(flag: &str, flags_of_etcd: &BTreeSet<String>) -> bool {
    // etcd does not have this one, but images of etcd do. Ignoring it would leave the keys open to everybody.
    flags_of_etcd.contains(flag) || flag == "root-password-file"
}

/// Whether the arguments have this flag, under any of its names. A variable must not override it then.
pub(super) fn is_given(flag: &str, args: &[OsString], command: &Command) -> bool {
    let given = args.iter().filter_map(|arg| arg.to_str()?.strip_prefix("--")?.split('=').next());
    let given: Vec<&str> = given.collect();
    command.get_arguments().any(|arg| {
        let names = names(arg);
        names.contains(&flag) && names.iter().any(|name| given.contains(name))
    })
}

fn names(arg: &Arg) -> Vec<&str> {
    let mut names = arg.get_all_aliases().unwrap_or_default();
    names.extend(arg.get_long());
    names
}

/// `None` if the server takes the variable, or if that does not look like one of its settings.
pub(super) fn why_ignored(variable: &str, serve: &Command) -> Option<String> {
    let (prefix @ ("ETCD" | "RAFTKV"), name) = variable.split_once('_')? else { return None };
    let flag = flag_name(name);
    let is_taken = match prefix {
        "ETCD" => is_taken_from_etcd(&flag, &super::flags_of_etcd(serve)),
        _ => serve.get_arguments().any(|arg| arg.get_env().is_some_and(|own| own == variable)),
    };
    if is_taken || is_for_another_program(variable) {
        return None;
    }
    let is_flag = flag != "version"
        && serve.get_arguments().any(|arg| !arg.is_global_set() && names(arg).contains(&flag.as_str()));
    Some(match prefix {
        "ETCD" if is_flag => format!("it may be meant for another program; use --{flag}"),
        _ if is_flag => format!("this setting has no such variable; use --{flag}"),
        _ => "no setting has that name".to_owned(),
    })
}

fn is_for_another_program(variable: &str) -> bool {
    // Kubernetes describes each Service to each pod with such variables.
    let is_service_link =
        variable.ends_with("_SERVICE_HOST") || variable.split('_').any(|word| word == "PORT");
    // These are for the systemd unit, and for the commands of a client.
    let of_others = ["ARGS", "CACERT", "CERT", "ENDPOINTS", "KEY", "PASSWORD", "USER"];
    is_service_link || variable.strip_prefix("RAFTKV_").is_some_and(|name| of_others.contains(&name))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flag_counts_under_each_of_its_names() {
        let serve = crate::cli::serve_command();
        let args = [OsString::from("--client-listen=127.0.0.1:1")];
        assert!(is_given("listen-client-urls", &args, &serve));
        assert!(!is_given("listen-peer-urls", &args, &serve));
    }

    #[test]
    fn a_variable_is_taken_or_reported() {
        let serve = crate::cli::serve_command();
        for quiet in [
            "ETCD_DATA_DIR",
            "ETCD_ROOT_PASSWORD_FILE",
            "RAFTKV_ZONE",
            "ETCD_PORT_2379_TCP",
            "RAFTKV_ENDPOINTS",
            "LC_ALL",
        ] {
            assert_eq!(why_ignored(quiet, &serve), None, "{quiet}");
        }
        for (variable, reason) in [
            ("ETCD_BACKUP_DIR", "use --backup-dir"),
            ("RAFTKV_SELF_HEALING", "use --self-healing"),
            ("ETCD_ROOT_PASSWORD", "no setting"),
            ("RAFTKV_LISTEN_CLIENT_URLS", "use --listen-client-urls"),
            ("ETCD_VERSION", "no setting"),
            ("RAFTKV_ZOEN", "no setting"),
        ] {
            assert!(why_ignored(variable, &serve).unwrap().contains(reason), "{variable}");
        }
    }
}
