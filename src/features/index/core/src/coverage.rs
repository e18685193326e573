//! Whether an index contains all rows that a query asks for.
//!
//! An index on `total` with the filter `total > 100 and state = "open"` is a view of some rows:
//!
//! | Query | Result |
//! | --- | --- |
//! | `total > 150` | The open rows above 150. The query says nothing about `state`, so the view decides. |
//! | `total > 50` | An error: the query asks for a total of 60, which the index leaves out. |
//!
//! So if a query and a condition of the index share a field, the query must imply this condition. To decide that, the
//! module searches for a counterexample: a row that matches the query, but not the condition. In doubt, it assumes that
//! there is one.

use bytes::BytesMut;

use super::ranges::bound_range;
use super::{
    Datum, Field, FilterCondition, FilterExpr, IndexDefinition, IndexKind, MissingFieldPolicy,
    Predicate, SortOrder,
};
use crate::tuning::MAX_COVERAGE_STEPS;
use kvorum_types::{Error, KeyRange, Result, prefix_end};

/// Fails with `Invalid` if the filter of a query may match a row that the index leaves out. `find` returns the field with
/// a name.
pub(super) fn check<'d>(
    definition: &'d IndexDefinition,
    query: &FilterExpr,
    find: &dyn Fn(&str) -> Result<&'d Field>,
) -> Result<()> {
    let index = definition.name();
    let mut queried_fields: Vec<&Field> = Vec::new();
    for condition in query.conditions() {
        queried_fields.push(find(&condition.field)?);
    }
    let is_queried = |field: &Field| {
        queried_fields
            .iter()
            .any(|other| other.source.is_same(&field.source))
    };
    let mut search = RowSearch {
        find,
        steps_left: MAX_COVERAGE_STEPS,
    };

    // Search for a row that matches the query and violates a condition of the index.
    let partial = definition.partial();
    for required in partial.filter.conjuncts() {
        let concerns_query = required
            .conditions()
            .iter()
            .filter_map(|one| partial.field(&one.field))
            .any(is_queried);
        if !concerns_query || query.conjuncts().contains(required) {
            continue;
        }
        let violation = required.clone().negated();
        if search.may_match(vec![query, &violation], Vec::new())? {
            return Err(Error::invalid(format!(
                "index {index} only contains rows with {required}, but the query may match others too: add this \
                 condition to the query, or create an index without it"
            )));
        }
    }

    // The query must not match a row that is left out because it lacks a field.
    for field in required_fields(definition).filter(|field| is_queried(field)) {
        // Evaluate the query for such a row. A missing field counts as null, which decides each condition on this field.
        // The row's other fields could have any value, so assume that the conditions on them hold.
        let without_field = |one: &FilterCondition| match find(&one.field) {
            Ok(other) if other.source.is_same(&field.source) => one.matches(&Datum::Null),
            _ => true,
        };
        if query.matches(without_field) {
            let name = &field.name;
            return Err(Error::invalid(format!(
                "index {index} leaves out rows without {name}, but the query may match them: add `{name} != null` to \
                 the query, or use an index that contains such rows"
            )));
        }
    }
    Ok(())
}

/// Whether a partial index leaves out every row whose indexed fields have these values, whatever its other fields are.
pub(super) fn leaves_out(definition: &IndexDefinition, values: &[Datum]) -> bool {
    let partial = definition.partial();
    let may_meet = |condition: &FilterCondition| {
        let Some(tested) = partial.field(&condition.field) else {
            return true;
        };
        let mut known = definition.spec().on.iter().zip(values);
        known.all(|(field, value)| !has_same_value(field, tested) || condition.matches(value))
    };
    !partial.filter.matches(may_meet)
}

/// Whether two fields have the same value in every row.
fn has_same_value(one: &Field, other: &Field) -> bool {
    one.source.is_same(&other.source) && one.ignores_case == other.ignores_case
}

/// Returns the fields that a row must have to be in the index.
fn required_fields(definition: &IndexDefinition) -> impl Iterator<Item = &Field> {
    let spec = definition.spec();
    let skips_incomplete_rows =
        spec.missing == MissingFieldPolicy::Skip && spec.kind != IndexKind::Text;
    let key_fields: &[Field] = if skips_incomplete_rows { &spec.on } else { &[] };
    key_fields.iter().chain(&spec.measure)
}

/// A backtracking search for a row that matches several filters.
struct RowSearch<'c, 'd> {
    find: &'c dyn Fn(&str) -> Result<&'d Field>,
    steps_left: usize,
}

impl RowSearch<'_, '_> {
    /// Returns `false` if no row can match all filters in `open` and all conditions in `chosen`. `true` only means that
    /// the search has found no contradiction.
    ///
    /// `chosen` has the single conditions that this branch of the search assumes, and `open` has the filters that are yet
    /// to be split into conditions. For `a and (b or c)`, the search assumes `a`, and then tries `a, b` and `a, c`.
    fn may_match<'f>(
        &mut self,
        mut open: Vec<&'f FilterExpr>,
        mut chosen: Vec<&'f FilterCondition>,
    ) -> Result<bool> {
        // Take everything that is certain, so that a contradiction ends the search before it branches.
        let mut choices = Vec::new();
        while let Some(filter) = open.pop() {
            match filter {
                FilterExpr::Condition(one) => chosen.push(one),
                FilterExpr::All(parts) => open.extend(parts),
                FilterExpr::Any(_) => choices.push(filter),
            }
        }

        // When the steps are used up, assume that there is such a row.
        let steps: usize = chosen.iter().map(|one| 1 + in_values(one).len()).sum();
        let Some(steps_left) = self.steps_left.checked_sub(steps + 1) else {
            return Ok(true);
        };
        self.steps_left = steps_left;
        if self.is_contradictory(&chosen)? {
            return Ok(false);
        }

        // Try each alternative of one `or`, together with the remaining ones.
        let Some(FilterExpr::Any(alternatives)) = choices.pop() else {
            return Ok(true);
        };
        for alternative in alternatives {
            let open = choices.iter().copied().chain([alternative]).collect();
            if self.may_match(open, chosen.clone())? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Whether it is certain that no row meets all conditions.
    fn is_contradictory(&self, conditions: &[&FilterCondition]) -> Result<bool> {
        // Fields with different names can have the same value.
        let mut by_value: Vec<(&Field, Vec<&FilterCondition>)> = Vec::new();
        for condition in conditions {
            let field = (self.find)(&condition.field)?;
            match by_value
                .iter_mut()
                .find(|(other, _)| has_same_value(other, field))
            {
                Some((_, group)) => group.push(condition),
                None => by_value.push((field, vec![condition])),
            }
        }
        Ok(by_value
            .iter()
            .any(|(field, group)| !field_may_meet(field, group)))
    }
}

/// Returns `false` if a field can't meet all conditions.
fn field_may_meet(field: &Field, conditions: &[&FilterCondition]) -> bool {
    if !field.is_list() {
        return value_may_meet(conditions);
    }
    // A list meets a positive condition if any of its elements does, and a negated one only if all of them do. So each
    // positive condition needs a value that meets it together with all negated ones. These values may differ.
    let (negated, positive): (Vec<_>, Vec<_>) =
        conditions.iter().copied().partition(|one| one.is_negated);
    positive
        .into_iter()
        .all(|one| value_may_meet(&[&negated[..], &[one]].concat()))
}

/// Returns `false` if no single value meets all conditions.
fn value_may_meet(conditions: &[&FilterCondition]) -> bool {
    // If a condition is `=` or `in`, only its values are possible, so try each of them.
    if let Some(values) = conditions.iter().find_map(|one| one.listed_values()) {
        return values
            .iter()
            .any(|value| conditions.iter().all(|one| one.matches(value)));
    }

    // The encoded values are ordered like the values, so each comparison is a range of keys.
    let mut allowed = KeyRange::all();
    let mut excluded = Vec::new();
    for condition in conditions {
        let ranges = encoded_ranges(condition);
        if condition.is_negated {
            excluded.extend(ranges);
            continue;
        }
        match ranges.first().and_then(|range| allowed.intersect(range)) {
            Some(narrower) => allowed = narrower,
            None => return false,
        }
    }

    // A value is possible unless the negated conditions exclude the whole allowed range.
    !KeyRange::merge(excluded)
        .iter()
        .any(|range| range.covers(&allowed))
}

/// Returns the encoded values that pass the test of a condition, whether or not it is negated.
fn encoded_ranges(condition: &FilterCondition) -> Vec<KeyRange> {
    let single = |value: &Datum| {
        let mut key = BytesMut::new();
        value.encode(SortOrder::Asc, &mut key);
        let end = prefix_end(&key);
        KeyRange::new(key, end)
    };
    match &condition.predicate {
        Predicate::In(values) => values.iter().map(single).collect(),
        comparison => bound_range(&[], SortOrder::Asc, comparison)
            .into_iter()
            .collect(),
    }
}

/// Returns the values of an `in` condition. Other conditions have none.
fn in_values(condition: &FilterCondition) -> &[Datum] {
    if let Predicate::In(values) = &condition.predicate {
        values
    } else {
        &[]
    }
}
