//! Starts a self-healing member, which does not know yet whether it bootstraps a cluster or joins one, and under which id.

use std::collections::BTreeMap;
use std::io;
use std::time::Duration;

use futures_util::future::join_all;

use super::announcement::{self, Announcement};
use super::decide::{self, Bootstrap, Kind, LocalState, Phase, Role, Step, View};
use super::error::{HealingError, ListError, StartFailure};
use super::waiting_log::{CALLED_BY_UNLISTED, WaitingLog};
use super::{CLOSE_PAUSE, PANICKED, PAUSE, Supervisor, at, quarantine};
use crate::blocking::run_on;
use crate::clock::{self, BoxFuture};
use crate::core::{Member, SplitMix64};
use crate::datadir::RecoveryMarker;
use crate::formation::{FormationError, NO_ID, ProbeResponder, Recognition};
use crate::identity::{self, Identity, IdentityError};
use crate::node::{NodeOptions, StartError};

/// How many starts in a row may find a port in use. The start before may not have closed it yet.
const LISTEN_FAILURES_MAX: u32 = 4;

/// How often a halted member probes again before it ends. The other side may have been emptied, and started at the same time.
const HALTED_ROUNDS_MAX: u32 = 12;

/// Each round of a member that awaits the proof of its removal reads its whole log, so it pauses this much longer.
const PROOF_PAUSE: Duration = Duration::from_secs(2);

impl Supervisor {
    /// Starts a node with `start`, which may be called and cancelled several times. The id and the other members follow from the data
    /// directory, the list and the cluster. Of the members in `options`, only the node's own entry counts.
    pub(crate) async fn discover<N, E: StartFailure, F: Future<Output = Result<N, E>>>(
        &self,
        options: &NodeOptions,
        start: impl Fn(NodeOptions) -> F,
    ) -> Result<N, E> {
        if options.join {
            self.life_cycle().options.forbid_empty_bootstrap();
        }
        if !crate::mutant!("set-aside-unfinished") {
            self.on_disk(quarantine::finish).await?;
        }
        if self.identity().await?.is_none() {
            // Data without an identity is no empty disk. The node would ask for a new id, and the cluster would give up its member.
            self.on_disk(|disk, dir| Ok(identity::refuse_orphans(disk, dir)?)).await?;
        }
        let mut discovery = Discovery {
            supervisor: self,
            listen: &options.listen,
            logged: WaitingLog::default(),
            has_list: false,
        };
        let mut listen_failures = 0;
        let mut was_backup_refused = false;
        loop {
            let role = discovery.first_role().await?;
            let error = tokio::select! {
                biased;
                started = Box::pin(start(self.options_for(&role, options.clone()))) => match started {
                    Ok(node) => return Ok(node),
                    Err(error) => Some(error),
                },
                () = discovery.until_role_changes(&role) => None,
            };
            let pause = match error {
                None => {
                    listen_failures = 0;
                    CLOSE_PAUSE
                }
                Some(error) if error.is_of_listening() && listen_failures < LISTEN_FAILURES_MAX => {
                    listen_failures += 1;
                    PAUSE
                }
                // With a backup, it looks only once more: the cluster may have begun with the same one.
                Some(error) if role.kind == Kind::Restored && was_backup_refused => {
                    self.count_refused_restore().await?;
                    return Err(error);
                }
                Some(error) if error.start_error().is_some_and(is_wrong_role) => {
                    was_backup_refused = role.kind == Kind::Restored;
                    tracing::debug!(%error, "this node looks for its cluster again");
                    PAUSE
                }
                Some(error) => return Err(error),
            };
            clock::sleep(&*self.clock, pause).await;
        }
    }

    /// A member that would begin alone beside a silent cluster must remember this one, because a supervisor repeats its start.
    async fn count_refused_restore(&self) -> Result<(), StartError> {
        if self.life_cycle().options.founding != Bootstrap::AloneIfUnopposed {
            return Ok(());
        }
        // The node that has failed releases the directory.
        clock::sleep(&*self.clock, PAUSE).await;
        self.on_disk(|disk, dir| {
            let marker = RecoveryMarker::load(disk, dir).map_err(at(dir))?;
            RecoveryMarker::store(Some(decide::after_refused_bootstrap(None, marker)), disk, dir)
                .map_err(at(dir))
        })
        .await
    }

    fn options_for(&self, role: &Role, mut options: NodeOptions) -> NodeOptions {
        let mut own = options.members.remove(&options.core.id).unwrap_or_default();
        own.address = role.addresses.get(&role.id).cloned().unwrap_or(own.address);
        if role.kind == Kind::SawCluster {
            own.context = Announcement::HasSeenCluster.encode(&own.context);
        }
        let listed = role.addresses.iter().map(|(id, address)| (*id, Member::at(address)));
        options.members = listed.chain([(role.id, own)]).collect();
        options.join = role.joins();
        options.overrides = false;
        options.core.id = role.id;
        // The seed must differ between starts.
        options.core.seed = SplitMix64::derived(options.core.seed, self.clock.now().0).next_u64();
        options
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

struct Discovery<'a> {
    supervisor: &'a Supervisor,
    listen: &'a str,
    logged: WaitingLog,
    /// Whether the list has named this node. After that, a list that does not may be half-written.
    has_list: bool,
}

impl Discovery<'_> {
    /// Carries out the steps that need no node, until one does. Meanwhile a responder answers probes, and notices calls of a cluster.
    fn first_role(&mut self) -> BoxFuture<'_, Result<Role, HealingError>> {
        Box::pin(async move {
            let supervisor = self.supervisor;
            let mut responder: Option<ProbeResponder> = None;
            let mut listen_failures = 0;
            let mut halted_rounds = 0;
            loop {
                let (step, view) =
                    self.round(responder.as_ref().is_some_and(ProbeResponder::is_called)).await?;
                if step == Step::Stay && halted_rounds < HALTED_ROUNDS_MAX {
                    halted_rounds += 1;
                    clock::sleep(&*supervisor.clock, PAUSE).await;
                    continue;
                }
                supervisor.change_files(&step).await?;
                let awaits_founders = step == Step::Form { is_alone: false }
                    && !decide::are_founders_present(view.list.len() - 1, &view.sights, &view.rejections);
                if !awaits_founders && let Some(role) = self.role(&step, &view).await? {
                    supervisor.set_voter_target(&step, &view).await?;
                    if let Some(responder) = responder {
                        responder.close(&*supervisor.clock).await;
                    }
                    return Ok(role);
                }
                if self.must_announce_cluster(&view)
                    && let Some(responder) = &responder
                {
                    responder.set_context(Announcement::HasSeenCluster.encode(&[]));
                }
                match step {
                    Step::SetAside => continue,
                    Step::AwaitProof => {
                        self.log(&self.waits_for(&step, &view));
                        clock::sleep(&*supervisor.clock, PROOF_PAUSE).await;
                    }
                    Step::Restore => self.restore().await?,
                    _ if responder.is_some() => self.log(&self.waits_for(&step, &view)),
                    _ => match self.responder(&view).await {
                        Err(StartError::Listen { .. }) if listen_failures < LISTEN_FAILURES_MAX => {
                            listen_failures += 1
                        }
                        begun => responder = Some(begun?),
                    },
                }
                clock::sleep(&*supervisor.clock, PAUSE).await;
            }
        })
    }

    /// Returns when a node that starts needs another role than `role`.
    fn until_role_changes<'a>(&'a mut self, role: &'a Role) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            loop {
                clock::sleep(&*self.supervisor.clock, PAUSE).await;
                match self.next_role().await {
                    Ok(Some(next)) if role.covers(&next) && matches!(next.kind, Kind::Member { .. }) => {
                        return std::future::pending().await;
                    }
                    Ok(Some(next)) if role.covers(&next) => {}
                    Ok(_) => return,
                    Err(error) => self.log(&error.to_string()),
                }
            }
        })
    }

    /// One round while a node starts.
    async fn next_role(&mut self) -> Result<Option<Role>, HealingError> {
        if let Some(member) = self.member_role().await? {
            return Ok(Some(member));
        }
        let (step, view) = self.round(false).await?;
        if step == Step::Exit {
            return Err(HealingError::List(self.unlisted()));
        }
        let next = self.role(&step, &view).await?;
        // The node may have got the cluster's record meanwhile.
        if let Some(member) = self.member_role().await? {
            return Ok(Some(member));
        }
        self.log(&self.waits_for(&step, &view));
        Ok(next)
    }

    async fn round(&mut self, is_called: bool) -> Result<(Step, View), HealingError> {
        let list = self.supervisor.list().await;
        let mut view =
            self.supervisor.view(list.clone().unwrap_or_default(), Phase::Starting, Vec::new()).await?;
        view.is_called = is_called;
        let step = self.supervisor.decide(&view);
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
            Step::Form { is_alone } => Some(Role::founder(&self.supervisor.name, view, *is_alone)),
            Step::Join { cluster } => Some(self.joiner(view, *cluster).await?),
            Step::Wait(_) => {
                let is_silent = view.sights.iter().all(|it| it.cluster.is_none());
                let saw_cluster = is_silent && self.supervisor.life_cycle().has_seen_cluster();
                let kind = if saw_cluster { Kind::SawCluster } else { Kind::Joiner { is_added: false } };
                Some(Role::without_id(kind, &self.supervisor.name, &view.list))
            }
            _ => None,
        })
    }

    async fn member_role(&self) -> Result<Option<Role>, StartError> {
        let Some(Identity { member, cluster: Some(record), .. }) = self.supervisor.identity().await? else {
            return Ok(None);
        };
        let kind = Kind::Member { is_founder: record.members.contains_key(&member) };
        Ok(Some(Role { kind, id: member, addresses: BTreeMap::new() }))
    }

    /// Whether a backup makes this member a cluster of one, without anybody having forced that.
    fn begins_alone_unforced(&self) -> bool {
        matches!(
            self.supervisor.life_cycle().options.founding,
            Bootstrap::Restore | Bootstrap::AloneIfUnopposed
        )
    }

    fn is_set_to_restore(&self) -> bool {
        self.supervisor.life_cycle().options.founding == Bootstrap::Restore
    }

    /// Whether this member has restored a backup, but has seen a cluster that may have later writes. Then it bootstraps none, and no other
    /// member must do so either.
    fn must_announce_cluster(&self, view: &View) -> bool {
        view.own == LocalState::Backup
            && self.is_set_to_restore()
            && self.supervisor.life_cycle().has_seen_cluster()
    }

    async fn responder(&self, view: &View) -> Result<ProbeResponder, StartError> {
        let Supervisor { prober, name, naming, .. } = self.supervisor;
        let new = Identity { member: NO_ID, incarnation: 0, cluster: None, log_created: false };
        let identity = self.supervisor.identity().await?.unwrap_or(new);
        let context = if self.must_announce_cluster(view) {
            Announcement::HasSeenCluster.encode(&[])
        } else if let Some(index) = view.backup_index {
            announcement::with_backup_index(index)
        } else if self.begins_alone_unforced() {
            Announcement::BeginsAlone.encode(&[])
        } else {
            (naming.write)(name)
        };
        let begun = ProbeResponder::begin(prober, self.listen, identity, context).await;
        let responder =
            begun.map_err(|source| StartError::Listen { address: self.listen.to_owned(), source })?;
        // Members that are all set to restore choose one by its address instead.
        if view.own == LocalState::Backup && !self.is_set_to_restore() {
            responder.announce_backup();
        }
        Ok(responder)
    }

    async fn restore(&self) -> Result<(), HealingError> {
        let restore =
            self.supervisor.restore.clone().ok_or_else(|| io::Error::other("there is no backup to restore"));
        let restored = run_on(&*self.supervisor.worker, move || restore?()).await;
        restored.unwrap_or_else(|| Err(io::Error::other(PANICKED))).map_err(HealingError::Restore)
    }

    /// Takes the id that the cluster has at this node's address, unless that is the id of its former self.
    async fn joiner(&self, view: &View, cluster: u128) -> Result<Role, StartError> {
        let Supervisor { prober, name, .. } = self.supervisor;
        let own = view.list.get(name).map_or("", String::as_str);
        let members = || view.sights.iter().filter(|peer| peer.cluster == Some(cluster));
        let answers = join_all(members().map(|peer| prober.find(&peer.address, own))).await;
        let mut role = Role { kind: Kind::Joiner { is_added: false }, id: NO_ID, addresses: BTreeMap::new() };
        let mut newest_id = None;
        for (peer, answer) in members().zip(answers) {
            let Ok(found) = answer else { continue };
            role.addresses.insert(found.by, peer.address.clone());
            // A member that is behind may still have the id of a former self.
            newest_id = newest_id.max(found.member);
        }
        if role.addresses.is_empty() {
            return Ok(Role::without_id(Kind::AwaitsAnswer, name, &view.list));
        }
        if let Some(member) = newest_id.filter(|id| !role.addresses.contains_key(id)) {
            let incarnation = self.supervisor.identity().await?.map_or(0, |identity| identity.incarnation);
            let identity = Identity { member, incarnation, cluster: None, log_created: false };
            let asked = role.addresses.iter().map(|(by, at)| prober.recognition((*by, at), (&identity, own)));
            let answers: Vec<Recognition> = join_all(asked).await.into_iter().flatten().collect();
            let is_free = |answer: &Recognition| matches!(answer, Recognition::Member | Recognition::Unknown);
            if !answers.is_empty() && answers.iter().all(is_free) {
                role.id = member;
                role.kind = Kind::Joiner { is_added: answers.contains(&Recognition::Member) };
            }
        }
        role.addresses.insert(role.id, own.to_owned());
        Ok(role)
    }

    /// Tells the operator what the node waits for.
    fn waits_for(&self, step: &Step, view: &View) -> String {
        let name = &self.supervisor.name;
        let silent = self.silent(view);
        match step {
            Step::Exit => self.unlisted().to_string(),
            Step::Wait(why) => format!("{why}{silent}"),
            Step::AwaitProof if let Some(peer) = view.sights.iter().find(|it| it.has_committed_less) => {
                format!(
                    "waiting for the member at {}, which has removed this one but has committed less. If this lasts, the cluster \
                 may lack writes of this member: stop this member, and compare its directory with the cluster by `raftkv conflict`",
                    peer.address
                )
            }
            _ if view.own == LocalState::Backup && view.sights.iter().any(|it| it.cluster.is_some()) => {
                String::from(
                    "this node has restored a backup, but a cluster answers. To join that, empty the data directory and start again. \
                 To go on with the backup, stop the others and move their files elsewhere",
                )
            }
            Step::Form { is_alone: false } if silent.is_empty() => String::from(
                "all listed members run: waiting until they form a cluster. If this lasts, read the log of each: one may wait for \
                 another cluster, or have another list of members or another backup",
            ),
            Step::Form { .. } => {
                format!(
                    "waiting until a cluster answers, or all listed members run and form a new one{silent}"
                )
            }
            Step::Join { .. } => format!(
                "the cluster exists: waiting until its leader has added {name} at {}; the leader must have self-healing on and \
                 list that name and address. If a majority of the members has lost its data, there is no leader, and the \
                 cluster must be recovered{silent}",
                view.list.get(name).map_or("", String::as_str)
            ),
            _ if self.must_announce_cluster(view) => String::from(
                "this node has restored a backup, but a cluster has answered or called since it started. If that cluster is gone \
                 for good, restart this node. A folder removed-* in its data directory \
                 counts as such a cluster until you move it elsewhere, and may have the only copy of the data",
            ),
            _ if let Some(peer) = view.sights.iter().find(|it| it.has_seen_cluster) => format!(
                "no cluster is formed, and no backup is restored: the member at {} has seen one since it started, which may have \
                 later writes. If that cluster is gone for good, restart that member. A folder removed-* in its data directory \
                 counts as such a cluster until you move it elsewhere, and may have the only copy of the data",
                peer.address
            ),
            _ if let Some(peer) = view.sights.iter().find(|it| it.may_have_backup) => format!(
                "no backup is restored, because the member at {} has one already or has stopped answering. That backup may be newer. Move its files elsewhere, or \
                 restore that backup on all members and remove --restore",
                peer.address
            ),
            _ if view.is_called && view.sights.iter().all(|it| it.cluster.is_none()) => {
                CALLED_BY_UNLISTED.to_owned()
            }
            _ if view.list.len() == 1 => String::from(
                "waiting a few seconds before a cluster of one is formed, in case the list is incomplete",
            ),
            _ => format!("waiting for the other members before a cluster is formed{silent}"),
        }
    }

    /// Names the listed nodes that do not answer.
    fn silent(&self, view: &View) -> String {
        let is_silent = |(name, address): &(&String, &String)| {
            **name != self.supervisor.name && view.sights.iter().all(|peer| peer.address != **address)
        };
        let lines = view.list.iter().filter(is_silent).map(|(name, at)| {
            match view.rejections.get(at).or(view.silences.get(at)) {
                Some(error) => format!("; {name} does not answer at {at} ({error})"),
                None => format!("; {name} does not answer at {at}"),
            }
        });
        lines.collect()
    }

    fn unlisted(&self) -> ListError {
        ListError::Unlisted(self.supervisor.name.clone())
    }

    /// A line is repeated only now and then.
    fn log(&mut self, line: &str) {
        self.logged.write(self.supervisor.clock.now(), line);
    }
}
