//! The ranges that are being watched, arranged so that a changed key quickly finds those that contain it.
//!
//! This is a treap: a binary search tree that balances itself by random priorities. Each node also knows the greatest
//! end of the ranges below it, so that a search skips branches whose ranges all end before the key.

use std::cmp::Ordering;

use bytes::Bytes;

use super::WatchRequest;
use crate::store::versions::Bounds;

/// The changes that a watcher wants to see. Watchers with equal interests are served together.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Interest {
    pub(super) start: Bytes,
    pub(super) end: End,
    pub(super) prev_kv: bool,
    no_put: bool,
    no_delete: bool,
}

/// The end of a range, which is not part of it.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum End {
    Before(Bytes),
    Never,
}

impl End {
    fn is_after(&self, key: &[u8]) -> bool {
        match self {
            Self::Before(end) => key < end.as_ref(),
            Self::Never => true,
        }
    }
}

impl From<&WatchRequest> for Interest {
    fn from(request: &WatchRequest) -> Self {
        let Bounds { start, end } = Bounds::from(&request.range);
        let end = end.map_or(End::Never, End::Before);
        let WatchRequest { prev_kv, no_put, no_delete, .. } = *request;
        Self { start, end, prev_kv, no_put, no_delete }
    }
}

impl Interest {
    /// Whether it includes this change.
    pub(super) fn includes(&self, key: &[u8], is_deletion: bool) -> bool {
        let is_filtered = if is_deletion { self.no_delete } else { self.no_put };
        !is_filtered && self.start.as_ref() <= key && self.end.is_after(key)
    }
}

/// Identifies the group of watchers with one interest.
pub(super) type GroupId = u64;

type Tree = Option<Box<Node>>;

struct Node {
    interest: Interest,
    group: GroupId,
    priority: u64,
    /// The greatest end of all ranges in this tree.
    end_max: End,
    left: Tree,
    right: Tree,
}

impl Node {
    /// Updates `end_max` after a change of the branches.
    fn update(mut self: Box<Self>) -> Box<Self> {
        let branches = self.left.iter().chain(&self.right).map(|node| &node.end_max);
        self.end_max = branches.fold(&self.interest.end, Ord::max).clone();
        self
    }
}

/// Splits a tree into the interests less than `at` and the others.
fn split(tree: Tree, at: &Interest) -> (Tree, Tree) {
    let Some(mut node) = tree else { return (None, None) };
    if node.interest < *at {
        let (left, right) = split(node.right.take(), at);
        node.right = left;
        (Some(node.update()), right)
    } else {
        let (left, right) = split(node.left.take(), at);
        node.left = right;
        (left, Some(node.update()))
    }
}

/// Joins two trees. All interests of the first must be less than those of the second.
fn join(left: Tree, right: Tree) -> Tree {
    match (left, right) {
        (None, tree) | (tree, None) => tree,
        (Some(mut left), Some(right)) if left.priority > right.priority => {
            left.right = join(left.right.take(), Some(right));
            Some(left.update())
        }
        (left, Some(mut right)) => {
            right.left = join(left, right.left.take());
            Some(right.update())
        }
    }
}

fn remove(tree: Tree, interest: &Interest) -> Tree {
    let mut node = tree?;
    match interest.cmp(&node.interest) {
        Ordering::Less => node.left = remove(node.left.take(), interest),
        Ordering::Greater => node.right = remove(node.right.take(), interest),
        Ordering::Equal => return join(node.left, node.right),
    }
    Some(node.update())
}

fn find(tree: &Tree, key: &[u8], is_deletion: bool, found: &mut Vec<GroupId>) {
    let Some(node) = tree else { return };
    if !node.end_max.is_after(key) {
        return;
    }
    find(&node.left, key, is_deletion, found);
    if node.interest.start.as_ref() <= key {
        if node.interest.includes(key, is_deletion) {
            found.push(node.group);
        }
        find(&node.right, key, is_deletion, found);
    }
}

/// All interests, each with its group.
#[derive(Default)]
pub(super) struct Interests {
    tree: Tree,
}

impl Interests {
    pub(super) fn get(&self, interest: &Interest) -> Option<GroupId> {
        let mut tree = &self.tree;
        while let Some(node) = tree {
            tree = match interest.cmp(&node.interest) {
                Ordering::Less => &node.left,
                Ordering::Greater => &node.right,
                Ordering::Equal => return Some(node.group),
            };
        }
        None
    }

    /// Adds an interest, which must be new.
    pub(super) fn insert(&mut self, interest: Interest, group: GroupId) {
        let (left, right) = split(self.tree.take(), &interest);
        // Group ids are consecutive. The golden ratio spreads them evenly.
        let priority = (group + 1).wrapping_mul(0x9E37_79B9_7F4A_7C15);
        let end_max = interest.end.clone();
        let node = Box::new(Node { interest, group, priority, end_max, left: None, right: None });
        self.tree = join(join(left, Some(node)), right);
    }

    pub(super) fn remove(&mut self, interest: &Interest) {
        self.tree = remove(self.tree.take(), interest);
    }

    /// The groups that are interested in a change of `key`.
    pub(super) fn find(&self, key: &[u8], is_deletion: bool) -> Vec<GroupId> {
        let mut found = Vec::new();
        find(&self.tree, key, is_deletion, &mut found);
        found
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;
    use crate::command::KeyRange;

    fn keys() -> impl Strategy<Value = Bytes> {
        vec(prop_oneof![Just(b'a'), Just(b'b'), Just(0xFF)], 0..4).prop_map(Bytes::from)
    }

    fn interests() -> impl Strategy<Value = Interest> {
        let range = prop_oneof![
            keys().prop_map(KeyRange::Key),
            keys().prop_map(KeyRange::Prefix),
            keys().prop_map(KeyRange::From),
            (keys(), keys()).prop_map(|(start, end)| KeyRange::HalfOpen { start, end }),
        ];
        (range, any::<[bool; 3]>()).prop_map(|(range, [prev_kv, no_put, no_delete])| {
            Interest::from(&WatchRequest { range, from: None, prev_kv, no_put, no_delete })
        })
    }

    fn depth(tree: &Tree) -> usize {
        tree.as_ref().map_or(0, |node| 1 + depth(&node.left).max(depth(&node.right)))
    }

    proptest! {
        #[test]
        fn finds_what_a_search_through_all_interests_finds(
            changes in vec((interests(), any::<bool>()), 0..60),
            key in keys(),
            is_deletion in any::<bool>(),
        ) {
            let (mut tree, mut all) = (Interests::default(), BTreeMap::new());
            for (group, (interest, add)) in (0..).zip(changes) {
                prop_assert_eq!(tree.get(&interest), all.get(&interest).copied());
                if all.remove(&interest).is_some() {
                    tree.remove(&interest);
                } else if add {
                    tree.insert(interest.clone(), group);
                    all.insert(interest, group);
                }
            }
            let expected: Vec<GroupId> =
                all.iter().filter(|(interest, _)| interest.includes(&key, is_deletion)).map(|(_, id)| *id).collect();
            prop_assert_eq!(tree.find(&key, is_deletion), expected);
        }
    }

    #[test]
    fn ordered_insertions_keep_the_tree_flat() {
        let mut tree = Interests::default();
        for group in 0..10_000 {
            let key = KeyRange::Key(format!("key{group:05}").into());
            tree.insert(Interest::from(&WatchRequest::new(key)), group);
        }
        assert!(depth(&tree.tree) < 50, "{}", depth(&tree.tree));
        assert_eq!(tree.find(b"key07001", false), [7001]);
    }
}
