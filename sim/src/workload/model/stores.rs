//! Checks that the nodes have stored what the model has.

use std::collections::BTreeSet;

use kv::command::KeyValue;
use kv::state_machine::KvReader;

use super::commands;
use super::message::{Error, show};
use super::replay::Replay;
use super::users::Users;
use crate::explain::Site;
use crate::report::Failure;

const RULE: &str = "stored changes equal the model's";

impl Replay {
    /// Compares all pairs that a node has at a revision.
    pub(super) fn check_pairs(&self, node: u8, revision: u64, pairs: &[KeyValue]) -> Result<(), Failure> {
        let Some(expected) = self.past.get(revision as usize) else {
            let text = format!("n{node} has revision {revision}, which the log does not make");
            return Err(self.differs(node, self.end(), &text));
        };
        if pairs.iter().map(commands::pair).eq(expected.values().cloned()) {
            return Ok(());
        }
        let found = |key| pairs.iter().find(|pair| pair.key == key).map(commands::pair);
        let keys: BTreeSet<_> = pairs.iter().map(|pair| &pair.key).chain(expected.keys()).collect();
        let text = match keys.into_iter().find(|key| found(*key).as_ref() != expected.get(*key)) {
            Some(key) => {
                let (found, expected) = (show(&found(key)), show(&expected.get(key)));
                format!("at revision {revision}, n{node} has {key:?} as {found}, and the model as {expected}")
            }
            None => format!("at revision {revision}, the keys of n{node} are not in order: {}", show(&pairs)),
        };
        Err(self.differs(node, self.indexes[revision as usize], &text))
    }

    /// Compares everything but keys and leases in the current state of a node.
    pub(super) fn check_node(&self, node: u8, reader: &KvReader) -> Result<(), Failure> {
        let index = reader.applied().index.0 as usize;
        let Some(state) = self.points.get(index).map(|point| &point.state) else { return Ok(()) };
        let found = (reader.revision() as i64, reader.compacted() as i64, reader.alarms());
        let expected = (state.revision, state.compacted, state.alarms.clone());
        let text = if found != expected {
            format!("n{node} has the revision, compaction and alarms {found:?}, and the model {expected:?}")
        } else if !are_equal(&reader.auth(), &state.users) {
            format!("n{node} has {}, and the model {}", show(&reader.auth()), show(&state.users))
        } else {
            return Ok(());
        };
        Err(self.differs(node, index, &text))
    }

    /// The failure, with the last operations up to an entry.
    fn differs(&self, node: u8, index: usize, text: &str) -> Failure {
        let executed = (0..=index).rev().filter_map(|at| Some((at, self.points[at].executed.as_deref()?)));
        let lines = executed.take(3).map(|(at, (caller, request, outcome))| {
            let outcome = match outcome {
                Ok(()) => format!("revision {}", self.points[at].state.revision),
                Err(Error(_, text)) => text.to_string(),
            };
            format!("\n  entry {at} of {caller:?}: {}; in the model: {outcome}", show(request))
        });
        let text = format!("{text}{}", lines.collect::<String>());
        Failure::new(RULE, text).at(Site::on(node).revision(self.points[index].state.revision as u64))
    }
}

fn are_equal(found: &kv::auth::Auth, model: &Users) -> bool {
    let users = found.users().iter().map(|(name, user)| (name, user.password().is_some(), user.roles()));
    let roles = found.roles().iter().map(|(name, role)| {
        (name.clone(), role.permissions().iter().cloned().map(commands::permission).collect::<Vec<_>>())
    });
    (found.revision(), found.is_enabled()) == (model.revision, model.enabled_at.is_some())
        && users.eq(model.users.iter().map(|(name, user)| (name, user.password.is_some(), &user.roles)))
        && roles.eq(model.roles.clone())
}
