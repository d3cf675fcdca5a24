//! Draws the faults that only harsh runs have. They hit several nodes at once, and spare no majority.

use std::collections::BTreeSet;

use clap::ValueEnum;

use super::{Draw, MILLISECOND};
use crate::plan::{Blow, Cut, Fault, Harm, Part, Target};

impl Draw<'_> {
    pub(super) fn harsh(&mut self) {
        let chaos_ns = self.scenario.chaos_ns;
        // Each run has only some kinds of damage. With all of them, most clusters would be beyond repair.
        let (parts, harms) = (self.some_of::<Part>(450), self.some_of::<Harm>(500));
        for _ in 0..*self.random.pick(&[2, 5, 10, 20]) {
            let (at_ns, nodes) = (self.random.below(chaos_ns), self.hit_nodes());
            let (part, harm) = (*self.random.pick(&parts), *self.random.pick(&harms));
            self.add(at_ns, Fault::Decay { nodes: nodes.clone(), part, harm });
            if matches!(part, Part::Store | Part::Other) || self.random.chance(200) {
                // Only a start reads some files.
                let (after_ns, down_ns) = (self.short_delay(), self.downtime());
                for node in nodes.into_iter().map(Target::Node) {
                    let crash = Fault::Crash {
                        node,
                        down_ns,
                        silent: false,
                        keeps_unsynced: false,
                        again_after_calls: 0,
                    };
                    self.add(at_ns + after_ns, crash);
                }
            }
        }
        for _ in 0..*self.random.pick(&[0, 0, 2, 6]) {
            let (at_ns, for_ns) = (self.random.below(chaos_ns), self.duration());
            self.add(at_ns, Fault::AtStep { blow: Blow::Decay, for_ns });
        }
        for kind in 0..4 {
            if self.random.chance(250) {
                let (at_ns, for_ns) =
                    (self.random.below(chaos_ns), self.random.between(500, 5_000) * MILLISECOND);
                self.everywhere(kind, at_ns, for_ns);
            }
        }
    }

    /// Damage after which a file is intact in itself, so that only a witness shows it.
    pub(super) fn hidden_damage(&mut self) {
        let chaos_ns = self.scenario.chaos_ns;
        for _ in 0..*self.random.pick(&[0, 0, 0, 4]) {
            let at_ns = self.random.below(chaos_ns);
            let nodes = self.hit_nodes();
            self.add(at_ns, Fault::Decay { nodes, part: Part::Record, harm: Harm::Swap });
        }
        for _ in 0..*self.random.pick(&[0, 0, 0, 2]) {
            let at_ns = self.random.below(chaos_ns);
            let node = self.random.between(1, self.scenario.nodes.into()) as u8;
            self.stop_and_harm_log(at_ns, node, Harm::ClearEnd);
        }
        for _ in 0..*self.random.pick(&[0, 0, 1, 3]) {
            let at_ns = self.random.below(chaos_ns);
            let node = self.random.between(1, self.scenario.nodes.into()) as u8;
            match *self.random.pick(&[Harm::DestroyEnd, Harm::Trailer, Harm::Extent, Harm::PutBack]) {
                Harm::PutBack => self.put_back_log(at_ns, node),
                harm if harm != Harm::DestroyEnd && self.random.chance(300) => {
                    self.harm_log(at_ns, node, harm)
                }
                harm => self.stop_and_harm_log(at_ns, node, harm),
            }
        }
    }

    fn harm_log(&mut self, at_ns: u64, node: u8, harm: Harm) {
        self.add(at_ns, Fault::Decay { nodes: [node].into(), part: Part::Log, harm });
    }

    fn stop(&mut self, at_ns: u64, node: u8, down_ns: u64) {
        let node = Target::Node(node);
        self.add(
            at_ns,
            Fault::Crash { node, down_ns, silent: false, keeps_unsynced: false, again_after_calls: 0 },
        );
    }

    fn stop_and_harm_log(&mut self, at_ns: u64, node: u8, harm: Harm) {
        let down_ns = self.downtime() + MILLISECOND;
        self.stop(at_ns, node, down_ns);
        self.harm_log(at_ns + MILLISECOND, node, harm);
    }

    /// The simulator learns at a start how far a store has come, so the node restarts once in between.
    fn put_back_log(&mut self, at_ns: u64, node: u8) {
        self.harm_log(at_ns / 4, node, Harm::Copy);
        self.stop(at_ns / 4 * 3, node, MILLISECOND);
        self.stop_and_harm_log(at_ns, node, Harm::PutBack);
    }

    /// At least one of the values.
    fn some_of<T: ValueEnum + Copy>(&mut self, per_mille: u32) -> Vec<T> {
        let some: Vec<T> =
            T::value_variants().iter().copied().filter(|_| self.random.chance(per_mille)).collect();
        if some.is_empty() { vec![*self.random.pick(T::value_variants())] } else { some }
    }

    /// All nodes, all but one, or one.
    fn hit_nodes(&mut self) -> BTreeSet<u8> {
        let order = self.shuffled_nodes();
        let count = *self.random.pick(&[order.len(), (order.len() - 1).max(1), 1]);
        order.into_iter().take(count).collect()
    }

    /// All disks are slow or full, all links are slow, or one node misses what happens meanwhile.
    fn everywhere(&mut self, kind: u8, at_ns: u64, for_ns: u64) {
        let nodes = (1..=self.scenario.nodes).map(Target::Node);
        match kind {
            0 => {
                let sync_ns = self.scenario.raft.election_timeout_ns() * self.random.between(1, 30) / 10;
                self.add(at_ns, Fault::SlowSyncs { sync_ns, for_ns });
            }
            1 => {
                let free_bytes = *self.random.pick(&[0, 20_000, 50_000, 90_000]);
                nodes.for_each(|node| self.add(at_ns, Fault::DiskFull { node, free_bytes, for_ns }));
            }
            2 => {
                let factor = self.slowest_factor(self.scenario.network.latency.typical_ns()).max(2);
                nodes.for_each(|node| {
                    self.add(
                        at_ns,
                        Fault::SlowLinks { node, inbound: true, spares_clients: true, factor, for_ns },
                    );
                });
            }
            _ => {
                let cut = Cut::Isolated([self.node()].into());
                self.add(at_ns, Fault::Cut { cut, for_ns: 2 * for_ns });
            }
        }
    }
}
