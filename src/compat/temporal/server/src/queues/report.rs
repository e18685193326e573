//! Combines the reports of all shards about a queue.

use std::collections::HashMap;

use crate::calls::{QueueName, QueueReport, ShardCall};
use crate::router::EngineRouter;
use kvorum_process_driver::TaskStats;
use kvorum_temporal_workflow::ApiResult;
use kvorum_temporal_workflow::api::queue::TaskQueueStats;
use kvorum_temporal_workflow::machine::DEFAULT_PRIORITY_KEY;
use kvorum_temporal_workflow::time::duration;

impl QueueReport {
    pub fn merge(&mut self, other: Self) {
        self.stats.merge(other.stats);
        self.now_ms = self.now_ms.max(other.now_ms);
        self.worker_rate_per_s = self.worker_rate_per_s.or(other.worker_rate_per_s);
        self.is_throttled |= other.is_throttled;
        for (identity, polled_ms) in other.workers {
            let last_ms = self.workers.entry(identity).or_default();
            *last_ms = polled_ms.max(*last_ms);
        }
    }

    fn stats_of(&self, stats: TaskStats) -> TaskQueueStats {
        TaskQueueStats {
            approximate_backlog_count: stats.count.cast_signed(),
            approximate_backlog_age: duration(stats.age_ms(self.now_ms)),
            tasks_add_rate: stats.added_per_s,
            tasks_dispatch_rate: stats.dispatched_per_s,
            rate_limiting_active: self.is_throttled,
        }
    }

    pub fn stats(&self) -> TaskQueueStats {
        self.stats_of(self.stats.total())
    }

    /// As in Temporal, the default priority is always listed.
    pub fn stats_by_priority(&self) -> HashMap<i32, TaskQueueStats> {
        let mut by_priority = HashMap::new();
        let empty = self.stats_of(TaskStats::default());
        by_priority.insert(i32::from(DEFAULT_PRIORITY_KEY), empty);

        // The engine's priority is the inverse of Temporal's key.
        for (priority, stats) in &self.stats.0 {
            by_priority.insert(i32::from(u8::MAX - priority), self.stats_of(*stats));
        }
        by_priority
    }
}

impl EngineRouter {
    /// Describes one version of a queue. Without `has_stats`, no shard counts its backlog.
    pub(crate) async fn describe_queue(
        &self,
        queue: QueueName,
        has_stats: bool,
    ) -> ApiResult<QueueReport> {
        let mut total = QueueReport::default();
        for report in self
            .call_all(&ShardCall::DescribeQueue(queue, has_stats))
            .await?
        {
            total.merge(report);
        }
        Ok(total)
    }
}
