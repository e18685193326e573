//! Reads the search attributes of listed runs and schedules.

use kvorum_temporal_workflow::ExecutionKind;
use kvorum_temporal_workflow::api::Timestamp;
use kvorum_temporal_workflow::api::common::{Payload, SearchAttributes, WorkflowExecution};
use kvorum_temporal_workflow::api::enums::{IndexedValueType, WorkflowExecutionStatus};
use kvorum_temporal_workflow::api::schedule::ScheduleListEntry;
use kvorum_temporal_workflow::api::workflow::WorkflowExecutionInfo;
use kvorum_temporal_workflow::attributes::{AttributeValue, SCHEDULE_PAUSED, type_name};

pub(crate) const EXECUTION_STATUS: &str = "ExecutionStatus";
pub(crate) const SCHEDULE_ID: &str = "ScheduleId";

/// Returns the name of a status in queries.
pub fn status_name(status: WorkflowExecutionStatus) -> &'static str {
    match status {
        WorkflowExecutionStatus::Unspecified => "Unspecified",
        WorkflowExecutionStatus::Running => "Running",
        WorkflowExecutionStatus::Completed => "Completed",
        WorkflowExecutionStatus::Failed => "Failed",
        WorkflowExecutionStatus::Canceled => "Canceled",
        WorkflowExecutionStatus::Terminated => "Terminated",
        WorkflowExecutionStatus::ContinuedAsNew => "ContinuedAsNew",
        WorkflowExecutionStatus::TimedOut => "TimedOut",
        WorkflowExecutionStatus::Paused => "Paused",
    }
}

pub(crate) fn all_statuses() -> impl Iterator<Item = WorkflowExecutionStatus> {
    (0..).map_while(|number| WorkflowExecutionStatus::try_from(number).ok())
}

/// An entry of a list that queries can filter.
pub trait Searchable {
    /// Returns the values of an attribute. The result is empty if the attribute is not set.
    fn values(&self, name: &str, value_type: IndexedValueType) -> Vec<AttributeValue>;
}

impl Searchable for WorkflowExecutionInfo {
    fn values(&self, name: &str, value_type: IndexedValueType) -> Vec<AttributeValue> {
        let workflow_id = |run: &Option<WorkflowExecution>| {
            let (_, id) = ExecutionKind::split(&run.as_ref()?.workflow_id);
            string(id)
        };
        let run_id = |run: &Option<WorkflowExecution>| string(&run.as_ref()?.run_id);
        let time = |time: Option<Timestamp>| {
            time.map(|time| AttributeValue::nanoseconds(time.seconds, time.nanos))
        };

        // An open run doesn't have these attributes.
        let once_closed = |number: i64| {
            if self.close_time.is_some() {
                Some(AttributeValue::Integer(number.into()))
            } else {
                None
            }
        };
        let value = match name {
            "WorkflowId" => workflow_id(&self.execution),
            "RunId" => run_id(&self.execution),
            "ParentWorkflowId" => workflow_id(&self.parent_execution),
            "ParentRunId" => run_id(&self.parent_execution),
            "RootWorkflowId" => {
                workflow_id(&self.root_execution).or_else(|| workflow_id(&self.execution))
            }
            "RootRunId" => run_id(&self.root_execution).or_else(|| run_id(&self.execution)),
            "WorkflowType" => self
                .r#type
                .as_ref()
                .and_then(|workflow_type| string(&workflow_type.name)),
            "TaskQueue" => string(&self.task_queue),
            EXECUTION_STATUS => string(status_name(self.status())),
            "StartTime" => time(self.start_time),
            "ExecutionTime" => time(self.execution_time),
            "CloseTime" => time(self.close_time),
            "ExecutionDuration" => self
                .execution_duration
                .map(|duration| AttributeValue::nanoseconds(duration.seconds, duration.nanos)),
            "HistoryLength" => once_closed(self.history_length),
            "HistorySizeBytes" => once_closed(self.history_size_bytes),
            "StateTransitionCount" => once_closed(self.state_transition_count),
            _ => return stored_values(&self.search_attributes, name, value_type),
        };
        value.into_iter().collect()
    }
}

impl Searchable for ScheduleListEntry {
    fn values(&self, name: &str, value_type: IndexedValueType) -> Vec<AttributeValue> {
        let value = match name {
            SCHEDULE_ID => string(&self.schedule_id),
            SCHEDULE_PAUSED => self
                .info
                .as_ref()
                .map(|info| AttributeValue::Boolean(info.paused)),
            EXECUTION_STATUS => string(status_name(WorkflowExecutionStatus::Running)),
            _ => return stored_values(&self.search_attributes, name, value_type),
        };
        value.into_iter().collect()
    }
}

fn string(text: &str) -> Option<AttributeValue> {
    Some(AttributeValue::String(text.to_owned()))
}

/// A stored value has another type if its attribute was removed and added again. It then counts as not set.
fn stored_values(
    attributes: &Option<SearchAttributes>,
    name: &str,
    value_type: IndexedValueType,
) -> Vec<AttributeValue> {
    let Some(attributes) = attributes else {
        return Vec::new();
    };
    match attributes.indexed_fields.get(name) {
        Some(payload) if stored_types(payload).any(|stored| stored == value_type) => {
            AttributeValue::decode(payload, value_type).unwrap_or_default()
        }
        _ => Vec::new(),
    }
}

/// Returns the type in the metadata of a value, or all types if it has none.
pub(crate) fn stored_types(payload: &Payload) -> impl Iterator<Item = IndexedValueType> {
    let declared = payload.metadata.get("type");
    let all = (1..).map_while(|number| IndexedValueType::try_from(number).ok());
    all.filter(move |value_type| {
        declared.is_none_or(|name| name == type_name(*value_type).as_bytes())
    })
}
