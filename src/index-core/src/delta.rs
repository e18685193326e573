//! Computes how an index changes when a user row changes.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, HashSet};

use bytes::Bytes;

use super::extract::{self, RowContribution, RowError};
use super::layout::{GroupValue, has_sum};
use super::{FixedDecimal, IndexDefinition, RowErrorPolicy};
use kvorum_types::{Error, Result};

/// The changes of an index that result from one changed user row.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Delta {
    /// The changed entries by their internal keys. `None` deletes the entry. No key occurs twice.
    pub entries: Vec<(Bytes, Option<Bytes>)>,
    /// The changes of group rows by their internal keys. No key occurs twice.
    pub groups: Vec<(Bytes, GroupChange)>,
    /// The error if the row's new value can't be indexed. With the policy `halt`, [`delta`] returns this
    /// error instead of a `Delta`.
    pub rejected: Option<RowError>,
    /// Whether the row's previous value could not be indexed.
    pub rejected_before: bool,
    /// Whether the row's entry keeps its key, and only its covering fields change.
    pub overwrites_entry: bool,
}

impl Delta {
    /// Returns the approximate size of the keys and values to write.
    pub fn size_bytes(&self) -> usize {
        let of_entry =
            |(key, value): &(Bytes, Option<Bytes>)| key.len() + value.as_ref().map_or(0, Bytes::len);
        let of_group = |(key, _): &(Bytes, GroupChange)| key.len() + GroupValue::MAX_BYTES;
        self.entries.iter().map(of_entry).sum::<usize>() + self.groups.iter().map(of_group).sum::<usize>()
    }
}

/// A change of a group row.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct GroupChange {
    /// The number to add to the group's count. Negative if rows have left the group.
    pub count: i64,
    /// The number to add to the group's sum; `None` in an index without sums.
    pub sum: Option<FixedDecimal>,
}

impl GroupChange {
    fn is_zero(&self) -> bool {
        self.count == 0 && self.sum.is_none_or(|sum| sum == FixedDecimal::ZERO)
    }

    fn plus(self, other: Self) -> Option<Self> {
        let sum = match (self.sum, other.sum) {
            (Some(a), Some(b)) => Some(a.checked_add(b)?),
            (None, None) => None,
            _ => return None,
        };
        Some(Self { count: self.count.checked_add(other.count)?, sum })
    }

    /// Applies the change to a stored group row. Returns the new value, or `None` if the group is empty and
    /// its row must be deleted.
    ///
    /// # Errors
    ///
    /// `Corrupt` if the stored value is malformed, or if the result is impossible: a negative count, or a
    /// sum other than zero in a group without rows.
    pub fn apply(&self, stored: Option<&[u8]>) -> Result<Option<Bytes>> {
        let before = match stored {
            Some(stored) => GroupValue::decode(stored, self.sum.is_some())?,
            None => GroupValue { count: 0, sum: self.sum.map(|_| FixedDecimal::ZERO) },
        };
        let corrupt = |why: &str| {
            Error::corrupt(format!(
                "can't add {} rows to an index group of {} rows: {why}; rebuild the index",
                self.count, before.count
            ))
        };
        let count = before.count.checked_add_signed(self.count);
        let count = count.ok_or_else(|| corrupt("its count would be negative or exceed 2^64"))?;
        let sum = match (before.sum, self.sum) {
            (Some(before), Some(change)) => {
                Some(before.checked_add(change).ok_or_else(|| corrupt("its sum would not fit in 128 bits"))?)
            }
            _ => None,
        };
        match (count, sum) {
            (0, None | Some(FixedDecimal::ZERO)) => Ok(None),
            (0, Some(_)) => Err(corrupt("its sum would not be zero although it has no rows")),
            _ => Ok(Some(GroupValue { count, sum }.encode())),
        }
    }
}

/// Returns how an index changes when the value of the user key `key` changes from `before` to `after`. A
/// value of `None` means that the row does not exist. If the key does not start with the index's prefix,
/// nothing changes. If `before` can't be indexed, the index contains no rows for it, and nothing is deleted.
///
/// # Errors
///
/// A [`RowError`] if `after` can't be indexed and the index's policy is to halt.
pub fn delta(
    definition: &IndexDefinition,
    key: &[u8],
    before: Option<&[u8]>,
    after: Option<&[u8]>,
) -> Result<Delta, RowError> {
    let rows = |value: Option<&[u8]>| match value {
        Some(value) => extract::index_rows(definition, key, value),
        None => Ok(RowContribution::default()),
    };
    let mut delta = Delta::default();
    let after = match rows(after) {
        Ok(after) => after,
        Err(error) if definition.spec().on_error == RowErrorPolicy::Halt => return Err(error),
        Err(error) => {
            delta.rejected = Some(error);
            RowContribution::default()
        }
    };
    let before = rows(before);
    delta.rejected_before = before.is_err();
    let before = before.unwrap_or_default();
    if before.entry != after.entry {
        delta.overwrites_entry =
            matches!((&before.entry, &after.entry), (Some((old, _)), Some((new, _))) if old == new);
        let replaced = before.entry.filter(|_| !delta.overwrites_entry);
        delta.entries.extend(replaced.map(|(key, _)| (key, None)));
        delta.entries.extend(after.entry.map(|(key, value)| (key, Some(value))));
    }
    delta.groups = group_changes(before.group, after.group);
    Ok(delta)
}

/// Returns how the groups change when a row moves from the group `before` to the group `after`. If both are
/// the same group, returns one change with the difference of the sums, or none if the sums are equal.
fn group_changes(
    before: Option<(Bytes, Option<FixedDecimal>)>,
    after: Option<(Bytes, Option<FixedDecimal>)>,
) -> Vec<(Bytes, GroupChange)> {
    let joined = after.map(|(key, sum)| (key, GroupChange { count: 1, sum }));
    // The negation can't fail, because the number that a row adds to a sum is far below the limit of
    // `FixedDecimal`.
    let left = before
        .map(|(key, sum)| (key, GroupChange { count: -1, sum: sum.and_then(FixedDecimal::checked_neg) }));
    match (left, joined) {
        (Some((key, left)), Some((joined_key, joined))) if key == joined_key => {
            let change = left.plus(joined).filter(|change| !change.is_zero());
            change.map(|change| (key, change)).into_iter().collect()
        }
        (left, joined) => left.into_iter().chain(joined).collect(),
    }
}

/// The combined changes of an index for several user rows, with one change per entry and group.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct DeltaBatch {
    /// The changed entries by their internal keys. `None` deletes the entry.
    pub entries: BTreeMap<Bytes, Option<Bytes>>,
    /// The changes of group rows by their internal keys. Changes that cancel each other out are removed.
    pub groups: BTreeMap<Bytes, GroupChange>,
    /// The errors of the rows that can't be indexed.
    pub rejected: Vec<RowError>,
    /// The keys in `entries` that are not stored yet. If such an entry is deleted again, nothing has to be written.
    created: HashSet<Bytes>,
}

impl DeltaBatch {
    /// Adds the changes for a user row. Changes of the same row must be added in commit order.
    ///
    /// # Errors
    ///
    /// `Invalid` if the combined change of a group overflows, or the deltas belong to different indexes. In
    /// both cases, the batch remains unchanged.
    pub fn add(&mut self, delta: Delta) -> Result<()> {
        self.add_all(vec![delta])
    }

    /// Like [`add`](Self::add), for the deltas of a transaction: adds all or none of them.
    ///
    /// # Errors
    ///
    /// The same as for [`add`](Self::add).
    pub fn add_all(&mut self, deltas: Vec<Delta>) -> Result<()> {
        self.add_groups(deltas.iter().flat_map(|delta| &delta.groups))?;
        for delta in deltas {
            for (key, value) in delta.entries {
                self.add_entry(key, value, delta.overwrites_entry);
            }
            self.rejected.extend(delta.rejected);
        }
        Ok(())
    }

    fn add_groups<'d>(&mut self, changes: impl Iterator<Item = &'d (Bytes, GroupChange)>) -> Result<()> {
        let mut replaced = Vec::new();
        for (key, change) in changes {
            let Some(before) = self.add_group(key, *change) else {
                for (key, before) in replaced.into_iter().rev() {
                    self.restore_group(key, before);
                }
                return Err(Error::invalid(
                    "the combined changes of an index group overflow: write them in smaller batches",
                ));
            };
            replaced.push((key, before));
        }
        Ok(())
    }

    /// Returns the previous change of the group, which may be zero. Returns `None` if the sum overflows.
    fn add_group(&mut self, key: &Bytes, change: GroupChange) -> Option<GroupChange> {
        let total = self.groups.entry(key.clone());
        let total = total.or_insert(GroupChange { count: 0, sum: change.sum.map(|_| FixedDecimal::ZERO) });
        let before = *total;
        *total = before.plus(change)?;
        if total.is_zero() {
            self.groups.remove(key);
        }
        Some(before)
    }

    fn restore_group(&mut self, key: &Bytes, change: GroupChange) {
        match change.is_zero() {
            true => self.groups.remove(key),
            false => self.groups.insert(key.clone(), change),
        };
    }

    fn add_entry(&mut self, key: Bytes, value: Option<Bytes>, overwrites: bool) {
        match self.entries.entry(key) {
            Entry::Vacant(entry) => {
                if value.is_some() && !overwrites {
                    self.created.insert(entry.key().clone());
                }
                entry.insert(value);
            }
            Entry::Occupied(mut entry) => {
                if value.is_none() && self.created.remove(entry.key()) {
                    entry.remove();
                } else {
                    entry.insert(value);
                }
            }
        }
    }
}

/// Computes the whole index from all user rows, given as pairs of a user key and a value. Returns the index
/// rows by their internal keys. Updating an index with deltas must lead to the same index rows.
///
/// # Errors
///
/// `Invalid` if a row can't be indexed and the index's policy is to halt. `Corrupt` if a sum overflows.
pub fn from_scan<'r>(
    definition: &IndexDefinition,
    rows: impl IntoIterator<Item = (&'r [u8], &'r [u8])>,
) -> Result<BTreeMap<Bytes, Bytes>> {
    let mut index = BTreeMap::new();
    let mut groups: BTreeMap<Bytes, GroupValue> = BTreeMap::new();
    for (key, value) in rows {
        let found = match extract::index_rows(definition, key, value) {
            Ok(found) => found,
            Err(error) if definition.spec().on_error == RowErrorPolicy::Halt => return Err(error.into()),
            Err(_) => continue,
        };
        index.extend(found.entry);
        let Some((key, summand)) = found.group else { continue };
        let empty =
            GroupValue { count: 0, sum: has_sum(definition.spec().kind).then_some(FixedDecimal::ZERO) };
        let group = groups.entry(key).or_insert(empty);
        group.count += 1;
        if let (Some(sum), Some(summand)) = (&mut group.sum, summand) {
            *sum = sum.checked_add(summand).ok_or_else(|| {
                Error::corrupt(format!("a sum of index {} does not fit in 128 bits", definition.name()))
            })?;
        }
    }
    index.extend(groups.into_iter().map(|(key, group)| (key, group.encode())));
    Ok(index)
}
