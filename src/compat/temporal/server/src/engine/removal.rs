//! Deletes runs.
//!
//! A *run* is one execution of a workflow id. The latest run is stored in the workflow's *head*, the row that each
//! transition writes. When a new run replaces it, it moves to a row of its own. In both cases, the history is stored
//! separately, and a further row makes the run appear in lists.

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
                // If the run is still being imported, its termination must not affect its parent or its children.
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

        // If it is the latest run, a transition removes it from the head. Otherwise, the transition changes nothing.
        let (was_latest, _) = self
            .change(name, |transition| Ok(transition.delete_run(run_id)))
            .await?;
        if was_latest {
            return Ok(());
        }

        // It is an earlier run. If its row is missing, it has already been deleted.
        let Some((closed, snapshot)) = ignore_not_found(self.earlier_run(name, run_id).await)?
        else {
            return Ok(());
        };
        let mut writes = closed.deletion(name);
        // The deletion changes the list of runs, so the index of that list must learn of it in the same transaction.
        self.add_summaries(name, &mut writes).await?;
        self.store.commit(snapshot.at, Vec::new(), writes).await?;
        Ok(())
    }
}
