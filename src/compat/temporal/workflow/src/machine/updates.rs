//! Updates: requests to a running workflow that its code can reject, and that have a result.
//!
//! ```text
//! admitted --- worker accepts ---> accepted --- handler returns ---> completed
//!     +------- worker rejects ---> forgotten, without an event
//! ```
//!
//! An admitted update normally has no event yet. Its request is stored in the workflow's state, and the next workflow
//! task carries it to the worker. The exception is an update that a reset has carried over: its request is in the history,
//! so the state has `request: None`.
//!
//! The task that is scheduled for an update is *speculative*: its events are dropped if the worker rejects all updates.
//! A request can have *callbacks*, to which the outcome of the update is sent.

use prost::Message;

use super::requests::run_id_in;
use super::retry::cut_causes;
use super::state::{UpdateProgress, WorkflowTaskKind};
use super::transition::WorkflowTransition;
use crate::api::details::{ResourceExhaustedFailure, WorkflowNotReadyFailure};
use crate::api::enums::{ResourceExhaustedCause, ResourceExhaustedScope};
use crate::api::failure::{ApplicationFailureInfo, Failure, failure::FailureInfo};
use crate::api::service::UpdateWorkflowExecutionRequest;
use crate::api::{history, protocol, unpack, update};
use crate::error::{ApiCode, ApiError, ApiResult};
use crate::limits::{MAX_PENDING_BYTES, WorkflowLimits};
use crate::nexus::answer::NexusOutcome;
use crate::nexus::failures::failure;
use crate::proto::Proto;

pub fn update_id(request: &UpdateWorkflowExecutionRequest) -> &str {
    request
        .request
        .as_ref()
        .and_then(|request| request.meta.as_ref())
        .map_or("", |meta| &meta.update_id)
}

fn update_failure(kind: &str, message: &str) -> Failure {
    let info = ApplicationFailureInfo {
        r#type: kind.to_owned(),
        non_retryable: true,
        ..Default::default()
    };
    Failure {
        source: "Server".to_owned(),
        ..failure(message, FailureInfo::ApplicationFailureInfo(info))
    }
}

/// The outcome of an update whose run has closed while the handler was running.
pub fn abandoned_update() -> Failure {
    update_failure(
        "AcceptedUpdateCompletedWorkflow",
        "Workflow Update failed because the Workflow completed before the Update completed.",
    )
}

impl WorkflowTransition<'_> {
    /// Stores an update until a worker accepts or rejects it. If an update with this id exists, only adds the
    /// request's callbacks to it.
    pub fn admit_update(&mut self, request: &UpdateWorkflowExecutionRequest) -> ApiResult<()> {
        let id = update_id(request);
        let run_id = run_id_in(&request.workflow_execution);
        let is_known = self.workflow.updates.contains_key(id);
        match self.check_running(run_id, &request.first_execution_run_id) {
            Ok(()) => {}
            // A known update is not an error even if its run has closed, so that the caller can get its outcome.
            Err(error) if is_known && error == ApiError::completed() => {}
            Err(error) => return Err(error),
        }
        if is_known {
            return self.attach_to_update(id, request.request.as_ref());
        }

        require!(
            !self.run().is_paused(),
            precondition,
            "Workflow is paused. Cannot update the workflow."
        )?;
        if self.run().failed_tasks >= 2 {
            let error = ApiError::precondition(
                "Unable to perform workflow execution update due to Workflow Task in failed state.",
            );
            return Err(error.with_detail(&WorkflowNotReadyFailure {}));
        }

        self.check_update_limits(request)?;

        let admitted = UpdateProgress::Admitted {
            order: self.run().transitions,
            request: request.request.clone().map(Proto).map(Box::new),
        };
        self.workflow.updates.insert(id.to_owned(), admitted);
        self.attach_to_update(id, request.request.as_ref())?;
        self.schedule_task_of_kind(WorkflowTaskKind::Speculative);
        Ok(())
    }

    /// Checks that the run has room for another update.
    fn check_update_limits(&self, request: &UpdateWorkflowExecutionRequest) -> ApiResult<()> {
        let updates = &self.workflow.updates;
        let WorkflowLimits {
            updates: max_updates,
            pending_updates,
            ..
        } = self.workflow.limits;
        if updates.len() >= max_updates {
            return Err(ApiError::precondition(format!(
                "The limit on the total number of distinct updates in this workflow has been reached ({max_updates}). Make \
                 sure any duplicate updates share an Update ID so the server can deduplicate them, and consider rejecting \
                 updates that you aren't going to process. You can also Continue-as-New to avoid this."
            )));
        }

        // Limit the size of the requests that wait for a worker, and the number of unfinished updates.
        let waiting_bytes = updates.values().map(|update| match update {
            UpdateProgress::Admitted {
                request: Some(request),
                ..
            } => request.encoded_len(),
            _ => 0,
        });
        let is_full = waiting_bytes.sum::<usize>() + request.encoded_len() > MAX_PENDING_BYTES;
        let pending = updates
            .values()
            .filter(|update| !matches!(update, UpdateProgress::Completed(_)));
        if is_full || pending.count() >= pending_updates {
            let message = format!(
                "limit on number of concurrent in-flight updates has been reached ({pending_updates} updates, or {MAX_PENDING_BYTES} bytes)"
            );
            let cause = ResourceExhaustedCause::ConcurrentLimit.into();
            let scope = ResourceExhaustedScope::Namespace.into();
            return Err(ApiError::new(ApiCode::ResourceExhausted, message)
                .with_detail(&ResourceExhaustedFailure { cause, scope }));
        }

        Ok(())
    }

    /// Whether a workflow task has an update request to deliver.
    pub(super) fn has_waiting_updates(&self) -> bool {
        self.workflow.updates.values().any(|update| {
            matches!(
                update,
                UpdateProgress::Admitted {
                    request: Some(_),
                    ..
                }
            )
        })
    }

    /// Applies a worker's message about an update.
    pub(super) fn apply_update_message(&mut self, message: &protocol::Message) -> ApiResult<()> {
        let id = &message.protocol_instance_id;
        let body = message.body.clone().unwrap_or_default();
        let wrong_state = || {
            ApiError::invalid(format!(
                "update {id} doesn't expect a message of the type {:?}",
                body.type_url
            ))
        };
        match self.workflow.updates.get(id).cloned() {
            Some(UpdateProgress::Admitted { request, .. }) => {
                if let Some(rejection) = unpack::<update::Rejection>(&body) {
                    self.reject_update(id, rejection.failure.unwrap_or_default());
                    return Ok(());
                }
                let acceptance: update::Acceptance = unpack(&body).ok_or_else(wrong_state)?;
                let links = request
                    .as_ref()
                    .map(|request| request.links.clone())
                    .unwrap_or_default();
                let accepted =
                    self.event(history::WorkflowExecutionUpdateAcceptedEventAttributes {
                        protocol_instance_id: id.clone(),
                        accepted_request_message_id: acceptance.accepted_request_message_id,
                        accepted_request_sequencing_event_id: acceptance
                            .accepted_request_sequencing_event_id,
                        accepted_request: request.map(|request| request.0),
                    });
                self.append(history::HistoryEvent { links, ..accepted });
            }
            Some(UpdateProgress::Accepted(accepted_event_id)) => {
                let response: update::Response = unpack(&body).ok_or_else(wrong_state)?;
                self.end_update_callbacks(id, || {
                    NexusOutcome::of_update(response.outcome.as_ref())
                });
                let meta = Some(update::Meta {
                    update_id: id.clone(),
                    ..response.meta.unwrap_or_default()
                });
                self.record(history::WorkflowExecutionUpdateCompletedEventAttributes {
                    meta,
                    accepted_event_id,
                    outcome: response.outcome,
                });
            }
            Some(UpdateProgress::Completed(_)) => return Err(wrong_state()),
            None => {
                return Err(ApiError::invalid(format!(
                    "update {id} wasn't found on the server"
                )));
            }
        }
        Ok(())
    }

    fn reject_update(&mut self, id: &str, mut failure: Failure) {
        cut_causes(&mut failure);
        self.end_update_callbacks(id, || NexusOutcome::failed(failure.clone()));
        self.workflow.updates.remove(id);
        self.change.rejections.push((id.to_owned(), failure));
    }

    /// Rejects each update in `ids` that the worker ignored.
    pub(super) fn reject_ignored_updates(&mut self, ids: &[String]) {
        for id in ids {
            if let Some(UpdateProgress::Admitted { .. }) = self.workflow.updates.get(id) {
                let message = "Workflow Update is rejected because it wasn't processed by worker. Probably, Workflow Update is \
                               not supported by the worker.";
                self.reject_update(id, update_failure("UnprocessedUpdate", message));
            }
        }
    }
}
