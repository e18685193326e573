//! Conditions on lists that are meant for the same element.
//!
//! A list meets a condition if one of its elements does. Taken one by one, the conditions in `price >= 20 and price <= 30`
//! would therefore match `[5, 500]`. This module joins them into one condition. Where that is impossible, it rejects the
//! filter.
//!
//! `=` and `in` ask whether the list contains a value, so `tags = "a" and tags = "b"` remains as it is.

use itertools::Itertools;

use super::{Field, FieldSource, FilterCondition, FilterExpr, Predicate};
use kvorum_types::{Error, Result};

type FindField<'c, 'f> = &'c dyn Fn(&str) -> Result<&'f Field>;

impl FilterExpr {
    /// Joins the comparisons of each list that `and` connects, so that one element must pass all of them. The filter
    /// must be [resolved](Self::resolve).
    ///
    /// # Errors
    ///
    /// Those of `find`. `Invalid` if `and` connects other conditions that may be meant for the same element.
    pub fn join_list_ranges<'f>(self, find: FindField<'_, 'f>) -> Result<Self> {
        let parts = match self {
            Self::Condition(_) => return Ok(self),
            // `not a or not b` is the normal form of `not (a and b)`.
            Self::Any(_) => return Ok(self.negated().join_list_ranges(find)?.negated()),
            Self::All(parts) => parts,
        };

        let mut joined: Vec<Self> = Vec::new();
        for part in parts {
            let part = part.join_list_ranges(find)?;
            if let Self::Condition(new) = &part
                && is_comparison(new)
                && find(&new.field)?.is_list()
                && let Some(earlier) = comparison_of(&mut joined, &new.field)
            {
                let bounds = [bounds(&earlier.predicate), bounds(&new.predicate)].concat();
                earlier.predicate = Predicate::Range(bounds);
            } else {
                joined.push(part);
            }
        }

        // Check all pairs of conditions that `and` still connects.
        for [left, right] in joined.iter().array_combinations() {
            for one in left.conditions() {
                for other in right.conditions() {
                    check_independent(one, other, find)?;
                }
            }
        }
        Ok(Self::all(joined))
    }
}

/// Whether a condition asks for an element that passes `<`, `<=`, `>`, `>=` or `prefix`.
fn is_comparison(condition: &FilterCondition) -> bool {
    !condition.is_negated && !matches!(condition.predicate, Predicate::In(_))
}

fn comparison_of<'p>(parts: &'p mut [FilterExpr], field: &str) -> Option<&'p mut FilterCondition> {
    parts.iter_mut().find_map(|part| match part {
        FilterExpr::Condition(one) if one.field == field && is_comparison(one) => Some(one),
        _ => None,
    })
}

fn bounds(predicate: &Predicate) -> &[Predicate] {
    if let Predicate::Range(bounds) = predicate {
        bounds
    } else {
        std::slice::from_ref(predicate)
    }
}

/// Rejects two conditions, joined by `and`, that different elements of one list could meet against the user's intention.
fn check_independent(
    one: &FilterCondition,
    other: &FilterCondition,
    find: FindField<'_, '_>,
) -> Result<()> {
    // A negated condition applies to all elements.
    if one.is_negated || other.is_negated {
        return Ok(());
    }
    let (FieldSource::Path(path), FieldSource::Path(other_path)) =
        (&find(&one.field)?.source, &find(&other.field)?.source)
    else {
        return Ok(());
    };
    if !path.is_list() || !other_path.is_list() {
        return Ok(());
    }

    let advice = if one.field == other.field && is_comparison(one) && is_comparison(other) {
        "write the bounds of each range next to each other, as in `(n > 1 and n < 5) or (n > 10 and n < 20)`"
    } else if one.field != other.field
        && path.container().is_some()
        && path.container() == other_path.container()
    {
        "store both values in one field of the elements, or filter the rows in your program"
    } else {
        return Ok(());
    };
    Err(Error::invalid(format!(
        "an index can't check that the same element of a list meets both `{one}` and `{other}`: {advice}"
    )))
}
