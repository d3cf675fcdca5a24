//! Rebuilds the newest state that the survivors have together.
//!
//! A *route* is a base of one survivor, and a log that continues it. That may be the log of another survivor, whose own
//! snapshot and store are damaged, or a [mended](crate::wal::Salvage) one. The best route is tried first. Damage in a base shows only when it is read, and then the
//! next route is tried. Damage that the program can [repair](Recoverable::repair) does not end a route.

use std::cmp::Reverse;

use super::log::Log;
use super::survivor::{Base, Source, Survivor};
use super::{Progress, Recoverable, RecoveryError};
use crate::core::{Configuration, Index, LogId, Payload};

/// A state, and where it comes from.
pub struct Rebuilt<D: Recoverable> {
    /// The state.
    pub state: D::State,
    /// The number of the survivor whose log was applied, or else whose base it is.
    pub(super) survivor: usize,
    /// Whether that was its mended log.
    pub(super) is_mended: bool,
    /// The number of the survivor whose base it is.
    owner: usize,
    pub(super) safe: LogId,
    pub(super) last: LogId,
    /// The configuration at `safe`, and all later ones.
    pub(super) configurations: Vec<Configuration>,
    /// The entries that were left out because of damage.
    pub(super) skipped: Vec<Index>,
}

/// Survivors are named by their numbers.
struct Route {
    owner: usize,
    base: Base,
    log: Option<usize>,
    is_mended: bool,
    /// How many entries of the log are damaged on every survivor.
    holes: usize,
    /// The last entry on this route that is known to be committed.
    safe: LogId,
    last: LogId,
}

/// All routes, the best one last.
fn routes<D: Recoverable>(survivors: &[Survivor<D>]) -> Vec<Route> {
    let mut routes = Vec::new();
    for (owner, base) in
        survivors.iter().enumerate().flat_map(|(at, it)| it.bases.iter().map(move |base| (at, base)))
    {
        let (safe, last) = (base.last, base.last);
        let alone = || Route { owner, base: base.clone(), log: None, is_mended: false, holes: 0, safe, last };
        routes.push(alone());
        let logs = survivors.iter().enumerate().flat_map(|(at, it)| it.logs().map(move |log| (at, log)));
        for (holder, log) in logs.filter(|(_, log)| log.holds(base.last)) {
            let committed = survivors.iter().flat_map(Survivor::committed).filter(|entry| log.holds(*entry));
            routes.push(Route {
                log: Some(holder),
                is_mended: log.is_mended(),
                holes: log.holes_after(base.last.index).len(),
                safe: committed.max().unwrap_or(base.last),
                last: log.last(),
                ..alone()
            });
        }
    }
    routes.retain(|route| route.last.index > Index::ZERO);
    // A log that ends in a later term may lack an entry that was committed in a still later one (§3.6.2), so `safe`
    // comes first. A store comes after a snapshot, because its engine may panic on a damaged one.
    routes.sort_by_key(|Route { owner, base, log, is_mended, holes, safe, last }| {
        (
            *safe,
            if crate::mutant!("recover-longest") { LogId { term: safe.term, ..*last } } else { *last },
            Reverse((*holes, *is_mended, log.unwrap_or(*owner))),
            base.source != Source::Store,
            base.last,
            log.is_some(),
        )
    });
    routes
}

/// Follows the best route that is not damaged.
pub(super) fn best<D: Recoverable>(
    survivors: &mut [Survivor<D>],
    progress: Progress<'_>,
) -> Result<Rebuilt<D>, D::Error> {
    let mut routes = routes(survivors);
    if let Some(rebuilt) = local_route(&routes).and_then(|route| follow_if_intact(route, survivors, progress))
    {
        return Ok(rebuilt);
    }
    while let Some(route) = routes.pop() {
        match follow(&route, survivors, progress)? {
            Outcome::Rebuilt(rebuilt) => return Ok(rebuilt),
            Outcome::DamagedBase => {
                crate::sometimes!("recovery/damaged-base");
                routes.retain(|other| (other.owner, &other.base) != (route.owner, &route.base));
            }
            Outcome::DamagedLog => {}
        }
    }
    Err(RecoveryError::Nothing { damage: survivors.iter().flat_map(|it| it.damage.clone()).collect() }.into())
}

/// The best route may begin with the snapshot of one survivor, and go on with the log of another. The files of that snapshot must then
/// be copied, which does not fit on a disk that is half full. Returns a route through the same log from its holder's own snapshot.
fn local_route(routes: &[Route]) -> Option<&Route> {
    let best = routes.last()?;
    let holder = best.log?;
    if holder == best.owner || crate::mutant!("recovery-copies-values") {
        return None;
    }
    routes.iter().rfind(|route| {
        let has_same_log = route.log == best.log && route.is_mended == best.is_mended;
        has_same_log
            && route.holes == 0
            && route.owner == holder
            && matches!(route.base.source, Source::Snapshot(_))
    })
}

/// The local route begins earlier than the best route. So its replay may not fit, or may need an old value that is damaged. Neither
/// is an error, because the best route is tried next.
fn follow_if_intact<D: Recoverable>(
    route: &Route,
    survivors: &mut [Survivor<D>],
    progress: Progress<'_>,
) -> Option<Rebuilt<D>> {
    let Ok(Outcome::Rebuilt(rebuilt)) = follow(route, survivors, progress) else { return None };
    (rebuilt.skipped.is_empty() || crate::mutant!("own-snapshot-skips")).then_some(rebuilt)
}

/// Where a route has led.
enum Outcome<D: Recoverable> {
    Rebuilt(Rebuilt<D>),
    DamagedBase,
    DamagedLog,
}

fn follow<D: Recoverable>(
    route: &Route,
    survivors: &mut [Survivor<D>],
    progress: Progress<'_>,
) -> Result<Outcome<D>, D::Error> {
    let Some(owner) = survivors.get_mut(route.owner) else { return Ok(Outcome::DamagedBase) };
    let loaded = Rebuilt::load(owner, route, progress);
    let Some(rebuilt) = owner.unless_damaged(loaded)? else { return Ok(Outcome::DamagedBase) };
    let _guard = D::repair(&rebuilt.state, survivors, route.owner, &route.base, progress)?;
    let holder = route.log.and_then(|log| Some((log, survivors.get_mut(log)?)));
    let Some((survivor, holder)) = holder else { return Ok(Outcome::Rebuilt(rebuilt)) };
    // A store may have more than it has recorded, and more than a damaged log.
    let Some(log) = holder.log_of_kind(route.is_mended).filter(|log| log.holds(rebuilt.last)) else {
        return Ok(Outcome::Rebuilt(rebuilt));
    };
    let rebuilt = Rebuilt { survivor, is_mended: route.is_mended, ..rebuilt };
    let replayed = rebuilt.replay(log, route.safe.index, progress);
    Ok(holder.unless_damaged(replayed)?.map_or(Outcome::DamagedLog, Outcome::Rebuilt))
}

impl<D: Recoverable> Rebuilt<D> {
    /// Whether its base is of the survivor that becomes the new cluster.
    #[must_use]
    pub const fn is_local(&self) -> bool {
        self.owner == self.survivor
    }

    /// Loads the base of a route.
    fn load(owner: &Survivor<D>, route: &Route, progress: Progress<'_>) -> Result<Self, D::Error> {
        let state = owner.dir.load(&route.base, progress)?;
        let applied = D::applied(&state);
        Ok(Self {
            state,
            survivor: route.owner,
            is_mended: false,
            owner: route.owner,
            safe: applied.last,
            last: applied.last,
            configurations: vec![applied.configuration.unwrap_or_else(|| owner.record.configuration())],
            skipped: Vec::new(),
        })
    }

    /// Applies the rest of a log, which is committed up to `safe`.
    fn replay(mut self, log: Log<'_>, safe: Index, progress: Progress<'_>) -> Result<Self, D::Error> {
        self.skipped = log.holes_after(self.last.index);
        // The entries after one that is left out may have other effects than they had.
        self.apply(log, self.skipped.first().map_or(safe, |hole| safe.min(hole.prev())), progress)?;
        self.safe = D::mark_committed(&mut self.state);
        self.configurations.drain(..self.configurations.len() - 1);
        if self.last != log.last() && !crate::mutant!("recover-applied-only") {
            crate::sometimes!("recovery/entries-not-known-committed");
            self.apply(log, log.last().index, progress)?;
        }
        self.skipped.sort_unstable();
        Ok(self)
    }

    fn apply(&mut self, log: Log<'_>, through: Index, progress: Progress<'_>) -> Result<(), D::Error> {
        for entries in log.batches(self.last.index, through, D::batch_bytes(&self.state)) {
            let entries = entries.map_err(RecoveryError::from)?;
            self.skipped.extend(D::apply(&mut self.state, &entries)?);
            for entry in entries {
                if let Payload::Configuration(configuration) = entry.payload {
                    self.configurations.push(configuration);
                }
            }
            self.last = D::applied(&self.state).last;
            progress(format_args!("applying the log: entry {} of {}", self.last.index, log.last().index));
        }
        Ok(())
    }
}
