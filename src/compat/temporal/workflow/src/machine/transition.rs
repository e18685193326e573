//! A change of a workflow in progress: how events enter the history, and how the change ends.
//!
//! A workflow's state consists of its *head*, one row with its latest run, and of *maps*, such as its pending activities,
//! with a row for each entry. A transition changes both in place. To undo this, it keeps a copy of the head, and each map
//! remembers its own changes. `finish` turns the changes into the writes of one transaction.
//!
//! To *track* an event is to apply it to the workflow's state. These methods add events:
//!
//! ```text
//! push      adds an event to the history, without tracking it
//! append    gives an event the next id, tracks it, and pushes it
//! record    like `append`, but builds the event from its attributes
//! buffer    tracks an event, and keeps it for `flush_buffered`, which pushes it
//! deliver   for an event from outside, such as a signal: `buffer` while a workflow task is running, otherwise `append`
//! ```
//!
//! Events are buffered because the worker that runs a task has not seen them, so they must follow the task's end.
//!
//! The events of a *transient* task (a retry after a failure) and of a *speculative* task (one that only delivers updates)
//! are not in the history until `record_task` pushes them.

use std::collections::BTreeMap;

use bytes::Bytes;
use prost::Message;
use xxhash_rust::xxh3::xxh3_128_with_seed;

use super::retry::{cut_causes, failure_in};
use super::rows::{RowChanges, WorkflowChange, add_history};
use super::state::{
    PendingWorkflowTask, Workflow, WorkflowHead, WorkflowRun, WorkflowTaskId, WorkflowTaskKind,
    WorkflowTaskStart,
};
use super::tracking::start_reference;
use crate::api::enums::TaskQueueKind;
use crate::api::history::history_event::Attributes as Event;
use crate::api::history::{
    HistoryEvent, WorkflowTaskScheduledEventAttributes, WorkflowTaskStartedEventAttributes,
};
use crate::api::normal_queue;
use crate::api::queue::TaskQueue;
use crate::error::{ApiError, ApiResult};
use crate::keys::{ExecutionKind, ObjectName};
use crate::observation::MetricEvent;
use crate::proto::Proto;
use crate::time::{duration, timestamp};
use crate::token::{TokenTask, WorkerToken};
use kvorum_types::{TxnWrite, codec};

/// End a transition with [`finish`](Self::finish). If it is dropped instead, all its changes are undone.
pub struct WorkflowTransition<'w> {
    pub(super) workflow: &'w mut Workflow,
    pub(super) now_ms: u64,
    seed: u128,
    /// The number of random values that have been derived from `seed`.
    ids: u64,
    /// The head before the transition, to which `undo` returns.
    stored_head: WorkflowHead,
    /// The key of that head. If the key changes, the old row must be deleted.
    stored_head_key: Option<Bytes>,
    pub(super) rows: RowChanges,
    /// The result so far. Its events are not in `rows` yet, and it has no writes and tasks until the end.
    pub(super) change: WorkflowChange,
}

impl Workflow {
    /// Begins a transition at the time `now_ms`. New run ids are derived from `seed`, which must be random.
    pub fn begin(&mut self, now_ms: u64, seed: u128) -> WorkflowTransition<'_> {
        WorkflowTransition {
            stored_head: self.head.clone(),
            stored_head_key: self.head_key(),
            workflow: self,
            now_ms,
            seed,
            ids: 0,
            rows: RowChanges::new(),
            change: WorkflowChange::default(),
        }
    }
}

impl Drop for WorkflowTransition<'_> {
    fn drop(&mut self) {
        self.undo();
    }
}

impl WorkflowTransition<'_> {
    pub fn workflow(&self) -> &Workflow {
        self.workflow
    }

    pub(super) fn run(&self) -> &WorkflowRun {
        &self.workflow.head.run
    }

    pub(super) fn run_mut(&mut self) -> &mut WorkflowRun {
        &mut self.workflow.head.run
    }

    pub(super) fn random(&mut self) -> u128 {
        self.ids += 1;
        xxh3_128_with_seed(&self.seed.to_be_bytes(), self.ids)
    }

    pub(super) fn new_uuid(&mut self) -> String {
        // A version 7 UUID needs 10 random bytes.
        let [bytes @ .., _, _, _, _, _, _] = self.random().to_be_bytes();
        uuid::Builder::from_unix_timestamp_millis(self.now_ms, &bytes)
            .into_uuid()
            .to_string()
    }

    /// Returns to the state at the beginning of the transition.
    pub(super) fn undo(&mut self) {
        self.workflow.head.clone_from(&self.stored_head);
        for map in self.workflow.maps() {
            map.roll_back();
        }
        self.rows = RowChanges::new();
        self.change = WorkflowChange::default();
    }

    pub(super) fn has_changes(&mut self) -> bool {
        self.workflow.head != self.stored_head
            || self.workflow.maps().iter().any(|map| map.has_changes())
    }

    /// Checks that a request is for the latest run, and that this run is running. Empty ids match any run.
    pub(super) fn check_running(&self, run_id: &str, first_run_id: &str) -> ApiResult<()> {
        let run = self.run();
        if run.id.is_empty() || !(run_id.is_empty() || run_id == run.id) {
            return Err(ApiError::no_run(&self.workflow.name, run_id));
        }
        if !run.is_running() {
            return Err(ApiError::completed());
        }
        let is_same_chain = first_run_id.is_empty() || first_run_id == run.first_id;
        require!(is_same_chain, not_found, "workflow execution not found")
    }

    pub(super) fn event(&self, attributes: impl Into<Event>) -> HistoryEvent {
        event_at(0, self.now_ms, attributes.into())
    }

    /// Applies an event to the state, appends it to the history, and returns its id.
    pub(super) fn append(&mut self, mut event: HistoryEvent) -> i64 {
        event.event_id = self.run().last_event_id + 1;
        self.workflow.track(&event);
        self.push(event)
    }

    pub(super) fn record(&mut self, attributes: impl Into<Event>) -> i64 {
        self.append(self.event(attributes))
    }

    /// Appends an event that already has its id, without applying it to the state.
    fn push(&mut self, event: HistoryEvent) -> i64 {
        let run = self.run_mut();
        run.last_event_id = event.event_id;
        run.history_bytes += event.encoded_len() as u64;
        self.change.events.push(event);
        self.run().last_event_id
    }

    /// Adds an event that the workflow's code didn't cause. Returns its id, or 0 if it was buffered.
    pub(super) fn deliver(&mut self, event: HistoryEvent) -> i64 {
        if self.run().is_task_running() {
            self.buffer(event);
            return 0;
        }

        // A speculative task has reserved the next id for its scheduled event. Record the task first, because this event
        // would otherwise take that id.
        if self
            .run()
            .task
            .as_ref()
            .is_some_and(|task| task.kind == WorkflowTaskKind::Speculative)
        {
            self.record_task();
        }
        self.append(event)
    }

    /// Applies an event to the state now, but keeps it out of the history until the workflow task ends.
    pub(super) fn buffer(&mut self, event: HistoryEvent) {
        self.workflow.track(&event);
        self.run_mut().buffered_bytes += event.encoded_len();
        let next = self
            .workflow
            .buffered
            .keys()
            .next_back()
            .map_or(0, |last| last + 1);
        self.workflow.buffered.insert(next, Proto(event));
    }

    /// Moves the buffered events to the history. As in Temporal, the results of activities and children come last.
    pub(super) fn flush_buffered(&mut self) {
        let mut events = Vec::new();
        let mut results = Vec::new();
        for Proto(mut event) in self.workflow.buffered.values().cloned() {
            // Results are the events that refer to a started event.
            let is_result = event
                .attributes
                .as_mut()
                .and_then(start_reference)
                .is_some();
            if is_result {
                results.push(event);
            } else {
                events.push(event);
            }
        }

        self.workflow.buffered.clear();
        self.run_mut().buffered_bytes = 0;

        // A result refers to its started event, which had no id if it was buffered too. This maps the id of a scheduled
        // or initiated event to the id that its started event receives here.
        let mut started_ids = BTreeMap::new();
        for mut event in events.into_iter().chain(results) {
            let id = self.run().last_event_id + 1;
            event.event_id = id;
            self.workflow.track_request_id(&event);
            match &mut event.attributes {
                Some(Event::ActivityTaskStartedEventAttributes(it)) => {
                    _ = started_ids.insert(it.scheduled_event_id, id)
                }
                Some(Event::ChildWorkflowExecutionStartedEventAttributes(it)) => {
                    started_ids.insert(it.initiated_event_id, id);
                    if let Some(child) = self.workflow.children.get_mut(&it.initiated_event_id) {
                        child.started_id = id;
                    }
                }
                other => {
                    if let Some((scheduled_id, started_id)) =
                        other.as_mut().and_then(start_reference)
                    {
                        *started_id = started_ids
                            .get(&scheduled_id)
                            .copied()
                            .unwrap_or(*started_id);
                    }
                }
            }
            self.push(event);
        }
    }

    /// Records the events of the pending workflow task, unless they are in the history already.
    pub(super) fn record_task(&mut self) {
        for event in self.run().unrecorded_events() {
            self.push(event);
        }
        if let Some(task) = &mut self.run_mut().task {
            task.kind = WorkflowTaskKind::Recorded;
        }
    }

    /// Returns the token with which a worker reports the result of a task.
    pub(super) fn token(&self, task: TokenTask) -> Vec<u8> {
        WorkerToken {
            workflow: self.workflow.name.clone(),
            run_id: self.run().id.clone(),
            task,
        }
        .encode()
    }

    /// Converts the new events to rows, and returns them.
    pub(super) fn store_events(&mut self) -> Vec<HistoryEvent> {
        let events = std::mem::take(&mut self.change.events);
        add_history(
            &mut self.rows,
            &self.workflow.name,
            &self.workflow.head.run.id,
            &events,
        );
        events
    }

    /// Adds or replaces the row under which the run is listed.
    pub(super) fn store_listing(&mut self) {
        let run = self.workflow.run();
        let name = &self.workflow.name;
        let info = run.info(name, self.workflow.details.get(&()));
        self.rows
            .insert(run.listing_key(name), Some(info.encode_to_vec().into()));
    }

    /// Returns the tasks that may have become ready, or may no longer be ready.
    pub fn changed_tasks(&self) -> Vec<WorkflowTaskId> {
        let workflow = &*self.workflow;
        let mut tasks = vec![WorkflowTaskId::Workflow];
        for id in workflow.activities.changed_keys() {
            tasks.push(WorkflowTaskId::Activity(*id));
        }

        // An unchanged activity moves to another queue if its route has changed.
        for id in workflow.routes.changed_keys() {
            if !workflow.activities.has_changed(id) {
                tasks.push(WorkflowTaskId::Activity(*id));
            }
        }
        for id in workflow.operations.changed_keys() {
            tasks.push(WorkflowTaskId::Nexus(*id));
        }
        tasks
    }

    /// Stores the *finish tag* of one of the [`changed_tasks`](Self::changed_tasks). With fair queueing, a queue assigns
    /// this number when a task becomes ready, and dispatches its tasks in the order of their numbers.
    pub fn set_finish_tag(&mut self, task: WorkflowTaskId, number: u64) {
        self.workflow.set_finish_tag(task, number);
    }

    /// Adds an event for the metrics to the result, with the labels of `task`. For an event about the run itself, pass
    /// `WorkflowTaskId::Workflow`.
    pub(super) fn observe(&mut self, task: WorkflowTaskId, observation: MetricEvent) {
        // A standalone activity or operation has no workflow tasks.
        if task == WorkflowTaskId::Workflow && self.workflow.name.kind() != ExecutionKind::Workflow
        {
            return;
        }
        if let Some(labels) = self.workflow.labels(task) {
            self.change.observations.push((labels, observation));
        }
    }

    /// Reports how long a task has waited, if it is ready. Call this before it starts.
    pub(super) fn observe_start(&mut self, task: WorkflowTaskId) {
        if let Some(ready) = self.workflow.ready(task) {
            let wait_ms = self.now_ms.saturating_sub(ready.ready_ms);
            self.observe(task, MetricEvent::TaskStarted { wait_ms });
        }
    }

    /// Ends the transition. If the engine can't commit the change, it must load the workflow again.
    pub fn finish(self) -> WorkflowChange {
        self.finish_and_store(false)
    }

    /// Like [`finish`](Self::finish), but writes the head even if nothing has changed.
    pub fn finish_with_head(self) -> WorkflowChange {
        self.finish_and_store(true)
    }

    fn finish_and_store(mut self, always_writes_head: bool) -> WorkflowChange {
        // The listing row of an open run is only rewritten if a listed field has changed.
        let run = self.run();
        let old = &self.stored_head.run;
        let has_new_listing = (&run.id, run.status, &run.queue, run.execution_ms)
            != (&old.id, old.status, &old.queue, old.execution_ms);
        if self.run().is_running() && (has_new_listing || self.workflow.details.has_changed(&())) {
            self.store_listing();
        }

        let events = self.store_events();
        let tasks = self.changed_tasks();
        let rows = std::mem::take(&mut self.rows).into_iter();
        let mut writes: Vec<_> = rows
            .map(|(key, value)| match value {
                Some(value) => TxnWrite::put(key, value),
                None => TxnWrite::Delete { key },
            })
            .collect();
        self.workflow.remove_old_finish_tags(&tasks);
        self.workflow.flush_parts(&mut writes);
        if always_writes_head || !writes.is_empty() || self.workflow.head != self.stored_head {
            self.store_head(&mut writes);
        }

        WorkflowChange {
            writes,
            events,
            tasks,
            ..std::mem::take(&mut self.change)
        }
    }

    /// Adds the writes for the head, and makes it the new `stored_head`, so that dropping the transition doesn't undo it.
    fn store_head(&mut self, writes: &mut Vec<TxnWrite>) {
        let workflow = &mut *self.workflow;
        if workflow.run().is_running() || self.change.has_closed_run {
            workflow.head.run.transitions += 1;
        }

        // The head moves to another key when the workflow opens or closes.
        let key = workflow.head_key();
        if let Some(old_key) = self.stored_head_key.take()
            && key.as_ref() != Some(&old_key)
        {
            writes.push(TxnWrite::Delete { key: old_key });
        }
        if let Some(key) = key {
            writes.push(TxnWrite::put(key, codec::encode(&workflow.head).into()));
        }
        self.stored_head.clone_from(&workflow.head);
    }
}

impl ApiError {
    /// The error for a run that is not the latest. The engine substitutes another error if it is an earlier run.
    pub fn no_run(name: &ObjectName, run_id: &str) -> Self {
        Self::not_found(match run_id {
            "" => format!("workflow not found for ID: {}", name.id),
            _ => format!(
                "workflow execution not found for workflow ID {:?} and run ID {run_id:?}",
                name.id
            ),
        })
    }
}

pub fn event_at(event_id: i64, at_ms: u64, mut attributes: Event) -> HistoryEvent {
    if let Some(failure) = failure_in(&mut attributes) {
        cut_causes(failure);
    }
    let event_type = attributes.event_type().into();
    HistoryEvent {
        event_id,
        event_time: timestamp(at_ms),
        event_type,
        attributes: Some(attributes),
        ..Default::default()
    }
}

impl WorkflowRun {
    /// Returns the events of a transient or speculative workflow task. Workers see them after the history.
    pub fn unrecorded_events(&self) -> Vec<HistoryEvent> {
        let task = match &self.task {
            Some(task) if task.kind != WorkflowTaskKind::Recorded => task,
            _ => return Vec::new(),
        };

        // Events may have arrived since a transient task was scheduled. The task then gets new ids when it starts.
        if task.scheduled_id != self.last_event_id + 1 {
            return Vec::new();
        }

        let scheduled = self.scheduled_event(task);
        match &task.started {
            Some(started) => vec![scheduled, started_event(self, task.scheduled_id, started)],
            None => vec![scheduled],
        }
    }

    fn scheduled_event(&self, task: &PendingWorkflowTask) -> HistoryEvent {
        let sticky = task.sticky.as_ref().map(|sticky| TaskQueue {
            name: sticky.name.clone(),
            kind: TaskQueueKind::Sticky.into(),
            normal_name: self.queue.clone(),
        });
        let scheduled = WorkflowTaskScheduledEventAttributes {
            task_queue: sticky.or_else(|| normal_queue(&self.queue)),
            start_to_close_timeout: duration(self.attempt_timeout_ms(task.attempt)),
            attempt: task.attempt,
        };
        event_at(task.scheduled_id, task.scheduled_ms, scheduled.into())
    }
}

pub fn started_event(
    run: &WorkflowRun,
    scheduled_event_id: i64,
    start: &WorkflowTaskStart,
) -> HistoryEvent {
    let started = WorkflowTaskStartedEventAttributes {
        scheduled_event_id,
        identity: start.identity.clone(),
        request_id: start.number.to_string(),
        history_size_bytes: start.history_bytes.cast_signed(),
        target_worker_deployment_version_changed: run.versions.offered.is_some(),
        suggest_continue_as_new: !run.continuation_reasons.is_empty(),
        suggest_continue_as_new_reasons: run.continuation_reasons.clone(),
        ..Default::default()
    };
    event_at(start.event_id, start.at_ms, started.into())
}
