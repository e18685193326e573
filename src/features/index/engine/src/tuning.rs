//! The tuning constants of this crate.

use std::time::Duration;

// --- Projectors ---
/// The interval at which this node checks which projectors it must start or stop.
pub(crate) const SYNC_INTERVAL: Duration = Duration::from_millis(500);
pub(crate) const LAG_MEASURE_INTERVAL: Duration = Duration::from_secs(5);
pub(crate) const LAG_MEASURE_TIMEOUT: Duration = Duration::from_secs(2);
pub(crate) const MAX_QUEUED_COMMANDS: usize = 16;
/// How often a halted projector reads the checkpoint again, in case another node has continued the index.
pub(crate) const HALTED_RECHECK_INTERVAL: Duration = Duration::from_secs(5);
/// How often a version that may have missed range deletions asks for its replacement.
pub(crate) const REPAIR_INTERVAL: Duration = Duration::from_secs(2);
/// How long a build waits for a new cluster to raise its version.
pub(crate) const FIRST_RAISE_WAIT: Duration = Duration::from_secs(5);
pub(crate) const FIRST_RAISE_POLL_INTERVAL: Duration = Duration::from_millis(50);
pub(crate) const MIN_PROJECTOR_BACKOFF: Duration = Duration::from_millis(50);
pub(crate) const MAX_PROJECTOR_BACKOFF: Duration = Duration::from_secs(5);
/// The usual time slice. It doubles after each turn without an event, so that even a slow read completes.
pub(crate) const TIME_SLICE: Duration = Duration::from_secs(1);
pub(crate) const MAX_TIME_SLICE: Duration = Duration::from_secs(32);
/// A node has one turn for each such part of its memory limit. A large batch usually needs up to 10 MiB until it is
/// committed, and a subscription about 4 MiB.
pub(crate) const LIMIT_BYTES_PER_LARGE_BATCH: usize = 128 << 20;
pub(crate) const LIMIT_BYTES_PER_SUBSCRIPTION: usize = 64 << 20;

// --- Batches and checkpoints ---
/// How long the projector collects changes before it writes them: this time, multiplied by the number of rows
/// that changed in the previous batch, but at most [`MAX_BATCH_WAIT`]. So if many rows change, the projector
/// writes fewer and larger transactions. These write fewer index rows in total, because changes to the same
/// group are combined. If a caller waits for the index, the projector writes earlier.
pub(crate) const BATCH_WAIT_PER_CHANGE: Duration = Duration::from_millis(2);
pub(crate) const MAX_BATCH_WAIT: Duration = Duration::from_millis(100);
/// How much longer a batch collects changes if it prefers waiting and no caller waits.
pub(crate) const COALESCING_WAIT: Duration = Duration::from_millis(900);
/// The size of the values of a large transaction that are in memory at a time.
pub(crate) const LOADED_BYTES: usize = 128 * 1024;
/// How long the batches stay smaller after one of them was rolled back.
pub(crate) const SMALL_BATCHES_TIME: Duration = Duration::from_secs(60);
/// How often the checkpoint is written while no indexed row changes. An old checkpoint is useless once the
/// changelog has been truncated past it: the next projector would have to rebuild the index.
pub(crate) const IDLE_CHECKPOINT_INTERVAL: Duration = Duration::from_secs(10);
/// How often the checkpoint is written while indexed rows change, but not in a way that affects the index. This is much
/// shorter, because queries return the rows as of the checkpoint, and would otherwise return old values.
pub(crate) const UNAFFECTED_CHECKPOINT_INTERVAL: Duration = Duration::from_millis(400);
/// The time limit for one transaction, including its reads.
pub(crate) const WRITE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long the commit timestamp of the last checkpoint can serve as the start timestamp of the next
/// transaction. A transaction with an older start timestamp may be rejected.
pub(crate) const MAX_START_AGE: Duration = Duration::from_secs(30);
/// If that commit timestamp can't be used, the start timestamp is at most this old.
pub(crate) const RECENT_START_AGE: Duration = Duration::from_secs(1);
/// The number of rows per read in the search for the next expiry.
pub(crate) const EXPIRY_PAGE_ROWS: usize = 256;
/// A batch that reads more rows of segments is large, however few changes it has.
pub(crate) const MAX_SMALL_MERGE_ROWS: usize = 32;
/// The number of dead letters that a replay reads at a time.
pub(crate) const REPLAY_PAGE_ROWS: usize = 500;
pub(crate) const CLEARED_ROWS_PER_TXN: usize = 1_000;
pub(crate) const CLEAR_TIMEOUT: Duration = Duration::from_secs(10);

// --- Shared feeds ---
/// The number of batches that the feed keeps for a slow projector.
pub(crate) const MAX_FEED_BATCHES: usize = 128;
/// The feed adds no more events to a batch that has reached this size, in bytes.
pub(crate) const FEED_BATCH_BYTES: usize = 128 * 1024;
/// The pause between small batches, unless a caller waits for an index. Without it, each log entry would wake all
/// projectors, and [`MAX_FEED_BATCHES`] would be used up while a projector writes a single transaction.
pub(crate) const FEED_BATCH_PAUSE: Duration = Duration::from_millis(10);
/// The maximum size of a transaction in a feed, in bytes. This limits the memory of the feed. Each projector
/// reads larger transactions with its own subscription.
pub(crate) const MAX_SHARED_TXN_BYTES: usize = 512 * 1024;
/// A projector joins the feed when it is at most this far behind, in milliseconds.
pub(crate) const JOIN_WITHIN_MS: u64 = 1_000;
/// Smaller batches don't count towards the memory of the feeds, so that busy feeds don't end the quiet ones.
pub(crate) const MIN_COUNTED_BYTES: usize = 1024;
/// The batches of all feeds may use one such part of the limit.
pub(crate) const FEED_PARTS: usize = 32;

// --- Extraction on other nodes ---
/// The size of the events that are divided at a time. The projector keeps any single event that is larger.
pub(crate) const EXTRACTION_WINDOW_BYTES: usize = 1024 * 1024;
/// The smallest amount of work per node. An index with few changes therefore never waits for a helper.
pub(crate) const MIN_SHARE_BYTES: usize = 32 * 1024;
/// A helper stops before its deltas exceed this size.
pub(crate) const MAX_HELPER_REPLY_BYTES: usize = 2 * 1024 * 1024;
pub(crate) const HELPER_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a projector works alone after a helper has failed.
pub(crate) const HELPER_FAILURE_PAUSE: Duration = Duration::from_secs(10);

// --- Queries and searches ---
/// A page ends after this number of index rows has been read, even if the page has fewer results than requested.
pub(crate) const MAX_PAGE_ROWS_READ: usize = 50_000;
/// A page ends when the total size of its results reaches this limit. The limit is checked after each read of
/// index rows, so the results of the last read may exceed it.
pub(crate) const MAX_PAGE_ITEM_BYTES: usize = 1024 * 1024;
/// The number of index rows in the first read for a page. Each further read for the page is four times as
/// large, up to `limits::MAX_PAGE_ROWS`.
pub(crate) const INITIAL_PAGE_ROWS: usize = 128;
/// The time after which a page ends, even if it has fewer results than requested.
pub(crate) const MAX_PAGE_DURATION: Duration = Duration::from_millis(500);
/// A search that processes more than this size is large. It waits for a permit, and computes outside the async runtime.
pub(crate) const SMALL_SEARCH_BYTES: usize = 1024 * 1024;
pub(crate) const MAX_LARGE_SEARCHES: usize = 2;
/// Frees the memory of searches whose clients don't read the last page.
pub(crate) const MAX_RANKING_AGE: Duration = Duration::from_secs(60);
/// The cache takes at most the largest share of an account, divided by this number.
pub(crate) const RANKING_SHARE_DIVISOR: usize = 8;
/// The maximum number of dead letters in one page.
pub(crate) const LETTERS_IN_PAGE: usize = 500;

// --- Reading rows ---
/// When the cache has this number of definitions, it is cleared.
pub(crate) const MAX_CACHED_DEFINITIONS: usize = 1_000;
/// How long the locations of the shards are cached, unless a read fails.
pub(crate) const MAX_MAP_AGE: Duration = Duration::from_secs(2);
/// The time after which a read tries the next replica.
pub(crate) const PEER_TIMEOUT: Duration = Duration::from_secs(2);
pub(crate) const MAX_KEYS_PER_CALL: usize = 500;
/// Values of up to this total size are parsed on a thread of the async runtime.
pub(crate) const MAX_INLINE_BYTES: usize = 32 * 1024;

// --- Unique indexes ---
pub(crate) const UNIQUE_STEP_TIMEOUT: Duration = Duration::from_secs(10);
pub(crate) const MAX_UNIQUE_STEP_ROWS: usize = 2_000;
/// The pause while the projector has not finished its initial scan.
pub(crate) const PROJECTOR_WAIT: Duration = Duration::from_millis(100);
/// The pause while violations, or a projector that is not building, block the constraint.
pub(crate) const BLOCKED_WAIT: Duration = Duration::from_secs(1);
/// The pause while no sweep is due.
pub(crate) const SWEEP_WAIT: Duration = Duration::from_secs(10);
pub(crate) const MIN_CHANGES_PER_SWEEP: u64 = 1_000;
pub(crate) const EXPIRED_KEYS_PER_COMMIT: usize = 1_000;
pub(crate) const CONCURRENT_EXPIRED_KEYS: usize = 16;
pub(crate) const RECOVERY_TIMEOUT: Duration = Duration::from_secs(10);
pub(crate) const SNAPSHOT_ROWS_PER_READ: usize = 500;
