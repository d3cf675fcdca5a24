//! Client commands against a scripted node: lost answers, slow learners and concurrent operators.

use std::collections::BTreeSet;
use std::process::Output;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use crate::common::{code, now, patient, raftkv, run, stderr, stdout};
use kv::command::{CommandBody, Refusal, Response};
use kv::wire::{
    Answer, ClientHello, FrameStream, LeaseReport, Membership, NodeReport, Outcome, PeerReport, Reply,
    Request, RequestBody, ServerHello, ServerReason,
};
use raft::clock::Monotonic;
use raft::core::{Change, Configuration, Member, NodeId, RoleName};
use raft::net::{Net, RealNet};

/// How the node answers a change. `None` closes the connection.
type OnChange = fn(&mut ScriptedNode, &[Change]) -> Option<Outcome>;

type Later = fn(&mut ScriptedNode);

/// The state that the scripted node reports: three voters, of which the first leads, and a learner.
struct ScriptedNode {
    membership: Membership,
    report: NodeReport,
    /// Entries that the learner receives per status request.
    learner_speed: u64,
    membership_requests: u64,
    /// What happens at this request for the membership.
    later: Option<(u64, Later)>,
    /// For how many more status requests a removed leader continues to lead, and the next leader.
    leaving: Option<(u64, u64)>,
    changes: Vec<(Vec<Change>, Option<u64>)>,
    on_change: OnChange,
    renewals: Renewals,
}

/// What the node knows of a lease.
enum Renewals {
    None,
    One,
    /// At the second renewal, the node falls silent until this time. Then the lease has ended.
    SilentUntil(Monotonic),
}

impl ScriptedNode {
    fn new(on_change: OnChange) -> Self {
        let mut configuration = Configuration::of_voters([1, 2, 3].map(NodeId));
        configuration.learners.insert(NodeId(4));
        let member = |n: u64| Member {
            incarnation: n,
            address: format!("127.0.0.1:{n}1"),
            context: format!("127.0.0.1:{n}0").into(),
        };
        configuration.nodes = (1..=4).map(|n| (NodeId(n), member(n))).collect();
        let peer = |id| PeerReport {
            id,
            matched: 500,
            next: 501,
            silent_ticks: 0,
            space: Default::default(),
            answers: true,
        };
        let report = NodeReport {
            id: 1,
            role: RoleName::Leader,
            last: 500,
            peers: vec![peer(2), peer(3), PeerReport { matched: 100, ..peer(4) }],
            ..NodeReport::default()
        };
        let membership = Membership { index: 7, committed: true, configuration, ..Membership::default() };
        Self {
            membership,
            report,
            learner_speed: 1_000,
            membership_requests: 0,
            later: None,
            leaving: None,
            changes: Vec::new(),
            on_change,
            renewals: Renewals::None,
        }
    }

    fn answer(&mut self, body: RequestBody) -> Option<Outcome> {
        match body {
            RequestBody::Membership => {
                self.membership_requests += 1;
                if let Some((_, change)) = self.later.take_if(|(at, _)| *at == self.membership_requests) {
                    change(self);
                }
                Some(Ok(Reply::Membership(Box::new(self.membership.clone()))))
            }
            RequestBody::LeaderStatus => {
                let learner = &mut self.report.peers[2];
                learner.matched = (learner.matched + self.learner_speed).min(self.report.last);
                self.leave();
                Some(Ok(Reply::Status(Box::new(self.report.clone()))))
            }
            RequestBody::ChangeMembers { changes, expected } => {
                self.changes.push((changes.clone(), expected));
                (self.on_change)(self, &changes)
            }
            RequestBody::Lease(_) => self.renew(),
            // The empty entry of the quorum check.
            RequestBody::Propose(CommandBody::KeepAlive { session }) => {
                Some(Ok(Reply::Command(Response::Refused(Refusal::SessionExpired { session }))))
            }
            // After an error the command asks whether there is a leader.
            RequestBody::Members => Some(Ok(Reply::Members(Vec::new()))),
            RequestBody::Status => Some(Ok(Reply::Status(Box::new(self.report.clone())))),
            other => panic!("{other:?}"),
        }
    }

    fn renew(&mut self) -> Option<Outcome> {
        match self.renewals {
            Renewals::None => {
                self.renewals = Renewals::One;
                let report = LeaseReport { ttl_ms: 3, left_ms: 3, keys: Vec::new() };
                Some(Ok(Reply::Lease(Some(report))))
            }
            Renewals::One => {
                // Longer than the command waits for an answer.
                self.renewals = Renewals::SilentUntil(now() + Duration::from_secs(2));
                None
            }
            Renewals::SilentUntil(end) => (now() >= end).then_some(Ok(Reply::Lease(None))),
        }
    }

    /// A removed leader transfers the leadership after a while, like a real one.
    fn leave(&mut self) {
        let configuration = &self.membership.configuration;
        let Some((status_requests, next)) =
            self.leaving.filter(|_| !configuration.is_voter(NodeId(self.report.id)))
        else {
            return;
        };
        match status_requests {
            0 => {
                self.report.id = next;
                self.report.transferring = None;
                self.report.peers.retain(|peer| peer.id != next);
            }
            1 => self.report.transferring = Some(next),
            _ => {}
        }
        self.leaving = Some((status_requests.saturating_sub(1), next));
    }

    /// Applies the changes.
    fn apply(&mut self, changes: &[Change]) {
        let configuration = &mut self.membership.configuration;
        for change in changes {
            match change {
                Change::Remove(id) => {
                    configuration.voters.remove(id);
                    configuration.removed.insert(*id);
                }
                Change::Promote(id) => {
                    configuration.learners.remove(id);
                    configuration.voters.insert(*id);
                }
                other => panic!("{other:?}"),
            }
        }
        self.membership.index += 2;
    }

    fn membership_reply(&self) -> Option<Outcome> {
        Some(Ok(Reply::Membership(Box::new(self.membership.clone()))))
    }
}

fn applies(node: &mut ScriptedNode, changes: &[Change]) -> Option<Outcome> {
    node.apply(changes);
    node.membership_reply()
}

fn applies_without_answer(node: &mut ScriptedNode, changes: &[Change]) -> Option<Outcome> {
    node.apply(changes);
    None
}

fn ignores(_: &mut ScriptedNode, _: &[Change]) -> Option<Outcome> {
    None
}

async fn serve(node: Arc<Mutex<ScriptedNode>>, tell_address: std::sync::mpsc::Sender<String>) {
    let mut listener = RealNet.listen("127.0.0.1:0").await.unwrap();
    tell_address.send(listener.local_address()).unwrap();
    loop {
        let (stream, _) = listener.accept().await.unwrap();
        let node = Arc::clone(&node);
        tokio::spawn(async move {
            // The first bytes of a call over gRPC exceed this, so that connection is closed.
            let mut frames = FrameStream::new(stream, 1 << 20);
            let Ok(Some(hello)) = frames.receive::<ClientHello>().await else { return };
            frames.push(&ServerHello::answer(&hello, NodeId(1), 100_000)).unwrap();
            while frames.send().await.is_ok() {
                let Ok(Some(Request { id, body, .. })) = frames.receive().await else { return };
                let Some(outcome) = node.lock().unwrap().answer(body) else { return };
                frames.push(&Answer { id, outcome, leader: None }).unwrap();
            }
        });
    }
}

/// Runs `raftkv member` against the scripted node. Returns the output and the final state.
fn member(node: ScriptedNode, args: &[&str]) -> (Output, Arc<Mutex<ScriptedNode>>) {
    command(node, &[&["member"], args].concat())
}

/// Runs a client command against the scripted node. Returns the output and the final state.
#[expect(clippy::disallowed_methods, reason = "the scripted node runs in the same process as the test")]
fn command(node: ScriptedNode, args: &[&str]) -> (Output, Arc<Mutex<ScriptedNode>>) {
    let node = Arc::new(Mutex::new(node));
    let (tell_address, address) = std::sync::mpsc::channel();
    let served = Arc::clone(&node);
    std::thread::spawn(move || run(serve(served, tell_address)));
    let address = address.recv().unwrap();
    let args = [args, &["--endpoints", &address]].concat();
    (raftkv(&patient(&args), ""), node)
}

fn output_of(output: &Output) -> String {
    format!("{}{}", stdout(output), stderr(output))
}

#[test]
fn the_membership_resolves_a_lost_answer() {
    let (output, node) = member(ScriptedNode::new(applies_without_answer), &["remove", "3"]);
    assert_eq!(code(&output), 0, "{}", output_of(&output));
    assert!(stdout(&output).ends_with("member 3 is removed\n"), "{}", output_of(&output));
    let node = node.lock().unwrap();
    assert_eq!(node.changes, [(vec![Change::Remove(NodeId(3))], Some(7))], "the change is requested once");
}

#[test]
fn without_an_answer_or_a_visible_change_the_outcome_is_unknown() {
    let (output, node) = member(ScriptedNode::new(ignores), &["remove", "3", "--timeout", "4"]);
    assert_eq!(code(&output), 3, "{}", output_of(&output));
    assert!(stderr(&output).contains("outcome unknown"), "{}", output_of(&output));
    assert_eq!(node.lock().unwrap().changes.len(), 1, "the change is requested once");
}

#[test]
fn an_unfinished_change_has_an_unknown_outcome() {
    fn begins(node: &mut ScriptedNode, changes: &[Change]) -> Option<Outcome> {
        node.apply(changes);
        node.membership.configuration.voters_outgoing = BTreeSet::from([1, 2, 3].map(NodeId));
        None
    }
    let (output, _) = member(ScriptedNode::new(begins), &["promote", "4", "--timeout", "4"]);
    assert_eq!(code(&output), 3, "{}", output_of(&output));
}

#[test]
fn a_change_by_a_second_operator_is_refused() {
    fn changed(_: &mut ScriptedNode, _: &[Change]) -> Option<Outcome> {
        Some(Err(ServerReason::MembershipChanged { index: 9 }.into()))
    }
    let (output, _) = member(ScriptedNode::new(changed), &["remove", "3"]);
    assert_eq!(code(&output), 2, "{}", output_of(&output));
    assert!(stderr(&output).contains("the membership has changed in the meantime"), "{}", output_of(&output));
}

#[test]
fn a_learner_is_promoted_only_once_it_has_caught_up() {
    // It takes about four status requests, at 100 entries each.
    let node = ScriptedNode { learner_speed: 100, ..ScriptedNode::new(applies) };
    let (output, node) = member(node, &["promote", "4"]);
    assert_eq!(code(&output), 0, "{}", output_of(&output));
    let node = node.lock().unwrap();
    assert_eq!(node.changes, [(vec![Change::Promote(NodeId(4))], Some(7))]);
    assert_eq!(node.report.peers[2].matched, 500);
    assert!(node.membership_requests >= 4, "{} membership requests", node.membership_requests);
}

#[test]
fn waiting_for_a_slow_learner_times_out() {
    let node = ScriptedNode { learner_speed: 0, ..ScriptedNode::new(applies) };
    let (output, node) = member(node, &["promote", "4", "--wait", "0.5"]);
    assert_eq!(code(&output), 1, "{}", output_of(&output));
    assert!(
        stderr(&output).contains("has not caught up yet; run the command again later"),
        "{}",
        output_of(&output)
    );
    assert!(node.lock().unwrap().changes.is_empty());
    // A learner that does not answer has not caught up.
    let mut node = ScriptedNode::new(applies);
    node.report.peers[2].answers = false;
    let (output, _) = member(node, &["promote", "4", "--wait", "0.5"]);
    assert_eq!(code(&output), 1, "{}", output_of(&output));
    assert!(stderr(&output).contains("member 4 does not answer"), "{}", output_of(&output));
    // A script that adds it as a voter must not go on.
    let (output, _) = member(ScriptedNode::new(applies), &["add", "4=127.0.0.1:41,127.0.0.1:40"]);
    assert_eq!(code(&output), 1, "{}", output_of(&output));
    assert!(stderr(&output).contains("`raftkv member promote 4`"), "{}", output_of(&output));
    // `--force` promotes it anyway.
    let node = ScriptedNode { learner_speed: 0, ..ScriptedNode::new(applies) };
    let (output, node) = member(node, &["promote", "4", "--wait", "0.5", "--force"]);
    assert_eq!(code(&output), 0, "{}", output_of(&output));
    assert_eq!(node.lock().unwrap().changes.len(), 1);
}

#[test]
fn an_interrupted_replacement_continues() {
    // The new member is already a learner.
    let (output, node) = member(ScriptedNode::new(applies), &["replace", "3", "4=127.0.0.1:41,127.0.0.1:40"]);
    assert_eq!(code(&output), 0, "{}", output_of(&output));
    assert!(stdout(&output).ends_with("member 4 replaced member 3\n"), "{}", output_of(&output));
    let expected = vec![Change::Remove(NodeId(3)), Change::Promote(NodeId(4))];
    assert_eq!(node.lock().unwrap().changes, [(expected, Some(7))], "both in one change");
    // A dry run does not count on a learner that is silent.
    let mut node = ScriptedNode::new(applies);
    node.report.peers[2].answers = false;
    let (output, _) = member(node, &["replace", "3", "4=127.0.0.1:41,127.0.0.1:40", "--dry-run"]);
    assert!(stdout(&output).contains("2 answer: none may fail"), "{}", output_of(&output));
    // Somebody has removed the old member meanwhile, so the new one has no vote.
    let mut node = ScriptedNode::new(applies);
    node.membership.configuration.voters.remove(&NodeId(3));
    node.membership.configuration.removed.insert(NodeId(3));
    let (output, _) = member(node, &["replace", "3", "4=127.0.0.1:41,127.0.0.1:40"]);
    assert_eq!(code(&output), 1, "{}", output_of(&output));
    // The replacement is already complete.
    let mut node = ScriptedNode::new(applies);
    node.apply(&[Change::Remove(NodeId(3)), Change::Promote(NodeId(4))]);
    let (output, node) = member(node, &["replace", "3", "4=127.0.0.1:41,127.0.0.1:40"]);
    assert_eq!(code(&output), 0, "{}", output_of(&output));
    assert!(node.lock().unwrap().changes.is_empty());
    // The new id belongs to a member at another address.
    let (output, _) = member(ScriptedNode::new(applies), &["replace", "3", "4=127.0.0.1:51,127.0.0.1:50"]);
    assert_eq!(code(&output), 2, "{}", output_of(&output));
}

#[test]
fn a_replacement_stops_if_other_members_fail_meanwhile() {
    fn none(_: &mut ScriptedNode, _: &[Change]) -> Option<Outcome> {
        panic!("nothing may be changed");
    }
    /// The learner has caught up, but only it, the leader and one more of five members answer.
    fn fail(node: &mut ScriptedNode) {
        node.report.peers[0].answers = false;
        node.membership.configuration.voters.insert(NodeId(5));
        node.learner_speed = 1_000;
    }
    let node = ScriptedNode { learner_speed: 0, later: Some((4, fail)), ..ScriptedNode::new(none) };
    let (output, _) = member(node, &["replace", "3", "4=127.0.0.1:41,127.0.0.1:40"]);
    assert_eq!(code(&output), 2, "{}", output_of(&output));
    assert!(stderr(&output).contains("refused: "), "{}", output_of(&output));
}

/// A removed leader reports the old state until it has transferred the leadership.
#[test]
fn the_next_leader_reports_the_removal_of_the_old_one() {
    let mut node = ScriptedNode::new(applies);
    node.leaving = Some((4, 2));
    let (output, node) = member(node, &["remove", "1", "--json"]);
    assert_eq!(code(&output), 0, "{}", output_of(&output));
    let answer: serde_json::Value = serde_json::from_str(&stdout(&output)).unwrap();
    assert_eq!(answer["done"], "member 1 is removed", "{answer}");
    assert_eq!(
        (&answer["leader"], &answer["transferring"]),
        (&2.into(), &serde_json::Value::Null),
        "{answer}"
    );
    assert_eq!(answer["removed"], serde_json::json!([1]), "{answer}");
    assert_eq!(node.lock().unwrap().leaving, Some((0, 2)), "the command waits until the old leader has left");
}

#[test]
fn a_lease_is_kept_alive_until_it_ends_even_if_no_node_answers_for_a_while() {
    let node = ScriptedNode::new(ignores);
    let (output, _) = command(node, &["lease", "keep-alive", "beef", "--timeout", "1"]);
    assert_eq!(code(&output), 1, "{}", output_of(&output));
    assert!(stderr(&output).contains("lease beef has expired"), "{}", output_of(&output));
}
