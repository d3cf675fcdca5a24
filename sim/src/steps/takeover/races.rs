//! [Races](sim_engine::plan::race) of the jobs that follow a source, and of a switch.

use std::ops::Range;

use super::Operator;
use super::sites::{Sites, name};
use crate::env::holds::Hold;
use crate::plan::race::Rival;
use crate::simulation::{MILLISECOND, RIVAL_NS_MAX, SECOND, SideRace};

/// How often the operator tries to make a job reach its step. Hashes are compared every ten seconds.
const ATTEMPTS_MAX: u32 = 4;
const ATTEMPT_PAUSE_NS: u64 = 3 * SECOND;

impl Operator {
    pub(super) async fn race_of_following(&mut self, copy: Range<usize>, source: Range<usize>) {
        let Some(mut race) = SideRace::begin(&self.sites.context, "follow") else { return };
        for _ in 0..ATTEMPTS_MAX {
            self.write_and_compact(source.clone()).await;
            // Only a snapshot brings a user to the copy.
            self.add_user(source.clone()).await;
            let Some(hold) = race.hold_within(ATTEMPT_PAUSE_NS).await else { continue };
            for &rival in &race.rivals {
                let was_held = hold.lasts();
                let is_complete = match rival {
                    Rival::Compaction => self.compacts(source.clone()).await,
                    Rival::Users => self.add_user(source.clone()).await,
                    _ => strike(&self.sites, copy.clone(), &hold, rival).await,
                };
                race.event_ended(rival, was_held && is_complete);
            }
            return;
        }
    }

    async fn compacts(&mut self, site: Range<usize>) -> bool {
        let compacted =
            |sites: &Sites| site.clone().filter_map(|host| Some(sites.view(host)?.compacted)).max();
        let before = compacted(&self.sites);
        self.write_and_compact(site.clone()).await;
        compacted(&self.sites) > before
    }
}

/// Runs while the operator tries to switch `site`.
pub(super) async fn race_of_switch(sites: &Sites, site: Range<usize>) {
    let Some(mut race) = SideRace::begin(&sites.context, "switch") else { return };
    let Some(hold) = race.hold_within(ATTEMPT_PAUSE_NS).await else { return };
    for &rival in &race.rivals {
        let was_held = hold.lasts();
        let is_complete = strike(sites, site.clone(), &hold, rival).await;
        race.event_ended(rival, was_held && is_complete);
    }
}

/// Restarts the member that is held, or cuts it off until another one leads. Returns whether that has happened.
async fn strike(sites: &Sites, site: Range<usize>, hold: &Hold, rival: Rival) -> bool {
    let host = usize::from(hold.node);
    sites.context.note(&format!("race: the event {} begins on {}", rival.name(), name(host)));
    if rival == Rival::Restart {
        sites.stop(host);
        sites.start(host);
        return true;
    }
    let others = || site.clone().filter(|other| *other != host);
    others().for_each(|other| sites.network.cut(host, other));
    let another_leads = || others().any(|other| sites.leader(other..other + 1).is_some());
    let time = &sites.context.time;
    let end_ns = time.now_ns() + RIVAL_NS_MAX;
    while !another_leads() && time.now_ns() < end_ns {
        time.sleep(10 * MILLISECOND).await;
    }
    sites.network.heal_all();
    another_leads()
}
