//! Finds the heaviest names of a stream in fixed memory, as the algorithm Space-Saving does, but within sets of four slots.
//!
//! A new name replaces the lightest of its set and inherits its weight, so that it can outgrow the others. It inherits no
//! counts: those go to the parent of the replaced name.

use std::hash::BuildHasher;

use foldhash::quality::FixedState;

use super::names::{Name, Parent};
use super::tally::{Table, Tally};

const WAYS: usize = 4;

#[derive(Clone, Copy)]
struct Slot {
    hash: u64,
    /// 0 if the slot is free.
    weight: u64,
    tally: Tally,
    name: Name,
}

/// Has `SETS` times four slots. They are allocated for the first name.
#[derive(Clone, Default)]
pub(super) struct Sketch<const SETS: usize>(Vec<[Slot; WAYS]>);

impl<const SETS: usize> Sketch<SETS> {
    pub(super) fn add(&mut self, name: &[u8], tally: &Tally, parent: Parent) {
        let mut replaced = self.insert(name, tally);
        // Each round shortens one name, so this ends.
        while let Some(slot) = replaced {
            replaced = parent(slot.name.get()).and_then(|parent| self.insert(parent, &slot.tally));
        }
    }

    /// Returns what it has replaced.
    fn insert(&mut self, name: &[u8], tally: &Tally) -> Option<Slot> {
        if self.0.is_empty() {
            self.0 =
                vec![[Slot { hash: 0, weight: 0, tally: Tally::default(), name: Name::EMPTY }; WAYS]; SETS];
        }
        let hash = FixedState::default().hash_one(name);
        let set = &mut self.0[hash as usize % SETS];
        let is_it = |slot: &&mut Slot| slot.hash == hash && slot.weight > 0 && slot.name.get() == name;
        if let Some(slot) = set.iter_mut().find(is_it) {
            slot.weight += tally.weight();
            slot.tally.add(tally);
            return None;
        }
        let lightest = set.iter_mut().min_by_key(|slot| slot.weight)?;
        let new =
            Slot { hash, weight: lightest.weight + tally.weight(), tally: *tally, name: Name::new(name) };
        Some(std::mem::replace(lightest, new)).filter(|slot| slot.weight > 0)
    }

    pub(super) fn clear(&mut self) {
        self.0.iter_mut().flatten().for_each(|slot| slot.weight = 0);
    }

    pub(super) fn add_to(&self, table: &mut Table) {
        let used = self.0.iter().flatten().filter(|slot| slot.weight > 0);
        used.for_each(|slot| table.add(slot.name.get(), &slot.tally));
    }
}
