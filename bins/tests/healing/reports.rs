//! What `status`, `why`, the page and the probes say about second clusters, empty members and names.

use raft::identity::ClusterId;

use super::*;

impl Pods {
    fn page(&self, pod: usize, path: &str) -> (u16, String) {
        let answer = http(&self.endpoints()[pod], &format!("GET {path}"), "", "");
        (answer.status, answer.body)
    }

    fn status_at(&self, order: &[usize]) -> String {
        let endpoints: Vec<_> = order.iter().map(|pod| self.endpoints()[*pod].clone()).collect();
        stdout(&raftkv(&["status", "--endpoints", &endpoints.join(",")], ""))
    }
}

#[test]
fn of_two_clusters_status_shows_the_larger_and_leaves_the_choice_to_a_person() {
    let mut pods = Pods::started(&[]);
    pods.wipe(2);
    let alone = format!("m2={}\n", pods.peer_url(2));
    std::fs::write(pods.dir.path().join("alone"), alone).unwrap();
    // It bootstraps only if no cluster calls.
    pods.processes.fill_with(|| None);
    pods.start(2, &["--initial-cluster-file=alone"]);
    pods.wait("it has bootstrapped", || (pods.page(2, "/readyz").0 == 200).then_some(()));
    (0..2).for_each(|pod| pods.start(pod, &[]));
    pods.wait("both work", || (0..3).all(|pod| pods.page(pod, "/readyz").0 == 200).then_some(()));
    let ([large, small], stray) = ([0, 2].map(|pod| ClusterId(pods.cluster(pod))), &pods.endpoints()[2]);
    for order in [&[0, 1, 2][..], &[2, 1, 0], &[2, 0], &[1]].repeat(3) {
        let text = pods.status_at(order);
        assert!(text.contains(&format!("\ncluster {large}\n")), "{text}");
        assert!(text.contains(&format!("answers at {stray}, and is not shown: cluster {small}")), "{text}");
        assert!(text.contains("A person must choose"), "{text}");
    }
    let file = pods.dir.path().join("backup");
    for command in [
        &["member", "list"][..],
        &["leader", "transfer"],
        &["compact", "1"],
        &["snapshot", "save", file.to_str().unwrap()],
    ] {
        // On a busy machine, an endpoint can be too slow to be compared.
        pods.wait("the command is refused", || {
            let _ = std::fs::remove_file(&file);
            let output = pods.raftkv(command);
            (code(&output) == 2 && stderr(&output).contains("different clusters")).then_some(())
        });
    }

    pods.processes[1] = None;
    let shown = |order: [usize; 2]| {
        let text = pods.status_at(&order);
        assert!(text.contains("A person must choose") && text.contains("`raftkv conflict"), "{text}");
        assert!(!text.contains("stop the nodes") && !text.contains("Stop that"), "{text}");
        text.lines().find(|line| line.starts_with("cluster ")).map(str::to_owned)
    };
    (0..3).for_each(|_| assert_eq!(shown([0, 2]), shown([2, 0])));
}

#[test]
fn each_empty_member_has_a_row() {
    let mut pods = Pods::started(&["--self-healing"]);
    (0..2).for_each(|pod| pods.wipe(pod));
    let since = [0, 1].map(|pod| pods.log(pod).len());
    (0..2).for_each(|pod| pods.start(pod, &[]));
    pods.wait("both wait", || {
        (0..2).all(|pod| pods.log(pod)[since[pod]..].contains("the cluster exists")).then_some(())
    });
    for order in [[0, 1, 2], [2, 1, 0]].repeat(4) {
        let text = pods.status_at(&order);
        assert_eq!((text.matches(" starting ").count(), text.matches(" m2 ").count()), (2, 1), "{text}");
    }
}

#[test]
fn status_names_a_member_that_never_started_and_tls_errors_and_needs_no_login() {
    let mut pods = Pods::started(&[]);
    // Until its version is raised, a new cluster stores addresses without their scheme.
    pods.wait("the cluster stores URLs", || (pods.member(0)["peer"] == pods.peer_url(0)).then_some(()));
    run(async {
        let endpoint = Endpoint::from_shared(format!("http://{}", pods.endpoints()[0])).unwrap();
        let learner = MemberAddRequest { peer_ur_ls: vec![pods.peer_url(3)], is_learner: true };
        ClusterClient::new(endpoint.connect().await.unwrap()).member_add(learner).await.unwrap();
    });
    let expected = format!("member 4 was added at {}, but has not started", pods.peer_url(3));
    pods.wait("status names it", || pods.status_at(&[0]).contains(&expected).then_some(()));

    pods.make_certificate("unused");
    let authority = format!("--cacert={}", pods.dir.path().join("unused.ca").display());
    let endpoint = pods.endpoints()[0].clone();
    let status = |option: &str| raftkv(&["status", option, "--timeout=1", "--endpoints", &endpoint], "");
    let refused = status(&authority);
    assert!(code(&refused) == 2 && stderr(&refused).contains("both use TLS"), "{refused:?}");

    (1..3).for_each(|pod| pods.processes[pod] = None);
    let shown = status("--user=root:password");
    assert!(code(&shown) == 1 && stdout(&shown).contains("no answer from m1"), "{shown:?}");
}

/// Starts the last pod empty, and set to a cluster that does not exist.
fn with_waiting_member() -> Pods {
    let mut pods = Pods::started(&["--self-healing"]);
    pods.wipe(2);
    pods.start(2, &[&format!("--cluster-id={}", ClusterId(1))]);
    pods.wait("it waits", || pods.log(2).contains("waiting for a cluster to join").then_some(()));
    pods
}

#[test]
fn an_empty_member_is_one_concern_with_one_address() {
    let mut pods = with_waiting_member();
    let concerns = |pod: usize| {
        let status: Value = serde_json::from_slice(&pods.raftkv(&["status", "--json"]).stdout).ok()?;
        let node = status["nodes"].as_array()?.iter().find(|node| node["name"] == format!("m{pod}"))?;
        let all = node["concerns"].as_array()?.iter().filter(|it| it["kind"] == "empty_member");
        Some(all.map(|it| it["text"].to_string()).collect::<String>()).filter(|text| !text.is_empty())
    };
    let port = format!(":{}", pods.ports[2].1);
    // The leader adds a successor at the same address meanwhile.
    for pod in [0, 1].repeat(5) {
        let text = pods.wait("it is found", || concerns(pod));
        assert_eq!(text.matches(&port).count(), 1, "{text}");
        run(sleep_ms(300));
    }
    pods.processes[1] = None;
    let no_leader = || pods.status_at(&[0]).lines().find(|it| it.starts_with("no leader")).map(str::to_owned);
    let line = pods.wait("there is no leader", no_leader);
    assert!(line.matches(&port).count() <= 1, "{line}");
}

#[test]
fn a_member_that_waits_for_a_cluster_is_alive_and_not_ready_at_once() {
    let pods = with_waiting_member();
    for (path, expected) in [
        ("/livez", 200),
        ("/livez/serializable_read", 200),
        ("/health?serializable=true", 200),
        ("/metrics", 200),
        ("/readyz", 503),
        ("/readyz?exclude=non_learner", 503),
        ("/health", 503),
    ] {
        let (began, (status, body)) = (now(), pods.page(2, path));
        // A read would wait for seven seconds.
        assert!(status == expected && now().since(began) < Duration::from_secs(5), "{path}: {status} {body}");
    }
}

#[test]
fn why_and_the_page_call_members_by_their_names() {
    let pods = Pods::started(&["--self-healing"]);
    pods.wait("the leader hands over", || (code(&pods.raftkv(&["leader", "transfer"])) == 0).then_some(()));
    let is_named = |text: &str| {
        ["took over", "handed over"]
            .iter()
            .all(|verb| (0..3).any(|pod| text.contains(&format!("m{pod} {verb}"))))
    };
    pods.wait("`why` has names", || is_named(&stdout(&pods.raftkv(&["why"]))).then_some(()));
    pods.wait("the page has names", || is_named(&pods.page(0, "/ui/state").1).then_some(()));
}

#[test]
fn members_that_wait_behind_a_root_password_answer_probes_but_no_client() {
    let mut pods = Pods::started(&["--self-healing"]);
    std::fs::write(pods.dir.path().join("password"), "secret").unwrap();
    (0..3).for_each(|pod| pods.wipe(pod));
    let pinned = format!("--cluster-id={}", ClusterId(1));
    pods.start(0, &[&pinned, "--root-password-file=password"]);
    pods.start(1, &[&pinned]);
    pods.wait("both wait", || {
        (0..2).all(|pod| pods.log(pod).contains("waiting for a cluster to join")).then_some(())
    });
    assert_eq!(["/livez", "/readyz"].map(|path| pods.page(0, path).0), [200, 503]);
    assert_eq!(pods.page(0, "/ui/state").0, 404);
    let text = pods.status_at(&[1]);
    assert!(
        text.contains("no node that answers has the data of a cluster") && text.contains("restore a backup"),
        "{text}"
    );
}

#[test]
fn a_learner_without_self_healing_is_healthy_but_not_ready() {
    let mut pods = Pods::started(&[]);
    let add = format!(r#"{{"peerURLs": ["{}"], "isLearner": true}}"#, pods.peer_url(3));
    pods.wait("it is added", || {
        (http(&pods.endpoints()[0], "POST /v3/cluster/member/add", "", &add).status == 200).then_some(())
    });
    pods.list(4);
    pods.start(3, &["--initial-cluster-state=existing"]);
    pods.wait("it answers", || Some(pods.member(3)).filter(|member| member["answers"] == true));
    pods.wait("it is healthy", || (pods.page(3, "/health").0 == 200).then_some(()));
    assert_eq!(pods.page(3, "/readyz").0, 503);
}
