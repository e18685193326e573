//! Query planning: which key ranges to read in which direction, and how to turn the index rows into results.

use super::layout::KeyLayout;
use super::page_token::{PageToken, query_digest};
use super::query::{OrderBy, joined};
use super::ranges::{self, Column, Columns, KeyRangePlan, Residual, describe_fields};
use super::text::SearchPlan;
use super::{Aggregate, Field, FilterCondition, IndexDefinition, IndexKind, Predicate, Query};
use kvorum_types::limits::MAX_PAGE_ROWS;
use kvorum_types::{Direction, Error, KeyRange, Result, Timestamp};

/// A plan for serving a query from an index. [`plan`] creates it, and an [`IndexReader`](super::IndexReader)
/// executes it.
#[derive(Clone, Debug)]
pub struct QueryPlan {
    pub(super) definition: IndexDefinition,
    pub(super) layout: KeyLayout,
    pub(super) rows: RowKind,
    /// The ranges that have not been read yet, in the order in which to read them.
    pub(super) ranges: Vec<KeyRange>,
    pub(super) direction: Direction,
    /// The filter conditions that all rows in `ranges` meet.
    pub(super) served: Vec<FilterCondition>,
    /// The filter conditions to check on each index row, because `ranges` don't guarantee them.
    pub(super) residual: Vec<Residual>,
    pub(super) grouping: Option<Grouping>,
    /// If set, a [`SearchReader`](super::SearchReader) executes the plan.
    pub(super) search: Option<SearchPlan>,
    pub(super) limit: usize,
    /// Identifies the query in page tokens.
    pub(super) digest: u64,
    /// The timestamp at which all pages are read, and the index's watermark at that timestamp. `None` for the
    /// first page, which determines them.
    pub(super) snapshot: Option<(Timestamp, Timestamp)>,
    pub(super) with_rows: bool,
}

/// The kind of index rows that a query reads.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum RowKind {
    Entries,
    Groups,
}

/// How index rows are combined into groups.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Grouping {
    /// The number of leading key fields that identify a group.
    pub fields: usize,
    /// The positions of the fields that are returned for each group.
    pub shown: Vec<usize>,
    pub aggregates: Vec<Aggregate>,
    /// The minimum number of rows in a group. Smaller groups are not returned.
    pub min_count: u64,
    /// Whether groups with a null field are left out of the results.
    pub skips_nulls: bool,
    /// Whether the reader skips entries that can't change the result. This is possible if the query asks only
    /// for the minimum or only for the maximum, and the reader finds this value first. Of all entries with
    /// the same values in the indexed fields (`ParsedIndexSpec::on`), the reader then uses only the first match.
    pub skips: bool,
}

/// What kind of results a query asks for.
struct ResultShape {
    rows: RowKind,
    /// The aggregates of each group. `None` if the results are single rows instead of groups.
    aggregates: Option<Vec<Aggregate>>,
    /// Whether to return only values that occur in several rows.
    duplicates: bool,
}

/// Plans a query. If the query has a page token, the plan continues after the page that returned the token.
///
/// # Errors
///
/// `Invalid` if the index lacks a field or an aggregate, or can't return the rows in the order or groups of
/// the query. Also `Invalid` if the page token is malformed, or belongs to another query, index or version.
pub fn plan(definition: &IndexDefinition, query: &Query) -> Result<QueryPlan> {
    if query.limit == 0 || query.limit > MAX_PAGE_ROWS {
        return Err(Error::invalid(format!(
            "the limit of the query is {}, but must be 1 to {MAX_PAGE_ROWS}",
            query.limit
        )));
    }
    let search = SearchPlan::of(definition, query)?;
    let shape = result_shape(definition, query)?;
    let (layout, columns) = match shape.rows {
        RowKind::Entries => (KeyLayout::entries(definition), Columns::entries(definition)),
        RowKind::Groups => (KeyLayout::groups(definition), Columns::groups(definition)),
    };
    let ranged = ranges::ranges(&columns, &layout, &query.filter)?;
    let mut grouping = match shape.aggregates {
        Some(aggregates) => {
            let grouping = grouping(definition, query, &ranged, aggregates)?;
            Some(if shape.duplicates {
                Grouping { min_count: 2, skips_nulls: true, ..grouping }
            } else {
                grouping
            })
        }
        None => None,
    };
    let ordered = &columns.key[..grouping.as_ref().map_or(columns.key.len(), |grouping| grouping.fields)];
    let required = direction(&columns, ordered, &ranged.fixed, query)?;
    let direction = choose_direction(required, shape.rows, grouping.as_mut());
    let mut plan = QueryPlan {
        definition: definition.clone(),
        layout,
        rows: shape.rows,
        ranges: ranged.ranges,
        direction,
        served: ranged.served,
        residual: ranged.residual,
        grouping,
        search,
        limit: query.limit,
        digest: query_digest(query),
        snapshot: None,
        with_rows: query.with_rows,
    };
    if direction == Direction::Reverse {
        plan.ranges.reverse();
    }
    if let Some(token) = &query.page_token {
        plan.resume(PageToken::decode(token, definition, plan.digest)?);
    }
    Ok(plan)
}

impl QueryPlan {
    /// Returns the ranges of internal keys that have not been read yet, in the order in which to read them.
    pub fn ranges(&self) -> &[KeyRange] {
        &self.ranges
    }

    /// Returns the direction in which to read each range.
    pub fn direction(&self) -> Direction {
        self.direction
    }

    /// Returns the timestamp at which all pages of the query are read, and the index's watermark at that
    /// timestamp. `None` for the first page, which determines both.
    pub fn snapshot(&self) -> Option<(Timestamp, Timestamp)> {
        self.snapshot
    }

    /// Returns the conditions that must be checked on each index row, because the ranges don't guarantee
    /// them.
    pub fn residual(&self) -> impl Iterator<Item = &FilterCondition> {
        self.residual.iter().map(|residual| &residual.condition)
    }

    /// Restricts the plan to the keys after the page that returned `token`.
    fn resume(&mut self, token: PageToken) {
        if let Some(search) = &mut self.search {
            search.resume_at = token.bound.clone();
        }
        let left = match self.direction {
            Direction::Forward => KeyRange::new(token.bound, None),
            Direction::Reverse => KeyRange::new("", Some(token.bound)),
        };
        self.ranges = self.ranges.iter().filter_map(|range| range.intersect(&left)).collect();
        self.snapshot = Some((token.read_ts, token.watermark));
    }
}

/// Returns the direction in which to read the index: `required` if it is set, and otherwise the direction in
/// which fewer rows must be read. Also sets `Grouping::skips`.
fn choose_direction(
    required: Option<Direction>,
    rows: RowKind,
    grouping: Option<&mut Grouping>,
) -> Direction {
    let Some(grouping) = grouping else { return required.unwrap_or_default() };
    let direction = required.unwrap_or(match grouping.aggregates.as_slice() {
        // Reading in reverse finds the largest measure of a group first.
        [Aggregate::Max] => Direction::Reverse,
        _ => Direction::Forward,
    });
    let first_found = match direction {
        Direction::Forward => Aggregate::Min,
        Direction::Reverse => Aggregate::Max,
    };
    grouping.skips = rows == RowKind::Entries && grouping.aggregates == [first_found];
    direction
}

/// Determines whether the query returns single rows or groups, and which aggregates. Returns an error if the
/// index does not support this.
fn result_shape(definition: &IndexDefinition, query: &Query) -> Result<ResultShape> {
    let kind = definition.spec().kind;
    let invalid = |what: String| Err(Error::invalid(format!("index {} {what}", definition.name())));
    if query.duplicates {
        if !matches!(kind, IndexKind::Value | IndexKind::Unique)
            || query.group_by.is_some()
            || !query.aggregates.is_empty()
        {
            return invalid(format!(
                "is a {} index: `duplicates` needs a value index, and can't be combined with groups or \
                 aggregates",
                kind.name()
            ));
        }
        return Ok(ResultShape {
            rows: RowKind::Entries,
            aggregates: Some(vec![Aggregate::Count]),
            duplicates: true,
        });
    }
    let (rows, all, allowed) = match kind {
        IndexKind::Value | IndexKind::Text => (RowKind::Entries, vec![], vec![]),
        IndexKind::Unique => (RowKind::Entries, vec![Aggregate::Count], vec![Aggregate::Count]),
        IndexKind::Count => (RowKind::Groups, vec![Aggregate::Count], vec![Aggregate::Count]),
        IndexKind::Sum => {
            (RowKind::Groups, vec![Aggregate::Count, Aggregate::Sum], vec![Aggregate::Count, Aggregate::Sum])
        }
        IndexKind::Min => (RowKind::Entries, vec![Aggregate::Min], vec![Aggregate::Min, Aggregate::Max]),
        IndexKind::Max => (RowKind::Entries, vec![Aggregate::Max], vec![Aggregate::Min, Aggregate::Max]),
    };
    if let Some(other) = query.aggregates.iter().find(|aggregate| !allowed.contains(aggregate)) {
        return invalid(format!(
            "is a {} index and has no {}: create a {1} index",
            kind.name(),
            other.name()
        ));
    }
    let wants_groups = query.group_by.is_some() || !query.aggregates.is_empty();
    if wants_groups && allowed.is_empty() {
        return invalid(format!(
            "is a {} index and has no groups: create a count, sum, min or max index",
            kind.name()
        ));
    }
    if kind.has_entries() && !wants_groups {
        return Ok(ResultShape { rows: RowKind::Entries, aggregates: None, duplicates: false });
    }
    let aggregates = if query.aggregates.is_empty() { all } else { query.aggregates.clone() };
    Ok(ResultShape { rows, aggregates: Some(aggregates), duplicates: false })
}

/// Plans the groups. An index can only group rows by its leading fields. The query may leave out one of these
/// fields if the filter restricts the field to a single value.
fn grouping(
    definition: &IndexDefinition,
    query: &Query,
    ranged: &KeyRangePlan,
    mut aggregates: Vec<Aggregate>,
) -> Result<Grouping> {
    let on: Vec<&Field> = definition.spec().on.iter().collect();
    let columns = Columns { key: on, covering: Vec::new(), index: definition.name() };
    let mut shown = match &query.group_by {
        Some(names) => names.iter().map(|name| columns.find_key(name)).collect::<Result<Vec<_>>>()?,
        None => (0..columns.key.len()).collect(),
    };
    shown.sort_unstable();
    shown.dedup();
    let fields = shown.last().map_or(0, |last| last + 1);
    let is_fixed = |at: usize| ranged.fixed.get(at).copied().unwrap_or(false);
    if let Some(missing) = (0..fields).find(|at| !shown.contains(at) && !is_fixed(*at)) {
        return Err(Error::invalid(format!(
            "index {} can't group by {}: its fields are {}, so the query must also group by {} or restrict \
             it with =; or create an index on the fields to group by",
            columns.index,
            query.group_by.as_deref().unwrap_or_default().join(", "),
            describe_fields(&columns.key),
            columns.key[missing].name
        )));
    }
    aggregates.sort_unstable_by_key(|aggregate| aggregate.name());
    aggregates.dedup();
    Ok(Grouping { fields, shown, aggregates, min_count: 0, skips_nulls: false, skips: false })
}

/// Returns the direction in which the index must be read to return the results in the query's order. Returns
/// `None` if both directions are possible, for example because the query does not specify an order.
///
/// # Errors
///
/// `Invalid` if the index can't be read in this order in either direction. The message suggests an index that
/// supports the order.
fn direction(
    columns: &Columns<'_>,
    ordered: &[&Field],
    fixed: &[bool],
    query: &Query,
) -> Result<Option<Direction>> {
    let is_fixed = |at: usize| fixed.get(at).copied().unwrap_or(false);
    let mut direction = None;
    let mut next = 0;
    for OrderBy { field, order } in &query.order {
        let Column::Key(at) = columns.find(field)?.0 else {
            return Err(not_in_order(columns, ordered, query));
        };
        if at >= ordered.len() {
            return Err(Error::invalid(format!(
                "groups of index {} can't be ordered by {field}, since they are not grouped by it",
                columns.index
            )));
        }
        // A field with a single value does not affect the order.
        if is_fixed(at) {
            continue;
        }
        while next < at && is_fixed(next) {
            next += 1;
        }
        let field_direction = match ordered.get(at) {
            Some(field) if at == next && field.order == *order => Direction::Forward,
            Some(_) if at == next => Direction::Reverse,
            _ => return Err(not_in_order(columns, ordered, query)),
        };
        if direction.is_some_and(|direction| direction != field_direction) {
            return Err(not_in_order(columns, ordered, query));
        }
        direction = Some(field_direction);
        next += 1;
    }
    Ok(direction)
}

fn not_in_order(columns: &Columns<'_>, ordered: &[&Field], query: &Query) -> Error {
    let is_equal = |condition: &&FilterCondition| {
        let predicate = &condition.predicate;
        matches!(predicate, Predicate::In(values) if values.len() == 1)
    };
    let mut suggested: Vec<String> = Vec::new();
    let mut named: Vec<&str> = Vec::new();
    for condition in query.filter.iter().filter(is_equal) {
        if query.order.iter().all(|item| item.field != condition.field)
            && !named.contains(&condition.field.as_str())
        {
            named.push(&condition.field);
            suggested.push(condition.field.clone());
        }
    }
    suggested.extend(query.order.iter().map(OrderBy::to_string));
    let what = if ordered.len() < columns.key.len() { "groups of index" } else { "index" };
    Error::invalid(format!(
        "{what} {} can't be read in the order {}, only in the order {} or its exact reverse: create an index \
         on {}",
        columns.index,
        joined(&query.order, ", "),
        if ordered.is_empty() { "one group".into() } else { describe_fields(ordered) },
        suggested.join(", ")
    ))
}

impl Residual {
    /// Whether an index row with these fields meets the condition.
    pub(super) fn matches(&self, key: &[super::Datum], covering: &[super::Datum]) -> bool {
        let datum = match self.column {
            Column::Key(at) => key.get(at),
            Column::Covering(at) => covering.get(at),
        };
        datum.is_some_and(|datum| self.condition.predicate.matches(datum))
    }
}
