//! Checks that the nodes, and their backups, have stored what the model has.

use std::ops::RangeInclusive;

use bytes::Bytes;
use kv::auth::Auth;
use kv::backup;
use kv::command::{Direction, Filter, KeyRange, KeyValue, LeaseId, Order, OrderBy, Range, Revision};
use kv::state_machine::{KvReader, ReadError};

use super::answers::{Difference, RANGES};
use super::commands;
use super::message::show;
use super::replay::{CHOSEN_LEASE_MIN, Point, Replay};
use super::users::{Users, show_permissions};
use crate::explain::Site;
use crate::random::Random;
use crate::report::Failure;

const RULE: &str = "stored changes equal the model's";
pub(super) const READABLE: &str = "history is readable";

fn all_keys(revision: Revision) -> Range {
    Range { revision: Some(revision), ..Range::of(KeyRange::Prefix(Bytes::new())) }
}

/// A part of the keys, as programs ask for it: with a limit, a filter or another order.
fn draw_range(random: &mut Random, revision: Revision, pairs: &[KeyValue]) -> Range {
    let mut key = || if pairs.is_empty() { Bytes::from_static(b"k") } else { random.pick(pairs).key.clone() };
    let (a, b) = (key(), key());
    let range = match random.below(5) {
        0 => KeyRange::Key(a),
        1 => KeyRange::Prefix(a.slice(..a.len() / 2)),
        2 => KeyRange::From(a),
        _ => KeyRange::HalfOpen { start: a.clone().min(b.clone()), end: a.max(b) },
    };
    let (limit, keys_only, count_only) = (random.below(4), random.chance(200), random.chance(200));
    let mut range = Range { range, limit, keys_only, count_only, ..all_keys(revision) };
    if random.chance(500) {
        let by =
            [OrderBy::Key, OrderBy::Version, OrderBy::CreateRevision, OrderBy::ModRevision, OrderBy::Value];
        let direction = Some(*random.pick(&[Direction::Ascending, Direction::Descending]));
        let mod_revision_min = if random.chance(300) { revision.saturating_sub(random.below(8)) } else { 0 };
        (range.order, range.filter) =
            (Order { by: *random.pick(&by), direction }, Filter { mod_revision_min, ..Filter::default() });
    }
    range
}

impl Point {
    fn has_leases(&self, ids: &[i64]) -> bool {
        ids.len() == self.state.leases.len() + self.unnamed_leases
            && self.state.leases.keys().all(|id| ids.contains(id))
    }
}

impl Replay {
    /// Compares these revisions of a node, as far as it has not compacted them. Reads each value only where it is new.
    pub fn check_history(
        &self,
        node: u8,
        reader: &KvReader,
        revisions: RangeInclusive<Revision>,
    ) -> Result<(), Failure> {
        for revision in revisions.filter(|revision| *revision >= reader.compacted()) {
            self.has_revision(revision).map_err(|difference| self.differs(node, self.end(), difference))?;
            let changed = self.events(revision..=revision).map(|event| KeyRange::Key(event.kv.key));
            let changed = changed.map(|range| Range { range, ..all_keys(revision) });
            for range in changed.chain([Range { keys_only: true, ..all_keys(revision) }]) {
                let found = reader.range(&range).map_err(|error| {
                    Failure::new(READABLE, format!("revision {revision}: {error}"))
                        .at(Site::on(node).revision(revision))
                })?;
                self.check_range(&range, &found)
                    .map_err(|difference| self.differs(node, self.indexes[revision as usize], difference))?;
            }
        }
        Ok(())
    }

    /// Compares the current pairs of a node, unless its disk fails.
    pub(super) fn check_pairs(&self, node: u8, reader: &KvReader) -> Result<(), Failure> {
        let range = Range::of(KeyRange::Prefix(Bytes::new()));
        let Ok(found) = reader.range(&range) else { return Ok(()) };
        let index = (reader.applied().index.0 as usize).min(self.end());
        self.check_range(&range, &found).map_err(|difference| self.differs(node, index, difference))
    }

    /// Asks a node for a random part of a revision, mostly of a recent one.
    pub(super) fn check_random_range(
        &self,
        node: u8,
        reader: &KvReader,
        random: &mut Random,
    ) -> Result<(), Failure> {
        let mean = *random.pick(&[3, 30, 300]);
        let revision =
            reader.revision().saturating_sub(random.exponential(mean)).max(reader.compacted()).max(1);
        let pairs = self.pairs(&KeyRange::Prefix(Bytes::new()), revision.min(self.revision()));
        let range = draw_range(random, revision, &pairs);
        let checked = match reader.range(&range) {
            Ok(found) => self.check_range(&range, &found),
            // The node is about to stop.
            Err(ReadError::Store(_)) => Ok(()),
            Err(ReadError::Refused(refusal)) => Err(refusal.to_string().into()),
        };
        checked.map_err(|difference| {
            difference.of(format_args!("{range:?}")).failure(RANGES, Site::on(node).revision(revision))
        })
    }

    /// Compares everything but keys and leases in the current state of a node.
    pub(super) fn check_node(&self, node: u8, reader: &KvReader) -> Result<(), Failure> {
        let index = reader.applied().index.0 as usize;
        let Some(state) = self.points.get(index).map(|point| &point.state) else { return Ok(()) };
        let found = (reader.revision() as i64, reader.compacted() as i64, reader.alarms());
        let expected = (state.revision, state.compacted, state.alarms.clone());
        let auth = reader.auth();
        let has_passwords = auth.users().values().map(|user| user.password().is_some());
        let are_users_equal = auth.revision() == state.users.revision
            && has_passwords.eq(state.users.users.values().map(|user| user.password.is_some()));
        let text = if found != expected {
            format!("its revision, compaction and alarms are {found:?}, and the model's {expected:?}")
        } else if !have_same_rights(&auth, &state.users) {
            let difference = Rights::of_node(&auth).difference(&Rights::of_model(&state.users));
            format!("its rights differ from the model's: {difference}")
        } else if !are_users_equal {
            format!("it has {}, and the model {}", show(&auth), show(&state.users))
        } else {
            return Ok(());
        };
        Err(self.differs(node, index, text.into()))
    }

    /// The users and leases of a backup must be the model's after one of the entries that have its revision.
    pub fn check_backup(&self, state: &backup::State) -> Result<(), Difference> {
        let ids: Vec<_> = state.leases.keys().map(|lease| lease.get().cast_signed()).collect();
        let has_ttl = |point: &Point, (lease, ttl_ms): (&LeaseId, &u64)| {
            let id = lease.get().cast_signed();
            id >= CHOSEN_LEASE_MIN || point.state.leases.get(&id) == Some(&(ttl_ms.cast_signed() / 1_000))
        };
        let has_leases =
            |point: &Point| point.has_leases(&ids) && state.leases.iter().all(|lease| has_ttl(point, lease));
        let points = self.points[self.indexes[state.revision as usize]..].iter();
        let points: Vec<_> =
            points.take_while(|point| point.state.revision as Revision == state.revision).collect();
        if points.iter().any(|point| has_leases(point) && have_same_rights(&state.auth, &point.state.users)) {
            return Ok(());
        }
        let Point { state: model, unnamed_leases, .. } = points[0];
        let (found, expected) = (show(&(&state.leases, &state.auth)), show(&(&model.leases, &model.users)));
        Err(format!("its leases and users are {found}; the model has {expected}, and {unnamed_leases} leases without keys").into())
    }

    /// Whether the newest state has these users and roles.
    pub fn has_rights(&self, auth: &Auth) -> bool {
        have_same_rights(auth, &self.newest().users)
    }

    /// A list of all leases must be the model's after one of the entries from `since` on.
    pub fn check_leases(&self, ids: &[i64], since: usize) -> Result<(), Difference> {
        let Point { state, unnamed_leases, .. } = &self.points[since];
        match self.points[since..].iter().any(|point| point.has_leases(ids)) {
            true => Ok(()),
            false => Err(format!(
                "the leases are listed as {ids:?}; the model has {:?}, and {unnamed_leases} without keys",
                state.leases
            )
            .into()),
        }
    }

    /// A few of the leases that exist, for a report.
    pub fn some_leases(&self) -> String {
        let Point { state, unnamed_leases, .. } = &self.points[self.end()];
        let named = state.leases.iter().take(4).map(|lease| format!("{lease:x?}"));
        Vec::from_iter(named.chain([format!("{unnamed_leases} whose ids the model does not know")]))
            .join(", ")
    }

    /// The failure, with the last operations up to an entry.
    fn differs(&self, node: u8, index: usize, difference: Difference) -> Failure {
        let executed = (0..=index).rev().filter_map(|at| Some((at, self.points[at].executed.as_deref()?)));
        let lines = executed.take(3).map(|(at, (caller, request, outcome))| {
            let outcome = match outcome {
                Ok(()) => format!("revision {}", self.points[at].state.revision),
                Err(error) => error.text.to_string(),
            };
            format!("\n  entry {at} of {caller:?}: {}; in the model: {outcome}", show(request))
        });
        let site = Site::on(node).revision(self.points[index].state.revision as u64);
        difference
            .of(format_args!("n{node} after entry {index}"))
            .followed_by(&lines.collect::<String>())
            .failure(RULE, site)
    }
}

fn have_same_rights(found: &Auth, model: &Users) -> bool {
    Rights::of_node(found) == Rights::of_model(model)
}

/// Who may do what, in one form for a node and for the model.
#[derive(Debug, PartialEq)]
struct Rights<'a> {
    is_enabled: bool,
    roles_of_users: Vec<(&'a String, &'a std::collections::BTreeSet<String>)>,
    roles: Vec<(&'a String, Vec<etcd::proto::authpb::Permission>)>,
}

impl<'a> Rights<'a> {
    fn of_node(auth: &'a Auth) -> Self {
        let roles = auth.roles().iter().map(|(name, role)| {
            (name, role.permissions().iter().cloned().map(commands::permission).collect())
        });
        Self {
            is_enabled: auth.is_enabled(),
            roles_of_users: auth.users().iter().map(|(name, user)| (name, user.roles())).collect(),
            roles: roles.collect(),
        }
    }

    /// The first role that differs, or else all other differences.
    fn difference(&self, model: &Self) -> String {
        for ((name, found), (other_name, expected)) in self.roles.iter().zip(&model.roles) {
            if name == other_name && found != expected {
                let found = show_permissions(found);
                return format!("the role {name} has {found} instead of {}", show_permissions(expected));
            }
        }
        crate::explain::difference(self, model)
    }

    fn of_model(model: &'a Users) -> Self {
        Self {
            is_enabled: model.enabled_at.is_some(),
            roles_of_users: model.users.iter().map(|(name, user)| (name, &user.roles)).collect(),
            roles: model.roles.iter().map(|(name, permissions)| (name, permissions.clone())).collect(),
        }
    }
}
