use super::*;

#[test]
fn the_command_line_definition_is_valid() {
    Cli::command().debug_assert();
}

#[test]
fn the_transaction_example_in_the_help_can_be_parsed() {
    let example = keys::TXN_HELP.split('\'').nth(1).unwrap();
    assert_eq!(crate::output::json::parse_txn(example).unwrap().compares.len(), 1);
}

#[test]
fn global_options_are_accepted_before_and_after_the_subcommand() {
    for line in [
        "raftkv --endpoints a:1,b:2 get k",
        "raftkv get --endpoints a:1,b:2 k",
        "raftkv get k --endpoints a:1,b:2",
    ] {
        let cli = Cli::parse_from(line.split(' '));
        let Command::Get(get) = cli.command else { panic!("{line}") };
        assert_eq!((get.key.as_str(), cli.global.endpoints), ("k", vec!["a:1".to_owned(), "b:2".to_owned()]));
    }
}

#[test]
fn endpoints_and_times_can_be_written_as_for_etcdctl() {
    let parse = |options: &[&str]| {
        let mut global = Cli::parse_from([&["raftkv", "status"], options].concat()).global;
        global.remove_schemes().map(|()| (global.endpoints.join(" "), global.timeout.as_millis()))
    };
    let expected = Ok(("a:1 [::1]:2".to_owned(), 1500));
    assert_eq!(parse(&["--endpoints", "HTTP://a:1/, [::1]:2,", "--timeout", "1.5"]), expected);
    assert_eq!(
        parse(&["--endpoints", "https://a:1,[::1]:2", "--timeout", "1s500ms", "--cacert", "f"]),
        expected
    );
    assert!(parse(&["--endpoints", "https://a:1"]).unwrap_err().contains("needs --cacert"));
    assert!(parse(&["--endpoints", "http://a:1", "--cacert", "f"]).unwrap_err().contains("means no TLS"));
}

#[test]
fn impossible_arguments_are_usage_errors() {
    let lines = [
        "raftkv",
        "raftkv get",
        "raftkv del a b --prefix",
        "raftkv bench put --clients 0",
        "raftkv bench put --seconds -1",
        "raftkv get k --endpoints ftp://h:1",
        "raftkv serve --member nonsense",
        "raftkv serve --member 1=https://h:1,h:2",
        "raftkv local --base-port 65530",
        "raftkv compact soon",
        "raftkv watch a b --prefix",
        "raftkv watch a --from-revision 0",
        "raftkv get k --any --serializable",
        "raftkv member",
        "raftkv member add 4",
        "raftkv member add 4=a:1",
        "raftkv member add 4=a:1,b",
        "raftkv member add 4=a:1,b:2 --wait -1",
        "raftkv member remove",
        "raftkv member replace 4=a:1,b:2",
        "raftkv member update b=a:1",
        "raftkv leader lease on --duration-ms 1",
        "raftkv leader lease on --drift-ppm 1000000",
        "raftkv lease grant 0",
        "raftkv lease grant 10 --id 0",
        "raftkv lease ttl lease",
        "raftkv put k v --lease 0",
        "raftkv snapshot save",
        "raftkv snapshot restore f",
        "raftkv snapshot restore f --data-dir d --bump-revision -1",
    ];
    for line in lines {
        let error = Cli::try_parse_from(line.split(' ')).unwrap_err();
        assert_eq!(error.exit_code(), 2, "{line}");
    }
}

#[test]
fn lists_of_urls_may_have_spaces_and_a_comma_at_the_end() {
    let cli = Cli::parse_from("raftkv|serve|--source=http://a:1, http://b:1,|--front=http://c:1,".split('|'));
    let Command::Serve(args) = cli.command else { panic!("{cli:?}") };
    assert_eq!(args.follow.source.urls(), ["http://a:1", "http://b:1"]);
    assert_eq!(args.follow.front_urls(), ["http://c:1"]);
}

#[test]
fn the_proxies_of_etcd_are_refused_with_advice() {
    let error = refuse_proxies(&["etcd".into(), "grpc-proxy".into(), "start".into()]).unwrap_err();
    assert!(error.to_string().contains("in front of raftkv"), "{error}");
    assert!(refuse_proxies(&["raftkv".into(), "get".into(), "gateway".into()]).is_ok());
}
