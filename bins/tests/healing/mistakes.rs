//! An operator errs. No second cluster takes members or writes, and `status`, the metrics and the page say what is wrong.

use super::*;
use crate::common::single::http;

impl Pods {
    fn status_with(&self, text: &str) -> Output {
        self.wait(text, || Some(self.raftkv(&["status"])).filter(|status| stdout(status).contains(text)))
    }

    /// Waits until a pod has this many concerns of a kind, in its metrics and on its page.
    fn expect_concerns(&self, pod: usize, kind: &str, count: usize) {
        let page = |path: &str| http(&self.endpoints()[pod], &format!("GET {path}"), "", "").body;
        let line = format!("raftkv_concerns{{kind=\"{kind}\"}} {count}\n");
        self.wait(&line, || {
            (page("/metrics").contains(&line) && (count == 0 || page("/ui/state").contains(kind)))
                .then_some(())
        });
    }

    fn wait_for_line(&self, pod: usize, since: usize, text: &str) {
        self.wait(text, || self.log(pod)[since..].contains(text).then_some(()));
    }

    fn has_log(&self, pod: usize) -> bool {
        self.volume(pod).join("logs").exists()
    }
}

#[test]
fn two_empty_members_are_named_with_the_next_step_and_form_no_cluster_from_a_short_list() {
    let mut pods = Pods::started(&["--self-healing"]);
    (0..2).for_each(|pod| pods.wipe(pod));
    let since = [0, 1].map(|pod| pods.log(pod).len());
    (0..2).for_each(|pod| pods.start(pod, &[]));
    // The advice comes only when the leader has stepped down.
    let status = pods.wait("status names the cause and the next step", || {
        let status = pods.raftkv(&["status"]);
        let text = stdout(&status);
        (text.contains("has lost its data") && text.contains("`raftkv recover`")).then_some(status)
    });
    assert_eq!(code(&status), 1, "{status:?}");
    pods.expect_concerns(2, "empty_member", 2);
    (0..2).for_each(|pod| pods.wait_for_line(pod, since[pod], "the cluster exists"));

    let since = pods.log(0).len();
    pods.list(2);
    pods.expect_concerns(2, "list_differs", 1);
    pods.wait("the short list has had its effect", || {
        (pods.has_log(0) || pods.log(0)[since..].contains("waiting for a cluster to join")).then_some(())
    });
    assert!(!pods.has_log(0) && !pods.has_log(1));
}

#[test]
fn a_stray_volume_is_named_and_takes_no_empty_member() {
    let mut pods = Pods::started(&["--self-healing"]);
    pods.processes.fill_with(|| None);
    let kept = pods.dir.path().join("kept");
    std::fs::rename(pods.volume(0), &kept).unwrap();
    pods.list(1);
    pods.start(0, &[]);
    pods.wait_for_voters(1, &[]);
    pods.start(2, &[]);
    assert_eq!(code(&pods.status_with("another cluster answers at")), 1);
    pods.expect_concerns(2, "second_cluster", 1);

    pods.list(3);
    pods.wipe(1);
    pods.start(1, &[]);
    pods.wait("the stray cluster has decided", || {
        (pods.has_log(1) || pods.log(0).contains("m1 is not added")).then_some(())
    });
    assert!(!pods.has_log(1));
    pods.wipe(0);
    std::fs::rename(&kept, pods.volume(0)).unwrap();
    pods.start(0, &[]);
    pods.wait_for_voters(3, &[]);
    (0..3).for_each(|pod| pods.expect_concerns(pod, "second_cluster", 0));
}

#[test]
fn files_that_were_set_aside_are_named_until_they_are_deleted() {
    let mut pods = Pods::started(&["--self-healing"]);
    let former = pods.member(2);
    pods.processes[2] = None;
    pods.list(2);
    pods.wait_for_voters(2, &[]);
    pods.list(3);
    pods.status_with("lists m2 at");
    pods.start(2, &[]);
    pods.wait_for_voters(3, &[former]);
    pods.status_with("aside, in removed-3");
    pods.expect_concerns(2, "data_set_aside", 1);
    std::fs::remove_dir_all(pods.volume(2).join("removed-3")).unwrap();
    pods.expect_concerns(2, "data_set_aside", 0);
}

#[test]
fn members_with_data_start_although_their_list_is_empty() {
    let mut pods = Pods::started(&["--self-healing"]);
    pods.processes.fill_with(|| None);
    pods.list(0);
    (0..3).for_each(|pod| pods.start(pod, &[]));
    pods.wait("they serve", || (code(&pods.raftkv(&["put", "k", "v"])) == 0).then_some(()));
    assert!(pods.log(0).contains("lists no member"), "{}", pods.log(0));
}

#[test]
fn a_member_that_is_added_by_hand_is_not_taken_for_silent_when_it_arrives() {
    // A newcomer has two election timeouts to start, which are 600 ticks.
    let mut pods = Pods::started(&["--self-healing", "--election-timeout=3000"]);
    let add = format!(r#"{{"peerURLs": ["{}"], "isLearner": true}}"#, pods.peer_url(3));
    pods.wait("it is added", || {
        (http(&pods.endpoints()[0], "POST /v3/cluster/member/add", "", &add).status == 200).then_some(())
    });
    let silent_ticks = |status: Value| {
        let peers = status["nodes"].as_array()?.iter().filter_map(|node| node["peers"].as_array()).flatten();
        peers.filter_map(|peer| peer["silent_ticks"].as_u64()).max()
    };
    pods.wait("it has long been silent", || {
        silent_ticks(serde_json::from_slice(&pods.raftkv(&["status", "--json"]).stdout).ok()?)
            .filter(|ticks| *ticks > 700)
    });
    // Only its own list names it.
    let list: String = (0..4).map(|pod| format!("m{pod}={}\n", pods.peer_url(pod))).collect();
    std::fs::write(pods.dir.path().join("longer"), list).unwrap();
    pods.start(3, &["--initial-cluster-file=longer"]);
    pods.wait("it answers", || Some(pods.member(3)).filter(|member| member["answers"] == true));
    pods.status_with("does not list the member m3");
    for (request, body) in [("GET /health", ""), ("GET /readyz", ""), ("POST /v3/maintenance/alarm", "{}")] {
        let answer = http(&pods.endpoints()[3], request, "", body);
        assert!(answer.status == 503 && answer.body.contains("does not vote"), "{answer:?}");
    }
}

#[test]
fn a_forced_restore_forms_a_cluster_alone_which_keeps_all_urls_and_the_others_join() {
    let mut pods = Pods::started(&["--self-healing"]);
    let backup = pods.dir.path().join("backup").display().to_string();
    assert_eq!(
        [code(&pods.raftkv(&["put", "k", "v"])), code(&pods.raftkv(&["snapshot", "save", &backup]))],
        [0, 0]
    );
    (0..3).for_each(|pod| pods.wipe(pod));
    assert_eq!(
        code(&raftkv(&["snapshot", "restore", &backup, "--data-dir", pods.volume(1).to_str().unwrap()], "")),
        0
    );
    let urls = format!("--advertise-client-urls=http://{},http://second:1", pods.endpoints()[1]);
    pods.start(1, &["--force-new-cluster", &urls]);
    pods.wait("it serves", || (stdout(&pods.raftkv(&["get", "k"])) == "v\n").then_some(()));
    [0, 2].into_iter().for_each(|pod| pods.start(pod, &[]));
    pods.wait_for_voters(3, &[]);
    let members = || http(&pods.endpoints()[0], "POST /v3/cluster/member/list", "", "{}").body;
    pods.wait("both URLs are listed", || members().contains("http://second:1").then_some(()));
}
