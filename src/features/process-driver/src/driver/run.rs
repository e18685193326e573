//! The background work of a driver: the takeover of its shard, timers, changes that others have made, matching tasks
//! with workers, and cleaning up.
//!
//! A *head* is the row that each transition of a process writes. An *input* is a row that another writer leaves for a
//! process. A *record* is a single row with background work, such as a schedule. To *wake* a process or a record is to
//! continue its work in the background.
//!
//! A *process* is a saga or a workflow. Waking it runs a *tick*: a transition that applies its inputs and everything that is
//! due. The *takeover* is the start of a driver on a node that has become the leader of the shard.
//!
//! Some engines have *fairness*: a task can have a fairness key, and then gets a *finish tag*, which is its place in the fair
//! order of its queue. Each queue keeps such tasks in a *keyed* subqueue, and the others in an *unkeyed* one.

use std::sync::Arc;

use bytes::Bytes;
use futures::future::join_all;
use futures::{FutureExt, StreamExt, TryStreamExt};
use tokio::time::sleep;

use super::state::Driver;
use crate::engine::{Freshness, ProcessEngine};
use crate::task_index::{Subqueue, parse_task_key, partition, row_key};
use crate::tuning;
use crate::waiters::stopped;
use kvorum_pacing::Backoff;
use kvorum_types::codec::keyspace::partitioned_range;
use kvorum_types::{Error, Result, Timestamp};

/// What the takeover knows about the rows of processes that the shard already has.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ShardContents {
    /// There are none, so the driver needn't read its partitions.
    Empty,
    MayHaveRows,
}

impl<E: ProcessEngine> Driver<E> {
    /// Takes over the shard's processes, and drives them until the driver is stopped. The driver stops itself if it has
    /// fallen too far behind the changes of its shard. A new one must then take over.
    pub async fn run(self: Arc<Self>) {
        let Ok(engine) = self.engine() else { return };
        let work = async {
            let contents = Backoff::REQUEST
                .until_ok("take over a shard", || self.take_over())
                .await;

            let mut loops = vec![
                self.run_timers().boxed(),
                self.run_records().boxed(),
                self.run_matching().boxed(),
                self.run_sweeps(&engine).boxed(),
                Self::run_retention(&engine).boxed(),
                self.skip_time(&engine).boxed(),
            ];
            let has_rows = contents == ShardContents::MayHaveRows;
            if has_rows {
                let wake = || self.wake_inputs_and_records();
                loops.push(
                    Backoff::BACKGROUND
                        .until_ok("read the schedules of a shard", wake)
                        .boxed(),
                );
            }
            if has_rows && E::HAS_FAIRNESS {
                let recover = || self.queues.recover_finish_tags();
                loops.push(
                    Backoff::BACKGROUND
                        .until_ok("read the finish tags of tasks", recover)
                        .boxed(),
                );
            }

            tokio::select! {
                () = self.receive_changes() => {}
                _ = join_all(loops) => {}
            }
        };
        self.stopping.run_until_cancelled(work).await;
        self.stop();
    }

    /// Sets the clock, checks whether the shard is empty, and lets requests proceed.
    async fn take_over(&self) -> Result<ShardContents> {
        // The rows of a backup arrive in many transactions, so a process might miss its parent, or repeat a step.
        if self.store().is_restoring().await? {
            return Err(Error::unavailable("a backup is being restored"));
        }
        let at = self.store().now().await?;
        self.clock.observe(at);
        let contents = self.probe_contents(at).await?;

        // The timers and the subqueues begin by reading their stored rows. Spare them this if there can't be any.
        match contents {
            ShardContents::Empty => {
                self.timers.skip_initial_read();
                self.queues.skip_initial_read(Subqueue::Unkeyed);
                self.queues.skip_initial_read(Subqueue::Keyed);
            }
            ShardContents::MayHaveRows if E::HAS_FAIRNESS => {}
            ShardContents::MayHaveRows => {
                self.queues.skip_initial_read(Subqueue::Keyed);
            }
        }

        // Requests wait until this token is cancelled.
        self.takeover_ms.get_or_init(|| self.clock.now_ms());
        self.starting.cancel();
        Ok(contents)
    }

    /// Reads at most one row, to find out whether the shard is empty.
    async fn probe_contents(&self, at: Timestamp) -> Result<ShardContents> {
        let mut unread = self.shard.keys.intersect(&partitioned_range());
        let page = self.store().next_page(&mut unread, at, 1).await?;

        // An empty page proves nothing unless the read has reached the end of the range.
        let has_reached_end = unread.is_none();
        let has_found_row = page.is_some_and(|rows| !rows.is_empty());
        if has_reached_end && !has_found_row {
            return Ok(ShardContents::Empty);
        }
        Ok(ShardContents::MayHaveRows)
    }

    /// Wakes all stored inputs and records, because the driver has no other notice of those from before its start.
    async fn wake_inputs_and_records(self: &Arc<Self>) -> Result<()> {
        let at = self.store().now().await?;
        for kind in [E::INPUT_KINDS, E::RECORD_KINDS].concat() {
            for range in self.shard.ranges(&[kind]) {
                let mut rest = Some(range);
                while let Some(rows) = self
                    .store()
                    .next_page(&mut rest, at, tuning::TAKEOVER_ROWS_PER_READ)
                    .await?
                {
                    for (key, _) in rows {
                        // Copy the key, because it shares its buffer with the whole row.
                        self.wake(Bytes::copy_from_slice(&key)).await;
                    }
                }
            }
        }
        Ok(())
    }

    /// Handles the changes that this driver did not make. They come from users' transactions, and from the previous
    /// leader, whose last transitions may be committed after the takeover.
    async fn receive_changes(self: &Arc<Self>) {
        let Some(mut changes) = self.changes.lock().take() else {
            return;
        };
        while let Some((key, is_deleted)) = changes.next().await {
            if E::ROWS.is_head(&key) {
                // The driver expects one notification for each head that it writes. This call checks one of them off.
                let is_own_write = self.own_writes.arrived(&key);
                if is_own_write {
                    continue;
                }
            } else if is_deleted {
                // A deleted input or record needs no work. The transition that deletes an input also changes the head,
                // which has its own notification.
                continue;
            }
            self.wake(key).await;
        }
    }

    /// Continues the work to which a head, an input or a record belongs.
    async fn wake(self: &Arc<Self>, key: Bytes) {
        // A key begins with three bytes: the keyspace, the partition, and the kind of row.
        let row_kind = key.get(2);
        if row_kind.is_some_and(|kind| E::RECORD_KINDS.contains(kind)) {
            return self.wake_record(&key, self.clock.now_ms());
        }
        let key = if E::ROWS.is_head(&key) {
            key
        } else {
            E::receiver(&key)
        };
        // `key` is now the head of the process. Another writer may have changed its rows, so the tick must compare the
        // copy in memory with them. The tick for a timer trusts this copy: if it is outdated, the commit conflicts.
        self.background
            .spawn(self.clone().tick(key, Freshness::Checked))
            .await;
    }

    async fn run_timers(self: &Arc<Self>) {
        loop {
            let key = self.timers.next_due(self.store(), &self.clock).await;
            self.background
                .spawn(self.clone().tick(key, Freshness::Cached))
                .await;
        }
    }

    /// Applies everything that is due in a process.
    pub async fn tick(self: Arc<Self>, key: Bytes, freshness: Freshness) {
        if let Ok(engine) = self.engine()
            && let Err(error) = engine.tick(&key, freshness).await
        {
            // A failed transition sets the timer again.
            tracing::debug!(%error, ?key, "can't process a timer now");
        }
    }

    /// Wakes each process that has a stored task in a queue, and waits for its transition. A transition that fails is
    /// repeated in the background.
    pub async fn tick_queue(self: &Arc<Self>, queue: &str) -> Result<()> {
        let mut pages = self.queues.scan_queue(queue);
        while let Some(rows) = pages.try_next().await? {
            let head_key = |row: &Bytes| {
                let (_queue, task) = parse_task_key(row)?;
                Some(row_key(partition(row), &[E::ROWS.open], task.name))
            };
            let mut keys: Vec<_> = rows.iter().filter_map(head_key).collect();
            keys.dedup();
            for keys in keys.chunks(tuning::CONCURRENT_TICKS) {
                if self.stopping.is_cancelled() {
                    return Err(stopped());
                }
                join_all(
                    keys.iter()
                        .map(|key| self.clone().tick(key.clone(), Freshness::Cached)),
                )
                .await;
            }
        }
        Ok(())
    }

    async fn run_matching(self: &Arc<Self>) {
        loop {
            for (task, poller) in self.queues.next_matches().await {
                self.background
                    .spawn(self.clone().dispatch(task, poller))
                    .await;
            }
        }
    }

    /// Removes unused processes from memory.
    async fn run_sweeps(&self, engine: &E) {
        loop {
            sleep(tuning::CACHE_SWEEP_INTERVAL).await;
            self.processes.retain(|process| {
                process.is_pinned || process.checked_at.elapsed() < tuning::MAX_CACHE_AGE
            });
            // Forget the locks of records that nobody holds. `retain` always keeps those that are held.
            self.records.locks.retain(|()| false);
            self.buckets.sweep();
            engine.sweep();
        }
    }

    async fn run_retention(engine: &E) {
        loop {
            sleep(E::RETENTION_INTERVAL).await;
            if let Err(error) = engine.delete_expired().await {
                tracing::debug!(%error, "can't delete expired sagas or workflows; the next pass retries");
            }
        }
    }

    /// In users' tests, advances the clock to the next timer whenever there is nothing else to do.
    async fn skip_time(&self, engine: &E) {
        while self.clock.skips() {
            sleep(tuning::TIMER_TICK).await;
            if self.first_timer_ms().is_some() && self.is_idle() && engine.may_skip_time() {
                // Work that has just ended may have set an earlier timer.
                self.clock.advance_to(self.first_timer_ms().unwrap_or(0));
            }
        }
    }

    /// Returns the earliest timer to which the clock may jump.
    fn first_timer_ms(&self) -> Option<u64> {
        let process_ms = self.timers.first_ms();
        if !E::SKIPS_TO_RECORDS {
            return process_ms;
        }
        let record_ms = self.records.timers.first_ms();
        process_ms.into_iter().chain(record_ms).min()
    }

    fn is_idle(&self) -> bool {
        self.background.is_idle()
            && self.records.background.is_idle()
            && !self.processes.is_any_locked()
            && self.busy.lock().is_empty()
    }
}
