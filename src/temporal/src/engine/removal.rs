//! Resets and deletions: the calls that read or delete a whole history.

use prost::Message;

use super::state::WorkflowEngine;
use kvorum_workflow::api::execution;
use kvorum_workflow::api::service::{ResetWorkflowExecutionRequest, TerminateWorkflowExecutionRequest};
use kvorum_workflow::limits::MAX_RESET_BYTES;
use kvorum_workflow::machine::{WorkflowTransition, reset_run_id, run_id_in};
use kvorum_workflow::{ApiCode, ApiError, ApiResult, ObjectName, checks};

impl WorkflowEngine {
    pub(super) async fn reset(
        &self,
        name: &ObjectName,
        request: &ResetWorkflowExecutionRequest,
    ) -> ApiResult<String> {
        let new_run_id = reset_run_id(name, request);
        loop {
            let latest_id = self.change(name, |_| Ok(())).await?.1.run.id;
            match self.find_run(name, &new_run_id).await {
                Err(error) if error.code == ApiCode::NotFound => {}
                repeated => return repeated.map(|_| new_run_id),
            }
            let base = self.find_run(name, run_id_in(&request.workflow_execution)).await?;
            let is_in_history = (2..=base.run.last_event_id).contains(&request.workflow_task_finish_event_id);
            checks::require(
                is_in_history,
                "Workflow task finish ID must be > 1 && <= workflow last event ID.",
            )?;
            let (mut events, mut size_bytes) = (Vec::new(), 0);
            self.visit_events(&base, &mut |event| {
                if WorkflowTransition::is_needed_for_reset(request, &event) {
                    size_bytes += event.encoded_len();
                    events.push(event);
                }
                if size_bytes <= MAX_RESET_BYTES {
                    return Ok(());
                }
                Err(ApiError::precondition(format!(
                    "the reset would copy more than {MAX_RESET_BYTES} bytes of events. Nothing was done: choose an earlier event"
                )))
            })
            .await?;
            let reset = self.change(name, |transition| {
                if transition.workflow().run().id == latest_id {
                    transition.reset(request, &base.run, &events)
                } else {
                    Ok(None)
                }
            });
            // Otherwise, another run has begun, or the base run has received a signal or an update in the meantime.
            if let (Some(run_id), _) = reset.await? {
                return Ok(run_id);
            }
        }
    }

    /// Terminates a run if it is running, and deletes it. If this fails halfway, the run stays listed, so that it can be
    /// deleted again.
    pub(super) async fn delete(&self, name: &ObjectName, run_id: &str) -> ApiResult<()> {
        let run = self.find_run(name, run_id).await?.run;
        if run.is_running() {
            let (workflow_execution, reason) =
                (execution(&name.id, &run.id), "Delete workflow execution".to_owned());
            let request =
                TerminateWorkflowExecutionRequest { workflow_execution, reason, ..Default::default() };
            ignore_not_found(self.change(name, |transition| transition.terminate(&request)).await)?;
        }
        self.delete_closed(name, &run.id).await.map_err(|error| match error.code {
            ApiCode::Unavailable => {
                tracing::debug!(%error, workflow = name.id, "can't delete a run now");
                ApiError::new(error.code, "the node is busy, and the run may be only partly deleted: retry")
            }
            _ => error,
        })
    }

    async fn delete_closed(&self, name: &ObjectName, run_id: &str) -> ApiResult<()> {
        self.store.delete_range(name.history_range(run_id, 1), self.store.now().await?, &[]).await?;
        if self.change(name, |transition| Ok(transition.delete_run(run_id))).await?.0 {
            return Ok(());
        }
        let Some((closed, earlier)) = ignore_not_found(self.earlier_run(name, run_id).await)? else {
            return Ok(());
        };
        let mut writes = closed.deletion(name);
        self.add_summaries(name, &mut writes).await?;
        self.store.commit(earlier.at, Vec::new(), writes).await?;
        Ok(())
    }
}

fn ignore_not_found<T>(result: ApiResult<T>) -> ApiResult<Option<T>> {
    result.map(Some).or_else(|error| if error.code == ApiCode::NotFound { Ok(None) } else { Err(error) })
}
