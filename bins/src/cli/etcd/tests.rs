use clap::{CommandFactory, Parser};

use super::*;
use crate::cli::{Cli, ServeArgs};
use crate::config::NodeConfig;
use crate::tls::Versions;

fn serve(line: &str) -> ServeArgs {
    match Cli::try_parse_from(format!("raftkv serve {line}").split_whitespace()) {
        Ok(Cli { command: crate::cli::Command::Serve(args), .. }) => *args,
        Ok(other) => panic!("{other:?}"),
        Err(error) => panic!("{error}"),
    }
}

pub(super) fn config(line: &str) -> Result<NodeConfig, String> {
    config_of(line, None)
}

/// The configuration of a node that is already this member of a cluster.
fn config_of(line: &str, member: Option<NodeId>) -> Result<NodeConfig, String> {
    serve(line).node_config(None, member).map_err(|error| error.to_string())
}

const CLUSTER: &str =
    "--initial-cluster c=http://10.0.0.3:2380,a=http://10.0.0.1:2380,b=http://10.0.0.2:2380";

#[test]
fn without_options_it_is_a_single_member_at_the_usual_ports() {
    let config = config("").unwrap();
    assert_eq!((config.id.0, config.members.len(), config.join), (1, 1, false));
    assert_eq!(config.client_listen, "localhost:2379");
    assert_eq!(config.peer_listen, "localhost:2380");
    assert_eq!(config.data_dir.to_str(), Some("default.etcd"));
}

#[test]
fn every_member_gives_the_same_ids_to_the_names() {
    for (name, id) in [("a", 1), ("b", 2), ("c", 3)] {
        let client = format!("--advertise-client-urls http://10.0.0.{id}:2379");
        let config = config(&format!("{CLUSTER}, --name {name} {client}")).unwrap();
        assert_eq!((config.id.0, config.name.as_deref()), (id, Some(name)));
        for (member, addresses) in &config.members {
            assert_eq!(addresses.peer, format!("http://10.0.0.{}:2380", member.0));
            assert_eq!(addresses.client.is_empty(), *member != config.id);
        }
    }
}

#[test]
fn the_options_of_a_usual_unit_file_are_accepted() {
    let config = config(&format!(
        "--name=a --data-dir=/var/lib/etcd --listen-client-urls=https://10.0.0.1:2379,http://127.0.0.1:2379 \
         --advertise-client-urls=https://10.0.0.1:2379 --listen-peer-urls=https://10.0.0.1:2380 \
         --initial-advertise-peer-urls=https://10.0.0.1:2380 {} \
         --initial-cluster-token=token --initial-cluster-state=existing --cert-file=c --key-file=k \
         --client-cert-auth=true --trusted-ca-file=ca --tls-min-version=TLS1.3 --peer-cert-file=pc --peer-key-file=pk \
         --peer-cert-allowed-cn=a,b --peer-crl-file=crl --cipher-suites=A,B, --peer-client-cert-file=cc --peer-client-key-file=ck \
         --peer-client-cert-auth --peer-trusted-ca-file=pca --auto-compaction-mode=periodic \
         --auto-compaction-retention=1h30m --quota-backend-bytes=8589934592 --snapshot-count=5000 \
         --heartbeat-interval=250 --election-timeout=1250 --max-txn-ops=1000 --log-level=warn --pre-vote \
         --max-request-bytes=33554432 --experimental-watch-progress-notify-interval=5s",
        CLUSTER.replace("http:", "https:")
    ))
    .unwrap();
    assert!(config.join);
    assert_eq!((config.timeouts.heartbeat_ms, config.timeouts.election_ms), (250, 1250));
    assert_eq!((config.timeouts.watch_progress_ms, config.limits.request_bytes), (5000, 8 << 20));
    assert_eq!((config.disk.snapshot_entries, config.limits.txn_operations), (5000, 1000));
    let keep = AutoCompaction::Period(Duration::from_secs(5400));
    assert_eq!(config.limits.auto_compaction(), Some(keep));
    let clients = config.tls.clients.unwrap();
    assert_eq!(
        (clients.ca, clients.ignore_names, clients.versions),
        (Some("ca".into()), false, Versions::Only13)
    );
    let peers = config.tls.peers.unwrap();
    assert_eq!([peers.key, peers.crl, peers.client_cert], ["pk", "crl", "cc"].map(|path| Some(path.into())));
    assert_eq!(
        [peers.allowed_names, peers.cipher_suites, clients.cipher_suites],
        [["a", "b"], ["A", "B"], ["A", "B"]]
    );
    assert_eq!(config.log_level, "warn");
    assert_eq!(config.client_listen, "https://10.0.0.1:2379,http://127.0.0.1:2379");
}

#[test]
fn the_thresholds_for_slow_requests_are_etcds() {
    for (line, expected_ms) in [
        ("", (300, 100)),
        ("--warning-unary-request-duration 2s --warning-apply-duration 1us", (2000, 1)),
        (
            "--experimental-warning-unary-request-duration 0 --experimental-warning-apply-duration 50",
            (300, 50),
        ),
    ] {
        let timeouts = config(line).unwrap().timeouts;
        assert_eq!((timeouts.slow_request_ms, timeouts.slow_apply_ms), expected_ms, "{line}");
    }
    assert!(Cli::try_parse_from(["raftkv", "serve", "--warning-apply-duration=soon"]).is_err());
}

#[test]
fn flags_without_effect_are_named() {
    let args = serve("--quota-backend-bytes -1 --pre-vote --wal-dir=/w --name a");
    let mut flags: Vec<_> = args.etcd.without_effect.0.iter().map(|(flag, _)| *flag).collect();
    flags.sort_unstable();
    assert_eq!(flags, ["pre-vote", "quota-backend-bytes", "wal-dir"]);
    assert!(Cli::try_parse_from(["raftkv", "serve", "--unknown"]).is_err());
}

#[test]
fn certificates_are_for_urls_with_https() {
    let urls =
        "--listen-peer-urls https://h:2 --listen-client-urls https://h:1 --advertise-client-urls https://h:1";
    let auto = format!("--auto-tls --peer-auto-tls=true --self-signed-cert-validity 3 --data-dir /d {urls}");
    let Tls { clients: Some(clients), peers: Some(peers) } = config(&auto).unwrap().tls else { panic!() };
    assert_eq!(clients.cert, Some("/d/fixtures/client/cert.pem".into()));
    assert_eq!((peers.key, peers.self_signed_years), (Some("/d/fixtures/peer/key.pem".into()), Some(3)));
    let given = config(&format!("{auto} --cert-file c --key-file k")).unwrap().tls.clients.unwrap();
    assert_eq!((given.cert, given.self_signed_years), (Some("c".into()), None));
    let plain = config(&auto.replace("https", "http")).unwrap();
    assert!(plain.tls.clients.is_none() && !plain.accepts_peer_tls() && !plain.peers_use_tls());
    assert!(plain.tls.peers.is_some(), "other members may have moved to TLS");
    assert_eq!(config("--auto-tls --peer-auto-tls").unwrap().tls, Tls::default());
}

#[test]
fn some_flags_can_only_be_turned_off() {
    serve("--force-new-cluster=false --proxy off --cors=* --host-whitelist * --discovery-srv=");
    for (line, expected) in
        [("--discovery-srv=example.org", "there is no discovery"), ("--proxy=on", "there is no proxy")]
    {
        let error = Cli::try_parse_from(["raftkv", "serve", line]).unwrap_err().to_string();
        assert!(error.contains(expected), "{line}: {error}");
    }
}

#[test]
fn join_in_the_file_holds_only_for_the_successor_of_a_member() {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, "join = true").unwrap();
    let line = format!(
        "--name a --initial-cluster a=http://a:1,b=http://b:1 --self-healing --config {}",
        file.path().display()
    );
    let config = config_of(&line, Some(NodeId(7))).unwrap();
    assert!(!config.join && config.successor_joins);
}

#[test]
fn a_member_of_a_cluster_ignores_the_options_for_its_first_start() {
    for line in [
        "--initial-cluster-state=existing",
        "--initial-cluster b=http://h:1",
        "--initial-cluster a=http://[::1]:1 --initial-advertise-peer-urls http://[::1]:2",
    ] {
        let line = format!("--name a --advertise-client-urls http://h:9 {line}");
        assert!(config(&line).is_err(), "a new member needs correct options");
        let config = config_of(&line, Some(NodeId(7))).unwrap();
        let client = config.members[&NodeId(7)].client.as_str();
        assert_eq!(
            (config.id, config.members.len(), config.join, client),
            (NodeId(7), 1, false, "http://h:9")
        );
    }
}

#[test]
fn each_mistake_is_explained() {
    for (line, expected) in [
        ("--name x --initial-cluster a=http://h:1", "lists a, but not --name x"),
        ("--name a --initial-cluster ,", "lists no member"),
        ("--name a --initial-cluster a=http://127", "the URL of \"a\" in --initial-cluster is"),
        ("--name a --initial-cluster a", "\"a\" is not NAME=URL"),
        ("--name a --initial-cluster a=h:1", "is not a URL such as"),
        (
            "--name a --initial-cluster a=http://[::1]:1 --initial-advertise-peer-urls http://[::1]:2",
            "says http://[::1]:2",
        ),
        ("--listen-client-urls http://0.0.0.0:2379", "--advertise-client-urls is missing"),
        ("--name a --id 1", "either by --id and --member"),
        ("--cert-file c", "--cert-file and --key-file are needed together"),
        ("--client-cert-allowed-cn ,", "--client-cert-allowed-cn has no name"),
        ("--client-crl-file f", "--client-crl-file needs --trusted-ca-file"),
        (
            "--peer-auto-tls --listen-peer-urls https://h:1 --peer-cert-allowed-cn a",
            "needs --peer-trusted-ca-file",
        ),
        (
            "--cert-file c --key-file k --trusted-ca-file a --client-cert-allowed-hostname h",
            "and a URL with https",
        ),
        (
            "--peer-client-cert-file c",
            "--peer-client-cert-file and --peer-client-key-file are needed together",
        ),
        ("--client-cert-auth", "--client-cert-auth needs --trusted-ca-file"),
        ("--tls-min-version TLS1.3 --tls-max-version TLS1.2", "is newer than --tls-max-version"),
        ("--listen-peer-urls https://h:1", "there is no certificate"),
        (
            "--listen-peer-urls https://h:1 --peer-cert-file c --peer-key-file k",
            "tls.peers needs the authority",
        ),
        ("--auto-compaction-retention soon", "it must be a time"),
        ("--watch-progress-notify-interval soon", "it must be a time such as 5s"),
    ] {
        let error = config(line).unwrap_err();
        assert!(error.contains(expected), "{line}: {error}");
    }
}

#[test]
fn variables_stand_for_flags_that_are_not_given() {
    let cli = Cli::command();
    let command = cli.find_subcommand("serve").unwrap();
    let variables = [
        ("ETCD_NAME", "from-environment"),
        ("ETCD_LISTEN_CLIENT_URLS", "http://h:1"),
        ("ETCD_DATA_DIR", "/d"),
        ("ETCD_INITIAL_CLUSTER", ""),
        ("ETCD_AUTH_TOKEN_TTL", " \r"),
        // Kubernetes sets such variables for a service with the name etcd.
        ("ETCD_PORT_2379_TCP", "tcp://10.0.0.1:2379"),
        // Clients of etcd use these.
        ("ETCD_ENDPOINTS", "h:1"),
        ("ETCD_CERT", "/c"),
        ("ETCD_USER", "u:p"),
        // etcd ignores variables that it does not know.
        ("ETCD_ID", "7"),
        ("ETCD_CONFIG", "/etc/etcd.conf"),
        ("HOME", "/"),
        ("ETCD_ROOT_PASSWORD_FILE", "/p"),
    ];
    let variables = variables.map(|(name, value)| (name.to_owned(), value.to_owned()));
    let args = ["raftkv", "serve", "--name=given"].map(OsString::from).to_vec();
    let args = as_for_etcd(args, variables.into_iter(), command);
    assert_eq!(args[3..], ["--listen-client-urls=http://h:1", "--data-dir=/d", "--root-password-file=/p"]);
}

#[test]
fn a_default_of_etcd_replaces_no_setting_of_the_file_in_silence() {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, "data_dir = '/d'").unwrap();
    let passes =
        |flags| serve(&format!("--config {} {flags}", file.path().display())).check_etcd_defaults().is_ok();
    assert_eq!(["", "--name a", "--name a --data-dir /e"].map(passes), [true, false, true]);
    std::fs::write(&file, "members = [{ id = 1, peer = 'h:1', client = 'h:2' }]").unwrap();
    assert_eq!(["", "--name a --data-dir /e"].map(passes), [true, false]);
}

#[test]
fn a_certificate_in_a_flag_drops_no_restriction_of_the_file() {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, "[tls.clients]\ncert = '/c'\nkey = '/k'\nca = '/a'\nallowed_names = ['n']")
        .unwrap();
    let urls = "--listen-client-urls https://h:1 --advertise-client-urls https://h:1";
    for (flags, cert) in [("--cert-file /new --key-file /k", "/new"), ("--auto-tls", "/c")] {
        let tls = config(&format!("--config {} {urls} {flags}", file.path().display()))
            .unwrap()
            .tls
            .clients
            .unwrap();
        assert!(!tls.ignore_names, "{flags}");
        assert_eq!((tls.cert, tls.ca, tls.allowed_names.len()), (Some(cert.into()), Some("/a".into()), 1));
    }
    let flags = format!("--config {} {urls} --client-cert-auth=false", file.path().display());
    assert!(config(&flags).unwrap().tls.clients.unwrap().ignore_names);
}

#[test]
fn the_allowed_clients_count_beside_the_file_of_etcd() {
    let yaml = tempfile::NamedTempFile::new().unwrap();
    let text = "listen-client-urls: https://h:1\nadvertise-client-urls: https://h:1\n\
                client-transport-security: {cert-file: /c, key-file: /k, trusted-ca-file: /a}";
    std::fs::write(&yaml, text).unwrap();
    let line = format!("--config-file {} --client-cert-allowed-cn good", yaml.path().display());
    let (args, _) = serve(&line).with_config_file(None).unwrap();
    assert_eq!(args.node_config(None, None).unwrap().tls.clients.unwrap().allowed_names, ["good"]);
}

#[test]
fn an_empty_flag_for_allowed_names_is_a_mistake_beside_an_authority() {
    let given = ["--client-cert-allowed-cn", ""].map(OsString::from);
    let file = tempfile::NamedTempFile::new().unwrap();
    let check = |restrictions: &str| {
        std::fs::write(&file, format!("[tls.clients]\ncert = '/c'\nkey = '/k'\n{restrictions}")).unwrap();
        let urls = "--listen-client-urls https://h:1 --advertise-client-urls https://h:1";
        let args = serve(&format!("--config {} {urls}", file.path().display()));
        args.etcd.check_allowed_names(&given, &args.node_config(None, None).unwrap().tls)
    };
    let error = check("ca = '/a'").unwrap_err();
    assert!(error.to_string().contains("--client-cert-allowed-cn is empty"), "{error}");
    assert!(check("").is_ok());
    assert!(check("ca = '/a'\nallowed_names = ['n']").is_ok());
}

#[test]
fn flags_may_begin_with_one_dash() {
    let cli = Cli::command();
    let command = cli.find_subcommand("serve").unwrap();
    let args = ["raftkv", "serve", "-name=a", "-data-dir", "/d", "-unknown", "--log-level=info"];
    let args = as_for_etcd(args.map(OsString::from).to_vec(), std::iter::empty(), command);
    assert_eq!(args[2..], ["--name=a", "--data-dir", "/d", "-unknown", "--log-level=info"]);
}

#[test]
fn scripts_may_leave_flags_empty_and_repeat_them() {
    let cli = Cli::command();
    let command = cli.find_subcommand("serve").unwrap();
    let args =
        ["raftkv", "serve", "--cert-file=", "--auto-tls=", "--key-file", "", "-data-dir", "", "--name=a"]
            .map(OsString::from);
    assert_eq!(as_for_etcd(args.to_vec(), std::iter::empty(), command)[2..], ["--name=a"]);
    assert_eq!(config("--name a --snapshot-count 5 --name=b").unwrap().name.as_deref(), Some("b"));
}

#[test]
fn members_that_would_have_no_effect_are_refused() {
    let check = |line: &str, given: &[&str]| {
        serve(line).check_list_and_file(&Vec::from_iter(given.iter().map(OsString::from)))
    };
    assert!(check("--name a", &["--initial-cluster="]).is_err());
    assert!(check("--name a", &["-initial-cluster-file", ""]).is_err());
    assert!(check("--config-file f", &["--initial-cluster= ,"]).is_err());
    assert!(serve("--config-file f --id 1").check_ids_have_effect().is_err());
    assert!(check("--name a", &["--initial-cluster-token="]).is_ok());
    assert!(check("--name a --initial-cluster-file f", &["--initial-cluster="]).is_ok());
}

#[test]
fn a_list_file_and_a_root_password_count_with_a_configuration_file() {
    let dir = tempfile::tempdir().unwrap();
    let yaml = dir.path().join("etcd.yml");
    let list = dir.path().join("list");
    std::fs::write(&yaml, "name: a\nroot-password-file: secret\n").unwrap();
    std::fs::write(&list, "a=http://a:1\nb=http://b:1").unwrap();
    let line = format!("--config-file {} --initial-cluster-file {}", yaml.display(), list.display());
    let (args, _) = serve(&line).with_config_file(None).unwrap();
    assert_eq!(args.node_config(None, None).unwrap().members.len(), 2);
    assert_eq!(args.start.root_password_file, Some("secret".into()));
}

#[test]
fn the_guards_of_a_start_also_count_in_the_file_of_etcd() {
    let yaml = tempfile::NamedTempFile::new().unwrap();
    let with_file = |text: &str| {
        std::fs::write(&yaml, text).unwrap();
        let line = format!("--config-file {} --backup-keep 3", yaml.path().display());
        serve(&line).with_config_file(None).unwrap().0
    };
    for (id, number) in [("a".repeat(32), u128::MAX / 15 * 10), (format!("{:032}", 12), 0x12)] {
        assert_eq!(with_file(&format!("cluster-id: '{id}'")).start.cluster(), Some(number));
    }
    let args = with_file("guard-backups: true\nbackup-dir: /b\nbackup-keep: 9");
    assert!(args.start.guards_backups());
    let backups = args.node_config(None, None).unwrap().backups.unwrap();
    assert_eq!((backups.dir, backups.keep), ("/b".into(), 3));
    assert!(with_file("join: true").join);
    let passes = |text: &str| with_file(text).check_list_and_file(&[]).is_ok();
    assert!(passes("initial-cluster:"));
    for list in ["''", "[]", "{a: 'http://a:1'}"] {
        assert!(!passes(&format!("initial-cluster: {list}")), "{list}");
    }
    assert!(!passes("initial-cluster-file:") && !passes("restore: {a: file}"));
    let lacking = crate::cli::ServeArgs::of_flags(vec!["--front=http://a:1".to_owned()]).err().unwrap();
    assert!(lacking.contains("--source"), "{lacking}");
}

#[test]
fn values_can_be_written_in_many_ways() {
    let plain = "--max-request-bytes 2097152 --heartbeat-interval 100 --election-timeout 2000 --snapshot-count 100000 \
                 --auto-compaction-mode revision --auto-compaction-retention 1000000 --log-level warn --auto-tls=true \
                 --listen-client-urls https://h:1 --advertise-client-urls https://h:1 --tls-min-version TLS1.3";
    let typed = "--max-request-bytes 2MiB --heartbeat-interval 100ms --election-timeout 2s --snapshot-count 1e+05 \
                 --auto-compaction-mode Revision --auto-compaction-retention 1e+06 --log-level WARN --auto-tls=Yes \
                 --listen-client-urls https://h:1 --advertise-client-urls HTTPS://h:1/, --tls-min-version tls1.3 \
                 --force-new-cluster=No --max-txn-ops 0 --initial-cluster-state NEW";
    assert_eq!(config(typed).unwrap(), config(plain).unwrap());
    assert!(config("--heartbeat-interval 1 --election-timeout 5").is_ok(), "etcd starts with these");
    for ms in [0, 1_u64 << 60] {
        let error = config(&format!("--election-timeout {ms}")).err().unwrap();
        assert!(format!("{error:?}").contains(&format!("election_ms ({ms})")), "{error}");
    }
}
