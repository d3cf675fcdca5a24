//! Zones and leader priorities.

use serde_json::Value;

use crate::common::pods::Pods;

use crate::common::stdout;

fn leader_zone(pods: &Pods) -> Option<String> {
    let status: Value = serde_json::from_slice(&pods.raftkv(&["status", "--json"]).stdout).ok()?;
    let leader = status["nodes"].as_array()?.iter().find(|node| node["id"] == status["leader"])?;
    Some(leader["zone"].as_str()?.to_owned())
}

#[test]
fn the_leader_returns_to_its_zone_and_status_says_which_zones_may_fail() {
    let mut pods = Pods::started(&["--self-healing", "--leader-priority=east=2,third=0"]);
    let restart = |pods: &mut Pods, pod: usize, zone: &str| {
        pods.processes[pod] = None;
        pods.start(pod, &["--zone", zone]);
    };
    let says = |pods: &Pods, lines: &[&str]| {
        let has_all = |status: &String| lines.iter().all(|line| status.contains(line));
        pods.wait(lines[0], || Some(stdout(&pods.raftkv(&["status"]))).filter(has_all));
    };
    assert!(pods.log(0).contains("has no --zone"), "{}", pods.log(0));
    restart(&mut pods, 1, "west");
    says(&pods, &["zone west (node 2): its loss may stop the cluster"]);
    restart(&mut pods, 2, "west");
    says(&pods, &["zone west (nodes 2, 3): its loss stops the cluster"]);
    restart(&mut pods, 2, "third");
    restart(&mut pods, 0, "east");
    says(
        &pods,
        &["zone east (node 1): the cluster survives its loss", "node 1 has 2, node 2 has 1, node 3 has 0"],
    );

    pods.wait("east leads", || leader_zone(&pods).filter(|zone| zone == "east"));
    // It forgets the restart of the preferred member, which would lengthen the wait.
    restart(&mut pods, 1, "west");
    pods.wait("a transfer", || pods.raftkv(&["leader", "transfer", "2"]).status.success().then_some(()));
    let is_named = |why: &String| why.contains("m1 handed over to a member with a higher priority");
    pods.wait("the handover", || Some(stdout(&pods.raftkv(&["why"]))).filter(is_named));
    pods.wait("east leads again", || leader_zone(&pods).filter(|zone| zone == "east"));
    pods.processes[0] = None;
    pods.wait("west leads", || leader_zone(&pods).filter(|zone| zone == "west"));
    says(&pods, &["zone third (node 3): its loss stops the cluster"]);

    let Some(browser) = testkit::browser::Browser::start() else { return };
    let member = &pods.endpoints()[1];

    browser.visit(&format!("http://{member}/ui"));
    let shows = |pods: &Pods, text: &str| {
        pods.wait(text, || {
            browser.run("return document.body.textContent").as_str()?.contains(text).then_some(())
        });
    };
    shows(&pods, "Zones that may failnonestops without third or west");
    restart(&mut pods, 0, "east");
    shows(&pods, "Zones that may failany onesurvives the loss of east or third or west");
    shows(&pods, "zone east, leader priority 2");
}
