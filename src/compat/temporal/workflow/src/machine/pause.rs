//! Pausing workflows. A paused run records events as usual, but workers get none of its workflow tasks and activities.

use super::state::ActivityPhase;
use super::tasks::SERVER_IDENTITY;
use super::transition::WorkflowTransition;
use crate::api::enums::WorkflowTaskFailedCause;
use crate::api::history::{self, HistoryEvent, history_event::Attributes as Event};
use crate::api::service::PauseWorkflowExecutionRequest;
use crate::error::{ApiError, ApiResult};

impl WorkflowTransition<'_> {
    /// Pauses or unpauses the run. Tasks that workers already have can still complete.
    pub fn set_paused(
        &mut self,
        is_paused: bool,
        request: &PauseWorkflowExecutionRequest,
    ) -> ApiResult<()> {
        let PauseWorkflowExecutionRequest {
            run_id,
            identity,
            reason,
            request_id,
            ..
        } = request.clone();
        let unique_id = format!("paused {is_paused} {request_id}");
        if self.knows_request(&unique_id) {
            return Ok(());
        }

        self.check_running(&run_id, "")?;
        let was_paused = self.run().is_paused();
        let event: Event = match (was_paused, is_paused) {
            (true, true) => return Err(ApiError::precondition("workflow is already paused.")),
            (false, false) => return Err(ApiError::precondition("workflow is not paused.")),
            (false, true) => history::WorkflowExecutionPausedEventAttributes {
                identity,
                reason,
                request_id,
            }
            .into(),
            (true, false) => history::WorkflowExecutionUnpausedEventAttributes {
                identity,
                reason,
                request_id,
            }
            .into(),
        };
        self.record_request(&unique_id)?;

        // Withdraw a workflow task that no worker has taken yet.
        if !self.run().is_task_running() {
            let cause = WorkflowTaskFailedCause::WorkflowPauseRequestedBeforeTaskStarted;
            self.fail_task(cause.into(), SERVER_IDENTITY, None);
        }

        self.notify(HistoryEvent {
            worker_may_ignore: true,
            ..self.event(event)
        });

        // Marking the ready activities as changed makes them leave or enter their queues.
        self.workflow
            .activities
            .touch(|activity| activity.phase == ActivityPhase::Ready);
        Ok(())
    }
}
