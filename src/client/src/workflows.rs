//! Operations on Temporal workflows that take effect together with a transaction.

use bytes::Bytes;

use kvorum_rpc::v1::{self, workflow_operation::What};

/// An operation on a Temporal workflow, for [`Txn::workflow`](crate::Txn::workflow).
///
/// ```no_run
/// # async fn order(client: kvorum_client::Client) -> kvorum_types::Result<()> {
/// use kvorum_client::WorkflowAction;
///
/// client.transact(|txn| async move {
///     txn.put("order/17", "placed")?;
///     txn.workflow(WorkflowAction::start("order-17", "ShipOrder", "shipping").json("17"))
/// }).await?;
/// # Ok(()) }
/// ```
#[derive(Clone, PartialEq, Debug)]
#[must_use]
pub struct WorkflowAction(pub(crate) v1::WorkflowOperation);

impl WorkflowAction {
    fn new(workflow_id: String, what: What) -> Self {
        Self(v1::WorkflowOperation {
            namespace: "default".to_owned(),
            workflow_id,
            payloads: Vec::new(),
            what: Some(what),
        })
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
        let (workflow_type, task_queue, options) = (workflow_type.into(), task_queue.into(), options.into());
        Self::new(
            workflow_id.into(),
            What::Start(v1::WorkflowStartOptions { workflow_type, task_queue, options }),
        )
    }

    /// Sends a signal. The commit fails with `Denied` if the workflow is not running.
    pub fn signal(workflow_id: impl Into<String>, signal_name: impl Into<String>) -> Self {
        Self::new(workflow_id.into(), What::Signal(signal_name.into()))
    }

    /// Completes an activity. The commit fails with `Denied` if the attempt with this token is no longer running. So at
    /// most one transaction is committed for an activity, however often it is attempted.
    pub fn complete_activity(workflow_id: impl Into<String>, task_token: impl Into<Bytes>) -> Self {
        Self::new(workflow_id.into(), What::CompleteActivity(task_token.into()))
    }

    /// Sets the namespace of the workflow. The default is `default`.
    pub fn namespace(mut self, namespace: impl Into<String>) -> Self {
        self.0.namespace = namespace.into();
        self
    }

    /// Adds a JSON text as the next argument of the workflow or the signal, or as the result of the activity.
    pub fn json(self, json: impl Into<Bytes>) -> Self {
        self.payload("json/plain", json)
    }

    /// Like [`json`](Self::json), for one of Temporal's other encodings, such as `binary/plain`.
    pub fn payload(mut self, encoding: impl Into<String>, data: impl Into<Bytes>) -> Self {
        self.0.payloads.push(v1::WorkflowPayload { encoding: encoding.into(), data: data.into() });
        self
    }
}
