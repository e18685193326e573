//! Query planning: which key ranges to read in which direction, and how to turn the index rows into results.
//!
//! ```text
//! index        on country, score, covering name
//! query        country = "FR" and name != "Ada", ordered by score desc
//!
//! ranges       the keys that begin with "FR"
//! direction    reverse; the order can leave out country, because it is fixed
//! filter       name != "Ada" is checked on each index row
//! ```
//!
//! A key field is *fixed* if the filter restricts it to a single value. A *column* is the position of a field, counting
//! first the key fields and then the covering fields.
//!
//! An index row stores its *key fields* in its key, which determines the order, and its *covering fields* in its value. It
//! is either an *entry*, which stands for one user row, or holds the count or sum of many. A query returns either user
//! rows, or *groups* that combine the index rows with the same leading key fields. A *partial* index has a filter of its
//! own, and contains only the user rows that match it.

use std::borrow::Cow;
use std::collections::VecDeque;

use bytes::Bytes;
use itertools::Itertools;

use super::columns::{Columns, describe_fields};
use super::coverage;
use super::gap::incomplete;
use super::items::{EntryItem, named_fields};
use super::layout;
use super::lists;
use super::page_token::{PageToken, query_digest};
use super::position::PositionOrigin;
use super::query::{OrderBy, check_page_limit};
use super::ranges::{self, required_conditions};
use super::row::UserRow;
use super::text::SearchPlan;
use super::unsuitable;
use super::{
    Aggregate, Datum, Field, FilterCondition, FilterExpr, IndexDefinition, IndexKind, Query,
};
use kvorum_types::{Direction, Error, KeyRange, Result, Timestamp, prefix_end};

/// A plan for serving a query from an index. [`plan`] creates it, and an [`IndexReader`](super::IndexReader)
/// executes it.
#[derive(Clone, Debug)]
pub struct QueryPlan {
    pub(super) definition: IndexDefinition,
    /// The prefix of the keys to read: see [`layout::header`].
    pub(super) header: Bytes,
    /// The ranges that have not been read yet, in the order in which to read them.
    pub(super) ranges: VecDeque<KeyRange>,
    pub(super) direction: Direction,
    /// The [resolved](FilterExpr::resolve) filter.
    pub(super) filter: FilterExpr,
    /// The filter that `ranges` are computed from: see [`lists::key_filter`].
    pub(super) key_filter: FilterExpr,
    /// The parts of the filter that all rows in `ranges` meet.
    pub(super) served: Vec<FilterExpr>,
    /// The values of the leading key fields that are the same in all of `ranges`.
    pub(super) fixed_values: Vec<Datum>,
    pub(super) grouping: Option<Grouping>,
    /// If set, a [`SearchReader`](super::SearchReader) executes the plan.
    pub(super) search: Option<SearchPlan>,
    pub(super) limit: usize,
    /// Identifies the query in page tokens.
    pub(super) digest: u64,
    /// The timestamp at which all pages are read, and the index's watermark at that timestamp. `None` for the
    /// first page, which determines them.
    pub(super) snapshot: Option<(Timestamp, Timestamp)>,
    /// The bound in the page token. `None` for the first page, and for a search.
    pub(super) resumed_at: Option<Bytes>,
    /// The [position](super::position) after which the first page begins.
    pub(super) after: Option<Bytes>,
    pub(super) position_origin: Option<PositionOrigin>,
    pub(super) with_rows: bool,
    /// Whether rows with unsuitable values may be missing from the results, or lack these values.
    allows_incomplete: bool,
}

/// How index rows are combined into groups.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Grouping {
    /// The number of leading key fields that identify a group.
    pub fields: usize,
    /// The positions of the fields that are returned for each group.
    pub shown: Vec<usize>,
    pub aggregates: Vec<Aggregate>,
    /// Whether to return only groups of several rows, and none with a null field.
    pub duplicates: bool,
    /// Whether the reader skips entries that can't change the result. This is possible if the query asks only
    /// for the minimum or only for the maximum, and the reader finds this value first. Of all entries with
    /// the same values in the indexed fields (`ParsedIndexSpec::on`), the reader then uses only the first match.
    pub skips: bool,
}

/// Plans a query. If the query has a page token, the plan continues after the page that returned the token.
///
/// # Errors
///
/// `Invalid` if the index lacks a field or an aggregate, or can't return the rows in the order or groups of
/// the query. Also `Invalid` if the page token is malformed, or belongs to another query, index or version.
pub fn plan(definition: &IndexDefinition, query: &Query) -> Result<QueryPlan> {
    check_page_limit(query.limit)?;
    let search = SearchPlan::of(definition, query)?;
    let aggregates = aggregates(definition, query)?;
    let header = layout::header(definition);
    let columns = Columns::of(definition);
    let filter = resolve_filter(definition, &columns, &query.filter)?;

    // Only conditions on key fields can narrow the ranges. `relaxed` replaces the others with "true".
    let on_keys = filter.relaxed(&|one| columns.key.iter().any(|field| field.name == one.field));
    let key_filter = match definition.list_column() {
        Some((_, list)) if aggregates.is_none() => lists::key_filter(&on_keys, &list.name),
        _ => on_keys,
    };
    let range_plan = ranges::ranges(&columns.key, &header, &key_filter)?;

    let mut grouping = match aggregates {
        Some(aggregates) => Some(plan_groups(
            definition,
            query,
            &range_plan.fixed,
            aggregates,
        )?),
        None => None,
    };

    // Groups can be ordered only by the fields that identify them.
    let ordered = match &grouping {
        Some(grouping) => &columns.key[..grouping.fields],
        None => &columns.key[..],
    };
    let required = required_direction(&columns, ordered, &range_plan.fixed, query)?;
    let direction = required.unwrap_or(preferred_direction(grouping.as_ref()));
    if let Some(grouping) = &mut grouping {
        grouping.skips = grouping.aggregates == [first_found(direction)];
    }

    let fixed_values = ranges::fixed_values(definition, &key_filter, &range_plan.ranges);
    let mut plan = QueryPlan {
        definition: definition.clone(),
        header,
        ranges: range_plan.ranges.into(),
        direction,
        served: range_plan.served,
        fixed_values,
        filter,
        key_filter,
        grouping,
        search,
        limit: query.limit,
        digest: query_digest(query),
        snapshot: None,
        resumed_at: None,
        after: query.after.clone(),
        position_origin: None,
        with_rows: query.with_rows,
        allows_incomplete: false,
    };
    if direction == Direction::Reverse {
        plan.ranges.make_contiguous().reverse();
    }
    if let Some(position) = &query.after {
        plan.continue_after(position)?;
    }
    if let Some(token) = &query.page_token {
        plan.resume(PageToken::decode(token, definition, plan.digest)?);
    }
    Ok(plan)
}

impl QueryPlan {
    /// Returns the direction in which to read each range.
    pub fn direction(&self) -> Direction {
        self.direction
    }

    /// Returns the timestamp at which all pages of the query are read, and the index's watermark at that
    /// timestamp. `None` for the first page, which determines both.
    pub fn snapshot(&self) -> Option<(Timestamp, Timestamp)> {
        self.snapshot
    }

    /// Accepts results that rows with unsuitable values could change. Such a value then passes no test of the filter.
    pub fn allow_incomplete(&mut self) {
        self.allows_incomplete = true;
    }

    /// Sets the covering fields of a result that [lacks some](EntryItem::lacks_covering). `value` is its user row at the
    /// watermark.
    ///
    /// # Errors
    ///
    /// `Invalid` if a field can't be read, unless the plan [allows that](Self::allow_incomplete). The field is then null.
    pub fn complete(&self, entry: &mut EntryItem, value: &[u8]) -> Result<()> {
        let Some(row) = UserRow::new(&self.definition, &entry.key, value) else {
            return Ok(());
        };
        let fields = &self.definition.spec().covering;
        let data = fields.iter().map(|field| row.stored(field)).collect_vec();
        if !self.allows_incomplete
            && let Some(position) = data.iter().position(Datum::has_unknown_part)
        {
            row.suitable(&fields[position])
                .map_err(|error| incomplete(&self.definition, &entry.key, &error.reason()))?;
        }
        entry.covering = named_fields(fields, &data);
        entry.lacks_covering = false;
        Ok(())
    }

    /// Whether an index row matches the filter. `stored` contains its [`value_fields`](layout::value_fields).
    ///
    /// # Errors
    ///
    /// `Invalid` if an unsuitable value in the row `user_key` leaves this in doubt.
    pub(super) fn matches(&self, user_key: &[u8], key: &[Datum], stored: &[Datum]) -> Result<bool> {
        let result =
            self.filter
                .try_matches(&|condition| match self.meets(condition, key, stored) {
                    Some(is_met) => Ok(is_met),
                    None if self.allows_incomplete => Ok(condition.is_negated),
                    None => Err(condition.field.clone()),
                });
        result.map_err(|field| {
            let reason = format!(
                "the filter tests the field {field}, whose value has another type than the index expects, or is too large"
            );
            incomplete(&self.definition, user_key, &reason)
        })
    }

    /// Like `matches`, but for one condition. Returns `None` if it is in doubt.
    pub(super) fn meets(
        &self,
        condition: &FilterCondition,
        key: &[Datum],
        stored: &[Datum],
    ) -> Option<bool> {
        match self.comparable(&condition.field, key, stored) {
            Some((field, datum)) => unsuitable::meets(field, condition, &datum),
            None => Some(false),
        }
    }

    /// Returns the field `name`, and its value in the form in which filters compare it. `key` and `stored` are the fields in
    /// the key and in the value of an index row.
    ///
    /// A key field is normally taken from `key`. The exception is a list, such as the tags `["a", "b"]`. The index has one
    /// row for each element, whose key contains only this element. A query for groups tests just that element. But a query
    /// for user rows must test the whole list, which is in `stored`.
    fn comparable<'d>(
        &'d self,
        name: &str,
        key: &'d [Datum],
        stored: &'d [Datum],
    ) -> Option<(&'d Field, Cow<'d, Datum>)> {
        let mut key_fields = self.definition.entry_columns().zip(key);
        if let Some((field, datum)) = key_fields.find(|(field, _)| field.name == name)
            && (self.grouping.is_some() || !field.is_list())
        {
            return Some((field, Cow::Borrowed(datum)));
        }
        let (field, datum) = layout::value_fields(&self.definition)
            .zip(stored)
            .find(|(field, _)| field.name == name)?;
        Some((field, field.comparable(datum)))
    }

    /// Restricts the plan to the keys after the page that returned `token`.
    fn resume(&mut self, token: PageToken) {
        if let Some(search) = &mut self.search {
            search.resume_at = token.bound.clone();
        } else {
            self.resumed_at = Some(token.bound.clone());
        }
        self.skip_to(token.bound);
        self.snapshot = Some((token.read_ts, token.watermark));
    }

    /// Continues at the key `bound`, or in a reverse scan directly before this key.
    pub(super) fn skip_to(&mut self, bound: Bytes) {
        let remaining = match self.direction {
            Direction::Forward => KeyRange::new(bound, None),
            Direction::Reverse => KeyRange::new("", Some(bound)),
        };
        while let Some(range) = self.ranges.pop_front() {
            if let Some(rest) = range.intersect(&remaining) {
                self.ranges.push_front(rest);
                return;
            }
        }
    }

    /// Returns the bound at which a scan continues after all index rows with this prefix.
    pub(super) fn bound_after(&self, prefix: Bytes) -> Bytes {
        match self.direction {
            Direction::Forward => prefix_end(&prefix).unwrap_or_default(),
            Direction::Reverse => prefix,
        }
    }
}

/// Resolves the filter of a query. It may repeat conditions of a partial index, even on fields that are not stored. It
/// must not ask for rows that the index leaves out.
fn resolve_filter(
    definition: &IndexDefinition,
    columns: &Columns<'_>,
    filter: &FilterExpr,
) -> Result<FilterExpr> {
    filter.check_size()?;
    let partial = definition.partial();
    let find = |name: &str| match columns.find(name) {
        Ok((_, stored)) => Ok(stored),
        Err(error) => partial.field(name).ok_or(error),
    };
    let filter = filter
        .resolve(definition.name(), &find)?
        .join_list_ranges(&find)?;

    // The reader can't check fields that are not stored, but every row of the index meets the index's own conditions.
    let mut checked = Vec::new();
    for part in filter.conjuncts() {
        let missing_field_error = part
            .conditions()
            .iter()
            .find_map(|one| columns.find(&one.field).err());
        match missing_field_error {
            None => checked.push(part.clone()),
            Some(_) if partial.filter.conjuncts().contains(part) => {}
            Some(error) => return Err(error),
        }
    }

    coverage::check(definition, &filter, &find)?;
    Ok(FilterExpr::all(checked))
}

/// Returns the direction in which fewer rows must be read, for a query whose order allows both.
fn preferred_direction(grouping: Option<&Grouping>) -> Direction {
    let Some(grouping) = grouping else {
        return Direction::default();
    };
    match grouping.aggregates.as_slice() {
        // Reading in reverse finds the largest measure of a group first.
        [Aggregate::Max] => Direction::Reverse,
        _ => Direction::Forward,
    }
}

/// Returns the aggregate that the first entry of a group determines, if the index is read in this direction.
fn first_found(direction: Direction) -> Aggregate {
    match direction {
        Direction::Forward => Aggregate::Min,
        Direction::Reverse => Aggregate::Max,
    }
}

/// Returns the aggregates of each group, or `None` if the query returns single rows. Returns an error if the
/// index does not support this.
fn aggregates(definition: &IndexDefinition, query: &Query) -> Result<Option<Vec<Aggregate>>> {
    use Aggregate::{Count, Max, Min, Sum};
    let name = definition.name();
    let kind = definition.spec().kind;
    let invalid = |problem: &str| {
        Err(Error::invalid(format!(
            "index {name} is a {} index{problem}",
            kind.name()
        )))
    };
    let wants_groups = query.group_by.is_some() || !query.aggregates.is_empty();
    if query.duplicates {
        if wants_groups || !matches!(kind, IndexKind::Value | IndexKind::Unique) {
            return invalid(
                ": `duplicates` needs a value index, and can't be combined with groups or aggregates",
            );
        }
        return Ok(Some(vec![Count]));
    }
    let (default, allowed) = match kind {
        IndexKind::Value | IndexKind::Text => (vec![], vec![]),
        IndexKind::Unique | IndexKind::Count => (vec![Count], vec![Count]),
        IndexKind::Sum => (vec![Count, Sum], vec![Count, Sum]),
        IndexKind::Min => (vec![Min], vec![Min, Max]),
        IndexKind::Max => (vec![Max], vec![Min, Max]),
    };
    if let Some(other) = query
        .aggregates
        .iter()
        .find(|aggregate| !allowed.contains(aggregate))
    {
        return invalid(&format!(
            " and has no {0}: create a {0} index",
            other.name()
        ));
    }
    if wants_groups && allowed.is_empty() {
        return invalid(" and has no groups: create a count, sum, min or max index");
    }
    if kind.has_entries() && !wants_groups {
        return Ok(None);
    }
    Ok(Some(if query.aggregates.is_empty() {
        default
    } else {
        query.aggregates.clone()
    }))
}

/// Plans the groups. An index can only group rows by its leading fields. The query may leave out those that are `fixed`.
fn plan_groups(
    definition: &IndexDefinition,
    query: &Query,
    fixed: &[bool],
    mut aggregates: Vec<Aggregate>,
) -> Result<Grouping> {
    let on: Vec<&Field> = definition.spec().on.iter().collect();
    let columns = Columns {
        key: on,
        covering: &[],
        index: definition.name(),
    };
    let mut shown = match &query.group_by {
        Some(names) => names
            .iter()
            .map(|name| Ok(columns.find(name)?.0))
            .collect::<Result<Vec<_>>>()?,
        None => (0..columns.key.len()).collect(),
    };
    shown.sort_unstable();
    shown.dedup();

    // Each field before the last shown one must be shown too, or have a single value.
    let fields = shown.last().map_or(0, |last| last + 1);
    if let Some(missing) = (0..fields).find(|column| !shown.contains(column) && !fixed[*column]) {
        return Err(Error::invalid(format!(
            "index {} can't group by {}: its fields are {}, so the query must also group by {} or restrict \
             it with =; or create an index on the fields to group by",
            columns.index,
            query.group_by.as_deref().unwrap_or_default().join(", "),
            describe_fields(&columns.key),
            columns.key[missing].name
        )));
    }
    if let Some((column, list)) = definition.list_column() {
        let has_one_element = shown.contains(&column) || fixed[column];
        check_list_groups(definition.name(), list, &query.filter, has_one_element)?;
    }
    aggregates.sort_unstable_by_key(|aggregate| aggregate.name());
    aggregates.dedup();
    Ok(Grouping {
        fields,
        shown,
        aggregates,
        duplicates: query.duplicates,
        skips: false,
    })
}

/// Checks a query for groups on an index with a list field. Such an index counts a user row once for each element of its
/// list, and doesn't know which elements belong to the same row. So two kinds of queries are rejected:
///
/// - Those whose groups span several elements, and would count a row repeatedly. `has_one_element` is true if the query
///   avoids this, because it groups by the list or fixes it.
/// - Those that require certain elements and have another condition on the list, such as `tags = "a" and tags = "b"`.
fn check_list_groups(
    index: &str,
    list: &Field,
    filter: &FilterExpr,
    has_one_element: bool,
) -> Result<()> {
    let name = &list.name;
    let required = required_conditions(filter);
    let names_elements = required
        .iter()
        .any(|one| list.is_called(&one.field) && one.listed_values().is_some());
    let conditions_on_list = filter
        .conditions()
        .iter()
        .filter(|one| list.is_called(&one.field))
        .count();
    let problem = if names_elements && conditions_on_list > 1 {
        "a group can't depend on several elements: query the rows of a value index".to_owned()
    } else if has_one_element {
        return Ok(());
    } else {
        format!(
            "rows would count several times: group by {name} or restrict it with =; or create an index without it"
        )
    };
    Err(Error::invalid(format!(
        "index {index} has groups for each element of the list {name}, so {problem}"
    )))
}

/// Returns the direction in which the index must be read to return the results in the query's order. Returns
/// `None` if both directions are possible, for example because the query does not specify an order.
///
/// # Errors
///
/// `Invalid` if the index can't be read in this order in either direction. The message suggests an index that
/// supports the order.
fn required_direction(
    columns: &Columns<'_>,
    ordered: &[&Field],
    fixed: &[bool],
    query: &Query,
) -> Result<Option<Direction>> {
    let mut direction: Option<Direction> = None;

    // The position of the first key field that the order has not used yet.
    let mut next = 0;
    for OrderBy { field, order } in &query.order {
        let (column, indexed) = columns.find(field)?;
        if column >= columns.key.len() {
            return Err(not_in_order(columns, ordered, query));
        }
        if column >= ordered.len() {
            return Err(Error::invalid(format!(
                "groups of index {} can't be ordered by {field}, since they are not grouped by it",
                columns.index
            )));
        }
        // A field with a single value does not affect the order.
        if fixed[column] {
            continue;
        }

        // The order may skip only fields with a single value, and all its fields must agree on the direction.
        let is_next = fixed
            .get(next..column)
            .is_some_and(|skipped| !skipped.contains(&false));
        let required = if indexed.order == *order {
            Direction::Forward
        } else {
            Direction::Reverse
        };
        let contradicts = direction.is_some_and(|earlier| earlier != required);
        if !is_next || contradicts {
            return Err(not_in_order(columns, ordered, query));
        }
        direction = Some(required);
        next = column + 1;
    }
    Ok(direction)
}

fn not_in_order(columns: &Columns<'_>, ordered: &[&Field], query: &Query) -> Error {
    // Suggest an index that begins with the fields that the filter fixes, followed by those of the order.
    let mut suggested: Vec<String> = Vec::new();
    for condition in required_conditions(&query.filter) {
        let is_fixed = condition
            .listed_values()
            .is_some_and(|values| values.len() == 1);
        let is_in_order = query.order.iter().any(|item| item.field == condition.field);
        if is_fixed && !is_in_order && !suggested.contains(&condition.field) {
            suggested.push(condition.field.clone());
        }
    }
    suggested.extend(query.order.iter().map(OrderBy::to_string));

    let what = if ordered.len() < columns.key.len() {
        "groups of index"
    } else {
        "index"
    };
    Error::invalid(format!(
        "{what} {} can't be read in the order {}, only in the order {} or its exact reverse: create an index \
         on {}",
        columns.index,
        query.order.iter().join(", "),
        if ordered.is_empty() {
            "one group".into()
        } else {
            describe_fields(ordered)
        },
        suggested.join(", ")
    ))
}
