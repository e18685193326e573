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
//! The *head* is the row that each transition reads and writes. The *guards* are the keys that a transition reads: the
//! head, and the rows in which others can leave input. The *index entries* are the stored timer and the ready tasks of a
//! process. `load.rs` has the first step of the diagram, and `publish.rs` has the step after the commit.
//!
//! The operation runs on a *copy* of the process in memory, which another writer may have made obsolete. The copy is
//! trusted at first, but the operation's result is returned only in one of these cases:
//!
//! - The operation has writes, and their commit succeeds. The transaction reads the guards at the timestamp at which
//!   the copy last matched the rows, so it conflicts if any of them has changed since.
//! - It has no writes, and this attempt has compared the copy with the rows, before or after the operation.
//! - It has no writes, and has set `may_be_stale` to accept an obsolete copy.

use std::sync::Arc;

use bytes::Bytes;
use tokio::time::Instant;

use super::cache::{CachedProcess, LockedProcess, cached_bytes};
use super::state::Driver;
use crate::engine::{Freshness, ProcessChange, ProcessEngine};
use crate::task_index::IndexEntries;
use crate::tuning::MAX_TRANSITION_ATTEMPTS;
use kvorum_types::{Error, ErrorKind, Result, TxnWrite};

type ProcessOperation<'o, S, T> = dyn FnMut(&mut S) -> (ProcessChange, T) + Send + 'o;

enum Attempt<T> {
    Done(T),
    /// The copy in memory didn't match the stored rows. Nothing was written.
    Outdated,
}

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
            let attempt = self.attempt(key, &mut locked.slot, freshness, operation);
            match attempt.await {
                Ok(Attempt::Done(result)) => return Ok((result, locked)),
                Ok(Attempt::Outdated) if attempts < MAX_TRANSITION_ATTEMPTS => {
                    freshness = Freshness::Checked
                }
                Ok(Attempt::Outdated) => break too_many_conflicts(),
                Err(error) => break error,
            }
        };

        // The transaction may have been committed. Read the process later, to publish its index entries.
        if let Some(process) = locked.slot.as_mut() {
            process.is_outdated = true;
        }
        self.retry_later(&self.timers, key, &error);
        Err(error)
    }

    /// Runs the operation once on the copy in `slot`, and commits its writes if it has any.
    async fn attempt<T: Send>(
        self: &Arc<Self>,
        key: &Bytes,
        slot: &mut Option<CachedProcess<E::State>>,
        freshness: Freshness,
        operation: &mut ProcessOperation<'_, E::State, T>,
    ) -> Result<Attempt<T>> {
        // `is_current` is true if `prepare` has just read the latest rows, or has compared the copy with them.
        let (process, is_current) = self.prepare(key, slot, freshness).await?;
        self.engine()?.refresh(&mut process.state).await?;
        let guards = E::guards(key, &process.state);
        let (change, result) = operation(&mut process.state);
        let ProcessChange {
            mut writes,
            tasks: changed_tasks,
            may_be_stale,
            is_unstored,
        } = change;
        let changed_tasks = changed_tasks.as_deref();

        // A change may stay in memory only if the budget for caches has room for the copy.
        if is_unstored && writes.is_empty() && !process.is_pinned {
            process.is_pinned = process.memory.pin(cached_bytes::<E>(key, &process.state));
            if !process.is_pinned {
                writes = E::unstored_writes(key, &process.state);
            }
        }

        if writes.is_empty() {
            // Without a commit, no conflict reveals an outdated copy. So read the guards to verify it.
            let needs_check = !may_be_stale && !is_current;
            if needs_check {
                // The check also updates the copy: it marks it as outdated, or gives it the new inputs.
                let is_unchanged = self.check(key, process).await?;
                if !is_unchanged {
                    return Ok(Attempt::Outdated);
                }
            }
            let timer_ms = process.index_entries.timer_ms;
            self.publish(key, process, timer_ms, changed_tasks);
            return Ok(Attempt::Done(result));
        }

        // The operation has changed the copy, so it is ahead of the rows until the commit succeeds. After any failure, the
        // next attempt reads the rows again.
        process.is_outdated = true;

        // The same transaction replaces the rows of the timer and of the changed tasks.
        let old_entries = process.index_entries.take(changed_tasks);
        let new_entries = IndexEntries::new(
            E::timer(&process.state),
            E::ready_tasks(&process.state, changed_tasks),
        );
        E::ROWS.write_index_entries(key, &old_entries, &new_entries, &mut writes);

        if let Err(error) = self.commit(key, process, guards, writes).await {
            process.index_entries.put(old_entries);
            if error.kind == ErrorKind::Conflict {
                return Ok(Attempt::Outdated);
            }
            return Err(error);
        }

        self.withdraw_tasks(key, &old_entries, &new_entries);
        process.is_outdated = false;
        process.is_pinned = false;
        process.index_entries.put(new_entries);
        self.publish(key, process, old_entries.timer_ms, changed_tasks);
        Ok(Attempt::Done(result))
    }

    /// Commits `writes` unless a guard has changed since `process.as_of`. Then advances the timestamps of the copy.
    async fn commit(
        &self,
        key: &Bytes,
        process: &mut CachedProcess<E::State>,
        guards: Vec<Bytes>,
        mut writes: Vec<TxnWrite>,
    ) -> Result<()> {
        // On a busy shard, wait for other commits, so that they share a log entry.
        let exists = process.stored_ts.is_some();
        let since_last_commit = exists.then(|| process.checked_at.elapsed());
        let _member = self
            .commits
            .join(since_last_commit, E::MAX_COMMIT_DELAY)
            .await;
        self.engine()?
            .extend_writes(&process.state, &mut writes)
            .await?;

        // The head is stored at `key` while the process is open, and at another key once it is closed. The driver is
        // notified of each write to `key`. It counts its own writes, so that it doesn't take them for another writer's.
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
}

fn too_many_conflicts() -> Error {
    Error::unavailable(
        "the saga or workflow is being changed by too many requests at once; nothing was changed, try again",
    )
}
