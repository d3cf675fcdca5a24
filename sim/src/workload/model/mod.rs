//! The model of the key-value store, which judges all its answers about keys, and the clients that send it random requests.
//!
//! The model is a second, plain implementation of etcd's semantics on etcd's own messages: maps that are copied for each
//! revision, without an index, a cache or a disk. It replays the committed log, with the commands of all clients (`replay`).
//! That gives the state after each entry, which every node must have too (`stores`). It also gives every revision, so other
//! clients only send, and show it what they get (`answers`).
//!
//! It executes each request of its own clients as they sent it, at the points of the log at which the request was under
//! way (`history`). At one of them it must give the same answer and make the same change as the log. So a mistake in the
//! conversion of a request shows as well as one in the store. Users and permissions are part of the state, so the same check
//! finds a request that was done without the right, or refused in spite of it.
//!
//! The clients send their requests at the times of some of the plan's operations. Shrinking a plan removes both together.
//! In runs with users, all other clients show a certificate of `root`.

mod answers;
mod client;
mod commands;
mod draw;
mod draw_users;
mod history;
mod keys;
mod known_rights;
mod message;
mod replay;
mod retention;
mod send;
mod state;
mod stores;
mod tokens;
mod users;
mod validate;

use std::collections::BTreeMap;
use std::sync::Arc;

use kv::command::Revision;
use kv::state_machine::KvReader;
use madsim::task::JoinHandle;
use parking_lot::{MappedMutexGuard, Mutex, MutexGuard};

pub use self::answers::{Difference, EVENTS, LEASES, RANGES, same, show_pair};
use self::client::Clients;
pub use self::commands::{
    bounds, native_event, native_pair, put as put_request, range as range_request, txn as txn_request,
};
pub use self::replay::Replay;
use self::retention::Retention;
use super::view::KvView;
use crate::app::WorkloadSetup;
use crate::plan::Operation;
use crate::random::Random;
use crate::report::Failure;

/// The model of one run. Clones share their state.
#[derive(Clone)]
pub struct Model {
    clients: Arc<Clients>,
    progress: Arc<Mutex<Progress>>,
}

/// How far the nodes have been compared with the model.
#[derive(Default)]
struct Progress {
    revision: Revision,
    /// Counts the comparisons, so that the nodes take turns.
    turns: usize,
    retention: Retention,
}

impl Model {
    pub fn new(setup: &WorkloadSetup) -> Self {
        Self { clients: Arc::new(Clients::new(setup)), progress: Arc::default() }
    }

    /// The replay of all entries that are committed now.
    pub fn now(&self) -> MappedMutexGuard<'_, Replay> {
        MutexGuard::map(self.clients.now(), |shared| &mut shared.history.replay)
    }

    /// Starts the model's own clients. They send requests at the times of the plan's operations.
    pub fn begin(&self, operations: &BTreeMap<u16, Vec<Operation>>) -> Vec<JoinHandle<()>> {
        let Clients { setup, profile, .. } = &*self.clients;
        if profile.has_users || profile.raises_alarms {
            setup.clients.spawn(Arc::clone(&self.clients).repair());
        }
        for node in (1..=setup.context.scenario.machines()).filter(|_| profile.has_users) {
            setup.clients.spawn(Arc::clone(&self.clients).ask_without_right(node));
        }
        let run = |(client, operations): (&u16, &Vec<_>)| {
            Arc::clone(&self.clients).run(*client, operations.clone())
        };
        operations.iter().map(|client| setup.clients.spawn(run(client))).collect()
    }

    fn readers(&self) -> Vec<(u8, KvReader)> {
        let setup = &self.clients.setup;
        let reader = |node| Some((node, KvView::of(&*(setup.views)(node)?).reader.clone()));
        (1..=setup.context.scenario.machines()).filter_map(reader).collect()
    }

    /// Compares each new revision on the node that is furthest, and all pairs and a random range on the nodes in turn. So a
    /// store that has lost data in a crash is noticed even if no client reads from it.
    pub fn compare_nodes(&self) -> Result<(), Failure> {
        let (setup, readers) = (&self.clients.setup, self.readers());
        self.clients.now().known.observe(setup);
        let (replay, mut progress) = (self.now(), self.progress.lock());
        progress.retention.check(setup, &replay)?;
        let Some((node, reader)) = readers.iter().max_by_key(|(_, reader)| reader.revision()) else {
            return Ok(());
        };
        replay.check_history(*node, reader, progress.revision + 1..=reader.revision())?;
        (progress.revision, progress.turns) = (progress.revision.max(reader.revision()), progress.turns + 1);
        let (node, reader) = &readers[progress.turns % readers.len()];
        replay.check_pairs(*node, reader)?;
        replay.check_random_range(*node, reader, &mut Random::new(progress.turns as u64))?;
        readers.iter().try_for_each(|(node, reader)| replay.check_node(*node, reader))
    }

    /// Says for each running node how its state differs from the model's.
    pub fn differences(&self) -> Vec<String> {
        let replay = self.now();
        let differences = self.readers().into_iter().filter_map(|(node, reader)| {
            let compared = replay.check_node(node, &reader).and_then(|()| replay.check_pairs(node, &reader));
            let failure =
                compared.and_then(|()| replay.check_history(node, &reader, 1..=reader.revision())).err()?;
            if failure.rule != stores::READABLE {
                return Some(failure.detail);
            }
            // A failed read is no difference, so its site is left out.
            let error = failure.detail.lines().next().unwrap_or_default();
            Some(format!("n{node} could not be compared with the model, which may be unrelated: {error}"))
        });
        let mut lines: Vec<_> = differences.collect();
        if lines.is_empty() {
            lines.push("the keys, history, users and alarms of all running nodes equal the model's. It cannot see their sessions, leases and times".to_owned());
            for (node, reader) in self.readers() {
                let Ok(stats) = reader.stats() else { continue };
                lines.push(format!(
                    "after entry {}, n{node} has {} sessions and the cluster time {} ms",
                    reader.applied().index,
                    stats.sessions,
                    reader.cluster_time_ms()
                ));
            }
        }
        lines
    }

    /// Checks that each change of the keys of the model's clients belongs to one of their requests.
    pub fn check_unclaimed(&self) -> Result<(), Failure> {
        self.clients.now().history.check_unclaimed()
    }
}
