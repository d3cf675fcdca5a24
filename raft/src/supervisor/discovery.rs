//! Starts a node that does not know yet whether it forms a cluster or joins one, and under which id.
//!
//! The node starts in the role that the listed addresses suggest, and starts again when they suggest another. That is safe at
//! any moment: without the cluster's record a node neither votes nor acknowledges entries, and with it, its role is fixed.

use std::collections::BTreeMap;
use std::time::Duration;
use std::{fmt, io};

use futures_util::future::join_all;

use super::{BEGINS_ALONE, HAS_SEEN_CLUSTER, Healer, HealingError, ListError, PANICKED, PAUSE, lock};
use crate::blocking::run_on;
use crate::clock::{self, Monotonic};
use crate::core::{Member, NodeId, SplitMix64};
use crate::formation::{FormationError, NO_ID, ProbeResponder, Recognition};
use crate::identity::{Identity, IdentityError};
use crate::node::{NodeOptions, StartError};
use crate::recovery::Recoverable;
use crate::supervisor::decide::{Bootstrap, List, LocalState, Phase, Step, View};

/// The time between two log lines while the node waits.
const LOG_INTERVAL: Duration = Duration::from_secs(10);

/// How many starts in a row may find a port in use. The start before may not have closed it yet.
const LISTEN_FAILURES_MAX: u32 = 4;

/// How often a member with a hold looks again before it ends. The other side may have been emptied, and started at the same time.
const HELD_ROUNDS_MAX: u32 = 12;

/// Why the node of a program did not start.
pub trait StartFailure: From<StartError> + From<HealingError> + fmt::Display {
    /// The error of its consensus or storage, if it is one.
    fn start_error(&self) -> Option<&StartError>;

    /// Whether it could not listen on one of its ports.
    fn is_of_listening(&self) -> bool {
        matches!(self.start_error(), Some(StartError::Listen { .. }))
    }
}

impl StartFailure for HealingError {
    fn start_error(&self) -> Option<&StartError> {
        let Self::Start(error) = self else { return None };
        Some(error)
    }
}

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
    /// The same, but no member of the cluster has answered yet. They may be opening their files, with this node as a founder.
    Early,
    /// It waits without an id for a cluster that it has seen, and tells those who would restore a backup.
    Witness,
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
        (next.kind == Kind::Early && matches!(self.kind, Kind::Founder | Kind::Early | Kind::Joiner { .. }))
            || self.id == next.id
                && match (self.kind, next.kind) {
                    (_, Kind::Member { .. }) | (Kind::Founder, Kind::Joiner { is_added: true }) => true,
                    (Kind::Joiner { .. }, Kind::Joiner { .. }) => {
                        next.addresses.iter().all(|(id, address)| self.addresses.get(id) == Some(address))
                    }
                    (now, then) => now == then && self.addresses == next.addresses,
                }
    }

    fn options(&self, mut options: NodeOptions) -> NodeOptions {
        let mut own = options.members.remove(&options.core.id).unwrap_or_default();
        own.address = self.addresses.get(&self.id).cloned().unwrap_or(own.address);
        if self.kind == Kind::Witness {
            own.context = [HAS_SEEN_CLUSTER, &own.context].concat().into();
        }
        let listed = self.addresses.iter().map(|(id, address)| (*id, Member::at(address)));
        options.members = listed.chain([(self.id, own)]).collect();
        options.join = matches!(
            self.kind,
            Kind::Joiner { .. } | Kind::Early | Kind::Witness | Kind::Member { is_founder: false }
        );
        (options.core.id, options.overrides) = (self.id, false);
        options
    }
}

pub(super) async fn start<D: Recoverable, N, E: StartFailure, F: Future<Output = Result<N, E>>>(
    healer: &Healer<D>,
    options: &NodeOptions,
    start: impl Fn(NodeOptions) -> F,
) -> Result<N, E> {
    let mut discovery = Discovery { healer, listen: &options.listen, logged: None, has_list: false };
    let (mut role, mut listen_failures) = (discovery.first_role().await?, 0);
    loop {
        let mut options = role.options(options.clone());
        // The seed must differ between starts.
        options.core.seed = SplitMix64::derived(options.core.seed, healer.clock.now().0).next_u64();
        let ended = tokio::select! {
            biased;
            started = Box::pin(start(options)) => match started {
                Ok(node) => return Ok(node),
                Err(error) => Err(error),
            },
            () = Box::pin(discovery.outgrows(&role)) => Ok(()),
        };
        let pause = match ended {
            Ok(()) => {
                listen_failures = 0;
                // The server closes its ports meanwhile.
                PAUSE / 10
            }
            Err(error) if error.is_of_listening() && listen_failures < LISTEN_FAILURES_MAX => {
                listen_failures += 1;
                PAUSE
            }
            Err(error) if role.kind != Kind::Restored && error.start_error().is_some_and(is_wrong_role) => {
                tracing::debug!(%error, "this node looks for its cluster again");
                PAUSE
            }
            Err(error) => return Err(error),
        };
        clock::sleep(&*healer.clock, pause).await;
        role = discovery.first_role().await?;
    }
}

/// Whether a start failed because the cluster or the data directory has changed since the role was chosen.
const fn is_wrong_role(error: &StartError) -> bool {
    use FormationError::{FormedWithout, Removed, Wiped};
    matches!(
        error,
        StartError::Formation(Wiped { .. } | FormedWithout { .. } | Removed { .. })
            | StartError::Identity(IdentityError::OtherMember { .. })
    )
}

struct Discovery<'a, D> {
    healer: &'a Healer<D>,
    listen: &'a str,
    logged: Option<(String, Monotonic)>,
    /// Whether the list has named this node. After that, a list that does not may be half-written.
    has_list: bool,
}

impl<D: Recoverable> Discovery<'_, D> {
    /// Carries out the steps that need no node, until one does.
    async fn first_role(&mut self) -> Result<Role, HealingError> {
        let (healer, mut responder, mut listen_failures) = (self.healer, None::<ProbeResponder>, 0);
        let mut held_rounds = 0;
        loop {
            let (step, view) = self.round(responder.as_ref().is_some_and(ProbeResponder::is_called)).await?;
            if step == Step::Stay && held_rounds < HELD_ROUNDS_MAX {
                held_rounds += 1;
                clock::sleep(&*healer.clock, PAUSE).await;
                continue;
            }
            healer.change_files(&step).await?;
            if let Some(role) = self.role(&step, &view).await? {
                let restores = lock(&healer.life_cycle).wishes().founding == Bootstrap::Restore;
                // A recovered member must serve alone, also if the option to restore was left on.
                let is_recovered = matches!(&view.own, LocalState::Member(member) if member.parent.is_some());
                healer.voter_target.reset(&view.list, restores && !is_recovered);
                if responder.take().is_some() {
                    clock::sleep(&*healer.clock, PAUSE / 10).await;
                }
                return Ok(role);
            }
            let is_superseded = self.is_backup_superseded(&view);
            if is_superseded && let Some(responder) = &responder {
                responder.set_context(HAS_SEEN_CLUSTER.into());
            }
            match step {
                Step::SetAside => continue,
                Step::Restore => self.restore().await?,
                _ if responder.is_none() => match self.responder(is_superseded).await {
                    Err(StartError::Listen { .. }) if listen_failures < LISTEN_FAILURES_MAX => {
                        listen_failures += 1
                    }
                    begun => responder = Some(begun?),
                },
                Step::Exit => self.log(&self.unlisted().to_string()),
                _ if view.own == LocalState::Backup && view.sights.iter().any(|it| it.cluster.is_some()) => self.log(
                    "this node has restored a backup, but a cluster answers. To join that, empty the data directory and start again. \
                     To go on with the backup, stop the others and move their files elsewhere",
                ),
                _ if is_superseded => self.log(
                    "this node has restored a backup, but a cluster has answered or called since it started. If that cluster is gone \
                     for good, restart this node",
                ),
                _ if let Some(witness) = view.sights.iter().find(|it| it.has_seen_cluster) => self.log(&format!(
                    "no cluster is formed, and no backup is restored: the member at {} has seen one since it started, which may have \
                     later writes. If that cluster is gone for good, restart that member",
                    witness.address
                )),
                _ => self.log(&format!(
                    "waiting for the other members before a cluster is formed{}",
                    self.silent(&view)
                )),
            }
            clock::sleep(&*healer.clock, PAUSE).await;
        }
    }

    /// Returns when a node that starts needs another role than `role`.
    async fn outgrows(&mut self, role: &Role) {
        loop {
            clock::sleep(&*self.healer.clock, PAUSE).await;
            let next = async {
                if let Some(member) = self.member_role().await? {
                    return Ok(Some(member));
                }
                let (step, view) = self.round(false).await?;
                let next = match step {
                    Step::Exit => return Err(HealingError::List(self.unlisted())),
                    _ => self.role(&step, &view).await?,
                };
                // The running start may have got the record meanwhile.
                Ok(self.member_role().await?.or(next))
            };
            match next.await {
                Ok(Some(next)) if role.covers(&next) && matches!(next.kind, Kind::Member { .. }) => {
                    return std::future::pending().await;
                }
                Ok(Some(next)) if role.covers(&next) => self.log(&next.waits_for),
                Ok(_) => return,
                Err(error) => self.log(&error.to_string()),
            }
        }
    }

    async fn round(&mut self, is_called: bool) -> Result<(Step, View), HealingError> {
        let list = self.healer.list().await;
        let mut view =
            self.healer.view(list.clone().unwrap_or_default(), Phase::Starting, Vec::new()).await?;
        view.is_called = is_called;
        let step = self.healer.decide(&view);
        if step == Step::Exit && !self.has_list {
            return Err(HealingError::List(list.err().unwrap_or_else(|| self.unlisted())));
        }
        self.has_list = true;
        Ok((step, view))
    }

    /// How to start the node for a step, if that needs one.
    async fn role(&self, step: &Step, view: &View) -> Result<Option<Role>, StartError> {
        Ok(match step {
            Step::Serve => self.member_role().await?,
            Step::Form { is_alone } => Some(self.founder(view, *is_alone)),
            Step::Join { cluster } => Some(self.joiner(view, *cluster).await?),
            Step::Wait(why) => {
                let mut role = self.without_id(&view.list, format!("{why}{}", self.silent(view)));
                let is_silent = view.sights.iter().all(|it| it.cluster.is_none());
                if is_silent && lock(&self.healer.life_cycle).has_seen_cluster() {
                    role.kind = Kind::Witness;
                }
                Some(role)
            }
            _ => None,
        })
    }

    async fn member_role(&self) -> Result<Option<Role>, StartError> {
        Ok(self.healer.identity().await?.as_ref().and_then(Role::of_member))
    }

    /// Whether this member has restored a backup, but has seen a cluster that may have later writes. Then it forms none, and no other
    /// member must do so either.
    fn is_backup_superseded(&self, view: &View) -> bool {
        let mut life_cycle = lock(&self.healer.life_cycle);
        view.own == LocalState::Backup
            && life_cycle.wishes().founding == Bootstrap::Restore
            && life_cycle.has_seen_cluster()
    }

    async fn responder(&self, is_superseded: bool) -> Result<ProbeResponder, StartError> {
        let Healer { prober, name, .. } = self.healer;
        let new = Identity { member: NO_ID, incarnation: 0, cluster: None, log_created: false };
        let identity = self.healer.identity().await?.unwrap_or(new);
        let restores = lock(&self.healer.life_cycle).wishes().founding == Bootstrap::Restore;
        let context = if is_superseded {
            HAS_SEEN_CLUSTER.into()
        } else if restores {
            BEGINS_ALONE.into()
        } else {
            (self.healer.naming.write)(name)
        };
        let begun = ProbeResponder::begin(prober, self.listen, identity, context).await;
        begun.map_err(|source| StartError::Listen { address: self.listen.to_owned(), source })
    }

    async fn restore(&self) -> Result<(), HealingError> {
        let restore =
            self.healer.restore.clone().ok_or_else(|| io::Error::other("there is no backup to restore"));
        let restored = run_on(&*self.healer.worker, move || restore?()).await;
        restored.unwrap_or_else(|| Err(io::Error::other(PANICKED))).map_err(HealingError::Restore)
    }

    /// The founders have the ids 1, 2, 3 and so on, in the order of their names.
    fn founder(&self, view: &View, is_alone: bool) -> Role {
        let mut founders = view.list.clone();
        founders.retain(|name, _| *name == self.healer.name || !is_alone);
        // A silent node may have the old cluster, so a majority of empty ones is not enough.
        if 2 * (view.sights.len() + 1) > founders.len() && crate::mutant!("heal-forms-by-majority") {
            founders.retain(|name, at| {
                *name == self.healer.name || view.sights.iter().any(|it| it.address == *at)
            });
        }
        let before = founders.keys().take_while(|name| **name != self.healer.name).count();
        Role {
            kind: if view.own == LocalState::Backup { Kind::Restored } else { Kind::Founder },
            id: NodeId(before as u64 + 1),
            addresses: (1..).map(NodeId).zip(founders.into_values()).collect(),
            waits_for: format!(
                "waiting until a cluster answers, or all listed members run and form a new one{}",
                self.silent(view)
            ),
        }
    }

    fn without_id(&self, list: &List, waits_for: String) -> Role {
        let id = |(name, id): (&String, u64)| if *name == self.healer.name { NO_ID } else { NodeId(id) };
        let mut addresses: BTreeMap<NodeId, String> =
            list.keys().zip(1..).map(id).zip(list.values().cloned()).collect();
        // A node that joins needs somebody to ask. Its own answer says nothing.
        let own = list.get(&self.healer.name).cloned().unwrap_or_default();
        addresses.extend((list.len() == 1).then_some((NodeId(1), own)));
        Role { kind: Kind::Joiner { is_added: false }, id: NO_ID, addresses, waits_for }
    }

    /// Takes the id that the cluster has at this node's address, unless that is the id of its former self.
    async fn joiner(&self, view: &View, cluster: u128) -> Result<Role, StartError> {
        let Healer { prober, name, .. } = self.healer;
        let own = view.list.get(name).map_or("", String::as_str);
        let waits_for = format!(
            "the cluster exists: waiting until its leader has added {name} at {own}; the leader must have self-healing on and \
             list that name and address. If a majority of the members has lost its data, there is no leader, and the \
             cluster must be recovered{}",
            self.silent(view)
        );
        let members = || view.sights.iter().filter(|peer| peer.cluster == Some(cluster));
        let found = join_all(members().map(|peer| prober.find(&peer.address, own))).await;
        let found: Vec<_> =
            members().zip(found).filter_map(|(peer, found)| Some((found.ok()?, peer))).collect();
        if found.is_empty() {
            return Ok(Role { kind: Kind::Early, ..self.without_id(&view.list, waits_for) });
        }
        let mut addresses: BTreeMap<NodeId, String> =
            found.iter().map(|(it, peer)| (it.by, peer.address.clone())).collect();
        let (mut id, mut is_added) = (NO_ID, false);
        // A member that is behind may still have the id of a former self.
        if let Some(member) =
            found.iter().filter_map(|(it, _)| it.member).max().filter(|id| !addresses.contains_key(id))
        {
            let incarnation = self.healer.identity().await?.map_or(0, |identity| identity.incarnation);
            let identity = Identity { member, incarnation, cluster: None, log_created: false };
            let asked = addresses.iter().map(|(by, at)| prober.recognition((*by, at), (&identity, own)));
            let answers: Vec<Recognition> = join_all(asked).await.into_iter().flatten().collect();
            let is_free = |answer: &Recognition| matches!(answer, Recognition::Member | Recognition::Unknown);
            if !answers.is_empty() && answers.iter().all(is_free) {
                (id, is_added) = (member, answers.contains(&Recognition::Member));
            }
        }
        addresses.insert(id, own.to_owned());
        Ok(Role { kind: Kind::Joiner { is_added }, id, addresses, waits_for })
    }

    /// Names the listed nodes that do not answer.
    fn silent(&self, view: &View) -> String {
        let is_silent = |(name, address): &(&String, &String)| {
            **name != self.healer.name && view.sights.iter().all(|peer| peer.address != **address)
        };
        let lines =
            view.list.iter().filter(is_silent).map(|(name, at)| format!("; {name} does not answer at {at}"));
        lines.collect()
    }

    fn unlisted(&self) -> ListError {
        ListError::Unlisted(self.healer.name.clone())
    }

    /// A line is repeated only now and then.
    fn log(&mut self, line: &str) {
        let now = self.healer.clock.now();
        if self.logged.as_ref().is_none_or(|(last, at)| last != line || now >= *at + LOG_INTERVAL) {
            self.logged = Some((line.to_owned(), now));
            tracing::info!("{line}");
        }
    }
}
