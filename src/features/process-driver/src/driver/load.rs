//! Provides the copy of a process on which a transition works: from memory if possible, otherwise from its rows.
//!
//! The *head* is the row that each transition writes, so a copy is *outdated* if the head has another commit timestamp.
//! An *input* is a row that another writer has left for the process.

use bytes::Bytes;
use tokio::time::Instant;

use super::cache::CachedProcess;
use super::state::Driver;
use crate::engine::{Freshness, ProcessEngine};
use crate::task_index::IndexEntries;
use crate::tuning::MAX_CACHE_AGE;
use crate::work_memory::WorkKind;
use kvorum_types::{ReadAt, Result};

impl<E: ProcessEngine> Driver<E> {
    /// Returns a copy of a process for a transition, and leaves it in `slot`, the process's place in the cache.
    ///
    /// The flag is true if this call has read the latest head. If it is false, the copy may be outdated without being
    /// marked as such. A commit then fails with a conflict, but a transition without writes needs [`check`](Self::check).
    ///
    /// | Case | Source of the copy | Flag |
    /// | --- | --- | --- |
    /// | cached, not outdated, checked less than `MAX_CACHE_AGE` ago, and not `Freshness::Checked` | memory | false |
    /// | cached, but older or `Freshness::Checked`, and the head is unchanged | memory | true |
    /// | not cached, `Freshness::New`, and a recent snapshot has no head | that snapshot | false |
    /// | any other | the latest rows | true |
    pub(super) async fn prepare<'s>(
        &self,
        key: &Bytes,
        slot: &'s mut Option<CachedProcess<E::State>>,
        freshness: Freshness,
    ) -> Result<(&'s mut CachedProcess<E::State>, bool)> {
        // If the check finds another head, it marks the copy as outdated, and the process is read again below.
        let mut is_current = false;
        if let Some(process) = slot.as_mut()
            && !process.is_outdated
            && (freshness == Freshness::Checked || process.checked_at.elapsed() >= MAX_CACHE_AGE)
        {
            self.check(key, process).await?;
            is_current = true;
        }
        // The borrow checker doesn't allow returning a reference from `as_mut` here, so the copy is taken and put back.
        if let Some(process) = slot.take_if(|process| !process.is_outdated) {
            return Ok((slot.insert(process), is_current));
        }

        // The caller expects that the process doesn't exist, so a recent snapshot suffices. If the process was created
        // after this snapshot, the commit fails with a conflict.
        if freshness == Freshness::New && slot.is_none() {
            let recent_ts = self.store().recent().await?;
            let process = self.load(key, ReadAt::Snapshot(recent_ts)).await?;
            if process.stored_ts.is_none() {
                return Ok((slot.insert(process), false));
            }
        }

        let mut process = self.load(key, ReadAt::Latest).await?;
        self.clock.observe(process.as_of);
        let outdated_state = slot.as_ref().map(|outdated| &outdated.state);
        E::resume(&mut process.state, outdated_state, self.takeover_ms());

        // The new copy has taken over the unstored changes. Remove the timer and the obsolete tasks of the outdated copy.
        if let Some(outdated) = slot {
            process.is_pinned = outdated.is_pinned;
            let old_entries = &outdated.index_entries;
            self.timers.move_stored(key, old_entries.timer_ms, None);
            self.withdraw_tasks(key, old_entries, &process.index_entries);
        }
        Ok((slot.insert(process), true))
    }

    /// Reads a process, without locking or caching it.
    pub async fn load(&self, key: &Bytes, at: ReadAt) -> Result<CachedProcess<E::State>> {
        let mut memory = self.caches.work_memory(WorkKind::Transition);
        loop {
            let checked_at = Instant::now();
            let (as_of, head_row) = self.store().find(&E::ROWS.head_keys(key), at).await?;
            let stored_ts = head_row.as_ref().map(|row| row.commit_ts);
            let head = head_row.map(|row| row.value);
            let loaded = self
                .engine()?
                .load(key, head.as_deref(), as_of, &mut memory)
                .await;
            drop(head);

            match loaded {
                Ok(state) => {
                    return Ok(CachedProcess {
                        index_entries: Self::index_entries(&state),
                        state,
                        stored_ts,
                        as_of,
                        checked_at,
                        is_published: false,
                        is_outdated: false,
                        is_pinned: false,
                        memory: self.caches.reservation(Some(memory)),
                    });
                }
                // If memory was lacking, wait for it, and read again. Other errors are returned.
                Err(error) => memory.wait_after(error).await?,
            }
        }
    }

    pub fn index_entries(state: &E::State) -> IndexEntries {
        IndexEntries::new(E::timer(state), E::ready_tasks(state, None))
    }

    /// Compares a copy with the stored head. If the head has changed, marks the copy as outdated. Otherwise, gives it the
    /// stored inputs. Returns true if the head is unchanged and there are no inputs.
    pub(super) async fn check(
        &self,
        key: &Bytes,
        process: &mut CachedProcess<E::State>,
    ) -> Result<bool> {
        let checked_at = Instant::now();
        let guards = E::guards(key, &process.state);
        let (as_of, rows) = self.store().read(&guards, ReadAt::Latest).await?;

        // The guards are the keys that a transition depends on: the two possible keys of the head (open and closed),
        // of which at most one exists, and the keys of the possible inputs.
        let mut head_ts = None;
        let mut inputs = Vec::new();
        for (guard, row) in guards.into_iter().zip(rows) {
            let Some(row) = row else { continue };
            if !E::ROWS.is_head(&guard) {
                inputs.push((guard, row));
            } else if head_ts.is_none() {
                head_ts = Some(row.commit_ts);
            }
        }
        if head_ts != process.stored_ts {
            process.is_outdated = true;
            return Ok(false);
        }

        process.as_of = as_of;
        process.checked_at = checked_at;
        let is_unchanged = inputs.is_empty();
        E::set_inputs(&mut process.state, inputs)?;
        Ok(is_unchanged)
    }
}
