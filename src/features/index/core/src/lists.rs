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
use kvorum_types::{Direction, Error, Result, key_after};

/// A larger value is shared by the entries of its row.
pub(super) const MAX_COPIED_BYTES: usize = 512;
/// Limits the values of one [`ScannedRows`] to 1 MiB of shared values.
const MAX_SHARED_ENTRIES: usize = 16;

/// Returns the fields of each index key of a row, in their comparable form. `fields` are its entry columns.
pub(super) fn key_fields(
    definition: &IndexDefinition,
    mut fields: Vec<Datum>,
) -> impl Iterator<Item = Vec<Datum>> {
    for (datum, field) in fields
        .iter_mut()
        .zip(definition.entry_columns())
        .filter(|(_, field)| field.ignores_case)
    {
        *datum = field.comparable(datum).into_owned();
    }
    let Some((at, _)) = definition.list_column() else {
        return itertools::Either::Left([fields].into_iter());
    };
    let list = std::mem::replace(&mut fields[at], Datum::Null);
    let elements = list.elements().iter().cloned().sorted_unstable().dedup();
    itertools::Either::Right(elements.map(move |element| {
        fields[at] = element;
        fields.clone()
    }))
}

/// Turns a filter of rows into a filter of index keys that selects at least one entry of each matching row.
///
/// Different elements can meet the conditions in `tags = "a" and tags > "b"`, so only the most selective one is kept.
pub(super) fn key_filter(filter: &FilterExpr, list: &str) -> FilterExpr {
    match filter {
        FilterExpr::Condition(_) => filter.relaxed(&|one| one.field != list || !one.is_negated),
        FilterExpr::Any(parts) => FilterExpr::any(parts.iter().map(|part| key_filter(part, list))),
        FilterExpr::All(parts) => {
            let parts = parts
                .iter()
                .map(|part| key_filter(part, list))
                .collect_vec();
            let kept = parts
                .iter()
                .position_min_by_key(|part| selected_elements(part, list));
            let relax = |(at, part): (usize, &FilterExpr)| {
                part.relaxed(&|one| one.field != list || Some(at) == kept)
            };
            FilterExpr::all(parts.iter().enumerate().map(relax))
        }
    }
}

/// Estimates the number of different elements that a key filter allows. A range counts as more than any list of values.
fn selected_elements(filter: &FilterExpr, list: &str) -> u64 {
    let count = |part| selected_elements(part, list);
    match filter {
        FilterExpr::Condition(one) if one.field != list => u64::MAX,
        FilterExpr::Condition(one) => one
            .listed_values()
            .map_or(u32::MAX.into(), |values| values.len().max(1) as u64),
        FilterExpr::All(parts) => parts.iter().map(count).min().unwrap_or(u64::MAX),
        FilterExpr::Any(parts) => parts.iter().map(count).fold(0, u64::saturating_add),
    }
}

impl QueryPlan {
    /// Whether this is the first entry of its row that the key filter selects, in the direction of the scan.
    pub(super) fn is_first_entry(&self, key: &[Datum], stored: &[Datum]) -> bool {
        let Some((at, field)) = self.definition.list_column() else {
            return true;
        };
        let list = layout::value_fields(&self.definition)
            .zip(stored)
            .find(|(one, _)| one.name == field.name);
        let (Some(current), Some((_, list))) = (key.get(at), list) else {
            return true;
        };
        let is_selected = |element: &Datum| {
            self.key_filter.matches(|one: &FilterCondition| {
                if one.field == field.name {
                    one.matches(element)
                } else {
                    self.meets(one, key, stored)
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
        let mut elements = list
            .elements()
            .iter()
            .map(|element| field.comparable(element));
        is_selected(current)
            && !elements.any(|element| is_earlier(&element) && is_selected(&element))
    }
}

/// A page of index rows, some of which may refer to shared values.
#[derive(Debug)]
pub struct ScannedRows {
    /// The key and the value of each row, and the key of its shared value if it has one.
    rows: Vec<(Bytes, Bytes, Option<Bytes>)>,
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
                rows.push((key, value, None));
                continue;
            }
            if shared_entries == MAX_SHARED_ENTRIES {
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
            let shared = layout::shared_key(&plan.definition, &key[row.ends[row.fields.len()]..]);
            rows.push((key, value, Some(shared)));
        }
        Ok(Self { rows, rest })
    }

    /// Returns the sorted keys that [`resolve`](Self::resolve) needs.
    pub fn shared_keys(&self) -> Vec<Bytes> {
        self.rows
            .iter()
            .filter_map(|row| row.2.clone())
            .sorted()
            .dedup()
            .collect()
    }

    /// Returns the rows with their shared values. Fails with `Corrupt` if one is missing.
    pub fn resolve(self, shared: &BTreeMap<Bytes, Bytes>) -> Result<Vec<(Bytes, Bytes)>> {
        let missing = || Error::corrupt("the list of an index entry is missing: rebuild the index");
        let read = |key: Bytes| shared.get(&key).cloned().ok_or_else(missing);
        self.rows
            .into_iter()
            .map(|(key, value, shared_key)| Ok((key, shared_key.map_or(Ok(value), read)?)))
            .collect()
    }
}
