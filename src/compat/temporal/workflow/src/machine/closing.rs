//! The end of a run, the beginning of its successor, and the limits that terminate a run.
//!
//! A run that continues as new, is retried, or has a cron schedule is followed by a successor in the same transition.
//! The parent is informed only when the last run of such a chain closes.
//!
//! Parents and children are informed through messages in the workflow's outbox. Each message of a run has a unique
//! *position*, which orders them. It is normally the id of the event that has caused the message.
//!
//! The workflow's state contains only its *latest* run. When another run replaces it, the closed run moves to a row of its
//! own. Each run also has a *listing row*, from which lists of workflows show it.
//!
//! `details` and `restart` are tables with at most one row, so their key is `()`.
//!
//! A *standalone* activity or Nexus operation is one that a client has started without a workflow. It is stored as a run too.

use super::retry;
use super::rows::ClosedRun;
use super::state::{MessageBody, ParentRun, UpdateProgress, WorkflowRun, WorkflowTaskId};
use super::tasks::SERVER_IDENTITY;
use super::transition::WorkflowTransition;
use crate::api::Duration;
use crate::api::common::{Payload, Payloads};
use crate::api::enums::{
    ContinueAsNewInitiator as Initiator, ContinueAsNewVersioningBehavior as Upgrade,
    ParentClosePolicy, RetryState, TimeoutType, WorkflowExecutionStatus as Status,
};
use crate::api::failure::Failure;
use crate::api::history::{
    self, HistoryEvent, WorkflowExecutionStartedEventAttributes as StartedAttributes,
};
use crate::calendar::next_cron_ms;
use crate::error::ApiError;
use crate::limits::{
    DEFAULT_TASK_TIMEOUT_MS, MAX_BUFFERED_BYTES, MAX_BUFFERED_EVENTS, MAX_TASK_TIMEOUT_MS,
};
use crate::namespace::namespace_id;
use crate::observation::MetricEvent;
use crate::proto::{Proto, unwrapped};
use crate::time::{duration, timestamp};
use kvorum_types::codec;

/// Returns the timeouts of a run and of its workflow tasks. Each is capped by its enclosing timeout.
pub fn run_timeouts(
    execution_ms: u64,
    run_ms: u64,
    task_ms: u64,
) -> (Option<Duration>, Option<Duration>) {
    let run_ms = capped(run_ms, execution_ms);
    let task_ms = if task_ms == 0 {
        DEFAULT_TASK_TIMEOUT_MS
    } else {
        task_ms.min(MAX_TASK_TIMEOUT_MS)
    };
    (duration(run_ms), duration(capped(task_ms, run_ms)))
}

/// Returns the shorter of two timeouts, where 0 means that there is none.
pub fn capped(timeout_ms: u64, limit_ms: u64) -> u64 {
    if timeout_ms == 0 || limit_ms == 0 {
        timeout_ms.max(limit_ms)
    } else {
        timeout_ms.min(limit_ms)
    }
}

impl WorkflowTransition<'_> {
    /// Sets the fields of a run's first event that name its parent.
    pub(super) fn set_parent(&self, started: &mut StartedAttributes, parent: Option<&ParentRun>) {
        let Some(parent) = parent else {
            // The event may have been copied from another run.
            started.parent_workflow_namespace_id.clear();
            started.parent_workflow_namespace.clear();
            started.parent_workflow_execution = None;
            started.parent_initiated_event_id = 0;
            return;
        };
        let namespace = &self.workflow.name.namespace;
        started.parent_workflow_namespace_id = namespace_id(namespace);
        started.parent_workflow_namespace = namespace.clone();
        started.parent_workflow_execution = parent.execution();
        started.parent_initiated_event_id = parent.initiated_id;
    }

    pub(super) fn terminated_event(&self, reason: &str, identity: &str) -> HistoryEvent {
        let reason = reason.to_owned();
        let identity = identity.to_owned();
        self.event(history::WorkflowExecutionTerminatedEventAttributes {
            reason,
            identity,
            details: None,
        })
    }

    /// Removes the latest run, and the state that it has kept after closing.
    fn take_run(&mut self) -> ClosedRun {
        let workflow = &mut *self.workflow;
        workflow.updates.clear();
        workflow.callbacks.clear();
        workflow.request_events.clear();
        ClosedRun {
            run: std::mem::take(&mut workflow.head.run),
            details: workflow.details.remove(&()),
        }
    }

    /// Replaces the latest run, which must be closed, with one that has no events yet.
    pub(super) fn replace_run(&mut self, id: String, request_id: String) {
        self.store_events();
        let closed = self.take_run();
        if !closed.run.id.is_empty() {
            self.rows.insert(
                self.workflow.name.run_key(&closed.run.id),
                Some(codec::encode(&closed).into()),
            );
        }
        self.workflow.head.run = WorkflowRun {
            id,
            request_id,
            ..WorkflowRun::default()
        };
        self.workflow.head.runs += 1;
    }

    /// Closes the run with the event `event`. If `successor` is given, the next run of the chain begins.
    pub(super) fn close(
        &mut self,
        status: Status,
        event: HistoryEvent,
        successor: Option<StartedAttributes>,
    ) {
        // The parent learns only of the end of the whole chain. The message's position is the id that `event` will get.
        if successor.is_none()
            && let Some(parent) = self.run().parent.clone()
        {
            let first_run_id = self.run().first_id.clone();
            let event = Box::new(Proto(event.clone()));
            let closed = MessageBody::ChildClosed {
                parent_run_id: parent.run_id,
                first_run_id,
                event,
            };
            self.workflow.send(
                self.run().last_event_id + 1,
                parent.workflow_id,
                parent.initiated_id,
                closed,
            );
        }

        let metadata = self
            .workflow
            .details
            .get(&())
            .and_then(|details| unwrapped(&details.metadata));
        let end_of_chain = if successor.is_none() {
            Some(&event)
        } else {
            None
        };
        self.close_callbacks(end_of_chain);
        self.observe(WorkflowTaskId::Workflow, MetricEvent::RunClosed(status));
        self.end_run(status, event, &[]);
        let Some(successor) = successor else { return };

        // Each request id is stored with the number of the run that received it. Forget those of earlier runs, but keep
        // those of the closed run. A retry of its last signal could otherwise take effect again in the successor.
        let closed_number = self.workflow.head.runs;
        self.workflow
            .request_ids
            .retain(|run| *run == closed_number);
        self.replace_run(
            successor.original_execution_run_id.clone(),
            self.run().request_id.clone(),
        );
        self.append(HistoryEvent {
            user_metadata: metadata,
            ..self.event(successor)
        });
        self.schedule_task();
    }

    /// Closes the run of a standalone activity or operation. Closing drops the pending state from which it is described. So
    /// its final, encoded `description` is first stored in the history, in a `MarkerRecorded` event.
    pub(super) fn close_standalone(
        &mut self,
        status: Status,
        event: HistoryEvent,
        description: Vec<u8>,
    ) {
        let payload = Payload {
            data: description,
            ..Payload::default()
        };
        let details = [(String::new(), payload.into())].into();
        self.record(history::MarkerRecordedEventAttributes {
            details,
            ..Default::default()
        });
        self.close(status, event, None);
    }

    /// Closes the run without informing its parent. Applies the close policy to all children, except for those whose first
    /// run is in `kept_runs`.
    pub(super) fn end_run(&mut self, status: Status, event: HistoryEvent, kept_runs: &[&str]) {
        let close_id = self.append(event);
        let workflow = &mut *self.workflow;

        // One event causes the messages to all children, but each needs its own position. The run has no further events,
        // so the ids after its last one are free.
        let mut children = Vec::new();
        for (initiated_id, child) in workflow.children.iter() {
            if !kept_runs.contains(&child.run_id.as_str()) {
                children.push((*initiated_id, child.clone()));
            }
        }
        for (position, (initiated_id, child)) in (close_id + 1..).zip(children) {
            if child.close_policy != ParentClosePolicy::Abandon as i32 {
                let terminates = child.close_policy != ParentClosePolicy::RequestCancel as i32;
                let closed = MessageBody::ParentClosed {
                    first_run_id: child.run_id,
                    terminates,
                };
                workflow.send(position, child.workflow_id, initiated_id, closed);
            }
        }

        // Drop all pending work.
        workflow.activities.clear();
        workflow.routes.clear();
        workflow.operations.clear();
        workflow.activity_extras.clear();
        workflow.list_external_payloads();
        workflow.timers.clear();
        workflow.children.clear();
        workflow.buffered.clear();
        workflow.restart.clear();
        workflow
            .updates
            .retain(|update| !matches!(update, UpdateProgress::Admitted { .. }));

        // The listing row moves, because its key depends on the status.
        self.rows
            .insert(workflow.run().listing_key(&workflow.name), None);
        let run = &mut workflow.head.run;
        run.status = status.into();
        run.closed_ms = self.now_ms;
        run.task = None;
        run.is_delayed = false;
        self.store_listing();
        self.change.has_closed_run = true;
    }

    /// Completes `base` with the fields that a run inherits from its predecessor.
    ///
    /// The result is the first event of the next run. `initiator` says why this run starts, `upgrade` whether it may move to
    /// another version of the workers, and `delay_ms` how long its first workflow task waits.
    pub(super) fn successor(
        &mut self,
        initiator: Initiator,
        upgrade: Upgrade,
        delay_ms: u64,
        base: StartedAttributes,
    ) -> StartedAttributes {
        let original_execution_run_id = self.new_uuid();
        let run = self.run();
        let name = &self.workflow.name;
        let mut next = StartedAttributes {
            workflow_id: name.id.clone(),
            original_execution_run_id,
            first_execution_run_id: run.first_id.clone(),
            continued_execution_run_id: run.id.clone(),
            initiator: initiator.into(),
            identity: String::new(),
            completion_callbacks: self.inherited_callbacks(),
            eager_execution_accepted: false,
            first_workflow_task_backoff: duration(delay_ms),
            workflow_execution_timeout: run.execution_timeout_ms.and_then(duration),
            workflow_execution_expiration_time: run.expires_ms.and_then(timestamp),
            root_workflow_execution: unwrapped(&run.root),
            priority: unwrapped(&run.priority),
            ..base
        };
        self.set_parent(&mut next, run.parent.as_ref());
        self.workflow
            .pass_on_versions(&mut next, upgrade, self.now_ms);
        next
    }

    /// Returns the next run of the cron schedule, if the workflow has one. `outcome` is this run's result or failure.
    fn cron_successor(
        &mut self,
        outcome: Result<&Option<Payloads>, &Option<Failure>>,
    ) -> Option<StartedAttributes> {
        // `restart` has the first event of this run, from which a retry or the next cron run is copied.
        let Proto(start) = self.workflow.restart.get(&())?;
        if start.cron_schedule.is_empty() {
            return None;
        }

        let mut base = start.clone();
        let delay_ms = next_cron_ms(&base.cron_schedule, self.now_ms)?.saturating_sub(self.now_ms);
        match outcome {
            Ok(result) => {
                base.last_completion_result = result.clone();
                base.continued_failure = None;
            }
            Err(failure) => base.continued_failure.clone_from(failure),
        }
        base.attempt = 1;
        Some(self.successor(
            Initiator::CronSchedule,
            Upgrade::Unspecified,
            delay_ms,
            base,
        ))
    }

    /// Returns whether the failed run is retried or why not, and the run that follows it: another attempt, or else the
    /// next run of the cron schedule.
    fn successor_of_failure(
        &mut self,
        failure: &Option<Failure>,
    ) -> (RetryState, Option<StartedAttributes>) {
        let Some(Proto(base)) = self.workflow.restart.get(&()).cloned() else {
            return (RetryState::RetryPolicyNotSet, None);
        };

        let left_ms = self
            .run()
            .expires_ms
            .map(|expires_ms| expires_ms.saturating_sub(self.now_ms));
        match retry::delay_ms(
            base.retry_policy.as_ref(),
            base.attempt,
            failure.as_ref(),
            left_ms,
        ) {
            Ok(delay_ms) => {
                let attempt = base.attempt.saturating_add(1);
                let base = StartedAttributes {
                    attempt,
                    continued_failure: failure.clone(),
                    ..base
                };
                let next = self.successor(Initiator::Retry, Upgrade::Unspecified, delay_ms, base);
                (RetryState::InProgress, Some(next))
            }
            Err(state) => (state, self.cron_successor(Err(failure))),
        }
    }

    pub(super) fn complete_run(
        &mut self,
        result: Option<Payloads>,
        workflow_task_completed_event_id: i64,
    ) {
        let successor = self.cron_successor(Ok(&result));
        let completed = history::WorkflowExecutionCompletedEventAttributes {
            result,
            workflow_task_completed_event_id,
            new_execution_run_id: run_id_of(&successor),
        };
        self.close(Status::Completed, self.event(completed), successor);
    }

    pub(super) fn fail_run(
        &mut self,
        failure: Option<Failure>,
        workflow_task_completed_event_id: i64,
    ) {
        let (state, successor) = self.successor_of_failure(&failure);
        let failed = history::WorkflowExecutionFailedEventAttributes {
            failure,
            retry_state: state.into(),
            workflow_task_completed_event_id,
            new_execution_run_id: run_id_of(&successor),
        };
        self.close(Status::Failed, self.event(failed), successor);
    }

    pub(super) fn time_out_run(&mut self) {
        self.interrupt_task();
        let failure = Some(retry::timeout_failure(
            "workflow timeout",
            TimeoutType::StartToClose,
            None,
        ));

        // Once the whole chain has timed out, neither a retry nor a cron run follows.
        let has_expired = self
            .run()
            .expires_ms
            .is_some_and(|expires_ms| expires_ms <= self.now_ms);
        let (state, successor) = if has_expired {
            (RetryState::Timeout, None)
        } else {
            self.successor_of_failure(&failure)
        };
        let timed_out = history::WorkflowExecutionTimedOutEventAttributes {
            retry_state: state.into(),
            new_execution_run_id: run_id_of(&successor),
        };
        self.close(Status::TimedOut, self.event(timed_out), successor);
    }

    /// Terminates the run on behalf of the server.
    pub(super) fn force_terminate(&mut self, reason: &str) {
        self.interrupt_task();
        self.close(
            Status::Terminated,
            self.terminated_event(reason, SERVER_IDENTITY),
            None,
        );
    }

    /// Applies the limits of the history and of the buffered events. Call this after each request.
    ///
    /// If this terminates the run, the result is the error for the caller of the request.
    pub fn enforce_limits(&mut self) -> Option<ApiError> {
        // A *held* run is being imported from a Temporal server, and must not act until the import releases it.
        if !self.run().is_running() || self.workflow.is_held() {
            return None;
        }
        let Some(reason) = self.exceeded_history_limit() else {
            self.limit_buffered_events();
            return None;
        };
        if self.workflow.is_standalone_activity() {
            self.terminate_standalone_activity(SERVER_IDENTITY, reason);
        } else {
            self.force_terminate(reason);
        }
        Some(ApiError::invalid(reason))
    }

    /// Returns the reason for terminating the run, if its history has too many events or bytes.
    fn exceeded_history_limit(&self) -> Option<&'static str> {
        let run = self.run();
        if run.last_event_id > self.workflow.limits.events as i64 {
            return Some("Workflow history count exceeds limit.");
        }
        if run.history_bytes > self.workflow.limits.history_bytes as u64 {
            return Some("Workflow history size exceeds limit.");
        }
        None
    }

    /// Replaces the running workflow task if too many events are buffered. Ending it moves these events into the history.
    fn limit_buffered_events(&mut self) {
        if self.run().buffered_bytes > MAX_BUFFERED_BYTES
            || self.workflow.buffered.len() > MAX_BUFFERED_EVENTS
        {
            self.interrupt_task();
            self.schedule_task();
        }
    }

    /// Deletes the latest run if it has the id `run_id` and is closed, and returns whether this was the case. The caller
    /// deletes its history first.
    pub fn delete_run(&mut self, run_id: &str) -> bool {
        let workflow = &mut *self.workflow;
        let is_latest = workflow.run().id == run_id && !workflow.run().is_running();
        if is_latest {
            self.rows
                .insert(workflow.run().listing_key(&workflow.name), None);
            workflow.request_ids.clear();
            self.take_run();
        }
        is_latest
    }
}

fn run_id_of(successor: &Option<StartedAttributes>) -> String {
    successor
        .as_ref()
        .map(|started| started.original_execution_run_id.clone())
        .unwrap_or_default()
}
