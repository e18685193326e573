//! A checked query, and the result of counting the runs that match it.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::entries::{EXECUTION_STATUS, SCHEDULE_ID, Searchable, all_statuses, status_name};
use crate::filter::{AttributeTypes, ListFilter};
use crate::syntax;
use kvorum_temporal_workflow::api::enums::IndexedValueType;
use kvorum_temporal_workflow::api::service::CountWorkflowExecutionsResponse;
use kvorum_temporal_workflow::api::service::count_workflow_executions_response::AggregationGroup;
use kvorum_temporal_workflow::attributes::attribute_payload;
use kvorum_temporal_workflow::namespace::Namespace;
use kvorum_temporal_workflow::{ApiError, ApiResult, ExecutionKind};
use kvorum_types::codec::keyspace::partition_of_id;

pub struct ListQuery {
    pub(crate) filter: ListFilter,
    pub(crate) kind: ExecutionKind,
    is_grouped: bool,
    /// The only partitions that can contain matching runs, if the query names workflow ids.
    partitions: Option<BTreeSet<u8>>,
}

impl ListQuery {
    /// Parses a query for workflows, standalone activities or standalone Nexus operations. The empty text matches all.
    pub fn for_kind(kind: ExecutionKind, text: &str, namespace: &Namespace) -> ApiResult<Self> {
        // Further keywords, and their names in the listing rows.
        let aliases: &[(&str, &str)] = match kind {
            ExecutionKind::Workflow => &[],
            ExecutionKind::Activity => &[
                ("ActivityId", "WorkflowId"),
                ("ActivityType", "WorkflowType"),
            ],
            ExecutionKind::NexusOperation => &[
                ("OperationId", "WorkflowId"),
                ("Operation", "WorkflowType"),
                ("Endpoint", "Endpoint"),
                ("Service", "Service"),
            ],
        };
        let type_of = |name: &str| {
            if aliases.iter().any(|(alias, _)| *alias == name) {
                return Some(IndexedValueType::Keyword);
            }
            namespace.attribute_type(name)
        };
        let mut query = Self::new(text, &type_of)?;
        for (alias, name) in aliases {
            query.filter.rename(alias, name);
        }
        query.kind = kind;

        // A workflow id determines its partition.
        if let Some(ids) = query.filter.required_values("WorkflowId") {
            let partitions = ids
                .into_iter()
                .map(|id| partition_of_id(&kind.stored_id(id)));
            query.partitions = Some(partitions.collect());
        }
        Ok(query)
    }

    /// Parses a query for schedules, which can also use the attribute `ScheduleId`.
    pub fn for_schedules(text: &str, namespace: &Namespace) -> ApiResult<Self> {
        Self::new(text, &|name| match name {
            SCHEDULE_ID => Some(IndexedValueType::Keyword),
            _ => namespace.attribute_type(name),
        })
    }

    pub fn new(text: &str, types: AttributeTypes) -> ApiResult<Self> {
        let invalid = |reason: String| ApiError::invalid(format!("invalid query: {reason}"));
        let unsupported = |what: &str| Err(invalid(format!("operation is not supported: {what}")));
        let syntax = syntax::parse(text).map_err(invalid)?;
        let filter = match syntax.condition {
            Some(condition) => ListFilter::new(condition, types).map_err(invalid)?,
            None => ListFilter::And(Vec::new()),
        };

        if syntax.has_order_by {
            return unsupported("'ORDER BY' clause");
        }

        let is_grouped = match &syntax.group_by[..] {
            [] => false,
            [name] if name == EXECUTION_STATUS => true,
            [name] => {
                return unsupported(&format!(
                    "'GROUP BY' clause is not supported for search attribute {name}"
                ));
            }
            _ => return unsupported("'GROUP BY' clause supports only a single field"),
        };
        Ok(Self {
            filter,
            kind: ExecutionKind::Workflow,
            is_grouped,
            partitions: None,
        })
    }

    pub fn matches(&self, entry: &impl Searchable) -> bool {
        self.filter.evaluate(&|test| test.evaluate(entry)) == Some(true)
    }

    /// Whether a partition can contain matching runs.
    pub(crate) fn includes(&self, partition: u8) -> bool {
        self.partitions
            .as_ref()
            .is_none_or(|partitions| partitions.contains(&partition))
    }
}

/// The number of runs with each status.
#[derive(PartialEq, Debug, Default, Serialize, Deserialize)]
pub struct RunCounts(BTreeMap<i32, i64>);

impl RunCounts {
    pub fn add(&mut self, status: i32, count: i64) {
        *self.0.entry(status).or_default() += count;
        self.0.retain(|_, count| *count != 0);
    }

    pub fn merge(&mut self, other: Self) {
        for (status, count) in other.0 {
            self.add(status, count);
        }
    }

    pub fn total(&self) -> i64 {
        self.0.values().sum()
    }

    /// Returns the total, and also the groups if the query has a `GROUP BY` clause.
    pub fn response(&self, query: &ListQuery) -> CountWorkflowExecutionsResponse {
        let mut groups = Vec::new();
        if query.is_grouped {
            for status in all_statuses() {
                if let Some(&count) = self.0.get(&status.into()) {
                    let name = attribute_payload(IndexedValueType::Keyword, status_name(status));
                    groups.push(AggregationGroup {
                        group_values: vec![name],
                        count,
                    });
                }
            }
        }
        CountWorkflowExecutionsResponse {
            count: self.total(),
            groups,
        }
    }
}
