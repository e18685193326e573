//! Drives schedules, batch operations and the deletion of namespaces when they are due or have changed.
//!
//! They have their own timers and tasks, because they wait for other shards. If one of those is unavailable,
//! the workflows of this shard still continue.

use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use tokio::time::sleep;

use super::state::{WorkflowEngine, parse_object_id};
use kvorum_types::codec::keyspace::{
    SAGA, WORKFLOW_BATCH, WORKFLOW_NAMESPACE, WORKFLOW_SCHEDULE, saga_prefix,
};
use kvorum_types::{KeyRange, Result};
use kvorum_workflow::{ApiCode, ApiResult, ObjectName};

const RETRY_DELAY_MS: u64 = 500;
const DAMAGED_RETRY_DELAY_MS: u64 = 60_000;
/// Records can be large, and are only read here to find their keys.
const ROWS_PER_READ: usize = 100;

fn is_record(key: &[u8]) -> bool {
    matches!(key, [SAGA, _, WORKFLOW_SCHEDULE | WORKFLOW_BATCH | WORKFLOW_NAMESPACE, ..])
}

impl WorkflowEngine {
    pub(super) async fn run_records(self: &Arc<Self>) {
        // Subscribe before reading the rows: the previous leader's last writes may be committed later.
        let changes = self.store.subscribe(is_record).for_each(|key| {
            self.wake_row(&key);
            std::future::ready(())
        });
        let take_over = async {
            while let Err(error) = self.wake_all_records().await {
                tracing::debug!(%error, "can't take over the shard's schedules and batch operations yet; retrying");
                sleep(Duration::from_millis(RETRY_DELAY_MS)).await;
            }
        };
        tokio::select! {
            () = changes => {}
            _ = async { tokio::join!(take_over, self.run_record_timers()) } => {}
        }
    }

    async fn wake_all_records(&self) -> Result<()> {
        let at = self.store.now().await?;
        for partition in self.partitions_from(0) {
            // The three kinds have consecutive numbers.
            let [start, end] =
                [WORKFLOW_SCHEDULE, WORKFLOW_NAMESPACE + 1].map(|kind| saga_prefix(partition, kind));
            let mut range = Some(KeyRange::new(start.freeze(), Some(end.freeze())));
            while let Some(rows) = self.next_page(&mut range, at, ROWS_PER_READ).await? {
                rows.iter().for_each(|(key, _)| self.wake_row(key));
            }
        }
        Ok(())
    }

    fn wake_row(&self, key: &[u8]) {
        match (key, ObjectName::from_key(key)) {
            ([_, _, kind, ..], Ok(name)) => self.wake_record(*kind, &name, self.clock.now_ms()),
            _ => tracing::error!(?key, "a schedule, batch operation or namespace has a malformed key"),
        }
    }

    async fn run_record_timers(self: &Arc<Self>) {
        loop {
            let (id, engine) = (self.records.timers.next_due(&self.clock, || false).await, self.clone());
            if self.records.queued.lock().insert(id.clone()) {
                self.records.background.spawn(async move { engine.drive_record(&id).await }).await;
            }
        }
    }

    async fn drive_record(&self, id: &str) {
        let _lock = self.records.locks.lock(id).await;
        self.records.queued.lock().remove(id);
        if let Err(error) = self.drive_locked_record(id).await {
            let delay_ms = if error.code == ApiCode::Internal {
                tracing::error!(%error, id, "a damaged schedule, batch operation or namespace can't be continued");
                DAMAGED_RETRY_DELAY_MS
            } else {
                tracing::debug!(%error, id, "can't continue a schedule, batch operation or namespace; retrying");
                RETRY_DELAY_MS
            };
            self.records.timers.set_at_most(id, self.clock.now_ms() + delay_ms);
        }
    }

    async fn drive_locked_record(&self, id: &str) -> ApiResult<()> {
        match parse_object_id(id).filter(|_| !self.stopping.is_cancelled()) {
            Some((WORKFLOW_SCHEDULE, name)) => self.tick_schedule(&name).await,
            Some((WORKFLOW_BATCH, name)) => self.tick_batch(&name).await,
            Some((WORKFLOW_NAMESPACE, name)) => self.tick_namespace(&name).await,
            _ => Ok(()),
        }
    }
}
