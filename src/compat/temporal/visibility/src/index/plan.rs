//! Chooses the parts of the index that contain all runs which match a query.

use std::collections::BTreeMap;
use std::ops::{Range, RangeInclusive};

use bytes::Bytes;

use super::rows::{ALL_SORT_KEYS, ListTotals, PostedRun, SortKey, sort_key, split_sort_key};
use super::terms::{
    ALL_RUNS, ID_FIELDS, NAME_FIELDS, attribute_prefix, has_own_term, is_indexed, max_age_ms,
    sortable, status_group, value_terms,
};
use crate::entries::{EXECUTION_STATUS, all_statuses, status_name};
use crate::filter::{AttributePredicate, ListFilter};
use crate::query::ListQuery;
use crate::syntax::QueryOperator;
use kvorum_temporal_workflow::api::enums::{IndexedValueType, WorkflowExecutionStatus};
use kvorum_temporal_workflow::api::is_open;
use kvorum_temporal_workflow::attributes::AttributeValue;

/// Each lookup needs a read in each partition.
const MAX_LOOKUPS: usize = 32;
/// A query with more operands is only evaluated for listing rows, where the caller controls the CPU time.
const MAX_CHEAP_OPERANDS: usize = 64;
const NS_PER_MS: i128 = 1_000_000;
const ANY_TIME: RangeInclusive<u64> = 0..=u64::MAX;

pub(super) enum TermLookup<'q> {
    /// A term, and a comparison that is true for all of its runs.
    One(Bytes, Option<&'q AttributePredicate>),
    /// The terms from the first value up to those that begin with the second.
    Between(Vec<u8>, Vec<u8>),
}

/// An estimate of how many runs a comparison selects, from few to many.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Selectivity {
    Id,
    Value,
    CommonValue,
    Range,
}

pub struct ListPlan<'q> {
    pub(super) query: &'q ListQuery,
    pub(super) namespace: &'q str,
    /// If not empty, each matching run has one of these terms.
    pub(super) lookups: Vec<TermLookup<'q>>,
    /// The statuses that can match, each with true if all runs with this status match.
    pub(super) statuses: BTreeMap<i32, bool>,
    closed_ms: RangeInclusive<u64>,
    /// The bounds for the start time or for the execution time.
    began_ms: RangeInclusive<u64>,
    is_cheap: bool,
    /// Whether postings contain all attributes of the query.
    is_covered: bool,
}

impl<'q> ListPlan<'q> {
    pub fn new(query: &'q ListQuery, namespace: &'q str) -> Self {
        let filter = &query.filter;
        let tests = query.filter.tests();
        let closed_ms = time_bounds(filter, "CloseTime");
        let possible = all_statuses()
            .skip(1)
            .filter(|status| closed_ms == ANY_TIME || !is_open(*status));
        let statuses = possible.filter_map(|status| {
            let result = filter.evaluate(&|test| evaluate_for_status(test, status));
            (result != Some(false)).then_some((status.into(), result.is_some()))
        });
        let started_ms =
            Some(time_bounds(filter, "StartTime")).filter(|bounds| *bounds != ANY_TIME);
        let posted = [EXECUTION_STATUS, "StartTime", "ExecutionTime", "CloseTime"];
        Self {
            query,
            namespace,
            lookups: lookups(filter)
                .map(|(_, lookups)| lookups)
                .unwrap_or_default(),
            statuses: statuses.collect(),
            closed_ms,
            began_ms: started_ms.unwrap_or_else(|| time_bounds(filter, "ExecutionTime")),
            is_cheap: tests
                .iter()
                .map(|test| test.operands.len().max(1))
                .sum::<usize>()
                <= MAX_CHEAP_OPERANDS,
            is_covered: tests
                .iter()
                .all(|test| posted.contains(&test.name.as_str())),
        }
    }

    /// Returns the sorted spans within a part of the list that contain all matching runs up to an age.
    pub(super) fn spans(&self, within: Range<SortKey>, max_age_ms: u64) -> Vec<Range<SortKey>> {
        let mut spans: Vec<Range<SortKey>> = Vec::new();
        for is_closed in [false, true] {
            let can_match = all_statuses()
                .any(|it| is_open(it) != is_closed && self.statuses.contains_key(&it.into()));
            let oldest_ms = self
                .began_ms
                .start()
                .saturating_sub(max_age_ms)
                .max(*self.closed_ms.start());
            let newest_ms = self
                .began_ms
                .end()
                .saturating_add(max_age_ms)
                .min(*self.closed_ms.end());
            let span = sort_key(is_closed, newest_ms).max(within.start)
                ..(sort_key(is_closed, oldest_ms) + 1).min(within.end);
            match spans.last_mut() {
                _ if span.is_empty() || !can_match => {}
                Some(last) if last.end == span.start => last.end = span.end,
                _ => spans.push(span),
            }
        }
        spans
    }

    /// Considers the open runs and the closed runs separately. If at most one in `rarity` of them has a possible status,
    /// returns the groups of these statuses. Also returns the part of the list for which this is not the case.
    pub(super) fn rare_statuses(
        &self,
        totals: &ListTotals,
        rarity: i64,
    ) -> (Vec<u8>, Range<SortKey>) {
        let mut groups = Vec::new();
        let mut rest = ALL_SORT_KEYS;
        let runs = |status: &i32| totals.of(status_group(*status));
        for (is_closed, bound) in [(false, &mut rest.start), (true, &mut rest.end)] {
            let mut statuses: Vec<i32> = all_statuses()
                .filter(|it| is_open(*it) != is_closed)
                .map(i32::from)
                .collect();
            let all: i64 = statuses.iter().map(runs).sum();
            statuses.retain(|status| self.statuses.contains_key(status) && runs(status) > 0);
            if statuses
                .iter()
                .map(runs)
                .sum::<i64>()
                .saturating_mul(rarity)
                <= all
            {
                groups.extend(statuses.into_iter().map(status_group));
                *bound = sort_key(true, u64::MAX);
            }
        }
        (groups, rest)
    }

    /// How rare the statuses must be to be preferred to [`groups`](Self::groups).
    pub(super) fn useful_rarity(&self) -> i64 {
        if self.began_ms == ANY_TIME { 2 } else { 8 }
    }

    /// Returns groups that contain all runs, or `None` if it is cheaper to read the listing rows.
    pub(super) fn groups(&self, totals: &ListTotals) -> Option<Vec<u8>> {
        if self.began_ms == ANY_TIME {
            return self.is_covered.then(|| vec![ALL_RUNS]);
        }
        Some(
            totals
                .0
                .keys()
                .copied()
                .filter(|group| max_age_ms(*group).is_some())
                .collect(),
        )
    }

    /// Returns whether a run matches, or `None` if only its listing row can tell. `holds` is true for the run.
    pub(super) fn evaluate(
        &self,
        at: SortKey,
        run: &PostedRun,
        holds: Option<&AttributePredicate>,
    ) -> Option<bool> {
        let status = match self.statuses.get(&run.status) {
            None => return Some(false),
            Some(true) => return Some(true),
            Some(false) if !self.is_cheap => return None,
            Some(false) => WorkflowExecutionStatus::try_from(run.status).ok()?,
        };
        let (is_closed, time_ms) = split_sort_key(at);
        self.query.filter.evaluate(&|test| {
            let age_ms = match test.name.as_str() {
                _ if holds.is_some_and(|holds| std::ptr::eq(holds, test)) => return Some(true),
                "StartTime" => run.ages_ms.0,
                "ExecutionTime" => run.ages_ms.1,
                "CloseTime" if is_closed => 0,
                _ => return evaluate_for_status(test, status),
            };
            let time_ns = (i128::from(time_ms) - i128::from(age_ms)) * NS_PER_MS;
            Some(test.accepts(&AttributeValue::Integer(time_ns)))
        })
    }
}

fn evaluate_for_status(test: &AttributePredicate, status: WorkflowExecutionStatus) -> Option<bool> {
    match test.name.as_str() {
        EXECUTION_STATUS => {
            Some(test.accepts(&AttributeValue::String(status_name(status).to_owned())))
        }
        "CloseTime" if test.operator == QueryOperator::IsNull => Some(is_open(status)),
        _ => None,
    }
}

/// Returns the smallest and the largest value that a comparison may accept.
fn operand_bounds(test: &AttributePredicate) -> [Option<&AttributeValue>; 2] {
    let first = test.operands.first();
    let last = test.operands.last();
    match test.operator {
        QueryOperator::Equal | QueryOperator::Between | QueryOperator::StartsWith => [first, last],
        QueryOperator::Less | QueryOperator::LessOrEqual => [None, last],
        QueryOperator::Greater | QueryOperator::GreaterOrEqual => [first, None],
        QueryOperator::In | QueryOperator::Like | QueryOperator::IsNull => [None, None],
    }
}

fn time_bounds(filter: &ListFilter, name: &str) -> RangeInclusive<u64> {
    match filter {
        ListFilter::And(parts) => parts
            .iter()
            .map(|part| time_bounds(part, name))
            .fold(ANY_TIME, |all, part| {
                *all.start().max(part.start())..=*all.end().min(part.end())
            }),
        ListFilter::Test(test) if test.name == name => {
            let [first_ms, last_ms] = operand_bounds(test).map(|bound| match bound {
                Some(AttributeValue::Integer(ns)) => u64::try_from((ns / NS_PER_MS).max(0)).ok(),
                _ => None,
            });
            first_ms.unwrap_or(0)..=last_ms.unwrap_or(u64::MAX)
        }
        _ => ANY_TIME,
    }
}

fn lookups(filter: &ListFilter) -> Option<(Selectivity, Vec<TermLookup<'_>>)> {
    let found = match filter {
        ListFilter::And(parts) => {
            let ranges = parts
                .iter()
                .filter_map(ListFilter::as_test)
                .filter(|test| is_range(test));
            let ranges = Vec::from_iter(ranges);
            // The combined range comes first, so that it is preferred to its halves.
            between(&ranges)
                .into_iter()
                .chain(parts.iter().filter_map(lookups))
                .min_by_key(|it| (it.0, it.1.len()))?
        }
        ListFilter::Or(parts) => {
            let parts: Vec<_> = parts.iter().map(lookups).collect::<Option<_>>()?;
            (
                parts.iter().map(|part| part.0).max()?,
                parts.into_iter().flat_map(|part| part.1).collect(),
            )
        }
        ListFilter::Not(inner) => {
            // A text without words has no terms.
            let test = inner
                .as_test()
                .filter(|it| it.value_type != IndexedValueType::Text && is_indexed(&it.name));
            between(&[test.filter(|test| test.operator == QueryOperator::IsNull)?])?
        }
        ListFilter::Test(test) if is_range(test) => between(&[test])?,
        ListFilter::Test(test) => equal_values(test)?,
    };
    Some(found).filter(|(_, lookups)| lookups.len() <= MAX_LOOKUPS)
}

fn is_range(test: &AttributePredicate) -> bool {
    is_indexed(&test.name)
        && test.operator != QueryOperator::Equal
        && operand_bounds(test) != [None, None]
}

/// Returns a range of terms for the attribute of the first comparison, given that all comparisons are true.
fn between<'q>(tests: &[&AttributePredicate]) -> Option<(Selectivity, Vec<TermLookup<'q>>)> {
    let AttributePredicate {
        name, value_type, ..
    } = tests.first()?;
    let [first, last] = [0, 1].map(|side| {
        let bound = tests
            .iter()
            .filter(|test| test.name == *name)
            .find_map(|test| operand_bounds(test)[side]);
        [
            attribute_prefix(name, *value_type),
            bound.map(sortable).unwrap_or_default(),
        ]
        .concat()
    });
    Some((Selectivity::Range, vec![TermLookup::Between(first, last)]))
}

fn equal_values(test: &AttributePredicate) -> Option<(Selectivity, Vec<TermLookup<'_>>)> {
    let name = test.name.as_str();
    let breadth = match test.operator {
        QueryOperator::Equal | QueryOperator::In if is_indexed(name) => match test.value_type {
            _ if ID_FIELDS.contains(&name) => Selectivity::Id,
            _ if NAME_FIELDS.contains(&name) => Selectivity::CommonValue,
            IndexedValueType::Bool => Selectivity::CommonValue,
            _ => Selectivity::Value,
        },
        _ => return None,
    };
    let lookups = test.operands.iter().flat_map(|value| {
        let is_exact = breadth != Selectivity::Id && has_own_term(value);
        let holds = is_exact.then_some(test);
        value_terms(name, test.value_type, value)
            .into_iter()
            .map(move |term| TermLookup::One(term, holds))
    });
    Some((breadth, lookups.take(MAX_LOOKUPS + 1).collect()))
}
