//! Computes how an index changes when user rows change.
//!
//! A user row's *contribution* is what the index stores for it: entries, a text document, or its share of a group's count
//! and sum. A [`Delta`] is the contribution before and after one change.
//!
//! If an indexed field is a list, the contribution can be `Several`, whose *parts* are the entries or groups for the
//! elements. Any other contribution has a single part: itself.
//!
//! A [`CombinedDeltas`] holds a *batch*: the changes that will be written together. It keeps only the first and the last
//! state of each user row, so the states in between are never written:
//!
//! ```text
//! dept/7:  FR -> IT,  IT -> DE,  DE -> ES       delete ("FR", dept/7), put ("ES", dept/7)
//! ```

use std::collections::{BTreeMap, HashMap};

use bytes::Bytes;
use foldhash::fast::RandomState;
use itertools::Itertools;
use serde::{Deserialize, Serialize};

use super::extract::{self, RowContribution};
use super::layout::GroupValue;
use super::text::TextChanges;
use super::{FixedDecimal, IndexDefinition, IndexKind, RowError, RowErrorPolicy};
use kvorum_types::{Change, Error, Result, Timestamp};

/// The change of an index that results from one changed user row.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Delta {
    pub(super) change: ContributionChange,
    /// The error if the row's new value can't be indexed completely.
    pub rejected: Option<RowError>,
    /// Whether the row's previous value could not be indexed. Always false if the batch already contains the row.
    pub rejected_before: bool,
}

impl Delta {
    /// Returns the approximate size of the keys and values to write.
    pub fn size_bytes(&self) -> usize {
        self.change.size_bytes()
    }
}

/// The commit timestamps of a row before and after a change, as reads report them. The default suits only indexes without
/// the field `commit-ts`.
#[derive(Clone, Copy, Debug, Default)]
pub struct RowTimestamps {
    /// Zero if the row didn't exist.
    pub before: Timestamp,
    /// For a restored row, its original timestamp.
    pub after: Timestamp,
}

impl RowTimestamps {
    /// Returns the timestamps of a row that is only indexed, and not changed.
    pub fn unchanged(commit_ts: Timestamp) -> Self {
        Self {
            before: commit_ts,
            after: commit_ts,
        }
    }

    /// Returns the timestamps of a change of the transaction at `commit_ts`.
    pub fn of(change: &Change, commit_ts: Timestamp) -> Self {
        Self {
            before: change.replaced.map(|old| old.commit_ts).unwrap_or_default(),
            after: change.original_ts.unwrap_or(commit_ts),
        }
    }
}

/// What the index stores for a user row before and after a change.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(super) struct ContributionChange {
    before: RowContribution,
    after: RowContribution,
}

impl ContributionChange {
    /// Returns an upper bound for the number of index rows to write.
    pub(super) fn max_writes(&self) -> usize {
        self.before.parts().len() + self.after.parts().len()
    }

    fn size_bytes(&self) -> usize {
        let size = |row: &RowContribution| match row {
            RowContribution::Nothing | RowContribution::Several(_) => 0,
            RowContribution::Entry { key, value } => key.len() + value.len(),
            RowContribution::Document(document) => document.size_bytes(),
            RowContribution::Group { key, .. } => key.len() + GroupValue::MAX_BYTES,
        };
        self.before
            .parts()
            .iter()
            .chain(self.after.parts())
            .map(size)
            .sum()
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
            None => GroupValue {
                count: 0,
                sum: self.sum.map(|_| FixedDecimal::ZERO),
            },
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
            (Some(before), Some(change)) => Some(
                before
                    .checked_add(change)
                    .ok_or_else(|| corrupt("its sum would not fit in 128 bits"))?,
            ),
            _ => None,
        };
        match (count, sum) {
            (0, None | Some(FixedDecimal::ZERO)) => Ok(None),
            (0, Some(_)) => Err(corrupt("its sum would not be zero although it has no rows")),
            _ => Ok(Some(GroupValue { count, sum }.encode())),
        }
    }
}

/// The combined changes of an index for several user rows.
#[derive(Clone, Debug, Default)]
pub struct CombinedDeltas {
    /// The changes by user key. Rows whose changes cancel each other out are removed.
    rows: HashMap<Box<[u8]>, ContributionChange, RandomState>,
    pub(super) user_key_bytes: usize,
    /// The approximate size of the keys and values to write.
    pub(super) size_bytes: usize,
    /// An upper bound for the number of index rows to write.
    pub(super) max_writes: usize,
    /// The number of changes to rows that the batch already contained.
    pub(super) repeats: usize,
}

impl CombinedDeltas {
    /// Returns how the index changes when the value of the user key `key` changes from `before` to `after`. A value
    /// of `None` means that the row does not exist. All earlier changes of the row must be stored or in this batch.
    ///
    /// # Errors
    ///
    /// A [`RowError`] if `after` can't be indexed and the index's policy is to halt.
    pub fn delta(
        &self,
        definition: &IndexDefinition,
        key: &[u8],
        before: Option<&[u8]>,
        after: Option<&[u8]>,
        timestamps: RowTimestamps,
    ) -> Result<Delta, RowError> {
        let contribution = |value: Option<&[u8]>, commit_ts| match value {
            Some(value) => extract::contribution(definition, key, value, commit_ts),
            None => (RowContribution::Nothing, None),
        };
        let mut delta = Delta::default();
        (delta.change.after, delta.rejected) = match contribution(after, timestamps.after) {
            (_, Some(error)) if definition.spec().on_error == RowErrorPolicy::Halt => {
                return Err(error);
            }
            extracted => extracted,
        };

        // If the batch already contains the row, `add` replaces the delta's `before` with the row's first state in the
        // batch. So there is no need to compute it.
        if self.rows.contains_key(key) {
            return Ok(delta);
        }
        let (before, error) = contribution(before, timestamps.before);
        delta.rejected_before = error.is_some();
        match before {
            // The change doesn't affect the index, so the delta is empty.
            before if before == delta.change.after => delta.change = ContributionChange::default(),
            // The value of an entry has copies of the covering fields, which can be large. Deleting or overwriting the
            // old entry needs only its key, so drop the value.
            RowContribution::Entry { key, .. } if !definition.spec().covering.is_empty() => {
                delta.change.before = RowContribution::Entry {
                    key,
                    value: Bytes::new(),
                };
            }
            before => delta.change.before = before,
        }
        Ok(delta)
    }

    pub(super) fn contains(&self, key: &[u8]) -> bool {
        self.rows.contains_key(key)
    }

    /// Adds the result of [`delta`](Self::delta) for the user key `key`.
    pub fn add(&mut self, key: &[u8], Delta { mut change, .. }: Delta) {
        // If the row has changed before in this batch, the new change starts where the earlier one started.
        let mut owned_key = None;
        if let Some((earlier_key, earlier)) = self.rows.remove_entry(key) {
            self.repeats += 1;
            self.user_key_bytes -= earlier_key.len();
            self.size_bytes -= earlier.size_bytes();
            self.max_writes -= earlier.max_writes();
            change.before = earlier.before;
            owned_key = Some(earlier_key);
        }
        if change.before != change.after {
            self.user_key_bytes += key.len();
            self.size_bytes += change.size_bytes();
            self.max_writes += change.max_writes();
            self.rows
                .insert(owned_key.unwrap_or_else(|| key.into()), change);
        }
    }

    /// Returns the number of user rows that change the index.
    pub(super) fn user_rows(&self) -> usize {
        self.rows.len()
    }

    /// Returns the changes of group rows by their internal keys, without those that cancel each other out.
    ///
    /// # Errors
    ///
    /// `Invalid` if the change of a sum overflows, which takes more than 10^10 rows.
    pub fn groups(&self) -> Result<BTreeMap<Bytes, GroupChange>> {
        // Each row leaves the groups of its old state, and joins those of its new state.
        let mut groups = GroupChanges::default();
        for row in self.rows.values() {
            count_in_groups(&mut groups, &row.before, -1)?;
            count_in_groups(&mut groups, &row.after, 1)?;
        }

        groups.retain(|_, change| !change.is_zero());
        Ok(groups
            .into_iter()
            .map(|(key, change)| (key.clone(), change))
            .collect())
    }

    /// Returns the changed documents of a `text` index, if there are any. `halvings` is how often the size limit for
    /// merged segments is halved, because earlier batches took too long.
    pub(super) fn text_changes<'b>(
        &'b self,
        definition: &'b IndexDefinition,
        halvings: u32,
    ) -> Option<TextChanges<'b>> {
        if definition.spec().kind != IndexKind::Text {
            return None;
        }
        let rows = self.rows.iter().sorted_unstable_by_key(|(key, _)| *key);
        let removed: Vec<_> = rows
            .clone()
            .filter_map(|(_, row)| row.before.document())
            .collect();
        let added: Vec<_> = rows.filter_map(|(_, row)| row.after.document()).collect();
        if removed.is_empty() && added.is_empty() {
            return None;
        }
        Some(TextChanges {
            definition,
            removed,
            added,
            halvings,
        })
    }

    /// Returns the changed entries and gaps in the order of their internal keys. `None` deletes the row. The entries of a
    /// `text` index are written with its segments instead.
    pub fn into_entries(self) -> Vec<(Bytes, Option<Bytes>)> {
        let mut entries = Vec::new();
        for ContributionChange { before, after } in self.rows.into_values() {
            if before.parts().len() > 1 || after.parts().len() > 1 {
                entries.extend(changed_entries(&before, &after));
                continue;
            }

            // The old entry needs no deletion if the new one overwrites it.
            let new_entry = after.into_entry();
            if let Some((old_key, _)) = before.into_entry()
                && new_entry
                    .as_ref()
                    .is_none_or(|(new_key, _)| *new_key != old_key)
            {
                entries.push((old_key, None));
            }
            if let Some((key, value)) = new_entry {
                entries.push((key, Some(value)));
            }
        }
        entries.sort_unstable_by(|a, b| a.0.cmp(&b.0));
        entries
    }
}

type GroupChanges<'r> = HashMap<&'r Bytes, GroupChange, RandomState>;

/// Adds a row to the changes of its groups if `sign` is 1, and subtracts it if `sign` is -1.
fn count_in_groups<'r>(
    groups: &mut GroupChanges<'r>,
    row: &'r RowContribution,
    sign: i64,
) -> Result<()> {
    let overflow = || Error::invalid("the combined changes of an index group overflow");
    for part in row.parts() {
        let RowContribution::Group { key, summand } = part else {
            continue;
        };
        let zero = GroupChange {
            count: 0,
            sum: summand.map(|_| FixedDecimal::ZERO),
        };
        let total = groups.entry(key).or_insert(zero);
        total.count += sign;
        if let Some(sum) = &mut total.sum
            && let Some(mut summand) = *summand
        {
            if sign < 0 {
                summand = summand.checked_neg().ok_or_else(overflow)?;
            }
            *sum = sum.checked_add(summand).ok_or_else(overflow)?;
        }
    }
    Ok(())
}

/// Returns the writes for a row with several parts, without the entries that stay the same.
fn changed_entries(
    before: &RowContribution,
    after: &RowContribution,
) -> Vec<(Bytes, Option<Bytes>)> {
    let entry = |part: &RowContribution| part.clone().into_entry();
    let mut removed: BTreeMap<_, _> = before.parts().iter().filter_map(entry).collect();
    let mut writes = Vec::new();
    for (key, value) in after.parts().iter().filter_map(entry) {
        let old_value = removed.remove(&key);
        if old_value.as_ref() != Some(&value) {
            writes.push((key, Some(value)));
        }
    }
    writes.extend(removed.into_keys().map(|key| (key, None)));
    writes
}

/// Computes the whole index from all user rows, each given as its user key, value and commit timestamp. Returns the index
/// rows by their internal keys. Updating an index with deltas must lead to the same index rows, after
/// [`normalise_dump`](crate::normalise_dump).
///
/// # Errors
///
/// `Invalid` if a row can't be indexed and the index's policy is to halt. `Corrupt` if a sum overflows.
pub fn from_scan<'r>(
    definition: &IndexDefinition,
    rows: impl IntoIterator<Item = (&'r [u8], &'r [u8], Timestamp)>,
) -> Result<BTreeMap<Bytes, Bytes>> {
    let mut index = BTreeMap::new();
    let mut groups: BTreeMap<Bytes, GroupValue> = BTreeMap::new();
    let overflow = || {
        Error::corrupt(format!(
            "a sum of index {} does not fit in 128 bits",
            definition.name()
        ))
    };
    for (user_key, value, commit_ts) in rows {
        let row = match extract::contribution(definition, user_key, value, commit_ts) {
            (_, Some(error)) if definition.spec().on_error == RowErrorPolicy::Halt => {
                return Err(error.into());
            }
            (row, _) => row,
        };
        for part in row.parts() {
            match part {
                RowContribution::Nothing | RowContribution::Several(_) => {}
                RowContribution::Entry { key, value } => {
                    index.insert(key.clone(), value.clone());
                }
                RowContribution::Document(document) => {
                    let (key, value) = document.normalised_entry(definition);
                    index.insert(key, value);
                }
                RowContribution::Group { key, summand } => {
                    let empty = GroupValue {
                        count: 0,
                        sum: summand.map(|_| FixedDecimal::ZERO),
                    };
                    let group = groups.entry(key.clone()).or_insert(empty);
                    group.count += 1;
                    if let (Some(sum), Some(summand)) = (&mut group.sum, *summand) {
                        *sum = sum.checked_add(summand).ok_or_else(overflow)?;
                    }
                }
            }
        }
    }
    index.extend(groups.into_iter().map(|(key, group)| (key, group.encode())));
    Ok(index)
}
