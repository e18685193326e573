//! The tuning constants of this crate.

use std::time::Duration;

// --- Drivers ---
/// How often engines are started and stopped. A request also starts the engine that it needs.
pub(crate) const LEADERSHIP_INTERVAL: Duration = Duration::from_millis(250);
pub(crate) const ROWS_TIMEOUT: Duration = Duration::from_secs(10);
pub(crate) const MAX_BACKGROUND_TASKS: usize = 256;
pub(crate) const CACHE_SWEEP_INTERVAL: Duration = Duration::from_secs(10);
/// Records can be large, and the takeover only needs their keys.
pub(crate) const TAKEOVER_ROWS_PER_READ: usize = 100;
/// The number of processes with a task in one queue that are woken at a time.
pub(crate) const CONCURRENT_TICKS: usize = 32;
/// The time after which a damaged process or record is read again.
pub(crate) const DAMAGED_PAUSE_MS: u64 = 60_000;
pub(crate) const MAX_TRANSITION_ATTEMPTS: usize = 20;
pub(crate) const DELETIONS_PER_TXN: usize = 1_000;
/// The number of expired processes that a shard deletes at once, so that their transactions share log entries.
pub const CONCURRENT_DELETIONS: usize = 32;

// --- Reads and commits ---
/// A page of a history can have several MiB, and thousands of calls may want one at the same time.
pub(crate) const MAX_CONCURRENT_HISTORY_PAGES: usize = 8;
/// A slightly old timestamp saves a request to the timestamp oracle.
pub(crate) const MAX_RECENT_AGE: Duration = Duration::from_secs(5);
/// A read at the shard's closed timestamp doesn't wait for the writes in flight. So this timestamp is preferred if it is
/// at most this much older.
pub(crate) const MAX_CLOSED_LAG_MS: u64 = 100;
/// A shard is busy if this many commits are in progress at once. A single process never makes it busy.
pub(crate) const BUSY_COMMITS: usize = 4;
/// How long the shard then stays busy.
pub(crate) const BUSY_PERIOD: Duration = Duration::from_millis(100);
/// The usual step is this many times as long as the delay.
pub(crate) const DELAYS_PER_STEP: u32 = 2;
/// The weight of the newest step in the average is the reciprocal of this number.
pub(crate) const AVERAGED_STEPS: u32 = 16;

// --- Memory ---
/// An older copy is checked before its use, because a transaction with an old start timestamp may be rejected.
pub(crate) const MAX_CACHE_AGE: Duration = Duration::from_secs(30);
/// With more processes in memory, those with `CachePolicy::KeepUnlessFull` are evicted.
pub(crate) const MAX_CACHED_PROCESSES: usize = 4_096;
/// Objects of up to this size get memory before larger ones, so that the large objects of one user don't slow down the
/// others.
pub(crate) const SMALL_OBJECT_BYTES: usize = 16 * 1024;
pub(crate) const MEMORY_TIMEOUT: Duration = Duration::from_secs(3);
/// Only a part of an object may have been read when its memory is refused. So the work waits for up to this much more.
pub(crate) const MAX_EXTRA_BYTES: usize = 16 * 1024 * 1024;

// --- Timers ---
/// A new leader first reads only the timers that are due within this time.
pub(crate) const FIRST_READ_MS: u64 = 60_000;
/// With this many transient timers, those that are due fire before the stored ones, even before older ones. Otherwise, if
/// all work failed, each stored timer would become a transient one for its retry, and they would fill the memory.
pub(crate) const MANY_TRANSIENT_TIMERS: usize = 65_536;
/// The clock can jump ahead during a sleep, for example after the machine was suspended. This limits the delay of timers.
pub(crate) const MAX_TIMER_SLEEP: Duration = Duration::from_secs(1);
pub(crate) const TIMER_TICK: Duration = Duration::from_millis(1);

// --- Windows of stored timers and tasks ---
/// The memory for the stored timers of a driver, and again for the stored tasks of all its queues.
pub(crate) const MAX_WINDOW_BYTES: usize = 2 * 1024 * 1024;
pub(crate) const WINDOW_PAGE_ROWS: usize = 16;
pub(crate) const CONCURRENT_WINDOW_PAGES: usize = 32;
/// A read also covers the partitions whose cursors would block one of this many entries.
pub(crate) const READ_AHEAD_ENTRIES: usize = WINDOW_PAGE_ROWS * CONCURRENT_WINDOW_PAGES;

// --- Polls and task queues ---
/// When a poll stops accepting new tasks, other tasks may already be on their way to it. This is how long the
/// poll waits for them. A task that arrives later becomes ready again.
pub(crate) const DISPATCH_TIMEOUT: Duration = Duration::from_secs(2);
/// How long even a poll without a waiting time waits for a new driver.
pub(crate) const DRIVER_START_TIMEOUT: Duration = Duration::from_millis(500);
/// A poll ends without a task if this many attempts have found only tasks that can't be dispatched.
pub(crate) const MAX_POLL_ATTEMPTS: usize = 16;
/// An older task that enters the memory is only being read again, and doesn't count as added.
pub(crate) const MAX_NEW_TASK_AGE_MS: u64 = 5_000;
pub(crate) const MAX_POLLERS: usize = 4_096;
/// Unused queues are removed once the number of queues has doubled since the last removal, and is at least this.
pub(crate) const SWEEP_QUEUES: usize = 1_024;
/// With more fairness keys, those with the smallest backlogs are forgotten. Their next tasks may overtake earlier ones.
pub(crate) const MAX_FAIRNESS_KEYS: usize = 65_536;

// --- Rate limits ---
/// For this time after a task was delayed, the queue is reported as throttled.
pub(crate) const THROTTLED_TIME: Duration = Duration::from_secs(30);
/// A queue without permits is checked again after this time, unless it changes earlier.
pub(crate) const PERMIT_RECHECK_DELAY: Duration = Duration::from_secs(10);
/// A bucket that is not full yet is forgotten if it has been unused for this time.
pub(crate) const MAX_BUCKET_AGE: Duration = Duration::from_secs(3_600);
/// A shard reserves enough permits at once to need only about this many reservations per second.
pub(crate) const RESERVATIONS_PER_S: f64 = 20.0;
pub(crate) const MAX_RATE_BUCKETS: usize = 10_000;

// --- Backlogs and statistics ---
pub(crate) const BACKLOG_PAGE_ROWS: usize = 256;
/// If the last backlog scan found more tasks than this in a queue, `backlog` returns that result instead of reading the
/// queue's rows again.
pub(crate) const MAX_RECOUNTED_TASKS: u64 = 100_000;
/// A backlog scan counts this many queues separately, and all further ones together, as `OTHER_QUEUES`.
pub(crate) const MAX_SCANNED_QUEUES: usize = 1_024;
pub(crate) const MIN_SCAN_PAUSE: Duration = Duration::from_secs(10);
/// The pause after a backlog scan is at least this many times as long as the scan.
pub(crate) const SCAN_PAUSE_FACTOR: u32 = 50;
pub(crate) const STATS_BUCKET_MS: u64 = 5_000;
pub(crate) const STATS_BUCKETS: usize = 6;
