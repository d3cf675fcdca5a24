//! Random requests of etcd's API, checked against a model.
//!
//! The model is a second, plain implementation of etcd's semantics on etcd's own messages: maps that are copied for each
//! revision, without an index, a cache or a disk. It is used twice.
//!
//! First, it replays the committed log, with the commands of all clients (`replay`). That gives the state after each entry,
//! which every node must have too (`stores`).
//!
//! Second, it executes each request of these clients as they sent it, at the points of the log at which the request was under
//! way (`history`). At one of them it must give the same answer and make the same change as the log. So a mistake in the
//! conversion of a request shows as well as one in the store. Users and permissions are part of the state, so the same check
//! finds a request that was done without the right, or refused in spite of it.
//!
//! The clients send their requests at the times of some of the plan's operations. Shrinking a plan removes both together.
//! In runs with users, all other clients show a certificate of `root`.

mod client;
mod commands;
mod draw;
mod draw_users;
mod history;
mod keys;
mod known_rights;
mod message;
mod replay;
mod send;
mod state;
mod stores;
mod tokens;
mod users;
mod validate;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use madsim::task::JoinHandle;
use raft::clock::BoxFuture;

use self::client::Clients;
use super::group::ClientGroup;
use super::ledger::Ledger;
use super::record::Effects;
use super::view::KvView;
use crate::app::WorkloadSetup;
use crate::plan::Operation;
use crate::report::Failure;

/// The clients of the model.
pub struct Model {
    clients: Arc<Clients>,
    /// The last revision whose pairs were compared.
    compared: AtomicU64,
}

impl Model {
    pub fn new(setup: &WorkloadSetup, ledger: &Ledger) -> Self {
        Self { clients: Arc::new(Clients::new(setup, ledger)), compared: AtomicU64::new(0) }
    }
}

impl ClientGroup for Model {
    fn begin(&self) -> Vec<JoinHandle<()>> {
        let Clients { setup, profile, .. } = &*self.clients;
        if profile.has_users || profile.raises_alarms {
            setup.clients.spawn(Arc::clone(&self.clients).repair());
        }
        if profile.has_users {
            for node in 1..=setup.context.scenario.machines() {
                setup.clients.spawn(Arc::clone(&self.clients).ask_without_right(node));
            }
        }
        Vec::new()
    }

    fn accompany(&self, operations: &BTreeMap<u16, Vec<Operation>>) -> Vec<JoinHandle<()>> {
        let run = |(client, operations): (&u16, &Vec<_>)| {
            Arc::clone(&self.clients).run(*client, operations.clone())
        };
        operations.iter().map(|client| self.clients.setup.clients.spawn(run(client))).collect()
    }

    fn collect(&self) -> Result<(), Failure> {
        let Clients { setup, ledger, .. } = &*self.clients;
        let mut shared = self.clients.now();
        shared.known.observe(setup);
        let replay = &shared.history.replay;
        let views =
            (1..=setup.context.scenario.machines()).filter_map(|node| Some((node, (setup.views)(node)?)));
        let views: Vec<_> = views.collect();
        let readers = || {
            views.iter().filter_map(|(node, it)| Some((*node, &it.as_any().downcast_ref::<KvView>()?.reader)))
        };
        let Some((newest, _)) = readers().max_by_key(|(_, reader)| reader.revision()) else { return Ok(()) };
        let compared = self.compared.swap(ledger.read(), Ordering::Relaxed);
        ledger.visit_after(compared, |revision, pairs| replay.check_pairs(newest, revision, pairs))?;
        readers().try_for_each(|(node, reader)| replay.check_node(node, reader))
    }

    fn finish(&self, _: Vec<u8>) -> BoxFuture<'static, ()> {
        Box::pin(async {})
    }

    fn waits_for(&self) -> Option<(&'static str, String)> {
        None
    }

    fn check(&self, _: &Effects) -> Result<(), Failure> {
        self.clients.now().history.check_unclaimed()
    }
}
