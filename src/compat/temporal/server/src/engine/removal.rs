//! Deletes runs.

use super::state::WorkflowEngine;
use kvorum_temporal_workflow::api::execution;
use kvorum_temporal_workflow::api::service::TerminateWorkflowExecutionRequest;
use kvorum_temporal_workflow::{ApiCode, ApiError, ApiResult, ObjectName, ignore_not_found};

impl WorkflowEngine {
    /// Terminates a run if it is running, and deletes it. If this fails halfway, the run stays listed, so that it can be
    /// deleted again.
    pub(super) async fn delete(&self, name: &ObjectName, run_id: &str) -> ApiResult<()> {
        let run = self.find_run(name, run_id).await?.run;
        if run.is_running() {
            let workflow_execution = execution(&name.id, &run.id);
            let reason = "Delete workflow execution".to_owned();
            let request = TerminateWorkflowExecutionRequest {
                workflow_execution,
                reason,
                ..Default::default()
            };
            let terminated = self.change(name, |transition| {
                transition.abandon_import();
                transition.terminate(&request)
            });
            ignore_not_found(terminated.await)?;
        }

        self.delete_closed(name, &run.id)
            .await
            .map_err(|error| match error.code {
                ApiCode::Unavailable => {
                    tracing::debug!(%error, workflow = name.id, "can't delete a run now");
                    ApiError::new(
                        error.code,
                        "the node is busy, and the run may be only partly deleted: retry",
                    )
                }
                _ => error,
            })
    }

    /// Deletes the history of a closed run, and then the rows that describe it.
    async fn delete_closed(&self, name: &ObjectName, run_id: &str) -> ApiResult<()> {
        let history = [name.history_range(run_id, 1)];
        let now = self.store.now().await?;
        self.store.delete(&history, Vec::new(), now, &[]).await?;

        // The latest run is part of the workflow's head. An earlier one has rows of its own.
        let (was_latest, _) = self
            .change(name, |transition| Ok(transition.delete_run(run_id)))
            .await?;
        if was_latest {
            return Ok(());
        }

        let Some((closed, earlier)) = ignore_not_found(self.earlier_run(name, run_id).await)?
        else {
            return Ok(());
        };
        let mut writes = closed.deletion(name);
        self.add_summaries(name, &mut writes).await?;
        self.store.commit(earlier.at, Vec::new(), writes).await?;
        Ok(())
    }
}
