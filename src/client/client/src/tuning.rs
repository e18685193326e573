//! The tuning constants of this crate.

use std::time::Duration;

use kvorum_pacing::Backoff;

// --- Change streams ---
/// The maximum number of batches of events that are buffered for the application.
pub(crate) const BUFFERED_BATCHES: usize = 2;
/// The deadline of each request that a subscription sends. Failed requests are retried.
pub(crate) const CHANGES_CALL_DEADLINE: Duration = Duration::from_secs(10);
/// The deadline is doubled after each failure, up to this limit.
pub(crate) const MAX_CHANGES_CALL_DEADLINE: Duration = Duration::from_secs(160);
/// The maximum total size of buffered changes, in bytes. The changes of a shard are buffered until the other
/// shards have caught up. Each shard may use an equal part.
pub(crate) const CHANGES_BUFFER_BYTES: usize = 16 * 1024 * 1024;
/// The maximum number of shards that are read concurrently.
pub(crate) const CHANGES_CONCURRENT_SHARDS: usize = 16;
/// The minimum pause between two rounds. Changes committed during the pause are read together.
pub(crate) const ROUND_PAUSE: Duration = Duration::from_millis(2);
/// With many shards, the pause is longer: this time multiplied by the number of shards, because each round
/// sends a request to every shard.
pub(crate) const ROUND_PAUSE_PER_SHARD: Duration = Duration::from_micros(250);
/// The pauses while no shard can make progress because of locks. Most locks are released within milliseconds.
pub(crate) const LOCKED_BACKOFF: Backoff = Backoff::from_millis(2, 100);
/// The longest interval between progress events.
pub(crate) const PROGRESS_INTERVAL: Duration = Duration::from_millis(500);
/// The interval between warnings about a persistent error.
pub(crate) const CHANGES_WARN_INTERVAL: Duration = Duration::from_secs(10);
pub(crate) const MAX_CHANGES_BATCH_EVENTS: usize = 512;
/// Once the events of a batch reach this size in bytes, the batch is complete.
pub(crate) const MAX_CHANGES_BATCH_BYTES: usize = 256 * 1024;

// --- Long polls for changes ---
/// How long a replica waits for changes before it replies that there are none: this time multiplied by the number of
/// shards, within the two limits.
pub(crate) const POLL_WAIT_PER_SHARD: Duration = Duration::from_millis(20);
pub(crate) const MIN_POLL_WAIT: Duration = Duration::from_millis(500);
pub(crate) const MAX_POLL_WAIT: Duration = Duration::from_secs(5);
/// The lower limit grows with the subscriptions of the process, but only this far: a subscriber needs as long to notice
/// that its replica is cut off.
pub(crate) const POLL_WAIT_PER_SUBSCRIPTION: Duration = Duration::from_millis(2);
pub(crate) const MAX_SHARED_POLL_WAIT: Duration = Duration::from_millis(1500);
/// Finding the ranges without a long poll takes a pass over all shards. So the restart waits one millisecond for each such
/// number of shards, and then includes all long polls that have ended meanwhile.
pub(crate) const SHARDS_PER_RESTART_MS: u32 = 50;

// --- Reads and deletions ---
/// The maximum number of shards that `get_many` reads concurrently.
pub(crate) const GET_MANY_CONCURRENT_SHARDS: usize = 16;
/// The maximum number of keys that are read and deleted at a time.
pub(crate) const DELETE_PAGE_KEYS: u64 = 1000;
/// The maximum total size of these keys.
pub(crate) const DELETE_PAGE_KEY_BYTES: u64 = 1024 * 1024;

// --- Retries of transactions ---
/// The upper limit of the first wait is the duration of the failed attempt, but at least this value. With a
/// much lower limit, two transactions that have conflicted would run at the same time again.
pub(crate) const MIN_BACKOFF_BASE_MS: u64 = 4;
/// When the upper limit of a wait is calculated, a failed attempt that took longer counts as if it had taken
/// only this time.
pub(crate) const MAX_BACKOFF_BASE_MS: u64 = 100;
/// The upper limit of the waits grows with each conflict, up to this multiple of the first upper limit. The
/// waits are then long enough for about sixty transactions to write the same key one after the other.
pub(crate) const MAX_BACKOFF_FACTOR: u64 = 64;
/// The limit of any wait, before the priority is applied.
pub(crate) const MAX_BACKOFF_CEILING_MS: u64 = 2000;
/// Low priority multiplies the waits by this factor, and high priority divides them by it.
pub(crate) const PRIORITY_FACTOR: u32 = 4;
/// The number of failed attempts after which a transaction locks the keys of its conflicts.
pub(crate) const OPTIMISTIC_ATTEMPTS: u32 = 2;
/// The minimum time that must be left for another attempt.
pub(crate) const MIN_ATTEMPT_TIME: Duration = Duration::from_millis(5);
/// If this much time is left, there is another attempt, even if the last one took longer.
pub(crate) const AMPLE_ATTEMPT_TIME: Duration = Duration::from_millis(250);
/// A refresh of this many locking reads fixes the timestamp, because each further one would read all of them again.
pub(crate) const MAX_REFRESHABLE_READS: usize = 16;

// --- Projections ---
/// The default maximum number of events in a transaction.
pub(crate) const PROJECTION_BATCH_EVENTS: usize = 256;
/// When the events of a transaction have this total size, no more events are added to it. This is the default
/// of `ProjectionBuilder::batch_bytes`.
pub(crate) const PROJECTION_BATCH_BYTES: usize = 1024 * 1024;
/// The default interval of checkpoint updates if there are no changes.
pub(crate) const PROJECTION_IDLE_INTERVAL: Duration = Duration::from_secs(30);
/// The time limit for all attempts of a transaction together.
pub(crate) const PROJECTION_TXN_DEADLINE: Duration = Duration::from_secs(10);
/// The maximum number of attempts to open a projection. An attempt is repeated only if its outcome is unknown.
pub(crate) const MAX_OPEN_ATTEMPTS: u32 = 3;
/// The maximum number of keys that `clear_prefix` deletes in one transaction.
pub(crate) const CLEAR_PAGE_KEYS: u64 = 1000;
/// The number of attempts before a transaction is tried with fewer events.
pub(crate) const MAX_PROJECTION_ATTEMPTS: u32 = 5;

// --- Saga workers ---
/// How long a worker tries to report a result.
pub(crate) const WORKER_REPORT_TIMEOUT: Duration = Duration::from_secs(30);
/// The time after which a handler notices that its task is cancelled.
pub(crate) const MAX_HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);
/// The interval at which the list of shards is refreshed.
pub(crate) const SHARD_REFRESH_INTERVAL: Duration = Duration::from_secs(5);
/// The pause after a poll was refused. It also limits the rate of warnings.
pub(crate) const REFUSAL_PAUSE: Duration = Duration::from_secs(2);

// --- Sinks ---
pub(crate) const DEFAULT_SINK_LEASE: Duration = Duration::from_secs(10);
/// The maximum interval of renewals, and of a standby's attempts to take over.
pub(crate) const MAX_SINK_RENEWAL_INTERVAL: Duration = Duration::from_secs(1);
/// The interval between warnings about a persistent error.
pub(crate) const SINK_WARN_INTERVAL: Duration = Duration::from_secs(10);
pub(crate) const DEAD_LETTER_COUNT_INTERVAL: Duration = Duration::from_secs(5);
pub(crate) const LEASES_PER_LOOKUP: usize = 1_000;

// --- Sinks to another cluster ---
/// The minimum time for a commit that deletes ranges. The target scans all their rows.
pub(crate) const COMMIT_RANGE_TIMEOUT: Duration = Duration::from_secs(240);
/// How long a copy outlasts its lease. This is the time that the sink has to notice a renewal at the last moment.
pub(crate) const LEASE_COPY_MARGIN: Duration = Duration::from_secs(5);
/// The minimum time between two searches for keys that are due.
pub(crate) const LEASE_SEARCH_INTERVAL: Duration = Duration::from_millis(500);
/// Two measurements of the same end of a lease can differ by this time.
pub(crate) const LEASE_PRECISION: Duration = Duration::from_millis(100);
/// The number of rows that a rebuild deletes in one transaction.
pub(crate) const CLEARED_ROWS: u64 = 4_000;
/// The number of shards whose changelogs are read at a time.
pub(crate) const SINK_CONCURRENT_SHARDS: usize = 16;
/// The number of keys that are read or extended together.
pub(crate) const KEYS_PER_STEP: usize = 1_000;

// --- Health checks ---
pub(crate) const MAX_CONSUMER_LAG_MS: u64 = 30 * 60 * 1000;
pub(crate) const MAX_INDEX_LAG_MS: u64 = 5 * 60 * 1000;
