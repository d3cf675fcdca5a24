//! Carries out the damage of harsh runs, and tells the rule of [conservation](crate::check::conservation) what it has destroyed.

use std::collections::BTreeSet;

use clap::ValueEnum as _;

use super::Nemesis;
use crate::check::conservation::{Census, Checkpoints, Kind};
use crate::cluster::damage::Region;
use crate::cluster::probes;
use crate::plan::{Fault, Harm, Part};
use crate::random::Random;

impl Nemesis {
    /// Damage for a node that is in the middle of a job, and for some others.
    pub(super) fn decay_at(&self, node: u8, mut random: Random) -> Fault {
        let nodes = self.cluster.machines().filter(|other| *other == node || random.chance(500)).collect();
        let part = *random.pick(&[Part::Record, Part::Record, Part::Values, Part::Values, Part::Snapshot]);
        Fault::Decay { nodes, part, harm: *random.pick(Harm::value_variants()) }
    }

    pub(crate) fn decay(&self, number: u32, nodes: &BTreeSet<u8>, part: Part, harm: Harm) {
        let mut random = Random::stream(self.cluster.context().seed, &format!("decay {number}"));
        let all = self.cluster.machines().collect();
        let (before, records) = (self.census(&all), self.workload.records());
        // A value that is in no file yet cannot be hit. A recent one is often still in the logs, and an old one is not.
        let stored: Vec<u32> =
            records.into_iter().filter(|id| before.of(*id).any(|copy| copy.kind == Kind::File)).collect();
        let record = (!stored.is_empty()).then(|| *random.pick(&stored));
        for &node in nodes {
            let regions = match (part, record) {
                (Part::Record, None) => Vec::new(),
                (Part::Record, Some(id)) => {
                    let copies = before.of(id).filter(|copy| copy.node == node && copy.kind == Kind::File);
                    copies.map(|copy| Region::new(copy.path.clone(), copy.bytes.clone())).collect()
                }
                _ => self.cluster.machine(node).region_of(part, &mut random).into_iter().collect(),
            };
            for region in regions {
                self.cluster.decay(node, &region, part, harm, &mut random);
            }
        }
        let destroyed = self.record_damage(&before, &all);
        for id in destroyed.into_iter().filter(|id| stored.contains(id)) {
            self.cluster.context().note(&format!("no usable copy of the value {id} is left"));
        }
    }

    /// Ordinary damage to a node that is down. In a harsh run it may hit the last copy of a value.
    pub(super) fn damage(&self, node: u8, file: crate::plan::DamagedFile) {
        let all = self.cluster.machines().collect();
        let before = self.cluster.context().scenario.harsh.then(|| self.census(&all));
        self.cluster.damage(node, file);
        if let Some(before) = before {
            self.record_damage(&before, &all);
        }
    }

    /// Records a fault after which only the copies on `nodes` are left. Returns the values that it has destroyed.
    pub(crate) fn record_damage(&self, before: &Census, nodes: &BTreeSet<u8>) -> Vec<u32> {
        // The next census needs the lengths of new values.
        self.conservation.lock().observe(before);
        let after = self.census(nodes);
        self.conservation.lock().damaged(before, &after)
    }

    /// Finds the intact copies of all values on the disks of these nodes.
    pub(crate) fn census(&self, nodes: &BTreeSet<u8>) -> Census {
        let mut census = Census::default();
        for &node in nodes {
            let machine = self.cluster.machine(node);
            census.add(node, machine.disk(), &machine.usable_files(), |before| self.workload.is_put(before));
            let probes::Finished { count, last_file } = probes::checkpoints_of(node);
            let checkpoints = Checkpoints { start: machine.starts(), finished: count, last_file };
            census.checkpoints.insert(node, checkpoints);
        }
        self.conservation.lock().drop_shortened(&mut census);
        census
    }
}
