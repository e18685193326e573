//! A checked query, and the result of counting the runs that match it.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::entries::{EXECUTION_STATUS, SCHEDULE_ID, Searchable, all_statuses, status_name};
use crate::filter::{AttributeTest, AttributeTypes, ListFilter};
use crate::syntax;
use kvorum_types::KeyRange;
use kvorum_types::codec::keyspace::{WORKFLOW_LISTING, saga_partition};
use kvorum_workflow::api::enums::{IndexedValueType, WorkflowExecutionStatus};
use kvorum_workflow::api::schedule::ScheduleListEntry;
use kvorum_workflow::api::service::CountWorkflowExecutionsResponse;
use kvorum_workflow::api::service::count_workflow_executions_response::AggregationGroup;
use kvorum_workflow::api::workflow::WorkflowExecutionInfo;
use kvorum_workflow::attributes::attribute_payload;
use kvorum_workflow::keys::{listed_range, listing_start};
use kvorum_workflow::namespace::Namespace;
use kvorum_workflow::{ApiError, ApiResult};

pub struct ListQuery {
    filter: ListFilter,
    is_grouped: bool,
    /// The only partitions that can contain matching runs, if the query names workflow ids.
    partitions: Option<BTreeSet<u8>>,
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
        let ids = filter.required_values("WorkflowId");
        let partitions = ids.map(|ids| ids.into_iter().map(saga_partition).collect());
        match &syntax.group_by[..] {
            _ if syntax.has_order_by => unsupported("'ORDER BY' clause"),
            [] => Ok(Self { filter, is_grouped: false, partitions }),
            [name] if name == EXECUTION_STATUS => Ok(Self { filter, is_grouped: true, partitions }),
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

    /// Returns the listing rows of a partition that follow a position and can match.
    pub fn listing_range(&self, partition: u8, namespace: &str, position: &[u8]) -> Option<KeyRange> {
        if self.partitions.as_ref().is_some_and(|partitions| !partitions.contains(&partition)) {
            return None;
        }
        let first_closed = listing_start(partition, namespace, true, u64::MAX).freeze();
        let statuses = match (self.may_match(WorkflowExecutionStatus::Running), self.may_match_closed()) {
            (true, true) => KeyRange::all(),
            (true, false) => KeyRange::new(Vec::new(), Some(first_closed)),
            (false, true) => KeyRange::new(first_closed, None),
            (false, false) => return None,
        };
        listed_range(partition, WORKFLOW_LISTING, namespace, position).intersect(&statuses)
    }

    fn may_match_closed(&self) -> bool {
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
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct RunCounts(BTreeMap<i32, i64>);

impl RunCounts {
    pub fn add(&mut self, run: &WorkflowExecutionInfo) {
        *self.0.entry(run.status).or_default() += 1;
    }

    pub fn merge(&mut self, other: Self) {
        other.0.into_iter().for_each(|(status, count)| *self.0.entry(status).or_default() += count);
    }

    pub fn total(&self) -> i64 {
        self.0.values().sum()
    }

    /// Returns the total, and also the groups if the query has a `GROUP BY` clause.
    pub fn response(&self, query: &ListQuery) -> CountWorkflowExecutionsResponse {
        let groups = all_statuses().filter(|_| query.is_grouped).filter_map(|status| {
            let group_values = vec![attribute_payload(IndexedValueType::Keyword, status_name(status))];
            Some(AggregationGroup { group_values, count: *self.0.get(&status.into())? })
        });
        CountWorkflowExecutionsResponse { count: self.total(), groups: groups.collect() }
    }
}
