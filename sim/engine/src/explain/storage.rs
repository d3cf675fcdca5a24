//! Selects what a node did with its store before a failure at a [`Site`].
//!
//! Nodes log these events with the target `kv::storage`, and a run copies them into its trace. A wrong answer usually
//! comes from the last restart or snapshot, from a compaction, or from the way of a revision to the disk and back.

use raft::core::{Event as CoreEvent, RoleName};

use super::trace::{Fact, Source};
use super::{Site, Timeline};

/// The start of the text of a storage event. Its message and its fields follow.
pub const PREFIX: &str = "storage: ";

/// The events of a node, or of all nodes, before a point in the timeline.
#[derive(Clone, Copy)]
struct Before<'a> {
    timeline: &'a Timeline,
    node: Option<Source>,
    end: usize,
}

/// The events that may have led to a failure at `site`.
pub(super) fn causes(timeline: &Timeline, site: &Site, violation: usize) -> Vec<usize> {
    let until = |at_ns| timeline.records.partition_point(|record| record.at_ns <= at_ns).min(violation);
    let end = site.at_ns.map_or(violation, until);
    let before = Before { timeline, node: site.node.map(Source::Node), end };
    let mut causes = Before { node: None, ..before }.lease(site);
    if site.node.is_some() && site.lease.is_none() {
        causes.extend(before.state());
        causes.extend(before.history(site.revision));
    }
    causes
}

impl<'a> Before<'a> {
    /// The events of the node of the event `at`, before that one.
    fn at(self, at: usize) -> Self {
        Self { node: Some(self.timeline.records[at].source), end: at, ..self }
    }

    /// The storage events whose message begins with these words, oldest first.
    fn logged(self, message: &'a str) -> impl DoubleEndedIterator<Item = usize> + 'a {
        (0..self.end).filter(move |at| {
            let record = &self.timeline.records[*at];
            self.node.is_none_or(|node| node == record.source)
                && record.text.strip_prefix(PREFIX).is_some_and(|text| text.starts_with(message))
        })
    }

    fn last(self, is: impl Fn(&Fact) -> bool) -> Option<usize> {
        self.timeline.last_before(self.node?, self.end, is)
    }

    /// A number in the storage event `at`.
    fn field(self, at: usize, name: &str) -> Option<u64> {
        let mut words = self.timeline.records[at].text.split(' ');
        let digits = words.find_map(|word| word.strip_prefix(name)?.strip_prefix('='))?;
        u64::from_str_radix(digits, if name == "lease" { 16 } else { 10 }).ok()
    }

    /// Where the node's state comes from: its last restart and its last snapshot.
    fn state(self) -> Vec<usize> {
        let mut causes = self.restart();
        let Some(loaded) = self.logged("loaded a snapshot").next_back() else { return causes };
        let is_accepted = |fact: &Fact| matches!(fact, Fact::Core(CoreEvent::SnapshotAccepted { .. }));
        causes.extend(self.at(loaded).last(is_accepted).into_iter().chain([loaded]));
        // Snapshots of the same entry may have been written by several nodes.
        let is_same = |at: &usize| self.field(*at, "index") == self.field(loaded, "index");
        for began in (Self { node: None, end: loaded, ..self }).logged("began a snapshot").filter(is_same) {
            let writer = Self { end: loaded, ..self.at(began) };
            causes.extend(writer.logged("removed compacted history").find(|at| *at > began));
            causes.push(began);
        }
        causes
    }

    /// The last restart, with the last checkpoint before it and any damage to the disk.
    fn restart(self) -> Vec<usize> {
        let Some(started) = self.last(|fact| *fact == Fact::Started) else { return Vec::new() };
        let Some(stopped) = self.at(started).last(|fact| *fact == Fact::Stopped) else { return Vec::new() };
        let damage = format!("damaged on the disk of {}:", self.timeline.records[started].source);
        let mut causes = vec![stopped, started];
        causes.extend((stopped..started).filter(|at| self.timeline.records[*at].text.starts_with(&damage)));
        causes.extend(self.at(stopped).logged("wrote a checkpoint").next_back());
        causes.extend(self.logged("opened the store").find(|at| *at > started));
        causes
    }

    /// What happened to the history of the node, and above all to this revision.
    fn history(self, revision: Option<u64>) -> Vec<usize> {
        let last =
            ["compacted the history", "removed compacted history", "copied the store", "began a snapshot"];
        let mut causes: Vec<usize> = last.iter().filter_map(|what| self.logged(what).next_back()).collect();
        let Some(revision) = revision else { return causes };
        let reaches = |at: &usize| self.field(*at, "revision") >= Some(revision);
        causes.extend(self.logged("watchers must read the history").next_back());
        causes.extend(self.logged("wrote a checkpoint").find(reaches));
        causes.extend(self.logged("compacted the history").find(reaches));
        let covers = |at: &usize| reaches(at) && self.field(*at, "after") < Some(revision);
        for what in [
            "read history from disk",
            "measured a revision in parts",
            "watchers must read the history",
            "replaced value files",
        ] {
            causes.extend(self.logged(what).rfind(covers));
        }
        causes
    }

    /// How the lease of the site ended, or the lease that ended at its revision, and what the leader knew about it.
    fn lease(self, site: &Site) -> Vec<usize> {
        let is_meant = |at: &usize| match site.lease {
            Some(lease) => self.field(*at, "lease") == Some(lease),
            None => site.node.is_none() && self.field(*at, "revision") == site.revision,
        };
        let ended = self.logged("a lease ended").find(is_meant);
        let Some(lease) = site.lease.or_else(|| self.field(ended?, "lease")) else { return Vec::new() };
        let is_about = |at: &usize| self.field(*at, "lease") == Some(lease);
        let expired = self.logged("a lease expired").rfind(is_about);
        let leader = expired.map_or(self, |at| self.at(at));
        let mut causes: Vec<usize> = ended.into_iter().chain(expired).collect();
        causes.extend(self.logged("granted a lease").find(is_about));
        causes.extend(self.logged("was asked to renew a lease").filter(is_about).rev().take(3));
        // The leader may have got the checkpoint in a snapshot.
        let checkpoint = |nodes: Self| nodes.logged("checkpointed a lease").rfind(is_about);
        causes.extend(checkpoint(leader).or_else(|| checkpoint(Self { node: None, ..leader })));
        if let Some(began) = leader.logged("began to time leases").next_back() {
            let leader = self.at(began);
            causes.extend(leader.last(|fact| fact.role() == Some(RoleName::Leader)));
            causes.extend(leader.state().into_iter().chain([began]));
        }
        causes
    }
}
