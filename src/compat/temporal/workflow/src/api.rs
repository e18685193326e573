//! The messages of Temporal's API, under short names.

pub use kvorum_temporal_messages::DESCRIPTORS;
pub use kvorum_temporal_messages::google::rpc::Status as RpcStatus;
pub use kvorum_temporal_messages::grpc::health::v1 as health;
pub use kvorum_temporal_messages::temporal::api::{
    activity::v1 as activity, batch::v1 as batch, callback::v1 as callback, command::v1 as command,
    common::v1 as common, deployment::v1 as deployment, enums::v1 as enums,
    errordetails::v1 as details, failure::v1 as failure, filter::v1 as filter,
    history::v1 as history, namespace::v1 as namespace, nexus::v1 as nexus,
    operatorservice::v1 as operator, protocol::v1 as protocol, query::v1 as query,
    replication::v1 as replication, schedule::v1 as schedule, sdk::v1 as sdk,
    taskqueue::v1 as queue, update::v1 as update, worker::v1 as worker, workflow::v1 as workflow,
    workflowservice::v1 as service,
};
pub use prost_types::{Any, Duration, Timestamp};

/// Wraps a message together with the name of its type.
pub fn pack<T: prost::Name>(message: &T) -> Any {
    Any {
        type_url: format!("type.googleapis.com/{}", T::full_name()),
        value: message.encode_to_vec(),
    }
}

/// Returns the wrapped message, or `None` if it has another type or is malformed.
pub fn unpack<T: prost::Name + Default>(any: &Any) -> Option<T> {
    let type_name = any.type_url.rsplit('/').next()?;
    if type_name != T::full_name() {
        return None;
    }
    T::decode(&any.value[..]).ok()
}

/// Returns the message that identifies a run.
pub fn execution(workflow_id: &str, run_id: &str) -> Option<common::WorkflowExecution> {
    Some(common::WorkflowExecution {
        workflow_id: workflow_id.to_owned(),
        run_id: run_id.to_owned(),
    })
}

/// Whether a run with this status has started and has not closed.
pub fn is_open(status: enums::WorkflowExecutionStatus) -> bool {
    matches!(
        status,
        enums::WorkflowExecutionStatus::Running | enums::WorkflowExecutionStatus::Paused
    )
}

pub fn json_payload(value: impl Into<serde_json::Value>) -> common::Payload {
    let metadata = [("encoding".to_owned(), b"json/plain".to_vec())].into();
    common::Payload {
        metadata,
        data: value.into().to_string().into_bytes(),
        ..Default::default()
    }
}

/// Returns the payload with which SDKs encode a missing value.
pub fn null_payload() -> common::Payload {
    let metadata = [("encoding".to_owned(), b"binary/null".to_vec())].into();
    common::Payload {
        metadata,
        ..Default::default()
    }
}

/// Returns the message for a queue that is not sticky.
pub fn normal_queue(name: &str) -> Option<queue::TaskQueue> {
    let kind = enums::TaskQueueKind::Normal.into();
    Some(queue::TaskQueue {
        name: name.to_owned(),
        kind,
        normal_name: String::new(),
    })
}
