//! What a recovery keeps, and what may be missing afterwards.

use std::collections::BTreeSet;
use std::fmt;
use std::path::PathBuf;

use super::Recoverable;
use super::rebuild::Rebuilt;
use super::survivor::Survivor;
use crate::core::{Configuration, Index, LogId, NodeId};
use crate::identity::ClusterId;

/// What a recovery keeps, and what may be missing afterwards. `Display` says it in a few lines.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Plan {
    /// The id of the old cluster.
    pub cluster: u128,
    /// Its newest configuration among the kept entries.
    pub configuration: Configuration,
    /// The survivors, in the order of their directories.
    pub survivors: Vec<SurvivorReport>,
    /// The survivor that has most, and becomes the new cluster.
    pub chosen: NodeId,
    /// The last kept entry that is known to be committed, and comes before all [skipped](Self::skipped) ones. Up to here, no entry is missing.
    pub safe: LogId,
    /// The last kept entry.
    pub last: LogId,
    /// The newest entry that a survivor once had or knew of, if it cannot be kept.
    pub destroyed: Option<LogId>,
    /// Whether every majority includes a survivor, so that no acknowledged write is missing but the [skipped](Self::skipped) ones.
    /// Otherwise the lost members may have committed entries after `safe` that no survivor has.
    pub is_complete: bool,
    /// The entries that are left out, because they are damaged on every survivor.
    pub skipped: Vec<Index>,
    /// Whether a survivor may have acknowledged entries after `last` that its files no longer show.
    is_end_unknown: bool,
}

/// Whether damage may have taken acknowledged entries after the last kept one. That loss needs the operator's consent.
#[must_use]
pub fn loses_log_end(plan: &Plan) -> bool {
    (plan.destroyed.is_some() || plan.is_end_unknown) && !crate::mutant!("log-end-dropped-unasked")
}

/// What one survivor has.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct SurvivorReport {
    /// Its id.
    pub member: NodeId,
    /// Its data directory.
    pub path: PathBuf,
    /// The last entry of its log; `None` if the log cannot be read.
    pub last: Option<LogId>,
    /// How many of its entries after [`Plan::safe`] are not kept, because a later leader has put others in their place,
    /// or because the entries before them are destroyed.
    pub dropped: u64,
    /// Its damaged files, each in one line.
    pub damage: Vec<String>,
}

impl Plan {
    pub(super) fn new<D: Recoverable>(
        survivors: &[&Survivor<D>],
        chosen: &Survivor<D>,
        rebuilt: &Rebuilt<D>,
    ) -> Self {
        let Rebuilt { safe, last, ref configurations, .. } = *rebuilt;
        let log = chosen.log_of_kind(rebuilt.is_mended);
        let kept = |index| log?.term_at(index).filter(|_| index <= last.index);
        let newest = survivors.iter().map(|survivor| survivor.newest_ever(safe)).max();
        let destroyed = newest.filter(|newest| *newest > last);
        // A damaged log knows how far it had come, which counts for `destroyed`.
        let witnesses: BTreeSet<NodeId> =
            survivors.iter().filter(|it| it.knows_log_end()).map(|it| it.identity.member).collect();
        // Whatever was committed next needed a majority of one of these sets of voters: the configuration after a known one
        // is joint with it, or is its new half (§4.3).
        let mut halves = configurations.iter().flat_map(|it| [&it.voters, &it.voters_outgoing]);
        let needs_witness =
            |voters: &BTreeSet<NodeId>| voters.difference(&witnesses).count() <= voters.len() / 2;
        let has_all_ends = halves.all(needs_witness) || crate::mutant!("recover-overclaims");
        let hides_end = |survivor: &Survivor<D>| !has_all_ends && !survivor.knows_log_end();
        let report = |survivor: &&Survivor<D>| {
            let path = survivor.dir.path().to_owned();
            let mut damage = survivor.damage.clone();
            if hides_end(survivor) {
                let (path, last) = (path.display(), last.index);
                damage.push(format!("the end of the log in {path} is unknown: acknowledged writes after entry {last} may be lost"));
            }
            let dropped = survivor.entries_after(safe.index).filter(|id| kept(id.index) != Some(id.term));
            let dropped = dropped.count() as u64;
            SurvivorReport { member: survivor.identity.member, path, last: survivor.last(), dropped, damage }
        };
        Self {
            cluster: chosen.record.cluster,
            configuration: configurations.last().cloned().unwrap_or_default(),
            survivors: survivors.iter().map(report).collect(),
            chosen: chosen.identity.member,
            safe,
            last,
            destroyed,
            is_complete: destroyed.is_none() && has_all_ends,
            skipped: rebuilt.skipped.clone(),
            is_end_unknown: survivors.iter().any(|survivor| hides_end(survivor)),
        }
    }
}

impl fmt::Display for Plan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for SurvivorReport { member, path, damage, dropped, .. } in &self.survivors {
            let role = if *member == self.chosen {
                "becomes the only member of a new cluster"
            } else {
                "stays as it is"
            };
            writeln!(
                f,
                "{} has member {} of cluster {}, and {role}",
                path.display(),
                member.0,
                ClusterId(self.cluster)
            )?;
            damage.iter().try_for_each(|line| writeln!(f, "  {line}"))?;
            if *dropped > 0 {
                writeln!(f, "  {dropped} of its entries are not kept")?;
            }
        }
        let (safe, last) = (self.safe.index, self.last.index);
        writeln!(f, "kept: the entries up to {last}; those up to {safe} are known to be committed")?;
        if !self.skipped.is_empty() {
            let skipped: Vec<String> = self.skipped.iter().map(Index::to_string).collect();
            writeln!(f, "lost to damage: the entries {}", skipped.join(", "))?;
        }
        if let Some(destroyed) = self.destroyed {
            writeln!(f, "lost: the entries after {last}, at least up to {}", destroyed.index)?;
        }
        match self.is_complete {
            true => write!(f, "nothing else is missing: every majority includes a survivor"),
            false => write!(f, "may be missing: entries after {safe} that only the lost members had"),
        }
    }
}
