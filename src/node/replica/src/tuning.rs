//! The tuning constants of this crate.

use std::time::Duration;

// --- The sequencer's batches ---
/// The maximum number of commands and lists in the sequencer's channel. Further ones wait until there is space.
pub(crate) const SEQUENCER_QUEUE_LENGTH: usize = 4096;
pub(crate) const MAX_BATCH_COMMANDS: usize = 1024;
/// A batch takes no more small commands once their requests have this size.
pub(crate) const MAX_REQUESTS_BYTES: usize = 2 * 1024 * 1024;
/// A batch takes no more large commands once they have this many keys. Reading one from the disk takes about 10 µs.
pub(crate) const MAX_LARGE_KEYS: usize = 1000;
/// A batch takes no more large commands once their requests have this size.
pub(crate) const MAX_LARGE_BYTES: usize = 1024 * 1024;
/// A batch takes no more large commands once their budgets for written rows have this size.
pub(crate) const MAX_BUDGETS_BYTES: usize = 16 * 1024 * 1024;
/// A batch with this many commands doesn't wait for more. Many clients then form several groups, and the replicas work on
/// one group while the clients of another one prepare their next commands.
pub(crate) const ENOUGH_COMMANDS: usize = 128;
/// No further batch begins while the entries in flight have this size.
pub(crate) const MAX_IN_FLIGHT_BYTES: usize = 8 * 1024 * 1024;
/// Replicas count as distant if a round trip to their majority takes at least this long.
pub(crate) const DISTANT_ROUND_TRIP: Duration = Duration::from_millis(1);
/// With distant replicas, batches are at least a round trip divided by this number apart.
pub(crate) const BATCHES_PER_ROUND_TRIP: u32 = 16;
/// A batch with more keys, or with a large command, is evaluated on a thread for blocking work.
pub(crate) const MAX_INLINE_KEYS: usize = 512;
/// After a command needed a row from the disk, this many more batches are evaluated on a thread for blocking work. So a
/// single miss has little effect, and a shard with mostly cold rows rarely evaluates a command twice.
pub(crate) const COLD_BATCHES_PER_MISS: u32 = 16;
pub(crate) const MAX_COLD_BATCHES: u32 = 256;

// --- The sequencer's memory and disk space ---
/// How long a command waits for the memory for its outcome.
pub(crate) const OUTCOME_MEMORY_TIMEOUT: Duration = Duration::from_secs(1);
/// See `allowance_bytes`. A node with 512 MiB then writes 4 MiB of large requests at a time, or two larger ones.
pub(crate) const QUEUED_BYTES_WEIGHT: usize = 8;
pub(crate) const BUSY_RETRY_PAUSE: Duration = Duration::from_millis(200);
pub(crate) const DISK_WARNING_INTERVAL: Duration = Duration::from_secs(10);

// --- Quorum checks ---
/// The interval of quorum checks while a batch is in flight.
pub(crate) const QUORUM_CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// After this number of consecutive failed quorum checks, the leader is considered to have lost its quorum,
/// and waiting commands are rejected.
pub(crate) const MAX_FAILED_CHECKS: u32 = 3;

// --- Locks ---
/// A transaction waits for a younger one for the time of this many commands. Unless there is a deadlock, the younger one
/// needs three to end.
pub(crate) const BRIEF_WAIT_COMMANDS: u32 = 6;
pub(crate) const MIN_BRIEF_WAIT: Duration = Duration::from_millis(10);
pub(crate) const MAX_BRIEF_WAIT: Duration = Duration::from_secs(1);
/// How long a command waits if its transaction holds locks itself. It is short, because the deadlock detector doesn't know
/// about the waits of commands.
pub(crate) const HOLDER_TIMEOUT: Duration = Duration::from_millis(50);
/// A wait is forgotten within three such periods.
pub(crate) const DEADLOCK_PERIOD: Duration = Duration::from_secs(2);
/// A period also ends after this many waits.
pub(crate) const MAX_WAITS_PER_PERIOD: usize = 16 * 1024;
/// The number of cancelled owners that a shard remembers.
pub(crate) const MAX_CANCELLED_OWNERS: usize = 256;
/// The maximum memory for the locks of a shard.
pub(crate) const MAX_LOCK_TABLE_BYTES: usize = 4 * 1024 * 1024;
pub(crate) const MAX_RELEASED_ROUNDS: usize = 1024;

// --- Validation of ranges ---
/// The maximum number of validations in a shard. The sequencer checks each written key for each of them.
pub(crate) const MAX_VALIDATIONS: usize = 8;
pub(crate) const VALIDATION_PAGE_ROWS: usize = 8192;
/// How long an unfinished validation waits for the next attempt of its command.
pub(crate) const VALIDATION_KEEP_TIME: Duration = Duration::from_secs(2);

// --- Reads from the disk ---
/// Reading this many keys from memory costs less than switching to another thread.
pub(crate) const MAX_SHORT_READ_KEYS: usize = 32;
/// When the count of recent misses reaches this number, only one in [`GETS_PER_TRY`] gets tries the memory first.
pub(crate) const MAX_MISSES: usize = 16;
pub(crate) const GETS_PER_TRY: usize = 64;
/// A hit lowers the count of misses by this number. If it reset the count, a rare hit would make the next 16 gets search
/// twice.
pub(crate) const MISSES_PER_HIT: usize = 4;
/// Cold gets that arrive together are divided among up to this many threads, so that the disk can serve them in parallel.
pub(crate) const THREADS_PER_BURST: usize = 8;
/// The gets of a thread wait for each other, so their number is limited.
pub(crate) const MAX_GROUP_GETS: usize = 128;
/// The slots of a node. A cold get holds one, and a further one for each [`SLOT_BYTES`] of its value.
pub(crate) const COLD_GET_SLOTS: usize = 1024;
pub(crate) const SLOT_BYTES: usize = 8 * 1024;
/// The cost of a page in tokio's budget of 128 units.
pub(crate) const PAGE_BUDGET_UNITS: usize = 16;

// --- Reads on followers ---
pub(crate) const MAX_READ_INDEX_QUERIES: usize = 1024;
/// When the queries in a message have this number of keys, no more queries are added to the message.
pub(crate) const MAX_READ_INDEX_KEYS: usize = 4096;
/// How long a message and its reply may take on the network. The `timeout` of the tier is added to this time.
pub(crate) const READ_INDEX_NETWORK_TIMEOUT: Duration = Duration::from_millis(300);
/// The additional time in which a leader may ask other replicas to confirm its leadership.
pub const MAJORITY_TIMEOUT: Duration = READ_INDEX_NETWORK_TIMEOUT;
/// How long a read waits until a follower has applied its log up to the read index. If the follower is
/// further behind, it is faster to read from another replica.
pub(crate) const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(2);
/// Larger reads are left to the follower, so that they are spread over the replicas.
pub(crate) const MAX_LEADER_READ_KEYS: usize = 16;
pub(crate) const MAX_LEADER_READ_BYTES: usize = 16 * 1024;
/// Once the queries of a message have read this much, the others get no records.
pub(crate) const MAX_LEADER_REPLY_BYTES: usize = 256 * 1024;
/// How long the leader waits until it has applied the committed entries itself. The reply delays those of other queries.
pub(crate) const LEADER_READ_APPLY_TIMEOUT: Duration = Duration::from_millis(5);
/// After the first replica is readable, the others get as long again, and at least this long. The client can read a
/// slower shard on another node.
pub(crate) const MIN_EXTRA_WAIT: Duration = Duration::from_millis(50);

// --- Closed timestamps ---
/// The maximum number of pending closed-timestamp updates of a replica. When this limit is reached, a new
/// update replaces the newest pending update. Older updates are kept, because they take effect first.
pub(crate) const MAX_PENDING_UPDATES: usize = 8;
/// The maximum length of `TimestampAges::requested`.
pub(crate) const MAX_RECORDED_TIMESTAMPS: usize = 256;
/// Determines which old timestamps are deleted when more than [`MAX_RECORDED_TIMESTAMPS`] are recorded. Let `t` be the
/// time since a timestamp was requested. The timestamp is deleted if the next newer one was requested less
/// than `t / SPACING_FACTOR` later. Because of these gaps, computed ages are slightly too high.
pub(crate) const SPACING_FACTOR: u32 = 16;
/// Computed ages are increased by `age / DRIFT_FACTOR`, because this node's clock may run too slowly. This covers
/// a clock that is 9 % too slow. chrony changes the speed by up to 8.3 % while it corrects the time.
pub(crate) const DRIFT_FACTOR: u32 = 10;

// --- Changes ---
/// The minimum time between two checks for changes while a request waits. It limits the number of checks if a
/// shard is busy, but has no changes in the requested range.
pub(crate) const CHANGES_CHECK_INTERVAL: Duration = Duration::from_millis(2);
/// Up to this many new changes are read without a switch to another thread, which costs more than reading them.
pub(crate) const MAX_INLINE_CHANGES: u64 = 16;
/// The maximum number of changelog rows that are examined for one page, including rows outside the requested range.
pub(crate) const MAX_CHANGELOG_ROWS: usize = 20_000;
/// The maximum number of changelog rows that are examined for a count. Lags are measured every few seconds.
pub(crate) const MAX_COUNTED_ROWS: u64 = 10_000;

// --- Clocks and the oracle ---
pub(crate) const CLOCK_INTERVAL: Duration = Duration::from_secs(1);
/// The minimum time between two rounds of calls while the oracle waits for clocks.
pub(crate) const MIN_CLOCK_INTERVAL: Duration = Duration::from_millis(20);
/// The pause between calls to a node whose round trip is not known yet.
pub(crate) const CLOCK_PROBE_PAUSE: Duration = Duration::from_millis(100);
/// Slower replies are discarded, so this is also the largest error of a sample.
pub(crate) const CLOCK_CALL_TIMEOUT: Duration = Duration::from_secs(1);
pub(crate) const MAX_CLOCK_SAMPLE_AGE: Duration = Duration::from_secs(4);
/// For this long after the node has started, the oracle waits for missing clocks that could change its time.
pub(crate) const CLOCK_STARTUP_PERIOD: Duration = Duration::from_secs(3);
/// The limit for the difference between timestamps and clocks. After a change of the leader, timestamps are
/// normally a few seconds ahead.
pub(crate) const MAX_TIMESTAMP_OFFSET_MS: u64 = 60_000;
/// An older timestamp doesn't show the current time of the cluster.
pub(crate) const MAX_TIMESTAMP_AGE: Duration = Duration::from_secs(30);
/// How often the leader checks whether it must raise the ceiling, which is the limit for allocated timestamps.
pub(crate) const RAISE_CHECK_INTERVAL: Duration = Duration::from_millis(250);
pub(crate) const ORACLE_REQUEST_TIMEOUT: Duration = Duration::from_millis(1000);
/// The maximum number of calls in the queue. Further calls wait until there is space.
pub(crate) const ORACLE_QUEUE_LENGTH: usize = 16 * 1024;

// --- Sampling ---
/// One in `SAMPLED_SHARE` requests is sampled.
pub(crate) const SAMPLED_SHARE: u64 = 16;
pub(crate) const MAX_KEY_SAMPLES: usize = 512;
/// With fewer samples, the delay is unknown.
pub(crate) const MIN_ROUND_TRIP_SAMPLES: u64 = 20;
/// The number of samples in one period. There is one sample per second.
pub(crate) const ROUND_TRIP_PERIOD_SAMPLES: u64 = 600;
