//! The copy of a saga that an engine keeps in memory, and the transitions that change it.
//!
//! A user's transaction can start a saga or complete one of its steps. It then leaves an *input row* for the engine.
//! The driver calls these rows "inputs". They are unrelated to the saga's *input*, the payload with which it was started.
//!
//! Each transition takes two calls: `prepare` applies the input rows and an event to a clone of the state, and `finish`
//! adopts the result and returns its writes.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;

use crate::definition_cache::share_bytes;
use crate::injected_bugs;
use kvorum_definitions::saga::keys::{SAGA_CLOSED, SAGA_OPEN, SAGA_TASK, SAGA_TIMER};
use kvorum_process_driver::{ProcessRows, ProcessTimer, ReadyTask, StoredRows};
use kvorum_saga_core::{
    CommittedStep, Definition, Failure, SagaChange, SagaEvent, SagaState, StepState, TaskKind,
    TaskRef, TransitionError, apply, committed_start_key, transition_writes,
};
use kvorum_types::codec;
use kvorum_types::{Result, TxnWrite};

pub const SAGA_ROWS: ProcessRows = ProcessRows {
    open: SAGA_OPEN,
    closed: SAGA_CLOSED,
    timer: SAGA_TIMER,
    task: SAGA_TASK,
};
/// The estimated size of the message that sends a task to a worker, without the saga's input and outputs.
const TASK_OVERHEAD_BYTES: u64 = 1_024;
/// A task's number consists of its step, and this many bits for its kind.
const KIND_BITS: u32 = 8;

fn number_of_task(task: TaskRef) -> u64 {
    ((task.step as u64) << KIND_BITS) | task.kind as u64
}

pub fn task_with_number(number: u64) -> Option<TaskRef> {
    let kind = TaskKind::ALL
        .into_iter()
        .find(|kind| *kind as u8 == number as u8)?;
    Some(TaskRef {
        step: (number >> KIND_BITS) as usize,
        kind,
    })
}

/// Returns the ready tasks of a saga with their numbers. A retry waits behind the tasks that are older than its last attempt.
pub fn ready_tasks(state: &SagaState, definition: &Definition) -> Vec<(u64, ReadyTask)> {
    let ready = state.ready(definition).map(|(task_ref, call)| {
        let task = ReadyTask {
            queue: call.queue.clone(),
            preferred_queue: None,
            finish_tag: None,
            priority: state.priority,
            ready_ms: state
                .task(task_ref)
                .map_or(0, |task| task.scheduled_ms.max(task.started_ms)),
            size_bytes: state.payload_bytes() + TASK_OVERHEAD_BYTES,
        };
        (number_of_task(task_ref), task)
    });
    ready.collect()
}

/// Returns when the saga must be woken. With undelivered messages, the timer makes a new leader load the saga at once.
pub fn timer(state: &SagaState, definition: &Definition) -> Option<ProcessTimer> {
    let due_ms = state.next_due_ms(definition);
    if !state.outbox.is_empty() {
        return Some(ProcessTimer::urgent(due_ms));
    }
    Some(ProcessTimer::at(
        due_ms?,
        state.has_running_task(definition),
    ))
}

/// A saga's new state, and the combined change of one or more events.
pub struct Transition {
    pub state: SagaState,
    pub change: SagaChange,
}

impl Transition {
    pub fn apply(
        &mut self,
        definition: &Definition,
        now_ms: u64,
        event: SagaEvent,
    ) -> Result<(), TransitionError> {
        let (state, change) = apply(&self.state, definition, now_ms, event)?;
        self.state = state;
        self.change.must_store |= change.must_store;
        self.change.history.extend(change.history);
        // A later output of a step replaces an earlier one.
        for (step, output) in change.outputs {
            self.change.outputs.retain(|(other, _)| *other != step);
            self.change.outputs.push((step, output));
        }
        Ok(())
    }
}

/// A saga's input and the outputs of its steps.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Payloads {
    pub input: Bytes,
    /// The output of each step, by the step's position in the definition.
    pub outputs: BTreeMap<usize, Bytes>,
}

pub struct CachedSaga {
    pub id: String,
    pub state: SagaState,
    pub definition: Arc<Definition>,
    /// Not read for a saga that has ended and delivered all its messages.
    pub payloads: Payloads,
    /// The state before the latest transition. Heartbeats extend the leases of running tasks only in memory. So if the
    /// commit fails and the saga is read again, the leases are copied from this state.
    pub replaced: Option<SagaState>,
    /// Records of steps that workers have completed with their own transactions, each with its key. Contains
    /// only records that are not part of `state` yet.
    committed_steps: Vec<(Bytes, CommittedStep)>,
    /// Whether the saga was started by a user's transaction, and no engine has processed it yet.
    started_by_txn: bool,
}

impl CachedSaga {
    pub fn new(
        id: String,
        state: SagaState,
        definition: Arc<Definition>,
        payloads: Payloads,
    ) -> Self {
        Self {
            id,
            state,
            definition,
            payloads,
            replaced: None,
            committed_steps: Vec::new(),
            started_by_txn: false,
        }
    }

    /// Estimates the memory of this copy. All sagas of a definition share the memory of the definition.
    pub fn size_bytes(&self) -> usize {
        let tasks = self.state.all_tasks().map(|(_, task)| task);
        let failure_bytes = |failure: &Failure| failure.message.len() + failure.kind.len();
        let text_bytes =
            tasks.map(|task| task.worker.len() + task.failure.as_ref().map_or(0, failure_bytes));
        let signals = self.state.signals.iter();
        let signal_bytes =
            signals.map(|signal| size_of_val(signal) + signal.name.len() + signal.payload.len());
        let attributes = self.state.attributes.iter();
        let attribute_bytes =
            attributes.map(|(name, value)| 2 * size_of::<String>() + name.len() + value.len());
        self.payloads.input.len()
            + self
                .payloads
                .outputs
                .values()
                .map(Bytes::len)
                .sum::<usize>()
            + signal_bytes.sum::<usize>()
            + attribute_bytes.sum::<usize>()
            + size_of_val(&self.state.seen_requests[..])
            + self.state.steps.len() * size_of::<StepState>()
            + text_bytes.sum::<usize>()
            + share_bytes(&self.definition)
    }

    /// Records the rows that users' transactions have written.
    pub fn set_inputs(&mut self, inputs: StoredRows) -> Result<()> {
        self.committed_steps.clear();
        for (key, row) in inputs {
            if key == committed_start_key(&self.id) {
                self.started_by_txn = true;
            } else {
                self.committed_steps.push((
                    key,
                    codec::decode(&row.value, "the record of a committed step")?,
                ));
            }
        }
        Ok(())
    }

    /// Computes the transition for an event, after applying the input rows. Also returns the error if the event is
    /// rejected.
    ///
    /// The caller must finish the transition even after an error: it may still contain the effects of the input rows, or
    /// the failure of an attempt whose result was invalid.
    pub fn prepare(&self, event: &SagaEvent, now_ms: u64) -> (Transition, Option<TransitionError>) {
        let mut transition = Transition {
            state: self.state.clone(),
            change: SagaChange::default(),
        };
        if self.started_by_txn {
            // Can't fail, since the saga is still in its initial state.
            let _ = transition.apply(&self.definition, now_ms, SagaEvent::StartCommitted);
        }
        for (_, step) in &self.committed_steps {
            let complete = SagaEvent::Complete {
                token: step.token,
                output: step.output.clone(),
                is_committed: true,
            };
            // An error means that this attempt is no longer running, for example because the step is already
            // marked as done. In that case, only the record has to be deleted.
            if let Err(error) = transition.apply(&self.definition, now_ms, complete) {
                tracing::warn!(
                    id = self.id,
                    ?error,
                    "ignored the transaction of a step that was not running"
                );
            }
        }

        // Tests can inject bugs that add events or replace this one. Otherwise, both calls change nothing.
        for event in injected_bugs::before(&transition.state, &self.definition, now_ms, event) {
            // If the event is not valid in this state, the injected bug has no effect.
            let _ = transition.apply(&self.definition, now_ms, event);
        }

        let event = injected_bugs::instead(&transition.state, event.clone());
        let error = transition
            .apply(&self.definition, now_ms, event.clone())
            .err();
        if let Some(next) = error.as_ref().and_then(|error| error.follow_up(&event)) {
            // The worker's result was invalid, so record the attempt as failed. This always succeeds, because
            // a result is only found to be invalid while its attempt is still running.
            let _ = transition.apply(&self.definition, now_ms, next);
        }
        (transition, error)
    }

    /// Applies a prepared transition to this copy, and returns the writes that store it.
    pub fn finish(&mut self, Transition { state, change }: Transition) -> Vec<TxnWrite> {
        // Delete the rows of users' transactions, which `prepare` has applied.
        let mut writes = Vec::new();
        for (key, _) in self.committed_steps.drain(..) {
            writes.push(TxnWrite::Delete { key });
        }
        if std::mem::take(&mut self.started_by_txn) {
            let key = committed_start_key(&self.id);
            writes.push(TxnWrite::Delete { key });
        }
        if change.must_store || !writes.is_empty() {
            writes.extend(transition_writes(
                &self.id,
                &self.definition,
                Some(&self.state),
                &state,
                &change,
            ));
        }

        // Copy each output, because it shares its buffer with the whole request.
        for (step, output) in &change.outputs {
            self.payloads
                .outputs
                .insert(*step, Bytes::copy_from_slice(output));
        }
        self.replaced = Some(std::mem::replace(&mut self.state, state));
        writes
    }
}
