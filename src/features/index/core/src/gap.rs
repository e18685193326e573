//! Gaps: what an index knows about the user rows that it can't index completely.
//!
//! Each row with a dead letter has one *gap*. It contains the row's fields, with the unsuitable ones marked, so a query
//! can decide whether the row could change its answer. The key begins like that of the missing entry, as far as this is
//! certain. A query therefore reads only the gaps in the ranges that it has scanned.
//!
//! ```text
//! index on who, day:number              kind of row      key
//! {"who": "ada", "day": "7"}            INDEX_GAP + 2    "ada" 7 order/1
//! {"who": "ada", "day": "monday"}       INDEX_GAP + 1    "ada" order/2
//! {"who": ["ada", "bob"], "day": 7}     INDEX_GAP        order/3
//! ```
//!
//! The number of fields in the key is the gap's *level*. A row is *listed* if the index contains a part of it, such as the
//! suitable elements of its list.

use std::collections::{BTreeSet, VecDeque};

use bytes::Bytes;
use itertools::Itertools;

use super::extract::RowContribution;
use super::page_token::PageToken;
use super::text::GapWords;
use super::{Datum, Field, IndexDefinition, QueryPlan, layout, ranges, unsuitable};
use crate::tuning::{INITIAL_GAP_ROWS, MAX_EXAMINED_GAP_BYTES};
use kvorum_definitions::index::keys::{INDEX_GAP, index_prefix, index_version_range};
use kvorum_definitions::index::limits::{
    MAX_INDEX_COVERING_BYTES, MAX_INDEX_KEY_BYTES, MAX_QUERY_DEAD_LETTERS,
};
use kvorum_definitions::index::{IndexVersionId, SortOrder};
use kvorum_types::codec::keyspace::DERIVED_HEADER_BYTES;
use kvorum_types::{Direction, Error, KeyRange, Result, limits, prefix_end};

/// Returns the key range of all gaps of an index version.
pub fn gap_range((id, version): IndexVersionId) -> KeyRange {
    let start = index_prefix(id, version, INDEX_GAP).freeze();
    KeyRange::new(start, index_version_range(id, version).end)
}

/// Returns the fields that a gap contains: all that a query can use.
pub(super) fn gap_fields(definition: &IndexDefinition) -> impl Iterator<Item = &Field> {
    definition
        .entry_columns()
        .chain(&definition.spec().covering)
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Gap {
    /// Why the row can't be indexed.
    pub reason: String,
    pub is_listed: bool,
    /// The values of the [`gap_fields`].
    pub fields: Vec<Datum>,
    /// Empty unless the index has the kind `text`.
    pub words: GapWords,
}

impl Gap {
    /// Returns the index row that stores the gap.
    pub(super) fn into_row(
        mut self,
        definition: &IndexDefinition,
        user_key: &[u8],
    ) -> RowContribution {
        self.shrink();
        let mut leading: Vec<Datum> = definition
            .entry_columns()
            .zip(&self.fields)
            .map_while(|(field, datum)| self.position(field, datum))
            .collect();
        let key = loop {
            let kind = INDEX_GAP + leading.len() as u8;
            let key = layout::encode_key(definition, kind, &leading, user_key);
            if key.len() <= MAX_INDEX_KEY_BYTES || leading.pop().is_none() {
                break key;
            }
        };

        let mut data = vec![
            Datum::String(self.reason),
            Datum::Bool(self.is_listed),
            Datum::String(self.words.listed),
            self.words.missing.map_or(Datum::UNKNOWN, Datum::String),
        ];
        data.extend(self.fields);
        let value = layout::entry_value(&data);
        RowContribution::Entry { key, value }
    }

    fn decode(definition: &IndexDefinition, value: &[u8]) -> Option<Self> {
        let mut data = layout::read_data(value)?.into_iter();
        let (Datum::String(reason), Datum::Bool(is_listed), Datum::String(listed), missing) =
            data.next_tuple()?
        else {
            return None;
        };
        let missing = match missing {
            Datum::String(words) => Some(words),
            _ => None,
        };
        let fields = data.collect_vec();
        (fields.len() == gap_fields(definition).count()).then_some(Self {
            reason,
            is_listed,
            fields,
            words: GapWords { listed, missing },
        })
    }

    /// Limits the size of the fields. The content of an object doesn't matter to any filter.
    fn shrink(&mut self) {
        for datum in &mut self.fields {
            let elements = match datum {
                Datum::List(elements) => &mut elements[..],
                single => std::slice::from_mut(single),
            };
            for element in elements {
                if element.unsuitable_json().is_some_and(unsuitable::is_object) {
                    *element = unsuitable::any_object();
                }
            }
        }
        layout::drop_largest(&mut self.fields, MAX_INDEX_COVERING_BYTES);
    }

    /// Returns the elements of a key field for which the index has no entry or group.
    fn missing_elements<'d>(
        &self,
        field: &Field,
        datum: &'d Datum,
    ) -> impl Iterator<Item = &'d Datum> + use<'d> {
        let has_entries = self.is_listed && field.is_list();
        let elements = datum.elements().iter();
        elements.filter(move |element| !has_entries || element.unsuitable_json().is_some())
    }

    /// Returns the value that the missing entries would have in a key field, or `None` if there are several.
    fn position(&self, field: &Field, datum: &Datum) -> Option<Datum> {
        let mut positions = BTreeSet::new();
        for element in self.missing_elements(field, datum) {
            let readings = match element.unsuitable_json() {
                Some(json) => unsuitable::readings(field, json)?,
                None => vec![field.comparable(element).into_owned()],
            };
            if readings.is_empty() {
                positions.insert(unsuitable::any_object());
            }
            positions.extend(readings);
        }
        positions.into_iter().exactly_one().ok()
    }

    /// Whether the answer to a query could be different if the index contained the whole row.
    fn may_change(&self, plan: &QueryPlan) -> bool {
        let matches = |element| self.matches(plan, element);
        if let Some(search) = &plan.search {
            return matches(None) != Some(false) && search.may_differ(&self.words, self.is_listed);
        }

        // In groups, each element of a list counts on its own.
        if plan.grouping.is_some()
            && let Some((column, list)) = plan.definition.list_column()
        {
            return self
                .missing_elements(list, &self.fields[column])
                .any(|element| matches(Some((column, element))) != Some(false));
        }

        // A listed row that certainly matches is among the results.
        matches(None).is_none_or(|is_match| is_match && !self.is_listed)
    }

    /// Returns whether the row matches the filter, or `None` if that is in doubt. `element` replaces the list in its column.
    fn matches(&self, plan: &QueryPlan, element: Option<(usize, &Datum)>) -> Option<bool> {
        let result = plan.filter.try_matches(&|condition| {
            let (column, field) = gap_fields(&plan.definition)
                .find_position(|field| field.name == condition.field)
                .ok_or(())?;
            let datum = match element {
                Some((list_column, element)) if list_column == column => element,
                _ => &self.fields[column],
            };
            unsuitable::meets(field, condition, &field.comparable(datum)).ok_or(())
        });
        result.ok()
    }
}

/// Checks that no gap affects one page of a query. Read each [`next_scan`](Self::next_scan) at the timestamp of the page, and
/// [`push`](Self::push_page) its rows.
#[derive(Debug)]
pub struct GapReader<'p> {
    plan: &'p QueryPlan,
    /// The sorted ranges of gaps that have not been read yet.
    ranges: VecDeque<KeyRange>,
    examined_rows: usize,
    examined_bytes: usize,
}

impl<'p> GapReader<'p> {
    /// Starts the check of the page that `plan` has produced. `next_token` is the token that the page has returned.
    ///
    /// # Errors
    ///
    /// `Invalid` if the token belongs to another query.
    pub fn start(plan: &'p QueryPlan, next_token: Option<&[u8]>) -> Result<Self> {
        let definition = &plan.definition;
        let next = next_token
            .map(|token| PageToken::decode(token, definition, plan.digest))
            .transpose()?;
        let mut bounds = [
            plan.resumed_at.as_ref(),
            next.as_ref().map(|next| &next.bound),
        ];
        if plan.direction == Direction::Reverse {
            bounds.reverse();
        }
        let [start, end] = bounds.map(|bound| bound?.strip_prefix(&plan.header[..]));

        let key = definition.entry_columns().collect_vec();
        let mut all = VecDeque::new();
        for level in 0..=key.len() {
            let key = &key[..level];
            let header = layout::encode_key(definition, INDEX_GAP + level as u8, &[], b"");
            let covered = covered_range(key, &header, start, end);
            let selected = ranges::ranges(key, &header, &plan.key_filter)?.ranges;
            all.extend(
                selected
                    .iter()
                    .filter_map(|range| range.intersect(&covered)),
            );
        }
        Ok(Self {
            plan,
            ranges: all,
            examined_rows: 0,
            examined_bytes: 0,
        })
    }

    /// Returns the keys to scan forward and the number of rows to read, or `None` if the check is complete. The scan spans
    /// all remaining ranges, so one read is enough for an index with few gaps.
    pub fn next_scan(&self) -> Option<(KeyRange, usize)> {
        let (first, last) = (self.ranges.front()?, self.ranges.back()?);
        let rows = (4 * self.examined_rows).clamp(INITIAL_GAP_ROWS, limits::MAX_PAGE_ROWS);
        Some((KeyRange::new(first.start.clone(), last.end.clone()), rows))
    }

    /// Examines the rows of a scan. `rest` is the key at which the scan continues, or `None` if it has no more rows.
    ///
    /// # Errors
    ///
    /// `Invalid` if a user row could change the page, or if there are too many gaps. `Corrupt` for a malformed gap.
    pub fn push_page(
        &mut self,
        rows: impl IntoIterator<Item = (Bytes, Bytes)>,
        rest: Option<Bytes>,
    ) -> Result<()> {
        for (key, value) in rows {
            self.skip_to(&key);
            if self
                .ranges
                .front()
                .is_some_and(|range| range.contains(&key))
            {
                self.examine(&key, &value)?;
            }
        }
        match rest {
            Some(rest) => self.skip_to(&rest),
            None => self.ranges.clear(),
        }
        Ok(())
    }

    fn skip_to(&mut self, key: &Bytes) {
        let remaining = KeyRange::new(key.clone(), None);
        while let Some(range) = self.ranges.pop_front() {
            if let Some(rest) = range.intersect(&remaining) {
                self.ranges.push_front(rest);
                return;
            }
        }
    }

    fn examine(&mut self, key: &[u8], value: &[u8]) -> Result<()> {
        let definition = &self.plan.definition;
        let name = definition.name();
        let (Some(user_key), Some(gap)) =
            (user_key(definition, key), Gap::decode(definition, value))
        else {
            return Err(Error::corrupt(format!(
                "index {name} has a malformed record of a row that it can't index: rebuild the index"
            )));
        };
        if gap.may_change(self.plan) {
            return Err(incomplete(definition, user_key, &gap.reason));
        }

        self.examined_rows += 1;
        self.examined_bytes += value.len();
        if self.examined_rows > MAX_QUERY_DEAD_LETTERS
            || self.examined_bytes > MAX_EXAMINED_GAP_BYTES
        {
            return Err(Error::invalid(format!(
                "this query must examine more than {MAX_QUERY_DEAD_LETTERS} rows or {MAX_EXAMINED_GAP_BYTES} bytes that index \
                 {name} can't index, such as {}. Correct the rows that `kvorum index dead-letters {name}` lists, or \
                 {ALLOW_INCOMPLETE}",
                kvorum_types::quoted_key(user_key)
            )));
        }
        Ok(())
    }
}

/// The end of the advice in the errors of queries that could be incomplete.
pub const ALLOW_INCOMPLETE: &str = "accept incomplete results with `--allow-incomplete` (`allow_incomplete` in the libraries and in gRPC)";

/// Returns the error for a query whose answer a row could change.
pub(super) fn incomplete(definition: &IndexDefinition, user_key: &[u8], reason: &str) -> Error {
    Error::invalid(format!(
        "index {} can't answer this query, because the row {} could change the result: {reason}. Correct or delete the \
         row, or {ALLOW_INCOMPLETE}",
        definition.name(),
        kvorum_types::quoted_key(user_key)
    ))
}

fn user_key<'k>(definition: &IndexDefinition, gap_key: &'k [u8]) -> Option<&'k [u8]> {
    let (header, rest) = gap_key.split_at_checked(DERIVED_HEADER_BYTES)?;
    let level = header.last()?.checked_sub(INDEX_GAP)?;
    let orders = definition.entry_columns().map(|field| field.order);
    Some(&rest[leading_bytes(orders.take(level.into()), rest)?..])
}

/// Returns the size of the first fields in `encoded`, or `None` if it doesn't contain all of them.
fn leading_bytes(orders: impl Iterator<Item = SortOrder>, encoded: &[u8]) -> Option<usize> {
    let mut rest = encoded;
    for order in orders {
        Datum::take(order, &mut rest)?;
    }
    Some(encoded.len() - rest.len())
}

/// Returns the gaps of one level whose missing entries could lie between two keys of the index. These lack their header,
/// and `None` is no bound. `key` has the fields of the level.
fn covered_range(
    key: &[&Field],
    header: &[u8],
    start: Option<&[u8]>,
    end: Option<&[u8]>,
) -> KeyRange {
    let leading = |bound: &[u8]| leading_bytes(key.iter().map(|field| field.order), bound);
    let start = start.unwrap_or_default();
    let start = &start[..leading(start).unwrap_or(start.len())];
    let end = match end.map(|end| (end, leading(end))) {
        None => prefix_end(header),
        // The bound lies among the entries with these fields.
        Some((end, Some(bytes))) if bytes < end.len() => {
            prefix_end(&[header, &end[..bytes]].concat())
        }
        Some((end, _)) => Some([header, end].concat().into()),
    };
    KeyRange::new([header, start].concat(), end)
}
