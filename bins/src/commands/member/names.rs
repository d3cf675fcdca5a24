//! The three ways to refer to a member: by its name, by its id, and by its id in etcd's API.

use std::collections::BTreeMap;
use std::time::Duration;

use etcd::proto::raftkvpb::ReleaseRequest;
use etcd::proto::raftkvpb::upgrade_client::UpgradeClient;
use kv::client::Client;
use kv::wire::{Contact, Member};
use raft::clock::{RealClock, timeout};
use raft::core::{Configuration, NodeId};
use serde_json::Value;

use crate::cli::GlobalArgs;
use crate::commands::login::channel;
use crate::failure::Failure;

/// How long an endpoint may take to say which cluster it is in, before the next one is asked.
const TIMEOUT: Duration = Duration::from_secs(1);

/// The names and etcd ids of a cluster's members.
#[derive(Clone, Debug, Default)]
pub(crate) struct Names {
    /// Empty for a member without a name.
    by_id: BTreeMap<NodeId, String>,
    /// The cluster's id in etcd's API, from which those of the members follow. Release 0.1.0 does not report it.
    cluster: Option<u64>,
}

impl Names {
    pub(crate) fn of_members(members: &[Member], cluster: Option<u64>) -> Self {
        Self { by_id: members.iter().map(|member| (member.id, member.name.clone())).collect(), cluster }
    }

    pub(super) fn of(configuration: &Configuration, cluster: Option<u64>) -> Self {
        let name = |id| configuration.nodes.get(&id).map(Contact::of).unwrap_or_default().name;
        Self { by_id: configuration.members().into_iter().map(|id| (id, name(id))).collect(), cluster }
    }

    pub(crate) fn name(&self, id: NodeId) -> Option<&str> {
        self.by_id.get(&id).map(String::as_str).filter(|name| !name.is_empty())
    }

    fn etcd_id(&self, id: NodeId) -> Option<u64> {
        self.by_id.contains_key(&id).then_some(etcd::member_id_in(self.cluster?, id.0))
    }

    /// As etcdctl prints it.
    pub(crate) fn etcd_id_text(&self, id: NodeId) -> Option<String> {
        self.etcd_id(id).map(|id| format!("{id:x}"))
    }

    /// The last columns of a table, for the member `id` or as headings. A column without any value is left out.
    pub(crate) fn cells(&self, id: Option<NodeId>) -> Vec<String> {
        let has_names = self.by_id.values().any(|name| !name.is_empty());
        let name = id.map_or("name", |id| self.name(id).unwrap_or("-")).to_owned();
        let etcd_id = id.map_or(Some("etcd-id".to_owned()), |id| self.etcd_id_text(id));
        let etcd_id = self.cluster.map(|_| etcd_id.unwrap_or_else(|| "-".to_owned()));
        has_names.then_some(name).into_iter().chain(etcd_id).collect()
    }

    /// Adds both to the JSON object of a member.
    pub(crate) fn add_to(&self, mut object: Value, id: NodeId) -> Value {
        object["name"] = self.name(id).into();
        object["etcd_id"] = self.etcd_id_text(id).into();
        object
    }

    /// The member that `text` stands for. A number that matches no member is taken as an id, which may have been removed.
    pub(super) fn resolve(&self, text: &str) -> Result<NodeId, Failure> {
        let text = text.trim();
        let number = text.parse::<u64>().ok();
        let matches = |id: &NodeId| {
            let is_etcd_id = |etcd: u64| number == Some(etcd) || u64::from_str_radix(text, 16) == Ok(etcd);
            number == Some(id.0) || self.name(*id) == Some(text) || self.etcd_id(*id).is_some_and(is_etcd_id)
        };
        let found: Vec<NodeId> = self.by_id.keys().copied().filter(matches).collect();
        let listed = |ids: &mut dyn Iterator<Item = &NodeId>| {
            let one = |id: &NodeId| {
                let known = [self.name(*id).map(str::to_owned), self.etcd_id_text(*id)];
                let known = known.into_iter().flatten().collect::<Vec<_>>().join(", ");
                if known.is_empty() { id.0.to_string() } else { format!("{} ({known})", id.0) }
            };
            ids.map(one).collect::<Vec<_>>().join(", ")
        };
        match (&found[..], number) {
            ([id], _) => Ok(*id),
            ([], Some(id)) => Ok(NodeId(id)),
            ([], None) => Err(Failure::NotDone(format!(
                "no member has the name or id {text:?}; the members are {}",
                listed(&mut self.by_id.keys())
            ))),
            _ => Err(Failure::NotDone(format!(
                "{text:?} stands for several members: {}; use an id that only one of them has",
                listed(&mut found.iter())
            ))),
        }
    }
}

/// The cluster's id in etcd's API, if a node at one of these endpoints reports it.
pub(super) async fn etcd_cluster_id(global: &GlobalArgs, endpoints: &[String]) -> Option<u64> {
    for endpoint in endpoints {
        let mut client = UpgradeClient::new(channel(global, endpoint, TIMEOUT).ok()?);
        let answer = timeout(&RealClock, TIMEOUT, client.release(ReleaseRequest {})).await;
        if let Ok(Ok(release)) = answer
            && release.get_ref().cluster_id != 0
        {
            return Some(release.get_ref().cluster_id);
        }
    }
    None
}

/// Finds the member that an argument stands for.
pub(super) async fn resolve(text: &str, client: &Client, global: &GlobalArgs) -> Result<NodeId, Failure> {
    // etcd's ids have 16 hexadecimal digits.
    let may_be_etcd_id = text.trim().len() >= 16;
    let cluster = if may_be_etcd_id { etcd_cluster_id(global, &global.endpoints).await } else { None };
    Names::of(&client.membership().await?.configuration, cluster).resolve(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_member_is_found_by_its_name_and_both_ids_unless_that_is_ambiguous() {
        let by_id =
            [(1, "a"), (2, "1"), (3, "c"), (4, "c"), (5, "")].map(|(id, name)| (NodeId(id), name.into()));
        let names = Names { by_id: by_id.into(), cluster: Some(7) };
        let resolve = |text: &str| names.resolve(text).map(|id| id.0).map_err(|error| error.to_string());
        let etcd = etcd::member_id_in(7, 4);
        for (text, id) in [("a", 1), ("2", 2), (&format!("{etcd:X}"), 4), (&etcd.to_string(), 4), ("9", 9)] {
            assert_eq!(resolve(text), Ok(id), "{text}");
        }
        for (text, expected) in [("1", "several"), ("c", &format!("4 (c, {etcd:x})")), ("", "no member has")]
        {
            assert!(
                resolve(text).is_err_and(|error| error.contains(expected)),
                "{text}: {:?}",
                resolve(text)
            );
        }
    }
}
