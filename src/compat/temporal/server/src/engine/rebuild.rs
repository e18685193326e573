//! Resets, and the answers to rebuilt parents that ask for their children.
//!
//! A *reset* creates a new run from the first events of an earlier one, its *base*. A run is *rebuilt* if a reset or an
//! import has created it from events. Its children may have sent their results to the run that was copied, so it asks
//! them again. A *chain* is a first run with its retries, cron runs and continuations.

use super::state::WorkflowEngine;
use crate::calls::WorkflowCall;
use kvorum_temporal_scheduler::schedule::ScheduledRunProgress;
use kvorum_temporal_workflow::api::history::HistoryEvent;
use kvorum_temporal_workflow::api::service::ResetWorkflowExecutionRequest;
use kvorum_temporal_workflow::machine::{
    MessageReceipt, OutboxMessage, ResetSource, reset_run_id, run_id_in,
};
use kvorum_temporal_workflow::time::unix_ms;
use kvorum_temporal_workflow::{ApiCode, ApiResult, ObjectName, ignore_not_found, require};

/// The receipt for a message that has not started a child.
const NO_RUN_ID: String = String::new();

/// How a chain has ended.
struct ChainEnd {
    last_run_id: String,
    close_event: HistoryEvent,
}

impl WorkflowEngine {
    /// Resets a workflow, and returns the id of the new run. The events are read without the workflow's lock, so this
    /// starts over if the workflow changes before the transition.
    pub(super) async fn reset(
        &self,
        name: &ObjectName,
        request: &ResetWorkflowExecutionRequest,
    ) -> ApiResult<String> {
        let new_run_id = reset_run_id(name, request);
        loop {
            let latest_id = self.latest_run(name).await?.run.id;

            // A repeated request finds the run that it has created.
            if ignore_not_found(self.find_run(name, &new_run_id).await)?.is_some() {
                return Ok(new_run_id);
            }
            let source = self.reset_source(name, request).await?;
            let reset = self.change(name, |transition| {
                if transition.workflow().run().id == latest_id {
                    transition.reset(request, &source)
                } else {
                    Ok(None)
                }
            });

            // The transition returns the id of the new run, or `None` if it has done nothing because `source` is
            // outdated: another run has begun, or a signal or an update has arrived. In that case, start over.
            if let (Some(run_id), _) = reset.await? {
                return Ok(run_id);
            }
        }
    }

    /// Collects the events for a reset: those of the base, and the signals and updates to reapply from its successors.
    async fn reset_source(
        &self,
        name: &ObjectName,
        request: &ResetWorkflowExecutionRequest,
    ) -> ApiResult<ResetSource> {
        let base = self
            .find_run(name, run_id_in(&request.workflow_execution))
            .await?;
        let is_in_history =
            (2..=base.run.last_event_id).contains(&request.workflow_task_finish_event_id);
        require!(
            is_in_history,
            "Workflow task finish ID must be > 1 && <= workflow last event ID."
        )?;
        let mut source = ResetSource::new(base.run.clone());
        self.visit_events(&base, &mut |event| source.add(request, event))
            .await?;
        while let Some(run_id) = source.next_run(request)
            && let Some(run) = ignore_not_found(self.find_run(name, &run_id).await)?
        {
            self.visit_events(&run, &mut |event| source.add(request, event))
                .await?;
        }
        Ok(source)
    }

    /// Applies a message from another workflow, or answers a parent that asks for the result of its child.
    ///
    /// `name` is the receiver. The return value, the *receipt*, tells the sender that its message was handled. It contains
    /// a run id if the message has started a child. The receipt of a parent's question never contains the child's result:
    /// if the child has closed, this function sends the result to the parent as a separate message.
    pub(super) async fn receive(
        &self,
        name: &ObjectName,
        message: &OutboxMessage,
    ) -> MessageReceipt {
        let Some((first_run_id, since_ms)) = message.asked_child() else {
            let (run_id, _) = self
                .change(name, |transition| transition.receive(message))
                .await?;
            return Ok(run_id);
        };

        let end = match self.end_of_chain(name, first_run_id).await {
            Ok(Some(end)) => end,
            // The child is still open, and reports its result when it closes.
            Ok(None) => return Ok(NO_RUN_ID),
            // The parent learns of a deleted child as if it had been terminated.
            Err(error) if error.code == ApiCode::NotFound => ChainEnd {
                last_run_id: first_run_id.to_owned(),
                close_event: HistoryEvent::default(),
            },
            Err(error) => return Err(error),
        };

        // The parent wants no result of a child that had closed before `since_ms`.
        if unix_ms(&end.close_event.event_time) < since_ms {
            return Ok(NO_RUN_ID);
        }

        let answer = message.child_result(first_run_id, end.last_run_id, end.close_event);
        let parent = ObjectName::new(&name.namespace, &answer.to);
        self.router
            .workflow(&parent, WorkflowCall::Receive(answer))
            .await
    }

    /// Returns how a chain has ended, or `None` if its last run is still open.
    async fn end_of_chain(
        &self,
        name: &ObjectName,
        first_run_id: &str,
    ) -> ApiResult<Option<ChainEnd>> {
        let mut run = self.latest_run(name).await?;
        // If the latest run belongs to another chain with the same workflow id, follow this chain from its first run.
        if run.run.first_id != first_run_id {
            run = self.find_run(name, first_run_id).await?;
        }
        while !run.run.is_running() {
            let event = self.event(&run, run.run.last_event_id).await?;
            match ScheduledRunProgress::from_event(event.clone()) {
                Some(ScheduledRunProgress::Continued(next_id)) => {
                    run = self.find_run(name, &next_id).await?
                }
                _ => {
                    return Ok(Some(ChainEnd {
                        last_run_id: run.run.id,
                        close_event: event,
                    }));
                }
            }
        }
        Ok(None)
    }
}
