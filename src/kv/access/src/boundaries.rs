//! Hides the boundaries of shards from users who may not read them.
//!
//! A boundary is a key or its beginning. Inside a derived dataset, it also contains values. The keys that a user may not
//! read form *gaps*. Moving a boundary within its gap changes the shard of no key that the user may read:
//!
//! ```text
//! the user may read                                [shop/ ........... shop0)
//! boundaries          clinic/ada    clinic/bob            shop/m               zoo/cat
//! in a list           (hidden 1)    (hidden 2)            shop/m               shop0(hidden 3)
//! a single range                    clinic/bob..shop/m becomes shop/..shop/m
//! ```

use bytes::Bytes;

use super::{AccessLevel, Permissions};
use kvorum_types::KeyRange;
use kvorum_types::codec::keyspace;

/// The internal keys that must not appear as boundaries in replies to one user.
pub struct HiddenKeys {
    /// The gaps among the user keys, in key order.
    gaps: Vec<KeyRange>,
}

impl HiddenKeys {
    /// Returns `None` if the user may read all keys, and therefore all derived rows.
    pub fn of(permissions: &Permissions) -> Option<Self> {
        let all = KeyRange::all();
        if permissions.allows_range(AccessLevel::Read, &all) {
            return None;
        }
        let gaps = all.without(permissions.readable());
        Some(Self {
            gaps: gaps.iter().map(keyspace::user_range).collect(),
        })
    }

    /// Returns the gap that contains a boundary, or `None` if the user may see the boundary.
    fn gap_of(&self, boundary: &Bytes) -> Option<KeyRange> {
        // Clients send their requests for a dataset to the shard of its checkpoint, which precedes all such boundaries.
        if keyspace::is_inside_dataset(boundary) {
            let header = boundary.slice(..keyspace::DERIVED_HEADER_BYTES);
            return Some(KeyRange::prefix(header));
        }
        if boundary[..] == [keyspace::USER] {
            return None;
        }
        let started = self.gaps.partition_point(|gap| gap.start <= *boundary);
        let gap = self.gaps[..started].last()?;
        gap.contains(boundary).then(|| gap.clone())
    }

    /// Returns the part of a shard's range that remains if hidden boundaries move inwards to the edges of their gaps.
    /// Returns `None` if nothing remains.
    pub fn narrow(&self, range: &KeyRange) -> Option<KeyRange> {
        let start = match self.gap_of(&range.start) {
            Some(gap) => gap.end?,
            None => range.start.clone(),
        };
        let end = range.end.as_ref().map(|end| match self.gap_of(end) {
            Some(gap) => gap.start,
            None => end.clone(),
        });
        Some(KeyRange::new(start, end)).filter(|range| !range.is_empty())
    }

    /// Replaces the hidden boundaries in a list of shards with numbered placeholders. The order of all boundaries is
    /// preserved, so no shard becomes empty, and adjacent shards stay adjacent.
    pub fn replace(&self, mut boundaries: Vec<&mut Bytes>) {
        boundaries.sort_unstable();
        let mut number = 0;
        for equal in boundaries.chunk_by_mut(|a, b| a == b) {
            let gap = self.gap_of(equal[0]);
            let Some(stem) = gap.as_ref().and_then(placeholder_stem) else {
                continue;
            };
            number += 1;
            let label = format!("(hidden {number:05})");
            let placeholder = Bytes::from([&stem[..], label.as_bytes()].concat());
            for boundary in equal {
                **boundary = placeholder.clone();
            }
        }
    }
}

/// Returns a key that stays inside the gap if any text that begins with `(` is appended.
///
/// Returns `None` if the gap's end is its start followed by zero bytes. The user can list all keys of such a gap.
fn placeholder_stem(gap: &KeyRange) -> Option<Vec<u8>> {
    let mut stem = gap.start.to_vec();
    let rest = gap.end.as_ref().and_then(|end| end.strip_prefix(&stem[..]));
    if let Some(rest) = rest
        && rest.first().is_none_or(|first| *first <= b'(')
    {
        let zeros = rest.iter().position(|byte| *byte != 0)?;
        stem.resize(stem.len() + zeros + 1, 0);
    }
    Some(stem)
}

#[cfg(test)]
mod tests {
    use proptest::collection::{btree_set, vec};
    use proptest::prelude::*;

    use super::*;
    use crate::{Grant, GrantScope};

    fn reader_of(prefixes: &[Vec<u8>]) -> Permissions {
        let grant = |prefix: &Vec<u8>| Grant {
            level: AccessLevel::Read,
            scope: GrantScope::Keys,
            target: prefix.clone().into(),
        };
        Permissions::new(prefixes.iter().map(grant).collect())
    }

    fn replaced(hidden: &HiddenKeys, boundaries: &[Bytes]) -> Vec<Bytes> {
        let mut shown = boundaries.to_vec();
        hidden.replace(shown.iter_mut().collect());
        shown
    }

    #[test]
    fn only_readable_keys_remain_as_boundaries() {
        let hidden = HiddenKeys::of(&reader_of(&[b"shop/".to_vec()])).expect("restricted");
        let pairs = [
            ("", ""),
            ("\x01", "\x01"),
            ("\x01clinic/ada", "\x01(hidden 00001)"),
            ("\x01clinic/ada", "\x01(hidden 00001)"),
            ("\x01zoo/cat", "\x01shop0(hidden 00002)"),
            ("\x01shop/m", "\x01shop/m"),
            ("\x02--id----ver-", "\x02--id----ver-"),
            (
                "\x02--id----ver-\x01ada@example.com",
                "\x02--id----ver-\x01(hidden 00003)",
            ),
            ("\x03\x07", "\x03\x07"),
        ];
        let boundaries = pairs.map(|(boundary, _)| Bytes::from(boundary));
        assert_eq!(
            replaced(&hidden, &boundaries),
            pairs.map(|(_, shown)| Bytes::from(shown))
        );
        assert!(HiddenKeys::of(&reader_of(&[Vec::new()])).is_none());
    }

    #[test]
    fn the_first_shard_of_a_dataset_keeps_its_checkpoint() {
        let hidden = HiddenKeys::of(&reader_of(&[])).expect("restricted");
        let entries = Bytes::from_static(b"\x02dataset-id-1\x01");
        let end = Bytes::from([&entries[..], b"ada"].concat());
        let shard = KeyRange::new(keyspace::derived_range().start, Some(end));
        let shown = hidden.narrow(&shard).expect("not empty");
        assert_eq!(shown.end, Some(entries));
        assert!(shown.contains(b"\x02dataset-id-1\x00"));
    }

    fn key() -> impl Strategy<Value = Vec<u8>> {
        vec(prop::sample::select(&[0, 1, b'(', b')', 255][..]), 1..4)
    }

    proptest! {
        #[test]
        fn readable_keys_stay_in_their_shards(
            prefixes in vec(key(), 0..4),
            splits in btree_set(key(), 1..8),
            keys in vec(key(), 32),
        ) {
            let permissions = reader_of(&prefixes);
            let hidden = HiddenKeys::of(&permissions).expect("no prefix is empty");
            let boundaries: Vec<Bytes> = splits.iter().map(|key| keyspace::user_key(key)).collect();
            let shown = replaced(&hidden, &boundaries);
            prop_assert!(shown.is_sorted_by(|a, b| a < b));

            for (split, shown) in splits.iter().zip(&shown) {
                let is_readable = permissions.allows_key(AccessLevel::Read, split);
                let is_placeholder = shown.windows(6).any(|part| part == b"hidden");
                let is_in_finite_gap = hidden.gap_of(shown).is_some_and(|gap| placeholder_stem(&gap).is_none());
                prop_assert_eq!(is_placeholder, !is_readable && !is_in_finite_gap);
            }
            for key in keys.iter().filter(|key| permissions.allows_key(AccessLevel::Read, key)) {
                let key = keyspace::user_key(key);
                let shard = |boundaries: &[Bytes]| boundaries.partition_point(|start| *start <= key);
                prop_assert_eq!(shard(&shown), shard(&boundaries));

                for pair in boundaries.windows(2) {
                    let range = KeyRange::new(pair[0].clone(), Some(pair[1].clone()));
                    let narrow = hidden.narrow(&range);
                    prop_assert!(narrow.as_ref().is_none_or(|narrow| range.covers(narrow)));
                    prop_assert_eq!(narrow.is_some_and(|narrow| narrow.contains(&key)), range.contains(&key));
                }
            }
        }
    }
}
