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
//!
//! The module also has `Columns`, which finds the fields of an index by name.

use bytes::BytesMut;
use itertools::Itertools;

use super::{
    Datum, Field, FilterCondition, FilterExpr, IndexDefinition, Predicate, SortOrder,
    string_prefix_range, type_range,
};
use kvorum_definitions::index::limits::MAX_QUERY_RANGES;
use kvorum_types::limits::MAX_KEY_BYTES;
use kvorum_types::{Error, KeyRange, Result, prefix_end};

/// The maximum number of terms in the normal form of a filter.
const MAX_TERMS: usize = 64;

/// The fields that a query can use. They are numbered from 0: first the key fields, then the covering fields.
pub(super) struct Columns<'d> {
    pub key: Vec<&'d Field>,
    /// The fields that are stored in the value of an entry.
    pub covering: &'d [Field],
    /// The name of the index, for error messages.
    pub index: &'d str,
}

impl<'d> Columns<'d> {
    pub(super) fn of(definition: &'d IndexDefinition) -> Self {
        let covering = &definition.spec().covering;
        Self {
            key: definition.entry_columns().collect(),
            covering,
            index: definition.name(),
        }
    }

    /// Returns the number and the definition of a field. Fails with `Invalid` if there is none with this name.
    pub(super) fn find(&self, name: &str) -> Result<(usize, &'d Field)> {
        let mut all = self.key.iter().copied().chain(self.covering);
        all.find_position(|field| field.is_called(name)).ok_or_else(|| {
            let covering = match self.covering {
                [] => String::new(),
                fields => format!(", and covers {}", fields.iter().map(|field| &field.name).join(", ")),
            };
            let name: String = name.chars().take(100).collect();
            Error::invalid(format!(
                "index {} has no field {name:?} that this query can use: it is on {}{covering}; create an index on {name}",
                self.index,
                self.key.iter().map(|field| &field.name).join(", ")
            ))
        })
    }
}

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

/// Computes the key ranges to read for a filter. Conditions that the ranges don't cover must be checked on
/// each index row.
///
/// For example, the key fields are `a`, `b` and `c`, and the filter is `a = 1 and b > 2 and c = 3`. The
/// range then contains the rows with `a = 1` and `b > 2`, and `c = 3` must be checked on each of them.
///
/// `key` has the key fields, and `header` is the prefix of all keys of the index.
///
/// # Errors
///
/// `Invalid` if the values exceed the maximum length of a key.
pub(super) fn ranges(key: &[&Field], header: &[u8], filter: &FilterExpr) -> Result<KeyRangePlan> {
    let required = required_conditions(filter);
    let has_one_value = |field: &&Field| values(&required, field).is_some_and(|all| all.len() == 1);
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

/// Returns the conditions that are not inside an `or`.
pub(super) fn required_conditions(filter: &FilterExpr) -> Conjunction<'_> {
    let single = filter
        .conjuncts()
        .iter()
        .filter(|part| matches!(part, FilterExpr::Condition(_)));
    single.flat_map(FilterExpr::conditions).collect()
}

/// Returns terms of which each matching row meets at least one. Leaves out parts of an `and` that need too many terms.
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
            .map_while(|field| values(term, field))
            .collect_vec();

        // Only the next field can narrow a range, because later ones are sorted only within each of its values.
        let column = |one: &FilterCondition| key.iter().position(|field| field.name == one.field);
        let bounds = term
            .iter()
            .copied()
            .filter(|one| column(one) == Some(values.len()) && !one.is_negated)
            .collect_vec();

        // The listed values already meet all conditions on their fields.
        let exact = term
            .iter()
            .copied()
            .filter(|one| column(one).is_some_and(|at| at < values.len()));
        let served = exact.chain(bounds.iter().copied()).collect();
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
            bases = extend(&bases, values, field.order)?;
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
fn values<'f>(term: &[&'f FilterCondition], field: &Field) -> Option<Vec<&'f Datum>> {
    let conditions = term
        .iter()
        .copied()
        .filter(|condition| condition.field == field.name)
        .collect_vec();
    let listed = conditions
        .iter()
        .copied()
        .find_map(FilterCondition::listed_values)?;
    Some(
        listed
            .iter()
            .filter(|value| conditions.iter().all(|condition| condition.matches(value)))
            .collect(),
    )
}

/// Appends each of the values to each key prefix in `bases`, and returns all combinations.
fn extend(bases: &[BytesMut], values: &[&Datum], order: SortOrder) -> Result<Vec<BytesMut>> {
    let append = |(base, value): (&BytesMut, &&Datum)| {
        let mut key = base.clone();
        value.encode(order, &mut key);
        check_length(key.len()).map(|()| key)
    };
    bases.iter().cartesian_product(values).map(append).collect()
}

/// Returns the range of all keys that start with `base`, followed by a value that meets the comparison.
/// Returns `None` if the range is empty.
pub(super) fn bound_range(
    base: &[u8],
    order: SortOrder,
    predicate: &Predicate,
) -> Option<KeyRange> {
    // `upwards`: the matching values are greater than `bound`. `inclusive`: `bound` itself matches.
    let (bound, upwards, inclusive) = match predicate {
        Predicate::Prefix(prefix) => return Some(string_prefix_range(base, order, prefix)),
        Predicate::Less(bound) => (bound, false, false),
        Predicate::LessOrEqual(bound) => (bound, false, true),
        Predicate::Greater(bound) => (bound, true, false),
        Predicate::GreaterOrEqual(bound) => (bound, true, true),
        Predicate::In(_) => return Some(KeyRange::prefix(base.to_vec())),
        Predicate::Range(bounds) => {
            let narrow =
                |range: KeyRange, bound| range.intersect(&bound_range(base, order, bound)?);
            return bounds
                .iter()
                .try_fold(KeyRange::prefix(base.to_vec()), narrow);
        }
    };

    // A comparison matches only values of the bound's type.
    let same_type = type_range(base, order, bound.datum_type()?);
    let mut key = BytesMut::from(base);
    bound.encode(order, &mut key);
    // The keys with exactly the value `bound` start with `key` and sort before `after`.
    let after = prefix_end(&key);
    let key = key.freeze();

    // The first flag says whether the matching keys follow `key`. Descending order reverses that.
    let side = match (upwards == (order == SortOrder::Asc), inclusive) {
        (true, true) => KeyRange::new(key, None),
        (true, false) => KeyRange::new(after?, None),
        (false, true) => KeyRange {
            start: same_type.start.clone(),
            end: after,
        },
        (false, false) => KeyRange {
            start: same_type.start.clone(),
            end: Some(key),
        },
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

pub(super) fn describe_fields(fields: &[&Field]) -> String {
    fields
        .iter()
        .map(|field| format!("{} {}", field.name, field.order))
        .join(", ")
}
