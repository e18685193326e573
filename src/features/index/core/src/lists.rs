//! Indexes on a list, which have an entry for each distinct element. MongoDB calls them multikey indexes.
//!
//! ```text
//! post/7 = {"tags": ["b", "a"]}   ──>   "a", post/7 = ["b", "a"]
//!                                       "b", post/7 = ["b", "a"]
//! ```
//!
//! Each entry has the whole list. So any one of them decides `tags = "a" and tags != "c"`, and shows whether the scan
//! has already passed another entry of the row. A query therefore returns each row once, without state between pages.
//!
//! Copies of a long list would need quadratic space. Its entries refer to one *shared value* instead.

use std::collections::BTreeMap;

use bytes::Bytes;
use itertools::Itertools;

use super::{Datum, FilterCondition, FilterExpr, IndexDefinition, QueryPlan, SortOrder, layout};
use crate::tuning::MAX_SHARED_ENTRIES;
use kvorum_types::{Direction, Error, Result, key_after};

/// The maximum size of a value that each entry of a row has a copy of. A larger one becomes a shared value.
pub(super) const MAX_COPIED_BYTES: usize = 512;

/// Returns the fields of each index key of a row, in their comparable form. `fields` has the row's values for them.
/// The unsuitable elements of a list have no key.
pub(super) fn key_fields(
    definition: &IndexDefinition,
    mut fields: Vec<Datum>,
) -> impl Iterator<Item = Vec<Datum>> {
    for (datum, field) in fields.iter_mut().zip(definition.entry_columns()) {
        if field.ignores_case {
            *datum = field.comparable(datum).into_owned();
        }
    }

    // Without a list, the row has one key. Otherwise, it has one for each distinct element.
    let Some((list_column, _)) = definition.list_column() else {
        return itertools::Either::Left([fields].into_iter());
    };
    let list = std::mem::replace(&mut fields[list_column], Datum::Null);
    let elements = suitable_elements(&list).cloned().sorted_unstable().dedup();
    itertools::Either::Right(elements.map(move |element| {
        fields[list_column] = element;
        fields.clone()
    }))
}

fn suitable_elements(list: &Datum) -> impl Iterator<Item = &Datum> {
    let elements = list.elements().iter();
    elements.filter(|element| element.unsuitable_json().is_none())
}

/// Turns a filter of rows into a *key filter*: a filter of index keys that selects at least one entry of each matching
/// row. `list` is the name of the list field. `relaxed` replaces the conditions that its closure rejects with "true".
///
/// Different elements can meet the conditions in `tags = "a" and tags > "b"`, so only the most selective one is kept.
pub(super) fn key_filter(filter: &FilterExpr, list: &str) -> FilterExpr {
    match filter {
        FilterExpr::Condition(_) => {
            filter.relaxed(&|condition| condition.field != list || !condition.is_negated)
        }
        FilterExpr::Any(parts) => FilterExpr::any(parts.iter().map(|part| key_filter(part, list))),
        FilterExpr::All(parts) => {
            let parts = parts
                .iter()
                .map(|part| key_filter(part, list))
                .collect_vec();
            let most_selective = parts
                .iter()
                .position_min_by_key(|part| selected_elements(part, list));
            let relax = |(position, part): (usize, &FilterExpr)| {
                let is_most_selective = Some(position) == most_selective;
                part.relaxed(&|condition| condition.field != list || is_most_selective)
            };
            FilterExpr::all(parts.iter().enumerate().map(relax))
        }
    }
}

/// Estimates the number of different elements that a key filter allows. A range counts as more than any list of values.
fn selected_elements(filter: &FilterExpr, list: &str) -> u64 {
    let count = |part| selected_elements(part, list);
    match filter {
        FilterExpr::Condition(condition) if condition.field != list => u64::MAX,
        FilterExpr::Condition(condition) => match condition.listed_values() {
            Some(values) => values.len().max(1) as u64,
            None => u64::from(u32::MAX),
        },
        FilterExpr::All(parts) => parts.iter().map(count).min().unwrap_or(u64::MAX),
        FilterExpr::Any(parts) => parts.iter().map(count).fold(0, u64::saturating_add),
    }
}

impl QueryPlan {
    /// Whether this is the first entry of its row that the key filter selects, in the direction of the scan. A query returns
    /// the row only at that entry. `key` has the fields of the entry's key, and `stored` has those of its value, which
    /// include the whole list.
    ///
    /// For example, a forward scan for `tags > "a"` finds a row with `["c", "a", "b"]` at "b" and at "c". The result is
    /// true at "b". At "c" it is false, because the list shows that "b" is selected too, and comes earlier.
    pub(super) fn is_first_entry(&self, key: &[Datum], stored: &[Datum]) -> bool {
        let Some((list_column, field)) = self.definition.list_column() else {
            return true;
        };
        let list = layout::value_fields(&self.definition)
            .zip(stored)
            .find(|(stored_field, _)| stored_field.name == field.name);
        let (Some(current), Some((_, list))) = (key.get(list_column), list) else {
            return true;
        };

        // Whether the scan reads the entry for an element of the list, and whether it does so before the current one.
        let is_selected = |element: &Datum| {
            self.key_filter.matches(|condition: &FilterCondition| {
                if condition.field == field.name {
                    condition.matches(element)
                } else {
                    self.meets(condition, key, stored) == Some(true)
                }
            })
        };
        let ascends = (field.order == SortOrder::Asc) == (self.direction == Direction::Forward);
        let is_earlier = |element: &Datum| {
            if ascends {
                element < current
            } else {
                element > current
            }
        };

        let mut elements = suitable_elements(list).map(|element| field.comparable(element));
        is_selected(current)
            && !elements.any(|element| is_earlier(&element) && is_selected(&element))
    }
}

#[derive(Debug)]
struct ScannedRow {
    key: Bytes,
    value: Bytes,
    /// The key of the shared value that replaces `value`, if there is one.
    shared_key: Option<Bytes>,
}

/// A page of index rows, some of which may refer to shared values.
#[derive(Debug)]
pub struct ScannedRows {
    rows: Vec<ScannedRow>,
    /// The position at which the scan continues, or `None` if it has no more rows.
    pub rest: Option<Bytes>,
}

impl ScannedRows {
    /// Takes the first rows of a page, which ends early if it needs many shared values. Fails with `Corrupt`.
    pub fn new(
        plan: &QueryPlan,
        page: impl IntoIterator<Item = (Bytes, Bytes)>,
        rest: Option<Bytes>,
    ) -> Result<Self> {
        let mut rows = Vec::new();
        let mut shared_entries = 0;
        for (key, value) in page {
            if value != layout::SHARED {
                rows.push(ScannedRow {
                    key,
                    value,
                    shared_key: None,
                });
                continue;
            }
            if shared_entries == MAX_SHARED_ENTRIES {
                // The next page must begin with this row. A forward scan continues at an inclusive start, and a backward
                // scan at an exclusive end.
                let rest = if plan.direction == Direction::Forward {
                    key
                } else {
                    key_after(&key)
                };
                return Ok(Self {
                    rows,
                    rest: Some(rest),
                });
            }
            shared_entries += 1;
            let row = layout::read_key(&plan.definition, &plan.header, &key)?;
            // The user key follows the last field.
            let user_key = &key[row.ends[row.fields.len()]..];
            let shared_key = Some(layout::shared_key(&plan.definition, user_key));
            rows.push(ScannedRow {
                key,
                value,
                shared_key,
            });
        }
        Ok(Self { rows, rest })
    }

    /// Returns the sorted keys that [`resolve`](Self::resolve) needs.
    pub fn shared_keys(&self) -> Vec<Bytes> {
        self.rows
            .iter()
            .filter_map(|row| row.shared_key.clone())
            .sorted()
            .dedup()
            .collect()
    }

    /// Returns the rows with their shared values. Fails with `Corrupt` if one is missing.
    pub fn resolve(self, shared: &BTreeMap<Bytes, Bytes>) -> Result<Vec<(Bytes, Bytes)>> {
        let missing = || Error::corrupt("the list of an index entry is missing: rebuild the index");
        let resolve_row = |row: ScannedRow| match row.shared_key {
            Some(shared_key) => {
                let value = shared.get(&shared_key).ok_or_else(missing)?;
                Ok((row.key, value.clone()))
            }
            None => Ok((row.key, row.value)),
        };
        self.rows.into_iter().map(resolve_row).collect()
    }
}
