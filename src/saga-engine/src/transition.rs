//! Transitions: applying one event to a saga.
//!
//! A transition reads the saga's state, computes the next state with [`apply`], and writes it in one
//! transaction in one shard, together with the saga's history, the step's output, and the saga's index rows.
//! The transaction fails if the state has changed since it was read. The transition is then computed again
//! from the new state. So each event takes effect once, even if two engines run for the shard for a short
//! time.
//!
//! ```text
//!  Complete { step 0 }
//!     |  state in memory, as of timestamp 100: step 0 is running, worker w waits for a task of step 1
//!     v
//!  prepare   step 0 is done, step 1 is ready, and is dispatched to w at once
//!     v
//!  store     one transaction: reads the state row as of 100, writes the new one
//!     +-- committed at 120: send the reply and w's task, set timers
//!     +-- conflict:         read the saga again and start over
//! ```

use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;

use crate::cached::CachedSaga;
use crate::definition_cache::share_bytes;
use crate::engine::{SagaEngine, TRANSITION_TIMEOUT};
use crate::injected_bugs;
use crate::queues::{SagaPoller, SagaTaskId, ready_tasks};
use crate::reader::read_payloads;
use crate::wire::{Payloads, task_to_proto};
use kvorum_rpc::v1;
use kvorum_runtime::{ReadyTask, WorkKind, WorkMemory};
use kvorum_saga_core::{
    CommittedStep, Definition, SagaChange, SagaEvent, SagaState, TaskRef, TaskToken, TransitionError, apply,
    closed_key, committed_start_key, expires_ms, is_open_key, open_key, transition_reads, transition_writes,
};
use kvorum_types::codec::{self, keyspace};
use kvorum_types::{Error, ErrorKind, ReadAt, Result, Timestamp, TxnWrite};

/// The maximum age of a saga's state in memory. An older state is read from the store again, because a
/// transaction with an old start timestamp may be rejected.
const MAX_CACHE_AGE: Duration = Duration::from_secs(30);
/// The maximum number of attempts to commit a transition. An attempt fails if another writer has changed the
/// saga.
pub(super) const MAX_CONFLICT_RETRIES: usize = 20;
/// A transition has a stored row in memory this many times: as it was read, decoded, encoded again, and in the log entry.
const STATE_COPIES: usize = 4;

/// The reply to an event.
#[derive(Debug, Default)]
pub struct EventReply {
    /// The event changed nothing, because it had already been applied.
    pub no_change: bool,
    /// In the reply to a heartbeat: the saga is going to be compensated, so the worker should stop.
    pub cancel_requested: bool,
    /// If the event completes a step for the second time: the output that was recorded the first time.
    /// Otherwise empty.
    pub recorded: Bytes,
}

struct EventOutcome {
    error: Option<TransitionError>,
    reply: EventReply,
}

impl EventOutcome {
    fn into_result(self) -> Result<EventReply> {
        match self.error {
            None | Some(TransitionError::NoChange) => Ok(self.reply),
            Some(TransitionError::Stale { why }) => Err(Error::denied(format!(
                "the attempt is no longer valid, and its result was not recorded: {why}"
            ))),
            Some(TransitionError::InvalidState { why }) => Err(Error::invalid(why)),
            Some(TransitionError::InvalidResult { why }) => {
                Err(Error::invalid(format!("the result was not recorded, and the task has failed: {why}")))
            }
        }
    }
}

pub(super) struct Transition {
    pub(super) state: SagaState,
    pub(super) change: SagaChange,
    /// Tasks that this transition dispatches, with the workers that receive them.
    pub(super) dispatched: Vec<(TaskRef, SagaPoller)>,
    /// The keys of rows that this transition deletes, because their contents are now part of the state.
    consumed_rows: Vec<Bytes>,
}

impl Transition {
    fn must_write(&self) -> bool {
        self.change.must_store || !self.consumed_rows.is_empty()
    }

    pub(super) fn new(state: SagaState) -> Self {
        Self { state, change: SagaChange::default(), dispatched: Vec::new(), consumed_rows: Vec::new() }
    }

    fn apply(
        &mut self,
        definition: &Definition,
        now_ms: u64,
        event: SagaEvent,
    ) -> Result<(), TransitionError> {
        let (state, change) = apply(&self.state, definition, now_ms, event)?;
        self.state = state;
        self.change.must_store |= change.must_store;
        self.change.history.extend(change.history);
        for (step, output) in change.outputs {
            self.change.outputs.retain(|(other, _)| *other != step);
            self.change.outputs.push((step, output));
        }
        Ok(())
    }
}

impl SagaEngine {
    /// Applies an event to a saga.
    ///
    /// # Errors
    ///
    /// `Invalid` if the saga doesn't exist, or if the event is not valid in the saga's current state.
    /// `Denied` for an event of an attempt that is no longer valid. Errors from reads and commits are passed
    /// on.
    pub async fn apply_event(&self, id: &str, event: SagaEvent, deadline: Instant) -> Result<EventReply> {
        self.apply_to_cached(&mut *self.lock(id).await, id, event, &mut None, deadline).await?.into_result()
    }

    /// Applies the report of a worker. If the worker can start another task, `next` contains the worker's
    /// queue and name. If the report makes a task of this queue ready, the task is then dispatched in the
    /// same transition, and returned in the reply.
    ///
    /// # Errors
    ///
    /// As for [`apply_event`](Self::apply_event).
    pub async fn apply_report(
        &self,
        id: &str,
        event: SagaEvent,
        next: Option<v1::SagaPoll>,
        deadline: Instant,
    ) -> Result<v1::SagaUpdateReply> {
        let Some(next) = next else {
            return Ok(crate::update_reply(self.apply_event(id, event, deadline).await?));
        };
        let (poller, mut tasks) = SagaPoller::direct(next.queue, next.worker);
        let cached = &mut *self.lock(id).await;
        let applied = self.apply_to_cached(cached, id, event, &mut Some(poller), deadline).await;
        let next_task = tasks.try_recv().ok();
        match applied.and_then(EventOutcome::into_result) {
            Ok(reply) => Ok(v1::SagaUpdateReply { next_task, ..crate::update_reply(reply) }),
            Err(error) => {
                next_task.into_iter().for_each(|task| self.spawn_return(task));
                Err(error)
            }
        }
    }

    /// Updates a saga after another writer has committed a change to one of its rows. `key` is the key of the
    /// changed row.
    ///
    /// # Errors
    ///
    /// Errors from reads and commits are passed on.
    pub(super) async fn record_commit(&self, id: &str, key: &Bytes, deadline: Instant) -> Result<()> {
        let cached = &mut *self.lock(id).await;
        if let Some(saga) = cached.as_mut() {
            let checked_at = Instant::now();
            // Read all rows of the saga that a transaction may have changed, not only the one at `key`. The
            // new `as_of` is then valid for all of them.
            let keys = transition_reads(id, &saga.definition, &saga.state);
            let (as_of, found) = self.rows.read(&keys, ReadAt::Latest, deadline).await?;
            let mut found = keys.iter().zip(found);
            let stored_ts = found.next().and_then(|(_, record)| record).map(|record| record.commit_ts);
            if stored_ts == Some(saga.stored_ts) && !is_open_key(key) && *key != committed_start_key(id) {
                saga.committed_steps.clear();
                for (key, record) in found {
                    if let Some(record) = record {
                        saga.committed_steps.push((key.clone(), decode_committed_step(&record.value)?));
                    }
                }
                (saga.as_of, saga.checked_at) = (as_of, checked_at);
            } else {
                *cached = None;
            }
        }
        self.apply_to_cached(cached, id, SagaEvent::Tick, &mut None, deadline).await.map(drop)
    }

    /// Removes a saga's state from memory, so that the next event reads it again.
    pub async fn invalidate(&self, id: &str) {
        let mut cached = self.lock(id).await;
        *cached = None;
        self.evict(id);
    }

    /// Applies an event to a locked saga, and reads it first if it isn't in memory. `next` is a worker that
    /// can receive a task if the event makes one ready.
    async fn apply_to_cached(
        &self,
        cached: &mut Option<CachedSaga>,
        id: &str,
        event: SagaEvent,
        next: &mut Option<SagaPoller>,
        deadline: Instant,
    ) -> Result<EventOutcome> {
        let mut before = None;
        for _ in 0..MAX_CONFLICT_RETRIES {
            let mut was_read = false;
            let is_unusable =
                |saga: &CachedSaga| saga.memory.is_none() || saga.checked_at.elapsed() > MAX_CACHE_AGE;
            if cached.as_ref().is_none_or(is_unusable) {
                before = cached.take().map(|cached| cached.state).or(before);
                *cached = match self.load(id, before.as_ref(), deadline).await {
                    Ok(read) => read,
                    Err(error) => {
                        self.evict(id);
                        if before.is_some() {
                            // Another writer may have changed the saga. So process the saga again later, to
                            // register its ready tasks and timers.
                            self.retry_later(id);
                        }
                        return Err(error);
                    }
                };
                was_read = true;
            }
            let Some(saga) = cached.as_ref() else {
                self.evict(id);
                return self.apply_to_closed(id, event, deadline).await;
            };
            let (transition, error) = self.prepare(id, saga, event.clone(), next);
            // The event may have been rejected because the saga in memory is outdated. If the transition
            // writes anything, a conflict reveals this. Otherwise, check the saga before returning the error.
            let must_be_current = error.is_some() && !transition.must_write() && has_caller(&event);
            if must_be_current && !was_read && !self.is_current(id, saga, deadline).await? {
                before = cached.take().map(|cached| cached.state);
                continue;
            }
            let outcome = outcome(&transition.state, &saga.payloads, &event, error);
            match self.store(cached, id, transition, deadline).await {
                Ok(()) => return Ok(outcome),
                Err(error) => {
                    before = cached.take().map(|cached| cached.state);
                    // After a conflict, try again, because a step's transaction or another engine has changed
                    // the saga. Return all other errors.
                    if error.kind != ErrorKind::Conflict {
                        // The transition may have been committed despite the error. So process the saga again
                        // later, to register its ready tasks and timers.
                        self.evict(id);
                        self.retry_later(id);
                        return Err(error);
                    }
                }
            }
        }
        self.retry_later(id);
        Err(Error::unavailable(format!(
            "saga {id} is being changed by too many requests at once; nothing was changed, try again"
        )))
    }

    /// Whether a saga's stored state still matches the one in memory.
    async fn is_current(&self, id: &str, saga: &CachedSaga, deadline: Instant) -> Result<bool> {
        let keys = transition_reads(id, &saga.definition, &saga.state);
        let (_, found) = self.rows.read(&keys, ReadAt::Latest, deadline).await?;
        let mut found = found.into_iter();
        let stored_ts = found.next().flatten().map(|record| record.commit_ts);
        Ok(stored_ts == Some(saga.stored_ts) && found.flatten().next().is_none())
    }

    /// Computes the transition for an event. First applies the records in `committed_steps`. If there are
    /// any, the transition must be written even if the event is rejected.
    fn prepare(
        &self,
        id: &str,
        saga: &CachedSaga,
        event: SagaEvent,
        next: &mut Option<SagaPoller>,
    ) -> (Transition, Option<TransitionError>) {
        let now_ms = self.clock.now_ms();
        let mut transition = Transition::new(saga.state.clone());
        if saga.started_by_txn {
            // Can't fail, since the saga is still in its initial state.
            let _ = transition.apply(&saga.definition, now_ms, SagaEvent::StartCommitted);
            transition.consumed_rows.push(committed_start_key(id));
        }
        for (key, step) in &saga.committed_steps {
            let complete =
                SagaEvent::Complete { token: step.token, output: step.output.clone(), is_committed: true };
            // An error means that this attempt is no longer running, for example because the step is already
            // marked as done. In that case, only the record has to be deleted.
            if let Err(error) = transition.apply(&saga.definition, now_ms, complete) {
                tracing::warn!(id, ?error, "ignored the transaction of a step that was not running");
            }
            transition.consumed_rows.push(key.clone());
        }
        for event in injected_bugs::before(&transition.state, &saga.definition, now_ms, &event) {
            // If the event is not valid in this state, the injected bug has no effect.
            let _ = transition.apply(&saga.definition, now_ms, event);
        }
        let event = injected_bugs::instead(&transition.state, event);
        let error = transition.apply(&saga.definition, now_ms, event.clone()).err();
        if let Some(next) = error.as_ref().and_then(|error| error.follow_up(&event)) {
            // The worker's result was invalid, so record the attempt as failed. This always succeeds, because
            // a result is only found to be invalid while its attempt is still running.
            let _ = transition.apply(&saga.definition, now_ms, next);
        }
        self.dispatch_ready(&mut transition, &saga.definition, now_ms, next);
        (transition, error)
    }

    /// Dispatches ready tasks to the worker `next` and to waiting workers as part of this transition. This
    /// saves a separate commit for each task.
    pub(super) fn dispatch_ready(
        &self,
        transition: &mut Transition,
        definition: &Definition,
        now_ms: u64,
        next: &mut Option<SagaPoller>,
    ) {
        for ReadyTask { task, queue, size_bytes, .. } in ready_tasks(&transition.state, definition) {
            let next = next.take_if(|next| next.queue == queue && self.queues.admit_directly(&queue));
            let Some(poller) = next.or_else(|| self.queues.take_poller(&queue, size_bytes)) else { continue };
            let event = SagaEvent::Dispatch { task, worker: poller.worker.clone() };
            match transition.apply(definition, now_ms, event) {
                Ok(()) => transition.dispatched.push((task, poller)),
                Err(_) => self.queues.requeue_poller(poller),
            }
        }
    }

    /// Commits a transition if it changes any stored data. Then updates the saga in memory, and calls
    /// [`notify`](Self::notify).
    async fn store(
        &self,
        cached: &mut Option<CachedSaga>,
        id: &str,
        mut transition: Transition,
        deadline: Instant,
    ) -> Result<()> {
        let Some(saga) = cached.as_mut() else { return Ok(()) };
        if !transition.must_write() {
            saga.state = transition.state;
            self.notify(id, saga, Vec::new());
            return Ok(());
        }
        let mut writes =
            transition_writes(id, &saga.definition, Some(&saga.state), &transition.state, &transition.change);
        writes.extend(transition.consumed_rows.drain(..).map(|key| TxnWrite::Delete { key }));
        let reads = transition_reads(id, &saga.definition, &saga.state);
        let committed =
            self.commit(id, saga.as_of, (reads, writes), &mut transition.dispatched, deadline).await?;
        // A copy doesn't keep the whole message of the request in memory.
        let outputs =
            transition.change.outputs.iter().map(|(step, output)| (*step, Bytes::copy_from_slice(output)));
        saga.payloads.outputs.extend(outputs);
        saga.state = transition.state;
        (saga.stored_ts, saga.as_of, saga.checked_at) = (committed, committed, Instant::now());
        (saga.committed_steps, saga.started_by_txn) = (Vec::new(), false);
        self.notify(id, saga, transition.dispatched);
        Ok(())
    }

    /// Commits a transaction that writes a saga's state row. If the transaction fails, the workers in
    /// `dispatched` are put back into their queues.
    pub(super) async fn commit(
        &self,
        id: &str,
        as_of: Timestamp,
        (reads, writes): (Vec<Bytes>, Vec<TxnWrite>),
        dispatched: &mut Vec<(TaskRef, SagaPoller)>,
        deadline: Instant,
    ) -> Result<Timestamp> {
        self.own_writes.begin(id);
        let committed = self.rows.commit(as_of, reads, writes, deadline).await;
        match &committed {
            Ok(committed) => self.clock.note(*committed),
            Err(_) => {
                self.own_writes.failed(id);
                dispatched.drain(..).for_each(|(_, poller)| self.queues.requeue_poller(poller));
            }
        }
        committed
    }

    /// Called after a saga's state has changed: sends dispatched tasks to their workers, updates the queues
    /// and timers, and delivers the messages in the outbox.
    pub(super) fn notify(&self, id: &str, saga: &CachedSaga, dispatched: Vec<(TaskRef, SagaPoller)>) {
        let dispatched_at = (self.clock.now_ms(), saga.as_of);
        for (at, poller) in dispatched {
            if let Some(task) =
                task_to_proto(id, &saga.definition, &saga.state, &saga.payloads, at, dispatched_at)
            {
                self.send_task(task, poller);
            }
        }
        self.queues.set_ready(id, ready_tasks(&saga.state, &saga.definition));
        self.timers.set(id, saga.state.next_due_ms(&saga.definition));
        if !saga.state.outbox.is_empty() {
            self.deliver_outbox(id, saga);
        }
        if saga.state.is_settled() {
            self.note_expiry(expires_ms(&saga.state, &saga.definition));
            self.notify_end(id, ReadAt::Snapshot(saga.as_of));
        }
        self.evict_if_idle(id, &saga.definition, &saga.state);
    }

    /// Dispatches a task to a worker. Returns `None` if the task doesn't have to run any more.
    pub(super) async fn dispatch(
        &self,
        waiting: &SagaTaskId,
        worker: &str,
        deadline: Instant,
    ) -> Result<Option<v1::SagaTask>> {
        let SagaTaskId { id, task } = waiting;
        let cached = &mut *self.lock(id).await;
        let event = SagaEvent::Dispatch { task: *task, worker: worker.to_owned() };
        if self.apply_to_cached(cached, id, event, &mut None, deadline).await?.error.is_some() {
            return Ok(None);
        }
        Ok(cached.as_ref().and_then(|saga| {
            let dispatched_at = (self.clock.now_ms(), saga.as_of);
            task_to_proto(id, &saga.definition, &saga.state, &saga.payloads, *task, dispatched_at)
        }))
    }

    /// Reads an open saga. Returns `None` if there is no open saga with this id.
    ///
    /// Heartbeats extend leases only in memory, so the stored expiry times are outdated. The current expiry
    /// times are copied from `before`, the state that was last in memory. Without `before`, the leases of
    /// tasks with heartbeats start again.
    async fn load(
        &self,
        id: &str,
        before: Option<&SagaState>,
        deadline: Instant,
    ) -> Result<Option<CachedSaga>> {
        let mut memory = self.caches.work_memory(WorkKind::Transition);
        loop {
            match self.read_open(id, before, &mut memory, deadline).await {
                Ok(saga) => {
                    let memory = Some(self.caches.ticket(Some(memory)));
                    return Ok(saga.map(|saga| CachedSaga { memory, ..saga }));
                }
                Err(error) => memory.wait_after(error).await?,
            }
        }
    }

    async fn read_open(
        &self,
        id: &str,
        before: Option<&SagaState>,
        memory: &mut WorkMemory,
        deadline: Instant,
    ) -> Result<Option<CachedSaga>> {
        let keys = [open_key(id), committed_start_key(id)];
        let checked_at = Instant::now();
        let (as_of, found) = self.rows.read(&keys, ReadAt::Latest, deadline).await?;
        let mut found = found.into_iter();
        let Some(record) = found.next().flatten() else { return Ok(None) };
        let started_by_txn = found.next().flatten().is_some();
        let (state, stored_ts) = (SagaState::decode(&record.value)?, record.commit_ts);
        memory.add(STATE_COPIES * record.value.len() + state.payload_bytes() as usize)?;
        let definition = self.definition_of(&state).await?;
        memory.add(share_bytes(&definition))?;
        let payloads = read_payloads(&self.rows, id, &state, as_of, TRANSITION_TIMEOUT).await?;
        let mut committed_steps = Vec::new();
        let records = keyspace::saga_row_range(id, keyspace::SAGA_COMMITTED_STEP);
        for (key, record) in self.rows.all(&records, ReadAt::Snapshot(as_of), TRANSITION_TIMEOUT).await? {
            memory.add(STATE_COPIES * record.value.len())?;
            committed_steps.push((key, decode_committed_step(&record.value)?));
        }
        let state = match before {
            Some(before) => state.with_leases_from(before),
            None => apply(&state, &definition, self.clock.now_ms(), SagaEvent::TakenOver)
                .map_or(state, |(state, _)| state),
        };
        Ok(Some(CachedSaga {
            state,
            definition,
            payloads,
            stored_ts,
            as_of,
            checked_at,
            committed_steps,
            started_by_txn,
            memory: None,
        }))
    }

    /// Computes the reply to an event for a saga that has ended or doesn't exist. Nothing is written.
    async fn apply_to_closed(&self, id: &str, event: SagaEvent, deadline: Instant) -> Result<EventOutcome> {
        self.queues.set_ready(id, Vec::new());
        if event == SagaEvent::Tick {
            self.notify_end(id, ReadAt::Latest);
        }
        let (as_of, found) = self.rows.read(&[closed_key(id)], ReadAt::Latest, deadline).await?;
        let record = match found.into_iter().next().flatten() {
            Some(record) => record,
            None if event == SagaEvent::Tick => {
                return Ok(EventOutcome {
                    error: Some(TransitionError::NoChange),
                    reply: EventReply::default(),
                });
            }
            None => return Err(no_saga(id)),
        };
        let state = SagaState::decode(&record.value)?;
        let definition = self.definition_of(&state).await?;
        // The saga may have been closed by another engine, so its expiry may be unknown here.
        self.note_expiry(expires_ms(&state, &definition));
        let error = apply(&state, &definition, self.clock.now_ms(), event.clone()).err();
        let payloads = match event.inner() {
            SagaEvent::Complete { .. } => {
                read_payloads(&self.rows, id, &state, as_of, TRANSITION_TIMEOUT).await?
            }
            _ => Payloads::default(),
        };
        Ok(outcome(&state, &payloads, &event, Some(error.unwrap_or(TransitionError::NoChange))))
    }

    /// Returns true if there is no open saga with this id.
    pub(super) async fn has_ended(&self, id: &str, deadline: Instant) -> Result<bool> {
        let deadline = deadline.max(Instant::now() + TRANSITION_TIMEOUT);
        let (_, found) = self.rows.read(&[open_key(id)], ReadAt::Latest, deadline).await?;
        Ok(found.into_iter().flatten().next().is_none())
    }
}

fn decode_committed_step(value: &[u8]) -> Result<CommittedStep> {
    codec::decode(value, "the record of a committed step")
}

/// Whether a caller outside the engine waits for the reply to an event, and needs an up-to-date reply.
/// Returns false for heartbeats, because an outdated reply to a heartbeat does no harm.
fn has_caller(event: &SagaEvent) -> bool {
    !matches!(
        event,
        SagaEvent::Tick
            | SagaEvent::Dispatch { .. }
            | SagaEvent::Return { .. }
            | SagaEvent::MessageDelivered { .. }
            | SagaEvent::TakenOver
            | SagaEvent::Heartbeat { .. }
    )
}

fn outcome(
    state: &SagaState,
    payloads: &Payloads,
    event: &SagaEvent,
    error: Option<TransitionError>,
) -> EventOutcome {
    let is_action = |token: &TaskToken| token.task.kind == kvorum_saga_core::TaskKind::Action;
    let is_halting = matches!(state.phase, kvorum_saga_core::SagaPhase::Halting { .. });
    let mut reply =
        EventReply { no_change: error == Some(TransitionError::NoChange), ..EventReply::default() };
    match event {
        SagaEvent::Heartbeat { token } => reply.cancel_requested = is_action(token) && is_halting,
        SagaEvent::Complete { token, .. } if reply.no_change && is_action(token) => {
            reply.recorded = payloads.outputs.get(&token.task.step).cloned().unwrap_or_default();
        }
        _ => {}
    }
    EventOutcome { error, reply }
}

pub(super) fn no_saga(id: &str) -> Error {
    Error::invalid(format!(
        "there is no saga {id:?}: it was never started, or it has ended and its retention time is over"
    ))
}
