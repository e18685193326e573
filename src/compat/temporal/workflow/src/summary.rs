//! The JSON document that describes a run in the changelog.

use serde_json::{Map, Value, json};

use crate::api::workflow::WorkflowExecutionInfo;
use crate::time::unix_ms;
use kvorum_types::json::parse_json;

/// The name of the entry in a namespace's data that contains the prefix for the keys of the documents.
pub const CHANGELOG_PREFIX: &str = "kvorum.changelog_prefix";
/// Larger search attributes are omitted, so that the document always fits into a value.
const MAX_ATTRIBUTES_BYTES: usize = 256 * 1024;

pub fn summary_json(info: &WorkflowExecutionInfo) -> Vec<u8> {
    let execution = info.execution.clone().unwrap_or_default();
    let fields = || {
        info.search_attributes
            .iter()
            .flat_map(|attributes| &attributes.indexed_fields)
    };
    let attributes_bytes: usize = fields()
        .map(|(name, value)| name.len() + value.data.len())
        .sum();
    let mut attributes = Map::new();
    if attributes_bytes <= MAX_ATTRIBUTES_BYTES {
        for (name, value) in fields() {
            attributes.insert(name.clone(), parse_json(&value.data).unwrap_or(Value::Null));
        }
    }

    let summary = json!({
        "workflow_id": execution.workflow_id,
        "run_id": execution.run_id,
        "type": info.r#type.as_ref().map(|kind| &kind.name),
        "task_queue": info.task_queue,
        "status": format!("{:?}", info.status()),
        "started_unix_ms": unix_ms(&info.start_time),
        "closed_unix_ms": info.close_time.map(|time| unix_ms(&Some(time))),
        "search_attributes": attributes,
    });
    summary.to_string().into_bytes()
}
