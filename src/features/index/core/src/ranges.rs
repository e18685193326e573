//! Translation of filter conditions into key ranges.
//!
//! For an index on `country` and `score`, the filter `country = "FR" and score >= 10 and name = "Ada"`
//! becomes the key range from ("FR", 10) to the last number in "FR". `name` is a covering field and not part
//! of the key, so its condition must be checked on each index row.
//!
//! A filter with `or` is expanded into its disjunctive normal form, and the ranges of all terms are merged. The ranges
//! may contain more rows than needed, because the reader checks the whole filter on each row.
//!
//! ```text
//! filter          a in (1, 2) and (b = 5 or b > 8)
//! terms           a in (1, 2) and b = 5          a in (1, 2) and b > 8
//! key prefixes    (1, 5), (2, 5)                 (1), (2)
//! ranges          all keys with these prefixes   the keys with these prefixes and b > 8
//! ```
//!
//! A *term* consists of conditions that are joined by `and`. Ranges *serve* a condition if all their keys meet it.

use bytes::BytesMut;
use itertools::Itertools;

use super::{
    Datum, Field, FilterCondition, FilterExpr, Predicate, SortOrder, string_prefix_range,
    type_range,
};
use kvorum_definitions::index::keys::INDEX_ENTRY;
use kvorum_definitions::index::limits::MAX_QUERY_RANGES;
use kvorum_types::limits::MAX_KEY_BYTES;
use kvorum_types::{Error, KeyRange, Result, prefix_end};

/// The maximum number of terms in the normal form of a filter.
const MAX_TERMS: usize = 64;

/// Conditions that are joined by `and`.
type Conjunction<'f> = Vec<&'f FilterCondition>;

/// The key ranges to read for a filter.
pub(super) struct KeyRangePlan {
    /// Disjoint, non-adjacent ranges in key order. Empty if no row can match.
    pub ranges: Vec<KeyRange>,
    /// The parts of the filter that all rows in `ranges` meet.
    pub served: Vec<FilterExpr>,
    /// For each field in the key, whether the filter restricts it to a single value.
    pub fixed: Vec<bool>,
}

/// Computes the key ranges to read for a filter. `key` has the key fields, and `header` is the prefix of all keys of the
/// index.
///
/// # Errors
///
/// `Invalid` if the values exceed the maximum length of a key.
pub(super) fn ranges(key: &[&Field], header: &[u8], filter: &FilterExpr) -> Result<KeyRangePlan> {
    let required = required_conditions(filter);
    let has_one_value =
        |field: &&Field| possible_values(&required, field).is_some_and(|values| values.len() == 1);
    let fixed = key.iter().map(has_one_value).collect();

    // Use fewer fields until the number of ranges is within the limit.
    for field_count in (1..=key.len()).rev() {
        let key = &key[..field_count];

        // Replace the conditions on other fields with "true". That can only add rows.
        let usable =
            filter.relaxed(&|condition| key.iter().any(|field| field.name == condition.field));
        let terms = normal_form(&usable);
        let scans = terms
            .iter()
            .map(|term| TermScan::of(key, term))
            .collect_vec();
        let range_count = scans
            .iter()
            .map(TermScan::range_count)
            .fold(0, usize::saturating_add);
        if range_count > MAX_QUERY_RANGES {
            continue;
        }

        let mut ranges = Vec::new();
        for scan in &scans {
            ranges.extend(scan.ranges(key, header)?);
        }

        // A part of the filter is served only if the ranges of every term serve it.
        let mut served = filter.conjuncts().to_vec();
        served.retain(|part| scans.iter().all(|scan| scan.serves(part)));
        return Ok(KeyRangePlan {
            ranges: KeyRange::merge(ranges),
            served,
            fixed,
        });
    }

    // Even the first field needs too many ranges, so read the whole index.
    Ok(KeyRangePlan {
        ranges: vec![KeyRange::prefix(header.to_vec())],
        served: Vec::new(),
        fixed,
    })
}

/// Returns the values that `filter` requires for the leading key fields, as far as all of `ranges` begin with them. A filter
/// with too many terms can have wider ranges.
pub(super) fn fixed_values(
    definition: &super::IndexDefinition,
    filter: &FilterExpr,
    ranges: &[KeyRange],
) -> Vec<Datum> {
    let required = required_conditions(filter);
    let header = super::layout::header(definition);
    let mut values = Vec::new();
    for field in definition.entry_columns() {
        let only_value = required
            .iter()
            .find_map(|condition| match &condition.predicate {
                Predicate::In(values) if condition.field == field.name && !condition.is_negated => {
                    values.iter().exactly_one().ok()
                }
                _ => None,
            });
        let Some(value) = only_value else { break };
        values.push(value.clone());

        let entry_key = super::layout::encode_key(definition, INDEX_ENTRY, &values, b"");
        let keys = KeyRange::prefix([&header[..], &entry_key[header.len()..]].concat());
        if !ranges.iter().all(|range| keys.covers(range)) {
            values.pop();
            break;
        }
    }
    values
}

/// Returns the conditions that are not inside an `or`.
pub(super) fn required_conditions(filter: &FilterExpr) -> Conjunction<'_> {
    let mut required = Conjunction::new();
    for part in filter.conjuncts() {
        if let FilterExpr::Condition(condition) = part {
            required.push(condition);
        }
    }
    required
}

/// Expands a filter into its terms. If a part of an `and` would need too many terms, it is left out. That can only add rows.
fn normal_form(filter: &FilterExpr) -> Vec<Conjunction<'_>> {
    match filter {
        FilterExpr::Condition(condition) => vec![vec![condition]],
        FilterExpr::Any(parts) => parts.iter().flat_map(normal_form).collect(),
        FilterExpr::All(parts) => {
            // (a or b) and (c or d) becomes ac or ad or bc or bd.
            let mut terms = vec![Conjunction::new()];
            for part in parts {
                let alternatives = normal_form(part);
                if terms.len() * alternatives.len() > MAX_TERMS {
                    continue;
                }
                let pairs = terms.iter().cartesian_product(&alternatives);
                terms = pairs
                    .map(|(left, right)| [&left[..], &right[..]].concat())
                    .collect();
            }
            terms
        }
    }
}

/// The keys to read for one term of a filter: one range for each combination of `values`, narrowed by `bounds`.
struct TermScan<'f> {
    /// The possible values of each leading key field, up to the first field that has no `=` or `in`.
    values: Vec<Vec<&'f Datum>>,
    /// The comparisons, such as `>` or `prefix`, on the first field without a list of values.
    bounds: Conjunction<'f>,
    /// The conditions that all keys in the ranges meet.
    served: Conjunction<'f>,
}

impl<'f> TermScan<'f> {
    fn of(key: &[&Field], term: &[&'f FilterCondition]) -> Self {
        let values = key
            .iter()
            .map_while(|field| possible_values(term, field))
            .collect_vec();
        let next_column = values.len();

        let mut bounds = Conjunction::new();
        let mut served = Conjunction::new();
        for &condition in term {
            let Some(column) = key.iter().position(|field| field.name == condition.field) else {
                continue;
            };
            if column < next_column {
                // The listed values already meet all conditions on their fields.
                served.push(condition);
            } else if column == next_column && !condition.is_negated {
                // Only the next field can narrow a range, because later ones are sorted only within each of its values.
                bounds.push(condition);
            }
        }
        served.extend_from_slice(&bounds);
        Self {
            values,
            bounds,
            served,
        }
    }

    /// Returns whether all keys in the ranges meet a part of the filter.
    fn serves(&self, part: &FilterExpr) -> bool {
        part.matches(|condition| self.served.contains(&condition))
    }

    fn range_count(&self) -> usize {
        self.values
            .iter()
            .map(Vec::len)
            .fold(1, usize::saturating_mul)
    }

    fn ranges(&self, key: &[&Field], header: &[u8]) -> Result<Vec<KeyRange>> {
        if self.range_count() == 0 {
            return Ok(Vec::new());
        }

        // A base is a key prefix: the header, followed by one value for each leading field.
        let mut bases = vec![BytesMut::from(header)];
        for (values, field) in self.values.iter().zip(key) {
            bases = append_values(&bases, values, field.order)?;
        }

        let mut ranges = Vec::new();
        for base in &bases {
            let Some(range) = self.bounded_range(key, base) else {
                continue;
            };
            let end_bytes = range.end.as_ref().map_or(0, |end| end.len());
            check_length(range.start.len().max(end_bytes))?;
            ranges.push(range);
        }
        Ok(ranges)
    }

    /// Returns the keys that begin with `base` and meet all bounds, or `None` if there are none.
    fn bounded_range(&self, key: &[&Field], base: &[u8]) -> Option<KeyRange> {
        let mut range = KeyRange::prefix(base.to_vec());
        for bound in &self.bounds {
            let order = key[self.values.len()].order;
            range = range.intersect(&bound_range(base, order, &bound.predicate)?)?;
        }
        Some(range)
    }
}

/// Returns the sorted values that a field can have if it meets all conditions. Returns `None` if no condition
/// lists values with `=` or `in`.
fn possible_values<'f>(term: &[&'f FilterCondition], field: &Field) -> Option<Vec<&'f Datum>> {
    let conditions = term
        .iter()
        .copied()
        .filter(|condition| condition.field == field.name)
        .collect_vec();
    let listed = conditions
        .iter()
        .copied()
        .find_map(FilterCondition::listed_values)?;
    let meets_all = |value: &&Datum| conditions.iter().all(|condition| condition.matches(value));
    Some(listed.iter().filter(meets_all).collect())
}

/// Appends each of the values to each key prefix in `bases`, and returns all combinations.
fn append_values(bases: &[BytesMut], values: &[&Datum], order: SortOrder) -> Result<Vec<BytesMut>> {
    let mut keys = Vec::new();
    for base in bases {
        for value in values {
            let mut key = base.clone();
            value.encode(order, &mut key);
            check_length(key.len())?;
            keys.push(key);
        }
    }
    Ok(keys)
}

/// Returns the range of all keys that start with `base`, followed by a value that meets the comparison.
/// Returns `None` if the range is empty.
pub(super) fn bound_range(
    base: &[u8],
    order: SortOrder,
    predicate: &Predicate,
) -> Option<KeyRange> {
    let bound = match predicate {
        Predicate::Less(bound)
        | Predicate::LessOrEqual(bound)
        | Predicate::Greater(bound)
        | Predicate::GreaterOrEqual(bound) => bound,
        Predicate::Prefix(prefix) => return Some(string_prefix_range(base, order, prefix)),
        Predicate::In(_) => return Some(KeyRange::prefix(base.to_vec())),
        Predicate::Range(bounds) => {
            let mut range = KeyRange::prefix(base.to_vec());
            for bound in bounds.iter() {
                range = range.intersect(&bound_range(base, order, bound)?)?;
            }
            return Some(range);
        }
    };
    let wants_greater = matches!(
        predicate,
        Predicate::Greater(_) | Predicate::GreaterOrEqual(_)
    );
    let includes_bound = matches!(
        predicate,
        Predicate::LessOrEqual(_) | Predicate::GreaterOrEqual(_)
    );

    // A comparison matches only values of the bound's type.
    let same_type = type_range(base, order, bound.datum_type()?);

    // The keys with exactly the value `bound` lie between `bound_start` and `bound_end`.
    let mut encoded = BytesMut::from(base);
    bound.encode(order, &mut encoded);
    let bound_end = prefix_end(&encoded);
    let bound_start = encoded.freeze();

    // In descending order, greater values have earlier keys.
    let wants_later_keys = wants_greater == (order == SortOrder::Asc);
    let side = if wants_later_keys {
        let start = if includes_bound {
            bound_start
        } else {
            bound_end?
        };
        KeyRange::new(start, None)
    } else {
        KeyRange {
            start: same_type.start.clone(),
            end: if includes_bound {
                bound_end
            } else {
                Some(bound_start)
            },
        }
    };
    same_type.intersect(&side)
}

/// Rejects ranges whose start or end is longer than the maximum key length. This only happens if the filter
/// contains very long values.
fn check_length(bytes: usize) -> Result<()> {
    if bytes > MAX_KEY_BYTES {
        return Err(Error::invalid(format!(
            "the values in the filter make a key of {bytes} bytes, over the limit of {MAX_KEY_BYTES}"
        )));
    }
    Ok(())
}
