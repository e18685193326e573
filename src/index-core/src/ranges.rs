//! Translation of filter conditions into key ranges.
//!
//! For an index on `country` and `score`, the filter `country = "FR" and score >= 10 and name = "Ada"`
//! becomes the key range from ("FR", 10) to the last number in "FR". `name` is a covering field and not part
//! of the key, so its condition must be checked on each index row.

use bytes::BytesMut;

use super::datum::{string_prefix_range, type_range};
use super::layout::KeyLayout;
use super::query::{FilterCondition, Predicate, joined};
use super::{Datum, Field, IndexDefinition};
use kvorum_types::limits::{MAX_KEY_BYTES, MAX_QUERY_CONDITIONS, MAX_QUERY_RANGES};
use kvorum_types::{Error, KeyRange, Result, prefix_end};

/// The position of a field in an index row. Key fields and covering fields are numbered separately, from 0.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Column {
    Key(usize),
    Covering(usize),
}

/// The fields that a query can use. The entries and the groups of an index have different fields.
pub(super) struct Columns<'d> {
    pub key: Vec<&'d Field>,
    pub covering: Vec<&'d Field>,
    pub index: &'d str,
}

impl<'d> Columns<'d> {
    pub(super) fn entries(definition: &'d IndexDefinition) -> Self {
        let covering = definition.spec().covering.iter().collect();
        Self { key: definition.entry_columns().collect(), covering, index: definition.name() }
    }

    pub(super) fn groups(definition: &'d IndexDefinition) -> Self {
        let key = definition.spec().on.iter().collect();
        Self { key, covering: Vec::new(), index: definition.name() }
    }

    pub(super) fn find(&self, name: &str) -> Result<(Column, &'d Field)> {
        let key = self.key.iter().enumerate().map(|(at, field)| (Column::Key(at), *field));
        let covering = self.covering.iter().enumerate().map(|(at, field)| (Column::Covering(at), *field));
        key.chain(covering).find(|(_, field)| field.name == name).ok_or_else(|| {
            let names = |fields: &[&Field]| {
                fields.iter().map(|field| field.name.as_str()).collect::<Vec<_>>().join(", ")
            };
            let covering = match self.covering.as_slice() {
                [] => String::new(),
                fields => format!(", and covers {}", names(fields)),
            };
            Error::invalid(format!(
                "index {} has no field {name:?} that this query can use: it is on {}{covering}",
                self.index,
                names(&self.key)
            ))
        })
    }

    pub(super) fn find_key(&self, name: &str) -> Result<usize> {
        match self.find(name)? {
            (Column::Key(at), _) => Ok(at),
            (Column::Covering(_), _) => Err(Error::invalid(format!(
                "index {} covers the field {name} but is not ordered by it: use an index on {name}",
                self.index
            ))),
        }
    }
}

/// A filter condition that must be checked on each index row, because the key ranges don't guarantee it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Residual {
    pub column: Column,
    pub condition: FilterCondition,
}

/// The key ranges to read for a filter.
pub(super) struct KeyRangePlan {
    /// Disjoint, non-adjacent ranges in key order. Empty if no row can match.
    pub ranges: Vec<KeyRange>,
    /// The filter conditions that all rows in `ranges` meet.
    pub served: Vec<FilterCondition>,
    pub residual: Vec<Residual>,
    /// For each field in the key, whether the filter restricts it to a single value.
    pub fixed: Vec<bool>,
}

/// Computes the key ranges to read for a filter. Conditions that the ranges don't cover must be checked on
/// each index row.
///
/// For example, the key fields are `a`, `b` and `c`, and the filter is `a = 1 and b > 2 and c = 3`. The
/// range then contains the rows with `a = 1` and `b > 2`, and `c = 3` must be checked on each of them.
///
/// # Errors
///
/// `Invalid` if the index rows lack a field of the filter, a value in the filter does not have the field's
/// type, or the values exceed the maximum length of a key.
pub(super) fn ranges(
    columns: &Columns<'_>,
    layout: &KeyLayout,
    filter: &[FilterCondition],
) -> Result<KeyRangePlan> {
    let located = locate(columns, filter)?;
    let on = |at: usize| {
        located.iter().filter(move |(column, _)| *column == Column::Key(at)).map(|(_, condition)| *condition)
    };
    let values: Vec<_> =
        (0..columns.key.len()).map(|at| values(on(at).map(|condition| &condition.predicate))).collect();
    let mut bases = vec![BytesMut::from(&layout.header()[..])];
    let mut served = Vec::new();
    let mut exact = 0;
    while let Some(Some(values)) = values.get(exact)
        && bases.len() * values.len() <= MAX_QUERY_RANGES
    {
        bases = extend(&bases, values, layout, exact);
        served.extend(on(exact).cloned());
        exact += 1;
    }
    let is_range =
        |condition: &&FilterCondition| !matches!(condition.predicate, Predicate::In(_) | Predicate::Not(_));
    let bounds: Vec<&FilterCondition> = match values.get(exact) {
        Some(None) => on(exact).filter(is_range).collect(),
        _ => Vec::new(),
    };
    let narrowed = bases.iter().filter_map(|base| narrow(base, layout, exact, &bounds)).collect();
    let is_bound = |condition: &FilterCondition| bounds.iter().any(|bound| std::ptr::eq(*bound, condition));
    let is_served = |column: Column, condition: &FilterCondition| {
        matches!(column, Column::Key(at) if at < exact) || is_bound(condition)
    };
    let residual = located
        .iter()
        .filter(|(column, condition)| !is_served(*column, condition))
        .map(|(column, condition)| Residual { column: *column, condition: (*condition).clone() })
        .collect();
    served.extend(bounds.iter().map(|condition| (*condition).clone()));
    let fixed = values.iter().map(|values| values.as_ref().is_some_and(|values| values.len() == 1)).collect();
    Ok(KeyRangePlan { ranges: check_length(KeyRange::merge(narrowed))?, served, residual, fixed })
}

fn locate<'c>(
    columns: &Columns<'_>,
    filter: &'c [FilterCondition],
) -> Result<Vec<(Column, &'c FilterCondition)>> {
    if filter.len() > MAX_QUERY_CONDITIONS {
        return Err(Error::invalid(format!(
            "the filter has {} conditions, over the limit of {MAX_QUERY_CONDITIONS}",
            filter.len()
        )));
    }
    let mut located = Vec::with_capacity(filter.len());
    for condition in filter {
        let (column, field) = columns.find(&condition.field)?;
        check_types(columns.index, field, &condition.predicate)?;
        located.push((column, condition));
    }
    Ok(located)
}

fn check_types(index: &str, field: &Field, predicate: &Predicate) -> Result<()> {
    let values = predicate.values();
    if let Some(known) = field.known_type()
        && let Some(other) = values.iter().find(|value| !value.fits(known))
    {
        return Err(Error::invalid(format!(
            "{} is {} in index {index} and can't be compared with {other}",
            field.name,
            known.described()
        )));
    }
    let is_bound = !matches!(predicate, Predicate::In(_) | Predicate::Not(_));
    if values.contains(&Datum::Null) && is_bound {
        Err(Error::invalid(format!("{} is compared with null, which has no order: use = or !=", field.name)))
    } else {
        Ok(())
    }
}

/// Returns the sorted values that a field can have if it meets all predicates. Returns `None` if no predicate
/// lists values with `=` or `in`.
fn values<'t>(predicates: impl Iterator<Item = &'t Predicate> + Clone) -> Option<Vec<Datum>> {
    let listed = predicates.clone().find_map(|predicate| match predicate {
        Predicate::In(values) => Some(values),
        _ => None,
    })?;
    let mut values: Vec<Datum> = listed
        .iter()
        .filter(|value| predicates.clone().all(|predicate| predicate.matches(value)))
        .cloned()
        .collect();
    values.sort_unstable();
    values.dedup();
    Some(values)
}

/// Appends each of the values to each key prefix in `bases`, and returns all combinations.
fn extend(bases: &[BytesMut], values: &[Datum], layout: &KeyLayout, field: usize) -> Vec<BytesMut> {
    let pairs = bases.iter().flat_map(|base| values.iter().map(move |value| (base, value)));
    pairs
        .map(|(base, value)| {
            let mut base = base.clone();
            value.encode(layout.order(field), &mut base);
            base
        })
        .collect()
}

/// Returns the range of all keys that start with `base`, followed by a value that meets all comparisons in
/// `bounds`. Returns `None` if the range is empty.
fn narrow(base: &[u8], layout: &KeyLayout, field: usize, bounds: &[&FilterCondition]) -> Option<KeyRange> {
    let all = KeyRange::prefix(base.to_vec());
    bounds
        .iter()
        .try_fold(all, |range, bound| range.intersect(&bound_range(base, layout, field, &bound.predicate)?))
}

/// Returns the range of all keys that start with `base`, followed by a value that meets the comparison.
/// Returns `None` if the range is empty.
fn bound_range(base: &[u8], layout: &KeyLayout, field: usize, predicate: &Predicate) -> Option<KeyRange> {
    let order = layout.order(field);
    let (bound, upwards, inclusive) = match predicate {
        Predicate::Prefix(prefix) => return Some(string_prefix_range(base, order, prefix)),
        Predicate::Less(bound) => (bound, false, false),
        Predicate::LessOrEqual(bound) => (bound, false, true),
        Predicate::Greater(bound) => (bound, true, false),
        Predicate::GreaterOrEqual(bound) => (bound, true, true),
        Predicate::In(_) | Predicate::Not(_) => return Some(KeyRange::prefix(base.to_vec())),
    };
    let same_type = type_range(base, order, bound.datum_type()?);
    let mut key = BytesMut::from(base);
    bound.encode(order, &mut key);
    // The keys with exactly the value `bound` start with `key` and sort before `after`.
    let after = prefix_end(&key);
    let key = key.freeze();
    let side = match (upwards == (order == super::SortOrder::Asc), inclusive) {
        (true, true) => KeyRange::new(key, None),
        (true, false) => KeyRange::new(after?, None),
        (false, true) => KeyRange { start: same_type.start.clone(), end: after },
        (false, false) => KeyRange { start: same_type.start.clone(), end: Some(key) },
    };
    same_type.intersect(&side)
}

/// Rejects ranges whose start or end is longer than the maximum key length. This only happens if the filter
/// contains very long values.
fn check_length(ranges: Vec<KeyRange>) -> Result<Vec<KeyRange>> {
    let longest = |range: &KeyRange| range.start.len().max(range.end.as_ref().map_or(0, |end| end.len()));
    match ranges.iter().map(longest).max() {
        Some(longest) if longest > MAX_KEY_BYTES => Err(Error::invalid(format!(
            "the values in the filter make a key of {longest} bytes, over the limit of {MAX_KEY_BYTES}"
        ))),
        _ => Ok(ranges),
    }
}

pub(super) fn describe_fields(fields: &[&Field]) -> String {
    let items: Vec<_> = fields.iter().map(|field| format!("{} {}", field.name, field.order)).collect();
    joined(&items, ", ")
}
