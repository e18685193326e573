//! Serves the answers of handlers, callbacks, and the calls about standalone operations.
//!
//! *Nexus* is Temporal's protocol for calls between services. A *handler* is the worker that executes such a call, an
//! *operation*. It answers at once, or later through a *callback*. A *standalone* operation is started by a client, not
//! by a workflow.

use bytes::Bytes;

use crate::calls::{NexusCall, OperationWait};
use crate::engine::history::RunSnapshot;
use crate::engine::reads::is_run;
use crate::engine::state::{WorkflowEngine, encode, workflow_key};
use kvorum_process_driver::WaitDeadline;
use kvorum_temporal_workflow::api::history::history_event::Attributes;
use kvorum_temporal_workflow::api::nexus::request::Variant;
use kvorum_temporal_workflow::api::null_payload;
use kvorum_temporal_workflow::api::service::{
    DescribeNexusOperationExecutionResponse, PollNexusTaskQueueResponse,
};
use kvorum_temporal_workflow::machine::describe_operation;
use kvorum_temporal_workflow::nexus::answer::NexusAnswer;
use kvorum_temporal_workflow::token::{TokenTask, WorkerToken};
use kvorum_temporal_workflow::{ApiResult, ObjectName, Proto};
use kvorum_types::Error;

impl WorkflowEngine {
    /// Applies a call to its workflow, and returns the encoded reply.
    pub(crate) async fn serve_nexus(&self, name: &ObjectName, call: NexusCall) -> ApiResult<Bytes> {
        match call {
            NexusCall::Complete(token, namespace, response) => {
                let answer = NexusAnswer::of_response(response.0)?;
                self.change(&token.workflow, |transition| {
                    transition.answer_nexus_task(&token, &namespace, answer.clone())
                })
                .await?;
            }
            NexusCall::Fail(token, request) => {
                let namespace = request.namespace.clone();
                let answer = NexusAnswer::of_failure(request.0)?;
                self.change(&token.workflow, |transition| {
                    transition.answer_nexus_task(&token, &namespace, answer.clone())
                })
                .await?;
            }
            NexusCall::Callback(namespace, receiver, outcome) => {
                self.change(name, |transition| {
                    transition.receive_callback(&namespace, &receiver, outcome.clone())
                })
                .await?;
            }
            NexusCall::Start(request) => {
                let (response, _) = self
                    .change(name, |transition| {
                        transition.start_standalone_operation(request.0.clone())
                    })
                    .await?;
                return Ok(encode(&Proto(response)));
            }
            NexusCall::Cancel(request) => {
                self.change_run(name, &request.run_id, |transition| {
                    transition.cancel_standalone_operation(&request)
                })
                .await?;
            }
            NexusCall::Terminate(request) => {
                self.change_run(name, &request.run_id, |transition| {
                    transition.terminate_standalone_operation(&request)
                })
                .await?;
            }
        }
        Ok(encode(&()))
    }

    /// Adds the input to a task that starts an operation. Only the history stores it.
    pub(in crate::engine) async fn add_nexus_input(
        &self,
        run: &RunSnapshot,
        task: &mut PollNexusTaskQueueResponse,
    ) -> ApiResult<()> {
        let any_namespace = "";
        let token = WorkerToken::decode(&task.task_token, any_namespace)?;
        let TokenTask::Nexus { scheduled_id, .. } = token.task else {
            return Ok(());
        };
        let request = task
            .request
            .as_mut()
            .and_then(|request| request.variant.as_mut());
        let Some(Variant::StartOperation(start)) = request else {
            return Ok(());
        };

        let event = self.event(run, scheduled_id).await?;
        let Some(Attributes::NexusOperationScheduledEventAttributes(scheduled)) = event.attributes
        else {
            let message = format!(
                "event {scheduled_id} of run {} is not an operation",
                run.run.id
            );
            return Err(Error::corrupt(message).into());
        };
        start.payload = Some(scheduled.input.unwrap_or_else(null_payload));
        Ok(())
    }

    /// Describes a standalone operation once it has closed or `wait` is satisfied. Returns `None` at the time limit.
    pub(crate) async fn describe_operation(
        &self,
        name: &ObjectName,
        mut run_id: String,
        wait: OperationWait,
        limit: &WaitDeadline,
    ) -> ApiResult<Option<Proto<DescribeNexusOperationExecutionResponse>>> {
        // Subscribe before the first read, so that no change is missed.
        let only_close = false;
        let mut changes = self.waiters.subscribe(workflow_key(name), only_close);
        let (description, run) = loop {
            let (description, run) = self
                .change(name, |transition| Ok(transition.workflow().describe()))
                .await?;
            if !is_run(&run.run, &run_id) {
                let (closed, run) = self.earlier_run(name, &run_id).await?;
                break (closed.describe(name), run);
            }
            let is_satisfied = match wait {
                OperationWait::Change(seen) => description
                    .workflow_execution_info
                    .iter()
                    .any(|info| info.state_transition_count > seen),
                OperationWait::Start => description
                    .pending_nexus_operations
                    .iter()
                    .any(|operation| !operation.operation_token.is_empty()),
                OperationWait::Close => false,
            };
            if is_satisfied || !run.run.is_running() {
                break (description, run);
            }
            // Keep waiting for this run, even if a later one starts.
            run_id = run.run.id;
            let has_timed_out = changes.next(limit).await?.is_empty();
            if has_timed_out {
                return Ok(None);
            }
        };

        // The input and the outcome are in the history.
        let mut events = Vec::new();
        self.visit_events(&run, &mut |event| {
            events.push(event);
            Ok(())
        })
        .await?;
        let response = describe_operation(description, events, self.clock.now_ms());
        Ok(Some(Proto(response)))
    }
}
