//! Checks the conditions of a query against the types of the search attributes, and evaluates them.
//!
//! As in SQL, a comparison with an attribute that is not set is neither true nor false. So neither `A = 1`
//! nor `A != 1` matches an entry without `A`.

use std::cmp::Ordering;
use std::collections::BTreeSet;

use crate::entries::{EXECUTION_STATUS, Searchable, all_statuses, status_name};
use crate::syntax::{ConditionSyntax, QueryLiteral, QueryOperator};
use kvorum_temporal_workflow::api::enums::IndexedValueType::{
    self, Bool, Datetime, Double, Int, Keyword, KeywordList, Text,
};
use kvorum_temporal_workflow::attributes::{AttributeValue, type_name};
use kvorum_temporal_workflow::calendar::duration_ns;

/// Returns the type of the attribute with a name, or `None` if there is no such attribute.
pub(crate) type AttributeTypes<'a> = &'a dyn Fn(&str) -> Option<IndexedValueType>;

pub(crate) enum ListFilter {
    And(Vec<Self>),
    Or(Vec<Self>),
    Not(Box<Self>),
    /// A comparison of one attribute, such as `A > 1`.
    Test(AttributePredicate),
}

pub(crate) struct AttributePredicate {
    pub(crate) name: String,
    pub(crate) value_type: IndexedValueType,
    pub(crate) operator: QueryOperator,
    pub(crate) operands: Vec<AttributeValue>,
}

impl ListFilter {
    pub(crate) fn new(condition: ConditionSyntax, types: AttributeTypes) -> Result<Self, String> {
        let convert = |parts: Vec<_>| {
            parts
                .into_iter()
                .map(|part| Self::new(part, types))
                .collect::<Result<_, _>>()
        };
        match condition {
            ConditionSyntax::And(mut parts) | ConditionSyntax::Or(mut parts)
                if parts.len() == 1 =>
            {
                Self::new(parts.remove(0), types)
            }
            ConditionSyntax::And(parts) => convert(parts).map(Self::And),
            ConditionSyntax::Or(parts) => convert(parts).map(Self::Or),
            ConditionSyntax::Not(inner) => Ok(Self::Not(Box::new(Self::new(*inner, types)?))),
            ConditionSyntax::Comparison {
                name,
                operator,
                is_negated,
                operands,
            } => {
                let value_type =
                    types(&name).ok_or_else(|| format!("invalid search attribute: {name}"))?;
                let invalid = |reason| format!("invalid expression: {reason}");
                let operands = operands
                    .into_iter()
                    .map(|literal| operand(&name, value_type, literal));
                let operands = operands.collect::<Result<_, _>>().map_err(invalid)?;
                let test = AttributePredicate {
                    name,
                    value_type,
                    operator,
                    operands,
                };
                test.check_operator(is_negated)?;
                Ok(if is_negated {
                    Self::Not(Box::new(Self::Test(test)))
                } else {
                    Self::Test(test)
                })
            }
        }
    }

    pub(crate) fn as_test(&self) -> Option<&AttributePredicate> {
        if let Self::Test(test) = self {
            Some(test)
        } else {
            None
        }
    }

    /// Returns all comparisons.
    pub(crate) fn tests(&self) -> Vec<&AttributePredicate> {
        match self {
            Self::And(parts) | Self::Or(parts) => parts.iter().flat_map(Self::tests).collect(),
            Self::Not(inner) => inner.tests(),
            Self::Test(test) => vec![test],
        }
    }

    pub(crate) fn rename(&mut self, from: &str, to: &str) {
        match self {
            Self::And(parts) | Self::Or(parts) => {
                for part in parts {
                    part.rename(from, to);
                }
            }
            Self::Not(inner) => inner.rename(from, to),
            Self::Test(test) if test.name == from => test.name = to.to_owned(),
            Self::Test(_) => {}
        }
    }

    /// Combines the results of the comparisons. `None` stands for an unknown result.
    pub(crate) fn evaluate(
        &self,
        test: &impl Fn(&AttributePredicate) -> Option<bool>,
    ) -> Option<bool> {
        // One false part decides `AND`, and one true part decides `OR`, even if other parts are unknown.
        let (parts, decisive) = match self {
            Self::Test(comparison) => return test(comparison),
            Self::Not(inner) => return inner.evaluate(test).map(|result| !result),
            Self::And(parts) => (parts, false),
            Self::Or(parts) => (parts, true),
        };
        let mut result = Some(!decisive);
        for part in parts {
            match part.evaluate(test) {
                Some(value) if value == decisive => return Some(decisive),
                Some(_) => {}
                None => result = None,
            }
        }
        result
    }

    /// If the filter restricts the attribute to a fixed set of strings, returns those strings.
    pub(crate) fn required_values(&self, name: &str) -> Option<Vec<&str>> {
        match self {
            // Each part alone restricts the attribute, so take the smallest set.
            Self::And(parts) => parts
                .iter()
                .filter_map(|part| part.required_values(name))
                .min_by_key(Vec::len),
            Self::Or(parts) => {
                // Every part must restrict the attribute.
                let mut values = Vec::new();
                for part in parts {
                    values.extend(part.required_values(name)?);
                }
                Some(values)
            }
            Self::Test(test)
                if test.name == name
                    && matches!(test.operator, QueryOperator::Equal | QueryOperator::In) =>
            {
                test.operands.iter().map(as_str).collect()
            }
            Self::Test(_) | Self::Not(_) => None,
        }
    }
}

impl AttributePredicate {
    fn check_operator(&self, is_negated: bool) -> Result<(), String> {
        let (symbol, is_supported) = match self.operator {
            QueryOperator::Equal | QueryOperator::IsNull => return Ok(()),
            QueryOperator::In => ("IN", self.value_type != Text),
            QueryOperator::StartsWith => ("STARTS_WITH", self.value_type == Keyword),
            QueryOperator::Like => ("LIKE", false),
            QueryOperator::Between => ("BETWEEN", self.is_ordered() && self.value_type != Bool),
            QueryOperator::Less => ("<", self.is_ordered()),
            QueryOperator::LessOrEqual => ("<=", self.is_ordered()),
            QueryOperator::Greater => (">", self.is_ordered()),
            QueryOperator::GreaterOrEqual => (">=", self.is_ordered()),
        };
        if is_supported {
            return Ok(());
        }

        let not = if is_negated { "NOT " } else { "" };
        let type_name = type_name(self.value_type);
        Err(format!(
            "operation is not supported: operator '{not}{symbol}' not supported for {type_name} type search \
             attribute '{}'",
            self.name
        ))
    }

    fn is_ordered(&self) -> bool {
        !matches!(self.value_type, Text | KeywordList)
    }

    pub(crate) fn evaluate(&self, entry: &impl Searchable) -> Option<bool> {
        let values = entry.values(&self.name, self.value_type);
        match self.operator {
            QueryOperator::IsNull => Some(values.is_empty()),
            // Lists and texts that are not set count as empty.
            _ if values.is_empty() && self.is_ordered() => None,
            _ => Some(values.iter().any(|value| self.accepts(value))),
        }
    }

    /// Returns whether the comparison is true for one value of the attribute.
    pub(crate) fn accepts(&self, value: &AttributeValue) -> bool {
        // Compares the value with the operand at an index.
        let compares = |index: usize, is_expected: fn(Ordering) -> bool| {
            let Some(operand) = self.operands.get(index) else {
                return false;
            };
            value.compare(operand).is_some_and(is_expected)
        };
        match self.operator {
            // A text matches if it contains one of the words.
            QueryOperator::Equal if self.value_type == Text => {
                let Some((text, wanted)) = self.with_first_operand(value) else {
                    return false;
                };
                let present: BTreeSet<String> = words(text).collect();
                words(wanted).any(|word| present.contains(&word))
            }
            QueryOperator::Equal | QueryOperator::In => {
                (0..self.operands.len()).any(|index| compares(index, Ordering::is_eq))
            }
            QueryOperator::Less => compares(0, Ordering::is_lt),
            QueryOperator::LessOrEqual => compares(0, Ordering::is_le),
            QueryOperator::Greater => compares(0, Ordering::is_gt),
            QueryOperator::GreaterOrEqual => compares(0, Ordering::is_ge),
            QueryOperator::Between => compares(0, Ordering::is_ge) && compares(1, Ordering::is_le),
            QueryOperator::StartsWith => self
                .with_first_operand(value)
                .is_some_and(|(text, prefix)| text.starts_with(prefix)),
            QueryOperator::Like | QueryOperator::IsNull => false,
        }
    }

    /// Returns a value and the first operand, if both are strings.
    fn with_first_operand<'a>(&'a self, value: &'a AttributeValue) -> Option<(&'a str, &'a str)> {
        let operand = self.operands.first()?;
        Some((as_str(value)?, as_str(operand)?))
    }
}

fn as_str(value: &AttributeValue) -> Option<&str> {
    match value {
        AttributeValue::String(text) => Some(text),
        _ => None,
    }
}

pub(crate) fn words(text: &str) -> impl Iterator<Item = String> {
    text.split(|c: char| !c.is_alphanumeric())
        .filter(|word| !word.is_empty())
        .map(str::to_lowercase)
}

/// Converts a literal to a value that can be compared with the attribute.
fn operand(
    name: &str,
    value_type: IndexedValueType,
    literal: QueryLiteral,
) -> Result<AttributeValue, String> {
    match (literal, value_type) {
        (QueryLiteral::Name(word), _) => Err(format!(
            "column name on the right side of comparison expression (did you forget to quote \"{word}\"?)"
        )),
        (literal, _) if name == EXECUTION_STATUS => status_operand(&literal),
        (QueryLiteral::String(text), _) if name == "ExecutionDuration" => {
            // A duration is written in nanoseconds, with units, or as on a clock.
            let ns = text
                .parse()
                .ok()
                .or_else(|| duration_ns(&text))
                .or_else(|| clock_duration_ns(&text));
            let ns = ns.ok_or_else(|| {
                format!("invalid duration value for search attribute {name}: {text}")
            })?;
            Ok(AttributeValue::Integer(ns.into()))
        }
        (QueryLiteral::String(text), Datetime) => AttributeValue::parse_time(&text)
            .ok_or_else(|| format!("unable to parse datetime '{text}'")),
        (QueryLiteral::String(text), Text) if text.trim().is_empty() => Err(format!(
            "no tokens found filtering on Text type search attribute {name}"
        )),
        (QueryLiteral::String(text), Text | Keyword | KeywordList) => {
            Ok(AttributeValue::String(text))
        }
        (QueryLiteral::Integer(number), Int | Double | Datetime) => {
            Ok(AttributeValue::Integer(number.into()))
        }
        (QueryLiteral::Float(number), Int | Double) => Ok(AttributeValue::Float(number)),
        (QueryLiteral::Boolean(value), Bool) => Ok(AttributeValue::Boolean(value)),
        (literal, _) => Err(format!(
            "invalid value type for search attribute {name} of type {}: {literal}",
            type_name(value_type)
        )),
    }
}

fn status_operand(literal: &QueryLiteral) -> Result<AttributeValue, String> {
    let status = all_statuses().find(|status| match literal {
        QueryLiteral::String(name) => name == status_name(*status) || name == status.as_str_name(),
        QueryLiteral::Integer(number) => *number == *status as i64,
        _ => false,
    });
    let status = status.ok_or_else(|| format!("invalid ExecutionStatus value '{literal}'"))?;
    Ok(AttributeValue::String(status_name(status).to_owned()))
}

/// Parses a duration in the form `hours:minutes:seconds`.
fn clock_duration_ns(text: &str) -> Option<i64> {
    let [hours, minutes, seconds] = text.split(':').collect::<Vec<_>>().try_into().ok()?;
    duration_ns(&format!("{hours}h{minutes}m{seconds}s"))
}
