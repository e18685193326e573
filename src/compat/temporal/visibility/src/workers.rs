//! Queries for workers, which refer to the fields of their heartbeats.

use crate::entries::Searchable;
use crate::query::ListQuery;
use kvorum_temporal_workflow::api::Timestamp;
use kvorum_temporal_workflow::api::enums::IndexedValueType;
use kvorum_temporal_workflow::api::worker::WorkerHeartbeat;
use kvorum_temporal_workflow::attributes::AttributeValue;
use kvorum_temporal_workflow::{ApiResult, require};

/// A query is evaluated for every worker of the namespace.
const MAX_QUERY_BYTES: usize = 4 * 1024;

impl ListQuery {
    /// Parses a query for workers. As in Temporal, an unknown field is not an error: no worker has it.
    pub fn for_workers(text: &str) -> ApiResult<Self> {
        let bytes = text.len();
        require!(
            bytes <= MAX_QUERY_BYTES,
            "the query has {bytes} bytes, over the limit of {MAX_QUERY_BYTES}"
        )?;
        Self::new(text, &|name| match name {
            "StartTime" | "HeartbeatTime" => Some(IndexedValueType::Datetime),
            _ => Some(IndexedValueType::Keyword),
        })
    }
}

impl Searchable for WorkerHeartbeat {
    fn values(&self, name: &str, _: IndexedValueType) -> Vec<AttributeValue> {
        let text = |text: &str| {
            if text.is_empty() {
                None
            } else {
                Some(AttributeValue::String(text.to_owned()))
            }
        };
        let time = |time: Timestamp| AttributeValue::nanoseconds(time.seconds, time.nanos);
        let value = match name {
            "WorkerInstanceKey" => text(&self.worker_instance_key),
            "WorkerIdentity" => text(&self.worker_identity),
            "HostName" => self
                .host_info
                .as_ref()
                .and_then(|host| text(&host.host_name)),
            "TaskQueue" => text(&self.task_queue),
            "DeploymentName" => self
                .deployment_version
                .as_ref()
                .and_then(|version| text(&version.deployment_name)),
            "BuildId" => self
                .deployment_version
                .as_ref()
                .and_then(|version| text(&version.build_id)),
            "SdkName" => text(&self.sdk_name),
            "SdkVersion" => text(&self.sdk_version),
            "Status" | "WorkerStatus" => text(&format!("{:?}", self.status())),
            "StartTime" => self.start_time.map(time),
            "HeartbeatTime" => self.heartbeat_time.map(time),
            _ => None,
        };
        match value {
            Some(value) => vec![value],
            None => Vec::new(),
        }
    }
}
