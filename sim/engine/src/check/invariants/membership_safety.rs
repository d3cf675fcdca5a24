//! Membership safety (§4.1, §4.3): two disjoint quorums can never decide at the same time.
//!
//! This follows from these rules, which are checked:
//! - Voters change only through a joint configuration, whose halves are the old and the new voters (§4.3).
//! - Only one change is in progress at a time: a leader creates a configuration only after the previous one was
//!   committed.
//! - A leader creates a configuration only after it has committed an entry of its own term. Otherwise another leader's
//!   change that it does not know may be committed. (This is Ongaro's correction of single-server changes from 2015;
//!   joint changes need it too.)
//! - The configuration is a function of the log: committed configurations at the same index are equal on all nodes and
//!   in all snapshots. When a snapshot replaces a log, its configuration is in force.
//! - A learner that becomes a voter by itself has caught up (§4.2.1): it has at least the entry that made it a learner.
//! - Only a voter is elected. It must be a voter in the newest configuration of its log, or in an older one that may
//!   still be in force. A node that the newest configuration removes may be needed until that one is committed
//!   (§4.2.2). So may a learner, while another node's newest configuration makes it a voter.

use std::collections::{BTreeMap, BTreeSet};

use raft::core::{Configuration, Index, LogId, NodeId, RoleName, SnapshotMeta, Term};

use crate::explain::difference;
use crate::report::{Failure, Witness};

const RULE: &str = "membership safety";

/// The known state of one node's log.
#[derive(Default)]
struct Known {
    /// The configurations in the node's log, as far as it reported them, the newest last. They are kept when a process
    /// ends. After a crash, the log may have lost some of them, until the node reports its configuration again.
    configurations: Vec<(Index, Configuration)>,
    /// Whether the current process has reported its newest configuration.
    certain: bool,
    commit: Index,
    role: RoleName,
    term: Term,
    /// Whether it has committed an entry of `term` as the leader of that term.
    established: bool,
    /// A snapshot that ends here has just replaced the log, and the node has not reported its configuration yet.
    restarted_at: Option<Index>,
}

impl Known {
    /// Whether the node is a voter in any configuration that may be in force.
    fn may_lead(&self, node: NodeId) -> bool {
        let open = self.configurations.iter().rev().take_while(|(at, _)| *at > self.commit).count();
        self.configurations.iter().rev().take(open + 1).any(|(_, configuration)| configuration.is_voter(node))
    }
}

/// All configurations that were ever reported.
#[derive(Default)]
pub struct MembershipSafety {
    /// The initial voters, before any entry.
    first: BTreeSet<NodeId>,
    nodes: BTreeMap<NodeId, Known>,
    committed: BTreeMap<Index, (Configuration, NodeId)>,
    /// The members that an operator made voters, or tried to.
    requested: BTreeSet<NodeId>,
}

impl MembershipSafety {
    pub fn formed(&mut self, voters: BTreeSet<NodeId>) {
        self.first = voters;
    }

    /// Records a new process. Its configuration is unknown until it reports it.
    pub fn started(&mut self, node: NodeId) {
        let known = self.nodes.entry(node).or_default();
        let configurations = std::mem::take(&mut known.configurations);
        *known = Known { configurations, ..Known::default() };
    }

    /// Records that a process is up, with the newest configuration in its log.
    pub fn booted(&mut self, node: NodeId, index: Index, configuration: &Configuration) {
        let known = self.nodes.entry(node).or_default();
        known.certain = true;
        known.configurations.retain(|(at, _)| *at < index);
        known.configurations.push((index, configuration.clone()));
    }

    pub fn role_changed(&mut self, node: NodeId, role: RoleName, term: Term) -> Result<(), Failure> {
        let counts_on_it =
            |other: &Known| other.configurations.last().is_some_and(|(_, it)| it.is_voter(node));
        let is_counted_on = self.nodes.values().any(counts_on_it);
        let known = self.nodes.entry(node).or_default();
        (known.role, known.term, known.established) = (role, term, false);
        let Some((index, configuration)) = known.configurations.last() else { return Ok(()) };
        let is_needed_learner = is_counted_on && configuration.learners.contains(&node);
        if role != RoleName::Leader || !known.certain || known.may_lead(node) || is_needed_learner {
            return Ok(());
        }
        let text = format!("{node} leads term {term}, and in its configuration of {index} it does not vote");
        Err(Failure::new(RULE, text).seen_in([Witness::elected(node, term)]))
    }

    /// Records that a configuration came into force on a node, because it was appended or because later ones were
    /// truncated.
    pub fn changed(
        &mut self,
        node: NodeId,
        index: Index,
        configuration: &Configuration,
    ) -> Result<(), Failure> {
        let known = self.nodes.entry(node).or_default();
        if let Some(end) = known.restarted_at.take()
            && let Some((_, of_snapshot)) = known.configurations.first()
            && (end, of_snapshot) != (index, configuration)
        {
            let how = difference(&(index, configuration), &(end, of_snapshot));
            let text = format!(
                "a snapshot up to {end} replaced the log of {node}, but it uses another configuration: {how}"
            );
            return Err(
                Failure::new(RULE, text).seen_in([Witness::Snapshot { node: Witness::node_number(node) }])
            );
        }
        let is_new = known.configurations.last().is_none_or(|(newest, _)| *newest < index);
        let made = is_new && known.certain && known.role == RoleName::Leader;
        let result = if made { made_by_leader(node, known, index, configuration) } else { Ok(()) };
        known.configurations.retain(|(at, _)| *at < index);
        known.configurations.push((index, configuration.clone()));
        result
    }

    /// Records that a snapshot that ends at `end` replaces the log of `node`.
    pub fn restarts_log(&mut self, node: NodeId, end: Index) {
        self.nodes.entry(node).or_default().restarted_at = Some(end);
    }

    /// An operator asks to make this member a voter, whether it has caught up or not.
    pub fn requested(&mut self, member: NodeId) {
        self.requested.insert(member);
    }

    /// The learners that `node` makes voters with this configuration because they have caught up, and the entry that made
    /// each a learner. Call this before [`changed`](Self::changed).
    pub fn caught_up(
        &self,
        node: NodeId,
        index: Index,
        configuration: &Configuration,
    ) -> Vec<(NodeId, Index)> {
        let Some(known) = self.nodes.get(&node) else { return Vec::new() };
        let Some((newest, before)) = known.configurations.last() else { return Vec::new() };
        if known.role != RoleName::Leader || !known.certain || *newest >= index {
            return Vec::new();
        }
        let is_promoted = |id: &&NodeId| configuration.voters.contains(id) && !self.requested.contains(id);
        let since = |id: &NodeId| {
            let joining = known.configurations.iter().rev().take_while(|(_, c)| c.joining.contains(id));
            joining.last().map(|(since, _)| (*id, *since))
        };
        before.joining.iter().filter(is_promoted).filter_map(since).collect()
    }

    pub fn committed(&mut self, node: NodeId, last: LogId) -> Result<(), Failure> {
        let known = self.nodes.entry(node).or_default();
        let before = std::mem::replace(&mut known.commit, last.index);
        known.established |= known.role == RoleName::Leader && last.term == known.term;
        if !known.certain {
            return Ok(());
        }
        let newly = known.configurations.iter().filter(|(at, _)| *at > before && *at <= last.index);
        for (index, configuration) in newly.cloned().collect::<Vec<_>>() {
            self.agree(node, index, &configuration)?;
        }
        Ok(())
    }

    /// Checks the configuration of a snapshot, which must be the one in force at the snapshot's last entry.
    pub fn snapshot(&mut self, node: NodeId, meta: &SnapshotMeta) -> Result<(), Failure> {
        let known = self.nodes.entry(node).or_default();
        known.commit = known.commit.max(meta.last.index);
        // The snapshot replaces this part of the log, committed or not. Its configuration is in force until the next one
        // is committed.
        known.configurations.retain(|(at, _)| *at > meta.last.index);
        known.configurations.insert(0, (meta.last.index, meta.configuration.clone()));
        let at = self.committed.range(..=meta.last.index).next_back();
        if let Some((index, (configuration, first))) = at
            && *configuration != meta.configuration
        {
            let how = difference(&meta.configuration, configuration);
            let text = format!(
                "the snapshot of {} that {node} takes has another configuration than {first} committed at {index}: {how}",
                meta.last
            );
            return Err(Failure::new(RULE, text).seen_in([Witness::last_of(node)]));
        }
        Ok(())
    }

    fn agree(&mut self, node: NodeId, index: Index, configuration: &Configuration) -> Result<(), Failure> {
        let entry = self.committed.entry(index);
        let (there, first) = entry.or_insert_with(|| (configuration.clone(), node));
        if there == configuration {
            return Ok(());
        }
        let how = difference(configuration, there);
        let text = format!("at {index}, {node} committed another configuration than {first}: {how}");
        let both = [Witness::committed(*first, index), Witness::committed(node, index)];
        Err(Failure::new(RULE, text).seen_in(both))
    }

    /// The newest configuration that is known to be committed.
    pub fn newest_committed(&self) -> Option<&Configuration> {
        self.committed.last_key_value().map(|(_, (configuration, _))| configuration)
    }

    /// All configurations that may be used for decisions, now or later.
    pub fn in_play(&self) -> Vec<Configuration> {
        let (committed, newest) = match self.committed.last_key_value() {
            Some((index, (configuration, _))) => (*index, configuration.clone()),
            None => (Index::ZERO, Configuration::of_voters(self.first.iter().copied())),
        };
        let later = self.nodes.values().flat_map(|known| &known.configurations);
        let later =
            later.filter(|(index, _)| *index > committed).map(|(_, configuration)| configuration.clone());
        std::iter::once(newest).chain(later).collect()
    }
}

/// Checks a configuration that a leader created.
fn made_by_leader(
    node: NodeId,
    known: &Known,
    index: Index,
    configuration: &Configuration,
) -> Result<(), Failure> {
    let fail = |what: String| {
        let text = format!("{node}, leading term {}, at {index}: {what}", known.term);
        Err(Failure::new(RULE, text).seen_in([Witness::last_of(node)]))
    };
    let Some((before, previous)) = known.configurations.last() else { return Ok(()) };
    if *before > known.commit {
        return fail(format!("a change before the one of {before} is committed (it has {})", known.commit));
    }
    if !known.established {
        return fail("a change before an entry of its own term is committed".to_owned());
    }
    let sound = match (previous.is_joint(), configuration.is_joint()) {
        (false, false) | (true, false) => configuration.voters == previous.voters,
        (false, true) => configuration.voters_outgoing == previous.voters,
        (true, true) => false,
    };
    if !sound {
        return fail(format!("from {} to {} in one step", show(previous), show(configuration)));
    }
    Ok(())
}

fn show(configuration: &Configuration) -> String {
    let Configuration { voters, voters_outgoing, learners, learners_next, joining, .. } = configuration;
    let mut text = format!("voters {voters:?}");
    let others = [
        ("outgoing", voters_outgoing),
        ("learners", learners),
        ("learners next", learners_next),
        ("joining", joining),
    ];
    for (name, set) in others.into_iter().filter(|(_, set)| !set.is_empty()) {
        text.push_str(&format!(" {name} {set:?}"));
    }
    text
}
