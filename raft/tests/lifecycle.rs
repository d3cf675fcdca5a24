//! Explores every state of three [`LifeCycle`]s under an operator who does anything, a few times.
//!
//! Raft is abstracted: a cluster has a leader while a majority of its members runs, and a write reaches all members that run. A round is
//! atomic, and all processes reach each other. The simulator covers the rest.

use std::sync::Arc;

use raft::core::{LogId, NodeId};
use raft::lineage::successor;
use raft::supervisor::decide::{
    Bootstrap, LifeCycle, LocalState, MemberState, Parent, Phase, ProbedPeer, RecoveryClaim, StartOptions,
    Step, View,
};
use stateright::{Checker, Model, Property};

const NODES: [usize; 3] = [0, 1, 2];

const CONTAINED: &str = "data is set aside only if a cluster has its writes";
const SILENCE: &str = "a process that has seen a cluster forms no other";
const WITNESS: &str = "no backup is restored while a process that has seen a cluster runs";
const ONE_RECOVERY: &str = "no member recovers while a recovery of its cluster runs";

/// A bit for each node, or for each write.
type Set = u8;

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Cluster {
    id: u128,
    /// With the writes that it took over.
    parent: Option<(u128, Set)>,
    members: Set,
    is_founded_alone: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct Disk {
    cluster: usize,
    writes: Set,
    has_run: bool,
    is_removed: bool,
    hold: Option<Vec<String>>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Mode {
    Starting,
    Forming,
    Recovering,
    Running,
    Left,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Process {
    /// Shared, because most actions do not change it.
    life_cycle: Arc<LifeCycle>,
    mode: Mode,
    has_seen_cluster: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct Node {
    disk: Option<Disk>,
    /// Whether it has restored the backup, and has formed no cluster of it yet.
    has_backup: bool,
    process: Option<Process>,
    lists_only_itself: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct World {
    nodes: [Node; 3],
    clusters: Vec<Cluster>,
    writes: u8,
    /// The node that `--restore` names, if all have that option.
    restorer: Option<usize>,
    /// How many more commands the operator gives.
    commands: u8,
    broken: Option<&'static str>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Action {
    Round,
    Start,
    Write,
    Stop,
    Wipe,
    Remove,
    /// `raftkv recover --apply`, which reaches nobody.
    Recover,
    Force,
    /// The list names only this member, or all again.
    EditList,
}

fn id(node: usize) -> NodeId {
    NodeId(node as u64 + 1)
}

fn last(writes: Set) -> LogId {
    LogId::new(1, writes.count_ones().into())
}

impl World {
    fn mode(&self, node: usize) -> Option<Mode> {
        self.nodes[node].process.as_ref().map(|process| process.mode)
    }

    /// The members of a cluster that run.
    fn running(&self, cluster: usize) -> Vec<usize> {
        let is_in = |disk: &Disk| disk.cluster == cluster && !disk.is_removed;
        let runs = |node: &usize| {
            self.mode(*node) == Some(Mode::Running) && self.nodes[*node].disk.as_ref().is_some_and(is_in)
        };
        NODES.into_iter().filter(runs).collect()
    }

    fn has_leader(&self, cluster: usize) -> bool {
        2 * self.running(cluster).len() > self.clusters[cluster].members.count_ones() as usize
    }

    fn is_witness(&self, node: usize) -> bool {
        self.nodes[node].process.as_ref().is_some_and(|process| process.has_seen_cluster)
    }

    fn sight(&self, node: usize, of: usize) -> Option<ProbedPeer> {
        let (mode, own) = (self.mode(of)?, self.nodes[node].disk.as_ref());
        let Some(disk) = &self.nodes[of].disk else {
            let mut sight = ProbedPeer::new(of.to_string(), id(of), None);
            sight.has_seen_cluster = self.is_witness(of);
            return Some(sight);
        };
        let cluster = &self.clusters[disk.cluster];
        let mut sight = ProbedPeer::new(of.to_string(), id(of), Some(cluster.id));
        sight.has_listed_name = true;
        sight.has_leader = mode == Mode::Running && self.has_leader(disk.cluster);
        sight.parent = cluster.parent.map(|(cluster, writes)| Parent { cluster, kept: last(writes) });
        sight.says_removed =
            own.is_some_and(|own| own.is_removed && own.cluster == disk.cluster) && !disk.is_removed;
        sight.contains_own = own.zip(cluster.parent).is_some_and(|(own, (parent, writes))| {
            self.clusters[own.cluster].id == parent && own.writes & !writes == 0
        });
        (sight.is_recovering, sight.last) = (mode == Mode::Recovering, Some(last(disk.writes)));
        matches!(mode, Mode::Running | Mode::Recovering).then_some(sight)
    }

    fn own(&self, node: usize, mode: Mode) -> LocalState {
        let Some(disk) = &self.nodes[node].disk else {
            return if self.nodes[node].has_backup { LocalState::Backup } else { LocalState::Empty };
        };
        let cluster = &self.clusters[disk.cluster];
        if mode == Mode::Recovering {
            let mut claim = RecoveryClaim::default();
            (claim.cluster, claim.last, claim.survivors) = (cluster.id, last(disk.writes), [id(node)].into());
            claim.voters[0] =
                NODES.into_iter().filter(|it| cluster.members & (1 << it) != 0).map(id).collect();
            return LocalState::Recovering(claim);
        }
        let mut standing = MemberState::default();
        (standing.cluster, standing.parent) = (cluster.id, cluster.parent.map(|(parent, _)| parent));
        (standing.has_founded_alone, standing.has_run) = (cluster.is_founded_alone, disk.has_run);
        standing.voters = cluster.members.count_ones() as usize;
        standing.hold.clone_from(&disk.hold);
        standing.phase = match mode {
            Mode::Running => Phase::Running { has_leader: self.has_leader(disk.cluster) },
            Mode::Left => Phase::Left { is_removed: false },
            _ => Phase::Starting,
        };
        LocalState::Member(standing)
    }

    fn view(&self, node: usize, mode: Mode) -> View {
        let asks_all = !self.nodes[node].lists_only_itself || mode == Mode::Recovering;
        let listed = || NODES.into_iter().filter(move |other| asks_all || *other == node);
        let sights = listed().filter(|other| *other != node).filter_map(|other| self.sight(node, other));
        let list = listed().map(|it| (it.to_string(), it.to_string())).collect();
        let mut view = View::new(self.own(node, mode), list, sights.collect());
        view.is_called = (0..self.clusters.len())
            .any(|it| self.clusters[it].members & (1 << node) != 0 && !self.running(it).is_empty());
        view
    }

    fn boot(&mut self, node: usize, mode: Mode) {
        let mut wishes = StartOptions::new(node.to_string());
        wishes.quiet_rounds = 1;
        if let Some(restorer) = self.restorer {
            wishes.founding = if node == restorer { Bootstrap::Restore } else { Bootstrap::Never };
        }
        self.nodes[node].process =
            Some(Process { life_cycle: LifeCycle::new(wishes).into(), mode, has_seen_cluster: false });
    }

    fn set_mode(&mut self, node: usize, mode: Mode) {
        self.nodes[node].process.as_mut().unwrap().mode = mode;
    }

    fn expect(&mut self, rule: &'static str, holds: bool) {
        self.broken = self.broken.or((!holds).then_some(rule));
    }

    fn round(&mut self, node: usize) -> Option<()> {
        let view = self.view(node, self.mode(node)?);
        let process = self.nodes[node].process.as_mut()?;
        process.has_seen_cluster |= view.is_called || view.sights.iter().any(|it| it.cluster.is_some());
        let (step, has_seen_cluster) =
            (Arc::make_mut(&mut process.life_cycle).step(&view), process.has_seen_cluster);
        match step {
            Step::Form { is_alone } => {
                self.expect(SILENCE, !has_seen_cluster);
                self.form(node, is_alone);
            }
            Step::Restore => {
                let is_asked = |other: usize| view.list.contains_key(&other.to_string());
                self.expect(WITNESS, !NODES.into_iter().any(|it| is_asked(it) && self.is_witness(it)));
                self.nodes[node].has_backup = true;
            }
            Step::Join { cluster } => self.join(node, self.clusters.iter().position(|it| it.id == cluster)?),
            Step::Serve => {
                let disk = self.nodes[node].disk.as_mut()?;
                (disk.has_run, disk.hold) = (true, None);
                self.set_mode(node, Mode::Running);
            }
            Step::Leave => self.set_mode(node, Mode::Left),
            Step::SetAside => self.set_aside(node),
            Step::Stop(conflict) => {
                self.nodes[node].disk.as_mut()?.hold = Some(conflict.addresses);
                self.nodes[node].process = None;
            }
            Step::Recover => {
                let own = self.clusters[self.nodes[node].disk.as_ref()?.cluster].id;
                let is_child =
                    |it: &usize| self.clusters[*it].parent.is_some_and(|(parent, _)| parent == own);
                self.expect(
                    ONE_RECOVERY,
                    (0..self.clusters.len()).filter(is_child).all(|it| self.running(it).is_empty()),
                );
                self.recover(node);
                self.boot(node, Mode::Starting);
            }
            Step::Refuse { is_shared: true, .. } => self.boot(node, Mode::Starting),
            Step::Stay | Step::Exit | Step::Refuse { .. } => self.nodes[node].process = None,
            _ if view.own == LocalState::Empty => self.set_mode(node, Mode::Starting),
            _ => {}
        }
        Some(())
    }

    fn form(&mut self, node: usize, is_alone: bool) {
        self.set_mode(node, Mode::Forming);
        let agrees = |it: &usize| self.mode(*it) == Some(Mode::Forming) && !self.nodes[*it].lists_only_itself;
        let founders =
            if is_alone || self.nodes[node].lists_only_itself { vec![node] } else { NODES.to_vec() };
        if founders.len() == 1 || founders.iter().all(agrees) {
            let cluster = self.clusters.len();
            let (id, members) = ((cluster as u128 + 1) << 100, founders.iter().map(|it| 1 << it).sum());
            self.clusters.push(Cluster { id, parent: None, members, is_founded_alone: founders.len() == 1 });
            founders.into_iter().for_each(|founder| self.run_in(founder, cluster, 0));
        }
    }

    fn run_in(&mut self, node: usize, cluster: usize, writes: Set) {
        self.nodes[node].disk = Some(Disk { cluster, writes, has_run: true, ..Disk::default() });
        self.nodes[node].has_backup = false;
        self.set_mode(node, Mode::Running);
    }

    fn writes_of(&self, cluster: usize) -> Set {
        self.running(cluster)
            .iter()
            .flat_map(|it| &self.nodes[*it].disk)
            .fold(0, |all, disk| all | disk.writes)
    }

    fn join(&mut self, node: usize, cluster: usize) {
        self.set_mode(node, Mode::Starting);
        if self.has_leader(cluster) {
            self.run_in(node, cluster, self.writes_of(cluster));
            self.clusters[cluster].members |= 1 << node;
        }
    }

    fn set_aside(&mut self, node: usize) {
        let disk = self.nodes[node].disk.take().unwrap();
        let has_all =
            |cluster: &Cluster| cluster.parent.is_some_and(|(_, writes)| disk.writes & !writes == 0);
        self.expect(CONTAINED, disk.is_removed || self.clusters.iter().any(has_all));
        self.set_mode(node, Mode::Starting);
    }

    /// Later recoveries by lower nodes get lower ids, so both orders occur.
    fn recover(&mut self, node: usize) {
        let Disk { cluster, writes, .. } = self.nodes[node].disk.take().unwrap();
        let (parent, cluster) = (self.clusters[cluster].id, self.clusters.len());
        let id = successor(parent, (10 * node + cluster) as u32);
        self.clusters.push(Cluster {
            id,
            parent: Some((parent, writes)),
            members: 1 << node,
            is_founded_alone: true,
        });
        self.nodes[node].disk = Some(Disk { cluster, writes, ..Disk::default() });
    }

    fn allows(&self, node: usize, action: Action) -> bool {
        let (mode, cluster) = (self.mode(node), self.nodes[node].disk.as_ref().map(|disk| disk.cluster));
        let has_leader = || cluster.is_some_and(|cluster| self.has_leader(cluster));
        match action {
            Action::Round => mode.is_some(),
            Action::Start => mode.is_none(),
            Action::Write => mode == Some(Mode::Running) && self.writes < 2 && has_leader(),
            _ if self.commands == 0 => false,
            Action::Stop => mode.is_some(),
            Action::Wipe | Action::EditList => true,
            Action::Remove => mode.is_none() && has_leader(),
            Action::Recover | Action::Force => mode.is_none() && cluster.is_some(),
        }
    }

    fn act(&mut self, node: usize, action: Action) -> Option<()> {
        let cluster = self.nodes[node].disk.as_ref().map(|disk| disk.cluster);
        if !matches!(action, Action::Round | Action::Start | Action::Write) {
            self.commands -= 1;
        }
        match action {
            Action::Round => self.round(node)?,
            Action::Start => self.boot(node, Mode::Starting),
            Action::Write => {
                let writes = self.writes_of(cluster?) | 1 << self.writes;
                self.writes += 1;
                self.running(cluster?)
                    .into_iter()
                    .for_each(|it| self.nodes[it].disk.as_mut().unwrap().writes = writes);
            }
            Action::Stop => self.nodes[node].process = None,
            Action::Wipe => {
                let lists_only_itself = self.nodes[node].lists_only_itself;
                self.nodes[node] = Node { lists_only_itself, ..Node::default() };
            }
            Action::Remove => {
                self.clusters[cluster?].members &= !(1 << node);
                self.nodes[node].disk.as_mut()?.is_removed = true;
            }
            Action::Recover => self.recover(node),
            Action::Force => self.boot(node, Mode::Recovering),
            Action::EditList => self.nodes[node].lists_only_itself ^= true,
        }
        Some(())
    }

    /// Whether all lists are whole, and no round changes anything.
    fn is_settled(&self) -> bool {
        let stays = |node| {
            let mut next = self.clone();
            next.round(node);
            next == *self
        };
        self.nodes.iter().all(|node| !node.lists_only_itself) && NODES.into_iter().all(stays)
    }

    fn leaders(&self) -> usize {
        (0..self.clusters.len()).filter(|it| self.has_leader(*it)).count()
    }
}

struct Operator {
    commands: u8,
}

impl Model for Operator {
    type State = World;
    type Action = (usize, Action);

    /// A cluster after a power cut, and empty members that are to restore a backup.
    fn init_states(&self) -> Vec<World> {
        let node = |_| Node { disk: Some(Disk { has_run: true, ..Disk::default() }), ..Node::default() };
        let clusters = vec![Cluster { id: 1, parent: None, members: 0b111, is_founded_alone: false }];
        let commands = self.commands;
        let stopped =
            World { nodes: NODES.map(node), clusters, writes: 0, restorer: None, commands, broken: None };
        let empty =
            World { nodes: Default::default(), clusters: Vec::new(), restorer: Some(2), ..stopped.clone() };
        vec![stopped, empty]
    }

    fn actions(&self, world: &World, actions: &mut Vec<Self::Action>) {
        use Action::{EditList, Force, Recover, Remove, Round, Start, Stop, Wipe, Write};
        for action in [Round, Start, Write, Stop, Wipe, Remove, Recover, Force, EditList] {
            actions.extend(
                NODES.into_iter().filter(|node| world.allows(*node, action)).map(|node| (node, action)),
            );
        }
    }

    fn next_state(&self, world: &World, (node, action): Self::Action) -> Option<World> {
        let mut next = world.clone();
        next.act(node, action).map(|()| next)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always(CONTAINED, |_, world: &World| world.broken != Some(CONTAINED)),
            Property::always(SILENCE, |_, world: &World| world.broken != Some(SILENCE)),
            Property::always(WITNESS, |_, world: &World| world.broken != Some(WITNESS)),
            Property::always(ONE_RECOVERY, |_, world: &World| world.broken != Some(ONE_RECOVERY)),
            Property::always("at rest, one cluster works at most", |_, world: &World| {
                world.leaders() < 2 || !world.is_settled()
            }),
            Property::sometimes("two clusters work for a while", |_, world: &World| world.leaders() > 1),
            Property::sometimes("a member stops for a conflict", |_, world: &World| {
                world.nodes.iter().flat_map(|node| &node.disk).any(|disk| disk.hold.is_some())
            }),
            Property::sometimes("all join a restored cluster", |_, world: &World| {
                world.restorer.is_some() && world.running(0).len() == 3
            }),
            Property::sometimes("all join a recovery", |_, world: &World| {
                world.clusters.len() > 1 && world.running(1).len() == 3
            }),
        ]
    }
}

/// `RAFTKV_COMMANDS` lets the operator do more.
#[test]
fn no_operator_makes_the_life_cycle_break_its_rules() {
    let commands =
        std::env::var("RAFTKV_COMMANDS").map_or(testkit::cases(2, 2, 3), |text| text.parse().unwrap());
    let checker = Operator { commands }.checker().spawn_bfs().join();
    println!("{} states", checker.unique_state_count());
    checker.assert_properties();
}
