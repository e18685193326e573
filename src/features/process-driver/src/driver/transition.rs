//! Applies an operation to a process.
//!
//! ```text
//! lock the process, and read it unless it is in memory
//! apply the operation
//! commit one transaction, which reads the head, and writes the changed rows and the changes of the index entries
//!     +-- committed: update the timers and the queues, and deliver the outbox
//!     +-- conflict:  a user's transaction or another driver has changed the process; start over
//! ```
//!
//! The *head* is the row that each transition reads and writes. The *guards* are the keys that it reads: the head, and
//! the rows in which others can leave input. The *index entries* are the stored timer and the ready tasks of a process.
//! To *publish* them is to pass them to the timers and queues in memory.

use std::sync::Arc;

use bytes::Bytes;
use tokio::time::Instant;

use super::cache::{CachedProcess, LockedProcess, MAX_CACHE_AGE};
use super::state::Driver;
use crate::engine::{Freshness, ProcessChange, ProcessEngine};
use crate::queues::QueueEvent;
use crate::task_index::{IndexEntries, ReadyTask};
use crate::work_memory::WorkKind;
use kvorum_platform::task::spawn;
use kvorum_types::{Error, ErrorKind, ReadAt, Result, TxnWrite};

const MAX_ATTEMPTS: usize = 20;
/// An older task that enters the memory is only being read again, and doesn't count as added.
const MAX_NEW_TASK_AGE_MS: u64 = 5_000;

type ProcessOperation<'o, S, T> = dyn FnMut(&mut S) -> (ProcessChange, T) + Send + 'o;

impl<E: ProcessEngine> Driver<E> {
    /// Applies an operation, and commits its change. Returns its result, and the process, which is still locked.
    ///
    /// The operation may be called several times. Don't drop the future before it has completed.
    pub async fn change<T: Send>(
        self: &Arc<Self>,
        key: &Bytes,
        mut freshness: Freshness,
        operation: &mut ProcessOperation<'_, E::State, T>,
    ) -> Result<(T, LockedProcess<'_, E>)> {
        let mut locked = self.lock(key).await;
        let mut attempts = 0;
        let error = loop {
            attempts += 1;
            match self
                .attempt(key, &mut locked.slot, freshness, operation)
                .await
            {
                Ok(Some(result)) => return Ok((result, locked)),
                Ok(None) if attempts < MAX_ATTEMPTS => freshness = Freshness::Checked,
                Ok(None) => {
                    break Error::unavailable(
                        "the saga or workflow is being changed by too many requests at once; nothing was changed, try again",
                    );
                }
                Err(error) => break error,
            }
        };
        // The transaction may have been committed. Read the process later, to publish its index entries.
        if let Some(process) = locked.slot.as_mut() {
            process.memory = None;
        }
        self.retry_later(&self.timers, key, &error);
        Err(error)
    }

    /// Returns `None` if the copy in memory was outdated.
    async fn attempt<T: Send>(
        self: &Arc<Self>,
        key: &Bytes,
        slot: &mut Option<CachedProcess<E::State>>,
        freshness: Freshness,
        operation: &mut ProcessOperation<'_, E::State, T>,
    ) -> Result<Option<T>> {
        let (process, is_current) = self.prepare(key, slot, freshness).await?;
        self.engine()?.refresh(&mut process.state).await?;
        let guards = E::guards(key, &process.state);
        let (change, result) = operation(&mut process.state);
        let ProcessChange {
            mut writes,
            tasks,
            may_be_stale,
        } = change;

        if writes.is_empty() {
            // Without a commit, no conflict reveals an outdated copy.
            let needs_check = !may_be_stale && !is_current;
            if needs_check && !self.check(key, process).await? {
                return Ok(None);
            }
            self.publish(
                key,
                process,
                process.index_entries.timer_ms,
                tasks.as_deref(),
            );
            return Ok(Some(result));
        }

        // Until the commit has succeeded, the copy doesn't match the rows.
        let memory = process.memory.take();
        let old = process.index_entries.take(tasks.as_deref());
        let new = IndexEntries::new(
            E::timer(&process.state),
            E::ready_tasks(&process.state, tasks.as_deref()),
        );
        E::ROWS.write_index_entries(key, &old, &new, &mut writes);
        if let Err(error) = self.commit(key, process, guards, writes).await {
            process.index_entries.put(old);
            return if error.kind == ErrorKind::Conflict {
                Ok(None)
            } else {
                Err(error)
            };
        }

        self.withdraw_tasks(key, &old, &new);
        process.memory = memory;
        process.index_entries.put(new);
        self.publish(key, process, old.timer_ms, tasks.as_deref());
        Ok(Some(result))
    }

    /// Returns a usable copy of a process, and whether it is known to be current. A copy without `memory` is outdated.
    async fn prepare<'s>(
        &self,
        key: &Bytes,
        slot: &'s mut Option<CachedProcess<E::State>>,
        freshness: Freshness,
    ) -> Result<(&'s mut CachedProcess<E::State>, bool)> {
        let mut is_current = false;
        if let Some(process) = slot.as_mut()
            && process.memory.is_some()
            && (freshness == Freshness::Checked || process.checked_at.elapsed() >= MAX_CACHE_AGE)
        {
            self.check(key, process).await?;
            is_current = true;
        }
        // The check takes the memory of an outdated copy.
        if let Some(process) = slot.take_if(|process| process.memory.is_some()) {
            return Ok((slot.insert(process), is_current));
        }

        // For a new process, a recent snapshot suffices, because the commit conflicts if the process exists by now.
        if freshness == Freshness::New && slot.is_none() {
            let process = self
                .load(key, ReadAt::Snapshot(self.store().recent().await?))
                .await?;
            if process.stored_ts.is_none() {
                return Ok((slot.insert(process), false));
            }
        }

        let mut process = self.load(key, ReadAt::Latest).await?;
        self.clock.observe(process.as_of);
        E::resume(
            &mut process.state,
            slot.as_ref().map(|before| &before.state),
            self.clock.now_ms(),
        );

        // Remove the timer and the obsolete tasks of the outdated copy.
        if let Some(before) = slot {
            self.timers
                .move_stored(key, before.index_entries.timer_ms, None);
            self.withdraw_tasks(key, &before.index_entries, &process.index_entries);
        }
        Ok((slot.insert(process), true))
    }

    /// Reads a process, without locking or caching it.
    pub async fn load(&self, key: &Bytes, at: ReadAt) -> Result<CachedProcess<E::State>> {
        let mut memory = self.caches.work_memory(WorkKind::Transition);
        let (state, stored_ts, as_of, checked_at) = loop {
            let checked_at = Instant::now();
            let (as_of, head) = self.store().find(&E::ROWS.head_keys(key), at).await?;
            let (stored_ts, head) = head.map(|head| (head.commit_ts, head.value)).unzip();
            let loaded = self
                .engine()?
                .load(key, head.as_deref(), as_of, &mut memory)
                .await;
            drop(head);
            match loaded {
                Ok(state) => break (state, stored_ts, as_of, checked_at),
                Err(error) => memory.wait_after(error).await?,
            }
        };
        let index_entries = Self::index_entries(&state);
        let memory = Some(self.caches.reservation(Some(memory)));
        Ok(CachedProcess {
            state,
            stored_ts,
            as_of,
            index_entries,
            checked_at,
            is_published: false,
            memory,
        })
    }

    pub fn index_entries(state: &E::State) -> IndexEntries {
        IndexEntries::new(E::timer(state), E::ready_tasks(state, None))
    }

    /// Renews a copy and its inputs, or marks it as outdated. Returns true if it is current, and has no inputs.
    async fn check(&self, key: &Bytes, process: &mut CachedProcess<E::State>) -> Result<bool> {
        let checked_at = Instant::now();
        let guards = E::guards(key, &process.state);
        let (as_of, found) = self.store().read(&guards, ReadAt::Latest).await?;
        let rows = guards
            .into_iter()
            .zip(found)
            .filter_map(|(key, row)| Some((key, row?)));
        let (heads, inputs): (Vec<_>, Vec<_>) = rows.partition(|(key, _)| E::ROWS.is_head(key));
        if heads.first().map(|(_, head)| head.commit_ts) != process.stored_ts {
            process.memory = None;
            return Ok(false);
        }

        process.as_of = as_of;
        process.checked_at = checked_at;
        let is_unchanged = inputs.is_empty();
        E::set_inputs(&mut process.state, inputs)?;
        Ok(is_unchanged)
    }

    async fn commit(
        &self,
        key: &Bytes,
        process: &mut CachedProcess<E::State>,
        guards: Vec<Bytes>,
        mut writes: Vec<TxnWrite>,
    ) -> Result<()> {
        // Wait for other commits if the shard is busy. `step` is about the time since this process's last commit.
        let step = process.stored_ts.map(|_| process.checked_at.elapsed());
        let _member = self.commits.join(step, E::MAX_COMMIT_DELAY).await;
        self.engine()?
            .extend_writes(&process.state, &mut writes)
            .await?;

        // The driver is notified of each write of an open head. It must not mistake its own for another writer's.
        let is_watched = writes.iter().any(|write| write.key() == key);
        if is_watched {
            self.own_writes.begin(key);
        }

        let checked_at = Instant::now();
        let committed = self.store().commit(process.as_of, guards, writes).await;
        if is_watched && committed.is_err() {
            self.own_writes.failed(key);
        }

        let commit_ts = committed?;
        self.clock.observe(commit_ts);
        process.stored_ts = Some(commit_ts);
        process.as_of = commit_ts;
        process.checked_at = checked_at;
        Ok(())
    }

    /// Returns the queue in which a task waits now.
    pub fn queue_of<'t>(&self, task: &'t ReadyTask) -> &'t str {
        let has_worker = |queue: &&str| self.engine().is_ok_and(|engine| engine.has_worker(queue));
        task.preferred_queue
            .as_deref()
            .filter(has_worker)
            .unwrap_or(&task.queue)
    }

    /// Removes the tasks from their queues that are in `old`, but are missing or different in `new`.
    fn withdraw_tasks(&self, key: &Bytes, old: &IndexEntries, new: &IndexEntries) {
        for (number, task) in &old.tasks {
            if new.tasks.get(number) != Some(task) {
                self.queues.remove(key, *number, task);
            }
        }
    }

    /// Sets the timer of a process, queues its tasks, and delivers its outbox. `changed_tasks` is `None` for all tasks.
    fn publish(
        self: &Arc<Self>,
        key: &Bytes,
        process: &mut CachedProcess<E::State>,
        old_timer_ms: Option<u64>,
        changed_tasks: Option<&[u64]>,
    ) {
        let was_published = std::mem::replace(&mut process.is_published, true);
        let CachedProcess {
            state,
            index_entries,
            ..
        } = &*process;
        let tasks: Vec<_> = match changed_tasks {
            Some(numbers) if was_published => numbers
                .iter()
                .filter_map(|number| index_entries.tasks.get_key_value(number))
                .collect(),
            _ => index_entries.tasks.iter().collect(),
        };
        let now_ms = self.clock.now_ms();
        for (number, task) in tasks {
            let queue = self.queue_of(task);
            let is_new = self
                .queues
                .push(queue, key, *number, task, queue == task.queue);
            if is_new && now_ms < task.ready_ms.saturating_add(MAX_NEW_TASK_AGE_MS) {
                self.queues.record_event(task, QueueEvent::Added, now_ms);
            }
        }

        // The stored timer can be earlier than the real one. Once it has passed, only a timer in memory remains.
        let stored_ms = index_entries.timer_ms;
        let has_passed = stored_ms.is_some_and(|stored_ms| stored_ms <= now_ms);
        if !was_published || old_timer_ms != stored_ms {
            let future_ms = if has_passed { None } else { stored_ms };
            self.timers.move_stored(key, old_timer_ms, future_ms);
        }
        let timer_in_memory = if has_passed { E::timer(state) } else { None };
        self.timers
            .set(key, timer_in_memory.map(|timer| timer.due_ms));

        if self.clock.skips() {
            let mut busy = self.busy.lock();
            busy.remove(key);
            if E::is_busy(state) {
                busy.insert(key.clone());
            }
        }
        // This must follow the timer, which may have overwritten the timer of a delivery that has just ended.
        self.deliver_outbox(key, state);
    }

    /// Delivers the next messages in the background, unless a delivery is in progress. A message stays in the stored
    /// outbox until its delivery has been recorded, so it may be sent several times.
    fn deliver_outbox(self: &Arc<Self>, key: &Bytes, state: &E::State) {
        if self.delivering.lock().contains(key) || self.stopping.is_cancelled() {
            return;
        }
        let Some(delivery) = self.engine().ok().and_then(|engine| engine.delivery(state)) else {
            return;
        };
        let driver = self.clone();
        let key = key.clone();
        self.delivering.lock().insert(key.clone());
        spawn(async move {
            let delivered = delivery.await;
            driver.delivering.lock().remove(&key);
            match delivered {
                // More messages may be waiting.
                Ok(()) => driver.timers.set_at_most(&key, 0),
                Err(error) => driver.retry_later(&driver.timers, &key, &error),
            }
        });
    }
}
