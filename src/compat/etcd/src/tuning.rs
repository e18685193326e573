//! The tuning constants of this crate.

use std::time::Duration;

use kvorum_types::limits;

// --- Calls ---
/// Smaller responses are covered by the memory that each call reserves when it is admitted.
pub(crate) const MIN_RESERVED_BYTES: usize = 2 * 1024;
/// How long a call waits for the memory for its next response.
pub(crate) const MEMORY_TIMEOUT: Duration = Duration::from_secs(20);
/// The time within which a request must arrive.
pub(crate) const JSON_REQUEST_TIMEOUT: Duration = Duration::from_secs(60);
/// A stream can keep an incomplete message of this size without a time limit.
pub(crate) const MAX_IDLE_JSON_BYTES: usize = 1024;
pub(crate) const HEALTH_CHECK_TIMEOUT: Duration = Duration::from_secs(2);
pub(crate) const LEADER_CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// The leader counts as lost after this time without one. An ordinary election is shorter. etcd ends its streams after
/// the same time.
pub(crate) const LEADER_TIMEOUT: Duration = Duration::from_secs(3);
/// The number of requests of a keep-alive stream that are handled concurrently.
pub(crate) const CONCURRENT_RENEWALS: usize = 64;
/// The time within which all nodes notice that an alarm was activated or deactivated.
pub(crate) const ALARM_DELAY: Duration = Duration::from_secs(1);

// --- Reads ---
pub(crate) const MAX_GET_BATCH_KEYS: usize = 256;
/// A batch of up to this many keys is read at the leader, in one round trip. Larger batches may be read at a follower. That
/// takes two round trips, and the follower must first apply the last commit. But the leader then needn't send the values.
pub(crate) const MAX_LEADER_KEYS: usize = 4;
/// A batch is read with the node's own client, so no caller is charged for the memory of its values until it has received
/// them. Running only few batches at once limits this memory.
pub(crate) const CONCURRENT_GET_BATCHES: usize = 2;
/// After this time, the callers read their keys separately. So an unavailable shard only briefly delays the others.
pub(crate) const GET_BATCH_TIMEOUT: Duration = Duration::from_millis(100);
/// The size of the messages of `RangeStream`, and of the pieces of a large response.
pub(crate) const RANGE_CHUNK_BYTES: usize = 512 * 1024;
/// The memory for a response is reserved in steps of this size.
pub(crate) const RESERVATION_STEP_BYTES: usize = 16 * 1024;
/// How long a read waits for the cluster before it checks the node's replicas, and between two checks.
pub(crate) const SERIALIZABLE_READ_TIMEOUT: Duration = Duration::from_millis(500);
/// For this time after a stale read, further reads don't wait.
pub(crate) const CUT_OFF_TIME: Duration = Duration::from_secs(5);

// --- Transactions ---
/// No attempt begins after this time.
pub(crate) const TXN_RETRY_TIME: Duration = Duration::from_millis(limits::DEFAULT_DEADLINE_MS);
/// The maximum number of keys that a branch of a batch reads. They are read after the commit, so they must always fit
/// into a response.
pub(crate) const MAX_BATCH_READS: usize = 4;
/// A get always returns the value, even if the transaction doesn't need it, whereas a scan can omit values. Once the gets
/// have returned this many unneeded bytes, further single keys whose values aren't needed are scanned instead.
pub(crate) const MAX_UNNEEDED_BYTES: usize = 4 * 1024 * 1024;
/// A transaction deletes up to this many keys of ranges one by one, which in one shard takes a single command.
pub(crate) const MAX_LISTED_DELETIONS: u64 = 128;

// --- Feeds of events ---
/// An idle feed advances twice a second, or every 1.5 s beside very many subscriptions. After this time without progress,
/// one of its shards counts as unavailable.
pub(crate) const FEED_LIVE_TIME: Duration = Duration::from_secs(3);
pub(crate) const MAX_EVENT_CACHE_BYTES: usize = 32 * 1024 * 1024;
/// A step of catching up ends after this time, so that other streams get a permit.
pub(crate) const CATCH_UP_STEP: Duration = Duration::from_secs(3);
/// A step of catching up fails if it makes no progress for this time.
pub(crate) const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a feed is kept after its last watcher was removed.
pub(crate) const FEED_LINGER: Duration = Duration::from_secs(5);
/// How often a feed checks whether it is still needed, and whether its shards were split or merged.
pub(crate) const FEED_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// After this many revisions that nobody watches, a feed pauses between its reads, so that each one returns several.
pub(crate) const UNWATCHED_REVISIONS: usize = 16;
pub(crate) const UNWATCHED_PAUSE: Duration = Duration::from_millis(2);
/// The maximum number of feeds with several shards. Further watchers of several shards use the feed of all keys.
pub(crate) const MAX_WIDE_FEEDS: usize = 32;

// --- Watch streams ---
/// The size of the revisions that a stream receives at a time.
pub(crate) const WATCH_BATCH_BYTES: usize = 1024 * 1024;
/// The maximum number of ranges for a stream.
pub(crate) const MAX_STREAM_RANGES: usize = 128;
/// If more revisions than this match a stream before it calls `take`, it is removed from the index until it is up to date
/// again. It has already been woken and knows where to continue, so finding it for each further revision is wasted work.
pub(crate) const MAX_IGNORED_REVISIONS: usize = 64;
/// The maximum number of announced lists that wait for a stream.
pub(crate) const MAX_LISTS: usize = 16;
/// Limits the work that a stream does at a time: watchers times revisions must not exceed this number.
pub(crate) const MAX_DUE_REVISIONS: usize = 64 * 1024;
pub(crate) const MAX_BATCH_REVISIONS: usize = 1024;
/// The maximum time for which a request holds back events.
pub(crate) const PROGRESS_HOLD_TIME: Duration = Duration::from_millis(500);
/// How often a stream checks whether its feeds make progress.
pub(crate) const STREAM_CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// A stream that requires a leader ends if it can't read the changelog for this time. Other streams keep waiting.
pub(crate) const STREAM_STALL_TIMEOUT: Duration = Duration::from_secs(10);
/// A request that has waited this long for a timestamp has met an outage.
pub(crate) const MIN_OUTAGE: Duration = Duration::from_secs(1);
/// The number of previous values that are requested at once. If they are large, the reply has fewer.
pub(crate) const PREVIOUS_VALUES_PER_READ: usize = 256;

// --- Snapshots ---
pub(crate) const SNAPSHOT_BLOB_BYTES: usize = 256 * 1024;
/// Old versions are kept for ten minutes anyway, so only a snapshot that has taken this long protects its timestamp.
pub(crate) const PROTECT_AFTER: Duration = Duration::from_mins(1);
/// An interrupted snapshot can't be continued, so its protection expires soon.
pub(crate) const PROTECTION_TTL: Duration = Duration::from_mins(10);
