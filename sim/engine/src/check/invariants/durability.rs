//! Durability (§3.8; rule 1 of the design): once a node treats an entry as committed, a quorum holds it durably.
//!
//! This is checked on the simulated disks, not by asking the nodes. A disk is read as a node would find it after a
//! power loss: without unsynced data, with its identity and log opened normally. If the log begins after the entry,
//! the node once held it and discarded it because its durable state contains it. A lost disk counts as holding the
//! entry: it did when the entry was acknowledged, and its node cannot return with its old identity.
//!
//! A quorum of any configuration that may be in force is enough: an entry after an uncommitted configuration is
//! already decided by that configuration (§4.1).

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use raft::core::{Configuration, Index, LogId, NodeId};
use raft::disk::{OpenMode, SharedDisk};
use raft::wal::{Recovered, Retain, Wal, WalIdentity, WalOptions};

use crate::env::disk::SimDisk;
use crate::report::Failure;

const RULE: &str = "durability";

/// Whether the log below `dir` holds the entry even after a power loss. The node's store has the entries up to `stored`.
pub fn holds(disk: &SimDisk, dir: &Path, node: NodeId, stored: Index, entry: LogId) -> bool {
    recovered(disk.durable_image(), dir, node, stored).is_some_and(|found| {
        found.prev.index >= entry.index || found.entries.iter().any(|found| found.log_id() == entry)
    })
}

/// What a node finds in the log below `dir`. `None` if there is no log, or it cannot be opened. Changes `image`.
pub fn recovered(image: SimDisk, dir: &Path, node: NodeId, stored: Index) -> Option<Recovered> {
    let files = image.files();
    image.trim();
    // Opening may start a segment, of another size than the node's.
    image.set_free(None);
    let image: SharedDisk = Arc::new(image);
    let identity = raft::identity::open(&*image, dir, node, 0).ok()?;
    let cluster = identity.cluster.filter(|_| identity.log_created)?;
    let identity =
        WalIdentity { cluster: cluster.cluster, member: identity.member, incarnation: identity.incarnation };
    let retain = Retain { stored, ..Retain::default() };
    let open = || {
        Wal::open_if(image.clone(), &dir.join("logs"), identity, WalOptions::default(), retain, |_, _| true)
            .ok()
    };
    // Without the zeros after it, a torn write looks like a truncated file.
    let untrimmed = || {
        for (path, bytes) in files.iter().filter(|(path, _)| path.extension() == Some("wal".as_ref())) {
            image.open(path, OpenMode::Write).ok()?.set_len(*bytes).ok()?;
        }
        open()
    };
    open().or_else(untrimmed).map(|(_, recovered)| recovered)
}

/// Whether a majority of the voters satisfies `is`, in both halves of a joint configuration.
pub fn has_quorum(configuration: &Configuration, mut is: impl FnMut(&NodeId) -> bool) -> bool {
    let Configuration { voters, voters_outgoing, .. } = configuration;
    [voters, voters_outgoing].into_iter().all(|voters| {
        let majority = voters.len() / 2 + 1;
        voters.is_empty() || voters.iter().filter(|id| is(id)).take(majority).count() == majority
    })
}

/// Checks that a quorum of one of `configurations` holds `entry`.
pub fn check(
    entry: LogId,
    configurations: &[Configuration],
    holds: impl Fn(NodeId) -> bool,
) -> Result<(), Failure> {
    // Reading a disk is slow, so no more are read than a majority needs.
    let mut known: BTreeMap<NodeId, bool> = BTreeMap::new();
    let mut is_held = |id: &NodeId| *known.entry(*id).or_insert_with(|| holds(*id));
    if configurations.is_empty() || configurations.iter().any(|c| has_quorum(c, &mut is_held)) {
        return Ok(());
    }
    let holders: Vec<NodeId> = known.into_iter().filter(|(_, holds)| *holds).map(|(id, _)| id).collect();
    let voters: Vec<_> = configurations.iter().map(voters_text).collect();
    let holders = if holders.is_empty() {
        "no disk".to_owned()
    } else {
        format!("the disks of only {}", names(&holders))
    };
    Err(Failure::new(
        RULE,
        format!("{entry} is committed, but is on {holders}; the voters are {}", voters.join(", or ")),
    ))
}

fn voters_text(Configuration { voters, voters_outgoing, .. }: &Configuration) -> String {
    if voters_outgoing.is_empty() {
        return names(voters);
    }
    format!("{} jointly with {}", names(voters), names(voters_outgoing))
}

fn names<'a>(nodes: impl IntoIterator<Item = &'a NodeId>) -> String {
    nodes.into_iter().map(NodeId::to_string).collect::<Vec<_>>().join("+")
}
