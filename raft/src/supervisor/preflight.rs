//! Asks the other members whether anything speaks against a recovery.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::future::join_all;

use crate::clock::{self, Clock};
use crate::core::{Configuration, LogId, NodeId};
use crate::formation::Prober;
use crate::supervisor::decide::{
    LifeCycle, List, LocalState, Objection, RecoveryClaim, StartOptions, Step, View,
};

/// The time between two rounds.
const PAUSE: Duration = Duration::from_millis(250);

/// A recovery that has yet to ask. It asks by address, because ids may have changed.
pub struct Preflight {
    claim: RecoveryClaim,
    list: List,
    wishes: StartOptions,
}

impl Preflight {
    /// The recovery of `cluster` from these survivors, which keeps the entries up to `last` and this configuration.
    #[must_use]
    pub fn new(
        cluster: u128,
        survivors: BTreeSet<NodeId>,
        last: LogId,
        configuration: &Configuration,
    ) -> Self {
        let others = configuration.nodes.iter().filter(|(id, _)| !survivors.contains(id));
        let list = others.map(|(_, member)| (member.address.clone(), member.address.clone())).collect();
        let voters = [configuration.voters.clone(), configuration.voters_outgoing.clone()];
        let claim =
            RecoveryClaim { cluster, survivors, last, voters, learners: configuration.learners.clone() };
        Self { claim, list, wishes: StartOptions::new(String::new()) }
    }

    /// Also asks at these addresses.
    #[must_use]
    pub fn also_at(mut self, addresses: &[String]) -> Self {
        self.list.extend(addresses.iter().map(|address| (address.clone(), address.clone())));
        self
    }

    /// Does not wait for other recoveries. That is for one that does not listen, so that they cannot find it.
    #[must_use]
    pub const fn at_once(mut self) -> Self {
        self.wishes.quiet_rounds = 0;
        self
    }

    /// Asks until the life cycle decides. Returns the objection, and whether another member was told to recover too.
    pub async fn run(self, clock: &dyn Clock, prober: &Prober) -> Option<(Objection, bool)> {
        let (Self { claim, list, .. }, mut life_cycle) = (&self, LifeCycle::new(self.wishes.clone()));
        loop {
            let sights = join_all(list.values().map(|address| prober.look(address, None))).await;
            let sights = sights.into_iter().flatten().map(|(peer, _)| peer).collect();
            match life_cycle.step(&View::new(LocalState::Recovering(claim.clone()), list.clone(), sights)) {
                Step::Recover => return None,
                Step::Refuse { objection, is_shared } => return Some((objection, is_shared)),
                _ => clock::sleep(clock, PAUSE).await,
            }
        }
    }
}
