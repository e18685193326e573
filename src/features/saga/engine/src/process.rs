//! Connects sagas to the driver, and deletes them when their retention time is over.
//!
//! For the driver, a saga is a *process*, its state row is the *head*, and a schedule is a *record*. The *inputs* are
//! the rows that users' transactions write when they start a saga or complete a step.
//!
//! The driver caches each saga as an `Option<CachedSaga>`, where `None` means that no saga has this id. A saga's *outbox*
//! has its undelivered messages to other sagas. A saga is *settled* once it has ended and its outbox is empty.
//! Its head then moves from its *open key* to its *closed key*. The driver always identifies a saga by its open key.
//!
//! A running task has a *lease*: the time by which its worker must report. Heartbeats extend leases only in memory, which
//! saves a commit for each of them. So the cached copy can know more than the rows. The driver then pins it, and `shrink` and
//! `resume` keep this knowledge from getting lost. If the cache is full, the driver commits the heartbeat instead.

use std::slice;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::{BoxFuture, join_all};

use crate::cached::{self, CachedSaga, Payloads, SAGA_ROWS, task_with_number};
use crate::definition_cache::share_bytes;
use crate::engine::SagaEngine;
use crate::outbox::OutboxContext;
use crate::reader::read_payloads;
use crate::tuning::{CACHE_WINDOW_MS, TRANSITION_TIMEOUT};
use kvorum_definitions::saga::keys::{
    SAGA_COMMITTED_STEP, SAGA_HISTORY, SAGA_LEASE, SAGA_PAYLOAD, SAGA_SCHEDULE, saga_row,
    saga_row_range,
};
use kvorum_process_driver::tuning::CONCURRENT_DELETIONS;
use kvorum_process_driver::{
    CachePolicy, Freshness, ProcessEngine, ProcessRows, ProcessTimer, QueueRate, ReadyTask,
    StoredRows, TaskOffer, WorkMemory,
};
use kvorum_protocol::v1;
use kvorum_saga_core::{
    SagaChange, SagaEvent, SagaState, TaskToken, apply, closed_saga_keys, committed_start_key,
    expires_ms, id_from_key, open_key, task_definition, transition_reads, transition_writes,
};
use kvorum_types::{ErrorKind, KeyRange, ReadAt, Result, Timestamp, TxnWrite, codec};

/// A transition has a stored row in memory this many times: as it was read, decoded, encoded again, and in the log entry.
const STATE_COPIES: usize = 4;

impl ProcessEngine for SagaEngine {
    type State = Option<CachedSaga>;
    type Task = v1::SagaTask;

    const ROWS: ProcessRows = SAGA_ROWS;
    const INPUT_KINDS: &[u8] = &[SAGA_COMMITTED_STEP];
    const RECORD_KINDS: &[u8] = &[SAGA_SCHEDULE];
    const SKIPS_TO_RECORDS: bool = true;
    const RETENTION_INTERVAL: Duration = Duration::from_secs(30);

    fn timer(saga: &Self::State) -> Option<ProcessTimer> {
        saga.as_ref()
            .and_then(|saga| cached::timer(&saga.state, &saga.definition))
    }

    /// Ignores `_numbers`, and always returns all ready tasks.
    fn ready_tasks(saga: &Self::State, _numbers: Option<&[u64]>) -> Vec<(u64, ReadyTask)> {
        saga.as_ref()
            .map(|saga| cached::ready_tasks(&saga.state, &saga.definition))
            .unwrap_or_default()
    }

    fn is_busy(saga: &Self::State) -> bool {
        let Some(CachedSaga {
            state, definition, ..
        }) = saga
        else {
            return false;
        };
        state.has_running_task(definition)
            || state.ready(definition).next().is_some()
            || !state.outbox.is_empty()
    }

    fn cache_policy(saga: &Self::State, now_ms: u64) -> CachePolicy {
        let Some(CachedSaga {
            state, definition, ..
        }) = saga
        else {
            return CachePolicy::Evict;
        };
        let is_soon = |due_ms: u64| due_ms.saturating_sub(now_ms) <= CACHE_WINDOW_MS;

        // A transition costs twice as much if it must read the saga. A ready task may wait in a backlog for any time.
        if state.has_running_task(definition) || state.next_due_ms(definition).is_some_and(is_soon)
        {
            CachePolicy::Keep
        } else if Self::is_busy(saga) {
            CachePolicy::KeepUnlessFull
        } else {
            CachePolicy::Evict
        }
    }

    fn size_bytes(saga: &Self::State) -> usize {
        saga.as_ref().map_or(0, CachedSaga::size_bytes)
    }

    fn unstored_writes(_key: &Bytes, saga: &Self::State) -> Vec<TxnWrite> {
        let Some(CachedSaga {
            id,
            state,
            definition,
            ..
        }) = saga
        else {
            return Vec::new();
        };
        transition_writes(id, definition, Some(state), state, &SagaChange::default())
    }

    /// Drops the payloads and the signals, because `resume` needs only the leases. While a commit is unfinished, `replaced`
    /// is the state before it. That state is kept, because its leases still apply if the commit fails.
    fn shrink(saga: &mut Self::State) {
        let Some(full) = saga.take() else { return };
        let state = SagaState {
            signals: Vec::new(),
            ..full.replaced.unwrap_or(full.state)
        };
        *saga = Some(CachedSaga::new(
            full.id,
            state,
            full.definition,
            Payloads::default(),
        ));
    }

    /// Restores the extended leases in a saga that was just read, from its previous cached copy `before`. Without such a
    /// copy, the heartbeats that the previous leader received are unknown. The leases of tasks with heartbeats then start
    /// again at the takeover.
    fn resume(saga: &mut Self::State, before: Option<&Self::State>, takeover_ms: u64) {
        let Some(saga) = saga else { return };
        if let Some(Some(before)) = before {
            saga.state
                .copy_leases_from(before.replaced.as_ref().unwrap_or(&before.state));
        } else if let Ok((state, _)) = apply(
            &saga.state,
            &saga.definition,
            takeover_ms,
            SagaEvent::TakenOver,
        ) {
            saga.state = state;
        }
    }

    /// Returns the keys whose change makes the commit of a transition fail.
    ///
    /// For an unsettled saga, these are its head and the input rows of its running `txn` steps, which users complete in
    /// their own transactions. For a settled or missing saga, they are the open key and the closed key.
    fn guards(key: &Bytes, saga: &Self::State) -> Vec<Bytes> {
        match saga {
            Some(saga) if !saga.state.is_settled() => {
                transition_reads(&saga.id, &saga.definition, &saga.state)
            }
            _ => SAGA_ROWS.head_keys(key),
        }
    }

    fn set_inputs(saga: &mut Self::State, inputs: StoredRows) -> Result<()> {
        match saga {
            Some(saga) => saga.set_inputs(inputs),
            None => Ok(()),
        }
    }

    fn receiver(input_key: &Bytes) -> Bytes {
        match id_from_key(input_key) {
            Ok(id) => open_key(&id),
            Err(_) => input_key.clone(),
        }
    }

    fn load<'a>(
        &'a self,
        key: &'a Bytes,
        head: Option<&'a [u8]>,
        at: Timestamp,
        memory: &'a mut WorkMemory,
    ) -> BoxFuture<'a, Result<Self::State>> {
        Box::pin(async move {
            let Some(head) = head else { return Ok(None) };
            let state = SagaState::decode(head)?;
            memory.add(STATE_COPIES * head.len() + state.payload_bytes() as usize)?;
            let definition = self.definition_of(&state).await?;
            memory.add(share_bytes(&definition))?;
            let mut saga =
                CachedSaga::new(id_from_key(key)?, state, definition, Payloads::default());
            if !saga.state.is_settled() {
                saga.payloads =
                    read_payloads(&self.rows, &saga.id, &saga.state, at, TRANSITION_TIMEOUT)
                        .await?;

                // The inputs are adjacent: the committed-start row precedes the committed-step rows.
                let steps = saga_row_range(&saga.id, SAGA_COMMITTED_STEP);
                let range = KeyRange::new(committed_start_key(&saga.id), steps.end);
                let inputs = self
                    .rows
                    .all(&range, ReadAt::Snapshot(at), TRANSITION_TIMEOUT)
                    .await?;
                let input_bytes: usize = inputs.iter().map(|(_, row)| row.value.len()).sum();
                memory.add(STATE_COPIES * input_bytes)?;
                saga.set_inputs(inputs)?;
            }
            Ok(Some(saga))
        })
    }

    fn tick<'a>(&'a self, key: &'a Bytes, freshness: Freshness) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            self.transition(
                &id_from_key(key)?,
                freshness,
                &|_| Some(&SagaEvent::Tick),
                None,
            )
            .await
            .map(drop)
        })
    }

    fn dispatch<'a>(
        &'a self,
        key: &'a Bytes,
        number: u64,
        offer: TaskOffer<v1::SagaTask>,
    ) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let Some(task) = task_with_number(number) else {
                return Ok(());
            };
            let id = id_from_key(key)?;
            let event = SagaEvent::Dispatch {
                task,
                worker: offer.worker().to_owned(),
            };
            // The id may belong to a newer saga by now, whose task waits in another queue.
            let event_for = |saga: &CachedSaga| {
                let queue = &task_definition(&saga.definition, task)?.queue;
                if *queue == offer.queue() {
                    Some(&event)
                } else {
                    None
                }
            };
            let (error, mut process) = self
                .transition(&id, Freshness::Cached, &event_for, None)
                .await?;
            if error.is_none() {
                self.notify(&id, &mut process, vec![(task, offer)]);
            }
            Ok(())
        })
    }

    fn take_back(&self, task: v1::SagaTask) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            let (id, token) = TaskToken::from_text(&task.token)?;
            drop(task);
            self.apply_event(&id, SagaEvent::Return { token })
                .await
                .map(drop)
        })
    }

    /// Reserves permits of a queue's rate limit. All shards share the limit, so they all call the same shard: the one
    /// that would contain a saga with the limit's name as its id. The key only routes the call.
    fn reserve_permits(&self, rate: QueueRate) -> BoxFuture<'_, Result<Duration>> {
        Box::pin(async move {
            let key = saga_row(&rate.name, SAGA_ROWS.open, &[]);
            let body = codec::encode_message(&rate).into();
            let reply = self
                .client
                .connection()
                .call_feature(kvorum_protocol::feature::SAGA, key, body)
                .await?;
            codec::decode_message(&reply, "a reservation of permits")
        })
    }

    fn delivery(self: Arc<Self>, saga: &Self::State) -> Option<BoxFuture<'static, Result<()>>> {
        let saga = saga.as_ref()?;
        if saga.state.outbox.is_empty() {
            return None;
        }
        let sender = OutboxContext::new(saga);
        Some(Box::pin(async move { self.deliver_all(&sender).await }))
    }

    fn tick_record<'a>(&'a self, key: &'a Bytes) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move { self.run_schedule(&id_from_key(key)?).await })
    }

    fn delete_expired(&self) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            loop {
                let mut group = Vec::new();
                let deleted = async {
                    while group.len() < CONCURRENT_DELETIONS
                        && let Some(key) = self
                            .expiries
                            .pop_due(self.driver.store(), &self.driver.clock)
                            .await?
                    {
                        group.push(key);
                    }
                    self.delete_sagas(&group).await
                };
                if let Err(error) = deleted.await {
                    // `pop_due` has removed the expiry timers of these sagas from memory. Set them again, with the time 0,
                    // so that they are due in the next pass.
                    for closed_key in &group {
                        self.expiries.set_at_most(closed_key, 0);
                    }
                    return Err(error);
                }
                if group.len() < CONCURRENT_DELETIONS {
                    return Ok(());
                }
            }
        })
    }
}

impl SagaEngine {
    /// Deletes those of the sagas that have expired. Reads one state at a time, because a state can be large.
    async fn delete_sagas(&self, closed_keys: &[Bytes]) -> Result<()> {
        if closed_keys.is_empty() {
            return Ok(());
        }
        let as_of = self.driver.store().now().await?;
        let mut deletions = Vec::new();
        for key in closed_keys {
            if let Some(last_keys) = skip_damaged(key, self.expired_keys(key, as_of).await)? {
                deletions.push(async move {
                    skip_damaged(key, self.delete_saga(key, last_keys, as_of).await)
                });
            }
        }
        join_all(deletions).await.into_iter().collect()
    }

    /// If a saga has expired, returns the keys of its state row and of the rows that list it.
    async fn expired_keys(
        &self,
        closed_key: &Bytes,
        as_of: Timestamp,
    ) -> Result<Option<Vec<Bytes>>> {
        let found = self
            .driver
            .store()
            .find(slice::from_ref(closed_key), ReadAt::Snapshot(as_of))
            .await?;
        let (_, Some(record)) = found else {
            return Ok(None);
        };
        let id = id_from_key(closed_key)?;
        let state = SagaState::decode(&record.value)?;
        let definition = self.definition_of(&state).await?;
        let has_expired = expires_ms(&state, &definition) <= self.driver.clock.now_ms();
        Ok(has_expired.then(|| closed_saga_keys(&id, &definition, &state)))
    }

    /// Deletes all rows of a saga. Those from [`expired_keys`](Self::expired_keys) are deleted last, so that a later pass
    /// still finds the saga if the deletion is interrupted. Each transaction checks that the state row hasn't changed,
    /// because a new saga may already have the same id.
    async fn delete_saga(
        &self,
        closed_key: &Bytes,
        last_keys: Vec<Bytes>,
        as_of: Timestamp,
    ) -> Result<()> {
        let id = id_from_key(closed_key)?;
        let ranges = [SAGA_HISTORY, SAGA_PAYLOAD, SAGA_LEASE, SAGA_COMMITTED_STEP]
            .map(|kind| saga_row_range(&id, kind));
        self.driver
            .store()
            .delete(&ranges, last_keys, as_of, slice::from_ref(closed_key))
            .await
    }
}

/// Only logs the error of a damaged saga, so that it doesn't block the deletion of the others.
fn skip_damaged<T: Default>(key: &Bytes, result: Result<T>) -> Result<T> {
    match result {
        Err(error) if error.kind == ErrorKind::Corrupt => {
            tracing::error!(?key, %error, "can't delete an expired saga because it is damaged");
            Ok(T::default())
        }
        other => other,
    }
}
