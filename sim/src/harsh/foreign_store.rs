//! Swaps the store of a member for that of another cluster with the same ids, as a copy from the wrong directory does.

use std::collections::BTreeSet;
use std::io;
use std::path::PathBuf;

use kv::command::{Command, CommandBody, Operation, Put};
use kv::recovery;

use super::HarshSteps;
use crate::app::apart::{self, Remains};
use crate::env::network::Network;
use crate::random::Random;
use crate::report::Failure;
use crate::simulation::{HEAL_NS_MAX, WATCH_NS};

const RULE: &str = "a foreign store is refused";
/// A refusal and a finding must say this.
const REASON: &str = "another cluster";

/// How many of 1,000 runs check this.
const CHECKED_PER_MILLE: u32 = 100;

fn failure(text: impl Into<String>) -> Failure {
    Failure::new(RULE, text)
}

/// The files in a folder of a machine's data directory, with their contents. One that cannot be read is empty.
fn files_in(machine: &Remains, folder: &str) -> Vec<(PathBuf, Vec<u8>)> {
    let folder = machine.options.data_dir.join(folder);
    let paths = machine.disk.files().into_iter().map(|(path, _)| path);
    let with_content = |path: PathBuf| (path.clone(), machine.disk.content(&path).unwrap_or_default());
    paths.filter(|path| path.starts_with(&folder)).map(with_content).collect()
}

fn replace_store(machine: &mut Remains, stranger: Remains) -> io::Result<()> {
    for (path, _) in files_in(machine, "store") {
        machine.disk.lose_name(&path)?;
    }
    for (path, content) in files_in(&stranger, "store") {
        machine.disk.put_file(&path, &content)?;
    }
    machine.store = stranger.store;
    Ok(())
}

impl HarshSteps<'_> {
    pub(super) async fn foreign_store(&self, members: &BTreeSet<u8>) -> Result<(), Failure> {
        let mut random = Random::stream(self.context.seed, "a foreign store");
        if !random.chance(CHECKED_PER_MILLE) {
            return Ok(());
        }
        let node = *random.pick(&Vec::from_iter(members.iter().copied()));
        let Some(mut machine) = apart::copy(&self.context, &self.cluster, node, random.next_u64()) else {
            return Ok(());
        };
        let network = apart::network(&self.context);
        let stranger = self.answer(HEAL_NS_MAX, self.stranger_like(&machine, &network, &mut random)).await;
        let stranger = stranger.ok_or_else(|| failure("the other cluster takes no write"))??;
        self.note(&format!("a copy of n{node} gets the store of another cluster"));
        replace_store(&mut machine, stranger).map_err(|error| failure(format!("the swap fails: {error}")))?;

        let log = files_in(&machine, "logs");
        let findings = recovery::check(&apart::data_dir(&self.context, &machine), &mut |_| {}, drop)
            .map_err(|error| failure(format!("the check of n{node} fails: {error}")))?;
        if !findings.iter().any(|finding| finding.what.contains(REASON)) {
            return Err(failure(format!("the check of n{node} does not notice it: {findings:?}")));
        }
        match self.answer(HEAL_NS_MAX, apart::start(&self.context, &machine, &network)).await {
            Some(Err(error)) if error.to_string().contains(REASON) => {}
            Some(Err(error)) => return Err(failure(format!("n{node} gives another reason: {error}"))),
            Some(Ok(_)) => return Err(failure(format!("n{node} starts with it"))),
            None => return Err(failure(format!("the start of n{node} does not end"))),
        }
        if files_in(&machine, "logs") != log {
            return Err(failure(format!("the refused start has changed the log of n{node}")));
        }
        Ok(())
    }

    /// The only member of another cluster, after a few writes. It has the id and the paths of `machine`.
    async fn stranger_like(
        &self,
        machine: &Remains,
        network: &Network,
        random: &mut Random,
    ) -> Result<Remains, Failure> {
        let mut options = machine.options.clone();
        options.members.retain(|id, _| *id == options.core.id);
        options.core.seed = random.next_u64();
        options.join = false;
        let stranger = apart::empty_machine(options, random.next_u64());
        let started = apart::start(&self.context, &stranger, network).await;
        let node = started.map_err(|error| failure(format!("the other cluster does not start: {error}")))?;
        let put = Operation::Put(Put::new("foreign", "value"));
        let command = Command { cluster_time_ms: 0, body: CommandBody::of(put) }.encode();
        // Its store is behind the log of the member, or ahead of it.
        for _ in 0..*random.pick(&[1, 200]) {
            while node.raft().propose(command.clone()).await.is_err() {
                self.context.time.sleep(WATCH_NS).await;
            }
        }
        node.shutdown().await;
        Ok(stranger)
    }
}
