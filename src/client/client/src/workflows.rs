//! Operations on Temporal workflows that take effect together with a transaction.

use bytes::Bytes;
use serde::Serialize;

use crate::decode::to_json;
use kvorum_protocol::v1::{self, workflow_operation::What};
use kvorum_types::Result;

/// An operation on a Temporal workflow, for [`Txn::workflow`](crate::Txn::workflow).
///
/// ```no_run
/// # async fn order(client: kvorum::Client) -> kvorum::Result<()> {
/// use kvorum::client::WorkflowAction;
///
/// client.transact(|txn| async move {
///     txn.put("order/17", "placed")?;
///     txn.workflow(WorkflowAction::start("order-17", "ShipOrder", "shipping").arg(&17))
/// }).await?;
/// # Ok(()) }
/// ```
#[derive(Clone, PartialEq, Debug)]
#[must_use]
pub struct WorkflowAction {
    operation: v1::WorkflowOperation,
    /// Whether all payloads could be serialized.
    validity: Result<()>,
}

impl WorkflowAction {
    fn new(workflow_id: String, what: What) -> Self {
        let operation = v1::WorkflowOperation {
            namespace: "default".to_owned(),
            workflow_id,
            payloads: Vec::new(),
            what: Some(what),
        };
        Self {
            operation,
            validity: Ok(()),
        }
    }

    pub(crate) fn into_operation(self) -> Result<v1::WorkflowOperation> {
        self.validity.map(|()| self.operation)
    }

    /// Starts a workflow. The commit fails with `Invalid` if a workflow with this id is running.
    pub fn start(
        workflow_id: impl Into<String>,
        workflow_type: impl Into<String>,
        task_queue: impl Into<String>,
    ) -> Self {
        Self::start_with(workflow_id, workflow_type, task_queue, Bytes::new())
    }

    /// Like [`start`](Self::start). `options` is an encoded `StartWorkflowExecutionRequest` of Temporal's API, with
    /// timeouts, policies, a memo or search attributes.
    pub fn start_with(
        workflow_id: impl Into<String>,
        workflow_type: impl Into<String>,
        task_queue: impl Into<String>,
        options: impl Into<Bytes>,
    ) -> Self {
        let workflow_type = workflow_type.into();
        let task_queue = task_queue.into();
        let options = options.into();
        Self::new(
            workflow_id.into(),
            What::Start(v1::WorkflowStartOptions {
                workflow_type,
                task_queue,
                options,
            }),
        )
    }

    /// Sends a signal. The commit fails with `Denied` if the workflow is not running.
    pub fn signal(workflow_id: impl Into<String>, signal_name: impl Into<String>) -> Self {
        Self::new(workflow_id.into(), What::Signal(signal_name.into()))
    }

    /// Completes an activity. The commit fails with `Denied` if the attempt with this token is no longer running. So at
    /// most one transaction is committed for an activity, however often it is attempted.
    pub fn complete_activity(workflow_id: impl Into<String>, task_token: impl Into<Bytes>) -> Self {
        Self::new(
            workflow_id.into(),
            What::CompleteActivity(task_token.into()),
        )
    }

    /// Sets the namespace of the workflow. The default is `default`.
    pub fn namespace(mut self, namespace: impl Into<String>) -> Self {
        self.operation.namespace = namespace.into();
        self
    }

    /// Adds the next argument of the workflow or the signal, as JSON. If the value can't be serialized,
    /// [`Txn::workflow`](crate::Txn::workflow) fails with `Invalid`.
    pub fn arg<T: Serialize + ?Sized>(self, value: &T) -> Self {
        match to_json(value) {
            Ok(json) => self.payload("json/plain", json),
            Err(error) => Self {
                validity: Err(error),
                ..self
            },
        }
    }

    /// Sets the result of the activity, as JSON. Fails like [`arg`](Self::arg).
    pub fn result<T: Serialize + ?Sized>(mut self, value: &T) -> Self {
        self.operation.payloads.clear();
        self.arg(value)
    }

    /// Adds an argument or a result in one of Temporal's encodings, such as `binary/plain`.
    pub fn payload(mut self, encoding: impl Into<String>, data: impl Into<Bytes>) -> Self {
        self.operation.payloads.push(v1::WorkflowPayload {
            encoding: encoding.into(),
            data: data.into(),
        });
        self
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn arguments_are_serialized_and_a_failure_is_kept() {
        let signal = WorkflowAction::signal("order", "paid")
            .arg("a")
            .arg(&[1, 2]);
        let payloads = signal.clone().into_operation().expect("valid").payloads;
        assert_eq!(
            payloads
                .into_iter()
                .map(|payload| payload.data)
                .collect::<Vec<_>>(),
            ["\"a\"", "[1,2]"]
        );
        let tuple_keys = std::collections::BTreeMap::from([((1, 2), 3)]);
        signal
            .arg(&tuple_keys)
            .arg(&1)
            .into_operation()
            .expect_err("JSON has only string keys");
    }
}
