//! The cluster as its leader sees it, as a table and as JSON.

use kv::client::{Client, ClientError};
use kv::internal::cluster_health::{ClusterHealth, Prediction, Reports, Tolerance, blank_reports};
use kv::internal::health::{Health, Obstacle};
use kv::wire::{Addresses, Contact, MemberRole, Membership, NodeReport};
use raft::address::overlap;
use raft::core::{Lease, Member, NodeId};
use serde_json::{Value, json};

use super::names::{Names, etcd_cluster_id};
use crate::cli::GlobalArgs;
use crate::commands::health;
use crate::output::json::json_id;
use crate::output::table::aligned;

/// The configuration in force, and what the leader knows of the members.
#[derive(Clone, Debug, Default)]
pub(super) struct View {
    pub(super) membership: Membership,
    pub(super) leader: NodeReport,
    /// The cluster's id in etcd's API, if it was asked for.
    pub(super) etcd_cluster: Option<u64>,
    /// What the members report about their health, if it was asked for and a member collects it.
    pub(super) reports: Option<Reports>,
}

impl View {
    pub(super) async fn of(client: &Client) -> Result<Self, ClientError> {
        // In this order, the leader's status covers every member of the configuration.
        let membership = client.membership().await?;
        Ok(Self { membership, leader: client.leader_status().await?, etcd_cluster: None, reports: None })
    }

    /// Adds the members' reports of their health.
    pub(super) async fn with_reports(self, global: &GlobalArgs) -> Self {
        Self { reports: self.collect_reports(global).await, ..self }
    }

    /// Asks for the members' reports of their health.
    pub(super) async fn collect_reports(&self, global: &GlobalArgs) -> Option<Reports> {
        let followers = self.leader.peers.iter().filter(|peer| peer.answers).map(|peer| peer.id);
        let collectors = std::iter::once(self.leader.id).chain(followers);
        let mut endpoints: Vec<String> = collectors.map(|id| self.addresses(NodeId(id)).client).collect();
        // Behind a tunnel, only the operator's own endpoints answer.
        endpoints.extend_from_slice(&global.endpoints);
        health::reports(&endpoints, global).await
    }

    /// Adds what is needed to show the members' ids in etcd's API. The leader has just answered, so it is asked first.
    pub(super) async fn with_etcd_ids(self, global: &GlobalArgs) -> Self {
        let endpoints = [&[self.addresses(NodeId(self.leader.id)).client], &global.endpoints[..]].concat();
        Self { etcd_cluster: etcd_cluster_id(global, &endpoints).await, ..self }
    }

    fn names(&self) -> Names {
        Names::of(&self.membership.configuration, self.etcd_cluster)
    }

    /// Whether neither a membership change nor a leadership transfer is in progress.
    pub(super) fn is_settled(&self) -> bool {
        let stays_leader = self.membership.configuration.is_voter(NodeId(self.leader.id));
        self.membership.is_settled() && stays_leader && self.leader.transferring.is_none()
    }

    pub(super) fn role(&self, id: NodeId) -> Option<MemberRole> {
        MemberRole::of(id, &self.membership.configuration)
    }

    pub(super) fn member(&self, id: NodeId) -> Option<&Member> {
        self.membership.configuration.nodes.get(&id)
    }

    pub(super) fn is_removed(&self, id: NodeId) -> bool {
        self.membership.configuration.removed.contains(&id)
    }

    /// The members that answer the leader, including itself, with their health.
    pub(super) fn health(&self) -> ClusterHealth {
        let reports = self.reports.clone().unwrap_or_else(|| blank_reports(&self.leader));
        ClusterHealth::of(Some(&self.leader), reports)
    }

    /// The health once a new member, which the command waits for, has started and caught up.
    pub(super) fn expected_health(&self, awaited: Option<NodeId>) -> ClusterHealth {
        let mut health = self.health();
        health.members.extend(awaited.map(|id| (id, Health::default())));
        health
    }

    pub(super) fn is_short_of_space(&self, id: NodeId) -> bool {
        self.health().members.get(&id).is_some_and(|health| health.has(Obstacle::ShortOfSpace))
    }

    /// Says what a joining learner that has the log waits for, if the leader is self-healing. The view does not tell whether it is.
    pub(super) fn missing_voter_notice(&self, learner: NodeId) -> Option<String> {
        let voters = &self.membership.configuration.voters;
        let has_configuration = |id| self.matched(id) >= Some(self.membership.index);
        if voters.len().is_multiple_of(2) || voters.contains(&learner) || !has_configuration(learner) {
            return None;
        }
        let is_missing = |id: &&NodeId| self.answers(**id) == Some(false) || !has_configuration(**id);
        let NodeId(voter) = voters.iter().find(is_missing)?;
        Some(format!(
            "member {voter} is silent or behind. With self-healing, member {} gets no vote until you repair or remove member {voter}, \
             or add a second new member",
            learner.0
        ))
    }

    /// The last entry that `id` is known to hold. A new leader learns it from the member's first answer.
    pub(super) fn matched(&self, id: NodeId) -> Option<u64> {
        if self.leader.id == id.0 {
            return Some(self.leader.last);
        }
        self.leader
            .peers
            .iter()
            .find(|peer| peer.id == id.0)
            .map(|peer| peer.matched)
            .filter(|matched| *matched > 0)
    }

    /// Whether `id` answers the leader. `None` if a new leader has not heard from it yet.
    fn answers(&self, id: NodeId) -> Option<bool> {
        let answers = self.health().members.contains_key(&id);
        let is_new = self.role(id) == Some(MemberRole::Voter) && self.matched(id).is_none();
        (!answers || !is_new).then_some(answers)
    }

    /// The members that answer the leader, and that the cluster lists at this address for peers. The leader's file does not count: it is
    /// outdated while members move.
    pub(super) fn answering_at(&self, peer: &str) -> impl Iterator<Item = NodeId> {
        let answering = self.health().answering().into_iter();
        answering.filter(move |id| overlap(&self.listed(*id).peer, peer))
    }

    /// The addresses at which the leader reaches `id`. The leader's configuration file overrides the cluster's list.
    fn addresses(&self, id: NodeId) -> Addresses {
        self.membership.overrides.get(&id).cloned().unwrap_or_else(|| self.listed(id))
    }

    /// The addresses of `id` in the cluster's list.
    fn listed(&self, id: NodeId) -> Addresses {
        let member = self.member(id).cloned().unwrap_or_default();
        Addresses { client: client_address(&member), peer: member.address }
    }

    pub(super) fn table(&self) -> String {
        let header = ["id", "role", "peer", "client", "answers", "log"].map(String::from);
        let names = self.names();
        let mut rows = vec![[header.to_vec(), names.cells(None)].concat()];
        let known = |text: String| if text.is_empty() { "unknown".to_owned() } else { text };
        for id in self.membership.configuration.members() {
            let role = self.role(id).map_or("unknown", MemberRole::name);
            let Addresses { peer, client } = self.addresses(id);
            let log = match self.matched(id) {
                None => "unknown".to_owned(),
                Some(matched) if matched >= self.leader.last => matched.to_string(),
                Some(matched) => format!("{matched} of {}", self.leader.last),
            };
            let cells = vec![
                id.0.to_string(),
                if self.leader.id == id.0 { format!("{role}, leader") } else { role.to_owned() },
                known(peer),
                known(client),
                self.answers(id).map_or("unknown", |answers| if answers { "yes" } else { "no" }).to_owned(),
                log,
            ];
            rows.push([cells, names.cells(Some(id))].concat());
        }
        let mut text = aligned(&rows);
        for line in self.remarks() {
            text.push_str(&line);
            text.push('\n');
        }
        text
    }

    /// Notes about unusual states.
    fn remarks(&self) -> Vec<String> {
        let mut remarks = Vec::new();
        let configuration = &self.membership.configuration;
        if configuration.is_joint() {
            remarks.push(format!("the voters are being changed: {}", self.tolerance()));
        } else if !self.membership.committed {
            remarks.push("the newest change is not committed yet".to_owned());
        }
        if let Some(to) = self.leader.transferring {
            remarks.push(format!("leadership is being transferred to {to}"));
        }
        for (&id, Addresses { peer, client }) in &self.membership.overrides {
            let listed = self.listed(id);
            remarks.push(format!(
                "member {id} has {peer},{client} in the leader's configuration file and {},{} in the cluster's list: \
                 correct the file and restart the leader, or run raftkv member update {id}={peer},{client}",
                listed.peer,
                listed.client,
                id = id.0
            ));
        }
        if let Some(lease) = configuration.lease {
            remarks.push(format!("reads by lease: {}", lease_text(Some(lease))));
        }
        remarks
    }

    fn tolerance(&self) -> Tolerance {
        self.health().tolerance(&self.membership.configuration)
    }

    pub(super) fn json(&self) -> Value {
        let configuration = &self.membership.configuration;
        let names = self.names();
        let members = configuration.members().into_iter().map(|id| {
            let Addresses { peer, client } = self.addresses(id);
            let member = json!({
                "id": json_id(id.0),
                "role": self.role(id).map(MemberRole::name),
                "leader": self.leader.id == id.0,
                "peer": peer,
                "client": client,
                "incarnation": format!("{:016x}", self.member(id).map_or(0, |member| member.incarnation)),
                "answers": self.answers(id),
                "matched": self.matched(id),
            });
            names.add_to(member, id)
        });
        json!({
            "index": self.membership.index,
            "committed": self.membership.committed,
            "joint": configuration.is_joint(),
            "members": members.collect::<Value>(),
            "removed": configuration.removed.iter().map(|id| json_id(id.0)).collect::<Value>(),
            "lease": lease_json(configuration.lease),
            "leader": json_id(self.leader.id),
            "transferring": self.leader.transferring.map(json_id),
            "last": self.leader.last,
            "may_fail": self.tolerance().may_fail(),
        })
    }
}

/// A member's client address.
pub(super) fn client_address(member: &Member) -> String {
    Contact::of(member).client
}

pub(crate) fn lease_text(lease: Option<Lease>) -> String {
    match lease {
        None => "off".to_owned(),
        Some(Lease { duration_ms, drift_ppm }) => {
            format!(
                "on, with leases of {duration_ms} ms; safe if no clock runs more than {drift_ppm} millionths faster than another"
            )
        }
    }
}

pub(crate) fn lease_json(lease: Option<Lease>) -> Value {
    lease.map_or(Value::Null, |l| json!({ "duration_ms": l.duration_ms, "drift_ppm": l.drift_ppm }))
}

/// The dry run as text.
pub(super) fn dry_run_text(prediction: &Prediction) -> String {
    let mut text = format!("now:        {}\nafterwards: {}\n", prediction.before, prediction.after);
    if prediction.dry_run.tolerates_less() {
        text.push_str("with all voters up, the cluster tolerates fewer failures than before\n");
    }
    text
}

pub(super) fn dry_run_json(prediction: &Prediction) -> Value {
    let quorum = |tolerance: &Tolerance| {
        let quorum = &tolerance.quorum;
        json!({
            "voters": quorum.voters.iter().map(|id| json_id(id.0)).collect::<Value>(),
            "needed": quorum.needed(),
            "answering": quorum.answering.iter().map(|id| json_id(id.0)).collect::<Value>(),
            "may_fail": tolerance.may_fail(),
        })
    };
    json!({
        "before": quorum(&prediction.before),
        "after": quorum(&prediction.after),
        "danger": prediction.danger.as_ref().map(|danger| danger.to_string()),
    })
}
