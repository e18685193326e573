//! The requests of clients: start, signal, cancel and terminate. They have passed [`checks`](crate::checks).
//!
//! A *chain* is a run together with the runs that follow it after a retry, a continue-as-new or a cron schedule.
//!
//! Clients repeat requests, so a workflow remembers request ids in two places. The run has the id of the request that
//! started it (`is_repeated_start`). The workflow has the ids of later requests, such as signals (`knows_request`).
//!
//! A request adds an event to the history in one of three ways:
//!
//! ```text
//! append    adds it at once
//! deliver   adds it, or buffers it until the running workflow task has ended
//! notify    delivers it, and calls `schedule_task`, so that the workflow's code handles it
//! ```
//!
//! `schedule_task` does nothing while the run waits for its start delay. `schedule_task_of_kind` ends that delay. So a
//! plain signal waits for the delay, but a cancellation, or a signal-with-start that finds an open run, doesn't.

use xxhash_rust::xxh3::xxh3_128;

use super::closing::run_timeouts;
use super::state::{ParentRun, WorkflowTaskKind};
use super::transition::WorkflowTransition;
use crate::api::common::{Link, WorkflowExecution};
use crate::api::enums::{
    ContinueAsNewInitiator, EventType, WorkflowExecutionStatus as Status,
    WorkflowIdConflictPolicy as Conflict, WorkflowIdReusePolicy as Reuse,
};
use crate::api::history::{self, HistoryEvent};
use crate::api::service::{
    RequestCancelWorkflowExecutionRequest, SignalWorkflowExecutionRequest,
    StartWorkflowExecutionRequest, StartWorkflowExecutionResponse,
    TerminateWorkflowExecutionRequest,
};
use crate::api::{details, normal_queue};
use crate::calendar::next_cron_ms;
use crate::deployment::{InheritedVersions, check_override};
use crate::error::{ApiError, ApiResult};
use crate::keys::ExecutionKind;
use crate::nexus::links::request_link;
use crate::time::{duration, duration_ms, timestamp};

/// What a child workflow receives from its parent.
#[derive(Clone, Copy)]
pub(super) struct ChildOrigin<'a> {
    pub run: &'a ParentRun,
    /// The root of the tree of workflows.
    pub root: &'a WorkflowExecution,
    pub versions: Option<&'a InheritedVersions>,
}

impl WorkflowTransition<'_> {
    /// Starts a run, or finds the existing one, as the request's policies say. If `signal` is given, the run receives it
    /// before its first workflow task.
    pub fn start(
        &mut self,
        request: &StartWorkflowExecutionRequest,
        signal: Option<&SignalWorkflowExecutionRequest>,
    ) -> ApiResult<StartWorkflowExecutionResponse> {
        // A repeated request gets the run that it has started or signalled before.
        if self.is_repeated_start(request) {
            return Ok(self.start_response(true));
        }
        if signal.is_some() && self.knows_request(&request.request_id) {
            return Ok(self.start_response(false));
        }

        // This request has been attached to an existing run before. Repeat that response, even if the run has closed
        // since. Otherwise, the repetition would start a new run.
        if request.on_conflict_options.is_some() && self.knows_request(&request.request_id) {
            return self.attach(request);
        }

        // The request is new. It may ask to use the open run instead of starting one.
        if self.run().is_running() && request.workflow_id_conflict_policy() == Conflict::UseExisting
        {
            let Some(signal) = signal else {
                return self.attach(request);
            };
            self.signal(signal)?;
            self.schedule_task_of_kind(WorkflowTaskKind::Recorded);
            return Ok(self.start_response(false));
        }

        self.begin_chain(request, None)?;
        if let Some(signal) = signal {
            self.signal(signal)?;
        }
        self.schedule_task();

        // An eager start gives the first workflow task to the client's own worker.
        let mut eager_workflow_task = None;
        if self.workflow.accepts_eager_start(request) {
            self.route_workflow_task();
            // `false`: the task doesn't come from a sticky queue.
            eager_workflow_task = self.start_task(&request.identity, false);
        }
        Ok(StartWorkflowExecutionResponse {
            eager_workflow_task,
            ..self.start_response(true)
        })
    }

    /// Whether this request has already started the latest run, or its chain.
    pub(super) fn is_repeated_start(&self, request: &StartWorkflowExecutionRequest) -> bool {
        !request.request_id.is_empty() && self.run().request_id == request.request_id
    }

    /// Describes the latest run. `started` is whether the request has started it.
    pub fn start_response(&self, started: bool) -> StartWorkflowExecutionResponse {
        let run = self.run();
        StartWorkflowExecutionResponse {
            run_id: run.id.clone(),
            first_execution_run_id: run.first_id.clone(),
            started,
            status: run.status,
            link: Some(run.link(&self.workflow.name)),
            eager_workflow_task: None,
        }
    }

    /// Records in the history that a request has found the running workflow, if the request asks for this.
    fn attach(
        &mut self,
        request: &StartWorkflowExecutionRequest,
    ) -> ApiResult<StartWorkflowExecutionResponse> {
        let Some(options) = request.on_conflict_options else {
            return Ok(self.start_response(false));
        };

        if !self.knows_request(&request.request_id) {
            self.record_request(&request.request_id)?;
            let mut updated = history::WorkflowExecutionOptionsUpdatedEventAttributes::default();
            if options.attach_request_id {
                updated.attached_request_id.clone_from(&request.request_id);
            }
            if options.attach_completion_callbacks {
                self.check_callback_limit(&request.completion_callbacks)?;
                updated
                    .attached_completion_callbacks
                    .clone_from(&request.completion_callbacks);
            }
            let links = if options.attach_links {
                request.links.clone()
            } else {
                Vec::new()
            };
            self.deliver(HistoryEvent {
                worker_may_ignore: true,
                links,
                ..self.event(updated)
            });
        }

        let mut response = self.start_response(false);
        if options.attach_request_id {
            let kind = EventType::WorkflowExecutionOptionsUpdated;
            response.link = Some(request_link(
                &self.workflow.name,
                &response.run_id,
                &request.request_id,
                kind,
            ));
        }
        Ok(response)
    }

    /// Applies the policies for an id that is in use, and records the first event of a new chain of runs.
    pub(super) fn begin_chain(
        &mut self,
        request: &StartWorkflowExecutionRequest,
        parent: Option<ChildOrigin<'_>>,
    ) -> ApiResult<()> {
        self.free_id(request)?;
        let is_eager = self.workflow.accepts_eager_start(request);
        let run_id = self.new_uuid();
        let mut request = request.clone();
        if let Some(overriding) = &mut request.versioning_override {
            check_override(overriding)?;
        }
        let queue = request.task_queue.unwrap_or_default().name;
        self.check_overriding_version(&request.versioning_override, &queue)?;

        let execution_ms = duration_ms(&request.workflow_execution_timeout);
        let (workflow_run_timeout, workflow_task_timeout) = run_timeouts(
            execution_ms,
            duration_ms(&request.workflow_run_timeout),
            duration_ms(&request.workflow_task_timeout),
        );
        let has_run_timeout = request.workflow_run_timeout.is_some() || execution_ms > 0;

        // A cron schedule takes precedence over a start delay.
        let has_cron = !request.cron_schedule.is_empty();
        let delay_ms = match next_cron_ms(&request.cron_schedule, self.now_ms) {
            Some(next_ms) => next_ms - self.now_ms,
            None => duration_ms(&request.workflow_start_delay),
        };
        let mut started = history::WorkflowExecutionStartedEventAttributes {
            workflow_id: self.workflow.name.id.clone(),
            workflow_type: request.workflow_type,
            task_queue: normal_queue(&queue),
            input: request.input,
            header: request.header,
            completion_callbacks: request.completion_callbacks,
            identity: request.identity,
            original_execution_run_id: run_id.clone(),
            first_execution_run_id: run_id.clone(),
            workflow_execution_timeout: request.workflow_execution_timeout,
            workflow_task_timeout,
            first_workflow_task_backoff: duration(delay_ms),
            attempt: 1,
            retry_policy: request.retry_policy,
            initiator: if has_cron {
                ContinueAsNewInitiator::CronSchedule.into()
            } else {
                0
            },
            cron_schedule: request.cron_schedule,
            continued_failure: request.continued_failure,
            last_completion_result: request.last_completion_result,
            memo: request.memo,
            search_attributes: request.search_attributes,
            priority: request.priority,
            versioning_override: request.versioning_override,
            eager_execution_accepted: is_eager && delay_ms == 0,
            root_workflow_execution: parent.map(|parent| parent.root.clone()),
            ..Default::default()
        };
        if has_run_timeout {
            started.workflow_run_timeout = workflow_run_timeout;
        }
        if execution_ms > 0 {
            started.workflow_execution_expiration_time =
                timestamp(self.now_ms + delay_ms + execution_ms);
        }

        self.set_parent(&mut started, parent.map(|parent| parent.run));
        if let Some(versions) = parent.and_then(|parent| parent.versions) {
            versions.add_to(&mut started);
        }

        // The new chain doesn't inherit the request ids of the previous one.
        self.workflow.request_ids.clear();
        self.replace_run(run_id, request.request_id);
        self.check_callback_limit(&started.completion_callbacks)?;
        self.append(HistoryEvent {
            user_metadata: request.user_metadata,
            links: request.links,
            ..self.event(started)
        });
        Ok(())
    }

    /// Fails unless the request's policies allow a new run with this id. Terminates the open run if they say so.
    fn free_id(&mut self, request: &StartWorkflowExecutionRequest) -> ApiResult<()> {
        let (state, policy) = match (self.run().status(), request.workflow_id_reuse_policy()) {
            (Status::Running | Status::Paused, _)
                if request.workflow_id_conflict_policy() == Conflict::TerminateExisting =>
            {
                self.force_terminate("TerminateIfRunning WorkflowIdReusePolicy");
                return Ok(());
            }
            (Status::Running | Status::Paused, _) => ("is already running", ""),
            (Status::Unspecified, _) => return Ok(()),
            (_, Reuse::RejectDuplicate) => (
                "already finished",
                " Workflow Id reuse policy: reject duplicate workflow Id.",
            ),
            (Status::Completed, Reuse::AllowDuplicateFailedOnly) => (
                "already finished successfully",
                " Workflow Id reuse policy: allow duplicate workflow Id if last run failed.",
            ),
            _ => return Ok(()),
        };

        let run = self.run();
        let id = &self.workflow.name.id;
        let start_request_id = run.request_id.clone();
        let run_id = run.id.clone();
        Err(match self.workflow.name.kind() {
            ExecutionKind::Workflow => ApiError::already_exists(
                format!("Workflow execution {state}. WorkflowId: {id}, RunId: {run_id}.{policy}"),
                &details::WorkflowExecutionAlreadyStartedFailure {
                    start_request_id,
                    run_id,
                    first_execution_run_id: run.first_id.clone(),
                },
            ),
            ExecutionKind::Activity => ApiError::already_exists(
                "activity execution already started",
                &details::ActivityExecutionAlreadyStartedFailure {
                    start_request_id,
                    run_id,
                },
            ),
            ExecutionKind::NexusOperation => ApiError::already_exists(
                "nexus operation execution already started",
                &details::NexusOperationExecutionAlreadyStartedFailure {
                    start_request_id,
                    run_id,
                },
            ),
        })
    }

    /// Whether a request with this id has already taken effect.
    pub(super) fn knows_request(&self, request_id: &str) -> bool {
        self.workflow
            .request_ids
            .contains_key(&xxh3_128(request_id.as_bytes()))
    }

    /// Remembers a request id, so that a repetition has no effect. Fails if the workflow has too many.
    pub(super) fn record_request(&mut self, request_id: &str) -> ApiResult<()> {
        // The map also contains the ids of the previous run.
        let has_capacity = self.workflow.request_ids.len() < self.workflow.limits.signals + 10_000;
        require!(
            has_capacity,
            "exceeded workflow execution limit for request ids"
        )?;
        if !request_id.is_empty() {
            self.workflow
                .request_ids
                .insert(xxh3_128(request_id.as_bytes()), self.workflow.head.runs);
        }
        Ok(())
    }

    pub fn signal(&mut self, request: &SignalWorkflowExecutionRequest) -> ApiResult<()> {
        let signal = history::WorkflowExecutionSignaledEventAttributes {
            signal_name: request.signal_name.clone(),
            input: request.input.clone(),
            identity: request.identity.clone(),
            header: request.header.clone(),
            request_id: request.request_id.clone(),
            ..Default::default()
        };
        self.add_signal(
            run_id_in(&request.workflow_execution),
            signal,
            request.links.clone(),
        )
    }

    pub(super) fn add_signal(
        &mut self,
        run_id: &str,
        signal: history::WorkflowExecutionSignaledEventAttributes,
        links: Vec<Link>,
    ) -> ApiResult<()> {
        if self.knows_request(&signal.request_id) {
            return Ok(());
        }
        self.check_running(run_id, "")?;
        require!(
            (self.run().signals as usize) < self.workflow.limits.signals,
            "exceeded workflow execution limit for signal events",
        )?;
        self.record_request(&signal.request_id)?;
        self.notify(HistoryEvent {
            links,
            ..self.event(signal)
        });
        Ok(())
    }

    pub fn cancel(&mut self, request: &RequestCancelWorkflowExecutionRequest) -> ApiResult<()> {
        let cancel = history::WorkflowExecutionCancelRequestedEventAttributes {
            cause: request.reason.clone(),
            identity: request.identity.clone(),
            ..Default::default()
        };
        let event = HistoryEvent {
            links: request.links.clone(),
            ..self.event(cancel)
        };
        let run_id = run_id_in(&request.workflow_execution);
        self.add_cancel_request(run_id, &request.first_execution_run_id, event)
    }

    /// Delivers a cancellation request, unless the run already has one or has closed.
    pub(super) fn add_cancel_request(
        &mut self,
        run_id: &str,
        first_run_id: &str,
        event: HistoryEvent,
    ) -> ApiResult<()> {
        match self.check_chain(run_id, first_run_id) {
            Err(error) if error == ApiError::completed() => return Ok(()),
            checked => checked?,
        }
        if !self.run().is_cancel_requested {
            self.deliver(event);
            self.schedule_task_of_kind(WorkflowTaskKind::Recorded);
        }
        Ok(())
    }

    /// Checks that a request is for the latest run, and that this run is running. If the request has a `first_run_id`, it
    /// is for whichever run of that chain is the latest, so `run_id` is ignored.
    fn check_chain(&self, run_id: &str, first_run_id: &str) -> ApiResult<()> {
        self.check_running(
            if first_run_id.is_empty() { run_id } else { "" },
            first_run_id,
        )
    }

    pub fn terminate(&mut self, request: &TerminateWorkflowExecutionRequest) -> ApiResult<()> {
        self.check_chain(
            run_id_in(&request.workflow_execution),
            &request.first_execution_run_id,
        )?;
        self.interrupt_task();
        let terminated = history::WorkflowExecutionTerminatedEventAttributes {
            reason: request.reason.clone(),
            details: request.details.clone(),
            identity: request.identity.clone(),
        };
        let event = HistoryEvent {
            links: request.links.clone(),
            ..self.event(terminated)
        };
        self.close(Status::Terminated, event, None);
        Ok(())
    }
}

pub fn run_id_in(execution: &Option<WorkflowExecution>) -> &str {
    execution.as_ref().map_or("", |execution| &execution.run_id)
}
