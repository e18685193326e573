//! Filters of queries and of partial indexes.
//!
//! A filter is kept in negation normal form: `not (a = 1 or b < 2)` becomes `a != 1 and not b < 2`. Unlike in SQL, a
//! condition is never unknown, so each row matches either a filter or its negation.

use std::borrow::Cow;
use std::fmt;

use itertools::Itertools;

use super::datum::fold_case;
use super::{Datum, Field, check_limit};
use crate::index::limits::{MAX_FILTER_VALUES, MAX_QUERY_CONDITIONS};
use kvorum_types::{Error, Result};

/// A test of a single value.
///
/// `<`, `<=`, `>`, `>=` and `prefix` only match values of the same type: `score >= 10` matches no string. `=`
/// compares values of all types, and null equals null.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Predicate {
    /// `=` or `in`: the value is one of these, which must be sorted and distinct. See [`Predicate::one_of`].
    In(Vec<Datum>),
    /// `<`: the value is less than this bound, which must not be null.
    Less(Datum),
    /// `<=`: the value is less than or equal to this bound, which must not be null.
    LessOrEqual(Datum),
    /// `>`: the value is greater than this bound, which must not be null.
    Greater(Datum),
    /// `>=`: the value is greater than or equal to this bound, which must not be null.
    GreaterOrEqual(Datum),
    /// `prefix`: the value is a string with this prefix.
    Prefix(String),
    /// Several comparisons that the same element of a list must pass: see [`FilterExpr::join_list_ranges`].
    Range(Vec<Predicate>),
}

impl Predicate {
    /// Returns the predicate `in` for values in any order.
    pub fn one_of(values: impl IntoIterator<Item = Datum>) -> Self {
        Self::In(values.into_iter().sorted_unstable().dedup().collect())
    }

    fn matches(&self, datum: &Datum) -> bool {
        let is_comparable = |bound: &Datum| bound.datum_type() == datum.datum_type();
        match self {
            Self::In(values) => values.binary_search(datum).is_ok(),
            Self::Less(bound) => is_comparable(bound) && datum < bound,
            Self::LessOrEqual(bound) => is_comparable(bound) && datum <= bound,
            Self::Greater(bound) => is_comparable(bound) && datum > bound,
            Self::GreaterOrEqual(bound) => is_comparable(bound) && datum >= bound,
            Self::Prefix(prefix) => {
                matches!(datum, Datum::String(text) if text.starts_with(prefix.as_str()))
            }
            Self::Range(bounds) => bounds.iter().all(|bound| bound.matches(datum)),
        }
    }

    /// Returns the operator and its values.
    fn parts(&self) -> (&'static str, Cow<'_, [Datum]>) {
        match self {
            Self::In(values) => (if values.len() == 1 { "=" } else { "in" }, values.into()),
            Self::Less(bound) => ("<", bound.elements().into()),
            Self::LessOrEqual(bound) => ("<=", bound.elements().into()),
            Self::Greater(bound) => (">", bound.elements().into()),
            Self::GreaterOrEqual(bound) => (">=", bound.elements().into()),
            Self::Prefix(prefix) => ("prefix", vec![Datum::String(prefix.clone())].into()),
            Self::Range(bounds) => (
                "range",
                bounds
                    .iter()
                    .flat_map(|bound| bound.parts().1.into_owned())
                    .collect(),
            ),
        }
    }

    fn fold_case(&self) -> Self {
        match self {
            Self::In(values) => Self::one_of(values.iter().map(Datum::fold_case)),
            Self::Less(bound) => Self::Less(bound.fold_case()),
            Self::LessOrEqual(bound) => Self::LessOrEqual(bound.fold_case()),
            Self::Greater(bound) => Self::Greater(bound.fold_case()),
            Self::GreaterOrEqual(bound) => Self::GreaterOrEqual(bound.fold_case()),
            Self::Prefix(prefix) => Self::Prefix(fold_case(prefix)),
            Self::Range(bounds) => Self::Range(bounds.iter().map(Self::fold_case).collect()),
        }
    }
}

/// A condition on one field.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct FilterCondition {
    /// The field's name or JSON path.
    pub field: String,
    /// The test of the field's value. A list passes it if one of its elements does.
    pub predicate: Predicate,
    /// Whether the value must fail the test.
    pub is_negated: bool,
}

impl FilterCondition {
    /// Returns whether a field with this [comparable](Field::comparable) value meets the condition.
    pub fn matches(&self, datum: &Datum) -> bool {
        let passes = datum
            .elements()
            .iter()
            .any(|element| self.predicate.matches(element));
        if self.is_negated { !passes } else { passes }
    }

    /// Returns the values that `=` or `in` allows, or `None` for other conditions.
    pub fn listed_values(&self) -> Option<&[Datum]> {
        match &self.predicate {
            Predicate::In(values) if !self.is_negated => Some(values),
            _ => None,
        }
    }

    fn resolve(&self, index: &str, field: &Field) -> Result<Self> {
        let name = &field.name;
        let (_, values) = self.predicate.parts();
        if let Some(known) = field.known_type()
            && let Some(other) = values.iter().find(|value| !value.fits(known))
        {
            let shown: String = other.to_string().chars().take(100).collect();
            return Err(Error::invalid(format!(
                "{name} is a {} in index {index} and can't be compared with {shown}",
                known.name()
            )));
        }
        if !matches!(self.predicate, Predicate::In(_)) && values.contains(&Datum::Null) {
            return Err(Error::invalid(format!(
                "{name} is compared with null, which has no order: use = or !="
            )));
        }

        let predicate = if field.ignores_case {
            self.predicate.fold_case()
        } else {
            self.predicate.clone()
        };
        Ok(Self {
            field: name.clone(),
            predicate,
            is_negated: self.is_negated,
        })
    }
}

impl fmt::Display for FilterCondition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Predicate::Range(bounds) = &self.predicate {
            let condition = |bound: &Predicate| FilterExpr::condition(&self.field, bound.clone());
            let all = FilterExpr::all(bounds.iter().map(condition));
            return if self.is_negated {
                write!(f, "not ({all})")
            } else {
                write!(f, "{all}")
            };
        }

        let field = &self.field;
        let (operator, values) = self.predicate.parts();
        let values = values.iter().join(", ");
        let not = if self.is_negated { "not " } else { "" };
        match operator {
            "in" => write!(f, "{field} {not}in ({values})"),
            "=" if self.is_negated => write!(f, "{field} != {values}"),
            _ => write!(f, "{not}{field} {operator} {values}"),
        }
    }
}

/// A filter, such as `country = "FR" and (score >= 10 or not name prefix "A")`. The default matches all rows.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum FilterExpr {
    /// A single condition.
    Condition(FilterCondition),
    /// `and`.
    All(Vec<FilterExpr>),
    /// `or`.
    Any(Vec<FilterExpr>),
}

impl Default for FilterExpr {
    fn default() -> Self {
        Self::All(Vec::new())
    }
}

impl FilterExpr {
    /// Returns a filter with one condition.
    pub fn condition(field: impl Into<String>, predicate: Predicate) -> Self {
        Self::Condition(FilterCondition {
            field: field.into(),
            predicate,
            is_negated: false,
        })
    }

    /// Joins filters with `and`.
    pub fn all(parts: impl IntoIterator<Item = Self>) -> Self {
        let mut flat = Vec::new();
        for part in parts {
            match part {
                Self::All(inner) => flat.extend(inner),
                other => flat.push(other),
            }
        }

        if flat.len() == 1 {
            return flat.remove(0);
        }
        Self::All(flat)
    }

    /// Joins filters with `or`.
    pub fn any(parts: impl IntoIterator<Item = Self>) -> Self {
        let mut flat = Vec::new();
        for part in parts {
            match part {
                Self::Any(inner) => flat.extend(inner),
                other => flat.push(other),
            }
        }

        if flat.len() == 1 {
            return flat.remove(0);
        }
        // An empty part matches all rows, so the other parts don't matter.
        if flat.iter().any(Self::is_empty) {
            return Self::default();
        }
        Self::Any(flat)
    }

    /// Returns the filter that matches all other rows.
    #[must_use]
    pub fn negated(self) -> Self {
        match self {
            Self::Condition(one) => Self::Condition(FilterCondition {
                is_negated: !one.is_negated,
                ..one
            }),
            Self::All(parts) => Self::any(parts.into_iter().map(Self::negated)),
            Self::Any(parts) => Self::all(parts.into_iter().map(Self::negated)),
        }
    }

    /// Whether the filter has no conditions, and therefore matches all rows.
    pub fn is_empty(&self) -> bool {
        self.conjuncts().is_empty()
    }

    /// Returns the parts that the outermost `and` joins.
    pub fn conjuncts(&self) -> &[Self] {
        if let Self::All(parts) = self {
            parts
        } else {
            std::slice::from_ref(self)
        }
    }

    /// Returns the conditions at all levels.
    pub fn conditions(&self) -> Vec<&FilterCondition> {
        match self {
            Self::Condition(condition) => vec![condition],
            Self::All(parts) | Self::Any(parts) => {
                parts.iter().flat_map(Self::conditions).collect()
            }
        }
    }

    /// Replaces the conditions that `keep` rejects by "true". The result matches at least the same rows.
    #[must_use]
    pub fn relaxed(&self, keep: &dyn Fn(&FilterCondition) -> bool) -> Self {
        match self {
            Self::Condition(condition) if keep(condition) => self.clone(),
            Self::Condition(_) => Self::default(),
            Self::All(parts) => Self::all(parts.iter().map(|part| part.relaxed(keep))),
            Self::Any(parts) => Self::any(parts.iter().map(|part| part.relaxed(keep))),
        }
    }

    /// Returns whether a row matches. `meets` tests one condition on the row.
    pub fn matches(&self, meets: impl Fn(&FilterCondition) -> bool) -> bool {
        self.try_matches::<!>(&|condition| Ok(meets(condition))) == Ok(true)
    }

    /// Like [`matches`](Self::matches), but returns the first error of `meets` unless the other conditions decide.
    pub fn try_matches<E>(
        &self,
        meets: &dyn Fn(&FilterCondition) -> Result<bool, E>,
    ) -> Result<bool, E> {
        // One part with the result `decisive` decides: false for `and`, and true for `or`.
        let (parts, decisive) = match self {
            Self::Condition(condition) => return meets(condition),
            Self::All(parts) => (parts, false),
            Self::Any(parts) => (parts, true),
        };
        let mut result = Ok(!decisive);
        for part in parts {
            match part.try_matches(meets) {
                Ok(found) if found == decisive => return Ok(decisive),
                other => result = result.and(other),
            }
        }
        result
    }

    /// Returns the filter with the names of the fields that `find` returns, and with [comparable](Field::comparable) values.
    ///
    /// # Errors
    ///
    /// Those of `find`, and `Invalid` if a value does not suit its field.
    pub fn resolve<'f>(
        &self,
        index: &str,
        find: &dyn Fn(&str) -> Result<&'f Field>,
    ) -> Result<Self> {
        let each = |parts: &[Self]| {
            parts
                .iter()
                .map(|part| part.resolve(index, find))
                .collect::<Result<Vec<_>>>()
        };
        match self {
            Self::Condition(one) => one.resolve(index, find(&one.field)?).map(Self::Condition),
            Self::All(parts) => each(parts).map(Self::All),
            Self::Any(parts) => each(parts).map(Self::Any),
        }
    }

    /// Fails with `Invalid` if the filter has too many conditions or values.
    pub fn check_size(&self) -> Result<()> {
        let conditions = self.conditions();
        check_limit(
            "the filter",
            conditions.len(),
            "conditions",
            MAX_QUERY_CONDITIONS,
        )?;
        let values = conditions
            .iter()
            .map(|condition| condition.predicate.parts().1.len())
            .sum();
        check_limit("the filter", values, "values", MAX_FILTER_VALUES)
    }
}

impl fmt::Display for FilterExpr {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let operand = |part: &Self| {
            if let Self::Any(_) = part {
                format!("({part})")
            } else {
                part.to_string()
            }
        };
        match self {
            Self::Condition(condition) => write!(f, "{condition}"),
            Self::All(parts) => f.write_str(&parts.iter().map(operand).join(" and ")),
            Self::Any(parts) => f.write_str(&parts.iter().join(" or ")),
        }
    }
}
