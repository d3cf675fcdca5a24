//! Counts the open watches by prefix and by connection.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::names::{Parent, parent_of_connection, parent_of_prefix};
use super::tally::{Table, Tally};

/// A full table counts a watch under the nearest parent that it has. Names without a parent get as much room again.
const NAMES_MAX: usize = 2048;

#[derive(Default)]
pub(super) struct Gauges(BTreeMap<Arc<[u8]>, u64>);

impl Gauges {
    /// Returns the name under which the watch is counted.
    fn open(&mut self, mut name: &[u8], parent: Parent) -> Option<Arc<[u8]>> {
        let name = loop {
            match (self.0.get_key_value(name), parent(name)) {
                (Some((known, _)), _) => break Arc::clone(known),
                (None, Some(parent)) if self.0.len() >= NAMES_MAX => name = parent,
                (None, _) if self.0.len() >= 2 * NAMES_MAX => return None,
                (None, _) => break Arc::from(name),
            }
        };
        *self.0.entry(Arc::clone(&name)).or_default() += 1;
        Some(name)
    }

    fn close(&mut self, name: Option<&[u8]>) {
        let Some(name) = name else { return };
        match self.0.get_mut(name) {
            Some(count) if *count > 1 => *count -= 1,
            _ => drop(self.0.remove(name)),
        }
    }

    pub(super) fn add_to(&self, table: &mut Table) {
        for (name, &watchers) in &self.0 {
            table.add(name, &Tally { watchers, ..Tally::default() });
        }
    }
}

#[derive(Default)]
pub(super) struct Watchers {
    pub(super) total: u64,
    pub(super) prefixes: Gauges,
    pub(super) connections: Gauges,
}

/// The names under which a watch is counted.
pub(super) struct Counted {
    pub(super) prefix: Option<Arc<[u8]>>,
    connection: Option<Arc<[u8]>>,
}

impl Watchers {
    pub(super) fn open(&mut self, prefix: &[u8], connection: &[u8]) -> Counted {
        self.total += 1;
        Counted {
            prefix: self.prefixes.open(prefix, parent_of_prefix),
            connection: self.connections.open(connection, parent_of_connection),
        }
    }

    pub(super) fn close(&mut self, counted: &Counted) {
        self.total -= 1;
        self.prefixes.close(counted.prefix.as_deref());
        self.connections.close(counted.connection.as_deref());
    }
}
