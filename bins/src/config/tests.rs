//! Tests of the configuration.

use super::*;

const GOOD: &str = r#"
id = 2
[[members]]
id = 1
peer = "10.0.0.1:23801"
client = "10.0.0.1:23800"
[[members]]
id = 2
peer = "10.0.0.2:23801"
client = "10.0.0.2:23800"
"#;

fn load(text: &str, flags: Overrides) -> Result<NodeConfig, String> {
    let file = parse(Path::new("node.toml"), text).map_err(|e| e.to_string())?;
    NodeConfig::resolve(file, flags).map_err(|e| e.to_string())
}

#[test]
fn missing_settings_have_defaults() {
    let config = load(GOOD, Overrides::default()).unwrap();
    assert_eq!(config.data_dir, Path::new("/var/raftkv/2"));
    assert_eq!(config.peer_listen, "10.0.0.2:23801");
    assert_eq!(config.client_listen, "10.0.0.2:23800");
    assert_eq!((config.election_ticks(), config.heartbeat_ticks(), config.failover_ticks()), (60, 6, 3));
    assert!(!config.join);
    assert_eq!(config.limits.request_bytes, 1_572_864);
}

#[test]
fn the_example_lists_every_setting_with_its_default() {
    let example = include_str!("../../examples/node1.toml");
    let config = load(example, Overrides::default()).unwrap();
    assert_eq!((config.timeouts, config.limits), (Timeouts::default(), Limits::default()));
    // Defaults that depend on the disk are comments.
    let (others, limits) = example.split_once("[limits]").unwrap();
    let set =
        |line: &str| line.strip_prefix("# ").filter(|line| line.contains(" = ")).unwrap_or(line).to_owned();
    let limits: Vec<_> = limits.lines().map(set).collect();
    let example = format!("{others}[limits]{}", limits.join("\n"));
    let config = load(&example, Overrides::default()).unwrap();
    assert_eq!(config.disk, DiskLimits::new(&Limits::default(), u64::MAX));
    for section in ["timeouts", "limits"] {
        let error = load(&format!("{GOOD}[{section}]\nx = 1\n"), Overrides::default()).unwrap_err();
        let known = error.split('`').skip(3).step_by(2);
        let missing: Vec<_> = known.filter(|key| !example.contains(&format!("\n{key} = "))).collect();
        assert!(missing.is_empty(), "not in examples/node1.toml: {missing:?}");
    }
}

#[test]
fn flags_override_the_file() {
    let flags = Overrides {
        id: Some(3),
        data_dir: Some("/d".into()),
        client_listen: Some("0.0.0.0:1".into()),
        members: vec!["3=h:2,h:3".parse().unwrap()],
        ..Overrides::default()
    };
    let config = load(GOOD, flags).unwrap();
    assert_eq!((config.id, config.data_dir.as_path()), (NodeId(3), Path::new("/d")));
    assert_eq!((config.client_listen.as_str(), config.peer_listen.as_str()), ("0.0.0.0:1", "h:2"));
    assert_eq!(config.members.keys().copied().collect::<Vec<_>>(), [NodeId(3)]);
}

#[test]
fn a_node_joins_if_the_file_or_a_flag_says_so() {
    assert!(load(GOOD, Overrides { join: true, ..Overrides::default() }).unwrap().join);
    assert!(load(&format!("join = true\n{GOOD}"), Overrides::default()).unwrap().join);
}

#[test]
fn the_error_for_an_unknown_key_shows_its_line_and_the_valid_keys() {
    let text = format!("{GOOD}\n[timeouts]\nelektion_ms = 7\n");
    assert_eq!(
        load(&text, Overrides::default()).unwrap_err(),
        "node.toml:13: unknown key `elektion_ms`; known keys: `election_ms`, `heartbeat_ms`, \
         `failover_ms`, `shutdown_ms`, `watch_progress_ms`, `slow_request_ms`, `slow_apply_ms`"
    );
    let error = load(&format!("idd = 1\n{GOOD}"), Overrides::default()).unwrap_err();
    assert!(error.starts_with("node.toml:1: unknown key `idd`; known keys: `id`, `data_dir`"), "{error}");
}

#[test]
fn each_mistake_has_a_one_line_error() {
    let cases = [
        ("id = 1", "there are no members"),
        ("id = \"one\"", "node.toml:1: \"one\" is not a whole number"),
        ("id = ", "node.toml:1:"),
        (&GOOD.replace("id = 2\n[[", "[["), "the node has no id"),
        (&GOOD.replace("id = 2\n[[", "id = 9\n[["), "node 9 is not among the members (1, 2)"),
        (&GOOD.replace("id = 1", "id = 2"), "member 2 is listed twice"),
        (&GOOD.replace("id = 1", "id = 0"), "ids begin at 1"),
        (&GOOD.replace("10.0.0.1:23801", "10.0.0.2:23801"), "is listed twice among the members"),
        (&GOOD.replace("10.0.0.1:23801", "10.0.0.1"), "it must be HOST:PORT"),
        (&GOOD.replace("client = \"10.0.0.1:23800\"", ""), "missing key `client`"),
        (&format!("store = \"rocks\"\n{GOOD}"), "unknown value `rocks`"),
        (
            &format!("peer_listen = \"a:1\"\n{}", GOOD.replace("peer = \"", "peer = \"https://")),
            "does not serve that scheme",
        ),
        (&format!("peer_listen = \"a:1\"\nclient_listen = \"a:1\"\n{GOOD}"), "are both a:1"),
        (&format!("{GOOD}[timeouts]\nelection_ms = 100\n"), "at least three times"),
        (&format!("{GOOD}[limits]\nrequest_bytes = 1\n"), "limits.request_bytes is 1"),
        (&format!("{GOOD}[limits]\nsegment_bytes = 4096\n"), "limits.segment_bytes is 4096"),
        (&format!("{GOOD}[limits]\nreads = 0\n"), "limits.reads must be at least 1"),
        (&format!("{GOOD}[limits]\nfree_low_bytes = 1\n"), "limits.free_low_bytes is 1;"),
        (
            &format!("{GOOD}[limits]\nfree_low_bytes = 268435456\nfree_critical_bytes = 268435457\n"),
            "limits.free_critical_bytes is 268435457",
        ),
        (&format!("{GOOD}[limits]\nuncommitted_bytes = 9\n"), "limits.uncommitted_bytes is 9"),
        (&format!("{GOOD}[limits]\nunapplied_bytes = 9\n"), "limits.unapplied_bytes is 9"),
        (
            &format!("{GOOD}[limits]\nmemory_bytes = 512\n"),
            "--memory-bytes is 512; it must be at least 64MiB",
        ),
        (&format!("{GOOD}[limits]\ncheckpoint_bytes = 9\n"), "limits.checkpoint_bytes is 9"),
        (&format!("{GOOD}[timeouts]\nfailover_ms = 601\n"), "timeouts.failover_ms (601) must not be more"),
        (
            "id = 4\njoin = true\n[[members]]\nid = 4\npeer = \"a:1\"\nclient = \"a:2\"\n",
            "list at least one of its members",
        ),
    ];
    for (text, expected) in cases {
        let error = load(text, Overrides::default()).unwrap_err();
        assert!(error.contains(expected), "{text}\nsays: {error}");
        assert_eq!(error.lines().count(), 1, "{error}");
    }
    for flag in ["1", "1=a:1", "x=a:1,b:1"] {
        assert!(flag.parse::<MemberFlag>().unwrap_err().contains("ID=PEER_ADDRESS,CLIENT_ADDRESS"));
    }
}

#[test]
fn an_address_to_listen_on_can_be_named_twice() {
    let found = listen_addresses("http://h:1, http://h:1/,https://h:2").unwrap();
    assert_eq!(found.iter().map(|found| found.address).collect::<Vec<_>>(), ["h:1", "h:2"]);
}

#[test]
fn a_file_means_the_same_however_it_was_typed_and_saved() {
    let plain = "id = 1\njoin = true\nlog_format = \"json\"\n\
                 members = [{ id = 1, peer = \"a:1\", client = \"a:2\" }, { id = 2, peer = \"b:1\", client = \"b:2\" }]\n\
                 [timeouts]\nelection_ms = 5000\n\
                 [limits]\ncache_bytes = 67108864\nsegment_bytes = 8388608\nkeep_log_seconds = 120\nreads = 10000\n";
    let typed = "id = \"1\"\njoin = Yes\nlog_format = \"JSON\"\nstore = Sled\n\
                 members = [{ id = 1, peer = \" a:1\", client = \"http://a:2\" }, { id = 2, peer = \"b:1\", client = \"b:2/\" }]\n\
                 [timeouts]\nelection_ms = \"5s\"\n\
                 [limits]\ncache_bytes = 64 MiB # more\nsegment_bytes = 8.388608e+06\nkeep_log_seconds = 2m\nreads = 1e4\n";
    let file = tempfile::NamedTempFile::new().unwrap();
    let load = |bytes: &[u8]| {
        std::fs::write(&file, bytes).unwrap();
        NodeConfig::load(Some(file.path()), Overrides::default()).map_err(|error| error.to_string())
    };
    let expected = load(plain.as_bytes()).unwrap();
    let windows = format!("\u{FEFF}{}", typed.replace('\n', "\r\n"));
    let utf16: Vec<u8> = windows.encode_utf16().flat_map(u16::to_le_bytes).collect();
    for bytes in [typed.as_bytes(), windows.as_bytes(), &utf16] {
        assert_eq!(load(bytes).unwrap(), expected);
    }
    let error = load(typed.replace("64 MiB", "64M").as_bytes()).unwrap_err();
    assert!(error.contains(":9: \"64M\" is ambiguous"), "{error}");
}
