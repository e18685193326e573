//! Sends an update to a workflow, and waits until it has reached the stage that the caller wants.
//!
//! ```text
//! admitted ── a worker accepts it ──> accepted ── its handler returns ──> completed
//!     └────── a worker rejects it: the run forgets the update, and only a notification has the failure
//! ```
//!
//! A *notification* tells the waiting calls about a change of the workflow. A call sends its update, and then reads the
//! run after each change:
//!
//! ```text
//! the run has the update                   reply if it has reached the wanted stage, otherwise wait
//! it doesn't, and a rejection was seen     reply with the failure
//! it doesn't, and no rejection was seen    send it again to the latest run, or fail if that isn't possible
//! ```
//!
//! The last case occurs, for example, if the run has continued as a new run before a worker accepted the update.
//! An *update with start* first starts the workflow if necessary. Temporal's API calls this a *multi-operation*.

use super::history::RunSnapshot;
use super::reads::is_run;
use super::state::{ChangeNotification, WorkflowEngine, workflow_key};
use kvorum_process_driver::WaitDeadline;
use kvorum_temporal_workflow::api::common::{Link, WorkflowExecution};
use kvorum_temporal_workflow::api::details::{
    MultiOperationExecutionFailure, multi_operation_execution_failure::OperationStatus,
};
use kvorum_temporal_workflow::api::enums::{
    EventType, UpdateWorkflowExecutionLifecycleStage as Stage, WorkflowIdConflictPolicy,
};
use kvorum_temporal_workflow::api::execution;
use kvorum_temporal_workflow::api::failure::{Failure, MultiOperationExecutionAborted};
use kvorum_temporal_workflow::api::history::history_event::Attributes;
use kvorum_temporal_workflow::api::service::execute_multi_operation_response::{
    Response, response,
};
use kvorum_temporal_workflow::api::service::{
    ExecuteMultiOperationResponse, StartWorkflowExecutionRequest, UpdateWorkflowExecutionRequest,
    UpdateWorkflowExecutionResponse,
};
use kvorum_temporal_workflow::api::update::{Outcome, UpdateRef, outcome};
use kvorum_temporal_workflow::machine::{UpdateProgress, abandoned_update, run_id_in, update_id};
use kvorum_temporal_workflow::nexus::links::{rejection_link, request_link};
use kvorum_temporal_workflow::{ApiCode, ApiError, ApiResult, ObjectName};
use kvorum_types::Error;

/// In place of a run id, stands for the latest run of a workflow.
const LATEST_RUN: &str = "";

/// What a request does with its update when it next looks at the run.
#[derive(Clone, Copy, PartialEq, Eq)]
enum UpdateAction {
    /// Admits the update to the run, and then reads its progress.
    Send,
    /// Only reads its progress.
    Observe,
}

/// A request without input can't send its update. It only waits for one that was sent earlier.
fn has_input(request: &UpdateWorkflowExecutionRequest) -> bool {
    request
        .request
        .as_ref()
        .is_some_and(|request| request.input.is_some())
}

fn failed(failure: Failure) -> Option<Outcome> {
    Some(Outcome {
        value: Some(outcome::Value::Failure(failure)),
    })
}

fn aborted_by_close() -> ApiError {
    ApiError::not_found("workflow update was aborted by closing workflow")
}

fn update_response(
    workflow_execution: Option<WorkflowExecution>,
    id: &str,
    stage: Stage,
    outcome: Option<Outcome>,
) -> UpdateWorkflowExecutionResponse {
    let update_ref = Some(UpdateRef {
        workflow_execution,
        update_id: id.to_owned(),
    });
    UpdateWorkflowExecutionResponse {
        update_ref,
        outcome,
        stage: stage.into(),
        ..Default::default()
    }
}

/// Returns the failure with which a worker has rejected an update. Only notifications contain it: it is not stored.
fn rejection(notices: impl IntoIterator<Item = ChangeNotification>, id: &str) -> Option<Failure> {
    for notice in notices {
        if let Some((_, failure)) = notice.rejections.iter().find(|(other, _)| other == id) {
            return Some(failure.clone());
        }
    }
    None
}

/// Returns the link for the response to an update. `progress` is `None` if the run doesn't know the update.
fn response_link(
    name: &ObjectName,
    run_id: &str,
    request: &UpdateWorkflowExecutionRequest,
    progress: Option<&UpdateProgress>,
) -> Option<Link> {
    let request_id = match &request.request {
        Some(request) => request.request_id.as_str(),
        None => "",
    };
    match progress {
        None => Some(rejection_link(name, run_id)),
        Some(UpdateProgress::Admitted { .. }) if request_id.is_empty() => None,
        Some(_) => {
            let kind = EventType::WorkflowExecutionUpdateAccepted;
            Some(request_link(name, run_id, request_id, kind))
        }
    }
}

/// Returns the error of an update with start whose start has failed.
pub fn start_failed(error: ApiError) -> ApiError {
    multi_operation_error(error.code, [error, other_aborted()])
}

/// Returns the error of an update with start whose update has failed.
pub fn update_failed(error: ApiError) -> ApiError {
    multi_operation_error(error.code, [other_aborted(), error])
}

/// The error of the operation that hasn't failed itself.
fn other_aborted() -> ApiError {
    ApiError::new(ApiCode::Aborted, "Operation was aborted.")
        .with_detail(&MultiOperationExecutionAborted {})
}

/// `errors` has the error of the start, and that of the update.
fn multi_operation_error(code: ApiCode, errors: [ApiError; 2]) -> ApiError {
    let statuses = errors.map(|error| OperationStatus {
        code: error.code as i32,
        message: error.message,
        details: error.detail.into_iter().map(|detail| detail.0).collect(),
    });
    ApiError::new(code, "Update-with-Start could not be executed.").with_detail(
        &MultiOperationExecutionFailure {
            statuses: statuses.into(),
        },
    )
}

impl WorkflowEngine {
    /// Waits until an update has reached the requested stage, or until the time limit. Also sends the update, unless the
    /// request has no input.
    pub(super) async fn update(
        &self,
        name: &ObjectName,
        request: &UpdateWorkflowExecutionRequest,
        limit: &WaitDeadline,
    ) -> ApiResult<UpdateWorkflowExecutionResponse> {
        // Subscribe before the first read, so that no change is missed.
        let wants_only_close = false;
        let mut changes = self.waiters.subscribe(workflow_key(name), wants_only_close);
        let id = update_id(request);
        let mut run_id = run_id_in(&request.workflow_execution).to_owned();

        let mut action = if has_input(request) {
            UpdateAction::Send
        } else {
            UpdateAction::Observe
        };
        let mut notices = Vec::new();

        // Read the update's progress again after each change of the workflow. Later reads stay with the same run.
        loop {
            let (progress, run) = self.update_progress(name, request, &run_id, action).await?;
            run_id = run.run.id.clone();
            action = UpdateAction::Observe;

            let link = response_link(name, &run_id, request, progress.as_ref());

            // If the run doesn't know the update, either a worker has rejected it, or it has not reached this run. A
            // rejection is in the notifications that ended the last wait, or in those that have arrived since.
            let (stage, outcome) = if let Some(progress) = progress {
                self.update_stage(&run, &progress).await?
            } else {
                let rejected = rejection(notices.drain(..).chain(changes.take()), id);
                let Some(failure) = rejected else {
                    self.check_can_resend(&run, request).await?;
                    run_id = LATEST_RUN.to_owned();
                    action = UpdateAction::Send;
                    continue;
                };
                (Stage::Completed, failed(failure))
            };

            // If the caller wants a later stage, wait for the next change. At the time limit, `next` returns an empty list,
            // and the caller gets the stage that has been reached.
            let wanted_stage = request
                .wait_policy
                .map_or(0, |policy| policy.lifecycle_stage);
            if i32::from(stage) < wanted_stage {
                notices = changes.next(limit).await?;
                if !notices.is_empty() {
                    continue;
                }
            }
            let response = update_response(execution(&name.id, &run_id), id, stage, outcome);
            return Ok(UpdateWorkflowExecutionResponse { link, ..response });
        }
    }

    /// Checks that an update which `run` has neither kept nor rejected can be sent again, to the latest run.
    async fn check_can_resend(
        &self,
        run: &RunSnapshot,
        request: &UpdateWorkflowExecutionRequest,
    ) -> ApiResult<()> {
        if !has_input(request) {
            let id = update_id(request);
            return Err(ApiError::not_found(format!("update {id:?} not found")));
        }
        let has_open_run = run.run.is_running() || self.is_continued(run, request).await?;
        if !has_open_run {
            return Err(aborted_by_close());
        }
        Ok(())
    }

    /// Returns whether an open run continues `run`, and may receive the update in its place.
    async fn is_continued(
        &self,
        run: &RunSnapshot,
        request: &UpdateWorkflowExecutionRequest,
    ) -> ApiResult<bool> {
        let latest = self.find_run(&run.name, LATEST_RUN).await?.run;
        Ok(run_id_in(&request.workflow_execution).is_empty()
            && latest.is_running()
            && latest.first_id == run.run.first_id)
    }

    /// Performs `action` in the run `run_id`, which may be [`LATEST_RUN`]. Returns the progress of the update, and this
    /// run. The progress is `None` if the run doesn't know the update.
    async fn update_progress(
        &self,
        name: &ObjectName,
        request: &UpdateWorkflowExecutionRequest,
        run_id: &str,
        action: UpdateAction,
    ) -> ApiResult<(Option<UpdateProgress>, RunSnapshot)> {
        let id = update_id(request);
        let read_latest = self.change(name, |transition| {
            if action == UpdateAction::Send && is_run(transition.workflow().run(), run_id) {
                transition.admit_update(request)?;
            }
            Ok(transition.workflow().update(id).cloned())
        });
        let (progress, latest) = read_latest.await?;
        if is_run(&latest.run, run_id) {
            return Ok((progress, latest));
        }

        // The request names an earlier run. That run has closed, so it can't admit an update that it doesn't know yet.
        let (_, run) = self.earlier_run(name, run_id).await?;
        let progress = self.progress_in_history(&run, id).await?;
        if action == UpdateAction::Send && progress.is_none() {
            return Err(ApiError::completed());
        }
        Ok((progress, run))
    }

    /// Returns the progress of an update in an earlier run, of which only the history knows the updates.
    async fn progress_in_history(
        &self,
        run: &RunSnapshot,
        id: &str,
    ) -> ApiResult<Option<UpdateProgress>> {
        let mut progress = None;
        self.visit_events(run, &mut |event| {
            match event.attributes {
                Some(Attributes::WorkflowExecutionUpdateAcceptedEventAttributes(accepted))
                    if accepted.protocol_instance_id == id =>
                {
                    progress = Some(UpdateProgress::Accepted(event.event_id));
                }
                Some(Attributes::WorkflowExecutionUpdateCompletedEventAttributes(completed))
                    if completed
                        .meta
                        .as_ref()
                        .is_some_and(|meta| meta.update_id == id) =>
                {
                    progress = Some(UpdateProgress::Completed(event.event_id));
                }
                _ => {}
            }
            Ok(())
        })
        .await?;
        Ok(progress)
    }

    /// Returns the stage that clients see, and the outcome of a completed update.
    async fn update_stage(
        &self,
        run: &RunSnapshot,
        progress: &UpdateProgress,
    ) -> ApiResult<(Stage, Option<Outcome>)> {
        match progress {
            UpdateProgress::Admitted { .. } => Ok((Stage::Admitted, None)),
            UpdateProgress::Accepted(_) if run.run.is_running() => Ok((Stage::Accepted, None)),
            UpdateProgress::Accepted(_) => Ok((Stage::Completed, failed(abandoned_update()))),
            UpdateProgress::Completed(event_id) => {
                let event = self.event(run, *event_id).await?;
                let Some(Attributes::WorkflowExecutionUpdateCompletedEventAttributes(completed)) =
                    event.attributes
                else {
                    let message = format!("event {event_id} doesn't complete an update");
                    return Err(Error::corrupt(message).into());
                };
                Ok((Stage::Completed, completed.outcome))
            }
        }
    }

    /// Starts a run or finds the existing one, and sends the update to it in the same transition.
    pub(super) async fn update_with_start(
        &self,
        name: &ObjectName,
        start: StartWorkflowExecutionRequest,
        mut update: UpdateWorkflowExecutionRequest,
        limit: &WaitDeadline,
    ) -> ApiResult<ExecuteMultiOperationResponse> {
        if let Some(overriding) = &start.versioning_override {
            Box::pin(self.prepare_override(&name.namespace, overriding)).await?;
        }

        // Subscribe before the update is sent, because a rejection is only reported in a notification.
        let wants_only_close = false;
        let mut changes = self.waiters.subscribe(workflow_key(name), wants_only_close);
        let start_and_admit = self.change(name, |transition| {
            // A repeated request must not start another run if the latest one already has the update.
            let workflow = transition.workflow();
            let is_known = match workflow.update(update_id(&update)) {
                Some(UpdateProgress::Completed(_)) => true,
                Some(_) => workflow.run().is_running(),
                None => false,
            };
            let replaces_run = workflow.run().is_running()
                && start.workflow_id_conflict_policy()
                    == WorkflowIdConflictPolicy::TerminateExisting;
            if is_known && !replaces_run {
                // This only attaches the callbacks.
                transition.admit_update(&update).map_err(update_failed)?;
                return Ok(transition.start_response(false));
            }
            let started = transition.start(&start, None).map_err(start_failed)?;
            transition.admit_update(&update).map_err(update_failed)?;
            Ok(started)
        });
        let (started, _) = start_and_admit.await?;
        update.workflow_execution = execution(&name.id, &started.run_id);

        // Without its input, the update isn't sent a second time if a worker has already rejected it.
        if let Some(request) = &mut update.request {
            request.input = None;
        }
        let updated = match self.update(name, &update, limit).await {
            Err(error) if error.code == ApiCode::NotFound => {
                // A worker has rejected the update before this wait began, or the run has closed.
                let Some(failure) = rejection(changes.take(), update_id(&update)) else {
                    return Err(update_failed(aborted_by_close()));
                };
                let outcome = failed(failure);
                let run = update.workflow_execution.take();
                let response = update_response(run, update_id(&update), Stage::Completed, outcome);
                UpdateWorkflowExecutionResponse {
                    link: Some(rejection_link(name, &started.run_id)),
                    ..response
                }
            }
            updated => updated?,
        };

        let wrap = |response| Response {
            response: Some(response),
        };
        let responses = vec![
            wrap(response::Response::StartWorkflow(started)),
            wrap(response::Response::UpdateWorkflow(updated)),
        ];
        Ok(ExecuteMultiOperationResponse { responses })
    }
}
