//! Starts a node that does not know yet whether it forms a cluster or joins one, and under which id.
//!
//! The node starts in the role that the listed addresses suggest, and starts again when they suggest another. That is safe at
//! any moment: without the cluster's record a node neither votes nor acknowledges entries, and with it, its role is fixed.

use std::collections::BTreeMap;
use std::fmt::Write;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use raft::clock;
use raft::core::{Member, NodeId, SplitMix64};
use raft::disk::Disk;
use raft::formation::{FormationError, NO_ID, Recognition};
use raft::identity::{Identity, IdentityError};
use raft::node::StartError;
use raft::snapshot::restore_dir;

use super::{Healing, MemberList, Survey};
use crate::server::node::{Node, NodeError, NodeSetup};
use crate::wire::Contact;

/// The time between two surveys, and between two starts.
const PAUSE: Duration = Duration::from_millis(250);

/// The time between two log lines while the node waits.
const LOG_INTERVAL: Duration = Duration::from_secs(10);

/// How many starts in a row may find a port in use. The start before may not have closed it yet.
const LISTEN_FAILURES_MAX: u32 = 4;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    /// It has the cluster's record.
    Member { is_founder: bool },
    /// No cluster answers, so it forms one if all listed nodes are empty.
    Founder,
    /// It has a backup to restore, so it can only form a cluster.
    Restored,
    /// It waits for the record, or with [`NO_ID`] for an id. `is_added`: the cluster knows its disk.
    Joiner { is_added: bool },
}

/// How to start the node.
struct Role {
    kind: Kind,
    id: NodeId,
    /// The addresses of the node and of those that it asks. Empty for a member, whose log has them.
    addresses: BTreeMap<NodeId, String>,
    /// What the node waits for, for the log.
    waits_for: String,
}

impl Role {
    fn of_member(identity: &Identity) -> Option<Self> {
        let is_founder = identity.cluster.as_ref()?.members.contains_key(&identity.member);
        let (kind, id) = (Kind::Member { is_founder }, identity.member);
        Some(Self { kind, id, addresses: BTreeMap::new(), waits_for: String::new() })
    }

    /// Whether a start in this role reaches what `next` would.
    fn covers(&self, next: &Self) -> bool {
        self.id == next.id
            && match (self.kind, next.kind) {
                (_, Kind::Member { .. }) | (Kind::Founder, Kind::Joiner { is_added: true }) => true,
                (Kind::Joiner { .. }, Kind::Joiner { .. }) => {
                    next.addresses.iter().all(|(id, address)| self.addresses.get(id) == Some(address))
                }
                (now, then) => now == then && self.addresses == next.addresses,
            }
    }

    fn setup(&self, mut setup: NodeSetup) -> NodeSetup {
        let mut own = setup.raft.members.remove(&setup.raft.core.id).unwrap_or_default();
        own.address = self.addresses.get(&self.id).cloned().unwrap_or(own.address);
        let urls = setup.server.clients.remove(&setup.server.id);
        setup.server.clients = [(self.id, urls.unwrap_or_else(|| Contact::of(&own).client))].into();
        let listed = self.addresses.iter().map(|(id, address)| (*id, Member::at(address)));
        setup.raft.members = listed.chain([(self.id, own)]).collect();
        setup.raft.join = matches!(self.kind, Kind::Joiner { .. } | Kind::Member { is_founder: false });
        setup.raft.overrides = false;
        (setup.raft.core.id, setup.server.id) = (self.id, self.id);
        setup
    }
}

pub(super) async fn start(healing: &Healing, setup: &NodeSetup) -> Result<Node, NodeError> {
    let seeker = Seeker { healing, may_form: AtomicBool::new(!setup.raft.join) };
    let (mut role, mut listen_failures) = (seeker.role().await?, 0);
    loop {
        let mut setup = role.setup(setup.clone());
        // The seed must differ between starts.
        setup.raft.core.seed = SplitMix64::derived(setup.raft.core.seed, healing.clock.now().0).next_u64();
        let ended = tokio::select! {
            biased;
            started = Box::pin(Node::start(setup, healing.environment.clone())) => match started {
                Ok(node) => return Ok(node),
                Err(error) => Err(error),
            },
            next = seeker.next_role(&role) => Ok(next),
        };
        match ended {
            Ok(next) => {
                (role, listen_failures) = (next, 0);
                // The server closes its ports meanwhile.
                clock::sleep(&*healing.clock, PAUSE / 10).await;
                continue;
            }
            Err(NodeError::Listen { .. } | NodeError::Start(StartError::Listen { .. }))
                if listen_failures < LISTEN_FAILURES_MAX =>
            {
                listen_failures += 1;
            }
            Err(error) if role.kind != Kind::Restored && is_wrong_role(&error) => {
                tracing::debug!(%error, "this node looks for its cluster again");
            }
            Err(error) => return Err(error),
        }
        clock::sleep(&*healing.clock, PAUSE).await;
        role = seeker.role().await?;
    }
}

/// Whether a start failed because the cluster or the data directory has changed since the role was chosen.
const fn is_wrong_role(error: &NodeError) -> bool {
    use FormationError::{FormedWithout, Removed, Wiped};
    matches!(
        error,
        NodeError::Start(
            StartError::Formation(Wiped { .. } | FormedWithout { .. } | Removed { .. })
                | StartError::Identity(IdentityError::OtherMember { .. })
        )
    )
}

struct Seeker<'a> {
    healing: &'a Healing,
    /// False once a cluster without this node has answered. It may be silent or unlisted later, but it exists.
    may_form: AtomicBool,
}

impl Seeker<'_> {
    /// Returns when the node needs another role than `role`.
    async fn next_role(&self, role: &Role) -> Role {
        let clock = &*self.healing.clock;
        let mut log_at = clock.now();
        loop {
            clock::sleep(clock, PAUSE).await;
            let waits_for = match self.role().await {
                Ok(next) if !role.covers(&next) => return next,
                Ok(Role { kind: Kind::Member { .. }, .. }) => return std::future::pending().await,
                Ok(next) => next.waits_for,
                Err(error) => error.to_string(),
            };
            if clock.now() >= log_at {
                log_at = clock.now() + LOG_INTERVAL;
                tracing::info!("{waits_for}");
            }
        }
    }

    async fn role(&self) -> Result<Role, StartError> {
        let Healing { name, .. } = self.healing;
        let identity = self.healing.identity().await?;
        if let Some(member) = identity.as_ref().and_then(Role::of_member) {
            return Ok(member);
        }
        let list = self.healing.list().await.map_err(StartError::Options)?;
        let Some(own) = list.get(name) else {
            return Err(StartError::Options(format!("the list of members does not name {name}")));
        };
        let survey = self.healing.survey(&list).await;
        let role = if self.has_backup().await? {
            let mut founders = list.clone();
            founders.retain(|listed, _| listed == name || !self.healing.restores_alone);
            self.founder(Kind::Restored, &founders, &survey)
        } else if !survey.answering.is_empty() {
            let role = self.joiner(own, survey, identity.map_or(0, |identity| identity.incarnation)).await;
            if role.kind == (Kind::Joiner { is_added: false }) && !raft::mutant!("heal-forgets-cluster") {
                self.may_form.store(false, Ordering::Relaxed);
            }
            role
        } else if self.may_form.load(Ordering::Relaxed) {
            self.founder(Kind::Founder, &list, &survey)
        } else {
            let id = |(listed, id): (&String, u64)| if listed == name { NO_ID } else { NodeId(id) };
            Role {
                kind: Kind::Joiner { is_added: false },
                id: NO_ID,
                addresses: list.keys().zip(1..).map(id).zip(list.values().cloned()).collect(),
                waits_for: format!("waiting for a cluster to join{}", reasons(&survey)),
            }
        };
        // The running start may have got the record meanwhile.
        Ok(self.healing.identity().await?.as_ref().and_then(Role::of_member).unwrap_or(role))
    }

    async fn has_backup(&self) -> Result<bool, StartError> {
        let look = |disk: &dyn Disk, dir: &Path| {
            let path = restore_dir(dir);
            let has_files = disk.exists(&path).and_then(|exists| Ok(exists && !disk.list(&path)?.is_empty()));
            has_files.map_err(|source| StartError::DataDir { path, source })
        };
        self.healing.on_disk(look).await
    }

    /// The founders have the ids 1, 2, 3 and so on, in the order of their names.
    fn founder(&self, kind: Kind, list: &MemberList, survey: &Survey) -> Role {
        let mut founders = list.clone();
        // A silent node may have the old cluster, so a majority of empty ones is not enough.
        if raft::mutant!("heal-forms-by-majority") {
            founders.retain(|name, _| survey.missing.get(name).is_none_or(|why| why.contains("no cluster")));
            founders = if 2 * founders.len() > list.len() { founders } else { list.clone() };
        }
        let before = founders.keys().take_while(|name| **name != self.healing.name).count();
        Role {
            kind,
            id: NodeId(before as u64 + 1),
            addresses: (1..).map(NodeId).zip(founders.into_values()).collect(),
            waits_for: format!(
                "waiting until a cluster answers, or all listed members run and form a new one{}",
                reasons(survey)
            ),
        }
    }

    /// Takes the id that the cluster has at the address `own`, unless that is the id of its former self.
    async fn joiner(&self, own: &str, survey: Survey, incarnation: u64) -> Role {
        let (mut id, mut is_added) = (NO_ID, false);
        if let Some(member) = survey.id.filter(|id| !survey.answering.contains_key(id)) {
            let identity = Identity { member, incarnation, cluster: None, log_created: false };
            let answers = self.healing.recognitions(&survey.answering, &identity, own).await;
            let is_free = |answer: &Recognition| matches!(answer, Recognition::Member | Recognition::Unknown);
            if !answers.is_empty() && answers.iter().all(is_free) {
                (id, is_added) = (member, answers.contains(&Recognition::Member));
            }
        }
        let waits_for = format!(
            "the cluster exists: waiting until its leader has added {} at {own}; the leader must have self-healing on and \
             list that name and address. If a majority of the members has lost its data, there is no leader, and the \
             cluster must be recovered{}",
            self.healing.name,
            reasons(&survey)
        );
        let addresses = survey.answering.into_iter().chain([(id, own.to_owned())]).collect();
        Role { kind: Kind::Joiner { is_added }, id, addresses, waits_for }
    }
}

fn reasons(survey: &Survey) -> String {
    survey.missing.iter().fold(String::new(), |mut text, (name, reason)| {
        let _ = write!(text, "; {name}: {reason}");
        text
    })
}
