//! The *pre-flight check*: probes the others before a member becomes the only one of a new cluster. `decide` has the rules.

use std::collections::BTreeSet;
use std::path::Path;

use futures_util::future::join;

use super::PAUSE;
use super::announcement::Announcement;
use super::decide::{
    Bootstrap, LifeCycle, List, LocalState, Objection, ProbedPeer, RecoveryClaim, StartOptions, Step, View,
};
use crate::clock::{self, Clock};
use crate::core::{Configuration, LogId, NodeId};
use crate::datadir::HaltMarker;
use crate::disk::Disk;
use crate::formation::{ProbeResponder, ProbeRound, Prober};
use crate::identity::{self, Identity};

/// A recovery that has yet to ask. It asks by address, because ids may have changed.
pub struct Preflight {
    claim: RecoveryClaim,
    list: List,
    /// Where the survivors have run. Only a twin counts there, or a cluster that was recovered from theirs.
    survivors_addresses: Vec<String>,
    options: StartOptions,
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
        let of_survivors = configuration.nodes.iter().filter(|(id, _)| survivors.contains(id));
        let survivors_addresses = of_survivors.map(|(_, member)| member.address.clone()).collect();
        let voters = [configuration.voters.clone(), configuration.voters_outgoing.clone()];
        let claim =
            RecoveryClaim { cluster, survivors, last, voters, learners: configuration.learners.clone() };
        Self { claim, list, survivors_addresses, options: StartOptions::new(String::new()) }
    }

    /// That of a member whose state cannot be rebuilt, so that any other claimant is better. It knows only its cluster's founders,
    /// not today's voters. So any member that answers may be a majority with it.
    pub(super) fn without_entries(identity: &Identity) -> Self {
        let Some(record) = &identity.cluster else { panic!("a member with a log has a cluster") };
        let mut configuration = record.configuration();
        configuration.voters = [identity.member].into();
        Self::new(record.cluster, [identity.member].into(), LogId::ZERO, &configuration)
    }

    /// Makes any other claimant better. None must give way to a member that is then refused for its damage.
    pub(super) const fn giving_way(mut self) -> Self {
        self.claim.last = LogId::ZERO;
        self
    }

    pub(super) const fn last_kept(&self) -> LogId {
        self.claim.last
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
        // One round could miss a member that is just starting again.
        self.options.quiet_rounds = 1;
        self
    }

    /// Asks until the life cycle decides. Returns the objection, and whether another member was told to recover too.
    pub async fn run(self, clock: &dyn Clock, prober: &Prober) -> Option<(Objection, bool)> {
        self.run_listening(clock, prober, None).await
    }

    /// The same, and also counts the calls that the member's `responder` gets.
    pub(crate) async fn run_listening(
        self,
        clock: &dyn Clock,
        prober: &Prober,
        responder: Option<&ProbeResponder>,
    ) -> Option<(Objection, bool)> {
        let Self { claim, list, mut survivors_addresses, options } = self;
        match responder {
            Some(_) if crate::mutant!("original-unprobed") => survivors_addresses.clear(),
            Some(responder) => survivors_addresses.retain(|address| address != responder.address()),
            // A command may work on copies from survivors that still run. Only a start takes the member's place.
            None => survivors_addresses.clear(),
        }
        let mut life_cycle = LifeCycle::new(options);
        let addresses: Vec<String> = list.values().cloned().collect();
        loop {
            let (round, of_survivors) =
                join(prober.probe_all(&addresses), prober.probe_all(&survivors_addresses)).await;
            let mut view = View::new(LocalState::Recovering(claim.clone()), list.clone(), round.peers());
            if let Some(context) = responder.map(ProbeResponder::context) {
                view.twin = [&round, &of_survivors].into_iter().find_map(|it| twin_in(it, &claim, &context));
            }
            view.sights.extend(of_survivors.peers().into_iter().filter(|peer| peer.replaces(claim.cluster)));
            view.rejections = round.rejections;
            view.is_called = responder.is_some_and(ProbeResponder::is_called);
            match life_cycle.step(&view) {
                Step::Recover => return None,
                Step::Refuse { objection, is_shared } => return Some((objection, is_shared)),
                _ => clock::sleep(clock, PAUSE).await,
            }
        }
    }
}

/// Where another process has answered as a survivor. One of the addresses may lead to this process, which has `own_context`.
fn twin_in(round: &ProbeRound, claim: &RecoveryClaim, own_context: &[u8]) -> Option<String> {
    let is_survivor =
        |peer: &ProbedPeer| peer.cluster == Some(claim.cluster) && claim.survivors.contains(&peer.id);
    let (twin, _) =
        round.answers.iter().find(|(peer, context)| is_survivor(peer) && context != own_context)?;
    Some(twin.address.clone())
}

/// Where the other side has answered, if the member in `dir` has halted. Neither its log nor its flags need have these addresses. Blocks.
#[must_use]
pub fn opponents(disk: &dyn Disk, dir: &Path) -> Vec<String> {
    // The recovery reports files that cannot be read.
    let Ok(Some(identity)) = identity::load(disk, dir) else { return Vec::new() };
    match HaltMarker::load(disk, dir, identity.incarnation) {
        Ok(Some(marker)) if !crate::mutant!("opponents-unprobed") => marker.addresses,
        _ => Vec::new(),
    }
}

/// Probes `others` until a member with a restored backup knows whether it bootstraps alone. It answers with `own_context` meanwhile.
/// The calls that `responder` gets count too, if there is one.
pub(super) async fn may_begin_alone(
    others: &[String],
    own_context: &[u8],
    clock: &dyn Clock,
    prober: &Prober,
    responder: Option<&ProbeResponder>,
) -> bool {
    let (options, list) = StartOptions::without_names(others);
    let mut life_cycle = LifeCycle::new(StartOptions { founding: Bootstrap::Alone, ..options });
    loop {
        let mut view = View::new(LocalState::Backup, list.clone(), Vec::new());
        let round = prober.probe_all(others).await;
        view.rejections = round.rejections;
        view.is_called = responder.is_some_and(ProbeResponder::is_called);
        for (mut peer, context) in round.answers {
            peer.is_recovering |=
                Announcement::decode(&context) == Some(Announcement::BeginsAlone) && context != own_context;
            view.sights.push(peer);
        }
        if let Step::Form { is_alone } = life_cycle.step(&view) {
            return is_alone;
        }
        clock::sleep(clock, PAUSE).await;
    }
}
