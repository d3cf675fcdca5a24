//! An operator's requests in the store's own protocol, which reach the same service as those of etcd's API.

use kv::client::{Client, NewMember};
use raft::core::{Change, Member, NodeId, RoleName, Term};

use super::errand::Errand;
use crate::workload::client::connect;

const RULE: &str = "a member reports its state";

pub(super) async fn run(mut errand: Errand) -> Option<()> {
    let endpoint = format!("n{}:client", errand.node);
    let client = connect(errand.context(), errand.client, vec![endpoint.clone()]);
    match errand.random.below(8) {
        0..2 => Box::pin(status(&errand, &client, &endpoint)).await,
        2..4 => Box::pin(leader(&errand, &client)).await,
        4 => {
            let before = Term(errand.steady(&errand.process())?.term.0 - 1);
            let leader = Box::pin(client.transfer_leader(None)).await.ok()?;
            errand.context().invariants.check(|rules| rules.election_safety.led_after(leader, before));
            Some(())
        }
        _ => Box::pin(invalid_change(&mut errand, &client)).await,
    }
}

async fn status(errand: &Errand, client: &Client, endpoint: &str) -> Option<()> {
    let process = errand.process();
    let position = || errand.inspect(&process, |view| (view.reader.revision(), view.reader.compacted()));
    let before = position()?;
    let (report, members) = (client.status(endpoint).await.ok()?, client.members().await.ok()?);
    let (after, leadership) = (position()?, errand.steady(&process)?);
    let is_right = (report.id, report.role, report.term)
        == (errand.node.into(), leadership.role, leadership.term.0)
        && report.leader.map(NodeId) == leadership.leader
        && (before.0..=after.0).contains(&report.revision)
        && (before.1..=after.1).contains(&report.compacted)
        && members.iter().all(|member| member.leader == (Some(member.id) == leadership.leader));
    errand.require(RULE, is_right, || {
        format!("{leadership:?} between {before:?} and {after:?} is reported as {report:?} and {members:?}")
    });
    Some(())
}

/// The leader's answers have every committed change of the members, and come from a node that was elected.
async fn leader(errand: &Errand, client: &Client) -> Option<()> {
    let rules = &errand.context().invariants;
    let committed = rules.committed_configuration().unwrap_or_default();
    let found = client.membership().await.ok()?.configuration;
    let knows = |id: &NodeId| found.contains(*id) || found.removed.contains(id);
    errand.require(
        RULE,
        committed.removed.is_subset(&found.removed) && committed.members().iter().all(knows),
        || format!("{committed:?} was committed, and then {found:?} is reported"),
    );
    let report = client.leader_status().await.ok().filter(|report| report.role == RoleName::Leader)?;
    rules.check(|rules| rules.election_safety.led_after(NodeId(report.id), Term(report.term - 1)));
    Some(())
}

/// Asks for a change of the members that is wrong in any configuration.
async fn invalid_change(errand: &mut Errand, client: &Client) -> Option<()> {
    let (own, case) = (NodeId(errand.node.into()), errand.random.below(8));
    errand.context().invariants.committed_configuration().filter(|it| it.contains(own))?;
    let new = |id, peer: &str| NewMember {
        id,
        peer: peer.to_owned(),
        client: "c1:none".to_owned(),
        joining: false,
    };
    let member = |incarnation, context: &'static [u8]| Member {
        incarnation,
        address: "c1:none".to_owned(),
        context: context.into(),
    };
    let voter = |member| vec![Change::AddVoter { id: NodeId(99), member }];
    let (what, changed) = match case {
        0 => ("the id 0", client.add_member(new(NodeId(0), "c1:none"), None).await),
        1 => ("an id that was used", client.add_member(new(own, "c1:none"), None).await),
        2 => ("an address with a space", client.add_member(new(NodeId(99), "c1: none"), None).await),
        3 => ("a member that does not answer", client.add_member(new(NodeId(99), "c1:none"), None).await),
        4 => {
            ("another configuration", client.change_members(vec![Change::Remove(own)], Some(u64::MAX)).await)
        }
        5 => ("no incarnation", client.change_members(voter(member(0, b"c1:none")), None).await),
        6 => ("an address that is no text", client.change_members(voter(member(1, b"\xFF")), None).await),
        _ => ("too many steps", client.change_members(vec![Change::Remove(own); 65], None).await),
    };
    errand.require("bad requests are refused with their errors", changed.is_err(), || {
        format!("a change of the members with {what} is answered with {changed:?}")
    });
    Some(())
}
