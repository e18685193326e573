//! A checked query, and the result of counting the runs that match it.

use std::collections::BTreeMap;

use super::entries::{EXECUTION_STATUS, SCHEDULE_ID, Searchable, all_statuses, status_name};
use super::filter::{AttributeTest, AttributeTypes, ListFilter};
use super::syntax;
use crate::api::enums::{IndexedValueType, WorkflowExecutionStatus};
use crate::api::schedule::ScheduleListEntry;
use crate::api::service::CountWorkflowExecutionsResponse;
use crate::api::service::count_workflow_executions_response::AggregationGroup;
use crate::api::workflow::WorkflowExecutionInfo;
use crate::attributes::attribute_payload;
use crate::error::{ApiError, ApiResult};
use crate::namespace::Namespace;

pub struct ListQuery {
    filter: ListFilter,
    is_grouped: bool,
}

impl ListQuery {
    /// Parses a query for runs. The empty text matches all runs.
    pub fn for_runs(text: &str, namespace: &Namespace) -> ApiResult<Self> {
        Self::new(text, &|name| namespace.attribute_type(name))
    }

    /// Parses a query for schedules, which can also use the attribute `ScheduleId`.
    pub fn for_schedules(text: &str, namespace: &Namespace) -> ApiResult<Self> {
        let schedule_id = |name: &str| (name == SCHEDULE_ID).then_some(IndexedValueType::Keyword);
        Self::new(text, &|name| schedule_id(name).or_else(|| namespace.attribute_type(name)))
    }

    fn new(text: &str, types: AttributeTypes) -> ApiResult<Self> {
        let invalid = |reason: String| ApiError::invalid(format!("invalid query: {reason}"));
        let unsupported = |what: &str| Err(invalid(format!("operation is not supported: {what}")));
        let syntax = syntax::parse(text).map_err(invalid)?;
        let filter = syntax.condition.map(|condition| ListFilter::new(condition, types));
        let filter = filter.transpose().map_err(invalid)?.unwrap_or(ListFilter::And(Vec::new()));
        match &syntax.group_by[..] {
            _ if syntax.has_order_by => unsupported("'ORDER BY' clause"),
            [] => Ok(Self { filter, is_grouped: false }),
            [name] if name == EXECUTION_STATUS => Ok(Self { filter, is_grouped: true }),
            [name] => unsupported(&format!("'GROUP BY' clause is not supported for search attribute {name}")),
            _ => unsupported("'GROUP BY' clause supports only a single field"),
        }
    }

    pub fn matches_run(&self, run: &WorkflowExecutionInfo) -> bool {
        self.matches(run)
    }

    pub fn matches_schedule(&self, schedule: &ScheduleListEntry) -> bool {
        self.matches(schedule)
    }

    fn matches(&self, entry: &impl Searchable) -> bool {
        self.filter.evaluate(&|test| test.evaluate(entry)) == Some(true)
    }

    /// If only runs with certain workflow ids can match, returns these ids.
    pub fn workflow_ids(&self) -> Option<Vec<&str>> {
        self.filter.required_values("WorkflowId")
    }

    /// Returns false if no open run can match.
    pub fn may_match_open(&self) -> bool {
        self.may_match(WorkflowExecutionStatus::Running)
    }

    /// Returns false if no closed run can match.
    pub fn may_match_closed(&self) -> bool {
        use WorkflowExecutionStatus::{Paused, Running, Unspecified};
        all_statuses()
            .any(|status| !matches!(status, Unspecified | Running | Paused) && self.may_match(status))
    }

    /// Evaluates the filter for a run of which only the status is known.
    fn may_match(&self, status: WorkflowExecutionStatus) -> bool {
        let run = WorkflowExecutionInfo { status: status.into(), ..Default::default() };
        let test =
            |test: &AttributeTest| if test.name == EXECUTION_STATUS { test.evaluate(&run) } else { None };
        self.filter.evaluate(&test) != Some(false)
    }
}

/// The number of runs with each status.
#[derive(Default)]
pub struct RunCounts(BTreeMap<WorkflowExecutionStatus, i64>);

impl RunCounts {
    pub fn add(&mut self, run: &WorkflowExecutionInfo) {
        *self.0.entry(run.status()).or_default() += 1;
    }

    /// Returns the total, and also the groups if the query has a `GROUP BY` clause.
    pub fn response(&self, query: &ListQuery) -> CountWorkflowExecutionsResponse {
        let groups = self.0.iter().filter(|_| query.is_grouped).map(|(status, count)| AggregationGroup {
            group_values: vec![attribute_payload(IndexedValueType::Keyword, status_name(*status))],
            count: *count,
        });
        CountWorkflowExecutionsResponse { count: self.0.values().sum(), groups: groups.collect() }
    }
}
