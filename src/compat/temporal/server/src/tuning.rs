//! The tuning constants of this crate.

use std::time::Duration;

// --- Calls and long polls ---
/// The time limit of a call, in addition to the time for which it waits on purpose.
pub(crate) const CALL_TIMEOUT: Duration = Duration::from_secs(10);
/// A call that waits ends this long before the client's deadline, so that the client still receives the response.
pub(crate) const DEADLINE_MARGIN: Duration = Duration::from_secs(1);
/// The longest time for which a call may wait.
pub(crate) const MAX_CALL_WAIT_MS: u64 = 60_000;
/// After a read or a poll that takes longer, the caller's permission is checked again.
pub(crate) const MAX_PERMISSION_AGE: Duration = Duration::from_millis(100);
/// The longest wait at a shard. This limits how long a poll can be stuck on a partitioned leader.
pub(crate) const SHARD_WAIT: Duration = Duration::from_secs(10);
pub(crate) const WORKER_LONG_POLL: Duration = Duration::from_secs(60);
pub(crate) const MIN_POLL_DEADLINE: Duration = Duration::from_secs(2);
/// The longest wait for new events, or for the next stage of an update. The client then calls again.
pub(crate) const WORKFLOW_LONG_POLL: Duration = Duration::from_secs(20);
pub(crate) const ACTIVITY_LONG_POLL: Duration = Duration::from_secs(20);
pub(crate) const NEXUS_LONG_POLL: Duration = Duration::from_secs(20);
pub(crate) const QUERY_TIMEOUT: Duration = Duration::from_secs(30);
/// Queries change nothing, so one that may have been lost can simply be sent again.
pub(crate) const QUERY_REPEAT_AFTER: Duration = Duration::from_secs(5);

// --- Workflows in memory ---
/// A workflow with more events stays in memory even if there are many others.
pub(crate) const MANY_EVENTS: i64 = 200;
/// The maximum size of the recent events of a workflow in memory.
pub(crate) const MAX_RECENT_EVENT_BYTES: usize = 16 * 1024;
pub(crate) const MAX_RECENT_EVENTS: usize = 32;

// --- Messages between workflows ---
/// The maximum number of messages of one workflow that are in transit.
pub(crate) const OUTBOX_BATCH_MESSAGES: usize = 32;
/// The maximum number of callbacks of one message that are sent before the progress is stored.
pub(crate) const BATCH_CALLBACKS: usize = 64;

// --- Lists and counts ---
/// If few entries match, a page is returned after this time, even if it is not full.
pub(crate) const MAX_SEARCH_TIME: Duration = Duration::from_secs(3);
/// Most partitions contribute only a few schedules to a page.
pub(crate) const SCHEDULES_PER_READ: usize = 16;
/// A call takes at least this number of steps, so that it makes progress on a busy node. The number is high, because a list
/// needs some steps in each partition before it finds its first run.
pub(crate) const MIN_QUICK_STEPS: usize = 4_096;
/// The minimum number of steps for a slow query, and for each partition of a list of schedules.
pub(crate) const MIN_SLOW_STEPS: usize = 16;
/// With a longer query, even a single row may take long.
pub(crate) const MAX_QUICK_QUERY_BYTES: usize = 2 * 1024;
pub(crate) const LIST_READ_ROWS: usize = 256;
/// Rows are evaluated on a thread of the async runtime only for this time after each read.
pub(crate) const MAX_INLINE_TIME: Duration = Duration::from_millis(1);
/// After this time, a list or a count leaves the remaining rows to the next call, if it has taken its minimum steps.
pub(crate) const SOFT_CALL_TIME: Duration = Duration::from_secs(1);
/// After this time, a call ends even if it hasn't taken the minimum number of steps. The router waits twice as long.
pub(crate) const HARD_CALL_TIME: Duration = Duration::from_secs(5);
/// A list takes only the partitions whose first rows it can read in this time, and leaves the others to the next call.
pub(crate) const MAX_PARTITIONS_TIME: Duration = Duration::from_millis(2_500);

// --- The index of runs ---
/// A partition is due for indexing after this many changes of its listing rows, so that one commit covers many.
pub(crate) const MANY_CHANGES: u32 = 64;
/// A bucket that has changed more recently is likely to change again.
pub(crate) const MIN_MARK_AGE_MS: u64 = 3_000;
pub(crate) const MARKS_PER_READ: usize = 64;

// --- Batch operations and schedules ---
pub(crate) const CONCURRENT_BATCH_WORKFLOWS: usize = 16;
/// The request for each workflow copies the operation's payloads. Fewer run at a time if they would exceed this size.
pub(crate) const CONCURRENT_BATCH_BYTES: usize = 4 * 1024 * 1024;
/// The pause before a batch operation tries again to get a permit for a page.
pub(crate) const BATCH_BUSY_PAUSE_MS: u64 = 200;
/// After this time, a schedule with more work releases its lock, so that waiting requests are served.
pub(crate) const SCHEDULE_TIME_SLICE: Duration = Duration::from_millis(500);
/// The time limit of a call to a workflow. It is short, because the schedule is locked meanwhile.
pub(crate) const WORKFLOW_CALL_TIMEOUT: Duration = Duration::from_secs(2);

// --- Namespaces and deployments ---
/// A node reads the settings of a namespace again after this time. It uses the old ones until such a read has succeeded. New
/// namespaces and search attributes work at once.
pub(crate) const MAX_NAMESPACE_AGE: Duration = Duration::from_secs(2);
/// Other nodes accept requests for a deleted namespace until their caches expire.
pub(crate) const NAMESPACE_DELETION_DELAY_MS: u64 = 3_000;
pub(crate) const CONCURRENT_DELETIONS: usize = 16;
/// The time after which the shards are asked again whether their tasks have moved.
pub(crate) const PROPAGATION_PAUSE_MS: u64 = 100;
/// How long a change of the routing waits for unavailable shards. They receive it later.
pub(crate) const PROPAGATION_TIMEOUT: Duration = Duration::from_secs(2);
/// After this time, a namespace without deployments continues with its cached settings.
pub(crate) const FIRST_ROUTING_READ_TIMEOUT: Duration = Duration::from_millis(500);
/// Even an empty queue needs one read per partition.
pub(crate) const CONCURRENT_QUEUES: usize = 4;

// --- Workers and task queues ---
/// A worker counts as running for this time after its poll would have ended.
pub(crate) const WORKER_GRACE: Duration = Duration::from_secs(5);
/// For this time, a worker is listed in the description of its queue.
pub(crate) const POLLER_LISTED_TIME: Duration = Duration::from_secs(5 * 60);
/// For this time after a worker's last poll, its rate limit applies to all workers of the queue.
pub(crate) const WORKER_RATE_TIME: Duration = Duration::from_secs(60);
pub(crate) const MAX_WORKERS_PER_QUEUE: usize = 1_000;
/// The memory for the recent queues and workers of a shard. Beyond half of it, new workers are not listed. Beyond all
/// of it, new queues are not remembered: they still work, but are not sticky, and ignore the rates of workers.
pub(crate) const MAX_RECENT_WORKER_BYTES: usize = 8 * 1024 * 1024;
/// For this time after its last heartbeat, a worker is listed.
pub(crate) const HEARTBEAT_LISTED_TIME: Duration = Duration::from_secs(5 * 60);
pub(crate) const MAX_NAMESPACE_HEARTBEAT_BYTES: usize = 8 * 1024 * 1024;
pub(crate) const MAX_TOTAL_HEARTBEAT_BYTES: usize = 4 * MAX_NAMESPACE_HEARTBEAT_BYTES;
pub(crate) const BACKLOG_MEASURE_INTERVAL: Duration = Duration::from_secs(2);
