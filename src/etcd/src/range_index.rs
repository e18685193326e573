//! Finds the ranges that contain a key.
//!
//! All keys of a range begin with the common prefix of its start and its end. The ranges are grouped by this prefix,
//! so a search needs one lookup for each distinct prefix length:
//!
//! ```text
//! "pod/a/".."pod/a0"   group "pod/a"        the key "pod/a/1" is searched in the groups "", "pod/a", "pod/a/1"
//! "a".."z"             group ""
//! ```

use std::collections::{BTreeMap, HashMap};
use std::hash::Hash;

use bytes::Bytes;

use kvorum_types::KeyRange;

pub struct RangeIndex<Id> {
    groups: HashMap<Bytes, HashMap<Id, KeyRange>>,
    /// The number of groups for each length of the prefix.
    lengths: BTreeMap<usize, usize>,
}

impl<Id> Default for RangeIndex<Id> {
    fn default() -> Self {
        Self { groups: HashMap::new(), lengths: BTreeMap::new() }
    }
}

fn group_of(range: &KeyRange) -> Bytes {
    let end = range.end.as_deref().unwrap_or_default();
    range.start.slice(..range.start.iter().zip(end).take_while(|(a, b)| a == b).count())
}

impl<Id: Copy + Eq + Hash> RangeIndex<Id> {
    pub fn insert(&mut self, id: Id, range: &KeyRange) {
        let prefix = group_of(range);
        if !self.groups.contains_key(&prefix) {
            *self.lengths.entry(prefix.len()).or_default() += 1;
        }
        self.groups.entry(prefix).or_default().insert(id, range.clone());
    }

    pub fn remove(&mut self, id: Id, range: &KeyRange) {
        let prefix = group_of(range);
        let Some(group) = self.groups.get_mut(&prefix) else { return };
        group.remove(&id);
        if group.is_empty() {
            self.groups.remove(&prefix);
            self.lengths.entry(prefix.len()).and_modify(|count| *count -= 1);
            self.lengths.retain(|_, count| *count > 0);
        }
    }

    pub fn containing<'a>(&'a self, key: &'a [u8]) -> impl Iterator<Item = Id> + 'a {
        let groups =
            self.lengths.range(..=key.len()).filter_map(|(length, _)| self.groups.get(&key[..*length]));
        groups.flatten().filter(|(_, range)| range.contains(key)).map(|(id, _)| *id)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    fn key() -> impl Strategy<Value = Bytes> {
        proptest::collection::vec(prop_oneof![Just(0), Just(1), Just(255)], 0..4).prop_map(Bytes::from)
    }

    proptest! {
        #[test]
        fn a_search_finds_exactly_the_ranges_that_contain_the_key(
            ranges in proptest::collection::vec((key(), proptest::option::of(key()), any::<bool>()), 0..20),
            key in key(),
        ) {
            let ranges: Vec<_> = ranges.into_iter().map(|(start, end, kept)| (KeyRange::new(start, end), kept)).collect();
            let mut index = RangeIndex::default();
            ranges.iter().enumerate().for_each(|(id, (range, _))| index.insert(id, range));
            let mut expected = BTreeSet::new();
            for (id, (range, is_kept)) in ranges.iter().enumerate() {
                match is_kept {
                    true => expected.extend(range.contains(&key).then_some(id)),
                    false => index.remove(id, range),
                }
            }
            prop_assert_eq!(index.containing(&key).collect::<BTreeSet<_>>(), expected);
        }
    }
}
