//! Chooses the parts of the index that contain all runs which match a query.
//!
//! The index has a *posting*, a list of runs, for each *term*: a value of an attribute, or a *group* such as the runs
//! with one status. A plan narrows the search in three ways: by the terms of attributes (*lookups*), by status, and by
//! time (*spans* of sort keys).
//!
//! A *listing row* describes one run completely, whereas a posting has only its status and its times. The *sort key* of a
//! run is its place in the list: the open runs form the first half and the closed ones the second, each with the newest
//! run first. The *totals* are the number of runs in each group.
//!
//! An open run is listed under its start time, and a closed one under its close time. The *age* of a run is the larger
//! of the distances from this time to its start time and to its execution time. An *age group* has the runs up to a
//! maximum age. So for `StartTime` from 100 s to 110 s, a group with ages up to 4 s is only read from 96 s to 114 s.
//!
//! `ListScanner` searches each half of the list in the first of these ways that applies, and only within `spans`:
//!
//! 1. Through the groups from `rare_statuses`, if very few runs have a status that can match.
//! 2. Through the `lookups`, if there are any, and they don't find too many postings.
//! 3. Like 1, but with the lower threshold `useful_rarity`.
//! 4. Through the `groups`, or else through the listing rows.
//!
//! A plan often evaluates the filter with only some of a run's attributes. The result is then an `Option<bool>`, in which
//! `None` means that the known attributes don't decide it.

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
use crate::tuning::{MAX_CHEAP_OPERANDS, MAX_LOOKUPS};
use kvorum_temporal_workflow::api::enums::{IndexedValueType, WorkflowExecutionStatus};
use kvorum_temporal_workflow::api::is_open;
use kvorum_temporal_workflow::attributes::AttributeValue;

const NS_PER_MS: i128 = 1_000_000;
const ANY_TIME: RangeInclusive<u64> = 0..=u64::MAX;

pub(super) enum TermLookup<'q> {
    /// A term, and the comparison of the query that it proves, if any. The term for `Color = 'red'` proves this
    /// comparison for all runs in its postings. A term that several values or attributes share proves nothing.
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

/// Terms that together contain all runs which match a filter.
struct TermChoice<'q> {
    selectivity: Selectivity,
    lookups: Vec<TermLookup<'q>>,
}

/// The parts of the index that a query reads.
pub struct ListPlan<'q> {
    pub(super) query: &'q ListQuery,
    pub(super) namespace: &'q str,
    /// Each matching run has one of these terms. Empty if the filter has no usable terms, as for `A != 1`.
    pub(super) lookups: Vec<TermLookup<'q>>,
    /// What the status alone says about a run:
    ///
    /// - no entry: the run doesn't match
    /// - `true`: the run matches
    /// - `false`: the run may match, depending on its other attributes
    pub(super) statuses: BTreeMap<i32, bool>,
    /// The bounds for the close time, or `ANY_TIME` if the filter has none.
    closed_ms: RangeInclusive<u64>,
    /// The bounds for the start time. If the filter has none, those for the execution time, or else `ANY_TIME`.
    began_ms: RangeInclusive<u64>,
    /// Whether the query is small enough to be evaluated for the runs in postings.
    is_cheap: bool,
    /// Whether postings contain all attributes of the query.
    is_covered: bool,
}

impl<'q> ListPlan<'q> {
    pub fn new(query: &'q ListQuery, namespace: &'q str) -> Self {
        let filter = &query.filter;
        let closed_ms = time_bounds(filter, "CloseTime");
        let mut began_ms = time_bounds(filter, "StartTime");
        if began_ms == ANY_TIME {
            began_ms = time_bounds(filter, "ExecutionTime");
        }

        // Evaluate the filter for each status alone. The first status is `Unspecified`, which no run has.
        let mut statuses = BTreeMap::new();
        for status in all_statuses().skip(1) {
            if is_open(status) && closed_ms != ANY_TIME {
                continue;
            }
            let result = filter.evaluate(&|test| evaluate_for_status(test, status));
            if result != Some(false) {
                statuses.insert(status.into(), result == Some(true));
            }
        }

        let tests = filter.tests();
        let operands: usize = tests.iter().map(|test| test.operands.len().max(1)).sum();
        let posted = [EXECUTION_STATUS, "StartTime", "ExecutionTime", "CloseTime"];
        Self {
            query,
            namespace,
            lookups: choose_terms(filter)
                .map(|choice| choice.lookups)
                .unwrap_or_default(),
            statuses,
            closed_ms,
            began_ms,
            is_cheap: operands <= MAX_CHEAP_OPERANDS,
            is_covered: tests
                .iter()
                .all(|test| posted.contains(&test.name.as_str())),
        }
    }

    /// Returns the sorted spans within a part of the list that contain all matching runs up to an age.
    pub(super) fn spans(&self, within: Range<SortKey>, max_age_ms: u64) -> Vec<Range<SortKey>> {
        // A run is listed under a time that differs from the time at which it began by at most its age.
        let oldest_ms = self.began_ms.start().saturating_sub(max_age_ms);
        let oldest_ms = oldest_ms.max(*self.closed_ms.start());
        let newest_ms = self.began_ms.end().saturating_add(max_age_ms);
        let newest_ms = newest_ms.min(*self.closed_ms.end());

        // Open runs sort before closed ones, and newer runs before older ones.
        let mut spans: Vec<Range<SortKey>> = Vec::new();
        for is_closed in [false, true] {
            let can_match = all_statuses().any(|status| {
                is_open(status) != is_closed && self.statuses.contains_key(&status.into())
            });
            let start = sort_key(is_closed, newest_ms).max(within.start);
            let end = (sort_key(is_closed, oldest_ms) + 1).min(within.end);
            if start >= end || !can_match {
                continue;
            }
            match spans.last_mut() {
                Some(last) if last.end == start => last.end = end,
                _ => spans.push(start..end),
            }
        }
        spans
    }

    /// Finds the halves of the list in which at most one run in `rarity` has a status that can match. Returns the groups of
    /// these statuses, and the sort keys of the other halves, which must be searched in another way.
    ///
    /// For example, a query selects running and failed runs, and `rarity` is 8. All open runs are running, but only 1% of
    /// the closed ones have failed. The result is the group of the failed runs, and the sort keys of the open runs.
    pub(super) fn rare_statuses(
        &self,
        totals: &ListTotals,
        rarity: i64,
    ) -> (Vec<u8>, Range<SortKey>) {
        let mut groups = Vec::new();
        let mut rest = ALL_SORT_KEYS;
        let runs = |status: &i32| totals.of(status_group(*status));
        let first_closed = sort_key(true, u64::MAX);

        for is_closed in [false, true] {
            let mut statuses: Vec<i32> = all_statuses()
                .filter(|status| is_open(*status) != is_closed)
                .map(i32::from)
                .collect();
            let all_runs: i64 = statuses.iter().map(runs).sum();
            statuses.retain(|status| self.statuses.contains_key(status) && runs(status) > 0);
            let possible_runs: i64 = statuses.iter().map(runs).sum();
            if possible_runs.saturating_mul(rarity) > all_runs {
                continue;
            }

            // The groups replace this half of the list.
            groups.extend(statuses.into_iter().map(status_group));
            if is_closed {
                rest.end = first_closed;
            } else {
                rest.start = first_closed;
            }
        }
        (groups, rest)
    }

    /// Returns the `rarity` from which [`rare_statuses`](Self::rare_statuses) are preferred to [`groups`](Self::groups).
    /// With a bound on the start time, those groups narrow the search too, so the statuses must be rarer.
    pub(super) fn useful_rarity(&self) -> i64 {
        if self.began_ms == ANY_TIME { 2 } else { 8 }
    }

    /// Returns groups that contain all runs, or `None` if it is cheaper to read the listing rows.
    pub(super) fn groups(&self, totals: &ListTotals) -> Option<Vec<u8>> {
        // Without a bound on the start, the postings only help if they can answer the query without listing rows.
        if self.began_ms == ANY_TIME {
            return if self.is_covered {
                Some(vec![ALL_RUNS])
            } else {
                None
            };
        }

        // Each age group has its own maximum age, and so its own narrow spans.
        let groups = totals.0.keys().copied();
        let age_groups = groups.filter(|group| max_age_ms(*group).is_some());
        Some(age_groups.collect())
    }

    /// Returns whether a run that is listed at `at` matches, or `None` if only its listing row can tell. The comparison
    /// `proven` is known to be true for the run, because of the term in whose posting it was found.
    pub(super) fn evaluate(
        &self,
        at: SortKey,
        run: &PostedRun,
        proven: Option<&AttributePredicate>,
    ) -> Option<bool> {
        // The status may decide alone. Otherwise, evaluate the filter, unless it is too large.
        let status = match self.statuses.get(&run.status) {
            None => return Some(false),
            Some(true) => return Some(true),
            Some(false) if !self.is_cheap => return None,
            Some(false) => WorkflowExecutionStatus::try_from(run.status).ok()?,
        };
        let (is_closed, time_ms) = split_sort_key(at);
        self.query.filter.evaluate(&|test| {
            if proven.is_some_and(|proven| std::ptr::eq(proven, test)) {
                return Some(true);
            }

            // A posting has the times of a run as distances from its sort key.
            let age_ms = match test.name.as_str() {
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

/// Returns the result of a comparison for all runs with a status, or `None` if it depends on more than the status.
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

/// Returns the times, in milliseconds, that the attribute `name` can have in a matching run.
fn time_bounds(filter: &ListFilter, name: &str) -> RangeInclusive<u64> {
    match filter {
        ListFilter::And(parts) => {
            let (mut first_ms, mut last_ms) = ANY_TIME.into_inner();
            for part in parts {
                let bounds = time_bounds(part, name);
                first_ms = first_ms.max(*bounds.start());
                last_ms = last_ms.min(*bounds.end());
            }
            first_ms..=last_ms
        }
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

/// Returns the most selective terms for a filter, or `None` if it has none, or needs too many.
fn choose_terms(filter: &ListFilter) -> Option<TermChoice<'_>> {
    let choice = match filter {
        // The terms of any part will do.
        ListFilter::And(parts) => {
            let tests = parts.iter().filter_map(ListFilter::as_test);
            let ranges: Vec<_> = tests.filter(|test| is_range(test)).collect();

            // The combined range comes first, so that it is preferred to its halves.
            let mut choices = Vec::new();
            if let Some(combined) = between(&ranges) {
                choices.push(combined);
            }
            choices.extend(parts.iter().filter_map(choose_terms));
            choices
                .into_iter()
                .min_by_key(|choice| (choice.selectivity, choice.lookups.len()))?
        }
        // The terms of all parts are needed.
        ListFilter::Or(parts) => {
            let choices: Vec<_> = parts.iter().map(choose_terms).collect::<Option<_>>()?;
            TermChoice {
                selectivity: choices.iter().map(|choice| choice.selectivity).max()?,
                lookups: choices
                    .into_iter()
                    .flat_map(|choice| choice.lookups)
                    .collect(),
            }
        }
        // `IS NOT NULL` selects all terms of an attribute. But a text without words has no terms.
        ListFilter::Not(inner) => {
            let test = inner.as_test()?;
            let always_has_terms =
                is_indexed(&test.name) && test.value_type != IndexedValueType::Text;
            if test.operator != QueryOperator::IsNull || !always_has_terms {
                return None;
            }
            between(&[test])?
        }
        ListFilter::Test(test) if is_range(test) => between(&[test])?,
        ListFilter::Test(test) => equal_values(test)?,
    };
    if choice.lookups.len() > MAX_LOOKUPS {
        return None;
    }
    Some(choice)
}

fn is_range(test: &AttributePredicate) -> bool {
    is_indexed(&test.name)
        && test.operator != QueryOperator::Equal
        && operand_bounds(test) != [None, None]
}

/// Returns a range of terms for the attribute of the first comparison, given that all comparisons are true.
fn between<'q>(tests: &[&AttributePredicate]) -> Option<TermChoice<'q>> {
    let AttributePredicate {
        name, value_type, ..
    } = tests.first()?;
    let mut lower = None;
    let mut upper = None;
    for test in tests.iter().filter(|test| test.name == *name) {
        let [first, last] = operand_bounds(test);
        lower = lower.or(first);
        upper = upper.or(last);
    }

    let term = |bound: Option<&AttributeValue>| {
        let mut term = attribute_prefix(name, *value_type);
        if let Some(value) = bound {
            term.extend(sortable(value));
        }
        term
    };
    Some(TermChoice {
        selectivity: Selectivity::Range,
        lookups: vec![TermLookup::Between(term(lower), term(upper))],
    })
}

/// Returns the terms for the operands of `=` or `IN`.
fn equal_values(test: &AttributePredicate) -> Option<TermChoice<'_>> {
    let name = test.name.as_str();
    if !matches!(test.operator, QueryOperator::Equal | QueryOperator::In) || !is_indexed(name) {
        return None;
    }

    let selectivity = if ID_FIELDS.contains(&name) {
        Selectivity::Id
    } else if NAME_FIELDS.contains(&name) || test.value_type == IndexedValueType::Bool {
        Selectivity::CommonValue
    } else {
        Selectivity::Value
    };
    let lookups = test.operands.iter().flat_map(|value| {
        // Different id attributes share their terms, and so do large integers. Such a term doesn't prove a match.
        let is_exact = selectivity != Selectivity::Id && has_own_term(value);
        let proven = if is_exact { Some(test) } else { None };
        value_terms(name, test.value_type, value)
            .into_iter()
            .map(move |term| TermLookup::One(term, proven))
    });

    // One lookup over the limit is enough to reject the choice.
    let lookups = lookups.take(MAX_LOOKUPS + 1).collect();
    Some(TermChoice {
        selectivity,
        lookups,
    })
}
