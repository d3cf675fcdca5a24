//! `raftkv conflict` compares any stopped member, and gives only advice that applies to it.

use super::*;

impl Pods {
    fn compare(&self, here: usize, there: &str) -> Output {
        let there = self.dir.path().join(there);
        self.raftkv(&["conflict", self.volume(here).to_str().unwrap(), there.to_str().unwrap()])
    }
}

#[test]
fn a_recovered_directory_is_compared_before_its_first_start() {
    let mut pods = Pods::started(&[]);
    let large: String = (0..20_000).map(|number| number.to_string()).collect();
    assert_eq!(code(&pods.raftkv(&["put", "large", &large])), 0);
    pods.put("both");
    pods.kill_when_equal("both");
    pods.recover(2);
    let files =
        || Command::new("find").arg(pods.volume(2)).args(["-printf", "%p %s\n"]).output().unwrap().stdout;
    let (before, equal) = (files(), pods.compare(2, "m0"));
    assert!(code(&equal) == 0 && stdout(&equal).contains("at revision 1000000003"), "{equal:?}");
    assert_eq!(files(), before);

    (0..2).for_each(|pod| pods.start(pod, &[]));
    pods.put("later");
    pods.processes.fill_with(|| None);
    let text = stdout(&pods.compare(2, "m0"));
    assert!(
        text.contains("later") && text.contains("data here") && !text.contains("raftkv recover"),
        "{text}"
    );
    assert!(text.contains("restart the clients"), "{text}");
    assert!(stdout(&pods.compare(0, "m2")).contains("raftkv recover"));
}

#[test]
fn there_is_no_advice_for_equal_sides_or_about_a_file_that_does_not_exist() {
    let mut pods = Pods::started(&[]);
    pods.put("both");
    pods.kill_when_equal("both");
    let twice = pods.compare(0, "m1/../m0");
    assert!(code(&twice) == 2 && stderr(&twice).contains("are the same directory"), "{twice:?}");
    let equal = pods.compare(0, "m1");
    assert!(code(&equal) == 0 && !stdout(&equal).contains("To go on"), "{equal:?}");

    (1..3).for_each(|pod| pods.start(pod, &[]));
    pods.put("later");
    pods.processes.fill_with(|| None);
    let text = stdout(&pods.compare(0, "m1"));
    assert!(text.contains("To go on") && !text.contains("CONFLICT"), "{text}");
}

#[test]
fn the_advice_to_go_on_with_a_recovered_member_that_has_stopped_works() {
    let mut pods = Pods::started(&["--self-healing"]);
    pods.put("both");
    pods.kill_when_equal("both");
    pods.recover(2);
    (0..2).for_each(|pod| pods.start(pod, &[]));
    pods.put("later");
    pods.start(2, &[]);
    pods.refusal(2);
    pods.processes.fill_with(|| None);
    let (text, file) = (stdout(&pods.compare(2, "m0")), pods.volume(2).join("CONFLICT"));
    assert!(
        text.contains(&format!("Then delete {} and the same file of the other members", file.display())),
        "{text}"
    );
    (0..2).for_each(|pod| pods.wipe(pod));
    std::fs::remove_file(file).unwrap();
    (0..3).for_each(|pod| pods.start(pod, &[]));
    pods.wait_for_voters(3, &[]);
    pods.expect_key("both");
}
