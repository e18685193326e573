//! Finds the ranges that contain at least one of several keys, or that overlap another range.
//!
//! The index is an interval tree: a search tree by the start of the ranges, in which each node knows the greatest end
//! below it. Random priorities keep it balanced (a treap).
//!
//! ```text
//!                 f..h (ends by z)
//!                /                \
//!      a..c (ends by c)      m..z (ends by z)         a search for "g" skips a..c, because c <= g
//! ```
//!
//! A search visits each range at most once, however many of the keys it contains.

use std::hash::{BuildHasher, Hash, RandomState};

use bytes::Bytes;

use kvorum_types::KeyRange;

#[derive(Default)]
pub struct RangeIndex<Id> {
    root: IntervalTree<Id>,
    priorities: RandomState,
}

type IntervalTree<Id> = Option<Box<IntervalNode<Id>>>;

struct IntervalNode<Id> {
    id: Id,
    range: KeyRange,
    priority: u64,
    /// The greatest end in this subtree.
    max_end: Option<Bytes>,
    left: IntervalTree<Id>,
    right: IntervalTree<Id>,
}

impl<Id: Copy + Ord + Hash> RangeIndex<Id> {
    /// Adds a range. An id may have several ranges, if their starts differ.
    pub fn insert(&mut self, id: Id, range: &KeyRange) {
        let priority = self.priorities.hash_one((id, &range.start));
        let max_end = range.end.clone();
        let node = IntervalNode {
            id,
            range: range.clone(),
            priority,
            max_end,
            left: None,
            right: None,
        };
        let (before, after) = split(self.root.take(), &|node| {
            node.position() < (&range.start, id)
        });
        self.root = join(join(before, Some(Box::new(node))), after);
    }

    pub fn remove(&mut self, id: Id, range: &KeyRange) {
        // Cut the node out with two splits, and join the parts before and after it.
        let (before, rest) = split(self.root.take(), &|node| {
            node.position() < (&range.start, id)
        });
        let (_, after) = split(rest, &|node| node.position() == (&range.start, id));
        self.root = join(before, after);
    }

    /// Calls `on_match` for each range that contains the key of an item. The items must be sorted by key. Returns the
    /// number of ranges that were examined.
    pub fn search<T>(
        &self,
        items: &[T],
        key: fn(&T) -> &[u8],
        mut on_match: impl FnMut(Id),
    ) -> usize {
        search(&self.root, items, key, &mut on_match)
    }

    /// Calls `on_match` for each range that contains a key.
    pub fn containing(&self, key: &Bytes, on_match: impl FnMut(Id)) {
        self.search(std::slice::from_ref(key), |key| key, on_match);
    }

    /// Calls `on_match` for each range that has a key in common with `range`.
    pub fn overlapping(&self, range: &KeyRange, mut on_match: impl FnMut(Id)) {
        overlapping(&self.root, range, &mut on_match);
    }
}

impl<Id: Copy> IntervalNode<Id> {
    fn position(&self) -> (&Bytes, Id) {
        (&self.range.start, self.id)
    }

    /// Recomputes `max_end` after a child has changed.
    fn updated(mut self: Box<Self>) -> IntervalTree<Id> {
        let mut max_end = &self.range.end;
        if let Some(left) = &self.left {
            max_end = later_end(max_end, &left.max_end);
        }
        if let Some(right) = &self.right {
            max_end = later_end(max_end, &right.max_end);
        }
        self.max_end = max_end.clone();
        Some(self)
    }
}

/// Returns the later of two ends of ranges. `None` is later than all keys.
fn later_end<'a>(first: &'a Option<Bytes>, second: &'a Option<Bytes>) -> &'a Option<Bytes> {
    match (first, second) {
        (None, _) => first,
        (Some(first_key), Some(second_key)) if first_key >= second_key => first,
        _ => second,
    }
}

/// Splits a tree into the nodes for which `is_before` is true, which must be its first ones, and the others.
fn split<Id: Copy>(
    tree: IntervalTree<Id>,
    is_before: &impl Fn(&IntervalNode<Id>) -> bool,
) -> (IntervalTree<Id>, IntervalTree<Id>) {
    let Some(mut node) = tree else {
        return (None, None);
    };
    if is_before(&node) {
        let (before, after) = split(node.right.take(), is_before);
        node.right = before;
        (node.updated(), after)
    } else {
        let (before, after) = split(node.left.take(), is_before);
        node.left = after;
        (before, node.updated())
    }
}

/// Joins two trees. All nodes of `before` must precede those of `after`. The higher priority becomes the root.
fn join<Id: Copy>(before: IntervalTree<Id>, after: IntervalTree<Id>) -> IntervalTree<Id> {
    match (before, after) {
        (Some(mut before), Some(after)) if before.priority > after.priority => {
            before.right = join(before.right.take(), Some(after));
            before.updated()
        }
        (Some(before), Some(mut after)) => {
            after.left = join(Some(before), after.left.take());
            after.updated()
        }
        (before, after) => before.or(after),
    }
}

fn search<Id: Copy, T>(
    tree: &IntervalTree<Id>,
    items: &[T],
    key: fn(&T) -> &[u8],
    on_match: &mut impl FnMut(Id),
) -> usize {
    let Some(node) = tree else {
        return 0;
    };
    if items.is_empty() {
        return 0;
    }

    // No range in this subtree contains the items after its largest end.
    let is_before_end = |item: &T| node.max_end.as_ref().is_none_or(|end| key(item) < &end[..]);
    let items = &items[..items.partition_point(is_before_end)];

    // The ranges of this node and of its right subtree start at or after this node's start.
    let before_start = items.partition_point(|item| key(item) < &node.range.start[..]);
    let from_start = &items[before_start..];
    if let Some(item) = from_start.first()
        && node.range.contains(key(item))
    {
        on_match(node.id);
    }

    let examined_left = search(&node.left, items, key, on_match);
    let examined_right = search(&node.right, from_start, key, on_match);
    1 + examined_left + examined_right
}

fn overlapping<Id: Copy>(tree: &IntervalTree<Id>, range: &KeyRange, on_match: &mut impl FnMut(Id)) {
    let Some(node) = tree else {
        return;
    };
    if node.max_end.as_ref().is_some_and(|end| *end <= range.start) {
        return;
    }
    overlapping(&node.left, range, on_match);

    // The ranges of the right subtree start at or after this node's start.
    if range
        .end
        .as_ref()
        .is_some_and(|end| *end <= node.range.start)
    {
        return;
    }
    if node.range.intersect(range).is_some() {
        on_match(node.id);
    }
    overlapping(&node.right, range, on_match);
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn key() -> impl Strategy<Value = Bytes> {
        proptest::collection::vec(prop_oneof![Just(0), Just(1), Just(255)], 0..4)
            .prop_map(Bytes::from)
    }

    proptest! {
        #[test]
        fn a_search_finds_each_range_that_contains_a_key_once(
            ranges in proptest::collection::vec((key(), proptest::option::of(key()), any::<bool>()), 0..20),
            keys in proptest::collection::btree_set(key(), 0..4),
        ) {
            let ranges: Vec<_> = ranges.into_iter().map(|(start, end, kept)| (KeyRange::new(start, end), kept)).collect();
            let mut index = RangeIndex::default();
            ranges.iter().enumerate().for_each(|(id, (range, _))| index.insert(id, range));
            let mut expected = Vec::new();
            let mut found = Vec::new();
            for (id, (range, is_kept)) in ranges.iter().enumerate() {
                if *is_kept {
                    expected.extend(keys.iter().any(|key| range.contains(key)).then_some(id))
                } else {
                    index.remove(id, range)
                }
            }
            index.search(&Vec::from_iter(keys), |key| key, |id| found.push(id));
            found.sort_unstable();
            prop_assert_eq!(found, expected);
        }

        #[test]
        fn all_overlapping_ranges_are_found(
            ranges in proptest::collection::vec((key(), proptest::option::of(key())), 0..20),
            (start, end) in (key(), proptest::option::of(key())),
        ) {
            let wanted = KeyRange::new(start, end);
            let mut index = RangeIndex::default();
            let mut expected = Vec::new();
            for (id, (start, end)) in ranges.into_iter().enumerate() {
                let range = KeyRange::new(start, end);
                index.insert(id, &range);
                expected.extend(range.intersect(&wanted).map(|_| id));
            }
            let mut found = Vec::new();
            index.overlapping(&wanted, |id| found.push(id));
            found.sort_unstable();
            prop_assert_eq!(found, expected);
        }
    }

    #[test]
    fn a_search_examines_no_range_twice_and_few_that_do_not_match() {
        let mut index = RangeIndex::default();
        for id in 0..10_000 {
            index.insert(
                id,
                &KeyRange::new(Bytes::from(format!("a{id}")), Some("c".into())),
            );
        }
        let keys: Vec<Bytes> = (0..1000)
            .map(|number| format!("b{number:03}").into())
            .collect();
        assert_eq!(index.search(&keys, |key| key, drop), 10_000);
        for key in ["a", "d"] {
            assert!(index.search(&[key], |key| key.as_bytes(), drop) < 100);
        }
    }
}
