//! The work that reads all rows of queues: counting backlogs, and recovering the finish tags of fairness keys.
//!
//! The *backlog* of a queue is its ready tasks. A queue that is completely in memory is counted there. For the others,
//! the metrics use the last *backlog scan*, which reads the task rows of the whole shard in the background.
//!
//! A task with a fairness key is *keyed*. Its *finish tag* determines its place in the queue, and comes from a *virtual
//! clock* that exists only in memory (see `fairness`). So a new leader rebuilds the clocks from the stored tags.
//!
//! The keyed and the unkeyed tasks of a queue are stored as two *subqueues*. Memory holds only a *window* of each: its
//! first tasks, and the position from which further rows must be read.

use std::collections::HashMap;
use std::sync::Arc;

use bytes::Bytes;
use futures::stream::{self, BoxStream};
use futures::{StreamExt, TryStreamExt};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::TaskQueues;
use super::stats::QueueStats;
use crate::task_index::{Subqueue, parse_task_key};
use crate::tuning;
use kvorum_platform::task::spawn;
use kvorum_types::{KeyRange, Result};

const OTHER_QUEUES: &str = "";

/// The backlogs according to the last scan of all rows. They are used for the queues that are only partly in memory.
#[derive(Default)]
pub struct BacklogScan {
    /// `None` before the first scan, and after a failed one.
    backlogs: Option<HashMap<String, QueueStats>>,
    /// Whether none of these queues has changed since the scan began.
    pub is_current: bool,
    is_running: bool,
    next_at: Option<Instant>,
}

impl BacklogScan {
    /// Whether the last result is outdated, no scan is running, and the pause after the last one is over.
    fn is_due(&self) -> bool {
        if self.is_current || self.is_running {
            return false;
        }
        self.next_at.is_none_or(|at| at <= Instant::now())
    }

    fn begin(&mut self) {
        // Set this before the scan begins, so that a change during the scan clears it again.
        self.is_current = true;
        self.is_running = true;
    }

    /// Records the result of the scan that started at `began`, and sets the pause before the next one.
    fn finish(&mut self, counted: Result<HashMap<String, QueueStats>>, began: Instant) {
        let pause = match counted {
            Ok(backlogs) => {
                self.backlogs = Some(backlogs);
                tuning::MIN_SCAN_PAUSE.max(began.elapsed() * tuning::SCAN_PAUSE_FACTOR)
            }
            Err(error) => {
                tracing::debug!(%error, "can't count the ready tasks");
                self.backlogs = None;
                self.is_current = false;
                tuning::MIN_SCAN_PAUSE
            }
        };
        self.is_running = false;
        self.next_at = Some(Instant::now() + pause);
    }
}

impl<M> TaskQueues<M> {
    /// Returns pages with the keys in `ranges`. Each page is read at a new timestamp, so that a long scan doesn't
    /// depend on an old snapshot.
    fn scan(&self, mut ranges: Vec<KeyRange>) -> BoxStream<'static, Result<Vec<Bytes>>> {
        // `ranges` is a stack, with the next range on top.
        ranges.reverse();
        let pages = stream::try_unfold(
            (self.shard.store.clone(), ranges),
            |(store, mut ranges)| async move {
                let at = store.now().await?;
                let mut keys = Vec::new();
                while keys.len() < tuning::BACKLOG_PAGE_ROWS && !ranges.is_empty() {
                    // `next_page` replaces `rest` with the unread part of the range, or with `None` at its end.
                    let mut rest = ranges.pop();
                    if let Some(rows) = store
                        .next_page(&mut rest, at, tuning::BACKLOG_PAGE_ROWS)
                        .await?
                    {
                        keys.extend(rows.into_iter().map(|(key, _)| key));
                    }
                    if let Some(rest) = rest {
                        ranges.push(rest);
                    }
                }
                if keys.is_empty() {
                    return Result::Ok(None);
                }
                Ok(Some((keys, (store, ranges))))
            },
        );
        pages.boxed()
    }

    /// Returns pages with the keys of a queue's rows.
    pub(crate) fn scan_queue(&self, name: &str) -> BoxStream<'static, Result<Vec<Bytes>>> {
        // Read the unkeyed rows even if memory shows no such tasks. A task with a *preferred queue*, such as a sticky
        // queue, waits there in memory while that queue has a worker. Its row is still stored under this queue.
        let unkeyed_list = self.rows.queue_list(name, Subqueue::Unkeyed);
        let mut ranges = self.shard.ranges(&unkeyed_list);

        let may_have_keyed_tasks = self.change(name, |queue| {
            let window = queue.ready.subqueue(Subqueue::Keyed);
            // Only a subqueue that is known to be empty has no lower bound.
            window.lower_bound().is_some()
        });
        if may_have_keyed_tasks {
            let keyed_list = self.rows.queue_list(name, Subqueue::Keyed);
            ranges.extend(self.shard.ranges(&keyed_list));
        }
        self.scan(ranges)
    }

    /// Reads the finish tags of all stored tasks. Until then, new tasks get none.
    pub(crate) async fn recover_finish_tags(&self) -> Result<()> {
        let keyed = self
            .shard
            .ranges(&[self.rows.task])
            .into_iter()
            .map(Subqueue::keyed_part);
        let mut pages = self.scan(keyed.collect());
        let mut is_empty = true;
        while let Some(keys) = pages.try_next().await? {
            is_empty = false;
            for (name, task) in keys.iter().filter_map(|key| parse_task_key(key)) {
                if let Some(finish_tag) = task.finish_tag {
                    self.change_virtual_clock(name, task.priority, |clock| {
                        clock.recover(finish_tag)
                    });
                }
            }
        }
        // No queue has keyed rows, so the queues needn't look for them when they enter memory.
        if is_empty {
            self.skip_initial_read(Subqueue::Keyed);
        }
        self.inner.lock().knows_finish_tags = true;
        Ok(())
    }

    /// Returns the backlog of a queue, without its rates.
    pub async fn backlog(&self, name: &str) -> Result<QueueStats> {
        // Memory has the answer only if it holds the whole queue.
        if let Some(stats) = self.change(name, |queue| queue.ready.backlog()) {
            return Ok(stats);
        }
        if let Some(stats) = self.scanned_backlog(name)
            && stats.total().count > tuning::MAX_RECOUNTED_TASKS
        {
            return Ok(stats);
        }

        let mut pages = self.scan_queue(name);
        let mut stats = QueueStats::default();
        while let Some(keys) = pages.try_next().await? {
            for (_, task) in keys.iter().filter_map(|key| parse_task_key(key)) {
                stats.count(&task);
            }
        }
        Ok(stats)
    }

    /// Returns the backlog of a queue according to the last backlog scan.
    fn scanned_backlog(&self, name: &str) -> Option<QueueStats> {
        let inner = self.inner.lock();
        inner.backlog_scan.backlogs.as_ref()?.get(name).cloned()
    }

    async fn count_all(&self) -> Result<HashMap<String, QueueStats>> {
        let mut pages = self.scan(self.shard.ranges(&[self.rows.task]));
        let mut backlogs = HashMap::<String, QueueStats>::new();
        while let Some(keys) = pages.try_next().await? {
            for (name, task) in keys.iter().filter_map(|key| parse_task_key(key)) {
                let has_capacity =
                    backlogs.len() < tuning::MAX_SCANNED_QUEUES || backlogs.contains_key(name);
                let name = if has_capacity { name } else { OTHER_QUEUES };
                backlogs.entry(name.to_owned()).or_default().count(&task);
            }
        }
        Ok(backlogs)
    }
}

impl<M: Send + 'static> TaskQueues<M> {
    /// Returns the known backlogs, without waiting. Starts a backlog scan if they are incomplete or outdated.
    pub(crate) fn backlogs(
        self: &Arc<Self>,
        stopping: &CancellationToken,
    ) -> HashMap<String, QueueStats> {
        let inner = &mut *self.inner.lock();
        let backlog_scan = &mut inner.backlog_scan;
        // `initial` is the state with which a queue enters memory. If it is complete, a queue outside of memory has no rows
        // to read, because all stored tasks of all queues are in memory. No scan is needed then.
        let are_all_in_memory = inner.initial.is_complete();
        if !are_all_in_memory && backlog_scan.is_due() {
            backlog_scan.begin();
            let queues = self.clone();
            let stopping = stopping.clone();
            spawn(async move {
                stopping.run_until_cancelled(queues.scan_backlogs()).await;
            });
        }

        let mut backlogs = backlog_scan.backlogs.clone().unwrap_or_default();
        // The sum for the other queues can't be kept up to date. One of them may have been read into memory completely
        // since the scan, and changes of such a queue don't clear `is_current`. So always ask for another scan.
        if backlogs.contains_key(OTHER_QUEUES) {
            backlog_scan.is_current = false;
        }

        // A queue that is completely in memory has more recent numbers than the scan.
        for (name, queue) in &inner.queues {
            if let Some(stats) = queue.ready.backlog() {
                backlogs.insert(name.clone(), stats);
            }
        }
        backlogs
    }

    async fn scan_backlogs(&self) {
        let began = Instant::now();
        let counted = self.count_all().await;
        self.inner.lock().backlog_scan.finish(counted, began);
    }
}
