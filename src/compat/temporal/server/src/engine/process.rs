//! Connects workflows to the driver, which caches them, commits their changes, fires their timers and queues their
//! tasks. The driver calls a workflow a *process*. Schedules, batch operations and namespaces are its *records*.
//!
//! The driver calls the methods of `ProcessEngine` on these occasions:
//!
//! ```text
//! a workflow must be read from its rows      load: decodes its main row, the head, and reads the other rows
//! a transition is about to run               refresh: updates the workflow's copy of the namespace's settings
//! a transition has produced writes           extend_writes: adds the writes that follow from changed listing rows
//! the timer of a workflow or record fires    tick, tick_record
//! a worker takes a task                      dispatch; take_back if the task doesn't reach the worker
//! a workflow has messages in its outbox      delivery
//! periodically                               delete_expired, sweep
//! ```

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;

use super::outbox::next_batch;
use super::state::{
    CachedWorkflow, ChangeNotification, WORKFLOW_ROWS, WorkflowEngine, WorkflowMemory, task_number,
    task_with_number,
};
use super::transition::ready_task;
use crate::calls::{DispatchedTask, ShardCall};
use crate::tuning::MANY_EVENTS;
use kvorum_memory::REQUEST_COPIES;
use kvorum_process_driver::{
    CachePolicy, Freshness, ProcessEngine, ProcessRows, ProcessTimer, QueueRate, ReadyTask,
    TaskOffer, WorkMemory,
};
use kvorum_temporal_workflow::keys::{WORKFLOW_BATCH, WORKFLOW_NAMESPACE, WORKFLOW_SCHEDULE};
use kvorum_temporal_workflow::machine::{Workflow, WorkflowHead};
use kvorum_temporal_workflow::token::WorkerToken;
use kvorum_temporal_workflow::{ApiCode, ApiError, ObjectName, ignore_not_found};
use kvorum_types::codec::keyspace::partition_of_id;
use kvorum_types::{Error, Result, Timestamp, TxnWrite};

/// The driver only distinguishes damaged data from errors that a retry may fix.
fn for_driver(error: ApiError) -> Error {
    match error.code {
        ApiCode::Internal => Error::corrupt(error.message),
        _ => Error::unavailable(error.message),
    }
}

impl ProcessEngine for WorkflowEngine {
    type State = CachedWorkflow;
    type Task = DispatchedTask;

    const ROWS: ProcessRows = WORKFLOW_ROWS;
    const RECORD_KINDS: &[u8] = &[WORKFLOW_SCHEDULE, WORKFLOW_BATCH, WORKFLOW_NAMESPACE];
    // Each poll takes one task from a backlog per commit, so a longer delay lowers the throughput of workers.
    const MAX_COMMIT_DELAY: Duration = Duration::from_millis(8);
    const HAS_FAIRNESS: bool = true;
    const RETENTION_INTERVAL: Duration = Duration::from_secs(60);

    fn timer(CachedWorkflow { workflow, .. }: &CachedWorkflow) -> Option<ProcessTimer> {
        // A new leader must load a workflow with undelivered messages at once.
        if workflow.outbox().next().is_some() {
            return Some(ProcessTimer::urgent(workflow.due_ms()));
        }
        Some(ProcessTimer::at(
            workflow.due_ms()?,
            workflow.has_running_task(),
        ))
    }

    fn ready_tasks(cached: &CachedWorkflow, numbers: Option<&[u64]>) -> Vec<(u64, ReadyTask)> {
        let ready = |task| Some((task_number(task), ready_task(&cached.workflow, task)?));
        match numbers {
            Some(numbers) => numbers
                .iter()
                .copied()
                .map(task_with_number)
                .filter_map(ready)
                .collect(),
            None => cached.workflow.task_ids().filter_map(ready).collect(),
        }
    }

    fn is_busy(cached: &CachedWorkflow) -> bool {
        cached.workflow.is_busy()
    }

    fn cache_policy(cached: &CachedWorkflow, _now_ms: u64) -> CachePolicy {
        if !cached.workflow.is_open() {
            CachePolicy::Evict
        } else if cached.workflow.run().last_event_id <= MANY_EVENTS {
            CachePolicy::KeepUnlessFull
        } else {
            CachePolicy::Keep
        }
    }

    fn size_bytes(cached: &CachedWorkflow) -> usize {
        cached.memory.size_bytes
    }

    fn load<'a>(
        &'a self,
        key: &'a Bytes,
        head: Option<&'a [u8]>,
        at: Timestamp,
        loaded: &'a mut WorkMemory,
    ) -> BoxFuture<'a, Result<CachedWorkflow>> {
        Box::pin(async move {
            let mut workflow = Workflow::new(ObjectName::from_key(key)?);
            let mut memory = WorkflowMemory::default();
            // The keys of the workflow's further rows that have not been read. A workflow without a head has none.
            let mut parts = None;
            if let Some(head) = head {
                loaded.add(REQUEST_COPIES * head.len())?;
                memory.set_row(key, Some(head));
                workflow.head = WorkflowHead::decode(head)?;
                parts = Some(workflow.parts_range());
            }
            while let Some(rows) = self.store.next_page(&mut parts, at, 1_000).await? {
                for (key, row) in rows {
                    loaded.add(REQUEST_COPIES * (key.len() + row.value.len()))?;
                    memory.set_row(&key, Some(&row.value));
                    workflow.load_part(&key, &row.value)?;
                }
            }
            Ok(CachedWorkflow {
                workflow,
                recent: Vec::new(),
                memory,
            })
        })
    }

    fn refresh<'a>(&'a self, cached: &'a mut CachedWorkflow) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let workflow = &mut cached.workflow;
            // The remaining workflows of a deleted namespace must still be able to close.
            let result = self.routed_namespace(&workflow.name.namespace).await;
            let namespace = ignore_not_found(result).map_err(for_driver)?;
            if let Some(namespace) = namespace
                && !Arc::ptr_eq(&namespace, &workflow.settings)
            {
                workflow.limits = namespace.limits();
                workflow.settings = namespace;
            }
            Ok(())
        })
    }

    fn extend_writes<'a>(
        &'a self,
        cached: &'a CachedWorkflow,
        writes: &'a mut Vec<TxnWrite>,
    ) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            self.add_summaries(&cached.workflow.name, writes)
                .await
                .map_err(for_driver)
        })
    }

    fn tick<'a>(&'a self, key: &'a Bytes, freshness: Freshness) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let name = ObjectName::from_key(key)?;
            let ticked = self.advance(&name, |transition| transition.tick()).await;
            // The driver asks for `Checked` if the copy in memory may be outdated. `advance` needs no help with that: a
            // commit from an outdated copy fails with a conflict. But the waiting calls were not notified of the changes
            // that the copy has missed, which may include the close. So wake all of them.
            if freshness == Freshness::Checked {
                let may_have_closed = true;
                self.waiters
                    .notify(key, may_have_closed, &ChangeNotification::default());
            }
            ticked.map_err(for_driver)
        })
    }

    fn dispatch<'a>(
        &'a self,
        key: &'a Bytes,
        number: u64,
        offer: TaskOffer<DispatchedTask>,
    ) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            self.dispatch_queued(&ObjectName::from_key(key)?, task_with_number(number), offer)
                .await
                .map_err(for_driver)
        })
    }

    fn take_back(&self, task: DispatchedTask) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            let any_namespace = "";
            let token = WorkerToken::decode(task.token(), any_namespace).map_err(for_driver)?;
            drop(task);
            self.return_task(&token).await.map_err(for_driver)
        })
    }

    fn has_worker(&self, queue: &str) -> bool {
        self.workers.is_active(queue)
    }

    fn reserve_permits(&self, rate: QueueRate) -> BoxFuture<'_, Result<Duration>> {
        Box::pin(async move {
            let partition = partition_of_id(&rate.name);
            self.router
                .call(partition, &ShardCall::ReservePermits(rate))
                .await
                .map_err(for_driver)
        })
    }

    fn delivery(
        self: Arc<Self>,
        cached: &CachedWorkflow,
    ) -> Option<BoxFuture<'static, Result<()>>> {
        let batch = next_batch(&cached.workflow);
        if batch.is_empty() {
            return None;
        }
        let name = cached.workflow.name.clone();
        Some(Box::pin(async move {
            self.deliver_batch(&name, batch).await.map_err(for_driver)
        }))
    }

    fn tick_record<'a>(&'a self, key: &'a Bytes) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let name = ObjectName::from_key(key)?;
            // A key begins with three bytes: the keyspace, the partition, and the kind of the row.
            let ticked = match key[..] {
                [_, _, WORKFLOW_SCHEDULE, ..] => self.tick_schedule(&name).await,
                [_, _, WORKFLOW_BATCH, ..] => self.tick_batch(&name).await,
                _ => self.tick_namespace(&name).await,
            };
            ticked.map_err(for_driver)
        })
    }

    fn delete_expired(&self) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            // An error in one partition doesn't stop the others. The first one is returned.
            let mut result = Ok(());
            for partition in self.partitions_from(0) {
                result = result.and(self.expire_partition(partition).await);
            }

            // Make the next `sweep` update the index of listings in all partitions, even in those with few changes.
            self.index_soon(self.partitions_from(0));
            result.map_err(for_driver)
        })
    }

    fn sweep(&self) {
        // Update the index of listings, in the partitions that have enough changes.
        if let Ok(engine) = self.driver.engine() {
            kvorum_process_driver::spawn(engine.index_lists());
        }

        // Forget the workers that have stopped, and the limits of the queues that have no workers left.
        for queue in self.workers.sweep() {
            self.driver.queues.set_limit(&queue, None);
        }
        self.heartbeats.sweep(tokio::time::Instant::now());
    }

    /// A clock that skips waiting times may jump only while a client waits for a workflow, and no query is in progress.
    fn may_skip_time(&self) -> bool {
        !self.waiters.is_empty() && self.queries.lock().is_empty()
    }
}
