//! The page at `/ui`, in a headless browser. Without Chromium and its driver, only the checks over HTTP run.
//! `RAFTKV_SCREENSHOTS=DIR` saves screenshots.

use serde_json::{Value, json};

use crate::common::single::{Single, http};
use crate::common::{Cluster, PATIENCE, eventually, now, run, sleep_ms};
use testkit::browser::Browser;

/// It has no slash, so that all of it is in one prefix.
const MARKUP: &str = "<img src=x onerror=alert(1)>";

/// Waits until a condition in JavaScript holds, and calls `meanwhile` between two looks.
fn wait_until(browser: &Browser, condition: &str, meanwhile: impl Fn()) {
    let deadline = now() + PATIENCE;
    while browser.run(&format!("return {condition}")) != true {
        assert!(now() < deadline, "not {condition}: {}", browser.run("return document.body.innerText"));
        meanwhile();
        run(sleep_ms(100));
    }
}

/// The condition that an element is visible and contains a text.
fn shows(id: &str, text: &str) -> String {
    let element = format!("document.getElementById('{id}')");
    format!("{element}.checkVisibility() && {element}.textContent.includes({})", json!(text))
}

fn wait(browser: &Browser, id: &str, expected: &str) {
    wait_until(browser, &shows(id, expected), || ());
}

/// Fails if a script has failed, if the page broke its policy, or if it asked anything but `members`.
fn assert_clean(browser: &Browser, page: &str, members: &[String]) {
    let is_expected = |error: &String| {
        let about = |member| {
            error.starts_with(&format!("asked the network for http://{member}/"))
                || error.starts_with(&format!("\"http://{member}/"))
                    && error.contains("Failed to load resource")
        };
        members.iter().any(about)
    };
    let errors: Vec<_> = browser.errors_at(page).into_iter().filter(|error| !is_expected(error)).collect();
    assert!(errors.is_empty(), "{errors:#?}");
    assert_eq!(browser.run("return document.querySelectorAll('img').length"), 0);
}

#[test]
fn follows_the_cluster_through_the_death_of_its_own_member() {
    let Some(browser) = Browser::start() else { return };
    let mut cluster = Cluster::started();
    let leader: usize = cluster.json(&["status"])["leader"].to_string().trim_matches('"').parse().unwrap();
    let page = format!("http://{}/ui", cluster.endpoints[leader - 1]);
    browser.visit(&page);
    wait(&browser, "verdict", "Healthy");
    wait(&browser, "tiles", "Members that may fail13 of 3 voters up");
    wait(&browser, "tiles", "not scheduled");
    wait(&browser, "members", &format!("leader{}", env!("CARGO_PKG_VERSION")));
    let put = || drop(cluster.json(&["put", &format!("/{MARKUP}/key"), "value"]));
    wait_until(&browser, &shows("prefixes", MARKUP), put);
    wait_until(&browser, &shows("clients", "127.0.0.1"), put);
    let has_line = "document.querySelector('#latency path.writes').getAttribute('d') !== ''";
    wait_until(&browser, has_line, put);

    cluster.kill(leader);
    wait(&browser, "verdict", &format!("one more failure stops the clustern{leader} is down"));
    wait(&browser, "source", &format!("because {} does not answer", cluster.endpoints[leader - 1]));
    wait(&browser, "tiles", "Members that may fail02 of 3 voters up");
    wait(&browser, "events", "took over");
    wait(&browser, "rate", "elected");
    browser.screenshot("ui-failover");

    let (second, third) = (leader % 3 + 1, (leader + 1) % 3 + 1);
    cluster.kill(second);
    wait(&browser, "verdict", "No leader: the majority is lost1 of 3 voters");
    browser.screenshot("ui-no-majority");
    cluster.kill(third);
    wait(&browser, "verdict", "No member answers");
    wait(&browser, "members", "down");
    browser.screenshot("ui-silence");

    cluster.start_all();
    wait(&browser, "verdict", "Healthy");
    assert_clean(&browser, &page, &cluster.endpoints);
}

/// Adds the users `root` and `guest`, whose passwords are their names, and enables authentication.
fn enable_users(node: &Single) {
    for (path, body) in [
        ("user/add", json!({ "name": "root", "password": "root" })),
        ("user/add", json!({ "name": "guest", "password": "guest" })),
        ("role/add", json!({ "name": "root" })),
        ("user/grant", json!({ "user": "root", "role": "root" })),
        ("enable", json!({})),
    ] {
        let response = node.post(&format!("auth/{path}"), "", &body.to_string());
        assert_eq!(response.status, 200, "{path}: {response:?}");
    }
}

#[test]
fn needs_the_role_root() {
    let mut node = Single::new();
    let (name, backups) = (MARKUP.replace([' ', '='], "-"), node.path("backups"));
    node.start(&["--name", &name, "--backup-dir", &backups, "--bcrypt-cost", "4"]);
    let state = |headers: &str| http(&node.client, "GET /ui/state", headers, "");
    let state_for = |user: &str| {
        let login =
            node.post("auth/authenticate", "", &json!({ "name": user, "password": user }).to_string());
        let login: Value = serde_json::from_str(&login.body).unwrap();
        state(&format!("Authorization: {}\r\n", login["token"].as_str().unwrap()))
    };
    assert_eq!(state("").status, 200);
    enable_users(&node);
    assert!(state_for("root").body.contains(&name));
    for (response, status) in
        [(state(""), 401), (state("Authorization: x\r\n"), 401), (state_for("guest"), 403)]
    {
        assert!(response.status == status && !response.body.contains(&name), "{response:?}");
    }

    let Some(browser) = Browser::start() else { return };
    let page = format!("http://{}/ui", node.client);
    let log_in = |user: &str, password: &str| {
        wait(&browser, "login", "Password");
        browser.run("const user = document.getElementById('user'); user.value = ''; user.focus()");
        // WebDriver's codes for Tab and Enter.
        browser.type_keys(&format!("{user}\u{e004}{password}\u{e007}"));
    };
    browser.visit(&format!("{page}/"));
    log_in("root", "wrong");
    wait(&browser, "login-error", "invalid user ID or password");
    browser.screenshot("ui-login");
    log_in("guest", "guest");
    wait(&browser, "verdict", "does not have the role root");
    log_in("root", "root");
    wait(&browser, "members", &name);
    wait(&browser, "tiles", " s agoevery 60 min");
    browser.run("document.getElementById('logout').click()");
    wait(&browser, "verdict", "needs a user with the role root");
    assert_eq!(browser.run("return document.getElementById('members').textContent"), "");
    assert_clean(&browser, &page, std::slice::from_ref(&node.client));
}

#[test]
fn a_founder_names_the_members_that_it_waits_for() {
    let mut cluster = Cluster::configured();
    cluster.start(1);
    let state = || http(&cluster.endpoints[0], "GET /ui/state", "", "");
    run(eventually("the member listens", || async { state().body.contains("n3 at") }));
    let refused = state();
    assert!(refused.status == 503 && refused.body.contains("to form a cluster"), "{refused:?}");
}

#[test]
fn only_reads_and_is_served_only_where_keys_are() {
    let mut node = Single::started(&[]);
    let page = http(&node.client, "GET /ui", "", "");
    assert!(
        page.head.contains("content-security-policy: default-src 'none'; script-src 'self';"),
        "{page:?}"
    );
    assert!(page.head.contains(&format!("connect-src 'self' http://{}\r\n", node.client)), "{page:?}");
    assert_eq!(http(&node.client, "POST /ui/state", "", "").status, 405);
    assert_eq!(http(&node.client, "GET /ui/other", "", "").status, 404);
    assert_eq!(http(&node.metrics, "GET /ui/state", "", "").status, 404);
    node.start(&["--enable-grpc-gateway=false"]);
    let refused = http(&node.client, "GET /ui/state", "", "");
    assert!(refused.status == 404 && refused.body.contains("--enable-grpc-gateway"), "{refused:?}");
}
