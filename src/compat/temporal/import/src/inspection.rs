//! Checks whether an open workflow run can be moved from Temporal to kvorum.
//!
//! The import sees only a run's history and its *description*, which is the reply to `DescribeWorkflowExecution`. This
//! module looks in both for features that kvorum lacks, and for signs of state that Temporal doesn't reveal. kvorum's
//! workflow state machine checks the rest when it imports the events.
//!
//! ```text
//! check_description(run)     fails with Unmovable, or with Unsettled if a later attempt may succeed
//! for each event of the run:
//!     inspection.add(event)
//! inspection.finish(run)     fails with Unmovable, or returns the warnings for the operator
//! ```

use std::collections::BTreeSet;

use prost::Message;

use crate::report::{CopyError, CopyResult};
use crate::source::SourceRun;
use kvorum_temporal_workflow::api::enums::{EventType, PendingWorkflowTaskState};
use kvorum_temporal_workflow::api::history::{HistoryEvent, history_event::Attributes as Event};
use kvorum_temporal_workflow::time::unix_ms;

/// A description must fit into the request that sends it to kvorum.
const MAX_DESCRIPTION_BYTES: usize = 8 * 1024 * 1024;

/// A schedule's identity consists of this prefix, its namespace, a hyphen and its id.
pub const SCHEDULER_IDENTITY: &str = "temporal-scheduler-";

/// Checks the description of an open run.
#[allow(
    deprecated,
    reason = "finds the runs that use the deprecated kind of versioning"
)]
pub fn check_description(run: &SourceRun) -> CopyResult<()> {
    let SourceRun {
        info, description, ..
    } = run;
    let has_build_id = !info.assigned_build_id.is_empty()
        || info
            .most_recent_worker_version_stamp
            .as_ref()
            .is_some_and(|stamp| stamp.use_versioning);
    let skips_time = description
        .workflow_extended_info
        .as_ref()
        .is_some_and(|extended| extended.time_skipping_info.is_some());

    if !description.pending_nexus_operations.is_empty() {
        return unmovable("it waits for a Nexus operation, whose result would go to Temporal");
    }
    if !description.callbacks.is_empty() {
        return unmovable("it has a completion callback, which only Temporal can deliver");
    }
    if has_build_id && info.versioning_info.is_none() {
        return unmovable("it uses versioning by build ids, which kvorum lacks");
    }
    if skips_time {
        return unmovable("it skips time, which kvorum doesn't support");
    }
    if description.encoded_len() > MAX_DESCRIPTION_BYTES {
        return unmovable("its description is larger than 8 MiB");
    }

    if let Some(task) = &description.pending_workflow_task
        && task.state() == PendingWorkflowTaskState::Started
    {
        return Err(CopyError::Unsettled(
            "a worker has its workflow task, and Temporal hides new signals and results until the task ends: stop the \
             workers, and wait until the task has timed out"
                .to_owned(),
        ));
    }
    Ok(())
}

fn unmovable<T>(reason: &str) -> CopyResult<T> {
    Err(CopyError::Unmovable(reason.to_owned()))
}

/// What the events of an open run reveal.
#[derive(Default)]
pub struct HistoryInspection {
    has_foreign_parent: bool,
    /// The events that have initiated children in other namespaces.
    foreign_children: BTreeSet<i64>,
    /// Whether an event since the last completed workflow task needs another task.
    needs_task: bool,
}

impl HistoryInspection {
    pub fn add(&mut self, namespace: &str, event: &HistoryEvent) {
        use EventType::*;
        let is_foreign = |other: &str| !other.is_empty() && other != namespace;
        match &event.attributes {
            Some(Event::WorkflowExecutionStartedEventAttributes(started)) => {
                self.has_foreign_parent = is_foreign(&started.parent_workflow_namespace);
            }
            Some(Event::StartChildWorkflowExecutionInitiatedEventAttributes(child))
                if is_foreign(&child.namespace) =>
            {
                self.foreign_children.insert(event.event_id);
            }
            _ => {}
        }

        // The events of workflow tasks, and the others that are listed here, need no further task.
        match event.event_type() {
            WorkflowTaskCompleted => self.needs_task = false,
            WorkflowTaskScheduled
            | WorkflowTaskStarted
            | WorkflowTaskTimedOut
            | WorkflowTaskFailed => {}
            ActivityTaskScheduled
            | ActivityTaskCancelRequested
            | TimerStarted
            | TimerCanceled
            | MarkerRecorded => {}
            UpsertWorkflowSearchAttributes
            | WorkflowPropertiesModified
            | WorkflowExecutionOptionsUpdated => {}
            WorkflowExecutionUpdateAccepted | WorkflowExecutionUpdateCompleted => {}
            _ => self.needs_task = true,
        }
    }

    /// Returns the warnings about a run that can be moved.
    pub fn finish(self, run: &SourceRun) -> CopyResult<Vec<String>> {
        let description = &run.description;
        let has_foreign_child = description
            .pending_children
            .iter()
            .any(|child| self.foreign_children.contains(&child.initiated_id));
        if self.has_foreign_parent {
            return unmovable("its parent is in another namespace, which kvorum doesn't support");
        }
        if has_foreign_child {
            return unmovable("it has a child in another namespace, which kvorum doesn't support");
        }

        // Temporal delivers an update in a *speculative* workflow task, without writing an event. So a pending task
        // that no event needs may carry an update, which the import can't copy.
        let mut warnings = Vec::new();
        if description.pending_workflow_task.is_some() && !self.needs_task {
            warnings.push(
                "an update may be waiting for a worker. Temporal doesn't reveal it: send it again"
                    .to_owned(),
            );
        }
        let running = description
            .pending_activities
            .iter()
            .filter(|activity| unix_ms(&activity.last_started_time) > 0);
        warnings.extend(running.map(|activity| {
            format!(
                "the activity {:?} is running, and kvorum won't accept its task token: complete it by its id, or let it time out",
                activity.activity_id
            )
        }));
        Ok(warnings)
    }
}

/// Whether a client or a worker has caused an event, rather than a timer or a schedule.
///
/// After copying, the import looks for new events in Temporal. If one is of this kind, the namespace is still in use.
pub fn shows_use(event: &HistoryEvent) -> bool {
    use EventType::*;
    let is_client =
        |identity: &str| identity != "history-service" && !identity.starts_with(SCHEDULER_IDENTITY);
    match &event.attributes {
        Some(Event::WorkflowExecutionStartedEventAttributes(started)) => {
            started.continued_execution_run_id.is_empty() && is_client(&started.identity)
        }
        Some(Event::WorkflowExecutionTerminatedEventAttributes(terminated)) => {
            is_client(&terminated.identity)
        }
        Some(Event::WorkflowExecutionCancelRequestedEventAttributes(request)) => {
            is_client(&request.identity)
        }
        _ => matches!(
            event.event_type(),
            WorkflowTaskStarted
                | WorkflowExecutionSignaled
                | ActivityTaskCompleted
                | ActivityTaskFailed
                | ActivityTaskCanceled
                | WorkflowExecutionOptionsUpdated
                | WorkflowExecutionPaused
                | WorkflowExecutionUnpaused
        ),
    }
}
