//! What the members serve after the faults, and what they say about the rest.

use std::collections::BTreeSet;

use kv::command::{KeyRange, KeyValue, Range};
use kv::state_machine::KvReader;

use super::HarshSteps;
use super::deletes::Variant;
use crate::cluster::take_errors;
use crate::constants::draw;
use crate::random::Random;
use crate::report::{Failure, Witness};
use crate::simulation::SECOND;

const RECOVERY: &str = "recovery";
const HONESTY: &str = "honesty";

/// How many of 1,000 runs leave it to the background check to find the damage.
const SCRUBBED_PER_MILLE: u32 = 300;

/// Two passes of that check over the files of a run.
const SCRUB_NS: u64 = 6 * SECOND;

/// Reads a key in the state of a member. Returns why that fails. The model judges the pair.
fn read(steps: &HarshSteps<'_>, reader: &KvReader, pair: &KeyValue) -> Result<(), String> {
    let range = Range::of(KeyRange::Key(pair.key.clone()));
    let found = reader.range(&range).map_err(|error| error.to_string())?;
    if let Err(difference) = steps.workload.model.now().check_range(&range, &found) {
        steps.context.invariants.fail(difference.failure(RECOVERY, crate::explain::Site::everywhere()));
    }
    let is_current = found.revision >= pair.mod_revision;
    if is_current { Ok(()) } else { Err(format!("it is at revision {}", found.revision)) }
}

impl HarshSteps<'_> {
    /// Whether a pair must be served: the faults have left a copy of it, or it is in no value file.
    pub(super) fn must_serve(&self, pair: &KeyValue) -> bool {
        pair.value.is_empty() || self.workload.id_of(pair).is_some_and(|id| self.is_owed(id))
    }

    /// Says where the copies of a pair are. This reads all disks, so it is only for the message of a failure.
    pub(super) fn copies_of(&self, pair: &KeyValue) -> String {
        match self.workload.id_of(pair) {
            Some(id) => format!("the value is intact in {:?}", self.files_with(id)),
            None => "the value needs no value file".to_owned(),
        }
    }

    /// The first key that a member must serve and does not.
    fn unserved(&self, node: u8) -> Option<String> {
        let Some(reader) = self.reader(node) else { return Some(format!("n{node} runs")) };
        let pairs = self.workload.pairs().into_iter().filter(|pair| self.must_serve(pair));
        let faults: Vec<_> =
            pairs.filter_map(|pair| Some((read(self, &reader, &pair).err()?, pair))).collect();
        faults.first().map(|(why, pair)| {
            format!("n{node} serves {}, of which a copy is left: {why}", pair.key.escape_ascii())
        })
    }

    pub(super) async fn all_is_served(&self, members: &BTreeSet<u8>) -> Result<(), Failure> {
        self.background_check_finds_all(members).await?;
        self.all_is_served_now(members).await
    }

    /// The same without first leaving the search for damage to the members.
    pub(super) async fn all_is_served_now(&self, members: &BTreeSet<u8>) -> Result<(), Failure> {
        let unserved = || members.iter().find_map(|node| self.unserved(*node));
        if let Err(mut failure) = self.until_right(RECOVERY, unserved).await {
            // If a member has called the value lost, this says where its copies are.
            if let Err(named) = self.only_losses_are_named() {
                failure.detail += &format!("\n  {}", named.detail);
            }
            return Err(failure);
        }
        if members.len() == self.cluster.machines().len() {
            self.until_right(RECOVERY, || members.iter().find_map(|node| self.unsettled(*node))).await?;
            self.until_right(HONESTY, || members.iter().find_map(|node| self.unnamed(*node))).await?;
        }
        self.only_losses_are_named()
    }

    /// Nobody reads a value for a while. Afterwards no damage may be left to find.
    async fn background_check_finds_all(&self, members: &BTreeSet<u8>) -> Result<(), Failure> {
        let is_usual = draw("scrub_bytes_per_second", u64::MAX, &[0, 4 << 10]) == u64::MAX
            && Variant::of(&self.context) != Some(Variant::LastCopy);
        if !is_usual || !Random::stream(self.context.seed, "scrubbed").chance(SCRUBBED_PER_MILLE) {
            return Ok(());
        }
        let starts = |node: &u8| (*node, self.cluster.machine(*node).starts());
        let before: Vec<_> = members.iter().map(starts).collect();
        self.watch_until(self.context.time.now_ns() + SCRUB_NS).await?;
        for (node, _) in before.into_iter().filter(|before| starts(&before.0) == *before) {
            let Some(reader) = self.reader(node) else { continue };
            let known = reader.value_stats().damaged_values_total;
            if reader.verify_values().is_err() || reader.value_stats().damaged_values_total > known {
                let text = format!("n{node} has a damaged value that its background check has not found");
                return Err(Failure::new(HONESTY, text).seen_in([Witness::Node { node }]));
            }
        }
        Ok(())
    }

    /// When all members answer, each damaged value is repaired or lost in the end, so that snapshots go on.
    fn unsettled(&self, node: u8) -> Option<String> {
        let stats = self
            .reader(node)
            .filter(|reader| reader.verify_values().is_ok())
            .map(|reader| reader.value_stats());
        let Some(stats) = stats else { return Some(format!("n{node} runs, and can verify its values")) };
        (stats.damaged_files > 0).then(|| {
            format!(
                "n{node} has rewritten its damaged files; {} are left, with {} values that are neither repaired nor lost",
                stats.damaged_files, stats.damaged_values
            )
        })
    }

    /// A member must count each key that it does not serve, name it in its log, and tell clients why.
    fn unnamed(&self, node: u8) -> Option<String> {
        self.collect_names();
        let reader = self.reader(node)?;
        let failed = self
            .workload
            .pairs()
            .into_iter()
            .filter_map(|pair| Some((read(self, &reader, &pair).err()?, pair)));
        let failed: Vec<_> = failed.collect();
        let is_named = |(why, pair): &&(String, KeyValue)| {
            let name = (pair.key.escape_ascii().to_string(), pair.mod_revision, node);
            why.contains("no member has a copy") && self.workload.named.lock().contains(&name)
        };
        let unnamed = failed.iter().find(|it| !is_named(it));
        let unnamed = unnamed
            .map(|(why, pair)| format!("n{node} names the loss of {}: {why}", pair.key.escape_ascii()));
        let counted = reader.value_stats().lost_values;
        unnamed.or_else(|| {
            (counted < failed.len() as u64).then(|| format!("n{node} counts {} lost values", failed.len()))
        })
    }

    fn collect_names(&self) {
        for mut error in
            take_errors().into_iter().filter(|it| it.fields["message"].starts_with("a value is lost"))
        {
            let (key, revision) = (error.fields.remove("key"), error.fields.remove("revision"));
            let revision = revision.and_then(|it| it.parse().ok()).unwrap_or_default();
            self.workload.named.lock().insert((key.unwrap_or_default(), revision, error.node));
        }
    }

    /// No member may have called a value lost of which a copy is left. The operator would write over it.
    fn only_losses_are_named(&self) -> Result<(), Failure> {
        self.collect_names();
        let (pairs, named) = (self.workload.pairs(), self.workload.named.lock().clone());
        for (key, revision, node) in named {
            let is_named = |pair: &&KeyValue| pair.key == key.as_bytes() && pair.mod_revision == revision;
            if let Some(pair) = pairs.iter().filter(is_named).find(|pair| self.must_serve(pair)) {
                let copies = self.copies_of(pair);
                let text = format!("n{node} has called {key} of revision {revision} lost, but {copies}");
                return Err(Failure::new(HONESTY, text).seen_in([Witness::Node { node }]));
            }
        }
        Ok(())
    }

    /// In a cluster that is beyond repair, a member that confirms a read, and so is ready, must serve the keys too.
    pub(super) async fn ready_members_serve(&self) -> Result<(), Failure> {
        for node in self.cluster.machines() {
            let Some(view) = self.cluster.view(node) else { continue };
            let committed = self.context.invariants.rules().committed;
            if let Some(Ok(_)) = self.answer(SECOND, view.raft().read_index()).await
                && view.applied().index < committed
            {
                let text =
                    format!("n{node} is ready, but has applied only {} of {committed}", view.applied().index);
                return Err(Failure::new(HONESTY, text).seen_in([Witness::Node { node }]));
            }
        }
        self.only_losses_are_named()
    }
}
